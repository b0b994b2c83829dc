//! Credentials: `credential list`, `credential remove`, `credential issue` and `credential renew`.
//!
//! JSON: a credential is `{id, name, role, scope: {path, read_only, root_squash, uid, gid}}`, where
//! `uid` and `gid` are `null` unless they are fixed. `list` prints an array of credentials with the
//! additional fields `{state, created_ns, expires_ns, has_newest_authority, last_seen_ns,
//! last_address}`, where `state` is `valid`, `expired` or `revoked`, and the last two are `null` if
//! the current leader has not seen the credential. `issue` prints one credential, `remove` prints
//! `{revoked: ID}`, and `renew` prints `{expired_since_ns, closes_ns}`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    credential::CredentialView,
    error::CliError,
    format::{escape, format_age, format_utc},
};
use dfs_proto::v1;
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{LeaderClient, LeaderOptions},
    security::{CertificateIssuer, Credentials, Dialer},
};
use dfs_types::{
    credential::{AccessScope, Credential, IdentityMapping, Role, SubtreePath},
    units::HumanDuration,
};
use serde::Serialize;
use serde_json::json;

use super::machine_name::default_name;
use crate::{context::Context, help::examples, table::Table};

/// Number of digits from which the start of an id selects a credential.
const ID_PREFIX_MIN: usize = 12;

/// `dfsctl credential`.
#[derive(Args, Debug)]
pub struct CredentialArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: CredentialCommand,
}

/// Subcommands of `dfsctl credential`.
#[derive(Subcommand, Debug)]
pub enum CredentialCommand {
    /// List the credentials of all machines and users
    #[command(after_help = examples!["dfsctl credential list"])]
    List,
    /// Revoke a credential
    ///
    /// Its connections are closed within 10 seconds, and its sessions end. The machine can join
    /// again with a valid token, so revoke the tokens that it knows, too.
    ///
    /// The cluster refuses to revoke the caller's own credential and those of its metadata nodes.
    #[command(after_help = examples![
        "dfsctl credential remove web-1",
        "dfsctl credential remove 3f2a9c1e07b4",
    ])]
    #[command(alias = "revoke")]
    Remove {
        /// Id from `dfsctl credential list`, or a unique name
        #[arg(value_name = "ID|NAME")]
        credential: String,
    },
    /// Issue credentials on a metadata node, without a token
    ///
    /// Uses the node's copy of the certificate authority, so it needs neither a running cluster nor
    /// another credential. Use it when the last admin credential has expired or is lost.
    #[command(after_help = examples!["dfsctl credential issue --role admin --out /etc/dfs/admin.pem"])]
    Issue(IssueArgs),
    /// Let all machines renew their expired certificates, after the cluster was off
    ///
    /// Run it on one metadata node, while the metadata nodes are running. Storage nodes and mounts
    /// then renew by themselves, and dfsctl when it is next used. Revoked credentials stay revoked.
    #[command(after_help = examples!["dfsctl credential renew --expired-within 90d"])]
    Renew(RenewArgs),
}

/// `dfsctl credential renew`.
#[derive(Args, Debug)]
pub struct RenewArgs {
    /// Renew certificates that expired at most this long ago, such as the length of the outage
    #[arg(long, value_name = "TIME")]
    pub expired_within: HumanDuration,
    /// Time in which the machines must renew; 0s ends an earlier period
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub ttl: HumanDuration,
    /// Credentials of a metadata node
    #[arg(long, value_name = "FILE", default_value = "/var/lib/dfs/meta.pem")]
    pub from: PathBuf,
}

/// The role and the restrictions of a new token or credential.
#[derive(Args, Debug)]
pub struct GrantArgs {
    /// meta, storage, client, admin or s3
    #[arg(long, value_name = "ROLE", value_parser = parse_role)]
    pub role: Role,
    /// Restrict a client to this directory of the cluster
    #[arg(long, value_name = "DIR")]
    pub path: Option<SubtreePath>,
    /// Restrict a client to reading
    #[arg(long)]
    pub ro: bool,
    /// Map root on a client to uid 65534
    #[arg(long, conflicts_with = "uid")]
    pub root_squash: bool,
    /// Treat all users on a client as this user
    #[arg(long, value_name = "N")]
    pub uid: Option<u32>,
    /// The group of that user [default: the same number]
    #[arg(long, value_name = "N", requires = "uid")]
    pub gid: Option<u32>,
}

impl GrantArgs {
    /// # Errors
    /// A restriction was given for a role other than client or mirror.
    pub(crate) fn scope(&self) -> Result<AccessScope, CliError> {
        let identity = match self.uid {
            Some(uid) => IdentityMapping::Fixed {
                uid,
                gid: self.gid.unwrap_or(uid),
            },
            None if self.root_squash => IdentityMapping::RootSquash,
            None => IdentityMapping::Trusted,
        };
        let scope = AccessScope {
            path: self.path.clone().unwrap_or_default(),
            read_only: self.ro,
            identity,
        };
        if !self.role.is_tenant() && !scope.is_unrestricted() {
            return Err(CliError::usage(format!(
                "cannot restrict the role {}: --path, --ro, --root-squash and --uid are for \
                 --role client",
                self.role
            )));
        }
        Ok(scope)
    }
}

fn parse_role(text: &str) -> Result<Role, &'static str> {
    text.parse()
        .map_err(|_| "expected meta, storage, client, admin or s3")
}

/// `dfsctl credential issue`.
#[derive(Args, Debug)]
pub struct IssueArgs {
    /// The role and the restrictions of the credential.
    #[command(flatten)]
    pub grant: GrantArgs,
    /// Name of the credential [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// File to write
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
    /// Credentials of a metadata node
    #[arg(long, value_name = "FILE", default_value = "/var/lib/dfs/meta.pem")]
    pub from: PathBuf,
    /// Also replace credentials of another role
    #[arg(long)]
    pub force: bool,
}

/// Whether the cluster accepts a token or credential.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Validity {
    Valid,
    Expired,
    Revoked,
}

impl Validity {
    pub(crate) fn at(now_ns: i64, expires_ns: i64, is_revoked: bool) -> Self {
        if is_revoked {
            Self::Revoked
        } else if now_ns > expires_ns {
            Self::Expired
        } else {
            Self::Valid
        }
    }
}

/// A credential and its status, as the leader reports it.
#[derive(Debug, Serialize)]
pub(crate) struct CredentialInfo {
    #[serde(flatten)]
    credential: CredentialView,
    state: Validity,
    created_ns: i64,
    expires_ns: i64,
    has_newest_authority: bool,
    last_seen_ns: Option<i64>,
    last_address: Option<String>,
    /// The time of the report on the cluster's clock, in nanoseconds since the Unix epoch.
    #[serde(skip)]
    now_ns: i64,
}

impl CredentialInfo {
    /// Returns all credentials, sorted by role and name.
    pub(super) async fn fetch_all(dfs: &Connection) -> Result<Vec<Self>, CliError> {
        let response = dfs.admin().send(v1::ListCredentialsRequest {}).await?;
        let now_ns = response.now_ns;
        let statuses = response.credentials.into_iter();
        let mut all = statuses
            .map(|status| Self::new(status, now_ns))
            .collect::<Result<Vec<_>, _>>()?;
        all.sort_by_cached_key(|info| {
            let Credential { role, name, .. } = &*info.credential;
            (*role as u8, name.clone(), info.created_ns)
        });
        Ok(all)
    }

    fn new(status: v1::CredentialStatus, now_ns: i64) -> Result<Self, dfs_client::Error> {
        Ok(Self {
            credential: status.credential.try_into()?,
            state: Validity::at(now_ns, status.expires_ns, status.revoked),
            created_ns: status.created_ns,
            expires_ns: status.expires_ns,
            has_newest_authority: status.has_newest_authority,
            last_seen_ns: Some(status.last_seen_ns).filter(|time_ns| *time_ns != 0),
            last_address: Some(status.last_address).filter(|address| !address.is_empty()),
            now_ns,
        })
    }

    /// Returns whether the credential would stop working if the old authority were retired.
    pub(super) fn needs_old_authority(&self) -> bool {
        self.state == Validity::Valid && !self.has_newest_authority
    }

    pub(crate) fn table(all: &[Self]) -> Vec<String> {
        Table::new(all)
            .left("ID", |info| info.credential.id.short())
            .left("NAME", |info| &info.credential.name)
            .left("ROLE", |info| info.credential.role)
            .left("ACCESS", |info| {
                describe_scope(info.credential.role, &info.credential.scope)
            })
            .left("STATE", |info| info.state)
            .left("EXPIRES (UTC)", |info| format_utc(info.expires_ns))
            .left("LAST SEEN", |info| match info.last_seen_ns {
                Some(at_ns) => format_age(info.now_ns, at_ns),
                None => "-".to_owned(),
            })
            .left("FROM", |info| {
                escape(info.last_address.as_deref().unwrap_or("-"))
            })
            .lines()
    }
}

/// Describes the files that a role can use. Servers use none.
pub(super) fn describe_scope(role: Role, scope: &AccessScope) -> String {
    match role {
        Role::Meta | Role::Storage | Role::S3 => "-".to_owned(),
        Role::Client | Role::Admin | Role::Mirror => scope.to_string(),
    }
}

pub(crate) fn run(context: &Context, args: &CredentialArgs) -> Result<(), CliError> {
    match &args.command {
        CredentialCommand::List => list(context),
        CredentialCommand::Remove { credential } => revoke(context, credential),
        CredentialCommand::Issue(args) => issue(context, args),
        CredentialCommand::Renew(args) => renew(context, args),
    }
}

fn list(context: &Context) -> Result<(), CliError> {
    let all = context.with_client(async |dfs| CredentialInfo::fetch_all(dfs).await)?;
    context.out.print(&all, &CredentialInfo::table(&all))
}

fn revoke(context: &Context, selector: &str) -> Result<(), CliError> {
    let (id, credential) = context.with_client(async |dfs| {
        let all = CredentialInfo::fetch_all(dfs).await?;
        let (id, credential) = match select(&all, selector) {
            Ok(credential) => (credential.id, Some(credential.clone())),
            // A credential that was issued offline is not recorded until its first refresh.
            Err(error) => (selector.parse().map_err(|_| error)?, None),
        };
        dfs.admin().revoke_credential(id).await?;
        Ok((id, credential))
    })?;
    match &credential {
        None => context
            .out
            .warn("the cluster has never seen this id; check that it is not mistyped"),
        Some(credential) if credential.role == Role::Meta => context.out.warn(
            "a metadata node knows the key of the certificate authority; if the machine is \
             compromised, also run `dfsctl ca rotate`",
        ),
        Some(_) => {}
    }
    let description = credential.map_or_else(|| id.to_string(), |known| known.to_string());
    let text = format!("revoked {description}");
    context
        .out
        .print(&json!({ "revoked": id.to_string() }), &[text])
}

/// Finds a credential by id or else by name. A machine that has joined again leaves credentials
/// with the same name behind, so valid ones take precedence.
fn select<'a>(all: &'a [CredentialInfo], selector: &str) -> Result<&'a Credential, CliError> {
    // A machine chooses its own name, and must not be able to shadow an id with it.
    let mut matches: Vec<&CredentialInfo> = all
        .iter()
        .filter(|info| {
            selector.len() >= ID_PREFIX_MIN && info.credential.id.to_string().starts_with(selector)
        })
        .collect();
    if matches.is_empty() {
        matches.extend(all.iter().filter(|info| info.credential.name == selector));
        if matches.iter().any(|info| info.state == Validity::Valid) {
            matches.retain(|info| info.state == Validity::Valid);
        }
    }
    match matches[..] {
        [only] => Ok(&only.credential),
        [] => Err(CliError::not_found(format!(
            "cannot revoke {selector:?}: no credential has this id or name"
        ))
        .hint("`dfsctl credential list` shows them")),
        _ => {
            let candidates: Vec<String> = matches
                .iter()
                .map(|info| format!("{} ({})", info.credential.id, info.credential.role))
                .collect();
            Err(CliError::usage(format!(
                "cannot revoke {selector:?}: it matches several credentials"
            ))
            .hint(format!("specify one id: {}", candidates.join(", "))))
        }
    }
}

fn load_node_credentials(path: &Path) -> Result<Credentials, CliError> {
    Credentials::load_for(Role::Meta, path).map_err(|error| {
        // The general advice, which follows the semicolon, names an option that does not apply.
        let message = error.to_string();
        let cause = message
            .split_once("; ")
            .map_or(&*message, |(cause, _)| cause);
        CliError::usage(cause).hint("run this command as root on a metadata node, or use --from")
    })
}

/// Runs `credential renew`. The request is sent without a `Client`, because a `Client` would
/// refresh the node's credential and rewrite its file.
fn renew(context: &Context, args: &RenewArgs) -> Result<(), CliError> {
    let node = load_node_credentials(&args.from)?;
    let client = &context.global.client;
    let addresses = if client.meta.is_empty() {
        node.meta_addresses()
    } else {
        client.meta.clone()
    };
    let request = v1::OpenRenewalWindowRequest {
        expired_within_s: args.expired_within.0.as_secs(),
        ttl_s: args.ttl.0.as_secs(),
    };
    let options = LeaderOptions::new(client.rpc_timeout.0, BackoffPolicy::default());
    let leader =
        LeaderClient::new(&addresses, Dialer::to_meta(&node), options).map_err(CliError::usage)?;
    let response = context.block_on(leader.send_within(client.deadline.0, &request));
    let response = response.map_err(|error| {
        let message = format!("cannot allow the renewal: {}", error.message);
        CliError::from_code(error.code, message)
    })?;
    let missing = dfs_client::Error::MissingField { field: "window" };
    let window = response.window.ok_or(missing)?;
    let text = format!(
        "certificates that have expired since {} UTC can be renewed until {} UTC",
        format_utc(window.expired_since_ns),
        format_utc(window.closes_ns)
    );
    let json =
        json!({ "expired_since_ns": window.expired_since_ns, "closes_ns": window.closes_ns });
    context.out.print(&json, &[text])
}

fn issue(context: &Context, args: &IssueArgs) -> Result<(), CliError> {
    let role = args.grant.role;
    let scope = args.grant.scope()?;
    let node = load_node_credentials(&args.from)?;
    if !args.force {
        check_replaceable(&args.out, role)?;
    }
    let name = args.name.clone().unwrap_or_else(|| default_name(role));
    let issued = CertificateIssuer::from_bundle(node.trust_bundle())
        .and_then(|issuer| issuer.issue(&name, role, scope, node.meta_addresses()))
        .map_err(CliError::local)?;
    issued.save(&args.out).map_err(CliError::local)?;
    let credential = CredentialView(issued.credential());
    let text = format!(
        "wrote {} {} with the id {} to {}",
        credential.role,
        credential.name,
        credential.id,
        args.out.display()
    );
    context.out.print(&credential, &[text])
}

/// Checks that writing credentials of `role` to `path` does not destroy those of another role. A
/// file that cannot be loaded may be replaced, because new credentials are the way to repair it.
///
/// # Errors
/// The file holds credentials of another role.
pub(in crate::cmd) fn check_replaceable(path: &Path, role: Role) -> Result<(), CliError> {
    match Credentials::load(path).map(|existing| existing.credential()) {
        Ok(existing) if existing.role != role => Err(CliError::already_exists(format!(
            "cannot replace {} with a credential of the role {role}: it holds {existing}",
            path.display()
        ))
        .hint("choose another file, or add --force")),
        Ok(_) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use dfs_admin_views::exit::ExitStatus;
    use dfs_types::CredentialId;

    use super::*;

    fn info(id_byte: u8, name: &str, state: Validity) -> CredentialInfo {
        CredentialInfo {
            credential: CredentialView(Credential {
                id: CredentialId([id_byte; 16]),
                name: name.to_owned(),
                role: Role::Client,
                scope: AccessScope::default(),
            }),
            state,
            created_ns: 1,
            expires_ns: 2,
            has_newest_authority: true,
            last_seen_ns: None,
            last_address: None,
            now_ns: 1,
        }
    }

    #[test]
    fn ids_precede_names_and_valid_credentials_precede_others() {
        let all = [
            info(0x11, "web", Validity::Revoked),
            info(0x22, "web", Validity::Valid),
            info(0x33, "db", Validity::Valid),
            info(0x44, "db", Validity::Valid),
            info(0x55, "333333333333", Validity::Valid),
        ];
        let selected = |selector| {
            let credential = select(&all, selector).map_err(|error| error.exit)?;
            Ok(credential.id.0[0])
        };
        assert_eq!(selected("web"), Ok(0x22));
        assert_eq!(selected("111111111111"), Ok(0x11));
        assert_eq!(selected("333333333333"), Ok(0x33));
        assert_eq!(selected("db"), Err(ExitStatus::Usage));
        assert_eq!(selected("2"), Err(ExitStatus::NotFound));
    }

    #[test]
    fn only_clients_can_be_restricted() {
        let grant = |role| GrantArgs {
            role,
            path: None,
            ro: false,
            root_squash: false,
            uid: Some(7),
            gid: None,
        };
        let scope = grant(Role::Client).scope().expect("a client");
        assert_eq!(scope.identity, IdentityMapping::Fixed { uid: 7, gid: 7 });
        assert!(grant(Role::Admin).scope().is_err());
    }

    #[test]
    fn json_has_documented_fields() {
        assert_eq!(
            json!(info(0x11, "web", Validity::Expired)),
            json!({
                "id": "11".repeat(16), "name": "web", "role": "client",
                "scope": {
                    "path": "/", "read_only": false, "root_squash": false, "uid": null, "gid": null,
                },
                "state": "expired", "created_ns": 1, "expires_ns": 2, "has_newest_authority": true,
                "last_seen_ns": null, "last_address": null,
            })
        );
    }
}
