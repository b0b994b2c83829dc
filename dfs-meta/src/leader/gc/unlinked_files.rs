//! Measures the unlinked open files of subvolumes with a byte quota. Reads from disk.
//!
//! They are not part of the usage, and only the leader knows which files are open. A subvolume above
//! its [limit](Subvolume::transient_limit) gets no placements, which stops a program that
//! leaks descriptors. A hostile client can instead pin files that are already in the trash, so while
//! space is low, the pins beyond the limit do not protect garbage.

use std::collections::{BTreeMap, HashSet};

use dfs_common::{InodeId, SubvolumeId};
use dfs_fsm::{MetaState, Subvolume};

/// The unlinked open files that exceed the limits of their subvolumes.
#[derive(Debug, Default)]
pub(super) struct UnlinkedExcess {
    subvolumes: HashSet<SubvolumeId>,
    files: HashSet<InodeId>,
}

impl UnlinkedExcess {
    /// Adds up the `open` files that have no name. Those with the lowest inode numbers fit first.
    pub(super) fn measure(metadata: &MetaState, open: impl Iterator<Item = InodeId>) -> Self {
        let attrs = open.filter_map(|ino| metadata.getattr(ino).ok());
        let unlinked: BTreeMap<_, _> = attrs
            .filter(|attr| attr.nlink == 0)
            .map(|attr| (attr.ino, (attr.subvolume, attr.allocated_bytes)))
            .collect();
        let mut totals: BTreeMap<SubvolumeId, u64> = BTreeMap::new();
        let mut excess = Self::default();
        for (ino, (id, bytes)) in unlinked {
            let Some(limit) = metadata.subvolume(id).and_then(Subvolume::transient_limit) else {
                continue;
            };
            let total = totals.entry(id).or_default();
            if bytes <= limit - *total {
                *total += bytes;
            } else {
                excess.subvolumes.insert(id);
                excess.files.insert(ino);
            }
        }
        excess
    }

    pub(super) fn contains_subvolume(&self, id: SubvolumeId) -> bool {
        self.subvolumes.contains(&id)
    }

    pub(super) fn contains_file(&self, ino: InodeId) -> bool {
        self.files.contains(&ino)
    }
}
