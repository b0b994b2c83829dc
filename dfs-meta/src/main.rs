//! The `dfs-meta` program. The server itself is in the library.

use std::process::ExitCode;

use dfs_daemon::daemon::ShutdownSignal;
use dfs_meta::{
    config::{Config, DAEMON},
    offline,
    server::MetaServer,
};

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if offline::is_offline_command(&args) {
        return DAEMON.run_offline(|| offline::run(&args));
    }
    let config = Config::load(args).unwrap_or_else(|error| error.exit());
    DAEMON.run(&config.daemon, |shutdown| serve(&config, shutdown))
}

async fn serve(config: &Config, mut shutdown: ShutdownSignal) -> anyhow::Result<()> {
    let mut server = tokio::select! {
        server = MetaServer::start(config) => server?,
        () = shutdown.recv() => return Ok(()),
    };
    let result = tokio::select! {
        error = server.failed() => Err(error.into()),
        () = shutdown.recv() => Ok(()),
    };
    server.stop().await;
    result
}
