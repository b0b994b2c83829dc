//! A bounded thread pool for disk I/O.
//!
//! A call to a hung disk may never return, and a few dozen such calls would exhaust the pool and
//! block I/O on all other volumes. Each job therefore has an [`IoSlot`] that can be revoked: the
//! caller receives an error, the slot is freed, and the job's result is discarded.

use std::{cell::RefCell, sync::Arc};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// The reason that a job produced no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IoPoolError {
    /// The job's volume went offline. The outcome of the job is unknown.
    #[error("the disk stopped responding and was taken offline")]
    Abandoned,
    /// The job panicked.
    #[error("a disk I/O job panicked")]
    Panicked,
    /// The runtime is shutting down.
    #[error("the storage node is shutting down")]
    ShuttingDown,
}

impl IoPoolError {
    /// Returns the error code for the RPC response.
    pub(crate) fn code(self) -> ErrorCode {
        match self {
            Self::Abandoned | Self::ShuttingDown => ErrorCode::Unavailable,
            Self::Panicked => ErrorCode::Internal,
        }
    }
}

impl From<IoPoolError> for RpcError {
    fn from(error: IoPoolError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// Runs blocking jobs on tokio's blocking threads with bounded concurrency, in FIFO order. Clones
/// share the pool.
#[derive(Clone, Debug)]
pub(crate) struct IoPool {
    permits: Arc<Semaphore>,
    threads: usize,
}

thread_local! {
    /// The slot of the job running on this thread.
    static CURRENT_SLOT: RefCell<Option<Arc<IoSlot>>> = const { RefCell::new(None) };
}

/// The slot that a running job occupies in the pool.
#[derive(Debug)]
pub(crate) struct IoSlot {
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    abandoned: CancellationToken,
    /// When the job last made progress.
    last_progress: Mutex<Instant>,
}

impl IoSlot {
    /// Returns the slot of the calling job, or `None` outside the pool.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT_SLOT.with_borrow(Clone::clone)
    }

    /// Runs `part` of the job that owns `slot` on a dedicated helper thread. The slot stays
    /// occupied afterwards.
    pub(crate) fn share<T>(slot: Option<Arc<Self>>, part: impl FnOnce() -> T) -> T {
        CURRENT_SLOT.set(slot);
        part()
    }

    /// Revokes the slot of a job that may never finish, and fails its caller.
    pub(crate) fn abandon(&self) {
        self.abandoned.cancel();
        self.release();
    }

    /// Records progress, so that a job that processes many files is not considered hung.
    pub(crate) fn record_progress(&self) {
        *self.last_progress.lock() = Instant::now();
    }

    /// Returns when the job last made progress, or when it started.
    pub(crate) fn last_progress(&self) -> Instant {
        *self.last_progress.lock()
    }

    fn release(&self) {
        drop(self.permit.lock().take());
    }
}

/// Associates the thread with a slot, and releases the slot on drop.
struct SlotGuard;

impl SlotGuard {
    fn begin(slot: Arc<IoSlot>) -> Self {
        CURRENT_SLOT.set(Some(slot));
        Self
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        if let Some(slot) = CURRENT_SLOT.take() {
            slot.release();
        }
    }
}

impl IoPool {
    /// Creates a pool of `threads` threads.
    pub(crate) fn new(threads: usize) -> Self {
        let threads = threads.max(1);
        Self {
            permits: Arc::new(Semaphore::new(threads)),
            threads,
        }
    }

    /// Returns the fraction of threads in use, 0 to 1.
    pub(crate) fn utilization(&self) -> f64 {
        1.0 - self.permits.available_permits() as f64 / self.threads as f64
    }

    /// Runs `work` in the caller's span. A job that has started runs to completion even if the
    /// caller is cancelled.
    ///
    /// # Errors
    /// See [`IoPoolError`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, IoPoolError> {
        let permit = self
            .permits
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| IoPoolError::ShuttingDown)?;
        let abandoned = CancellationToken::new();
        let permit = Mutex::new(Some(permit));
        let last_progress = Mutex::new(Instant::now());
        let slot = Arc::new(IoSlot {
            permit,
            abandoned: abandoned.clone(),
            last_progress,
        });
        let span = tracing::Span::current();
        let task = dfs_rpc::sim_hooks::spawn_blocking(move || {
            let _guard = SlotGuard::begin(slot);
            span.in_scope(work)
        });
        let done = tokio::select! {
            // Checked first: a simultaneous result comes from a volume that is now offline.
            biased;
            () = abandoned.cancelled() => return Err(IoPoolError::Abandoned),
            done = task => done,
        };
        done.map_err(|error| {
            if error.is_panic() {
                tracing::error!("a disk I/O job panicked; this is a bug in dfs");
                IoPoolError::Panicked
            } else {
                IoPoolError::ShuttingDown
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn panic_is_an_error_and_frees_the_slot() {
        let pool = IoPool::new(1);
        let error = pool
            .run(|| panic!("boom"))
            .await
            .map(|(): ()| ())
            .expect_err("panicked");
        assert_eq!(error.code(), ErrorCode::Internal);
        assert_eq!(pool.run(|| 7).await, Ok(7));
    }

    #[tokio::test]
    async fn hung_job_can_be_abandoned() {
        let pool = IoPool::new(1);
        let (slot_tx, slot) = mpsc::channel();
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let hung = tokio::spawn({
            let pool = pool.clone();
            async move {
                pool.run(move || {
                    slot_tx
                        .send(IoSlot::current().expect("in a pool"))
                        .expect("the receiver is alive");
                    release_rx.recv()
                })
                .await
            }
        });
        let slot = tokio::task::spawn_blocking(move || slot.recv())
            .await
            .expect("no panic")
            .expect("sent");
        slot.abandon();
        let error = hung
            .await
            .expect("no panic")
            .expect_err("the job was abandoned");
        assert_eq!(error.code(), ErrorCode::Unavailable);
        assert_eq!(
            pool.run(|| 7).await,
            Ok(7),
            "the slot is free while the job is still hung"
        );
        release_tx.send(()).expect("the job is still waiting");
        assert!(pool.run(IoSlot::current).await.expect("no panic").is_some());
        assert_eq!(pool.permits.available_permits(), 1, "released only once");
        assert!(IoSlot::current().is_none());
    }
}
