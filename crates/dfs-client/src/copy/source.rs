//! Reads the local file of an upload, skipping its holes.

use std::{
    fs::{File, Metadata},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use dfs_types::Timestamp;
use rustix::{
    fs::{Mode, OFlags, SeekFrom},
    io::Errno,
};

use super::{local_io_error, run_blocking};
use crate::{Error, LocalFileError, Options};

/// A regular file that is open for an upload.
#[derive(Debug)]
pub(super) struct SourceFile {
    file: File,
    path: PathBuf,
    /// As of the time of opening.
    metadata: Metadata,
}

/// The data in one aligned window of a file, whose size is the cluster's chunk size.
#[derive(Debug)]
pub(super) struct SourceWindow {
    /// Offset of the window divided by its size.
    pub(super) index: u64,
    /// The ranges of the file that are not holes: at least one, in ascending order.
    pub(super) ranges: Vec<Range<u64>>,
    /// The bytes of `ranges`, concatenated.
    pub(super) data: Bytes,
    /// End of the window, or of the file if that comes first.
    pub(super) end: u64,
}

/// The modification time in `metadata`.
pub(super) fn mtime(metadata: &Metadata) -> Timestamp {
    // The kernel keeps the nanoseconds below one second.
    Timestamp::new(metadata.mtime(), metadata.mtime_nsec() as u32).unwrap_or_default()
}

impl SourceFile {
    /// Opens `path`, which must not be a symbolic link. Blocks.
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        // Without NONBLOCK, opening a FIFO would wait for a writer.
        let flags =
            OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = rustix::fs::open(path, flags, Mode::empty())
            .map(File::from)
            .map_err(|e| local_io_error("open", path, e))?;
        let metadata = file
            .metadata()
            .map_err(|e| local_io_error("read", path, e))?;
        if !metadata.is_file() {
            return Err(LocalFileError::NotRegularFile {
                path: path.to_owned(),
                is_directory: metadata.is_dir(),
            }
            .into());
        }
        let source = Self {
            file,
            path: path.to_owned(),
            metadata,
        };
        source.check_end()?;
        Ok(source)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn metadata(&self) -> &Metadata {
        &self.metadata
    }

    /// Reads the first window that has data at or after `offset`, which is 0 or the `end` of the
    /// previous window. Returns `None` if only a hole remains.
    pub(super) async fn next_window(
        self: &Arc<Self>,
        offset: u64,
        window_bytes: u32,
        options: &Options,
    ) -> Result<Option<SourceWindow>, Error> {
        if offset >= self.metadata.len() {
            return Ok(None);
        }
        let source = Arc::clone(self);
        let frame_bytes = options.frame_bytes.max(1);
        run_blocking(
            move || match source.read_window(offset, window_bytes.into(), frame_bytes) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    Err(source.modified_error())
                }
                window => window.map_err(|e| local_io_error("read", &source.path, e)),
            },
        )
        .await
    }

    /// Fails if the file has changed since it was opened, because the upload could then mix old and
    /// new content.
    pub(super) async fn check_unchanged(self: &Arc<Self>) -> Result<(), Error> {
        let source = Arc::clone(self);
        run_blocking(move || {
            let now = source.file.metadata();
            let now = now.map_err(|e| local_io_error("read", &source.path, e))?;
            if now.len() != source.metadata.len() || mtime(&now) != mtime(&source.metadata) {
                return Err(source.modified_error());
            }
            source.check_end()
        })
        .await
    }

    fn read_window(
        &self,
        offset: u64,
        window_bytes: u64,
        frame_bytes: usize,
    ) -> io::Result<Option<SourceWindow>> {
        let mut next = self.next_data(offset)?;
        let Some(first) = &next else {
            return Ok(None);
        };
        let index = first.start / window_bytes;
        let end = self.metadata.len().min((index + 1) * window_bytes);
        let mut ranges = Vec::new();
        while let Some(range) = next.filter(|range| range.start < end) {
            ranges.push(range.start..range.end.min(end));
            next = self.next_data(range.end)?;
        }
        let length: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let mut data = vec![0; length as usize];
        let mut unfilled = &mut data[..];
        for range in &ranges {
            let (buffer, rest) = unfilled.split_at_mut((range.end - range.start) as usize);
            unfilled = rest;
            let offsets = range.clone().step_by(frame_bytes);
            for (frame, offset) in buffer.chunks_mut(frame_bytes).zip(offsets) {
                self.file.read_exact_at(frame, offset)?;
            }
        }
        Ok(Some(SourceWindow {
            index,
            ranges,
            data: data.into(),
            end,
        }))
    }

    /// Returns the first range of data at or after `offset`. The range is not empty.
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let size = self.metadata.len();
        if offset >= size {
            return Ok(None);
        }
        let start = match rustix::fs::seek(&self.file, SeekFrom::Data(offset)) {
            Ok(start) if start < size => start.max(offset),
            Ok(_) | Err(Errno::NXIO) => return Ok(None),
            // The file system cannot report holes.
            Err(Errno::INVAL | Errno::OPNOTSUPP | Errno::SPIPE) => return Ok(Some(offset..size)),
            Err(error) => return Err(error.into()),
        };
        match rustix::fs::seek(&self.file, SeekFrom::Hole(start)) {
            Ok(end) if end > start => Ok(Some(start..end.min(size))),
            // The file has just changed, which the read or `check_unchanged` reports.
            Ok(_) | Err(Errno::NXIO) => Ok(Some(start..size)),
            Err(error) => Err(error.into()),
        }
    }

    /// Rejects files that are longer than their reported size, such as those in /proc. Their
    /// content may differ on every read.
    fn check_end(&self) -> Result<(), Error> {
        let size = self.metadata.len();
        let extra_bytes = self.file.read_at(&mut [0], size);
        if extra_bytes.map_err(|e| local_io_error("read", &self.path, e))? == 0 {
            return Ok(());
        }
        let path = self.path.clone();
        Err(LocalFileError::LongerThanSize { path, size }.into())
    }

    fn modified_error(&self) -> Error {
        let path = self.path.clone();
        LocalFileError::Modified { path }.into()
    }
}

impl SourceWindow {
    /// Returns the file offset of each range, and its position in `data`.
    pub(super) fn pieces(&self) -> impl Iterator<Item = (u64, Range<usize>)> {
        self.ranges.iter().scan(0, |position, range| {
            let start = *position;
            *position += (range.end - range.start) as usize;
            Some((range.start, start..*position))
        })
    }
}
