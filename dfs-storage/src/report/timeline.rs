//! Remembers the latest position in the metadata's Raft log that this node has heard of, and saves
//! it on the volumes. The position names a log index and the leader process that proposed the
//! entry. The history of such positions is the metadata's *timeline*.
//!
//! The node sends the position with every registration and heartbeat. A leader whose timeline lacks
//! the position was started from old data. It does not know the newer files, and so must not delete
//! the chunks that it does not know.
//!
//! The position also reveals old data on this node. Heartbeats report a position that all volumes
//! have saved, and the leader refuses the node if it later registers with an older one.

use std::{sync::Arc, time::Duration};

use dfs_proto::v1::TimelinePosition;
use tokio::sync::watch;

use crate::{node::StorageNode, volume::Volume};

/// Minimum time between two saves. The position changes with nearly every heartbeat response.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// The latest position, which a background task saves.
pub(crate) struct TimelineWitness {
    position: watch::Sender<Option<TimelinePosition>>,
    oldest_saved: watch::Receiver<Option<TimelinePosition>>,
}

impl TimelineWitness {
    /// Starts with the position that was read from the volumes.
    pub(crate) fn start(node: &Arc<StorageNode>, saved: Option<TimelinePosition>) -> Self {
        let (position, changes) = watch::channel(saved);
        let (saves, oldest_saved) = watch::channel(None);
        let span = tracing::error_span!("timeline");
        node.tasks()
            .spawn_job(span, save_changes(node.clone(), changes, saves));
        Self {
            position,
            oldest_saved,
        }
    }

    pub(super) fn position(&self) -> Option<TimelinePosition> {
        *self.position.borrow()
    }

    /// Returns the oldest of the positions that this process has saved on the volumes, including
    /// those that are offline. Returns `None` until it has saved a position on every volume.
    pub(super) fn oldest_saved(&self) -> Option<TimelinePosition> {
        *self.oldest_saved.borrow()
    }

    /// Replaces the position by that from a heartbeat response. The leader's timeline must contain
    /// the current position.
    pub(super) fn advance(&self, position: TimelinePosition) {
        self.position
            .send_if_modified(|current| current.replace(position) != Some(position));
    }
}

/// Saves the position on one volume at a time. The volumes take turns, so that each has a recent
/// position, but a node with many disks does not sync all of them every few seconds.
async fn save_changes(
    node: Arc<StorageNode>,
    mut changes: watch::Receiver<Option<TimelinePosition>>,
    oldest_saved: watch::Sender<Option<TimelinePosition>>,
) {
    let volumes: Vec<_> = node.volumes().iter().cloned().collect();
    let mut saved: Vec<Option<TimelinePosition>> = vec![None; volumes.len()];
    let mut turns = (0..volumes.len()).cycle();
    while changes.changed().await.is_ok() {
        // Ends when every volume has the latest position or has failed to save it.
        let mut skipped = 0;
        while skipped < volumes.len()
            && let Some(turn) = turns.next()
        {
            let latest = *changes.borrow_and_update();
            if let Some(position) = latest
                && saved[turn] != latest
                && save(&node, &volumes[turn], position).await
            {
                saved[turn] = latest;
                let oldest = saved
                    .iter()
                    .min_by_key(|saved| saved.map(|position| (position.epoch, position.index)));
                oldest_saved.send_replace(oldest.copied().flatten());
                skipped = 0;
                tokio::time::sleep(SAVE_INTERVAL).await;
            } else {
                skipped += 1;
            }
        }
    }
}

/// Returns whether `position` is durable on `volume`.
async fn save(node: &StorageNode, volume: &Arc<Volume>, position: TimelinePosition) -> bool {
    let volume = volume.clone();
    let saved = node.run_blocking(move || volume.save_timeline_position(position));
    // A failure is logged only at debug level, because the volume monitor reports failed and full
    // disks.
    let error = match saved.await {
        Ok(Ok(is_saved)) => return is_saved,
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::debug!(error, "cannot save the timeline position");
    false
}
