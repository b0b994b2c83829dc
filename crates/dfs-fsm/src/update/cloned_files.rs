//! Maintains the list of cloned files, from which the leader finds the data to copy to another
//! policy.
//!
//! A chunk follows the storage policy (replicas, erasure coding, storage classes) of one subvolume,
//! but a clone lets files in other subvolumes share the chunk. The leader copies the data of such
//! files into chunks that follow their own subvolume's policy.
//!
//! **Invariant.** Unless a sweep is pending, every file with a name that references a chunk which
//! is not its [own](crate::PolicyFit::Own) is listed. A file gets a new entry whenever it gains
//! such a chunk.
//!
//! A clone can also change the policy of the chunk, which affects the other files that reference
//! the chunk. The source of the clone is known, and is listed too. Chunks have no index of their
//! files, so if the reference counts show further files, the leader has to find them in a *sweep*
//! over all files.
//!
//! If the chunk keeps an equal policy, these files need no copy, and the sweep is *deferred* until
//! a policy changes. Until then the invariant holds only for the chunks that need a copy. Without
//! the deferral, every tenant could cause sweeps at will, by cloning a file twice or by adding a
//! lifecycle rule above a clone.
//!
//! **Invariant.** Unless [`ClonedFileHeader::may_have_weak_chunks`], no shared chunk has less
//! redundancy than a file or snapshot that references it requires. A clone keeps this invariant by
//! giving the chunk the stronger of the two policies. A later change of either policy can break the
//! invariant, and copying the data of files cannot restore it, because a snapshot keeps its chunks.
//! Such a change therefore requests a sweep, in which each chunk that is too weak takes the
//! stronger policy.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use dfs_proto::{convert, v1};
use dfs_types::{ChunkId, InodeId, SubvolumeId, subvolume::SubvolumePolicy};

use super::chunk_store;
use crate::{
    core_state::CoreState,
    error::ApplyError,
    query::{
        history, inode,
        replication::{self, PolicyFit, StoragePolicy, lists_cloned_files},
    },
    records::{
        ChunkRecord, ClonedFile, ClonedFileHeader, INODES, LinkState, RECOUNTS, TRASH_BY_AGE,
        cloned_file::{self, CLONED_FILE_HEADER, CLONED_FILE_QUEUES, CLONED_FILES, QueuePosition},
    },
};

fn update_header(
    state: &mut CoreState,
    change: impl FnOnce(&mut ClonedFileHeader),
) -> ClonedFileHeader {
    let mut header = cloned_file::header(state.tables());
    change(&mut header);
    state.tables_mut().put(CLONED_FILE_HEADER, &(), &header);
    header
}

/// Puts a file at the end of the queue of `subvolume`.
pub(crate) fn list(state: &mut CoreState, ino: InodeId, subvolume: SubvolumeId) {
    if !lists_cloned_files(state) {
        return;
    }
    unlist(state, ino);
    let header = update_header(state, |header| header.last_sequence += 1);
    let position = QueuePosition::new(subvolume, header.last_sequence);
    let tables = state.tables_mut();
    tables.put(CLONED_FILES, &ino, &position);
    tables.put(CLONED_FILE_QUEUES, &position.key(), &ino.0);
}

/// Removes the entry of a file, if it has one.
pub(crate) fn unlist(state: &mut CoreState, ino: InodeId) {
    if lists_cloned_files(state)
        && let Some(position) = state.tables().get(CLONED_FILES, &ino)
    {
        let tables = state.tables_mut();
        tables.delete(CLONED_FILES, &ino);
        tables.delete(CLONED_FILE_QUEUES, &position.key());
    }
}

/// When the leader has to look for files that are missing from the list, from least to most urgent.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SweepNeed {
    #[default]
    Never,
    /// A chunk of these files has become shared, but has kept its policy. The sweep can wait until
    /// a policy changes.
    AfterPolicyChange,
    /// A chunk of these files now follows another policy.
    Now,
}

impl SweepNeed {
    /// Returns when the leader must look for the other files of a chunk whose subvolume id changes
    /// from `before` to `after`. If the chunk was shared before, these files are listed already or
    /// await a sweep, so only a change of its policy matters.
    pub(crate) fn of_change(state: &CoreState, before: SubvolumeId, after: SubvolumeId) -> Self {
        if before == after {
            Self::Never
        } else if StoragePolicy::of(state, before) != StoragePolicy::of(state, after) {
            Self::Now
        } else if replication::is_shared(before) {
            Self::Never
        } else {
            Self::AfterPolicyChange
        }
    }
}

pub(crate) fn request_sweep(state: &mut CoreState, need: SweepNeed) {
    if need != SweepNeed::Never && lists_cloned_files(state) {
        update_header(state, |header| {
            header.sweeps_requested += u64::from(need == SweepNeed::Now);
            header.has_deferred_sweep = need == SweepNeed::AfterPolicyChange;
        });
    }
}

/// Requests a sweep for the files that were cloned before the list existed, if there can be any.
pub(crate) fn begin_listing(state: &mut CoreState) {
    let has_shared_chunks = state
        .chunks()
        .groups()
        .any(|(group, ..)| replication::is_shared(group.subvolume));
    if has_shared_chunks {
        request_sweep(state, SweepNeed::Now);
        note_redundancy_change(state, SubvolumeId::NONE);
    }
}

/// Requests a sweep if the replicas or the erasure coding of `scope`, which have just changed, may
/// have left a shared chunk with too little redundancy. That can be a chunk that follows a policy
/// within `scope`, or a chunk that a file within `scope` references. [`SubvolumeId::NONE`] stands
/// for the defaults of the cluster. It costs O(subvolumes).
pub(crate) fn note_redundancy_change(state: &mut CoreState, scope: SubvolumeId) {
    if !lists_cloned_files(state) {
        return;
    }
    let subvolumes = state.subvolumes();
    let strength = |id: &SubvolumeId| StoragePolicy::of(state, *id).strength();
    let is_in_scope = |id: &SubvolumeId| {
        let governing = replication::governing(state, *id);
        subvolumes.is_within(governing.map_or(SubvolumeId::NONE, |found| found.id), scope)
    };
    let of_chunks = || {
        let ids = state.chunks().groups().map(|(group, ..)| group.subvolume);
        ids.filter(|id| replication::is_shared(*id))
    };
    let of_files = || {
        let ids = subvolumes.iter().map(|subvolume| subvolume.id);
        ids.chain([SubvolumeId::NONE])
    };
    let Some(weakest) = of_chunks().map(|id| strength(&id)).min() else {
        return;
    };
    let weakest_in_scope = of_chunks()
        .filter(is_in_scope)
        .map(|id| strength(&id))
        .min();
    // A subvolume without files requires nothing. Otherwise creating many new, empty subvolumes
    // with their own policies would cause one sweep after another.
    let may_be_too_weak = of_files().any(|id| {
        let required = strength(&id);
        weakest_in_scope.is_some_and(|weakest| weakest < required)
            || (weakest < required && is_in_scope(&id) && may_have_files(state, id))
    });
    if may_be_too_weak {
        request_sweep(state, SweepNeed::Now);
        update_header(state, |header| {
            header.redundancy_sweep = header.sweeps_requested;
        });
    }
}

/// Whether a subvolume may have files, also in the trash or in a snapshot.
fn may_have_files(state: &CoreState, id: SubvolumeId) -> bool {
    state.subvolumes().get(id).is_none_or(|subvolume| {
        // The root directory counts as one inode, so more inodes mean entries. Removing the last
        // entry changes the root, so if only a snapshot still contains entries, the history has an
        // old version of the root.
        let mut trash = state.tables().scan(TRASH_BY_AGE, &id, Bound::Unbounded);
        subvolume.usage.inodes > 1
            || history::has_old_version(state, INODES, &subvolume.root)
            || trash.next().is_some()
    })
}

/// Makes the leader examine all listed files again, and requests the sweep that was deferred, if
/// there is one.
pub(crate) fn note_policy_change(state: &mut CoreState) {
    if lists_cloned_files(state) && cloned_file::header(state.tables()).last_sequence > 0 {
        let header = update_header(state, |header| header.policy_changes += 1);
        if header.has_deferred_sweep {
            request_sweep(state, SweepNeed::Now);
        }
    }
}

/// Like [`note_policy_change`], before `new` replaces the policy of a subvolume. Changes that
/// cannot concern a file are ignored: a tenant's lifecycle rules, or the creation of many new
/// subvolumes, would otherwise keep the leader from ever reaching the end of the list.
pub(crate) fn note_new_policy(state: &mut CoreState, id: SubvolumeId, new: SubvolumePolicy) {
    let subvolumes = state.subvolumes();
    let Some(subvolume) = subvolumes.get(id) else {
        return;
    };
    let old = subvolume.policy;
    if (old.replicas, old.erasure, old.classes) == (new.replicas, new.erasure, new.classes) {
        return;
    }
    let has_data = subvolume.usage.bytes > 0
        || state.chunks().groups().any(|(group, ..)| {
            replication::governing(state, group.subvolume)
                .is_some_and(|governing| subvolumes.is_within(governing.id, id))
        });
    if has_data {
        note_policy_change(state);
    }
}

/// Applies [`Command::UpdateClonedFiles`](crate::Command::UpdateClonedFiles).
pub(crate) fn apply(state: &mut CoreState, command: &v1::LogClonedFiles) -> Result<(), ApplyError> {
    for weak in &command.weak_chunks {
        let subvolume = SubvolumeId(weak.subvolume);
        chunk_store::update(state, convert::chunk_id(&weak.chunk_id)?, |state, chunk| {
            if replication::is_too_weak(state, chunk, subvolume) {
                chunk.subvolume = replication::share(state, chunk.subvolume, subvolume);
            }
        });
    }
    for entry in &command.removed {
        let file = ClonedFile {
            ino: InodeId(entry.ino),
            sequence: entry.sequence,
        };
        if cloned_file::is_current(state.tables(), file) {
            unlist(state, file.ino);
        }
    }
    for ino in command.added.iter().copied().map(InodeId) {
        if let Some(subvolume) = subvolume_of_linked(state, ino) {
            list(state, ino, subvolume);
        }
    }
    if command.swept > 0 {
        let may_have_strengthened = cloned_file::header(state.tables()).may_have_weak_chunks();
        update_header(state, |header| {
            header.sweeps_done = header.sweeps_done.max(command.swept);
            // The sweep may have given chunks a stronger policy. The other files of such a chunk
            // now need a copy, so the leader must examine the list again.
            header.policy_changes += u64::from(may_have_strengthened);
        });
        if may_have_strengthened {
            // Erasure coding has skipped the shared chunks during the sweep, and must look at them
            // again.
            state.chunks_mut().note_policy_change();
        }
    }
    Ok(())
}

/// The subvolume of a current file with a name; `None` for any other inode.
fn subvolume_of_linked(state: &CoreState, ino: InodeId) -> Option<SubvolumeId> {
    let inode = inode::get(state, ino)?;
    let is_linked = !ino.is_snapshot() && inode.nlink > 0 && inode.content().is_some();
    is_linked.then_some(inode.subvolume)
}

/// An extent that has been cloned: its file, and its offset there.
pub(crate) type SourceExtent = (InodeId, u64);

/// Collects the effects on the list while one file gains references to chunks.
#[derive(Default)]
pub(crate) struct SharingEffects {
    has_foreign_chunk: bool,
    /// The files from which chunks were cloned whose subvolume id has changed as a result, each
    /// with the result of [`subvolume_of_linked`].
    sources: BTreeMap<InodeId, Option<SubvolumeId>>,
    /// When the leader must look for the files that share these chunks, and are not among
    /// `sources`.
    sweep: SweepNeed,
    /// Whether the references of some large file are still counted under a [`LinkState`] that the
    /// file has left; `None` until that has been looked up.
    is_recounting: Option<bool>,
}

impl SharingEffects {
    /// Notes that a file in `subvolume` has gained references to a chunk, by cloning `sources` from
    /// other files. The chunk's record changes from `before` to `after`.
    pub(crate) fn observe(
        &mut self,
        state: &CoreState,
        id: ChunkId,
        (before, after): (&ChunkRecord, &ChunkRecord),
        subvolume: SubvolumeId,
        sources: &BTreeSet<SourceExtent>,
    ) {
        if replication::fit(state, id, after, subvolume) == PolicyFit::Own {
            return;
        }
        self.has_foreign_chunk = true;
        let need = SweepNeed::of_change(state, before.subvolume, after.subvolume);
        if need == SweepNeed::Never {
            return;
        }
        let mut known = 0_u64;
        for (ino, _) in sources {
            let source = self
                .sources
                .entry(*ino)
                .or_insert_with(|| subvolume_of_linked(state, *ino));
            known += u64::from(source.is_some());
        }
        // The references of a large file that has just been restored may still count as trash.
        let is_recounting = *self
            .is_recounting
            .get_or_insert_with(|| state.tables().all(RECOUNTS).next().is_some());
        let linked = if is_recounting {
            before.refs()
        } else {
            u64::from(before.refs_from(LinkState::Linked))
        };
        if linked > known {
            self.sweep = self.sweep.max(need);
        }
    }

    /// Lists the file `ino` in `subvolume`, which has gained the references, and its sources as
    /// necessary.
    pub(crate) fn record(self, state: &mut CoreState, ino: InodeId, subvolume: SubvolumeId) {
        if self.has_foreign_chunk {
            list(state, ino, subvolume);
        }
        for (source, subvolume) in self.sources {
            if let Some(subvolume) = subvolume {
                list(state, source, subvolume);
            }
        }
        request_sweep(state, self.sweep);
    }
}
