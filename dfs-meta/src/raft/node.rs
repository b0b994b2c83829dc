//! Startup and shutdown of the local Raft node.

use std::{
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Leadership, RaftHandle,
    bootstrap::{self, StartupState},
    core::{Phase, RaftNodeState},
    data_dir::{DataDir, DataDirError},
    lease::{self, ReadLease},
    members,
    peers::{ClusterIdentity, Peers},
    proposer,
    service::RaftRpcService,
    settings::RaftSettings,
};
use crate::{
    clock::ClusterClock,
    store::{SnapshotDir, StateMachine, StoreError},
    wal::LogStore,
};

/// Shutdown timeout, out of the process's total of five seconds. The last write to a slow disk may
/// use most of it.
const STOP_TIMEOUT: Duration = Duration::from_millis(3600);

/// The node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Log or snapshots cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// openraft refuses to start.
    #[error("the consensus group cannot start: {0}")]
    Raft(String),
}

/// A running node.
pub struct RaftNode {
    core: Arc<RaftNodeState>,
    service: RaftRpcService,
}

impl RaftNode {
    /// Opens the data directory and starts the node. An established member is running when this
    /// returns. Any other node forms or joins a cluster in the background, which requires
    /// [`RaftNode::service`] to be served.
    ///
    /// # Errors
    /// The settings or the data directory are unusable.
    pub async fn start(settings: RaftSettings) -> Result<Self, StartError> {
        settings.check().map_err(StartError::Settings)?;
        let opening = settings.clone();
        let opened = dfs_rpc::sim_hooks::spawn_blocking(move || open(&opening)).await;
        let OpenedStorage {
            dir,
            log,
            snapshots,
            state_machine,
            origin,
        } = opened.map_err(|e| StartError::Raft(e.to_string()))??;
        let cluster = Arc::new(ClusterIdentity::new(dir.cluster(), dir.epoch()));
        let (proposals, queue) = mpsc::channel(proposer::QUEUE_MAX);
        let promised = origin != StartupState::Fresh;
        let votes_from = Instant::now()
            + if promised {
                dir.leader_lease()
            } else {
                Duration::ZERO
            };
        let core = Arc::new(RaftNodeState {
            incarnation: rand::random(),
            peers: Arc::new(Peers::new(cluster.clone(), &settings.peers)),
            dir: Arc::new(dir),
            cluster,
            log,
            state_machine,
            clock: ClusterClock::default(),
            raft: OnceLock::new(),
            phase: watch::Sender::new(Phase::Starting),
            votes_from,
            heard_ns: AtomicU64::new(0),
            lease: ReadLease::default(),
            confirmed: watch::Sender::new(false),
            leadership: watch::Sender::new(Leadership::default()),
            stands_in: Arc::default(),
            bad_snapshot: Arc::default(),
            transferring: watch::Sender::new(false),
            membership_lock: tokio::sync::Mutex::default(),
            membership_changed: Notify::new(),
            discovered_addresses: Mutex::default(),
            serving_term: AtomicU64::new(0),
            proposals,
            fatal: watch::Sender::new(None),
            cancel: CancellationToken::new(),
            tasks: TaskTracker::new(),
            settings,
        });
        core.tasks.spawn(proposer::run(core.clone(), queue));
        core.tasks.spawn(lease::keep(core.clone()));
        core.tasks.spawn(members::complete_changes(core.clone()));
        let service = RaftRpcService::new(core.clone(), snapshots);
        let node = Self { core, service };
        if origin == StartupState::Established {
            if let Err(error) = bootstrap::resume(&node.core).await {
                node.stop().await;
                return Err(error);
            }
        } else {
            node.core
                .tasks
                .spawn(bootstrap::form_or_join(node.core.clone(), origin));
        }
        Ok(node)
    }

    /// Returns a handle for the rest of the process.
    #[must_use]
    pub fn handle(&self) -> RaftHandle {
        RaftHandle::new(self.core.clone())
    }

    /// Returns the gRPC service for other metadata nodes, which the caller must add to its server.
    #[must_use]
    pub fn service(&self) -> RaftRpcService {
        self.service.clone()
    }

    /// Waits for a fatal error and returns it.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn failed(&self) -> String {
        let mut fatal = self.core.fatal.subscribe();
        // The sender lives as long as the core.
        let failed = fatal
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|why| why.clone());
        failed.unwrap_or_else(|| "the node has stopped".into())
    }

    /// Stops the node. Everything acknowledged is on disk when this returns.
    pub async fn stop(&self) {
        let core = &self.core;
        let deadline = Instant::now() + STOP_TIMEOUT;
        core.cancel.cancel();
        if let Some(raft) = core.raft.get() {
            match tokio::time::timeout_at(deadline, raft.shutdown()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "Raft did not shut down cleanly")
                }
                Err(_) => tracing::warn!("Raft did not shut down in time"),
            }
        }
        core.tasks.close();
        if tokio::time::timeout_at(deadline, core.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!("some tasks did not stop in time");
        }
        match tokio::time::timeout_at(deadline, core.log.close()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the log was not closed cleanly"),
            Err(_) => tracing::warn!("the log was not closed in time"),
        }
    }
}

/// The contents of the data directory.
struct OpenedStorage {
    dir: DataDir,
    log: LogStore,
    snapshots: Arc<SnapshotDir>,
    state_machine: StateMachine,
    origin: StartupState,
}

fn open(settings: &RaftSettings) -> Result<OpenedStorage, StartError> {
    let dir = DataDir::open(&settings.data_dir, &settings.me)?;
    let log = LogStore::open_with(&dir.path().join("raft"), settings.log_segment_bytes)?;
    let path = dir.path().join("snapshots");
    let snapshots = Arc::new(SnapshotDir::open(&path)?);
    let has_snapshots = !snapshots.is_empty()?;
    if dir.is_complete() && has_snapshots && log.is_blank() {
        // The vote and the entries after the snapshot are gone, and a quorum may depend on them.
        return Err(StoreError::NoLog {
            path: dir.path().join("raft"),
        }
        .into());
    }
    if dir.leader_lease() < settings.leader_lease() {
        dir.set_leader_lease(settings.leader_lease())?;
    }
    let blank = log.is_blank() && !has_snapshots;
    let state_machine = StateMachine::open(
        snapshots.clone(),
        &path,
        log.purged_index(),
        settings.feature_version_max,
    )?;
    let origin = StartupState::of(&dir, blank);
    tracing::debug!(?origin, last = log.last_index(), applied = ?state_machine.applied(), "opened the data directory");
    Ok(OpenedStorage {
        dir,
        log,
        snapshots,
        state_machine,
        origin,
    })
}
