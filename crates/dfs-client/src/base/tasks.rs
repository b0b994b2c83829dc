//! The background tasks of one client, and the signal that stops them.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use dfs_rpc::request_id;
use futures::{FutureExt as _, future::BoxFuture};
use tokio::{runtime::Handle, task::JoinHandle};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::cancellation;

/// Maximum time that [`BackgroundTasks::stop_and_wait`] waits.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct BackgroundTasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl BackgroundTasks {
    /// Runs `task` until it ends by itself.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        // Boxed, so that all tasks share one instantiation of the runtime's task code.
        self.tracker.spawn(task.boxed())
    }

    /// Runs `task` until it ends or the client stops. For use in destructors too: without a runtime
    /// the process is exiting, and `task` is dropped.
    pub(crate) fn spawn_until_stopped(&self, task: BoxFuture<'static, ()>) {
        if let Ok(runtime) = Handle::try_current() {
            let task = self.stop.clone().run_until_cancelled_owned(task);
            self.tracker.spawn_on(task, &runtime);
        }
    }

    /// Runs `work` on the caller's task, and finishes it in a new task if the caller is cancelled.
    pub(crate) fn run_to_completion<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = T> {
        RunToCompletion {
            work: Some(Box::pin(request_id::propagate(cancellation::inherit(work)))),
            tasks: &self.tracker,
        }
    }

    /// Returns the token that is cancelled when the client is closed or dropped.
    pub(crate) fn stop_token(&self) -> &CancellationToken {
        &self.stop
    }

    /// Stops the client, and waits briefly for its tasks.
    pub(crate) async fn stop_and_wait(&self) {
        self.stop.cancel();
        self.tracker.close();
        let ended = tokio::time::timeout(STOP_TIMEOUT, self.tracker.wait());
        if ended.await.is_err() {
            let tasks = self.tracker.len();
            tracing::info!(tasks, "background tasks are still running after close");
        }
    }
}

/// Runs a future on the caller's task, which avoids a thread hand-off. If it is dropped before the
/// future is complete, the future continues in a new task.
struct RunToCompletion<'a, T: Send + 'static> {
    work: Option<BoxFuture<'static, T>>,
    tasks: &'a TaskTracker,
}

impl<T: Send + 'static> Future for RunToCompletion<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let work = self.work.as_mut().expect("not polled after completion");
        let output = ready!(work.as_mut().poll(context));
        self.work = None;
        Poll::Ready(output)
    }
}

impl<T: Send + 'static> Drop for RunToCompletion<'_, T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take()
            && !std::thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            self.tasks.spawn_on(work, &runtime);
        }
    }
}
