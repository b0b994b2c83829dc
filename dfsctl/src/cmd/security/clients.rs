//! Client sessions: `clients list` and `clients remove`.
//!
//! JSON: `list` prints an array of [`dfs_admin_views::credential::ClientView`], and `remove` prints
//! `{evicted: SESSION}`.

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    credential::ClientList,
    error::CliError,
    format::{escape, format_age},
};
use dfs_proto::v1::EvictClientRequest;
use serde_json::json;

use crate::{context::Context, help::examples, output::Output, table::Table};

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
    /// List the sessions; this is the default
    #[command(after_help = examples!["dfsctl clients list"])]
    List,
    /// End a session
    ///
    /// Its locks and reserved names are released, and its locked files fail. A live mount
    /// reconnects with a new session unless its credential is revoked.
    #[command(after_help = examples!["dfsctl clients remove 42"])]
    #[command(alias = "evict")]
    Remove {
        /// Session from `dfsctl clients list`
        #[arg(value_name = "SESSION")]
        session: u64,
    },
}

pub(crate) fn run(context: &Context, args: &ClientsArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        None | Some(ClientsCommand::List) => list(out, &ClientList::fetch(dfs).await?),
        Some(ClientsCommand::Remove { session }) => evict(out, dfs, *session).await,
    })
}

fn list(out: Output, list: &ClientList) -> Result<(), CliError> {
    let table = Table::new(&list.clients)
        .right("SESSION", |client| client.session)
        .left("CREDENTIAL", |client| &*client.credential)
        .left("ACCESS", |client| &client.credential.scope)
        .left("FROM", |client| {
            escape(client.address.as_deref().unwrap_or("-"))
        })
        .left("OPENED", |client| format_age(list.now_ns, client.opened_ns))
        .right("FILES", |client| client.open_files)
        .right("LOCKS", |client| client.locks)
        .right("LEASES", |client| client.leases)
        .right("EXCLUSIVE", |client| client.exclusive_leases)
        .right("RECALLS", |client| client.recalls)
        .left("DELAYED", |client| match client.last_delayed_session {
            Some(session) => format!("{} ms, last session {session}", client.delay_ms),
            None => "-".to_owned(),
        })
        .left("CLIENT", |client| {
            let mut text = escape(&client.description).to_string();
            if let Some(problem) = client.log_problem {
                text = format!("{text} [changes {problem}]");
            }
            if client.commits_stalled {
                text.push_str(" [commits stalled]");
            }
            if client.needs_remount {
                text.push_str(" [needs a remount]");
            }
            text
        });
    out.print(&list.clients, &table.lines())
}

async fn evict(out: Output, dfs: &Connection, session: u64) -> Result<(), CliError> {
    let mut clients = ClientList::fetch(dfs).await?.clients.into_iter();
    let client = clients
        .find(|client| client.session == session)
        .ok_or_else(|| {
            CliError::not_found(format!("cannot evict session {session}: it does not exist"))
                .hint("`dfsctl clients` shows the sessions")
        })?;
    let request = EvictClientRequest {
        session_id: session,
    };
    dfs.admin().send(request).await?;
    let text = format!("ended session {session} of {}", *client.credential);
    out.print(&json!({ "evicted": session }), &[text])?;
    out.note(format!(
        "a live mount reconnects; to prevent that, run `dfsctl credential remove {}`",
        client.credential.id.short()
    ));
    Ok(())
}
