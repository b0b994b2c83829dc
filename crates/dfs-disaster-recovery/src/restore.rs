//! Restores a backup, or a part of it, into a cluster or a local directory.

mod local;
mod progress;
mod stream;

use dfs_admin_client::AdminClient;
use dfs_client::{Client, snapshot_stream};
use dfs_proto::v1;
use dfs_types::SubvolumeId;

use self::stream::{BackupReader, DamagePolicy};
pub use self::{local::to_local, progress::ProgressFile};
use crate::{
    StreamStats, TransferError,
    repository::{self, CatalogWalk, DamagedBlobs, Repository, RepositoryError, RepositoryProblem},
    snapshot_name,
    target::TargetSite,
};

/// The number of blobs that are read at a time.
const READS_PARALLEL: usize = 16;

/// What to restore.
#[derive(Clone, Copy)]
pub struct BackupSelection<'a> {
    /// Where the backup is.
    pub repository: &'a Repository,
    /// The token of the backup.
    pub token: u64,
    /// A file or tree, relative to the top directory of the backup; empty for everything.
    pub path: &'a [u8],
}

impl BackupSelection<'_> {
    /// Returns an id for the selection. For a whole backup, the id is the backup's token, because
    /// the restored tree is an exact copy of the snapshot with that token.
    #[must_use]
    pub fn id(&self) -> u64 {
        if self.path.is_empty() {
            return self.token;
        }
        let digest = ring::digest::digest(
            &ring::digest::SHA256,
            &[&self.token.to_be_bytes(), self.path].concat(),
        );
        u64::from_be_bytes(*digest.as_ref().first_chunk().expect("32 bytes")).max(1)
    }

    /// Fails unless the selected file or tree exists.
    ///
    /// # Errors
    /// The selection does not exist, or the repository fails.
    pub async fn check_exists(&self) -> Result<(), RepositoryError> {
        let backups = self.repository.backups().await?;
        let none = DamagedBlobs::default();
        CatalogWalk::new(self.repository, self.find(&backups)?, self.path, &none)
            .await
            .map(drop)
    }

    fn find<'b>(
        &self,
        backups: &'b [v1::StoredBackup],
    ) -> Result<&'b v1::StoredBackup, RepositoryError> {
        backups
            .iter()
            .find(|backup| backup.token == self.token)
            .ok_or_else(|| {
                let message = format!("backup {:016x} was deleted", self.token);
                self.repository.error(RepositoryProblem::NotFound(message))
            })
    }

    async fn hold<T, E: From<RepositoryError>>(
        &self,
        read: impl AsyncFnOnce(&v1::StoredBackup) -> Result<T, E>,
    ) -> Result<T, E> {
        let wanted = |backup: &v1::StoredBackup| backup.token == self.token;
        self.repository
            .hold(rand::random(), wanted, async |backups| {
                read(self.find(backups)?).await
            })
            .await
    }
}

/// If the cluster is in safe mode, which refuses all changes, exempts the session of `client` so
/// that it can restore files.
///
/// # Errors
/// The cluster is unreachable, or it is in safe mode because its leader was started from outdated
/// metadata (a timeline conflict).
pub async fn begin_rescue(client: &Client) -> Result<(), dfs_client::Error> {
    let admin = AdminClient::new(client);
    // The status is queried first, because a leader of release 0.2.0 does not know the action
    // `BeginRescue`.
    let status = admin.send(v1::SafeModeRequest::default()).await?;
    if status.safe_mode.is_some() {
        let request = v1::SafeModeRequest {
            action: v1::SafeModeAction::BeginRescue.into(),
            session_id: snapshot_stream::session_id(client).await?.0,
            ..v1::SafeModeRequest::default()
        };
        admin.send(request).await?;
    }
    Ok(())
}

/// The name that a part of a backup gets in the subvolume of [`to_cluster`].
pub const PART_NAME: &str = "restored";

/// Sends the selection to `subvolume`, which must be the target of a mirror, and returns once the
/// subvolume has published the data, that is, made it visible. A whole backup becomes the content
/// of the subvolume, and a part of a backup becomes the entry [`PART_NAME`] in it. Calling the
/// function again resumes an interrupted restore. `progress` receives cumulative statistics, and
/// `on_loss` receives each relative path that is not restored exactly, with the reason.
///
/// A snapshot stream cannot retract a file that it has begun to send. When the restore first meets
/// damage, it therefore reads the whole selection to find all damage, and starts again without the
/// affected files. This second attempt cannot be resumed.
///
/// # Errors
/// The cluster refuses the data, the repository fails, or all of the selection is lost. Nothing is
/// then published.
pub async fn to_cluster(
    selection: BackupSelection<'_>,
    client: &Client,
    subvolume: SubvolumeId,
    mut progress: impl FnMut(StreamStats),
    on_loss: impl Fn(&[u8], &str),
) -> Result<StreamStats, TransferError> {
    let mut total = StreamStats::default();
    let target = TargetSite::new(client, subvolume);
    let send = async |backup: &v1::StoredBackup| {
        let mut attempt = async |token, policy: DamagePolicy<'_>| {
            let snapshot = v1::IncomingSnapshot {
                token,
                name: snapshot_name("backup", backup.taken_ns, backup.token),
                taken_ns: backup.taken_ns,
                interval_s: 0,
            };
            total = StreamStats::default();
            let mut on_page = |page: StreamStats| {
                total += page;
                progress(total);
            };
            let reader = BackupReader::new(selection.repository, backup, selection.path, policy);
            Box::pin(target.receive_stream(&reader, 0, None, snapshot, None, &mut on_page)).await
        };
        match attempt(selection.id(), DamagePolicy::Fail).await {
            Err(TransferError::Repository(error)) if error.is_damage() => {
                tracing::info!(%error, "looking for the files that can be restored");
            }
            result => return result,
        }
        let damaged =
            repository::read_selection(selection.repository, backup, selection.path).await?;
        let policy = DamagePolicy::Omit {
            damaged: &damaged,
            on_loss: &on_loss,
        };
        // The result lacks files, so it gets a random token. With the backup's token, a later
        // incremental backup would mistake it for an exact copy and use it as its base.
        attempt(rand::random_range(1..=u64::MAX), policy).await
    };
    selection.hold(send).await?;
    Ok(total)
}
