//! The inode numbers of restricted credentials, which are confined to a subtree, read-only, or
//! mapped to another user, and whose clients are not trusted.
//!
//! Clients choose the numbers of their new files from ranges that they have leased. If a commit
//! creates a file whose inode exists already, the commit is applied to that inode. A client that
//! could create an inode with another client's number would therefore receive that client's data.
//! To prevent this, the numbers of each restricted credential come from its own pool. The pool
//! outlives sessions. Its record stays small, because each block of numbers is at least twice as
//! large as the previous block.

use dfs_types::{CredentialId, InodeId};
use prost::Message;

use crate::{
    error::ApplyError,
    kv::{TableId, TableSchema, protobuf_record},
};

/// A restricted credential gets 100,000 numbers per second, so it needs over five years to use up
/// the inode numbers of a metadata Raft group.
const NS_PER_NUMBER: i64 = 10_000;
/// The burst that the rate limit allows, as time at the regular rate: six million numbers.
const BURST_NS: i64 = 60_000_000_000;

pub(super) const INODE_POOLS: TableSchema<CredentialId, InodePool> =
    TableSchema::new(TableId::InodePools);

/// The inode numbers that belong to one restricted credential.
#[derive(Clone, PartialEq, Message)]
pub(super) struct InodePool {
    #[prost(message, repeated, tag = "1")]
    blocks: Vec<InodeBlock>,
    /// How many numbers at the end of the last block have not been leased.
    #[prost(uint32, tag = "2")]
    unused: u32,
    /// The state of the rate limiter: the time, in nanoseconds, at which a credential that leases
    /// at exactly the allowed rate would have leased all numbers so far.
    #[prost(int64, tag = "3")]
    due_ns: i64,
}
protobuf_record!(InodePool);

#[derive(Clone, Copy, PartialEq, Message)]
struct InodeBlock {
    #[prost(uint64, tag = "1")]
    start: u64,
    #[prost(uint32, tag = "2")]
    size: u32,
}

impl InodeBlock {
    fn end(self) -> u64 {
        self.start + u64::from(self.size)
    }
}

impl InodePool {
    pub(crate) fn contains(&self, ino: InodeId) -> bool {
        let mut blocks = self.blocks.iter();
        blocks.any(|block| (block.start..block.end()).contains(&ino.0))
    }

    #[cfg(feature = "test-support")]
    pub(super) fn is_below(&self, next_ino: InodeId) -> bool {
        self.blocks.iter().all(|block| block.end() <= next_ino.0)
    }

    /// Returns the first of `count` consecutive numbers. `allocate` provides a new block of the
    /// given size.
    pub(super) fn lease(
        &mut self,
        now_ns: i64,
        count: u32,
        allocate: impl FnOnce(u32) -> Result<InodeId, ApplyError>,
    ) -> Result<InodeId, ApplyError> {
        if self.due_ns > now_ns.saturating_add(BURST_NS) {
            return Err(ApplyError::LeaseRateExceeded);
        }
        let cost_ns = i64::from(count) * NS_PER_NUMBER;
        self.due_ns = self.due_ns.max(now_ns).saturating_add(cost_ns);
        let mut block = self.blocks.last().copied().unwrap_or_default();
        if self.unused < count {
            block.size = block.size.saturating_mul(2).max(count);
            block.start = allocate(block.size)?.0;
            self.unused = block.size;
            self.blocks.push(block);
        }
        let first = block.end() - u64::from(self.unused);
        self.unused -= count;
        Ok(InodeId(first))
    }
}
