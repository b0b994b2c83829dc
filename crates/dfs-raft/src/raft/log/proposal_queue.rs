//! The queue of commands that wait for a log entry.
//!
//! The commands from the heartbeats of storage nodes, and most commands from administrators, are
//! urgent. They never share a log entry with the commands of clients, and the two kinds of entry
//! take turns, so an urgent command does not wait behind a backlog of client commands. Within each
//! [`Priority`], the queue is first in, first out.

use dfs_fsm::{ApplyResult, Command};
use dfs_proto::{
    status::RpcError,
    v1::{self, log_subvolume::Change},
};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of queued commands of each priority.
const QUEUE_MAX: usize = 4096;
/// Maximum number of commands in one entry.
const COMMANDS_MAX: usize = 512;
/// Maximum encoded size of the commands in one entry, unless a single command is larger. A follower
/// can flush this much in well under a heartbeat interval.
const BYTES_MAX: usize = 1 << 20;

/// Maximum number of times that [`ProposalQueue::gather`] yields to other tasks for one entry.
const GATHER_ROUNDS_MAX: usize = 8;

pub(crate) type Reply = oneshot::Sender<Result<ApplyResult, RpcError>>;

/// A queued command.
pub(crate) struct Proposal {
    pub(crate) command: v1::LogCommand,
    pub(crate) bytes: usize,
    pub(crate) reply: Reply,
}

/// Whether a command overtakes those of clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Priority {
    Urgent,
    Ordinary,
}

impl Priority {
    pub(crate) fn of(command: &Command) -> Self {
        match command {
            // A command without events is a barrier: once it is applied, every mutation that was
            // queued before it has been applied or never will be. It must therefore not overtake
            // mutations.
            Command::RecordEvents(list) if list.events.is_empty() => Self::Ordinary,
            // Garbage collection shares the queue of the clients. Otherwise the deletion of a chunk
            // or an inode could overtake the commit of a file that needs it.
            Command::OpenSession(_)
            | Command::CloseSession(_)
            | Command::ExpireSessions(_)
            | Command::Mutate(_)
            | Command::ReleaseInodes(_)
            | Command::UpdateReferences(_)
            | Command::UpdateClonedFiles(_)
            | Command::Compact(_)
            | Command::SetErasurePolicy(_)
            | Command::CreateStripe(_)
            | Command::RemoveStripes(_)
            | Command::Mirror(_)
            | Command::DeleteOrphans(_)
            | Command::DropTrash(_)
            | Command::ExpireFiles(_)
            | Command::ForgetReplicas(_)
            | Command::Subvolume(v1::LogSubvolume {
                change: Some(Change::Convert(_) | Change::Reclaim(_)),
                ..
            }) => Self::Ordinary,
            _ => Self::Urgent,
        }
    }
}

/// The sending half of the queue.
pub(crate) struct ProposalSender {
    urgent: mpsc::Sender<Proposal>,
    ordinary: mpsc::Sender<Proposal>,
}

impl ProposalSender {
    pub(super) fn with_priority(&self, priority: Priority) -> &mpsc::Sender<Proposal> {
        match priority {
            Priority::Urgent => &self.urgent,
            Priority::Ordinary => &self.ordinary,
        }
    }
}

/// The receiving half of the queue.
pub(crate) struct ProposalQueue {
    urgent: ProposalLane,
    ordinary: ProposalLane,
    last_entry: Priority,
}

impl ProposalQueue {
    pub(crate) fn new() -> (ProposalSender, Self) {
        let (urgent, urgent_lane) = ProposalLane::new();
        let (ordinary, ordinary_lane) = ProposalLane::new();
        let queue = Self {
            urgent: urgent_lane,
            ordinary: ordinary_lane,
            last_entry: Priority::Ordinary,
        };
        (ProposalSender { urgent, ordinary }, queue)
    }

    /// Waits until a command is queued, or the sender is dropped.
    pub(crate) async fn wait(&mut self) {
        tokio::select! {
            biased;
            () = self.urgent.wait() => {}
            () = self.ordinary.wait() => {}
        }
    }

    /// Yields to the runtime, so that it polls its sockets and runs other tasks, and repeats that
    /// while new commands keep being queued. Requests that have already arrived thus share one log
    /// entry, but nothing waits for requests that have not arrived.
    pub(super) async fn gather(&self) {
        for _ in 0..GATHER_ROUNDS_MAX {
            let queued = self.ordinary.rest.len();
            tokio::task::yield_now().await;
            if self.ordinary.rest.len() == queued {
                break;
            }
        }
    }

    /// Takes the commands of one entry, which may be none. While both priorities have commands,
    /// their entries alternate, so that a storage node cannot starve the clients.
    pub(super) fn take_entry(&mut self) -> Vec<Proposal> {
        let order = match self.last_entry {
            Priority::Ordinary => [Priority::Urgent, Priority::Ordinary],
            Priority::Urgent => [Priority::Ordinary, Priority::Urgent],
        };
        for priority in order {
            let entry = match priority {
                Priority::Urgent => self.urgent.take_entry(),
                Priority::Ordinary => self.ordinary.take_entry(),
            };
            if !entry.is_empty() {
                self.last_entry = priority;
                return entry;
            }
        }
        Vec::new()
    }
}

/// The queued commands of one priority.
struct ProposalLane {
    /// The first command, if it has been received.
    next: Option<Proposal>,
    rest: mpsc::Receiver<Proposal>,
}

impl ProposalLane {
    fn new() -> (mpsc::Sender<Proposal>, Self) {
        let (sender, rest) = mpsc::channel(QUEUE_MAX);
        (sender, Self { next: None, rest })
    }

    async fn wait(&mut self) {
        if self.next.is_none() {
            self.next = self.rest.recv().await;
        }
    }

    fn take_entry(&mut self) -> Vec<Proposal> {
        let mut entry = Vec::new();
        let mut bytes = 0;
        while entry.len() < COMMANDS_MAX
            && let Some(proposal) = self.next.take().or_else(|| self.rest.try_recv().ok())
        {
            // The caller has timed out with an indeterminate outcome, so the command can be
            // skipped.
            if proposal.reply.is_closed() {
                continue;
            }
            if !entry.is_empty() && bytes + proposal.bytes > BYTES_MAX {
                self.next = Some(proposal);
                break;
            }
            bytes += proposal.bytes;
            entry.push(proposal);
        }
        entry
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::{convert::id_bytes, v1::mutate_request::Op};
    use dfs_types::NodeId;

    use super::*;

    #[test]
    fn revocations_and_heartbeats_overtake_mutations_without_starving_them() {
        let mutation = Command::Mutate(v1::MutateRequest {
            session_id: 1,
            seq: 1,
            acked: 0,
            op: Some(Op::LeaseInodes(v1::LeaseInodes { count: 1 })),
        });
        let barrier = Command::RecordEvents(v1::LogEvents::default());
        let revocation = Command::RevokeCredential(id_bytes(&[1; 16]));
        let heartbeat = Command::ConfirmDeleted(v1::LogNodeChunks::new(NodeId(1), &[]));
        let (sender, mut queue) = ProposalQueue::new();
        let mut outcomes = Vec::new();
        for command in [&mutation, &mutation, &barrier, &revocation, &heartbeat] {
            let (reply, outcome) = oneshot::channel();
            outcomes.push(outcome);
            let proposal = Proposal {
                command: v1::LogCommand {
                    kind: Some(command.clone()),
                },
                bytes: BYTES_MAX,
                reply,
            };
            let lane = sender.with_priority(Priority::of(command));
            assert!(lane.try_send(proposal).is_ok());
        }
        for expected in [&revocation, &mutation, &heartbeat, &mutation, &barrier] {
            let entry = queue.take_entry().into_iter();
            let commands: Vec<_> = entry.map(|proposal| proposal.command.kind).collect();
            assert_eq!(commands, [Some(expected.clone())]);
        }
    }
}
