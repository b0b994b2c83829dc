//! Limits the data that clients have uploaded to this node but not yet committed to a file. Quotas
//! count only committed data, so without this limit, the clients of a subvolume (a directory tree)
//! with a quota could fill the disks with uploads that they never commit.
//!
//! The limit is part of the signed token that allows the client to write to this node. Before a
//! replica is received, its size is *charged*: added to the total of its subvolume. The charge is
//! *credited*, or subtracted again, once the metadata leader lists the replica, or the replica has
//! been deleted. A background task checks for that in *rounds*. A round starts when half of a limit
//! is in use, so that no upload has to wait for the leader.
//!
//! Chunk reports name the subvolume to which a replica is charged. The leader keeps the replicas
//! that no file references in a table of limited size, and can thus give each subvolume a share of
//! that table.
//!
//! The charges are only in memory. After a restart, the totals are zero, so a subvolume can upload
//! up to its limit once more.

use std::{
    collections::{HashMap, HashSet, VecDeque, hash_map::Entry},
    sync::Arc,
    time::Duration,
};

use dfs_proto::{
    convert::{self, id_bytes},
    status::RpcError,
    v1,
};
use dfs_rpc::leader::LeaderClient;
use dfs_types::{ChunkId, ErrorCode};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::inflight_writes::InflightWrites;
use crate::{engine::ChunkInfo, node::StorageNode};

/// Maximum number of charges per subvolume, which bounds their memory. To enforce it, each chunk is
/// charged at least the limit divided by this number.
const CHARGES_MAX: u64 = 1 << 20;
/// Minimum charge for a chunk, in bytes.
const CHARGE_BYTES_MIN: u64 = 4096;
/// Number of chunks per request to the leader. A round also starts, even if no limit is close, when
/// the number of charges to examine reaches this number plus twice the number that the last round
/// has kept.
const BATCH_CHUNKS: usize = 4096;
/// Minimum pause between two rounds.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// A round is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The replicas that count against an upload limit.
#[derive(Debug, Default)]
pub(super) struct UncommittedUploads {
    state: Mutex<ChargeTable>,
    round_due: Notify,
}

#[derive(Debug, Default)]
struct ChargeTable {
    /// The sum of the charges of each subvolume.
    bytes: HashMap<u32, u64>,
    chunks: HashMap<ChunkId, ChargedChunk>,
    /// The charges whose requests have ended.
    ended: VecDeque<Charge>,
    /// The length of `ended` after the last round.
    retained: usize,
}

impl ChargeTable {
    fn credit(&mut self, charge: Charge) {
        if let Some(used) = self.bytes.get_mut(&charge.subvolume) {
            *used -= charge.bytes;
        }
        if let Entry::Occupied(mut chunk) = self.chunks.entry(charge.chunk) {
            chunk.get_mut().charges -= 1;
            if chunk.get().charges == 0 {
                chunk.remove();
            }
        }
    }
}

/// A chunk that has charges, one for each request that has sent it.
#[derive(Debug)]
struct ChargedChunk {
    /// The subvolume of the first charge.
    subvolume: u32,
    charges: usize,
}

#[derive(Clone, Copy, Debug)]
struct Charge {
    chunk: ChunkId,
    length: u32,
    subvolume: u32,
    bytes: u64,
}

/// Keeps the charge of a request from being credited. Drop it only after the write has begun or
/// failed. Otherwise a round would find the chunk neither being written nor on a disk, and would
/// credit it too early.
#[derive(Debug)]
pub(super) struct ChargeGuard {
    uploads: Arc<UncommittedUploads>,
    charge: Charge,
}

impl UncommittedUploads {
    /// Charges a replica that is about to be received, if its upload has a limit.
    ///
    /// # Errors
    /// `QuotaExceeded`. A retry succeeds if enough chunks have been committed or deleted.
    pub(super) fn charge(
        self: &Arc<Self>,
        limit: Option<v1::UploadLimit>,
        chunk: &ChunkInfo,
    ) -> Result<Option<ChargeGuard>, RpcError> {
        let Some(limit) = limit else {
            return Ok(None);
        };
        let charge = Charge {
            chunk: chunk.id,
            length: chunk.length,
            subvolume: limit.subvolume,
            bytes: u64::from(chunk.length)
                .max(CHARGE_BYTES_MIN)
                .max(limit.bytes / CHARGES_MAX),
        };
        let mut state = self.state.lock();
        let has_grown = state.ended.len() >= 2 * state.retained + BATCH_CHUNKS;
        let used = state.bytes.entry(limit.subvolume).or_default();
        let total = used.saturating_add(charge.bytes);
        if has_grown || total > limit.bytes / 2 {
            self.round_due.notify_one();
        }
        if total > limit.bytes {
            let message = format!(
                "cannot store chunk {}: the quota of subvolume {} allows {} bytes of uncommitted \
                 uploads per storage node; close or sync the files that are being written, wait \
                 until interrupted uploads are deleted, or raise the quota",
                chunk.id, limit.subvolume, limit.bytes
            );
            return Err(RpcError::new(ErrorCode::QuotaExceeded, message));
        }
        *used = total;
        let charged = state.chunks.entry(chunk.id).or_insert(ChargedChunk {
            subvolume: limit.subvolume,
            charges: 0,
        });
        charged.charges += 1;
        Ok(Some(ChargeGuard {
            uploads: Arc::clone(self),
            charge,
        }))
    }

    /// Sets the charged subvolume in the `entries` of a chunk report.
    pub(super) fn label(&self, entries: &mut [v1::ChunkEntry]) {
        let state = self.state.lock();
        for entry in entries {
            let id = convert::chunk_id(&entry.chunk_id).ok();
            let charged = id.and_then(|id| state.chunks.get(&id));
            entry.charged_subvolume = charged.map(|chunk| chunk.subvolume);
        }
    }

    /// Credits charges in rounds, and never returns. `inflight` has the writes of `node`.
    pub(super) async fn credit_forever(
        &self,
        node: &Arc<StorageNode>,
        inflight: &InflightWrites,
        meta: &LeaderClient,
    ) {
        loop {
            self.round_due.notified().await;
            let started = Instant::now();
            let pause = match self.settle(node, inflight, meta).await {
                Ok(()) => started.elapsed() * PAUSE_FACTOR,
                Err(error) => {
                    tracing::debug!(%error, "cannot find out which uploads are committed");
                    Duration::ZERO
                }
            };
            sleep(pause.max(PAUSE_MIN)).await;
        }
    }

    /// Runs one round: examines every charge whose request has ended, and credits those whose
    /// chunks have been committed or deleted.
    async fn settle(
        &self,
        node: &Arc<StorageNode>,
        inflight: &InflightWrites,
        meta: &LeaderClient,
    ) -> Result<(), RpcError> {
        let count = self.state.lock().ended.len();
        for start in (0..count).step_by(BATCH_CHUNKS) {
            let length = BATCH_CHUNKS.min(count - start);
            // Only this task removes charges, so the batch stays at the front.
            let batch: Vec<_> = self.state.lock().ended.range(..length).copied().collect();
            let uncommitted = uncommitted_among(node, inflight, meta, &batch).await?;
            let mut state = self.state.lock();
            state.ended.drain(..length);
            for charge in batch {
                if uncommitted.contains(&charge.chunk) {
                    state.ended.push_back(charge);
                } else {
                    state.credit(charge);
                }
            }
        }
        let mut state = self.state.lock();
        state.retained = state.ended.len();
        state.bytes.retain(|_, used| *used > 0);
        Ok(())
    }
}

impl Drop for ChargeGuard {
    fn drop(&mut self) {
        self.uploads.state.lock().ended.push_back(self.charge);
    }
}

/// Returns the chunks of `charges` that are on this node or being written, and that the metadata
/// does not account for.
async fn uncommitted_among(
    node: &Arc<StorageNode>,
    inflight: &InflightWrites,
    meta: &LeaderClient,
    charges: &[Charge],
) -> Result<HashSet<ChunkId>, RpcError> {
    let me = node.member()?.node.0;
    let ids = charges
        .iter()
        .map(|charge| id_bytes(charge.chunk.as_bytes()));
    let request = v1::GetChunkLocationsRequest {
        chunk_ids: ids.collect(),
        ..v1::GetChunkLocationsRequest::default()
    };
    let response = meta.send_within(REQUEST_TIMEOUT, &request).await?;
    // Count a chunk as committed only if the metadata has its real length and lists this node. A
    // malicious client can commit a chunk with a false length or replica list, which its quota
    // would not fully count.
    let recorded = response.chunks.iter();
    let committed: HashSet<(&[u8], u32)> = recorded
        .filter(|chunk| chunk.replicas.contains(&me))
        .map(|chunk| (&chunk.chunk_id[..], chunk.length))
        .collect();
    // Check the writes in progress before the disks. A write that finishes between the two checks
    // is then found by the first; in the other order, both would miss it.
    let (mut uncommitted, finished): (HashSet<_>, HashSet<_>) = charges
        .iter()
        .filter(|charge| !committed.contains(&(charge.chunk.as_bytes(), charge.length)))
        .map(|charge| charge.chunk)
        .partition(|chunk| inflight.contains(*chunk));
    let holder = Arc::clone(node);
    let stored = node.with_volumes(move |_| {
        let is_stored = |chunk: &ChunkId| !matches!(holder.stat_chunk(*chunk), Ok(None));
        Ok(finished.into_iter().filter(is_stored).collect::<Vec<_>>())
    });
    uncommitted.extend(stored.await?);
    Ok(uncommitted)
}
