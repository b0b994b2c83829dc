//! The scaffold of a server process: common options, startup, signals and exit status.
//!
//! Exit statuses are 0 after a graceful shutdown, 1 after a fatal error and 2 for a usage error.

use std::{
    error::Error,
    ffi::OsString,
    io,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
};

use clap::{Args, Command, CommandFactory, FromArgMatches, error::ErrorKind};
use dfs_rpc::transport::{self, AddressError};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::{
    config::{self, ParseError},
    logging::{self, LogFilterError, LogFormat, LogOutput},
    runtime::{self, SingleWorkerScheduler},
};
use dfs_os::{failpoint, rlimit};

const EXIT_USAGE: u8 = 2;

/// The options that every server has.
#[derive(Clone, Debug, Args)]
pub struct DaemonOptions {
    /// TOML file with values for these options
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Address to listen on
    #[arg(long, value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// Address at which clients and other nodes reach this node [default: the listen address]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// File with this node's key and certificate, written by `dfsctl init` or `dfsctl join`; its
    /// directory must be writable, because the node renews the certificate
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Threads for network and protocol work [default: by the number of cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub worker_threads: Option<u16>,
    /// Serve Prometheus metrics at http://IP:PORT/metrics [default: none]
    #[arg(long, value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// Log filter, in the syntax of the Rust crate tracing-subscriber
    #[arg(long, default_value = "info", value_name = "FILTER")]
    pub log: String,
    /// Log format
    #[arg(long, default_value = "text", value_enum)]
    pub log_format: LogFormat,
}

/// Peers could not connect with the given `--listen` and `--advertise`.
#[derive(Debug, thiserror::Error)]
enum ListenOptionError {
    #[error("--advertise: {0}")]
    Advertise(#[source] AddressError),
    #[error("--listen {0} is a wildcard address that peers cannot connect to; set --advertise too")]
    Wildcard(SocketAddr),
    #[error(
        "--listen {0} has port 0, which peers cannot connect to; choose a port, or set \
         --advertise too"
    )]
    PortZero(SocketAddr),
}

impl DaemonOptions {
    /// The address that clients and other nodes connect to.
    #[must_use]
    pub fn advertised(&self) -> String {
        match &self.advertise {
            Some(address) => transport::with_default_port(address, self.listen.port()),
            None => self.listen.to_string(),
        }
    }

    fn check(&self) -> Result<(), ListenOptionError> {
        match &self.advertise {
            Some(_) => transport::check_advertised(&self.advertised())
                .map_err(ListenOptionError::Advertise),
            None if self.listen.ip().is_unspecified() => {
                Err(ListenOptionError::Wildcard(self.listen))
            }
            None if self.listen.port() == 0 => Err(ListenOptionError::PortZero(self.listen)),
            None => Ok(()),
        }
    }
}

/// The constants that distinguish one server program from another.
#[derive(Clone, Copy, Debug)]
pub struct Daemon {
    /// Program name, such as `dfs-meta`. It also determines the environment variables: the option
    /// `--data-dir` of `dfs-meta` is read from `DFS_META_DATA_DIR`. The default of `--credentials`
    /// is `/var/lib/dfs/meta.pem` for `dfs-meta`.
    pub name: &'static str,
    /// Default port of `--listen`.
    pub default_port: u16,
    /// Crates that log nothing unless `--log` names them.
    pub quiet_crates: &'static [&'static str],
    /// Size limit of the runtime's blocking thread pool; `None` for Tokio's default.
    pub max_blocking_threads: Option<usize>,
    /// Returns the number of worker threads if the options do not set it.
    pub default_worker_threads: fn() -> u16,
    /// The scheduler if there is one worker thread.
    pub single_worker_scheduler: SingleWorkerScheduler,
}

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error(transparent)]
    LogFilter(#[from] LogFilterError),
    #[error("cannot start the runtime: {0}")]
    Runtime(#[source] io::Error),
    #[error("cannot install signal handlers: {0}")]
    Signals(#[source] io::Error),
}

impl Daemon {
    /// Returns the command line of `C`, which must flatten [`DaemonOptions`], with an environment
    /// variable for every option and the defaults for `--listen` and `--credentials`.
    #[must_use]
    pub fn command<C: CommandFactory>(&self) -> Command {
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, self.default_port));
        let role = self.name.trim_start_matches("dfs-");
        C::command().mut_args(|arg| {
            let variable = format!("{}_{}", self.name, arg.get_id());
            let arg = arg.env(variable.replace('-', "_").to_uppercase());
            if arg.get_id() == "listen" {
                arg.required(false).default_value(listen.to_string())
            } else if arg.get_id() == "credentials" {
                arg.required(false)
                    .default_value(format!("/var/lib/dfs/{role}.pem"))
            } else {
                arg
            }
        })
    }

    /// Loads the configuration from `args`, the environment and the configuration file. `check`
    /// validates the program's own options and returns a usage message.
    ///
    /// # Errors
    /// Fails for a usage error, `--help` and `--version`; call [`ParseError::exit`] to report it.
    pub fn load_config<C: CommandFactory + FromArgMatches>(
        &self,
        args: impl IntoIterator<Item = OsString>,
        check: impl FnOnce(&C) -> Result<(), String>,
    ) -> Result<C, ParseError> {
        let matches = config::parse(self.command::<C>(), args)?;
        let config = C::from_arg_matches(&matches)?;
        DaemonOptions::from_arg_matches(&matches)?
            .check()
            .map_err(|error| error.to_string())
            .and_then(|()| check(&config))
            .map_err(|message| {
                self.command::<C>()
                    .error(ErrorKind::ValueValidation, message)
            })?;
        Ok(config)
    }

    /// Sets up failpoints, logging, resource limits and the runtime, and then runs `serve`, which
    /// must return when its [`ShutdownSignal`] fires. Errors are printed to standard error.
    ///
    /// The caller must exit afterwards: tasks that `serve` leaves behind are neither awaited nor
    /// dropped (see [`runtime::keep_until_exit`]).
    pub fn run<E: Into<Box<dyn Error>>>(
        &self,
        options: &DaemonOptions,
        serve: impl AsyncFnOnce(ShutdownSignal) -> Result<(), E>,
    ) -> ExitCode {
        self.run_with(
            &options.log,
            options.log_format,
            options.worker_threads,
            serve,
        )
    }

    /// Like [`Daemon::run`], for a program that has no [`DaemonOptions`] because it does not listen
    /// on a TCP port.
    pub fn run_with<E: Into<Box<dyn Error>>>(
        &self,
        log_filter: &str,
        log_format: LogFormat,
        worker_threads: Option<u16>,
        serve: impl AsyncFnOnce(ShutdownSignal) -> Result<(), E>,
    ) -> ExitCode {
        self.run_main(|armed| {
            let filter =
                logging::parse_filter(log_filter, self.quiet_crates).map_err(StartError::from)?;
            logging::init(filter, log_format, LogOutput::Stderr);
            if let Some(armed) = armed {
                tracing::warn!("{armed}");
            }
            if let Err(error) = rlimit::raise_open_file_limit() {
                tracing::warn!(%error, "cannot raise the open file limit");
            }
            let threads = worker_threads.unwrap_or_else(self.default_worker_threads);
            let mut builder = runtime::builder(threads, self.single_worker_scheduler);
            builder.thread_name(self.name);
            if let Some(threads) = self.max_blocking_threads {
                builder.max_blocking_threads(threads);
            }
            let runtime = builder.build().map_err(StartError::Runtime)?;
            runtime::keep_until_exit(runtime).block_on(async {
                let shutdown = ShutdownSignal::install().map_err(StartError::Signals)?;
                serve(shutdown).await.map_err(Into::into)
            })
        })
    }

    /// Runs a one-shot maintenance command, with failpoints but without logging or a runtime.
    /// Errors are printed to standard error.
    pub fn run_offline<E: Into<Box<dyn Error>>>(
        &self,
        command: impl FnOnce() -> Result<(), E>,
    ) -> ExitCode {
        self.run_main(|armed| {
            if let Some(armed) = armed {
                eprintln!("warning: {armed}");
            }
            command().map_err(Into::into)
        })
    }

    fn run_main(
        &self,
        main: impl FnOnce(Option<failpoint::ArmedFailpoint>) -> Result<(), Box<dyn Error>>,
    ) -> ExitCode {
        let armed = match failpoint::arm() {
            Ok(armed) => armed,
            Err(error) => {
                eprintln!("{}: {error}", self.name);
                return ExitCode::from(EXIT_USAGE);
            }
        };
        match main(armed) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("{}: {}", self.name, format_chain(&*error));
                ExitCode::FAILURE
            }
        }
    }
}

/// Formats an error with its sources, omitting those that an outer message already includes.
fn format_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let message = cause.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        source = cause.source();
    }
    text
}

/// Receives the signals that request a graceful shutdown: SIGTERM and SIGINT.
#[derive(Debug)]
pub struct ShutdownSignal {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignal {
    fn install() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use clap::Parser;
    use tokio::sync::oneshot;

    use super::*;

    const DAEMON: Daemon = Daemon {
        name: "dfs-example",
        default_port: 4321,
        quiet_crates: &[],
        max_blocking_threads: None,
        default_worker_threads: || 1,
        single_worker_scheduler: SingleWorkerScheduler::CurrentThread,
    };

    /// An example server.
    #[derive(Debug, Parser)]
    struct Config {
        #[arg(long, default_value = "/data")]
        data_dir: String,
        #[command(flatten)]
        daemon: DaemonOptions,
    }

    fn load(args: &[&str]) -> Result<Config, String> {
        let args = ["dfs-example"].iter().chain(args).map(OsString::from);
        DAEMON
            .load_config(args, |config: &Config| match config.data_dir.as_str() {
                "" => Err("--data-dir is empty".into()),
                _ => Ok(()),
            })
            .map_err(|error| error.to_string())
    }

    #[test]
    fn command_has_environment_variables_and_listen_default() {
        let command = DAEMON.command::<Config>();
        let about = command.get_about().map(ToString::to_string);
        assert_eq!(about.as_deref(), Some("An example server"));
        for variable in ["DFS_EXAMPLE_DATA_DIR", "DFS_EXAMPLE_METRICS_LISTEN"] {
            let mut args = command.get_arguments();
            assert!(args.any(|arg| arg.get_env().is_some_and(|env| env == variable)));
        }
        let config = load(&[]).expect("defaults are valid");
        assert_eq!(config.daemon.advertised(), "127.0.0.1:4321");
        assert_eq!(
            config.daemon.credentials,
            PathBuf::from("/var/lib/dfs/example.pem")
        );
    }

    #[test]
    fn unreachable_addresses_and_failed_checks_are_usage_errors() {
        for (args, expected) in [
            (["--listen", "0.0.0.0:1"], "set --advertise too"),
            (["--listen", "127.0.0.1:0"], "has port 0"),
            (
                ["--advertise", "[::]:1"],
                "--advertise: [::]:1 is a wildcard",
            ),
            (["--data-dir", ""], "--data-dir is empty"),
        ] {
            let error = load(&args).expect_err("rejected");
            assert!(error.contains(expected), "{args:?}: {error}");
        }
        assert!(load(&["--listen", "0.0.0.0:1", "--advertise", "host:1"]).is_ok());
    }

    #[test]
    fn task_that_blocks_past_the_end_of_serve_can_still_use_timers() {
        let (blocked_sender, blocked) = oneshot::channel();
        let (resume, resumed) = mpsc::channel();
        let (finished_sender, finished) = mpsc::channel();
        let task = async move {
            tokio::task::block_in_place(move || {
                blocked_sender.send(()).expect("serve is waiting");
                resumed.recv().expect("the test resumes the task");
            });
            tokio::time::sleep(Duration::from_millis(1)).await;
            finished_sender.send(()).expect("the test is waiting");
        };
        let status = DAEMON.run_with("off", LogFormat::Text, Some(2), async move |_shutdown| {
            tokio::spawn(task);
            blocked.await
        });
        assert_eq!(status, ExitCode::SUCCESS);

        resume.send(()).expect("the task is blocked");
        // A panic of the task drops the sender.
        assert_eq!(finished.recv(), Ok(()));
    }

    #[test]
    fn error_chain_names_each_cause_once() {
        #[derive(Debug, thiserror::Error)]
        #[error("outer")]
        struct Outer(#[source] StartError);

        let error = Outer(StartError::Runtime(io::Error::other("no threads")));
        assert_eq!(
            format_chain(&error),
            "outer: cannot start the runtime: no threads"
        );
    }
}
