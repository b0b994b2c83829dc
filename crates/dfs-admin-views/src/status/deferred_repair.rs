//! The repair that waits for suspect nodes.
//!
//! A suspect node usually returns, so its replicas count as live until it is declared dead. No
//! replica is missing during that time, although the chunks are less protected than configured.

use dfs_proto::v1::{self, AdminState, NodeState};
use serde::Serialize;

use crate::format::{escape, format_duration_ms, pluralize};

/// Maximum number of nodes that the description names.
const NODES_NAMED_MAX: usize = 3;

/// The chunks whose repair starts when a suspect node is declared dead.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct DeferredRepair {
    /// Number of chunks; `null` if the leader has not counted them yet.
    pub chunks: Option<u64>,
    /// Names of the suspect nodes.
    pub nodes: Vec<String>,
    /// Milliseconds until the first of them is declared dead, unless it sends a heartbeat.
    pub starts_in_ms: u64,
}

impl DeferredRepair {
    /// Returns `None` if no chunk waits for a suspect node.
    #[must_use]
    pub fn new(status: &v1::ClusterStatusResponse) -> Option<Self> {
        let chunks = status.repair.unwrap_or_default().deferred_chunks;
        if chunks == Some(0) {
            return None;
        }
        let dead_ms = status.detector.unwrap_or_default().dead_ms;
        // `chunk_count` cannot exclude a node: it dates from the last heartbeat, and the node may
        // have stored its first chunks after that.
        let suspects = status
            .nodes
            .iter()
            .filter(|node| node.state() == NodeState::Suspect);
        let dead_in_ms = |node: &v1::NodeStatus| {
            let timeout_ms = dead_ms.saturating_sub(node.last_seen_ms);
            if node.admin() != AdminState::Maintenance {
                return timeout_ms;
            }
            let maintenance_ns = node.maintenance_until_ns.saturating_sub(status.now_ns);
            timeout_ms.max(u64::try_from(maintenance_ns / 1_000_000).unwrap_or(0))
        };
        let starts_in_ms = suspects.clone().map(dead_in_ms).min()?;
        let mut nodes: Vec<String> = suspects.map(|node| node.name.clone()).collect();
        nodes.sort();
        Some(Self {
            chunks,
            nodes,
            starts_in_ms,
        })
    }

    /// Says how many chunks wait, for which nodes, and until when.
    #[must_use]
    pub fn describe(&self) -> String {
        let chunks = match self.chunks {
            Some(1) => "1 chunk waits".to_owned(),
            Some(count) => format!("{} wait", pluralize(count, "chunk")),
            None => "chunks that are not counted yet wait".to_owned(),
        };
        let (nodes, condition) = match self.nodes.as_slice() {
            [name] => (
                format!("the suspect node {}", escape(name)),
                "it stays silent",
            ),
            names if names.len() <= NODES_NAMED_MAX => (
                format!("the suspect nodes {}", escape(&names.join(", "))),
                "they stay silent",
            ),
            names => (format!("{} suspect nodes", names.len()), "they stay silent"),
        };
        // Rounded up, because the leader checks the timeouts only periodically.
        let delay = format_duration_ms(self.starts_in_ms.max(1).next_multiple_of(1000));
        format!("{chunks} for {nodes}; repair starts in {delay} if {condition}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suspect(name: &str, last_seen_ms: u64) -> v1::NodeStatus {
        v1::NodeStatus {
            name: name.to_owned(),
            state: NodeState::Suspect.into(),
            last_seen_ms,
            ..Default::default()
        }
    }

    fn deferred(
        deferred_chunks: Option<u64>,
        nodes: Vec<v1::NodeStatus>,
    ) -> Option<DeferredRepair> {
        DeferredRepair::new(&v1::ClusterStatusResponse {
            nodes,
            repair: Some(v1::RepairProgress {
                deferred_chunks,
                ..Default::default()
            }),
            detector: Some(v1::DetectorSettings {
                dead_ms: 30_000,
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    #[test]
    fn repair_starts_when_the_first_node_is_dead() {
        let repair = deferred(Some(7), vec![suspect("b", 12_000), suspect("a", 20_000)]);
        assert_eq!(
            repair.expect("chunks wait").describe(),
            format!(
                "7 chunks wait for the suspect nodes a, b; repair starts in {} if they stay silent",
                format_duration_ms(10_000)
            )
        );
    }

    #[test]
    fn maintenance_postpones_the_repair() {
        let node = v1::NodeStatus {
            admin: AdminState::Maintenance.into(),
            maintenance_until_ns: 600_000_000_000,
            ..suspect("a", 40_000)
        };
        let repair = deferred(Some(7), vec![node]).expect("chunks wait");
        assert_eq!(repair.starts_in_ms, 600_000);
    }

    #[test]
    fn unknown_count_is_not_taken_for_zero() {
        assert!(deferred(None, vec![suspect("a", 12_000)]).is_some());
        assert!(deferred(Some(0), vec![suspect("a", 12_000)]).is_none());
        assert!(deferred(None, Vec::new()).is_none());
    }
}
