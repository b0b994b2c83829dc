//! Estimates the cost of applying a batch, as the number of chunk and block records that it
//! modifies.
//!
//! Applying a batch blocks all reads. An expensive batch is therefore applied to a clone, and the
//! leader splits work that would be more expensive still.

use std::collections::BTreeMap;

use dfs_common::{
    ChunkId, FileId, InodeId, SessionId,
    layout::{CHUNKS_MAX, chunk_count},
};

use crate::{
    chunks::reclassify::RECLASSIFY_STEP,
    command::{Command, CommandBatch, FsOp},
    content::{
        chunk_map::{ChunkMap, MapBlock},
        version::{FullCommit, IncrementalCommit},
    },
    record::{Shared, StorageNode, WriteLease},
    state::MetaState,
};

/// Accumulates the chunk map blocks that a series of versions releases; see
/// [`MetaState::cost_of_release`].
#[derive(Default, Debug)]
pub struct ReleaseCost(BTreeMap<u64, u32>);

/// Commands.
impl MetaState {
    /// Estimates how many records of chunks and pages `batch` changes. Only commands that may
    /// change very many are counted.
    #[must_use]
    pub fn apply_cost(&self, batch: &CommandBatch) -> u64 {
        batch
            .commands
            .iter()
            .map(|command| self.cost_of(command))
            .sum()
    }

    fn cost_of(&self, command: &Command) -> u64 {
        match command {
            Command::CloseSession { session } => self.cost_of_session(*session),
            Command::ExpireSessions { sessions } => {
                sessions.iter().map(|id| self.cost_of_session(*id)).sum()
            }
            Command::SetNodeHealth { node: id, .. }
            | Command::DeregisterNode { node: id, .. }
            | Command::Administer { node: id, .. } => self.cost_of_nodes(|node| node.id == *id),
            Command::RegisterNode {
                uuid,
                name,
                address,
                ..
            } => self.cost_of_nodes(|node| {
                node.uuid == *uuid || node.name == *name || node.address == *address
            }),
            Command::Reclassify if self.is_reclassifying() => RECLASSIFY_STEP as u64,
            Command::SetReplication { .. } => self.chunks.len().min(RECLASSIFY_STEP) as u64,
            Command::ReleaseVersions { file_ids } | Command::DropTrash { file_ids } => {
                let mut leaving = ReleaseCost::default();
                file_ids
                    .iter()
                    .map(|id| self.cost_of_release(&mut leaving, *id))
                    .sum()
            }
            Command::Mutate { op, .. } => self.cost_of_op(op),
            _ => 0,
        }
    }

    fn cost_of_op(&self, op: &FsOp) -> u64 {
        match op {
            FsOp::Unlink { parent, name } => self.cost_of_name(*parent, name),
            FsOp::Rename {
                new_parent,
                new_name,
                ..
            } => self.cost_of_name(*new_parent, new_name),
            FsOp::Restore { file_id, .. } => self.chunks_of(*file_id),
            FsOp::AbortFile { file_id } | FsOp::AbandonFile { file_id } => {
                self.cost_of_lease(*file_id)
            }
            FsOp::CommitFile {
                file_id,
                size,
                chunks,
                attrs: set,
                ..
            } => self.cost_of_full_commit(
                *file_id,
                &FullCommit {
                    size: *size,
                    chunks,
                    set,
                },
            ),
            FsOp::CommitChanges {
                base,
                size,
                chunks,
                attrs: set,
                ..
            } => self.cost_of_incremental_commit(&IncrementalCommit {
                base: *base,
                size: *size,
                chunks,
                set,
            }),
            _ => 0,
        }
    }

    /// For the end of a session, which ends everything that it writes.
    fn cost_of_session(&self, id: SessionId) -> u64 {
        self.leases_of(id)
            .map(|file| self.cost_of_lease(file))
            .sum()
    }

    fn cost_of_lease(&self, id: FileId) -> u64 {
        self.write_lease(id).map_or(0, WriteLease::staged_count)
    }

    /// For nodes whose replicas are recounted, of which one entry does only a part.
    fn cost_of_nodes(&self, is_changed: impl Fn(&StorageNode) -> bool) -> u64 {
        let changed = self.nodes().filter(|node| is_changed(node));
        changed
            .map(|node| node.chunk_count.min(RECLASSIFY_STEP as u64))
            .sum()
    }

    /// For a name that is removed or replaced, perhaps with its file.
    fn cost_of_name(&self, parent: InodeId, name: &[u8]) -> u64 {
        let chunk_size = u64::from(self.settings.chunk_size.max(1));
        self.lookup(None, parent, name)
            .map_or(0, |attr| attr.size / chunk_size)
    }
}

/// Versions.
impl MetaState {
    /// For a commit. Its write lease may begin earlier in the same log entries.
    fn cost_of_full_commit(&self, file_id: FileId, content: &FullCommit<'_>) -> u64 {
        if content.slot_count() > CHUNKS_MAX {
            return 0; // It is rejected.
        }
        let Some(pending) = self.write_leases.get(&file_id) else {
            return content.slot_count();
        };
        self.cost_of_slots(
            content.slots(),
            self.slots_of(self.current_version(pending.ino)),
        )
    }

    /// For the commit of changes. Its base may be committed earlier in the same log entries.
    fn cost_of_incremental_commit(&self, changes: &IncrementalCommit<'_>) -> u64 {
        let Some(base) = self.versions.get(&changes.base) else {
            let slots = changes.chunks.len().saturating_mul(self.block_slots) as u64;
            return 2 * slots.min(chunk_count(changes.size, self.settings.chunk_size));
        };
        let slots = changes.apply(Some(&base.chunks), base.chunk_size);
        slots.map_or(0, |slots| {
            self.cost_of_slots(slots.iter(), Some(&base.chunks))
        })
    }

    fn cost_of_slots<'a>(
        &self,
        slots: impl Iterator<Item = &'a ChunkId>,
        replaced: Option<&ChunkMap>,
    ) -> u64 {
        let new = self.new_chunk_map(slots, replaced);
        new.cost_relative_to(replaced)
            + replaced.map_or(0, |replaced| replaced.cost_relative_to(Some(&new)))
    }

    /// Estimates the cost of dropping a version from the trash or releasing it, after the versions
    /// that `leaving` has already seen.
    #[must_use]
    pub fn cost_of_release(&self, leaving: &mut ReleaseCost, id: FileId) -> u64 {
        let Some(version) = self.versions.get(&id) else {
            return 0;
        };
        let version_state = self.version_state_of(id);
        let (chunks, pages) = version.chunks.parts();
        let changes = pages.iter().filter(|page| {
            let left = leaving.0.entry(page.id).or_default();
            *left += 1;
            let listed = self.blocks.get(&page.id);
            listed.is_some_and(|listed| {
                listed.version_state() == Some(version_state)
                    && listed.versions[version_state as usize] <= *left
            })
        });
        pages.len() as u64 + used(chunks) + changes.map(|page| used(&page.chunks)).sum::<u64>()
    }
}

impl ChunkMap {
    /// Number of records of chunks and pages that change if a version gets these slots instead of
    /// `other`.
    fn cost_relative_to(&self, other: Option<&Self>) -> u64 {
        let (chunks, pages) = self.parts();
        let others = other.map_or(&[][..], Self::blocks);
        let is_shared = |at: usize, page: &Shared<MapBlock>| {
            others.get(at).is_some_and(|other| other.id == page.id)
        };
        let own = pages
            .iter()
            .enumerate()
            .filter(|(at, page)| !is_shared(*at, page));
        pages.len() as u64 + used(chunks) + own.map(|(_, page)| used(&page.chunks)).sum::<u64>()
    }
}

/// Number of slots that are no holes.
fn used(chunks: &[ChunkId]) -> u64 {
    chunks.iter().filter(|chunk| !chunk.is_zero()).count() as u64
}
