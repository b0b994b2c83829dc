//! The I/O queue of one disk. Callers submit blocking disk work as jobs, and the queue runs them on
//! tokio's blocking threads in the order that `scheduler` chooses.
//!
//! A system call on a hung disk may never return. Its job would then count as running forever, and
//! block the queue even after the disk is back. Each running job therefore has an `IoSlot` that can
//! be revoked: the caller receives an error, the next job may start, and the result of the hung job
//! is discarded if it ever arrives.

mod disk_kind;
mod scheduler;

use std::{any::Any, cell::RefCell, sync::Arc, time::Duration};

use dfs_proto::{status::RpcError, v1::IoClass};
use dfs_types::{ErrorCode, disk_report::DiskLoad};
use futures::future::OptionFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    runtime::Handle,
    sync::oneshot,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

pub use self::disk_kind::DiskKind;
pub(crate) use self::scheduler::{IO_CLASSES, IoSize};
use self::scheduler::{IoScheduler, RunningJob};

/// Minimum time over which the utilization is averaged.
const UTILIZATION_SPAN: Duration = Duration::from_secs(2);

/// The reason that a job produced no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IoQueueError {
    /// The job's volume went offline, or the job exceeded its time limit. The job may still take
    /// effect.
    #[error("the disk stopped responding and was taken offline")]
    Abandoned,
    /// The job panicked.
    #[error("a disk I/O job panicked")]
    Panicked,
    /// The runtime is shutting down.
    #[error("the storage node is shutting down")]
    ShuttingDown,
}

impl IoQueueError {
    /// Returns the error code for the RPC response.
    pub(crate) fn code(self) -> ErrorCode {
        match self {
            Self::Abandoned | Self::ShuttingDown => ErrorCode::Unavailable,
            Self::Panicked => ErrorCode::Internal,
        }
    }
}

impl From<IoQueueError> for RpcError {
    fn from(error: IoQueueError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// Runs the blocking jobs of one disk on tokio's blocking threads. Clones share the queue.
#[derive(Clone, Debug)]
pub(crate) struct IoQueue(Arc<Mutex<QueueState>>);

#[derive(Debug)]
struct QueueState {
    scheduler: IoScheduler<oneshot::Sender<IoPermit>>,
    /// When the earliest pending timer fires and calls the scheduler again.
    timer: Option<Instant>,
    /// When `busy_percent` was last computed, and the disk's total busy time at that moment.
    sample: (Instant, Duration),
    busy_percent: u32,
}

/// The right to run one job. Dropping the permit tells the scheduler that the job has ended, so
/// that the next job can start.
#[derive(Debug)]
struct IoPermit {
    queue: IoQueue,
    job: RunningJob,
}

impl Drop for IoPermit {
    fn drop(&mut self) {
        let finish = |state: &mut QueueState| state.scheduler.finish(self.job, Instant::now());
        self.queue.update(finish);
    }
}

thread_local! {
    /// The slot of the job running on this thread.
    static CURRENT_SLOT: RefCell<Option<Arc<IoSlot>>> = const { RefCell::new(None) };
}

/// The slot that a running job occupies in its queue.
#[derive(Debug)]
pub(crate) struct IoSlot {
    permit: Mutex<Option<IoPermit>>,
    abandoned: CancellationToken,
    /// When the job last made progress.
    last_progress: Mutex<Instant>,
}

impl IoSlot {
    /// Returns the slot of the calling job, or `None` outside a job.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT_SLOT.with_borrow(Clone::clone)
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
        let permit = self.permit.lock().take();
        drop(permit);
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

impl IoQueue {
    pub(crate) fn new(kind: DiskKind) -> Self {
        let now = Instant::now();
        Self(Arc::new(Mutex::new(QueueState {
            scheduler: IoScheduler::new(kind, now),
            timer: None,
            sample: (now, Duration::ZERO),
            busy_percent: 0,
        })))
    }

    /// Returns whether `other` is a clone of this queue.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn kind(&self) -> DiskKind {
        self.0.lock().scheduler.kind()
    }

    pub(crate) fn set_kind(&self, kind: DiskKind) {
        self.update(|state| state.scheduler.set_kind(kind));
    }

    /// Returns the number of waiting and running jobs of `class`.
    pub(crate) fn len(&self, class: IoClass) -> usize {
        self.0.lock().scheduler.len(class)
    }

    /// Returns the total time during which a job was running.
    pub(crate) fn busy_time(&self) -> Duration {
        self.0.lock().scheduler.busy_time(Instant::now())
    }

    /// Returns the disk's utilization and queue length, which the node reports in its heartbeats.
    pub(crate) fn load(&self) -> DiskLoad {
        let state = &mut *self.0.lock();
        let now = Instant::now();
        let (sampled_at, busy_before) = state.sample;
        if now >= sampled_at + UTILIZATION_SPAN {
            let busy = state.scheduler.busy_time(now);
            let fraction = (busy - busy_before).div_duration_f64(now - sampled_at);
            state.busy_percent = (fraction * 100.0).round() as u32;
            state.sample = (now, busy);
        }
        let lengths = IO_CLASSES.map(|class| state.scheduler.len(class) as u32);
        DiskLoad {
            rotating: state.scheduler.kind() == DiskKind::Hdd,
            busy_percent: state.busy_percent,
            queue_length: lengths.iter().sum(),
        }
    }

    /// Applies `change`, and hands permits to the jobs that may start afterwards.
    fn update(&self, change: impl FnOnce(&mut QueueState)) {
        let mut state = self.0.lock();
        change(&mut state);
        self.dispatch(state);
    }

    fn dispatch(&self, mut state: MutexGuard<'_, QueueState>) {
        let now = Instant::now();
        let mut started = Vec::new();
        let next_change = loop {
            match state.scheduler.start_next(now) {
                Ok((waiter, job)) if waiter.is_closed() => state.scheduler.finish(job, now),
                Ok(next) => started.push(next),
                Err(next_change) => break next_change,
            }
        };
        let timer = next_change.filter(|at| state.timer.is_none_or(|earlier| *at < earlier));
        state.timer = timer.or(state.timer);
        drop(state);
        for (waiter, job) in started {
            let queue = self.clone();
            // If the caller has been cancelled since the check above, `send` fails and the permit
            // is dropped here. `IoPermit::drop` locks the state, so the lock must be released
            // first.
            let _ = waiter.send(IoPermit { queue, job });
        }
        // There is no runtime only while the process is exiting, and then no timer is needed.
        if let Some((at, runtime)) = timer.and_then(|at| Some((at, Handle::try_current().ok()?))) {
            let queue = self.clone();
            runtime.spawn(async move {
                sleep_until(at).await;
                queue.update(|state| state.timer = state.timer.filter(|other| *other != at));
            });
        }
    }

    /// Queues `work` as a job, and runs it in the caller's tracing span when the scheduler starts
    /// it. A job that has started runs to completion even if the caller is cancelled.
    ///
    /// # Errors
    /// See [`IoQueueError`].
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        class: IoClass,
        size: IoSize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, IoQueueError> {
        self.run_within(None, class, size, work).await
    }

    /// Like [`Self::run`], but abandons the job once it has run for `limit`. The thread cannot be
    /// interrupted, so an abandoned job may still take effect at any later time.
    pub(crate) async fn run_within<T: Send + 'static>(
        &self,
        limit: Option<Duration>,
        class: IoClass,
        size: IoSize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, IoQueueError> {
        let work = Box::new(move || -> Box<dyn Any + Send> { Box::new(work()) });
        let output = self.run_erased(limit, class, size, work).await?;
        Ok(*output.downcast().expect("the work returns a T"))
    }

    /// Implements [`Self::run_within`]. This function is not generic, so that it is compiled once
    /// instead of once for each caller's closure type.
    async fn run_erased(
        &self,
        limit: Option<Duration>,
        class: IoClass,
        size: IoSize,
        work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>,
    ) -> Result<Box<dyn Any + Send>, IoQueueError> {
        let (waiter, permit) = oneshot::channel();
        self.update(|state| state.scheduler.push(class, size, waiter));
        let permit = permit.await.map_err(|_| IoQueueError::ShuttingDown)?;
        let abandoned = CancellationToken::new();
        let permit = Mutex::new(Some(permit));
        let last_progress = Mutex::new(Instant::now());
        let slot = Arc::new(IoSlot {
            permit,
            abandoned: abandoned.clone(),
            last_progress,
        });
        let span = tracing::Span::current();
        let job_slot = slot.clone();
        let task = dfs_rpc::platform::spawn_blocking(move || {
            let _guard = SlotGuard::begin(job_slot);
            span.in_scope(work)
        });
        let done = tokio::select! {
            // Check for abandonment first. If the result is ready too, it comes from a volume that
            // has been taken offline, and must be discarded.
            biased;
            () = abandoned.cancelled() => return Err(IoQueueError::Abandoned),
            done = task => done,
            Some(()) = OptionFuture::from(limit.map(sleep)) => {
                slot.abandon();
                return Err(IoQueueError::Abandoned);
            }
        };
        done.map_err(|error| {
            if error.is_panic() {
                tracing::error!("a disk I/O job panicked; this is a bug in dfs");
                IoQueueError::Panicked
            } else {
                IoQueueError::ShuttingDown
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
        let queue = IoQueue::new(DiskKind::Hdd);
        let error = queue
            .run(IoClass::Client, IoSize::Large, || panic!("boom"))
            .await
            .map(|(): ()| ())
            .expect_err("panicked");
        assert_eq!(error.code(), ErrorCode::Internal);
        assert_eq!(queue.run(IoClass::Client, IoSize::Large, || 7).await, Ok(7));
    }

    #[tokio::test]
    async fn hung_job_can_be_abandoned() {
        let queue = IoQueue::new(DiskKind::Hdd);
        let (slot_tx, slot) = mpsc::channel();
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let hung = tokio::spawn({
            let queue = queue.clone();
            async move {
                queue
                    .run(IoClass::Client, IoSize::Large, move || {
                        slot_tx
                            .send(IoSlot::current().expect("in a queue"))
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
            queue.run(IoClass::Client, IoSize::Large, || 7).await,
            Ok(7),
            "the slot is free while the job is still hung"
        );
        release_tx.send(()).expect("the job is still waiting");
        assert!(
            queue
                .run(IoClass::Client, IoSize::Large, IoSlot::current)
                .await
                .expect("no panic")
                .is_some()
        );
        assert_eq!(queue.len(IoClass::Client), 0, "released only once");
        assert!(IoSlot::current().is_none());
    }

    #[tokio::test]
    async fn lower_class_starts_without_a_further_event_and_cancelled_jobs_are_skipped() {
        let queue = IoQueue::new(DiskKind::Hdd);
        let run = |class, work: fn()| queue.run(class, IoSize::Large, work);
        let long_job = || std::thread::sleep(Duration::from_millis(200));
        run(IoClass::Background, long_job).await.expect("runs");
        run(IoClass::Client, || ()).await.expect("runs");
        let cancelled = run(IoClass::Background, || unreachable!());
        assert_eq!(futures::FutureExt::now_or_never(cancelled), None);
        run(IoClass::Background, || ()).await.expect("runs");
        assert_eq!(queue.load().queue_length, 0);
    }
}
