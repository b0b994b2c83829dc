//! `console`: serves the web console.
//!
//! The first line of the output is the login URL. JSON: `{url}`.

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;
use dfs_admin_views::{connection::Connection, error::CliError};
use dfs_console::SecretToken;
use serde_json::json;
use tokio::net::TcpListener;

use crate::context::{Context, interrupted};

/// `dfsctl console`.
#[derive(Args, Debug)]
pub struct ConsoleArgs {
    /// IP address and port to listen on; port 0 selects a free port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:4080")]
    pub listen: SocketAddr,
    /// Keep the login token in FILE, which is created if needed [default: a new token]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

pub(super) fn run(context: &Context, args: &ConsoleArgs) -> Result<(), CliError> {
    let options = context.client_options()?;
    let token = match &args.token_file {
        Some(path) => SecretToken::load_or_create(path)?,
        None => SecretToken::generate(),
    };
    context.block_on(async {
        let listener = TcpListener::bind(args.listen).await.map_err(|error| {
            CliError::io(format!("cannot listen on {}", args.listen), &error)
                .hint("choose another address with --listen")
        })?;
        let address = listener
            .local_addr()
            .map_err(|error| CliError::io("cannot get the listening address", &error))?;
        let url = format!("http://{address}/?token={}", token.as_str());
        let dfs = Connection::new(options).await?;
        let serve = async {
            print_url(context, &url, address)?;
            let result = dfs_console::serve(&dfs, token, listener).await;
            result.map_err(|error| CliError::io(format!("cannot serve on {address}"), &error))
        };
        let result = tokio::select! {
            // The signal handlers are installed before the URL is printed.
            biased;
            _ = interrupted() => Ok(()),
            result = serve => result,
        };
        dfs.close().await;
        result
    })
}

fn print_url(context: &Context, url: &str, address: SocketAddr) -> Result<(), CliError> {
    context
        .out
        .print(&json!({ "url": url }), &[url.to_owned()])?;
    if !address.ip().is_loopback() {
        context.out.warn(format!(
            "{address} is not a loopback address, and the console uses plain HTTP: anyone who can \
             read the traffic can log in; use an SSH tunnel or a TLS proxy"
        ));
    }
    context
        .out
        .note("open this URL in a browser; press Ctrl-C to stop the console");
    Ok(())
}
