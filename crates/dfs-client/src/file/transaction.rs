//! Everything that one commit of a file will contain, and the uploads that belong to it.

use std::{collections::BTreeMap, sync::Arc};

use dfs_types::{
    Attr, ChunkRef, InodeId, SetAttr, SetTime, Timestamp, UploadId,
    commit::{FileCommit, NewInode},
    id::Pin,
};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{
    changes::{Changes, SealedChunk},
    context::FileContext,
};
use crate::{Error, PinGuard, meta_client::Retry, session::Session, write::PlacementRequest};

/// The changes for one commit. Dropping it cancels its uploads. `F` is an open staging inode.
pub(super) struct Transaction<F> {
    pub(super) changes: Changes,
    /// Times are always `SetTime::At`.
    attrs: SetAttr,
    /// Time of the latest change.
    ctime: Option<Timestamp>,
    /// The staging inodes that `changes` refers to.
    staging: BTreeMap<InodeId, F>,
    /// Bytes of the staging inodes that are holes.
    staged_hole_bytes: u64,
    /// Bytes of data that were added beyond the end of the file.
    grown_bytes: u64,
    uploads: Arc<UploadGroup>,
}

impl<F> Transaction<F> {
    pub(super) fn new(context: &Arc<FileContext>, session: Arc<Session>, ino: InodeId) -> Self {
        Self {
            changes: Changes::new(
                context.memory().clone(),
                context.meta().settings().chunk_size,
            ),
            attrs: SetAttr::default(),
            ctime: None,
            staging: BTreeMap::new(),
            staged_hole_bytes: 0,
            grown_bytes: 0,
            uploads: UploadGroup::new(context, session, ino),
        }
    }

    pub(super) fn uploads(&self) -> &Arc<UploadGroup> {
        &self.uploads
    }

    /// Records a change of the content at `now`.
    pub(super) fn touch(&mut self, now: Timestamp) {
        self.attrs.mtime = Some(SetTime::At(now));
        self.ctime = Some(now);
    }

    pub(super) fn set_attr(&mut self, change: SetAttr, now: Timestamp) {
        let atime = change.atime.map(|time| SetTime::At(time.at(now)));
        let mtime = change.mtime.map(|time| SetTime::At(time.at(now)));
        self.attrs = SetAttr {
            mode: change.mode.or(self.attrs.mode),
            uid: change.uid.or(self.attrs.uid),
            gid: change.gid.or(self.attrs.gid),
            atime: atime.or(self.attrs.atime),
            mtime: mtime.or(self.attrs.mtime),
        };
        self.ctime = Some(now);
    }

    /// Places the whole content of `staging`, which has the attributes `attr`, at `offset`.
    pub(super) fn insert_staged(&mut self, offset: u64, staging: F, attr: &Attr) {
        let hole_bytes = attr.size.saturating_sub(attr.allocated_bytes);
        self.changes.insert_staged(offset, attr.ino, attr.size);
        self.staged_hole_bytes = self.staged_hole_bytes.saturating_add(hole_bytes);
        self.staging.insert(attr.ino, staging);
    }

    /// Returns a lower bound of the bytes of the file that are not holes after the commit.
    pub(super) fn allocated_bytes_min(&self) -> u64 {
        self.changes
            .dirty_bytes()
            .saturating_sub(self.staged_hole_bytes)
    }

    /// Records that `bytes` of data have been added beyond the end of the file.
    pub(super) fn record_growth(&mut self, bytes: u64) {
        self.grown_bytes = self.grown_bytes.saturating_add(bytes);
    }

    /// Returns a lower bound of the space that the commit needs if `added_bytes` more are added
    /// beyond the end. The content below has `base_bytes` that are not holes.
    pub(super) fn additional_bytes_min(&self, base_bytes: u64, added_bytes: u64) -> u64 {
        if self.changes.may_free_space() {
            let allocated = self.allocated_bytes_min().saturating_add(added_bytes);
            allocated.saturating_sub(base_bytes)
        } else {
            self.grown_bytes.saturating_add(added_bytes)
        }
    }

    pub(super) fn staging_file(&self, ino: InodeId) -> Option<&F> {
        self.staging.get(&ino)
    }

    /// Changes `attr` as the commit will.
    pub(super) fn apply_to(&self, attr: &mut Attr) {
        attr.allocated_bytes = self
            .changes
            .allocated_bytes(attr.size, attr.allocated_bytes);
        attr.allocated_blocks = self
            .changes
            .allocated_blocks(attr.size, attr.allocated_blocks);
        attr.size = self.changes.size(attr.size);
        attr.mode = self.attrs.mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = self.attrs.uid.unwrap_or(attr.uid);
        attr.gid = self.attrs.gid.unwrap_or(attr.gid);
        if let Some(ctime) = self.ctime {
            attr.atime = self.attrs.atime.map_or(attr.atime, |time| time.at(ctime));
            attr.mtime = self.attrs.mtime.map_or(attr.mtime, |time| time.at(ctime));
            attr.ctime = attr.ctime.max(ctime);
        }
    }

    /// Returns the commit. All data must be uploaded.
    pub(super) fn to_commit(&self, ino: InodeId, create: Option<NewInode>) -> FileCommit {
        let mut commit = self.changes.to_commit(ino);
        commit.attrs = self.attrs;
        if let Some(ctime) = self.ctime {
            // The ctime can only be sent together with an mtime.
            let mtime = self.attrs.mtime.map(|time| time.at(ctime));
            let mtime = mtime.or(create.as_ref().map(|inode| inode.btime));
            commit.attrs.mtime = mtime.map(|at| SetTime::Observed { at, ctime });
        }
        commit.create = create;
        commit
    }
}

impl<F> Drop for Transaction<F> {
    fn drop(&mut self) {
        self.uploads.cancel.cancel();
    }
}

/// The cleanup of an [`UploadGroup`]'s chunks when it is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cleanup {
    /// There are no chunks, or a commit may have added them to the file.
    None,
    /// The leader is asked to delete them.
    Abandon,
}

/// The chunks of one transaction, which share an upload id. They stay pinned as long as an upload or
/// the commit holds a reference, even if the transaction has been discarded.
pub(super) struct UploadGroup {
    context: Arc<FileContext>,
    session: Arc<Session>,
    upload_id: UploadId,
    cancel: CancellationToken,
    cleanup: Mutex<Cleanup>,
    _pin: PinGuard,
}

impl UploadGroup {
    pub(super) fn new(
        context: &Arc<FileContext>,
        session: Arc<Session>,
        ino: InodeId,
    ) -> Arc<Self> {
        let upload_id = UploadId::generate(ino);
        Arc::new(Self {
            context: context.clone(),
            session,
            upload_id,
            cancel: CancellationToken::new(),
            cleanup: Mutex::new(Cleanup::None),
            _pin: context.meta().sessions().pin(Pin::Upload(upload_id)),
        })
    }

    /// Returns the session that has pinned the chunks from the start, and may commit them.
    pub(super) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    pub(super) fn context(&self) -> &Arc<FileContext> {
        &self.context
    }

    /// Returns whether `session` has pinned the chunks, and no commit of theirs can still be applied.
    pub(super) fn may_commit_in(&self, session: &Arc<Session>) -> bool {
        Arc::ptr_eq(&self.session, session) && *self.cleanup.lock() == Cleanup::Abandon
    }

    pub(super) fn set_cleanup(&self, cleanup: Cleanup) {
        *self.cleanup.lock() = cleanup;
    }

    /// Completes when the transaction has been dropped.
    pub(super) async fn cancelled(&self) {
        self.cancel.cancelled().await;
    }

    /// Uploads a chunk, retrying through any outage. Returns `None` if the transaction is dropped.
    pub(super) async fn upload(
        &self,
        chunk: SealedChunk,
        request: PlacementRequest,
    ) -> Option<Result<ChunkRef, Error>> {
        self.set_cleanup(Cleanup::Abandon);
        let upload = self.context.writer().store(
            Retry::Forever,
            request,
            self.upload_id,
            chunk.index.into(),
            &chunk.data,
        );
        self.cancel.run_until_cancelled(upload).await
    }
}

impl Drop for UploadGroup {
    fn drop(&mut self) {
        if *self.cleanup.get_mut() == Cleanup::Abandon {
            self.context
                .meta()
                .abandon_upload(&self.session, self.upload_id);
        }
    }
}
