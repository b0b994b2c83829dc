//! Batches commands into log entries (group commit).
//!
//! Commands that arrive while earlier entries are in flight share the next entry. Under load an
//! entry has dozens of commands, while a lone command is proposed immediately.
//!
//! Commands of the same [`Priority`] are applied in the order in which they were queued, or not at
//! all.

use std::{sync::Arc, time::Duration};

use dfs_fsm::{ApplyResult, Command, CommandBatch};
use dfs_os::clock::unix_now_ns;
use dfs_proto::{rpc_table::RAFT_MESSAGE_BYTES_MAX, status::RpcError, v1};
use dfs_rpc::security::Credentials;
use dfs_types::ErrorCode;
use futures::{FutureExt as _, future::BoxFuture};
use openraft::{errors::ClientWriteError, impls::ProgressResponder};
use prost::Message as _;
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc, oneshot},
    time::{Instant, timeout, timeout_at},
};

use super::proposal_queue::{Priority, Proposal, ProposalQueue, ProposalSender, Reply};
use crate::{
    clock::{ClusterClock, estimate_median_ns},
    raft::{
        consensus::{Consensus, unavailable},
        reads::read_lease::ReadLease,
        tasks::RaftTasks,
    },
    raft_types::{BatchOutcomes, SharedBatch},
    store::StateMachine,
    wal::LogStore,
};

/// Maximum number of uncommitted entries. A higher limit would only spread the same commands over
/// more entries.
const IN_FLIGHT_MAX: u32 = 2;
/// Maximum encoded size of a command. An entry that does not fit in a message would block all later
/// commits.
const COMMAND_BYTES_MAX: usize = RAFT_MESSAGE_BYTES_MAX / 3 * 2;
/// A command that is not applied within this time fails with `Indeterminate`.
const DEADLINE: Duration = Duration::from_secs(10);

const STOPPING: &str = "the node is stopping";
const REPLACED: &str = "the leader was replaced";
const LATE: &str = "the change was not committed within the deadline";

/// Completes when an entry is applied or the leadership ends.
type PendingOutcomes<'a> = BoxFuture<'a, Result<BatchOutcomes, RpcError>>;

/// A batch that openraft has accepted.
struct InFlightBatch<'a> {
    outcomes: PendingOutcomes<'a>,
    replies: Vec<Reply>,
    _slot: SemaphorePermit<'a>,
}

/// Proposes commands and stamps them with the cluster time.
pub(crate) struct Proposer {
    consensus: Arc<Consensus>,
    read_lease: Arc<ReadLease>,
    state_machine: StateMachine,
    /// Random id of this process in the timeline.
    id: u64,
    /// The source of the median clock, which is synchronized when the credentials are refreshed.
    credentials: Credentials,
    clock: ClusterClock,
    queue: ProposalSender,
}

impl Proposer {
    /// Spawns the task that batches and proposes commands, and delivers their outcomes.
    pub(crate) fn start(
        consensus: Arc<Consensus>,
        read_lease: Arc<ReadLease>,
        log: LogStore,
        state_machine: StateMachine,
        credentials: Credentials,
        tasks: &RaftTasks,
    ) -> Arc<Self> {
        let (queue, queued) = ProposalQueue::new();
        let proposer = Arc::new(Self {
            consensus,
            read_lease,
            state_machine,
            id: rand::random(),
            credentials,
            clock: ClusterClock::default(),
            queue,
        });
        tasks.spawn(proposer.clone().run(queued, log));
        proposer
    }

    /// The cluster time in nanoseconds since the Unix epoch.
    pub(crate) fn now_ns(&self) -> i64 {
        self.clock
            .now_ns(self.median_clock_ns(), self.state_machine.now_ns())
    }

    /// See [`estimate_median_ns`].
    pub(crate) fn median_clock_ns(&self) -> Option<i64> {
        let synchronized_ns = self.credentials.synchronized_time_ns();
        estimate_median_ns(unix_now_ns(), synchronized_ns, self.state_machine.now_ns())
    }

    #[cfg(any(test, feature = "test-support"))]
    pub(crate) fn clock(&self) -> &ClusterClock {
        &self.clock
    }

    /// Queues a command and waits for its outcome.
    pub(crate) async fn propose(&self, command: Command) -> Result<ApplyResult, RpcError> {
        // Every node would stop when it applies an entry with a malformed command, so such a
        // command must never enter the log.
        dfs_fsm::command::validate(&command)?;
        self.consensus.admit().await?;
        let queue = self.queue.with_priority(Priority::of(&command));
        let command = v1::LogCommand {
            kind: Some(command),
        };
        let bytes = command.encoded_len();
        if bytes > COMMAND_BYTES_MAX {
            let message = format!("the change has {bytes} bytes; the limit is {COMMAND_BYTES_MAX}");
            return Err(RpcError::new(ErrorCode::TooLarge, message));
        }
        let deadline = Instant::now() + DEADLINE;
        let (reply, outcome) = oneshot::channel();
        let proposal = Proposal {
            command,
            bytes,
            reply,
        };
        timeout_at(deadline, queue.send(proposal))
            .await
            .map_err(|_| RpcError::new(ErrorCode::Overloaded, "too many commands are queued"))?
            .map_err(|_| unavailable(STOPPING))?;
        timeout_at(deadline, outcome)
            .await
            .map_err(|_| self.indeterminate(LATE))?
            .map_err(|_| self.indeterminate(STOPPING))?
    }

    /// Proposes the commands that set the cluster id and initial settings. Bypasses the queue,
    /// which accepts nothing before the cluster has an id.
    pub(crate) async fn init_cluster(&self, commands: Vec<Command>) -> Result<(), RpcError> {
        let now_ns = self.now_ns();
        let batch = SharedBatch::new(CommandBatch { now_ns, commands });
        let written = timeout(DEADLINE, self.consensus.raft()?.client_write(batch))
            .await
            .map_err(|_| self.indeterminate(LATE))?
            .map_err(|error| unavailable(error.to_string()))?;
        match written.data.0.into_iter().next() {
            Some(Ok(_)) => Ok(()),
            other => {
                let message = format!("unexpected outcome {other:?}");
                Err(RpcError::new(ErrorCode::Internal, message))
            }
        }
    }

    fn indeterminate(&self, message: &str) -> RpcError {
        RpcError {
            leader: self.consensus.not_leader().leader,
            ..RpcError::new(ErrorCode::Indeterminate, message)
        }
    }

    async fn run(self: Arc<Self>, queued: ProposalQueue, log: LogStore) {
        let slots = Semaphore::new(IN_FLIGHT_MAX as usize);
        // Bounded by `slots`.
        let (submitted, in_flight) = mpsc::unbounded_channel();
        tokio::join!(
            self.submit_batches(queued, &log, &slots, submitted),
            self.complete_batches(in_flight),
        );
    }

    async fn submit_batches<'a>(
        &'a self,
        mut queued: ProposalQueue,
        log: &LogStore,
        slots: &'a Semaphore,
        submitted: mpsc::UnboundedSender<InFlightBatch<'a>>,
    ) {
        let mut now_ns = 0;
        loop {
            queued.wait().await;
            // With followers, a second entry in flight is prepared and written during the round
            // trip of the first. A sole voter has no round trip, so it takes all slots: a second
            // entry would only wait for the same disk, and each entry costs as much CPU time as
            // several commands.
            let is_alone = self.consensus.membership().voter_ids().nth(1).is_none();
            let slot = slots.acquire_many(if is_alone { IN_FLIGHT_MAX } else { 1 });
            let slot = slot.await.expect("the semaphore stays open");
            queued.gather().await;
            // A quorum of followers can commit entries before the leader has flushed them, so the
            // leader's queue of unwritten entries could otherwise grow without limit.
            log.wait_for_capacity().await;
            let entry = queued.take_entry().into_iter();
            let (commands, replies): (Vec<_>, Vec<_>) = entry
                .map(|proposal| (proposal.command, proposal.reply))
                .unzip();
            if commands.is_empty() {
                continue;
            }
            // Log timestamps are monotonic, whatever the clocks of successive leaders say.
            let last_ns = self.state_machine.now_ns().max(now_ns);
            now_ns = self.clock.now_ns(self.median_clock_ns(), last_ns);
            let batch = v1::LogBatch {
                now_ns,
                commands,
                proposer: self.id,
            };
            match self.submit(batch).await {
                // The receiver runs until this sender is dropped.
                Ok(outcomes) => drop(submitted.send(InFlightBatch {
                    outcomes,
                    replies,
                    _slot: slot,
                })),
                Err(error) => fail_all(replies, &error),
            }
        }
    }

    /// Proposes a batch. It needs no deadline, because each caller has one.
    async fn submit(&self, batch: v1::LogBatch) -> Result<PendingOutcomes<'_>, RpcError> {
        let term = self.consensus.admit().await?;
        // openraft rejects proposals while no quorum has responded recently. Wait for the next
        // round of heartbeats instead. The round fails if the local disk is stalled.
        self.read_lease.check().await?;
        let (responder, response) = ProgressResponder::complete_only();
        // openraft preserves the order of these calls.
        self.consensus
            .raft()?
            .client_write_ff(SharedBatch::from_wire(&batch), Some(responder))
            .await
            .map_err(|fatal| self.indeterminate(&fatal.to_string()))?;
        let mut leadership = self.consensus.subscribe();
        Ok(Box::pin(async move {
            tokio::select! {
                biased;
                response = response => match response {
                    Ok(Ok(written)) => Ok(written.data),
                    // The entry was never appended.
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => {
                        Err(self.consensus.not_leader())
                    }
                    // The entry may survive on other nodes.
                    Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                        Err(self.indeterminate(REPLACED))
                    }
                    Ok(Err(error)) => Err(self.indeterminate(&error.to_string())),
                    Err(_) => Err(self.indeterminate(STOPPING)),
                },
                // `wait_for` returns a guard that locks the leadership. Drop it at once, because
                // `indeterminate` reads the leadership again.
                () = leadership.wait_for(|now| !now.is_leader || now.term != term).map(drop) => {
                    Err(self.indeterminate(REPLACED))
                }
            }
        }))
    }

    /// Delivers the outcomes of each batch. Entries are applied in order, so waiting for the oldest
    /// batch delays no other.
    async fn complete_batches(&self, mut in_flight: mpsc::UnboundedReceiver<InFlightBatch<'_>>) {
        while let Some(batch) = in_flight.recv().await {
            let count = batch.replies.len();
            match batch.outcomes.await {
                Ok(BatchOutcomes(outcomes)) if outcomes.len() == count => {
                    for (reply, outcome) in batch.replies.into_iter().zip(outcomes) {
                        // The caller may have timed out.
                        drop(reply.send(Ok(outcome)));
                    }
                }
                Ok(BatchOutcomes(outcomes)) => {
                    let message = format!("got {} outcomes for {count} commands", outcomes.len());
                    tracing::error!("{message}");
                    fail_all(batch.replies, &RpcError::new(ErrorCode::Internal, message));
                }
                Err(error) => fail_all(batch.replies, &error),
            }
        }
    }
}

fn fail_all(replies: Vec<Reply>, error: &RpcError) {
    for reply in replies {
        drop(reply.send(Err(error.clone())));
    }
}
