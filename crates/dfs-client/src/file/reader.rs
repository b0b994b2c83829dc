//! Reads an open file, and retries a read whose cached layout turns out to be stale.

use std::{fmt, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_types::{ChunkId, ErrorCode};
use tokio::time::Instant;

use super::ClusterFile;
use crate::{
    Error, FileVersion,
    data::read::{ReadAhead, Span, SpanData, SpanSource as _},
};

/// Delay before a read is retried if a storage node has rejected even a newly fetched capability,
/// the token that authorizes reading a chunk. The node may not have received the current keys yet.
const CAPABILITY_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reads a [`ClusterFile`], including its uncommitted changes, with read-ahead.
pub struct FileReader {
    file: ClusterFile,
    read_ahead: Arc<ReadAhead>,
}

impl fmt::Debug for FileReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FileReader").field(&self.file.ino()).finish()
    }
}

impl FileReader {
    pub(super) fn new(file: ClusterFile) -> Self {
        let read_ahead = file.state().context().new_read_ahead();
        Self { file, read_ahead }
    }

    /// Returns the file that is being read.
    #[must_use]
    pub fn file(&self) -> &ClusterFile {
        &self.file
    }

    /// Reads `len` verified bytes at `offset`, or fewer at the end of the file. The result never
    /// mixes two commits. Calls may run concurrently.
    ///
    /// # Errors
    /// `Io` if every replica is corrupt, `Unavailable` if no replica or no leader was reachable
    /// before the deadline, or the file has [failed](ClusterFile#failure).
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Vec<Bytes>, Error> {
        self.read(offset..offset.saturating_add(len as u64))
            .await
            .map_err(|error| error.context(format!("read inode {}", self.file.ino())))
    }

    /// Like [`FileReader::read_at`], but returns only bytes of `version`. A series of these reads
    /// therefore never mixes two commits.
    ///
    /// # Errors
    /// Also `PreconditionFailed` if the file has moved to another version.
    pub async fn read_version(
        &self,
        version: FileVersion,
        offset: u64,
        len: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let pieces = self.read_at(offset, len).await?;
        if FileVersion::of(&self.file.attr()) != version {
            let operation = format!("read inode {} while it is being modified", self.file.ino());
            return Err(Error::rejected(ErrorCode::PreconditionFailed, operation));
        }
        Ok(pieces)
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, Error> {
        let mut spans = self.file.resolve(range.clone()).await?;
        let mut first_rejected_at = None;
        loop {
            let error = match self.read_ahead.read(&self.file, &spans).await {
                Ok(data) => return Ok(data),
                Err(error) => error,
            };
            let lost_chunk = match &error {
                Error::ChunkLost { chunk, .. } => Some(*chunk),
                Error::CapabilityRejected { .. } => {
                    if !self.pause_after_rejection(&mut first_rejected_at).await {
                        return Err(error);
                    }
                    Box::pin(self.file.reload(range.clone())).await?;
                    None
                }
                _ if error.code() == ErrorCode::Unavailable
                    && self.file.meta().waits_past_deadline() =>
                {
                    None
                }
                _ => return Err(error),
            };
            // Usually the chunk was overwritten or compacted after its extent was cached.
            if lost_chunk.is_some() {
                Box::pin(self.file.reload(range.clone())).await?;
            }
            spans = self.file.resolve(range.clone()).await?;
            if lost_chunk.is_some_and(|chunk| refers_to(&spans, chunk)) {
                return Err(error);
            }
        }
    }

    /// Returns whether a read whose capability was rejected may be retried. Waits first, unless
    /// this is the read's first rejection.
    async fn pause_after_rejection(&self, first_rejected_at: &mut Option<Instant>) -> bool {
        let Some(since) = *first_rejected_at else {
            *first_rejected_at = Some(Instant::now());
            return true;
        };
        let meta = self.file.meta();
        if since.elapsed() >= meta.options().deadline && !meta.waits_past_deadline() {
            return false;
        }
        let pause = tokio::time::sleep(CAPABILITY_RETRY_DELAY);
        meta.tasks()
            .stop_token()
            .run_until_cancelled(pause)
            .await
            .is_some()
    }
}

fn refers_to(spans: &[Span], id: ChunkId) -> bool {
    spans
        .iter()
        .any(|span| matches!(&span.data, SpanData::Chunk(chunk, _) if chunk.id == id))
}
