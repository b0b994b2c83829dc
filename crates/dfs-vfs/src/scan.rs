//! Prefetching for processes that walk a directory.
//!
//! `statahead` fetches the entries that follow a series of lookups. `detector` decides which small
//! files are about to be read, and `file_prefetcher` fetches their layouts and data in batches.
//!
//! Prefetching never changes what an operation returns: entries and layouts go to the client's
//! metadata cache, and data is cached by chunk id. An operation waits for a prefetch that covers
//! it, and sends its own request if that fails or is slow.

mod detector;
mod file_prefetcher;
mod statahead;

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) use file_prefetcher::FilePrefetcher;
pub(crate) use statahead::Statahead;

/// Time after the start of a prefetch at which operations stop waiting for it. Unlike a read, a
/// prefetch does not send a second request to another replica if the first is slow. Without this
/// limit, one unresponsive storage node would delay the waiting operations until the prefetch times
/// out.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Lets operations wait for a prefetch.
#[derive(Clone)]
struct PrefetchCompletion {
    ended: CancellationToken,
    started_at: Instant,
}

impl PrefetchCompletion {
    /// Starts a prefetch, which ends when the guard is dropped.
    fn start() -> (Self, DropGuard) {
        let completion = Self {
            ended: CancellationToken::new(),
            started_at: Instant::now(),
        };
        let guard = completion.ended.clone().drop_guard();
        (completion, guard)
    }

    fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    async fn wait(&self) {
        // After a timeout the caller sends its own request.
        let _ = timeout_at(self.started_at + WAIT_MAX, self.ended.cancelled()).await;
    }
}
