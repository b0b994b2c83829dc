//! [`FileIo`] reads and changes the content of open files.
//!
//! The client's `ClusterFile` holds the data. This module tells the [`OpenInode`] about each read
//! and change, so that it can track whether the file is dirty and what the kernel has cached of it.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::sync::Arc;

use bytes::Bytes;
use dfs_client::{AppendEnd, FileLayout, FileReader, LayoutChange, Seek};
use dfs_types::layout::FILE_SIZE_MAX;
use futures::FutureExt as _;

use super::attributes::InodeAttributes;
use crate::{
    error::Error,
    file::{
        holes,
        inode_table::OpenInodes,
        open_files::{FileHandle, OpenFiles},
        open_inode::OpenInode,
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
        let outcome = self.reader(handle, &open).await?.read_at(offset, len).await;
        // Fetching the file's layout may have revealed a commit of another mount.
        open.inode().kernel_file().catch_up_in_background();
        Ok(outcome?)
    }

    pub(super) async fn read_pages(
        &self,
        handle: u64,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let open = self.files.resolve(handle)?;
        let reader = self.reader(handle, &open).await?;
        let kernel_file = open.inode().kernel_file();
        let range = offset..offset.saturating_add(len as u64);
        let outcome = kernel_file.read_pages(reader, range).await;
        kernel_file.catch_up_in_background();
        outcome
    }

    /// Returns the reader of `open`, once a prefetch of its file has ended.
    async fn reader<'a>(&self, handle: u64, open: &'a FileHandle) -> Result<&'a FileReader, Error> {
        let file = open.readable(handle).await?;
        if file.size() <= FileLayout::PREFETCH_BYTES_MAX {
            let prefetcher = &self.file_prefetcher;
            if !open.has_reader() {
                prefetcher.record_read(file.ino(), open.opener());
            }
            prefetcher.wait_for(file.ino()).await;
        }
        Ok(open.reader(file))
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
        open.record_change();
        let outcome = Self::write_inode(open.inode(), handle, offset, data).await;
        if let Err(error) = &outcome {
            // The kernel copies the data into its page cache before it sends the request, and may
            // leave it there.
            open.inode().kernel_file().expire_pages();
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
            WriteOffset::End { expected } | WriteOffset::DirectEnd { expected } => {
                let outcome = file.append(data, append_end(offset, data.len())).await;
                let expected_end = expected.saturating_add(data.len() as u64);
                if outcome.is_ok() && file.size() != expected_end {
                    inode.kernel_file().record_misplaced_append(expected_end);
                }
                outcome
            }
        };
        change.finish(outcome)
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

    /// Sets the size of the file. `handle` is set for ftruncate(2).
    pub(super) async fn truncate(
        &self,
        inode: &Arc<OpenInode>,
        handle: Option<u64>,
        size: u64,
        caller: Caller,
    ) -> Result<(), Error> {
        if !caller.keeps_set_id() {
            self.attributes.clear_set_id(inode.ino(), caller).await?;
        }
        let change = LayoutChange::Truncate(size);
        inode.change_layout(handle, &[change]).await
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
        let hole = LayoutChange::PunchHole {
            offset,
            length: len,
        };
        let changes: &[_] = match mode {
            FallocateMode::KeepSize => return Ok(()),
            FallocateMode::Extend => &[LayoutChange::Extend(end)],
            FallocateMode::Punch => &[hole],
            FallocateMode::Zero => &[hole, LayoutChange::Extend(end)],
        };
        if !caller.keeps_set_id() {
            self.attributes
                .clear_set_id(open.inode().ino(), caller)
                .await?;
        }
        open.inode().change_layout(Some(handle), changes).await?;
        open.inode().kernel_file().record_write();
        Ok(())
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
        let cloned = change.finish(outcome)?.ok_or(DIRTY_SOURCE)?;
        target.record_change();
        Ok(cloned)
    }
}

/// Guesses whether an append of `length` bytes is the last part of its write(2).
fn append_end(offset: WriteOffset, length: usize) -> AppendEnd {
    // The kernel splits a write after as many pages as a request can have. The first and the last
    // of them may be partly used.
    let is_full = length as u64 > u64::from(WRITE_BYTES_MAX) - PAGE_BYTES;
    // It splits a buffered write also after a page that it has only partly filled.
    let ends_with_page = matches!(offset, WriteOffset::End { expected }
        if expected.saturating_add(length as u64).is_multiple_of(PAGE_BYTES));
    if is_full || ends_with_page {
        AppendEnd::MayContinue
    } else {
        AppendEnd::Complete
    }
}
