//! The thread that writes the log.
//!
//! All changes go through one bounded queue, so they reach the journal in the order in which openraft made them. The
//! thread takes everything that is queued, up to [`FLUSH_REQUESTS_MAX`] requests, flushes once for all of them, and
//! only then answers.
//!
//! In a simulation there are no threads. Instead, each request queues blocking work that handles it.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel},
    },
    thread::{Builder, JoinHandle},
    time::{Duration, Instant},
};

use dfs_common::crash::{self, Point};
use dfs_proto::machine;
use openraft::storage::LogFlushed;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{
    StoreError,
    journal::Journal,
    mark::{Mark, Reach},
};
use crate::raft::types::{TypeConfig, Vote};

/// Requests that share one flush.
const FLUSH_REQUESTS_MAX: usize = 1024;
/// Most requests that wait for the thread. openraft waits for each append, so there are never more than a few.
const QUEUE_MAX: usize = 1024;
/// How often the committed position is written to disk. After a restart, it only saves waiting for the leader to
/// confirm entries that the node already has, and the additional record would make each small append half as large
/// again.
const COMMITTED_INTERVAL: Duration = Duration::from_secs(1);
/// How often the size on disk is determined.
const SIZE_INTERVAL: Duration = Duration::from_secs(10);

/// A change of the log.
pub(crate) enum Request {
    /// Entries by index. `committed` is written along with them, because it need not be recent.
    Append {
        records: Vec<(u64, Vec<u8>)>,
        committed: Option<Vec<u8>>,
        callback: LogFlushed<TypeConfig>,
    },
    /// A vote and its encoded record.
    Vote {
        vote: Vote,
        bytes: Vec<u8>,
        committed: Option<Vec<u8>>,
        done: Done,
    },
    /// Discards the entries from this index on.
    Truncate { since: u64, done: Done },
    /// Discards the entries up to this index. `bytes` is the encoded position.
    Purge {
        upto: u64,
        bytes: Vec<u8>,
        done: Done,
    },
    /// Ends the thread after a last flush.
    Close {
        committed: Option<Vec<u8>>,
        done: Done,
    },
}

/// Where the outcome of a request goes.
pub(crate) type Done = oneshot::Sender<io::Result<()>>;

/// The state shared by the thread and the log.
#[derive(Default)]
pub(crate) struct Progress {
    /// Entries below this index are durable and need not be cached.
    pub(crate) flushed_next: AtomicU64,
    /// Bytes on disk, as last determined.
    pub(crate) size_bytes: AtomicU64,
    unanswered: Mutex<Unanswered>,
}

/// Requests that the thread has not answered yet.
#[derive(Default)]
struct Unanswered {
    requests: usize,
    /// When the thread last answered, or when the first of them was sent if that was later.
    since: Option<Instant>,
}

impl Progress {
    /// How long the disk has owed an answer.
    pub(crate) fn silence(&self) -> Duration {
        let unanswered = self.unanswered.lock();
        unanswered
            .since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Gives the disk its time anew, because this process did not run either.
    pub(crate) fn excuse_silence(&self) {
        let mut unanswered = self.unanswered.lock();
        unanswered.since = unanswered.since.map(|_| Instant::now());
    }

    fn sent(&self) {
        let mut unanswered = self.unanswered.lock();
        unanswered.requests += 1;
        unanswered.since.get_or_insert_with(Instant::now);
    }

    fn answered(&self, requests: usize) {
        let mut unanswered = self.unanswered.lock();
        unanswered.requests = unanswered.requests.saturating_sub(requests);
        unanswered.since = (unanswered.requests > 0).then(Instant::now);
    }
}

/// The sending side of the thread.
pub(crate) struct Writer {
    queue: SyncSender<Request>,
    progress: Arc<Progress>,
    runs: Runs,
}

/// Where the receiving side runs.
enum Runs {
    Thread(Option<JoinHandle<()>>),
    Turns(Arc<Mutex<(Thread, Receiver<Request>)>>),
}

impl Writer {
    /// Starts the thread.
    pub(crate) fn start(
        disk: Arc<Journal>,
        mark: Mark,
        progress: Arc<Progress>,
    ) -> Result<Self, StoreError> {
        let (queue, requests) = sync_channel(QUEUE_MAX);
        let path = disk.path().to_owned();
        progress
            .size_bytes
            .store(disk.size_bytes(), Ordering::Relaxed);
        let reach = mark.noted();
        let thread = Thread {
            disk,
            mark,
            reach,
            progress: progress.clone(),
            committed_at: None,
            failed: None,
        };
        if machine::simulated().is_some() {
            return Ok(Self {
                queue,
                progress,
                runs: Runs::Turns(Arc::new(Mutex::new((thread, requests)))),
            });
        }
        let thread = Builder::new()
            .name("raft-log".into())
            .spawn(move || thread.run(&requests))
            .map_err(StoreError::io(path))?;
        Ok(Self {
            queue,
            progress,
            runs: Runs::Thread(Some(thread)),
        })
    }

    /// Queues a request.
    ///
    /// # Errors
    /// The thread is gone, or the queue is full, which means that the disk has stopped answering.
    pub(crate) fn send(&self, request: Request) -> io::Result<()> {
        // Counted first, because the thread may answer before `try_send` returns.
        self.progress.sent();
        self.queue.try_send(request).map_err(|error| {
            self.progress.answered(1);
            match error {
                TrySendError::Full(_) => io::Error::other("the log's disk does not keep up"),
                TrySendError::Disconnected(_) => io::Error::other("the log is closed"),
            }
        })?;
        if let Runs::Turns(turns) = &self.runs {
            let turns = turns.clone();
            drop(machine::spawn_blocking(move || {
                let (thread, requests) = &mut *turns.lock();
                thread.turn(requests);
            }));
        }
        Ok(())
    }
}

impl Drop for Writer {
    /// Queued requests are written and flushed even if there was no `Close`.
    fn drop(&mut self) {
        let (queue, _) = sync_channel(0);
        self.queue = queue;
        if let Runs::Thread(thread) = &mut self.runs
            && let Some(thread) = thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that writes the log panicked");
        }
    }
}

/// An answer that waits for the flush.
enum Answer {
    Append {
        next: u64,
        callback: LogFlushed<TypeConfig>,
    },
    Done(Done),
}

struct Thread {
    disk: Arc<Journal>,
    mark: Mark,
    /// How far the log reaches, including what was handed to the journal but not flushed yet.
    reach: Reach,
    progress: Arc<Progress>,
    /// When the committed position was last written with an append.
    committed_at: Option<Instant>,
    /// Set after a failure. From then on, all requests fail, because the state on disk is unknown.
    failed: Option<String>,
}

impl Thread {
    fn run(mut self, requests: &Receiver<Request>) {
        let mut open = true;
        let mut noted = Instant::now();
        while open {
            match requests.recv_timeout(SIZE_INTERVAL) {
                Ok(first) => open = self.round(first, requests),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => open = false,
            }
            if noted.elapsed() >= SIZE_INTERVAL {
                self.note_size();
                noted = Instant::now();
            }
        }
        if let Err(error) = self.disk.flush() {
            tracing::error!(%error, "the last flush of the log failed");
        }
    }

    /// Handles what is queued.
    fn turn(&mut self, requests: &Receiver<Request>) {
        if let Ok(first) = requests.try_recv() {
            self.round(first, requests);
        }
    }

    /// Handles what is queued, flushes once, and answers. Returns `false` when the log is closed.
    fn round(&mut self, first: Request, requests: &Receiver<Request>) -> bool {
        let mut answers = Vec::new();
        let mut open = true;
        let mut result = Ok(());
        for request in std::iter::once(first)
            .chain(requests.try_iter())
            .take(FLUSH_REQUESTS_MAX)
        {
            open &= !matches!(request, Request::Close { .. });
            let (done, answer) = self.change(request);
            answers.push(answer);
            result = result.and(done);
        }
        let appends = answers
            .iter()
            .any(|answer| matches!(answer, Answer::Append { .. }));
        let result = result.and_then(|()| self.disk.flush());
        if appends {
            crash::point(Point::LogFlushed);
        }
        // After a failure, it is unknown how far the log reaches.
        let result = if self.failed.is_none() {
            result.and_then(|()| self.mark.note(self.reach))
        } else {
            result
        };
        self.answer(result, answers);
        open
    }

    fn change(&mut self, request: Request) -> (io::Result<()>, Answer) {
        match request {
            Request::Append {
                records,
                committed,
                callback,
            } => {
                let next = records.last().map_or(0, |(index, _)| index + 1);
                self.reach.next = self.reach.next.max(next);
                let due = self
                    .committed_at
                    .is_none_or(|at| at.elapsed() >= COMMITTED_INTERVAL);
                let committed = committed.filter(|_| due);
                if committed.is_some() {
                    self.committed_at = Some(Instant::now());
                }
                self.committed(committed);
                (
                    self.disk.put_entries(&records),
                    Answer::Append { next, callback },
                )
            }
            Request::Vote {
                vote,
                bytes,
                committed,
                done,
            } => {
                self.reach.vote = Some(vote);
                self.committed(committed);
                self.disk.put_vote(bytes);
                (Ok(()), Answer::Done(done))
            }
            Request::Truncate { since, done } => {
                self.reach.next = self.reach.next.min(since);
                let lowered = self.mark.lower(since);
                self.disk.truncate(since);
                (lowered, Answer::Done(done))
            }
            Request::Purge { upto, bytes, done } => {
                self.reach.next = self.reach.next.max(upto + 1);
                self.disk.purge(upto, bytes);
                (Ok(()), Answer::Done(done))
            }
            Request::Close { committed, done } => {
                self.committed(committed);
                (Ok(()), Answer::Done(done))
            }
        }
    }

    fn committed(&self, bytes: Option<Vec<u8>>) {
        if let Some(bytes) = bytes {
            self.disk.put_committed(bytes);
        }
    }

    fn answer(&mut self, result: io::Result<()>, answers: Vec<Answer>) {
        if let (Err(error), None) = (&result, &self.failed) {
            tracing::error!(path = %self.disk.path().display(), %error, "the log cannot be written; this node must stop");
            self.failed = Some(error.to_string());
        }
        self.progress.answered(answers.len());
        for answer in answers {
            let result = match &self.failed {
                Some(reason) => Err(io::Error::other(reason.clone())),
                None => Ok(()),
            };
            match answer {
                Answer::Append { next, callback } => {
                    if result.is_ok() {
                        self.progress.flushed_next.store(next, Ordering::Release);
                    }
                    callback.log_io_completed(result);
                }
                // The caller may be gone.
                Answer::Done(done) => drop(done.send(result)),
            }
        }
    }

    fn note_size(&self) {
        self.progress
            .size_bytes
            .store(self.disk.size_bytes(), Ordering::Relaxed);
    }
}
