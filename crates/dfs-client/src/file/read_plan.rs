//! Finds where the bytes of a file are, and fetches the parts of its layout that are not cached.
//!
//! A range is planned without releasing the lock on the file's layers (its committed and
//! uncommitted content), so a plan never mixes two commits. If a part of the layout is missing, it
//! is fetched without the lock, and the whole range is planned again. Readers take neither the
//! commit lock nor the write lock.

use std::ops::Range;

use bytes::Bytes;

use super::{
    ClusterFile, Seek, changes::Location, layers::FileLayers, layout_cache::PAGE_EXTENTS,
    state::OpenFileState,
};
use crate::{
    Error,
    data::read::{Span, SpanData},
};

/// The spans of a range at one instant, except for the parts that are in staging inodes.
#[derive(Default)]
pub(super) struct ReadPlan {
    spans: Vec<Span>,
    staged: Vec<StagedRange>,
}

/// An uncommitted clone: a range whose content is in a staging inode, an unnamed file that holds it
/// until the commit.
struct StagedRange {
    /// Offset in the file that is being read.
    offset: u64,
    staging: ClusterFile,
    /// Range in the staging inode.
    range: Range<u64>,
}

impl ReadPlan {
    /// Plans a read of `range`, or of its part before the end of the file.
    pub(super) async fn new(state: &OpenFileState, range: Range<u64>) -> Result<Self, Error> {
        loop {
            let planned = Self::from_cache(&*state.lock_checked()?, range.clone());
            let offset = match planned {
                Ok(plan) => return Ok(plan),
                Err(unknown_offset) => unknown_offset,
            };
            let needed = range.clone();
            Box::pin(fetch_layout(state, LayoutRequest::Page { offset, needed })).await?;
        }
    }

    /// Plans a read of `range`, or returns the first offset whose layout is not cached.
    fn from_cache(layers: &FileLayers<ClusterFile>, range: Range<u64>) -> Result<Self, u64> {
        let end = range.end.min(layers.size());
        let mut plan = Self::default();
        let mut at = range.start;
        while at < end {
            let (location, length) = layers.locate(at);
            let length = length.min(end - at);
            let offset = at;
            at += length;
            let data = match location {
                Location::Unknown => return Err(offset),
                Location::Hole => SpanData::Zeros,
                Location::Buffered(buffer, start) => {
                    let bytes = &buffer[start as usize..(start + length) as usize];
                    SpanData::Memory(Bytes::copy_from_slice(bytes))
                }
                Location::Uploading(data, start) => {
                    SpanData::Memory(data.slice(start as usize..(start + length) as usize))
                }
                Location::Stored(chunk, start) => SpanData::Chunk(chunk.clone(), start),
                Location::Staged(ino, start) => {
                    plan.staged.push(StagedRange {
                        offset,
                        staging: layers.staging_file(ino),
                        range: start..start + length,
                    });
                    continue;
                }
            };
            plan.spans.push(Span {
                offset,
                length,
                data,
            });
        }
        Ok(plan)
    }

    /// Returns all spans in the order of their offsets, including those in staging inodes.
    pub(super) async fn into_spans(self) -> Result<Vec<Span>, Error> {
        let Self { mut spans, staged } = self;
        if staged.is_empty() {
            return Ok(spans);
        }
        // The content of a staging inode never changes, so it can be resolved later.
        for part in staged {
            let plan = Self::new(part.staging.state(), part.range.clone()).await?;
            for mut span in plan.spans {
                span.offset = span.offset - part.range.start + part.offset;
                spans.push(span);
            }
        }
        spans.sort_unstable_by_key(|span| span.offset);
        Ok(spans)
    }
}

/// Why a layout is fetched.
pub(super) enum LayoutRequest {
    /// To learn whether the file has changed.
    Revalidate,
    /// To get the extents from `offset` on, without evicting those in `needed`.
    Page { offset: u64, needed: Range<u64> },
}

/// Fetches and installs a page of the layout, and returns the offset at which it ends.
///
/// If the page has another data version than the cached layout, it is not installed until the
/// commit in flight is resolved. The page may already include that commit, whose appended data
/// would then appear twice: in the page and in the committing layer.
pub(super) async fn fetch_layout(
    state: &OpenFileState,
    request: LayoutRequest,
) -> Result<u64, Error> {
    let requested_at = state.lock().data_version();
    let (offset, needed, unless_version) = match request {
        LayoutRequest::Revalidate => (0, 0..0, Some(requested_at)),
        LayoutRequest::Page { offset, needed } => (offset, needed, None),
    };
    let page = state
        .context()
        .locator()
        .layout_page(state.ino(), offset, PAGE_EXTENTS, unless_version)
        .await?;
    let end = page.layout.as_ref().map_or(u64::MAX, |layout| layout.end);
    let install = async {
        loop {
            let changed = state.changed();
            {
                let mut layers = state.lock();
                if layers.can_install(page.attr.data_version) {
                    layers.install(requested_at, page.attr, page.layout, needed);
                    return Ok(end);
                }
            }
            changed.await;
        }
    };
    state.within_deadline("get the layout of", install).await
}

/// Fetches the layout of `range` again, because a chunk in it no longer exists or its
/// capability has expired.
pub(super) async fn reload(state: &OpenFileState, range: Range<u64>) -> Result<(), Error> {
    let is_created = state.lock().pending_inode().is_none();
    if is_created {
        reload_committed(state, range.clone()).await?;
    }
    for part in ReadPlan::new(state, range).await?.staged {
        reload_committed(part.staging.state(), part.range).await?;
    }
    Ok(())
}

async fn reload_committed(state: &OpenFileState, range: Range<u64>) -> Result<(), Error> {
    let mut offset = range.start;
    while offset < range.end {
        let needed = range.clone();
        offset = fetch_layout(state, LayoutRequest::Page { offset, needed }).await?;
    }
    Ok(())
}

/// See [`ClusterFile::read_removed`].
pub(super) async fn read_removed(
    state: &OpenFileState,
    range: Range<u64>,
) -> Result<Vec<Bytes>, Error> {
    let mut pieces = Vec::new();
    let mut at = range.start;
    while at < range.end {
        let (stored, length) = match state.lock().removed().locate(at) {
            (Location::Stored(chunk, start), length) => (Some((chunk.clone(), start)), length),
            (Location::Hole, length) => (None, length),
            _ => break,
        };
        let length = length.min(range.end - at) as usize;
        match stored {
            Some((chunk, start)) => {
                let reader = state.context().reader();
                pieces.extend(reader.read(&chunk, start as usize, length).await?);
            }
            None => pieces.push(vec![0; length].into()),
        }
        at += length as u64;
    }
    Ok(pieces)
}

/// See [`ClusterFile::seek`].
pub(super) async fn seek(
    state: &OpenFileState,
    offset: u64,
    whence: Seek,
) -> Result<Option<u64>, Error> {
    let mut at = offset;
    loop {
        let staged = {
            let layers = state.lock_checked()?;
            loop {
                let size = layers.size();
                if at >= size {
                    return Ok((whence == Seek::Hole && offset < size).then_some(size));
                }
                let (location, length) = layers.locate(at);
                match location {
                    Location::Unknown => break None,
                    Location::Staged(ino, start) => {
                        break Some((layers.staging_file(ino), start..start + length));
                    }
                    _ if matches!(location, Location::Hole) == (whence == Seek::Hole) => {
                        return Ok(Some(at));
                    }
                    _ => at += length,
                }
            }
        };
        let Some((staging, range)) = staged else {
            let needed = at..at;
            fetch_layout(state, LayoutRequest::Page { offset: at, needed }).await?;
            continue;
        };
        match Box::pin(staging.seek(range.start, whence)).await? {
            Some(found) if found < range.end => return Ok(Some(at + (found - range.start))),
            _ => at += range.end - range.start,
        }
    }
}
