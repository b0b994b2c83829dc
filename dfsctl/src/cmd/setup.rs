//! `init`, `join` and `reset`: set up this machine as a part of a cluster, and undo that.
//!
//! ```text
//! /etc/dfs/{meta,storage}.toml     configuration of a server
//! /var/lib/dfs/{meta,storage}.pem  its credentials, which it rewrites when it renews them
//! /var/lib/dfs/{meta,storage}/     its default data directory
//! /etc/dfs/{admin,client}.pem      credentials of root
//! ~/.config/dfs/credentials.pem    credentials of any other user
//! ```
//!
//! A machine can run one storage node for each storage class. The files of each node after the
//! first have `storage-CLASS` in place of `storage`.
//!
//! A server's credentials are written last. The server cannot start without them, so an interrupted
//! command can be repeated. With systemd, the commands check the machine before they write these
//! files, and then wait until the server is serving. If the server never becomes a member of the
//! cluster, the commands restore its previous configuration.
//!
//! JSON: `init` prints `{name, address, config, credentials, started, authority, tokens: {meta,
//! storage, client}}`, where `credentials` is the administrator's file. `join` prints `{credential,
//! credentials, config, started}`, where `credential` is as in `credential list`, without the
//! status, and `config` is `null` if no server was configured. `reset` prints `{data_dirs, files}`.

mod address;
mod data_dirs;
mod init;
mod instance;
mod join;
mod machine;
mod network;
mod reset;
mod server_config;
mod service;
mod siblings;
mod verify;

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;
use dfs_types::{class::StorageClass, units::HumanDuration};

pub(super) use self::{
    init::run as init,
    instance::ServerInstance,
    join::{read_token, run as join},
    reset::run as reset,
};
use super::security::ca::{AuthorityArgs, parse_certificate_lifetime};
use crate::secret::SecretArg;

/// Options of the node that `init` and `join` set up.
#[derive(Args, Debug, Default)]
pub struct NodeArgs {
    /// Name of this machine [default: its host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Address at which others reach this node [default: detected]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// Address to listen on [default: all interfaces]
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Data directory; storage nodes take one per disk
    #[arg(long, value_name = "DIR", value_delimiter = ',')]
    pub data_dir: Vec<PathBuf>,
    /// Only write files, below DIR; implies --no-start
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
    /// Only write files, without checks and without starting a service
    #[arg(long)]
    pub no_start: bool,
    /// Accept a second cluster, and unusual directories or addresses
    #[arg(long)]
    pub force: bool,
}

/// `dfsctl init`.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// The first metadata node.
    #[command(flatten)]
    pub node: NodeArgs,
    /// Replicas of each chunk, of which a write needs a majority; 1 for a single machine [default:
    /// 3]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    pub replicas: Option<u32>,
    /// The operator's own certificate authority.
    #[command(flatten)]
    pub authority: AuthorityArgs,
    /// Lifetime of certificates [default: 30d]
    #[arg(long, value_name = "TIME", value_parser = parse_certificate_lifetime)]
    pub certificate_lifetime: Option<HumanDuration>,
}

/// `dfsctl join`.
#[derive(Args, Debug)]
pub struct JoinArgs {
    /// Join token, or `-` to read it from standard input
    #[arg(value_name = "TOKEN", env = "DFS_JOIN_TOKEN", hide_env_values = true)]
    pub token: SecretArg,
    /// The node, if the token is for a server.
    #[command(flatten)]
    pub node: NodeArgs,
    /// Failure domain of a storage node
    #[arg(long, value_name = "RACK")]
    pub rack: Option<String>,
    /// Class of a storage node [default: ssd or hdd, detected]
    #[arg(long, value_name = "CLASS")]
    pub class: Option<StorageClass>,
}

/// `dfsctl reset`.
#[derive(Args, Debug)]
pub struct ResetArgs {
    /// Only this server: meta, storage or storage-CLASS [default: all, and root's credentials]
    #[arg(value_name = "SERVER")]
    pub server: Option<String>,
    /// Reset the files below DIR, which `init --root` or `join --root` has written
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}
