//! Versions: writing, publishing, garbage, release.
//!
//! ```text
//!   open_write / create ──► pending ──commit──► published (current) ──replaced, unlinked──► trash ──► garbage ──release──► gone
//!                             │  ▲    │
//!                             │  └────┘ every flush publishes; `done`, abort or the end of the session ends it
//! ```
//!
//! Each publication has its own file id, because a version is immutable. The first one has the id of the pending
//! version; later ids are hashes of this id and a counter.

use std::{collections::BTreeMap, iter};

use dfs_common::{
    ChunkId, ErrorCode, FileId, InodeId, SessionId, SetAttr,
    layout::{CHUNKS_MAX, Replicas, chunk_count},
};
use imbl::OrdSet;

use super::{
    Chunk,
    command::{CommittedChunk, Outcome, Refusal, Reply},
    record::{Body, Origin, Pending, Reason, Shared, Version},
    slots::Slots,
    state::State,
};

/// What happens to chunks that only an ended pending version held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Remains {
    /// They are deleted immediately.
    Doomed,
    /// They become unknown chunks and are kept for their grace time.
    Left,
}

/// What a writer publishes.
pub(super) struct Content<'a> {
    pub(super) size: u64,
    pub(super) chunks: &'a [CommittedChunk],
    pub(super) set: &'a SetAttr,
}

/// What a writer publishes, compared with the current version.
pub(super) struct Changes<'a> {
    /// The version that must be current; zero if the file must not have been published yet.
    pub(super) base: FileId,
    pub(super) size: u64,
    /// Chunks with the index of their first slot, in order.
    pub(super) chunks: &'a [(u32, CommittedChunk)],
    pub(super) set: &'a SetAttr,
}

impl Changes<'_> {
    /// The chunk of each slot. Slots behind the end of `base` are holes unless they are listed.
    pub(super) fn apply(
        &self,
        base: Option<&Slots>,
        chunk_size: u32,
    ) -> Result<Vec<ChunkId>, Refusal> {
        let count = check_size(self.size, chunk_size)?;
        let mut slots: Vec<ChunkId> = base.into_iter().flat_map(Slots::iter).copied().collect();
        slots.resize(count, ChunkId([0; 32]));
        let mut next = 0;
        for (index, chunk) in self.chunks {
            let from = *index as usize;
            let to = *index as usize + chunk.slots as usize;
            let changed = slots.get_mut(from..to).filter(|_| from >= next);
            let changed = changed
                .ok_or_else(|| refuse_chunk(u64::from(*index), chunk, "out of order or too far"))?;
            changed.fill(chunk.chunk);
            next = to;
        }
        Ok(slots)
    }
}

/// What a writer publishes, after it was checked.
struct Checked<'a> {
    size: u64,
    /// The chunk of each slot.
    slots: Vec<ChunkId>,
    /// The chunks that may be new or name new copies.
    news: Vec<&'a CommittedChunk>,
    set: &'a SetAttr,
}

impl Content<'_> {
    /// Number of slots that the chunks cover.
    pub(super) fn slot_count(&self) -> u64 {
        self.chunks.iter().map(|chunk| u64::from(chunk.slots)).sum()
    }

    /// The chunk of each slot. Only called after their number has been checked against the file size.
    pub(super) fn slots(&self) -> impl Iterator<Item = &ChunkId> {
        self.chunks
            .iter()
            .flat_map(|chunk| iter::repeat_n(&chunk.chunk, chunk.slots as usize))
    }
}

/// The state of a version, by which references to its chunks are counted. The best one comes first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VersionState {
    Current,
    Trashed,
    Garbage,
}

/// Converts nanoseconds to seconds, limited to what a record can hold (until 2106).
pub(super) fn seconds(ns: i64) -> u32 {
    u32::try_from((ns / 1_000_000_000).max(0)).unwrap_or(u32::MAX)
}

/// Number of slots of a file of `size` bytes.
fn check_size(size: u64, chunk_size: u32) -> Result<usize, Refusal> {
    if i64::try_from(size).is_err() {
        return Err(Refusal::new(
            ErrorCode::TooLarge,
            format!("a file of {size} bytes"),
        ));
    }
    let wanted = chunk_count(size, chunk_size);
    if wanted > CHUNKS_MAX {
        let message = format!("{size} bytes are {wanted} chunks, {CHUNKS_MAX} are the limit");
        return Err(Refusal::new(ErrorCode::TooLarge, message));
    }
    Ok(wanted as usize)
}

fn refuse_chunk(index: u64, chunk: &CommittedChunk, fault: &str) -> Refusal {
    Refusal::new(
        ErrorCode::InvalidArgument,
        format!("chunk {index} ({}): {fault}", chunk.chunk),
    )
}

/// Pending versions.
impl State {
    /// Checks that a newly generated id is not in use.
    pub(super) fn check_fresh(&self, file_id: FileId) -> Result<(), Refusal> {
        if file_id.is_zero()
            || self.pending.contains_key(&file_id)
            || self.versions.contains_key(&file_id)
        {
            return Err(Refusal::new(
                ErrorCode::InvalidArgument,
                format!("file id {file_id} is zero or in use"),
            ));
        }
        Ok(())
    }

    pub(super) fn add_pending(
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
        let pending = Pending {
            session,
            ino,
            chunk_size,
            publications: 0,
            opened_ns: now_ns,
            held: OrdSet::new(),
        };
        self.pending.insert(file_id, pending);
        self.pending_by_ino.insert((ino, file_id));
        self.pending_by_session.insert((session, file_id));
    }

    pub(super) fn open_write(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        file_id: FileId,
    ) -> Outcome {
        let inode = self
            .visible(Some(session), ino)
            .map_err(|code| Self::refuse_ino(code, ino))?;
        match inode.body {
            Body::File { .. } => self.check_fresh(file_id)?,
            Body::Directory { .. } => return Err(Self::refuse_ino(ErrorCode::IsDirectory, ino)),
            Body::Symlink { .. } | Body::Special { .. } => {
                return Err(Self::refuse_ino(ErrorCode::InvalidArgument, ino));
            }
        }
        self.add_pending(now_ns, session, ino, file_id);
        Ok(Reply::Mutated {
            attr: self.attr(ino),
            file_id: Some(file_id),
            existed: false,
        })
    }

    pub(super) fn abort_file(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
    ) -> Outcome {
        if self.pending.contains_key(&file_id) {
            self.own_pending(session, file_id)?;
            self.end_pending(now_ns, file_id, Remains::Doomed);
        }
        Ok(Reply::Done)
    }

    /// Like [`Self::abort_file`], but keeps the chunks for a while, because another pending version may list them soon.
    pub(super) fn leave_file(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
    ) -> Outcome {
        if self.pending.contains_key(&file_id) {
            self.own_pending(session, file_id)?;
            self.end_pending(now_ns, file_id, Remains::Left);
        }
        Ok(Reply::Done)
    }

    fn own_pending(&self, session: SessionId, file_id: FileId) -> Result<&Pending, Refusal> {
        self.pending
            .get(&file_id)
            .filter(|pending| pending.session == session)
            .ok_or_else(|| {
                Refusal::new(
                    ErrorCode::NoWriteLease,
                    format!("session {session} is not writing {file_id}"),
                )
            })
    }

    /// Forgets a pending version and what it held, and also its inode if that has neither names nor other writers.
    pub(super) fn end_pending(&mut self, now_ns: i64, file_id: FileId, remains: Remains) {
        let Some(pending) = self.pending.remove(&file_id) else {
            return;
        };
        self.pending_by_ino.remove(&(pending.ino, file_id));
        self.pending_by_session.remove(&(pending.session, file_id));
        for chunk in &pending.held {
            let is_last = self
                .chunks
                .get(chunk)
                .is_some_and(|chunk| chunk.refs() == 1);
            if is_last && remains == Remains::Left {
                self.forget_chunk(*chunk);
                continue;
            }
            self.change_chunk(*chunk, |chunk| chunk.held = chunk.held.saturating_sub(1));
        }
        self.reap(now_ns, pending.ino);
    }
}

/// Publishing.
impl State {
    pub(super) fn commit_file(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
        content: &Content<'_>,
        done: bool,
    ) -> Outcome {
        let pending = self.own_pending(session, file_id)?;
        let news = self.check_content(pending, content)?;
        let slots = content.slots().copied().collect();
        self.commit(
            now_ns,
            file_id,
            &Checked {
                size: content.size,
                slots,
                news,
                set: content.set,
            },
            done,
        )
    }

    pub(super) fn commit_changes(
        &mut self,
        now_ns: i64,
        session: SessionId,
        file_id: FileId,
        changes: &Changes<'_>,
        done: bool,
    ) -> Outcome {
        let pending = self.own_pending(session, file_id)?;
        let ino = pending.ino;
        let chunk_size = pending.chunk_size;
        let stale = || {
            let message = format!(
                "version {} is not the current one of inode {ino}",
                changes.base
            );
            Refusal::new(ErrorCode::VersionConflict, message)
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
            // The client sends a publication again if the answer was lost.
            let is_now = |slots: &[ChunkId]| {
                current.is_some_and(|id| self.holds(id, chunk_size, changes.size, slots))
            };
            if !slots.as_ref().is_ok_and(|slots| is_now(slots)) {
                return Err(stale());
            }
        } else if base.is_none() {
            self.check_unbeaten(ino)?;
        }
        let slots = slots?;
        let mut new = BTreeMap::new();
        for (index, chunk) in changes.chunks {
            self.check_chunk(pending, chunk, &mut new)
                .map_err(|fault| refuse_chunk(u64::from(*index), chunk, &fault))?;
        }
        let news = changes.chunks.iter().map(|(_, chunk)| chunk).collect();
        self.commit(
            now_ns,
            file_id,
            &Checked {
                size: changes.size,
                slots,
                news,
                set: changes.set,
            },
            done,
        )
    }

    fn commit(
        &mut self,
        now_ns: i64,
        file_id: FileId,
        content: &Checked<'_>,
        done: bool,
    ) -> Outcome {
        let Some(pending) = self.pending.get(&file_id) else {
            return Err(ErrorCode::Internal.into());
        };
        let ino = pending.ino;
        let chunk_size = pending.chunk_size;
        let publications = pending.publications;
        self.check_publishable(ino, content.size == 0)?;
        for chunk in &content.news {
            self.learn_chunk(chunk.chunk, chunk.length, chunk.sha256, &chunk.replicas);
        }
        let is_same = |id: &FileId| self.holds(*id, chunk_size, content.size, &content.slots);
        let published = match self.current_version(ino).filter(is_same) {
            Some(current) => {
                if *content.set != SetAttr::default() {
                    self.touch(ino, |inode| inode.set(now_ns, content.set));
                }
                current
            }
            None => {
                let id = file_id.commit_id(publications);
                self.publish(now_ns, file_id, id, content);
                id
            }
        };
        let reply = Reply::Mutated {
            attr: self.attr(ino),
            file_id: Some(published),
            existed: false,
        };
        // Without a name, the inode goes with its last writer, but other processes may still have this one open.
        if done && self.inodes.get(&ino).is_some_and(|inode| inode.names > 0) {
            self.end_pending(now_ns, file_id, Remains::Doomed);
        }
        Ok(reply)
    }

    /// The version that a file has now; `None` if it has none yet or is no file.
    #[must_use]
    pub fn current_version(&self, ino: InodeId) -> Option<FileId> {
        match self.inodes.get(&ino)?.body {
            Body::File { version } => version,
            Body::Directory { .. } | Body::Symlink { .. } | Body::Special { .. } => None,
        }
    }

    /// Whether a version already has this content.
    fn holds(&self, id: FileId, chunk_size: u32, size: u64, slots: &[ChunkId]) -> bool {
        self.versions.get(&id).is_some_and(|version| {
            (version.size, version.chunk_size) == (size, chunk_size)
                && version.chunks.iter().eq(slots)
        })
    }

    /// Makes the content the current version of the pending version's inode, with the id `id`, and publishes the
    /// reserved names of the inode. The content must have been checked.
    fn publish(&mut self, now_ns: i64, file_id: FileId, id: FileId, content: &Checked<'_>) {
        let Some(pending) = self.pending.get_mut(&file_id) else {
            return;
        };
        pending.publications += 1;
        let ino = pending.ino;
        let chunk_size = pending.chunk_size;
        let publications = pending.publications;
        let replaced = self.current_version(ino);
        let chunks = self.new_slots(content.slots.iter(), self.slots_of(replaced));
        // Add new references before removing old ones: a shared chunk must never be without a reference.
        self.count_slots(&chunks, None, Some(VersionState::Current));
        let published_s = seconds(now_ns);
        self.versions.insert(
            id,
            Shared::new(Version {
                ino,
                size: content.size,
                chunk_size,
                published_s,
                chunks,
            }),
        );
        self.drop_holds(file_id, &content.slots);
        self.publish_names(now_ns, ino, content.size == 0);
        let before = self.inodes.get(&ino).cloned();
        // Closing a file that was only created is not a change.
        let is_untouched =
            replaced.is_none() && content.size == 0 && *content.set == SetAttr::default();
        self.touch(ino, |inode| {
            inode.body = Body::File { version: Some(id) };
            if !is_untouched {
                inode.mtime_ns = now_ns;
                inode.set(now_ns, content.set);
            }
        });
        let (Some(replaced), Some(before)) = (replaced, before) else {
            return;
        };
        // The writer's own previous publication is only an intermediate state, unless a backup refers to it.
        let is_own = publications > 1 && replaced == file_id.commit_id(publications - 2);
        match self
            .origin(ino)
            .filter(|_| !is_own || self.is_in_backup(replaced))
        {
            Some(origin) => self.retire_version(now_ns, replaced, ino, &before, origin),
            None => self.free_version(now_ns, replaced),
        }
    }

    /// Location of a file whose content is replaced, or its last location if it has no name any more.
    fn origin(&self, ino: InodeId) -> Option<Origin> {
        if !self.keeps_trash() {
            return None;
        }
        match self.orphans.get(&ino) {
            Some(orphan) => Some(orphan.clone()),
            None => {
                let (parent, name) = self.places(ino).next()?;
                Some(Origin {
                    parent,
                    path: self.path_of_entry(parent, &name),
                    reason: Reason::Replaced,
                })
            }
        }
    }

    /// Removes the pending version's references to chunks that its publication references now.
    fn drop_holds(&mut self, file_id: FileId, slots: &[ChunkId]) {
        let Some(pending) = self.pending.get_mut(&file_id) else {
            return;
        };
        let is_held =
            |chunk: &ChunkId| pending.held.contains(chunk) && pending.held.remove(chunk).is_some();
        let dropped: Vec<ChunkId> = slots.iter().copied().filter(is_held).collect();
        for chunk in dropped {
            self.change_chunk(chunk, |chunk| chunk.held = chunk.held.saturating_sub(1));
        }
    }

    pub(super) fn slots_of(&self, id: Option<FileId>) -> Option<&Slots> {
        self.versions.get(&id?).map(|version| &version.chunks)
    }

    /// Checks all chunks of a publication in advance, so that it cannot fail halfway. Returns those that may be new or
    /// name new copies. The others need no look at their records: the current version lists them in the same slots.
    fn check_content<'a>(
        &self,
        pending: &Pending,
        content: &Content<'a>,
    ) -> Result<Vec<&'a CommittedChunk>, Refusal> {
        let chunk_size = pending.chunk_size;
        let wanted = check_size(content.size, chunk_size)?;
        let given = content.slot_count();
        if wanted as u64 != given {
            let message = format!(
                "{} bytes are {wanted} chunks of {chunk_size}, {given} are given",
                content.size
            );
            return Err(Refusal::new(ErrorCode::InvalidArgument, message));
        }
        let mut listed = self
            .slots_of(self.current_version(pending.ino))
            .into_iter()
            .flat_map(Slots::iter);
        let mut news = Vec::new();
        let mut new = BTreeMap::new();
        let mut next = 0;
        for chunk in content.chunks {
            let index = next;
            next += u64::from(chunk.slots);
            let before = (chunk.slots as usize)
                .checked_sub(1)
                .and_then(|skipped| listed.nth(skipped));
            let is_listed =
                chunk.slots == 1 && before == Some(&chunk.chunk) && !chunk.chunk.is_zero();
            if is_listed && chunk.replicas.is_empty() {
                continue;
            }
            self.check_chunk(pending, chunk, &mut new)
                .map_err(|fault| refuse_chunk(index, chunk, &fault))?;
            news.push(chunk);
        }
        Ok(news)
    }

    /// Checks one chunk. `new` contains the unknown chunks that were checked before it.
    fn check_chunk(
        &self,
        pending: &Pending,
        chunk: &CommittedChunk,
        new: &mut BTreeMap<ChunkId, (u32, [u8; 32])>,
    ) -> Result<(), String> {
        if chunk.slots == 0 {
            return Err("it stands for no slot".to_owned());
        }
        if chunk.chunk.is_zero() {
            return if chunk.length == 0 {
                Ok(())
            } else {
                Err("a hole has no bytes".to_owned())
            };
        }
        if chunk.slots > 1 {
            return Err("only holes come in rows".to_owned());
        }
        if chunk.length == 0 || chunk.length > pending.chunk_size {
            return Err(format!(
                "{} bytes do not fit a slot of {}",
                chunk.length, pending.chunk_size
            ));
        }
        let known = self.chunks.get(&chunk.chunk);
        let facts = known
            .map(|known| (known.length, known.sha256))
            .or_else(|| new.get(&chunk.chunk).copied());
        if facts.is_some_and(|facts| facts != (chunk.length, chunk.sha256)) {
            return Err("it is recorded with another length or SHA-256".to_owned());
        }
        let is_safe = known.is_some_and(Chunk::is_acknowledged) || new.contains_key(&chunk.chunk);
        if is_safe {
            return Ok(());
        }
        if known.is_none() && chunk.replicas.is_empty() {
            return Err("it is unknown and names no nodes that hold it".to_owned());
        }
        // The copies on a node that was removed are not forgotten all at once.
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
            return Err(format!(
                "{} known nodes hold it, {quorum} must",
                copies.len()
            ));
        }
        new.insert(chunk.chunk, (chunk.length, chunk.sha256));
        Ok(())
    }
}

/// Garbage.
impl State {
    /// Turns a version that is no longer current into garbage, which is kept for its readers.
    pub(super) fn free_version(&mut self, now_ns: i64, id: FileId) {
        if !self.versions.contains_key(&id) {
            return;
        }
        self.garbage.insert(id, now_ns);
        self.garbage_by_age.insert((now_ns, id));
        self.move_version(id, VersionState::Current, VersionState::Garbage);
    }

    /// Changes how the slots of a version count.
    pub(super) fn move_version(&mut self, id: FileId, from: VersionState, to: VersionState) {
        if let Some(version) = self.versions.get(&id).cloned() {
            self.count_slots(&version.chunks, Some(from), Some(to));
        }
    }

    /// Forgets a garbage version. Does nothing for other versions.
    pub(super) fn release_version(&mut self, id: FileId) {
        let Some(freed_ns) = self.garbage.remove(&id) else {
            return;
        };
        self.garbage_by_age.remove(&(freed_ns, id));
        if let Some(version) = self.versions.remove(&id) {
            self.count_slots(&version.chunks, Some(VersionState::Garbage), None);
        }
    }
}
