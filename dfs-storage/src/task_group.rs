//! Tracking and cancellation of a node's background tasks.

use futures::FutureExt as _;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{Instrument as _, Span};

/// The tasks that outlive a request. Shutdown cancels them and waits for them.
#[derive(Debug, Default)]
pub(crate) struct TaskGroup {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl TaskGroup {
    /// Spawns a task that is allowed to finish during the shutdown grace period.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, so that all tasks share one instantiation of the runtime's task code.
        self.tracker.spawn(task.boxed());
    }

    /// Spawns a background job, which runs in `span` and is dropped when shutdown begins. Job spans
    /// have the level ERROR, so that log lines of every level name their job.
    pub(crate) fn spawn_job(&self, span: Span, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop_token();
        let task = task.boxed().instrument(span);
        self.tracker.spawn(stop.run_until_cancelled_owned(task));
    }

    /// Returns a token that is cancelled when shutdown begins.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Returns whether shutdown has begun.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Begins shutdown.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
    }

    /// Waits until [`TaskGroup::stop`] has been called and all tasks have finished.
    pub(crate) async fn join(&self) {
        self.tracker.wait().await;
    }
}
