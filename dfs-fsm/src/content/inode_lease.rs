//! Leases of inode numbers, with which clients create files.
//!
//! A commit that creates an existing inode is merged into it. A client that could create an inode
//! with another client's number would therefore receive that client's data. To prevent this, the
//! numbers of each restricted credential come from its own pool. The pool outlives sessions, and
//! stays small because each of its blocks is twice as large as the previous one.

use std::ops::Range;

use dfs_common::{CredentialId, InodeId, SessionId, commit::INODE_LEASE_MAX};
use serde::{Deserialize, Serialize};

use crate::{
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    state::MetaState,
};

/// A restricted credential gets 100,000 numbers per second, so it needs 89 years to use up 48 bits.
const NS_PER_NUMBER: i64 = 10_000;
/// How far a credential may be ahead of that rate: six million numbers.
const BURST_NS: i64 = 60_000_000_000;

/// The inode numbers that belong to one restricted credential.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct InodePool {
    blocks: Vec<Range<u64>>,
    /// The part of the last block that has not been leased.
    unused: Range<u64>,
    /// The time by which the rate limit allows all numbers leased so far, in nanoseconds.
    due_ns: i64,
}

impl InodePool {
    /// Returns whether all numbers of the pool are less than `next_ino`.
    pub(crate) fn is_below(&self, next_ino: u64) -> bool {
        let mut ranges = self.blocks.iter().chain([&self.unused]);
        ranges.all(|range| range.start <= range.end && range.end <= next_ino)
    }
}

impl MetaState {
    /// Returns whether `ino` is in the pool of a restricted credential.
    #[must_use]
    pub fn is_leased_to(&self, credential: CredentialId, ino: InodeId) -> bool {
        let pool = self.inode_pools.get(&credential);
        pool.is_some_and(|pool| pool.blocks.iter().any(|block| block.contains(&ino.0)))
    }

    pub(crate) fn lease_inodes(
        &mut self,
        now_ns: i64,
        session: SessionId,
        count: u32,
    ) -> ApplyResult {
        if !(1..=INODE_LEASE_MAX).contains(&count) {
            return Err(ApplyError::InvalidLeaseCount { count });
        }
        let first = match self.restricted_credential(session) {
            Some(credential) => self.lease_from_pool(now_ns, credential.id, count)?,
            None => self.allocate_inodes(count),
        };
        self.session_mut(session)?.has_leased_inodes = true;
        Ok(CommandReply::InodesLeased { first })
    }

    fn lease_from_pool(
        &mut self,
        now_ns: i64,
        credential: CredentialId,
        count: u32,
    ) -> Result<InodeId, ApplyError> {
        let mut pool = self
            .inode_pools
            .get(&credential)
            .cloned()
            .unwrap_or_default();
        if pool.due_ns > now_ns.saturating_add(BURST_NS) {
            return Err(ApplyError::LeaseRateExceeded);
        }
        let cost_ns = i64::from(count) * NS_PER_NUMBER;
        pool.due_ns = pool.due_ns.max(now_ns).saturating_add(cost_ns);
        if pool.unused.end - pool.unused.start < u64::from(count) {
            let last_size = pool.blocks.last().map_or(0, |last| last.end - last.start);
            let size = u32::try_from(last_size.saturating_mul(2))
                .unwrap_or(u32::MAX)
                .max(count);
            let start = self.allocate_inodes(size).0;
            pool.unused = start..start + u64::from(size);
            pool.blocks.push(pool.unused.clone());
        }
        let first = InodeId(pool.unused.start);
        pool.unused.start += u64::from(count);
        self.inode_pools.insert(credential, pool);
        Ok(first)
    }
}
