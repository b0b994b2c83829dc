//! The commands, one module for each group.

pub mod dev;
pub mod files;
pub mod meta;
pub mod monitoring;
pub mod mount;
pub mod recovery;
pub mod security;
pub mod setup;
pub mod storage;
pub mod subvolumes;

use dfs_admin_views::error::CliError;
use dfs_process::manual::completion_script;

use crate::{
    cli::{Cli, Command},
    context::{self, Context},
    help,
};

/// Runs a command.
///
/// # Errors
/// An error for the user, with the exit code of the process.
pub fn run(mut cli: Cli) -> Result<(), CliError> {
    if matches!(&cli.command, Command::Top(args) if args.conflicts_with_logs(&cli.global)) {
        cli.global.log = "off".to_owned();
    }
    context::init_logging(&cli.global)?;
    let context = Context::new(cli.global, cli.command.translate_paths()?)?;
    match cli.command {
        Command::Upload(args) => files::copy::upload(&context, &args),
        Command::Download(args) => files::copy::download(&context, &args),
        Command::List(args) => files::copy::list(&context, &args),
        Command::Delete(args) => files::copy::delete(&context, &args),
        Command::Ls(args) => files::namespace::ls(&context, &args),
        Command::Stat(args) => files::namespace::stat(&context, &args),
        Command::Cat(args) => files::namespace::cat(&context, &args),
        Command::Mkdir(args) => files::fs::mkdir(&context, &args),
        Command::Rm(args) => files::fs::rm(&context, &args),
        Command::Mv(args) => files::fs::mv(&context, &args),
        Command::Trash(args) => files::trash::run(&context, &args),
        Command::Clone(args) => files::clone::clone(&context, &args),
        Command::Snapshot(args) => subvolumes::snapshot::run(&context, &args),
        Command::Quota(args) => subvolumes::quota::run(&context, &args),
        Command::Policy(args) => subvolumes::policy::run(&context, &args),
        Command::Subvolume(args) => subvolumes::subvolume::run(&context, &args),
        Command::Mirror(args) => recovery::mirror::run(&context, &args),
        Command::Backup(args) => recovery::backup::run(&context, &args),
        Command::Worker => recovery::mirror::run_worker(&context),
        Command::Status => monitoring::cluster::status(&context),
        Command::Top(args) => monitoring::top::run(&context, &args),
        Command::Console(args) => monitoring::console::run(&context, &args),
        Command::Df => monitoring::cluster::df(&context),
        Command::Du(args) => subvolumes::quota::du(&context, &args),
        Command::Fsck(args) => storage::fsck::run(&context, &args),
        Command::Explain(args) => monitoring::explain::run(&context, &args),
        Command::Events(args) => monitoring::events::run(&context, &args),
        Command::Wait(args) => monitoring::wait::wait(&context, &args),
        Command::Meta(args) => meta::run(&context, &args),
        Command::Mount(args) => mount::run(&context, &args),
        Command::Warmup(args) => files::warmup::run(&context, &args),
        Command::Bench(args) => monitoring::bench::run(&context, &args),
        Command::Repair(args) => storage::repair::run(&context, &args),
        Command::Scrub(args) => storage::scrub::run(&context, &args),
        Command::Rebalance(args) => storage::rebalance::run(&context, &args),
        Command::Replication(args) => storage::replication::run(&context, &args),
        Command::Erasure(args) => storage::erasure::run(&context, &args),
        Command::Class(args) => storage::class::run(&context, &args),
        Command::SafeMode(args) => storage::safe_mode::run(&context, &args),
        Command::Node(args) => storage::node::run(&context, &args),
        Command::Init(args) => setup::init(&context, &args),
        Command::Join(args) => setup::join(&context, &args),
        Command::Reset(args) => setup::reset(&context, &args),
        Command::Token(args) => security::token::run(&context, &args),
        Command::Credential(args) => security::credential::run(&context, &args),
        Command::S3(args) => security::s3::run(&context, &args),
        Command::Clients(args) => security::clients::run(&context, &args),
        Command::Ca(args) => security::ca::run(&context, &args),
        Command::Doctor(args) => monitoring::doctor::run(&context, &args),
        Command::Dev(args) => dev::run(&context, args),
        Command::Completion { shell } => {
            context.out.line(completion_script(crate::command(), shell))
        }
        Command::Help(args) => context.out.line(help::render(&args.topic)?),
    }
}
