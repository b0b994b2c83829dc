//! Deletes the chunks that metadata has doomed, and confirms them in the next heartbeat.
//!
//! Metadata repeats orders that are not confirmed, so a chunk that is already queued is not queued again. A chunk that
//! could not be deleted is left alone for `REST`: its inode may be bad, and the same error with every heartbeat would
//! look like a failing disk. An order is dropped if it has waited for long or there is a new leader, because others may
//! rely on the copy by then.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use dfs_common::{
    ChunkId,
    crash::{self, Point},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{engine::ChunkEngine, node::Node};

/// Most waiting chunks.
const QUEUE: usize = 65_536;
/// Chunks deleted in one piece of disk work, so that deletions share the disk threads with all other work.
const BATCH: usize = 64;

/// How long an order is valid. Metadata counts a copy again a minute after it ordered the deletion, at the earliest.
const GOOD_FOR: Duration = Duration::from_secs(30);

/// How long a chunk that could not be deleted is left alone.
const REST: Duration = Duration::from_secs(60);

/// Epoch and term of the leader that gave an order.
type Term = (u64, u64);

#[derive(Clone, Copy, Debug)]
struct Order {
    id: ChunkId,
    term: Term,
    at: Instant,
}

/// The queue of chunks to delete.
#[derive(Clone, Debug)]
pub struct Deletes {
    queue: mpsc::Sender<Order>,
    queued: Arc<Mutex<Queued>>,
}

#[derive(Debug, Default)]
struct Queued {
    ids: HashSet<ChunkId>,
    /// Chunks that could not be deleted, and when to try them again.
    resting: HashMap<ChunkId, Instant>,
    /// Term of the last leader that gave an order.
    term: Term,
}

impl Queued {
    fn is_good(&self, order: &Order, now: Instant) -> bool {
        order.term == self.term && now.saturating_duration_since(order.at) < GOOD_FOR
    }
}

impl Deletes {
    /// Starts the worker; it ends with the node.
    #[must_use]
    pub fn start(node: &Arc<Node>) -> Self {
        let (queue, waiting) = mpsc::channel(QUEUE);
        let deletes = Self {
            queue,
            queued: Arc::default(),
        };
        node.spawn_until_stop(deletes.clone().work(waiting, node.clone()));
        deletes
    }

    fn queued(&self) -> MutexGuard<'_, Queued> {
        self.queued.lock()
    }

    /// Queues chunks that the leader of `term` wants deleted.
    pub fn submit(&self, ids: impl IntoIterator<Item = ChunkId>, term: Term) {
        let mut queued = self.queued();
        let at = Instant::now();
        queued.term = term;
        queued.resting.retain(|_, until| *until > at);
        for id in ids {
            if queued.resting.contains_key(&id) {
                continue;
            }
            if queued.ids.insert(id) && self.queue.try_send(Order { id, term, at }).is_err() {
                queued.ids.remove(&id);
                return;
            }
        }
    }

    async fn work(self, mut waiting: mpsc::Receiver<Order>, node: Arc<Node>) {
        let mut orders = Vec::with_capacity(BATCH);
        while waiting.recv_many(&mut orders, BATCH).await > 0 {
            let batch: Vec<ChunkId> = orders.iter().map(|order| order.id).collect();
            let deletes = self.clone();
            let asked = std::mem::take(&mut orders);
            let is_good = move |order: &Order| deletes.queued().is_good(order, Instant::now());
            let stop = node.stop.clone();
            match node
                .on_disk(move |engine| Ok(delete_all(engine, &asked, is_good, &stop)))
                .await
            {
                Ok((done, failed)) => {
                    crash::point(Point::ChunksDeleted);
                    node.changes.deleted(&done);
                    let until = Instant::now() + REST;
                    self.queued()
                        .resting
                        .extend(failed.into_iter().map(|id| (id, until)));
                }
                Err(error) => {
                    tracing::warn!(%error, "chunks could not be deleted; metadata asks again")
                }
            }
            let mut queued = self.queued();
            for id in &batch {
                queued.ids.remove(id);
            }
        }
    }
}

/// Returns the chunks that were deleted, and those that could not be.
fn delete_all(
    engine: &dyn ChunkEngine,
    orders: &[Order],
    is_good: impl Fn(&Order) -> bool,
    stop: &CancellationToken,
) -> (Vec<ChunkId>, Vec<ChunkId>) {
    let mut done = Vec::with_capacity(orders.len());
    let mut failed = Vec::new();
    // Checked one by one, because each deletion may take long.
    for Order { id, .. } in orders.iter().filter(|order| is_good(order)).copied() {
        match engine.delete(id) {
            Ok(_) => done.push(id),
            // A node that stops takes its disks out. Metadata gives the order again when the node is back.
            Err(error) if stop.is_cancelled() => {
                tracing::debug!(chunk = %id, %error, "a chunk was not deleted before the node stopped");
            }
            Err(error) => {
                tracing::warn!(chunk = %id, %error, "a chunk could not be deleted; it is tried again in {REST:?}");
                failed.push(id);
            }
        }
    }
    (done, failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_is_good_for_a_while_and_under_its_leader() {
        let at = Instant::now();
        let order = Order {
            id: ChunkId([1; 32]),
            term: (0, 7),
            at,
        };
        let mut queued = Queued {
            term: (0, 7),
            ..Queued::default()
        };
        assert!(queued.is_good(&order, at + Duration::from_secs(29)));
        assert!(!queued.is_good(&order, at + GOOD_FOR));
        queued.term = (0, 8);
        assert!(
            !queued.is_good(&order, at),
            "the next leader may count the copy"
        );
    }
}
