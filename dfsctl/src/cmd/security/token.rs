//! Join tokens: `token create`, `token list` and `token remove`.
//!
//! JSON: `list` prints an array of `{id, role, scope, state, created_ns, expires_ns}`, oldest
//! first, where `state` is `valid`, `expired` or `revoked`, and `scope` is as in `credential list`.
//! `create` prints one such element with the additional field `token`; `remove` prints `{revoked:
//! ID}`.

use std::time::Duration;

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    credential::ScopeView,
    error::{CliError, PathContext as _},
    format::{format_utc, hex},
};
use dfs_proto::{convert::security, v1};
use dfs_rpc::join::{JoinToken, TOKEN_PREFIX, TokenSecret};
use dfs_types::{
    ErrorCode,
    credential::{AccessScope, Role, SubtreePath},
    units::HumanDuration,
};
use serde::Serialize;
use serde_json::json;

use super::credential::{GrantArgs, Validity, describe_scope};
use crate::{context::Context, help::examples, output::Output, secret::SecretArg, table::Table};

/// Number of bytes of the secret's hash that form the id of a token.
const ID_BYTES: usize = 6;

/// `dfsctl token`.
#[derive(Args, Debug)]
pub struct TokenArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: TokenCommand,
}

/// Subcommands of `dfsctl token`.
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Print a new token for `dfsctl join`
    ///
    /// Any number of machines can use a token until it expires. The cluster stores only its hash,
    /// so it cannot be shown again.
    #[command(after_help = examples![
        "dfsctl token create --role storage",
        "dfsctl token create --role client --path /datasets --ro --ttl 1h",
    ])]
    Create(CreateArgs),
    /// List the tokens, without their secrets
    #[command(after_help = examples!["dfsctl token list"])]
    List,
    /// Revoke a token
    ///
    /// Machines that have already joined keep their credentials; see `dfsctl credential remove`.
    #[command(after_help = examples!["dfsctl token remove 3f2a9c1e07b4"])]
    #[command(alias = "revoke")]
    Remove {
        /// Id from `dfsctl token list`, or the token itself
        #[arg(value_name = "ID")]
        id: SecretArg,
    },
}

/// `dfsctl token create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// The role and the restrictions that the token grants.
    #[command(flatten)]
    pub grant: GrantArgs,
    /// Time until the token expires
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub ttl: HumanDuration,
}

#[derive(Serialize)]
struct TokenInfo {
    id: String,
    role: Role,
    scope: ScopeView,
    state: Validity,
    created_ns: i64,
    expires_ns: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
}

impl TokenInfo {
    fn new(record: v1::TokenRecord, now_ns: i64) -> Result<Self, dfs_client::Error> {
        Ok(Self {
            id: token_id(&record.secret_sha256),
            role: security::role(record.role)?,
            scope: ScopeView(security::scope(record.scope)?),
            state: Validity::at(now_ns, record.expires_ns, record.revoked),
            created_ns: record.created_ns,
            expires_ns: record.expires_ns,
            token: None,
        })
    }
}

fn token_id(secret_sha256: &[u8]) -> String {
    hex(secret_sha256.get(..ID_BYTES).unwrap_or(secret_sha256))
}

pub(crate) fn run(context: &Context, args: &TokenArgs) -> Result<(), CliError> {
    match &args.command {
        TokenCommand::Create(args) => create(context, args),
        TokenCommand::List => list(context),
        TokenCommand::Remove { id } => revoke(context, id),
    }
}

fn create(context: &Context, args: &CreateArgs) -> Result<(), CliError> {
    let role = args.grant.role;
    let scope = args.grant.scope()?;
    if args.ttl.0.as_secs() == 0 {
        return Err(CliError::usage("cannot use --ttl: it must be at least 1s"));
    }
    let (token, record) = context.with_client(async |dfs| {
        warn_unless_directory(context.out, dfs, &scope.path).await?;
        issue(dfs, role, &scope, args.ttl.0).await
    })?;
    if !context.out.json {
        return context.out.line(token.reveal());
    }
    let created_ns = record.created_ns;
    context.out.print_json(&TokenInfo {
        token: Some(token.reveal()),
        ..TokenInfo::new(record, created_ns)?
    })
}

/// Creates a token, and returns it with the cluster's record of it.
pub(crate) async fn issue(
    dfs: &Connection,
    role: Role,
    scope: &AccessScope,
    ttl: Duration,
) -> Result<(JoinToken, v1::TokenRecord), CliError> {
    let secret = TokenSecret::random();
    let response = dfs.admin().create_token(&secret, role, scope, ttl).await?;
    let missing = |field| dfs_client::Error::MissingField { field };
    let token = JoinToken {
        authority: response.authority_fingerprint[..]
            .try_into()
            .map_err(|_| missing("authority_fingerprint"))?,
        meta_addresses: response.meta_addresses,
        secret,
        role,
    };
    Ok((token, response.token.ok_or_else(|| missing("token"))?))
}

pub(super) async fn warn_unless_directory(
    out: Output,
    dfs: &Connection,
    path: &SubtreePath,
) -> Result<(), CliError> {
    if path.is_root() {
        return Ok(());
    }
    let relative = &path.as_str().as_bytes()[1..];
    let problem = match dfs.symlink_metadata(path.as_str()).await {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => "is not a directory",
        Err(error) if matches!(error.code(), ErrorCode::NotFound | ErrorCode::NotDirectory) => {
            "does not exist"
        }
        Err(error) => return Err(error).context("cannot look up", relative),
    };
    out.warn(format!(
        "{path} {problem}; clients cannot use it until it is created with `dfsctl mkdir -p`"
    ));
    Ok(())
}

fn list(context: &Context) -> Result<(), CliError> {
    let response = context.send(v1::ListTokensRequest {})?;
    let now_ns = response.now_ns;
    let records = response.tokens.into_iter();
    let mut tokens = records
        .map(|record| TokenInfo::new(record, now_ns))
        .collect::<Result<Vec<_>, _>>()?;
    tokens.sort_by_key(|token| token.created_ns);
    let table = Table::new(&tokens)
        .left("ID", |token| &token.id)
        .left("ROLE", |token| token.role)
        .left("ACCESS", |token| describe_scope(token.role, &token.scope.0))
        .left("STATE", |token| token.state)
        .left("EXPIRES (UTC)", |token| format_utc(token.expires_ns));
    context.out.print(&tokens, &table.lines())
}

fn revoke(context: &Context, id_or_token: &SecretArg) -> Result<(), CliError> {
    let id = match id_or_token.reveal() {
        text if text.starts_with(TOKEN_PREFIX) => {
            let token: JoinToken = text.parse().map_err(CliError::usage)?;
            token_id(&token.secret.sha256())
        }
        id => id.to_ascii_lowercase(),
    };
    context.with_client(async |dfs| {
        let mut tokens = dfs
            .admin()
            .send(v1::ListTokensRequest {})
            .await?
            .tokens
            .into_iter();
        let token = tokens
            .find(|token| token_id(&token.secret_sha256) == id)
            .ok_or_else(|| {
                CliError::not_found("cannot revoke the token: the cluster has none with this id")
                    .hint("`dfsctl token list` shows the ids")
            })?;
        Ok(dfs.admin().revoke_token(token.secret_sha256).await?)
    })?;
    let text = format!("revoked the token {id}");
    context.out.print(&json!({ "revoked": id }), &[text])?;
    context
        .out
        .note("machines that have joined with it keep their credentials");
    Ok(())
}
