//! `console`: serves the web console.
//!
//! The first line of the output is the administrator's login URL. JSON: `{url, read_only_url}`.

use std::{
    env,
    future::pending,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{self, UnixDatagram},
    },
    path::{Path, PathBuf},
};

use clap::Args;
use dfs_admin_client::host_certificate::{CertificateError, CertificateSource, HostCertificate};
use dfs_admin_views::{connection::Connection, error::CliError};
use dfs_console::{LoginTokens, SecretToken};
use serde::Serialize;
use tokio::net::TcpListener;

use crate::context::{Context, host_name, interrupted};

const VARIABLE_PREFIX: &str = "DFS_CONSOLE_";

/// `dfsctl console`.
#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// IP address and port to listen on; port 0 selects a free port
    #[arg(
        long,
        env = "DFS_CONSOLE_LISTEN",
        hide_env = true,
        value_name = "ADDR",
        default_value = "127.0.0.1:4080"
    )]
    pub listen: SocketAddr,
    /// Keep the login token in FILE, which is created if needed [default: a new token]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The same for the token of the read-only login
    #[arg(long, value_name = "FILE")]
    pub read_only_token_file: Option<PathBuf>,
    /// Serve HTTPS with a certificate from the cluster's authority for these host names or IP
    /// addresses
    #[arg(long, env = "DFS_CONSOLE_TLS_NAME", hide_env = true, value_name = "NAME,...", value_delimiter = ',', value_parser = parse_tls_name, conflicts_with_all = ["tls_cert", "tls_key"])]
    pub tls_name: Vec<String>,
    /// Serve HTTPS with this certificate chain in PEM format, which is read again every minute
    #[arg(
        long,
        env = "DFS_CONSOLE_TLS_CERT",
        hide_env = true,
        value_name = "FILE",
        requires = "tls_key"
    )]
    pub tls_cert: Option<PathBuf>,
    /// The private key of --tls-cert, in PEM format
    #[arg(
        long,
        env = "DFS_CONSOLE_TLS_KEY",
        hide_env = true,
        value_name = "FILE",
        requires = "tls_cert"
    )]
    pub tls_key: Option<PathBuf>,
}

#[derive(Serialize)]
struct LoginUrls {
    url: String,
    read_only_url: String,
}

/// Accepts an IP address, or a host name whose first label may be `*`.
fn parse_tls_name(name: &str) -> Result<String, &'static str> {
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..=63).contains(&label.len()) && label.chars().all(is_allowed)
    };
    let host = name.strip_prefix("*.").unwrap_or(name);
    if name.parse::<IpAddr>().is_ok() || host.split('.').all(is_label) {
        return Ok(name.to_owned());
    }
    Err("expected a host name or an IP address, without a scheme or a port")
}

/// Refuses a misspelled `DFS_CONSOLE_*` environment variable. Ignoring such a variable could serve
/// plain HTTP where HTTPS was intended.
fn check_variable(name: &str, value: &str) -> Result<(), CliError> {
    let Some(suffix) = name.strip_prefix(VARIABLE_PREFIX) else {
        return Ok(());
    };
    // Kubernetes sets these for a service named `dfs-console`.
    let is_service_link = suffix.starts_with("SERVICE_")
        || suffix.starts_with("PORT_")
        || value.starts_with("tcp://");
    let command = ConsoleArgs::augment_args(clap::Command::new("console"));
    let known: Vec<&str> = command
        .get_arguments()
        .filter_map(|argument| argument.get_env()?.to_str())
        .collect();
    // `dfsctl dev` exports the URL.
    if known.contains(&name) || suffix == "URL" || is_service_link {
        return Ok(());
    }
    let is_similar = |known: &&&str| strsim::damerau_levenshtein(name, known) <= 2;
    let hint = match known.iter().find(is_similar) {
        Some(similar) => format!("did you mean {similar}?"),
        None => format!("the variables are {}", known.join(", ")),
    };
    Err(CliError::usage(format!("cannot start the console: unknown variable {name}")).hint(hint))
}

pub(crate) fn run(context: &Context, args: &ConsoleArgs) -> Result<(), CliError> {
    for (name, value) in env::vars_os() {
        check_variable(&name.to_string_lossy(), &value.to_string_lossy())?;
    }
    let options = context.client_options()?;
    context.block_on(async {
        let dfs = Connection::new(options).await?;
        let result = tokio::select! {
            // The signal handlers are installed before the URL is printed.
            biased;
            _ = interrupted() => Ok(()),
            result = serve(context, args, &dfs) => result,
        };
        dfs.close().await;
        result
    })
}

async fn serve(context: &Context, args: &ConsoleArgs, dfs: &Connection) -> Result<(), CliError> {
    let admin_token = load_token(args.token_file.as_deref())?;
    let read_only_token = load_token(args.read_only_token_file.as_deref())?;
    let source = CertificateSource::from_options(
        args.tls_cert.as_deref(),
        args.tls_key.as_deref(),
        &args.tls_name,
    );
    let certificate = match source.clone() {
        Some(source) => Some(
            HostCertificate::obtain(source, dfs.client())
                .await
                .map_err(certificate_error)?,
        ),
        None => None,
    };
    let tls = certificate.clone().map(HostCertificate::acceptor);
    let tls = tls.transpose().map_err(certificate_error)?;

    let listener = TcpListener::bind(args.listen).await.map_err(|error| {
        CliError::io(format!("cannot listen on {}", args.listen), &error)
            .hint("choose another address with --listen")
    })?;
    let address = listener
        .local_addr()
        .map_err(|error| CliError::io("cannot get the listening address", &error))?;
    let origin = origin(source.as_ref(), address);
    let urls = LoginUrls {
        url: format!("{origin}/?token={}", admin_token.as_str()),
        read_only_url: format!("{origin}/?token={}", read_only_token.as_str()),
    };
    let logins = LoginTokens::new(admin_token, read_only_token)?;
    let lines = [
        urls.url.clone(),
        format!("read-only: {}", urls.read_only_url),
    ];
    context.out.print(&urls, &lines)?;
    if tls.is_none() && !address.ip().is_loopback() {
        context.out.warn(format!(
            "{address} is not a loopback address, and the console uses plain HTTP: anyone who can \
             read the traffic can log in; add --tls-name HOST, or --tls-cert and --tls-key"
        ));
    }
    context.out.note(format!("serving the console at {origin}"));
    if let Err(error) = notify_systemd() {
        let warning = format!("cannot tell systemd that the console is ready: {error}");
        context.out.warn(warning);
    }

    let renew_certificate = async {
        match &certificate {
            Some(certificate) => certificate.keep_fresh(dfs.client()).await,
            None => pending().await,
        }
    };
    tokio::select! {
        result = dfs_console::serve(dfs, logins, listener, tls) => {
            result.map_err(|error| CliError::io(format!("cannot serve on {address}"), &error))
        }
        never = renew_certificate => match never {},
    }
}

/// Tells systemd, if it has started this process, that the console serves. `systemctl start` waits
/// for that, and so fails if the configuration is invalid. Source: `sd_notify(3)`.
fn notify_systemd() -> io::Result<()> {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = match socket.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => net::SocketAddr::from_abstract_name(name)?,
        None => net::SocketAddr::from_pathname(&socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}

fn load_token(file: Option<&Path>) -> Result<SecretToken, CliError> {
    file.map_or_else(|| Ok(SecretToken::generate()), SecretToken::load_or_create)
}

fn certificate_error(error: CertificateError) -> CliError {
    match error {
        CertificateError::Cluster(error) => {
            let mut error = CliError::from(error);
            error.message = format!("cannot get a certificate for --tls-name: {}", error.message);
            error
        }
        CertificateError::File { .. } | CertificateError::Tls(_) => {
            CliError::usage(error).hint("check the files of --tls-cert and --tls-key")
        }
        CertificateError::Key(_) => CliError::local(error),
    }
}

/// The scheme, host and port that a browser uses for a console at `address`.
fn origin(source: Option<&CertificateSource>, address: SocketAddr) -> String {
    let port = address.port();
    let certified_name = match source {
        None => return format!("http://{address}"),
        Some(CertificateSource::Files { .. }) => None,
        Some(CertificateSource::Cluster { names }) => {
            names.iter().find(|name| !name.starts_with('*'))
        }
    };
    match certified_name {
        Some(name) if name.parse::<Ipv6Addr>().is_ok() => format!("https://[{name}]:{port}"),
        Some(name) => format!("https://{name}:{port}"),
        None if address.ip().is_unspecified() => format!("https://{}:{port}", host_name()),
        None => format!("https://{address}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_names_are_hosts() {
        for name in [
            "oak",
            "oak.example.net",
            "*.example.net",
            "10.0.0.1",
            "fd00::1",
        ] {
            assert_eq!(parse_tls_name(name).as_deref(), Ok(name));
        }
        for name in [
            "",
            "https://oak:4080",
            "oak:4080",
            "oak/",
            "a b",
            "a..b",
            "[fd00::1]",
        ] {
            assert!(parse_tls_name(name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn unknown_variables_are_refused() {
        for name in [
            "PATH",
            "DFS_CONSOLE_URL",
            "DFS_CONSOLE_TLS_NAME",
            "DFS_CONSOLE_SERVICE_HOST",
        ] {
            assert_eq!(check_variable(name, "oak"), Ok(()));
        }
        assert_eq!(
            check_variable("DFS_CONSOLE_PORT", "tcp://10.0.0.1:4080"),
            Ok(())
        );
        assert!(check_variable("DFS_CONSOLE_PORT", "4080").is_err());
        let error = check_variable("DFS_CONSOLE_TLSNAME", "oak").expect_err("refused");
        assert_eq!(
            error.hint.as_deref(),
            Some("did you mean DFS_CONSOLE_TLS_NAME?")
        );
    }
}
