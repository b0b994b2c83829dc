//! Inodes that are open on this mount, and the writer shared by all write handles of an inode.
//!
//! Lock order: table, then versions, then state. The slot (an async lock) is taken before all of
//! them and is the only one that may be held across an RPC. Writes, reads and commits hold the slot
//! shared; installing or removing the writer holds it exclusively.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use dfs_client::ClusterClock;
use dfs_common::{Attr, FileId, InodeId, SetAttr, SetTime};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::RwLock;

use super::{
    backend::{Backend, VersionReader as _, VersionWriter},
    cache_lease::ChangeSeq,
    error::Error,
    file::{InheritedVersion, WriteOffset},
    tail_follow::ReadVersion,
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord, LastAttr},
};

mod background_commit;
mod conflict;
mod dirty_owners;
mod latest;
mod mapping;
mod writer;

use dirty_owners::DirtyOwners;
use mapping::MmapState;

/// Whether a handle may write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AccessMode {
    Write,
    Read,
}

/// Holds the writer; empty until a handle writes, and again after the last write handle was closed.
pub(crate) type WriterSlot<W> = Option<Arc<W>>;

/// An inode with open handles.
pub(crate) struct OpenInode<B: Backend> {
    pub(crate) ino: InodeId,
    slot: RwLock<WriterSlot<B::Writer>>,
    /// The published version that was opened last for a handle that may write.
    committed: tokio::sync::Mutex<Option<Arc<B::Reader>>>,
    /// The versions that such handles read until somebody writes, by the number of the handle.
    versions: Mutex<HashMap<u64, PinnedVersion<B>>>,
    /// The version that read handles with cached pages share.
    cached: Mutex<Weak<ReadVersion<B::Reader>>>,
    /// The version that was opened last for a read handle.
    latest: Mutex<Weak<B::Reader>>,
    state: Mutex<InodeState<B::Writer>>,
    checkpoint_log: CheckpointLog,
}

/// The version that a handle reads which may write.
enum PinnedVersion<B: Backend> {
    Open(Arc<B::Reader>),
    /// A previous process had it open. It is opened again by the next read.
    Inherited(InheritedVersion<B>),
}

/// A change of the content in progress, until this is dropped.
pub(crate) struct WriteGuard<'a, B: Backend> {
    inode: &'a OpenInode<B>,
    appends: bool,
}

impl<B: Backend> Drop for WriteGuard<'_, B> {
    fn drop(&mut self) {
        let mut state = self.inode.state();
        state.changes.in_progress -= 1;
        // Counted again, because a publication in between may contain only a part of it.
        state.changes.non_appends += u64::from(!self.appends);
        state.count_committed();
        state.checkpoint(self.inode.ino);
    }
}

struct InodeState<W> {
    clock: Arc<ClusterClock>,
    /// The writer in the slot, for callers that must not wait for the slot.
    writer: WriterSlot<W>,
    /// The last attributes from the cluster.
    attr: Option<Attr>,
    /// When they were fetched; `None` if a name was removed since, which may be that of this inode.
    fetched: Option<Instant>,
    /// Modification time for the next publication. Set by writes, and by utimensat(2) between the
    /// last write and close, as `cp -a` does.
    mtime_ns: Option<i64>,
    /// Change time of the unpublished changes.
    changed_ns: Option<i64>,
    /// Whether a program has seen this change time, so that the publication must keep it.
    is_ctime_observed: bool,
    /// Other attributes that were set on a new file before its first publication. Nobody else can
    /// see the file, so they are published together with it, without a call of their own: `cp -a`
    /// sets owner, mode and times of every file.
    deferred: SetAttr,
    /// Whether the cluster has a published version of the file.
    is_committed: bool,
    /// Whether this mount has created the file and would know if its name was removed. Only then
    /// may a publication end the pending version, because the pending version keeps a removed file
    /// for its writer.
    has_known_name: bool,
    /// Whether the file is known to have no name any more.
    is_removed: bool,
    /// Whether bytes were written or truncated since the file was created, truncated by open, or
    /// last published.
    is_touched: bool,
    /// Whether another mount has published a file under the name of this new one.
    lost_create_race: bool,
    /// Whether the last publication was a save, so that readers expect what was appended since.
    is_background_committed: bool,
    /// Whether the failure of the writer was counted.
    is_failure_counted: bool,
    /// The version that the writer has published last, or started from.
    base: Option<FileId>,
    /// Whether bytes of `base` were truncated.
    truncated: bool,
    /// Whether something was written elsewhere than at the end since the last publication.
    is_rewritten: bool,
    mapping: MmapState,
    owners: DirtyOwners,
    write_handles: usize,
    read_handles: usize,
    /// What handles that may write have read since they last synced or locked the file, because
    /// what they write next may depend on it: the version that was read first, or what this mount
    /// has made of it since. `None` if that is not published yet.
    read_versions: HashMap<u64, Option<FileId>>,
    /// Handles through which a write was refused since they last synced the file. Programs that do
    /// not check each write learn it from fsync(2) and close(2).
    conflicted: HashSet<u64>,
    /// The errors of handles through which a change has failed before any writer took it, and its
    /// place. What they have changed is incomplete until they are closed, or until the file is
    /// emptied. After an append, the error is only kept until it is told.
    failed: HashMap<u64, (WriteOffset, Error)>,
    changes: ChangeCounts,
    /// The record for the next process, while there is a writer, and its entry.
    recorded: Option<(CheckpointRecord, CheckpointEntry)>,
}

/// Changes of the content.
#[derive(Default)]
struct ChangeCounts {
    in_progress: usize,
    /// How many have begun so far.
    begun: u64,
    /// How often a change has begun or ended that did not append with `O_APPEND`.
    non_appends: u64,
    /// How many of these were published.
    non_appends_committed: u64,
}

/// The changes for the next publication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UncommittedChanges {
    /// Attributes that are published with the content, including the modification time.
    pub(crate) set: SetAttr,
    /// Whether the file was only created or truncated by open.
    pub(crate) is_untouched: bool,
    /// Whether only killed processes have left the changes.
    pub(crate) has_only_killed: bool,
    /// Whether the pending version may end with the publication.
    pub(crate) may_end: bool,
    /// Number of handles that may write.
    pub(crate) write_handles: usize,
    /// Number of changes of the content that had begun.
    changes: u64,
    /// How often a change had begun or ended that did not append with `O_APPEND`.
    non_appends: u64,
}

impl<B: Backend> OpenInode<B> {
    fn new(ino: InodeId, checkpoint_log: CheckpointLog, clock: Arc<ClusterClock>) -> Self {
        Self {
            ino,
            checkpoint_log,
            slot: RwLock::new(None),
            committed: tokio::sync::Mutex::new(None),
            versions: Mutex::default(),
            cached: Mutex::new(Weak::new()),
            latest: Mutex::new(Weak::new()),
            state: Mutex::new(InodeState {
                clock,
                writer: None,
                attr: None,
                fetched: None,
                mtime_ns: None,
                changed_ns: None,
                is_ctime_observed: false,
                deferred: SetAttr::default(),
                is_committed: true,
                has_known_name: false,
                is_removed: false,
                is_touched: false,
                lost_create_race: false,
                is_background_committed: false,
                is_failure_counted: false,
                base: None,
                truncated: false,
                is_rewritten: false,
                mapping: MmapState::default(),
                owners: DirtyOwners::default(),
                write_handles: 0,
                read_handles: 0,
                read_versions: HashMap::new(),
                conflicted: HashSet::new(),
                failed: HashMap::new(),
                changes: ChangeCounts::default(),
                recorded: None,
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, InodeState<B::Writer>> {
        self.state.lock()
    }

    /// Opens the published version for a handle that may write but has not written yet. If the file
    /// has no name any more, returns the version that other handles have opened.
    pub(crate) async fn open_current(&self, backend: &B) -> Result<Option<Arc<B::Reader>>, Error> {
        let opened = self.open_latest(backend).await;
        let mut committed = self.committed.lock().await;
        match opened {
            Err(error) if error.is_not_found() && committed.is_some() => {}
            opened => {
                let opened = opened?;
                if let Some((_, attr)) = &opened {
                    self.refresh(attr, false);
                }
                *committed = opened.map(|(reader, _)| reader);
            }
        }
        Ok(committed.clone())
    }

    /// Whether the file is open for writing but unknown to the cluster as such, because nothing was
    /// written yet or everything is published.
    fn needs_lease(&self) -> bool {
        let state = self.state();
        let is_unheld = |writer: &B::Writer| !writer.has_lease() && writer.failure().is_none();
        state.write_handles > 0
            && !state.is_removed
            && state.writer.as_ref().is_none_or(|writer| is_unheld(writer))
    }

    /// The version that a handle reads, if it is fixed.
    pub(crate) fn version_of(&self, handle: u64) -> Option<Arc<B::Reader>> {
        match self.versions.lock().get(&handle) {
            Some(PinnedVersion::Open(version)) => Some(Arc::clone(version)),
            Some(PinnedVersion::Inherited(_)) | None => None,
        }
    }

    /// The version that a handle read in a previous process, and the last known attributes.
    pub(crate) fn inherited_by(&self, handle: u64) -> Option<(FileId, Attr)> {
        match self.versions.lock().get(&handle) {
            Some(PinnedVersion::Inherited(inherited)) => {
                Some((inherited.version, inherited.last.clone()))
            }
            Some(PinnedVersion::Open(_)) | None => None,
        }
    }

    /// Forgets the versions that handles read in a previous process.
    fn forget_inherited(&self) {
        self.versions
            .lock()
            .retain(|_, kept| !matches!(kept, PinnedVersion::Inherited(_)));
    }

    /// Keeps the version that a handle read in a previous process.
    pub(crate) fn pin_inherited(&self, handle: u64, inherited: InheritedVersion<B>) {
        self.versions
            .lock()
            .insert(handle, PinnedVersion::Inherited(inherited));
    }

    /// Lets a handle read this version until somebody writes. Has no effect if there is a writer,
    /// which all handles share, unless this handle has read a version in a previous process.
    pub(crate) fn pin_version(&self, handle: u64, version: Arc<B::Reader>) {
        let mut versions = self.versions.lock();
        if matches!(versions.get(&handle), Some(PinnedVersion::Inherited(_)))
            || self.state().writer.is_none()
        {
            versions.insert(handle, PinnedVersion::Open(version));
        }
    }

    /// Forgets a closed handle.
    pub(crate) fn forget_handle(&self, handle: u64) {
        self.versions.lock().remove(&handle);
        let mut state = self.state();
        state.read_versions.remove(&handle);
        state.conflicted.remove(&handle);
        state.failed.remove(&handle);
        let is_changed = state.is_dirty();
        state.owners.forget_handle(handle, is_changed);
    }

    /// Returns the published version, and opens it only once. `None` if the file was never
    /// published, for example after mknod(2).
    pub(crate) async fn committed(&self, backend: &B) -> Result<Option<Arc<B::Reader>>, Error> {
        let mut committed = self.committed.lock().await;
        if committed.is_none() {
            *committed = open_committed(backend, self.ino).await?.map(Arc::new);
            if let Some(reader) = &*committed {
                self.refresh(reader.attr(), false);
            }
        }
        Ok(committed.clone())
    }

    /// Returns the version for a new read handle with cached pages: the shared one if it is the
    /// same version as `reader`, which was requested at `asked`.
    pub(crate) fn share(
        &self,
        reader: Arc<B::Reader>,
        request: ChangeSeq,
    ) -> Arc<ReadVersion<B::Reader>> {
        let mut cached = self.cached.lock();
        if let Some(version) = cached
            .upgrade()
            .filter(|version| version.id() == reader.layout().file_id())
        {
            return version;
        }
        let version = Arc::new(ReadVersion::new(reader, true, request));
        *cached = Arc::downgrade(&version);
        version
    }

    /// The version that read handles with cached pages share, if there are any.
    pub(crate) fn cached(&self) -> Option<Arc<ReadVersion<B::Reader>>> {
        self.cached.lock().upgrade()
    }

    /// Notes a change of the content, which lasts until the result is dropped. `appends` tells
    /// whether it comes from a descriptor with `O_APPEND`.
    pub(crate) fn begin_change(&self, appends: bool) -> WriteGuard<'_, B> {
        self.versions.lock().clear();
        let mut state = self.state();
        state.set_written();
        state.is_touched = true;
        state.changes.in_progress += 1;
        state.changes.begun += 1;
        state.changes.non_appends += u64::from(!appends);
        state.checkpoint(self.ino);
        WriteGuard {
            inode: self,
            appends,
        }
    }

    /// Notes that the file was created by a program that does not append with `O_APPEND`.
    pub(crate) fn mark_non_append(&self) {
        self.state().changes.non_appends += 1;
    }

    /// Sets the attributes of an inherited version, if none are known yet.
    pub(crate) fn inherit(&self, attr: &Attr) {
        self.state().attr.get_or_insert_with(|| attr.clone());
    }

    /// Takes over new attributes from the cluster. With `mtime_set` a program has set the
    /// modification time, and the next publication must keep it.
    pub(crate) fn refresh(&self, attr: &Attr, mtime_set: bool) {
        let mut state = self.state();
        state.attr = Some(attr.clone());
        state.fetched = Some(Instant::now());
        if mtime_set && state.is_dirty() {
            state.mtime_ns = Some(attr.mtime_ns);
        }
    }

    /// Postpones a change of attributes until the first publication of a new file; returns the
    /// changed attributes. `None` if the file is already published. The slot is held for writing,
    /// because a publication in progress would miss the change.
    pub(crate) async fn defer(&self, change: SetAttr) -> Option<Attr> {
        // A published file stays published, so there is no need to wait for the slot.
        if self.state().is_committed {
            return None;
        }
        let _slot = self.slot.write().await;
        let mut state = self.state();
        if state.is_committed || !state.is_dirty() {
            return None;
        }
        state.attr.as_ref()?;
        state.set_changed();
        let now = state.clock.now_ns();
        let at = |time: SetTime| time.at(now);
        let deferred = &mut state.deferred;
        deferred.mode = change.mode.or(deferred.mode);
        deferred.uid = change.uid.or(deferred.uid);
        deferred.gid = change.gid.or(deferred.gid);
        deferred.atime = change
            .atime
            .map(|time| SetTime::At(at(time)))
            .or(deferred.atime);
        state.mtime_ns = change.mtime.map(at).or(state.mtime_ns);
        state.attr.clone().map(|attr| state.patch(attr))
    }

    /// Notes that the name under which this mount has created the file was removed, or is no longer
    /// the only one.
    pub(crate) fn on_name_lost(&self, is_removed: bool) {
        let mut state = self.state();
        state.has_known_name = false;
        state.is_removed |= is_removed;
    }

    /// The unpublished changes, unless nobody could ever see them.
    pub(crate) fn uncommitted(&self, writer: &B::Writer) -> Option<UncommittedChanges> {
        let state = self.state();
        let mtime = state.mtime_ns.map(|at_ns| match state.changed_ns {
            Some(changed_ns) if state.is_ctime_observed => SetTime::Observed {
                at_ns,
                ctime_ns: changed_ns,
            },
            _ => SetTime::At(at_ns),
        });
        let lost_create_race = state.lost_create_race && !state.is_touched;
        (writer.is_dirty() && !state.is_removed && !lost_create_race).then_some(
            UncommittedChanges {
                set: SetAttr {
                    mtime,
                    ..state.deferred
                },
                is_untouched: !state.is_touched,
                has_only_killed: state.owners.has_only_killed(),
                may_end: state.has_known_name && state.write_handles == 1,
                write_handles: state.write_handles,
                changes: state.changes.begun,
                non_appends: state.changes.non_appends,
            },
        )
    }

    /// Whether the file was removed, and has changes that nobody can find any more.
    pub(crate) fn has_hidden_changes(&self, writer: &B::Writer) -> bool {
        let state = self.state();
        let is_wanted = state.is_touched && !state.owners.has_only_killed();
        state.is_removed && is_wanted && writer.is_dirty() && writer.failure().is_none()
    }

    /// Notes whether another mount has published a file under the name of this new one. As long as
    /// nothing was written to the new file, it must not replace the other one. Returns the previous
    /// value.
    pub(crate) fn set_lost_create_race(&self, lost_create_race: bool) -> bool {
        std::mem::replace(&mut self.state().lost_create_race, lost_create_race)
    }

    /// Whether another mount has published a file under the name of this new one.
    pub(crate) fn lost_create_race(&self) -> bool {
        self.state().lost_create_race
    }

    /// Whether this file has lost its name to that of another mount, and is no longer open for
    /// writing.
    pub(crate) fn is_lost(&self) -> bool {
        let state = self.state();
        state.lost_create_race && state.writer.is_none()
    }

    /// Notes that `published` has been published.
    pub(crate) fn set_committed(&self, committed: UncommittedChanges, attr: Attr) {
        let mut state = self.state();
        state.follow(attr.file_id);
        state.attr = Some(attr);
        state.fetched = Some(Instant::now());
        state.is_committed = true;
        state.is_background_committed = false;
        state.lost_create_race = false;
        state.deferred = SetAttr::default();
        state.truncated = false;
        state.mapping.extended_from = None;
        state.owners.join();
        state.changes.non_appends_committed = committed.non_appends;
        state.count_committed();
        // A write that has begun since belongs to the next publication, together with its time.
        if state.changes.in_progress == 0 && state.changes.begun == committed.changes {
            state.is_touched = false;
            state.is_rewritten = false;
            state.mtime_ns = None;
            state.changed_ns = None;
            state.owners = DirtyOwners::default();
        }
        state.checkpoint(self.ino);
    }

    /// Notes that a killed process has closed the file, through `handle` if it had got one.
    pub(crate) fn set_killed(&self, handle: Option<u64>) {
        self.state().owners.set_killed(handle, true);
    }

    /// Notes that a process closes the file through `handle`. The kernel has written its earlier
    /// stores back by now.
    pub(crate) fn flushed(&self, handle: u64) {
        self.state().owners.set_flushed(handle);
    }

    /// Notes that the content is being changed through this handle.
    pub(crate) fn set_changed_by(&self, handle: u64) {
        self.state().owners.set_changed_by(handle);
    }

    /// Whether killed processes have left unpublished changes, and nobody who still has the file
    /// open has made any.
    pub(crate) fn is_left_by_killed(&self) -> bool {
        self.state().owners.are_all_killed()
    }

    /// Notes that the program that opened the file was killed before it got the handle, which may
    /// not exist. If others may write the file too, their changes stay valid.
    pub(crate) fn set_killed_if_alone(&self, handle: Option<u64>) {
        let mut state = self.state();
        let is_alone = state.write_handles == 1;
        state.owners.set_killed(handle, is_alone);
    }

    /// Whether the file is open for writing and has no name any more, so that its content cannot be
    /// stored or opened again.
    pub(crate) fn is_unlinked_and_writable(&self) -> bool {
        let state = self.state();
        state.write_handles > 0 && (state.is_removed || state.is_dirty())
    }

    /// Whether there are handles that may write.
    pub(crate) fn is_open_for_writing(&self) -> bool {
        self.state().write_handles > 0
    }

    /// Whether there are handles for reading.
    pub(crate) fn is_open_for_reading(&self) -> bool {
        self.state().read_handles > 0
    }

    /// Whether the file is being written here and was never published.
    pub(crate) fn is_new_uncommitted(&self) -> bool {
        let state = self.state();
        state.writer.is_some() && !state.is_committed
    }

    /// The last attributes from the cluster, if there are unpublished changes and they were fetched
    /// within `age_max`.
    pub(crate) fn live_attr(&self, age_max: Duration) -> Option<Attr> {
        let state = self.state();
        let is_recent = state.is_dirty() && state.fetched.is_some_and(|at| at.elapsed() <= age_max);
        state.attr.clone().filter(|_| is_recent)
    }

    /// The last attributes from the cluster, however old.
    pub(crate) fn known_attr(&self) -> Option<Attr> {
        self.state().attr.clone()
    }

    /// The last attributes from the cluster with unpublished changes, however old.
    pub(crate) fn last_attr(&self) -> Option<Attr> {
        let mut state = self.state();
        state.attr.clone().map(|attr| state.patch(attr))
    }

    /// Applies unpublished changes to `attr`; also returns whether there are any.
    pub(crate) fn patch(&self, attr: Attr) -> (Attr, bool) {
        let mut state = self.state();
        (state.patch(attr), state.is_dirty())
    }

    /// Attributes of an inode that is open but has no name any more.
    pub(crate) fn unlinked_attr(&self) -> Option<Attr> {
        self.last_attr().map(|attr| Attr { nlink: 0, ..attr })
    }

    /// Changes the attributes of an inode that is open but has no name any more. Only this mount
    /// can see them.
    pub(crate) fn setattr_unlinked(&self, change: SetAttr) -> Option<Attr> {
        let mut state = self.state();
        let now_ns = state.clock.now_ns();
        if let Some(attr) = state.attr.as_mut() {
            super::apply(attr, change, now_ns);
            attr.ctime_ns = now_ns;
        }
        drop(state);
        self.unlinked_attr()
    }
}

impl<W: VersionWriter> InodeState<W> {
    /// Counts all changes as published if none is unpublished or in progress.
    fn count_committed(&mut self) {
        if self.changes.in_progress == 0 && !self.is_dirty() {
            self.changes.non_appends_committed = self.changes.non_appends;
        }
    }

    /// Records for the next process whether there are unpublished changes, and what was published
    /// before them.
    fn checkpoint(&mut self, ino: InodeId) {
        let record = self.changes_record(ino);
        if let Some((recorded, entry)) = self
            .recorded
            .as_mut()
            .filter(|(recorded, _)| *recorded != record)
        {
            entry.set(record);
            *recorded = record;
        }
    }

    /// A change in progress counts as unpublished.
    fn changes_record(&self, ino: InodeId) -> CheckpointRecord {
        let is_unpublished = self.changes.in_progress > 0 || self.is_dirty();
        let is_changed = self.changes.begun > 0;
        let is_only_appended = self.is_only_appended();
        let last = self.attr.as_ref().map(LastAttr::of).unwrap_or_default();
        CheckpointRecord::Changes {
            ino,
            is_uncommitted: is_unpublished,
            is_changed,
            is_only_appended,
            version: self.base,
            last,
        }
    }

    /// Whether everything unpublished was appended with `O_APPEND`.
    fn is_only_appended(&self) -> bool {
        self.is_touched && self.changes.non_appends == self.changes.non_appends_committed
    }

    /// Notes that the writer has published `version`. Who has read the content before can go on
    /// with it.
    fn follow(&mut self, version: Option<FileId>) {
        let before = std::mem::replace(&mut self.base, version);
        self.read_versions
            .values_mut()
            .filter(|read| **read == before)
            .for_each(|read| *read = version);
    }

    /// Forgets the changes of a writer that was removed or replaced.
    fn forget_changes(&mut self) {
        self.is_touched = false;
        self.truncated = false;
        self.is_rewritten = false;
        self.changes.non_appends_committed = self.changes.non_appends;
        self.is_background_committed = false;
        self.owners = DirtyOwners::default();
        self.mtime_ns = None;
        self.changed_ns = None;
        // Postponed attributes were published, or are lost. After a publication without an answer
        // this is unknown, so later changes go directly to the cluster.
        self.deferred = SetAttr::default();
        self.is_committed = true;
    }

    fn is_dirty(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.is_dirty())
    }

    /// Notes that bytes were written or truncated.
    fn set_written(&mut self) {
        self.mtime_ns = Some(self.clock.now_ns());
        self.set_changed();
    }

    /// Notes a change that belongs to the next publication.
    fn set_changed(&mut self) {
        self.changed_ns = Some(self.clock.now_ns());
        self.is_ctime_observed = false;
    }

    /// Applies the unpublished changes to `attr`, for a program.
    fn patch(&mut self, mut attr: Attr) -> Attr {
        if let Some(writer) = self.writer.as_ref().filter(|writer| writer.is_dirty()) {
            attr.size = writer.size();
            super::apply(&mut attr, self.deferred, self.clock.now_ns());
            if let Some(mtime_ns) = self.mtime_ns {
                attr.mtime_ns = mtime_ns;
            }
            if let Some(changed_ns) = &mut self.changed_ns {
                // The change time must grow, even if the clocks of this machine and the cluster
                // differ.
                *changed_ns = (*changed_ns).max(attr.ctime_ns.saturating_add(1));
                attr.ctime_ns = *changed_ns;
                self.is_ctime_observed = true;
            }
        }
        attr
    }
}

/// Opens the published version of `ino`; `None` if there is none.
pub(crate) async fn open_committed<B: Backend>(
    backend: &B,
    ino: InodeId,
) -> Result<Option<B::Reader>, Error> {
    match backend.open_reader(ino).await {
        Ok(reader) => Ok(Some(reader)),
        Err(error) => {
            let error = Error::from(error);
            // A file that was never published has attributes but no layout.
            let is_empty = error.is_not_found()
                && backend
                    .getattr(ino)
                    .await
                    .is_ok_and(|attr| attr.file_id.is_none() && attr.size == 0);
            if is_empty { Ok(None) } else { Err(error) }
        }
    }
}

/// All inodes with open handles.
pub(crate) struct OpenInodes<B: Backend> {
    table: Mutex<HashMap<InodeId, Arc<OpenInode<B>>>>,
    checkpoint_log: CheckpointLog,
    clock: Arc<ClusterClock>,
}

impl<B: Backend> OpenInodes<B> {
    pub(crate) fn new(checkpoint_log: CheckpointLog, clock: Arc<ClusterClock>) -> Self {
        Self {
            table: Mutex::new(HashMap::new()),
            checkpoint_log,
            clock,
        }
    }

    pub(crate) fn get(&self, ino: InodeId) -> Option<Arc<OpenInode<B>>> {
        self.table.lock().get(&ino).cloned()
    }

    /// Adds a handle. It has to be removed by [`OpenInodes::release_read`], or by
    /// [`OpenInodes::release_write`] and [`OpenInodes::remove_if_unused`].
    pub(crate) fn acquire(&self, ino: InodeId, role: AccessMode) -> Arc<OpenInode<B>> {
        let mut table = self.table.lock();
        let new = || {
            Arc::new(OpenInode::new(
                ino,
                self.checkpoint_log.clone(),
                Arc::clone(&self.clock),
            ))
        };
        let inode = table.entry(ino).or_insert_with(new);
        {
            let mut state = inode.state();
            match role {
                AccessMode::Write => state.write_handles += 1,
                AccessMode::Read => state.read_handles += 1,
            }
        }
        Arc::clone(inode)
    }

    /// Removes a read handle.
    pub(crate) fn release_read(&self, inode: &Arc<OpenInode<B>>) {
        inode.state().read_handles -= 1;
        self.remove_if_unused(inode);
    }

    /// Removes a write handle; returns whether it was the last one. The caller holds the slot for
    /// writing, so that writes of a new handle wait until the old content is settled, and calls
    /// [`OpenInodes::remove_if_unused`] afterwards.
    pub(crate) fn release_write(&self, inode: &OpenInode<B>) -> bool {
        let mut state = inode.state();
        state.write_handles -= 1;
        if state.write_handles == 0 {
            // Makes readers drop the pages that they shared with the mapping.
            state.mapping.foreign_faults +=
                i64::from(state.mapping.is_mapped && state.writer.is_some());
            state.mapping.end();
        }
        state.write_handles == 0
    }

    /// Removes the inode if it has no handles.
    pub(crate) fn remove_if_unused(&self, inode: &Arc<OpenInode<B>>) {
        let mut table = self.table.lock();
        let state = inode.state();
        if state.write_handles == 0
            && state.read_handles == 0
            && table
                .get(&inode.ino)
                .is_some_and(|current| Arc::ptr_eq(current, inode))
        {
            drop(state);
            table.remove(&inode.ino);
        }
    }

    /// To be called when a name was removed or replaced. It is unknown which inode lost it, so the
    /// attributes of all inodes are fetched again.
    pub(crate) fn expire_attrs(&self) {
        for inode in self.table.lock().values() {
            inode.state().fetched = None;
        }
    }

    /// Inodes that are open for writing but unknown to the cluster as such.
    pub(crate) fn needing_lease(&self) -> Vec<Arc<OpenInode<B>>> {
        self.table
            .lock()
            .values()
            .filter(|inode| inode.needs_lease())
            .cloned()
            .collect()
    }

    pub(crate) fn all(&self) -> Vec<InodeId> {
        self.table.lock().keys().copied().collect()
    }

    /// Number of inodes with open handles.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.table.lock().len()
    }
}

pub(crate) fn reader_version<B: Backend>(reader: &B::Reader) -> FileId {
    reader.layout().file_id()
}
