//! What the open files of one client share.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use dfs_types::{ChunkRef, ErrorCode};
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

use super::registry::FileRegistry;
use crate::{
    Error,
    base::budget::ClientMemory,
    connection::meta_client::{MetaClient, Retry},
    data::{
        read::{ChunkLocator, ChunkReader, ReadAhead, ReadAheadPool},
        write::ChunkWriter,
    },
};

/// Pause before a step that has missed its deadline is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The memory budget, and the open files that use it. Clones share this state, and several clients
/// may use the same state.
#[derive(Clone)]
pub(crate) struct SharedFileState {
    memory: Arc<ClientMemory>,
    registry: Arc<FileRegistry>,
}

impl SharedFileState {
    pub(crate) fn new(memory: Arc<ClientMemory>) -> Self {
        Self {
            memory,
            registry: Arc::default(),
        }
    }

    pub(crate) fn memory(&self) -> &Arc<ClientMemory> {
        &self.memory
    }
}

/// The components that an open file uses to reach the cluster. The client and each of its files
/// hold a reference, and dropping the last reference stops the background tasks.
pub(crate) struct FileContext {
    meta: Arc<MetaClient>,
    shared: SharedFileState,
    locator: Arc<ChunkLocator>,
    readers: Arc<ReadAheadPool>,
    writer: ChunkWriter,
    /// The tasks that save the uncommitted data of failed files to the trash. Unset if salvage is
    /// not enabled, in which case such data is dropped.
    salvages: OnceLock<TaskTracker>,
}

impl FileContext {
    /// Creates the context, and starts its background task.
    pub(crate) fn start(
        meta: Arc<MetaClient>,
        shared: SharedFileState,
        locator: Arc<ChunkLocator>,
        reader: ChunkReader,
        writer: ChunkWriter,
    ) -> Arc<Self> {
        Arc::new(Self {
            readers: ReadAheadPool::start(meta.clone(), reader, shared.memory.clone()),
            meta,
            shared,
            locator,
            writer,
            salvages: OnceLock::new(),
        })
    }

    pub(crate) fn meta(&self) -> &Arc<MetaClient> {
        &self.meta
    }

    pub(crate) fn memory(&self) -> &Arc<ClientMemory> {
        &self.shared.memory
    }

    pub(crate) fn shared(&self) -> &SharedFileState {
        &self.shared
    }

    pub(crate) fn locator(&self) -> &ChunkLocator {
        &self.locator
    }

    pub(crate) fn reader(&self) -> &ChunkReader {
        self.readers.chunks()
    }

    pub(crate) fn writer(&self) -> &ChunkWriter {
        &self.writer
    }

    /// Reads all of `chunk` into one buffer.
    pub(super) async fn read_chunk(&self, chunk: &ChunkRef) -> Result<Bytes, Error> {
        let pieces = self.reader().read(chunk, 0, chunk.length as usize).await?;
        Ok(pieces.concat().into())
    }

    /// Repeats `attempt` after every timeout or retryable error, for as long as the client retries
    /// requests with [`Retry::Forever`].
    pub(super) async fn retry_forever<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        loop {
            match attempt().await {
                Err(error)
                    if (error.code().is_retryable() || error.code() == ErrorCode::TimedOut)
                        && self.meta.keeps_retrying(Retry::Forever) =>
                {
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    pub(crate) fn enable_salvage(&self) {
        // Only a closed tracker can be waited for. It still accepts tasks.
        self.salvages.get_or_init(TaskTracker::new).close();
    }

    pub(super) fn is_salvage_enabled(&self) -> bool {
        self.salvages.get().is_some()
    }

    pub(super) fn spawn_salvage(&self, salvage: impl Future<Output = ()> + Send + 'static) {
        if let Some(salvages) = self.salvages.get() {
            let task = Box::pin(salvages.track_future(salvage));
            self.meta.tasks().spawn_until_stopped(task);
        }
    }

    /// Waits until no data of a failed file is being saved.
    pub(crate) async fn wait_for_salvage(&self) {
        if let Some(salvages) = self.salvages.get() {
            salvages.wait().await;
        }
    }

    pub(super) fn registry(&self) -> &FileRegistry {
        &self.shared.registry
    }

    pub(super) fn new_read_ahead(&self) -> Arc<ReadAhead> {
        ReadAhead::new(&self.readers)
    }
}

impl Drop for FileContext {
    fn drop(&mut self) {
        self.meta.tasks().stop();
    }
}
