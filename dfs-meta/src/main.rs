//! The `dfs-meta` binary.

use std::{process::ExitCode, time::Duration};

use anyhow::Context as _;
use dfs_daemon::{config::LogFormat, failpoint, rlimit};
use dfs_meta::{config::Config, offline, server::MetaServer};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// Libraries whose logs are disabled unless `--log` names them. openraft logs several errors per
/// second while a peer is down; dfs-meta reports that once.
const QUIET_LIBRARIES: [&str; 2] = ["openraft", "h2"];

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    let armed = match failpoint::arm() {
        Ok(armed) => armed,
        Err(error) => {
            eprintln!("dfs-meta: {error}");
            return ExitCode::from(2);
        }
    };
    if offline::is_offline_command(&args) {
        if let Some(armed) = armed {
            eprintln!("warning: {armed}");
        }
        return ended(offline::run(&args));
    }
    let config = Config::load(std::env::args_os()).unwrap_or_else(|error| error.exit());
    ended(run(&config, armed))
}

fn ended(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dfs-meta: {}", format_chain(&error));
            ExitCode::FAILURE
        }
    }
}

/// Formats an error and its causes, skipping causes that an outer message already includes.
fn format_chain(error: &anyhow::Error) -> String {
    error
        .chain()
        .fold(String::new(), |text, cause| match cause.to_string() {
            cause if text.is_empty() => cause,
            cause if text.contains(&cause) => text,
            cause => format!("{text}: {cause}"),
        })
}

fn run(config: &Config, armed: Option<failpoint::ArmedFailpoint>) -> anyhow::Result<()> {
    start_log(config)?;
    if let Some(armed) = armed {
        tracing::warn!("{armed}");
    }
    if let Err(error) = rlimit::raise_open_file_limit() {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    let runtime = dfs_daemon::runtime::builder(config.worker_threads)
        .max_blocking_threads(16)
        .thread_name("dfs-meta")
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(serve(config));
    // A hung disk must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_millis(500));
    result
}

fn start_log(config: &Config) -> anyhow::Result<()> {
    let mut directives = config.log.clone();
    for library in QUIET_LIBRARIES
        .iter()
        .filter(|library| !config.log.contains(**library))
    {
        directives.push_str(&format!(",{library}=off"));
    }
    let filter = EnvFilter::try_new(&directives)
        .with_context(|| format!("--log {:?} is invalid", config.log))?;
    // tracing-subscriber reports write errors (full disk) with `eprintln!`, which would then panic.
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .log_internal_errors(false);
    match config.log_format {
        LogFormat::Text => log.with_ansi(false).init(),
        LogFormat::Json => log.json().init(),
    }
    Ok(())
}

async fn serve(config: &Config) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot install the SIGTERM handler")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot install the SIGINT handler")?;
    let mut server = tokio::select! {
        server = MetaServer::start(config) => server?,
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let result = tokio::select! {
        failed = server.failed() => Err(failed.into()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    server.stop().await;
    result
}
