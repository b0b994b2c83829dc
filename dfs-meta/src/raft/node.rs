//! Starting and stopping the node.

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
    Handle, Leadership,
    bootstrap::{self, Origin},
    clock::Clock,
    core::{Core, Phase},
    data_dir::{DataDir, DataDirError},
    lease::{self, Lease},
    members,
    peers::{Belonging, Peers},
    proposer,
    service::Service,
    settings::Settings,
    state_machine::Replica,
};
use crate::store::{LogStore, SnapshotDir, StoreError};

/// Time limit for stopping. The process has five seconds in total. One slow step may use most of it: a slow disk takes
/// seconds for the last write.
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
pub struct Node {
    core: Arc<Core>,
    service: Service,
}

impl Node {
    /// Opens the data directory and starts the node. A node that has data takes part when this returns. Any other node
    /// enters the cluster in the background; for this, its [`Node::service`] must be served.
    ///
    /// # Errors
    /// The settings or the data directory cannot be used.
    pub async fn start(settings: Settings) -> Result<Self, StartError> {
        settings.check().map_err(StartError::Settings)?;
        let opening = settings.clone();
        let opened = dfs_proto::machine::spawn_blocking(move || open(&opening)).await;
        let Opened {
            dir,
            log,
            snapshots,
            replica,
            origin,
        } = opened.map_err(|e| StartError::Raft(e.to_string()))??;
        let cluster = Arc::new(Belonging::new(dir.cluster(), dir.epoch()));
        let (proposals, queue) = mpsc::channel(proposer::QUEUE_MAX);
        let promised = origin != Origin::Fresh;
        let votes_from = Instant::now()
            + if promised {
                dir.vote_silence()
            } else {
                Duration::ZERO
            };
        let core = Arc::new(Core {
            process: rand::random(),
            peers: Arc::new(Peers::new(cluster.clone(), &settings.peers)),
            dir: Arc::new(dir),
            cluster,
            log,
            replica,
            clock: Clock::default(),
            raft: OnceLock::new(),
            phase: watch::Sender::new(Phase::Starting),
            votes_from,
            heard_ns: AtomicU64::new(0),
            lease: Lease::default(),
            confirmed: watch::Sender::new(false),
            leadership: watch::Sender::new(Leadership::default()),
            stands_in: Arc::default(),
            bad_snapshot: Arc::default(),
            handing_over: watch::Sender::new(false),
            changing: tokio::sync::Mutex::default(),
            look: Notify::new(),
            named: Mutex::default(),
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
        let service = Service::new(core.clone(), snapshots);
        let node = Self { core, service };
        if origin == Origin::Established {
            if let Err(error) = bootstrap::resume(&node.core).await {
                node.stop().await;
                return Err(error);
            }
        } else {
            node.core
                .tasks
                .spawn(bootstrap::enter(node.core.clone(), origin));
        }
        Ok(node)
    }

    /// The interface for the rest of the process.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle::new(self.core.clone())
    }

    /// The service for other metadata nodes, which has to be added to the listener.
    #[must_use]
    pub fn service(&self) -> Service {
        self.service.clone()
    }

    /// Waits until the node cannot continue, and returns the reason.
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

    /// Stops the node: everything acknowledged is on disk when this returns.
    pub async fn stop(&self) {
        let core = &self.core;
        let deadline = Instant::now() + STOP_TIMEOUT;
        core.cancel.cancel();
        if let Some(raft) = core.raft.get() {
            match tokio::time::timeout_at(deadline, raft.shutdown()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::warn!(%error, "the consensus group did not stop cleanly")
                }
                Err(_) => tracing::warn!("the consensus group did not stop in time"),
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
struct Opened {
    dir: DataDir,
    log: LogStore,
    snapshots: Arc<SnapshotDir>,
    replica: Replica,
    origin: Origin,
}

fn open(settings: &Settings) -> Result<Opened, StartError> {
    let dir = DataDir::open(&settings.data_dir, &settings.me)?;
    let log = LogStore::open_with(&dir.path().join("raft"), settings.log_file_bytes)?;
    let path = dir.path().join("snapshots");
    let snapshots = Arc::new(SnapshotDir::open(&path)?);
    let has_snapshots = !snapshots.is_empty()?;
    if dir.is_complete() && has_snapshots && log.is_blank() {
        // Its votes and the entries after the snapshot are gone, and a majority may rely on them.
        return Err(StoreError::NoLog {
            path: dir.path().join("raft"),
        }
        .into());
    }
    if dir.vote_silence() < settings.vote_silence() {
        dir.set_vote_silence(settings.vote_silence())?;
    }
    let blank = log.is_blank() && !has_snapshots;
    let replica = Replica::open(snapshots.clone(), &path, log.purged_index(), settings.rules)?;
    let origin = Origin::of(&dir, blank);
    tracing::debug!(?origin, last = log.last_index(), applied = ?replica.applied(), "opened the data directory");
    Ok(Opened {
        dir,
        log,
        snapshots,
        replica,
        origin,
    })
}
