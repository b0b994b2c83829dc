//! Creates the leader's components when this node becomes the leader, and drops them when it steps
//! down.

use std::sync::Arc;

use dfs_fsm::{Command, CommandReply, EventKind};
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    Leader, LeaderSettings,
    term::{self, LeaderTerm},
};
use crate::raft::{Leadership, RaftHandle};

/// Gives access to the components of the current leadership term. Cheap to clone.
#[derive(Clone)]
pub struct Controller {
    inner: Arc<ControllerInner>,
}

struct ControllerInner {
    raft: RaftHandle,
    leadership: watch::Receiver<Leadership>,
    settings: LeaderSettings,
    /// Locked only to clone or replace the pointer.
    current: Mutex<Option<Arc<Leader>>>,
}

impl Controller {
    /// Creates the controller. Background tasks run only while [`run`] is polled and this node
    /// leads.
    #[must_use]
    pub fn new(raft: RaftHandle, settings: LeaderSettings) -> Self {
        let inner = ControllerInner {
            leadership: raft.leadership(),
            raft,
            settings,
            current: Mutex::new(None),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns the settings of the leader's components.
    #[must_use]
    pub fn settings(&self) -> &LeaderSettings {
        &self.inner.settings
    }

    /// Returns the latest Raft term that this node knows of.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.inner.leadership.borrow().term
    }

    /// Returns the components of the current term, creating them on first use. Fails with
    /// `NotLeader` if this node does not lead.
    pub(crate) fn try_leader(&self) -> Result<Arc<Leader>, RpcError> {
        let inner = &self.inner;
        let mut current = inner.current.lock();
        if let Some(leader) = current.as_ref().filter(|leader| leader.term.is_active()) {
            return Ok(Arc::clone(leader));
        }
        if let Some(previous) = current.take() {
            previous.term.end();
        }
        let Leadership {
            is_leader, term, ..
        } = *inner.leadership.borrow();
        if !is_leader {
            return Err(inner.raft.not_leader());
        }
        let term = LeaderTerm::new(inner.raft.clone(), inner.settings.clone(), term);
        Ok(Arc::clone(current.insert(Arc::new(Leader::new(term)))))
    }

    /// Like [`Self::try_leader`], but waits for a leader change in progress to complete, as a
    /// linearizable read does.
    pub(crate) async fn leader(&self) -> Result<Arc<Leader>, RpcError> {
        if let Ok(leader) = self.try_leader() {
            return Ok(leader);
        }
        self.inner.raft.read_linearizable(|_| ()).await?;
        self.try_leader()
    }

    /// Proposes a command that does not depend on the leader's components, and waits until it is
    /// applied. A rejection becomes an error.
    pub(crate) async fn apply(&self, command: Command) -> Result<CommandReply, RpcError> {
        term::apply(&self.inner.raft, command).await
    }

    /// Queues an event for the event log. Does nothing if this node does not lead.
    pub(crate) fn record_event(&self, event: EventKind) {
        if let Ok(leader) = self.try_leader() {
            leader.events.record(event);
        }
    }

    /// Runs the background tasks of `leader` until its term ends or `cancel` fires.
    async fn lead(&self, leader: Arc<Leader>, cancel: &CancellationToken) {
        let term = leader.term.number();
        tracing::info!(term, "leader tasks started");
        let me = self.inner.leadership.borrow().leader.clone();
        if let Some(me) = me {
            leader.events.record(EventKind::LeaderChanged {
                raft_id: me.raft_id,
                name: me.name,
                term,
            });
        }
        let tasks = leader.spawn_tasks();
        // Cancellation does not end the term, so that requests in progress can complete.
        cancel
            .run_until_cancelled(leader.term.wait_until_ended())
            .await;
        tasks.shutdown().await;
    }
}

/// Runs the leader's background tasks whenever this node leads, until `cancel` fires or the Raft
/// group stops.
pub async fn run(controller: Controller, cancel: CancellationToken) {
    let mut leadership = controller.inner.leadership.clone();
    while !cancel.is_cancelled() && leadership.has_changed().is_ok() {
        leadership.mark_unchanged();
        match controller.try_leader() {
            Ok(leader) => controller.lead(leader, &cancel).await,
            // The loop condition handles cancellation and a closed channel.
            Err(_) => _ = cancel.run_until_cancelled(leadership.changed()).await,
        }
    }
}
