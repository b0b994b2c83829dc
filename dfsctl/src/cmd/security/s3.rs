//! Access keys for the S3 gateway: `s3 key create`, `s3 key list` and `s3 key remove`.
//!
//! JSON: `list` prints an array of `{access_key_id, name, scope, created_ns}`, oldest first, where
//! `scope` is as in `credential list`. `create` prints one such element with the additional field
//! `secret_access_key`; `remove` prints `{revoked: ID}`.

use clap::{Args, Subcommand};
use dfs_admin_client::AccessKey;
use dfs_admin_views::{
    connection::Connection, credential::ScopeView, error::CliError, format::format_utc,
};
use dfs_client::{ErrorCode, XattrMode};
use dfs_rpc::security::PrivateKey;
use dfs_types::credential::{AccessScope, IdentityMapping, SubtreePath, check_credential_name};
use serde::Serialize;
use serde_json::json;

use super::token::warn_unless_directory;
use crate::{context::Context, help::examples, table::Table};

/// `dfsctl s3`.
#[derive(Args, Debug)]
pub struct S3Args {
    /// The subcommand.
    #[command(subcommand)]
    pub command: S3Command,
}

/// Subcommands of `dfsctl s3`.
#[derive(Subcommand, Debug)]
pub enum S3Command {
    /// Create, list and revoke access keys
    #[command(subcommand, after_help = examples!["dfsctl s3 key create", "dfsctl s3 key list"])]
    Key(KeyCommand),
}

/// Subcommands of `dfsctl s3 key`.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Print a new access key, as commands for a shell
    ///
    /// The key works on every gateway of the cluster until it is revoked. Its secret is not shown
    /// again.
    #[command(after_help = examples![
        "dfsctl s3 key create",
        "dfsctl s3 key create --name reports --path /datasets --ro",
    ])]
    Create(CreateKeyArgs),
    /// List the access keys, without their secrets
    #[command(after_help = examples!["dfsctl s3 key list"])]
    List,
    /// Revoke an access key, and the URLs that it has signed
    #[command(after_help = examples!["dfsctl s3 key remove reports"])]
    #[command(alias = "revoke")]
    Remove {
        /// Access key id, or a unique name
        #[arg(value_name = "ID|NAME")]
        key: String,
    },
}

/// `dfsctl s3 key create`.
#[derive(Args, Debug)]
pub struct CreateKeyArgs {
    /// Name in listings and in the audit log
    #[arg(long, value_name = "NAME", default_value = "s3")]
    pub name: String,
    /// Restrict the key to this directory: a bucket, or a prefix in one
    #[arg(long, value_name = "DIR")]
    pub path: Option<SubtreePath>,
    /// Restrict the key to reading
    #[arg(long)]
    pub ro: bool,
    /// Act as this user, with the permissions that it has on a mount
    #[arg(long, value_name = "N")]
    pub uid: Option<u32>,
    /// The group of that user [default: the same number]
    #[arg(long, value_name = "N", requires = "uid")]
    pub gid: Option<u32>,
}

#[derive(Serialize)]
struct AccessKeyInfo {
    access_key_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_access_key: Option<String>,
    name: String,
    scope: ScopeView,
    created_ns: i64,
}

impl From<AccessKey> for AccessKeyInfo {
    fn from(key: AccessKey) -> Self {
        Self {
            access_key_id: key.id().to_string(),
            secret_access_key: None,
            name: key.credential.name,
            scope: ScopeView(key.credential.scope),
            created_ns: key.created_ns,
        }
    }
}

pub(crate) fn run(context: &Context, args: &S3Args) -> Result<(), CliError> {
    let S3Command::Key(command) = &args.command;
    match command {
        KeyCommand::Create(args) => create(context, args),
        KeyCommand::List => list(context),
        KeyCommand::Remove { key } => revoke(context, key),
    }
}

fn create(context: &Context, args: &CreateKeyArgs) -> Result<(), CliError> {
    check_credential_name(&args.name).map_err(CliError::usage)?;
    let scope = AccessScope {
        path: args.path.clone().unwrap_or_default(),
        read_only: args.ro,
        identity: args
            .uid
            .map_or(IdentityMapping::Trusted, |uid| IdentityMapping::Fixed {
                uid,
                gid: args.gid.unwrap_or(uid),
            }),
    };
    let key = PrivateKey::generate().map_err(CliError::local)?;
    let created = context.with_client(async |dfs| {
        warn_unless_directory(context.out, dfs, &scope.path).await?;
        keep_directory(dfs, &scope.path).await?;
        Ok(dfs
            .admin()
            .create_access_key(&key, &args.name, &scope)
            .await?)
    })?;
    let secret = key.secret_access_key();
    let lines = [
        format!("export AWS_ACCESS_KEY_ID={}", created.id()),
        format!("export AWS_SECRET_ACCESS_KEY={secret}"),
    ];
    let info = AccessKeyInfo {
        secret_access_key: Some(secret),
        ..created.into()
    };
    context.out.print(&info, &lines)
}

/// Marks the directory to which an access key is confined with an extended attribute.
///
/// An S3 gateway may remove a directory that has no objects left, and the access key could not
/// create this directory again, because it has no access to the parent. A gateway keeps a directory
/// that has a `user.` attribute whose name does not start with `user.s3.`.
async fn keep_directory(dfs: &Connection, path: &SubtreePath) -> Result<(), CliError> {
    // Buckets are never removed implicitly.
    if path.as_str().matches('/').count() < 2 {
        return Ok(());
    }
    let marked = async {
        let ino = dfs.symlink_metadata(path.as_str()).await?.attr().ino;
        dfs.client()
            .setxattr(ino, b"user.s3-key", b"", XattrMode::Any)
            .await
    };
    match marked.await {
        Err(error)
            if !matches!(
                error.code(),
                ErrorCode::NotFound | ErrorCode::NotDirectory | ErrorCode::ReadOnly
            ) =>
        {
            Err(error.into())
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn list(context: &Context) -> Result<(), CliError> {
    let keys = context.with_client(async |dfs| Ok(dfs.admin().list_access_keys().await?))?;
    let keys: Vec<AccessKeyInfo> = keys.into_iter().map(Into::into).collect();
    let table = Table::new(&keys)
        .left("ACCESS KEY ID", |key| &key.access_key_id)
        .left("NAME", |key| &key.name)
        .left("ACCESS", |key| &key.scope.0)
        .left("CREATED (UTC)", |key| format_utc(key.created_ns));
    context.out.print(&keys, &table.lines())
}

fn revoke(context: &Context, selector: &str) -> Result<(), CliError> {
    let id = context.with_client(async |dfs| {
        let mut keys = dfs.admin().list_access_keys().await?;
        keys.retain(|key| key.id().to_string() == selector || key.credential.name == selector);
        let error = match &keys[..] {
            [key] => {
                dfs.admin().revoke_credential(key.credential.id).await?;
                return Ok(key.id().to_string());
            }
            [] => CliError::not_found(format!(
                "cannot revoke {selector:?}: no access key has this id or name"
            )),
            _ => CliError::usage(format!(
                "cannot revoke {selector:?}: several access keys have this name"
            )),
        };
        Err(error.hint("`dfsctl s3 key list` shows the ids"))
    })?;
    let text = format!("revoked the access key {id}");
    context.out.print(&json!({ "revoked": id }), &[text])
}
