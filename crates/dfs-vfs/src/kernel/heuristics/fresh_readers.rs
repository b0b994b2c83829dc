//! Lets a program that has just opened a file read one version of it, although another mount
//! rewrites it.
//!
//! The kernel has one size and one set of pages for all descriptors of a file. If the mount
//! switched to the rewritten content between the `open()` and the last `read()` of a program, that
//! program would get the new content cut off at the old size, or the old content followed by the
//! end of the new content. A local disk has the same race, but there the calls are microseconds
//! apart, and here each call may wait for the network.
//!
//! The mount therefore *adopts* (switches to) a rewrite only when no *fresh* reader is left: a
//! read-only handle that was opened less than [`FRESH_TIME`] ago. Calls that must see the rewrite,
//! such as the next `open()`, wait until then.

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
    /// Whether the thread that opened the handle is itself waiting to see the rewrite. The handle
    /// then delays no other call.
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

    /// Returns whether the mount may adopt a rewrite for the current call. `reader` is the handle
    /// through which that call reads, if any.
    ///
    /// Returns false if `reader` is fresh, because it must keep seeing the old content. Otherwise
    /// waits until no other thread has a fresh reader, but at most for [`FRESH_TIME`], and returns
    /// true.
    pub(crate) async fn admit_rewrite(&self, reader: Option<u64>) -> bool {
        if self
            .latest_end(|fresh| Some(fresh.handle) == reader)
            .is_some()
        {
            return false;
        }
        let limit = Instant::now() + FRESH_TIME;
        // The caller's own handles must not count while it waits. An fstat(2) request does not name
        // its handle, so two fresh readers that both call fstat first would otherwise wait for each
        // other.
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
