//! The controller's table of operations in progress.
//!
//! An operation runs in its own task, so it continues when the caller's deadline cancels the RPC. A
//! clone that takes longer than the sidecar's timeout therefore still finishes: retries get
//! `ABORTED` while it runs, and find its result afterwards.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio::{sync::oneshot, task::JoinSet};
use tracing::Instrument as _;

use crate::{
    error::CsiError,
    layout::{NameKey, ObjectId},
};

/// Maximum number of concurrent operations. The external provisioner has 100 workers by default.
const OPERATIONS_MAX: usize = 256;

/// The object on which an operation needs exclusive access.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum OperationTarget {
    Volume(NameKey),
    Snapshot(NameKey),
}

/// The target of each operation, and the snapshot that the operation restores.
type PendingOperations = Arc<Mutex<HashMap<OperationTarget, Option<ObjectId>>>>;

/// Runs at most one operation per volume or snapshot.
#[derive(Default)]
pub(super) struct OperationTable {
    pending: PendingOperations,
    tasks: Mutex<JoinSet<()>>,
}

/// Exclusive access to a target, until it is dropped.
pub(super) struct OperationGuard {
    pending: PendingOperations,
    target: OperationTarget,
}

impl OperationTable {
    /// Reserves `target` for an operation. If the operation creates a volume from a snapshot,
    /// `source` is that snapshot, which cannot be deleted in the meantime.
    pub(super) fn begin(
        &self,
        target: OperationTarget,
        source: Option<ObjectId>,
    ) -> Result<OperationGuard, CsiError> {
        let mut pending = self.pending.lock();
        if pending.contains_key(&target) {
            return Err(CsiError::OperationPending);
        }
        if pending.len() >= OPERATIONS_MAX {
            return Err(CsiError::Overloaded);
        }
        pending.insert(target.clone(), source);
        Ok(OperationGuard {
            pending: self.pending.clone(),
            target,
        })
    }

    /// Returns whether a volume is being created from `snapshot`.
    pub(super) fn is_restoring(&self, snapshot: &ObjectId) -> bool {
        let pending = self.pending.lock();
        pending.values().flatten().any(|source| source == snapshot)
    }

    /// Runs `operation` to completion, even if the returned future is dropped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        guard: OperationGuard,
        operation: impl Future<Output = Result<T, CsiError>> + Send + 'static,
    ) -> Result<T, CsiError> {
        let (sender, receiver) = oneshot::channel();
        let span = tracing::info_span!("operation", on = ?guard.target);
        let task = async move {
            let result = operation.await;
            // The guard is dropped before the response is sent, so that the caller's next request
            // does not find the target still reserved.
            drop(guard);
            if let Err(Err(error)) = sender.send(result) {
                tracing::warn!(%error, "the operation failed after its request was cancelled");
            }
        };
        {
            let mut tasks = self.tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(task.instrument(span));
        }
        receiver.await.unwrap_or(Err(CsiError::Interrupted))
    }

    /// Cancels all operations and waits for their tasks. Retries complete them later.
    pub(super) async fn shutdown(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
    }
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.target);
    }
}
