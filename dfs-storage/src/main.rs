//! `dfs-storage`: see the library.

use std::{process::ExitCode, time::Duration};

use anyhow::Context as _;
use dfs_common::{config::LogFormat, crash, limits};
use dfs_storage::{
    config::Config,
    server::{self, Server, ServerError},
};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

fn main() -> ExitCode {
    let config = Config::load(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let armed = match crash::arm() {
        Ok(armed) => armed,
        Err(error) => {
            eprintln!("dfs-storage: {error}");
            return ExitCode::from(2);
        }
    };
    match run(&config, armed) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("dfs-storage: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(config: &Config, armed: Option<crash::Armed>) -> anyhow::Result<()> {
    start_log(config)?;
    if let Some(armed) = armed {
        tracing::warn!("{armed}");
    }
    keep_large_buffers();
    if let Err(error) = limits::allow_open_files() {
        tracing::warn!(%error, "the limit of open files cannot be raised");
    }
    // The disk pool limits the number of blocking threads, the runtime does not: threads that hang on a dead disk must
    // not keep others from running.
    let runtime = dfs_proto::runtime::builder(config.worker_threads)
        .thread_name("dfs-storage")
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(serve(config));
    // A disk that hangs must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_millis(500));
    result
}

/// Keeps the 1 MiB buffers of network messages in the process when they are freed. By default glibc maps and unmaps
/// each one, and the page faults cost about a tenth of all CPU time. There are few arenas, because memory that was
/// freed in one cannot be used by another.
fn keep_large_buffers() {
    for (option, value) in [
        (libc::M_MMAP_THRESHOLD, 32 << 20),
        (libc::M_TRIM_THRESHOLD, 64 << 20),
        (libc::M_ARENA_MAX, 4),
    ] {
        // SAFETY: mallopt only sets parameters of the allocator, and no other thread runs yet.
        if unsafe { libc::mallopt(option, value) } == 0 {
            tracing::debug!(option, value, "the allocator refuses an option");
        }
    }
}

fn start_log(config: &Config) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(&config.log)
        .with_context(|| format!("--log {:?} is invalid", config.log))?;
    // If the log cannot be written (its disk is full), the library reports that with eprintln, which panics. The
    // process would end with its log.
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
    let started = tokio::select! {
        server = Server::start(config) => Some(server.map_err(plain)?),
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
    };
    let Some(mut server) = started else {
        server::release(config.data_dir.clone()).await;
        return Ok(());
    };
    let result = tokio::select! {
        error = server.failed() => Err(plain(error)),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    tracing::info!("storage node ends");
    server.stop().await;
    result
}

/// Errors of the server already name their causes; a chain would name them twice.
fn plain(error: ServerError) -> anyhow::Error {
    anyhow::Error::msg(error.to_string())
}
