//! Memory budgets for chunk data in flight: uploads, incoming replicas and reads.
//!
//! Uploads and incoming replicas have separate budgets because an upload on this node waits for
//! replicas on other nodes, so a shared budget could deadlock two nodes. An incoming replica waits
//! only for the local disk and therefore always completes.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// How long a request waits for memory before it is rejected.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of requests waiting for memory. This also bounds the data that the transport has
/// buffered for them.
const WAITING_MAX: usize = 64;

/// A budget in bytes.
#[derive(Debug)]
pub struct MemoryBudget {
    permits: Arc<Semaphore>,
    total: usize,
    waiting: AtomicUsize,
    wait_max: Duration,
}

/// Bytes taken from a budget; returned when this is dropped.
#[derive(Debug)]
pub struct MemoryPermit(Arc<Mutex<Option<OwnedSemaphorePermit>>>);

impl MemoryPermit {
    fn new(permit: OwnedSemaphorePermit) -> Self {
        Self(Arc::new(Mutex::new(Some(permit))))
    }

    /// A handle to the grant, to be kept when the grant is passed to work that may never end.
    #[must_use]
    pub fn downgrade(&self) -> WeakPermit {
        WeakPermit(Arc::downgrade(&self.0))
    }
}

/// A handle to a grant that someone else holds.
#[derive(Debug)]
pub struct WeakPermit(Weak<Mutex<Option<OwnedSemaphorePermit>>>);

impl WeakPermit {
    /// Returns the bytes to the budget, whoever holds the grant. Work on a disk that hangs must not keep memory from
    /// others.
    pub fn release(&self) {
        if let Some(permit) = self.0.upgrade() {
            drop(permit.lock().take());
        }
    }

    /// Returns all but `bytes` to the budget.
    pub fn shrink_to(&self, bytes: usize) {
        if let Some(permit) = self.0.upgrade()
            && let Some(permit) = permit.lock().as_mut()
        {
            drop(permit.split(permit.num_permits().saturating_sub(bytes)));
        }
    }
}

struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl MemoryBudget {
    /// A budget of `total` bytes.
    #[must_use]
    pub fn new(total: usize) -> Self {
        let total = total.clamp(1, u32::MAX as usize);
        Self {
            permits: Arc::new(Semaphore::new(total)),
            total,
            waiting: AtomicUsize::new(0),
            wait_max: WAIT_MAX,
        }
    }

    /// Takes `bytes`, and waits in line if they are not available. A request larger than the budget takes all of it.
    ///
    /// # Errors
    /// [`ErrorCode::Overloaded`] if too many requests are waiting already, or if it took too long.
    pub async fn acquire(&self, bytes: usize) -> Result<MemoryPermit, RpcError> {
        if let Some(grant) = self.try_acquire(bytes) {
            return Ok(grant);
        }
        let overloaded = || {
            RpcError::new(
                ErrorCode::Overloaded,
                "cannot allocate memory for the request before its deadline",
            )
        };
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= WAITING_MAX {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return Err(overloaded());
        }
        let _waiting = Waiting(&self.waiting);
        let permit = timeout(
            self.wait_max,
            self.permits.clone().acquire_many_owned(self.clamped(bytes)),
        )
        .await;
        permit
            .ok()
            .and_then(Result::ok)
            .map(MemoryPermit::new)
            .ok_or_else(overloaded)
    }

    /// Takes `bytes` if they are available now.
    #[must_use]
    pub fn try_acquire(&self, bytes: usize) -> Option<MemoryPermit> {
        self.permits
            .clone()
            .try_acquire_many_owned(self.clamped(bytes))
            .ok()
            .map(MemoryPermit::new)
    }

    /// Whether requests are waiting for memory. Transfers that hold memory without making progress are then given up
    /// sooner.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    fn clamped(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.total)).expect("the total fits 32 bits")
    }
}

/// The memory budgets of a storage node.
#[derive(Debug)]
pub struct NodeBudgets {
    /// Chunks uploaded by clients.
    pub uploads: MemoryBudget,
    /// Replicas received from other storage nodes.
    pub replicas: MemoryBudget,
    /// Chunks being read.
    pub reads: MemoryBudget,
}

impl NodeBudgets {
    /// Splits `total` bytes: 3/8 each for uploads and incoming replicas, the rest for reads.
    #[must_use]
    pub fn new(total: usize) -> Self {
        let part = total / 8 * 3;
        Self {
            uploads: MemoryBudget::new(part),
            replicas: MemoryBudget::new(part),
            reads: MemoryBudget::new(total - 2 * part),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiters_are_served_in_order_and_time_out() {
        let budget = Arc::new(MemoryBudget {
            wait_max: Duration::from_millis(200),
            ..MemoryBudget::new(10)
        });
        let first = budget.acquire(8).await.expect("free");
        let waiter = tokio::spawn({
            let budget = budget.clone();
            async move { budget.acquire(100).await }
        });
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(budget.is_contended());
        assert!(budget.try_acquire(3).is_none());
        drop(first);
        let all = waiter.await.expect("joins").expect("granted");
        let error = budget.acquire(1).await.expect_err("nothing left");
        assert_eq!(error.code, ErrorCode::Overloaded);
        drop(all);
        assert!(!budget.is_contended() && budget.try_acquire(10).is_some());
        let stuck = budget.acquire(10).await.expect("free");
        let downgrade = stuck.downgrade();
        downgrade.release();
        let next = budget.try_acquire(10).expect("free again");
        downgrade.release();
        drop(stuck);
        assert!(budget.try_acquire(1).is_none(), "released only once");
        next.downgrade().shrink_to(11);
        assert!(budget.try_acquire(1).is_none(), "shrinking to a larger size releases nothing");
        next.downgrade().shrink_to(4);
        assert!(budget.try_acquire(7).is_none() && budget.try_acquire(6).is_some());
        drop(next);
        assert!(budget.try_acquire(10).is_some());
    }
}
