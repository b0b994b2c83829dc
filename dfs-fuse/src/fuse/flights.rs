//! Tracks blocked requests, so that they can be listed and cancelled.
//!
//! A process that waits for a FUSE reply cannot be killed until the reply arrives, and fuser does
//! not forward FUSE_INTERRUPT. Callers of blocked requests are therefore polled for pending
//! signals, and a killed caller gets an immediate error. The operation continues in the background
//! until its own deadline, because it may already have reached the cluster; any handle or lock that
//! it acquires is then released.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use fuser::{INodeNo, Request};
use parking_lot::Mutex;
use tokio::{sync::oneshot, task::spawn_blocking, time::sleep};

use super::operation::Operation;
use crate::fs::{
    caller::{self, Pending},
    error::Error,
};

/// Interval between checks for pending signals; short enough that Ctrl-C feels immediate.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of an operation that transfers chunks, as a multiple of the RPC deadline. It may need
/// many RPCs.
pub(crate) const TRANSFER_TIME_FACTOR: u32 = 4;
/// Added to the client's deadline, so that the client's more specific error arrives first.
const CLIENT_GRACE: Duration = Duration::from_secs(1);
/// Effectively infinite.
const NO_DEADLINE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// `FUSE_UNIQUE_RESEND` of include/uapi/linux/fuse.h.
const RESENT_BIT: u64 = 1 << 63;

/// Identifies a request and its caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked {
    pub(super) operation: Operation,
    pub(super) ino: INodeNo,
    /// The calling thread; 0 if unknown.
    pub(super) pid: u32,
    /// Whether the kernel already sent this request to a previous server.
    pub(super) is_resent: bool,
}

impl Asked {
    pub(super) fn new(operation: Operation, ino: INodeNo, req: &Request) -> Self {
        Self {
            operation,
            ino,
            pid: req.pid(),
            is_resent: req.unique().0 & RESENT_BIT != 0,
        }
    }

    /// The timeout of the request, given the deadline of one RPC.
    pub(super) fn time_limit(&self, call_deadline: Duration) -> Duration {
        if self.operation == Operation::SetlkWait {
            NO_DEADLINE
        } else if self.operation.moves_chunks() {
            call_deadline * TRANSFER_TIME_FACTOR
        } else {
            call_deadline + CLIENT_GRACE
        }
    }
}

/// Why a request was cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    /// The caller was killed.
    Killed,
    /// The caller received a signal while waiting for a lock.
    Interrupted,
    /// An administrator ran `dfsctl mount abort`.
    Aborted,
}

impl Ending {
    pub(super) fn error(self) -> Error {
        match self {
            Self::Killed => Error::refused(libc::EINTR, "the calling process was killed"),
            Self::Interrupted => Error::refused(libc::EINTR, "interrupted by a signal"),
            Self::Aborted => Error::refused(libc::EIO, "aborted by an administrator"),
        }
    }
}

struct Flight {
    asked: Asked,
    begun: Instant,
    end: oneshot::Sender<Ending>,
}

/// A blocked request, as shown in the status report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Waiting {
    pub(crate) operation: &'static str,
    pub(crate) ino: u64,
    pub(crate) pid: u32,
    pub(crate) age: Duration,
    pub(crate) waits_for_lock: bool,
}

/// All blocked requests.
#[derive(Default)]
pub(crate) struct Flights {
    next: AtomicU64,
    table: Mutex<BTreeMap<u64, Flight>>,
}

/// Registration of one request in [`InflightRequests`]; dropping it unregisters the request.
pub(super) struct FlightGuard {
    flights: Arc<Flights>,
    number: u64,
    ending: oneshot::Receiver<Ending>,
}

impl FlightGuard {
    /// Waits until the request is cancelled.
    pub(super) async fn ended(&mut self) -> Ending {
        // The sender is dropped without a message only after this guard was dropped.
        (&mut self.ending).await.unwrap_or(Ending::Aborted)
    }
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        self.flights.table.lock().remove(&self.number);
    }
}

impl Flights {
    pub(super) fn begin(self: &Arc<Self>, asked: Asked) -> FlightGuard {
        let (end, ending) = oneshot::channel();
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.table.lock().insert(
            number,
            Flight {
                asked,
                begun: Instant::now(),
                end,
            },
        );
        FlightGuard {
            flights: Arc::clone(self),
            number,
            ending,
        }
    }

    fn end(&self, number: u64, why: Ending) {
        if let Some(flight) = self.table.lock().remove(&number) {
            // Fails if the request has just completed.
            let _ = flight.end.send(why);
        }
    }

    /// Cancels all blocked requests and returns their number.
    pub(crate) fn abort(&self) -> usize {
        let all = std::mem::take(&mut *self.table.lock());
        let count = all.len();
        for flight in all.into_values() {
            let _ = flight.end.send(Ending::Aborted);
        }
        count
    }

    /// The blocked requests, oldest first.
    pub(crate) fn waiting(&self) -> Vec<Waiting> {
        let table = self.table.lock();
        let list = table.values().map(|Flight { asked, begun, .. }| Waiting {
            operation: asked.operation.name(),
            ino: asked.ino.0,
            pid: asked.pid,
            age: begun.elapsed(),
            waits_for_lock: asked.operation == Operation::SetlkWait,
        });
        list.collect()
    }

    fn suspects(&self) -> Vec<(u64, Asked)> {
        let table = self.table.lock();
        let old = table
            .iter()
            .filter(|(_, flight)| flight.asked.pid != 0 && flight.begun.elapsed() >= POLL_INTERVAL);
        old.map(|(number, flight)| (*number, flight.asked))
            .collect()
    }
}

/// Cancels the requests of killed processes, until `inflight` is dropped.
pub(crate) async fn watch(flights: Weak<Flights>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(flights) = flights.upgrade() else {
            return;
        };
        let suspects = flights.suspects();
        if suspects.is_empty() {
            continue;
        }
        let look = spawn_blocking(move || {
            let doomed = suspects.into_iter().filter_map(|(number, asked)| {
                match caller::pending(asked.pid) {
                    Pending::Kill => Some((number, Ending::Killed)),
                    Pending::Signal if asked.operation == Operation::SetlkWait => {
                        Some((number, Ending::Interrupted))
                    }
                    Pending::Signal | Pending::Nothing => None,
                }
            });
            doomed.collect::<Vec<_>>()
        });
        let Ok(doomed) = look.await else { return };
        doomed
            .into_iter()
            .for_each(|(number, why)| flights.end(number, why));
    }
}
