//! Startup and shutdown of the local Raft node.

use std::{path::Path, sync::Arc, time::Duration};

use dfs_proto::v1::raft_service_server::RaftServiceServer;
use dfs_rpc::security::Credentials;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    RaftHandle, RaftNodeError, auto_add,
    bootstrap::{self, StartupState},
    core::RaftNodeState,
    data_dir::DataDir,
    freshness, lease, members, proposer, refill,
    service::RaftRpcService,
    settings::RaftSettings,
    snapshot_transfer::SnapshotReceiver,
};
use crate::{
    store::{OpenedStore, StateMachine, StoreDir, StoreError},
    wal::{self, LogStore},
};

/// Shutdown timeout, out of the process's total of five seconds. The last write to a slow disk may
/// use most of it.
const STOP_TIMEOUT: Duration = Duration::from_millis(3600);

/// A running node.
pub struct RaftNode {
    core: Arc<RaftNodeState>,
    receiver: Arc<SnapshotReceiver>,
}

impl RaftNode {
    /// Opens the data directory and starts the node. An established member is running when this
    /// returns, unless it must refill its store. Any other node forms or joins a cluster in the
    /// background, which requires [`RaftNode::service`] to be served. A new cluster adopts the
    /// trust bundle of `credentials`.
    ///
    /// # Errors
    /// The settings or the data directory are unusable.
    pub async fn start(
        settings: RaftSettings,
        credentials: Credentials,
    ) -> Result<Self, RaftNodeError> {
        settings.check()?;
        let opening = settings.clone();
        let opened = dfs_rpc::sim_hooks::spawn_blocking(move || open(&opening)).await;
        let OpenedStorage {
            dir,
            log,
            state_machine,
            startup,
        } = opened.map_err(RaftNodeError::task)??;
        let (proposals, queue) = mpsc::channel(proposer::QUEUE_MAX);
        let votes_from = match startup {
            StartupState::Fresh => Instant::now(),
            StartupState::Joining | StartupState::Established => {
                Instant::now() + dir.leader_lease()
            }
        };
        let core = Arc::new(RaftNodeState::new(
            settings,
            credentials,
            dir,
            log,
            state_machine,
            votes_from,
            proposals,
        ));
        core.tasks.spawn(run_checkpoints(core.clone()));
        core.tasks.spawn(proposer::run(core.clone(), queue));
        core.tasks.spawn(lease::run(core.clone()));
        core.tasks.spawn(freshness::run(core.clone()));
        core.tasks.spawn(members::complete_changes(core.clone()));
        let receiver = Arc::new(SnapshotReceiver::new(core.state_machine.dir().clone()));
        let node = Self { core, receiver };
        if refill::is_needed(&node.core) {
            node.core
                .tasks
                .spawn(bootstrap::refill_and_start(node.core.clone(), startup));
        } else if startup == StartupState::Established {
            if let Err(error) = bootstrap::resume(&node.core).await {
                node.stop().await;
                return Err(error);
            }
        } else {
            node.core
                .tasks
                .spawn(bootstrap::form_or_join(node.core.clone(), startup));
        }
        Ok(node)
    }

    /// Asks the leader in the background to add this node to the cluster, unless it is a voter or
    /// was removed.
    pub fn request_membership(&self) {
        let core = self.core.clone();
        self.core.tasks.spawn(async move {
            core.cancel.run_until_cancelled(auto_add::run(&core)).await;
        });
    }

    /// Returns a handle for the rest of the process.
    #[must_use]
    pub fn handle(&self) -> RaftHandle {
        RaftHandle::new(self.core.clone())
    }

    /// Returns the gRPC service for other metadata nodes, which the caller must add to its server.
    /// Cancelling `shutdown` ends the replication streams, so that a graceful shutdown completes.
    #[must_use]
    pub fn service(&self, shutdown: CancellationToken) -> RaftServiceServer<RaftRpcService> {
        RaftRpcService::server(self.core.clone(), self.receiver.clone(), shutdown)
    }

    /// Waits for a fatal error and returns it.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn failed(&self) -> Arc<RaftNodeError> {
        self.core.failed().await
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

async fn run_checkpoints(core: Arc<RaftNodeState>) {
    if let Err(error) = core.state_machine.run_checkpoints(&core.cancel).await {
        core.fail(error.into());
    }
}

/// The contents of the data directory.
struct OpenedStorage {
    dir: DataDir,
    log: LogStore,
    state_machine: StateMachine,
    startup: StartupState,
}

/// Opens the log, after repairing damage that the store covers.
fn open_log(
    root: &Path,
    store: Option<&OpenedStore>,
    settings: &RaftSettings,
) -> Result<LogStore, StoreError> {
    let error = match LogStore::open_with(root, settings.log_segment_bytes) {
        Err(error) if error.is_log_damage() => error,
        opened => return opened,
    };
    let Some(store) = store else {
        return Err(error);
    };
    let Some(covered) = store.state.last_log_id() else {
        return Err(error);
    };
    // The whole store must be intact before entries are discarded.
    if let Err(cause) = store.verify() {
        tracing::error!(%cause, "cannot repair the log, because the store cannot be read either");
        return Err(error);
    }
    if wal::repair(root, covered)? {
        LogStore::open_with(root, settings.log_segment_bytes)
    } else {
        Err(error)
    }
}

fn open(settings: &RaftSettings) -> Result<OpenedStorage, RaftNodeError> {
    let dir = DataDir::open(&settings.data_dir, &settings.me)?;
    let store_dir = StoreDir::open(
        dir.path(),
        settings.store.cache_bytes,
        settings.feature_version_max,
    )?;
    let store = store_dir.open_store()?;
    let log = open_log(&dir.path().join("raft"), store.as_ref(), settings)?;
    let covered = store
        .as_ref()
        .and_then(|store| store.checkpoint.header.index());
    if dir.is_complete() && covered.is_some() && log.is_blank() {
        // The vote and the entries after the checkpoint are gone, and a quorum may depend on them.
        return Err(StoreError::NoLog {
            path: dir.path().join("raft"),
        }
        .into());
    }
    // A lost store is rebuilt from the log if that is complete, and otherwise by the module
    // `refill`.
    if let Some(purged) = log.purged_index()
        && covered < Some(purged)
        && dir.member_addresses().is_empty()
    {
        return Err(StoreError::NoStore {
            path: store_dir.path().to_owned(),
            purged,
        }
        .into());
    }
    if dir.leader_lease() < settings.leader_lease() {
        dir.set_leader_lease(settings.leader_lease())?;
    }
    let store = match store {
        Some(store) => store,
        None => store_dir.create_store()?,
    };
    let state_machine = StateMachine::new(store_dir, store, settings.store);
    let startup = StartupState::of(&dir, log.is_blank() && covered.is_none());
    tracing::debug!(?startup, last = log.last_index(), applied = ?state_machine.applied(), "opened the data directory");
    Ok(OpenedStorage {
        dir,
        log,
        state_machine,
        startup,
    })
}
