//! Tracks the changes that are not durable although their system calls have returned. There are two
//! kinds: changes in the client's write-behind log, a queue that is sent to the leader in batches
//! (rule F8 in `docs/semantics.md`), and commits that continue in the background after a timeout.
//!
//! No system call is waiting for such a change, so its failure is kept for the next fsync(2). The
//! log is only in memory. A checkpoint record says whether it holds changes, so that after a crash
//! the process that takes over the mount can report their loss.

use dfs_client::LogObserver;
use parking_lot::Mutex;

use crate::{CheckpointEntry, CheckpointLog, Error, takeover::CheckpointRecord};

pub(crate) struct DeferredChanges {
    checkpoint_log: CheckpointLog,
    /// Tells the process that takes over the mount whether it must report that changes in the
    /// write-behind log were lost.
    checkpoint: Mutex<CheckpointEntry>,
    /// The first unreported failure of a commit or write-back for which no system call was waiting.
    error: Mutex<Option<Error>>,
}

impl DeferredChanges {
    pub(crate) fn new(checkpoint_log: CheckpointLog) -> Self {
        Self {
            checkpoint_log,
            checkpoint: Mutex::default(),
            error: Mutex::default(),
        }
    }

    fn set_at_risk(&self, is_at_risk: bool) {
        let record = CheckpointRecord::Deferred { is_at_risk };
        self.checkpoint_log
            .upsert(&mut self.checkpoint.lock(), record);
    }

    /// Keeps a failure for the next [`Self::take_error`].
    pub(crate) fn record_error(&self, error: &Error) {
        self.error.lock().get_or_insert_with(|| error.clone());
    }

    /// Reports a failure, once.
    pub(crate) fn take_error(&self) -> Result<(), Error> {
        self.error.lock().take().map_or(Ok(()), Err)
    }

    /// Like [`Self::take_error`], but keeps the failure, so that an application's next fsync(2)
    /// still reports it.
    pub(crate) fn peek_error(&self) -> Result<(), Error> {
        self.error.lock().clone().map_or(Ok(()), Err)
    }
}

impl LogObserver for DeferredChanges {
    fn on_dirty(&self) {
        self.set_at_risk(true);
    }

    fn on_clean(&self) {
        self.set_at_risk(false);
    }
}
