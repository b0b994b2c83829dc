//! Batches commands into log entries (group commit).
//!
//! Commands that arrive while earlier entries are in flight share the next entry. Under load an
//! entry has dozens of commands, while a lone command is proposed immediately.
//!
//! Commands are applied in the order in which they were queued, or not at all.

use std::{sync::Arc, time::Duration};

use dfs_common::ErrorCode;
use dfs_fsm::{ApplyResult, Command, CommandBatch};
use dfs_proto::{status::RpcError, v1};
use futures::future::BoxFuture;
use openraft::{errors::ClientWriteError, impls::ProgressResponder};
use prost::Message as _;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};

use super::{
    core::RaftNodeState,
    peers::MESSAGE_BYTES_MAX,
    types::{BatchOutcomes, Raft, SharedBatch},
};

/// Maximum number of queued commands.
pub(crate) const QUEUE_MAX: usize = 4096;
/// Maximum number of uncommitted entries. More would only make the batches smaller.
const IN_FLIGHT_MAX: usize = 2;
/// Maximum number of commands in one entry.
const COMMANDS_MAX: usize = 512;
/// Maximum encoded size of the commands in one entry, unless a single command is larger. A follower
/// flushes this much well within a heartbeat.
const BYTES_MAX: usize = 1 << 20;
/// Maximum encoded size of a command. An entry that does not fit in a message would block all later
/// commits.
const COMMAND_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 3 * 2;
/// A command that is not applied within this time fails with `Indeterminate`.
const DEADLINE: Duration = Duration::from_secs(10);

/// A queued command.
pub(crate) struct Proposal {
    command: v1::LogCommand,
    bytes: usize,
    reply: oneshot::Sender<Result<ApplyResult, RpcError>>,
}

/// Queues a command and waits for its outcome.
pub(crate) async fn propose(
    core: &RaftNodeState,
    command: Command,
) -> Result<ApplyResult, RpcError> {
    core.wait_for_transfer().await;
    core.serving()?;
    let command = v1::LogCommand::from(&command);
    let bytes = command.encoded_len();
    if bytes > COMMAND_BYTES_MAX {
        let message = format!("the change has {bytes} bytes; the limit is {COMMAND_BYTES_MAX}");
        return Err(RpcError::new(ErrorCode::TooLarge, message));
    }
    let deadline = tokio::time::Instant::now() + DEADLINE;
    let (reply, outcome) = oneshot::channel();
    match tokio::time::timeout_at(
        deadline,
        core.proposals.send(Proposal {
            command,
            bytes,
            reply,
        }),
    )
    .await
    {
        Ok(Ok(())) => {}
        Ok(Err(_)) => {
            return Err(RpcError::new(
                ErrorCode::Unavailable,
                "the node is stopping",
            ));
        }
        Err(_) => {
            return Err(RpcError::new(
                ErrorCode::Overloaded,
                "too many commands are queued",
            ));
        }
    }
    match tokio::time::timeout_at(deadline, outcome).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) => Err(indeterminate(core, "the node is stopping")),
        Err(_) => Err(indeterminate(
            core,
            "the change was not committed within the deadline",
        )),
    }
}

fn indeterminate(core: &RaftNodeState, message: &str) -> RpcError {
    RpcError {
        leader: core.not_leader().leader,
        ..RpcError::new(ErrorCode::Indeterminate, message)
    }
}

/// Batches and proposes commands, and delivers their outcomes, until the node stops.
pub(crate) async fn run(core: Arc<RaftNodeState>, queue: mpsc::Receiver<Proposal>) {
    let slots = Semaphore::new(IN_FLIGHT_MAX);
    // Bounded by `slots`.
    let (submitted, in_flight) = mpsc::unbounded_channel();
    tokio::join!(
        submit_batches(&core, queue, &slots, submitted),
        complete_batches(&core, in_flight),
    );
}

async fn submit_batches<'a>(
    core: &'a RaftNodeState,
    mut queue: mpsc::Receiver<Proposal>,
    slots: &'a Semaphore,
    submitted: mpsc::UnboundedSender<InFlightBatch<'a>>,
) {
    let mut batcher = Batcher {
        overflow: None,
        last_ns: 0,
    };
    let mut cancelled = std::pin::pin!(core.cancel.cancelled());
    loop {
        let next = async {
            let first = match batcher.overflow.take() {
                Some(overflow) => overflow,
                None => queue.recv().await?,
            };
            let slot = slots.acquire().await.ok()?;
            // The followers alone can commit entries, so the local disk may fall behind.
            core.log.wait_for_capacity().await;
            Some((first, slot))
        };
        let (first, slot) = tokio::select! {
            biased;
            () = &mut cancelled => return,
            next = next => match next {
                Some(next) => next,
                None => return,
            },
        };
        let (batch, replies) = batcher.next_batch(core, first, &mut queue);
        if batch.commands.is_empty() {
            continue;
        }
        match submit(core, batch).await {
            Ok(outcomes) => {
                let batch = InFlightBatch {
                    outcomes,
                    replies,
                    _slot: slot,
                };
                // The receiver runs until this sender is dropped.
                drop(submitted.send(batch));
            }
            Err(error) => fail_all(replies, &error),
        }
    }
}

/// Delivers the outcomes of each batch. Entries are applied in order, so waiting for the oldest
/// batch delays no other.
async fn complete_batches(
    core: &RaftNodeState,
    mut in_flight: mpsc::UnboundedReceiver<InFlightBatch<'_>>,
) {
    while let Some(batch) = in_flight.recv().await {
        match batch.outcomes.await {
            Ok(outcomes) => deliver_outcomes(core, outcomes, batch.replies),
            Err(error) => fail_all(batch.replies, &error),
        }
    }
}

/// Completes when an entry is applied or the leadership ends.
type PendingOutcomes<'a> = BoxFuture<'a, Result<BatchOutcomes, RpcError>>;

/// A batch that openraft has accepted.
struct InFlightBatch<'a> {
    outcomes: PendingOutcomes<'a>,
    replies: Replies,
    _slot: SemaphorePermit<'a>,
}

type Replies = Vec<oneshot::Sender<Result<ApplyResult, RpcError>>>;

struct Batcher {
    /// A command that did not fit into the last entry.
    overflow: Option<Proposal>,
    /// Time of the last entry.
    last_ns: i64,
}

impl Batcher {
    fn next_batch(
        &mut self,
        core: &RaftNodeState,
        first: Proposal,
        queue: &mut mpsc::Receiver<Proposal>,
    ) -> (v1::LogBatch, Replies) {
        let mut commands = Vec::new();
        let mut replies = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(proposal) = next.take().or_else(|| queue.try_recv().ok()) {
            // The caller has timed out with an indeterminate outcome, so the command can be
            // skipped.
            if proposal.reply.is_closed() {
                continue;
            }
            if !commands.is_empty() && bytes + proposal.bytes > BYTES_MAX {
                self.overflow = Some(proposal);
                break;
            }
            bytes += proposal.bytes;
            commands.push(proposal.command);
            replies.push(proposal.reply);
            if commands.len() == COMMANDS_MAX {
                break;
            }
        }
        // Log timestamps are monotonic, whatever the clocks of successive leaders say.
        self.last_ns = core
            .clock
            .now_ns(self.last_ns.max(core.state_machine.now_ns()));
        (
            v1::LogBatch {
                now_ns: self.last_ns,
                commands,
            },
            replies,
        )
    }
}

/// Proposes a batch. It needs no deadline, because each caller has one.
async fn submit(
    core: &RaftNodeState,
    batch: v1::LogBatch,
) -> Result<PendingOutcomes<'_>, RpcError> {
    let (term, raft) = check_writable(core).await?;
    let (responder, response) = ProgressResponder::complete_only();
    // openraft preserves the order of these calls.
    raft.client_write_ff(SharedBatch::from_wire(&batch), Some(responder))
        .await
        .map_err(|fatal| indeterminate(core, &fatal.to_string()))?;
    Ok(Box::pin(async move {
        tokio::select! {
            biased;
            response = response => match response {
                Ok(Ok(written)) => Ok(written.data),
                // The entry was never appended.
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(core.not_leader()),
                // The entry may survive on other nodes.
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(indeterminate(core, "the leader was replaced"))
                }
                Ok(Err(error)) => Err(indeterminate(core, &error.to_string())),
                Err(_) => Err(indeterminate(core, "the node is stopping")),
            },
            () = leadership_ends(core, term) => Err(indeterminate(core, "the leader was replaced")),
            () = core.cancel.cancelled() => Err(indeterminate(core, "the node is stopping")),
        }
    }))
}

/// Returns the term in which this node may append an entry.
async fn check_writable(core: &RaftNodeState) -> Result<(u64, &Raft), RpcError> {
    core.wait_for_transfer().await;
    let term = core.serving()?;
    let raft = core.raft.get().ok_or_else(|| core.not_leader())?;
    // openraft rejects proposals while no quorum has responded recently. Wait for a round instead,
    // which also fails if the disk is stalled.
    if !core.lease.holds() {
        core.lease.renew(core).await?;
    }
    Ok((term, raft))
}

async fn leadership_ends(core: &RaftNodeState, term: u64) {
    let mut leadership = core.leadership.subscribe();
    // The sender lives as long as the core.
    drop(
        leadership
            .wait_for(|now| !now.is_leader || now.term != term)
            .await,
    );
}

fn deliver_outcomes(core: &RaftNodeState, applied: BatchOutcomes, replies: Replies) {
    if applied.0.len() != replies.len() {
        let message = format!(
            "got {} outcomes for {} commands",
            applied.0.len(),
            replies.len()
        );
        tracing::error!("{message}");
        return fail_all(
            replies,
            &RpcError {
                code: ErrorCode::Internal,
                ..indeterminate(core, &message)
            },
        );
    }
    for (reply, outcome) in replies.into_iter().zip(applied.0) {
        // The caller may have timed out.
        drop(reply.send(Ok(outcome)));
    }
}

fn fail_all(replies: Replies, error: &RpcError) {
    for reply in replies {
        drop(reply.send(Err(error.clone())));
    }
}

/// Proposes the commands that set the cluster id and initial settings. Bypasses the queue, which
/// accepts nothing before the cluster has an id.
pub(crate) async fn init_cluster(
    core: &RaftNodeState,
    raft: &Raft,
    commands: Vec<Command>,
) -> Result<(), RpcError> {
    let now_ns = core.clock.now_ns(core.state_machine.now_ns());
    let batch = CommandBatch { now_ns, commands };
    let written = tokio::time::timeout(DEADLINE, raft.client_write(SharedBatch::new(batch)))
        .await
        .map_err(|_| indeterminate(core, "the change was not committed within the deadline"))?
        .map_err(|error| RpcError::new(ErrorCode::Unavailable, error.to_string()))?;
    match written.data.0.into_iter().next() {
        Some(Ok(_)) => Ok(()),
        other => Err(RpcError::new(
            ErrorCode::Internal,
            format!("unexpected outcome {other:?}"),
        )),
    }
}

/// Triggers a snapshot.
pub(crate) async fn trigger_snapshot(raft: &Raft) -> Result<(), RpcError> {
    raft.trigger()
        .snapshot()
        .await
        .map_err(|e| RpcError::new(ErrorCode::Unavailable, e.to_string()))
}
