//! The `dfs-meta` program. The server itself is in the library.

use std::process::ExitCode;

use clap::CommandFactory as _;
use dfs_meta::{
    config::{Config, DAEMON},
    offline,
    server::MetaServer,
};
use dfs_process::{
    daemon::ShutdownSignal,
    manual::{self, ManSection},
};
use dfs_raft::LogRetention;
use dfs_rpc::security::Credentials;
use dfs_types::credential::Role;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if let Some(exit) = manual::generate_if_requested(&args, ManSection::Administration, command) {
        return exit;
    }
    if offline::is_offline_command(&args) {
        return DAEMON.run_offline(|| offline::run(&args));
    }
    let mut config = Config::load(args).unwrap_or_else(|error| error.exit());
    if let Some(memory_bytes) = dfs_process::memory::usable_bytes() {
        config.usable_memory_bytes = memory_bytes;
        config.log_retention = LogRetention::with_memory(memory_bytes);
    }
    // The Raft id in the data directory overrides the configured id, because a restore creates the
    // directory without reading the configuration. If the identity file is unusable, opening the
    // directory reports that.
    if let Ok(Some(raft_id)) = dfs_raft::stored_raft_id(&config.data_dir) {
        config.raft_id = Some(raft_id);
    }
    use_one_allocator_arena();
    DAEMON.run(&config.daemon, |shutdown| serve(&config, shutdown))
}

/// Pages of the store's cache are allocated on whichever thread has a miss. With several glibc
/// arenas, each could grow to the size of the cache, because memory freed in one cannot be reused
/// by another.
fn use_one_allocator_arena() {
    // The result is ignored, because the option only affects memory use.
    // SAFETY: mallopt only sets a parameter of the allocator, and no other thread runs yet.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// The options of the server together with the offline commands, for the manual.
fn command() -> clap::Command {
    let offline = offline::Offline::command();
    dfs_meta::config::command().subcommands(offline.get_subcommands().cloned())
}

async fn serve(config: &Config, mut shutdown: ShutdownSignal) -> anyhow::Result<()> {
    let credentials = Credentials::load_for(Role::Meta, &config.daemon.credentials)?;
    let mut server = tokio::select! {
        server = MetaServer::start(config, credentials) => server?,
        () = shutdown.recv() => return Ok(()),
    };
    let result = tokio::select! {
        error = server.failed() => Err(error.into()),
        () = shutdown.recv() => Ok(()),
    };
    server.stop().await;
    result
}
