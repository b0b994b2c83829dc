//! Counts the chunk files of each volume after it was opened, and saves the totals for the next
//! start. On a node with several volumes, also loads the filters that direct lookups to one of them.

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
        node.tasks()
            .spawn_job(span, run(node.clone(), volume.clone()));
    }
}

async fn run(node: Arc<StorageNode>, volume: Arc<Volume>) {
    let uses_filter = node.volumes().iter().nth(1).is_some();
    let has_work =
        |engine: &VolumeEngine| engine.needs_count() || (uses_filter && !engine.is_filter_loaded());
    let step = move |engine: &VolumeEngine| {
        if uses_filter {
            engine.load_filter()?;
        }
        engine.count_files()
    };
    loop {
        let Ok(true) = volume.with_engine(|engine| Ok(has_work(engine))) else {
            sleep(IDLE_INTERVAL).await;
            continue;
        };
        if let Err(error) = volume.run_in_background(step).await {
            tracing::warn!(%error, "cannot count the chunks of a disk; retrying in {RETRY_DELAY:?}");
            sleep(RETRY_DELAY).await;
        }
    }
}
