//! Per-directory settings: `policy set`, `policy list` and `policy clear`.
//!
//! JSON: `set` and `clear` print the [`SubvolumeView`], and `list` an array of those
//! that have a policy. `set --dry-run` prints an `ErasurePreview`.

use std::{ffi::OsString, slice, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    erasure::ErasureSettings,
    error::CliError,
    format::{escape, pluralize},
    path::cluster_path,
    status::ClusterStatus,
    subvolume::{self, PolicyView, SubvolumeView},
};
use dfs_proto::v1::{SetPolicyRequest, SettingUpdate, TrashRetentionRequest};
use dfs_types::{
    InodeId,
    erasure::{ErasureMode, ErasurePolicy},
    units::HumanDuration,
};

use super::{
    conversion::find_or_create,
    erasure::{ErasurePreview, ErasureRequest, ErasureStatus, seconds},
    quota::set_to,
    trash,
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
    /// Change settings for everything in a directory
    ///
    /// Makes the directory a subvolume. The settings apply to existing files too; replicas are
    /// added, deleted or encoded in the background. A setting that is not given stays unchanged.
    #[command(override_usage = "dfsctl policy set [OPTIONS] <PATH>")]
    #[command(after_help = examples![
        "dfsctl policy set /scratch --replicas 2 --trash-retention 0",
        "dfsctl policy set /archive --write-once",
        "dfsctl policy set /archive --erasure 4+2 --erasure-after 1d --dry-run",
    ])]
    Set(SetArgs),
    /// List all policies
    #[command(after_help = examples!["dfsctl policy list"])]
    List,
    /// Return to the settings of the enclosing subvolume or of the cluster
    #[command(after_help = examples![
        "dfsctl policy clear /scratch",
        "dfsctl policy clear /archive --write-once",
    ])]
    Clear(ClearArgs),
}

/// `dfsctl policy set`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("settings").required(true).multiple(true))]
pub struct SetArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Number of replicas of each chunk
    #[arg(
        long,
        value_name = "N",
        group = "settings",
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    pub replicas: Option<u32>,
    /// Reject changes to the content of a file after its creator has closed it
    #[arg(long, group = "settings")]
    pub write_once: bool,
    /// How long the trash keeps entries, such as 12h or 7d; 0 keeps nothing
    #[arg(long, value_name = "TIME", group = "settings")]
    pub trash_retention: Option<HumanDuration>,
    /// Store cold data in stripes of K data chunks and M parity chunks, such as 4+2; or off
    #[arg(long, value_name = "K+M", group = "settings")]
    pub erasure: Option<ErasureMode>,
    /// Age at which data is encoded [default: inherited, initially 1h]
    #[arg(long, value_name = "TIME", group = "settings")]
    pub erasure_after: Option<HumanDuration>,
    /// Show the effect of --erasure on the space without changing anything
    #[arg(long, requires = "erasure")]
    pub dry_run: bool,
    /// Do not ask before reducing redundancy or deleting trash entries
    #[arg(short, long)]
    pub yes: bool,
}

/// `dfsctl policy clear`.
#[derive(Args, Debug)]
pub struct ClearArgs {
    /// Directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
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
    /// Do not ask before reducing redundancy or deleting trash entries
    #[arg(short, long)]
    pub yes: bool,
}

pub(super) fn run(context: &Context, args: &PolicyArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        PolicyCommand::Set(args) => set(out, dfs, args).await,
        PolicyCommand::List => {
            let mut subvolumes = subvolume::list(dfs).await?;
            subvolumes.retain(|info| info.policy != PolicyView::default());
            out.print(&subvolumes, &table_lines(&subvolumes))
        }
        PolicyCommand::Clear(args) => clear(out, dfs, args).await,
    })
}

async fn set(out: Output, dfs: &Connection, args: &SetArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let mut request = SetPolicyRequest {
        subvolume: 0,
        replicas: args.replicas.map(|replicas| set_to(replicas.into())),
        write_once: args.write_once.then_some(true),
        // The leader rejects a retention that is too long.
        trash_retention_ns: args
            .trash_retention
            .map(|time| set_to(time.0.as_nanos().try_into().unwrap_or(u64::MAX))),
    };
    let mut erasure = None;
    // Checked first, so that a refusal does not leave a new subvolume behind.
    if args.erasure.is_some() || args.erasure_after.is_some() {
        let (dir, info) = subvolume::look_up(dfs, &path).await?;
        let current = info.as_ref().map(|info| info.policy).unwrap_or_default();
        let after_s = args.erasure_after.map(seconds).transpose()?;
        let policy = ErasurePolicy {
            mode: args.erasure.or(current.erasure),
            after_s: after_s.or(current.erasure_after_s),
        };
        let preview = preview_erasure(dfs, &path, dir, info.as_ref(), &request, policy).await?;
        if args.dry_run {
            return preview.print_dry_run(out);
        }
        if !args.yes {
            preview.confirm(out, &format!("/{}", escape(&path))).await?;
        }
        erasure = Some((policy, preview));
    }
    let info = find_or_create(out, dfs, &path).await?;
    request.subvolume = info.id;
    if !args.yes {
        confirm_change(out, dfs, &info, &request).await?;
    }
    apply(out, dfs, &info, request, erasure).await
}

async fn clear(out: Output, dfs: &Connection, args: &ClearArgs) -> Result<(), CliError> {
    let info = subvolume::find(dfs, &cluster_path(&args.path)?).await?;
    let mut request = clear_request(&info);
    let is_selective = args.replicas || args.write_once || args.trash_retention || args.erasure;
    if is_selective {
        request.replicas.take_if(|_| !args.replicas);
        request.write_once.take_if(|_| !args.write_once);
        request
            .trash_retention_ns
            .take_if(|_| !args.trash_retention);
    }
    let mut erasure = None;
    if args.erasure || !is_selective {
        erasure = preview_cleared_erasure(dfs, &info, &request).await?;
    }
    if !args.yes {
        if let Some(preview) = &erasure {
            preview.confirm(out, &info.path.to_string()).await?;
        }
        confirm_change(out, dfs, &info, &request).await?;
    }
    let erasure = erasure.map(|preview| (ErasurePolicy::default(), preview));
    apply(out, dfs, &info, request, erasure).await
}

/// Returns the effect of giving up the subvolume's own erasure coding settings together with `request`;
/// `None` if it has none.
pub(super) async fn preview_cleared_erasure(
    dfs: &Connection,
    info: &SubvolumeView,
    request: &SetPolicyRequest,
) -> Result<Option<ErasurePreview>, CliError> {
    let cleared = ErasurePolicy::default();
    if info.policy.erasure_policy() == cleared {
        return Ok(None);
    }
    let path = info.path.as_bytes();
    let preview = preview_erasure(dfs, path, info.root, Some(info), request, cleared).await?;
    Ok(Some(preview))
}

/// Returns the effect of `policy` and `request` on the directory `dir` at `path`. `info` is its
/// subvolume, if it is one already.
async fn preview_erasure(
    dfs: &Connection,
    path: &[u8],
    dir: InodeId,
    info: Option<&SubvolumeView>,
    request: &SetPolicyRequest,
    policy: ErasurePolicy,
) -> Result<ErasurePreview, CliError> {
    let inherited = InheritedSettings::fetch(dfs, dir).await?;
    let before = info.map_or((inherited.erasure, inherited.replicas), |info| {
        (info.effective_erasure, info.effective_replicas)
    });
    let replicas = match request.replicas.map(|update| update.value) {
        None => before.1,
        Some(None) => inherited.replicas,
        Some(Some(replicas)) => replicas as u32,
    };
    let after = (inherited.erasure.overridden_by(policy), replicas);
    if let Some(info) = info {
        let subvolume = info.id;
        return ErasureRequest { subvolume, policy }
            .preview(dfs, before, after)
            .await;
    }
    // The leader checks the scheme as if it were the cluster's, and the files give the space. Turning
    // it off needs no check until the subvolume exists.
    let cluster = ErasureStatus::fetch(dfs, 0).await?.settings;
    let checked = ErasureRequest {
        subvolume: 0,
        policy: ErasurePolicy {
            mode: Some(after.0.mode.scheme().map_or(cluster.mode, ErasureMode::On)),
            after_s: None,
        },
    };
    let preview = checked.preview(dfs, before, after).await?;
    preview
        .measure(dfs, path, (inherited.erasure.mode, inherited.replicas))
        .await
}

/// What applies to a directory without a policy of its own.
struct InheritedSettings {
    replicas: u32,
    erasure: ErasureSettings,
    trash_retention: Duration,
}

impl InheritedSettings {
    async fn fetch(dfs: &Connection, dir: InodeId) -> Result<Self, CliError> {
        if let Some(enclosing) = subvolume::enclosing(dfs, dir).await? {
            return Ok(Self {
                replicas: enclosing.effective_replicas,
                erasure: enclosing.effective_erasure,
                trash_retention: enclosing.effective_trash_retention,
            });
        }
        let trash = dfs.admin().send(TrashRetentionRequest::default()).await?;
        Ok(Self {
            replicas: ClusterStatus::fetch(dfs).await?.settings.replication,
            erasure: ErasureStatus::fetch(dfs, 0).await?.settings,
            trash_retention: Duration::from_millis(trash.retention_ms),
        })
    }
}

/// The request that clears the whole policy of a subvolume.
pub(super) fn clear_request(info: &SubvolumeView) -> SetPolicyRequest {
    SetPolicyRequest {
        subvolume: info.id,
        replicas: Some(SettingUpdate::default()),
        write_once: Some(false),
        trash_retention_ns: Some(SettingUpdate::default()),
    }
}

async fn apply(
    out: Output,
    dfs: &Connection,
    before: &SubvolumeView,
    request: SetPolicyRequest,
    erasure: Option<(ErasurePolicy, ErasurePreview)>,
) -> Result<(), CliError> {
    if let Some((policy, _)) = erasure {
        let subvolume = before.id;
        ErasureRequest { subvolume, policy }.apply(dfs).await?;
    }
    let after = SubvolumeView::from(dfs.admin().set_policy(request).await?);
    out.print_change(&after, &table_lines(slice::from_ref(&after)))?;
    if let Some((_, preview)) = &erasure {
        preview.note_conversion(out);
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

/// Asks for confirmation if `request` would delete replicas or trash entries of the subvolume.
///
/// # Errors
/// As [`Output::confirm`].
pub(super) async fn confirm_change(
    out: Output,
    dfs: &Connection,
    info: &SubvolumeView,
    request: &SetPolicyRequest,
) -> Result<(), CliError> {
    let inherited = InheritedSettings::fetch(dfs, info.root).await?;
    let mut losses = Vec::new();
    if let Some(update) = request.replicas {
        let replicas = update.value.unwrap_or(inherited.replicas.into());
        let excess = u64::from(info.effective_replicas).saturating_sub(replicas);
        if excess > 0 && (info.usage.bytes > 0 || info.snapshots > 0) {
            let replicas = pluralize(excess, "replica");
            losses.push(format!("{replicas} of each chunk in {}", info.path));
        }
    }
    if let Some(update) = request.trash_retention_ns {
        let retention = update
            .value
            .map_or(inherited.trash_retention, Duration::from_nanos);
        let expiring = trash::count_expiring(dfs, info.path.as_bytes(), retention).await?;
        if !expiring.is_empty() {
            losses.push(format!("{expiring} in the trash"));
        }
    }
    if losses.is_empty() {
        return Ok(());
    }
    out.confirm(&losses.join(" and ")).await
}

fn table_lines(subvolumes: &[SubvolumeView]) -> Vec<String> {
    Table::new(subvolumes)
        .left("PATH", |info| &info.path)
        .left("REPLICAS", |info| {
            format!(
                "{}{}",
                info.effective_replicas,
                origin(info.policy.replicas)
            )
        })
        .left("ERASURE", |info| {
            let origin = origin(info.policy.erasure);
            format!("{}{origin}", info.effective_erasure.describe())
        })
        .left("WRITE-ONCE", |info| {
            match (info.policy.write_once, info.effective_write_once) {
                (true, _) => "yes",
                (false, true) => "yes (inherited)",
                (false, false) => "no",
            }
        })
        .left("TRASH RETENTION", |info| {
            let origin = origin(info.policy.trash_retention_ms);
            match info.effective_trash_retention {
                Duration::ZERO => format!("0{origin}"),
                retention => format!("{}{origin}", HumanDuration(retention)),
            }
        })
        .lines()
}

/// Marks a value that the policy does not set.
fn origin<T>(setting: Option<T>) -> &'static str {
    setting.map_or(" (inherited)", |_| "")
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::{SubvolumeInfo, SubvolumePolicy};

    use super::*;

    #[test]
    fn table_marks_inherited_settings() {
        let archive = SubvolumeInfo {
            path: "/archive".into(),
            policy: Some(SubvolumePolicy {
                write_once: true,
                ..SubvolumePolicy::default()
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
            policy: Some(SubvolumePolicy {
                replicas: Some(2),
                write_once: false,
                trash_retention_ns: Some(0),
                erasure: Some(encoded.into()),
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
}
