//! Background tasks that are stopped and joined together.
//!
//! A client, a Raft node and a storage node each own one [`TaskGroup`] for the tasks that outlive a
//! request. Every task is boxed before it is spawned, because the compiler generates tokio's whole
//! task machinery for each type of future.

use futures::{FutureExt as _, future::BoxFuture};
use tokio::{runtime::Handle, task::JoinHandle};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{Instrument as _, Span};

/// A set of tasks, and the signal that stops them. Clones share the group. Dropping the group does
/// not stop its tasks.
#[derive(Clone, Debug, Default)]
pub struct TaskGroup {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl TaskGroup {
    /// Runs `task` until it ends by itself, even if the group is stopped. A task that has to clean
    /// up when the group stops can watch [`TaskGroup::stop_token`].
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.tracker.spawn(task.boxed())
    }

    /// Runs `task` until it ends or the group is stopped, which drops it at an `.await`.
    ///
    /// Destructors may call this: outside a runtime the process is exiting, and `task` is dropped.
    pub fn spawn_until_stopped(&self, task: BoxFuture<'static, ()>) {
        if let Ok(runtime) = Handle::try_current() {
            let task = self.stop.clone().run_until_cancelled_owned(task);
            self.tracker.spawn_on(task, &runtime);
        }
    }

    /// Like [`TaskGroup::spawn_until_stopped`], for a job that runs in `span`. Give the span the
    /// level ERROR, so that log lines of every level name their job.
    pub fn spawn_job(&self, span: Span, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_until_stopped(task.instrument(span).boxed());
    }

    /// Returns the token that [`TaskGroup::stop`] cancels.
    #[must_use]
    pub fn stop_token(&self) -> &CancellationToken {
        &self.stop
    }

    /// Returns whether the group has been told to stop.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Returns the number of tasks that have not ended yet.
    #[must_use]
    pub fn running(&self) -> usize {
        self.tracker.len()
    }

    /// Tells the tasks to stop, without waiting for them.
    pub fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
    }

    /// Waits until [`TaskGroup::stop`] has been called and all tasks have ended.
    pub async fn join(&self) {
        self.tracker.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn stop_drops_cancellable_tasks_and_join_waits_for_the_others() {
        let group = TaskGroup::default();
        let (finish, finished) = oneshot::channel();
        let (held, dropped) = oneshot::channel::<()>();
        group.spawn(async { finished.await.expect("the test sends") });
        group.spawn_until_stopped(Box::pin(async move {
            let _held = held;
            std::future::pending::<()>().await;
        }));

        group.stop();
        dropped.await.expect_err("the task was dropped");
        assert!(group.join().now_or_never().is_none());

        finish.send(()).expect("the task is still running");
        group.join().await;
    }
}
