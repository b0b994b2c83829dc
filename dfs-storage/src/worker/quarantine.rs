//! Takes care of the quarantines: moves copies back that are needed and have become whole, and removes copies that are
//! older than necessary, and the oldest ones if there are too many.
//!
//! A copy that could not be read for half a minute is set aside, even the last one of its chunk. The cause may pass
//! later: a cable is exchanged, a controller restarts. So copies are read again as long as no live node has the chunk.
//!
//! A bad copy may be the best one left of a chunk: three copies that are bad in different places can be combined into a
//! good one by hand. So before a copy is removed, metadata is asked which nodes have the chunk, and these are asked to
//! read it in full. The bad copy is removed only if nothing references the chunk any more, or if a good copy was just
//! read. Otherwise it stays, whatever the limits say.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use dfs_common::{
    ChunkId,
    crash::{self, Point},
    node::NodeState,
};
use dfs_proto::{
    convert::{self, NodeAddress, id_bytes},
    status::{RpcError, within},
    v1::{self, storage_service_client::StorageServiceClient},
};
use tokio::time::{Instant, sleep};

use crate::{
    disks::Disk,
    engine::{EngineError, Held, disk::DiskEngine, quarantine::SetAside},
    meta_client::MetaClient,
    node::Node,
};

/// Time between two rounds. Copies are kept for days, so minutes do not matter.
const EVERY: Duration = Duration::from_secs(600);
/// Most copies that are handled in one round, because another copy is read for each of them.
const ROUND_MAX: usize = 128;
/// Most copies that metadata is asked about at once.
const ASKED_MAX: usize = 4096;
/// How long copies are read again in vain in one round. A bad sector can hold up its disk for seconds.
const VAIN_MAX: Duration = Duration::from_secs(10);
/// After a read in vain that took long, a copy is left alone for this many times as long.
const REST_FACTOR: u32 = 20;
/// How long the read of a copy may take if its disk is well.
const READ_USUAL: Duration = Duration::from_secs(1);
/// How long to wait for an answer from metadata or another node.
const ASK_FOR: Duration = Duration::from_secs(10);

/// Limits of the quarantine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// How long copies are kept.
    pub keep: Duration,
    /// Most bytes that are kept on each disk.
    pub bytes: u64,
}

/// Starts the worker; it ends with the node.
pub fn start(node: &Arc<Node>, meta: &Arc<MetaClient>, limits: Limits) {
    node.spawn_until_stop(work(node.clone(), meta.clone(), limits));
}

async fn work(node: Arc<Node>, meta: Arc<MetaClient>, limits: Limits) {
    // Copies that had to stay when they were checked. The others are then tried first; otherwise many such copies could
    // keep all others here.
    let mut stay = HashSet::new();
    let mut tried = HashMap::new();
    loop {
        for disk in node.disks.iter().filter(|disk| disk.failure().is_none()) {
            if let Err(error) = reinstate(&node, &meta, disk, &mut tried).await {
                tracing::info!(disk = %disk.path().display(), %error, "the quarantine is not searched now");
            }
            if let Err(error) = empty(&node, &meta, disk, limits, &mut stay).await {
                tracing::info!(disk = %disk.path().display(), %error, "the quarantine is not emptied now");
            }
        }
        tokio::select! {
            () = sleep(EVERY) => {}
            () = node.quarantined.notified() => {}
        }
    }
}

/// Lists the copies in quarantine on `disk`, oldest first.
async fn list(node: &Node, disk: &Arc<Disk>) -> Result<Vec<SetAside>, RpcError> {
    on_disk(node, disk, DiskEngine::quarantined).await
}

async fn on_disk<T: Send + 'static>(
    node: &Node,
    disk: &Arc<Disk>,
    work: impl FnOnce(&DiskEngine) -> Result<T, EngineError> + Send + 'static,
) -> Result<T, RpcError> {
    let disk = disk.clone();
    let done = node.pool.run(move || disk.with(work)).await?;
    done.map_err(|error| RpcError::new(error.code(), error.to_string()))
}

/// Reads the copies again whose chunk is on no live node, and moves those back that are whole. If the node dies before
/// it has reported one, its next inventory does. `tried` says when copies were last read in vain, and how long that took.
async fn reinstate(
    node: &Node,
    meta: &MetaClient,
    disk: &Arc<Disk>,
    tried: &mut HashMap<ChunkId, (Instant, Duration)>,
) -> Result<(), RpcError> {
    let mut orphans = Vec::new();
    for kept in list(node, disk).await?.chunks(ASKED_MAX) {
        let located = locate(meta, kept.iter().map(|copy| copy.id)).await?;
        let lost = located
            .chunks
            .iter()
            .filter(|chunk| located.holders(chunk).next().is_none());
        let lost = lost
            .map(|chunk| convert::chunk_id(&chunk.chunk_id))
            .collect::<Result<HashSet<_>, _>>()?;
        orphans.extend(kept.iter().filter(|copy| lost.contains(&copy.id)).cloned());
    }
    let may_try = |(at, took): &(Instant, Duration)| {
        *took < READ_USUAL || at.elapsed() >= *took * REST_FACTOR
    };
    orphans.retain(|copy| tried.get(&copy.id).is_none_or(may_try));
    orphans.sort_by_key(|copy| tried.get(&copy.id).copied());
    let mut in_vain = Duration::ZERO;
    for copy in orphans {
        if in_vain >= VAIN_MAX {
            break;
        }
        let id = copy.id;
        let started = Instant::now();
        let Some(facts) = on_disk(node, disk, move |engine| engine.reinstate(&copy)).await? else {
            let took = started.elapsed();
            tried.insert(id, (Instant::now(), took));
            in_vain += took;
            continue;
        };
        crash::point(Point::CopyReinstated);
        tracing::warn!(chunk = %id, "a copy in quarantine is whole now, and counts again");
        tried.remove(&id);
        node.changes.added(Held {
            id,
            file_id: facts.file_id,
            length: facts.length,
        });
        node.changes.wake();
    }
    Ok(())
}

async fn empty(
    node: &Arc<Node>,
    meta: &MetaClient,
    disk: &Arc<Disk>,
    limits: Limits,
    stay: &mut HashSet<ChunkId>,
) -> Result<(), RpcError> {
    let excess = next_round(
        superfluous(list(node, disk).await?, limits, SystemTime::now()),
        stay,
    );
    if excess.is_empty() {
        return Ok(());
    }
    let needed = needed(node, meta, excess.iter().map(|copy| copy.id).collect()).await?;
    stay.extend(&needed);
    let holder = disk.clone();
    node.pool
        .run(move || {
            for copy in excess.iter().filter(|copy| !needed.contains(&copy.id)) {
                match holder.with(|engine| engine.remove_quarantined(copy)) {
                    Ok(()) => {
                        tracing::info!(chunk = %copy.id, "a bad copy has left the quarantine")
                    }
                    Err(error) => {
                        tracing::warn!(chunk = %copy.id, %error, "a bad copy stays in quarantine")
                    }
                }
            }
        })
        .await
}

/// Selects the oldest of `excess`, but not those that are known to have to stay. If there are no others, all of them
/// are tried again.
fn next_round(mut excess: Vec<SetAside>, stay: &mut HashSet<ChunkId>) -> Vec<SetAside> {
    if excess.iter().all(|copy| stay.contains(&copy.id)) {
        stay.retain(|id| excess.iter().all(|copy| copy.id != *id));
    }
    excess.retain(|copy| !stay.contains(&copy.id));
    excess.truncate(ROUND_MAX);
    excess
}

/// Returns the copies that are too old, and the oldest ones above the size limit. `kept` is sorted with the oldest
/// first.
fn superfluous(kept: Vec<SetAside>, limits: Limits, now: SystemTime) -> Vec<SetAside> {
    let mut bytes: u64 = kept.iter().map(|copy| copy.bytes).sum();
    let mut excess = Vec::new();
    for copy in kept {
        let is_old = now
            .duration_since(copy.at)
            .is_ok_and(|age| age >= limits.keep);
        if is_old || bytes > limits.bytes {
            bytes -= copy.bytes;
            excess.push(copy);
        }
    }
    excess
}

/// The record of some chunks. Those that nothing references are not in it.
struct Located {
    chunks: Vec<v1::ChunkRef>,
    /// The nodes that can be asked.
    live: HashMap<u32, NodeAddress>,
}

impl Located {
    fn holders(&self, chunk: &v1::ChunkRef) -> impl Iterator<Item = &NodeAddress> {
        chunk.replicas.iter().filter_map(|id| self.live.get(id))
    }
}

/// Asks metadata which nodes have the chunks.
async fn locate(
    meta: &MetaClient,
    ids: impl Iterator<Item = ChunkId>,
) -> Result<Located, RpcError> {
    let request = v1::GetChunkLocationsRequest {
        chunk_ids: ids.map(|id| id_bytes(id.as_bytes())).collect(),
    };
    let answer = meta
        .call(ASK_FOR, |mut client| {
            let request = request.clone();
            async move { client.get_chunk_locations(request).await }
        })
        .await?;
    let nodes = answer
        .nodes
        .into_iter()
        .map(NodeAddress::try_from)
        .collect::<Result<Vec<_>, _>>()?;
    let is_live = |node: &NodeAddress| matches!(node.state, NodeState::Alive | NodeState::Draining);
    Ok(Located {
        chunks: answer.chunks,
        live: nodes
            .into_iter()
            .filter(is_live)
            .map(|node| (node.id.0, node))
            .collect(),
    })
}

/// Returns the chunks that something references and of which no good copy is found. The record is no proof, because the
/// other copies may be bad as well without anyone having noticed. So their nodes are asked to read them in full now,
/// until one is good.
async fn needed(
    node: &Node,
    meta: &MetaClient,
    ids: Vec<ChunkId>,
) -> Result<HashSet<ChunkId>, RpcError> {
    let cluster = node.member()?.cluster;
    let located = locate(meta, ids.into_iter()).await?;
    let mut needed = HashSet::new();
    for chunk in &located.chunks {
        let mut good = false;
        for holder in located.holders(chunk) {
            let chunk_id = chunk.chunk_id.clone();
            let cluster_id = id_bytes(cluster.as_bytes());
            let ask = v1::VerifyChunkRequest {
                chunk_id,
                cluster_id,
                node_id: holder.id.0,
            };
            good = is_whole(node, &holder.address, ask, &chunk.sha256).await;
            if good {
                break;
            }
        }
        if !good {
            needed.insert(convert::chunk_id(&chunk.chunk_id)?);
        }
    }
    Ok(needed)
}

/// Asks a node to read its copy in full, and returns whether the copy is whole.
async fn is_whole(node: &Node, address: &str, ask: v1::VerifyChunkRequest, sha256: &[u8]) -> bool {
    let Ok(channel) = node.peers.get(address) else {
        return false;
    };
    let mut client = StorageServiceClient::new(channel);
    within(ASK_FOR, client.verify_chunk(ask))
        .await
        .is_ok_and(|copy| copy.sha256 == *sha256)
}
