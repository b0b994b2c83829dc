//! Erasure coding for the whole cluster: `erasure status`. `erasure set` is a hidden alias of
//! `policy set --cluster`.
//!
//! JSON: `{erasure, erasure_after_s, pending, bytes_per_s, stripes, data_bytes, parity_bytes,
//! dead_bytes,
//! replicated_bytes}`. `pending` is `null` once the conversion is complete. `set` prints an `ErasurePreview`.

use clap::{Args, Subcommand};
use dfs_admin_views::{connection::Connection, error::CliError};
use dfs_types::{
    erasure::{ErasureMode, ErasurePolicy},
    units::HumanDuration,
};

use crate::{
    cmd::subvolumes::{
        erasure_policy::{ErasureStatus, seconds},
        policy::cluster::{ChangeMode, ClusterChange, PolicySpelling, change_defaults},
    },
    context::Context,
    help::examples,
    output::Output,
};

/// `dfsctl erasure`.
#[derive(Args, Debug)]
pub struct ErasureArgs {
    /// The subcommand; without one, the settings and the progress are shown.
    #[command(subcommand)]
    pub command: Option<ErasureCommand>,
}

/// Subcommands of `dfsctl erasure`.
#[derive(Subcommand, Debug)]
pub enum ErasureCommand {
    /// Show the settings, the space and the progress; this is the default
    #[command(after_help = examples!["dfsctl erasure status"])]
    Status,
    /// Change how the cluster stores cold data
    ///
    /// Applies to all files, including existing ones, except in directories whose policy sets
    /// `--erasure`. Files are written as replicas, and converted in the background.
    #[command(hide = true)]
    #[command(after_help = examples![
        "dfsctl erasure set 4+2 --dry-run",
        "dfsctl erasure set 6+3 --after 1d",
        "dfsctl erasure set off",
    ])]
    Set(SetArgs),
}

/// `dfsctl erasure set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// K data chunks and M parity chunks per stripe, such as 4+2; or off
    #[arg(value_name = "K+M")]
    pub mode: ErasureMode,
    /// Age at which data is encoded [default: unchanged; initially 1h]
    #[arg(long, value_name = "TIME")]
    pub after: Option<HumanDuration>,
    /// Show the effect on the space without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask if the data will tolerate fewer failures
    #[arg(short, long)]
    pub yes: bool,
}

pub(crate) fn run(context: &Context, args: &ErasureArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        Some(ErasureCommand::Set(args)) => set(out, dfs, args).await,
        None | Some(ErasureCommand::Status) => {
            let status = ErasureStatus::fetch(dfs, 0).await?;
            out.print(&status, &status.lines())
        }
    })
}

async fn set(out: Output, dfs: &Connection, args: &SetArgs) -> Result<(), CliError> {
    let change = ClusterChange {
        erasure: ErasurePolicy {
            mode: Some(args.mode),
            after_s: args.after.map(seconds).transpose()?,
        },
        ..ClusterChange::default()
    };
    let mode = ChangeMode::from_flags(args.dry_run, args.yes);
    change_defaults(out, dfs, change, mode, PolicySpelling::Erasure).await
}
