//! Directories, names, links, attributes and access control.

pub(crate) mod access;
pub(crate) mod attr;
pub(crate) mod dentry;
pub(crate) mod entries;
pub(crate) mod inode;
mod inode_pool;
pub(crate) mod inode_update;
pub(crate) mod invalidation;
pub(crate) mod link;
pub(crate) mod path;
pub(crate) mod query;
pub(crate) mod rename;

use dfs_common::{
    CredentialId, InodeId, MetaGroupId, SessionId, Timestamp, commit::INODE_LEASE_MAX,
};
use imbl::OrdMap;
use prost::Message;

use self::{
    inode::{Inode, InodeKind},
    inode_pool::{InodePool, InodePools},
    inode_update::InodeUpdate,
};
use crate::{
    ApplyError, ApplyResult, CommandReply, MetaState,
    kv::{TableId, TableSchema, Tables, protobuf_record},
};

/// The first inode number that belongs to another metadata group.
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
}
protobuf_record!(StoredNamespaceTotals);

struct NamespaceTotals;

impl TableSchema for NamespaceTotals {
    const ID: TableId = TableId::NamespaceTotals;
    type Key = ();
    type Value = StoredNamespaceTotals;
}

impl NamespaceState {
    pub(crate) fn load(tables: &Tables) -> Self {
        let initial = StoredNamespaceTotals {
            next_ino: InodeId::ROOT.0 + 1,
            inodes: 0,
        };
        Self {
            totals: tables.get::<NamespaceTotals>(&()).unwrap_or(initial),
            pools: tables.load_map::<InodePools>(),
        }
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        tables.put::<NamespaceTotals>(&(), &self.totals);
        tables.save_map::<InodePools>(&saved.pools, &self.pools);
    }

    /// The number of inodes, including the trash and garbage.
    pub(crate) fn inode_count(&self) -> u64 {
        self.totals.inodes
    }

    fn count_inodes(&mut self, change: i64) {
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

    /// Skips numbers that may be in use although this state has not assigned them, and ends all
    /// leases.
    pub(crate) fn skip_inodes(&mut self, count: u64) {
        self.totals.next_ino = self.totals.next_ino.saturating_add(count).min(INODES_END.0);
        self.pools.clear();
    }

    pub(crate) fn is_leased_to(&self, credential: CredentialId, ino: InodeId) -> bool {
        let pool = self.pools.get(&credential);
        pool.is_some_and(|pool| pool.contains(ino))
    }

    /// Whether all numbers in the pools are allocated.
    pub(crate) fn has_valid_pools(&self) -> bool {
        let mut pools = self.pools.values();
        pools.all(|pool| pool.is_below(self.next_ino()))
    }

    fn lease_from_pool(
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

/// Adds the root directory to an empty state.
pub(crate) fn create_root(state: &mut MetaState) {
    let root = Inode {
        nlink: 1,
        ..Inode::new(
            InodeKind::EMPTY_DIRECTORY,
            0o755,
            0,
            0,
            Timestamp::default(),
        )
    };
    InodeUpdate::create(InodeId::ROOT, root).store(state);
}

/// Sets the times of the root directory to the creation of the cluster.
pub(crate) fn init_root(state: &mut MetaState, now_ns: i64) {
    if let Ok(mut root) = InodeUpdate::load(state, InodeId::ROOT) {
        let now = Timestamp::from_ns(now_ns);
        root.atime = now;
        root.mtime = now;
        root.ctime = now;
        root.btime = now;
        root.store(state);
    }
}

/// Leases inode numbers to a session, with which it creates files.
pub(crate) fn lease_inodes(
    state: &mut MetaState,
    now_ns: i64,
    session: SessionId,
    count: u32,
) -> ApplyResult {
    if !(1..=INODE_LEASE_MAX).contains(&count) {
        return Err(ApplyError::InvalidLeaseCount { count });
    }
    let restricted = state.restricted_credential(session);
    let first = match restricted.map(|credential| credential.id) {
        Some(credential) => state.namespace.lease_from_pool(now_ns, credential, count)?,
        None => state.namespace.allocate(count)?,
    };
    state.cluster.sessions_mut().note_inode_lease(session);
    Ok(CommandReply::InodesLeased { first })
}
