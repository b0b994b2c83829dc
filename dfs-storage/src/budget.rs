//! Limits the memory for chunk bytes in flight: uploads, copies from other nodes, and reads.
//!
//! Uploads and copies have separate budgets, because an upload on this node waits for copies on other nodes. With a
//! common budget, two nodes could wait for each other forever. A copy waits only for its own disk, so it always ends.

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

/// How long a request waits for memory before it is refused.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// Most requests that may wait for memory. This also bounds the bytes that the transport has already received for them.
const WAITING_MAX: usize = 64;

/// A budget in bytes.
#[derive(Debug)]
pub struct Budget {
    permits: Arc<Semaphore>,
    total: usize,
    waiting: AtomicUsize,
    wait_max: Duration,
}

/// Bytes taken from a budget; returned when this is dropped.
#[derive(Debug)]
pub struct Grant(Arc<Mutex<Option<OwnedSemaphorePermit>>>);

impl Grant {
    fn new(permit: OwnedSemaphorePermit) -> Self {
        Self(Arc::new(Mutex::new(Some(permit))))
    }

    /// A handle to the grant, to be kept when the grant is passed to work that may never end.
    #[must_use]
    pub fn lent(&self) -> Lent {
        Lent(Arc::downgrade(&self.0))
    }
}

/// A handle to a grant that someone else holds.
#[derive(Debug)]
pub struct Lent(Weak<Mutex<Option<OwnedSemaphorePermit>>>);

impl Lent {
    /// Returns the bytes to the budget, whoever holds the grant. Work on a disk that hangs must not keep memory from
    /// others.
    pub fn reclaim(&self) {
        if let Some(permit) = self.0.upgrade() {
            drop(permit.lock().take());
        }
    }

    /// Returns all but `bytes` to the budget.
    pub fn keep(&self, bytes: usize) {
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

impl Budget {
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
    pub async fn take(&self, bytes: usize) -> Result<Grant, RpcError> {
        if let Some(grant) = self.try_take(bytes) {
            return Ok(grant);
        }
        let overloaded = || {
            RpcError::new(
                ErrorCode::Overloaded,
                "no memory for this request within the deadline",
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
            .map(Grant::new)
            .ok_or_else(overloaded)
    }

    /// Takes `bytes` if they are available now.
    #[must_use]
    pub fn try_take(&self, bytes: usize) -> Option<Grant> {
        self.permits
            .clone()
            .try_acquire_many_owned(self.clamped(bytes))
            .ok()
            .map(Grant::new)
    }

    /// Whether requests are waiting for memory. Transfers that hold memory without making progress are then given up
    /// sooner.
    #[must_use]
    pub fn contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    fn clamped(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.total)).expect("the total fits 32 bits")
    }
}

/// The budgets of a node.
#[derive(Debug)]
pub struct Budgets {
    /// Chunks that clients upload here.
    pub uploads: Budget,
    /// Chunks that other nodes copy here.
    pub copies: Budget,
    /// Chunks that are read here.
    pub reads: Budget,
}

impl Budgets {
    /// Divides `total` bytes: three eighths each for uploads and copies, the rest for reads.
    #[must_use]
    pub fn new(total: usize) -> Self {
        let part = total / 8 * 3;
        Self {
            uploads: Budget::new(part),
            copies: Budget::new(part),
            reads: Budget::new(total - 2 * part),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waits_in_order_and_gives_up() {
        let budget = Arc::new(Budget {
            wait_max: Duration::from_millis(200),
            ..Budget::new(10)
        });
        let first = budget.take(8).await.expect("free");
        let waiter = tokio::spawn({
            let budget = budget.clone();
            async move { budget.take(100).await }
        });
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(budget.contended());
        assert!(budget.try_take(3).is_none());
        drop(first);
        let all = waiter.await.expect("joins").expect("granted");
        let error = budget.take(1).await.expect_err("nothing left");
        assert_eq!(error.code, ErrorCode::Overloaded);
        drop(all);
        assert!(!budget.contended() && budget.try_take(10).is_some());
        let stuck = budget.take(10).await.expect("free");
        let lent = stuck.lent();
        lent.reclaim();
        let next = budget.try_take(10).expect("free again");
        lent.reclaim();
        drop(stuck);
        assert!(budget.try_take(1).is_none(), "given back once");
        next.lent().keep(11);
        assert!(budget.try_take(1).is_none(), "nothing was too much");
        next.lent().keep(4);
        assert!(budget.try_take(7).is_none() && budget.try_take(6).is_some());
        drop(next);
        assert!(budget.try_take(10).is_some());
    }
}
