//! Memory budgets for chunk data in flight: uploads, incoming replicas and reads.
//!
//! An *upload* is a chunk that a client sends to this node, and an *incoming replica* is a chunk
//! that another storage node sends. They have separate budgets, because an upload holds its memory
//! until other nodes have received their replicas. With a shared budget, two nodes that are full of
//! uploads could wait for each other forever. An incoming replica waits only for the local disk,
//! and therefore always completes.
//!
//! Compaction and erasure coding jobs hold memory while they read from other nodes, and so do
//! degraded reads, which decode a lost chunk from its stripe. Each therefore has its own budget
//! too. Incoming replicas have three budgets, for client writes, repair and background jobs: the
//! replicas of repair and background jobs wait longer for the disk, and would fill a budget that
//! they shared with the replicas of client writes. For the same reason, repair shares no budget
//! with background jobs. These extra budgets come on top of the configured total, but most nodes
//! never use enough of them to exceed it.

use std::{sync::Arc, time::Duration};

use dfs_proto::v1::IoClass;
use dfs_rpc::memory_budget::{MemoryBudget, WaitLimit};

use crate::upload_queue::UploadQueue;

/// The limits beyond which a request that waits for memory is rejected. The number of waiters also
/// bounds the data that the transport has buffered for them.
pub(crate) const WAIT_LIMIT: WaitLimit = WaitLimit {
    timeout: Duration::from_secs(10),
    waiters: 64,
};

/// Maximum number of streamed replicas that wait for one budget, however small they are.
const WAITING_REPLICAS_MAX: u64 = 4096;

/// Returns the limits beyond which a streamed replica of `bytes` that waits for `budget` is
/// rejected.
///
/// Every node admits a budget's worth of uploads, and each upload sends several replicas. In a busy
/// cluster, it is therefore normal that the replicas waiting on a node add up to a few times its
/// budget. More wait only on a node that is slower than the others, and those replicas are better
/// stored elsewhere.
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
    /// of the other budgets is a quarter of `total`, on top of it. Uploads get an extra eighth, but
    /// the uploads of one client credential never take more than 3/8, so that one client cannot
    /// block all others.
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
