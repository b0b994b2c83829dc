//! Placements for new chunks, prefetched in batches so that a small file needs no allocation RPC. A
//! *placement* is the set of storage nodes that the leader has chosen for a new chunk.
//!
//! Each subvolume has its own batch, because it has its own replica count.

use std::{
    collections::{HashMap, VecDeque},
    num::NonZeroUsize,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use dfs_proto::{convert, v1};
use dfs_rpc::security::AcknowledgementKey;
use dfs_types::{ErrorCode, NodeId, SubvolumeId};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::{
    Error,
    connection::{
        chunk::{Placement, PlacementTarget},
        meta_client::{MetaClient, Retry, Route},
        storage_pool::StoragePool,
    },
};

/// Maximum age of a cached placement. The leader guarantees 10 s, but free space and node health
/// change faster.
const MAX_AGE: Duration = Duration::from_secs(5);
/// Limits of the batch size, which adapts to the demand.
const BATCH_MIN: u32 = 4;
const BATCH_MAX: u32 = 64;
/// Maximum number of subvolumes whose placements are cached.
const SUBVOLUMES_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");

/// The placements of all subvolumes that were written to recently.
pub(crate) struct PlacementCache {
    meta: Arc<MetaClient>,
    nodes: Arc<StoragePool>,
    subvolumes: Mutex<LruCache<SubvolumeId, Arc<SubvolumePlacements>>>,
}

impl PlacementCache {
    pub(crate) fn new(meta: Arc<MetaClient>, nodes: Arc<StoragePool>) -> Self {
        Self {
            meta,
            nodes,
            subvolumes: Mutex::new(LruCache::sparse(SUBVOLUMES_MAX)),
        }
    }

    /// Returns a placement for one large chunk or one batch of small chunks.
    ///
    /// # Errors
    /// The cluster is out of space, or there are too few nodes until the deadline.
    pub(crate) async fn take(&self, subvolume: SubvolumeId) -> Result<Placement, Error> {
        self.placements_of(subvolume).take().await
    }

    fn placements_of(&self, subvolume: SubvolumeId) -> Arc<SubvolumePlacements> {
        let mut subvolumes = self.subvolumes.lock();
        Arc::clone(subvolumes.get_or_insert(subvolume, || {
            Arc::new(SubvolumePlacements::new(
                self.meta.clone(),
                self.nodes.clone(),
                subvolume,
            ))
        }))
    }
}

struct SubvolumePlacements {
    meta: Arc<MetaClient>,
    nodes: Arc<StoragePool>,
    subvolume: SubvolumeId,
    pool: Mutex<PlacementQueue>,
    fetch_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct PlacementQueue {
    ready: VecDeque<CachedPlacement>,
    batch_size: u32,
}

#[derive(Debug)]
struct CachedPlacement {
    placement: Placement,
    expires_at: Instant,
}

impl PlacementQueue {
    /// Takes a placement that is still valid and contains none of the nodes in `avoid`.
    fn take(&mut self, avoid: &[NodeId]) -> Option<Placement> {
        let now = Instant::now();
        let previous_len = self.ready.len();
        self.ready.retain(|ready| ready.expires_at > now);
        if self.ready.len() < previous_len {
            // Some placements have expired, so the batch was too large.
            self.batch_size = (self.batch_size / 2).max(BATCH_MIN);
        }
        let index = self.ready.iter().position(|ready: &CachedPlacement| {
            !ready.placement.nodes().any(|node| avoid.contains(&node))
        })?;
        self.ready.remove(index).map(|ready| ready.placement)
    }
}

impl SubvolumePlacements {
    fn new(meta: Arc<MetaClient>, nodes: Arc<StoragePool>, subvolume: SubvolumeId) -> Self {
        let pool = Mutex::new(PlacementQueue {
            ready: VecDeque::new(),
            batch_size: BATCH_MIN,
        });
        Self {
            meta,
            nodes,
            subvolume,
            pool,
            fetch_lock: tokio::sync::Mutex::new(()),
        }
    }

    fn pool(&self) -> MutexGuard<'_, PlacementQueue> {
        self.pool.lock()
    }

    // A separate function, so that the lock is released before the caller looks at the result.
    fn pop(&self, avoid: &[NodeId]) -> Option<Placement> {
        self.pool().take(avoid)
    }

    async fn take(self: &Arc<Self>) -> Result<Placement, Error> {
        let mut avoid = self.nodes.recently_failed();
        avoid.extend(self.nodes.recently_full(Instant::now()));
        if let Some(placement) = self.pop(&avoid) {
            self.prefetch();
            return Ok(placement);
        }
        let _guard = self.fetch_lock.lock().await;
        // The previous holder of the lock may have fetched enough for this caller too.
        if let Some(placement) = self.pop(&avoid) {
            return Ok(placement);
        }
        self.pool().ready.clear();
        self.fetch().await?;
        let placement_found = self.pop(&avoid).or_else(|| self.pop(&[]));
        placement_found.ok_or_else(|| {
            Error::rejected(
                ErrorCode::NotEnoughNodes,
                "allocate storage nodes for a new chunk",
            )
        })
    }

    /// Fetches the next batch in the background when less than a quarter of the current one is
    /// left.
    fn prefetch(self: &Arc<Self>) {
        let is_low = {
            let pool = self.pool();
            pool.ready.len() < (pool.batch_size / 4) as usize
        };
        if !is_low || self.fetch_lock.try_lock().is_err() {
            return;
        }
        let this = self.clone();
        self.meta.tasks().spawn(async move {
            let _guard = this.fetch_lock.lock().await;
            if let Err(error) = this.fetch().await {
                // The next writer that needs a placement retries and reports the error.
                tracing::debug!(%error, "cannot prefetch placements");
            }
        });
    }

    async fn fetch(&self) -> Result<(), Error> {
        let session = self.meta.session().await?;
        let count = {
            let mut pool = self.pool();
            let count = pool.batch_size;
            pool.batch_size = (count * 2).min(BATCH_MAX);
            count
        };
        let failed = self.nodes.recently_failed();
        let attempts = AtomicU32::new(0);
        let request = || v1::AllocateChunksRequest {
            session_id: session.id().0,
            count,
            avoid: match attempts.fetch_add(1, Ordering::Relaxed) {
                0 => convert::replicas_to_wire(&failed),
                // A node that failed recently is better than none.
                _ => Vec::new(),
            },
            full: convert::replicas_to_wire(&self.nodes.recently_full(Instant::now())),
            local_host: self.meta.options().local_host.clone().unwrap_or_default(),
            subvolume: self.subvolume.0,
            additional_bytes: 0,
        };
        let operation = "allocate storage nodes for new chunks";
        let response = self
            .meta
            .call(Route::Leader, Retry::UntilDeadline, operation, request)
            .await
            .inspect_err(|error| self.meta.sessions().check_expiry(&session, error))?;
        if attempts.into_inner() > 1 {
            self.nodes.clear_failures();
        }
        let targets: HashMap<u32, PlacementTarget> = response
            .nodes
            .iter()
            .zip(response.capabilities)
            .zip(response.acknowledgement_keys)
            .filter_map(|((node, capability), key)| {
                let target = PlacementTarget {
                    node: v1::ForwardTo {
                        node_id: node.node_id,
                        address: node.address.clone(),
                        capability,
                    },
                    acknowledgement_key: AcknowledgementKey::from_wire(&key)?,
                };
                Some((node.node_id, target))
            })
            .collect();
        self.nodes.update_from_wire(response.nodes)?;
        let expires_at = Instant::now() + MAX_AGE.min(Duration::from_millis(response.valid_ms));
        let ready = response.placements.iter().filter_map(|placement| {
            let known = placement.nodes.iter().filter_map(|node| targets.get(node));
            let placement = Placement {
                targets: known.cloned().collect(),
                write_quorum: response.write_quorum,
                upload_limit: response.upload_limit,
            };
            (!placement.targets.is_empty()).then_some(CachedPlacement {
                placement,
                expires_at,
            })
        });
        self.pool().ready.extend(ready);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(nodes: &[u32], valid: Duration) -> CachedPlacement {
        let targets = nodes.iter().map(|node| PlacementTarget {
            node: v1::ForwardTo {
                node_id: *node,
                ..v1::ForwardTo::default()
            },
            acknowledgement_key: AcknowledgementKey::from_wire(&[0; 32]).expect("a key"),
        });
        CachedPlacement {
            placement: Placement {
                targets: targets.collect(),
                write_quorum: 1,
                upload_limit: None,
            },
            expires_at: Instant::now() + valid,
        }
    }

    #[test]
    fn expired_placements_and_failed_nodes_are_skipped() {
        let hour = Duration::from_secs(3600);
        let mut pool = PlacementQueue {
            ready: [
                ready(&[1, 2], Duration::ZERO),
                ready(&[3, 4], hour),
                ready(&[1, 4], hour),
            ]
            .into(),
            batch_size: BATCH_MAX,
        };
        assert_eq!(
            pool.take(&[NodeId(3)])
                .expect("one placement avoids node 3")
                .nodes()
                .collect::<Vec<_>>(),
            [NodeId(1), NodeId(4)]
        );
        assert_eq!(pool.batch_size, BATCH_MAX / 2, "one placement expired");
        assert!(pool.take(&[NodeId(3)]).is_none());
        assert!(pool.take(&[]).is_some());
    }
}
