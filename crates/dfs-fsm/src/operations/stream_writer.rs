//! Applies pages of a snapshot stream (the differences between two snapshots; see `query::stream`)
//! to the target of a mirror. The stream changes the target's *working tree*, its live tree, which
//! readers do not see until the transfer is complete.
//!
//! An inode that loses its name, but may get another one later in the stream, is *parked* under a
//! temporary name in the top directory. So is every removed directory. The parked names are dropped
//! after the last page.
//!
//! The stream is untrusted. Every record of the stream either keeps the invariants of the tree or
//! fails, and the inodes of a page are found only by walking down from the top directory. After a
//! failure, the caller rolls back.
//!
//! No record changes the times of an inode unless the record explicitly sets them, and nothing goes
//! to the trash, because the snapshots have the old versions.

use std::collections::BTreeMap;

use dfs_proto::{
    convert,
    v1::{self, stream_addition, stream_range::Content, stream_record::Kind},
};
use dfs_types::{
    ChunkId, ChunkRef, ChunkSlice, CredentialId, ErrorCode, InodeId, SnapshotId, SubvolumeId,
    Timestamp, acl::ACCESS_ACL_XATTR, credential::Capability, layout::Replicas, name,
};

use super::{attr::initial_xattrs, commit::resolve_slice, entries};
use crate::{
    command::{MIRROR_ISOLATION_VERSION, RESCUE_VERSION},
    core_state::CoreState,
    error::{ApplyError, InvalidEdit},
    query::{dentry, exemptions, inode, path, replicas, replication},
    records::{DentryKey, GarbageOrigin, Inode, InodeKind, LinkState, Subvolume},
    update::{
        editor::{ContentEditor, CopySource},
        height,
        inode_update::InodeUpdate,
        link, refcount,
        retirement::{self, Retirement},
    },
};

/// Maximum number of names of one inode during a transfer. It is twice the usual limit, because
/// each old name may be parked while the new names are added.
const NAMES_MAX: u32 = 2 * entries::LINK_MAX + 1;
/// Maximum number of files with lost data that the record of a target lists. The limit keeps the
/// record small, because every page of a transfer rewrites it.
const INCOMPLETE_FILES_MAX: usize = 4096;

/// What a page does if more than [`INCOMPLETE_FILES_MAX`] files lack data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExcessLoss {
    /// The page fails. The source may have a temporary outage, and until that ends, the target's
    /// last snapshot is the better copy.
    Refuse,
    /// The target records only that further files lack data, without listing them. Any client can
    /// damage as many of its own files as it likes, and that must not stop the mirroring of other
    /// users' files.
    LeaveUnlisted,
}

/// Changes the working tree on behalf of one transfer.
pub(super) struct StreamWriter<'a> {
    state: &'a mut CoreState,
    now_ns: i64,
    subvolume: SubvolumeId,
    root: InodeId,
    base: Option<SnapshotId>,
    transfer: &'a mut v1::MirrorTransfer,
    /// See [`v1::MirrorTarget::incomplete_files`].
    incomplete_files: &'a mut BTreeMap<u64, u32>,
    excess_loss: ExcessLoss,
    locators: &'a [v1::InodeLocator],
    /// A page refers to inodes by their index in its list of locators. This caches the inode for
    /// each index that has been looked up.
    located: Vec<Option<InodeId>>,
    /// The directories that the page has created or moved.
    added_directories: Vec<InodeId>,
}

impl<'a> StreamWriter<'a> {
    /// The record of the target must have been taken out of `state`.
    pub(super) fn new(
        state: &'a mut CoreState,
        now_ns: i64,
        subvolume: &Subvolume,
        base: Option<SnapshotId>,
        transfer: &'a mut v1::MirrorTransfer,
        incomplete_files: &'a mut BTreeMap<u64, u32>,
    ) -> Self {
        Self {
            state,
            now_ns,
            subvolume: subvolume.id,
            root: subvolume.root,
            base,
            transfer,
            incomplete_files,
            excess_loss: ExcessLoss::Refuse,
            locators: &[],
            located: Vec::new(),
            added_directories: Vec::new(),
        }
    }

    /// Applies a page, and moves the cursor of the transfer to the end of that page.
    pub(super) fn write(
        mut self,
        page: &'a v1::StreamPage,
        chunks: &[ChunkRef],
        excess_loss: ExcessLoss,
    ) -> Result<(), ApplyError> {
        self.excess_loss = excess_loss;
        self.locators = &page.inodes;
        self.located = vec![None; page.inodes.len() + 1];
        self.located[0] = Some(self.root);
        for record in &page.records {
            match record.kind.as_ref().ok_or_else(unsupported)? {
                Kind::Removal(removal) => self.remove(removal)?,
                Kind::Addition(addition) => self.add(addition)?,
                Kind::Attributes(attributes) => self.set_attributes(attributes)?,
                Kind::Range(range) => self.write_range(range, chunks)?,
                Kind::Size(size) => self.edit(size.inode, None, |file| file.truncate(size.size))?,
            }
        }
        // The limit on the depth of directories is not checked, because the target may lie deeper
        // in its cluster than the source. The heights of the directories (see `query::depth`) are
        // still recorded, because the limit applies again once the target is promoted to a writable
        // tree.
        height::propagate_all(self.state, &self.added_directories);
        // Copy the cursor, because `page.cursor` would keep the buffer of the whole request alive.
        self.transfer.cursor = page.cursor.to_vec().into();
        self.transfer.is_complete = page.is_last;
        self.transfer.exemptions = page
            .exemptions
            .as_ref()
            .map(|sent| exemptions::within_limits(&sent.paths));
        Ok(())
    }

    /// Drops a bounded number of parked names. Returns whether none is left.
    pub(super) fn unpark(mut self) -> Result<bool, ApplyError> {
        let prefix = self.parked_name("");
        let mut names = dentry::list(self.state, self.root, &prefix.name)
            .take_while(|(name, _)| name.starts_with(&prefix.name));
        let is_thorough = self.state.cluster().header().feature_version >= RESCUE_VERSION;
        let mut budget = self.state.limits().step;
        let mut has_opened_tree = false;
        while budget > 0
            && let Some((name, dentry)) = names.next()
        {
            if is_thorough && dentry::has_entries(self.state, dentry.ino) {
                has_opened_tree = true;
                self.remove_entries(dentry.ino, &mut budget)?;
                continue;
            }
            budget -= 1;
            let inode = InodeUpdate::load(self.state, dentry.ino)?;
            self.drop_name(inode, &DentryKey::new(self.root, &name));
        }
        Ok(names.next().is_none() && !has_opened_tree)
    }

    /// Takes entries out of a parked directory until `budget` is used up.
    ///
    /// The directory could become garbage as a whole, but its files would keep their names until
    /// garbage collection has deleted the tree. The next snapshot would then have too high a link
    /// count for a file that also has a name elsewhere, and the tree would still count towards the
    /// quota.
    fn remove_entries(&mut self, dir: InodeId, budget: &mut usize) -> Result<(), ApplyError> {
        for (name, dentry) in dentry::list(self.state, dir, b"").take(*budget) {
            *budget -= 1;
            let inode = InodeUpdate::load(self.state, dentry.ino)?;
            let entry = DentryKey::new(dir, &name);
            if inode.is_directory() {
                self.park(inode, &entry)?
            } else {
                self.drop_name(inode, &entry)
            }
        }
        Ok(())
    }

    fn parked_name(&self, suffix: &str) -> DentryKey {
        let name = format!(".dfs-parked-{:x}-{suffix}", self.transfer.started_ns);
        DentryKey::new(self.root, name.as_bytes())
    }

    /// Returns the inode that has `index` in the page. Index 0 is the top directory, and every
    /// other inode is given by its directory and its name.
    fn locate(&mut self, mut index: u32) -> Result<InodeId, ApplyError> {
        let mut unresolved = Vec::new();
        let mut ino = loop {
            let located = self.located.get(index as usize);
            if let Some(ino) = located.ok_or_else(|| ApplyError::stream("it lacks an inode"))? {
                break *ino;
            }
            let locator = &self.locators[index as usize - 1];
            if locator.directory >= index {
                return Err(ApplyError::stream("an inode precedes its directory"));
            }
            unresolved.push((index, locator));
            index = locator.directory;
        };
        for (index, locator) in unresolved.into_iter().rev() {
            let dir = self.version_of(ino, locator.in_base)?;
            let found = dentry::get(self.state, dir, &locator.name)
                .filter(|found| found.is_snapshot() == locator.in_base)
                .ok_or_else(|| ApplyError::stream("it names a file that the target lacks"))?;
            ino = found.original();
            self.located[index as usize] = Some(ino);
        }
        Ok(ino)
    }

    fn version_of(&self, ino: InodeId, in_base: bool) -> Result<InodeId, ApplyError> {
        match (in_base, self.base) {
            (false, _) => Ok(ino),
            (true, Some(base)) => Ok(ino.in_snapshot(base)),
            (true, None) => Err(ApplyError::stream("it refers to a base, but has none")),
        }
    }

    fn load(&mut self, index: u32) -> Result<InodeUpdate, ApplyError> {
        let ino = self.locate(index)?;
        let inode = InodeUpdate::load(self.state, ino)?;
        if inode.nlink == 0 {
            return Err(ApplyError::stream("it uses a file that it has removed"));
        }
        Ok(inode)
    }

    fn store(&mut self, mut inode: InodeUpdate) {
        inode.touch(self.state);
        inode.store(self.state);
    }

    // Names

    /// Validates a name, and returns its inode if it exists. Unlike `namespace::check_entry`, this
    /// does not walk up to the root to see whether the directory is in a removed tree. A directory
    /// that was found by walking down from the top cannot be in one.
    fn look_up(&self, entry: &DentryKey) -> Result<Option<InodeId>, ApplyError> {
        name::check(&entry.name)
            .and_then(|()| inode::directory(self.state, entry.parent))
            .map_err(|code| ApplyError::entry(code, entry.parent, &entry.name))?;
        Ok(dentry::get(self.state, entry.parent, &entry.name))
    }

    fn remove(&mut self, removal: &v1::StreamRemoval) -> Result<(), ApplyError> {
        let entry = DentryKey::new(self.locate(removal.directory)?, &removal.name);
        let ino = self.look_up(&entry)?;
        let ino =
            ino.ok_or_else(|| ApplyError::entry(ErrorCode::NotFound, entry.parent, &entry.name))?;
        let inode = InodeUpdate::load(self.state, ino)?;
        if !removal.is_kept && !inode.is_directory() {
            self.drop_name(inode, &entry);
            return Ok(());
        }
        self.park(inode, &entry)
    }

    fn park(&mut self, mut inode: InodeUpdate, entry: &DentryKey) -> Result<(), ApplyError> {
        self.transfer.parked += 1;
        link::remove_name(self.state, &mut inode, entry);
        self.add_name(
            &mut inode,
            self.parked_name(&self.transfer.parked.to_string()),
        )?;
        self.store(inode);
        Ok(())
    }

    fn drop_name(&mut self, mut inode: InodeUpdate, entry: &DentryKey) {
        if inode.nlink > 1 {
            link::remove_name(self.state, &mut inode, entry);
            return self.store(inode);
        }
        self.incomplete_files.remove(&inode.ino().0);
        // The inode becomes garbage, which awaits deletion. No credential has this id, so no client
        // that is confined to a subtree can reach the inode meanwhile.
        let origin = GarbageOrigin::CreatedBy(CredentialId([0; 16]));
        let garbage = Retirement::garbage(self.now_ns, origin);
        retirement::drop_link(self.state, self.now_ns, inode, entry, |state, inode| {
            garbage.apply(state, inode);
        });
    }

    fn add_name(&mut self, inode: &mut InodeUpdate, entry: DentryKey) -> Result<(), ApplyError> {
        if self.look_up(&entry)?.is_some() {
            return Err(ApplyError::entry(
                ErrorCode::AlreadyExists,
                entry.parent,
                &entry.name,
            ));
        }
        if inode.nlink >= NAMES_MAX || (inode.is_directory() && inode.nlink > 0) {
            return Err(ApplyError::stream("it gives an inode too many names"));
        }
        link::add_name(self.state, inode, entry);
        Ok(())
    }

    fn add(&mut self, addition: &v1::StreamAddition) -> Result<(), ApplyError> {
        let entry = DentryKey::new(self.locate(addition.directory)?, &addition.name);
        // If the stream could take a name that is reserved for parking, `unpark` would fail every
        // time, and the target could never be promoted.
        if entry.parent == self.root
            && entry.name.starts_with(&self.parked_name("").name)
            && self.state.cluster().header().feature_version >= RESCUE_VERSION
        {
            return Err(ApplyError::stream("it uses a reserved name"));
        }
        let mut inode = match addition.inode.as_ref().ok_or_else(unsupported)? {
            stream_addition::Inode::Existing(index) => self.load(*index)?,
            stream_addition::Inode::Created(created) => self.create(created)?,
        };
        if inode.ino() == self.root {
            return Err(ApplyError::stream("it moves the top directory"));
        }
        if let Some(parked) = inode.name.clone().filter(|_| inode.is_directory()) {
            if path::is_within(self.state, entry.parent, inode.ino()) {
                return Err(ApplyError::stream("it moves a directory into itself"));
            }
            link::remove_name(self.state, &mut inode, &parked);
        }
        self.add_name(&mut inode, entry)?;
        if inode.is_directory() {
            self.added_directories.push(inode.ino());
        }
        self.store(inode);
        Ok(())
    }

    /// Creates an inode. The additions of the hard links of one new file carry the same `link_key`,
    /// and only the first of them creates the inode. It parks the inode under a name that contains
    /// the key, where the later additions find it.
    fn create(&mut self, created: &v1::StreamInode) -> Result<InodeUpdate, ApplyError> {
        let parked = (created.link_key != 0)
            .then(|| self.parked_name(&format!("link-{}", created.link_key)));
        if let Some(parked) = &parked
            && let Some(ino) = dentry::get(self.state, parked.parent, &parked.name)
        {
            return InodeUpdate::load(self.state, ino);
        }
        let kind = convert::kind(created.kind).map_err(|_| unsupported())?;
        let kind = InodeKind::new(self.now_ns, kind, created.rdev, &created.target)
            .map_err(|_| ApplyError::stream("a symbolic link is invalid"))?;
        let inode = Inode {
            subvolume: self.subvolume,
            ..Inode::new(kind, 0, 0, 0, Timestamp::from_ns(self.now_ns))
        };
        let mut inode = InodeUpdate::create(self.state.namespace_mut().allocate(1)?, inode);
        if let Some(parked) = parked {
            self.add_name(&mut inode, parked)?;
        }
        Ok(inode)
    }

    // Attributes and content

    fn set_attributes(&mut self, attributes: &v1::StreamAttributes) -> Result<(), ApplyError> {
        let mut inode = self.load(attributes.inode)?;
        let xattrs = attributes.xattrs.iter();
        // A new file inherits its ACL after its other attributes have been checked, so on the
        // source, the ACL and the other extended attributes together can exceed the size limits.
        // The ACL is therefore checked on its own.
        let is_acl_separate =
            self.state.cluster().header().feature_version >= MIRROR_ISOLATION_VERSION;
        let (acl, others): (Vec<_>, Vec<_>) = xattrs
            .map(|xattr| (xattr.name.to_vec(), xattr.value.to_vec()))
            .partition(|(name, _)| is_acl_separate && name.as_slice() == ACCESS_ACL_XATTR);
        let invalid = |_: ErrorCode| ApplyError::stream("an extended attribute is invalid");
        let mut xattrs = initial_xattrs(&inode.kind, &others).map_err(invalid)?;
        for (name, value) in initial_xattrs(&inode.kind, &acl).map_err(invalid)?.iter() {
            xattrs.insert(name, value);
        }
        let time =
            |wire| convert::timestamp(wire).map_err(|_| ApplyError::stream("a time is invalid"));
        inode.xattrs = xattrs;
        inode.mode = attributes.mode & 0o7777;
        inode.uid = attributes.uid;
        inode.gid = attributes.gid;
        inode.atime = time(attributes.atime)?;
        inode.mtime = time(attributes.mtime)?;
        inode.ctime = time(attributes.ctime)?;
        inode.btime = time(attributes.btime)?;
        self.store(inode);
        Ok(())
    }

    fn write_range(
        &mut self,
        range: &v1::StreamRange,
        chunks: &[ChunkRef],
    ) -> Result<(), ApplyError> {
        let offset = range.offset;
        match range.content.as_ref().ok_or_else(unsupported)? {
            Content::HoleBytes(length) => self.edit(range.inode, None, |file| {
                file.punch_hole(offset, offset.saturating_add((*length).into()));
                Ok(())
            }),
            Content::Data(data) => {
                let slice = ChunkSlice {
                    chunk: data.chunk,
                    offset: data.offset,
                    length: data.length,
                };
                self.edit(range.inode, chunks.get(slice.chunk as usize), |file| {
                    file.write(resolve_slice(chunks, offset, slice)?)
                })
            }
            Content::LostBytes(length) => {
                let lost = [lost_chunk(self.state)];
                let slice = ChunkSlice {
                    chunk: 0,
                    offset: 0,
                    length: *length,
                };
                self.edit(range.inode, lost.first(), |file| {
                    file.write(resolve_slice(&lost, offset, slice)?)
                })
            }
            Content::Clone(clone) => {
                let source = self.locate(clone.inode)?;
                let source = self.version_of(source, clone.in_base)?;
                let before = self.state.savepoint();
                let source = CopySource::load(&before, source)?;
                self.edit(range.inode, None, |file| {
                    file.copy(&source, clone.offset, clone.length.into(), offset)
                })
            }
        }
    }

    /// Changes the content of a file. `chunk` is the chunk that `change` refers to. It is validated
    /// here and not once per page, because an earlier record of the page may have dropped its last
    /// reference.
    fn edit(
        &mut self,
        index: u32,
        chunk: Option<&ChunkRef>,
        change: impl FnOnce(&mut ContentEditor<'_>) -> Result<(), InvalidEdit>,
    ) -> Result<(), ApplyError> {
        let mut inode = self.load(index)?;
        let ino = inode.ino();
        let content = inode.file().map_err(|code| ApplyError::inode(code, ino))?;
        if let Some(chunk) = chunk.filter(|chunk| **chunk != lost_chunk(self.state)) {
            let write_quorum = replication::write_quorum_in(self.state, self.subvolume);
            replicas::validate_chunks(self.state, std::slice::from_ref(chunk), write_quorum)?;
        }
        let mut editor = ContentEditor::new(self.state, &inode, content, LinkState::Linked);
        change(&mut editor).map_err(|source| ApplyError::stream(&source.to_string()))?;
        let (mut content, mut changes) = editor.finish();
        if let Some(chunk) = chunk {
            changes.claim_upload(chunk, self.now_ns);
        }
        self.count_lost_extents(ino, changes.added_extents(ChunkId::LOST))?;
        refcount::apply(self.state, changes, self.subvolume);
        content.data_version += 1;
        inode.kind = InodeKind::File(content);
        self.store(inode);
        Ok(())
    }

    /// Adds `added` to the number of lost extents that `incomplete_files` records for the file
    /// `ino`. That number is never too high. It can be too low, or absent, only while the target
    /// has more incomplete files than it can list.
    fn count_lost_extents(&mut self, ino: InodeId, added: i64) -> Result<(), ApplyError> {
        let before = self.incomplete_files.remove(&ino.0).unwrap_or(0);
        if let Ok(count @ 1..) = u32::try_from(i64::from(before) + added) {
            if self.excess_loss == ExcessLoss::LeaveUnlisted
                && self.listed_file_count() >= INCOMPLETE_FILES_MAX
            {
                self.incomplete_files
                    .insert(v1::MirrorTarget::UNLISTED_FILES_KEY, 1);
            } else {
                self.incomplete_files.insert(ino.0, count);
            }
        }
        // Only a received transfer is refused. A rewind, which returns the working tree to an
        // earlier snapshot, must not fail.
        if self.excess_loss == ExcessLoss::Refuse
            && self.listed_file_count() > INCOMPLETE_FILES_MAX
            && self.transfer.incoming().is_some()
        {
            return Err(ApplyError::stream(
                "its source cannot read too many files; start or remove the dead storage nodes of the \
                 source, or upgrade the source if it has none",
            ));
        }
        Ok(())
    }

    fn listed_file_count(&self) -> usize {
        let has_unlisted = self
            .incomplete_files
            .contains_key(&v1::MirrorTarget::UNLISTED_FILES_KEY);
        self.incomplete_files.len() - usize::from(has_unlisted)
    }
}

fn lost_chunk(state: &CoreState) -> ChunkRef {
    ChunkRef {
        id: ChunkId::LOST,
        length: state.cluster().settings().chunk_size,
        sha256: [0; 32],
        replicas: Replicas::new(),
        capability: Capability::NONE,
    }
}

fn unsupported() -> ApplyError {
    ApplyError::stream("it has a record that this release does not support")
}
