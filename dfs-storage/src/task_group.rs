//! Tracking and cancellation of a node's background tasks.

use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The tasks that outlive a request. Shutdown cancels them and waits for them.
#[derive(Debug, Default)]
pub struct TaskGroup {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl TaskGroup {
    /// Spawns a task that is allowed to finish during the shutdown grace period.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(task);
    }

    /// Spawns a task that is dropped when shutdown begins.
    pub fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop_token();
        self.tracker
            .spawn(async move { stop.run_until_cancelled(task).await });
    }

    /// Returns a token that is cancelled when shutdown begins.
    #[must_use]
    pub fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Returns whether shutdown has begun.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Begins shutdown.
    pub fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
    }

    /// Waits until [`TaskGroup::stop`] has been called and all tasks have finished.
    pub async fn join(&self) {
        self.tracker.wait().await;
    }
}
