//! Maintains the quarantine, the directory in which each volume keeps its corrupt replicas.
//! Restores replicas that have become readable, and enforces the retention and size limits.
//!
//! A replica that is unreadable for half a minute is quarantined even if it is the last replica of
//! its chunk. The cause may be transient (a cable, a controller reset), so quarantined replicas are
//! re-verified periodically while the chunk has no live replica.
//!
//! A corrupt replica may be the best data left: three replicas that are corrupt in different places
//! can be merged by hand. A quarantined replica is therefore deleted only if the chunk is
//! unreferenced or another node has just verified an intact replica. Otherwise it is kept
//! regardless of the limits.
//!
//! For an erasure-coded stripe, this merging is automatic. When the stripe has too few intact
//! chunks (*members*) for a normal rebuild, this task decodes a quarantined member block by block,
//! from the blocks that are still intact.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::{self, NodeAddress, id_bytes},
    status::RpcError,
    v1::{self, IoClass, storage_service_client::StorageServiceClient},
};
use dfs_rpc::leader::LeaderClient;
use dfs_rpc::with_timeout;
use dfs_types::{ChunkId, checksum, erasure::Stripe, node::NodeState};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    engine::{ChunkInfo, QuarantinedFile, SpaceClass, VolumeEngine},
    node::StorageNode,
    service::{decode::ChunkDecoder, replica, write_path::WritePath},
    volume::Volume,
};

/// Interval between maintenance rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum interval between the starts of two rounds. Each quarantined replica triggers a round,
/// and a failing disk quarantines one replica after another.
const ROUND_INTERVAL_MIN: Duration = Duration::from_secs(3);
/// Maximum number of replicas purged per round. Each requires a full read of another replica.
const PURGE_BATCH_MAX: usize = 128;
/// Maximum number of chunks per location request.
const LOCATE_BATCH_MAX: usize = 4096;
/// Time budget per round for failed re-reads. A bad sector can block its disk for seconds.
const FAILED_READ_BUDGET: Duration = Duration::from_secs(10);
/// Retry delay after a slow failed read, as a multiple of the duration of that read.
const BACKOFF_FACTOR: u32 = 20;
/// Maximum expected time to read a replica from a healthy disk.
const NORMAL_READ_TIME: Duration = Duration::from_secs(1);
/// Timeout of requests to the leader and to other storage nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Retention limits of the quarantine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QuarantineLimits {
    /// How long replicas are retained.
    pub(crate) retention: Duration,
    /// Maximum bytes per volume.
    pub(crate) bytes: u64,
}

/// Spawns the maintenance task, which runs until the node stops.
pub(crate) fn start(writes: &Arc<WritePath>, meta: &Arc<LeaderClient>, limits: QuarantineLimits) {
    writes.node().tasks().spawn_job(
        tracing::error_span!("quarantine"),
        run(writes.clone(), meta.clone(), limits),
    );
}

async fn run(writes: Arc<WritePath>, meta: Arc<LeaderClient>, limits: QuarantineLimits) {
    let node = writes.node().clone();
    // Chunks that had no intact replica at the last check. Later rounds skip these chunks, which
    // could otherwise fill every purge batch.
    let mut retained = HashSet::new();
    let mut failed_reads = HashMap::new();
    loop {
        let earliest_next = Instant::now() + ROUND_INTERVAL_MIN;
        for volume in node.volumes().iter().filter(|volume| volume.is_writable()) {
            if let Err(error) = restore(&writes, &meta, volume, &mut failed_reads).await {
                tracing::info!(disk = %volume.path().display(), %error, "cannot check the quarantine for restorable replicas");
            }
            if let Err(error) = purge(&node, &meta, volume, limits, &mut retained).await {
                tracing::info!(disk = %volume.path().display(), %error, "cannot purge the quarantine");
            }
        }
        tokio::select! {
            () = sleep(ROUND_INTERVAL) => {}
            () = node.changes().wait_for_reported_quarantine() => sleep_until(earliest_next).await,
        }
    }
}

/// Verifies the quarantined replicas of chunks that no live node has, and restores the intact
/// replicas. If the node crashes before reporting a restored replica, the next full chunk report
/// includes it. `failed_reads` holds the time and duration of the last failed read of each chunk.
async fn restore(
    writes: &WritePath,
    meta: &Arc<LeaderClient>,
    volume: &Arc<Volume>,
    failed_reads: &mut HashMap<ChunkId, (Instant, Duration)>,
) -> Result<(), RpcError> {
    let node = writes.node();
    let mut candidates = Vec::new();
    let mut broken_stripes = Vec::new();
    let quarantined = volume.run_in_background(VolumeEngine::quarantined).await?;
    for replicas in quarantined.chunks(LOCATE_BATCH_MAX) {
        let located = locate(meta, replicas.iter().map(|replica| replica.id)).await?;
        for stripe in &located.stripes {
            let is_live = |member: &&v1::ChunkRef| located.live_replicas(member).next().is_some();
            let live = stripe.members.iter().filter(is_live).count();
            let stripe = Stripe::try_from(stripe.clone())?;
            broken_stripes.extend((live < stripe.data_count()).then_some(stripe));
        }
        let lost = located
            .chunks
            .iter()
            .filter(|chunk| located.live_replicas(chunk).next().is_none());
        let lost = lost
            .map(|chunk| convert::chunk_id(&chunk.chunk_id))
            .collect::<Result<HashSet<_>, _>>()?;
        candidates.extend(
            replicas
                .iter()
                .filter(|replica| lost.contains(&replica.id))
                .cloned(),
        );
    }

    candidates.retain(|replica| {
        failed_reads.get(&replica.id).is_none_or(|(at, duration)| {
            *duration < NORMAL_READ_TIME || at.elapsed() >= *duration * BACKOFF_FACTOR
        })
    });
    candidates.sort_by_key(|replica| failed_reads.get(&replica.id).copied());
    let mut failed_read_time = Duration::ZERO;
    for replica in candidates {
        if failed_read_time >= FAILED_READ_BUDGET {
            break;
        }
        let id = replica.id;
        let started = Instant::now();
        let Some(info) = volume
            .run_in_background(move |engine| engine.restore(&replica))
            .await?
        else {
            let duration = started.elapsed();
            failed_reads.insert(id, (Instant::now(), duration));
            failed_read_time += duration;
            if let Some(stripe) = broken_stripes.iter().find(|s| s.index_of(id).is_some()) {
                match reassemble(writes, meta, stripe, id).await {
                    Ok(()) => tracing::info!(chunk = %id, "reassembled a member of a stripe"),
                    Err(error) => {
                        tracing::info!(chunk = %id, %error, "cannot reassemble a member of a stripe")
                    }
                }
            }
            continue;
        };
        failpoint::hit(Failpoint::ReplicaReinstated);
        tracing::warn!(chunk = %id, "restored an intact replica from quarantine");
        failed_reads.remove(&id);
        node.changes().record_added(info.entry());
        node.changes().wake();
    }
    Ok(())
}

/// Decodes the member `id` from the intact blocks of its stripe, and stores it.
async fn reassemble(
    writes: &WritePath,
    meta: &Arc<LeaderClient>,
    stripe: &Stripe,
    id: ChunkId,
) -> Result<(), RpcError> {
    let node = writes.node();
    let budget = node.budgets().jobs(IoClass::UrgentRepair);
    let _memory = budget.acquire(stripe.member_length().into()).await;
    let decoder = ChunkDecoder::new(Arc::clone(node), Arc::clone(meta), IoClass::UrgentRepair);
    let data = decoder.decode_whole(id).await?;
    let upload_id = stripe.id.upload_id();
    let describe = move || {
        let info = ChunkInfo {
            id,
            upload_id,
            length: data.len() as u32,
            sha256: checksum::sha256(&data),
            block_crcs: checksum::block_crcs(&data),
        };
        (info, data)
    };
    let (info, data) = node.run_blocking(describe).await?;
    replica::store_local(
        writes,
        info,
        SpaceClass::Reclaiming,
        IoClass::UrgentRepair,
        data.into(),
    )
    .await
}

async fn purge(
    node: &Arc<StorageNode>,
    meta: &LeaderClient,
    volume: &Arc<Volume>,
    limits: QuarantineLimits,
    retained: &mut HashSet<ChunkId>,
) -> Result<(), RpcError> {
    let quarantined = volume.run_in_background(VolumeEngine::quarantined).await?;
    let excess = select_over_limit(quarantined, limits, SystemTime::now());
    let mut excess = select_purge_batch(excess, retained);
    if excess.is_empty() {
        return Ok(());
    }
    let chunks_to_retain = chunks_without_intact_replica(
        node,
        meta,
        excess.iter().map(|replica| replica.id).collect(),
    )
    .await?;
    retained.extend(&chunks_to_retain);
    excess.retain(|replica| !chunks_to_retain.contains(&replica.id));
    for replica in excess {
        let id = replica.id;
        match volume
            .run_in_background(move |engine| engine.remove_quarantined(&replica))
            .await
        {
            Ok(()) => tracing::info!(chunk = %id, "deleted a quarantined replica"),
            Err(error) => {
                tracing::warn!(chunk = %id, %error, "cannot delete a quarantined replica")
            }
        }
    }
    Ok(())
}

/// Selects the next replicas to purge: the oldest in `excess` whose chunks are not in `retained`,
/// the set of chunks that had no intact replica at their last check. Once all of `excess` is in
/// `retained`, removes those chunks from the set, so that they are checked again.
fn select_purge_batch(
    mut excess: Vec<QuarantinedFile>,
    retained: &mut HashSet<ChunkId>,
) -> Vec<QuarantinedFile> {
    if excess.iter().all(|replica| retained.contains(&replica.id)) {
        retained.retain(|id| excess.iter().all(|replica| replica.id != *id));
    }
    excess.retain(|replica| !retained.contains(&replica.id));
    excess.truncate(PURGE_BATCH_MAX);
    excess
}

/// Returns the expired replicas and the oldest ones above the size limit. `replicas` must be sorted
/// oldest first.
fn select_over_limit(
    replicas: Vec<QuarantinedFile>,
    limits: QuarantineLimits,
    now: SystemTime,
) -> Vec<QuarantinedFile> {
    let mut bytes: u64 = replicas.iter().map(|replica| replica.bytes).sum();
    let mut excess = Vec::new();
    for replica in replicas {
        let is_expired = now
            .duration_since(replica.quarantined_at)
            .is_ok_and(|age| age >= limits.retention);
        if is_expired || bytes > limits.bytes {
            bytes -= replica.bytes;
            excess.push(replica);
        }
    }
    excess
}

/// Replica locations of some chunks. Unreferenced chunks are omitted.
struct ChunkLocations {
    chunks: Vec<v1::ChunkRef>,
    stripes: Vec<v1::Stripe>,
    /// The live nodes, by id.
    live: HashMap<u32, NodeAddress>,
}

impl ChunkLocations {
    fn live_replicas(&self, chunk: &v1::ChunkRef) -> impl Iterator<Item = &NodeAddress> {
        chunk.replicas.iter().filter_map(|id| self.live.get(id))
    }
}

/// Requests the replica locations of chunks from the leader.
async fn locate(
    meta: &LeaderClient,
    ids: impl Iterator<Item = ChunkId>,
) -> Result<ChunkLocations, RpcError> {
    let request = v1::GetChunkLocationsRequest {
        chunk_ids: ids.map(|id| id_bytes(id.as_bytes())).collect(),
        ..v1::GetChunkLocationsRequest::default()
    };
    let response = meta.send_within(REQUEST_TIMEOUT, &request).await?;
    let nodes = response
        .nodes
        .into_iter()
        .map(NodeAddress::try_from)
        .collect::<Result<Vec<_>, _>>()?;

    Ok(ChunkLocations {
        chunks: response.chunks,
        stripes: response.stripes,
        live: nodes
            .into_iter()
            .filter(|node| matches!(node.state, NodeState::Alive | NodeState::Draining))
            .map(|node| (node.id.0, node))
            .collect(),
    })
}

/// Returns the referenced chunks that have no intact replica. The replicas that the leader lists
/// may have undetected corruption, so they are verified in turn until one is found intact.
async fn chunks_without_intact_replica(
    node: &StorageNode,
    meta: &LeaderClient,
    ids: Vec<ChunkId>,
) -> Result<HashSet<ChunkId>, RpcError> {
    let cluster = node.member()?.cluster;
    let located = locate(meta, ids.into_iter()).await?;
    let mut without_intact_replica = HashSet::new();
    for chunk in &located.chunks {
        let mut intact = false;
        for peer in located.live_replicas(chunk) {
            let chunk_id = chunk.chunk_id.clone();
            let cluster_id = id_bytes(cluster.as_bytes());
            let request = v1::VerifyChunkRequest {
                chunk_id,
                cluster_id,
                node_id: peer.id.0,
            };
            intact = is_intact(node, &peer.address, request, &chunk.sha256).await;
            if intact {
                break;
            }
        }
        if !intact {
            without_intact_replica.insert(convert::chunk_id(&chunk.chunk_id)?);
        }
    }
    Ok(without_intact_replica)
}

/// Requests a full verification from a node and returns whether its replica is intact.
async fn is_intact(
    node: &StorageNode,
    address: &str,
    request: v1::VerifyChunkRequest,
    sha256: &[u8],
) -> bool {
    let Ok(channel) = node.peers(IoClass::Background).get(address) else {
        return false;
    };
    let mut client = StorageServiceClient::new(channel);
    with_timeout(REQUEST_TIMEOUT, client.verify_chunk(request))
        .await
        .is_ok_and(|replica| replica.sha256 == *sha256)
}
