//! Runs mirrors from the source's side: one transfer with [`sync`], all scheduled ones with
//! [`run_worker`], and a comparison with [`verify`].
//!
//! A run keeps no state of its own. It asks the target what it has, and the source what is in transit,
//! and takes the one step that follows from both. Any process can therefore continue after any other.

mod verification;
mod worker;

use std::{num::NonZeroU64, time::Duration};

pub use dfs_client::snapshot_stream::{SiteError, StreamStats};
use dfs_client::{
    Client, Credentials, Error, Options,
    snapshot_stream::{self, StreamPlan},
};
use dfs_common::{ErrorCode, InodeId, SnapshotId, SubvolumeId, units::format_utc};
use dfs_proto::{
    status::RpcError,
    v1::{
        self,
        change_mirror_request::{Change, Complete, Release, TakeSnapshot},
    },
};
use dfs_sys::failpoint::{self, Failpoint};
use rand::Rng as _;
use tokio::time::sleep;

pub use self::{
    verification::{Mismatch, VerifyStats, verify},
    worker::run_worker,
};
use crate::AdminClient;

/// Interval at which a run checks whether it is still wanted, and a worker whether one is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of requests to begin one transfer: one for a rewind, and one afterwards, with room
/// for a competing sender.
const BEGIN_ATTEMPTS_MAX: u32 = 8;

/// What a run sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMode {
    /// The snapshot in transit, or else a new one. It stops when the mirror is paused.
    Scheduled,
    /// The snapshot in transit, and then a new one.
    Current,
    /// Only a new snapshot. The target discards what it has of the one in transit.
    Restart,
}

/// Connects to the target of a mirror, with the timeouts of `source`. Renews the credentials if that is
/// due.
///
/// # Errors
/// The target is unreachable, or rejects the credentials.
pub async fn connect(source: &Client, credentials: Credentials) -> Result<Client, Error> {
    let options = Options {
        meta: credentials.meta_addresses(),
        credentials,
        local_host: None,
        short_circuit: false,
        disk_cache: None,
        ..source.options().clone()
    };
    let target = Client::connect_lazy(options).await?;
    target
        .refresh_credentials(target.options().deadline)
        .await?;
    Ok(target)
}

/// Brings the target of the mirror from the subvolume `root` up to date, and records the outcome.
/// Returns `None` if another process is running the mirror. `progress` receives cumulative statistics.
///
/// If the future is dropped, the claim on the mirror lasts until the session of `client` ends.
///
/// # Errors
/// A cluster is unreachable, the target refuses the data, or an administrator has changed the mirror.
/// The target then still shows its last complete snapshot.
pub async fn sync(
    client: &Client,
    root: InodeId,
    mode: SyncMode,
    progress: impl FnMut(StreamStats),
) -> Result<Option<StreamStats>, SiteError> {
    let send = async |run: MirrorRun<'_>| {
        tokio::select! {
            result = run.send_snapshots(mode, progress) => result,
            error = run.cancellation(mode) => Err(SiteError::Source(error)),
        }
    };
    with_claim(client, root, send).await
}

/// Claims a mirror, connects to its target, runs `work`, and records the outcome. Returns `None` if
/// another process has the claim.
async fn with_claim<T>(
    client: &Client,
    root: InodeId,
    work: impl AsyncFnOnce(MirrorRun<'_>) -> Result<T, SiteError>,
) -> Result<Option<T>, SiteError> {
    let source = SourceSite::open(client, root)
        .await
        .map_err(SiteError::Source)?;
    let session = snapshot_stream::session_id(client)
        .await
        .map_err(SiteError::Source)?
        .0;
    // A refused claim would be a log entry.
    let owner = source.record().await.map_err(SiteError::Source)?.owner;
    if owner != 0 && owner != session {
        return Ok(None);
    }
    match source.change(Change::Claim(session)).await {
        Err(error) if error.code() == ErrorCode::PreconditionFailed => return Ok(None),
        claimed => claimed?,
    }
    let mut renewed = None;
    let result = async {
        let credentials = source.credentials().await.map_err(SiteError::Source)?;
        let original = credentials.export();
        let target = connect(client, credentials.clone())
            .await
            .map_err(SiteError::Target)?;
        let run = MirrorRun {
            source: &source,
            target: &target,
            session,
        };
        let result = work(run).await;
        target.close().await;
        renewed = Some(credentials.export()).filter(|text| *text != original);
        result
    }
    .await;
    let release = Release {
        session,
        error: result
            .as_ref()
            .err()
            .map(ToString::to_string)
            .unwrap_or_default(),
        credentials: renewed.map(|text| v1::MirrorCredentials { text }),
    };
    let released = source.change(Change::Release(release)).await;
    result.and_then(|value| released.map(|()| Some(value)))
}

/// The source of one mirror.
struct SourceSite<'a> {
    client: &'a Client,
    admin: AdminClient,
    root: InodeId,
    subvolume: SubvolumeId,
}

impl<'a> SourceSite<'a> {
    async fn open(client: &'a Client, root: InodeId) -> Result<Self, Error> {
        let admin = AdminClient::new(client);
        let info = admin.subvolume_of(root).await?.ok_or_else(removed)?;
        Ok(Self {
            client,
            admin,
            root,
            subvolume: SubvolumeId(info.id),
        })
    }

    async fn record(&self) -> Result<v1::MirrorSource, Error> {
        let info = self.admin.subvolume_of(self.root).await?;
        info.and_then(|info| info.mirror?.source)
            .ok_or_else(removed)
    }

    async fn credentials(&self) -> Result<Credentials, Error> {
        let request = v1::GetMirrorCredentialsRequest {
            subvolume: self.subvolume.0,
        };
        let stored = self
            .admin
            .send(request)
            .await?
            .credentials
            .unwrap_or_default();
        Credentials::import(&stored.text)
            .map_err(|error| failure(ErrorCode::Internal, error.to_string()))
    }

    async fn snapshots(&self) -> Result<Vec<v1::SnapshotInfo>, Error> {
        let request = v1::ListSnapshotsRequest {
            subvolume: self.subvolume.0,
            ..v1::ListSnapshotsRequest::default()
        };
        self.admin.list_snapshots(request).await
    }

    async fn change(&self, change: Change) -> Result<(), SiteError> {
        let changed = self.admin.change_mirror(self.subvolume, change).await;
        changed.map(drop).map_err(SiteError::Source)
    }
}

/// A claimed mirror.
struct MirrorRun<'a> {
    source: &'a SourceSite<'a>,
    target: &'a Client,
    session: u64,
}

impl MirrorRun<'_> {
    /// Returns why the run must stop.
    async fn cancellation(&self, mode: SyncMode) -> Error {
        loop {
            sleep(POLL_INTERVAL).await;
            let reason = match self.source.record().await {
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
        mode: SyncMode,
        mut progress: impl FnMut(StreamStats),
    ) -> Result<StreamStats, SiteError> {
        let mut total = StreamStats::default();
        let mut on_page = |page: StreamStats| {
            total.names += page.names;
            total.bytes += page.bytes;
            progress(total);
        };
        // No snapshot is taken for a target that cannot receive it.
        let published_token = self.idle_target().await?.published_token;
        let pending = self.pending().await?;
        // Even a restart must record an arrival, or the source would lose its common snapshot.
        let pending =
            pending.filter(|pending| mode != SyncMode::Restart || pending.token == published_token);
        if let Some(pending) = &pending {
            self.transfer(pending, &mut on_page).await?;
        }
        if pending.is_none() || mode != SyncMode::Scheduled {
            let snapshot = self.take_snapshot().await?;
            failpoint::hit(Failpoint::MirrorSnapshotTaken);
            self.transfer(&snapshot, &mut on_page).await?;
        }
        Ok(total)
    }

    async fn pending(&self) -> Result<Option<v1::SnapshotInfo>, SiteError> {
        let record = self.source.record().await.map_err(SiteError::Source)?;
        if record.pending == 0 {
            return Ok(None);
        }
        let snapshots = self.source.snapshots().await.map_err(SiteError::Source)?;
        Ok(snapshots
            .into_iter()
            .find(|snapshot| snapshot.id == record.pending))
    }

    async fn take_snapshot(&self) -> Result<v1::SnapshotInfo, SiteError> {
        let token = rand::rng().random_range(1..=u64::MAX);
        let now_ns = self.source.client.options().credentials.cluster_time_ns();
        let time = format_utc(now_ns).replace(' ', "T").replace(':', "");
        let request = TakeSnapshot {
            session: self.session,
            // The suffix separates the snapshots of one second.
            name: format!("mirror-{time}-{:06x}", token >> 40),
            token,
        };
        self.source.change(Change::TakeSnapshot(request)).await?;
        self.pending()
            .await?
            .ok_or_else(|| SiteError::Source(removed()))
    }

    /// Returns the state of the target once its leader has no more work to do.
    async fn idle_target(&self) -> Result<v1::GetMirrorTargetResponse, SiteError> {
        let admin = AdminClient::new(self.target);
        loop {
            // The leader delays its response while it works.
            let state = admin
                .send(v1::GetMirrorTargetRequest {})
                .await
                .map_err(SiteError::Target)?;
            if !state.target.as_ref().is_some_and(v1::MirrorTarget::is_busy) {
                return Ok(state);
            }
        }
    }

    /// Returns when the target has published `snapshot`, and the source has recorded that.
    async fn transfer(
        &self,
        snapshot: &v1::SnapshotInfo,
        on_page: &mut impl FnMut(StreamStats),
    ) -> Result<(), SiteError> {
        let mut sent_bytes = 0;
        for _ in 0..BEGIN_ATTEMPTS_MAX {
            let state = self.idle_target().await?;
            if state.published_token == snapshot.token {
                failpoint::hit(Failpoint::MirrorPublished);
                let request = Complete {
                    session: self.session,
                    snapshot: snapshot.id,
                    sent_bytes,
                };
                return self.source.change(Change::Complete(request)).await;
            }
            let plan = self
                .plan(snapshot, &state)
                .await
                .map_err(SiteError::Source)?;
            let transfer = state.target.and_then(|target| target.transfer);
            let transfer = transfer.filter(|transfer| {
                state.base_token == plan.request.base_token
                    && transfer
                        .incoming()
                        .is_some_and(|incoming| incoming.token == snapshot.token)
            });
            match transfer {
                Some(transfer) => {
                    let on_page = |page: StreamStats| {
                        sent_bytes += page.bytes;
                        on_page(page);
                    };
                    snapshot_stream::send(
                        self.source.client,
                        self.target,
                        &plan,
                        transfer.cursor,
                        on_page,
                    )
                    .await?;
                }
                None => snapshot_stream::begin(self.target, &plan)
                    .await
                    .map_err(SiteError::Target)?,
            }
        }
        let reason = "another source is sending to the same directory; revoke its credential";
        Err(SiteError::Target(failure(
            ErrorCode::PreconditionFailed,
            reason,
        )))
    }

    /// Plans the stream from the newest snapshot that both sides have.
    async fn plan(
        &self,
        snapshot: &v1::SnapshotInfo,
        target: &v1::GetMirrorTargetResponse,
    ) -> Result<StreamPlan, Error> {
        let record = self.source.record().await?;
        let snapshots = self.source.snapshots().await?;
        let base = snapshots
            .iter()
            .rfind(|base| base.token != 0 && target.tokens.contains(&base.token));
        Ok(StreamPlan {
            base: base.map(|base| SnapshotId(base.id)),
            snapshot: SnapshotId(snapshot.id),
            target_subvolume: SubvolumeId(target.subvolume),
            request: v1::Receive {
                root: target.root,
                base_token: base.map_or(0, |base| base.token),
                snapshot: Some(v1::IncomingSnapshot {
                    token: snapshot.token,
                    name: snapshot.name.clone(),
                    taken_ns: snapshot.created_ns,
                    interval_s: record.progress.unwrap_or_default().interval_s,
                }),
                ..v1::Receive::default()
            },
            rate_limit: NonZeroU64::new(record.rate_limit),
        })
    }
}

fn failure(code: ErrorCode, reason: impl Into<String>) -> Error {
    Error::Rpc {
        operation: "run the mirror".to_owned(),
        source: RpcError::new(code, reason),
    }
}

fn removed() -> Error {
    failure(
        ErrorCode::NotFound,
        "the directory has no mirror; see `dfsctl mirror list`",
    )
}
