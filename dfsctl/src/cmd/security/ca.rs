//! The certificate authority: `ca status`, `ca rotate` and `ca retire`.
//!
//! JSON: `status` prints an array of `{fingerprint, subject, expires_ns, pem}`, oldest first.
//! `rotate` and `retire` print `{authority, retired, pending}`: the fingerprint of the newest
//! authority, whether it is now the only one, and the credentials that have no certificate from it,
//! as in `credential list`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::{escape, format_utc, hex, pluralize},
};
use dfs_proto::v1;
use dfs_rpc::security::{AuthorityInfo, generate_authority, import_authority};
use dfs_types::units::HumanDuration;
use pem::{EncodeConfig, LineEnding, Pem};
use serde::Serialize;
use tokio::time::{Instant, sleep, sleep_until};

use super::credential::CredentialInfo;
use crate::{context::Context, help::examples, output::Output, table::Table};

/// Interval between checks whether the credentials have been renewed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time for which `ca rotate` keeps both authorities.
///
/// The leader records once per credential that its new certificate is in use. If several processes
/// share a credentials file, the first to renew therefore confirms for all of them, although the
/// others still use the old certificate. For example, `dfsctl worker` uses the same file as this
/// command. The overlap gives the other processes time to renew: each learns of the new authority
/// within 11 s, and its poll takes up to 3 s (`dfs_rpc::refresh`).
const OVERLAP_MIN: Duration = Duration::from_secs(14);
/// Minimum lifetime of a certificate. Processes poll for renewals every few seconds.
const CERTIFICATE_LIFETIME_MIN: Duration = Duration::from_secs(5);

/// `dfsctl ca`.
#[derive(Args, Debug)]
pub struct CaArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: CaCommand,
}

/// Subcommands of `dfsctl ca`.
#[derive(Subcommand, Debug)]
pub enum CaCommand {
    /// Show the trusted authorities; there are two during a rotation
    #[command(after_help = examples!["dfsctl ca status", "dfsctl ca status --pem"])]
    #[command(aliases = ["show", "list"])]
    Status {
        /// Print the certificates in PEM format
        #[arg(long)]
        pem: bool,
    },
    /// Replace the authority without interrupting the cluster
    ///
    /// Adds a new authority, waits until all credentials have a certificate from it, and retires
    /// the old one. Running processes renew within seconds, and others when they are next used.
    ///
    /// Exits with 5 and lists the credentials that are not ready in time. Both authorities then
    /// remain trusted until `dfsctl ca retire`.
    #[command(after_help = examples![
        "dfsctl ca rotate",
        "dfsctl ca rotate --ca-cert ca.pem --ca-key ca.key",
    ])]
    Rotate(RotateArgs),
    /// Finish a rotation: stop trusting the old authority
    ///
    /// Exits with 5 and lists the credentials that have no certificate from the new authority.
    #[command(after_help = examples!["dfsctl ca retire", "dfsctl ca retire --force"])]
    Retire {
        /// Proceed although credentials are not ready; their machines must join again
        #[arg(long)]
        force: bool,
    },
}

/// An authority that the operator provides.
#[derive(Args, Debug)]
pub struct AuthorityArgs {
    /// Certificate of your own CA, in PEM format
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    pub ca_cert: Option<PathBuf>,
    /// Its private key: unencrypted PKCS #8, in PEM format
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    pub ca_key: Option<PathBuf>,
}

impl AuthorityArgs {
    /// Imports the given authority, or generates one if none was given.
    ///
    /// # Errors
    /// A file is unreadable or unusable.
    pub(crate) fn load_or_generate(&self) -> Result<v1::CertificateAuthority, CliError> {
        match (&self.ca_cert, &self.ca_key) {
            (Some(certificate), Some(key)) => {
                import_authority(&read_text(certificate)?, &read_text(key)?)
                    .map_err(CliError::usage)
            }
            _ => generate_authority().map_err(CliError::local),
        }
    }
}

fn read_text(path: &Path) -> Result<String, CliError> {
    fs::read_to_string(path)
        .map_err(|error| CliError::usage(format!("cannot read {}: {error}", path.display())))
}

pub(crate) fn parse_certificate_lifetime(text: &str) -> Result<HumanDuration, String> {
    let lifetime = text
        .parse::<HumanDuration>()
        .map_err(|error| error.to_string())?;
    if lifetime.0 < CERTIFICATE_LIFETIME_MIN {
        let minimum = HumanDuration(CERTIFICATE_LIFETIME_MIN);
        return Err(format!("it must be at least {minimum}"));
    }
    Ok(lifetime)
}

/// `dfsctl ca rotate`.
#[derive(Args, Debug)]
pub struct RotateArgs {
    /// The new authority; by default, one is generated.
    #[command(flatten)]
    pub authority: AuthorityArgs,
    /// How long to wait for the renewals
    #[arg(long, value_name = "TIME", default_value = "15s")]
    pub timeout: HumanDuration,
}

#[derive(Serialize)]
struct TrustedAuthority {
    fingerprint: String,
    subject: String,
    expires_ns: i64,
    pem: String,
}

impl TrustedAuthority {
    /// Returns the authorities, oldest first.
    async fn fetch_all(dfs: &Connection) -> Result<Vec<Self>, CliError> {
        let response = dfs.admin().send(v1::ListAuthoritiesRequest {}).await?;
        response
            .authorities
            .iter()
            .map(|authority| Self::parse(&authority.certificate))
            .collect()
    }

    fn parse(der: &[u8]) -> Result<Self, CliError> {
        let info = AuthorityInfo::parse(der).map_err(CliError::local)?;
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        Ok(Self {
            fingerprint: hex(&info.fingerprint),
            subject: info.subject,
            expires_ns: info.expires_ns,
            pem: pem::encode_config(&Pem::new("CERTIFICATE", der), config),
        })
    }
}

/// The state of a rotation at the end of a command.
#[derive(Serialize)]
struct RotationStatus {
    authority: String,
    retired: bool,
    pending: Vec<CredentialInfo>,
}

/// What to do about credentials that have no certificate from the new authority.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PendingPolicy {
    /// Wait this long, and keep the old authority if any such credential remains.
    Wait(Duration),
    /// Retire the old authority anyway.
    CutOff,
}

pub(crate) fn run(context: &Context, args: &CaArgs) -> Result<(), CliError> {
    match &args.command {
        CaCommand::Status { pem } => {
            let authorities =
                context.with_client(async |dfs| TrustedAuthority::fetch_all(dfs).await)?;
            let lines = if *pem {
                pem_lines(&authorities)
            } else {
                table_lines(&authorities)
            };
            context.out.print(&authorities, &lines)
        }
        CaCommand::Rotate(args) => rotate(context, args),
        CaCommand::Retire { force } => {
            let policy = if *force {
                PendingPolicy::CutOff
            } else {
                PendingPolicy::Wait(Duration::ZERO)
            };
            let status = context
                .with_client(async |dfs| finish_rotation(dfs, policy, Duration::ZERO).await)?;
            report(context.out, &status)
        }
    }
}

fn pem_lines(authorities: &[TrustedAuthority]) -> Vec<String> {
    let lines = authorities.iter().flat_map(|ca| ca.pem.lines());
    lines.map(str::to_owned).collect()
}

fn table_lines(authorities: &[TrustedAuthority]) -> Vec<String> {
    let newest = authorities.last().map(|authority| &authority.fingerprint);
    Table::new(authorities)
        .left("STATE", |ca| {
            if Some(&ca.fingerprint) == newest {
                "current"
            } else {
                "retiring"
            }
        })
        .left("SUBJECT", |ca| escape(&ca.subject))
        .left("EXPIRES (UTC)", |ca| format_utc(ca.expires_ns))
        .left("SHA-256 FINGERPRINT", |ca| &ca.fingerprint)
        .lines()
}

fn rotate(context: &Context, args: &RotateArgs) -> Result<(), CliError> {
    let authority = args.authority.load_or_generate()?;
    let status = context.with_client(async |dfs| {
        let is_rotating = TrustedAuthority::fetch_all(dfs).await?.len() > 1;
        if is_rotating && args.authority.ca_cert.is_none() {
            context.out.note("continuing the rotation in progress");
        } else {
            let authority = Some(authority);
            dfs.admin()
                .send(v1::AddAuthorityRequest { authority })
                .await?;
            context
                .out
                .note("added the new authority; waiting for the renewals ...");
        }
        finish_rotation(dfs, PendingPolicy::Wait(args.timeout.0), OVERLAP_MIN).await
    })?;
    report(context.out, &status)
}

/// Retires the old authority if `policy` allows it, but not before `overlap` has passed.
async fn finish_rotation(
    dfs: &Connection,
    policy: PendingPolicy,
    overlap: Duration,
) -> Result<RotationStatus, CliError> {
    let mut authorities = TrustedAuthority::fetch_all(dfs).await?;
    let newest = authorities.pop().ok_or(dfs_client::Error::MissingField {
        field: "authorities",
    })?;
    let mut status = RotationStatus {
        authority: newest.fingerprint,
        retired: authorities.is_empty(),
        pending: Vec::new(),
    };
    if status.retired {
        return Ok(status);
    }
    let started = Instant::now();
    loop {
        // Refresh in every iteration. One refresh fetches this command's new certificate, and only
        // the next one shows the leader that the certificate has arrived.
        dfs.client()
            .refresh_credentials(dfs.options().deadline)
            .await?;
        status.pending = CredentialInfo::fetch_all(dfs).await?;
        status.pending.retain(CredentialInfo::needs_old_authority);
        match policy {
            _ if status.pending.is_empty() => break,
            PendingPolicy::CutOff => break,
            PendingPolicy::Wait(limit) if started.elapsed() >= limit => return Ok(status),
            PendingPolicy::Wait(_) => sleep(POLL_INTERVAL).await,
        }
    }
    sleep_until(started + overlap).await;
    // With --force, the loop may have ended before the caller confirmed its renewal.
    dfs.client()
        .refresh_credentials(dfs.options().deadline)
        .await?;
    // An administrator whose renewal is not saved would be locked out.
    dfs.options().credentials.write_back().map_err(|error| {
        CliError::local(format!("cannot retire the old authority: {error}"))
            .hint("make the file and its directory writable, then run `dfsctl ca retire`")
    })?;
    let force = policy == PendingPolicy::CutOff;
    dfs.admin()
        .send(v1::RetireAuthoritiesRequest { force })
        .await?;
    status.retired = true;
    Ok(status)
}

fn report(out: Output, status: &RotationStatus) -> Result<(), CliError> {
    let pending = pluralize(status.pending.len() as u64, "credential");
    let mut lines = Vec::new();
    if !status.pending.is_empty() {
        lines = CredentialInfo::table(&status.pending);
    }
    if status.retired {
        lines.push(format!(
            "the only trusted authority is {}",
            status.authority
        ));
    }
    out.print(status, &lines)?;
    if !status.retired {
        return Err(CliError::unhealthy(format!(
            "cannot retire the old authority yet: it is needed by {pending}"
        ))
        .hint(
            "start, use or revoke them, then run `dfsctl ca retire`; with --force, their machines \
             must join again",
        ));
    }
    if !status.pending.is_empty() {
        out.warn(format!(
            "cut off {pending}; run `dfsctl join --force TOKEN` on each of these machines"
        ));
    }
    Ok(())
}
