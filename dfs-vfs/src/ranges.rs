//! Range operations on open files: server-side copy, holes and allocation.
//!
//! `copy_file_range(2)` shares whole chunks. The unaligned head and tail are copied here, because
//! the kernel would copy them one page at a time. After a short count the kernel calls again for
//! the rest. If the two offsets are aligned differently within their chunks, nothing can be shared
//! and the kernel falls back to read and write.

use std::sync::Arc;

use dfs_client::Seek;

use super::{
    FileSystem,
    backend::{Backend, VersionReader as _, VersionWriter as _},
    error::Error,
    file::{FileHandleState, WriteOffset},
};

/// The supported modes of fallocate(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FallocateMode {
    /// Extends the file to the end of the range.
    Extend,
    /// Keeps the size, even if the range lies after the end. Nothing to do, since dfs does not
    /// reserve space.
    KeepSize,
    /// Fills the range with zeros and keeps the size.
    Punch,
    /// Fills the range with zeros and extends the file to its end.
    Zero,
}

impl FallocateMode {
    /// Decodes the mode of fallocate(2); `None` if dfs does not support it.
    pub fn from_mode(mode: i32) -> Option<Self> {
        const ZERO_KEEP: i32 = libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        match mode {
            0 => Some(Self::Extend),
            libc::FALLOC_FL_KEEP_SIZE => Some(Self::KeepSize),
            PUNCH | ZERO_KEEP => Some(Self::Punch),
            libc::FALLOC_FL_ZERO_RANGE => Some(Self::Zero),
            _ => None,
        }
    }
}

impl<B: Backend> FileSystem<B> {
    /// Copies a range from one open file to another. Returns the number of copied bytes, which may
    /// be less than `len`, and is 0 only at the end of the source.
    pub async fn copy_range(
        &self,
        from: (u64, u64),
        to: (u64, u64),
        len: u64,
    ) -> Result<u64, Error> {
        let source = self.file(from.0)?;
        let target = self.file(to.0)?;
        let FileHandleState::Write { inode, .. } = &*target else {
            return Err(Error::NotWritable);
        };
        let Some(reader) = self.shareable_version(from, &source).await? else {
            return Err(Error::Unsupported("sharing uncommitted data"));
        };
        let len = len.min(reader.layout().size().saturating_sub(from.1));
        if len == 0 {
            return Ok(0);
        }
        let slot = self.writer_for(inode, to.0, WriteOffset::At(to.1)).await?;
        let writer = slot
            .as_ref()
            .expect("OpenInode::writer leaves one in the slot");
        let chunk = writer.chunk_size();
        if from.1 % chunk != to.1 % chunk {
            return Err(Error::Unsupported(
                "sharing ranges with different chunk alignment",
            ));
        }
        let _changing = inode.begin_change_by(to.0, WriteOffset::At(to.1))?;
        let shared = writer.share_from(&reader, from.1, to.1, len).await?;
        if shared > 0 {
            return Ok(shared);
        }
        let piece = len.min(chunk - from.1 % chunk);
        let mut at = to.1;
        for bytes in reader
            .read_at(from.1, usize::try_from(piece).expect("chunks are small"))
            .await?
        {
            writer.write_at(at, &bytes).await?;
            at += bytes.len() as u64;
        }
        Ok(at - to.1)
    }

    /// The committed version that a handle reads; `None` if it reads uncommitted data at this
    /// offset.
    async fn shareable_version(
        &self,
        (number, offset): (u64, u64),
        source: &FileHandleState<B>,
    ) -> Result<Option<Arc<B::Reader>>, Error> {
        match source {
            FileHandleState::Read { inode, .. }
                if let Some(version) = self.version(source).await? =>
            {
                let is_appended =
                    offset >= version.size() && Self::appending(inode, &version).is_some();
                Ok((!is_appended).then(|| version.reader()))
            }
            source if let Some(version) = self.pinned_version(number, source).await? => {
                Ok(Some(version))
            }
            FileHandleState::Read { inode, .. }
            | FileHandleState::Write { inode, .. }
            | FileHandleState::Lost { inode, .. } => {
                match inode.slot_in_use(&self.backend).await?.as_ref() {
                    Some(_) => Ok(None),
                    None => self.committed_for(number, source).await,
                }
            }
        }
    }

    /// Implements fallocate(2).
    pub async fn allocate(
        &self,
        number: u64,
        offset: u64,
        len: u64,
        what: FallocateMode,
    ) -> Result<(), Error> {
        let handle = self.file(number)?;
        let FileHandleState::Write { inode, .. } = &*handle else {
            return Err(Error::NotWritable);
        };
        if what == FallocateMode::KeepSize {
            return Ok(());
        }
        let end = offset.checked_add(len).ok_or(Error::FileTooLarge)?;
        let slot = self
            .writer_for(inode, number, WriteOffset::At(offset))
            .await?;
        let writer = slot
            .as_ref()
            .expect("OpenInode::writer leaves one in the slot");
        let _changing = inode.begin_change_by(number, WriteOffset::At(offset))?;
        if matches!(what, FallocateMode::Punch | FallocateMode::Zero) {
            writer.zero_range(offset, len).await?;
        }
        if matches!(what, FallocateMode::Extend | FallocateMode::Zero) && end > writer.size() {
            inode.on_truncate_up(writer.size());
            writer.truncate(end).await?;
        }
        Ok(())
    }

    /// Finds data or a hole for lseek(2); ENXIO if there is none.
    pub async fn seek(&self, number: u64, offset: u64, what: Seek) -> Result<u64, Error> {
        let handle = self.file(number)?;
        let found = match &*handle {
            FileHandleState::Read { inode, .. }
                if let Some(version) = self.version(&handle).await? =>
            {
                match Self::appending(inode, &version) {
                    Some(writer) => writer.seek(offset, what).await?,
                    None => version.reader().seek(offset, what),
                }
            }
            handle if let Some(version) = self.pinned_version(number, handle).await? => {
                version.seek(offset, what)
            }
            FileHandleState::Read { inode, .. }
            | FileHandleState::Write { inode, .. }
            | FileHandleState::Lost { inode, .. } => {
                match inode.slot_in_use(&self.backend).await?.as_ref() {
                    Some(writer) => writer.seek(offset, what).await?,
                    None => match self.committed_for(number, &handle).await? {
                        Some(reader) => reader.seek(offset, what),
                        None => None,
                    },
                }
            }
        };
        found.ok_or(Error::SeekOutOfRange)
    }
}
