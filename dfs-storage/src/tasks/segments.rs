//! The background task that maintains segments, the append-only files in which a volume packs small
//! chunks. It seals full segments with a footer, adds them to the index file, and reclaims the
//! space of deleted chunks.
//!
//! Each volume runs one task at a time. A round without work does no I/O.

use dfs_proto::v1::IoClass;
use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use crate::{engine::VolumeEngine, io_queue::IoSize, node::StorageNode, volume::Volume};

/// Pause between maintenance rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Deadline for sealing the segments at shutdown.
const SEAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Spawns a maintenance task for each volume, which runs until the node stops.
pub(crate) fn start(node: &Arc<StorageNode>) {
    for volume in node.volumes().iter() {
        let span = tracing::error_span!("segments", disk = %volume.path().display());
        node.tasks()
            .spawn_job(span, run(node.clone(), volume.clone()));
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
            match volume
                .run_in_background(move |engine| engine.maintain(task))
                .await
            {
                Ok(damaged) => {
                    for id in damaged {
                        node.verify_queue().suspect(id);
                    }
                }
                Err(_) if !volume.is_writable() => break,
                Err(error) => {
                    tracing::warn!(?task, %error, "segment maintenance failed; it will be retried");
                }
            }
        }
    }
}

/// Seals the segments of all writable volumes at shutdown. Segments that stay unsealed are scanned
/// at the next start.
pub(crate) async fn seal_all(node: &StorageNode) {
    let writable = node.volumes().iter().filter(|volume| volume.is_writable());
    let jobs = writable.map(|volume| async move {
        if let Err(error) = volume
            .run(IoClass::Client, IoSize::Small, VolumeEngine::seal_segments)
            .await
        {
            tracing::info!(%error, "cannot seal a segment; the next start will scan it");
        }
    });
    if timeout(SEAL_TIMEOUT, futures::future::join_all(jobs))
        .await
        .is_err()
    {
        tracing::info!("sealing the segments timed out; the next start will scan them");
    }
}
