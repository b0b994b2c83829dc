//! Counts the chunk files of each volume after it was opened, and saves the totals for the next
//! start.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::{engine::VolumeEngine, node::StorageNode, volume::Volume};

/// Pause while there is nothing to do.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after an error. Frequent errors would take the volume offline.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Spawns a task for each volume, which runs until the node stops.
pub(crate) fn start(node: &Arc<StorageNode>) {
    for volume in node.volumes().iter() {
        let span = tracing::error_span!("file_count", disk = %volume.path().display());
        node.tasks().spawn_job(span, run(volume.clone()));
    }
}

async fn run(volume: Arc<Volume>) {
    loop {
        let Ok(true) = volume.with_engine(|engine| Ok(engine.needs_count())) else {
            sleep(IDLE_INTERVAL).await;
            continue;
        };
        if let Err(error) = volume.run_in_background(VolumeEngine::count_files).await {
            tracing::warn!(%error, "cannot update the usage of a disk; retrying in {RETRY_DELAY:?}");
            sleep(RETRY_DELAY).await;
        }
    }
}
