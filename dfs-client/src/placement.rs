//! Placements of new chunks, fetched in batches, so that a small file does not need a call of its own.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use dfs_common::{ErrorCode, NodeId, layout::Replicas};
use dfs_proto::{convert, v1};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::{
    Error,
    cluster::{Cluster, metadata},
    nodes::Nodes,
};

/// Longest time for which a placement is used. The metadata guarantees 10 s, but free space and health change sooner.
const KEEP_MAX: Duration = Duration::from_secs(5);
/// Limits of the batch size, which adapts to the demand.
const BATCH_MIN: u32 = 4;
const BATCH_MAX: u32 = 64;

pub(crate) struct Placements {
    cluster: Arc<Cluster>,
    nodes: Arc<Nodes>,
    pool: Mutex<Pool>,
    fetching: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Pool {
    ready: VecDeque<Ready>,
    batch: u32,
}

/// Where a new chunk is stored.
#[derive(Debug)]
pub(crate) struct Placement {
    /// The primary first.
    pub(crate) nodes: Replicas,
    /// The number of these nodes on which it must be durable. An older leader gives 0, which stands for that of the
    /// session.
    pub(crate) write_quorum: u32,
}

#[derive(Debug)]
struct Ready {
    placement: Placement,
    until: Instant,
}

impl Pool {
    /// Takes a placement that is still valid and contains none of the nodes in `avoid`.
    fn take(&mut self, avoid: &[NodeId]) -> Option<Placement> {
        let now = Instant::now();
        let before = self.ready.len();
        self.ready.retain(|ready| ready.until > now);
        if self.ready.len() < before {
            // Some placements have expired, so the batch was too large.
            self.batch = (self.batch / 2).max(BATCH_MIN);
        }
        let fits = |ready: &Ready| {
            !ready
                .placement
                .nodes
                .iter()
                .any(|node| avoid.contains(node))
        };
        let at = self.ready.iter().position(fits)?;
        self.ready.remove(at).map(|ready| ready.placement)
    }
}

impl Placements {
    pub(crate) fn new(cluster: Arc<Cluster>, nodes: Arc<Nodes>) -> Self {
        let pool = Mutex::new(Pool {
            ready: VecDeque::new(),
            batch: BATCH_MIN,
        });
        Self {
            cluster,
            nodes,
            pool,
            fetching: tokio::sync::Mutex::new(()),
        }
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock()
    }

    // A separate function, so that the lock is released before the caller looks at the result.
    fn pop(&self, avoid: &[NodeId]) -> Option<Placement> {
        self.pool().take(avoid)
    }

    /// Returns a placement for one new chunk.
    ///
    /// # Errors
    /// No space, or not enough nodes within the deadline.
    pub(crate) async fn take(self: &Arc<Self>) -> Result<Placement, Error> {
        let avoid = self.nodes.avoid();
        if let Some(placement) = self.pop(&avoid) {
            self.refill_early();
            return Ok(placement);
        }
        let _guard = self.fetching.lock().await;
        // The previous holder of the lock may have fetched enough for this caller too.
        if let Some(placement) = self.pop(&avoid) {
            return Ok(placement);
        }
        self.pool().ready.clear();
        self.fetch(&avoid).await?;
        let taken = self.pop(&avoid).or_else(|| self.pop(&[]));
        taken.ok_or_else(|| {
            Error::new(
                ErrorCode::NotEnoughNodes,
                "metadata gave no placement for a new chunk",
            )
        })
    }

    /// Fetches the next batch in the background when less than a quarter of the current one is left.
    fn refill_early(self: &Arc<Self>) {
        let low = {
            let pool = self.pool();
            pool.ready.len() < (pool.batch / 4) as usize
        };
        if !low || self.fetching.try_lock().is_err() {
            return;
        }
        let this = self.clone();
        self.cluster.tasks.spawn(async move {
            let _guard = this.fetching.lock().await;
            let avoid = this.nodes.avoid();
            if let Err(error) = this.fetch(&avoid).await {
                // The next writer that needs a placement asks again, and reports the error.
                tracing::debug!(%error, "no placements in advance");
            }
        });
    }

    async fn fetch(&self, avoid: &[NodeId]) -> Result<(), Error> {
        let session = self.cluster.session().await?;
        let count = {
            let mut pool = self.pool();
            let count = pool.batch;
            pool.batch = (count * 2).min(BATCH_MAX);
            count
        };
        let request = v1::AllocateChunksRequest {
            session_id: session.id.0,
            count,
            avoid: convert::replicas_to_wire(avoid),
            local_host: self.cluster.options.local_host.clone().unwrap_or_default(),
        };
        let what = || "choosing storage nodes for new chunks".to_owned();
        // A second attempt accepts all nodes: one that failed recently is better than none.
        let attempts = AtomicU32::new(0);
        let allocate = |c, mut q: v1::AllocateChunksRequest| {
            if attempts.fetch_add(1, Ordering::Relaxed) > 0 {
                q.avoid.clear();
            }
            async move { metadata(c).allocate_chunks(q).await }
        };
        let answer = match self.cluster.call(&what, request, allocate).await {
            Ok(answer) => answer,
            Err(error) => {
                if error.code == ErrorCode::SessionExpired {
                    self.cluster.session_lost(&session);
                }
                return Err(error);
            }
        };
        if attempts.into_inner() > 1 {
            self.nodes.forgive();
        }
        let addresses = answer
            .nodes
            .into_iter()
            .map(TryInto::try_into)
            .collect::<Result<_, _>>()?;
        self.nodes.learn(addresses);
        let until = Instant::now() + KEEP_MAX.min(Duration::from_millis(answer.valid_ms));
        let placements = answer
            .placements
            .iter()
            .filter(|placement| !placement.nodes.is_empty());
        let write_quorum = answer.write_quorum;
        let ready = placements.map(|placement| {
            let nodes = convert::replicas(&placement.nodes);
            Ready {
                placement: Placement {
                    nodes,
                    write_quorum,
                },
                until,
            }
        });
        self.pool().ready.extend(ready);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(nodes: &[u32], valid: Duration) -> Ready {
        let nodes = nodes.iter().copied().map(NodeId).collect();
        Ready {
            placement: Placement {
                nodes,
                write_quorum: 1,
            },
            until: Instant::now() + valid,
        }
    }

    #[test]
    fn old_placements_and_failed_nodes_are_passed_over() {
        let hour = Duration::from_secs(3600);
        let mut pool = Pool {
            ready: [
                ready(&[1, 2], Duration::ZERO),
                ready(&[3, 4], hour),
                ready(&[1, 4], hour),
            ]
            .into(),
            batch: BATCH_MAX,
        };
        assert_eq!(
            pool.take(&[NodeId(3)]).expect("one fits").nodes.as_slice(),
            [NodeId(1), NodeId(4)]
        );
        assert_eq!(pool.batch, BATCH_MAX / 2, "one was too old");
        assert!(pool.take(&[NodeId(3)]).is_none());
        assert!(pool.take(&[]).is_some());
    }
}
