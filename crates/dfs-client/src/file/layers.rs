//! The in-memory state of an open file, and its transitions, none of which waits or does I/O. The
//! content is a stack of three layers:
//!
//! ```text
//!   dirty        changes since the last commit began
//!   committing   the changes that are being uploaded or sent
//!   committed    attributes and cached layout of one data version
//! ```
//!
//! Each layer overlays the layer below it. Invariant: the committed layer never includes the
//! changes of the committing layer, or appended data would appear twice.
//!
//! In this file, *the log* is the client's write-behind log: with the mount option `write_behind`,
//! the first commit of a small file is queued there and sent later. Such a file is *logged*. A
//! *grant* is space that the leader has promised to the session in advance. A *staging inode* is an
//! unnamed file that holds a cloned range until the commit.

use std::{ops::Range, sync::Arc};

use dfs_lease::DentryName;
use dfs_types::{
    Attr, ChunkRef, ErrorCode, InodeId, Layout, SubvolumeId,
    commit::{CommitPrecondition, DirectoryClaim, FileCommit, NewLink, SupersededFiles},
};
use tokio::time::Instant;

use super::{
    changes::{Location, SealedChunk},
    context::FileContext,
    layout_cache::LayoutCache,
    new_inode::PendingInode,
    salvage::SalvagedWrites,
    transaction::{Cleanup, SpacePolicy, Transaction, UploadGroup, uncounted_bytes},
};
use crate::{
    Error, LockHolder,
    base::writers::Writers,
    coordination::reservation::Reservation,
    data::write::Committed,
    state::session::{LockLoss, LockLossCursor, LostLocks, Session, SpaceGrants},
};

/// The result of a commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CommitOutcome {
    /// The committed attributes, without changes that were made during the commit.
    pub attr: Attr,
    /// Attributes of the parent directory, if the commit has added a name to it.
    pub parent: Option<Attr>,
    /// Whether another client has changed the content since this file last saw it.
    pub intervened: bool,
}

/// What a cache of a file's content must know in order to stay valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContentState {
    /// Grows whenever the content changes other than through this file: when a refresh, commit or
    /// read notices another client's commit, and when uncommitted changes are dropped.
    pub epoch: u64,
    /// The size in bytes, including uncommitted changes.
    pub size: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CommitPhase {
    Uploading,
    /// The cluster may have applied the commit.
    Sent,
}

/// Maximum size of a file whose creation is logged, in bytes.
pub(crate) const LOGGED_FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum number of extents of a logged file. Together with `LOGGED_XATTR_BYTES_MAX`, it keeps the
/// file within [`LOGGED_METADATA_BYTES_MAX`](dfs_types::commit::LOGGED_METADATA_BYTES_MAX).
const LOGGED_EXTENTS_MAX: usize = 24;

/// Maximum bytes of extended attributes of a logged file.
const LOGGED_XATTR_BYTES_MAX: usize = 2048;

/// The place of a file's first commit in the write-behind log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LogState {
    Unlogged,
    /// The commit is queued, and will include all changes that are made until it is sent. The log
    /// has counted `bytes` of file data for it.
    Waiting {
        bytes: u64,
    },
    Sending,
}

/// A new file whose commit can be logged.
pub(crate) struct LoggableFile {
    pub(crate) attr: Attr,
    pub(crate) parent: InodeId,
    pub(crate) name: Vec<u8>,
    pub(crate) keeps_parent_mtime: bool,
    /// The fencing token of the directory, if the client has reserved the name locally under an
    /// exclusive lease. `None` if the leader holds the reservation.
    pub(crate) claim: Option<DirectoryClaim>,
    /// Bytes of data.
    pub(crate) bytes: u64,
}

/// The layers of an open file. `F` is an open staging inode.
pub(super) struct FileLayers<F> {
    attr: Attr,
    layout: LayoutCache,
    /// The extents that other clients have cut off the end of the file.
    removed: LayoutCache,
    /// `None` once the inode exists in the cluster.
    pending_inode: Option<PendingInode>,
    /// The process that has created `pending_inode`.
    creator: Option<Writers>,
    committing: Option<(Transaction<F>, CommitPhase)>,
    dirty: Option<Transaction<F>>,
    /// Whether another client has changed the content below the uncommitted changes.
    is_overtaken: bool,
    /// The session of the next transaction. Replaced while the file is clean, or by a commit that
    /// has been repeated in a later session.
    session: Arc<Session>,
    /// The position up to which this file has processed the client's list of lost file locks.
    lock_losses: LockLossCursor,
    failure: Option<Error>,
    content_epoch: u64,
    /// When the last commit has succeeded.
    committed_at: Option<Instant>,
    /// Sent with the next commit.
    precondition: Option<CommitPrecondition>,
    log: LogState,
}

impl<F: Clone> FileLayers<F> {
    pub(super) fn new(
        session: Arc<Session>,
        lock_losses: LockLossCursor,
        attr: Attr,
        layout: LayoutCache,
        pending_inode: Option<PendingInode>,
    ) -> Self {
        Self {
            attr,
            removed: layout.new_empty(),
            layout,
            creator: pending_inode.is_some().then(Writers::caller),
            pending_inode,
            committing: None,
            dirty: None,
            is_overtaken: false,
            session,
            lock_losses,
            failure: None,
            content_epoch: 0,
            committed_at: None,
            precondition: None,
            log: LogState::Unlogged,
        }
    }

    /// Returns the uncommitted layers, lowest first.
    fn transactions(&self) -> impl Iterator<Item = &Transaction<F>> {
        let committing = self.committing.iter().map(|(transaction, _)| transaction);
        committing.chain(&self.dirty)
    }

    fn transactions_mut(&mut self) -> impl Iterator<Item = &mut Transaction<F>> {
        let committing = self
            .committing
            .iter_mut()
            .map(|(transaction, _)| transaction);
        committing.chain(&mut self.dirty)
    }

    /// Returns the transaction that owns `uploads`, unless it has been dropped.
    fn transaction_of(&mut self, uploads: &Arc<UploadGroup>) -> Option<&mut Transaction<F>> {
        self.transactions_mut()
            .find(|transaction| Arc::ptr_eq(transaction.uploads(), uploads))
    }

    pub(super) fn attr(&self) -> Attr {
        let mut attr = self.attr.clone();
        if let Some(pending) = &self.pending_inode {
            if !self.is_logged() {
                attr.nlink = pending.has_name().into();
            }
            attr.xattrs = pending.xattr_presence();
        }
        for transaction in self.transactions() {
            transaction.apply_to(&mut attr);
        }
        attr
    }

    pub(super) fn committed_attr(&self) -> &Attr {
        &self.attr
    }

    pub(super) fn size(&self) -> u64 {
        self.transactions()
            .fold(self.attr.size, |size, transaction| {
                transaction.changes.size(size)
            })
    }

    pub(super) fn data_version(&self) -> u64 {
        self.attr.data_version
    }

    pub(super) fn content_state(&self) -> ContentState {
        ContentState {
            epoch: self.content_epoch,
            size: self.size(),
        }
    }

    pub(super) fn removed(&self) -> &LayoutCache {
        &self.removed
    }

    pub(super) fn forget_removed(&mut self) {
        self.removed.clear();
    }

    pub(super) fn pending_inode(&mut self) -> Option<&mut PendingInode> {
        self.pending_inode.as_mut()
    }

    pub(super) fn is_dirty(&self) -> bool {
        let link = self
            .pending_inode
            .as_ref()
            .map(|pending| pending.inode().link);
        self.transactions().next().is_some() || link.is_some_and(|link| link != NewLink::None)
    }

    /// Returns whether there are changes that no commit has taken yet.
    pub(super) fn has_unsent_changes(&self) -> bool {
        self.dirty.is_some() || (self.committing.is_none() && self.is_dirty())
    }

    /// See [`ClusterFile::is_written_by`](super::ClusterFile::is_written_by).
    pub(super) fn is_written_by(&self, holders: &[LockHolder]) -> bool {
        let creator = self.pending_inode.as_ref().and(self.creator.as_ref());
        let mut writers = self.transactions().map(Transaction::writers).chain(creator);
        self.is_dirty() && writers.any(|writers| writers.may_include(holders))
    }

    /// Fails the file if it has lost a lock, or if its changes may depend on a lost lock.
    pub(super) fn notice_losses(&mut self, lost_locks: &LostLocks) {
        let ino = self.attr.ino;
        match lost_locks.advance(&mut self.lock_losses, ino) {
            LockLoss::ThisFile => self.fail(Error::LockLost { ino }),
            // A logged file does not fail here. The log handles the lost lock, so that the file's
            // data reaches the trash.
            LockLoss::OtherFile(holders) if self.is_written_by(&holders) && !self.is_logged() => {
                self.fail(Error::WritesLost { ino })
            }
            LockLoss::OtherFile(_) | LockLoss::None => {}
        }
        let pending = self.pending_inode.as_ref();
        if pending.is_some_and(PendingInode::has_lost_exclusive_name) {
            self.fail(Error::WritesLost { ino });
        }
    }

    /// Returns the error of a failed file.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn fail(&mut self, error: Error) {
        let first = self.failure.take().unwrap_or(error);
        self.salvage_writes();
        self.failure = Some(first);
    }

    /// Returns whether the file is not known to exist in the cluster, and no commit is creating it.
    pub(super) fn is_new(&self) -> bool {
        self.pending_inode.is_some() && self.committing.is_none()
    }

    /// Returns whether the next commit replaces all of the committed content.
    pub(super) fn replaces_content(&self) -> bool {
        self.dirty
            .as_ref()
            .is_some_and(|dirty| dirty.changes.replaces_content())
    }

    /// Like [`Self::discard`], but saves the data to the trash if salvage is enabled and the file
    /// has a name.
    pub(super) fn salvage_writes(&mut self) {
        self.start_salvage();
        self.discard();
    }

    fn start_salvage(&mut self) {
        let attr = self.attr();
        let is_enabled = self
            .transactions()
            .any(|transaction| transaction.uploads().context().is_salvage_enabled());
        if !is_enabled || attr.nlink == 0 {
            return;
        }
        let pending = self.pending_inode.as_ref().map(PendingInode::inode);
        let name = pending.map(|inode| DentryName::new(inode.parent, &inode.name));
        let base_size = self.attr.size;
        if let Some(writes) = SalvagedWrites::take(self.transactions_mut(), base_size, attr, name) {
            writes.start();
        }
    }

    pub(super) fn discard(&mut self) {
        self.content_epoch += u64::from(self.committing.is_some() || self.dirty.is_some());
        self.committing = None;
        self.dirty = None;
        self.failure = None;
        if let Some(pending) = &mut self.pending_inode {
            pending.drop_name();
        }
    }

    pub(super) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// Moves a clean file to `session`. A dirty file stays in the session of its changes.
    pub(super) fn set_session(&mut self, session: Arc<Session>) {
        if !self.is_dirty() {
            self.session = session;
        }
    }

    /// Moves the file to the `session` in which its commit is about to be repeated.
    pub(super) fn continue_in(&mut self, session: Arc<Session>) {
        self.session = session;
    }

    /// Returns the data version on which the uncommitted changes were made, or `None` if another
    /// client is known to have committed since.
    pub(super) fn base_version(&self) -> Option<u64> {
        (!self.is_overtaken).then_some(self.attr.data_version)
    }

    /// Returns the transaction that receives new changes.
    pub(super) fn dirty(&mut self, context: &Arc<FileContext>) -> &mut Transaction<F> {
        if self.transactions().next().is_none() {
            self.is_overtaken = false;
        }
        self.dirty.get_or_insert_with(|| {
            let transaction = Transaction::new(context, self.session.clone(), self.attr.ino);
            if self.log != LogState::Unlogged {
                transaction.uploads().set_space_policy(SpacePolicy::Retry);
            }
            transaction
        })
    }

    /// Returns whether the file must be committed before a change that extends up to the offset
    /// `reach`. That is the case if the change would touch uncommitted appended data, whose offset
    /// is unknown until the commit, or if the dirty layer has too many edits.
    pub(super) fn must_commit_before(&mut self, reach: u64) -> bool {
        let mut size = self.attr.size;
        for transaction in self.transactions() {
            let append_start = transaction.changes.append_start(size);
            if append_start.is_some_and(|start| reach > start) {
                return true;
            }
            size = transaction.changes.size(size);
        }
        self.dirty
            .as_mut()
            .is_some_and(|dirty| dirty.changes.is_oversized())
    }

    pub(super) fn has_appends(&self) -> bool {
        self.transactions()
            .any(|transaction| transaction.changes.append_start(0).is_some())
    }

    pub(super) fn has_capacity_for(&self, length: usize) -> bool {
        let dirty = self.dirty.as_ref();
        dirty.is_some_and(|dirty| dirty.changes.has_capacity_for(length))
    }

    pub(super) fn uploads_in_flight(&self) -> usize {
        self.transactions()
            .map(|transaction| transaction.changes.uploads_in_flight())
            .sum()
    }

    pub(super) fn subvolume(&self) -> SubvolumeId {
        self.attr.subvolume
    }

    /// Returns whether the file has data that was accepted without a grant.
    pub(super) fn lacks_grant(&self) -> bool {
        self.transactions()
            .any(|transaction| transaction.uploads().lacks_grant())
    }

    /// Returns whether no upload and no commit is in flight, apart from those that wait for a
    /// grant.
    pub(super) fn is_settled(&self) -> bool {
        self.lacks_grant() || (self.committing.is_none() && self.uploads_in_flight() == 0)
    }

    /// Returns how many bytes of `range` are not known to hold data. A quota applies only within a
    /// subvolume, so this is 0 elsewhere.
    pub(super) fn unallocated_bytes(&self, range: Range<u64>) -> u64 {
        if self.attr.subvolume == SubvolumeId::NONE {
            return 0;
        }
        let size = self.size();
        let mut bytes = range.end.saturating_sub(size.max(range.start));
        let mut at = range.start;
        while at < range.end.min(size) {
            let (location, length) = self.locate(at);
            let length = length.min(range.end - at);
            let may_be_hole = match location {
                Location::Hole => true,
                Location::Unknown => self.attr.allocated_bytes < self.attr.size,
                _ => false,
            };
            bytes += if may_be_hole { length } else { 0 };
            at += length;
        }
        bytes
    }

    /// Returns the quota that has yet to be charged if `added_bytes` are put where the file has no
    /// data.
    pub(super) fn missing_quota(&self, added_bytes: u64) -> u64 {
        if added_bytes == 0 {
            return 0;
        }
        let base = self.attr_below_dirty();
        match &self.dirty {
            Some(dirty) => dirty.missing_quota(&base, added_bytes),
            None => added_bytes + uncounted_bytes(&base),
        }
    }

    fn attr_below_dirty(&self) -> Attr {
        let mut base = self.attr.clone();
        if let Some((lower, _)) = &self.committing {
            lower.apply_to(&mut base);
        }
        base
    }

    /// Gives back the quota that was set aside for dirty data which has since been truncated.
    pub(super) fn release_unused_quota(&mut self) {
        let base = self.attr_below_dirty();
        if let Some(dirty) = &mut self.dirty {
            dirty.release_unused_quota(&base);
        }
    }

    /// Asks the cluster to delete the uploaded chunks of the dirty layer that are no longer part of
    /// the file. Otherwise a file that is overwritten again and again would take more and more
    /// space until its commit, which may never come.
    pub(super) fn release_unused_chunks(&mut self) {
        let pending = self.pending_inode.as_ref();
        let neighbor = pending.map_or(self.attr.ino, |pending| pending.inode().parent);
        if let Some(dirty) = &mut self.dirty {
            dirty.release_unused_chunks(neighbor);
        }
    }

    /// Records that a write was refused for lack of space. The file keeps its earlier writes. If
    /// the file is new or being replaced, those writes are its whole content, which is therefore
    /// marked as a *fragment* of what the application intended. A logged file is not marked,
    /// because its `close` has already succeeded.
    pub(super) fn record_refused_write(&mut self, context: &Arc<FileContext>, error: &Error) {
        if !self.is_logged() && (self.is_new() || self.replaces_content()) {
            self.dirty(context).mark_as_fragment(error);
        }
    }

    /// Returns the error of the refused write if the commit in flight is a fragment that must not
    /// be published: the commit would replace existing data, is an atomic put, or is for a
    /// write-once file, which nobody could complete later.
    fn fragment_error(&self) -> Option<Error> {
        let (transaction, _) = self.committing.as_ref()?;
        let refusal = transaction.refusal()?;
        let link = self
            .pending_inode
            .as_ref()
            .map(|pending| pending.inode().link);
        // An unlinked file needs no such protection: its old content is of no use to anybody, and
        // failing would lose the fragment, because only files with a name are saved to the trash.
        let has_content = self.attr.size > 0 && self.attr.nlink > 0;
        let must_be_whole = (transaction.changes.replaces_content() && has_content)
            || matches!(link, Some(NewLink::Replacing { .. }))
            || self.attr.write_once;
        must_be_whole.then(|| refusal.clone())
    }

    /// Gives a file that is not created yet the name of `reservation`. Returns false if the file is
    /// created.
    pub(super) fn set_name(
        &mut self,
        reservation: Reservation,
        grants: &Arc<SpaceGrants>,
    ) -> Result<bool, Error> {
        let Some(pending) = &mut self.pending_inode else {
            return Ok(false);
        };
        let inherited = reservation.inherited();
        // Only a move to another directory can cross a subvolume boundary. Without a move, the
        // subvolume differs if the file's directory has become a subvolume in the meantime.
        let is_moved = reservation.get().parent != pending.inode().parent;
        if is_moved && inherited.subvolume != self.attr.subvolume {
            let operation = format!("name inode {}", self.attr.ino);
            return Err(Error::rejected(ErrorCode::CrossDevice, operation));
        }
        self.attr.subvolume = inherited.subvolume;
        self.attr.write_once = inherited.write_once;
        pending.set_name(reservation);
        pending.charge_for_name(grants, self.attr.subvolume);
        if let Some(dirty) = &mut self.dirty {
            dirty.charge_for_name(grants, self.attr.subvolume);
        }
        Ok(true)
    }

    /// Makes the next commit give a name to a file that has none and is not created yet.
    pub(super) fn prepare_publication(
        &mut self,
        link: NewLink,
        parent: InodeId,
        name: &[u8],
        precondition: Option<CommitPrecondition>,
        supersedes: Option<SupersededFiles>,
    ) -> Result<(), Error> {
        let Some(pending) = self
            .pending_inode
            .as_mut()
            .filter(|pending| !pending.has_name())
        else {
            let operation = format!(
                "publish inode {}, which is named or committed",
                self.attr.ino
            );
            return Err(Error::rejected(ErrorCode::InvalidArgument, operation));
        };
        pending.set_link(link, parent, name);
        pending.set_superseded(supersedes);
        self.precondition = precondition;
        Ok(())
    }

    /// Returns where the byte at `at` is, and how many bytes from `at` on are in the same place.
    /// `at` must be less than the file size.
    pub(super) fn locate(&self, at: u64) -> (Location<'_>, u64) {
        let committing = self.committing.as_ref().map(|(transaction, _)| transaction);
        let committing_size = committing.map_or(self.attr.size, |transaction| {
            transaction.changes.size(self.attr.size)
        });
        let layers = [
            (self.dirty.as_ref(), committing_size),
            (committing, self.attr.size),
        ];
        let mut limit = self.size() - at;
        for (transaction, base_size) in layers {
            let Some(transaction) = transaction else {
                continue;
            };
            let (location, length) = transaction.changes.locate(at, base_size);
            limit = limit.min(length);
            if !matches!(location, Location::Unknown) {
                return (location, limit);
            }
        }
        let (location, length) = self.layout.locate(at);
        (location, limit.min(length))
    }

    /// Returns the staging inode that [`Self::locate`] has reported.
    pub(super) fn staging_file(&self, ino: InodeId) -> F {
        self.transactions()
            .find_map(|transaction| transaction.staging_file(ino))
            .expect("a transaction keeps its staging inodes")
            .clone()
    }

    /// Adopts newer attributes of the committed data version, and ignores any others. A change of
    /// the subvolume's policy does not increment the generation. A file that is not created yet has
    /// no committed attributes.
    pub(super) fn update_attr(&mut self, attr: &Attr) {
        if self.is_logged() && attr.data_version == 0 {
            // `attr` was computed locally for a later change in the log, such as a link or a
            // rename. Only `nlink` and `ctime` are adopted. The other fields already include the
            // uncommitted layers, so adopting them would apply those layers twice.
            self.attr.nlink = attr.nlink;
            self.attr.ctime = self.attr.ctime.max(attr.ctime);
        } else if self.pending_inode.is_none()
            && attr.data_version == self.attr.data_version
            && attr.generation >= self.attr.generation
        {
            debug_assert_eq!(attr.size, self.attr.size, "one version has one size");
            self.attr = attr.clone();
        }
    }

    /// Returns whether a layout of `data_version` can be installed now. While a commit is
    /// unresolved, it is unknown whether another version includes that commit.
    pub(super) fn can_install(&self, data_version: u64) -> bool {
        data_version == self.attr.data_version
            || !matches!(self.committing, Some((_, CommitPhase::Sent)))
    }

    /// Installs the response to a layout request that was sent at data version `requested_at`.
    pub(super) fn install(
        &mut self,
        requested_at: u64,
        attr: Attr,
        layout: Option<Layout>,
        needed: Range<u64>,
    ) {
        let current = self.attr.data_version;
        // Ignore a response that a newer version has overtaken. If the local version has not
        // changed since the request, however, a lower version means that the metadata was restored
        // from a backup, and the response is adopted.
        if attr.data_version < current && current != requested_at {
            return;
        }
        if attr.data_version == current {
            self.update_attr(&attr);
        } else {
            self.adopt_foreign_version(attr);
        }
        if let Some(layout) = layout {
            self.layout.insert(layout, needed);
        }
    }

    fn adopt_foreign_version(&mut self, attr: Attr) {
        if attr.size < self.attr.size {
            self.removed
                .copy_from(&self.layout, attr.size..self.attr.size);
        }
        self.attr = attr;
        self.is_overtaken = true;
        self.layout.clear();
        self.content_epoch += 1;
        if let Some(pending) = self.pending_inode.take() {
            pending.created();
        }
    }

    /// Seals all buffers, to release their memory.
    pub(super) fn seal_all(&mut self) -> Vec<(Arc<UploadGroup>, SealedChunk)> {
        self.transactions_mut()
            .filter_map(|transaction| {
                let chunk = transaction.changes.seal()?;
                Some((transaction.uploads().clone(), chunk))
            })
            .collect()
    }

    pub(super) fn finish_upload(
        &mut self,
        uploads: &Arc<UploadGroup>,
        index: u32,
        result: Result<ChunkRef, Error>,
    ) {
        let Some(transaction) = self.transaction_of(uploads) else {
            return;
        };
        match result {
            Ok(chunk) => {
                transaction.chunk_uploaded(index, chunk);
                self.release_unused_chunks();
            }
            Err(error) => self.fail(error.context(format!("write inode {}", self.attr.ino))),
        }
    }

    /// Begins a commit of the dirty changes, and returns its uploads and its last chunk. Returns
    /// `None` if the file is clean. The caller must hold the commit lock.
    pub(super) fn begin_commit(
        &mut self,
        context: &Arc<FileContext>,
    ) -> Option<(Arc<UploadGroup>, Option<SealedChunk>)> {
        if !self.is_dirty() {
            return None;
        }
        let transaction = self.dirty(context);
        let last_chunk = transaction.changes.seal();
        let uploads = transaction.uploads().clone();
        self.committing = self
            .dirty
            .take()
            .map(|transaction| (transaction, CommitPhase::Uploading));
        Some((uploads, last_chunk))
    }

    /// Returns when a commit of the file has last succeeded or taken a step.
    pub(super) fn last_commit_progress(&self) -> Option<Instant> {
        let committing = self.committing.as_ref();
        let step = committing.and_then(|(transaction, _)| transaction.uploads().last_commit_step());
        step.max(self.committed_at)
    }

    /// Returns whether the commit has chunks that are not stored yet.
    pub(super) fn is_commit_uploading(&self) -> bool {
        let committing = self.committing.as_ref();
        committing.is_some_and(|(transaction, _)| transaction.changes.uploads_in_flight() > 0)
    }

    /// Returns the commit to send, once its chunks are uploaded.
    pub(super) fn send_commit(&mut self) -> Result<FileCommit, Error> {
        // A fragment fails only now, after its upload. Its chunks have then been stored with the
        // space that was granted for them, so saving them to the trash needs no further space.
        if let Some(error) = self.fragment_error() {
            self.fail(error);
        }
        self.check()?;
        let ino = self.attr.ino;
        let (transaction, phase) = self
            .committing
            .as_mut()
            .ok_or(Error::ChangesDiscarded { ino })?;
        *phase = CommitPhase::Sent;
        transaction.uploads().set_cleanup(Cleanup::None);
        let create = self
            .pending_inode
            .as_ref()
            .map(|pending| pending.inode().clone());
        let claim = self.pending_inode.as_ref().and_then(PendingInode::claim);
        Ok(FileCommit {
            precondition: self
                .precondition
                .take()
                .or(claim.map(CommitPrecondition::Claimed)),
            ..transaction.to_commit(ino, create)
        })
    }

    pub(super) fn is_logged(&self) -> bool {
        self.log != LogState::Unlogged
    }

    /// Returns whether the log will commit everything that has been changed so far.
    pub(super) fn is_covered_by_log(&self) -> bool {
        match self.log {
            LogState::Unlogged => false,
            LogState::Waiting { .. } => self.failure.is_none(),
            LogState::Sending => self.failure.is_none() && self.dirty.is_none(),
        }
    }

    /// Returns whether the file stays small enough for the log if a write of `bytes` is added.
    fn fits_log(&self, bytes: u64) -> bool {
        self.dirty.as_ref().is_none_or(|dirty| {
            dirty.changes.dirty_bytes() + bytes <= LOGGED_FILE_BYTES_MAX
                && dirty
                    .changes
                    .extents_max()
                    .is_some_and(|extents| extents < LOGGED_EXTENTS_MAX)
        }) && bytes <= LOGGED_FILE_BYTES_MAX
    }

    /// Describes the file if it is new and small, and no commit has begun.
    pub(super) fn loggable(&self) -> Option<LoggableFile> {
        let pending = self.pending_inode.as_ref()?;
        let is_loggable = pending.owns_name()
            && pending.xattr_bytes() <= LOGGED_XATTR_BYTES_MAX
            && self.committing.is_none()
            && self.precondition.is_none()
            && !self.lacks_grant()
            && self.dirty.as_ref().and_then(Transaction::refusal).is_none()
            && self.fits_log(0);
        is_loggable.then(|| LoggableFile {
            attr: self.attr(),
            parent: pending.inode().parent,
            name: pending.inode().name.clone(),
            keeps_parent_mtime: pending.inode().keeps_parent_mtime,
            claim: pending.claim(),
            bytes: self
                .dirty
                .as_ref()
                .map_or(0, |dirty| dirty.changes.dirty_bytes()),
        })
    }

    /// Records that the commit of the file, with `bytes` of data, has entered the log.
    pub(super) fn enter_log(&mut self, bytes: u64) {
        self.log = LogState::Waiting { bytes };
        self.attr.nlink = 1;
        if let Some(dirty) = &self.dirty {
            dirty.uploads().set_space_policy(SpacePolicy::Retry);
        }
        if let Some(pending) = &mut self.pending_inode {
            pending.log_name();
        }
    }

    /// Returns whether the content may change now. While the commit waits in the log, only a small
    /// write is admitted, and only if `reserve` finds room for its `bytes` in the log. Such writes
    /// are common: for a redirection, a shell duplicates the descriptor and closes the original,
    /// which logs the file, before anything is written.
    pub(super) fn admit_change(
        &mut self,
        bytes: Option<u64>,
        reserve: impl FnOnce(u64) -> bool,
    ) -> bool {
        let LogState::Waiting { bytes: logged } = self.log else {
            return true;
        };
        let Some(bytes) = bytes.filter(|bytes| self.fits_log(*bytes) && reserve(*bytes)) else {
            return false;
        };
        self.log = LogState::Waiting {
            bytes: logged + bytes,
        };
        true
    }

    /// Records that the log begins to send the commit. Returns the bytes of file data that the log
    /// has counted for the file.
    pub(super) fn begin_sending(&mut self) -> u64 {
        match std::mem::replace(&mut self.log, LogState::Sending) {
            LogState::Waiting { bytes } => bytes,
            LogState::Unlogged | LogState::Sending => 0,
        }
    }

    pub(super) fn leave_log(&mut self) {
        self.log = LogState::Unlogged;
    }

    /// Returns the attributes that the commit in flight gives a new file.
    pub(super) fn expected_attr(&self) -> Attr {
        let mut attr = Attr {
            data_version: 1,
            ..self.attr.clone()
        };
        if let Some((transaction, _)) = &self.committing {
            transaction.apply_to(&mut attr);
        }
        attr
    }

    pub(super) fn set_precondition(&mut self, precondition: CommitPrecondition) {
        self.precondition = Some(precondition);
    }

    pub(super) fn finish_commit(
        &mut self,
        commit: FileCommit,
        result: Result<Committed, Error>,
    ) -> Result<CommitOutcome, Error> {
        let transaction = self.committing.take().map(|(transaction, _)| transaction);
        let Some(transaction) = transaction else {
            // The transaction was dropped while the commit was in flight.
            if let Ok(committed) = result
                && committed.attr.data_version > self.attr.data_version
            {
                self.adopt_foreign_version(committed.attr);
            }
            self.check()?;
            return Err(Error::ChangesDiscarded { ino: commit.ino });
        };
        let committed = match result {
            Ok(committed) => committed,
            Err(error) => {
                if !error.is_ambiguous() && !commit.chunks.is_empty() {
                    transaction.uploads().set_cleanup(Cleanup::Abandon);
                }
                if let Some(pending) = &mut self.pending_inode
                    && let NewLink::Replacing { .. } = pending.inode().link
                    && error.code() == ErrorCode::NotFound
                    && self.dirty.is_none()
                {
                    // The caller can create the directory, and publish the same chunks again.
                    pending.set_link(NewLink::None, pending.inode().parent, b"");
                    pending.set_superseded(None);
                    self.dirty = Some(transaction);
                    return Err(error);
                }
                self.committing = Some((transaction, CommitPhase::Sent));
                self.fail(error.clone());
                return Err(error);
            }
        };
        transaction.committed();
        Ok(self.apply_commit(commit, committed))
    }

    /// Records the result of a commit that did not come from the uncommitted layers.
    pub(super) fn finish_layout_change(
        &mut self,
        commit: FileCommit,
        committed: Committed,
    ) -> CommitOutcome {
        // A refresh may have overtaken the response.
        if committed.attr.data_version <= self.attr.data_version {
            self.update_attr(&committed.attr);
            return CommitOutcome {
                attr: committed.attr,
                parent: None,
                intervened: true,
            };
        }
        self.apply_commit(commit, committed)
    }

    /// Moves the committed layer to the result of `commit`.
    fn apply_commit(&mut self, commit: FileCommit, committed: Committed) -> CommitOutcome {
        let Committed { attr, parent } = committed;
        self.committed_at = Some(Instant::now());
        let changes_content = commit.create.is_some() || commit.replace || !commit.edits.is_empty();
        let intervened = attr.data_version != self.attr.data_version + u64::from(changes_content);
        if intervened {
            self.adopt_foreign_version(attr.clone());
        } else if changes_content {
            self.layout.apply(commit, self.attr.size);
            self.attr = attr.clone();
            if let Some(pending) = self.pending_inode.take() {
                pending.created();
            }
        } else {
            self.update_attr(&attr);
        }
        CommitOutcome {
            attr,
            parent,
            intervened,
        }
    }
}
