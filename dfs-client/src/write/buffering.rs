//! Buffers writes in open chunks and allocates their memory.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use dfs_common::{ChunkRef, layout::chunk_count};
use dfs_rpc::memory_budget::MemoryPermit;

use super::{
    WriterInner, WriterState,
    buffer::{self, ChunkBuffer},
    slot::{InflightUpload, OpenChunk, Slot, StoredChunk, UploadTarget},
};
use crate::{Error, read};

/// Most open chunks of one writer. If random writes need more, the chunk that was written longest
/// ago is sent, and sent again when it is continued. Downloads in parts write to ten to sixteen
/// places at once.
const OPEN_MAX: usize = 32;

/// Content of a slot before it is opened for writing.
enum SlotContent {
    Nothing,
    Ready,
    Here(Bytes),
    Stored(ChunkRef),
}

impl WriterInner {
    /// Writes `data` into chunk `index` at `at`. Sends the chunk if its last byte was written.
    pub(super) async fn fill(
        &self,
        state: &mut WriterState,
        index: u64,
        at: usize,
        data: &[u8],
    ) -> Result<(), Error> {
        let end = at + data.len();
        self.open(state, index, at, end).await?;
        let turn = state.write_seq;
        state.write_seq += 1;
        let open = state.slots.open_mut(index).expect("opened above");
        assert!(open.buffer.write(at, data), "an open chunk is not shared");
        state.slots.touch(index, turn);
        if end as u64 == self.chunk_size {
            self.send(state, index).await?;
        }
        Ok(())
    }

    /// Makes slot `index` an open chunk with room for `end` bytes. The bytes from `at` on will be
    /// overwritten.
    async fn open(
        &self,
        state: &mut WriterState,
        index: u64,
        at: usize,
        end: usize,
    ) -> Result<(), Error> {
        let before = match state.slots.get(index) {
            Slot::Hole => SlotContent::Nothing,
            Slot::Open(open) if !open.buffer.is_unique() => {
                SlotContent::Here(Bytes::copy_from_slice(open.buffer.as_slice()))
            }
            Slot::Open(_) => SlotContent::Ready,
            Slot::Stored(stored) if at == 0 && end >= stored.chunk.length as usize => {
                SlotContent::Nothing
            }
            Slot::Stored(stored) => SlotContent::Stored(stored.chunk.clone()),
            Slot::Sending(upload) => match upload.bytes() {
                Some(bytes) => SlotContent::Here(bytes),
                // The bytes are dropped only after the outcome was set, so this does not wait.
                None => SlotContent::Stored(upload.wait().await.clone()?),
            },
        };
        match before {
            SlotContent::Ready => self.grow(state, index, end).await,
            SlotContent::Nothing => {
                // Chunks after the first one are likely to be filled completely.
                let whole = index > 0 && at == 0;
                self.renew(
                    state,
                    index,
                    if whole { self.chunk_bytes() } else { end },
                    &[],
                )
                .await
            }
            SlotContent::Here(bytes) => {
                self.renew(state, index, end.max(bytes.len()), &[bytes])
                    .await
            }
            SlotContent::Stored(chunk) => self.load(state, index, chunk, end).await,
        }
    }

    fn chunk_bytes(&self) -> usize {
        usize::try_from(self.chunk_size).expect("chunks are small")
    }

    /// Puts a new open chunk with `content` into slot `index`.
    async fn renew(
        &self,
        state: &mut WriterState,
        index: u64,
        room: usize,
        content: &[Bytes],
    ) -> Result<(), Error> {
        let capacity = buffer::step(room, self.chunk_bytes());
        let grant = self.memory(state, index, capacity as u64).await?;
        let mut buffer = ChunkBuffer::new(&self.shared.buffers, capacity, grant);
        for piece in content {
            buffer.write(buffer.len(), piece);
        }
        self.put(state, index, buffer);
        Ok(())
    }

    fn put(&self, state: &mut WriterState, index: u64, buffer: ChunkBuffer) {
        let turn = state.write_seq;
        state.slots.set(
            index,
            Slot::Open(Box::new(OpenChunk {
                buffer,
                copy: None,
                turn,
            })),
        );
    }

    async fn grow(&self, state: &mut WriterState, index: u64, end: usize) -> Result<(), Error> {
        let capacity = buffer::step(end, self.chunk_bytes());
        let has = state
            .slots
            .open_mut(index)
            .map_or(0, |open| open.buffer.capacity());
        if has >= end {
            return Ok(());
        }
        let grant = self.memory(state, index, (capacity - has) as u64).await?;
        if let Some(open) = state.slots.open_mut(index) {
            open.buffer.grow(capacity, Some(grant));
        }
        Ok(())
    }

    /// Opens a stored chunk again, with its verified content.
    async fn load(
        &self,
        state: &mut WriterState,
        index: u64,
        chunk: ChunkRef,
        end: usize,
    ) -> Result<(), Error> {
        let kept = self.shared.tails.take(chunk.id, |bytes| {
            self.shared.budget.try_acquire_for_write(bytes)
        });
        if let Some(buffer) = kept {
            self.put(state, index, buffer);
            return self.grow(state, index, end).await;
        }
        let content = read::fetch_whole(&self.shared, &chunk, index).await?;
        self.renew(state, index, end.max(chunk.length as usize), &content)
            .await
    }

    /// Gets memory for slot `index`. While the budget is used up, it sends other open chunks of
    /// this file, or those of idle files, and waits for their memory. If there are none, it takes
    /// memory beyond the budget.
    async fn memory(
        &self,
        state: &mut WriterState,
        index: u64,
        bytes: u64,
    ) -> Result<MemoryPermit, Error> {
        if state.slots.open_count() >= OPEN_MAX
            && let Some(oldest) = state.slots.oldest_open(Some(index))
        {
            self.send(state, oldest).await?;
        }
        loop {
            if let Some(grant) = self.shared.budget.try_acquire_for_write(bytes) {
                return Ok(grant);
            }
            self.check_not_poisoned()?;
            state.slots.reap();
            if state.slots.any_sending().is_none()
                && let Some(oldest) = state.slots.oldest_open(Some(index))
            {
                self.send(state, oldest).await?;
                continue;
            }
            let (upload, is_own) = match state.slots.any_sending() {
                Some((_, upload)) => (upload, true),
                None if self.shared.writers.free_lost() => continue,
                None => match self.evict().await {
                    Some(upload) => (upload, false),
                    // Sending may have freed memory at once.
                    None => {
                        let budget = &self.shared.budget;
                        return Ok(budget
                            .try_acquire_for_write(bytes)
                            .unwrap_or_else(|| budget.force_acquire(bytes)));
                    }
                },
            };
            tokio::select! {
                grant = self.shared.budget.acquire_for_write(bytes) => return Ok(grant),
                // An error of another file's upload is reported there.
                outcome = upload.wait() => if is_own { outcome.as_ref().map_err(Clone::clone)?; },
            }
        }
    }

    /// Sends the open chunk in slot `index`, unless it is stored already. Waits while too many
    /// chunks are in flight.
    pub(super) async fn send(&self, state: &mut WriterState, index: u64) -> Result<(), Error> {
        if let Some(chunk) = state
            .slots
            .open_mut(index)
            .and_then(|open| open.copy.clone())
        {
            let stored = StoredChunk {
                chunk: chunk.clone(),
                recorded: true,
            };
            if let Slot::Open(open) = state.slots.set(index, Slot::Stored(Box::new(stored))) {
                self.shared
                    .tails
                    .put(&self.shared.budget, chunk.id, open.buffer);
            }
            return Ok(());
        }
        let permit = self
            .upload_permits
            .clone()
            .acquire_owned()
            .await
            .expect("never closed");
        self.check_not_poisoned()?;
        let file_id = self.ensure_lease(state).await?;
        let Slot::Open(open) = state.slots.set(index, Slot::Hole) else {
            return Err(Error::Internal("the chunk to upload is not open"));
        };
        let target = UploadTarget {
            shared: self.shared.clone(),
            file_id,
            attempts: self.upload_attempt_seq.clone(),
            failed: self.poison_error.clone(),
        };
        let keep = (open.buffer.len() as u64) < self.chunk_size;
        let upload = InflightUpload::start(target, index, open.buffer, permit, keep);
        state.slots.set(index, Slot::Sending(upload));
        Ok(())
    }

    /// Changes the size to `size` bytes.
    pub(super) async fn cut(&self, state: &mut WriterState, size: u64) -> Result<(), Error> {
        state.slots.reap();
        let chunk_size = u32::try_from(self.chunk_size).expect("chunks are small");
        let count = chunk_count(size, chunk_size);
        let keep = usize::try_from(size % self.chunk_size).expect("chunks are small");
        if size < self.size.load(Ordering::Acquire) && keep > 0 {
            self.cut_slot(state, count - 1, keep).await?;
        }
        state.slots.resize(count);
        self.size.store(size, Ordering::Release);
        Ok(())
    }

    /// Number of bytes that a slot holds; the rest of it reads as zeros.
    pub(super) async fn held(&self, state: &WriterState, index: u64) -> Result<usize, Error> {
        Ok(match state.slots.get(index) {
            Slot::Hole => 0,
            Slot::Stored(stored) => stored.chunk.length as usize,
            Slot::Open(open) => open.buffer.len(),
            Slot::Sending(upload) => match upload.bytes() {
                Some(bytes) => bytes.len(),
                None => upload.wait().await.clone()?.length as usize,
            },
        })
    }

    /// Drops all but the first `keep` bytes of a slot. Otherwise they would reappear when the file
    /// grows again.
    pub(super) async fn cut_slot(
        &self,
        state: &mut WriterState,
        index: u64,
        keep: usize,
    ) -> Result<(), Error> {
        let has = self.held(state, index).await?;
        if has <= keep {
            return Ok(());
        }
        self.open(state, index, keep, keep).await?;
        let open = state.slots.open_mut(index).expect("opened above");
        assert!(open.buffer.cut(keep), "an open chunk is not shared");
        let turn = state.write_seq;
        state.write_seq += 1;
        state.slots.touch(index, turn);
        Ok(())
    }

    pub(super) fn shared(&self) -> &Arc<crate::client::ClientInner> {
        &self.shared
    }
}
