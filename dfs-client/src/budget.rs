//! Divides the client's memory budget between the write buffers and read windows of all open files.
//!
//! A quarter of the budget is reserved for reads. A caller that holds no permit may exceed the
//! budget with a forced permit, which prevents deadlock. This applies to a writer's first buffer
//! and to the part that a reader is waiting for.
//!
//! When the budget is exhausted, idle writers release their memory. At twice the budget, all other
//! writers do too, so that usage does not grow with the number of open files.

use std::sync::Arc;

use dfs_rpc::memory_budget::{MemoryBudget, MemoryPermit};

/// Smallest budget, in bytes.
const BYTES_MIN: u64 = 16 << 10;

#[derive(Debug)]
pub(crate) struct ClientMemory {
    total: MemoryBudget,
    /// The part of `total` that writers may use.
    writes: MemoryBudget,
}

impl ClientMemory {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        let bytes = bytes.max(BYTES_MIN);
        let total = MemoryBudget::new(bytes);
        let writes = total.sub_budget(bytes - bytes / 4);
        Arc::new(Self { total, writes })
    }

    /// Returns the current and the peak usage in bytes.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.total.used(), self.total.peak())
    }

    /// Acquires memory for a reader if it is available.
    pub(crate) fn try_acquire_for_read(&self, bytes: u64) -> Option<MemoryPermit> {
        self.total.try_acquire(bytes)
    }

    /// Acquires memory for a part that a reader is waiting for, even beyond the budget.
    pub(crate) fn acquire_for_read(&self, bytes: u64) -> MemoryPermit {
        self.try_acquire_for_read(bytes)
            .unwrap_or_else(|| self.force_acquire(bytes))
    }

    /// Acquires memory for a writer if it is available.
    pub(crate) fn try_acquire_for_write(&self, bytes: u64) -> Option<MemoryPermit> {
        self.writes.try_acquire(bytes)
    }

    /// Acquires memory for a writer, waiting until it is available.
    pub(crate) async fn acquire_for_write(&self, bytes: u64) -> MemoryPermit {
        self.writes.acquire(bytes).await
    }

    /// Returns whether usage is at least twice the budget.
    pub(crate) fn is_far_exceeded(&self) -> bool {
        self.total.used() / 2 >= self.total.capacity()
    }

    /// Acquires memory beyond the budget.
    pub(crate) fn force_acquire(&self, bytes: u64) -> MemoryPermit {
        self.total.force(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn writers_leave_a_quarter_to_readers() {
        let budget = ClientMemory::new(64 << 10);
        let write = budget
            .try_acquire_for_write(48 << 10)
            .expect("writers may use three quarters");
        assert!(budget.try_acquire_for_write(1).is_none());
        let read = budget
            .try_acquire_for_read(16 << 10)
            .expect("readers may use the last quarter");
        assert!(budget.try_acquire_for_read(1).is_none());
        assert_eq!(budget.usage(), (64 << 10, 64 << 10));
        drop((write, read));
        assert_eq!(budget.usage().0, 0);
    }

    #[tokio::test]
    async fn waiting_writer_gets_released_memory() {
        let budget = ClientMemory::new(64 << 10);
        let mut first = budget.acquire_for_write(8 << 10).await;
        first.merge(budget.acquire_for_write(40 << 10).await);
        let waiting = tokio::spawn({
            let budget = budget.clone();
            async move { budget.acquire_for_write(4 << 10).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(first);
        waiting.await.expect("granted");
        // A request for more than the whole budget is capped, so it does not wait for ever.
        drop(budget.acquire_for_write(1 << 40).await);
        assert_eq!(budget.usage().0, 0);
    }
}
