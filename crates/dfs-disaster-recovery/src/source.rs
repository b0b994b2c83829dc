//! The sending side of a mirror or of a backup.
//!
//! The source subvolume has a *record* in the metadata for its mirror and for each backup
//! repository. The record holds the schedule, the last snapshot that has arrived, and the snapshot
//! *in transit*, which has been taken but is not yet recorded as having arrived. A process *claims*
//! the record for its session before it sends anything, so only one process sends at a time. A
//! snapshot is identified by a random *token*, which is the same at the source and at the
//! destination.

use std::time::Duration;

use dfs_admin_client::AdminClient;
use dfs_client::{
    Client, Error,
    snapshot_stream::{self, SnapshotReader},
};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Complete, Release, TakeSnapshot},
};
use dfs_types::{ErrorCode, InodeId, SnapshotId, SubvolumeId, units::format_utc};
use tokio::time::sleep;

use crate::{StreamStats, TransferError, error::failure};

/// Interval at which a running transfer checks whether it must stop, and at which a worker looks
/// for transfers that are due.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of files that the summary of the damage names.
pub(crate) const NAMED_FILES_MAX: usize = 5;

/// What a run sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMode {
    /// The snapshot in transit, or a new snapshot if none is in transit. The run stops when the
    /// mirror is paused.
    Scheduled,
    /// The snapshot in transit, and then a new one.
    Current,
    /// Only a new snapshot. The receiver discards what it has received of the snapshot in transit.
    Restart,
}

/// Where snapshots are sent to.
pub(crate) trait Destination {
    /// Returns whether the destination has the snapshot with `token`. Fails if the destination
    /// cannot receive snapshots at all.
    async fn has(&self, token: u64) -> Result<bool, TransferError>;

    /// Sends `snapshot`, and returns once the destination has all of it. `on_page` receives the
    /// statistics of each page of the stream.
    async fn receive(
        &self,
        source: &ClaimedSource<'_>,
        snapshot: &v1::SnapshotInfo,
        on_page: &mut dyn FnMut(StreamStats),
    ) -> Result<(), TransferError>;
}

/// The record of a mirror or a backup, which this process has claimed.
pub(crate) struct ClaimedSource<'a> {
    client: &'a Client,
    admin: AdminClient,
    subvolume: v1::SubvolumeInfo,
    /// The URL of a backup; empty for the mirror.
    repository: &'a str,
    session: u64,
}

impl<'a> ClaimedSource<'a> {
    /// Returns `None` if another process has the claim. The claim lasts until [`Self::release`], or
    /// until the session of `client` ends.
    pub(crate) async fn claim(
        client: &'a Client,
        root: InodeId,
        repository: &'a str,
    ) -> Result<Option<Self>, Error> {
        let admin = AdminClient::new(client);
        let source = Self {
            client,
            subvolume: admin.subvolume_of(root).await?.ok_or_else(removed)?,
            admin,
            repository,
            session: snapshot_stream::session_id(client).await?.0,
        };
        // The record is read first, because even a refused claim would add an entry to the Raft
        // log.
        let owner = source.record().await?.owner;
        if owner != 0 && owner != source.session {
            return Ok(None);
        }
        match source.change(Change::Claim(source.session)).await {
            Err(error) if error.code() == ErrorCode::PreconditionFailed => Ok(None),
            claimed => claimed.map(|()| Some(source)),
        }
    }

    /// Ends the claim, records `result` and returns it. If given, `renewed` replaces the stored
    /// credentials, and `condition` replaces the recorded damage of the backup or mirror.
    pub(crate) async fn release<T>(
        self,
        result: Result<T, TransferError>,
        renewed: Option<String>,
        condition: Option<v1::BackupCondition>,
    ) -> Result<T, TransferError> {
        let error = result.as_ref().err().map(ToString::to_string);
        let released = self
            .release_with(error.unwrap_or_default(), renewed, condition)
            .await;
        let value = result?;
        released?;
        Ok(value)
    }

    /// Like [`Self::release`], with the text of the error, which is empty after a success.
    pub(crate) async fn release_with(
        self,
        error: String,
        renewed: Option<String>,
        condition: Option<v1::BackupCondition>,
    ) -> Result<(), Error> {
        let status = self.subvolume.mirror.as_ref();
        let is_recorded = status.is_some_and(|status| status.records_conditions);
        let request = Release {
            session: self.session,
            error,
            credentials: renewed.map(|text| v1::MirrorCredentials { text }),
            condition: condition.filter(|_| is_recorded),
        };
        self.change(Change::Release(request)).await
    }

    pub(crate) fn client(&self) -> &'a Client {
        self.client
    }

    pub(crate) fn subvolume(&self) -> &v1::SubvolumeInfo {
        &self.subvolume
    }

    pub(crate) async fn status(&self) -> Result<v1::MirrorStatus, Error> {
        let root = InodeId(self.subvolume.root);
        let info = self.admin.subvolume_of(root).await?;
        Ok(info.and_then(|info| info.mirror).unwrap_or_default())
    }

    pub(crate) async fn record(&self) -> Result<v1::MirrorSource, Error> {
        let status = self.status().await?;
        let record = status.source_for(self.repository);
        record.cloned().ok_or_else(removed)
    }

    pub(crate) async fn credentials(&self) -> Result<String, Error> {
        let request = v1::GetMirrorCredentialsRequest {
            subvolume: self.subvolume.id,
            repository: self.repository.to_owned(),
        };
        Ok(self
            .admin
            .send(request)
            .await?
            .credentials
            .unwrap_or_default()
            .text)
    }

    /// The newest snapshot whose token is `wanted`.
    pub(crate) async fn newest_snapshot(
        &self,
        wanted: impl Fn(u64) -> bool,
    ) -> Result<Option<v1::SnapshotInfo>, Error> {
        let mut snapshots = self.snapshots().await?.into_iter();
        Ok(snapshots.rfind(|snapshot| snapshot.token != 0 && wanted(snapshot.token)))
    }

    /// The snapshot that has arrived last, according to the record.
    pub(crate) async fn base(&self) -> Result<Option<v1::SnapshotInfo>, Error> {
        self.snapshot(self.record().await?.base).await
    }

    pub(crate) fn reader(
        &self,
        base: Option<&v1::SnapshotInfo>,
        snapshot: &v1::SnapshotInfo,
    ) -> SnapshotReader<'a> {
        SnapshotReader::new(
            self.client,
            base.map(|base| SnapshotId(base.id)),
            SnapshotId(snapshot.id),
        )
    }

    /// Brings `destination` up to date. `progress` receives cumulative statistics.
    pub(crate) async fn send(
        &self,
        destination: &impl Destination,
        mode: SyncMode,
        progress: impl FnMut(StreamStats),
    ) -> Result<StreamStats, TransferError> {
        tokio::select! {
            result = Box::pin(self.send_snapshots(destination, mode, progress)) => result,
            error = self.cancellation(mode) => Err(error.into()),
        }
    }

    pub(crate) async fn snapshots(&self) -> Result<Vec<v1::SnapshotInfo>, Error> {
        let request = v1::ListSnapshotsRequest {
            subvolume: self.subvolume.id,
            ..v1::ListSnapshotsRequest::default()
        };
        self.admin.list_snapshots(request).await
    }

    async fn change(&self, change: Change) -> Result<(), Error> {
        let id = SubvolumeId(self.subvolume.id);
        self.admin
            .change_mirror(id, self.repository, change)
            .await
            .map(drop)
    }

    /// Returns why the run must stop.
    async fn cancellation(&self, mode: SyncMode) -> Error {
        loop {
            sleep(POLL_INTERVAL).await;
            let reason = match self.record().await {
                Err(error) => return error,
                Ok(record) if record.owner != self.session => {
                    "its settings have changed, or this process has lost its session"
                }
                Ok(record) if record.is_paused && mode == SyncMode::Scheduled => "it was paused",
                Ok(_) => continue,
            };
            return failure(ErrorCode::PreconditionFailed, reason);
        }
    }

    async fn send_snapshots(
        &self,
        destination: &impl Destination,
        mode: SyncMode,
        mut progress: impl FnMut(StreamStats),
    ) -> Result<StreamStats, TransferError> {
        let mut total = StreamStats::default();
        let mut transfer = async |snapshot: &v1::SnapshotInfo| {
            let bytes_before = total.bytes;
            let mut on_page = |page: StreamStats| {
                total += page;
                progress(total);
            };
            destination.receive(self, snapshot, &mut on_page).await?;
            failpoint::hit(Failpoint::MirrorPublished);
            let request = Complete {
                session: self.session,
                snapshot: snapshot.id,
                sent_bytes: total.bytes - bytes_before,
            };
            Ok::<_, TransferError>(self.change(Change::Complete(request)).await?)
        };
        let pending = self.pending().await?;
        // The destination is asked even if no snapshot is in transit, so that no snapshot is taken
        // for a destination that cannot receive it.
        let has_arrived = destination
            .has(pending.as_ref().map_or(0, |pending| pending.token))
            .await?;
        // A restart drops the snapshot in transit, unless it has already arrived. The arrival must
        // then be recorded, or the source would delete the snapshot that the next transfer needs as
        // its base.
        let pending = pending.filter(|_| mode != SyncMode::Restart || has_arrived);
        if let Some(pending) = &pending {
            transfer(pending).await?;
        }
        if pending.is_none() || mode != SyncMode::Scheduled {
            let snapshot = self.take_snapshot().await?;
            failpoint::hit(Failpoint::MirrorSnapshotTaken);
            transfer(&snapshot).await?;
        }
        Ok(total)
    }

    async fn pending(&self) -> Result<Option<v1::SnapshotInfo>, Error> {
        self.snapshot(self.record().await?.pending).await
    }

    async fn snapshot(&self, id: u32) -> Result<Option<v1::SnapshotInfo>, Error> {
        if id == 0 {
            return Ok(None);
        }
        let mut snapshots = self.snapshots().await?.into_iter();
        Ok(snapshots.find(|snapshot| snapshot.id == id))
    }

    async fn take_snapshot(&self) -> Result<v1::SnapshotInfo, Error> {
        let token = rand::random_range(1..=u64::MAX);
        let now_ns = self.client.options().credentials.cluster_time_ns();
        let purpose = if self.repository.is_empty() {
            "mirror"
        } else {
            "backup"
        };
        let request = TakeSnapshot {
            session: self.session,
            name: snapshot_name(purpose, now_ns, token),
            token,
        };
        self.change(Change::TakeSnapshot(request)).await?;
        self.pending().await?.ok_or_else(removed)
    }
}

/// Returns a name such as `mirror-2026-12-30T041500-3fa9c1`. The name ends with the first digits of
/// the token, which distinguish snapshots that are taken in the same second.
#[must_use]
pub fn snapshot_name(purpose: &str, time_ns: i64, token: u64) -> String {
    let time = format_utc(time_ns).replace(' ', "T").replace(':', "");
    format!("{purpose}-{time}-{:06x}", token >> 40)
}

/// Joins the descriptions of the first few of `count` damaged files.
pub(crate) fn summarize(mut named: Vec<String>, count: usize) -> String {
    let more = count - named.len();
    named.extend((more > 0).then(|| format!("and {more} more")));
    named.join("; ")
}

fn removed() -> Error {
    failure(ErrorCode::NotFound, "the mirror or backup was removed")
}
