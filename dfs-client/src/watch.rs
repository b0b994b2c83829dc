//! Change notifications, received by long-polling the leader.

use std::time::Duration;

use dfs_common::InodeId;
use dfs_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Client, Error, meta_client::metadata};

/// This client's position in the change feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WatchCursor {
    epoch: u64,
    seq: u64,
}

/// A batch of changes from the change feed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeSet {
    /// The leader no longer has the changes since the cursor, so all caches must be invalidated.
    pub is_reset: bool,
    /// Directory and name of each entry that was created, removed or replaced.
    pub entries: Vec<(InodeId, Vec<u8>)>,
    /// Inodes whose attributes or content have changed, and deleted ones.
    pub inodes: Vec<InodeId>,
    /// Every change acknowledged before this instant has been received; `None` if more changes are
    /// waiting.
    pub as_of: Option<std::time::Instant>,
}

impl Client {
    /// Returns the changes after `cursor` and advances it. If there are none, waits up to `wait`
    /// (at most 1 s). With `own`, includes this client's own changes.
    ///
    /// # Errors
    /// No leader responds before `deadline`. Earlier results remain valid until they expire.
    ///
    /// # Cancel safety
    /// If the future is dropped, `cursor` is unchanged.
    pub async fn watch(
        &self,
        cursor: &mut WatchCursor,
        own: bool,
        wait: Duration,
        deadline: std::time::Instant,
    ) -> Result<ChangeSet, Error> {
        let cluster = &self.inner.meta;
        let session = cluster.session().await?;
        let request = v1::WatchRequest {
            session_id: if own { 0 } else { session.id.0 },
            epoch: cursor.epoch,
            seq: cursor.seq,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(0),
        };
        // Start time of the latest attempt.
        let sent_at = Mutex::new(std::time::Instant::now());
        let operation = || "watch for changes".to_owned();
        let rpc = |channel, request| {
            *sent_at.lock() = std::time::Instant::now();
            async move { metadata(channel).watch(request).await }
        };
        let response = cluster
            .call_until(Instant::from_std(deadline), &operation, request, rpc)
            .await;
        let response = response.map_err(|failed| failed.error)?;
        *cursor = WatchCursor {
            epoch: response.epoch,
            seq: response.seq,
        };
        let sent_at = *sent_at.lock();
        Ok(ChangeSet {
            is_reset: response.reset,
            entries: response
                .entries
                .into_iter()
                .map(|entry| (InodeId(entry.parent), entry.name.to_vec()))
                .collect(),
            inodes: response.inodes.into_iter().map(InodeId).collect(),
            as_of: response
                .complete
                .then(|| sent_at + Duration::from_micros(response.as_of_us)),
        })
    }
}
