//! The `dfs-csi` program. The services are in the library.

use std::{path::PathBuf, process::ExitCode};

use clap::{Args, Parser, Subcommand};
use dfs_client::{Client, Dfs};
use dfs_client_args::ClientArgs;
use dfs_csi::{endpoint::Endpoint, key::DriverKey, layout::Layout, node::NodeArgs};
use dfs_process::{
    daemon::{Daemon, ShutdownSignal},
    logging::LogFormat,
    runtime::SingleWorkerScheduler,
};

const DAEMON: Daemon = Daemon {
    name: "dfs-csi",
    // The plugins listen only on Unix sockets.
    default_port: 0,
    quiet_crates: &["h2"],
    max_blocking_threads: None,
    default_worker_threads: || 1,
    single_worker_scheduler: SingleWorkerScheduler::MultiThread,
};

/// The Kubernetes CSI driver of dfs
#[derive(Debug, Parser)]
#[command(name = "dfs-csi", version)]
struct Cli {
    #[command(subcommand)]
    plugin: Plugin,
}

#[derive(Debug, Subcommand)]
enum Plugin {
    /// Create, delete, expand and snapshot volumes; needs an admin credential
    Controller(PluginArgs),
    /// Mount volumes for the pods of this node; needs root, and read access to the volume records
    Node {
        #[command(flatten)]
        node: Box<NodeArgs>,
        #[command(flatten)]
        args: PluginArgs,
    },
}

/// The options that both plugins have.
#[derive(Debug, Args)]
struct PluginArgs {
    /// Socket on which to serve the CSI services
    #[arg(long, env = "CSI_ENDPOINT", value_name = "unix:///PATH")]
    endpoint: Endpoint,
    /// Directory in the cluster that contains the volumes and their records
    #[arg(long, env = "DFS_CSI_ROOT", default_value = "/csi", value_name = "DIR")]
    root: Layout,
    /// File with at least 32 random bytes, from which the join tokens of volumes are derived; the
    /// same for all plugins
    #[arg(long, env = "DFS_CSI_KEY_FILE", value_name = "FILE")]
    key_file: PathBuf,
    /// Log filter, in the syntax of the Rust crate tracing-subscriber
    #[arg(
        long,
        env = "DFS_CSI_LOG",
        default_value = "info",
        value_name = "FILTER"
    )]
    log: String,
    /// Log format
    #[arg(long, env = "DFS_CSI_LOG_FORMAT", default_value = "text", value_enum)]
    log_format: LogFormat,
    #[command(flatten)]
    client: ClientArgs,
}

impl PluginArgs {
    async fn load_key(&self) -> anyhow::Result<DriverKey> {
        let path = self.key_file.clone();
        Ok(tokio::task::spawn_blocking(move || DriverKey::load(&path)).await??)
    }

    /// Loads the credentials and creates a client. The cluster is not contacted, so a plugin can
    /// start during an outage.
    async fn connect(&self, description: &'static str) -> anyhow::Result<Dfs> {
        let args = self.client.clone();
        let options = tokio::task::spawn_blocking(move || args.options(description)).await??;
        Ok(Client::connect_lazy(options).await?.into())
    }
}

fn main() -> ExitCode {
    match Cli::parse().plugin {
        Plugin::Controller(args) => DAEMON.run_with(&args.log, args.log_format, None, |shutdown| {
            run_controller(&args, shutdown)
        }),
        Plugin::Node { node, args } => {
            DAEMON.run_with(&args.log, args.log_format, None, |shutdown| {
                run_node(&args, &node, shutdown)
            })
        }
    }
}

async fn run_controller(args: &PluginArgs, mut shutdown: ShutdownSignal) -> anyhow::Result<()> {
    let key = args.load_key().await?;
    let dfs = args.connect("dfs-csi controller").await?;
    let served =
        dfs_csi::controller::serve(&dfs, &args.root, key, &args.endpoint, shutdown.recv()).await;
    dfs.close().await;
    Ok(served?)
}

async fn run_node(
    args: &PluginArgs,
    node: &NodeArgs,
    mut shutdown: ShutdownSignal,
) -> anyhow::Result<()> {
    let key = args.load_key().await?;
    let dfs = args.connect("dfs-csi node").await?;
    let served =
        dfs_csi::node::serve(node, &dfs, &args.root, key, &args.endpoint, shutdown.recv()).await;
    dfs.close().await;
    served
}
