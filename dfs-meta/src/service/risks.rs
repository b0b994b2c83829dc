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
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::fsm::{ClusterRisks, MetaState};

/// A result is cached for this long, or for ten times the scan duration if that is longer.
const CACHE_TTL_MIN: Duration = Duration::from_millis(200);
/// How long a request waits for a scan. It then gets the previous result or, if there is none, one
/// that counts the replicas on unresponsive nodes as live.
const SCAN_WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct CachedRisks {
    until: Instant,
    /// The nodes that were unresponsive, and since when.
    silent: Vec<(NodeId, i64)>,
    risks: ClusterRisks,
}

/// Caches the result of the latest scan.
#[derive(Debug)]
pub(super) struct RiskCache {
    last: watch::Sender<Option<CachedRisks>>,
    is_scanning: AtomicBool,
}

impl RiskCache {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            last: watch::Sender::new(None),
            is_scanning: AtomicBool::new(false),
        })
    }

    /// Returns the risks of `state`, or a cached result for the same set of unresponsive nodes.
    pub(super) async fn risks(self: &Arc<Self>, state: MetaState) -> ClusterRisks {
        let kept = ClusterRisks {
            by_node: state.node_risks(),
            unreadable: 0,
        };
        if !state.has_unresponsive_nodes() {
            return kept;
        }
        let silent = unresponsive_nodes(&state);
        let is_fresh = |counted: &Option<CachedRisks>| {
            counted
                .as_ref()
                .is_some_and(|counted| Instant::now() < counted.until)
        };
        let mut last = self.last.subscribe();
        if !is_fresh(&last.borrow()) && !self.is_scanning.swap(true, Ordering::AcqRel) {
            let counting = Arc::clone(self);
            let begun = Instant::now();
            drop(dfs_rpc::sim_hooks::spawn_blocking(move || {
                let risks = state.scan_risks();
                let until = Instant::now() + CACHE_TTL_MIN.max(begun.elapsed() * 10);
                counting.last.send_replace(Some(CachedRisks {
                    until,
                    silent: unresponsive_nodes(&state),
                    risks,
                }));
                counting.is_scanning.store(false, Ordering::Release);
            }));
        }
        let waited = timeout(SCAN_WAIT_MAX, last.wait_for(is_fresh)).await;
        if let Ok(Ok(counted)) = waited {
            return counted
                .as_ref()
                .map_or(kept, |counted| counted.risks.clone());
        }
        let last = self.last.borrow();
        last.as_ref()
            .filter(|counted| counted.silent == silent)
            .map_or(kept, |counted| counted.risks.clone())
    }
}

fn unresponsive_nodes(state: &MetaState) -> Vec<(NodeId, i64)> {
    state
        .nodes()
        .filter(|node| node.health == NodeLiveness::Suspect)
        .map(|node| (node.id, node.since_ns))
        .collect()
}
