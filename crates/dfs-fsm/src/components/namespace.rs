//! The allocation of inode numbers. Clients lease ranges of numbers for their new files. A
//! *restricted* credential (confined to a subtree, read-only, or mapped to another user) is not
//! trusted, and leases from a pool of its own.

use dfs_types::{CredentialId, InodeId, MetaGroupId};
use imbl::OrdMap;
use prost::Message;

use super::inode_pool::{INODE_POOLS, InodePool};
use crate::{
    error::ApplyError,
    kv::{TableId, TableSchema, Tables, protobuf_record},
    records::ExtentMapId,
};

/// The end of the range of inode numbers that this metadata Raft group may assign. The higher
/// numbers are reserved for other groups.
const INODES_END: InodeId = MetaGroupId::ROOT.inodes().end;

/// The allocation of inode numbers, and the number of inodes.
#[derive(Clone, Debug)]
pub(crate) struct NamespaceState {
    totals: StoredNamespaceTotals,
    pools: OrdMap<CredentialId, InodePool>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct StoredNamespaceTotals {
    #[prost(uint64, tag = "1")]
    next_ino: u64,
    #[prost(uint64, tag = "2")]
    inodes: u64,
    #[prost(uint64, tag = "3")]
    last_extent_map: u64,
}
protobuf_record!(StoredNamespaceTotals);

const NAMESPACE_TOTALS: TableSchema<(), StoredNamespaceTotals> =
    TableSchema::new(TableId::NamespaceTotals);

impl NamespaceState {
    pub(crate) fn load(tables: &Tables) -> Self {
        let initial = StoredNamespaceTotals {
            next_ino: InodeId::ROOT.0 + 1,
            inodes: 0,
            last_extent_map: 0,
        };
        Self {
            totals: tables.get(NAMESPACE_TOTALS, &()).unwrap_or(initial),
            pools: tables.load_map(INODE_POOLS),
        }
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        tables.put(NAMESPACE_TOTALS, &(), &self.totals);
        tables.save_map(INODE_POOLS, &saved.pools, &self.pools);
    }

    /// The number of inodes, including the trash and garbage.
    pub(crate) fn inode_count(&self) -> u64 {
        self.totals.inodes
    }

    pub(crate) fn count_inodes(&mut self, change: i64) {
        self.totals.inodes = self.totals.inodes.saturating_add_signed(change);
    }

    /// The lowest number that has been neither assigned nor leased.
    pub(crate) fn next_ino(&self) -> InodeId {
        InodeId(self.totals.next_ino)
    }

    pub(crate) fn is_allocated(&self, ino: InodeId) -> bool {
        (InodeId::ROOT..self.next_ino()).contains(&ino)
    }

    /// Returns the first of `count` consecutive unused inode numbers.
    pub(crate) fn allocate(&mut self, count: u32) -> Result<InodeId, ApplyError> {
        let first = self.next_ino();
        let end = first.0 + u64::from(count);
        if end > INODES_END.0 {
            return Err(ApplyError::InodeNumbersExhausted);
        }
        self.totals.next_ino = end;
        Ok(first)
    }

    pub(crate) fn allocate_extent_map(&mut self) -> ExtentMapId {
        self.totals.last_extent_map += 1;
        ExtentMapId(self.totals.last_extent_map)
    }

    /// After a restore of the metadata, skips the inode numbers that the lost, later state may have
    /// assigned. Also forgets which numbers were leased to restricted credentials.
    pub(crate) fn skip_inodes(&mut self, count: u64) {
        self.totals.next_ino = self.totals.next_ino.saturating_add(count).min(INODES_END.0);
        self.pools.clear();
    }

    pub(crate) fn is_leased_to(&self, credential: CredentialId, ino: InodeId) -> bool {
        let pool = self.pools.get(&credential);
        pool.is_some_and(|pool| pool.contains(ino))
    }

    /// Whether all numbers in the pools are allocated.
    #[cfg(feature = "test-support")]
    pub(crate) fn has_valid_pools(&self) -> bool {
        let mut pools = self.pools.values();
        pools.all(|pool| pool.is_below(self.next_ino()))
    }

    /// Leases `count` inode numbers to a restricted credential from its own pool; see `inode_pool`.
    pub(crate) fn lease_from_pool(
        &mut self,
        now_ns: i64,
        credential: CredentialId,
        count: u32,
    ) -> Result<InodeId, ApplyError> {
        let mut pool = self.pools.get(&credential).cloned().unwrap_or_default();
        let first = pool.lease(now_ns, count, |size| self.allocate(size))?;
        self.pools.insert(credential, pool);
        Ok(first)
    }
}
