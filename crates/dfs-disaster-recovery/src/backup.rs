//! Backs up a subvolume to a repository.

use std::num::{NonZeroU64, NonZeroUsize};

use bytes::Bytes;
use dfs_client::{
    Client,
    snapshot_stream::{self, PAGE_RECORDS_MAX, RateLimiter},
};
use dfs_proto::v1;
use dfs_types::InodeId;
use futures::TryStreamExt as _;
use tokio::sync::mpsc;

use crate::{
    StreamStats, SyncMode, TransferError,
    repository::{self, BLOB_BYTES_MAX, BackupWriter, Repository, RepositoryAccess},
    source::{ClaimedSource, Destination},
};

/// What a backup uploads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupScope {
    /// The changes since the newest snapshot that the repository has.
    Incremental,
    /// The same, after giving up an interrupted backup and freeing its data.
    Restart,
    /// Everything, so that the backup shares nothing with earlier ones.
    Full,
}

/// Backs up the subvolume `root`, which must have a record for the repository, and records the
/// outcome. Returns `None` if another process is running the backup. `progress` receives cumulative
/// statistics.
///
/// An incremental backup first completes an interrupted one.
///
/// # Errors
/// The cluster or the repository fails. The earlier backups remain usable.
pub async fn create(
    client: &Client,
    root: InodeId,
    repository: &Repository,
    scope: BackupScope,
    progress: impl FnMut(StreamStats),
) -> Result<Option<StreamStats>, TransferError> {
    let Some(source) = ClaimedSource::claim(client, root, repository.url()).await? else {
        return Ok(None);
    };
    let mode = match scope {
        BackupScope::Incremental => SyncMode::Current,
        BackupScope::Restart | BackupScope::Full => SyncMode::Restart,
    };
    let result = async {
        if scope == BackupScope::Restart {
            repository::discard_partial_backup(repository, &source_id(&source)).await?;
        }
        source
            .send(&BackupDestination { repository, scope }, mode, progress)
            .await
    }
    .await;
    source.release(result, None).await.map(Some)
}

/// Like [`create`], with the key that the cluster stores. Then prunes the backups of the subvolume.
/// If only the prune of the previous run is unfinished, takes no new backup.
pub(crate) async fn run_scheduled(
    client: &Client,
    root: InodeId,
    url: &str,
) -> Result<Option<StreamStats>, TransferError> {
    let Some(source) = ClaimedSource::claim(client, root, url).await? else {
        return Ok(None);
    };
    let result = async {
        let repository = Repository::open(&RepositoryAccess::import(
            url,
            &source.credentials().await?,
        )?)
        .await?;
        let destination = BackupDestination {
            repository: &repository,
            scope: BackupScope::Incremental,
        };
        let now_ns = client.options().credentials.cluster_time_ns();
        let stats = if is_backup_due(&source.record().await?, now_ns) {
            source
                .send(&destination, SyncMode::Scheduled, |_| {})
                .await?
        } else {
            tracing::debug!(
                url,
                "the last backup is current, so only its prune is repeated"
            );
            StreamStats::default()
        };
        if let Some(keep) = NonZeroUsize::new(source.record().await?.keep as usize) {
            let mut backups = repository.backups().await?;
            backups.retain(|backup| backup.source == source_id(&source));
            repository::prune(&repository, &repository::all_but_newest(&backups, keep)).await?;
        }
        Ok(stats)
    }
    .await;
    source.release(result, None).await.map(Some)
}

/// Returns whether a scheduled run must take a backup before it prunes.
///
/// A run that has failed, or whose worker has died, is repeated within seconds, even if its backup was
/// complete. A prune removes the expired backups first, and can fail afterwards, for example on a
/// damaged pack. If every repetition took another backup, each would expire one more of the older
/// ones, and a daily schedule would lose its whole history in minutes.
fn is_backup_due(record: &v1::MirrorSource, now_ns: i64) -> bool {
    let progress = record.progress.unwrap_or_default();
    let interval_ns = i64::from(progress.interval_s) * 1_000_000_000;
    let has_interval_passed = progress.complete_ns.saturating_add(interval_ns) <= now_ns;
    // Setting a schedule asks for a backup at once. After a failure, `next_run_ns` is only the time of
    // the repetition.
    let is_requested = record.error.is_empty() && progress.complete_ns < record.next_run_ns;
    record.pending != 0 || has_interval_passed || is_requested
}

/// See [`v1::StoredBackup::source`].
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
        if let Some(cursor) = writer.cursor() {
            let limiter = RateLimiter::new(NonZeroU64::new(source.record().await?.rate_limit));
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
                    limiter
                        .wait(packed.chunks.iter().map(Bytes::len).sum())
                        .await;
                    writer.write(&packed).await?;
                    report(packed.page.changed_names());
                }
                Ok(())
            };
            tokio::try_join!(read, write)?;
        }
        writer.finish().await?;
        report(0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: i64 = 1_000_000_000;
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
