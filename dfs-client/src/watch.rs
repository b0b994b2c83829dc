//! Reports changes made by other clients. The client asks the leader again and again, and the leader answers when there
//! is a change.

use std::time::Duration;

use dfs_common::InodeId;
use dfs_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Dfs, Error, cluster::metadata};

/// Position in the stream of changes up to which this client has received them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WatchCursor {
    epoch: u64,
    number: u64,
}

/// Changes made by others.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// The leader no longer knows which changes were made: everything that is cached may be out of date.
    pub is_reset: bool,
    /// Directory and name of each entry that was created, removed or replaced.
    pub entries: Vec<(InodeId, Vec<u8>)>,
    /// Inodes whose attributes or content have changed, and deleted ones.
    pub inodes: Vec<InodeId>,
    /// All changes acknowledged before this moment were received; `None` if there are more to ask for.
    pub as_of: Option<std::time::Instant>,
}

impl Dfs {
    /// Returns the changes after `cursor`, and moves it forward. Without changes it waits for `wait`, at most a second.
    /// With `own` the result includes the changes made by this client.
    ///
    /// # Errors
    /// No leader answers before `deadline`. Earlier results stay valid until their time is up.
    ///
    /// # Cancel safety
    /// If the call is dropped, `cursor` does not move.
    pub async fn watch(
        &self,
        cursor: &mut WatchCursor,
        own: bool,
        wait: Duration,
        deadline: std::time::Instant,
    ) -> Result<Changes, Error> {
        let cluster = &self.shared.cluster;
        let session = cluster.session().await?;
        let request = v1::WatchRequest {
            session_id: if own { 0 } else { session.id.0 },
            epoch: cursor.epoch,
            number: cursor.number,
            wait_ms: u64::try_from(wait.as_millis()).unwrap_or(0),
        };
        // Start of the attempt that was answered.
        let asked = Mutex::new(std::time::Instant::now());
        let what = || "watching for changes".to_owned();
        let ask = |channel, request| {
            *asked.lock() = std::time::Instant::now();
            async move { metadata(channel).watch(request).await }
        };
        let answer = cluster
            .call_until(Instant::from_std(deadline), &what, request, ask)
            .await;
        let answer = answer.map_err(|failed| failed.error)?;
        *cursor = WatchCursor {
            epoch: answer.epoch,
            number: answer.number,
        };
        let asked = *asked.lock();
        Ok(Changes {
            is_reset: answer.reset,
            entries: answer
                .entries
                .into_iter()
                .map(|entry| (InodeId(entry.parent), entry.name.to_vec()))
                .collect(),
            inodes: answer.inodes.into_iter().map(InodeId).collect(),
            as_of: answer
                .complete
                .then(|| asked + Duration::from_micros(answer.as_of_us)),
        })
    }
}
