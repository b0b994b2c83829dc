//! Estimates how many records of chunks and pages a batch changes.
//!
//! All reads wait while a batch is applied to the state. One that changes very many records is applied to a clone
//! instead, and the leader divides work that would change even more.

use std::collections::BTreeMap;

use dfs_common::{
    ChunkId, FileId, InodeId, SessionId,
    layout::{CHUNKS_MAX, chunk_count},
};

use super::{
    command::{Batch, Command, Op},
    record::{Node, Pending, Shared},
    recount::COPIES_MAX,
    slots::{Page, Slots},
    state::State,
    version::{Changes, Content},
};

/// Pages that versions would no longer list: see [`State::weight_of_leaving`].
#[derive(Default, Debug)]
pub struct Leaving(BTreeMap<u64, u32>);

/// Commands.
impl State {
    /// Estimates how many records of chunks and pages `batch` changes. Only commands that may change very many are
    /// counted.
    #[must_use]
    pub fn weight(&self, batch: &Batch) -> u64 {
        batch
            .commands
            .iter()
            .map(|command| self.weight_of(command))
            .sum()
    }

    fn weight_of(&self, command: &Command) -> u64 {
        match command {
            Command::CloseSession { session } => self.weight_of_session(*session),
            Command::ExpireSessions { sessions } => {
                sessions.iter().map(|id| self.weight_of_session(*id)).sum()
            }
            Command::SetNodeHealth { node: id, .. }
            | Command::DeregisterNode { node: id, .. }
            | Command::Administer { node: id, .. } => self.weight_of_nodes(|node| node.id == *id),
            Command::RegisterNode {
                uuid,
                name,
                address,
                ..
            } => self.weight_of_nodes(|node| {
                node.uuid == *uuid || node.name == *name || node.address == *address
            }),
            Command::Recount if self.is_recounting() => COPIES_MAX as u64,
            Command::SetReplication { .. } => self.chunks.len().min(COPIES_MAX) as u64,
            Command::ReleaseVersions { file_ids } | Command::DropTrash { file_ids } => {
                let mut leaving = Leaving::default();
                file_ids
                    .iter()
                    .map(|id| self.weight_of_leaving(&mut leaving, *id))
                    .sum()
            }
            Command::Mutate { op, .. } => self.weight_of_op(op),
            _ => 0,
        }
    }

    fn weight_of_op(&self, op: &Op) -> u64 {
        match op {
            Op::Unlink { parent, name } => self.weight_of_name(*parent, name),
            Op::Rename {
                new_parent,
                new_name,
                ..
            } => self.weight_of_name(*new_parent, new_name),
            Op::Restore { file_id, .. } => self.chunks_of(*file_id),
            Op::AbortFile { file_id } | Op::LeaveFile { file_id } => {
                self.weight_of_pending(*file_id)
            }
            Op::CommitFile {
                file_id,
                size,
                chunks,
                set,
                ..
            } => self.weight_of_content(
                *file_id,
                &Content {
                    size: *size,
                    chunks,
                    set,
                },
            ),
            Op::CommitChanges {
                base,
                size,
                chunks,
                set,
                ..
            } => self.weight_of_changes(&Changes {
                base: *base,
                size: *size,
                chunks,
                set,
            }),
            _ => 0,
        }
    }

    /// For the end of a session, which ends everything that it writes.
    fn weight_of_session(&self, id: SessionId) -> u64 {
        self.pending_of(id)
            .map(|file| self.weight_of_pending(file))
            .sum()
    }

    fn weight_of_pending(&self, id: FileId) -> u64 {
        self.pending(id).map_or(0, Pending::held_count)
    }

    /// For nodes whose copies are recounted, of which one entry does only a part.
    fn weight_of_nodes(&self, is_changed: impl Fn(&Node) -> bool) -> u64 {
        let changed = self.nodes().filter(|node| is_changed(node));
        changed
            .map(|node| node.chunk_count.min(COPIES_MAX as u64))
            .sum()
    }

    /// For a name that is removed or replaced, perhaps with its file.
    fn weight_of_name(&self, parent: InodeId, name: &[u8]) -> u64 {
        let chunk_size = u64::from(self.settings.chunk_size.max(1));
        self.lookup(None, parent, name)
            .map_or(0, |attr| attr.size / chunk_size)
    }
}

/// Versions.
impl State {
    /// For a publication. Its pending version may begin earlier in the same log entries.
    fn weight_of_content(&self, file_id: FileId, content: &Content<'_>) -> u64 {
        if content.slot_count() > CHUNKS_MAX {
            return 0; // It is refused.
        }
        let Some(pending) = self.pending.get(&file_id) else {
            return content.slot_count();
        };
        self.weight_of_slots(
            content.slots(),
            self.slots_of(self.current_version(pending.ino)),
        )
    }

    /// For the publication of changes. Its base may be published earlier in the same log entries.
    fn weight_of_changes(&self, changes: &Changes<'_>) -> u64 {
        let Some(base) = self.versions.get(&changes.base) else {
            let slots = changes.chunks.len().saturating_mul(self.page_slots) as u64;
            return 2 * slots.min(chunk_count(changes.size, self.settings.chunk_size));
        };
        let slots = changes.apply(Some(&base.chunks), base.chunk_size);
        slots.map_or(0, |slots| {
            self.weight_of_slots(slots.iter(), Some(&base.chunks))
        })
    }

    fn weight_of_slots<'a>(
        &self,
        slots: impl Iterator<Item = &'a ChunkId>,
        replaced: Option<&Slots>,
    ) -> u64 {
        let new = self.new_slots(slots, replaced);
        new.weight_beside(replaced)
            + replaced.map_or(0, |replaced| replaced.weight_beside(Some(&new)))
    }

    /// For a version that leaves the trash or is released, after those that `leaving` has already seen.
    #[must_use]
    pub fn weight_of_leaving(&self, leaving: &mut Leaving, id: FileId) -> u64 {
        let Some(version) = self.versions.get(&id) else {
            return 0;
        };
        let version_state = self.version_state_of(id);
        let (chunks, pages) = version.chunks.parts();
        let changes = pages.iter().filter(|page| {
            let left = leaving.0.entry(page.id).or_default();
            *left += 1;
            let listed = self.pages.get(&page.id);
            listed.is_some_and(|listed| {
                listed.version_state() == Some(version_state)
                    && listed.versions[version_state as usize] <= *left
            })
        });
        pages.len() as u64 + used(chunks) + changes.map(|page| used(&page.chunks)).sum::<u64>()
    }
}

impl Slots {
    /// Number of records of chunks and pages that change if a version gets these slots instead of `other`.
    fn weight_beside(&self, other: Option<&Self>) -> u64 {
        let (chunks, pages) = self.parts();
        let others = other.map_or(&[][..], Self::pages);
        let is_shared = |at: usize, page: &Shared<Page>| {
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
