//! The background tasks of the local Raft node, and their first fatal error.

use std::sync::Arc;

use dfs_rpc::task_group::TaskGroup;
use futures::FutureExt as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::error::RaftNodeError;

/// A [`TaskGroup`] that also records the first error of its critical tasks. Clones share the group.
#[derive(Clone, Default)]
pub(crate) struct RaftTasks {
    group: TaskGroup,
    fatal: watch::Sender<Option<Arc<RaftNodeError>>>,
}

impl RaftTasks {
    /// Runs `task` until it ends or the group is cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.group.spawn_until_stopped(task.boxed());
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
        let task = start(self.group.stop_token().clone());
        self.group.spawn(self.clone().record_failure(task));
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
        self.group.stop();
    }

    /// Waits until all tasks have ended after [`RaftTasks::cancel`].
    pub(super) async fn join(&self) {
        self.group.join().await;
    }
}
