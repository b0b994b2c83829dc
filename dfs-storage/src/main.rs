//! The `dfs-storage` program. The server itself is in the library.

use std::process::ExitCode;

use dfs_process::{
    daemon::ShutdownSignal,
    manual::{self, ManSection},
};
use dfs_rpc::security::Credentials;
use dfs_storage::{
    config::{Config, DAEMON, command},
    server::{self, ServerError, StorageServer},
};
use dfs_types::credential::Role;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if let Some(exit) = manual::generate_if_requested(&args, ManSection::Administration, command) {
        return exit;
    }
    let mut config = Config::load(args).unwrap_or_else(|error| error.exit());
    config.usable_memory_bytes = dfs_process::memory::usable_bytes();
    dfs_os::allocator::keep_large_buffers();
    DAEMON.run(&config.daemon, |shutdown| serve(&config, shutdown))
}

async fn serve(config: &Config, mut shutdown: ShutdownSignal) -> Result<(), ServerError> {
    let credentials = Credentials::load_for(Role::Storage, &config.daemon.credentials)?;
    let started = tokio::select! {
        server = StorageServer::start(config, credentials) => Some(server?),
        () = shutdown.recv() => None,
    };
    let Some(mut server) = started else {
        server::release(config.data_dir.clone()).await;
        return Ok(());
    };
    let result = tokio::select! {
        error = server.failed() => Err(error),
        () = shutdown.recv() => Ok(()),
    };
    tracing::info!("storage node is shutting down");
    server.stop().await;
    result
}
