//! Monitors the disks: takes out those that have failed, and brings back those that work again.
//!
//! Each disk is probed every few seconds, and at once after an error. Probes do not use the disk pool, because all its
//! threads may be waiting for the disk in question. [`crate::disks`] decides what follows from them.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use dfs_common::{
    ChunkId, Uuid,
    disk::{DiskEvent, DiskNotice},
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::{
    data_dir::Trouble,
    disks::{Disk, Disks, Verdict},
    engine::{ChunkEngine as _, EngineError},
    node::Node,
    scrub::{Scrub, catch_up},
};

/// Time between two probes of a healthy disk.
const EVERY: Duration = Duration::from_secs(5);
/// Time between two probes that write.
const WRITE_EVERY: Duration = Duration::from_secs(30);
/// Time between two probes of a disk that is not healthy.
const SOON: Duration = Duration::from_secs(1);
/// A probe that has not returned after this time counts as failed, but is still waited for.
const PATIENCE: Duration = Duration::from_secs(15);

/// Ids listed at once, of all disks together.
const IDS: usize = 4096;

/// Starts to monitor the disks, until the node stops. `uuid` is that of the node.
pub fn start(node: &Arc<Node>, uuid: Uuid) {
    for scrub in &node.scrubs {
        node.spawn_until_stop(work(node.clone(), scrub.clone(), uuid));
    }
    // A disk may have been repaired while the node was stopped.
    clean_up(node, None);
}

type Probing = JoinHandle<Result<(), Trouble>>;

async fn work(node: Arc<Node>, scrub: Arc<Scrub>, uuid: Uuid) {
    let disk = scrub.disk().clone();
    let mut under_way: Option<Probing> = None;
    let mut pause = EVERY;
    let mut since_written = Duration::ZERO;
    loop {
        let troubled = tokio::select! {
            () = sleep(pause) => pause == SOON,
            () = disk.troubled(), if pause == EVERY => true,
        };
        since_written += pause;
        let write = troubled || since_written >= WRITE_EVERY;
        if write {
            since_written = Duration::ZERO;
        }
        let probing = under_way
            .take()
            .unwrap_or_else(|| probe(&disk, uuid, write));
        let probed = finish(probing, &mut under_way).await;
        let is_well = matches!(probed, Ok(()) | Err(Trouble::Full | Trouble::Unknown));
        pause = if is_well && disk.failure().is_none() {
            EVERY
        } else {
            SOON
        };
        match disk.judge(probed) {
            Some(Verdict::TakeOut(reason)) => take_out(&node, &disk, &reason),
            Some(Verdict::BringBack) => bring_back(&node, &scrub, uuid).await,
            None => {}
        }
        if disk.was_reduced() {
            tracing::warn!(disk = %disk.path().display(), "directories of chunks were removed: listing what is left");
            node.changes.want_inventory();
            report_missing(&node, node.changes.latest());
        }
    }
}

fn probe(disk: &Arc<Disk>, uuid: Uuid, write: bool) -> Probing {
    let disk = disk.clone();
    dfs_proto::machine::spawn_blocking(move || disk.probe(uuid, write))
}

/// The result of a probe. If there is none in time, the probe is kept: a second one would hang as well.
async fn finish(mut probing: Probing, under_way: &mut Option<Probing>) -> Result<(), Trouble> {
    match timeout(PATIENCE, &mut probing).await {
        Ok(Ok(probed)) => probed,
        Ok(Err(error)) => Err(Trouble::Error(error.to_string())),
        Err(_) => {
            *under_way = Some(probing);
            Err(Trouble::Gone(format!(
                "it has not answered for {} s",
                PATIENCE.as_secs()
            )))
        }
    }
}

fn take_out(node: &Arc<Node>, disk: &Disk, reason: &str) {
    disk.take_out(reason);
    let path = disk.path().display().to_string();
    tracing::error!(
        disk = path,
        reason,
        chunks = disk.lost(),
        "a disk has failed and was taken out; its chunks are reported as lost"
    );
    if !node.disks.any_works() {
        tracing::error!(
            "every disk of this node has failed: it serves nothing until one works again"
        );
    }
    let what = DiskEvent::Failed {
        reason: reason.to_owned(),
        copies: disk.lost(),
    };
    node.changes.notice(DiskNotice {
        id: disk.id(),
        path,
        what,
    });
    node.changes.want_inventory();
    report_missing(node, node.changes.latest());
}

/// Reports by name, in the background, which of these chunks are not here. Metadata compares an inventory with its
/// record, which lacks the chunks of files that are still being written.
pub fn report_missing(node: &Arc<Node>, ids: Vec<ChunkId>) {
    if ids.is_empty() {
        return;
    }
    let worker = node.clone();
    node.spawn_until_stop(async move {
        let disks = worker.disks.clone();
        let changes = worker.changes.clone();
        let look = move || {
            let is_missing =
                |id: &ChunkId| matches!(disks.holder(*id), Ok(None) | Err(EngineError::NoDisk));
            // Reported one by one, so that the report of a copy that is stored meanwhile comes later.
            ids.into_iter()
                .filter(is_missing)
                .for_each(|id| changes.removed(id));
        };
        match worker.pool.run(look).await {
            Ok(()) => worker.changes.wake(),
            Err(error) => tracing::debug!(%error, "missing chunks are left to the inventory"),
        }
    });
}

async fn bring_back(node: &Arc<Node>, scrub: &Arc<Scrub>, uuid: Uuid) {
    let disk = scrub.disk().clone();
    let path = disk.path().display().to_string();
    let name = node.name.clone();
    let membership = node.membership.get().copied();
    let back = {
        let scrub = scrub.clone();
        dfs_proto::machine::spawn_blocking(move || {
            scrub.disk().bring_back(uuid, &name, membership)?;
            scrub.reload();
            Ok::<(), String>(())
        })
    };
    let error = match back.await {
        Ok(Ok(())) => {
            tracing::warn!(disk = path, "a disk works again; its chunks count again");
            catch_up(&node.scrubs);
            // At this notice, metadata forgets which copies the node has lost. So none that may be back is named after
            // it, and those that are still missing are named again.
            node.changes.drop_unsent_losses();
            node.changes.notice(DiskNotice {
                id: disk.id(),
                path,
                what: DiskEvent::Returned,
            });
            node.changes.want_inventory();
            report_missing(node, node.changes.latest_lost());
            clean_up(node, Some(disk.id()));
            return;
        }
        Ok(Err(error)) => error,
        Err(error) => error.to_string(),
    };
    tracing::warn!(
        disk = path,
        error,
        "a disk that seemed to work again cannot be used"
    );
    disk.stays_out();
}

/// Starts to delete the copies that are on this node twice. In the background, because it may take hours and the disks
/// must be monitored meanwhile.
fn clean_up(node: &Arc<Node>, returned: Option<Uuid>) {
    if node.disks.iter().nth(1).is_some() {
        node.spawn_until_stop(drop_doubles(node.clone(), returned));
    }
}

/// Deletes all copies but one of each chunk that is on several disks of this node: while a disk was away, its chunks
/// were copied to others. They would count once but take space twice. The copy that stays is verified first. It is not
/// on the disk that was away: that one is `returned`, or if this is unknown, the disk with the older copy.
async fn drop_doubles(node: Arc<Node>, returned: Option<Uuid>) {
    let _alone = node.disks.doubles.lock().await;
    let mut cursor = None;
    let mut dropped = 0_u64;
    let mut last = false;
    while !last {
        let disks = node.disks.clone();
        let after = cursor;
        let ids = match node.pool.run(move || disks.ids(after, IDS)).await {
            Ok(Ok((ids, is_last))) => {
                last = is_last;
                ids
            }
            // The remaining duplicates stay until the next start.
            Ok(Err(error)) => return tracing::warn!(%error, "copies that are there twice stay"),
            Err(error) => return tracing::debug!(%error, "copies that are there twice stay"),
        };
        cursor = ids.last().copied();
        for id in ids
            .chunk_by(|a, b| a == b)
            .filter(|same| same.len() > 1)
            .map(|same| same[0])
        {
            let disks = node.disks.clone();
            match node
                .pool
                .run(move || drop_double(&disks, returned, id))
                .await
            {
                Ok(Ok(true)) => dropped += 1,
                Ok(Ok(false)) => {}
                Ok(Err(error)) => {
                    tracing::warn!(chunk = %id, %error, "a copy that is there twice stays")
                }
                Err(error) => {
                    tracing::debug!(chunk = %id, %error, "a copy that is there twice stays")
                }
            }
        }
    }
    if dropped > 0 {
        tracing::info!(chunks = dropped, "duplicate copies were deleted");
    }
}

fn drop_double(disks: &Disks, returned: Option<Uuid>, id: ChunkId) -> Result<bool, EngineError> {
    let mut holders = Vec::new();
    for disk in disks.iter().filter(|disk| disk.failure().is_none()) {
        if disk.with(|engine| engine.contains(id))? {
            holders.push(disk);
        }
    }
    let stored = |disk: &Disk| disk.with(|engine| engine.stored_ns(id)).ok().flatten();
    holders.sort_by_cached_key(|disk| (Some(disk.id()) == returned, Reverse(stored(disk))));
    let Some((stays, others @ [_, ..])) = holders.split_first() else {
        return Ok(false);
    };
    stays.with(|engine| engine.verify(id))?;
    for other in others {
        other.with(|engine| engine.delete(id))?;
    }
    Ok(true)
}
