//! A byte range of a file that is being fetched or has been fetched.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use dfs_common::ChunkRef;
use dfs_rpc::{memory_budget::MemoryPermit, request_id};
use tokio::{
    sync::{Notify, Semaphore},
    task::AbortHandle,
    time::Instant,
};

use super::{buffer_chain::BufferChain, fetch::fetch};
use crate::{
    Error,
    client::{ClientInner, append_zeros},
};

/// A fetch of the file's bytes in `range`. Dropping the last reference cancels the fetch and frees
/// its memory.
#[derive(Debug)]
pub(crate) struct FilePart {
    pub(crate) range: Range<u64>,
    started: Instant,
    cell: Arc<FetchResult>,
    task: Option<AbortHandle>,
    _memory: Option<MemoryPermit>,
}

#[derive(Debug, Default)]
struct FetchResult {
    outcome: OnceLock<Result<BufferChain, Error>>,
    done: Notify,
}

/// The chunk range that backs a part.
pub(crate) struct PartSource {
    pub(crate) chunk: ChunkRef,
    pub(crate) index: u64,
    /// Offset within the chunk.
    pub(crate) offset: usize,
    /// Number of stored bytes; the rest of the part reads as zeros.
    pub(crate) len: usize,
}

impl FilePart {
    /// Starts the fetch, after acquiring a permit from the semaphore if one is given.
    pub(crate) fn start(
        shared: &Arc<ClientInner>,
        range: Range<u64>,
        source: PartSource,
        memory: Option<MemoryPermit>,
        permits: Option<Arc<Semaphore>>,
    ) -> Arc<Self> {
        let started = Instant::now();
        let cell = Arc::new(FetchResult::default());
        if source.len == 0 {
            cell.outcome.get_or_init(|| Ok(BufferChain::default()));
            return Arc::new(Self {
                range,
                started,
                cell,
                task: None,
                _memory: memory,
            });
        }
        let work_shared = shared.clone();
        let work_cell = cell.clone();
        let task = shared.meta.tasks.spawn(request_id::propagate(async move {
            let _permit = match permits {
                Some(permits) => permits.acquire_owned().await.ok(),
                None => None,
            };
            let outcome = fetch(
                &work_shared,
                &source.chunk,
                source.index,
                source.offset,
                source.len,
            )
            .await;
            work_cell.outcome.get_or_init(|| outcome);
            work_cell.done.notify_waiters();
        }));
        Arc::new(Self {
            range,
            started,
            cell,
            task: Some(task.abort_handle()),
            _memory: memory,
        })
    }

    /// Returns whether the fetch started before `moment`, and so times out earlier than a read that
    /// started then.
    pub(crate) fn started_before(&self, moment: Instant) -> bool {
        self.started < moment
    }

    /// Whether the fetch has finished.
    pub(crate) fn is_ready(&self) -> bool {
        self.cell.outcome.get().is_some()
    }

    /// Whether the fetch has failed.
    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.cell.outcome.get(), Some(Err(_)))
    }

    /// Appends the bytes `range`, which must lie within this part, to `out`.
    ///
    /// # Errors
    /// The fetch failed.
    pub(crate) async fn read(&self, range: Range<u64>, out: &mut Vec<Bytes>) -> Result<(), Error> {
        let pieces = loop {
            let done = self.cell.done.notified();
            tokio::pin!(done);
            done.as_mut().enable();
            if let Some(outcome) = self.cell.outcome.get() {
                break outcome.as_ref().map_err(Clone::clone)?;
            }
            done.await;
        };
        let at = usize::try_from(range.start - self.range.start).expect("parts are small");
        let len = usize::try_from(range.end - range.start).expect("parts are small");
        let stored_len = len.min(pieces.len().saturating_sub(at));
        pieces.slice(at, stored_len, out);
        append_zeros(len - stored_len, out);
        Ok(())
    }
}

impl Drop for FilePart {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}
