//! Reference counts of chunks, and the protection of data against bugs in these counts.
//!
//! Every extent is one reference to its chunk.
//!
//! An underflow proves that the counts are wrong, so a count of zero no longer proves that a chunk
//! is unused. The first underflow therefore records an event and halts garbage collection: chunk
//! records outlive their last reference, and commands that would delete data are rejected. Reads,
//! writes and repair continue. The halt is part of the replicated state, and only a restore or
//! rescue, which recomputes the counts, lifts it.
//!
//! An underflow is not an assertion, because a panic would stop every metadata node at the same log
//! entry. Tests find wrong counts with `test_support::check`, which recomputes them from the
//! extents and also reports a halt.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{ChunkId, ChunkRef, InodeId, SubvolumeId};

use super::chunk_store::{self, store};
use super::cloned_files::{SharingEffects, SourceExtent};
use super::stripe_release::ShrunkStripes;
use crate::{
    command::UNCONFIRMED_CHUNKS_VERSION,
    core_state::CoreState,
    error::RefcountUnderflow,
    query::{extent, replicas::may_hold, replication},
    records::{
        ChunkRecord, ChunkUsage, EarlierLayout, ExtentMapId, FileExtent, Inode, LinkState,
        RECOUNTS, ReferenceStates, chunk,
    },
};

/// The net changes to chunks that result from one operation. Applying only the net change writes
/// each record once, and a chunk that is still used never passes through a count of zero.
#[derive(Default)]
pub(crate) struct RefcountChanges {
    chunks: BTreeMap<ChunkId, RefcountChange>,
    /// The file whose content is being edited, if there is one.
    file: Option<InodeId>,
}

#[derive(Default)]
struct RefcountChange {
    /// Indexed by [`LinkState`].
    extents: [i64; 4],
    bytes: i64,
    /// The chunk as it was uploaded, and the time of its commit in nanoseconds since the Unix
    /// epoch.
    upload: Option<(ChunkRef, i64)>,
    /// Whether `upload` comes from an untrusted client, which may not have stored the chunk at all.
    is_claim: bool,
    /// Whether an extent of the chunk was cloned, even if only within the same file.
    is_cloned: bool,
    /// The cloned extents that belong to other files.
    sources: BTreeSet<SourceExtent>,
}

impl RefcountChanges {
    /// Begins the changes that result from editing the file `ino`.
    pub(crate) fn of_file(ino: InodeId) -> Self {
        Self {
            chunks: BTreeMap::new(),
            file: Some(ino),
        }
    }

    /// Records that all or part of `extent`, which belongs to `source`, is being cloned.
    pub(crate) fn note_clone(&mut self, source: InodeId, extent: FileExtent) {
        let change = self.chunks.entry(extent.chunk).or_default();
        change.is_cloned = true;
        if self.file != Some(source) {
            change.sources.insert((source, extent.offset));
        }
    }

    pub(crate) fn add(&mut self, extent: FileExtent, state: LinkState) {
        let change = self.chunks.entry(extent.chunk).or_default();
        change.extents[state as usize] += 1;
        change.bytes += i64::from(extent.length);
    }

    pub(crate) fn remove(&mut self, extent: FileExtent, state: LinkState) {
        let change = self.chunks.entry(extent.chunk).or_default();
        change.extents[state as usize] -= 1;
        change.bytes -= i64::from(extent.length);
    }

    /// The net number of extents of `chunk` that files with a name gain.
    pub(crate) fn added_extents(&self, chunk: ChunkId) -> i64 {
        let change = self.chunks.get(&chunk);
        change.map_or(0, |change| change.extents[LinkState::Linked as usize])
    }

    /// Records the replicas of an uploaded chunk that has passed `validate_chunks`. If the chunk
    /// ends up without a reference, these replicas are deleted.
    pub(crate) fn upload(&mut self, chunk: &ChunkRef, now_ns: i64) {
        match &mut self.chunks.entry(chunk.id).or_default().upload {
            Some((listed, _)) => listed.replicas.extend_from_slice_copy(&chunk.replicas),
            unlisted => *unlisted = Some((chunk.clone(), now_ns)),
        }
    }

    /// Like [`Self::upload`], for a client that is not trusted. A new chunk is
    /// [unconfirmed](ChunkRecord::is_unconfirmed).
    pub(crate) fn claim_upload(&mut self, chunk: &ChunkRef, now_ns: i64) {
        self.upload(chunk, now_ns);
        self.chunks.entry(chunk.id).or_default().is_claim = true;
    }
}

impl RefcountChange {
    /// Returns `None`, changing nothing, if a count would leave its range.
    #[must_use]
    fn apply_to(&self, chunk: &mut ChunkRecord) -> Option<()> {
        let mut refs = chunk.refs;
        for (count, change) in refs.iter_mut().zip(self.extents) {
            *count = u32::try_from(i64::from(*count) + change).ok()?;
        }
        chunk.referenced_bytes = chunk.referenced_bytes.checked_add_signed(self.bytes)?;
        chunk.refs = refs;
        Some(())
    }
}

/// Applies the changes of files in `subvolume`, and schedules the deletion of chunks without a
/// reference, unless a backup or a stripe needs them. A chunk of another subvolume that gains a
/// reference becomes shared, and the files that this concerns are listed as cloned.
pub(crate) fn apply(state: &mut CoreState, changes: RefcountChanges, subvolume: SubvolumeId) {
    let mut shrunk = ShrunkStripes::default();
    let mut sharing = SharingEffects::default();
    let lists_cloned_files = replication::lists_cloned_files(state);
    for (id, change) in changes.chunks {
        let before = state.chunk(id);
        let mut chunk = match (&before, &change.upload) {
            (Some(before), _) => before.clone(),
            (None, Some((upload, now_ns))) => ChunkRecord {
                is_unconfirmed: change.is_claim
                    && state.cluster().header().feature_version >= UNCONFIRMED_CHUNKS_VERSION,
                ..new_record(state, upload, subvolume, *now_ns)
            },
            (None, None) => {
                state.chunks_mut().halt_gc(RefcountUnderflow::Chunk(id));
                continue;
            }
        };
        for node in change
            .upload
            .iter()
            .flat_map(|(upload, _)| &upload.replicas)
        {
            if may_hold(state, *node, id) {
                chunk.replicas.add(*node);
            }
        }
        if change.apply_to(&mut chunk).is_none() {
            state.chunks_mut().halt_gc(RefcountUnderflow::Chunk(id));
        }
        // Splitting an extent adds a reference too, but no new file. That must not change the
        // policy of the chunk. Otherwise every write to a clone, and even the leader's copy of its
        // data, could cause a sweep over all files (see `update::cloned_files`).
        let may_add_file = change.is_cloned || change.upload.is_some() || !lists_cloned_files;
        if chunk.subvolume != subvolume && change.extents.iter().sum::<i64>() > 0 && may_add_file {
            chunk.subvolume = replication::share(state, chunk.subvolume, subvolume);
            if lists_cloned_files && let Some(before) = &before {
                sharing.observe(state, id, (before, &chunk), subvolume, &change.sources);
            }
        }
        if chunk.refs() > 0 {
            chunk.held_until_s = None;
            chunk
                .earlier_layout
                .take_if(|layout| *layout == EarlierLayout::FormerMember);
        } else if before.as_ref().is_some_and(|before| before.refs() > 0) {
            chunk.held_until_s = state.backups().deadline_for(chunk.generation);
        }
        chunk_store::store_or_release(state, id, before.as_ref(), &chunk);
        shrunk.observe(&chunk);
    }
    shrunk.remove_unused(state);
    if let Some(ino) = changes.file {
        sharing.record(state, ino, subvolume);
    }
}

fn new_record(
    state: &CoreState,
    upload: &ChunkRef,
    subvolume: SubvolumeId,
    now_ns: i64,
) -> ChunkRecord {
    let is_large = upload.length >= state.cluster().settings().encoded_bytes_min();
    let now_s = u32::try_from(now_ns.max(0) / 1_000_000_000).unwrap_or(u32::MAX);
    ChunkRecord {
        written_s: is_large.then_some(now_s),
        ..ChunkRecord::new(upload, subvolume, state.backups().generation())
    }
}

/// Recomputes the reference counts of all chunks and lifts the halt. Unreferenced chunks become
/// orphans, unless a backup holds them.
///
/// It is only used offline. To bound the memory, each pass over all extents counts the references
/// to one range of chunks, and only wrong records are written.
pub(crate) fn rebuild(state: &mut CoreState) {
    /// The counters of one pass take 128 MiB, at 64 bytes per chunk.
    const CHUNKS_PER_PASS: usize = 2 << 20;

    let mut after = None;
    loop {
        let mut counts: Vec<(ChunkId, [u32; 4], u64)> = chunk::all_after(state.tables(), after)
            .take(CHUNKS_PER_PASS)
            .map(|(id, _)| (id, [0; 4], 0))
            .collect();
        let Some((last, ..)) = counts.last().copied() else {
            break;
        };
        for (extent, link_state) in extent::references(state) {
            if let Ok(at) = counts.binary_search_by_key(&extent.chunk, |(id, ..)| *id) {
                let (_, refs, bytes) = &mut counts[at];
                refs[link_state as usize] += 1;
                *bytes += u64::from(extent.length);
            }
        }
        for ((id, refs, referenced_bytes), (_, before)) in counts
            .into_iter()
            .zip(chunk::all_after(state.tables(), after))
        {
            let counted = ChunkRecord {
                refs,
                referenced_bytes,
                held_until_s: before.held_until_s.filter(|_| refs == [0; 4]),
                ..before.clone()
            };
            let counted = (counted.usage() != ChunkUsage::Unreferenced).then_some(&counted);
            store(state, id, Some(&before), counted);
        }
        after = Some(last);
    }
    state.chunks_mut().resume_gc();
}

/// Moves the references of all extents of a file from the chunks' counts for one [`LinkState`] to
/// those for another. If the file has more extents than this command may process, later commands
/// move the rest. The total count of each chunk is correct throughout.
pub(crate) fn move_references(
    state: &mut CoreState,
    inode: &Inode,
    from: LinkState,
    to: LinkState,
) {
    let Some(content) = inode
        .content()
        .filter(|content| content.map() != ExtentMapId::NONE)
    else {
        return;
    };
    let mut states = ReferenceStates::load(state.tables(), content.map(), from);
    // Deleting a record that does not exist would add a tombstone for every unlinked file.
    if states.first_outdated().is_some() {
        state.tables_mut().delete(RECOUNTS, &content.map());
    }
    states.set_current(to);
    recount(state, content.map(), states);
}

/// Moves the references of as many extents as this command may process to the current state of
/// their file, and adds the file to [`RECOUNTS`] if it has more.
pub(crate) fn recount(state: &mut CoreState, map: ExtentMapId, mut states: ReferenceStates) {
    let Some(start) = states.first_outdated() else {
        return;
    };
    let count = state.step_extents();
    let mut extents = extent::starting_from(state.tables(), map, start);
    let mut changes = RefcountChanges::default();
    for extent in extents.by_ref().take(count) {
        changes.remove(extent, states.at(extent.offset));
        changes.add(extent, states.current());
    }
    if let Some(next) = extents.next() {
        states.advance_to(next.offset);
        state.tables_mut().put(RECOUNTS, &map, &states);
    }
    apply(state, changes, SubvolumeId::NONE);
}
