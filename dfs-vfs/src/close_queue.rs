//! The queue of files that are closed but not committed yet (F8).
//!
//! One task commits the queue in order, in batches that take one Raft entry each. Its commits have
//! no deadline. Without `async_close`, the queue holds only files whose last commit stalled with no
//! caller left to receive the error.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout_at},
};

use crate::{context::MountContext, error::Error};

/// How long a file waits for others to join its batch.
const BATCH_DELAY: Duration = Duration::from_millis(250);
/// Number of files in a full batch.
const BATCH_FILES: usize = 256;
/// Total size of the files in a full batch, bytes.
const BATCH_BYTES: u64 = 8 << 20;
/// Number of uncommitted files at which close(2) waits. Their data counts against the client's
/// memory budget.
const QUEUE_FILES_MAX: u64 = 1024;

struct QueuedFile<T> {
    inode: T,
    bytes: u64,
    queued_at: Instant,
}

struct QueueState<T> {
    files: VecDeque<QueuedFile<T>>,
    /// Total size of `files`.
    bytes: u64,
    /// Number of files ever queued.
    queued: u64,
    /// A caller waits until this many files have been processed.
    awaited: u64,
    /// The first failure that has not been reported.
    error: Option<Error>,
}

/// Closed files in the order of their closes.
pub(crate) struct CloseQueue<T> {
    state: Mutex<QueueState<T>>,
    /// Number of files whose commit has succeeded or failed.
    processed: watch::Sender<u64>,
    wake: Notify,
}

impl<T> CloseQueue<T> {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(QueueState {
                files: VecDeque::new(),
                bytes: 0,
                queued: 0,
                awaited: 0,
                error: None,
            }),
            processed: watch::Sender::new(0),
            wake: Notify::new(),
        }
    }

    /// Appends a file of `bytes` bytes.
    pub(crate) fn push(&self, inode: T, bytes: u64) {
        let mut state = self.state.lock();
        let bytes = bytes.min(BATCH_BYTES);
        state.files.push_back(QueuedFile {
            inode,
            bytes,
            queued_at: Instant::now(),
        });
        state.bytes += bytes;
        state.queued += 1;
        if state.files.len() == 1 || state.is_batch_due() {
            self.wake.notify_one();
        }
    }

    /// Drops all queued files.
    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.bytes = 0;
        let files = std::mem::take(&mut state.files);
        drop(state);
        drop(files);
    }

    /// Keeps the failure of a queued file for the next [`Self::take_error`].
    pub(crate) fn record_error(&self, error: &Error) {
        self.state.lock().error.get_or_insert_with(|| error.clone());
    }

    /// Reports a failure of a queued file, once.
    pub(crate) fn take_error(&self) -> Result<(), Error> {
        self.state.lock().error.take().map_or(Ok(()), Err)
    }

    /// Like [`Self::take_error`], but keeps the failure for an application.
    pub(crate) fn peek_error(&self) -> Result<(), Error> {
        self.state.lock().error.clone().map_or(Ok(()), Err)
    }

    /// Waits until all files that are queued now have been committed or have failed.
    pub(crate) async fn drain(&self, mount: &MountContext) -> Result<(), Error> {
        let queued = self.state.lock().queued;
        self.wait_until_processed(mount, queued).await
    }

    /// Waits until the queue has room for another file.
    pub(crate) async fn wait_for_room(&self, mount: &MountContext) -> Result<(), Error> {
        let queued = self.state.lock().queued;
        self.wait_until_processed(mount, queued.saturating_sub(QUEUE_FILES_MAX))
            .await
    }

    async fn wait_until_processed(&self, mount: &MountContext, count: u64) -> Result<(), Error> {
        if *self.processed.borrow() >= count {
            return Ok(());
        }
        {
            let mut state = self.state.lock();
            state.awaited = state.awaited.max(count);
        }
        self.wake.notify_one();
        let mut processed = self.processed.subscribe();
        mount
            .with_deadline(async {
                // Cannot fail: `self` owns the sender.
                let _ = processed.wait_for(|processed| *processed >= count).await;
            })
            .await
    }

    /// Records that the commits of a batch of `count` files have succeeded or failed.
    pub(crate) fn finish_batch(&self, count: usize) {
        self.processed
            .send_modify(|processed| *processed += count as u64);
    }

    /// Waits until a batch is due, and removes it from the queue.
    pub(crate) async fn next_batch(&self) -> Vec<T> {
        loop {
            let due_at = {
                let mut state = self.state.lock();
                let due_at = state.files.front().map(|file| file.queued_at + BATCH_DELAY);
                if due_at.is_some_and(|at| at <= Instant::now() || state.is_batch_due()) {
                    return state.take_batch();
                }
                due_at
            };
            match due_at {
                // The next iteration handles a timeout like a notification.
                Some(at) => drop(timeout_at(at, self.wake.notified()).await),
                None => self.wake.notified().await,
            }
        }
    }
}

impl<T> QueueState<T> {
    /// Whether the next batch is full, or a caller waits for it.
    fn is_batch_due(&self) -> bool {
        self.files.len() >= BATCH_FILES
            || self.bytes >= BATCH_BYTES
            || self.awaited > self.queued - self.files.len() as u64
    }

    fn take_batch(&mut self) -> Vec<T> {
        let count = self.files.len().min(BATCH_FILES);
        let mut batch = Vec::with_capacity(count);
        for file in self.files.drain(..count) {
            self.bytes -= file.bytes;
            batch.push(file.inode);
        }
        batch
    }
}
