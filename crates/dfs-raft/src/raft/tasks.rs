//! The background tasks of the local Raft node, and their first fatal error.

use std::sync::Arc;

use futures::{FutureExt as _, future::BoxFuture};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::error::RaftNodeError;

/// A group of tasks that are cancelled and joined together. Clones share the group.
#[derive(Clone, Default)]
pub(crate) struct RaftTasks {
    cancel: CancellationToken,
    tracker: TaskTracker,
    fatal: watch::Sender<Option<Arc<RaftNodeError>>>,
}

impl RaftTasks {
    /// Runs `task` until it ends or the group is cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(task.boxed());
    }

    /// Not generic, so that all tasks share one instantiation of the runtime's task code.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let cancel = self.cancel.clone();
        self.tracker.spawn(async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// Like [`RaftTasks::spawn`], for a task whose error must stop the node.
    pub(super) fn spawn_critical(
        &self,
        task: impl Future<Output = Result<(), RaftNodeError>> + Send + 'static,
    ) {
        self.spawn(self.clone().record_failure(task));
    }

    /// Like [`RaftTasks::spawn_critical`], for a task that has to finish its work when it is
    /// cancelled. `start` receives the cancellation token.
    pub(super) fn spawn_graceful<F>(&self, start: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = Result<(), RaftNodeError>> + Send + 'static,
    {
        let task = start(self.cancel.clone());
        self.tracker
            .spawn(self.clone().record_failure(task).boxed());
    }

    async fn record_failure(self, task: impl Future<Output = Result<(), RaftNodeError>>) {
        if let Err(error) = task.await {
            self.fatal.send_modify(|fatal| {
                fatal.get_or_insert(Arc::new(error));
            });
        }
    }

    /// Waits for the first error of a critical task.
    pub(super) async fn failed(&self) -> Arc<RaftNodeError> {
        let mut fatal = self.fatal.subscribe();
        let error = fatal.wait_for(Option::is_some).await;
        let error = error.ok().and_then(|error| error.clone());
        error.expect("the sender lives as long as `self`")
    }

    /// Cancels all tasks.
    pub(super) fn cancel(&self) {
        self.cancel.cancel();
        self.tracker.close();
    }

    /// Waits until all tasks have ended after [`RaftTasks::cancel`].
    pub(super) async fn join(&self) {
        self.tracker.wait().await;
    }
}
