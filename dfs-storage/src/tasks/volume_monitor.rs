//! The volume monitor: takes failed volumes offline and brings recovered ones back online.
//!
//! A *probe* is a health check that reads, and sometimes writes, a small file. Each volume is
//! probed every few seconds, and immediately after an I/O error. Probes bypass the I/O queue,
//! because its jobs may be blocked on the disk being probed. [`crate::volume`] evaluates the
//! results.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use dfs_proto::v1::IoClass;
use dfs_rpc::platform::BlockingTask;
use dfs_types::{ChunkId, Uuid, disk_report::DiskEventKind};
use tokio::time::{sleep, timeout};

use crate::{
    engine::EngineError,
    io_queue::IoSize,
    node::StorageNode,
    scrub::{Scrubber, catch_up},
    volume::{HealthAction, ProbeError, ProbeKind, Volume, VolumeError, set::VolumeSet},
};

/// Probe intervals between two probes that include a write test.
const INTERVALS_PER_WRITE_PROBE: u32 = 6;
/// Probes of an unhealthy volume per probe interval.
const UNHEALTHY_PROBES_PER_INTERVAL: u32 = 5;
/// Time after which a probe is considered failed. The probe keeps running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Number of ids per listing, across all volumes.
const IDS_PER_LISTING: usize = 4096;

/// Spawns a monitor for each volume. `uuid` is the uuid of the node, and `interval` the time
/// between two probes of a healthy volume.
pub(crate) fn start(node: &Arc<StorageNode>, uuid: Uuid, interval: Duration) {
    for scrubber in node.scrubbers() {
        let span =
            tracing::error_span!("volume_monitor", disk = %scrubber.volume().path().display());
        node.tasks().spawn_job(
            span,
            monitor(node.clone(), scrubber.clone(), uuid, interval),
        );
    }
    // Look for duplicate replicas now, because an offline volume may have recovered while the node
    // was stopped, and repair may have copied its chunks to another volume.
    start_dedup(node, None);
}

type ProbeHandle = BlockingTask<Result<(), ProbeError>>;

async fn monitor(node: Arc<StorageNode>, scrubber: Arc<Scrubber>, uuid: Uuid, interval: Duration) {
    let volume = scrubber.volume().clone();
    let mut in_flight: Option<ProbeHandle> = None;
    let mut pause = interval;
    let mut since_write_probe = Duration::ZERO;
    loop {
        let is_suspect = tokio::select! {
            () = sleep(pause) => pause < interval || volume.is_stalled(),
            () = volume.wait_for_io_error(), if pause == interval => true,
        };
        since_write_probe += pause;
        let kind = if is_suspect || since_write_probe >= interval * INTERVALS_PER_WRITE_PROBE {
            since_write_probe = Duration::ZERO;
            ProbeKind::Write
        } else {
            ProbeKind::Read
        };
        let probe_task = in_flight
            .take()
            .unwrap_or_else(|| probe(&volume, uuid, kind));
        let probe_result = await_probe(probe_task, &mut in_flight).await;
        let is_healthy = !probe_result
            .as_ref()
            .is_err_and(ProbeError::is_disk_failure);
        pause = if is_healthy && volume.offline_reason().is_none() {
            interval
        } else {
            interval / UNHEALTHY_PROBES_PER_INTERVAL
        };
        match volume.evaluate_probe(probe_result) {
            Some(HealthAction::TakeOffline(reason)) => take_offline(&node, &volume, &reason),
            Some(HealthAction::BringOnline) => bring_online(&node, &scrubber, uuid).await,
            None => {}
        }
        if volume.take_dirs_removed() {
            tracing::warn!(
                "chunk directories or segments were removed or added; requesting a full chunk report"
            );
            node.changes().request_full_report();
            report_missing(&node, node.changes().recent_chunks());
        }
    }
}

fn probe(volume: &Arc<Volume>, uuid: Uuid, kind: ProbeKind) -> ProbeHandle {
    let volume = volume.clone();
    dfs_rpc::platform::spawn_blocking(move || volume.probe(uuid, kind))
}

/// Waits for a probe. On timeout the probe is kept for the next round, because a new one would hang
/// too.
async fn await_probe(
    mut probe_task: ProbeHandle,
    in_flight: &mut Option<ProbeHandle>,
) -> Result<(), ProbeError> {
    match timeout(PROBE_TIMEOUT, &mut probe_task).await {
        Ok(Ok(probe_result)) => probe_result,
        Ok(Err(error)) => Err(ProbeError::Io(error.into())),
        Err(_) => {
            *in_flight = Some(probe_task);
            Err(ProbeError::TimedOut(PROBE_TIMEOUT))
        }
    }
}

fn take_offline(node: &Arc<StorageNode>, volume: &Volume, reason: &str) {
    volume.take_offline(reason);
    tracing::error!(
        reason,
        chunks = volume.lost_chunks(),
        "a disk has failed and was taken offline; its chunks are reported as lost"
    );
    if !node.volumes().any_online() {
        tracing::error!(
            "every disk of this node has failed; it cannot serve requests until one recovers"
        );
    }
    let kind = DiskEventKind::Failed {
        reason: reason.to_owned(),
        replicas: volume.lost_chunks(),
    };
    node.changes().record_event(volume.event(kind));
    node.changes().request_full_report();
    report_missing(node, node.changes().recent_chunks());
}

/// Checks in the background whether the chunks `ids` still exist, and reports the missing ones.
///
/// A full chunk report does not reveal the loss of a chunk whose file a client has not committed
/// yet, because the metadata does not list that chunk's replicas. Callers therefore pass the chunks
/// that were stored recently.
pub(crate) fn report_missing(node: &Arc<StorageNode>, ids: Vec<ChunkId>) {
    if ids.is_empty() {
        return;
    }
    let worker = node.clone();
    let span = tracing::error_span!(parent: None, "report_missing");
    node.tasks().spawn_job(span, async move {
        let checker = worker.clone();
        let check = move || {
            // Report each chunk right after its check. If a concurrent write stores the chunk
            // again, the write's report then comes later, and overrides the loss.
            for id in ids {
                if let Ok(None) | Err(EngineError::AllVolumesOffline) = checker.volumes().locate(id) {
                    checker.changes().record_removed(id);
                }
            }
        };
        match worker.run_blocking(check).await {
            Ok(()) => worker.changes().wake(),
            Err(error) => tracing::debug!(%error, "cannot check for missing chunks; the full chunk report will reveal them"),
        }
    });
}

async fn bring_online(node: &Arc<StorageNode>, scrubber: &Arc<Scrubber>, uuid: Uuid) {
    let volume = scrubber.volume().clone();
    let name = node.name().to_owned();
    let membership = node.membership();
    let recovery = {
        let scrubber = scrubber.clone();
        dfs_rpc::platform::spawn_blocking(move || {
            scrubber.volume().bring_online(uuid, &name, membership)?;
            scrubber.reload();
            Ok::<(), VolumeError>(())
        })
    };
    let error = match recovery.await {
        Ok(Ok(())) => {
            tracing::warn!("a disk is back online; its chunks are available again");
            catch_up(node.scrubbers());
            // The `Recovered` event makes the leader forget which replicas this node has lost. Drop
            // the loss reports that have not been sent yet: they may be outdated now, and would
            // reach the leader after the event. `report_missing` then reports the chunks that are
            // still missing.
            node.changes().discard_unsent_losses();
            node.changes()
                .record_event(volume.event(DiskEventKind::Recovered));
            node.changes().request_full_report();
            report_missing(node, node.changes().recently_lost());
            start_dedup(node, Some(volume.id()));
            return;
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::warn!(error, "cannot bring a disk back online");
    volume.record_failed_recovery();
}

/// Starts deleting duplicate replicas. Runs in the background, because it can take hours and
/// monitoring must continue.
fn start_dedup(node: &Arc<StorageNode>, recovered_volume: Option<Uuid>) {
    if node.volumes().iter().nth(1).is_some() {
        let span = tracing::error_span!(parent: None, "delete_duplicates");
        node.tasks()
            .spawn_job(span, delete_duplicates(node.clone(), recovered_volume));
    }
}

/// Deletes all but one replica of each chunk that is on several writable volumes.
///
/// Duplicates arise when repair recreates the chunks of an offline volume on the same node. The
/// newest replica that is not on `recovered_volume` is verified and kept.
async fn delete_duplicates(node: Arc<StorageNode>, recovered_volume: Option<Uuid>) {
    let _guard = node.volumes().lock_dedup().await;
    let mut cursor = None;
    let mut dropped = 0_u64;
    let mut last = false;
    while !last {
        let listing = node.volumes().ids(cursor, IDS_PER_LISTING);
        let ids;
        (ids, last) = match listing.await {
            Ok(listed) => listed,
            // The remaining duplicates stay until the next start.
            Err(error) => return log_dedup_error(None, &error),
        };
        cursor = ids.last().copied();
        for same in ids.chunk_by(ChunkId::eq) {
            let [id, _, ..] = *same else { continue };
            match node
                .with_chunk(id, IoClass::Background, IoSize::Large, move |volumes| {
                    delete_duplicate(volumes, recovered_volume, id)
                })
                .await
            {
                Ok(is_deleted) => dropped += u64::from(is_deleted),
                Err(error) => log_dedup_error(Some(id), &error),
            }
        }
    }
    if dropped > 0 {
        tracing::info!(chunks = dropped, "deleted duplicate replicas");
    }
}

fn log_dedup_error(chunk: Option<ChunkId>, error: &EngineError) {
    let chunk = chunk.map(tracing::field::display);
    // The I/O queue fails a job at shutdown, when its volume goes offline, or when the job panics.
    // The first is expected, and the other two have already been reported.
    if matches!(error, EngineError::Queue(_)) {
        tracing::debug!(chunk, %error, "cannot delete duplicate replicas");
    } else {
        tracing::warn!(chunk, %error, "cannot delete duplicate replicas");
    }
}

fn delete_duplicate(
    volumes: &VolumeSet,
    recovered_volume: Option<Uuid>,
    id: ChunkId,
) -> Result<bool, EngineError> {
    let mut replicas = Vec::new();
    for volume in volumes.iter().filter(|volume| volume.is_writable()) {
        if volume.with_engine(|engine| engine.contains(id))? {
            replicas.push(volume);
        }
    }
    replicas.sort_by_cached_key(|volume| {
        let stored_ns = volume.with_engine(|engine| engine.stored_ns(id));
        (
            Some(volume.id()) == recovered_volume,
            Reverse(stored_ns.ok().flatten()),
        )
    });
    let Some((kept_volume, others @ [_, ..])) = replicas.split_first() else {
        return Ok(false);
    };
    kept_volume.with_engine(|engine| engine.verify(id))?;
    for other in others {
        other.with_engine(|engine| engine.delete(id))?;
    }
    Ok(true)
}
