//! The commands, one module for each group.

pub mod backup;
pub mod bench;
pub mod ca;
pub mod class;
pub mod clients;
pub mod clone;
pub mod cluster;
pub mod console;
pub mod copy;
pub mod credential;
pub mod dev;
pub mod doctor;
pub mod erasure;
pub mod events;
pub mod explain;
pub mod fs;
pub mod fsck;
pub mod meta;
pub mod mirror;
pub mod mount;
pub mod namespace;
pub mod node;
pub mod policy;
pub mod quota;
pub mod rebalance;
pub mod repair;
pub mod replication;
pub mod retention;
pub mod s3;
pub mod safe_mode;
pub mod scrub;
pub mod setup;
pub mod snapshot;
pub mod subvolume;
pub mod token;
pub mod top;
pub mod trash;
pub mod wait;
pub mod warmup;

mod conversion;
mod lifecycle;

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
        Command::Upload(args) => copy::upload(&context, &args),
        Command::Download(args) => copy::download(&context, &args),
        Command::List(args) => copy::list(&context, &args),
        Command::Delete(args) => copy::delete(&context, &args),
        Command::Ls(args) => namespace::ls(&context, &args),
        Command::Stat(args) => namespace::stat(&context, &args),
        Command::Cat(args) => namespace::cat(&context, &args),
        Command::Mkdir(args) => fs::mkdir(&context, &args),
        Command::Rm(args) => fs::rm(&context, &args),
        Command::Mv(args) => fs::mv(&context, &args),
        Command::Trash(args) => trash::run(&context, &args),
        Command::Clone(args) => clone::clone(&context, &args),
        Command::Snapshot(args) => snapshot::run(&context, &args),
        Command::Quota(args) => quota::run(&context, &args),
        Command::Policy(args) => policy::run(&context, &args),
        Command::Subvolume(args) => subvolume::run(&context, &args),
        Command::Mirror(args) => mirror::run(&context, &args),
        Command::Backup(args) => backup::run(&context, &args),
        Command::Worker => mirror::run_worker(&context),
        Command::Status => cluster::status(&context),
        Command::Top(args) => top::run(&context, &args),
        Command::Console(args) => console::run(&context, &args),
        Command::Df => cluster::df(&context),
        Command::Du(args) => quota::du(&context, &args),
        Command::Fsck(args) => fsck::run(&context, &args),
        Command::Explain(args) => explain::run(&context, &args),
        Command::Events(args) => events::run(&context, &args),
        Command::Wait(args) => wait::wait(&context, &args),
        Command::Meta(args) => meta::run(&context, &args),
        Command::Mount(args) => mount::run(&context, &args),
        Command::Warmup(args) => warmup::run(&context, &args),
        Command::Bench(args) => bench::run(&context, &args),
        Command::Repair(args) => repair::run(&context, &args),
        Command::Scrub(args) => scrub::run(&context, &args),
        Command::Rebalance(args) => rebalance::run(&context, &args),
        Command::Replication(args) => replication::run(&context, &args),
        Command::Erasure(args) => erasure::run(&context, &args),
        Command::Class(args) => class::run(&context, &args),
        Command::SafeMode(args) => safe_mode::run(&context, &args),
        Command::Node(args) => node::run(&context, &args),
        Command::Init(args) => setup::init(&context, &args),
        Command::Join(args) => setup::join(&context, &args),
        Command::Reset(args) => setup::reset(&context, &args),
        Command::Token(args) => token::run(&context, &args),
        Command::Credential(args) => credential::run(&context, &args),
        Command::S3(args) => s3::run(&context, &args),
        Command::Clients(args) => clients::run(&context, &args),
        Command::Ca(args) => ca::run(&context, &args),
        Command::Doctor(args) => doctor::run(&context, &args),
        Command::Dev(args) => dev::run(&context, args),
        Command::Completion { shell } => {
            context.out.line(completion_script(crate::command(), shell))
        }
        Command::Help(args) => context.out.line(help::render(&args.topic)?),
    }
}
