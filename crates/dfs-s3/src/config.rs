//! The options of `dfs-s3`.

use std::{ffi::OsString, net::SocketAddr, path::PathBuf};

use clap::{Command, FromArgMatches as _, Parser, error::ErrorKind};
use dfs_process::{
    config::{self, ParseError},
    daemon::Daemon,
    logging::LogFormat,
    runtime::SingleWorkerScheduler,
};
use dfs_types::{
    ports,
    units::{ByteSize, HumanDuration},
};

/// Room for four chunks of the default size, in bytes.
const MEMORY_MIN: u64 = 16 << 20;

/// The constants of the program.
pub const DAEMON: Daemon = Daemon {
    name: "dfs-s3",
    default_port: ports::S3,
    // It logs every failed request as an error.
    quiet_crates: &["s3s"],
    max_blocking_threads: None,
    default_worker_threads,
    single_worker_scheduler: SingleWorkerScheduler::CurrentThread,
};

/// The workers also compute the MD5 and the checksums of S3, so they need all cores.
fn default_worker_threads() -> u16 {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(64) as u16
}

/// Serves the files of a dfs cluster over the S3 protocol
///
/// Top-level directories are the buckets. The gateway keeps no state, so any number can serve one
/// cluster. It needs credentials with the role s3: run `dfsctl token create --role s3`, and `dfsctl
/// join TOKEN` on this machine. `dfsctl s3 key create` creates access keys.
#[derive(Clone, Debug, Parser)]
#[command(name = "dfs-s3", version)]
pub struct Config {
    /// TOML file with values for these options
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Address to listen on; any other than loopback needs --tls-name, --tls-cert or --allow-http
    #[arg(long, value_name = "IP:PORT")]
    pub listen: SocketAddr,
    /// File with the gateway's key and certificate, written by `dfsctl join`; its directory must be
    /// writable, because the gateway renews the certificate
    #[arg(long, value_name = "FILE")]
    pub credentials: PathBuf,
    /// Metadata node addresses [default: those in the credentials file]
    #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',',
          value_parser = dfs_rpc::transport::parse_meta_address)]
    pub meta: Vec<String>,
    /// Serve HTTPS with a certificate from the cluster's authority for these host names or IP
    /// addresses; `dfsctl ca status --pem` prints the authority for clients
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub tls_name: Vec<String>,
    /// Serve HTTPS with this certificate chain in PEM format, which is read again every minute
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// The private key of --tls-cert, in PEM format
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Serve plain HTTP on any address, such as behind a TLS proxy
    #[arg(long)]
    pub allow_http: bool,
    /// Also accept virtual-host style requests for BUCKET.DOMAIN
    #[arg(long, value_name = "DOMAIN")]
    pub domain: Option<String>,
    /// Let web pages from these origins use the gateway (CORS): SCHEME://HOST:PORT, or * for all
    #[arg(long, value_name = "ORIGIN,...", value_delimiter = ',')]
    pub cors_origin: Vec<String>,
    /// Time without a new part after which a multipart upload is removed; below 1h, also the time
    /// for which an empty directory stays
    #[arg(long, default_value = "7d", value_name = "TIME")]
    pub upload_expiry: HumanDuration,
    /// Memory for write buffers and read-ahead, shared by all requests (at least 16M)
    #[arg(long, default_value = "128M", value_name = "SIZE")]
    pub memory: ByteSize,
    /// Deadline for one operation of the cluster, including retries
    #[arg(long, default_value = "30s", value_name = "TIME")]
    pub deadline: HumanDuration,
    /// Threads for network and protocol work [default: the number of cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub worker_threads: Option<u16>,
    /// Serve Prometheus metrics at http://IP:PORT/metrics, and the probes /livez and /readyz
    /// [default: none]
    #[arg(long, value_name = "IP:PORT")]
    pub metrics_listen: Option<SocketAddr>,
    /// Log filter, in the syntax of the Rust crate tracing-subscriber
    #[arg(long, default_value = "info", value_name = "FILTER")]
    pub log: String,
    /// Log format
    #[arg(long, default_value = "text", value_enum)]
    pub log_format: LogFormat,
}

/// Returns the definition of the command line.
#[must_use]
pub fn command() -> Command {
    DAEMON.command::<Config>()
}

impl Config {
    /// Loads the options from `args`, the environment and the configuration file.
    ///
    /// # Errors
    /// A usage error, `--help` or `--version`; call [`ParseError::exit`] to report it.
    pub fn load(args: impl IntoIterator<Item = OsString>) -> Result<Self, ParseError> {
        let config = Self::from_arg_matches(&config::parse(command(), args)?)?;
        match config.problem() {
            Some(problem) => Err(command().error(ErrorKind::ValueValidation, problem).into()),
            None => Ok(config),
        }
    }

    /// Clap does not check the relations between values from the configuration file.
    fn problem(&self) -> Option<&'static str> {
        let has_own_certificate = self.tls_cert.is_some();
        let is_encrypted = has_own_certificate || !self.tls_name.is_empty();
        if has_own_certificate != self.tls_key.is_some() {
            Some("--tls-cert and --tls-key must be given together")
        } else if has_own_certificate && !self.tls_name.is_empty() {
            Some("--tls-name cannot be combined with --tls-cert")
        } else if !is_encrypted && !self.allow_http && !self.listen.ip().is_loopback() {
            Some(
                "--listen is not a loopback address, and plain HTTP would expose the data; add \
                 --tls-name HOST, or --tls-cert and --tls-key, or --allow-http",
            )
        } else if !self.cors_origin.iter().all(|origin| is_origin(origin)) {
            Some(
                "--cors-origin must be *, or a scheme and a host without a path, such as https://app.example.net",
            )
        } else if self.memory.0 < MEMORY_MIN {
            Some("--memory must be at least 16M")
        } else if self.upload_expiry.0.as_secs() == 0 {
            Some("--upload-expiry must be at least 1s")
        } else {
            None
        }
    }
}

/// Returns whether `text` is `*`, or has the form in which a browser sends an origin.
fn is_origin(text: &str) -> bool {
    let host = text.split_once("://").map(|(_, host)| host);
    text == "*" || host.is_some_and(|host| !host.is_empty() && !host.contains(['/', '*']))
}
