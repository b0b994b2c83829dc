//! Fetches the layouts and the data of the files that a scan is about to read.

use std::{collections::HashMap, sync::Arc};

use dfs_client::DirPage;
use dfs_types::InodeId;
use parking_lot::Mutex;

use super::{
    PrefetchCompletion,
    detector::{PageCoverage, ScanDetector},
};
use crate::context::MountContext;

/// Maximum number of concurrent batches. Each holds at most a quarter of the block cache.
const BATCHES_MAX: usize = 4;

/// The small-file prefetcher of one mount.
pub(crate) struct FilePrefetcher {
    mount: Arc<MountContext>,
    state: Mutex<PrefetcherState>,
}

struct PrefetcherState {
    detector: ScanDetector,
    /// Number of batches in flight.
    batches: usize,
    /// The files of these batches.
    pending: HashMap<InodeId, PrefetchCompletion>,
}

impl FilePrefetcher {
    pub(crate) fn new(mount: Arc<MountContext>) -> Self {
        let state = Mutex::new(PrefetcherState {
            detector: ScanDetector::new(mount.client().block_cache_bytes()),
            batches: 0,
            pending: HashMap::new(),
        });
        Self { mount, state }
    }

    /// Records the page of `dir` that follows the name `after`. Ignores entries without attributes.
    pub(crate) fn record_page(&self, dir: InodeId, after: &[u8], page: &DirPage) {
        let coverage = if after.is_empty() && page.end {
            PageCoverage::Whole
        } else {
            PageCoverage::Part
        };
        let attrs = page.entries.iter().filter_map(|entry| entry.attr.as_ref());
        self.state.lock().detector.record_page(dir, attrs, coverage);
    }

    /// Records that `thread` begins to read a file, and starts a batch if one is due.
    pub(crate) fn record_read(self: &Arc<Self>, ino: InodeId, thread: u32) {
        let mut state = self.state.lock();
        // Skip the detector if no batch can start, because it assumes that the files it returns are
        // fetched. A run continues even if the detector misses a few reads.
        if state.batches == BATCHES_MAX {
            return;
        }
        let inodes = state.detector.record_read(ino, thread);
        if inodes.is_empty() {
            return;
        }
        let (completion, guard) = PrefetchCompletion::start();
        state.batches += 1;
        for ino in &inodes {
            state.pending.insert(*ino, completion.clone());
        }
        drop(state);
        let prefetcher = Arc::clone(self);
        self.mount.spawn(async move {
            if let Err(error) = Box::pin(prefetcher.prefetch(&inodes)).await {
                tracing::debug!(%error, "cannot prefetch small files");
            }
            prefetcher.end_batch(&inodes);
            drop(guard);
        });
    }

    async fn prefetch(&self, inodes: &[InodeId]) -> Result<(), dfs_client::Error> {
        let layouts = self.mount.client().small_layouts(inodes).await?;
        self.mount.client().prefetch_data(&layouts).await;
        Ok(())
    }

    fn end_batch(&self, inodes: &[InodeId]) {
        let mut state = self.state.lock();
        state.batches -= 1;
        for ino in inodes {
            state.pending.remove(ino);
        }
    }

    /// Waits briefly if a batch in flight includes the file.
    pub(crate) async fn wait_for(&self, ino: InodeId) {
        let pending = self.state.lock().pending.get(&ino).cloned();
        if let Some(completion) = pending {
            Box::pin(completion.wait()).await;
        }
    }
}
