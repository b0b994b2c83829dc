//! `mount.dfs`: mounts a dfs cluster through FUSE.
//!
//! The file system itself is the `dfs-vfs` crate. This program adds the FUSE adapter (`fuse`),
//! mounting and the replacement of a crashed or upgraded server process (`mount`, `daemon`,
//! `host`), the status socket, load reports, traces, the metrics endpoint and the helper of
//! umount(8).
//!
//! Exit codes follow mount(8): 0 once mounted (in the background) or unmounted (in the foreground),
//! 1 for a usage error, 32 if mounting failed.

mod channel;
mod config;
mod daemon;
mod fuse;
mod host;
mod load;
mod metrics;
mod mount;
mod operation;
mod status;
mod trace;
mod umount;
mod warmup;

use std::{
    fs::OpenOptions,
    io,
    os::{fd::AsFd as _, unix::fs::OpenOptionsExt as _},
    path::Path,
    process::ExitCode,
    sync::Arc,
};

use anyhow::Context as _;
use clap::{CommandFactory as _, error::ErrorKind};
use dfs_os::failpoint;
use dfs_process::{
    config::ParseError,
    logging::{self, LogFormat, LogOutput, Syslog},
    manual::{self, ManSection},
};

use channel::{ServerEvent, SupervisorChannel};
use config::{Args, UsageError};
use daemon::{ProcessRole, StartupReport};

const EXIT_USAGE: u8 = 1;
const EXIT_FAILED: u8 = 32;

fn main() -> ExitCode {
    match ProcessRole::from_env() {
        ProcessRole::Watchdog => return mount::watchdog::run(),
        ProcessRole::ScopeEntry(mountpoint) => {
            let Err(error) = daemon::execute_supervisor(&mountpoint);
            eprintln!("cannot execute the supervisor: {error}");
            return ExitCode::from(EXIT_FAILED);
        }
        ProcessRole::Launcher | ProcessRole::Supervisor(_) | ProcessRole::Server(_) => {}
    }
    let command_line: Vec<_> = std::env::args_os().collect();
    if let Some(exit) =
        manual::generate_if_requested(&command_line, ManSection::Administration, Args::command)
    {
        return exit;
    }
    if let Some(exit) = umount::run_if_requested(&command_line) {
        return exit;
    }
    let args = match Args::parse_from_args(command_line) {
        Ok(args) => args,
        Err(usage_error) => {
            if matches!(ProcessRole::from_env(), ProcessRole::Server(_)) {
                // If the error cannot be sent, the supervisor reports this server's exit code
                // instead.
                let _ = supervisor().and_then(|channel| {
                    channel.send(&ServerEvent::Failed(usage_error.to_string()), &[])
                });
            }
            return print_usage_error(&usage_error);
        }
    };
    let armed = match failpoint::arm() {
        Ok(armed) => armed,
        Err(error) => {
            eprintln!("mount.dfs: {error}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    if let Some(armed) = armed.filter(|_| !args.foreground) {
        eprintln!("mount.dfs: warning: {armed}");
    }
    match start(&args, armed) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // A FUSE server sends its error to the supervisor, which prints it.
            if !matches!(ProcessRole::from_env(), ProcessRole::Server(_)) {
                eprintln!("mount.dfs: {error:#}");
            }
            ExitCode::from(EXIT_FAILED)
        }
    }
}

fn print_usage_error(usage_error: &UsageError) -> ExitCode {
    match usage_error {
        UsageError::Parse(ParseError::Clap(error)) => {
            let is_help = matches!(
                error.kind(),
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion
            );
            // The terminal may be closed.
            let _ = error.print();
            if is_help {
                ExitCode::SUCCESS
            } else {
                ExitCode::from(EXIT_USAGE)
            }
        }
        usage_error => {
            eprintln!("mount.dfs: {usage_error}");
            ExitCode::from(EXIT_USAGE)
        }
    }
}

fn start(args: &Args, armed: Option<failpoint::ArmedFailpoint>) -> anyhow::Result<()> {
    let mountpoint = match ProcessRole::from_env() {
        ProcessRole::Launcher => mount::check_mountpoint(&args.mountpoint())?,
        ProcessRole::Watchdog | ProcessRole::ScopeEntry(_) => {
            unreachable!("these roles parse no arguments")
        }
        ProcessRole::Supervisor(mountpoint) => {
            start_log(args, &mountpoint, false)?;
            daemon::new_session().context("cannot daemonize")?;
            return mount::supervise(args, &mountpoint, Some(StartupReport::new()));
        }
        ProcessRole::Server(mountpoint) => {
            // The launcher has checked that the log is writable. If that has changed, continue
            // without a log.
            let mut args = args.clone();
            args.log_error = start_log(&args, &mountpoint, args.foreground)
                .err()
                .map(|error| format!("{error:#}"));
            if !args.foreground {
                daemon::new_session().context("cannot detach from the terminal")?;
            }
            return serve_supervised(&args, &mountpoint);
        }
    };
    if args.mount_flags.remount {
        return mount::change_flags(args, &mountpoint);
    }
    let mut args = args.clone();
    let target = mount::target::select_credentials(&mut args, &mountpoint)?;
    let args = &args;
    if !args.foreground && target.is_mounted_under_other_source(args, &mountpoint)? {
        eprintln!("mount.dfs: {} is already mounted", mountpoint.display());
        return Ok(());
    }
    // Only warn, even if the options contain `rw`. mount(8) passes `rw` by default, so it does not
    // show that the user asked for a writable mount.
    if target.read_only && !args.read_only {
        eprintln!("mount.dfs: warning: the credential is read-only; mounting read-only");
    }
    // In the background the launcher opens the log too, so that an invalid path is reported on the
    // terminal.
    start_log(args, &mountpoint, args.foreground)?;
    if args.wait_for_cluster {
        mount::wait_for_cluster(args, &mountpoint)?;
    }
    if let Err(error) = host::exclude_from_updatedb() {
        tracing::warn!("cannot exclude the mount from updatedb: {error:#}");
    }
    if args.foreground {
        if let Some(armed) = armed {
            tracing::warn!("{armed}");
        }
        return if args.supervise {
            mount::supervise(args, &mountpoint, None)
        } else {
            serve(args, &mountpoint, None)
        };
    }
    daemon::start(args, &mountpoint)
        .context("cannot daemonize")?
        .map_err(anyhow::Error::msg)?;
    if args.log_file.is_none() && !Syslog::exists() {
        eprintln!(
            "mount.dfs: warning: this machine has no system log; to keep the mount's log, mount \
             with -o log_file=FILE"
        );
    }
    Ok(())
}

/// The FUSE server's channel to its supervisor, passed as standard input.
fn supervisor() -> io::Result<SupervisorChannel> {
    Ok(SupervisorChannel::inherited(
        io::stdin().as_fd().try_clone_to_owned()?,
    ))
}

fn serve_supervised(args: &Args, mountpoint: &Path) -> anyhow::Result<()> {
    let supervisor = Arc::new(supervisor().context("cannot open the channel to the supervisor")?);
    let outcome = serve(args, mountpoint, Some(&supervisor));
    let event = match &outcome {
        Ok(()) => ServerEvent::Unmounted,
        Err(error) => {
            tracing::error!("{error:#}");
            ServerEvent::Failed(format!("{error:#}"))
        }
    };
    if let Err(error) = supervisor.send(&event, &[]) {
        tracing::info!(%error, "cannot notify the supervisor");
    }
    outcome
}

fn serve(
    args: &Args,
    mountpoint: &Path,
    supervisor: Option<&Arc<SupervisorChannel>>,
) -> anyhow::Result<()> {
    // The binary may have been started through `/proc/self/fd`, so set the name explicitly.
    // SAFETY: the pointer is to a NUL-terminated string; the kernel copies it.
    unsafe { libc::prctl(libc::PR_SET_NAME, c"mount.dfs".as_ptr()) };
    let threads = args
        .worker_threads
        .unwrap_or_else(dfs_process::runtime::data_path_threads);
    let scheduler = dfs_process::runtime::SingleWorkerScheduler::CurrentThread;
    let runtime = dfs_process::runtime::builder(threads, scheduler)
        .thread_name("mount.dfs")
        .build()
        .map(dfs_process::runtime::keep_until_exit)
        .context("cannot start the runtime")?;
    runtime.block_on(mount::run(args, mountpoint, supervisor))
}

fn start_log(args: &Args, mountpoint: &Path, to_terminal: bool) -> anyhow::Result<()> {
    let filter = if args.verbose {
        "debug,h2=info,hyper=info,hyper_util=info,tower=info"
    } else {
        args.log.as_str()
    };
    // fuser logs every late reply, which is normal after a caller was killed.
    let filter = logging::parse_filter(filter, &["fuser"])?;
    let output = match &args.log_file {
        Some(path) => LogOutput::File(
            OpenOptions::new()
                .create(true)
                .append(true)
                // The log contains the names of files that other users may not list.
                .mode(0o640)
                .open(path)
                .with_context(|| format!("cannot write the log file {}", path.display()))?,
        ),
        None if to_terminal => LogOutput::Stderr,
        None => {
            // All mounts of the machine share this log. A prefix would make JSON invalid.
            let prefix = match args.log_format {
                LogFormat::Text => format!("{}: ", mountpoint.display()),
                LogFormat::Json => String::new(),
            };
            let syslog = Syslog::new("mount.dfs", &prefix);
            LogOutput::Syslog(syslog.context("cannot create a socket for the system log")?)
        }
    };
    if !to_terminal {
        // A panic in a request handler only fails that request with EIO. Standard error is closed,
        // so log the panic, or it would go unnoticed.
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            tracing::error!("{panic}");
            default_hook(panic);
        }));
    }
    logging::init(filter, args.log_format, output);
    Ok(())
}
