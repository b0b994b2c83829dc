//! Runs disk work on a bounded number of threads beside those of the runtime.
//!
//! A call to a disk that hangs may never return. It would keep its place in the pool, and a few dozen such calls would
//! block all work on the other disks. So each piece of work has a [`PoolPlace`] that can be taken away: the caller is
//! told, the place is free for other work, and the result is ignored.

use std::{cell::RefCell, sync::Arc};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// Runs blocking work on tokio's blocking threads, with a limit on how many run at once. The rest waits in line. Clones
/// share the pool.
#[derive(Clone, Debug)]
pub struct DiskPool {
    permits: Arc<Semaphore>,
    threads: usize,
}

thread_local! {
    /// The place of the work on this thread.
    static PLACE: RefCell<Option<Arc<PoolPlace>>> = const { RefCell::new(None) };
}

/// The place that a piece of work has in its pool.
#[derive(Debug)]
pub struct PoolPlace {
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    abandoned: CancellationToken,
    /// When the work has last made progress.
    advanced: Mutex<Instant>,
}

impl PoolPlace {
    /// The place of the work that calls this; `None` outside of a pool.
    #[must_use]
    pub fn current() -> Option<Arc<Self>> {
        PLACE.with_borrow(Clone::clone)
    }

    /// Runs a part of the work that has `place`, on a thread that does nothing else. The place is not left at its end.
    pub fn share<T>(place: Option<Arc<Self>>, part: impl FnOnce() -> T) -> T {
        PLACE.set(place);
        part()
    }

    /// Takes the place from work that may never end, and tells the caller that waits for it.
    pub fn abandon(&self) {
        self.abandoned.cancel();
        self.leave();
    }

    /// Notes that the work makes progress, so that work on many files does not count as hanging because of their number.
    pub(crate) fn advance(&self) {
        *self.advanced.lock() = Instant::now();
    }

    /// When the work has last made progress, or when it began.
    pub(crate) fn advanced(&self) -> Instant {
        *self.advanced.lock()
    }

    fn leave(&self) {
        drop(self.permit.lock().take());
    }
}

/// Marks the thread as doing the work of `PLACE` until this is dropped.
struct AtWork;

impl AtWork {
    fn begin(place: Arc<PoolPlace>) -> Self {
        PLACE.set(Some(place));
        Self
    }
}

impl Drop for AtWork {
    fn drop(&mut self) {
        if let Some(place) = PLACE.take() {
            place.leave();
        }
    }
}

impl DiskPool {
    /// A pool of `threads` threads.
    #[must_use]
    pub fn new(threads: usize) -> Self {
        let threads = threads.max(1);
        Self {
            permits: Arc::new(Semaphore::new(threads)),
            threads,
        }
    }

    /// The fraction of its threads that is in use, 0 to 1.
    #[must_use]
    pub fn busy(&self) -> f64 {
        1.0 - self.permits.available_permits() as f64 / self.threads as f64
    }

    /// Runs `work`. Work that has begun continues if the caller goes away.
    ///
    /// # Errors
    /// [`ErrorCode::Internal`] if the work panicked. [`ErrorCode::Unavailable`] if the process is ending, or if the
    /// work waited for a disk that was taken out: its outcome is unknown then.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RpcError> {
        let permit = self
            .permits
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| ending())?;
        let abandoned = CancellationToken::new();
        let permit = Mutex::new(Some(permit));
        let advanced = Mutex::new(Instant::now());
        let place = Arc::new(PoolPlace {
            permit,
            abandoned: abandoned.clone(),
            advanced,
        });
        let task = dfs_proto::machine::spawn_blocking(move || {
            let _at_work = AtWork::begin(place);
            work()
        });
        let done = tokio::select! {
            // Checked first: a result that comes at the same moment is from a disk that no longer counts.
            biased;
            () = abandoned.cancelled() => {
                return Err(RpcError::new(ErrorCode::Unavailable, "the disk did not answer and was taken out"));
            }
            done = task => done,
        };
        done.map_err(|error| {
            if error.is_panic() {
                tracing::error!("disk work panicked: this is a defect of dfs");
                RpcError::new(ErrorCode::Internal, "disk work panicked")
            } else {
                ending()
            }
        })
    }
}

fn ending() -> RpcError {
    RpcError::new(ErrorCode::Unavailable, "the storage node is shutting down")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_panic_is_an_error_and_frees_its_place() {
        let pool = DiskPool::new(1);
        let error = pool
            .run(|| panic!("boom"))
            .await
            .map(|(): ()| ())
            .expect_err("panicked");
        assert_eq!(error.code, ErrorCode::Internal);
        assert_eq!(pool.run(|| 7).await, Ok(7));
    }

    #[tokio::test]
    async fn work_that_hangs_can_lose_its_place() {
        let pool = DiskPool::new(1);
        let (placed, place) = mpsc::channel();
        let (free, hanging) = mpsc::channel::<()>();
        let hung = tokio::spawn({
            let pool = pool.clone();
            async move {
                pool.run(move || {
                    placed
                        .send(PoolPlace::current().expect("in a pool"))
                        .expect("somebody waits");
                    hanging.recv()
                })
                .await
            }
        });
        let place = tokio::task::spawn_blocking(move || place.recv())
            .await
            .expect("no panic")
            .expect("sent");
        place.abandon();
        let error = hung.await.expect("no panic").expect_err("it was told");
        assert_eq!(error.code, ErrorCode::Unavailable);
        assert_eq!(
            pool.run(|| 7).await,
            Ok(7),
            "while the other one still hangs"
        );
        free.send(()).expect("it hangs");
        assert!(
            pool.run(PoolPlace::current)
                .await
                .expect("no panic")
                .is_some()
        );
        assert_eq!(pool.permits.available_permits(), 1, "given back once");
        assert!(PoolPlace::current().is_none());
    }
}
