//! Client sessions: `clients` and `clients evict`.
//!
//! JSON: `clients` prints an array of `{session, credential, description, address, opened_ns,
//! open_files, locks}`, where `credential` is as in `credential list`, without the status, and
//! `address` is `null` if the current leader has not heard from the client. `evict` prints
//! `{evicted: SESSION}`.

use clap::{Args, Subcommand};
use dfs_common::SessionId;
use serde_json::json;

use super::credential::{CredentialJson, parse_credential};
use crate::{
    context::Context,
    error::CliError,
    format::{Align, Table, escape, format_age},
    help::examples,
};

/// `dfsctl clients`.
#[derive(Args, Debug)]
pub struct ClientsArgs {
    /// The subcommand; without one, the sessions are listed.
    #[command(subcommand)]
    pub command: Option<ClientsCommand>,
}

/// Subcommands of `dfsctl clients`.
#[derive(Subcommand, Debug)]
pub enum ClientsCommand {
    /// End a session
    ///
    /// Its locks and reserved names are released, and its uncommitted writes fail. A live mount
    /// reconnects with a new session unless its credential is revoked.
    #[command(after_help = examples!["dfsctl clients evict 42"])]
    Evict(EvictArgs),
}

/// `dfsctl clients evict`.
#[derive(Args, Debug)]
pub struct EvictArgs {
    /// Session from `dfsctl clients`
    #[arg(value_name = "SESSION")]
    pub session: u64,
}

pub(super) fn run(context: &Context, args: &ClientsArgs) -> Result<(), CliError> {
    match &args.command {
        None => list(context),
        Some(ClientsCommand::Evict(args)) => evict(context, args.session),
    }
}

fn list(context: &Context) -> Result<(), CliError> {
    let response = context.with_client(async |dfs| Ok(dfs.admin().list_clients().await?))?;
    let mut elements = Vec::new();
    let mut table = Table::new(&[
        ("SESSION", Align::Right),
        ("CREDENTIAL", Align::Left),
        ("ACCESS", Align::Left),
        ("FROM", Align::Left),
        ("OPENED", Align::Left),
        ("FILES", Align::Right),
        ("LOCKS", Align::Right),
        ("CLIENT", Align::Left),
    ]);
    for client in response.clients {
        let credential = parse_credential(client.credential)?;
        let address = Some(client.address).filter(|address| !address.is_empty());
        table.row(vec![
            client.session_id.to_string(),
            credential.to_string(),
            credential.scope.to_string(),
            escape(address.as_deref().unwrap_or("-").as_bytes()),
            format_age(response.now_ns, client.opened_ns),
            client.open_files.to_string(),
            client.locks.to_string(),
            escape(client.description.as_bytes()),
        ]);
        elements.push(json!({
            "session": client.session_id,
            "credential": CredentialJson::new(&credential),
            "description": client.description,
            "address": address,
            "opened_ns": client.opened_ns,
            "open_files": client.open_files,
            "locks": client.locks,
        }));
    }
    if context.out.json {
        return context.out.print_json(&elements);
    }
    context.out.lines(&table.lines())
}

fn evict(context: &Context, session: u64) -> Result<(), CliError> {
    let credential = context.with_client(async |dfs| {
        let mut clients = dfs.admin().list_clients().await?.clients.into_iter();
        let client = clients
            .find(|client| client.session_id == session)
            .ok_or_else(|| {
                CliError::not_found(format!("cannot evict session {session}: it does not exist"))
                    .hint("`dfsctl clients` shows the sessions")
            })?;
        dfs.admin().evict_client(SessionId(session)).await?;
        Ok(parse_credential(client.credential)?)
    })?;
    if context.out.json {
        return context.out.print_json(&json!({ "evicted": session }));
    }
    context
        .out
        .line(format!("ended session {session} of {credential}"))?;
    context.out.note(format!(
        "a live mount reconnects; to prevent that, run `dfsctl credential revoke {}`",
        credential.id.short()
    ));
    Ok(())
}
