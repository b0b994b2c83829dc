//! Remembers how far the metadata had advanced when this node last heard from a leader.
//!
//! The node sends the position with every registration and heartbeat. A leader that lacks it was
//! started from old data, and must not delete the chunks that it does not know.

use std::{sync::Arc, time::Duration};

use dfs_proto::v1::TimelinePosition;
use tokio::sync::watch;

use crate::node::StorageNode;

/// Minimum time between two saves. The position changes with nearly every heartbeat response.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// The latest position, which a background task saves.
pub(crate) struct TimelineWitness {
    position: watch::Sender<Option<TimelinePosition>>,
}

impl TimelineWitness {
    /// Starts with the position that was read from the volumes.
    pub(crate) fn start(node: &Arc<StorageNode>, saved: Option<TimelinePosition>) -> Self {
        let (position, changes) = watch::channel(saved);
        let span = tracing::error_span!("timeline");
        node.tasks()
            .spawn_job(span, save_changes(node.clone(), changes));
        Self { position }
    }

    pub(super) fn position(&self) -> Option<TimelinePosition> {
        *self.position.borrow()
    }

    /// Adopts the position of a leader whose history contains the current one.
    pub(super) fn advance(&self, position: TimelinePosition) {
        self.position
            .send_if_modified(|current| current.replace(position) != Some(position));
    }
}

/// Saves each position on one volume. The volumes take turns, so that all have a recent one, but a
/// node with many disks does not sync all of them every few seconds.
async fn save_changes(
    node: Arc<StorageNode>,
    mut changes: watch::Receiver<Option<TimelinePosition>>,
) {
    let volumes: Vec<_> = node.volumes().iter().cloned().collect();
    let mut turns = volumes.iter().cycle();
    while changes.changed().await.is_ok() {
        let Some(position) = *changes.borrow_and_update() else {
            continue;
        };
        for volume in turns.by_ref().take(volumes.len()) {
            let volume = volume.clone();
            let saved = node
                .pool()
                .run(move || volume.save_timeline_position(position));
            // The volume monitor reports failed and full disks.
            let error = match saved.await {
                Ok(Ok(true)) => break,
                Ok(Ok(false)) => continue,
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            tracing::debug!(error, "cannot save the timeline position");
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}
