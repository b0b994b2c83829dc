//! Memory budgets for chunk data in flight: uploads, incoming replicas and reads.
//!
//! Uploads and incoming replicas have separate budgets because an upload on this node waits for
//! replicas on other nodes, so a shared budget could deadlock two nodes. An incoming replica waits
//! only for the local disk and therefore always completes.
//!
//! Jobs and degraded reads hold memory while they read from other nodes, so each has a budget of its
//! own too. So have the replicas that jobs send: they wait longer for the disk than those of clients,
//! whose budget they would fill. For the same reason, repair shares no budget with background jobs.
//! These budgets come on top of the configured total, which most nodes never exceed.

use std::{sync::Arc, time::Duration};

use dfs_proto::v1::IoClass;
use dfs_rpc::memory_budget::{MemoryBudget, WaitLimit};

use crate::upload_queue::UploadQueue;

/// When a request that is waiting for memory is rejected. The number of waiters also bounds the
/// data that the transport has buffered for them.
pub(crate) const WAIT_LIMIT: WaitLimit = WaitLimit {
    timeout: Duration::from_secs(10),
    waiters: 64,
};

/// Maximum number of streamed replicas that wait for one budget, however small they are.
const WAITING_REPLICAS_MAX: u64 = 4096;

/// Returns when a streamed replica of `bytes` that is waiting for `budget` is rejected.
///
/// Each upload has several replicas, so in a busy cluster a few times the budget wait on every node.
/// Only a node that is slower than the others has more, and its replicas are better stored elsewhere.
pub(crate) fn replica_wait_limit(budget: &MemoryBudget, bytes: u64) -> WaitLimit {
    let waiters = (4 * budget.capacity() / bytes.max(1)).min(WAITING_REPLICAS_MAX);
    WaitLimit {
        waiters: WAIT_LIMIT.waiters.max(waiters as usize),
        ..WAIT_LIMIT
    }
}

/// The memory budgets of a storage node.
#[derive(Debug)]
pub(crate) struct NodeBudgets {
    uploads: Arc<UploadQueue>,
    replicas: MemoryBudget,
    repair_replicas: MemoryBudget,
    background_replicas: MemoryBudget,
    reads: MemoryBudget,
    repair_jobs: MemoryBudget,
    background_jobs: MemoryBudget,
    decodes: MemoryBudget,
}

impl NodeBudgets {
    /// Splits `total` bytes: 3/8 each for uploads and incoming replicas, the rest for reads. Each
    /// of the other budgets is a further quarter. Uploads have a further eighth, which only a second
    /// credential can use.
    pub(crate) fn new(total: u64) -> Self {
        let write_budget_bytes = total / 8 * 3;
        Self {
            uploads: Arc::new(UploadQueue::new(total / 2, write_budget_bytes, WAIT_LIMIT)),
            replicas: MemoryBudget::new(write_budget_bytes),
            repair_replicas: MemoryBudget::new(total / 4),
            background_replicas: MemoryBudget::new(total / 4),
            reads: MemoryBudget::new(total - 2 * write_budget_bytes),
            repair_jobs: MemoryBudget::new(total / 4),
            background_jobs: MemoryBudget::new(total / 4),
            decodes: MemoryBudget::new(total / 4),
        }
    }

    /// Returns the queue that grants the memory for chunks that clients upload.
    pub(crate) fn uploads(&self) -> &Arc<UploadQueue> {
        &self.uploads
    }

    /// Returns the budget for replicas received from other storage nodes.
    pub(crate) fn replicas(&self, class: IoClass) -> &MemoryBudget {
        match class {
            IoClass::Client => &self.replicas,
            IoClass::UrgentRepair | IoClass::Repair => &self.repair_replicas,
            IoClass::Background => &self.background_replicas,
        }
    }

    /// Returns the budget for chunks being read.
    pub(crate) fn reads(&self) -> &MemoryBudget {
        &self.reads
    }

    /// Returns the budget for compaction and stripe jobs.
    pub(crate) fn jobs(&self, class: IoClass) -> &MemoryBudget {
        match class {
            IoClass::Background => &self.background_jobs,
            _ => &self.repair_jobs,
        }
    }

    /// Returns the budget for degraded reads.
    pub(crate) fn decodes(&self) -> &MemoryBudget {
        &self.decodes
    }
}
