//! `dfs-meta`: see the library.

use std::{process::ExitCode, time::Duration};

use anyhow::Context as _;
use dfs_daemon::{config::LogFormat, failpoint, rlimit};
use dfs_meta::{config::Config, offline, server::Server};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// Libraries that log nothing unless `--log` names them. dfs-meta itself reports, once, what matters to an
/// administrator; openraft writes several warnings and errors a second while a peer is down.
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

/// The error and its causes, each once, because the text of many errors already contains their cause.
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
        tracing::warn!(%error, "the limit of open files cannot be raised");
    }
    let runtime = dfs_daemon::runtime::builder(config.worker_threads)
        .max_blocking_threads(16)
        .thread_name("dfs-meta")
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(serve(config));
    // A hanging disk must not keep the process alive.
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
    // tracing-subscriber would report a log that cannot be written (full disk) with eprintln, which then panics and
    // ends the process.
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
    let mut terminate = signal(SignalKind::terminate()).context("cannot watch for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot watch for SIGINT")?;
    let mut server = tokio::select! {
        server = Server::start(config) => server?,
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
