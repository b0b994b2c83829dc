//! The settings of directories and of the cluster: `policy set`, `policy list` and `policy remove`.
//!
//! JSON: `set` and `remove` print the [`SubvolumeView`], and `list` an array of those
//! that have a policy. `set --dry-run` prints a `DryRunView`. For `--cluster`, see the module
//! `cluster`.

pub(crate) mod cluster;
mod edit;

use std::{ffi::OsString, num::NonZeroU32, slice, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use dfs_admin_views::{
    class::describe_policy,
    connection::Connection,
    error::CliError,
    format::format_seconds,
    path::cluster_path,
    subvolume::{self, SubvolumeView},
};
use dfs_types::{
    class::{ClassPolicy, StorageClass},
    erasure::{ErasureMode, ErasurePolicy},
    subvolume::{Expiry, SubvolumePolicy},
    units::HumanDuration,
};

use self::{
    cluster::{
        ChangeMode, ClassChange, ClusterChange, ClusterDefaults, PolicySpelling, change_defaults,
    },
    edit::PolicyEdit,
};
use super::{
    conversion::find_or_create,
    erasure_policy::{ErasurePreview, seconds},
    lifecycle::{WAIT_PLACED_NOTE, check_cold_after, describe_expiry},
};
use crate::{context::Context, help::examples, output::Output, table::Table};

/// `dfsctl policy`.
#[derive(Args, Debug)]
pub struct PolicyArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: PolicyCommand,
}

/// Subcommands of `dfsctl policy`.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    /// Change settings for everything in a directory, or the defaults of the cluster
    ///
    /// Makes PATH a subvolume. Existing files follow in the background. Other settings stay
    /// unchanged.
    #[command(override_usage = "dfsctl policy set [OPTIONS] <PATH|--cluster>")]
    #[command(after_help = examples![
        "dfsctl policy set /scratch --replicas 2 --expire-after 30d",
        "dfsctl policy set --cluster --class ssd --cold-class hdd --erasure 4+2 --dry-run",
    ])]
    Set(SetArgs),
    /// List the defaults of the cluster and all policies
    #[command(after_help = examples!["dfsctl policy list", "dfsctl policy list --cluster --json"])]
    List {
        /// Show only the defaults of the cluster; --json omits them otherwise
        #[arg(long)]
        cluster: bool,
    },
    /// Return to the settings of the enclosing subvolume or of the cluster
    #[command(after_help = examples![
        "dfsctl policy remove /scratch",
        "dfsctl policy remove /archive --write-once",
        "dfsctl policy remove --cluster --class",
    ])]
    #[command(alias = "clear")]
    Remove(RemoveArgs),
}

/// `dfsctl policy set`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("settings").required(true).multiple(true))]
pub struct SetArgs {
    /// Directory
    #[arg(value_name = "PATH", required_unless_present = "cluster")]
    pub path: Option<OsString>,
    /// Change the defaults of the cluster instead
    #[arg(long, conflicts_with_all = ["path", "write_once", "expire_after"])]
    pub cluster: bool,
    /// Number of replicas of each chunk
    #[arg(
        long,
        value_name = "N",
        group = "settings",
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    pub replicas: Option<u32>,
    /// With --cluster: replicas that a write waits for [default: majority]
    #[arg(
        long,
        value_name = "N",
        group = "settings",
        conflicts_with = "path",
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    pub write_quorum: Option<u32>,
    /// Reject changes to a file's content once its creator closes it
    #[arg(long, group = "settings")]
    pub write_once: bool,
    /// How long the trash keeps entries, such as 7d; 0 keeps nothing
    #[arg(long, value_name = "TIME", group = "settings")]
    pub trash_retention: Option<HumanDuration>,
    /// Encode cold data as K data and M parity chunks (4+2); or off
    #[arg(long, value_name = "K+M", group = "settings")]
    pub erasure: Option<ErasureMode>,
    /// Age at which data is encoded [default: inherited, initially 1h]
    #[arg(long, value_name = "TIME", group = "settings")]
    pub erasure_after: Option<HumanDuration>,
    /// Storage class of new data and of small files, such as ssd
    #[arg(long, value_name = "CLASS", group = "settings")]
    pub class: Option<StorageClass>,
    /// Storage class of cold data, such as hdd
    #[arg(long, value_name = "CLASS", group = "settings")]
    pub cold_class: Option<StorageClass>,
    /// Age at which data is cold [default: inherited, initially 7d]
    #[arg(long, value_name = "TIME", group = "settings")]
    pub cold_after: Option<HumanDuration>,
    /// Move files to the trash this long after their last change; or off
    #[arg(long, value_name = "TIME", group = "settings", value_parser = parse_expiry)]
    pub expire_after: Option<Expiry>,
    /// Show the effect on existing files without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask before reducing redundancy or removing data
    #[arg(short, long)]
    pub yes: bool,
}

impl SetArgs {
    /// Returns a policy with only the settings that are given.
    fn settings(&self) -> Result<SubvolumePolicy, CliError> {
        Ok(SubvolumePolicy {
            replicas: self.replicas,
            write_once: self.write_once,
            // The leader rejects a retention that is too long.
            trash_retention_ns: self
                .trash_retention
                .map(|time| time.0.as_nanos().try_into().unwrap_or(i64::MAX)),
            erasure: ErasurePolicy {
                mode: self.erasure,
                after_s: self.erasure_after.map(seconds).transpose()?,
            },
            classes: ClassPolicy {
                class: self.class,
                cold_class: self.cold_class,
                cold_after_s: self.cold_after.map(seconds).transpose()?,
            },
            expiry: self.expire_after,
        })
    }

    fn cluster_change(&self) -> Result<ClusterChange, CliError> {
        let given = self.settings()?;
        let has_classes = given.classes != ClassPolicy::default();
        Ok(ClusterChange {
            replicas: given.replicas,
            write_quorum: self.write_quorum,
            erasure: given.erasure,
            classes: has_classes.then_some(ClassChange::Set(given.classes)),
            trash_retention: self.trash_retention.map(|time| time.0),
        })
    }
}

fn parse_expiry(text: &str) -> Result<Expiry, CliError> {
    if text == "off" {
        return Ok(Expiry::Never);
    }
    let time = text.parse::<HumanDuration>().map_err(CliError::usage)?;
    // 0 could be meant as "never" or as "at once", and a wrong guess would remove every file.
    let after_s = NonZeroU32::new(seconds(time)?)
        .ok_or_else(|| CliError::usage("the time must not be 0; write `off` to keep all files"))?;
    Ok(Expiry::After(after_s))
}

/// `dfsctl policy remove`.
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Directory
    #[arg(value_name = "PATH", required_unless_present = "cluster")]
    pub path: Option<OsString>,
    /// With --class: use all storage nodes alike by default
    #[arg(
        long,
        requires = "class",
        conflicts_with_all = ["path", "replicas", "write_once", "trash_retention", "erasure", "expire_after"]
    )]
    pub cluster: bool,
    /// Clear only the number of replicas
    #[arg(long)]
    pub replicas: bool,
    /// Only turn write-once off
    #[arg(long)]
    pub write_once: bool,
    /// Clear only the trash retention
    #[arg(long)]
    pub trash_retention: bool,
    /// Clear only the settings of erasure coding
    #[arg(long)]
    pub erasure: bool,
    /// Clear only the storage classes and --cold-after
    #[arg(long)]
    pub class: bool,
    /// Clear only the expiry
    #[arg(long)]
    pub expire_after: bool,
    /// Do not ask before reducing redundancy or removing data
    #[arg(short, long)]
    pub yes: bool,
}

impl RemoveArgs {
    /// Returns what is left of `policy`. If no option selects a setting, all settings are removed.
    fn remainder(&self, policy: SubvolumePolicy) -> SubvolumePolicy {
        let selection = [
            self.replicas,
            self.write_once,
            self.trash_retention,
            self.erasure,
            self.class,
            self.expire_after,
        ];
        if !selection.contains(&true) {
            return SubvolumePolicy::default();
        }
        SubvolumePolicy {
            replicas: policy.replicas.filter(|_| !self.replicas),
            write_once: policy.write_once && !self.write_once,
            trash_retention_ns: policy.trash_retention_ns.filter(|_| !self.trash_retention),
            erasure: if self.erasure {
                Default::default()
            } else {
                policy.erasure
            },
            classes: if self.class {
                Default::default()
            } else {
                policy.classes
            },
            expiry: policy.expiry.filter(|_| !self.expire_after),
        }
    }
}

pub(crate) fn run(context: &Context, args: &PolicyArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        PolicyCommand::Set(args) => set(out, dfs, args).await,
        PolicyCommand::List { cluster: true } => {
            let defaults = ClusterDefaults::fetch(dfs).await?;
            out.print(&defaults, &row_lines(&[defaults.row()]))
        }
        PolicyCommand::List { cluster: false } => {
            let mut subvolumes = subvolume::list(dfs).await?;
            subvolumes.retain(|info| info.policy != SubvolumePolicy::default());
            let mut rows = vec![ClusterDefaults::fetch(dfs).await?.row()];
            rows.extend(subvolumes.iter().map(subvolume_row));
            out.print(&subvolumes, &row_lines(&rows))
        }
        PolicyCommand::Remove(args) => clear(out, dfs, args).await,
    })
}

async fn set(out: Output, dfs: &Connection, args: &SetArgs) -> Result<(), CliError> {
    let Some(path) = &args.path else {
        let mode = ChangeMode::from_flags(args.dry_run, args.yes);
        return change_defaults(
            out,
            dfs,
            args.cluster_change()?,
            mode,
            PolicySpelling::Policy,
        )
        .await;
    };
    let path = cluster_path(path)?;
    let given = args.settings()?;
    let edit = PolicyEdit::new(dfs, &path, |current| given.inheriting(current)).await?;
    let subvolumes = match given.expiry {
        Some(_) => subvolume::list(dfs).await?,
        None => Vec::new(),
    };
    let edit = edit.confirming_expiry(given.expiry, &subvolumes);
    check_cold_after(given.classes, edit.effective_classes(), &edit.to_string())?;
    // The leader checks the policy first, so that a refusal does not leave a new subvolume behind.
    let mut erasure = None;
    if given.erasure != ErasurePolicy::default() {
        erasure = Some(edit.preview_erasure(dfs).await?);
    }
    if args.dry_run {
        return edit.print_dry_run(out, dfs, erasure).await;
    }
    let lifecycle = edit.check_lifecycle(out, dfs).await?;
    if !args.yes {
        edit.confirm_previews(out, erasure.as_ref(), lifecycle.as_ref())
            .await?;
    }
    let info = find_or_create(out, dfs, &path).await?;
    if !args.yes {
        edit.confirm_losses(out, dfs, &info).await?;
    }
    apply(out, dfs, &info, &edit, erasure).await
}

async fn clear(out: Output, dfs: &Connection, args: &RemoveArgs) -> Result<(), CliError> {
    let Some(path) = &args.path else {
        let change = ClusterChange {
            classes: Some(ClassChange::Clear),
            ..ClusterChange::default()
        };
        return change_defaults(out, dfs, change, ChangeMode::Ask, PolicySpelling::Policy).await;
    };
    let path = cluster_path(path)?;
    let info = subvolume::find(dfs, &path).await?;
    let edit = PolicyEdit::new(dfs, &path, |current| args.remainder(current)).await?;
    let erasure = edit.preview_erasure_change(dfs).await?;
    let lifecycle = edit.check_lifecycle(out, dfs).await?;
    if !args.yes {
        edit.confirm_previews(out, erasure.as_ref(), lifecycle.as_ref())
            .await?;
        edit.confirm_losses(out, dfs, &info).await?;
    }
    apply(out, dfs, &info, &edit, erasure).await
}

/// Asks for confirmation if the subvolume `info` at `path` would lose redundancy, files or trash
/// entries together with its policy.
///
/// # Errors
/// As [`Output::confirm`].
pub(super) async fn confirm_removal(
    out: Output,
    dfs: &Connection,
    path: &[u8],
    info: &SubvolumeView,
) -> Result<(), CliError> {
    let edit = PolicyEdit::new(dfs, path, |_| SubvolumePolicy::default()).await?;
    // If the expiry of files is suspended in the subvolume, removing the subvolume ends the
    // suspension. So the preview must count the files that would then expire.
    let edit = edit.confirming_expiry(Some(Expiry::Never), &[]);
    let erasure = edit.preview_erasure_change(dfs).await?;
    let lifecycle = edit.check_lifecycle(out, dfs).await?;
    edit.confirm_previews(out, erasure.as_ref(), lifecycle.as_ref())
        .await?;
    edit.confirm_losses(out, dfs, info).await
}

async fn apply(
    out: Output,
    dfs: &Connection,
    before: &SubvolumeView,
    edit: &PolicyEdit,
    erasure: Option<ErasurePreview>,
) -> Result<(), CliError> {
    let after = edit.apply(dfs, before.id).await?;
    out.print_change(&after, &table_lines(slice::from_ref(&after)))?;
    if let Some(preview) = erasure {
        preview.note_conversion(out);
    }
    let classes = after.effective_classes;
    let names_class = classes.final_class().is_some();
    if names_class && classes != before.effective_classes && after.usage.bytes > 0 {
        out.note(WAIT_PLACED_NOTE);
    }
    let retention = after.effective_trash_retention;
    if let Some(after_s) = after.effective_expiry.and_then(Expiry::after_s)
        && (after.effective_expiry != before.effective_expiry
            || retention != before.effective_trash_retention)
    {
        let text = format!("in {edit}, {}", describe_expiry(after_s, retention));
        match retention {
            Duration::ZERO => out.warn(text),
            _ => out.note(text),
        }
    }
    if after.effective_replicas > before.effective_replicas {
        let nodes = dfs.admin().cluster_status().await?.nodes.len();
        if nodes < after.effective_replicas as usize {
            out.note(format!(
                "the cluster has only {nodes} storage nodes, so these files stay under-replicated \
                 until more are added"
            ));
        }
        if after.usage.bytes > 0 {
            out.note("run `dfsctl wait replicated` to wait until all replicas are created");
        }
    }
    Ok(())
}

/// The cells of one line of `policy list`.
struct PolicyRow {
    path: String,
    replicas: String,
    erasure: String,
    write_once: &'static str,
    trash_retention: String,
    class: Option<String>,
    expiry: Option<String>,
}

fn table_lines(subvolumes: &[SubvolumeView]) -> Vec<String> {
    row_lines(&Vec::from_iter(subvolumes.iter().map(subvolume_row)))
}

fn row_lines(rows: &[PolicyRow]) -> Vec<String> {
    Table::new(rows)
        .left("PATH", |row| &row.path)
        .left("REPLICAS", |row| &row.replicas)
        .left("ERASURE", |row| &row.erasure)
        .left("WRITE-ONCE", |row| row.write_once)
        .left("TRASH RETENTION", |row| &row.trash_retention)
        .optional("CLASS", |row| row.class.as_ref())
        .optional("EXPIRY", |row| row.expiry.as_ref())
        .lines()
}

fn subvolume_row(info: &SubvolumeView) -> PolicyRow {
    let policy = info.policy;
    let own_classes = Some(policy.classes).filter(|own| *own != ClassPolicy::default());
    PolicyRow {
        path: info.path.to_string(),
        replicas: info.effective_replicas.to_string() + origin(policy.replicas),
        erasure: info.effective_erasure.describe() + origin(policy.erasure.mode),
        write_once: match (policy.write_once, info.effective_write_once) {
            (true, _) => "yes",
            (false, true) => "yes (inherited)",
            (false, false) => "no",
        },
        trash_retention: describe_retention(info.effective_trash_retention)
            + origin(policy.trash_retention_ns),
        class: describe_policy(info.effective_classes).map(|text| text + origin(own_classes)),
        expiry: expiry_cell(info),
    }
}

fn describe_retention(retention: Duration) -> String {
    match retention {
        Duration::ZERO => "0".to_owned(),
        retention => HumanDuration(retention).to_string(),
    }
}

fn expiry_cell(info: &SubvolumeView) -> Option<String> {
    let effective = info.effective_expiry?;
    let after_s = effective.after_s();
    // The subvolume's own setting may not be the one in effect. An S3 lifecycle rule is overridden
    // if an enclosing subvolume turns expiry off or has a shorter time.
    let own = info.policy.expiry.filter(|own| own.after_s() == after_s);
    let origin = match (own, effective) {
        (Some(Expiry::Rule(_)), _) => " (S3 rule)",
        (None, Expiry::Rule(_)) => " (inherited S3 rule)",
        _ => origin(own),
    };
    Some(after_s.map_or_else(|| "off".to_owned(), format_seconds) + origin)
}

/// Marks a value that the policy does not set.
fn origin<T>(setting: Option<T>) -> &'static str {
    setting.map_or(" (inherited)", |_| "")
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::{self, SubvolumeInfo};
    use serde_json::json;

    use super::*;

    #[test]
    fn table_marks_inherited_settings() {
        let archive = SubvolumeInfo {
            path: "/archive".into(),
            policy: Some(v1::SubvolumePolicy {
                write_once: true,
                ..v1::SubvolumePolicy::default()
            }),
            effective_replicas: 3,
            effective_trash_retention_ns: 86_400_000_000_000,
            ..SubvolumeInfo::default()
        };
        let encoded = ErasurePolicy {
            mode: "4+2".parse().ok(),
            after_s: Some(3600),
        };
        let scratch = SubvolumeInfo {
            path: "/scratch".into(),
            policy: Some(v1::SubvolumePolicy {
                replicas: Some(2),
                trash_retention_ns: Some(0),
                erasure: Some(encoded.into()),
                ..v1::SubvolumePolicy::default()
            }),
            effective_replicas: 2,
            effective_erasure: Some(encoded.into()),
            ..SubvolumeInfo::default()
        };
        assert_eq!(
            table_lines(&[archive.into(), scratch.into()]),
            [
                "PATH      REPLICAS       ERASURE          WRITE-ONCE  TRASH RETENTION",
                "/archive  3 (inherited)  off (inherited)  yes         1d (inherited)",
                "/scratch  2              4+2 after 1h     no          0",
            ]
        );
    }

    fn subvolume_with(own: Option<Expiry>, enclosing: Option<Expiry>) -> SubvolumeView {
        let [own, enclosing] = [own, enclosing].map(|expiry| SubvolumePolicy {
            expiry,
            ..SubvolumePolicy::default()
        });
        SubvolumeView::from(SubvolumeInfo {
            policy: Some(own.into()),
            combined_policy: Some(own.inheriting(enclosing).into()),
            ..SubvolumeInfo::default()
        })
    }

    #[test]
    fn expiry_shows_where_it_comes_from() {
        let after = |seconds| NonZeroU32::new(seconds).map(Expiry::After);
        let rule = |seconds| NonZeroU32::new(seconds).map(Expiry::Rule);
        for (own, enclosing, cell) in [
            (after(9), after(5), "9s"),
            (Some(Expiry::Never), after(5), "off"),
            (None, after(5), "5s (inherited)"),
            (rule(3), after(5), "3s (S3 rule)"),
            (rule(9), after(5), "5s (inherited)"),
            (rule(9), Some(Expiry::Never), "off (inherited)"),
            (None, rule(5), "5s (inherited S3 rule)"),
        ] {
            let shown = expiry_cell(&subvolume_with(own, enclosing));
            assert_eq!(shown.as_deref(), Some(cell));
        }
        let json = json!(subvolume_with(rule(3), None));
        assert_eq!(json["policy"]["expire_after_s"], 3);
        assert_eq!(json["policy"]["expiry_is_s3_rule"], true);
    }

    #[test]
    fn expiry_of_zero_is_refused_in_favor_of_off() {
        assert_eq!(parse_expiry("off"), Ok(Expiry::Never));
        assert_eq!(parse_expiry("1ms").map(Expiry::after_s), Ok(Some(1)));
        for zero in ["0", "0s"] {
            let error = parse_expiry(zero).expect_err("is refused");
            assert!(error.message.contains("`off`"), "{error}");
        }
        assert!(parse_expiry("1000y").is_err());
    }
}
