//! Everything that one commit of a file will contain, and the uploads that belong to it.
//!
//! The leader promises space and quota to a session in advance, as a *grant*. A *charge* is the
//! part of a grant that the client has set aside for one change. A transaction holds the charges of
//! its changes until they are uploaded and committed. A *staging inode* is an unnamed file that
//! holds a cloned range until the commit.

use std::{collections::BTreeMap, sync::Arc};

use dfs_proto::{space::SpacePool, v1::SpaceKind};
use dfs_types::{
    Attr, ChunkRef, ErrorCode, InodeId, SetAttr, SetTime, SubvolumeId, Timestamp, UploadId,
    commit::{FileCommit, NewInode},
    id::Pin,
};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    changes::{Changes, SealedChunk},
    context::FileContext,
};
use crate::{
    Error, PinGuard,
    base::writers::Writers,
    connection::meta_client::Retry,
    data::write::{CHUNK_OVERHEAD_BYTES, CommitProgress, new_staging_inode, send_commit},
    state::session::{Session, SpaceCharge, SpaceGrants},
};

/// The space that is set aside for changes of a file's content.
#[derive(Default)]
pub(super) struct ContentCharges {
    /// Cluster space for the data that is not stored yet.
    pub(super) storage: SpaceCharge,
    /// Quota for the growth of the file, held until its commit.
    pub(super) quota: SpaceCharge,
}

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
    /// Bytes of data that were put where the file was not known to have any.
    grown_bytes: u64,
    charges: ContentCharges,
    /// The error of a write that is missing from the new content, because there was no space for
    /// it.
    refusal: Option<Error>,
    writers: Writers,
    uploads: Arc<UploadGroup>,
}

/// Returns the bytes of an unlinked file with the attributes `base`. They are not part of a quota's
/// usage, so every commit that adds data needs free quota for them too.
pub(super) fn uncounted_bytes(base: &Attr) -> u64 {
    let is_unlinked = base.nlink == 0 && base.data_version > 0;
    if is_unlinked { base.allocated_bytes } else { 0 }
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
            charges: ContentCharges::default(),
            refusal: None,
            writers: Writers::default(),
            uploads: UploadGroup::new(context, session, ino),
        }
    }

    pub(super) fn uploads(&self) -> &Arc<UploadGroup> {
        &self.uploads
    }

    pub(super) fn writers(&self) -> &Writers {
        &self.writers
    }

    /// Records a change of the content at `now` by the calling thread.
    pub(super) fn touch(&mut self, now: Timestamp) {
        self.writers.add_caller();
        self.attrs.mtime = Some(SetTime::At(now));
        self.ctime = Some(now);
    }

    /// Empties the file. An earlier refused write is forgotten, because it is not missing from the
    /// new content.
    pub(super) fn replace_content(&mut self) {
        self.changes.replace();
        self.refusal = None;
    }

    /// Records that the file has been cut to `size` bytes. If the file is now empty, an earlier
    /// refused write is forgotten.
    pub(super) fn record_truncation(&mut self, size: u64) {
        if size == 0 {
            self.refusal = None;
        }
    }

    /// Records that a write was refused with `error`, so that the content is not what was intended.
    pub(super) fn mark_as_fragment(&mut self, error: &Error) {
        self.refusal.get_or_insert_with(|| error.clone());
    }

    /// Returns the error of a refused write that is missing from the content, if there is one.
    pub(super) fn refusal(&self) -> Option<&Error> {
        self.refusal.as_ref()
    }

    pub(super) fn set_attr(&mut self, change: SetAttr, now: Timestamp) {
        self.writers.add_caller();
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

    /// Returns the quota that the transaction has yet to be charged if `added_bytes` more are put
    /// where the file has no data. `base` describes the content below.
    pub(super) fn missing_quota(&self, base: &Attr, added_bytes: u64) -> u64 {
        // `by_size` and `by_writes` are both upper bounds of the growth. `by_size` credits data
        // that has been truncated or replaced, and `by_writes` is exact for a rewrite within a
        // sparse file.
        let allocated = self
            .changes
            .allocated_bytes(base.size, base.allocated_bytes);
        let by_size = (allocated.saturating_sub(self.staged_hole_bytes) + added_bytes)
            .saturating_sub(base.allocated_bytes);
        let by_writes = self.grown_bytes.saturating_add(added_bytes);
        let needed = by_size.min(by_writes).saturating_add(uncounted_bytes(base));
        needed.saturating_sub(self.charges.quota.amount())
    }

    /// Takes over the `charges` for a change that has just been made, and that has put
    /// `added_bytes` where the file had no data.
    pub(super) fn add_charges(&mut self, charges: ContentCharges, added_bytes: u64) {
        self.grown_bytes = self.grown_bytes.saturating_add(added_bytes);
        self.charges.quota.merge(charges.quota);
        self.charges.storage.merge(charges.storage);
        // Each write is charged with the overhead of a new chunk, but most writes extend or
        // overwrite the current buffer. Give back the excess.
        self.charges
            .storage
            .shrink_to(self.changes.unstored_bytes());
    }

    pub(super) fn chunk_uploaded(&mut self, index: u32, chunk: ChunkRef) {
        let bytes = u64::from(chunk.length) + CHUNK_OVERHEAD_BYTES;
        self.changes.chunk_uploaded(index, chunk);
        self.charges.storage.consume(bytes);
        self.charges
            .storage
            .shrink_to(self.changes.unstored_bytes());
    }

    /// Charges quota for the data of a new file that gets its name. Ranges that were cloned into
    /// the file while it had no name have not been charged yet.
    pub(super) fn charge_for_name(&mut self, grants: &Arc<SpaceGrants>, subvolume: SubvolumeId) {
        let missing = self
            .changes
            .allocated_bytes(0, 0)
            .saturating_sub(self.staged_hole_bytes)
            .saturating_sub(self.charges.quota.amount());
        let kind = SpaceKind::Bytes;
        let pool = SpacePool { kind, subvolume };
        self.charges.quota.merge(grants.overdraw(pool, missing));
    }

    /// Gives back the quota that the changes no longer need, because data was truncated. `base`
    /// describes the content below this transaction.
    pub(super) fn release_unused_quota(&mut self, base: &Attr) {
        let allocated = self
            .changes
            .allocated_bytes(base.size, base.allocated_bytes);
        let growth = allocated.saturating_sub(base.allocated_bytes);
        let uncounted = if growth > 0 { uncounted_bytes(base) } else { 0 };
        self.charges.quota.shrink_to(growth + uncounted);
    }

    /// Asks the cluster to delete the chunks that are no longer part of the file. `neighbor` is an
    /// inode that exists in the file's subvolume.
    pub(super) fn release_unused_chunks(&mut self, neighbor: InodeId) {
        let chunks = self.changes.take_unused_chunks();
        if !chunks.is_empty() {
            self.uploads.delete_in_background(chunks, neighbor);
        }
    }

    /// Ends a transaction whose commit has been applied.
    pub(super) fn committed(mut self) {
        self.charges.quota.consume_all();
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

/// Where the uploads of an [`UploadGroup`] get their space, and what they do if there is none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SpacePolicy {
    /// The space has been set aside. An upload can still find no space, for example after a node
    /// has failed or the session has expired. See [`UploadGroup::wait_for_room`].
    Granted,
    /// Like `Granted`, but an upload that finds no space waits and retries. The application may
    /// already have closed the file, and could not be told of an error.
    Retry,
    /// No space has been set aside. Each upload waits for a grant of its own, because it would
    /// otherwise take the space that other clients have been granted.
    AwaitGrant,
}

/// The chunks of one transaction, which share an upload id. They stay pinned as long as an upload
/// or the commit holds a reference, even if the transaction has been discarded.
pub(super) struct UploadGroup {
    context: Arc<FileContext>,
    session: Arc<Session>,
    upload_id: UploadId,
    cancel: CancellationToken,
    cleanup: Mutex<Cleanup>,
    space_policy: Mutex<SpacePolicy>,
    /// The progress of the commit, once that is being sent.
    progress: Mutex<Option<Arc<CommitProgress>>>,
    /// The chunks that wait for [`Self::delete_unused`].
    unused: Mutex<Vec<ChunkRef>>,
    /// The unnamed inode to which `delete_unused` commits the unused chunks. The mutex is held
    /// during that commit.
    disposal_inode: tokio::sync::Mutex<Option<(InodeId, PinGuard)>>,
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
            space_policy: Mutex::new(SpacePolicy::Granted),
            progress: Mutex::default(),
            unused: Mutex::default(),
            disposal_inode: tokio::sync::Mutex::default(),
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

    /// Returns whether `session` has pinned the chunks, and no commit of theirs can still be
    /// applied.
    pub(super) fn may_commit_in(&self, session: &Arc<Session>) -> bool {
        Arc::ptr_eq(&self.session, session) && *self.cleanup.lock() == Cleanup::Abandon
    }

    /// Keeps the `progress` of the commit alive. A very large commit first moves its chunks to
    /// staging inodes, and `progress` pins those inodes, so that the data can still be saved if the
    /// commit fails.
    pub(super) fn set_progress(&self, progress: Arc<CommitProgress>) {
        *self.progress.lock() = Some(progress);
    }

    /// See [`CommitProgress::last_step`].
    pub(super) fn last_commit_step(&self) -> Option<Instant> {
        self.progress.lock().as_ref()?.last_step()
    }

    pub(super) fn set_cleanup(&self, cleanup: Cleanup) {
        *self.cleanup.lock() = cleanup;
    }

    /// Sets the policy if the current policy is [`SpacePolicy::Granted`], and otherwise does
    /// nothing.
    pub(super) fn set_space_policy(&self, policy: SpacePolicy) {
        let mut current = self.space_policy.lock();
        if *current == SpacePolicy::Granted {
            *current = policy;
        }
    }

    /// Returns whether some of the data was accepted without a grant.
    pub(super) fn lacks_grant(&self) -> bool {
        *self.space_policy.lock() == SpacePolicy::AwaitGrant
    }

    /// If `error` says that the cluster is full, and the client keeps accepted data, tells the
    /// callers that wait for the commit, pauses, and returns true. The request must then be
    /// repeated.
    pub(super) async fn wait_for_room(&self, error: &Error) -> bool {
        if error.code() != ErrorCode::NoSpace
            || error.is_ambiguous()
            || !self.context.is_salvage_enabled()
        {
            return false;
        }
        let writer = self.context.writer();
        writer.announce_refusal(self.upload_id.ino(), error);
        let pause = self.context.meta().wait_for_space(error);
        self.cancel.run_until_cancelled(pause).await == Some(true)
    }

    fn delete_in_background(self: &Arc<Self>, chunks: Vec<ChunkRef>, neighbor: InodeId) {
        self.unused.lock().extend(chunks);
        let group = Arc::clone(self);
        let delete = async move {
            if let Err(error) = group.delete_unused(neighbor).await {
                // The chunks become orphans, which the leader deletes, once the upload is no longer
                // pinned.
                let ino = group.upload_id.ino();
                tracing::debug!(%ino, %error, "cannot delete the unused chunks of an open file");
            }
        };
        let tasks = self.context.meta().tasks();
        tasks.spawn_until_stopped(Box::pin(delete));
    }

    /// Asks the cluster to delete the unused chunks, while the group's other chunks stay pinned for
    /// a later commit.
    ///
    /// The cluster deletes each chunk that a commit lists and no edit uses. It is too early to
    /// commit the file itself, so the unused chunks are listed in a commit of an empty inode
    /// without a name.
    async fn delete_unused(&self, neighbor: InodeId) -> Result<(), Error> {
        let meta = self.context.meta();
        // One request at a time, which takes all chunks that have accumulated during the previous
        // one.
        let mut disposal_inode = self.disposal_inode.lock().await;
        let chunks = std::mem::take(&mut *self.unused.lock());
        if chunks.is_empty() {
            return Ok(());
        }
        let ino = match &*disposal_inode {
            Some((ino, _)) => *ino,
            None => {
                // The creation of `neighbor` may still be queued in the write-behind log, and the
                // leader must know the inode.
                meta.log().wait_for(meta.log().end()).await;
                let ino = meta
                    .allocate_inode_in(&self.session, Retry::Forever)
                    .await?;
                *disposal_inode = Some((ino, meta.sessions().pin(Pin::Inode(ino))));
                ino
            }
        };
        let commit = FileCommit {
            create: Some(new_staging_inode(meta, neighbor)),
            chunks,
            ..FileCommit::new(ino)
        };
        let sent = send_commit(meta, &self.session, commit, Retry::Forever);
        sent.await.map(drop)
    }

    /// Completes when the transaction has been dropped.
    pub(super) async fn cancelled(&self) {
        self.cancel.cancelled().await;
    }

    /// Uploads a chunk, retrying through any outage. Returns `None` if the transaction is dropped.
    pub(super) async fn upload(
        &self,
        chunk: SealedChunk,
        subvolume: SubvolumeId,
    ) -> Option<Result<ChunkRef, Error>> {
        self.set_cleanup(Cleanup::Abandon);
        let upload = async {
            loop {
                let error = match self.try_upload(&chunk, subvolume).await {
                    Ok(stored) => return Ok(stored),
                    Err(error) => error,
                };
                if self.wait_for_room(&error).await {
                    continue;
                }
                let policy = *self.space_policy.lock();
                // Uploads retry forever, so `Stalled` can only mean that the request for a grant
                // has timed out.
                let is_stalled = matches!(error, Error::Stalled { .. });
                let waits = matches!(policy, SpacePolicy::Retry | SpacePolicy::AwaitGrant)
                    && (error.is_lack_of_space() || is_stalled);
                if !waits || !self.context.meta().wait_for_space(&error).await {
                    return Err(error);
                }
            }
        };
        self.cancel.run_until_cancelled(upload).await
    }

    async fn try_upload(
        &self,
        chunk: &SealedChunk,
        subvolume: SubvolumeId,
    ) -> Result<ChunkRef, Error> {
        let writer = self.context.writer();
        let mut charge = if self.lacks_grant() {
            writer.charge(subvolume, &chunk.data).await?
        } else {
            SpaceCharge::default()
        };
        let index = chunk.index.into();
        let retry = Retry::Forever;
        let stored = writer.store(retry, subvolume, self.upload_id, index, &chunk.data);
        stored.await.inspect(|_| charge.consume_all())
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
