//! Mirrors to and from other clusters, and the worker that runs them.
//!
//! A mirror is a read-only copy of a subvolume in another cluster. The *source* sends snapshots to
//! the *target*, and a *promotion* makes the target writable. A process *claims* a mirror before it
//! runs a transfer, so that only one process runs it at a time.
//!
//! JSON: `list` and `status` print an array of [`MirrorView`]s, as do `create`, `pause` and
//! `resume` for their directory. `token` and `reverse` print `{token}`, `sync` prints
//! `{names, bytes}`, and `verify` prints `{snapshot, names, bytes, mismatches}`.

use std::{ffi::OsString, time::Duration};

use clap::{Args, Subcommand};
use dfs_admin_client::AdminClient;
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext as _},
    format::{bytes, escape, format_utc, pluralize},
    mirror::{MirrorSide, MirrorState, MirrorView},
    path::{cluster_path, from_root, join_path, to_path},
    snapshot::{self, SnapshotSizes, parse_name},
    subvolume::{self, SubvolumeView},
};
use dfs_disaster_recovery::{
    StreamStats, SyncMode, TransferError,
    mirror::{self, Mismatch, VerifyStats},
    snapshot_name,
};
use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Empty, SetSource, SetTarget},
};
use dfs_types::{
    ErrorCode, SubvolumeId,
    credential::{AccessScope, Role, SubtreePath},
    units::{ByteSize, HumanDuration},
};
use indicatif::ProgressBar;
use serde_json::json;

use super::retention::PeriodicArgs;
use crate::{
    cmd::{security::token, setup::read_token, subvolumes::conversion::find_or_create},
    context::Context,
    help::examples,
    output::{Output, print_stderr},
    secret::SecretArg,
    table::{Table, detail_lines},
};

/// Interval between attempts to claim a mirror that another process is running.
const CLAIM_INTERVAL: Duration = Duration::from_millis(200);
/// The time for which the token of a target can be used.
const TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// The name of the credential that a source has on its target.
const CREDENTIAL_NAME: &str = "mirror";

/// `dfsctl mirror`.
#[derive(Args, Debug)]
pub struct MirrorArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: MirrorCommand,
}

/// Subcommands of `dfsctl mirror`.
#[derive(Subcommand, Debug)]
pub enum MirrorCommand {
    /// On the target: prepare an empty directory, and print a token for its source
    ///
    /// The directory becomes read-only. The token is valid for 24 hours, and gives access to
    /// nothing else. For an existing target, the command prints a new token. A new target keeps 24
    /// hourly, 7 daily and 4 weekly snapshots besides the latest ones, whatever its source sends.
    #[command(after_help = examples!["dfsctl mirror token /data"])]
    Token(TargetArgs),
    /// On the source: mirror a directory to the target of a token
    ///
    /// `dfsctl worker` runs the transfers. For an existing mirror, the command replaces the token
    /// and the settings.
    #[command(after_help = examples!["dfsctl mirror create /data --to dfs1-... --every 5m"])]
    Create(CreateArgs),
    /// List the sources and targets in this cluster
    #[command(after_help = examples!["dfsctl mirror list"])]
    List,
    /// Show the settings and the last error of a mirror
    #[command(after_help = examples!["dfsctl mirror status /data"])]
    Status(PathArgs),
    /// Bring the target up to date now, even if the mirror is paused
    #[command(after_help = examples!["dfsctl mirror sync /data"])]
    Sync(SyncArgs),
    /// Stop the scheduled transfers
    #[command(after_help = examples!["dfsctl mirror pause /data"])]
    Pause(PathArgs),
    /// Continue the scheduled transfers
    #[command(after_help = examples!["dfsctl mirror resume /data"])]
    Resume(PathArgs),
    /// Compare the target with the source, by reading both
    ///
    /// Compares the last complete snapshot. Transfers wait until the comparison has ended.
    #[command(after_help = examples!["dfsctl mirror verify /data"])]
    Verify(PathArgs),
    /// On the target: make it writable, with its last complete snapshot
    ///
    /// Needs no contact with the source, revokes its credential, and discards a partial transfer.
    /// If the command is interrupted, the promotion continues in the background.
    #[command(after_help = examples!["dfsctl mirror promote /data"])]
    Promote(PromoteArgs),
    /// On the former source: make it a target, and print a token for the new source
    ///
    /// The present content is kept as the snapshot diverged-TIME. The first transfer replaces it,
    /// and sends only what the new source has changed. Promote the other side first.
    #[command(after_help = examples!["dfsctl mirror reverse /data"])]
    Reverse(ReverseArgs),
    /// On the source: end the mirror, and leave the target as it is
    #[command(after_help = examples!["dfsctl mirror remove /data"])]
    Remove(PathArgs),
}

impl MirrorCommand {
    /// The argument that is a cluster path.
    pub(crate) fn path_mut(&mut self) -> Option<&mut OsString> {
        let directory = match self {
            Self::List => return None,
            Self::Token(args) | Self::Reverse(ReverseArgs { target: args, .. }) => {
                &mut args.directory
            }
            Self::Create(args) => &mut args.directory,
            Self::Sync(args) => &mut args.directory,
            Self::Promote(args) => &mut args.directory,
            Self::Status(args)
            | Self::Pause(args)
            | Self::Resume(args)
            | Self::Verify(args)
            | Self::Remove(args) => args,
        };
        Some(&mut directory.path)
    }
}

/// The directory of a mirror.
#[derive(Args, Debug)]
pub struct PathArgs {
    /// The directory in this cluster
    #[arg(value_name = "PATH")]
    pub path: OsString,
}

/// `dfsctl mirror token`.
#[derive(Args, Debug)]
pub struct TargetArgs {
    /// The target.
    #[command(flatten)]
    pub directory: PathArgs,
    /// Number of latest snapshots to retain, and of minutes with their first one [default:
    /// unchanged, initially 60]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub keep: Option<u32>,
    /// The older snapshots to retain.
    #[command(flatten)]
    pub periodic: PeriodicArgs,
}

/// `dfsctl mirror reverse`.
#[derive(Args, Debug)]
pub struct ReverseArgs {
    /// The new target.
    #[command(flatten)]
    pub target: TargetArgs,
    /// Do not ask before making the directory read-only
    #[arg(short, long)]
    pub yes: bool,
}

/// `dfsctl mirror create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// The source.
    #[command(flatten)]
    pub directory: PathArgs,
    /// From `dfsctl mirror token` on the other cluster; - reads it from standard input
    #[arg(long, value_name = "TOKEN")]
    pub to: SecretArg,
    /// Time between transfers
    #[arg(long, value_name = "TIME", default_value = "1m")]
    pub every: HumanDuration,
    /// Bytes to send per second, such as 50M
    #[arg(long, value_name = "RATE")]
    pub limit: Option<ByteSize>,
}

/// `dfsctl mirror sync`.
#[derive(Args, Debug)]
pub struct SyncArgs {
    /// The source.
    #[command(flatten)]
    pub directory: PathArgs,
    /// Give up an unfinished transfer instead of resuming it
    #[arg(long)]
    pub restart: bool,
}

/// `dfsctl mirror promote`.
#[derive(Args, Debug)]
pub struct PromoteArgs {
    /// The target.
    #[command(flatten)]
    pub directory: PathArgs,
    /// Then return to this snapshot, as `dfsctl snapshot restore` does
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub snapshot: Option<String>,
    /// Do not ask before discarding a first transfer that is incomplete
    #[arg(short, long)]
    pub yes: bool,
}

/// The number of snapshots that a new target retains: an hour at the default interval.
const KEEP_DEFAULT: u32 = 60;

pub(crate) fn run(context: &Context, args: &MirrorArgs) -> Result<(), CliError> {
    let out = context.out;
    context.with_client(async |dfs| match &args.command {
        MirrorCommand::Token(args) => prepare_target(out, dfs, args).await,
        MirrorCommand::Create(args) => create(out, dfs, args).await,
        MirrorCommand::List => {
            let mut views = list(dfs).await?;
            views.retain(|view| view.side != MirrorSide::Backup);
            out.print(&views, &table_lines(&views))
        }
        MirrorCommand::Status(args) => {
            let views = find(dfs, args).await?.mirrors;
            let sides: Vec<_> = views.iter().map(status_lines).collect();
            out.print(&views, &sides.join(&String::new()))
        }
        MirrorCommand::Sync(args) => sync(out, dfs, args).await,
        MirrorCommand::Pause(args) => change(out, dfs, args, Change::SetPaused(true)).await,
        MirrorCommand::Resume(args) => change(out, dfs, args, Change::SetPaused(false)).await,
        MirrorCommand::Verify(args) => verify(out, dfs, args).await,
        MirrorCommand::Promote(args) => promote(out, dfs, args).await,
        MirrorCommand::Reverse(args) => reverse(out, dfs, args).await,
        MirrorCommand::Remove(args) => remove(out, dfs, args).await,
    })
}

/// Runs `dfsctl worker` until it is interrupted.
pub(crate) fn run_worker(context: &Context) -> Result<(), CliError> {
    let role = context.client_options()?.credentials.credential().role;
    if role != Role::Admin {
        let message =
            format!("cannot run the worker with the role {role}: it needs the role admin");
        return Err(CliError::from_code(ErrorCode::PermissionDenied, message));
    }
    let mut has_started = false;
    let result = context.with_client(async |dfs| {
        has_started = true;
        match dfs_disaster_recovery::run_worker(dfs.client()).await {}
    });
    // Only a signal ends a worker that has started.
    if has_started { Ok(()) } else { result }
}

/// Returns all mirrors and backups, sorted by path.
pub(crate) async fn list(dfs: &Connection) -> Result<Vec<MirrorView>, CliError> {
    let mut subvolumes = dfs.admin().list_mirrors().await?;
    subvolumes.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(subvolumes.iter().flat_map(MirrorView::all_of).collect())
}

/// Returns the subvolume at the path, with its backups removed from `mirrors`. Fails unless the
/// subvolume is the source or the target of a mirror.
async fn find(dfs: &Connection, args: &PathArgs) -> Result<SubvolumeView, CliError> {
    let path = cluster_path(&args.path)?;
    let (_, mut info) = subvolume::look_up(dfs, &path).await?;
    if let Some(info) = &mut info {
        info.mirrors.retain(|view| view.side != MirrorSide::Backup);
    }
    info.filter(|info| !info.mirrors.is_empty()).ok_or_else(|| {
        CliError::not_found(format!("/{} has no mirror", escape(&path)))
            .hint("`dfsctl mirror list` shows the mirrors")
    })
}

async fn find_source(dfs: &Connection, args: &PathArgs) -> Result<SubvolumeView, CliError> {
    let info = find(dfs, args).await?;
    if info
        .mirrors
        .iter()
        .all(|mirror| mirror.destination.is_none())
    {
        let message = format!("{} is the target of a mirror, not its source", info.path);
        return Err(CliError::usage(message).hint(
            "run the command on the other cluster; `dfsctl mirror promote` ends the mirror here",
        ));
    }
    Ok(info)
}

async fn prepare_target(out: Output, dfs: &Connection, args: &TargetArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.directory.path)?;
    let scope = target_scope(&path)?;
    dfs.create_dir_all(to_path(&path))
        .await
        .context("cannot create", &path)?;
    let (root, info) = subvolume::look_up(dfs, &path).await?;
    // Checked first, so that a refusal does not leave a new subvolume behind.
    if info
        .as_ref()
        .and_then(SubvolumeView::mirror_target)
        .is_none()
        && !dfs
            .client()
            .readdir(root, b"", 1, false)
            .await?
            .entries
            .is_empty()
    {
        let message = format!("cannot make /{} a target: it is not empty", escape(&path));
        return Err(CliError::from_code(ErrorCode::NotEmpty, message).hint(
            "choose a new directory; to fail back to this one, use `dfsctl mirror reverse`",
        ));
    }
    let info = subvolume::find_or_create(dfs, &path, |_| {}).await?;
    set_target(dfs, &info, args, SetTarget::default()).await?;
    print_token(out, dfs, &scope).await
}

async fn reverse(out: Output, dfs: &Connection, args: &ReverseArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.target.directory.path)?;
    let scope = target_scope(&path)?;
    if !args.yes {
        let question = format!(
            "make {} read-only, and let another cluster replace its content?",
            scope.path
        );
        let consequence = format!("{} would become read-only", scope.path);
        out.ask(&question, &consequence).await?;
    }
    let info = find_or_create(out, dfs, &path).await?;
    let token = rand::random_range(1..=u64::MAX);
    let name = snapshot_name("diverged", dfs.before_now(Duration::ZERO).await?, token);
    let settings = SetTarget {
        divergent_name: name.clone(),
        divergent_token: token,
        ..SetTarget::default()
    };
    set_target(dfs, &info, &args.target, settings).await?;
    if info.mirror_target().is_none() {
        out.note(format!(
            "saved the present content of {} as snapshot {name}",
            info.path
        ));
    }
    print_token(out, dfs, &scope).await
}

fn target_scope(path: &[u8]) -> Result<AccessScope, CliError> {
    let text = String::from_utf8(from_root(path)).map_err(|_| {
        CliError::usage(format!(
            "cannot make /{} a target: the path is not UTF-8",
            escape(path)
        ))
    })?;
    Ok(AccessScope {
        path: text.parse::<SubtreePath>().map_err(CliError::usage)?,
        ..AccessScope::default()
    })
}

async fn set_target(
    dfs: &Connection,
    info: &SubvolumeView,
    args: &TargetArgs,
    settings: SetTarget,
) -> Result<(), CliError> {
    if info.mirror_target().is_none() {
        ensure_other_side_is_not_target(dfs, info).await?;
        revoke_senders(dfs, info).await?;
    }
    let current = info.mirror_target().and_then(|target| target.keep);
    let settings = SetTarget {
        keep: args.keep.or(current).unwrap_or(KEEP_DEFAULT),
        periodic: args.periodic.changing(info.mirror_target()).map(Into::into),
        ..settings
    };
    dfs.admin()
        .change_mirror(SubvolumeId(info.id), "", Change::SetTarget(settings))
        .await?;
    Ok(())
}

/// Refuses to turn the source of a mirror into a target while the other side is still a target.
/// Both directories would then be read-only.
async fn ensure_other_side_is_not_target(
    dfs: &Connection,
    info: &SubvolumeView,
) -> Result<(), CliError> {
    let source = info
        .mirrors
        .iter()
        .find(|view| view.side == MirrorSide::Source);
    let Some(destination) = source.and_then(|view| view.destination.as_deref()) else {
        return Ok(());
    };
    if !mirror::has_active_target(dfs.client(), SubvolumeId(info.id)).await? {
        return Ok(());
    }
    let message = format!(
        "cannot make {} a target: its mirror {} is still one, so neither site would be writable",
        info.path,
        escape(destination)
    );
    Err(CliError::from_code(ErrorCode::NotPermitted, message).hint(
        "run `dfsctl mirror promote` on the other cluster first; if a third cluster is to be the source, run \
         `dfsctl mirror remove` here",
    ))
}

/// Refuses to mirror `info`, which is itself a target, onward to `remote` if the two directories
/// could end up as each other's targets, with neither writable. The check in `mirror reverse` does
/// not suffice, because the other site may have been unreachable when that command ran.
async fn ensure_mirror_is_not_circular(
    dfs: &Connection,
    info: &SubvolumeView,
    remote: &v1::GetMirrorTargetResponse,
) -> Result<(), CliError> {
    if info.mirror_target().is_none() {
        return Ok(());
    }
    let request = v1::GetMirrorTargetRequest { subvolume: info.id };
    let local = dfs.admin().send(request).await?;
    let Some(reason) = mirror::find_circularity(&local, remote) else {
        return Ok(());
    };
    let message = format!("cannot mirror {}: {reason}", info.path);
    Err(CliError::from_code(ErrorCode::NotPermitted, message).hint(
        "run `dfsctl mirror promote` on the site that is to be writable, and create the mirror there; to mirror \
         a target onward to a third cluster, first run `dfsctl mirror sync` on its source",
    ))
}

/// Revokes the tokens and credentials of mirrors to the directory. They are bound to its path, so a
/// former source could otherwise send to the next target there.
pub(super) async fn revoke_senders(dfs: &Connection, info: &SubvolumeView) -> Result<(), CliError> {
    let admin = dfs.admin();
    let is_sender = |role, scope: &Option<v1::AccessScope>| {
        role == v1::Role::Mirror
            && scope
                .as_ref()
                .is_some_and(|scope| scope.path.as_bytes() == info.path.as_bytes())
    };
    for token in admin.send(v1::ListTokensRequest {}).await?.tokens {
        if !token.revoked && is_sender(token.role(), &token.scope) {
            admin.revoke_token(token.secret_sha256).await?;
        }
    }
    let statuses = admin
        .send(v1::ListCredentialsRequest {})
        .await?
        .credentials
        .into_iter();
    for credential in statuses
        .filter(|status| !status.revoked)
        .filter_map(|status| status.credential)
    {
        if is_sender(credential.role(), &credential.scope) {
            admin
                .send(v1::RevokeCredentialRequest { id: credential.id })
                .await?;
        }
    }
    Ok(())
}

async fn print_token(out: Output, dfs: &Connection, scope: &AccessScope) -> Result<(), CliError> {
    let (token, _) = token::issue(dfs, Role::Mirror, scope, TOKEN_TTL).await?;
    let token = token.reveal();
    out.print(&json!({ "token": token }), &[token])
}

/// Converts `--every`.
pub(super) fn interval_seconds(every: HumanDuration) -> Result<u32, CliError> {
    let seconds = u32::try_from(every.0.as_secs())
        .ok()
        .filter(|seconds| *seconds > 0);
    seconds.ok_or_else(|| CliError::usage("cannot use --every: it must be at least 1s"))
}

/// Converts `--limit` to bytes per second, or 0 for none.
pub(super) fn rate_limit(limit: Option<ByteSize>) -> Result<u64, CliError> {
    match limit {
        Some(ByteSize(0)) => Err(CliError::usage(
            "cannot use --limit 0; omit the option for no limit",
        )),
        limit => Ok(limit.map_or(0, |limit| limit.0)),
    }
}

async fn create(out: Output, dfs: &Connection, args: &CreateArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.directory.path)?;
    let interval_s = interval_seconds(args.every)?;
    let rate_limit = rate_limit(args.limit)?;
    let token = read_token(&args.to)?;
    if token.role != Role::Mirror {
        let message = format!("cannot use the token: it has the role {}", token.role);
        return Err(
            CliError::usage(message).hint("run `dfsctl mirror token PATH` on the other cluster")
        );
    }
    let (_, existing) = subvolume::look_up(dfs, &path).await?;

    let joined = token.join(CREDENTIAL_NAME, dfs.options().deadline).await;
    let credentials = joined.map_err(|error| {
        CliError::from_code(error.code, format!("cannot join the target: {error}"))
    })?;
    let target = mirror::connect(dfs.client(), credentials.clone()).await?;
    let state = AdminClient::new(&target)
        .send(v1::GetMirrorTargetRequest::default())
        .await;
    let state = state.map_err(TransferError::Target)?;
    if let Some(info) = &existing {
        ensure_mirror_is_not_circular(dfs, info, &state).await?;
    }
    let target_path = credentials.credential().scope.path;
    let own_authorities = dfs.options().credentials.trust_bundle().authorities;
    let is_same_cluster = credentials
        .trust_bundle()
        .authorities
        .iter()
        .any(|authority| own_authorities.contains(authority));
    if is_same_cluster
        && target_scope(&path)
            .is_ok_and(|source| source.path.contains(target_path.as_str().as_bytes()))
    {
        let message = format!(
            "cannot mirror /{} into itself: the token is from this cluster",
            escape(&path)
        );
        return Err(CliError::usage(message));
    }

    let info = find_or_create(out, dfs, &path).await?;
    let settings = SetSource {
        destination: format!("{}:{target_path}", token.meta_addresses.join(",")),
        credentials: Some(v1::MirrorCredentials {
            text: credentials.export(),
        }),
        interval_s,
        rate_limit,
        ..SetSource::default()
    };
    dfs.admin()
        .change_mirror(SubvolumeId(info.id), "", Change::SetSource(settings))
        .await?;
    print_change(out, dfs, &args.directory).await?;
    out.note("`dfsctl worker` runs the transfers; `dfsctl mirror sync` runs one now");
    Ok(())
}

async fn change(
    out: Output,
    dfs: &Connection,
    args: &PathArgs,
    change: Change,
) -> Result<(), CliError> {
    let info = find_source(dfs, args).await?;
    dfs.admin()
        .change_mirror(SubvolumeId(info.id), "", change)
        .await?;
    print_change(out, dfs, args).await
}

async fn print_change(out: Output, dfs: &Connection, args: &PathArgs) -> Result<(), CliError> {
    let views = find(dfs, args).await?.mirrors;
    out.print_change(&views, &table_lines(&views))
}

async fn remove(out: Output, dfs: &Connection, args: &PathArgs) -> Result<(), CliError> {
    let info = find_source(dfs, args).await?;
    dfs.admin()
        .change_mirror(SubvolumeId(info.id), "", Change::RemoveSource(Empty {}))
        .await?;
    out.note(format!(
        "removed the mirror from {path}; its last snapshot remains, so that a new mirror can continue \
         from it: see `dfsctl snapshot list {path}`",
        path = info.path
    ));
    Ok(())
}

/// Repeats `attempt` while another process has claimed the mirror or the backup.
pub(super) async fn when_unclaimed<T>(
    spinner: &ProgressBar,
    mut attempt: impl AsyncFnMut() -> Result<Option<T>, TransferError>,
) -> Result<T, CliError> {
    loop {
        if let Some(result) = attempt().await? {
            return Ok(result);
        }
        spinner.set_message("waiting for the transfer that another process is running");
        tokio::time::sleep(CLAIM_INTERVAL).await;
    }
}

pub(super) fn describe_sent(stats: StreamStats) -> String {
    format!(
        "{}, {} added or removed",
        bytes(stats.bytes),
        pluralize(stats.names, "name")
    )
}

async fn sync(out: Output, dfs: &Connection, args: &SyncArgs) -> Result<(), CliError> {
    let info = find_source(dfs, &args.directory).await?;
    let mode = if args.restart {
        SyncMode::Restart
    } else {
        SyncMode::Current
    };
    let spinner = out.spinner();
    let progress = |stats| spinner.set_message(format!("sent {}", describe_sent(stats)));
    let attempt = async || mirror::sync(dfs.client(), info.root, mode, progress).await;
    let stats = when_unclaimed(&spinner, attempt).await?;
    spinner.finish_and_clear();
    let views = find(dfs, &args.directory).await?.mirrors;
    let source = views.iter().find(|view| view.side == MirrorSide::Source);
    if let Some(damage) = source.and_then(|view| view.damage.as_deref()) {
        let message = format!(
            "the mirror of {} is up to date, but incomplete: {}",
            info.path,
            escape(damage)
        );
        return Err(CliError::damaged(message).hint(
            "restore or delete these files; if their data returns, the next transfer sends it",
        ));
    }
    let line = format!(
        "the mirror of {} is up to date: sent {}",
        info.path,
        describe_sent(stats)
    );
    out.print_change(
        &json!({ "names": stats.names, "bytes": stats.bytes }),
        &[line],
    )
}

async fn verify(out: Output, dfs: &Connection, args: &PathArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let info = find_source(dfs, args).await?;
    let describe =
        |stats: &VerifyStats| format!("{}, {}", pluralize(stats.names, "name"), bytes(stats.bytes));
    let spinner = out.spinner();
    let progress = |stats: &VerifyStats, mismatch: Option<Mismatch>| match mismatch {
        Some(mismatch) => {
            let shown = escape(&join_path(&path, &mismatch.path));
            spinner.suspend(|| print_stderr(format!("/{shown}: {}", mismatch.reason)));
        }
        None => spinner.set_message(format!("compared {}", describe(stats))),
    };
    let attempt = async || mirror::verify(dfs.client(), info.root, progress).await;
    let stats = when_unclaimed(&spinner, attempt).await?;
    spinner.finish_and_clear();
    let differences = pluralize(stats.mismatches, "difference");
    let line = format!(
        "compared snapshot {}: {}, {differences}",
        escape(&stats.snapshot),
        describe(&stats)
    );
    out.print(&stats, &[line])?;
    if stats.mismatches > 0 {
        return Err(
            CliError::damaged(format!("the mirror of {} differs from it", info.path))
                .hint("`dfsctl mirror sync` sends again what the target cannot read; for other differences, mirror the directory to a new target"),
        );
    }
    Ok(())
}

async fn promote(out: Output, dfs: &Connection, args: &PromoteArgs) -> Result<(), CliError> {
    let info = find(dfs, &args.directory).await?;
    let Some(target) = info.mirror_target() else {
        let message = format!("{} is the source of a mirror, and is writable", info.path);
        return Err(CliError::usage(message).hint("run the command on the other cluster"));
    };
    // Check for safe mode first. The leader would refuse the promotion too, but only after this
    // command has revoked the credentials of the mirror's source.
    if target.is_safe_mode {
        let message = format!("cannot promote {}: this cluster is in safe mode", info.path);
        return Err(
            CliError::from_code(ErrorCode::ReadOnly, message).hint("see `dfsctl safe-mode status`")
        );
    }
    if !args.yes && target.complete_ns.is_none() && target.state == MirrorState::Receiving {
        let what = format!("the incomplete first transfer to {}", info.path);
        out.confirm(&what).await?;
    }
    if let Some(name) = &args.snapshot {
        snapshot::find(dfs, &info, name, SnapshotSizes::Total).await?;
    }
    let spinner = out.spinner();
    spinner.set_message("discarding the partial transfer");
    revoke_senders(dfs, &info).await?;
    finish_promotion(dfs, SubvolumeId(info.id)).await?;
    spinner.finish_and_clear();
    warn_of_suspended_expiry(out, dfs).await?;
    if let Some(name) = &args.snapshot {
        let restore = crate::cmd::subvolumes::snapshot::RestoreArgs {
            path: args.directory.path.clone(),
            name: name.clone(),
            yes: true,
        };
        let hint = format!(
            "{0} is promoted; continue with `dfsctl snapshot restore {0} {1}`",
            info.path,
            escape(name)
        );
        let restored = crate::cmd::subvolumes::snapshot::restore(out, dfs, &restore).await;
        return restored.map_err(|error| error.hint(hint));
    }
    let content = match target.complete_ns {
        Some(at_ns) => format!("the source's content of {} UTC or later", format_utc(at_ns)),
        None => "the content that it had before the mirror".to_owned(),
    };
    out.note(format!("{} is writable, with {content}", info.path));
    if let Some(damage) = &target.damage {
        out.warn(format!("{damage}; `dfsctl fsck {}` lists them", info.path));
        let snapshots = snapshot::list(dfs, &info, SnapshotSizes::Total).await?;
        let is_complete = |id| Some(id) == target.last_complete_snapshot;
        if let Some(complete) = snapshots.iter().find(|found| is_complete(found.id)) {
            out.warn(format!(
                "copy them from {0}/.snapshot/{1}, or go back to it with `dfsctl snapshot restore {0} {1}`",
                info.path,
                escape(&complete.name)
            ));
        }
    }
    Ok(())
}

/// Warns of each directory in which the expiry of old files is suspended until an administrator
/// confirms it.
pub(super) async fn warn_of_suspended_expiry(
    out: Output,
    dfs: &Connection,
) -> Result<(), CliError> {
    for info in dfs.admin().cluster_status().await?.suspended_expiry {
        let info = SubvolumeView::from(info);
        if let Some(next_step) = info.expiry_confirmation() {
            out.warn(format!("expiry in {} is suspended; {next_step}", info.path));
        }
    }
    Ok(())
}

/// Returns once the subvolume is writable.
pub(super) async fn finish_promotion(dfs: &Connection, id: SubvolumeId) -> Result<(), CliError> {
    // Repeat the request until the promotion is complete. The loop needs no sleep, because the
    // leader delays each response while it works.
    while dfs
        .admin()
        .change_mirror(id, "", Change::Promote(Empty {}))
        .await?
    {}
    Ok(())
}

fn describe_interval(view: &MirrorView) -> String {
    match view.interval_s {
        0 => "-".to_owned(),
        seconds => HumanDuration(Duration::from_secs(seconds.into())).to_string(),
    }
}

fn table_lines(views: &[MirrorView]) -> Vec<String> {
    Table::new(views)
        .left("PATH", |view| &view.path)
        .left("SIDE", |view| view.side)
        .left("STATE", |view| view.state)
        .left("EVERY", describe_interval)
        .left("UP TO DATE", MirrorView::describe_age)
        .left("TO", |view| {
            escape(view.destination.as_deref().unwrap_or_default())
        })
        .lines()
}

pub(crate) fn status_lines(view: &MirrorView) -> Vec<String> {
    let side = view.side.to_string();
    let kept = if view.side == MirrorSide::Backup {
        "backup"
    } else {
        "snapshot"
    };
    let details = [
        (side.as_str(), Some(view.path.to_string())),
        ("to", view.destination.as_deref().map(escape)),
        ("state", Some(view.state.to_string())),
        ("waits for", view.waits_for.map(str::to_owned)),
        ("every", Some(describe_interval(view))),
        (
            "limit",
            view.rate_limit.map(|rate| format!("{}/s", bytes(rate))),
        ),
        ("keeps", view.keep.map(|keep| pluralize(keep.into(), kept))),
        (
            "also keeps",
            view.periodic.map(|[hourly, daily, weekly]| {
                format!("{hourly} hourly, {daily} daily, {weekly} weekly")
            }),
        ),
        ("up to date", Some(view.describe_age())),
        ("last sent", view.sent_bytes.map(bytes)),
        ("verified", view.describe_verification()),
        ("damage", view.damage.as_deref().map(escape)),
        ("error", view.error.as_deref().map(escape)),
    ];
    let details: Vec<_> = details
        .into_iter()
        .filter_map(|(label, value)| Some((label, value?)))
        .collect();
    detail_lines(&details)
}
