//! The WAL writer thread.
//!
//! All changes pass through one bounded queue, so they reach the WAL in the order in which openraft
//! issued them. The thread drains up to [`FLUSH_REQUESTS_MAX`] requests, flushes once for all of
//! them (group commit), and then completes them.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel},
    },
    time::{Duration, Instant},
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_rpc::platform::{self, ConsumerHandle, QueueConsumer};
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::{
    StoreError, Wal,
    watermark::{DurableWatermark, WatermarkFile},
};
use crate::raft_types::{LogId, TypeConfig, Vote};

/// Maximum number of requests that share one flush.
const FLUSH_REQUESTS_MAX: usize = 1024;
/// Capacity of the queue.
const QUEUE_MAX: usize = 1024;
/// Number of pending requests at which the leader stops proposing. A follower needs no such limit,
/// because the leader sends it only a few append requests before it waits for an acknowledgement
/// (see `WINDOW` in the module `append_stream`).
const BACKPRESSURE_REQUESTS: usize = 256;
/// How often the size on disk is recomputed.
const SIZE_INTERVAL: Duration = Duration::from_secs(10);

/// A change of the log.
pub(crate) enum WriteRequest {
    /// Appends encoded entries, keyed by index. The committed log id is piggybacked, so that it
    /// needs no sync of its own.
    Append {
        records: Vec<(u64, Vec<u8>)>,
        committed: Option<LogId>,
        callback: IOFlushed<TypeConfig>,
    },
    /// Records the committed log id, when no append has carried it.
    Committed { committed: LogId, done: Done },
    /// Sets the vote.
    Vote {
        vote: Vote,
        committed: Option<LogId>,
        done: Done,
    },
    /// Discards the entries from this index on.
    Truncate { since: u64, done: Done },
    /// Discards the entries up to and including this one.
    Purge { upto: LogId },
    /// Ends the thread after a last flush.
    Close {
        committed: Option<LogId>,
        done: Done,
    },
}

/// Completion channel of a request.
pub(crate) type Done = oneshot::Sender<io::Result<()>>;

/// The state shared by the thread and the log.
#[derive(Default)]
pub(crate) struct WriterProgress {
    /// Entries below this index are durable and need not be cached.
    flushed_next: AtomicU64,
    size_bytes: AtomicU64,
    pending: Mutex<PendingWrites>,
    /// Notified when requests complete.
    drained: Notify,
}

/// Requests that the thread has not completed yet.
#[derive(Default)]
struct PendingWrites {
    requests: usize,
    /// The later of the last completion and the submission of the oldest pending request.
    since: Option<Instant>,
}

impl WriterProgress {
    /// Starts with a log whose entries below `flushed_next` are durable.
    pub(crate) fn new(flushed_next: u64) -> Self {
        Self {
            flushed_next: AtomicU64::new(flushed_next),
            ..Self::default()
        }
    }

    /// The index after the last durable entry.
    pub(crate) fn flushed_next(&self) -> u64 {
        self.flushed_next.load(Ordering::Acquire)
    }

    /// Records that the entries from `since` on were discarded. Call it only after the `Truncate`
    /// request has completed. Requests complete in order, so no earlier append can then raise
    /// `flushed_next` again.
    pub(crate) fn record_truncated(&self, since: u64) {
        self.flushed_next.fetch_min(since, Ordering::AcqRel);
    }

    /// Bytes on disk, as last determined.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// How long the disk has made no progress on pending requests.
    pub(crate) fn stall_time(&self) -> Duration {
        let pending = self.pending.lock();
        pending
            .since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Restarts the stall timer after this process was paused.
    pub(crate) fn reset_stall_timer(&self) {
        let mut pending = self.pending.lock();
        pending.since = pending.since.map(|_| Instant::now());
    }

    fn record_submitted(&self) {
        let mut pending = self.pending.lock();
        pending.requests += 1;
        pending.since.get_or_insert_with(Instant::now);
    }

    fn record_completed(&self, requests: usize) {
        let mut pending = self.pending.lock();
        pending.requests = pending.requests.saturating_sub(requests);
        pending.since = (pending.requests > 0).then(Instant::now);
        drop(pending);
        self.drained.notify_one();
    }

    /// Waits until fewer than [`BACKPRESSURE_REQUESTS`] are pending. Supports one waiter.
    pub(crate) async fn wait_for_capacity(&self) {
        while self.pending.lock().requests >= BACKPRESSURE_REQUESTS {
            self.drained.notified().await;
        }
    }
}

/// The sending side of the thread. Dropping it waits until the queued requests are written and
/// flushed, or have failed, even if there was no `Close`.
pub(crate) struct WalWriter {
    /// Declared, and therefore dropped, before `thread`: the thread only exits once the queue is
    /// closed, so joining it first would hang.
    queue: SyncSender<WriteRequest>,
    progress: Arc<WriterProgress>,
    thread: Box<dyn ConsumerHandle>,
}

impl WalWriter {
    /// Starts the thread.
    pub(crate) fn start(
        wal: Arc<Wal>,
        watermark_file: WatermarkFile,
        progress: Arc<WriterProgress>,
    ) -> Result<Self, StoreError> {
        let (queue, requests) = sync_channel(QUEUE_MAX);
        let path = wal.path().to_owned();
        progress
            .size_bytes
            .store(wal.size_bytes(), Ordering::Relaxed);
        let watermark = watermark_file.current();
        let writer = WriterThread {
            wal,
            watermark_file,
            watermark,
            progress: progress.clone(),
            failure: None,
        };
        let consumer = Box::new(RequestConsumer { writer, requests });
        let thread = platform::current()
            .start_consumer("raft-log", consumer)
            .map_err(StoreError::io(path))?;
        Ok(Self {
            queue,
            progress,
            thread,
        })
    }

    /// Queues a request.
    ///
    /// # Errors
    /// The thread has exited, or the queue is full, which means that the disk is unresponsive.
    pub(crate) fn send(&self, request: WriteRequest) -> io::Result<()> {
        // Count first, because the thread may complete the request before `try_send` returns.
        self.progress.record_submitted();
        self.queue.try_send(request).map_err(|error| {
            self.progress.record_completed(1);
            match error {
                TrySendError::Full(_) => io::Error::other("the log's disk does not keep up"),
                TrySendError::Disconnected(_) => io::Error::other("the log is closed"),
            }
        })?;
        self.thread.notify();
        Ok(())
    }
}

/// The receiving side of the queue.
struct RequestConsumer {
    writer: WriterThread,
    requests: Receiver<WriteRequest>,
}

impl QueueConsumer for RequestConsumer {
    fn run(self: Box<Self>) {
        self.writer.run(&self.requests);
    }

    fn poll(&mut self) {
        if let Ok(first) = self.requests.try_recv() {
            self.writer.write_batch(first, &self.requests);
        }
    }
}

/// A completion that waits for the flush.
enum Completion {
    Append {
        next: u64,
        callback: IOFlushed<TypeConfig>,
    },
    Purge,
    Done(Done),
}

struct WriterThread {
    wal: Arc<Wal>,
    watermark_file: WatermarkFile,
    /// The end of the log and the vote, including buffered records. It is written to
    /// `watermark_file` after each flush.
    watermark: DurableWatermark,
    progress: Arc<WriterProgress>,
    /// Set after a failure. From then on, all requests fail and nothing is flushed, because the
    /// state on disk is unknown. A failed sync may have lost records. If a later flush sealed that
    /// segment, the next start would take the gap for corruption instead of a torn tail. A later
    /// flush could also write a truncation for which the watermark could not be lowered, and the
    /// next start would reject the log as too short.
    failure: Option<String>,
}

impl WriterThread {
    fn run(mut self, requests: &Receiver<WriteRequest>) {
        let mut open = true;
        let mut size_updated_at = Instant::now();
        while open {
            match requests.recv_timeout(SIZE_INTERVAL) {
                Ok(first) => open = self.write_batch(first, requests),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => open = false,
            }
            if size_updated_at.elapsed() >= SIZE_INTERVAL {
                self.update_size();
                size_updated_at = Instant::now();
            }
        }
        if self.failure.is_none()
            && let Err(error) = self.wal.flush()
        {
            tracing::error!(%error, "the last flush of the log failed");
        }
    }

    /// Handles a batch of requests with one flush. Returns `false` when the log is closed.
    fn write_batch(&mut self, first: WriteRequest, requests: &Receiver<WriteRequest>) -> bool {
        let mut completions = Vec::new();
        let mut open = true;
        let mut result = self.check_failure();
        for request in std::iter::once(first)
            .chain(requests.try_iter())
            .take(FLUSH_REQUESTS_MAX)
        {
            open &= !matches!(request, WriteRequest::Close { .. });
            let (buffer_result, completion) = self.buffer_request(request);
            completions.push(completion);
            result = result.and(buffer_result);
        }
        let has_appends = completions
            .iter()
            .any(|completion| matches!(completion, Completion::Append { .. }));
        let result = result.and_then(|()| self.wal.flush());
        if has_appends {
            failpoint::hit(Failpoint::LogFlushed);
        }
        let result = result.and_then(|()| self.watermark_file.set(self.watermark));
        self.complete(result, completions);
        open
    }

    fn buffer_request(&mut self, request: WriteRequest) -> (io::Result<()>, Completion) {
        match request {
            WriteRequest::Append {
                records,
                committed,
                callback,
            } => {
                let next = records.last().map_or(0, |(index, _)| index + 1);
                self.watermark.next = self.watermark.next.max(next);
                self.put_committed(committed);
                (
                    self.wal.put_entries(&records),
                    Completion::Append { next, callback },
                )
            }
            WriteRequest::Vote {
                vote,
                committed,
                done,
            } => {
                self.watermark.vote = Some(vote);
                self.put_committed(committed);
                self.wal.put_vote(vote);
                (Ok(()), Completion::Done(done))
            }
            WriteRequest::Committed { committed, done } => {
                self.put_committed(Some(committed));
                (Ok(()), Completion::Done(done))
            }
            WriteRequest::Truncate { since, done } => {
                self.watermark.next = self.watermark.next.min(since);
                let lowered = self.watermark_file.lower(since);
                self.wal.truncate(since);
                (lowered, Completion::Done(done))
            }
            WriteRequest::Purge { upto } => {
                self.watermark.next = self.watermark.next.max(upto.index + 1);
                self.wal.purge(upto);
                (Ok(()), Completion::Purge)
            }
            WriteRequest::Close { committed, done } => {
                self.put_committed(committed);
                (Ok(()), Completion::Done(done))
            }
        }
    }

    /// Returns the error of the first batch that failed, if any has.
    fn check_failure(&self) -> io::Result<()> {
        match &self.failure {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => Ok(()),
        }
    }

    fn put_committed(&self, committed: Option<LogId>) {
        if let Some(committed) = committed {
            self.wal.put_committed(committed);
        }
    }

    fn complete(&mut self, result: io::Result<()>, completions: Vec<Completion>) {
        if let (Err(error), None) = (&result, &self.failure) {
            tracing::error!(path = %self.wal.path().display(), %error, "the log cannot be written; this node must stop");
            self.failure = Some(error.to_string());
        }
        self.progress.record_completed(completions.len());
        for completion in completions {
            let result = self.check_failure();
            match completion {
                Completion::Append { next, callback } => {
                    if result.is_ok() {
                        self.progress.flushed_next.store(next, Ordering::Release);
                    }
                    callback.io_completed(result);
                }
                // A failure is reported by the next request.
                Completion::Purge => failpoint::hit(Failpoint::LogPurged),
                // The caller may be gone.
                Completion::Done(done) => drop(done.send(result)),
            }
        }
    }

    fn update_size(&self) {
        self.progress
            .size_bytes
            .store(self.wal.size_bytes(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::SEGMENT_BYTES;

    #[test]
    fn nothing_is_flushed_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open(dir.path(), SEGMENT_BYTES).unwrap();
        let writer = WriterThread {
            wal: Arc::new(wal),
            watermark_file: WatermarkFile::open(dir.path()).unwrap(),
            watermark: DurableWatermark::default(),
            progress: Arc::default(),
            failure: Some("a sync has failed".to_owned()),
        };
        let (queue, requests) = sync_channel(1);
        let (done, mut completion) = oneshot::channel();
        let request = WriteRequest::Vote {
            vote: Vote::new(1, 1),
            committed: None,
            done,
        };
        assert!(queue.send(request).is_ok());
        drop(queue);
        writer.run(&requests);

        assert!(completion.try_recv().unwrap().is_err());
        let (_, contents) = Wal::open(dir.path(), SEGMENT_BYTES).unwrap();
        assert_eq!(contents.hard_state.vote, None);
    }
}
