//! The trash in the order in which its entries expire.

use std::{cmp::Reverse, collections::BinaryHeap, ops::Bound};

use dfs_common::{InodeId, SubvolumeId};

use crate::{
    MetaState,
    kv::{TableId, TableSchema},
};

/// Index: (the inode's subvolume, time of entry, id). Each subvolume has its own retention.
pub(crate) struct TrashByAge;

impl TableSchema for TrashByAge {
    const ID: TableId = TableId::TrashByAge;
    type Key = (SubvolumeId, i64, InodeId);
    type Value = ();
}

/// The entries of each subvolume, oldest first.
pub(crate) fn queues(
    state: &MetaState,
) -> Vec<(SubvolumeId, impl Iterator<Item = (i64, InodeId)> + use<>)> {
    let tables = &state.tables;
    let mut queues = Vec::new();
    let mut next = tables.all::<TrashByAge>().next();
    while let Some(((subvolume, ..), ())) = next {
        let entries = tables.scan::<TrashByAge>(&subvolume, Bound::Unbounded);
        queues.push((subvolume, entries.map(|((_, at_ns, id), ())| (at_ns, id))));
        let last = (subvolume, i64::MAX, InodeId(u64::MAX));
        next = tables
            .scan::<TrashByAge>(&(), Bound::Excluded(&last))
            .next();
    }
    queues
}

/// All entries, oldest first.
pub(crate) fn by_age(state: &MetaState) -> impl Iterator<Item = (i64, InodeId)> + use<> {
    let mut queues = queues(state);
    let mut heads: BinaryHeap<_> = queues
        .iter_mut()
        .enumerate()
        .filter_map(|(index, (_, queue))| Some(Reverse((queue.next()?, index))))
        .collect();
    std::iter::from_fn(move || {
        let Reverse((oldest, index)) = heads.pop()?;
        heads.extend(queues[index].1.next().map(|next| Reverse((next, index))));
        Some(oldest)
    })
}
