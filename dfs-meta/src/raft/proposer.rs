//! Batches commands into log entries (group commit).
//!
//! Commands that arrive while earlier entries are in flight share the next entry. Under load an
//! entry has dozens of commands, while a lone command is proposed immediately.

use std::{sync::Arc, time::Duration};

use dfs_common::ErrorCode;
use dfs_fsm::{ApplyResult, Command, CommandBatch};
use dfs_proto::status::RpcError;
use openraft::{errors::ClientWriteError, impls::ProgressResponder};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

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
    command: Command,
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
    let size = postcard::serialize_with_flavor(&command, postcard::ser_flavors::Size::default());
    let bytes = size.map_err(|e| {
        RpcError::new(
            ErrorCode::Internal,
            format!("cannot encode the command: {e}"),
        )
    })?;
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

/// Batches and proposes commands until the node stops.
pub(crate) async fn run(core: Arc<RaftNodeState>, mut queue: mpsc::Receiver<Proposal>) {
    let slots = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let mut batcher = Batcher {
        overflow: None,
        last_ns: 0,
    };
    loop {
        let next = async {
            let first = match batcher.overflow.take() {
                Some(overflow) => overflow,
                None => queue.recv().await?,
            };
            let slot = slots.clone().acquire_owned().await.ok()?;
            // The followers alone can commit entries, so the local disk may fall behind.
            core.log.wait_for_capacity().await;
            Some((first, slot))
        };
        let (first, slot) = tokio::select! {
            () = core.cancel.cancelled() => return,
            next = next => match next {
                Some(next) => next,
                None => return,
            },
        };
        let (batch, replies) = batcher.next_batch(&core, first, &mut queue);
        submit(&core, batch, replies, slot).await;
    }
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
    ) -> (CommandBatch, Replies) {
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
            CommandBatch {
                now_ns: self.last_ns,
                entropy: rand::random(),
                commands,
            },
            replies,
        )
    }
}

/// Proposes a batch. A separate task delivers its outcomes.
async fn submit(
    core: &Arc<RaftNodeState>,
    batch: CommandBatch,
    replies: Replies,
    slot: OwnedSemaphorePermit,
) {
    if batch.commands.is_empty() {
        return;
    }
    let (term, raft) = match check_writable(core).await {
        Ok(writable) => writable,
        Err(error) => return fail_all(replies, &error),
    };
    let (responder, response) = ProgressResponder::complete_only();
    // openraft preserves the order of these calls.
    if let Err(fatal) = raft
        .client_write_ff(SharedBatch::new(batch), Some(responder))
        .await
    {
        return fail_all(replies, &indeterminate(core, &fatal.to_string()));
    }
    let core = core.clone();
    core.clone().tasks.spawn(async move {
        let result = tokio::select! {
            biased;
            response = response => match response {
                Ok(Ok(written)) => Ok(written.data),
                // The entry was never appended.
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(core.not_leader()),
                // The entry may survive on other nodes.
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(indeterminate(&core, "the leader was replaced"))
                }
                Ok(Err(error)) => Err(indeterminate(&core, &error.to_string())),
                Err(_) => Err(indeterminate(&core, "the node is stopping")),
            },
            () = leadership_ends(&core, term) => {
                Err(indeterminate(&core, "the leader was replaced"))
            }
            () = tokio::time::sleep(DEADLINE) => {
                Err(indeterminate(&core, "the change was not committed within the deadline"))
            }
        };
        match result {
            Ok(outcomes) => deliver_outcomes(&core, outcomes, replies),
            Err(error) => fail_all(replies, &error),
        }
        drop(slot);
    });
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
    let batch = CommandBatch {
        now_ns,
        entropy: rand::random(),
        commands,
    };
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
