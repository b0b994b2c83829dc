//! Reads a file through its writer, including uncommitted data.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use dfs_common::ChunkRef;

use super::{WriterInner, slot::Slot};
use crate::{Error, client::append_zeros, read};

/// A part of the result.
enum ReadSegment {
    Zeros(usize),
    Buffered(Bytes),
    /// Chunk, its index, and offset and length within it.
    Stored(ChunkRef, u64, usize, usize),
}

impl WriterInner {
    pub(super) async fn read_back(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        let plan = self.plan(offset, len).await?;
        let mut out = Vec::with_capacity(plan.len());
        for part in plan {
            match part {
                ReadSegment::Zeros(len) => append_zeros(len, &mut out),
                ReadSegment::Buffered(bytes) => out.push(bytes),
                ReadSegment::Stored(chunk, index, at, len) => {
                    out.extend(read::fetch_blocks(self.shared(), &chunk, index, at, len).await?);
                }
            }
        }
        Ok(out)
    }

    /// Decides under the lock where each part comes from. Stored bytes are fetched without the
    /// lock.
    async fn plan(&self, offset: u64, len: usize) -> Result<Vec<ReadSegment>, Error> {
        let mut state = self.lock().await?;
        state.slots.reap();
        let end = offset
            .saturating_add(len as u64)
            .min(self.size.load(Ordering::Acquire));
        let mut at = offset;
        let mut plan = Vec::new();
        while at < end {
            let index = at / self.chunk_size;
            let within = at % self.chunk_size;
            let want = (end - at).min(self.chunk_size - within);
            let within = usize::try_from(within).expect("small");
            let want = usize::try_from(want).expect("at most a chunk");
            let has = |length: usize| want.min(length.saturating_sub(within));
            let given = match state.slots.get(index) {
                Slot::Hole => 0,
                Slot::Open(open) => {
                    let given = has(open.buffer.len());
                    if given > 0 {
                        plan.push(ReadSegment::Buffered(Bytes::copy_from_slice(
                            &open.buffer.as_slice()[within..within + given],
                        )));
                    }
                    given
                }
                Slot::Sending(upload) => match upload.bytes() {
                    Some(bytes) => {
                        let given = has(bytes.len());
                        if given > 0 {
                            plan.push(ReadSegment::Buffered(bytes.slice(within..within + given)));
                        }
                        given
                    }
                    // The bytes are dropped only after the outcome was set, so this does not wait.
                    None => {
                        let chunk = upload.wait().await.as_ref().map_err(Clone::clone)?;
                        self.plan_stored(&mut plan, chunk, index, within, want)
                    }
                },
                Slot::Stored(stored) => {
                    self.plan_stored(&mut plan, &stored.chunk, index, within, want)
                }
            };
            if given < want {
                plan.push(ReadSegment::Zeros(want - given));
            }
            at += want as u64;
        }
        Ok(plan)
    }

    fn plan_stored(
        &self,
        plan: &mut Vec<ReadSegment>,
        chunk: &ChunkRef,
        index: u64,
        within: usize,
        want: usize,
    ) -> usize {
        let given = want.min((chunk.length as usize).saturating_sub(within));
        if given > 0 {
            plan.push(match self.shared().tails.peek(chunk.id, within, given) {
                Some(bytes) => ReadSegment::Buffered(bytes),
                None => ReadSegment::Stored(chunk.clone(), index, within, given),
            });
        }
        given
    }
}
