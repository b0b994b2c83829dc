//! Lets a program that has just opened a file read one version of it, although another mount rewrites it.
//!
//! The kernel has one size and one set of pages for all descriptors of a file. If the mount adopted a
//! rewrite between the `open()` and the last `read()` of a program, that program would get the new content
//! cut at the old size, or the end of the new content after the old one. A local disk has the same race,
//! but there the calls are microseconds apart, and here each of them may wait for the network.
//!
//! The mount therefore adopts a rewrite only once the descriptors that are younger than [`FRESH_TIME`]
//! are closed. Calls that must see the rewrite, such as the next `open()`, wait for that.

use std::time::Duration;

use dfs_client::CallingThread;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// Time for which a read-only handle delays the adoption of a rewrite.
const FRESH_TIME: Duration = Duration::from_millis(100);

struct FreshReader {
    handle: u64,
    opener: CallingThread,
    until: Instant,
    /// Whether its opener is itself waiting to see the rewrite.
    is_waiting: bool,
}

/// The read-only handles of one file that were opened a moment ago.
#[derive(Default)]
pub(crate) struct FreshReaders {
    readers: Mutex<Vec<FreshReader>>,
    changed: Notify,
}

impl FreshReaders {
    pub(crate) fn add(&self, handle: u64, opener: CallingThread) {
        let now = Instant::now();
        let mut readers = self.readers.lock();
        readers.retain(|reader| reader.until > now);
        readers.push(FreshReader {
            handle,
            opener,
            until: now + FRESH_TIME,
            is_waiting: false,
        });
    }

    pub(crate) fn remove(&self, handle: u64) {
        self.readers.lock().retain(|reader| reader.handle != handle);
        self.changed.notify_waiters();
    }

    /// Decides about a rewrite, for a call that reads through the handle `reader` if it has one. Returns
    /// false if that handle must not see the rewrite yet. Otherwise waits until no other thread than the
    /// calling one is reading, but at most for [`FRESH_TIME`].
    pub(crate) async fn admit_rewrite(&self, reader: Option<u64>) -> bool {
        if self
            .latest_end(|fresh| Some(fresh.handle) == reader)
            .is_some()
        {
            return false;
        }
        let limit = Instant::now() + FRESH_TIME;
        // Two readers that both call fstat(2) first would otherwise wait for each other.
        self.set_caller_waiting(true);
        loop {
            let changed = self.changed.notified();
            let Some(until) = self.latest_end(|reader| !reader.is_waiting) else {
                break;
            };
            if timeout_at(until.min(limit), changed).await.is_err() {
                break;
            }
        }
        self.set_caller_waiting(false);
        true
    }

    fn set_caller_waiting(&self, is_waiting: bool) {
        let caller = CallingThread::current();
        let mut readers = self.readers.lock();
        for reader in readers.iter_mut().filter(|own| Some(own.opener) == caller) {
            reader.is_waiting = is_waiting;
            self.changed.notify_waiters();
        }
    }

    fn latest_end(&self, includes: impl Fn(&FreshReader) -> bool) -> Option<Instant> {
        let readers = self.readers.lock();
        let ends = readers.iter().filter(|reader| includes(reader));
        let latest = ends.map(|reader| reader.until).max()?;
        (latest > Instant::now()).then_some(latest)
    }
}
