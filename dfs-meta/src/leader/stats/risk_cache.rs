//! Computes what the next failure would cost, assuming that the unresponsive nodes do not return.
//!
//! The computation scans every chunk on those nodes, so it runs on the blocking pool, is shared by
//! concurrent requests, and its result is cached.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_common::{NodeId, node::NodeLiveness};
use dfs_fsm::{ClusterRisks, MetaState};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// A result is cached for this long, or for ten times the scan duration if that is longer.
const CACHE_TTL_MIN: Duration = Duration::from_millis(200);
/// Maximum time that a request waits for a scan. On timeout, the previous result is returned.
/// Without a previous result, replicas on unresponsive nodes are counted as live.
const SCAN_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct CachedRisks {
    expires_at: Instant,
    /// The nodes that were unresponsive, and since when.
    unresponsive: Vec<(NodeId, i64)>,
    risks: ClusterRisks,
}

/// Caches the result of the latest scan.
#[derive(Debug)]
pub(crate) struct RiskCache {
    last: watch::Sender<Option<CachedRisks>>,
    is_scanning: AtomicBool,
}

impl RiskCache {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            last: watch::Sender::new(None),
            is_scanning: AtomicBool::new(false),
        })
    }

    /// Returns the risks of `state`, or a cached result for the same set of unresponsive nodes.
    pub(crate) async fn risks(self: &Arc<Self>, state: MetaState) -> ClusterRisks {
        let unscanned = ClusterRisks {
            by_node: state.node_risks(),
            unreadable: 0,
        };
        if !state.has_unresponsive_nodes() {
            return unscanned;
        }
        let unresponsive = unresponsive_nodes(&state);
        let is_fresh = |cached: &Option<CachedRisks>| {
            cached
                .as_ref()
                .is_some_and(|cached| Instant::now() < cached.expires_at)
        };
        let mut last = self.last.subscribe();
        if !is_fresh(&last.borrow()) && !self.is_scanning.swap(true, Ordering::AcqRel) {
            let cache = Arc::clone(self);
            let started = Instant::now();
            drop(dfs_rpc::sim_hooks::spawn_blocking(move || {
                let risks = state.scan_risks();
                let until = Instant::now() + CACHE_TTL_MIN.max(started.elapsed() * 10);
                cache.last.send_replace(Some(CachedRisks {
                    expires_at: until,
                    unresponsive: unresponsive_nodes(&state),
                    risks,
                }));
                cache.is_scanning.store(false, Ordering::Release);
            }));
        }
        let waited = timeout(SCAN_WAIT_MAX, last.wait_for(is_fresh)).await;
        if let Ok(Ok(cached)) = waited {
            return cached
                .as_ref()
                .map_or(unscanned, |cached| cached.risks.clone());
        }
        let last = self.last.borrow();
        last.as_ref()
            .filter(|cached| cached.unresponsive == unresponsive)
            .map_or(unscanned, |cached| cached.risks.clone())
    }
}

fn unresponsive_nodes(state: &MetaState) -> Vec<(NodeId, i64)> {
    state
        .nodes()
        .filter(|node| node.health == NodeLiveness::Suspect)
        .map(|node| (node.id, node.since_ns))
        .collect()
}
