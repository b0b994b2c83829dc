//! Backs up a subvolume to a repository, which stores file data and *catalogs* (the metadata trees
//! of backups) in encrypted objects called *packs*.
//!
//! Each backup is a snapshot of the subvolume. The subvolume's *record* in the cluster's metadata
//! holds the schedule and the outcome of the last run. A process *claims* the record while it runs
//! a backup, so that only one process does so at a time.
//!
//! A scheduled run has four steps. It verifies a part of the repository, takes the backup, prunes
//! expired backups, and records the files that cannot be restored. The verification comes first, so
//! that the backup can upload again the data that was found damaged. A step that fails does not
//! prevent the other steps. A failed run is retried, but the retry takes a new backup only if one
//! is due.
//!
//! The verification covers every backup in the repository, because the directory that a backup was
//! taken of may no longer exist. The prune covers only the backups of this subvolume, including
//! those that it has inherited from the directory that it was restored from.

use std::num::{NonZeroU64, NonZeroUsize};

use bytes::Bytes;
use dfs_admin_client::AdminClient;
use dfs_client::{
    Client,
    snapshot_stream::{self, PAGE_RECORDS_MAX, SendPacer},
};
use dfs_proto::v1;
use dfs_types::{ErrorCode, InodeId, units::format_utc};
use futures::TryStreamExt as _;
use tokio::sync::mpsc;

use crate::{
    StreamStats, SyncMode, TransferError,
    repository::{
        self, BLOB_BYTES_MAX, BackupWriter, Damage, PackSample, Repository, RepositoryAccess,
        RepositoryError, Retention,
    },
    snapshot_name,
    snapshot_tree::SnapshotTree,
    source::{ClaimedSource, Destination, NAMED_FILES_MAX, summarize},
};

const SECOND_NS: i64 = 1_000_000_000;
const DAY_NS: i64 = 24 * 3600 * SECOND_NS;
/// The default period in which the scheduled runs together verify the whole repository.
const VERIFICATION_PERIOD_NS: i64 = 30 * DAY_NS;

/// The files of a repository's backups that cannot be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DamageSummary {
    /// Names the first few damaged files, starting with those of the newest backup. If no file is
    /// damaged but the last backup has vanished from the repository, says that instead.
    pub text: String,
    /// Whether the newest backup of the directory contains a damaged file.
    pub affects_newest: bool,
}

/// The result of [`create`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupOutcome {
    /// What was uploaded.
    pub stats: StreamStats,
    /// `None` if no damage is known.
    pub damage: Option<DamageSummary>,
}

/// What a backup uploads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupScope {
    /// The changes since the newest snapshot that the repository has.
    Incremental,
    /// Like `Incremental`, but first discards an interrupted backup and frees its data.
    Restart,
    /// Everything, so that the backup shares nothing with earlier ones.
    Full,
}

/// Backs up the subvolume `root`, which must have a backup record for the repository, and stores
/// the outcome in that record. Returns `None` if another process is running the backup. `progress`
/// receives cumulative statistics.
///
/// An incremental backup first completes an interrupted backup. Data that the cluster has lost is
/// skipped, and each later backup tries to read it again. If the repository's key differs from the
/// key that the cluster stores for scheduled runs, because the repository was created anew, the
/// stored key is replaced.
///
/// # Errors
/// The cluster or the repository fails. The earlier backups remain usable.
pub async fn create(
    client: &Client,
    root: InodeId,
    repository: &Repository,
    scope: BackupScope,
    progress: impl FnMut(StreamStats),
) -> Result<Option<BackupOutcome>, TransferError> {
    let Some(source) = ClaimedSource::claim(client, root, repository.url()).await? else {
        return Ok(None);
    };
    let mode = match scope {
        BackupScope::Incremental => SyncMode::Current,
        BackupScope::Restart | BackupScope::Full => SyncMode::Restart,
    };
    let mut rekeyed = None;
    let result = async {
        let stored = RepositoryAccess::import(repository.url(), &source.credentials().await?);
        rekeyed = stored
            .ok()
            .and_then(|stored| stored.with_other_key(repository.key()))
            .map(|access| access.export());
        let reversion = match scope {
            BackupScope::Full => None,
            _ => find_reversion(&source, repository).await?,
        };
        if scope == BackupScope::Restart {
            repository::discard_partial_backup(repository, &source_id(&source)).await?;
        }
        let destination = BackupDestination { repository, scope };
        let stats = source.send(&destination, mode, progress).await?;
        let damage = find_damage(&source, repository, PackSample::Suspects).await?;
        Ok(BackupOutcome {
            stats,
            damage: damage.or(reversion),
        })
    }
    .await;
    let condition = result.as_ref().ok().map(|outcome| v1::BackupCondition {
        damage: outcome
            .damage
            .clone()
            .map_or_else(String::new, |damage| damage.text),
        verified_ns: 0,
    });
    source.release(result, rekeyed, condition).await.map(Some)
}

/// Records that a backup of the subvolume `root` to `url` could not start, so that the cluster's
/// health report shows the error. Does nothing if another process is running that backup.
///
/// # Errors
/// The cluster fails, or has no such record.
pub async fn record_failure(
    client: &Client,
    root: InodeId,
    url: &str,
    error: String,
) -> Result<(), TransferError> {
    if let Some(source) = ClaimedSource::claim(client, root, url).await? {
        source.release_with(error, None, None).await?;
    }
    Ok(())
}

/// Records the damage that a [check](repository::check) has found in a repository of the subvolume
/// `root`, so that the cluster's health report shows it before the next backup. Does nothing if
/// another process is running the backup, because that process records the damage when it ends.
///
/// # Errors
/// The repository or the cluster fails, or the cluster has no such record.
pub async fn record_damage(
    client: &Client,
    root: InodeId,
    repository: &Repository,
) -> Result<(), TransferError> {
    let Some(source) = ClaimedSource::claim(client, root, repository.url()).await? else {
        return Ok(());
    };
    let last_error = source.record().await?.error;
    let damage = find_damage(&source, repository, PackSample::Suspects).await;
    let condition =
        damage
            .as_ref()
            .ok()
            .and_then(Option::as_ref)
            .map(|damage| v1::BackupCondition {
                damage: damage.text.clone(),
                verified_ns: 0,
            });
    source.release_with(last_error, None, condition).await?;
    Ok(damage.map(drop)?)
}

/// Performs the four steps of a scheduled run, with the repository key that the cluster stores.
pub(crate) async fn run_scheduled(
    client: &Client,
    root: InodeId,
    url: &str,
) -> Result<Option<StreamStats>, TransferError> {
    let Some(source) = ClaimedSource::claim(client, root, url).await? else {
        return Ok(None);
    };
    let mut condition = None;
    let result = async {
        let access = RepositoryAccess::import(url, &source.credentials().await?)?;
        let repository = Repository::open(&access).await?;
        let record = source.record().await?;
        let now_ns = client.options().credentials.cluster_time_ns();

        let reversion = find_reversion(&source, &repository).await?;
        let verified = find_damage(&source, &repository, due_sample(&record, now_ns)).await;
        let sent = if is_backup_due(&record, now_ns) {
            let destination = BackupDestination {
                repository: &repository,
                scope: BackupScope::Incremental,
            };
            source.send(&destination, SyncMode::Scheduled, |_| {}).await
        } else {
            tracing::debug!(
                url,
                "the last backup is current, so only the other steps are repeated"
            );
            Ok(StreamStats::default())
        };
        let (pruned, obstacle) = match prune_expired(&source, &repository).await {
            // A prune frees nothing while any catalog is damaged. Retrying the run would not help,
            // so this is reported as damage and not as a failure of the run.
            Err(TransferError::Repository(error)) if error.is_damage() => (
                Ok(()),
                Some(format!("no space is freed: {}", error.problem())),
            ),
            pruned => (pruned, None),
        };
        let damage = find_damage(&source, &repository, PackSample::Suspects).await;
        let damage =
            damage.map(|damage| damage.or(reversion).map(|damage| damage.text).or(obstacle));

        condition = damage.as_ref().ok().map(|damage| v1::BackupCondition {
            damage: damage.clone().unwrap_or_default(),
            verified_ns: if verified.is_ok() { now_ns } else { 0 },
        });
        let stats = sent?;
        verified?;
        pruned?;
        damage?;
        Ok(stats)
    }
    .await;
    source.release(result, None, condition).await.map(Some)
}

/// Returns the sample of packs that have become due for verification since the last one. The sample
/// goes back at most one day or two backup intervals, whichever is longer. Packs that were missed
/// in a longer outage wait for the next period, because reading them all would delay the overdue
/// backup.
fn due_sample(record: &v1::MirrorSource, now_ns: i64) -> PackSample {
    let interval_ns = i64::from(record.progress.unwrap_or_default().interval_s) * SECOND_NS;
    let earliest_ns = now_ns.saturating_sub(DAY_NS.max(interval_ns.saturating_mul(2)));
    PackSample::Due {
        since_ns: record.verified_ns().max(earliest_ns),
        until_ns: now_ns,
        period_ns: match record.verification_period_s {
            0 => VERIFICATION_PERIOD_NS,
            seconds => i64::from(seconds) * SECOND_NS,
        },
    }
}

async fn prune_expired(
    source: &ClaimedSource<'_>,
    repository: &Repository,
) -> Result<(), TransferError> {
    let id = source_id(source);
    let backups = repository.backups().await?;
    let inherited = earlier_backups(
        &backups,
        &id,
        &source.subvolume().path,
        &source.snapshots().await?,
    );
    if let Some(restored) = inherited.first()
        && is_abandoned(source.client(), &restored.source).await?
    {
        let inherited: Vec<u64> = inherited.iter().map(|backup| backup.token).collect();
        tracing::info!(
            url = repository.url(),
            count = inherited.len(),
            "taking over the backups from before the restore"
        );
        repository.reassign(&inherited, &id).await?;
    }
    let record = source.record().await?;
    let Some(latest) = NonZeroUsize::new(record.keep as usize) else {
        return Ok(());
    };
    if source.status().await?.is_safe_mode {
        tracing::debug!(url = repository.url(), "no backup is pruned in safe mode");
        return Ok(());
    }
    let periodic = record.periodic_or_default();
    let mut backups = repository.backups().await?;
    backups.retain(|backup| backup.source == id);
    let expired =
        repository::expired_backups(repository, &backups, Retention { latest, periodic }).await?;
    repository::prune(repository, &expired).await?;
    Ok(())
}

/// Returns whether the directory `id` certainly no longer manages its backups: it is or was in this
/// cluster, and has no backup record. Only then may a restored copy of the directory take the
/// backups over and prune them.
///
/// A restore may be only a rehearsal, while the original directory still exists and relies on its
/// own retention settings. The repository does not show whether an original was lost or has merely
/// stopped taking backups, so a directory of another cluster never counts as abandoned.
async fn is_abandoned(client: &Client, id: &[u8]) -> Result<bool, TransferError> {
    let root = id.strip_prefix(&client.cluster_id().0[..]);
    let Some(root) = root.and_then(|root| root.try_into().ok()) else {
        return Ok(false);
    };
    let root = InodeId(u64::from_be_bytes(root));
    let subvolume = match AdminClient::new(client).subvolume_of(root).await {
        Err(error) if error.code() == ErrorCode::NotFound => None,
        found => found?,
    };
    // A backup record for any URL counts, because several URLs can name one repository.
    let status = subvolume
        .filter(|info| info.root == root.0)
        .and_then(|info| info.mirror);
    Ok(status.is_none_or(|status| status.backups.is_empty()))
}

/// Returns the backup from which the directory `id` was restored, followed by the earlier backups
/// of the same original directory. `path` and `snapshots` belong to the directory `id`, and
/// `backups` must be in the order of their completion. The result is empty until the directory has
/// a backup of its own.
///
/// An equal path does not prove a restore. If it did, the backups of a new, empty directory with
/// the same name would expire the last copies of the lost data. The proof is the snapshot that a
/// complete restore leaves in the directory. Backups that are newer than the restored one contain
/// data that this directory never had, so they are not returned.
fn earlier_backups<'a>(
    backups: &'a [v1::StoredBackup],
    id: &[u8],
    path: &[u8],
    snapshots: &[v1::SnapshotInfo],
) -> Vec<&'a v1::StoredBackup> {
    let is_restored = |backup: &&v1::StoredBackup| {
        // The source and the target of a mirror also have snapshots with equal tokens, but the
        // names of those snapshots do not start with `backup`.
        snapshots.iter().any(|snapshot| {
            snapshot.token == backup.token
                && snapshot.name == snapshot_name("backup", backup.taken_ns, backup.token)
        })
    };
    let foreign = backups.iter().filter(|backup| backup.source != id);
    let restored = foreign
        .filter(|backup| backup.path == path)
        .rfind(is_restored);
    let has_own = backups.iter().any(|backup| backup.source == id);
    let Some(restored) = restored.filter(|_| has_own) else {
        return Vec::new();
    };
    backups
        .iter()
        .rev()
        .filter(|backup| backup.source == restored.source)
        .skip_while(|backup| backup.token != restored.token)
        .collect()
}

/// Detects that the last backup has vanished, which happens if the repository is replaced by an
/// older copy of itself. Such a copy passes every check. Only the cluster's record of the last
/// backup reveals the replacement, and the next backup overwrites that record.
async fn find_reversion(
    source: &ClaimedSource<'_>,
    repository: &Repository,
) -> Result<Option<DamageSummary>, TransferError> {
    let Some(last) = source.base().await? else {
        return Ok(None);
    };
    let id = source_id(source);
    let mut backups = repository.backups().await?.into_iter();
    // If the cluster's metadata was restored to an earlier state, `last` is outdated. The
    // repository then has later backups, and may have pruned `last` legitimately.
    let is_current = backups.any(|backup| {
        backup.token == last.token || (backup.source == id && backup.taken_ns > last.created_ns)
    });
    Ok((!is_current).then(|| DamageSummary {
        text: format!(
            "backup {:016x} of {} UTC has vanished; unless it was deleted on purpose, the repository was \
             replaced by an older copy",
            last.token,
            format_utc(last.created_ns)
        ),
        affects_newest: false,
    }))
}

/// Examines all backups in the repository. A file that a backup skipped, because the cluster could
/// not read it, counts only in the newest backup of `source`. Older backups cannot be completed any
/// more, and their skipped files were reported at the time.
async fn find_damage(
    source: &ClaimedSource<'_>,
    repository: &Repository,
    sample: PackSample,
) -> Result<Option<DamageSummary>, RepositoryError> {
    let id = source_id(source);
    let is_own = |backup: &v1::StoredBackup| backup.source == id;
    let backups = repository.backups().await?;
    let newest = backups.into_iter().rfind(is_own).map(|backup| backup.token);
    let mut named = Vec::new();
    let mut count = 0;
    let mut affects_newest = false;
    let on_progress = |_, damage: Option<Damage>| {
        if let Some(
            file @ Damage::File {
                backup, is_skipped, ..
            },
        ) = &damage
            && (Some(*backup) == newest || !is_skipped)
        {
            affects_newest |= Some(*backup) == newest;
            count += 1;
            named.extend((count <= NAMED_FILES_MAX).then(|| file.to_string()));
        }
    };
    // The claim on the record lets only one process check at a time. All checks of this source can
    // therefore use one run id, and each replaces the registration that an interrupted check has
    // left in the index.
    let digest = ring::digest::digest(&ring::digest::SHA256, &id);
    let run = u64::from_be_bytes(*digest.as_ref().first_chunk().expect("32 bytes"));
    Box::pin(repository::check(
        repository,
        run,
        |_| true,
        sample,
        on_progress,
    ))
    .await?;
    Ok((count > 0).then(|| DamageSummary {
        text: summarize(named, count),
        affects_newest,
    }))
}

/// Returns whether a scheduled run must take a backup before it prunes.
///
/// A run that has failed, or whose worker has died, is retried within seconds, even if its backup
/// was complete. A prune removes the expired backups first, and can fail afterwards, for example on
/// a full disk. If every retry took another backup, each retry would expire one more old backup,
/// and a daily schedule would lose its whole history in minutes.
fn is_backup_due(record: &v1::MirrorSource, now_ns: i64) -> bool {
    let progress = record.progress.unwrap_or_default();
    let interval_ns = i64::from(progress.interval_s) * SECOND_NS;
    let has_interval_passed = progress.complete_ns.saturating_add(interval_ns) <= now_ns;
    // Setting a schedule requests an immediate backup through `next_run_ns`. After a failure, that
    // field is only the time of the retry, and requests no backup.
    let is_requested = record.error.is_empty() && progress.complete_ns < record.next_run_ns;
    record.pending != 0 || has_interval_passed || is_requested
}

/// Returns the id that identifies the subvolume in a repository. See [`v1::StoredBackup::source`].
fn source_id(source: &ClaimedSource<'_>) -> Bytes {
    [
        &source.client().cluster_id().0[..],
        &source.subvolume().root.to_be_bytes(),
    ]
    .concat()
    .into()
}

struct BackupDestination<'a> {
    repository: &'a Repository,
    scope: BackupScope,
}

impl Destination for BackupDestination<'_> {
    async fn has(&self, token: u64) -> Result<bool, TransferError> {
        Ok(self
            .repository
            .backups()
            .await?
            .iter()
            .any(|backup| backup.token == token))
    }

    async fn receive(
        &self,
        source: &ClaimedSource<'_>,
        snapshot: &v1::SnapshotInfo,
        on_page: &mut dyn FnMut(StreamStats),
    ) -> Result<(), TransferError> {
        let stored = self.repository.backups().await?;
        let is_stored = |token| stored.iter().any(|backup| backup.token == token);
        if is_stored(snapshot.token) {
            return Ok(());
        }
        let base = source.newest_snapshot(is_stored).await?;
        let base = base.filter(|_| self.scope != BackupScope::Full);
        let backup = v1::StoredBackup {
            token: snapshot.token,
            source: source_id(source),
            path: source.subvolume().path.clone(),
            taken_ns: snapshot.created_ns,
            ..v1::StoredBackup::default()
        };
        let mut reported_bytes = self.repository.uploaded_bytes();
        let mut report = |names| {
            let uploaded_bytes = self.repository.uploaded_bytes();
            let bytes = uploaded_bytes - std::mem::replace(&mut reported_bytes, uploaded_bytes);
            on_page(StreamStats { names, bytes });
        };
        let base_token = base.as_ref().map_or(0, |base| base.token);
        let mut writer = BackupWriter::begin(self.repository, backup, base_token).await?;
        let base = base.filter(|base| base.token == writer.base_token());
        if let Some(cursor) = writer.cursor() {
            let pacer = SendPacer::new(NonZeroU64::new(source.record().await?.rate_limit));
            let reader = source.reader(base.as_ref(), snapshot);
            let pages = snapshot_stream::read(&reader, cursor, PAGE_RECORDS_MAX, BLOB_BYTES_MAX);
            // The channel keeps the reads going while the writer waits for the repository.
            let (sender, mut receiver) = mpsc::channel(1);
            let read = async move {
                let mut pages = std::pin::pin!(pages);
                while let Some(page) = pages.try_next().await?
                    && sender.send(page).await.is_ok()
                {}
                Ok::<_, TransferError>(())
            };
            let write = async {
                while let Some(packed) = receiver.recv().await {
                    pacer.wait(packed.chunks.iter().map(Bytes::len).sum()).await;
                    writer.write(&packed).await?;
                    report(packed.page.changed_names());
                }
                Ok(())
            };
            tokio::try_join!(read, write)?;
        }
        let files = SnapshotTree::new(source.client(), snapshot);
        Box::pin(writer.finish(&files)).await?;
        report(0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: u32 = 24 * 3600;
    const BACKUP_NS: i64 = 1_800_000_000 * SECOND_NS;

    /// A daily schedule whose last backup was taken at `BACKUP_NS`.
    fn daily(next_run_ns: i64, error: &str) -> v1::MirrorSource {
        v1::MirrorSource {
            progress: Some(v1::MirrorProgress {
                created_ns: 0,
                interval_s: DAY_S,
                complete_ns: BACKUP_NS,
            }),
            next_run_ns,
            error: error.to_owned(),
            ..v1::MirrorSource::default()
        }
    }

    #[test]
    fn failed_prune_is_repeated_without_a_backup_until_the_interval_has_passed() {
        let retry_ns = BACKUP_NS + 30 * SECOND_NS;
        let record = daily(retry_ns, "a pack is damaged");
        assert!(!is_backup_due(&record, retry_ns));
        let tomorrow_ns = BACKUP_NS + i64::from(DAY_S) * SECOND_NS;
        assert!(is_backup_due(&record, tomorrow_ns));
    }

    /// A backup of `/data`, whose token is its day.
    fn backup_on(day: u8, source: &'static str) -> v1::StoredBackup {
        v1::StoredBackup {
            token: day.into(),
            source: source.into(),
            path: "/data".into(),
            taken_ns: BACKUP_NS + i64::from(day) * DAY_NS,
            ..v1::StoredBackup::default()
        }
    }

    /// The snapshot that a restore of `backup` leaves.
    fn restored_from(backup: &v1::StoredBackup) -> [v1::SnapshotInfo; 1] {
        [v1::SnapshotInfo {
            token: backup.token,
            name: snapshot_name("backup", backup.taken_ns, backup.token),
            ..v1::SnapshotInfo::default()
        }]
    }

    #[test]
    fn directory_inherits_only_the_history_that_it_was_restored_from() {
        let backups = [
            backup_on(1, "unrelated"),
            backup_on(2, "lost"),
            backup_on(3, "lost"),
            backup_on(4, "lost"),
            backup_on(7, "new"),
        ];
        let mut snapshots = restored_from(&backups[2]);
        assert_eq!(
            earlier_backups(&backups, b"new", b"/data", &snapshots),
            [&backups[2], &backups[1]]
        );
        assert!(earlier_backups(&backups, b"new", b"/copy", &snapshots).is_empty());
        assert!(earlier_backups(&backups, b"new", b"/data", &[]).is_empty());
        snapshots[0].name = snapshot_name("mirror", backups[2].taken_ns, backups[2].token);
        assert!(earlier_backups(&backups, b"new", b"/data", &snapshots).is_empty());
    }

    #[test]
    fn new_schedule_and_interrupted_backup_are_due_at_once() {
        let now_ns = BACKUP_NS + SECOND_NS;
        assert!(is_backup_due(&daily(now_ns, ""), now_ns));
        let interrupted = v1::MirrorSource {
            pending: 7,
            ..daily(now_ns, "the repository is full")
        };
        assert!(is_backup_due(&interrupted, now_ns));
    }
}
