//! Backups of directories to a repository, and their restores.
//!
//! JSON: `create` prints `{id, names, bytes}`, `list` an array of `{id, path, taken_ns, inodes,
//! bytes, added_bytes,
//! damaged}`, `status` and `schedule` an array of [`MirrorView`]s, `verify` prints `{backups,
//! bytes, problems}`, `prune` prints `{deleted, freed_bytes,
//! stored_bytes}`, and `restore` prints `{id, names, bytes}`.

mod restore;

use std::{collections::HashSet, ffi::OsString, io, num::NonZeroUsize, path::PathBuf};

use clap::{Args, Subcommand};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    format::{bytes, escape, format_utc, pluralize},
    json::NameField,
    mirror::{MirrorSide, MirrorView},
    path::cluster_path,
    subvolume::{self, SubvolumeView},
};
use dfs_disaster_recovery::{
    backup::{self, BackupOutcome, BackupScope},
    repository::{
        self, CheckStats, Damage, PackSample, Repository, RepositoryAccess, RepositoryKey,
        RepositoryProblem, Retention,
    },
};
use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Empty, SetSource},
};
use dfs_types::{
    InodeId, SubvolumeId,
    subvolume::SnapshotSchedule,
    units::{ByteSize, HumanDuration},
};
use serde::Serialize;
use serde_json::json;

use super::{
    mirror,
    mirror::{describe_sent, interval_seconds, rate_limit, status_lines, when_unclaimed},
    retention::PeriodicArgs,
};
use crate::{
    cmd::subvolumes::conversion::find_or_create,
    context::Context,
    help::examples,
    output::{Output, print_stderr},
    table::Table,
};

/// `dfsctl backup`.
#[derive(Args, Debug)]
pub struct BackupArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: BackupCommand,
}

/// Subcommands of `dfsctl backup`.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Back up a directory now
    ///
    /// Creates the repository and its key file if neither exists. The directory keeps the snapshot
    /// of its last backup, so that the next one uploads only the changes.
    #[command(after_help = examples!["dfsctl backup create /data --to file:///mnt/usb/data --key data.key"])]
    Create(CreateArgs),
    /// Let `dfsctl worker` back up a directory regularly
    ///
    /// The cluster stores the key and the AWS_ variables for the worker, where administrators can
    /// read them. For an existing schedule, the command replaces the settings. With --keep, it also
    /// keeps 24 hourly, 7 daily and 4 weekly backups. These numbers and --verify-within stay until
    /// they are given again.
    #[command(after_help = examples!["dfsctl backup schedule /data --to s3://backups/data --key data.key --keep 30"])]
    Schedule(ScheduleArgs),
    /// Show the directories that are backed up, with their schedules and errors
    #[command(after_help = examples!["dfsctl backup status"])]
    Status,
    /// End the backups of a directory, and leave the repository as it is
    ///
    /// Deletes the schedule, the stored key, and the snapshot of the last backup.
    #[command(after_help = examples!["dfsctl backup remove /data --to s3://backups/data"])]
    Remove(RouteArgs),
    /// Write the key that a schedule stores to a new key file
    #[command(after_help = examples!["dfsctl backup export-key /data --to s3://backups/data --key data.key"])]
    ExportKey(ExportKeyArgs),
    /// List the backups in a repository
    ///
    /// Marks those with known damage. Only `dfsctl backup verify` reads all file data.
    #[command(after_help = examples!["dfsctl backup list s3://backups/data --key data.key"])]
    List(RepositoryArgs),
    /// Read and authenticate the backups in a repository
    ///
    /// It needs no cluster. If it finds damage and can reach the cluster, health shows the damage
    /// at once.
    #[command(after_help = examples!["dfsctl backup verify s3://backups/data --key data.key"])]
    Verify(VerifyArgs),
    /// Delete backups, and the data that only they need
    ///
    /// It may run at any time. Without options, it only frees what interrupted commands have left.
    /// Only --id deletes the last backup that has no known damage, or a later one.
    #[command(after_help = examples!["dfsctl backup prune s3://backups/data --key data.key --keep 7"])]
    Prune(PruneArgs),
    /// Restore a backup or a part of it, into this cluster or a local directory
    ///
    /// It never overwrites anything. Repeat an interrupted restore to resume it.
    #[command(after_help = examples![
        "dfsctl backup restore s3://backups/data --key data.key --to /data",
        "dfsctl backup restore s3://backups/data --key data.key --only a/f --to-local f",
    ])]
    Restore(restore::RestoreArgs),
}

impl BackupCommand {
    /// The argument that is a cluster path.
    pub(crate) fn path_mut(&mut self) -> Option<&mut OsString> {
        match self {
            Self::Create(CreateArgs { route, .. })
            | Self::Schedule(ScheduleArgs { route, .. })
            | Self::ExportKey(ExportKeyArgs { route, .. })
            | Self::Remove(route) => Some(&mut route.path),
            Self::Restore(args) => args.to.as_mut(),
            Self::Status | Self::List(_) | Self::Verify(_) | Self::Prune(_) => None,
        }
    }
}

/// A directory and its repository.
#[derive(Args, Debug)]
pub struct RouteArgs {
    /// The directory in this cluster
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// The repository: file:///DIRECTORY or s3://BUCKET/PREFIX
    #[arg(long, value_name = "URL")]
    pub to: String,
}

/// The key of a repository.
#[derive(Args, Debug)]
pub struct KeyArgs {
    /// The key file of the repository
    #[arg(long, value_name = "FILE", env = "DFS_BACKUP_KEY_FILE")]
    pub key: PathBuf,
}

/// A repository that exists.
#[derive(Args, Debug)]
pub struct RepositoryArgs {
    /// The repository: file:///DIRECTORY or s3://BUCKET/PREFIX
    #[arg(value_name = "URL")]
    pub url: String,
    /// Its key.
    #[command(flatten)]
    pub key: KeyArgs,
}

/// `dfsctl backup create`.
#[derive(Args, Debug)]
pub struct CreateArgs {
    /// What to back up, and where.
    #[command(flatten)]
    pub route: RouteArgs,
    /// The key.
    #[command(flatten)]
    pub key: KeyArgs,
    /// Upload everything, so that the backup shares no data with earlier ones
    #[arg(long)]
    pub full: bool,
    /// Give up an unfinished backup instead of resuming it, for example because it does not fit
    #[arg(long, conflicts_with = "full")]
    pub restart: bool,
}

/// `dfsctl backup schedule`.
#[derive(Args, Debug)]
pub struct ScheduleArgs {
    /// What to back up, and where.
    #[command(flatten)]
    pub route: RouteArgs,
    /// The key.
    #[command(flatten)]
    pub key: KeyArgs,
    /// Time between backups
    #[arg(long, value_name = "TIME", default_value = "1d")]
    pub every: HumanDuration,
    /// After each backup, keep the newest N of this directory and prune [default: keep all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    /// The older backups to keep.
    #[command(flatten)]
    pub periodic: PeriodicArgs,
    /// Time in which the runs read the whole repository once [default: 30d]
    #[arg(long, value_name = "TIME")]
    pub verify_within: Option<HumanDuration>,
    /// Bytes to upload per second, such as 50M
    #[arg(long, value_name = "RATE")]
    pub limit: Option<ByteSize>,
}

/// `dfsctl backup export-key`.
#[derive(Args, Debug)]
pub struct ExportKeyArgs {
    /// The schedule.
    #[command(flatten)]
    pub route: RouteArgs,
    /// The file to create.
    #[command(flatten)]
    pub key: KeyArgs,
}

/// `dfsctl backup verify`.
#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// The repository.
    #[command(flatten)]
    pub repository: RepositoryArgs,
    /// Only this backup, from `dfsctl backup list`
    #[arg(long, value_name = "ID")]
    pub id: Option<String>,
}

/// `dfsctl backup prune`.
#[derive(Args, Debug)]
pub struct PruneArgs {
    /// The repository.
    #[command(flatten)]
    pub repository: RepositoryArgs,
    /// Delete all but the newest N backups of each directory
    #[arg(long, value_name = "N")]
    pub keep: Option<NonZeroUsize>,
    /// The older backups to keep.
    #[command(flatten)]
    pub periodic: PeriodicArgs,
    /// Delete this backup, from `dfsctl backup list`; can be repeated
    #[arg(long, value_name = "ID", conflicts_with = "keep")]
    pub id: Vec<String>,
    /// Do not ask before deleting backups
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Serialize)]
struct BackupView {
    id: String,
    #[serde(flatten)]
    path: NameField,
    taken_ns: i64,
    inodes: u64,
    bytes: u64,
    added_bytes: u64,
    damaged: bool,
}

impl BackupView {
    fn new(backup: &v1::StoredBackup, damaged_tokens: &HashSet<u64>) -> Self {
        let catalog = backup.catalog.unwrap_or_default();
        Self {
            id: id_of(backup),
            path: NameField::path(&backup.path),
            taken_ns: backup.taken_ns,
            inodes: catalog.inodes,
            bytes: catalog.bytes,
            added_bytes: backup.added_bytes,
            damaged: damaged_tokens.contains(&backup.token),
        }
    }
}

pub(crate) fn run(context: &Context, args: &BackupArgs) -> Result<(), CliError> {
    let out = context.out;
    match &args.command {
        BackupCommand::Create(args) => {
            context.with_client(async |dfs| create(out, dfs, args).await)
        }
        BackupCommand::Schedule(args) => {
            context.with_client(async |dfs| schedule(out, dfs, args).await)
        }
        BackupCommand::Status => context.with_client(async |dfs| {
            let mut views = mirror::list(dfs).await?;
            views.retain(|view| view.side == MirrorSide::Backup);
            let blocks: Vec<_> = views.iter().map(status_lines).collect();
            out.print(&views, &blocks.join(&String::new()))
        }),
        BackupCommand::Remove(args) => {
            context.with_client(async |dfs| remove(out, dfs, args).await)
        }
        BackupCommand::ExportKey(args) => {
            context.with_client(async |dfs| export_key(out, dfs, args).await)
        }
        BackupCommand::List(args) => context.block_on(list(out, args)),
        BackupCommand::Verify(args) => verify(context, args),
        BackupCommand::Prune(args) => context.block_on(Box::pin(prune(out, args))),
        BackupCommand::Restore(args) => restore::run(context, args),
    }
}

fn id_of(backup: &v1::StoredBackup) -> String {
    format!("{:016x}", backup.token)
}

/// Returns the one backup whose id starts with `prefix`.
fn find_backup<'a>(
    backups: &'a [v1::StoredBackup],
    prefix: &str,
) -> Result<&'a v1::StoredBackup, CliError> {
    let mut matching = backups
        .iter()
        .filter(|backup| !prefix.is_empty() && id_of(backup).starts_with(prefix));
    match (matching.next(), matching.next()) {
        (Some(backup), None) => Ok(backup),
        (None, _) => Err(
            CliError::not_found(format!("there is no backup {prefix:?}"))
                .hint("`dfsctl backup list` shows the ids"),
        ),
        (Some(_), Some(_)) => Err(CliError::usage(format!(
            "several backups start with {prefix}"
        ))),
    }
}

fn key_error(args: &KeyArgs, error: &io::Error) -> CliError {
    CliError::usage(format!(
        "cannot use the key file {}: {error}",
        args.key.display()
    ))
}

fn load_key(args: &KeyArgs) -> Result<RepositoryKey, CliError> {
    RepositoryKey::load(&args.key).map_err(|error| key_error(args, &error))
}

async fn open(out: Output, args: &RepositoryArgs) -> Result<Repository, CliError> {
    let key = load_key(&args.key)?;
    let repository = Repository::open(&RepositoryAccess::new(&args.url, key)).await?;
    if let Some(damage) = repository.index_damage().await? {
        out.warn(damage.to_string());
    }
    Ok(repository)
}

/// Opens the repository, or creates it if there is none. For a new repository, also creates the key
/// file if it is missing.
async fn open_or_create(
    out: Output,
    url: &str,
    args: &KeyArgs,
) -> Result<(Repository, RepositoryAccess), CliError> {
    let (key, load_error) = match RepositoryKey::load(&args.key) {
        Ok(key) => (key, None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            (RepositoryKey::generate(), Some(error))
        }
        Err(error) => return Err(key_error(args, &error)),
    };
    let access = RepositoryAccess::new(url, key.clone());
    let error = match Repository::open(&access).await {
        Ok(repository) => return Ok((repository, access)),
        Err(error) => error,
    };
    match (error.problem(), load_error) {
        (RepositoryProblem::Missing, None) => {}
        (RepositoryProblem::Missing, Some(_)) => {
            key.save(&args.key)
                .map_err(|error| key_error(args, &error))?;
            out.warn(format!("created the key {}; keep a copy at another site, because nothing can be restored without it", args.key.display()));
        }
        (RepositoryProblem::WrongKey, Some(error)) => {
            return Err(key_error(args, &error)
                .hint("the repository exists, and needs the key that it was created with"));
        }
        _ => return Err(error.into()),
    }
    let repository = Repository::create(&access).await?;
    out.note(format!("created the repository {}", repository.url()));
    Ok((repository, access))
}

fn find_record<'a>(info: &'a SubvolumeView, url: &str) -> Option<&'a MirrorView> {
    let mut backups = info
        .mirrors
        .iter()
        .filter(|view| view.side == MirrorSide::Backup);
    backups.find(|view| view.destination.as_deref() == Some(url))
}

/// Checks the directory to back up, and opens or creates the repository. Only then makes the
/// directory a subvolume, so that a wrong URL or key changes nothing in the cluster.
async fn prepare(
    out: Output,
    dfs: &Connection,
    route: &RouteArgs,
    key: &KeyArgs,
    scope: BackupScope,
) -> Result<(SubvolumeView, Repository, RepositoryAccess), CliError> {
    let path = cluster_path(&route.path)?;
    let (_, info) = subvolume::look_up(dfs, &path).await?;
    let record = info
        .as_ref()
        .and_then(|info| find_record(info, RepositoryAccess::canonical_url(&route.to)));
    // If the repository of earlier backups is missing, its disk is probably not mounted.
    let (repository, access) = if record.is_some_and(|record| record.complete_ns.is_some())
        && scope != BackupScope::Full
    {
        let access = RepositoryAccess::new(&route.to, load_key(key)?);
        let repository =
            Repository::open(&access)
                .await
                .map_err(|error| match error.problem() {
                    RepositoryProblem::Missing => CliError::from(error)
                        .hint("`dfsctl backup create --full` starts a new repository"),
                    _ => error.into(),
                })?;
        (repository, access)
    } else {
        open_or_create(out, &route.to, key).await?
    };
    Ok((find_or_create(out, dfs, &path).await?, repository, access))
}

async fn create(out: Output, dfs: &Connection, args: &CreateArgs) -> Result<(), CliError> {
    let scope = if args.full {
        BackupScope::Full
    } else if args.restart {
        BackupScope::Restart
    } else {
        BackupScope::Incremental
    };
    let prepared = prepare(out, dfs, &args.route, &args.key, scope).await;
    // Record the failure in the cluster, so that its health checks report it. The command may run
    // from cron, where nobody reads its output.
    if let Err(error) = &prepared
        && let Ok((info, url)) = find_route(dfs, &args.route).await
        && let Err(cause) =
            backup::record_failure(dfs.client(), info.root, url, error.to_string()).await
    {
        out.warn(format!("cannot record the failure in the cluster: {cause}"));
    }
    let (info, repository, _) = prepared?;
    let url = repository.url();
    if find_record(&info, url).is_none() {
        let settings = SetSource {
            destination: url.to_owned(),
            credentials: Some(v1::MirrorCredentials::default()),
            ..SetSource::default()
        };
        dfs.admin()
            .change_mirror(SubvolumeId(info.id), url, Change::SetSource(settings))
            .await?;
    }
    let spinner = out.spinner();
    let progress = |stats| spinner.set_message(format!("uploaded {}", describe_sent(stats)));
    let attempt =
        async || backup::create(dfs.client(), info.root, &repository, scope, progress).await;
    let BackupOutcome { stats, damage } = when_unclaimed(&spinner, attempt).await.map_err(|error| match error.hint {
        None => error.hint("repeat the command to resume; if the repository is full, prune it or add --restart"),
        Some(_) => error,
    })?;
    spinner.finish_and_clear();
    let backups = repository.backups().await?;
    let id = backups
        .iter()
        .rfind(|backup| backup.path == info.path.as_bytes())
        .map(id_of)
        .unwrap_or_default();
    let line = format!(
        "created backup {id} of {}: uploaded {}",
        info.path,
        describe_sent(stats)
    );
    out.print_change(
        &json!({ "id": id, "names": stats.names, "bytes": stats.bytes }),
        &[line],
    )?;
    match damage {
        Some(damage) if damage.affects_newest => Err(CliError::damaged(format!(
            "the backup is incomplete: {}",
            damage.text
        ))
        .hint("`dfsctl fsck` shows what the cluster has lost; each later backup tries these files again")),
        Some(damage) => {
            out.warn(format!("earlier backups are damaged: {}", damage.text));
            Ok(())
        }
        None => Ok(()),
    }
}

async fn schedule(out: Output, dfs: &Connection, args: &ScheduleArgs) -> Result<(), CliError> {
    let interval_s = interval_seconds(args.every)?;
    let rate_limit = rate_limit(args.limit)?;
    let verification_period_s = args.verify_within.map_or(0, |period| {
        period.0.as_secs().clamp(1, u32::MAX.into()) as u32
    });
    let (info, repository, access) =
        prepare(out, dfs, &args.route, &args.key, BackupScope::Incremental).await?;
    let url = repository.url();
    let current = find_record(&info, url);
    let periodic = args.periodic.changing(current);
    // Asking for more periodic backups must not shorten the retention of the newest ones.
    let implied_keep = periodic.map(|_| current.and_then(|view| view.keep).unwrap_or(1));
    let settings = SetSource {
        destination: url.to_owned(),
        credentials: Some(v1::MirrorCredentials {
            text: access.export(),
        }),
        interval_s,
        rate_limit,
        keep: args.keep.or(implied_keep).unwrap_or(0),
        periodic: periodic.map(Into::into),
        verification_period_s,
    };
    dfs.admin()
        .change_mirror(SubvolumeId(info.id), url, Change::SetSource(settings))
        .await?;
    let info = subvolume::find(dfs, &cluster_path(&args.route.path)?).await?;
    let view = find_record(&info, url);
    out.print_change(
        &view.as_slice(),
        &view.map(status_lines).unwrap_or_default(),
    )?;
    out.note("`dfsctl worker` runs the backups; `dfsctl backup status` shows the last one");
    Ok(())
}

/// Returns the subvolume of `route` and the URL of its repository, if it is backed up there.
async fn find_route<'a>(
    dfs: &Connection,
    route: &'a RouteArgs,
) -> Result<(SubvolumeView, &'a str), CliError> {
    let path = cluster_path(&route.path)?;
    let url = RepositoryAccess::canonical_url(&route.to);
    let (_, info) = subvolume::look_up(dfs, &path).await?;
    let info = info
        .filter(|info| find_record(info, url).is_some())
        .ok_or_else(|| {
            CliError::not_found(format!("/{} is not backed up to {url}", escape(&path)))
                .hint("`dfsctl backup status` shows the repositories")
        })?;
    Ok((info, url))
}

async fn export_key(out: Output, dfs: &Connection, args: &ExportKeyArgs) -> Result<(), CliError> {
    let (info, url) = find_route(dfs, &args.route).await?;
    let request = v1::GetMirrorCredentialsRequest {
        subvolume: info.id,
        repository: url.to_owned(),
    };
    let stored = dfs.admin().send(request).await?.credentials;
    let access = RepositoryAccess::import(url, &stored.unwrap_or_default().text).map_err(|_| {
        CliError::not_found(format!("the cluster has no key for {url}"))
            .hint("only `dfsctl backup schedule` stores it")
    })?;
    access
        .key()
        .save(&args.key.key)
        .map_err(|error| key_error(&args.key, &error))?;
    out.note(format!(
        "wrote the key of {url} to {}",
        args.key.key.display()
    ));
    Ok(())
}

async fn remove(out: Output, dfs: &Connection, args: &RouteArgs) -> Result<(), CliError> {
    let (info, url) = find_route(dfs, args).await?;
    dfs.admin()
        .change_mirror(SubvolumeId(info.id), url, Change::RemoveSource(Empty {}))
        .await?;
    out.note(format!(
        "ended the backups of {}; those in {url} remain",
        info.path
    ));
    Ok(())
}

async fn list(out: Output, args: &RepositoryArgs) -> Result<(), CliError> {
    let repository = open(out, args).await?;
    let backups = repository.backups().await?;
    let damaged_tokens = Box::pin(repository::damaged_backups(&repository)).await?;
    let views: Vec<_> = backups
        .iter()
        .map(|backup| BackupView::new(backup, &damaged_tokens))
        .collect();
    let table = Table::new(&views)
        .left("ID", |view| &view.id)
        .left("TAKEN (UTC)", |view| format_utc(view.taken_ns))
        .right("SIZE", |view| bytes(view.bytes))
        .right("INODES", |view| view.inodes)
        .right("UPLOADED", |view| bytes(view.added_bytes))
        .optional("STATE", |view| view.damaged.then_some("damaged"))
        .left("PATH", |view| &view.path);
    out.print(&views, &table.lines())
}

fn verify(context: &Context, args: &VerifyArgs) -> Result<(), CliError> {
    let out = context.out;
    let repository = context.block_on(open(out, &args.repository))?;
    if context
        .block_on(Box::pin(check(out, &repository, args)))?
        .problems
        == 0
    {
        return Ok(());
    }
    let recorded = context.with_client(async |dfs| {
        for info in dfs.admin().list_mirrors().await? {
            if info
                .mirror
                .is_some_and(|status| status.source_for(repository.url()).is_some())
            {
                backup::record_damage(dfs.client(), InodeId(info.root), &repository).await?;
            }
        }
        Ok(())
    });
    if let Err(error) = recorded {
        out.note(format!(
            "the health of the cluster shows the damage only after its next backup: {error}"
        ));
    }
    Err(
        CliError::damaged(format!("the repository {} is damaged", repository.url())).hint(
            "run `dfsctl backup create` now, which stores the damaged data again; a restore omits the damaged files",
        ),
    )
}

/// Reads the chosen backups, and prints the problems and a summary.
async fn check(
    out: Output,
    repository: &Repository,
    args: &VerifyArgs,
) -> Result<CheckStats, CliError> {
    let backups = repository.backups().await?;
    let only = args
        .id
        .as_ref()
        .map(|id| find_backup(&backups, id))
        .transpose()?;
    let spinner = out.spinner();
    let progress = |stats: CheckStats, problem: Option<Damage>| match problem {
        Some(problem) => spinner.suspend(|| print_stderr(problem.to_string())),
        None => spinner.set_message(format!("read {}", bytes(stats.bytes))),
    };
    let wanted = |backup: &v1::StoredBackup| only.is_none_or(|only| only.token == backup.token);
    let stats = repository::check(
        repository,
        rand::random(),
        wanted,
        PackSample::All,
        progress,
    )
    .await?;
    spinner.finish_and_clear();
    let verb = if stats.problems == 0 {
        "verified"
    } else {
        "read"
    };
    let line = format!(
        "{verb} {}: {}, {}",
        pluralize(stats.backups, "backup"),
        bytes(stats.bytes),
        pluralize(stats.problems, "problem")
    );
    out.print(&stats, &[line])?;
    Ok(stats)
}

async fn prune(out: Output, args: &PruneArgs) -> Result<(), CliError> {
    let repository = open(out, &args.repository).await?;
    let backups = repository.backups().await?;
    let periodic = args.periodic.applied_to(SnapshotSchedule::default());
    let mut tokens = Vec::new();
    if args.keep.is_some() || periodic.is_some() {
        let retention = Retention {
            latest: args.keep.unwrap_or(NonZeroUsize::MIN),
            periodic: periodic.unwrap_or_default(),
        };
        tokens = repository::expired_backups(&repository, &backups, retention).await?;
    }
    for id in &args.id {
        tokens.push(find_backup(&backups, id)?.token);
    }
    let deleted: Vec<_> = backups
        .iter()
        .filter(|backup| tokens.contains(&backup.token))
        .map(id_of)
        .collect();
    if !args.yes && !deleted.is_empty() {
        let total = pluralize(backups.len() as u64, "backup");
        out.confirm(&format!(
            "{} of the {total} in {}",
            deleted.len(),
            repository.url()
        ))
        .await?;
    }
    let spinner = out.spinner();
    spinner.set_message("freeing unused data");
    let stats = repository::prune(&repository, &tokens).await?;
    spinner.finish_and_clear();
    let line = format!(
        "deleted {} and freed {}; {} remain in use",
        pluralize(deleted.len() as u64, "backup"),
        bytes(stats.freed_bytes),
        bytes(stats.stored_bytes)
    );
    let view = json!({ "deleted": deleted, "freed_bytes": stats.freed_bytes, "stored_bytes": stats.stored_bytes });
    out.print_change(&view, &[line])
}
