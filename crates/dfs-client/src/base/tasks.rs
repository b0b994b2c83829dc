//! The client's additions to its [`TaskGroup`]: work that survives the cancellation of its caller,
//! and a shutdown that does not wait for long.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use dfs_rpc::{request_id, task_group::TaskGroup};
use futures::{FutureExt as _, future::BoxFuture};
use tokio::runtime::Handle;

use crate::cancellation;

/// Maximum time that [`stop_and_wait`] waits.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Stops the client's `tasks`, and waits briefly for them.
pub(crate) async fn stop_and_wait(tasks: &TaskGroup) {
    tasks.stop();
    let ended = tokio::time::timeout(STOP_TIMEOUT, tasks.join());
    if ended.await.is_err() {
        let tasks = tasks.running();
        tracing::info!(tasks, "background tasks are still running after close");
    }
}

/// Runs `work` on the caller's task, and finishes it in `tasks` if the caller is cancelled.
pub(crate) fn run_to_completion<T: Send + 'static>(
    tasks: &TaskGroup,
    work: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> {
    RunToCompletion {
        work: Some(Box::pin(request_id::propagate(cancellation::inherit(work)))),
        tasks,
    }
}

/// Runs a future on the caller's task, which avoids a thread hand-off. If it is dropped before the
/// future is complete, the future continues in a new task.
struct RunToCompletion<'a, T: Send + 'static> {
    work: Option<BoxFuture<'static, T>>,
    tasks: &'a TaskGroup,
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
            && Handle::try_current().is_ok()
        {
            self.tasks.spawn(work.map(drop));
        }
    }
}
