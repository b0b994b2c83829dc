//! Futures that run to completion even if their caller is cancelled.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::future::BoxFuture;
use tokio_util::task::TaskTracker;

/// Runs a future on the caller's task, which avoids a thread hand-off. If it is dropped before the
/// future is complete, the future continues in a new task.
pub(crate) struct RunToCompletion<'a, T: Send + 'static> {
    work: Option<BoxFuture<'static, T>>,
    tasks: &'a TaskTracker,
}

impl<'a, T: Send + 'static> RunToCompletion<'a, T> {
    pub(super) fn new(tasks: &'a TaskTracker, work: BoxFuture<'static, T>) -> Self {
        Self {
            work: Some(work),
            tasks,
        }
    }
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
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            self.tasks.spawn_on(work, &runtime);
        }
    }
}
