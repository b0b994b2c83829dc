//! Memory budgets, which apply backpressure to chunk transfers.
//!
//! A budget only does accounting: a caller acquires a [`MemoryPermit`] before it allocates, and
//! drops the permit together with the memory. Waiters are served in FIFO order. A request larger
//! than the budget is granted the whole budget, so that it cannot wait forever.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limit on the bytes in use. Clones share the budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    semaphore: Arc<Semaphore>,
    /// Number of permits of `semaphore`.
    units: u32,
    shared: Arc<Accounting>,
}

/// State shared by a budget and its permits.
#[derive(Debug)]
struct Accounting {
    /// Bytes per semaphore permit: 1, unless the capacity exceeds the 32 bits of a permit count.
    unit_bytes: u64,
    used: AtomicU64,
    peak: AtomicU64,
    grants: AtomicU64,
    /// The number of waiting requests. A budget and the budgets from its `share` method use the
    /// same counter.
    waiters: Arc<AtomicUsize>,
}

/// Bounds on waiting for memory; see [`MemoryBudget::acquire_within`].
#[derive(Clone, Copy, Debug)]
pub struct WaitLimit {
    /// Maximum time to wait.
    pub timeout: Duration,
    /// Maximum number of waiting requests.
    pub waiters: usize,
}

/// The reason that memory was not granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BudgetError {
    /// [`WaitLimit::waiters`] was reached.
    #[error("cannot allocate {bytes} bytes: too many requests are waiting for memory")]
    QueueFull {
        /// Bytes requested.
        bytes: u64,
    },
    /// [`WaitLimit::timeout`] expired.
    #[error("cannot allocate {bytes} bytes: no memory became available within {timeout:?}")]
    TimedOut {
        /// Bytes requested.
        bytes: u64,
        /// The time waited.
        timeout: Duration,
    },
}

impl From<BudgetError> for RpcError {
    fn from(error: BudgetError) -> Self {
        Self::new(ErrorCode::Overloaded, error.to_string())
    }
}

impl MemoryBudget {
    /// Creates a budget of `bytes`, at least 1.
    #[must_use]
    pub fn new(bytes: u64) -> Self {
        Self::with_waiters(bytes, Arc::default())
    }

    /// Creates a *share*: a budget of `bytes` that limits one user of this budget. That user
    /// acquires a permit from the share and a permit from this budget, and joins them with
    /// [`MemoryPermit::with_share`]. A request that waits for the share also makes this budget
    /// [contended](Self::is_contended).
    #[must_use]
    pub fn share(&self, bytes: u64) -> Self {
        Self::with_waiters(bytes, self.shared.waiters.clone())
    }

    fn with_waiters(bytes: u64, waiters: Arc<AtomicUsize>) -> Self {
        let shared = Arc::new(Accounting {
            unit_bytes: bytes.div_ceil(u32::MAX.into()).max(1),
            used: AtomicU64::new(0),
            peak: AtomicU64::new(0),
            grants: AtomicU64::new(0),
            waiters,
        });
        let units = u32::try_from(bytes / shared.unit_bytes)
            .unwrap_or(u32::MAX)
            .max(1);
        Self {
            semaphore: Arc::new(Semaphore::new(units as usize)),
            units,
            shared,
        }
    }

    /// Returns the size of the budget in bytes.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        u64::from(self.units) * self.shared.unit_bytes
    }

    /// Returns the bytes currently granted, including forced permits.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.shared.used.load(Ordering::Relaxed)
    }

    /// Returns the highest value of [`MemoryBudget::used`] so far.
    #[must_use]
    pub fn peak(&self) -> u64 {
        self.shared.peak.load(Ordering::Relaxed)
    }

    /// Returns the number of permits granted so far, not counting those from `force`. A waiter can
    /// use it to see whether the queue advances.
    #[must_use]
    pub fn grants(&self) -> u64 {
        self.shared.grants.load(Ordering::Relaxed)
    }

    /// Returns whether any request is waiting for memory.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        self.shared.waiters.load(Ordering::Relaxed) > 0
    }

    /// Acquires `bytes` if they are available now.
    #[must_use]
    pub fn try_acquire(&self, bytes: u64) -> Option<MemoryPermit> {
        let permit = self
            .semaphore
            .clone()
            .try_acquire_many_owned(self.units_for(bytes))
            .ok()?;
        Some(self.grant(Some(permit), bytes))
    }

    /// Acquires `bytes`, waiting for as long as necessary.
    ///
    /// # Cancel safety
    /// Cancel safe, but cancelling loses the position in the queue.
    pub async fn acquire(&self, bytes: u64) -> MemoryPermit {
        if let Some(permit) = self.try_acquire(bytes) {
            return permit;
        }
        let _waiter = Waiter::register(&self.shared);
        self.wait_for(bytes).await
    }

    /// Acquires `bytes`, waiting within the bounds of `limit`.
    ///
    /// # Errors
    /// One of the bounds was reached.
    ///
    /// # Cancel safety
    /// See [`MemoryBudget::acquire`].
    pub async fn acquire_within(
        &self,
        bytes: u64,
        limit: WaitLimit,
    ) -> Result<MemoryPermit, BudgetError> {
        if let Some(permit) = self.try_acquire(bytes) {
            return Ok(permit);
        }
        let waiter = Waiter::register(&self.shared);
        if waiter.position >= limit.waiters {
            return Err(BudgetError::QueueFull { bytes });
        }
        let timeout = limit.timeout;
        tokio::time::timeout(timeout, self.wait_for(bytes))
            .await
            .map_err(|_| BudgetError::TimedOut { bytes, timeout })
    }

    /// Grants `bytes` regardless of the limit, for a caller that would deadlock if it waited. The
    /// bytes count towards [`MemoryBudget::used`] but do not delay other requests.
    #[must_use]
    pub fn force(&self, bytes: u64) -> MemoryPermit {
        self.grant(None, bytes)
    }

    async fn wait_for(&self, bytes: u64) -> MemoryPermit {
        let permit = self
            .semaphore
            .clone()
            .acquire_many_owned(self.units_for(bytes))
            .await;
        self.grant(Some(permit.expect("the semaphore is never closed")), bytes)
    }

    fn units_for(&self, bytes: u64) -> u32 {
        let units = bytes.div_ceil(self.shared.unit_bytes);
        u32::try_from(units).map_or(self.units, |units| units.min(self.units))
    }

    fn grant(&self, permit: Option<OwnedSemaphorePermit>, bytes: u64) -> MemoryPermit {
        let used = self.shared.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.shared.peak.fetch_max(used, Ordering::Relaxed);
        if permit.is_some() {
            self.shared.grants.fetch_add(1, Ordering::Relaxed);
        }
        MemoryPermit(Arc::new(Mutex::new(Charge {
            shared: self.shared.clone(),
            permit,
            bytes,
            share: None,
        })))
    }
}

/// Counts a request as waiting until dropped.
struct Waiter<'a> {
    shared: &'a Accounting,
    /// Number of requests that were already waiting.
    position: usize,
}

impl<'a> Waiter<'a> {
    fn register(shared: &'a Accounting) -> Self {
        let position = shared.waiters.fetch_add(1, Ordering::Relaxed);
        Self { shared, position }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.shared.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Bytes granted by a [`MemoryBudget`], released on drop.
#[derive(Debug)]
pub struct MemoryPermit(Arc<Mutex<Charge>>);

/// A handle that can release a [`MemoryPermit`] owned by someone else, such as a thread that is
/// blocked on a hung disk.
#[derive(Debug)]
pub struct WeakPermit(Weak<Mutex<Charge>>);

#[derive(Debug)]
struct Charge {
    shared: Arc<Accounting>,
    /// `None` if the bytes were forced.
    permit: Option<OwnedSemaphorePermit>,
    bytes: u64,
    share: Option<MemoryPermit>,
}

impl MemoryPermit {
    /// Makes `share`, a permit for the same bytes from a [share](MemoryBudget::share), shrink and
    /// end with this permit. The result must not be [merged](Self::merge).
    #[must_use]
    pub fn with_share(self, share: Self) -> Self {
        self.0.lock().share = Some(share);
        self
    }

    /// Adds the bytes of `other`, which must come from the same budget.
    pub fn merge(&mut self, other: Self) {
        let mut ours = self.0.lock();
        let mut theirs = other.0.lock();
        debug_assert!(Arc::ptr_eq(&ours.shared, &theirs.shared));
        ours.bytes += std::mem::take(&mut theirs.bytes);
        match (&mut ours.permit, theirs.permit.take()) {
            (Some(held), Some(permit)) => held.merge(permit),
            (held @ None, permit) => *held = permit,
            (Some(_), None) => {}
        }
    }

    /// Returns a handle that does not keep the bytes acquired.
    #[must_use]
    pub fn downgrade(&self) -> WeakPermit {
        WeakPermit(Arc::downgrade(&self.0))
    }
}

impl WeakPermit {
    /// Releases all bytes of the permit. Idempotent.
    pub fn release(&self) {
        self.shrink_to(0);
    }

    /// Releases all but `bytes` of the permit. Does nothing if it is already that small.
    pub fn shrink_to(&self, bytes: u64) {
        if let Some(charge) = self.0.upgrade() {
            charge.lock().shrink_to(bytes);
        }
    }
}

impl Charge {
    fn shrink_to(&mut self, bytes: u64) {
        let released = self.bytes.saturating_sub(bytes);
        self.bytes -= released;
        self.shared.used.fetch_sub(released, Ordering::Relaxed);
        let kept_units =
            usize::try_from(bytes.div_ceil(self.shared.unit_bytes)).unwrap_or(usize::MAX);
        if let Some(permit) = &mut self.permit {
            drop(permit.split(permit.num_permits().saturating_sub(kept_units)));
        }
        if let Some(share) = &self.share {
            share.0.lock().shrink_to(bytes);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shared.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: WaitLimit = WaitLimit {
        timeout: Duration::from_millis(20),
        waiters: 1,
    };

    #[tokio::test]
    async fn waiters_are_served_in_order_and_bounded() {
        let budget = MemoryBudget::new(10);
        let first = budget.acquire(8).await;
        let waiter = tokio::spawn({
            let budget = budget.clone();
            async move { budget.acquire(100).await }
        });
        tokio::task::yield_now().await;
        assert!(budget.is_contended());
        assert!(budget.try_acquire(1).is_none(), "the waiter has priority");
        let error = budget.acquire_within(1, LIMIT).await.expect_err("full");
        assert_eq!(error, BudgetError::QueueFull { bytes: 1 });
        drop(first);
        let all = waiter.await.expect("joins");
        let error = budget.acquire_within(1, LIMIT).await.expect_err("in use");
        assert!(matches!(error, BudgetError::TimedOut { .. }));
        assert_eq!(RpcError::from(error).code, ErrorCode::Overloaded);
        drop(all);
        assert!(!budget.is_contended() && budget.try_acquire(10).is_some());
    }

    #[test]
    fn weak_permit_releases_and_shrinks() {
        let budget = MemoryBudget::new(10);
        let stuck = budget.try_acquire(10).expect("free");
        let weak = stuck.downgrade();
        weak.release();
        let next = budget.try_acquire(10).expect("released");
        weak.release();
        drop(stuck);
        assert!(budget.try_acquire(1).is_none(), "released only once");
        next.downgrade().shrink_to(11);
        assert!(budget.try_acquire(1).is_none(), "a permit cannot grow");
        next.downgrade().shrink_to(4);
        assert_eq!(budget.used(), 4);
        assert!(budget.try_acquire(7).is_none() && budget.try_acquire(6).is_some());
        drop(next);
        assert!(budget.try_acquire(10).is_some());
    }

    #[test]
    fn forced_permits_count_as_used_but_delay_nobody() {
        let budget = MemoryBudget::new(10);
        let mut permit = budget.force(20);
        permit.merge(budget.try_acquire(2).expect("free"));
        permit.merge(budget.try_acquire(4).expect("free"));
        assert_eq!((budget.used(), budget.grants()), (26, 2));
        assert!(budget.try_acquire(5).is_none());
        permit.downgrade().shrink_to(3);
        assert!(budget.try_acquire(8).is_none() && budget.try_acquire(7).is_some());
        drop(permit);
        assert_eq!((budget.used(), budget.peak()), (0, 26));
    }

    #[test]
    fn share_shrinks_and_ends_with_its_permit() {
        let budget = MemoryBudget::new(10);
        let share = budget.share(6);
        let permit = budget.try_acquire(6).expect("free");
        let permit = permit.with_share(share.try_acquire(6).expect("free"));
        permit.downgrade().shrink_to(2);
        assert_eq!((budget.used(), share.used()), (2, 2));
        drop(permit);
        assert!(share.try_acquire(6).is_some());
    }

    #[test]
    fn capacity_may_exceed_32_bits() {
        let budget = MemoryBudget::new(24 << 30);
        let _most = budget.try_acquire(23 << 30).expect("free");
        assert!(budget.try_acquire(2 << 30).is_none());
        assert!(budget.try_acquire(1 << 29).is_some());
    }
}
