//! Measures the unlinked open files of subvolumes with a byte quota. These functions read from
//! disk.
//!
//! An unlinked file no longer counts towards the quota usage, and is never deleted while a client
//! has it open. A tenant could therefore fill the cluster with such files, so they have a separate
//! [limit](dfs_fsm::Subvolume::transient_limit). The leader enforces that limit, because the state
//! machine does not know which files are open. In a subvolume above the limit, and in the
//! subvolumes nested in it, new data is refused until files are closed or the sessions that have
//! them open end.

use std::collections::{BTreeMap, HashMap};

use dfs_fsm::{EXTENT_METADATA_BYTES, MetaState};
use dfs_types::{InodeId, SessionId, SubvolumeId};

use crate::leader::LeaderError;

/// The subvolumes whose unlinked open files exceed their limits.
#[derive(Debug, Default)]
pub(crate) struct UnlinkedExcess {
    subvolumes: HashMap<SubvolumeId, SubvolumeExcess>,
}

#[derive(Clone, Debug)]
struct SubvolumeExcess {
    path: String,
    bytes: u64,
    limit_bytes: u64,
    session: Option<SessionId>,
}

/// The unlinked files of one subvolume.
#[derive(Clone, Copy, Debug, Default)]
struct UnlinkedTotal {
    bytes: u64,
    /// The size in bytes and the inode number of the largest file.
    largest: Option<(u64, InodeId)>,
}

impl UnlinkedTotal {
    fn add(&mut self, bytes: u64, largest: Option<(u64, InodeId)>) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.largest = self.largest.max(largest);
    }
}

/// Returns the bytes that the file `ino` keeps from being freed.
///
/// A reference to one byte keeps a whole chunk stored, and unlinked files are not compacted. An
/// extent therefore counts with its length plus its proportional share of the unreferenced bytes of
/// its chunk, and at least with the size of its metadata record.
fn retained_bytes(metadata: &MetaState, ino: InodeId) -> u64 {
    let extents = metadata.namespace().extents(ino, 0).map(|extent| {
        let length = u64::from(extent.length);
        let chunk = metadata.chunks().get(extent.chunk);
        let share = chunk.and_then(|chunk| {
            (length * u64::from(chunk.length)).checked_div(chunk.referenced_bytes())
        });
        share.unwrap_or(0).max(length).max(EXTENT_METADATA_BYTES)
    });
    extents.fold(0, u64::saturating_add)
}

impl UnlinkedExcess {
    /// Adds up, by subvolume, the `open` files that have no name, and the `adopted` files. An
    /// adopted file counts for the subvolume that the map gives, instead of for its own. `user_of`
    /// returns a session that has a file open.
    pub(super) fn measure(
        metadata: &MetaState,
        open: impl Iterator<Item = InodeId>,
        adopted: &BTreeMap<InodeId, SubvolumeId>,
        user_of: impl Fn(InodeId) -> Option<SessionId>,
    ) -> Self {
        let namespace = metadata.namespace();
        let unlinked = open.filter(|ino| !adopted.contains_key(ino));
        let unlinked = unlinked.filter_map(|ino| namespace.getattr(ino).ok());
        let unlinked = unlinked
            .filter(|attr| attr.nlink == 0)
            .map(|attr| (attr.ino, attr.subvolume));
        // Sorted by depth and id, so that `pop_last` below visits nested subvolumes before the
        // subvolumes that enclose them.
        let mut totals: BTreeMap<(usize, SubvolumeId), UnlinkedTotal> = BTreeMap::new();
        for (ino, id) in unlinked.chain(adopted.iter().map(|(ino, id)| (*ino, *id))) {
            let lineage = || namespace.subvolumes().lineage(id);
            if let Some(innermost) = lineage().next()
                && lineage().any(|subvolume| subvolume.transient_limit().is_some())
            {
                let bytes = retained_bytes(metadata, ino);
                let total = totals.entry((lineage().count(), innermost.id)).or_default();
                total.add(bytes, Some((bytes, ino)));
            }
        }
        let mut exceeded = Vec::new();
        while let Some(((depth, id), total)) = totals.pop_last() {
            let mut lineage = namespace.subvolumes().lineage(id);
            let Some(subvolume) = lineage.next() else {
                continue;
            };
            let limit_bytes = subvolume.transient_limit().unwrap_or(u64::MAX);
            if total.bytes > limit_bytes {
                exceeded.push((subvolume, total, limit_bytes));
            }
            // A nested subvolume counts for the enclosing one only up to its own limit, above which
            // it gets no new data anyway. If the excess counted too, a tenant could block writes in
            // all neighboring subvolumes by opening and unlinking clones, which cost the tenant
            // nothing.
            if let Some(outer) = lineage.next() {
                let outer = totals.entry((depth - 1, outer.id)).or_default();
                outer.add(total.bytes.min(limit_bytes), total.largest);
            }
        }
        let exceeded = exceeded.into_iter().map(|(subvolume, total, limit_bytes)| {
            let path = metadata.namespace().path_of(subvolume.root);
            let excess = SubvolumeExcess {
                path: String::from_utf8_lossy(path.as_deref().unwrap_or(b"/")).into_owned(),
                bytes: total.bytes,
                limit_bytes,
                session: total.largest.and_then(|(_, ino)| user_of(ino)),
            };
            (subvolume.id, excess)
        });
        let exceeded: HashMap<_, _> = exceeded.collect();
        let subvolumes = metadata
            .namespace()
            .subvolumes()
            .iter()
            .filter_map(|subvolume| {
                let mut lineage = metadata.namespace().subvolumes().lineage(subvolume.id);
                let excess = lineage.find_map(|outer| exceeded.get(&outer.id))?;
                Some((subvolume.id, excess.clone()))
            });
        Self {
            subvolumes: subvolumes.collect(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.subvolumes.is_empty()
    }

    /// Returns an error if new data must be refused in the subvolume `id`.
    pub(crate) fn check(&self, id: SubvolumeId) -> Result<(), LeaderError> {
        let Some(excess) = self.subvolumes.get(&id) else {
            return Ok(());
        };
        Err(LeaderError::TooManyUnlinkedBytes {
            path: excess.path.clone(),
            bytes: excess.bytes,
            limit_bytes: excess.limit_bytes,
            session: excess.session,
        })
    }
}
