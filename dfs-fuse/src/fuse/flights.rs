//! Operations in flight that wait for something: who asked for them, since when, and how to end them early.
//!
//! A program that waits for the answer to a FUSE request cannot even be killed before the answer arrives, and fuser
//! does not pass on FUSE_INTERRUPT. So programs that have waited for a moment are checked for pending signals, and a
//! killed one gets its answer at once. The work itself continues in the background until its own deadline, because it
//! may have reached the cluster already; what it opened or locked is then released.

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

/// How often waiting programs are checked for pending signals: short enough that Ctrl-C seems to work at once.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An operation that moves chunks may take this many times as long as one call to the cluster: it may need many calls.
pub(crate) const TRANSFER_TIME_FACTOR: u32 = 4;
/// How much later than the client's own deadline an operation ends: the client's error says more than ours.
const CLIENT_GRACE: Duration = Duration::from_secs(1);
/// Longer than any machine runs.
const NO_DEADLINE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
/// `FUSE_UNIQUE_RESEND` of include/uapi/linux/fuse.h.
const RESENT_BIT: u64 = 1 << 63;

/// What was asked for, and by whom.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Asked {
    pub(super) operation: Operation,
    pub(super) ino: INodeNo,
    /// The thread that waits for the answer; 0 if it is unknown.
    pub(super) pid: u32,
    /// Whether the kernel sent the same request to a previous process of this mount.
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

    /// How long the operation may take, given the deadline of one call to the cluster.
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

/// Why an operation was answered before its work was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ending {
    /// The waiting program was killed.
    Killed,
    /// The program waited for a lock and got a signal.
    Interrupted,
    /// An administrator ended it.
    Aborted,
}

impl Ending {
    pub(super) fn error(self) -> Error {
        match self {
            Self::Killed => Error::refused(libc::EINTR, "the program was killed"),
            Self::Interrupted => Error::refused(libc::EINTR, "the program got a signal"),
            Self::Aborted => Error::refused(libc::EIO, "ended by an administrator"),
        }
    }
}

struct Flight {
    asked: Asked,
    begun: Instant,
    end: oneshot::Sender<Ending>,
}

/// An operation as an administrator sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Waiting {
    pub(crate) operation: &'static str,
    pub(crate) ino: u64,
    pub(crate) pid: u32,
    pub(crate) age: Duration,
    pub(crate) waits_for_lock: bool,
}

/// All operations in flight that wait for something.
#[derive(Default)]
pub(crate) struct Flights {
    next: AtomicU64,
    table: Mutex<BTreeMap<u64, Flight>>,
}

/// The entry of one operation in [`Flights`]; dropping it removes the operation.
pub(super) struct FlightGuard {
    flights: Arc<Flights>,
    number: u64,
    ending: oneshot::Receiver<Ending>,
}

impl FlightGuard {
    /// Waits until somebody ends the operation.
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
            // Fails if the operation has just finished.
            let _ = flight.end.send(why);
        }
    }

    /// Ends all waiting operations; returns their number.
    pub(crate) fn abort(&self) -> usize {
        let all = std::mem::take(&mut *self.table.lock());
        let count = all.len();
        for flight in all.into_values() {
            let _ = flight.end.send(Ending::Aborted);
        }
        count
    }

    /// The waiting operations, the oldest first.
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

/// Ends the operations of killed programs, until `flights` is dropped.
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
