//! File versions: write leases, commits, garbage and release.
//!
//! ```text
//!   create, open_write ──► write lease ──commit──► current ──replaced, unlinked──► trash ──► garbage ──► released
//! ```
//!
//! Every flush commits. A write lease ends with its final commit, an abort, or the end of its
//! session.
//!
//! Versions are immutable, so each commit has its own file id. The first commit uses the id of the
//! write lease; later ids are hashes of that id and a counter.

use std::{collections::BTreeMap, iter};

use dfs_common::{
    ChunkId, ErrorCode, FileId, InodeId, SessionId, SetAttr,
    layout::{CHUNKS_MAX, Replicas, chunk_count},
};
use imbl::OrdSet;

use crate::{
    ChunkRecord, InvalidChunk,
    chunks::refcount::decrement,
    command::{ApplyResult, CommandReply, CommittedChunk},
    content::chunk_map::ChunkMap,
    error::ApplyError,
    record::{FileVersion, InodeKind, Shared, TrashOrigin, TrashReason, WriteLease},
    state::MetaState,
};

/// What happens to chunks that only an ended write lease held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChunkDisposal {
    /// They are deleted immediately.
    Delete,
    /// They become orphan chunks and are kept for their grace period.
    Orphan,
}

/// What a writer commits.
pub(crate) struct FullCommit<'a> {
    pub(crate) size: u64,
    pub(crate) chunks: &'a [CommittedChunk],
    pub(crate) set: &'a SetAttr,
}

/// What a writer commits, compared with the current version.
pub(crate) struct IncrementalCommit<'a> {
    /// The version that must be current; zero if the file must not have been committed yet.
    pub(crate) base: FileId,
    pub(crate) size: u64,
    /// Chunks with the index of their first slot, in order.
    pub(crate) chunks: &'a [(u32, CommittedChunk)],
    pub(crate) set: &'a SetAttr,
}

impl IncrementalCommit<'_> {
    /// The chunk of each slot. Slots behind the end of `base` are holes unless they are listed.
    pub(crate) fn apply(
        &self,
        base: Option<&ChunkMap>,
        chunk_size: u32,
    ) -> Result<Vec<ChunkId>, ApplyError> {
        let count = check_size(self.size, chunk_size)?;
        let mut slots: Vec<ChunkId> = base.into_iter().flat_map(ChunkMap::iter).copied().collect();
        slots.resize(count, ChunkId([0; 32]));
        let mut next = 0;
        for (index, chunk) in self.chunks {
            let from = *index as usize;
            let to = *index as usize + chunk.hole_run as usize;
            let changed = slots.get_mut(from..to).filter(|_| from >= next);
            let changed = changed.ok_or_else(|| {
                chunk_error(u64::from(*index), chunk, InvalidChunk::SlotOutOfRange)
            })?;
            changed.fill(chunk.chunk);
            next = to;
        }
        Ok(slots)
    }
}

/// What a writer commits, after it was checked.
struct ValidatedCommit<'a> {
    size: u64,
    /// The chunk of each slot.
    slots: Vec<ChunkId>,
    /// The chunks that may be new or name new replicas.
    new_chunks: Vec<&'a CommittedChunk>,
    set: &'a SetAttr,
}

impl FullCommit<'_> {
    /// Number of slots that the chunks cover.
    pub(crate) fn slot_count(&self) -> u64 {
        self.chunks
            .iter()
            .map(|chunk| u64::from(chunk.hole_run))
            .sum()
    }

    /// The chunk of each slot. Only called after their number has been checked against the file
    /// size.
    pub(crate) fn slots(&self) -> impl Iterator<Item = &ChunkId> {
        self.chunks
            .iter()
            .flat_map(|chunk| iter::repeat_n(&chunk.chunk, chunk.hole_run as usize))
    }
}

/// The state of a version, by which references to its chunks are counted. The best one comes first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum VersionState {
    Current,
    Trashed,
    Garbage,
}

/// Converts nanoseconds to seconds, limited to what a record can hold (until 2106).
pub(crate) fn seconds(ns: i64) -> u32 {
    u32::try_from((ns / 1_000_000_000).max(0)).unwrap_or(u32::MAX)
}

/// Number of slots of a file of `size` bytes.
fn check_size(size: u64, chunk_size: u32) -> Result<usize, ApplyError> {
    let wanted = chunk_count(size, chunk_size);
    if i64::try_from(size).is_err() || wanted > CHUNKS_MAX {
        return Err(ApplyError::FileTooLarge { size });
    }
    Ok(wanted as usize)
}

fn chunk_error(index: u64, chunk: &CommittedChunk, source: InvalidChunk) -> ApplyError {
    ApplyError::InvalidChunk {
        index,
        chunk: chunk.chunk,
        source,
    }
}

/// Write leases.
impl MetaState {
    /// Checks that a newly generated id is not in use.
    pub(crate) fn check_fresh(&self, file_id: FileId) -> Result<(), ApplyError> {
        if file_id.is_zero()
            || self.write_leases.contains_key(&file_id)
            || self.versions.contains_key(&file_id)
        {
            return Err(ApplyError::InvalidFileId { file_id });
        }
        Ok(())
    }

    pub(crate) fn grant_lease(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        file_id: FileId,
    ) {
        let current = self
            .current_version(ino)
            .and_then(|id| self.versions.get(&id));
        let chunk_size = current.map_or(self.settings.chunk_size, |version| version.chunk_size);
        let pending = WriteLease {
            session,
            ino,
            chunk_size,
            commits: 0,
            opened_ns: now_ns,
            staged: OrdSet::new(),
        };
        self.write_leases.insert(file_id, pending);
        self.leases_by_ino.insert((ino, file_id));
        self.leases_by_session.insert((session, file_id));
    }

    pub(crate) fn open_write(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        file_id: FileId,
    ) -> ApplyResult {
        let inode = self
            .visible(Some(session), ino)
            .map_err(|code| Self::inode_error(code, ino))?;
        match inode.kind {
            InodeKind::File { .. } => self.check_fresh(file_id)?,
            InodeKind::Directory { .. } => {
                return Err(Self::inode_error(ErrorCode::IsDirectory, ino));
            }
            InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                return Err(Self::inode_error(ErrorCode::InvalidArgument, ino));
            }
        }
        self.grant_lease(now_ns, session, ino, file_id);
        Ok(CommandReply::Mutated {
            attr: self.attr(ino),
            file_id: Some(file_id),
            existed: false,
        })
    }

    pub(crate) fn abort_file(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
    ) -> ApplyResult {
        if self.write_leases.contains_key(&file_id) {
            self.own_lease(session, file_id)?;
            self.end_lease(now_ns, file_id, ChunkDisposal::Delete);
        }
        Ok(CommandReply::Done)
    }

    /// Like [`Self::abort_file`], but keeps the chunks for a while, because another write lease may
    /// list them soon.
    pub(crate) fn abandon_file(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
    ) -> ApplyResult {
        if self.write_leases.contains_key(&file_id) {
            self.own_lease(session, file_id)?;
            self.end_lease(now_ns, file_id, ChunkDisposal::Orphan);
        }
        Ok(CommandReply::Done)
    }

    fn own_lease(&self, session: SessionId, file_id: FileId) -> Result<&WriteLease, ApplyError> {
        self.write_leases
            .get(&file_id)
            .filter(|pending| pending.session == session)
            .ok_or(ApplyError::NoWriteLease { session, file_id })
    }

    /// Forgets a write lease and what it held, and also its inode if that has neither names nor
    /// other writers.
    pub(crate) fn end_lease(&mut self, now_ns: i64, file_id: FileId, disposal: ChunkDisposal) {
        let Some(pending) = self.write_leases.remove(&file_id) else {
            return;
        };
        self.leases_by_ino.remove(&(pending.ino, file_id));
        self.leases_by_session.remove(&(pending.session, file_id));
        for chunk in &pending.staged {
            let is_last = self
                .chunks
                .get(chunk)
                .is_some_and(|chunk| chunk.staged == 1 && chunk.refs() == 1);
            if is_last && disposal == ChunkDisposal::Orphan && self.gc_halt.is_none() {
                self.forget_chunk(*chunk);
                continue;
            }
            self.change_chunk(*chunk, |chunk| decrement(&mut chunk.staged));
        }
        self.reap(now_ns, pending.ino);
    }
}

/// Committing.
impl MetaState {
    pub(crate) fn commit_file(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
        content: &FullCommit<'_>,
        done: bool,
    ) -> ApplyResult {
        let pending = self.own_lease(session, file_id)?;
        let new_chunks = self.check_content(pending, content)?;
        let slots = content.slots().copied().collect();
        self.commit(
            now_ns,
            session,
            file_id,
            &ValidatedCommit {
                size: content.size,
                slots,
                new_chunks,
                set: content.set,
            },
            done,
        )
    }

    pub(crate) fn commit_changes(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
        changes: &IncrementalCommit<'_>,
        done: bool,
    ) -> ApplyResult {
        let pending = self.own_lease(session, file_id)?;
        let ino = pending.ino;
        let chunk_size = pending.chunk_size;
        let stale = || ApplyError::VersionConflict {
            ino,
            base: changes.base,
        };
        let base = (!changes.base.is_zero()).then_some(changes.base);
        let before = base.map(|id| {
            self.versions
                .get(&id)
                .filter(|it| it.chunk_size == chunk_size)
                .ok_or_else(stale)
        });
        let slots = changes.apply(
            before.transpose()?.map(|version| &version.chunks),
            chunk_size,
        );
        let current = self.current_version(ino);
        if current != base {
            // The client sends a commit again if the response was lost.
            let is_now = |slots: &[ChunkId]| {
                current.is_some_and(|id| self.has_content(id, chunk_size, changes.size, slots))
            };
            if !slots.as_ref().is_ok_and(|slots| is_now(slots)) {
                return Err(stale());
            }
        } else if base.is_none() {
            self.check_create_race(ino)?;
        }
        let slots = slots?;
        let mut new = BTreeMap::new();
        for (index, chunk) in changes.chunks {
            self.check_chunk(pending, chunk, &mut new)
                .map_err(|fault| chunk_error(u64::from(*index), chunk, fault))?;
        }
        let new_chunks = changes.chunks.iter().map(|(_, chunk)| chunk).collect();
        self.commit(
            now_ns,
            session,
            file_id,
            &ValidatedCommit {
                size: changes.size,
                slots,
                new_chunks,
                set: changes.set,
            },
            done,
        )
    }

    fn commit(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
        content: &ValidatedCommit<'_>,
        done: bool,
    ) -> ApplyResult {
        let pending = self.own_lease(session, file_id)?;
        let ino = pending.ino;
        let chunk_size = pending.chunk_size;
        let commit_count = pending.commits;
        self.check_committable(ino, content.size == 0)?;
        for chunk in &content.new_chunks {
            self.record_chunk(chunk.chunk, chunk.length, chunk.sha256, &chunk.replicas);
        }
        let is_same = |id: &FileId| self.has_content(*id, chunk_size, content.size, &content.slots);
        let published = match self.current_version(ino).filter(is_same) {
            Some(current) => {
                if *content.set != SetAttr::default() {
                    self.touch(ino, |inode| inode.set(now_ns, content.set));
                }
                current
            }
            None => {
                let id = file_id.commit_id(commit_count);
                self.install_version(now_ns, file_id, id, content);
                id
            }
        };
        let reply = CommandReply::Mutated {
            attr: self.attr(ino),
            file_id: Some(published),
            existed: false,
        };
        // Without a name, the inode goes with its last writer, but other processes may still have
        // this one open.
        if done && self.inodes.get(&ino).is_some_and(|inode| inode.names > 0) {
            self.end_lease(now_ns, file_id, ChunkDisposal::Delete);
        }
        Ok(reply)
    }

    /// The version that a file has now; `None` if it has none yet or is no file.
    #[must_use]
    pub fn current_version(&self, ino: InodeId) -> Option<FileId> {
        match self.inodes.get(&ino)?.kind {
            InodeKind::File { version } => version,
            InodeKind::Directory { .. } | InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                None
            }
        }
    }

    /// Whether a version already has this content.
    fn has_content(&self, id: FileId, chunk_size: u32, size: u64, slots: &[ChunkId]) -> bool {
        self.versions.get(&id).is_some_and(|version| {
            (version.size, version.chunk_size) == (size, chunk_size)
                && version.chunks.iter().eq(slots)
        })
    }

    /// Makes the content the current version of the write lease's inode, with the id `id`, and
    /// commits the reserved names of the inode. The content must have been checked.
    fn install_version(
        &mut self,
        now_ns: i64,
        file_id: FileId,
        id: FileId,
        content: &ValidatedCommit<'_>,
    ) {
        let Some(pending) = self.write_leases.get_mut(&file_id) else {
            return;
        };
        pending.commits += 1;
        let ino = pending.ino;
        let chunk_size = pending.chunk_size;
        let commit_count = pending.commits;
        let replaced = self.current_version(ino);
        let chunks = self.new_chunk_map(content.slots.iter(), self.slots_of(replaced));
        // Add new references before removing old ones: a shared chunk must never be without a
        // reference.
        self.count_slots(&chunks, None, Some(VersionState::Current));
        let commit_time_s = seconds(now_ns);
        self.versions.insert(
            id,
            Shared::new(FileVersion {
                ino,
                size: content.size,
                chunk_size,
                committed_s: commit_time_s,
                chunks,
            }),
        );
        self.unstage(file_id, &content.slots);
        self.commit_names(now_ns, ino, content.size == 0);
        let before = self.inodes.get(&ino).cloned();
        // Closing a file that was only created is not a change.
        let is_untouched =
            replaced.is_none() && content.size == 0 && *content.set == SetAttr::default();
        self.touch(ino, |inode| {
            inode.kind = InodeKind::File { version: Some(id) };
            if !is_untouched {
                inode.mtime_ns = now_ns;
                inode.set(now_ns, content.set);
            }
        });
        let (Some(replaced), Some(before)) = (replaced, before) else {
            return;
        };
        // The writer's own previous commit is only an intermediate state, unless a backup refers to
        // it.
        let is_own = commit_count > 1 && replaced == file_id.commit_id(commit_count - 2);
        match self
            .origin(ino)
            .filter(|_| !is_own || self.is_in_backup(replaced))
        {
            Some(origin) => self.retire_version(now_ns, replaced, ino, &before, origin),
            None => self.free_version(now_ns, replaced),
        }
    }

    /// Location of a file whose content is replaced, or its last location if it has no name any
    /// more.
    fn origin(&self, ino: InodeId) -> Option<TrashOrigin> {
        if !self.keeps_trash() {
            return None;
        }
        match self.unlinked_open.get(&ino) {
            Some(orphan) => Some(orphan.clone()),
            None => {
                let (parent, name) = self.places(ino).next()?;
                Some(TrashOrigin {
                    parent,
                    path: self.path_of_entry(parent, &name),
                    reason: TrashReason::Replaced,
                })
            }
        }
    }

    /// Removes the write lease's references to chunks that its commit references now.
    fn unstage(&mut self, file_id: FileId, slots: &[ChunkId]) {
        let Some(pending) = self.write_leases.get_mut(&file_id) else {
            return;
        };
        let is_staged = |chunk: &ChunkId| {
            pending.staged.contains(chunk) && pending.staged.remove(chunk).is_some()
        };
        let dropped: Vec<ChunkId> = slots.iter().copied().filter(is_staged).collect();
        for chunk in dropped {
            self.change_chunk(chunk, |chunk| decrement(&mut chunk.staged));
        }
    }

    pub(crate) fn slots_of(&self, id: Option<FileId>) -> Option<&ChunkMap> {
        self.versions.get(&id?).map(|version| &version.chunks)
    }

    /// Checks all chunks of a commit in advance, so that it cannot fail halfway. Returns those that
    /// may be new or name new replicas. The others need no look at their records: the current
    /// version lists them in the same slots.
    fn check_content<'a>(
        &self,
        pending: &WriteLease,
        content: &FullCommit<'a>,
    ) -> Result<Vec<&'a CommittedChunk>, ApplyError> {
        let chunk_size = pending.chunk_size;
        let wanted = check_size(content.size, chunk_size)?;
        let given = content.slot_count();
        if wanted as u64 != given {
            return Err(ApplyError::WrongChunkCount {
                size: content.size,
                expected: wanted as u64,
                given,
            });
        }
        let mut listed = self
            .slots_of(self.current_version(pending.ino))
            .into_iter()
            .flat_map(ChunkMap::iter);
        let mut new_chunks = Vec::new();
        let mut new = BTreeMap::new();
        let mut next = 0;
        for chunk in content.chunks {
            let index = next;
            next += u64::from(chunk.hole_run);
            let before = (chunk.hole_run as usize)
                .checked_sub(1)
                .and_then(|skipped| listed.nth(skipped));
            let is_listed =
                chunk.hole_run == 1 && before == Some(&chunk.chunk) && !chunk.chunk.is_zero();
            if is_listed && chunk.replicas.is_empty() {
                continue;
            }
            self.check_chunk(pending, chunk, &mut new)
                .map_err(|fault| chunk_error(index, chunk, fault))?;
            new_chunks.push(chunk);
        }
        Ok(new_chunks)
    }

    /// Checks one chunk. `new` contains the orphan chunks that were checked before it.
    fn check_chunk(
        &self,
        pending: &WriteLease,
        chunk: &CommittedChunk,
        new: &mut BTreeMap<ChunkId, (u32, [u8; 32])>,
    ) -> Result<(), InvalidChunk> {
        if chunk.hole_run == 0 {
            return Err(InvalidChunk::EmptyRun);
        }
        if chunk.chunk.is_zero() {
            return if chunk.length == 0 {
                Ok(())
            } else {
                Err(InvalidChunk::HoleWithData)
            };
        }
        if chunk.hole_run > 1 {
            return Err(InvalidChunk::DataRun);
        }
        if chunk.length == 0 || chunk.length > pending.chunk_size {
            return Err(InvalidChunk::InvalidLength {
                length: chunk.length,
                chunk_size: pending.chunk_size,
            });
        }
        let known = self.chunks.get(&chunk.chunk);
        let event_list = known
            .map(|known| (known.length, known.sha256))
            .or_else(|| new.get(&chunk.chunk).copied());
        if event_list.is_some_and(|event_list| event_list != (chunk.length, chunk.sha256)) {
            return Err(InvalidChunk::ContentMismatch);
        }
        let is_safe =
            known.is_some_and(ChunkRecord::is_acknowledged) || new.contains_key(&chunk.chunk);
        if is_safe {
            return Ok(());
        }
        if known.is_none() && chunk.replicas.is_empty() {
            return Err(InvalidChunk::Unknown);
        }
        // The replicas on a node that was removed are not forgotten all at once.
        let known = known
            .into_iter()
            .flat_map(|known| known.replicas.iter().copied());
        let mut copies: Replicas = known
            .filter(|id| self.node(*id).is_some_and(|node| node.is_member()))
            .collect();
        copies.extend(
            chunk
                .replicas
                .iter()
                .copied()
                .filter(|node| self.may_hold(*node, chunk.chunk)),
        );
        copies.sort_unstable();
        copies.dedup();
        let quorum = self.quorum_of(pending) as usize;
        if copies.len() < quorum {
            return Err(InvalidChunk::BelowQuorum {
                replicas: copies.len(),
                write_quorum: quorum,
            });
        }
        new.insert(chunk.chunk, (chunk.length, chunk.sha256));
        Ok(())
    }
}

/// Garbage.
impl MetaState {
    /// Turns a version that is no longer current into garbage, which is kept for its readers.
    pub(crate) fn free_version(&mut self, now_ns: i64, id: FileId) {
        if !self.versions.contains_key(&id) {
            return;
        }
        self.garbage.insert(id, now_ns);
        self.garbage_by_age.insert((now_ns, id));
        self.move_version(id, VersionState::Current, VersionState::Garbage);
    }

    /// Changes how the slots of a version count.
    pub(crate) fn move_version(&mut self, id: FileId, from: VersionState, to: VersionState) {
        if let Some(version) = self.versions.get(&id).cloned() {
            self.count_slots(&version.chunks, Some(from), Some(to));
        }
    }

    /// Forgets a garbage version. Does nothing for other versions.
    pub(crate) fn release_version(&mut self, id: FileId) {
        let Some(freed_ns) = self.garbage.remove(&id) else {
            return;
        };
        self.garbage_by_age.remove(&(freed_ns, id));
        if let Some(version) = self.versions.remove(&id) {
            self.count_slots(&version.chunks, Some(VersionState::Garbage), None);
        }
    }
}
