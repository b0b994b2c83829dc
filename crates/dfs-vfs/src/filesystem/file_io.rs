//! [`FileIo`] reads and changes the content of open files.
//!
//! The client's `ClusterFile` holds the data. This module tells the [`OpenInode`] about each read
//! and change, so that it can track whether the file is dirty and what the kernel has cached of it.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::sync::Arc;

use bytes::Bytes;
use dfs_client::{AppendEnd, FileLayout, Seek};
use dfs_types::layout::FILE_SIZE_MAX;
use futures::FutureExt as _;

use super::attributes::InodeAttributes;
use crate::{
    error::Error,
    file::{
        file_state::FileEvent,
        holes,
        open_files::{FileHandle, OpenFiles},
        open_inode::{OpenInode, OpenInodes, StalledCommit},
    },
    kernel::page_cache::PAGE_BYTES,
    scan::FilePrefetcher,
    types::{Caller, FallocateMode, WRITE_BYTES_MAX, WriteOffset},
};

pub(super) struct FileIo {
    inodes: Arc<OpenInodes>,
    files: Arc<OpenFiles>,
    attributes: Arc<InodeAttributes>,
    file_prefetcher: Arc<FilePrefetcher>,
}

impl FileIo {
    pub(super) fn new(
        inodes: Arc<OpenInodes>,
        files: Arc<OpenFiles>,
        attributes: Arc<InodeAttributes>,
        file_prefetcher: Arc<FilePrefetcher>,
    ) -> Self {
        Self {
            inodes,
            files,
            attributes,
            file_prefetcher,
        }
    }

    pub(super) async fn read(
        &self,
        handle: u64,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let open = self.files.resolve(handle)?;
        let outcome = self.read_content(handle, &open, offset, len).await;
        // Fetching the file's layout may have revealed a commit of another mount.
        open.inode().invalidate_stale_pages();
        outcome
    }

    async fn read_content(
        &self,
        handle: u64,
        open: &FileHandle,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let file = open.readable(handle).await?;
        if file.size() <= FileLayout::PREFETCH_BYTES_MAX {
            let prefetcher = &self.file_prefetcher;
            if !open.has_reader() {
                prefetcher.record_read(file.ino(), open.opener());
            }
            prefetcher.wait_for(file.ino()).await;
        }
        let reader = open.reader(file);
        Ok(reader.read_at(offset, len).await?)
    }

    pub(super) async fn read_pages(
        &self,
        handle: u64,
        offset: u64,
        len: usize,
        caller: Caller,
    ) -> Result<Vec<Bytes>, Error> {
        let open = self.files.resolve(handle)?;
        let mut outcome = self.read_content(handle, &open, offset, len).await;
        if let Ok(pieces) = &outcome {
            let read: usize = pieces.iter().map(Bytes::len).sum();
            if read < len {
                let range = offset..offset.saturating_add(len as u64);
                let end = offset + read as u64;
                let verdict = open.inode().permit_short_read(handle, range, end, caller);
                outcome = verdict.await.and(outcome);
            }
        }
        // Invalidate only after `permit_short_read`. The kernel ignores the size in the reply to a
        // request that is older than the last invalidation, so `permit_short_read` would reject
        // this request if the invalidation came first. The kernel does not repeat the read of a
        // partly written page, so the program would get the error.
        open.inode().invalidate_stale_pages();
        outcome
    }

    pub(super) async fn seek(&self, handle: u64, offset: u64, target: Seek) -> Result<u64, Error> {
        let open = self.files.resolve(handle)?;
        let file = open.readable(handle).await?;
        holes::seek(file, offset, target)
            .boxed()
            .await?
            .ok_or(Error::SeekOutOfRange)
    }

    pub(super) fn try_write(
        &self,
        handle: u64,
        offset: WriteOffset,
        data: &[u8],
    ) -> Option<Result<(), Error>> {
        // The client applies a write of up to this size entirely or not at all. A larger write
        // could be partly applied when its future is dropped.
        if data.len() > WRITE_BYTES_MAX as usize {
            return None;
        }
        self.write(handle, offset, data).now_or_never()
    }

    pub(super) async fn write(
        &self,
        handle: u64,
        offset: WriteOffset,
        data: &[u8],
    ) -> Result<(), Error> {
        let open = self.files.writable(handle)?;
        let outcome = Self::write_inode(open.inode(), handle, offset, data).await;
        if let Err(error) = &outcome {
            open.inode().drop_rejected_write();
            if matches!(offset, WriteOffset::Mapped(_)) && error.errno() == libc::ENOSPC {
                // The program that dirtied the page may have exited, so log the error and keep it
                // for the next fsync(2).
                tracing::warn!(ino = open.inode().ino().0, %error, "cannot write back a mapped page");
                self.inodes.deferred().record_error(error);
            }
        }
        outcome
    }

    async fn write_inode(
        inode: &Arc<OpenInode>,
        handle: u64,
        offset: WriteOffset,
        data: &[u8],
    ) -> Result<(), Error> {
        let on_behalf_of = match offset {
            // The kernel writes a mapped page back through any writable handle, and does not say
            // which one has dirtied it. The write is rejected if it could come from a fenced
            // handle, which was open when a lock on the file was lost. Otherwise it is accepted if
            // at least one writer has not failed.
            WriteOffset::Mapped(_) if inode.has_fenced_writer() => {
                return Err(dfs_client::Error::LockLost { ino: inode.ino() }.into());
            }
            WriteOffset::Mapped(_) if inode.has_working_writer() => None,
            _ => Some(handle),
        };
        let change = inode.begin_write(on_behalf_of).await?;
        let file = change.file();
        let outcome = match offset {
            WriteOffset::At(offset) => file.write_at(offset, data).await,
            WriteOffset::Mapped(offset) => file.write_back_at(offset, data).await,
            WriteOffset::End { expected } => {
                let expected_end = expected.saturating_add(data.len() as u64);
                // The kernel splits a write(2) at the request size limit and after a page that it
                // has only partly filled. A request that ends at either kind of boundary may
                // therefore be followed by more of the same append.
                let is_full = data.len() == WRITE_BYTES_MAX as usize;
                let end = if is_full || expected_end.is_multiple_of(PAGE_BYTES) {
                    AppendEnd::MayContinue
                } else {
                    AppendEnd::Complete
                };
                let outcome = file.append(data, end).await;
                if file.size() != expected_end {
                    inode.mark_pages_stale();
                    inode.record_kernel_size(expected_end);
                }
                outcome
            }
        };
        change.finish(outcome)?;
        if let WriteOffset::At(start) | WriteOffset::End { expected: start } = offset {
            let end = start.saturating_add(data.len() as u64);
            let pages_end = end.div_ceil(PAGE_BYTES).saturating_mul(PAGE_BYTES);
            inode.record_written_pages(start - start % PAGE_BYTES..pages_end);
        }
        Ok(())
    }

    pub(super) fn fail_handle(&self, handle: u64, error: &Error) {
        if let Ok(open) = self.files.get(handle) {
            open.inode().fail_handle(handle, error);
        }
    }

    pub(super) fn has_set_id(&self, handle: u64) -> bool {
        let attr = self
            .files
            .get(handle)
            .ok()
            .and_then(|open| open.inode().known_attr());
        attr.is_none_or(|attr| attr.mode & (libc::S_ISUID | libc::S_ISGID) != 0)
    }

    /// Sets the size of the file. truncate(2) has no handle, and no close(2) will follow it, so in
    /// that case the file is committed even if it is private (created or truncated by open(2), and
    /// not yet visible to other mounts).
    pub(super) async fn truncate(
        &self,
        inode: &Arc<OpenInode>,
        handle: Option<u64>,
        size: u64,
        caller: Caller,
    ) -> Result<(), Error> {
        inode.prepare_layout_change().await?;
        let change = self
            .attributes
            .begin_unprivileged_write(inode, handle, caller)
            .await?;
        let outcome = change.file().truncate(size).await;
        let outcome = change.finish(outcome);
        match handle {
            Some(handle) => {
                outcome?;
                inode.commit_layout_change(handle).await
            }
            None => {
                inode
                    .commit(FileEvent::Sync, None, StalledCommit::Fail)
                    .await?;
                outcome
            }
        }
    }

    pub(super) async fn allocate(
        &self,
        handle: u64,
        offset: u64,
        len: u64,
        mode: FallocateMode,
        caller: Caller,
    ) -> Result<(), Error> {
        let open = self.files.writable(handle)?;
        let end = offset.checked_add(len).filter(|end| *end <= FILE_SIZE_MAX);
        let end = end.ok_or(Error::FileTooLarge)?;
        if mode == FallocateMode::Extend {
            let file = open.inode().file().await?;
            file.check_quota(offset..end).boxed().await?;
        }
        open.inode().prepare_layout_change().await?;
        let change = self
            .attributes
            .begin_unprivileged_write(open.inode(), Some(handle), caller)
            .await?;
        let mut outcome = Ok(());
        if matches!(mode, FallocateMode::Punch | FallocateMode::Zero) {
            outcome = change.file().punch_hole(offset, len).await;
        }
        if outcome.is_ok() && matches!(mode, FallocateMode::Extend | FallocateMode::Zero) {
            outcome = change.file().extend(end).await;
        }
        change.finish(outcome)?;
        open.inode().commit_layout_change(handle).await
    }

    pub(super) async fn copy_range(
        &self,
        from: (u64, u64),
        to: (u64, u64),
        len: u64,
        caller: Caller,
    ) -> Result<u64, Error> {
        const DIRTY_SOURCE: Error = Error::Unsupported("cloning uncommitted data");
        let source = self.files.resolve(from.0)?;
        let target = self.files.writable(to.0)?;
        let source = source.readable(from.0).await?;
        if source.is_dirty() {
            return Err(DIRTY_SOURCE);
        }
        if len == 0 || from.1 >= source.size() {
            return Ok(0);
        }
        let change = self
            .attributes
            .begin_unprivileged_write(target.inode(), Some(to.0), caller)
            .await?;
        let outcome = change
            .file()
            .copy_from(source, from.1, to.1, len)
            .boxed()
            .await;
        change.finish(outcome)?.ok_or(DIRTY_SOURCE)
    }
}
