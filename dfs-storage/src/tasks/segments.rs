//! Segment maintenance: seals full segments and reclaims the space of deleted records.
//!
//! Each volume runs one task at a time. A round without work does no I/O.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use crate::{engine::VolumeEngine, node::StorageNode, volume::Volume};

/// Pause between maintenance rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Deadline for sealing the segments at shutdown.
const SEAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Spawns a maintenance task for each volume, which runs until the node stops.
pub fn start(node: &Arc<StorageNode>) {
    for volume in node.volumes().iter() {
        node.tasks()
            .spawn_until_stop(run(node.clone(), volume.clone()));
    }
}

async fn run(node: Arc<StorageNode>, volume: Arc<Volume>) {
    loop {
        sleep(ROUND_INTERVAL).await;
        if !volume.is_writable() {
            continue;
        }
        let Ok(tasks) = volume.with_engine(|engine| Ok(engine.plan_maintenance())) else {
            continue;
        };
        for task in tasks {
            let job_volume = volume.clone();
            let job = move || job_volume.with_engine(|engine| engine.maintain(task));
            match node.pool().try_run(job).await {
                Ok(damaged) => {
                    for id in damaged {
                        node.verify_queue().suspect(id);
                    }
                }
                Err(_) if !volume.is_writable() => break,
                Err(error) => {
                    tracing::warn!(disk = %volume.path().display(), ?task, %error, "segment maintenance failed; it will be retried");
                }
            }
        }
    }
}

/// Seals the segments of all writable volumes at shutdown. Segments that stay unsealed are scanned at
/// the next start.
pub async fn seal_all(node: &StorageNode) {
    let mut jobs = tokio::task::JoinSet::new();
    for volume in node.volumes().iter() {
        if !volume.is_writable() {
            continue;
        }
        let volume = volume.clone();
        let pool = node.pool().clone();
        jobs.spawn(async move {
            let job = move || volume.with_engine(VolumeEngine::seal_segments);
            if let Err(error) = pool.try_run(job).await {
                tracing::info!(%error, "cannot seal a segment; the next start will scan it");
            }
        });
    }
    if timeout(SEAL_TIMEOUT, jobs.join_all()).await.is_err() {
        tracing::info!("sealing the segments timed out; the next start will scan them");
    }
}
