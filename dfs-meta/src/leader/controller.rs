//! Creates the leader's components when this node becomes the leader, and drops them when it steps
//! down.

use std::{sync::Arc, time::Instant};

use dfs_fsm::{Command, CommandReply, EventKind};
use dfs_proto::status::RpcError;
use dfs_raft::{Leadership, RaftHandle};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    Leader, LeaderSettings, handover,
    nodes::{disk_history, node_admin},
    tasks::{TaskSet, infallible},
    term,
    term::LeaderTerm,
};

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
        let leader = Leader::new(term);
        Ok(Arc::clone(current.insert(Arc::new(leader))))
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
        let tasks = spawn_tasks(&leader);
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

/// Starts the background tasks. They run until the returned set is shut down or dropped.
fn spawn_tasks(leader: &Arc<Leader>) -> TaskSet<Leader> {
    let mut tasks = TaskSet::new(Arc::clone(leader), leader.term.settings().tick);
    tasks.periodic("liveness", |leader| Box::pin(leader.liveness.tick()));
    tasks.periodic("sessions", |leader| Box::pin(leader.sessions.tick()));
    tasks.periodic("housekeeping", |leader| infallible(|| housekeeping(leader)));
    tasks.periodic("drain", |leader| {
        Box::pin(node_admin::finish_drains(leader))
    });
    tasks.periodic("replicas", |leader| Box::pin(leader.replicas.tick()));
    tasks.wakeable("repair", leader.repair.wakeup(), |leader, trigger| {
        Box::pin(leader.repair.run(trigger))
    });
    tasks.wakeable("rebalance", leader.repair.replanned(), |leader, trigger| {
        Box::pin(leader.rebalance.run(trigger))
    });
    tasks.periodic("trim", |leader| {
        infallible(|| {
            leader.trimmer.tick(
                |chunk| {
                    let moved_from = leader.rebalance.moved_from(chunk);
                    leader.replicas.preferred_victim(chunk, moved_from)
                },
                |chunk| leader.rebalance.awaits_copies(chunk),
            )
        })
    });
    tasks.periodic("placement audit", |leader| {
        Box::pin(leader.rebalance.finish_audit_scan())
    });
    tasks.periodic("compaction", |leader| {
        infallible(|| leader.compactor.tick())
    });
    tasks.periodic("cloned files", |leader| {
        Box::pin(leader.compactor.survey_cloned_files())
    });
    tasks.periodic("stripes", |leader| Box::pin(leader.stripes.tick()));
    tasks.periodic("gc", |leader| Box::pin(leader.gc.tick()));
    tasks.periodic("expiry", |leader| Box::pin(leader.expiry.tick()));
    tasks.periodic("references", |leader| {
        Box::pin(leader.gc.update_references())
    });
    tasks.periodic("metadata_pressure", |leader| {
        Box::pin(leader.gc.relieve_metadata_pressure())
    });
    tasks.periodic("unlinked_files", |leader| {
        Box::pin(leader.gc.measure_unlinked_files(&leader.leases))
    });
    tasks.periodic("lock marks", |leader| {
        Box::pin(leader.locks.clear_idle_marks())
    });
    tasks.periodic("security", |leader| Box::pin(leader.security.tick()));
    tasks.periodic("conversion", |leader| Box::pin(leader.subvolumes.convert()));
    tasks.periodic("reclaim", |leader| Box::pin(leader.subvolumes.reclaim()));
    tasks.periodic("mirrors", |leader| {
        Box::pin(leader.subvolumes.advance_mirrors())
    });
    tasks.periodic("snapshot_schedules", |leader| {
        Box::pin(leader.subvolumes.run_schedules())
    });
    tasks.continuous("reservations", |leader| {
        Box::pin(leader.reservations.propose_next())
    });
    tasks.continuous("redundancy", |leader| {
        Box::pin(leader.redundancy.refresh_redundancy())
    });
    tasks.continuous("handover", |leader| Box::pin(handover::run(&leader.term)));
    tasks.continuous("disk history", |leader| {
        Box::pin(disk_history::record(leader))
    });
    tasks.periodic("fences", |leader| {
        Box::pin(disk_history::lift_fences(leader))
    });
    tasks.periodic("history witnesses", |leader| {
        Box::pin(leader.admission.check_metadata_nodes())
    });
    tasks.continuous("risks", |leader| {
        Box::pin(leader.redundancy.refresh_risks())
    });
    tasks.periodic("classes", |leader| {
        Box::pin(leader.redundancy.refresh_classes())
    });
    tasks.continuous("forget_replicas", |leader| {
        Box::pin(node_admin::forget_replicas(leader))
    });
    tasks.continuous("events", |leader| {
        Box::pin(leader.events.propose_when_due())
    });
    tasks
}

/// Does the periodic work that waits neither for the disk nor for a proposal.
fn housekeeping(leader: &Leader) {
    let now = Instant::now();
    leader.clocks.tick();
    leader.locks.tick();
    leader.leases.tick();
    leader.space.drop_ended_sessions();
    super::clients::exclusive_mode::review(leader);
    leader.volumes.tick();
    leader.chunk_reports.tick(leader.sessions.upload_horizon());
    leader.replicas.verify_queue().expire(now);
    leader.load.tick(now, leader.term.now_ns());
}
