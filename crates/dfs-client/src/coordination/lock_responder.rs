//! Answers the leader's *lock queries*. When a non-blocking lock of another client conflicts with a
//! lock of this one, the leader first asks whether that lock is about to be released.
//!
//! Queries and answers travel in the long poll for recalls. An answer that has to wait is computed
//! in a task of its own, so that it delays no acknowledgment of a recall.

use std::sync::Arc;

use dfs_proto::v1;
use dfs_types::InodeId;
use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::connection::meta_client::MetaClient;

/// The state of the locks of a client's closed files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReleaseProgress {
    /// No release is on its way to the leader.
    Settled,
    /// A closed file keeps its locks until a commit in progress has ended.
    Releasing,
}

/// Waits briefly for the releases of locks on a file that were on their way at the time of the
/// call. The leader waits 500 ms for the result.
pub type LockQueryHandler =
    Arc<dyn Fn(InodeId) -> BoxFuture<'static, ReleaseProgress> + Send + Sync>;

/// The answers that the leader is not known to have received.
#[derive(Default)]
pub(super) struct LockAnswers {
    unsent: Mutex<Vec<v1::LockAnswer>>,
    added: Notify,
}

impl LockAnswers {
    fn push(&self, id: u64, progress: ReleaseProgress) {
        let is_releasing = progress == ReleaseProgress::Releasing;
        self.unsent.lock().push(v1::LockAnswer { id, is_releasing });
    }

    /// Completes when a task has added an answer, which the poll in progress does not carry.
    pub(super) async fn added(&self) {
        self.added.notified().await;
    }
}

/// The state of the queries to one lease holder. Query ids are valid for one holder id.
#[derive(Default)]
pub(super) struct LockResponder {
    handler: Option<LockQueryHandler>,
    /// The highest id of a query that has been received.
    seen: u64,
    answers: Arc<LockAnswers>,
}

impl LockResponder {
    pub(super) fn set_handler(&mut self, handler: LockQueryHandler) {
        self.handler = Some(handler);
    }

    pub(super) fn answers(&self) -> Arc<LockAnswers> {
        Arc::clone(&self.answers)
    }

    pub(super) fn has_answers(&self) -> bool {
        !self.answers.unsent.lock().is_empty()
    }

    /// Returns the part of the next poll that concerns queries, if this client answers any.
    pub(super) fn report(&self) -> Option<v1::LockAnswers> {
        self.handler.as_ref().map(|_| v1::LockAnswers {
            seen: self.seen,
            answers: self.answers.unsent.lock().clone(),
        })
    }

    /// Records that the leader has received `report`.
    pub(super) fn confirm(&self, report: &v1::LockAnswers) {
        self.answers.unsent.lock().drain(..report.answers.len());
    }

    /// Forgets the queries to an earlier holder id.
    pub(super) fn reset(&mut self) {
        self.seen = 0;
        self.answers = Arc::default();
    }

    /// Begins to answer `queries`.
    pub(super) fn receive(&mut self, meta: &MetaClient, queries: &[v1::LockQuery]) {
        let Some(handler) = &self.handler else {
            return;
        };
        for &v1::LockQuery { id, ino } in queries {
            self.seen = self.seen.max(id);
            let mut progress = handler(InodeId(ino));
            if let Some(progress) = (&mut progress).now_or_never() {
                self.answers.push(id, progress);
                continue;
            }
            let answers = self.answers();
            meta.tasks().spawn_until_stopped(Box::pin(async move {
                answers.push(id, progress.await);
                answers.added.notify_one();
            }));
        }
    }
}
