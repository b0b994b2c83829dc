//! The way of a command through the Raft log: it waits in a queue, is proposed in a batch, is
//! applied to the state machine, and is finally purged from the log.

pub(crate) mod applier;
pub(crate) mod compaction;
pub(crate) mod proposal_queue;
pub(crate) mod proposer;
