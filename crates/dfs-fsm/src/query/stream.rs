//! Produces the snapshot stream, with which mirrors and backups transfer a snapshot. The stream
//! lists the differences between a *base* snapshot, which the receiver has, and a *goal* snapshot.
//! It is cut into pages, and a cursor says where the next page starts. `stream.proto` describes the
//! format.
//!
//! The change index (`records::change_index`) lists the directory entries and inodes that may
//! differ between two snapshots, whichever of them is older. The stream has three *parts*:
//! removals, additions and modifications. Each part scans the index once. A directory that the base
//! lacks is traversed instead, because a whole tree can return from the trash with a single entry
//! in the index.
//!
//! A snapshot also has the records of trees that were in the trash. The stream ignores them: an
//! inode is *present* only if it has a path from the top directory.
//!
//! If the subvolume contains the target of another mirror, a snapshot shows that target as the last
//! snapshot that the target had received (*published*). The differences within the target are
//! therefore in the target's own change index. If only the base or only the goal shows a published
//! snapshot there, for example because the target has been made writable, no index lists the
//! differences. The stream then *replaces* the content: it empties the directory, and traverses it.
//!
//! The two snapshots and the cursor determine where a page starts, so any metadata node can
//! continue a stream. The cursor comes back from the receiver, which is not trusted, and so is
//! validated.
//!
//! A page identifies an inode by a *locator*: its directory and its name. Every page therefore
//! lists the ancestors of its inodes again, and a tree can be thousands of levels deep. The longest
//! path of a page therefore does not count towards its size. If it did, each page in a deep tree
//! would be full before its first record, and the stream would take quadratic time. The limit of
//! `query::depth` keeps such a page within one message.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::{
    codec::had_unknown_fields,
    convert::kind_to_wire,
    v1::{
        self, stream_addition,
        stream_cursor::{self, Part},
        stream_range::Content,
        stream_record::Kind,
    },
};
use dfs_types::{
    ChunkId, ChunkRef, FileKind, InodeId, SnapshotId, SubvolumeId,
    name::{LOGGED_LEVELS_MAX, NAME_MAX},
};
use prost::{Message as _, bytes::Bytes};

use super::{dentry, extent, history, inode};
use crate::{
    command::MIRROR_ISOLATION_VERSION,
    core_state::CoreState,
    error::ApplyError,
    kv::{Key as _, TableId, encode_key},
    limits::DIRECTORY_DEPTH_MAX,
    records::{
        ChangeEvent, ChangeKey, DENTRIES, DentryKey, FileExtent, Inode, InodeKind, NestedTarget,
        Subvolume, change_index,
    },
};

/// A page ends once its records take this many bytes.
const RECORD_BYTES_MAX: usize = 1 << 20;
/// A page ends once its locators take this many bytes, apart from its longest path. The limit is
/// high because the changes of several deep trees can alternate in the change index.
const LOCATOR_BYTES_MAX: usize = 6 << 20;
/// The encoded locators of a file in the deepest directory. Each locator has up to 12 bytes besides
/// its name.
const PATH_BYTES_MAX: usize = (DIRECTORY_DEPTH_MAX + LOGGED_LEVELS_MAX + 1) * (NAME_MAX + 12);
// A response has at most 16 MiB, of which the records and chunks need less than 3 MiB. The locators
// can exceed their limit by five paths of maximum length. The path of a new inode leads through new
// directories below a directory of the base, so it can have twice the maximum length. That applies
// to the longest path of the page (two) and to the path of the last record (two more), and that
// record can also name an inode of the base (one more).
const _: () = assert!(LOCATOR_BYTES_MAX + 5 * PATH_BYTES_MAX <= 13 << 20);
/// Decoding this many bytes of extended attributes counts as one *visit*, the unit in which the
/// work for a page is measured.
const XATTR_BYTES_PER_VISIT: usize = 1024;
/// A page ends once it has examined this many changes and extents for each record that it may have.
const VISITS_PER_RECORD: usize = 32;
/// A page ends once it moves this many directories. For each, the receiver visits all its
/// ancestors.
const DIRECTORY_MOVES_MAX: usize = 32;

/// The size at which a page of the snapshot stream ends. It can exceed each limit by one entry.
#[derive(Clone, Copy, Debug)]
pub struct StreamLimits {
    /// Number of records, at least 1.
    pub records: usize,
    /// Bytes of file data that the records refer to, at least 1.
    pub data_bytes: u64,
}

/// A page of the snapshot stream.
#[derive(Clone, Debug, Default)]
pub struct StreamPage {
    /// The page without its chunks.
    pub message: v1::StreamPage,
    /// The chunks that its ranges refer to.
    pub chunks: Vec<ChunkRef>,
}

/// The part of a change index between two snapshots of its subvolume.
#[derive(Clone, Copy)]
struct ChangeRange {
    subvolume: SubvolumeId,
    base: SnapshotId,
    goal: SnapshotId,
}

/// The rules by which a page ends. When the target of a mirror rewinds to an earlier snapshot, the
/// state machine itself reads pages, so all metadata nodes must end a page at the same record,
/// whatever their release.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PagingRules {
    /// Before [`MIRROR_ISOLATION_VERSION`]: all ancestors count towards the limits of the records.
    Original,
    /// The longest path does not count towards the limits, and the name of each inode is looked up
    /// only once.
    Amortized,
}

/// Produces one page. A `base` or `goal` of `None` stands for an empty tree.
pub(crate) struct StreamReader<'a> {
    state: &'a CoreState,
    root: InodeId,
    base: Option<SnapshotId>,
    goal: Option<SnapshotId>,
    /// The ranges to scan: one for the subvolume, and one for each nested target that has changed.
    ranges: Vec<ChangeRange>,
    /// The top directories of the targets whose content is replaced.
    replaced: BTreeSet<InodeId>,
    limits: StreamLimits,
    rules: PagingRules,
    cursor: v1::StreamCursor,
    page: StreamPage,
    inode_indexes: BTreeMap<InodeId, u32>,
    chunk_indexes: BTreeMap<ChunkId, u32>,
    /// Whether a directory is present in a snapshot.
    present: BTreeMap<(SnapshotId, InodeId), bool>,
    /// The results of [`Self::name_in`].
    names: BTreeMap<(SnapshotId, InodeId), Option<DentryKey>>,
    record_bytes: usize,
    locator_bytes: usize,
    /// The most that one inode and its ancestors have added to `locator_bytes`.
    longest_path_bytes: usize,
    data_bytes: u64,
    visits: usize,
    /// The most that the ancestors of one inode in one snapshot have added to `visits`.
    longest_walk: usize,
    directory_moves: usize,
}

impl<'a> StreamReader<'a> {
    /// Both snapshots must be of `subvolume`.
    pub(crate) fn new(
        state: &'a CoreState,
        subvolume: &Subvolume,
        base: Option<SnapshotId>,
        goal: Option<SnapshotId>,
        limits: StreamLimits,
    ) -> Self {
        let mut ranges = Vec::new();
        let mut replaced = BTreeSet::new();
        if let Some((base, goal)) = base.zip(goal) {
            ranges.push(ChangeRange {
                subvolume: subvolume.id,
                base,
                goal,
            });
            for (root, sides) in nested_targets(state, [base, goal]) {
                match sides.map(|side| side.map(|target| (target.subvolume, target.published))) {
                    [Some((_, Some(base))), Some((_, Some(goal)))] if base == goal => {}
                    [Some((subvolume, Some(base))), Some((_, Some(goal)))] => {
                        ranges.push(ChangeRange {
                            subvolume,
                            base,
                            goal,
                        });
                    }
                    _ => _ = replaced.insert(root),
                }
            }
        }
        let rules = if state.cluster().header().feature_version >= MIRROR_ISOLATION_VERSION {
            PagingRules::Amortized
        } else {
            PagingRules::Original
        };
        Self {
            state,
            root: subvolume.root,
            base,
            goal,
            ranges,
            replaced,
            limits,
            rules,
            cursor: v1::StreamCursor::default(),
            page: StreamPage::default(),
            inode_indexes: BTreeMap::new(),
            chunk_indexes: BTreeMap::new(),
            present: BTreeMap::new(),
            names: BTreeMap::new(),
            record_bytes: 0,
            locator_bytes: 0,
            longest_path_bytes: 0,
            data_bytes: 0,
            visits: 0,
            longest_walk: 0,
            directory_moves: 0,
        }
    }

    /// # Errors
    /// The cursor is not one of this stream.
    pub(crate) fn read(mut self, cursor: &[u8]) -> Result<StreamPage, ApplyError> {
        self.cursor = decode_cursor(cursor)?;
        while !self.is_full() {
            if let Some(file) = self.cursor.file.take() {
                self.send_content(InodeId(file.ino).original(), file.offset)?;
            } else if let Some(directory) = self.cursor.directory.take() {
                let dir = InodeId(directory.ino).original();
                match self.goal {
                    Some(goal) if self.cursor.part() != Part::Removals => {
                        self.traverse(goal, dir, &directory.after)?;
                    }
                    Some(_) | None => self.empty(dir, &directory.after)?,
                }
            } else if self.cursor.part() == Part::End {
                self.page.message.is_last = true;
                break;
            } else if self.base.is_some() && self.goal.is_some() {
                self.continue_part()?;
            } else {
                self.send_attributes(self.root)?;
                self.continue_in(self.root, b"");
                self.cursor.set_part(Part::End);
            }
        }
        self.page.message.cursor = self.cursor.encode_to_vec().into();
        Ok(self.page)
    }

    fn is_full(&self) -> bool {
        let visits_max = self.limits.records * VISITS_PER_RECORD;
        let is_spent = match self.rules {
            PagingRules::Original => {
                self.visits >= visits_max
                    || self.record_bytes + self.locator_bytes >= RECORD_BYTES_MAX
            }
            // The longest path is walked once in each of the two snapshots.
            PagingRules::Amortized => {
                self.visits >= visits_max + 2 * self.longest_walk
                    || self.record_bytes >= RECORD_BYTES_MAX
                    || self.locator_bytes >= LOCATOR_BYTES_MAX + self.longest_path_bytes
            }
        };
        is_spent
            || self.page.message.records.len() >= self.limits.records
            || self.directory_moves >= DIRECTORY_MOVES_MAX
            || self.data_bytes >= self.limits.data_bytes
    }

    /// Adds `visits` to the work of the page, except under [`PagingRules::Original`].
    fn charge(&mut self, visits: usize) {
        if self.rules == PagingRules::Amortized {
            self.visits += visits;
        }
    }

    fn continue_in(&mut self, dir: InodeId, after: &[u8]) {
        self.cursor.directory = Some(stream_cursor::Directory {
            ino: dir.0,
            after: Bytes::copy_from_slice(after),
        });
    }

    // Finding the differences

    /// Continues the current part in its current scope, and begins the next part after the last
    /// scope. The *scopes* are the elements of `ranges`, followed by those of `replaced`.
    fn continue_part(&mut self) -> Result<(), ApplyError> {
        let scope = self.cursor.scope as usize;
        let part = self.cursor.part();
        self.visits += 1;
        if let Some(range) = self.ranges.get(scope) {
            return self.scan_changes(*range);
        }
        let Some(&dir) = self.replaced.iter().nth(scope - self.ranges.len()) else {
            self.cursor.scope = 0;
            self.cursor.set_part(match part {
                Part::Removals => Part::Additions,
                Part::Additions => Part::Modifications,
                Part::Modifications | Part::End => Part::End,
            });
            return Ok(());
        };
        self.cursor.scope += 1;
        if self.is_present(self.base, dir) && self.is_present(self.goal, dir) {
            match part {
                Part::Removals | Part::Additions => self.continue_in(dir, b""),
                Part::Modifications | Part::End => self.send_attributes(dir)?,
            }
        }
        Ok(())
    }

    /// Continues the scan of `range`, and moves to the next scope at its end.
    fn scan_changes(&mut self, range: ChangeRange) -> Result<(), ApplyError> {
        let older = range.base.min(range.goal);
        let newer = range.base.max(range.goal);
        let mut position = ChangeKey::after(range.subvolume, older);
        if !self.cursor.change.is_empty() {
            position = ChangeKey::decode(&mut &self.cursor.change[..])
                .filter(|key| *key >= position && *key < ChangeKey::after(range.subvolume, newer))
                .ok_or_else(invalid_cursor)?;
        }
        let part = self.cursor.part();
        let tables = self.state.tables();
        for (change, written_in) in change_index::scan(tables, &position, newer) {
            self.visits += 1;
            // A record may have changed several times between the two snapshots. Only two changes
            // can matter: the one that retired the version in the older snapshot, and the one that
            // added the version in the newer snapshot.
            let side = match change.event {
                ChangeEvent::Added => Some(newer),
                ChangeEvent::Retired => (written_in <= older).then_some(older),
            };
            match (part, change.table, side) {
                (Part::Removals, TableId::Dentries, Some(side)) if side == range.base => {
                    if let Some((entry, ino)) = self.only_in(side, range, &change, written_in) {
                        self.send_removal(&entry, ino)?;
                    }
                }
                (Part::Additions, TableId::Dentries, Some(side)) if side == range.goal => {
                    if let Some((entry, ino)) = self.only_in(side, range, &change, written_in)
                        && self.is_present(self.goal, entry.parent)
                    {
                        self.send_addition(&entry, ino)?;
                    }
                }
                (Part::Modifications, TableId::Inodes, Some(_)) => {
                    let ino = tables.decode_key(TableId::ChangeIndex, &change.key);
                    if self.is_covered(range, ino) {
                        self.send_modification(ino)?;
                    }
                }
                _ => {}
            }
            if self.is_full() || self.cursor.directory.is_some() {
                self.cursor.change = Bytes::copy_from_slice(&encode_key(&change));
                return Ok(());
            }
        }
        self.cursor.change.clear();
        self.cursor.scope += 1;
        Ok(())
    }

    /// Whether `range` is the one that lists the differences of an inode. The range of the outer
    /// subvolume also contains the changes to the live trees of nested targets, which the snapshots
    /// do not show, and which must be skipped.
    fn is_covered(&self, range: ChangeRange, ino: InodeId) -> bool {
        let epoch_in = |snapshot: Option<SnapshotId>| {
            inode::epoch_in(
                self.state,
                self.state.subvolumes().snapshot(snapshot?)?,
                ino,
            )
        };
        epoch_in(self.base) == Some(range.base) && epoch_in(self.goal) == Some(range.goal)
    }

    /// Returns the directory entry that `change` is about, and its inode, if the entry exists only
    /// in the snapshot `side` of `range`. `side` must have the version that was written in
    /// `written_in`, and the directory must be present in the base.
    fn only_in(
        &mut self,
        side: SnapshotId,
        range: ChangeRange,
        change: &ChangeKey,
        written_in: SnapshotId,
    ) -> Option<(DentryKey, InodeId)> {
        let other = if side == range.base {
            range.goal
        } else {
            range.base
        };
        let tables = self.state.tables();
        let entry: DentryKey = tables.decode_key(TableId::ChangeIndex, &change.key);
        let (dentry, since) = history::version_at(tables, DENTRIES, side, &entry)?;
        let is_different = since == written_in
            && history::get_at(tables, DENTRIES, other, &entry) != Some(dentry)
            && self.is_covered(range, entry.parent)
            && self.is_present(self.base, entry.parent);
        is_different.then_some((entry, dentry.ino))
    }

    /// Continues the depth-first traversal of a tree that the base lacks.
    fn traverse(&mut self, goal: SnapshotId, dir: InodeId, after: &[u8]) -> Result<(), ApplyError> {
        if !self.is_present(self.goal, dir) {
            return Err(invalid_cursor());
        }
        for (name, dentry) in dentry::list(self.state, dir.in_snapshot(goal), after) {
            let entry = DentryKey { parent: dir, name };
            self.send_addition(&entry, dentry.ino.original())?;
            if self.cursor.directory.is_some() {
                return Ok(());
            }
            if self.is_full() {
                self.continue_in(dir, &entry.name);
                return Ok(());
            }
        }
        if dir != self.root
            && !self.is_present(self.base, dir)
            && let Some(entry) = self.name_in(self.goal, dir)
            && (self.replaced.contains(&entry.parent) || !self.is_present(self.base, entry.parent))
        {
            self.continue_in(entry.parent, &entry.name);
        }
        Ok(())
    }

    fn empty(&mut self, dir: InodeId, after: &[u8]) -> Result<(), ApplyError> {
        let Some(base) = self.base else { return Ok(()) };
        for (name, dentry) in dentry::list(self.state, dir.in_snapshot(base), after) {
            let entry = DentryKey { parent: dir, name };
            self.send_removal(&entry, dentry.ino.original())?;
            if self.is_full() {
                self.continue_in(dir, &entry.name);
                break;
            }
        }
        Ok(())
    }

    // The two trees

    fn inode_in(&self, snapshot: Option<SnapshotId>, ino: InodeId) -> Option<Inode> {
        inode::get(self.state, ino.in_snapshot(snapshot?))
    }

    /// Like [`Self::inode_in`], but counts the size of the extended attributes as work. It is for
    /// inodes that every record of a page may decode again.
    fn charged_inode_in(&mut self, snapshot: Option<SnapshotId>, ino: InodeId) -> Option<Inode> {
        let inode = self.inode_in(snapshot, ino)?;
        self.charge(inode.xattrs.content_bytes() / XATTR_BYTES_PER_VISIT);
        Some(inode)
    }

    fn is_present(&mut self, snapshot: Option<SnapshotId>, ino: InodeId) -> bool {
        let Some(snapshot) = snapshot else {
            return false;
        };
        if ino == self.root {
            return true;
        }
        match self.present.get(&(snapshot, ino)) {
            Some(is_present) => *is_present,
            None => self.name_in(Some(snapshot), ino).is_some(),
        }
    }

    fn is_directory_present(&mut self, snapshot: SnapshotId, mut dir: InodeId) -> bool {
        let mut descendants = Vec::new();
        let is_present = loop {
            if dir == self.root {
                break true;
            }
            if let Some(is_present) = self.present.get(&(snapshot, dir)) {
                break *is_present;
            }
            descendants.push((snapshot, dir));
            let inode = self.inode_in(Some(snapshot), dir);
            match inode.and_then(|inode| inode.parent()) {
                Some(parent) if !self.is_replaced(snapshot, dir, parent.original()) => {
                    dir = parent.original();
                }
                Some(_) | None => break false,
            }
        };
        self.visits += descendants.len();
        self.longest_walk = self.longest_walk.max(descendants.len());
        let found = descendants.into_iter().map(|key| (key, is_present));
        self.present.extend(found);
        is_present
    }

    /// The first name of an inode that is in a present directory.
    fn name_in(&mut self, snapshot: Option<SnapshotId>, ino: InodeId) -> Option<DentryKey> {
        let snapshot = snapshot?;
        // If the first name of a file is in the trash, the search reads all its names. Without the
        // earlier result, it would do so again for the record of each name.
        if let Some(name) = self.names.get(&(snapshot, ino)) {
            return name.clone();
        }
        let name = self.find_name(snapshot, ino);
        if self.rules == PagingRules::Amortized {
            self.names.insert((snapshot, ino), name.clone());
        }
        name
    }

    fn find_name(&mut self, snapshot: SnapshotId, ino: InodeId) -> Option<DentryKey> {
        let inode = self.inode_in(Some(snapshot), ino)?;
        let state = self.state;
        // A file can have very many names, and the first is almost always present.
        let others =
            std::iter::once_with(|| dentry::names_of(state, ino.in_snapshot(snapshot), &inode));
        let names = inode.name.iter().cloned().chain(others.flatten());
        names
            .map(|entry| DentryKey {
                parent: entry.parent.original(),
                ..entry
            })
            .find(|entry| {
                !self.is_replaced(snapshot, ino, entry.parent)
                    && self.is_directory_present(snapshot, entry.parent)
            })
    }

    /// Whether the inode `ino` in `dir` counts as absent from `snapshot`, although it exists there.
    /// That is so if `snapshot` is the base, and either snapshot has the inode within a target
    /// whose content is replaced. The stream then sends the inode as a new one.
    fn is_replaced(&self, snapshot: SnapshotId, ino: InodeId, dir: InodeId) -> bool {
        if Some(snapshot) != self.base || self.replaced.is_empty() {
            return false;
        }
        let goal = self
            .goal
            .and_then(|id| self.state.subvolumes().snapshot(id));
        let target = goal.and_then(|goal| inode::nested_target_of(self.state, goal, ino));
        self.replaced.contains(&dir)
            || target
                .is_some_and(|target| target.root != ino && self.replaced.contains(&target.root))
    }

    // Records

    fn push(&mut self, kind: Kind) {
        self.record_bytes += kind.encoded_len();
        let record = v1::StreamRecord { kind: Some(kind) };
        self.page.message.records.push(record);
    }

    /// Returns the index of an inode in the page, and lists it and its ancestors if necessary.
    fn locate(&mut self, mut ino: InodeId) -> Result<u32, ApplyError> {
        let mut unlisted = Vec::new();
        let mut index = loop {
            if ino == self.root {
                break 0;
            }
            if let Some(index) = self.inode_indexes.get(&ino) {
                break *index;
            }
            let base_name = self.name_in(self.base, ino);
            let in_base = base_name.is_some();
            let entry = base_name.or_else(|| self.name_in(self.goal, ino));
            let entry = entry.ok_or_else(invalid_cursor)?;
            unlisted.push((ino, entry.name, in_base));
            ino = entry.parent;
        };
        let mut path_bytes = 0;
        for (ino, name, in_base) in unlisted.into_iter().rev() {
            let locator = v1::InodeLocator {
                directory: index,
                name: name.into(),
                in_base,
            };
            path_bytes += locator.encoded_len();
            self.page.message.inodes.push(locator);
            index = self.page.message.inodes.len() as u32;
            self.inode_indexes.insert(ino, index);
        }
        self.locator_bytes += path_bytes;
        self.longest_path_bytes = self.longest_path_bytes.max(path_bytes);
        Ok(index)
    }

    fn send_removal(&mut self, entry: &DentryKey, ino: InodeId) -> Result<(), ApplyError> {
        let removal = v1::StreamRemoval {
            directory: self.locate(entry.parent)?,
            name: Bytes::copy_from_slice(&entry.name),
            is_kept: self.is_present(self.goal, ino) && self.is_present(self.base, ino),
        };
        self.push(Kind::Removal(removal));
        Ok(())
    }

    /// Sends a new name, and also its inode unless the base has that inode. If the inode is a new
    /// directory, the stream continues with the entries of that directory.
    fn send_addition(&mut self, entry: &DentryKey, ino: InodeId) -> Result<(), ApplyError> {
        let mut addition = v1::StreamAddition {
            directory: self.locate(entry.parent)?,
            name: Bytes::copy_from_slice(&entry.name),
            inode: None,
        };
        let inode = self.charged_inode_in(self.goal, ino);
        if self.is_present(self.base, ino) {
            if inode.is_some_and(|inode| inode.is_directory()) {
                self.directory_moves += 1;
                // For a moved directory, the receiver walks up from the new name to the root. Count
                // that work, so that the page stays within what one command of the receiver may do.
                self.charge(self.longest_walk);
            }
            addition.inode = Some(stream_addition::Inode::Existing(self.locate(ino)?));
            self.push(Kind::Addition(addition));
            return Ok(());
        }
        let inode = inode.ok_or_else(invalid_cursor)?;
        let mut created = v1::StreamInode {
            kind: kind_to_wire(inode.file_kind()).into(),
            link_key: if inode.nlink > 1 { ino.0 } else { 0 },
            ..v1::StreamInode::default()
        };
        match &inode.kind {
            InodeKind::Symlink { target } => created.target = Bytes::copy_from_slice(target),
            InodeKind::Special { rdev, .. } => created.rdev = *rdev,
            InodeKind::File(_) | InodeKind::Directory { .. } => {}
        }
        addition.inode = Some(stream_addition::Inode::Created(created));
        self.push(Kind::Addition(addition));
        if inode.nlink > 1 && self.name_in(self.goal, ino).as_ref() != Some(entry) {
            return Ok(());
        }
        self.send_attributes(ino)?;
        match inode.file_kind() {
            FileKind::File => self.send_content(ino, 0)?,
            FileKind::Directory => self.continue_in(ino, b""),
            _ => {}
        }
        Ok(())
    }

    fn send_modification(&mut self, ino: InodeId) -> Result<(), ApplyError> {
        let versions = self
            .inode_in(self.base, ino)
            .zip(self.inode_in(self.goal, ino));
        let Some((old, new)) = versions else {
            return Ok(());
        };
        if !self.is_present(self.base, ino) || !self.is_present(self.goal, ino) {
            return Ok(());
        }
        if attributes_of(&old) != attributes_of(&new) {
            self.send_attributes(ino)?;
        }
        // Compare the data versions and not the extents, because a compaction changes the extents
        // without changing the content.
        let version_of = |inode: &Inode| inode.content().map(|content| content.data_version);
        if version_of(&old) != version_of(&new) {
            self.send_content(ino, 0)?;
        }
        Ok(())
    }

    fn send_attributes(&mut self, ino: InodeId) -> Result<(), ApplyError> {
        if let Some(inode) = self.inode_in(self.goal, ino) {
            let attributes = v1::StreamAttributes {
                inode: self.locate(ino)?,
                ..attributes_of(&inode)
            };
            self.push(Kind::Attributes(attributes));
        }
        Ok(())
    }

    /// Sends the ranges from `offset` on whose extents differ, as far as they fit into the page,
    /// and then the size. No range spans two extents of the base or of the goal, which bounds the
    /// receiver's work.
    fn send_content(&mut self, ino: InodeId, mut offset: u64) -> Result<(), ApplyError> {
        let new = self
            .inode_in(self.goal, ino)
            .and_then(|inode| inode.file().ok());
        let (goal, new) = self.goal.zip(new).ok_or_else(invalid_cursor)?;
        let base = self.base.filter(|_| self.is_present(self.base, ino));
        let state = self.state;
        let extents_in = |snapshot| extent::extents_of(state, ino.in_snapshot(snapshot), offset);
        let mut old_extents = base.map(extents_in).into_iter().flatten().peekable();
        let mut new_extents = extents_in(goal).peekable();
        let index = self.locate(ino)?;
        let first_offset = offset;
        let mut written_end = None;
        loop {
            while old_extents
                .next_if(|extent| extent.end() <= offset)
                .is_some()
            {}
            while new_extents
                .next_if(|extent| extent.end() <= offset)
                .is_some()
            {}
            let next = [old_extents.peek().copied(), new_extents.peek().copied()];
            let Some(start) = next.iter().flatten().map(|extent| extent.offset).min() else {
                break;
            };
            // Finding the file may have filled the page. If the page ended there, the next one
            // would start from the same cursor, and the stream would never end.
            let must_advance = self.rules == PagingRules::Amortized
                && self.page.message.records.is_empty()
                && offset == first_offset;
            if self.is_full() && !must_advance {
                self.cursor.file = Some(stream_cursor::File { ino: ino.0, offset });
                return Ok(());
            }
            let start = start.max(offset);
            let boundaries = next
                .iter()
                .flatten()
                .flat_map(|extent| [extent.offset, extent.end()]);
            offset = boundaries
                .filter(|end| *end > start)
                .fold(u64::MAX, u64::min);
            self.visits += 1;
            let range = match next.map(|extent| extent?.clip(start, offset)) {
                [old_part, Some(new_part)] if old_part != Some(new_part) => {
                    written_end = Some(offset);
                    self.range_of(new_part, old_part, InodeId(new.clone_source))?
                }
                [Some(old_part), None] => v1::StreamRange {
                    content: Some(Content::HoleBytes(old_part.length)),
                    ..v1::StreamRange::default()
                },
                _ => continue,
            };
            self.push(Kind::Range(v1::StreamRange {
                inode: index,
                offset: start,
                ..range
            }));
        }
        // The data of a new file usually implies its size.
        if base.is_some() || written_end.unwrap_or(0) != new.size {
            let size = v1::StreamSize {
                inode: index,
                size: new.size,
            };
            self.push(Kind::Size(size));
        }
        Ok(())
    }

    /// Describes the content of the extent `part`. If a file of the base has the same data at the
    /// same offset, the range is sent as a clone of that file, without data. Two files are tried:
    /// `clone_source`, and the file for which the chunk was written.
    fn range_of(
        &mut self,
        part: FileExtent,
        previous: Option<FileExtent>,
        clone_source: InodeId,
    ) -> Result<v1::StreamRange, ApplyError> {
        let mut range = v1::StreamRange {
            is_shared: self
                .state
                .chunk(part.chunk)
                .is_some_and(|chunk| chunk.refs() > 1),
            ..v1::StreamRange::default()
        };
        if let Some(base) = self.base.filter(|_| range.is_shared) {
            for source in [clone_source, part.chunk.ino()] {
                let inode = self.charged_inode_in(Some(base), source);
                let content = inode.and_then(|inode| inode.file().ok());
                let mut extents = extent::overlapping(
                    self.state,
                    source.in_snapshot(base),
                    &content.unwrap_or_default(),
                    part.offset,
                    u64::MAX,
                );
                let found = extents
                    .next()
                    .and_then(|found| found.clip(part.offset, part.end()));
                if found == Some(part) && self.is_present(self.base, source) {
                    range.content = Some(Content::Clone(v1::StreamClone {
                        inode: self.locate(source)?,
                        in_base: true,
                        offset: part.offset,
                        length: part.length,
                    }));
                    return Ok(range);
                }
            }
        }
        self.data_bytes += u64::from(part.length);
        range.content = Some(Content::Data(self.slice_of(part)?));
        range.previous = previous.map(|part| self.slice_of(part)).transpose()?;
        Ok(range)
    }

    fn slice_of(&mut self, part: FileExtent) -> Result<v1::ChunkSlice, ApplyError> {
        let next_index = self.page.chunks.len() as u32;
        let index = *self.chunk_indexes.entry(part.chunk).or_insert(next_index);
        if index == next_index {
            let record = self.state.chunk(part.chunk);
            let record = record.ok_or_else(|| ApplyError::stream("a chunk has no record"))?;
            self.page.chunks.push(record.into_chunk_ref(part.chunk));
        }
        Ok(v1::ChunkSlice {
            chunk: index,
            offset: part.chunk_offset,
            length: part.length,
        })
    }
}

/// Decodes a cursor, and rejects one with unknown fields. Cursors are stored outside the cluster,
/// and may come from a later release. Ignoring a part of a cursor could skip or repeat records.
fn decode_cursor(bytes: &[u8]) -> Result<v1::StreamCursor, ApplyError> {
    let cursor = v1::StreamCursor::decode(bytes).map_err(|_| invalid_cursor())?;
    if had_unknown_fields(&cursor, bytes.len()) || Part::try_from(cursor.part).is_err() {
        return Err(ApplyError::stream("its cursor comes from a later release"));
    }
    Ok(cursor)
}

/// The nested targets of two snapshots, by their top directories.
fn nested_targets(
    state: &CoreState,
    snapshots: [SnapshotId; 2],
) -> BTreeMap<InodeId, [Option<NestedTarget>; 2]> {
    let mut targets = BTreeMap::<_, [_; 2]>::new();
    for (side, id) in snapshots.into_iter().enumerate() {
        let snapshot = state.subvolumes().snapshot(id);
        for target in snapshot.into_iter().flat_map(|found| &found.nested_targets) {
            targets.entry(target.root).or_default()[side] = Some(*target);
        }
    }
    targets
}

fn invalid_cursor() -> ApplyError {
    ApplyError::stream("its cursor belongs to other snapshots")
}

fn attributes_of(inode: &Inode) -> v1::StreamAttributes {
    let xattrs = inode.xattrs.iter().map(|(name, value)| v1::Xattr {
        name: Bytes::copy_from_slice(name),
        value: Bytes::copy_from_slice(value),
    });
    v1::StreamAttributes {
        inode: 0,
        mode: inode.mode,
        uid: inode.uid,
        gid: inode.gid,
        atime: Some(inode.atime.into()),
        mtime: Some(inode.mtime.into()),
        ctime: Some(inode.ctime.into()),
        btime: Some(inode.btime.into()),
        xattrs: xattrs.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_of_a_later_release_is_refused() {
        assert_eq!(
            decode_cursor(&[8, 3]).map(|cursor| cursor.part()),
            Ok(Part::End)
        );
        let unknown_part = [8, 100];
        assert!(decode_cursor(&unknown_part).is_err());
        let unknown_field = [0xc0, 0x3e, 1];
        assert!(decode_cursor(&unknown_field).is_err());
    }
}
