//! Memory budgets for chunk data in flight: uploads, incoming replicas and reads.
//!
//! Uploads and incoming replicas have separate budgets because an upload on this node waits for
//! replicas on other nodes, so a shared budget could deadlock two nodes. An incoming replica waits
//! only for the local disk and therefore always completes.
//!
//! Background jobs and degraded reads hold memory while they read from other nodes, so each has a
//! budget of its own too. So have the replicas that jobs send: they wait longer for the disk than those of
//! clients, whose budget they would fill. These come on top of the configured total, which most nodes never exceed.

use std::time::Duration;

use dfs_proto::v1::IoClass;
use dfs_rpc::memory_budget::{MemoryBudget, WaitLimit};

/// When a request that is waiting for memory is rejected. The number of waiters also bounds the
/// data that the transport has buffered for them.
pub(crate) const WAIT_LIMIT: WaitLimit = WaitLimit {
    timeout: Duration::from_secs(10),
    waiters: 64,
};

/// The memory budgets of a storage node.
#[derive(Debug)]
pub(crate) struct NodeBudgets {
    uploads: MemoryBudget,
    replicas: MemoryBudget,
    job_replicas: MemoryBudget,
    reads: MemoryBudget,
    jobs: MemoryBudget,
    decodes: MemoryBudget,
}

impl NodeBudgets {
    /// Splits `total` bytes: 3/8 each for uploads and incoming replicas, the rest for reads. Jobs,
    /// their replicas and degraded reads get a further quarter each.
    pub(crate) fn new(total: u64) -> Self {
        let write_budget_bytes = total / 8 * 3;
        Self {
            uploads: MemoryBudget::new(write_budget_bytes),
            replicas: MemoryBudget::new(write_budget_bytes),
            job_replicas: MemoryBudget::new(total / 4),
            reads: MemoryBudget::new(total - 2 * write_budget_bytes),
            jobs: MemoryBudget::new(total / 4),
            decodes: MemoryBudget::new(total / 4),
        }
    }

    /// Returns the budget for chunks that clients upload.
    pub(crate) fn uploads(&self) -> &MemoryBudget {
        &self.uploads
    }

    /// Returns the budget for replicas received from other storage nodes.
    pub(crate) fn replicas(&self, class: IoClass) -> &MemoryBudget {
        match class {
            IoClass::Client => &self.replicas,
            _ => &self.job_replicas,
        }
    }

    /// Returns the budget for chunks being read.
    pub(crate) fn reads(&self) -> &MemoryBudget {
        &self.reads
    }

    /// Returns the budget for compaction and stripe jobs.
    pub(crate) fn jobs(&self) -> &MemoryBudget {
        &self.jobs
    }

    /// Returns the budget for degraded reads.
    pub(crate) fn decodes(&self) -> &MemoryBudget {
        &self.decodes
    }
}
