//! Storage classes: `class list`. `class set` and `class clear` are hidden aliases of `policy set`
//! and `policy clear` with `--cluster`.
//!
//! JSON: all print a [`ClassOverview`], except that `set --dry-run` prints a `LifecyclePreview`.

use clap::{Args, Subcommand};
use dfs_admin_views::{
    class::{ClassOverview, ClassStatus, describe_policy},
    connection::Connection,
    error::CliError,
    format::{bytes, escape, percent},
    status::ClusterStatus,
};
use dfs_types::{
    class::{ClassPolicy, StorageClass},
    units::HumanDuration,
};

use crate::{
    cmd::subvolumes::{
        erasure_policy::seconds,
        policy::cluster::{
            ChangeMode, ClassChange, ClusterChange, PolicySpelling, change_defaults,
        },
    },
    context::Context,
    help::examples,
    output::Output,
    table::{Table, detail_lines},
};

/// `dfsctl class`.
#[derive(Args, Debug)]
pub struct ClassArgs {
    /// The subcommand; without one, the default and the classes are shown.
    #[command(subcommand)]
    pub command: Option<ClassCommand>,
}

/// Subcommands of `dfsctl class`.
#[derive(Subcommand, Debug)]
pub enum ClassCommand {
    /// List the storage classes; this is the default
    #[command(after_help = examples!["dfsctl class list"])]
    #[command(alias = "status")]
    List,
    /// Change the classes on which the cluster keeps data
    ///
    /// Applies to all files, including existing ones, except where a policy sets other classes.
    /// Chunks are moved in the background. An option that is not given stays unchanged.
    #[command(hide = true)]
    #[command(after_help = examples![
        "dfsctl class set ssd --cold-class hdd --cold-after 7d --dry-run",
        "dfsctl class set hdd --cold-class hdd",
    ])]
    Set(SetArgs),
    /// Use all storage nodes alike, except where a policy names a class
    #[command(hide = true)]
    #[command(after_help = examples!["dfsctl class clear"])]
    Clear,
}

/// `dfsctl class set`.
#[derive(Args, Debug)]
pub struct SetArgs {
    /// Storage class of new data and of small files, such as ssd
    #[arg(value_name = "CLASS")]
    pub class: StorageClass,
    /// Storage class of cold data, such as hdd
    #[arg(long, value_name = "CLASS")]
    pub cold_class: Option<StorageClass>,
    /// Age at which data is cold [default: unchanged; initially 7d]
    #[arg(long, value_name = "TIME")]
    pub cold_after: Option<HumanDuration>,
    /// Show the data that would move without changing anything
    #[arg(long)]
    pub dry_run: bool,
}

pub(crate) fn run(context: &Context, args: &ClassArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        Some(ClassCommand::Set(args)) => set(out, dfs, args).await,
        Some(ClassCommand::Clear) => apply(out, dfs, ClassChange::Clear, ChangeMode::Ask).await,
        None | Some(ClassCommand::List) => {
            let overview = ClusterStatus::fetch(dfs).await?.storage_classes;
            out.print(&overview, &lines(&overview))
        }
    })
}

async fn set(out: Output, dfs: &Connection, args: &SetArgs) -> Result<(), CliError> {
    let given = ClassPolicy {
        class: Some(args.class),
        cold_class: args.cold_class,
        cold_after_s: args.cold_after.map(seconds).transpose()?,
    };
    let mode = ChangeMode::from_flags(args.dry_run, false);
    apply(out, dfs, ClassChange::Set(given), mode).await
}

async fn apply(
    out: Output,
    dfs: &Connection,
    classes: ClassChange,
    mode: ChangeMode,
) -> Result<(), CliError> {
    let change = ClusterChange {
        classes: Some(classes),
        ..ClusterChange::default()
    };
    change_defaults(out, dfs, change, mode, PolicySpelling::Class).await
}

/// The columns that `dfsctl df` shows too.
pub(crate) fn space_table(classes: &[ClassStatus]) -> Table<'_, ClassStatus> {
    Table::new(classes)
        .left("CLASS", |class| escape(&class.name))
        .right("NODES", |class| class.nodes)
        .right("USED", |class| bytes(class.used_bytes))
        .right("CAPACITY", |class| bytes(class.capacity_bytes))
        .right("%", |class| percent(class.used_bytes, class.capacity_bytes))
}

fn lines(overview: &ClassOverview) -> Vec<String> {
    let policy = describe_policy(overview.policy).unwrap_or_else(|| "any class".to_owned());
    let mut lines = detail_lines(&[("default", policy)]);
    lines.push(String::new());
    let table = space_table(&overview.classes)
        .right("INCOMING", |class| bytes(class.incoming.bytes))
        .left("IF IT FAILS", ClassStatus::describe_failure_impact);
    lines.extend(table.lines());
    for problem in overview.classes.iter().filter_map(|c| c.problem.as_ref()) {
        lines.push(format!("  ! {}", escape(problem)));
    }
    if !overview.in_use {
        lines.push("no policy names a class, so all storage nodes are used alike".to_owned());
    } else if overview.recomputing {
        lines.push("the chunks are being counted by class, so the numbers may be old".to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use dfs_admin_views::json::NameField;
    use dfs_proto::v1;

    use super::*;

    #[test]
    fn table_names_the_data_that_depends_on_a_class() {
        let totals = v1::ChunkTotals {
            chunks: 1,
            bytes: 4 << 20,
        };
        let hdd = ClassStatus {
            name: "hdd".to_owned(),
            nodes: 2,
            used_bytes: 1 << 30,
            capacity_bytes: 4 << 30,
            incoming: totals,
            lost_on_failure: Some(totals),
            dependents: vec![NameField::path(b"/archive")],
            more_dependents: 0,
            problem: Some("the class hdd is full".to_owned()),
        };
        let overview = ClassOverview {
            policy: ClassPolicy {
                class: Some(StorageClass::SSD),
                cold_class: Some(StorageClass::HDD),
                cold_after_s: None,
            },
            in_use: true,
            recomputing: false,
            classes: vec![hdd],
        };
        assert_eq!(
            lines(&overview),
            [
                "default  ssd, then hdd after 7d",
                "",
                "CLASS  NODES     USED  CAPACITY   %  INCOMING  IF IT FAILS",
                "hdd        2  1.0 GiB   4.0 GiB  25   4.0 MiB  LOST: 4.0 MiB in /archive",
                "  ! the class hdd is full",
            ]
        );
    }
}
