//! The `dfs-storage` binary.

use std::{process::ExitCode, time::Duration};

use anyhow::Context as _;
use dfs_daemon::{config::LogFormat, failpoint, rlimit};
use dfs_storage::{
    config::Config,
    server::{self, StorageServer, ServerError},
};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

fn main() -> ExitCode {
    let config = Config::load(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let armed = match failpoint::arm() {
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

fn run(config: &Config, armed: Option<failpoint::ArmedFailpoint>) -> anyhow::Result<()> {
    start_log(config)?;
    if let Some(armed) = armed {
        tracing::warn!("{armed}");
    }
    keep_large_buffers();
    if let Err(error) = rlimit::raise_open_file_limit() {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    // The I/O pool limits blocking threads, not the runtime: threads stuck on a dead disk must not
    // starve the others.
    let runtime = dfs_daemon::runtime::builder(config.worker_threads)
        .thread_name("dfs-storage")
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(serve(config));
    // A hung disk must not keep the process alive.
    runtime.shutdown_timeout(Duration::from_millis(500));
    result
}

/// Tunes glibc to retain freed 1 MiB network buffers. By default it maps and unmaps each one, and
/// the page faults cost about 10 % of CPU time. Arenas are limited because memory freed in one
/// cannot be reused by another.
fn keep_large_buffers() {
    for (option, value) in [
        (libc::M_MMAP_THRESHOLD, 32 << 20),
        (libc::M_TRIM_THRESHOLD, 64 << 20),
        (libc::M_ARENA_MAX, 4),
    ] {
        // SAFETY: mallopt only sets parameters of the allocator, and no other thread runs yet.
        if unsafe { libc::mallopt(option, value) } == 0 {
            tracing::debug!(option, value, "mallopt rejected an option");
        }
    }
}

fn start_log(config: &Config) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(&config.log)
        .with_context(|| format!("--log {:?} is invalid", config.log))?;
    // By default a failed log write (disk full) is reported with `eprintln!`, which would panic.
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
    let started = tokio::select! {
        server = StorageServer::start(config) => Some(server.map_err(plain)?),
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
    tracing::info!("storage node is shutting down");
    server.stop().await;
    result
}

/// Drops the source chain, because server errors already include their causes in the message.
fn plain(error: ServerError) -> anyhow::Error {
    anyhow::Error::msg(error.to_string())
}
