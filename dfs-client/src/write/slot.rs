//! The chunk slots of a file that is being written.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use dfs_common::{ChunkRef, FileId};
use dfs_rpc::request_id;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::{buffer::ChunkBuffer, upload};
use crate::{Error, client::ClientInner};

/// A publication lists all chunks of a file that has no more than this. The list is short, and if
/// another writer has published something, it saves a second call.
const SHORT_LIST: u64 = 8;

/// State of one slot.
#[derive(Debug, Default)]
pub(crate) enum Slot {
    /// Never written.
    #[default]
    Hole,
    /// Stored on storage nodes.
    Stored(Box<StoredChunk>),
    /// Being filled.
    Open(Box<OpenChunk>),
    /// Being sent.
    Sending(Arc<InflightUpload>),
}

/// A chunk on storage nodes.
#[derive(Clone, Debug)]
pub(crate) struct StoredChunk {
    pub(crate) chunk: ChunkRef,
    /// Whether the metadata has recorded the chunk, so that a commit need not list its replicas.
    pub(crate) recorded: bool,
}

/// A chunk that is being filled.
#[derive(Debug)]
pub(crate) struct OpenChunk {
    pub(crate) buffer: ChunkBuffer,
    /// A copy on storage nodes that the current version lists, if nothing was written since.
    pub(crate) copy: Option<ChunkRef>,
    /// Number of the last write to this chunk among all writes to the file. When memory is short,
    /// the chunk with the lowest number is sent first.
    pub(crate) turn: u64,
}

/// A chunk that is being sent to storage nodes.
#[derive(Debug)]
pub(crate) struct InflightUpload {
    /// Dropped once the chunk is stored.
    bytes: Mutex<Option<ChunkBuffer>>,
    outcome: OnceLock<Result<ChunkRef, Error>>,
    done: Notify,
}

/// What an upload needs to know about its file.
pub(crate) struct UploadTarget {
    pub(crate) shared: Arc<ClientInner>,
    pub(crate) file_id: FileId,
    pub(crate) attempts: Arc<std::sync::atomic::AtomicU64>,
    /// Set by the first upload that fails.
    pub(crate) failed: Arc<OnceLock<Error>>,
}

impl InflightUpload {
    /// Starts to send `buffer`. The permit limits the uploads in progress. With `keep` the bytes
    /// are cached afterwards, because the chunk is not full and may be written again.
    pub(crate) fn start(
        target: UploadTarget,
        index: u64,
        buffer: ChunkBuffer,
        permit: OwnedSemaphorePermit,
        keep: bool,
    ) -> Arc<Self> {
        let upload = Arc::new(Self {
            bytes: Mutex::new(Some(buffer.clone())),
            outcome: OnceLock::new(),
            done: Notify::new(),
        });
        let this = upload.clone();
        let tasks = target.shared.meta.tasks.clone();
        tasks.spawn(request_id::propagate(async move {
            let data = buffer.bytes();
            drop(buffer);
            let outcome = upload::store(
                &target.shared,
                target.file_id,
                index,
                &target.attempts,
                &data,
            )
            .await;
            drop(data);
            this.complete(&target, outcome, keep);
            drop(permit);
        }));
        upload
    }

    /// Sets the outcome before it drops the bytes, so that a reader always finds one of them.
    fn complete(&self, target: &UploadTarget, outcome: Result<ChunkRef, Error>, keep: bool) {
        let outcome = self.outcome.get_or_init(|| outcome);
        match outcome {
            Ok(chunk) => {
                let buffer = self.lock().take();
                if let Some(buffer) = buffer.filter(|_| keep) {
                    target
                        .shared
                        .tails
                        .put(&target.shared.budget, chunk.id, buffer);
                }
            }
            Err(error) => {
                // The memory is freed after a failure too, because the writer cannot recover.
                self.lock().take();
                target.failed.get_or_init(|| error.clone());
            }
        }
        self.done.notify_waiters();
    }

    fn lock(&self) -> MutexGuard<'_, Option<ChunkBuffer>> {
        self.bytes.lock()
    }

    /// The bytes, until the chunk is stored.
    pub(crate) fn bytes(&self) -> Option<Bytes> {
        self.lock().as_ref().map(ChunkBuffer::bytes)
    }

    /// The outcome, if the upload has finished.
    pub(crate) fn outcome(&self) -> Option<&Result<ChunkRef, Error>> {
        self.outcome.get()
    }

    /// Waits for the outcome.
    pub(crate) async fn wait(&self) -> &Result<ChunkRef, Error> {
        loop {
            let done = self.done.notified();
            tokio::pin!(done);
            done.as_mut().enable();
            if let Some(outcome) = self.outcome.get() {
                return outcome;
            }
            done.await;
        }
    }
}

/// All slots of a file, with an index of those that are open or being sent.
///
/// Invariants: `open` and `sending` contain exactly the slots in that state. Slots before `kept`
/// that are not in `changed` are as in the version that the writer started from or has published
/// last.
#[derive(Debug, Default)]
pub(crate) struct SlotMap {
    slots: Vec<Slot>,
    /// The number of the last write, by slot index.
    open: BTreeMap<u64, u64>,
    sending: BTreeMap<u64, Arc<InflightUpload>>,
    changed: BTreeSet<u64>,
    kept: u64,
}

impl SlotMap {
    pub(crate) fn from_stored(chunks: impl IntoIterator<Item = ChunkRef>) -> Self {
        let slot = |chunk: ChunkRef| match chunk.is_hole() {
            true => Slot::Hole,
            false => Slot::Stored(Box::new(StoredChunk {
                chunk,
                recorded: true,
            })),
        };
        let slots: Vec<Slot> = chunks.into_iter().map(slot).collect();
        Self {
            kept: slots.len() as u64,
            slots,
            ..Self::default()
        }
    }

    pub(crate) fn get(&self, index: u64) -> &Slot {
        usize::try_from(index)
            .ok()
            .and_then(|index| self.slots.get(index))
            .unwrap_or(&Slot::Hole)
    }

    /// The open chunk in a slot, if there is one.
    pub(crate) fn open_mut(&mut self, index: u64) -> Option<&mut OpenChunk> {
        match self.slots.get_mut(usize::try_from(index).ok()?)? {
            Slot::Open(open) => Some(open),
            Slot::Hole | Slot::Stored(_) | Slot::Sending(_) => None,
        }
    }

    pub(crate) fn touch(&mut self, index: u64, turn: u64) {
        if let Some(open) = self.open_mut(index) {
            open.turn = turn;
            open.copy = None;
            self.open.insert(index, turn);
            self.changed.insert(index);
        }
    }

    pub(crate) fn set(&mut self, index: u64, slot: Slot) -> Slot {
        let at = usize::try_from(index).expect("the number of chunks is limited");
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, Slot::default);
        }
        self.open.remove(&index);
        self.sending.remove(&index);
        self.changed.insert(index);
        match &slot {
            Slot::Open(open) => drop(self.open.insert(index, open.turn)),
            Slot::Sending(upload) => drop(self.sending.insert(index, upload.clone())),
            Slot::Hole | Slot::Stored(_) => {}
        }
        std::mem::replace(&mut self.slots[at], slot)
    }

    /// Truncates or extends to `count` slots.
    pub(crate) fn resize(&mut self, count: u64) {
        let len = usize::try_from(count).expect("the number of chunks is limited");
        self.slots.resize_with(len, Slot::default);
        self.open.split_off(&count);
        self.sending.split_off(&count);
        self.kept = self.kept.min(count);
    }

    pub(crate) fn open_count(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn open_indices(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }

    /// Drops the open chunks and what was written to them. Returns whether there were any.
    pub(crate) fn drop_open(&mut self) -> bool {
        let open = self.open_indices();
        for index in &open {
            self.set(*index, Slot::Hole);
        }
        !open.is_empty()
    }

    /// The open chunk that was written longest ago, except `but`.
    pub(crate) fn oldest_open(&self, but: Option<u64>) -> Option<u64> {
        let others = self.open.iter().filter(|(index, _)| Some(**index) != but);
        others
            .min_by_key(|(_, turn)| **turn)
            .map(|(index, _)| *index)
    }

    pub(crate) fn any_sending(&self) -> Option<(u64, Arc<InflightUpload>)> {
        self.sending
            .first_key_value()
            .map(|(index, upload)| (*index, upload.clone()))
    }

    /// Turns finished uploads into stored chunks.
    pub(crate) fn reap(&mut self) {
        let done: Vec<u64> = self
            .sending
            .iter()
            .filter(|(_, upload)| upload.outcome().is_some())
            .map(|(index, _)| *index)
            .collect();
        for index in done {
            if let Some(Ok(chunk)) = self.sending.get(&index).and_then(|upload| upload.outcome()) {
                let chunk = chunk.clone();
                self.set(
                    index,
                    Slot::Stored(Box::new(StoredChunk {
                        chunk,
                        recorded: false,
                    })),
                );
            }
        }
    }

    /// All slots with their indices.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Slot)> {
        (0..).zip(&self.slots)
    }

    /// The slots that may differ from the version that the writer started from or has published
    /// last, with their indices; `None` if these are more than half of all, or if all are no long
    /// list.
    pub(crate) fn changed(&self) -> Option<impl Iterator<Item = (u64, &Slot)>> {
        let all = self.slots.len() as u64;
        let changed = self.changed.range(..self.kept);
        let is_few = all > SHORT_LIST && changed.count() as u64 + (all - self.kept) <= all / 2;
        is_few.then(|| self.differences())
    }

    /// Like [`Self::changed`], however many there are.
    pub(crate) fn differences(&self) -> impl Iterator<Item = (u64, &Slot)> {
        let changed = self.changed.range(..self.kept).copied();
        changed
            .chain(self.kept..self.slots.len() as u64)
            .map(|index| (index, self.get(index)))
    }

    /// Notes that every slot may differ from the version that was published last.
    pub(crate) fn forget_base(&mut self) {
        self.kept = 0;
    }

    /// Notes that all slots were published: the metadata has recorded every stored chunk. Open
    /// chunks may stay open.
    pub(crate) fn mark_committed(&mut self) {
        self.changed.clear();
        self.kept = self.slots.len() as u64;
        for slot in &mut self.slots {
            if let Slot::Stored(stored) = slot {
                stored.recorded = true;
            }
        }
    }
}
