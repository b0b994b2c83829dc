//! Saves the uncommitted data of a failed file to the trash, because shells and many other programs
//! ignore the error of close(2).
//!
//! The data becomes a new inode, so it conflicts with nothing and needs no lock. Every range keeps
//! its offset, and the rest of the inode is a hole. The commits that write it are idempotent, and
//! are repeated through outages, in later sessions, and until a full cluster has room for them.
//!
//! A user who restores the trash entry cannot tell those holes from the file's real content. The
//! entry is therefore created with an extended attribute that marks it as incomplete. The mark is
//! removed only once the entry has all data of the file.

use std::sync::Arc;

use dfs_lease::DentryName;
use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{
    Attr, ChunkRef, ChunkSlice, ErrorCode, Extent, InodeId,
    attr::INCOMPLETE_COPY_XATTR,
    commit::{Edit, FileCommit, NewInode, NewLink},
    name::NAME_MAX,
};

use super::{
    changes::{DirtyChunk, SealedChunk},
    context::FileContext,
    transaction::{Cleanup, SpacePolicy, Transaction, UploadGroup},
};
use crate::{
    Error,
    base::range_map::{Mapping, RangeMap},
    connection::meta_client::{Retry, Route},
    data::write::{new_staging_inode, send_commit},
};

/// Maximum number of extents of one commit. A much larger commit would go through a temporary
/// staging inode, which needs free quota.
const COMMIT_EXTENTS_MAX: usize = 2048;

/// A chunk of a dropped transaction.
struct SalvagedChunk {
    data: DirtyChunk,
    /// Keeps the chunk pinned.
    uploads: Arc<UploadGroup>,
    /// The ranges of the file that are in this chunk. Their chunk indexes have no meaning.
    extents: Vec<Extent>,
}

/// The data that a failed file has not committed.
pub(super) struct SalvagedWrites {
    context: Arc<FileContext>,
    /// The attributes of the file, including its changes.
    attr: Attr,
    /// The name of the file, if the cluster does not know it.
    pending_name: Option<DentryName>,
    chunks: Vec<SalvagedChunk>,
    /// Whether `chunks` have all data of the file: no range is already committed or is a clone, and
    /// no write was refused for lack of space.
    is_whole_file: bool,
}

impl SalvagedWrites {
    /// Takes the data out of `transactions`, which are ordered oldest first and overlay a committed
    /// file of `base_size` bytes. Returns `None` if they have no data.
    pub(super) fn take<'a, F: 'a>(
        transactions: impl Iterator<Item = &'a mut Transaction<F>>,
        mut base_size: u64,
        attr: Attr,
        pending_name: Option<DentryName>,
    ) -> Option<Self> {
        let mut ranges = RangeMap::default();
        let committed = Mapping {
            source: None,
            offset: 0,
            length: base_size,
        };
        ranges.insert(0, committed);
        let mut chunks = Vec::new();
        let mut is_whole_file = true;
        for transaction in transactions {
            is_whole_file &= transaction.refusal().is_none();
            let changes = &mut transaction.changes;
            let taken = changes.take_data(base_size, chunks.len(), &mut ranges);
            base_size = changes.size(base_size);
            chunks.extend(taken.into_iter().map(|data| SalvagedChunk {
                data,
                uploads: transaction.uploads().clone(),
                extents: Vec::new(),
            }));
        }
        for (offset, range) in ranges.iter() {
            let Some(index) = range.source else {
                is_whole_file = false;
                continue;
            };
            let data = ChunkSlice {
                chunk: 0,
                offset: range.offset as u32,
                length: range.length as u32,
            };
            chunks[index].extents.push(Extent { offset, data });
        }
        chunks.retain(|chunk| !chunk.extents.is_empty());
        Some(Self {
            context: chunks.first()?.uploads.context().clone(),
            attr,
            pending_name,
            chunks,
            is_whole_file,
        })
    }

    /// Saves the data in the background.
    pub(super) fn start(self) {
        let context = self.context.clone();
        let ino = self.attr.ino.0;
        context.spawn_salvage(async move {
            if let Err(error) = self.run().await {
                tracing::warn!(ino, %error, "cannot save the uncommitted data of a file to the trash");
            }
        });
    }

    async fn run(mut self) -> Result<(), Error> {
        let meta = self.context.meta().clone();
        let (_, id) = self.context.retry_forever(|| meta.allocate_inode()).await?;
        let mut inode = self.trash_inode(id).await?;
        let mut lost_bytes = 0;
        while !self.chunks.is_empty() {
            let (mut part, extents) = self.next_part();
            lost_bytes += match self.commit(id, &inode, &mut part).await {
                // The directory may be gone, or no longer writable. Try again in the client's root
                // directory.
                Err(error) if error.code() != ErrorCode::QuotaExceeded => {
                    let root = meta.subtree_root().await;
                    if std::mem::replace(&mut inode.parent, root) == root {
                        return Err(error);
                    }
                    self.commit(id, &inode, &mut part).await?
                }
                result => result?,
            };
            meta.record_commit_step();
            if let Some(last) = part.pop().filter(|_| !extents.is_empty()) {
                self.chunks.push(SalvagedChunk { extents, ..last });
            }
        }
        if self.is_whole_file && lost_bytes == 0 {
            self.mark_as_complete(id).await?;
        }
        let ino = self.attr.ino.0;
        let name = inode.name.escape_ascii();
        if lost_bytes == 0 {
            tracing::info!(ino, %name, "saved the uncommitted data of a file to the trash");
        } else {
            tracing::warn!(ino, %name, lost_bytes, "saved only part of a file to the trash");
        }
        Ok(())
    }

    async fn mark_as_complete(&self, id: InodeId) -> Result<(), Error> {
        let meta = self.context.meta();
        let op = Op::RemoveXattr(v1::RemoveXattr {
            ino: id.0,
            name: INCOMPLETE_COPY_XATTR.into(),
        });
        let operation = "mark the trash entry as complete";
        loop {
            let session = self.context.retry_forever(|| meta.session()).await?;
            let removed = meta.mutate_in_session(&session, Retry::Forever, operation, op.clone());
            match removed.await {
                Err(_) if session.is_lost() && meta.keeps_retrying(Retry::Forever) => {}
                // An attempt in an earlier session has succeeded.
                Err(error) if error.code() == ErrorCode::NoAttribute => return Ok(()),
                result => return result.map(drop),
            }
        }
    }

    /// Removes and returns the chunks for one commit, and the extents of the last one that do not
    /// fit.
    fn next_part(&mut self) -> (Vec<SalvagedChunk>, Vec<Extent>) {
        let mut room = COMMIT_EXTENTS_MAX;
        let mut part = Vec::new();
        let mut rest = Vec::new();
        while room > 0
            && let Some(mut chunk) = self.chunks.pop()
        {
            rest = chunk.extents.split_off(room.min(chunk.extents.len()));
            room -= chunk.extents.len();
            part.push(chunk);
        }
        (part, rest)
    }

    /// Returns the inode to create for the trash entry `id`. The entry's name differs from the
    /// file's name, so that a restore by path never mistakes the entry for an earlier version of
    /// the file, and the limit on trash entries per path does not drop it.
    async fn trash_inode(&self, id: InodeId) -> Result<NewInode, Error> {
        let dentry = match &self.pending_name {
            Some(dentry) => dentry.clone(),
            None => self.committed_name().await?,
        };
        let suffix = format!(".uncommitted-{}", id.0);
        let kept = dentry.name.len().min(NAME_MAX - suffix.len());
        // Only the owner has access, because the entry has no ACL and may be in another directory.
        Ok(NewInode {
            link: NewLink::Trash,
            name: [&dentry.name[..kept], suffix.as_bytes()].concat(),
            mode: 0o600,
            uid: self.attr.uid,
            gid: self.attr.gid,
            xattrs: vec![(INCOMPLETE_COPY_XATTR.to_vec(), Vec::new())],
            ..new_staging_inode(self.context.meta(), dentry.dir)
        })
    }

    /// Returns the first name of the file. If the file has no name, returns its inode number as a
    /// name in the client's root directory.
    async fn committed_name(&self) -> Result<DentryName, Error> {
        let meta = self.context.meta();
        let ino = self.attr.ino.0;
        let request = || v1::GetNamesRequest { inodes: vec![ino] };
        let call = meta.call(Route::Leader, Retry::Forever, "get a name", request);
        let mut names = call.await?.names.into_iter();
        Ok(match names.find(|entry| entry.ino == ino) {
            Some(entry) => DentryName::new(InodeId(entry.parent), &entry.name),
            None => DentryName::new(meta.subtree_root().await, ino.to_string().as_bytes()),
        })
    }

    /// Adds `part` to the trash entry `id`, which is created if necessary. Returns the number of
    /// bytes that are lost because their chunks have been deleted. Afterwards `part` refers to the
    /// committed chunks, so that a chunk whose remaining extents go into the next commit is not
    /// copied again.
    async fn commit(
        &self,
        id: InodeId,
        inode: &NewInode,
        part: &mut [SalvagedChunk],
    ) -> Result<u64, Error> {
        let context = &self.context;
        let meta = context.meta();
        loop {
            let session = context.retry_forever(|| meta.session()).await?;
            let copies = UploadGroup::new(context, session.clone(), id);
            copies.set_space_policy(SpacePolicy::AwaitGrant);
            let mut commit = FileCommit::new(id);
            commit.create = Some(inode.clone());
            let mut groups = Vec::new();
            let mut lost_bytes = 0;
            let mut committed = Vec::new();
            for (position, chunk) in part.iter().enumerate() {
                let index = commit.chunks.len() as u32;
                let Some((stored, uploads)) = self.store(chunk, &copies, index).await? else {
                    let extents = chunk.extents.iter();
                    lost_bytes += extents.map(|e| u64::from(e.data.length)).sum::<u64>();
                    continue;
                };
                commit.chunks.push(stored.clone());
                committed.push((position, stored));
                groups.push(Arc::clone(uploads));
                for mut extent in chunk.extents.iter().copied() {
                    extent.data.chunk = index;
                    commit.edits.push(Edit::Write(extent));
                }
            }
            let size = self.attr.size;
            commit.edits.push(Edit::Extend { size });

            // While the outcome of the commit is unknown, dropping a group must not ask the leader
            // to delete its chunks.
            for uploads in &groups {
                uploads.set_cleanup(Cleanup::None);
            }
            let result = send_commit(meta, &session, commit, Retry::Forever).await;
            if result
                .as_ref()
                .is_err_and(|error| error.code() == ErrorCode::ChunkMissing)
            {
                // A storage node has been removed. The groups keep `Cleanup::None`, for which
                // `may_commit_in` is false, so the next round stores their chunks again.
                continue;
            }
            if !result.as_ref().is_err_and(Error::is_ambiguous) {
                for uploads in &groups {
                    uploads.set_cleanup(Cleanup::Abandon);
                }
            }
            match result {
                Err(_) if session.is_lost() && meta.keeps_retrying(Retry::Forever) => {}
                Err(error)
                    if error.code() == ErrorCode::NoSpace && meta.wait_for_space(&error).await => {}
                Err(error) => return Err(error),
                Ok(_) => {
                    for ((position, stored), uploads) in committed.into_iter().zip(groups) {
                        part[position].data = DirtyChunk::Uploaded(Arc::new(stored));
                        part[position].uploads = uploads;
                    }
                    return Ok(lost_bytes);
                }
            }
        }
    }

    /// Returns a chunk with the data of `chunk` that the session of `copies` may commit, and the
    /// group that pins it. Returns `None` if the data has been deleted.
    async fn store<'a>(
        &self,
        chunk: &'a SalvagedChunk,
        copies: &'a Arc<UploadGroup>,
        index: u32,
    ) -> Result<Option<(ChunkRef, &'a Arc<UploadGroup>)>, Error> {
        let context = &self.context;
        let data = match &chunk.data {
            DirtyChunk::Uploading(data) => data.clone(),
            DirtyChunk::Uploaded(stored) if chunk.uploads.may_commit_in(copies.session()) => {
                return Ok(Some((ChunkRef::clone(stored), &chunk.uploads)));
            }
            DirtyChunk::Uploaded(stored) => {
                match context.retry_forever(|| context.read_chunk(stored)).await {
                    Err(Error::ChunkLost { .. } | Error::CapabilityRejected { .. }) => {
                        return Ok(None);
                    }
                    result => result?,
                }
            }
        };
        let chunk = SealedChunk { index, data };
        let stored = copies.upload(chunk, self.attr.subvolume).await;
        let stored = stored.ok_or(Error::ChangesDiscarded { ino: self.attr.ino })??;
        Ok(Some((stored, copies)))
    }
}
