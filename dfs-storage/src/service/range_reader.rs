//! Reads a range of a local replica piece by piece.
//!
//! Reading each piece from a hard disk only when the network is ready for it would be slow, because
//! the disk would seek to other chunks in between. A hard disk therefore loads [`PREFETCH_BYTES`]
//! at a time into the page cache, from which the pieces are copied.

use std::ops::Range;

use dfs_proto::v1::IoClass;
use dfs_types::ChunkId;

use crate::{
    buffers::ReadBuffer,
    engine::{ChunkInfo, EngineError},
    io_queue::{DiskKind, IoSize},
    node::StorageNode,
    request_limit::RequestSlot,
    volume::{ChunkReader, ReadVerification, set::VolumeSet},
};

/// Bytes that a hard disk reads in one I/O job: a whole chunk of the default size.
const PREFETCH_BYTES: u32 = 4 << 20;

/// A replica that is open for sequential reads.
pub(crate) struct RangeReader {
    chunk: ChunkReader,
    class: IoClass,
    /// The part of the range that a hard disk has not loaded yet.
    unfetched: Range<u32>,
}

impl RangeReader {
    /// Opens a replica to read `range`, which may extend past its end, and calls `then` in the same
    /// I/O job.
    ///
    /// # Errors
    /// See [`VolumeEngine::open_chunk`](crate::engine::VolumeEngine::open_chunk).
    pub(crate) async fn open<T: Send + 'static>(
        node: &StorageNode,
        slot: &RequestSlot,
        id: ChunkId,
        class: IoClass,
        mut range: Range<u32>,
        then: impl FnOnce(Self) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let first = take_prefetch(&mut range);
        let size = IoSize::of_read(first.len());
        let cached = node.volumes().iter().find(|v| v.has_prefetched(id, &first));
        let open = move |volumes: &VolumeSet| {
            then(Self {
                chunk: volumes.open_chunk(id, first)?,
                class,
                unfetched: range,
            })
        };
        // A range that is in the page cache bypasses the disk's I/O queue, so that it does not wait
        // for other transfers.
        if cached.is_some() {
            let volumes = node.volumes().starting_with(cached);
            return node.run_blocking(move || open(&volumes)).await?;
        }
        let disk = node.disk_of(id).await?;
        let _place = slot.wait_for_place(disk.queue()).await;
        disk.run(class, size, open).await?
    }

    pub(crate) fn info(&self) -> &ChunkInfo {
        self.chunk.info()
    }

    /// Returns the replica, for a read within the job that has opened it.
    pub(crate) fn chunk(&self) -> &ChunkReader {
        &self.chunk
    }

    /// Fills `buffer` with the next piece, which consists of the whole blocks at `offset`.
    pub(crate) async fn read(
        &mut self,
        node: &StorageNode,
        mut buffer: ReadBuffer,
        offset: u32,
        verification: ReadVerification,
    ) -> Result<ReadBuffer, EngineError> {
        let chunk = self.chunk.clone();
        let read = move || {
            let filled = chunk.read_at(buffer.as_mut_slice(), offset, verification);
            filled.map(|()| buffer)
        };
        let volume = self.chunk.volume();
        if volume.queue().kind() == DiskKind::Ssd {
            return volume.queue().run(self.class, IoSize::Small, read).await?;
        }
        if offset >= self.unfetched.start {
            let id = self.info().id;
            let next = take_prefetch(&mut self.unfetched);
            let prefetch = volume.run(self.class, IoSize::Large, move |engine| {
                engine.prefetch(id, next)
            });
            // Ignore an error. The prefetch fails if the replica has been deleted, but the open
            // file stays readable.
            let _: Result<(), EngineError> = prefetch.await;
        }
        node.run_blocking(read).await?
    }
}

/// Removes the first `PREFETCH_BYTES` from `range`, and returns them as a range.
fn take_prefetch(range: &mut Range<u32>) -> Range<u32> {
    let end = range.end.min(range.start.saturating_add(PREFETCH_BYTES));
    std::mem::replace(&mut range.start, end)..end
}
