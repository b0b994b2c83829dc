//! Startup and shutdown of the local Raft node.

use std::{path::Path, sync::Arc, time::Duration};

use dfs_rpc::{security::Credentials, server::RpcService};
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    consensus::Consensus,
    error::RaftNodeError,
    handle::RaftHandle,
    local::{data_dir::DataDir, history::HistoryTrust, local_node::LocalNode},
    log::proposer::Proposer,
    membership::{
        auto_add, bootstrap,
        bootstrap::{Bootstrap, StartupState},
        members::MemberAdmin,
    },
    reads::{read_lease::ReadLease, reader::StateReader},
    service::RaftRpcService,
    settings::RaftSettings,
    tasks::RaftTasks,
    transport::peers::Peers,
};
use crate::{
    store::{OpenedStore, StateMachine, StoreDir, StoreError},
    wal::{self, LogStore},
};

/// Time allowed for stopping Raft, out of the five seconds in which the process must exit. The last
/// write to a slow disk may use most of it.
const STOP_TIMEOUT: Duration = Duration::from_millis(3600);

/// A running node.
pub struct RaftNode {
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    log: LogStore,
    tasks: RaftTasks,
    handle: RaftHandle,
    service: RaftRpcService,
}

impl RaftNode {
    /// Opens the data directory and starts the node. A node that is already a member is running
    /// when this returns, unless it must first fetch its lost store from another member. Any other
    /// node forms or joins a cluster in the background, so the caller must serve
    /// [`RaftNode::service`]. A new cluster adopts the trust bundle of `credentials`.
    ///
    /// # Errors
    /// The settings or the data directory are unusable.
    pub fn start(
        settings: RaftSettings,
        credentials: Credentials,
    ) -> BoxFuture<'static, Result<Self, RaftNodeError>> {
        Box::pin(async move {
            settings.check()?;
            let opening = settings.clone();
            let opened = dfs_rpc::platform::spawn_blocking(move || open(&opening)).await;
            let OpenedStorage {
                dir,
                log,
                state_machine,
                startup,
            } = opened??;
            let votes_from = match startup {
                StartupState::Fresh => Instant::now(),
                StartupState::Joining | StartupState::Established => {
                    Instant::now() + dir.leader_lease()
                }
            };
            let local = Arc::new(LocalNode::new(
                settings.clone(),
                credentials,
                dir,
                HistoryTrust::new(
                    log.clone(),
                    state_machine.clone(),
                    settings.election_timeout_max,
                ),
                votes_from,
            ));
            let consensus = Arc::new(Consensus::new(local.id()));
            let peers = Arc::new(Peers::new(
                local.clone(),
                consensus.clone(),
                state_machine.clone(),
            ));
            let read_lease =
                ReadLease::new(settings, consensus.clone(), peers.clone(), log.clone());
            let read_lease = Arc::new(read_lease);
            let tasks = RaftTasks::default();
            let proposer = Proposer::start(
                consensus.clone(),
                read_lease.clone(),
                log.clone(),
                state_machine.clone(),
                local.credentials().clone(),
                &tasks,
            );
            let reader = Arc::new(StateReader::new(
                local.clone(),
                consensus.clone(),
                read_lease.clone(),
                state_machine.clone(),
            ));
            let members = Arc::new(MemberAdmin::new(
                local.clone(),
                consensus.clone(),
                peers.clone(),
                read_lease.clone(),
                proposer.clone(),
                log.clone(),
                state_machine.clone(),
            ));

            tasks.spawn_graceful(|cancel| run_checkpoints(state_machine.clone(), cancel));
            tasks.spawn(read_lease.clone().run());
            tasks.spawn(reader.clone().run(peers.clone()));
            tasks.spawn(members.clone().run());
            tasks.spawn(bootstrap::init_cluster(
                local.clone(),
                consensus.clone(),
                proposer.clone(),
            ));

            let bootstrap = Bootstrap::new(
                local.clone(),
                consensus.clone(),
                peers.clone(),
                read_lease.clone(),
                log.clone(),
                state_machine.clone(),
                tasks.clone(),
            );
            let service = RaftRpcService::new(
                local.clone(),
                consensus.clone(),
                peers.clone(),
                read_lease,
                reader.clone(),
                log.clone(),
                state_machine.clone(),
            );
            let handle = RaftHandle::new(
                local.clone(),
                consensus.clone(),
                proposer,
                reader,
                members,
                log.clone(),
                state_machine,
            );
            let node = Self {
                local,
                consensus,
                peers,
                log,
                tasks,
                handle,
                service,
            };
            if let Err(error) = bootstrap.start(startup).await {
                node.stop().await;
                return Err(error);
            }
            Ok(node)
        })
    }

    /// Asks the leader in the background to add this node to the cluster, unless it is a voter or
    /// was removed.
    pub fn request_membership(&self) {
        if !self.consensus.is_voter() {
            self.tasks
                .spawn(auto_add::run(self.local.clone(), self.peers.clone()));
        }
    }

    /// Returns a handle for the rest of the process.
    #[must_use]
    pub fn handle(&self) -> RaftHandle {
        self.handle.clone()
    }

    /// Returns the gRPC service for other metadata nodes, which the caller must add to its server.
    /// Cancelling `shutdown` ends the replication streams, so that a graceful shutdown completes.
    #[must_use]
    pub fn service(&self, shutdown: CancellationToken) -> Arc<dyn RpcService> {
        Arc::new(self.service.until(shutdown))
    }

    /// Waits for a fatal error and returns it.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn failed(&self) -> Arc<RaftNodeError> {
        self.tasks.failed().await
    }

    /// Stops the node. Everything acknowledged is on disk when this returns.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let deadline = Instant::now() + STOP_TIMEOUT;
            self.tasks.cancel();
            if let Ok(raft) = self.consensus.raft() {
                match timeout_at(deadline, raft.try_shutdown()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "Raft did not shut down cleanly")
                    }
                    Err(_) => tracing::warn!("Raft did not shut down in time"),
                }
            }
            if timeout_at(deadline, self.tasks.join()).await.is_err() {
                tracing::warn!("some tasks did not stop in time");
            }
            match timeout_at(deadline, self.log.close()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "the log was not closed cleanly"),
                Err(_) => tracing::warn!("the log was not closed in time"),
            }
        })
    }
}

async fn run_checkpoints(
    state_machine: StateMachine,
    cancel: CancellationToken,
) -> Result<(), RaftNodeError> {
    Ok(state_machine.run_checkpoints(&cancel).await?)
}

/// The contents of the data directory.
struct OpenedStorage {
    dir: DataDir,
    log: LogStore,
    state_machine: StateMachine,
    startup: StartupState,
}

/// Opens the log. A damaged log is repaired if the store already contains all the damaged entries.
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
    // The repair discards the entries that the store contains, so verify the whole store first.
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
    // A lost store is rebuilt from the log if nothing has been purged. Otherwise the module
    // `refill` must fetch the store, which needs the address of another member.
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

#[cfg(test)]
mod inspection {
    //! Gives the tests of whole groups access to the components of a node.

    use super::*;

    impl RaftNode {
        pub(in crate::raft) fn local(&self) -> &LocalNode {
            &self.local
        }

        pub(in crate::raft) fn consensus(&self) -> &Consensus {
            &self.consensus
        }

        pub(in crate::raft) fn peers(&self) -> &Peers {
            &self.peers
        }

        pub(in crate::raft) fn state_machine(&self) -> &StateMachine {
            self.service.state_machine()
        }

        pub(in crate::raft) fn log(&self) -> &LogStore {
            &self.log
        }

        pub(in crate::raft) fn read_lease(&self) -> &ReadLease {
            self.service.read_lease()
        }
    }
}
