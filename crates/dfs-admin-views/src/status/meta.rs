//! The metadata nodes: membership, fault tolerance, and the progress of a rolling upgrade.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::v1::{ClusterStatusResponse, MetaMember, MetaStatusResponse};
use serde::Serialize;

use crate::{format::escape, health};

/// Metadata nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct MetaGroupStatus {
    /// Name of the leader.
    pub leader: Option<String>,
    /// Whether a majority of the voters is reachable.
    pub quorum: bool,
    /// All members of the Raft group.
    pub members: Vec<MetaNodeStatus>,
}

/// One metadata node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct MetaNodeStatus {
    /// Name of the node.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// `leader`, `follower`, `learner`, or `unknown` if the node does not respond. If there is no
    /// leader, this is the self-reported role. It can then also be `candidate` or `isolated` (a
    /// former leader that lost its quorum).
    pub role: String,
    /// Number of log entries by which the node is behind the leader.
    pub lag: u64,
    /// Whether the node responds to the leader or, without a leader, to dfsctl.
    pub reachable: bool,
    /// Id of the node in the Raft group.
    pub raft_id: u64,
    /// Index of the last log entry that the leader knows to be replicated on the node.
    pub matched_index: u64,
    /// Free bytes on the disk of its data directory; `null` if unknown.
    pub disk_free_bytes: Option<u64>,
    /// Size of that disk in bytes; `null` if unknown.
    pub disk_bytes: Option<u64>,
}

impl MetaGroupStatus {
    /// `responses` are from the members about themselves.
    pub(super) fn new(wire: &ClusterStatusResponse, responses: &[MetaStatusResponse]) -> Self {
        let members = wire.members.iter().map(|member| {
            let response = responses
                .iter()
                .find(|response| response.raft_id == member.raft_id);
            MetaNodeStatus::new(member, response)
        });
        Self {
            leader: Some(wire.leader.clone()).filter(|leader| !leader.is_empty()),
            quorum: health::has_quorum(&wire.members),
            members: members.collect(),
        }
    }

    /// Number of reachable members.
    pub fn reachable_count(&self) -> usize {
        self.members.iter().filter(|node| node.reachable).count()
    }

    /// Number of metadata nodes that can fail before the quorum is lost.
    pub fn tolerated_failures(&self) -> usize {
        let voters = self.members.iter().filter(|node| node.role != "learner");
        let reachable = voters.clone().filter(|node| node.reachable).count();
        reachable.saturating_sub(voters.count() / 2 + 1)
    }

    /// Describes the impact of the next failure of a metadata node.
    pub fn describe_fault_tolerance(&self) -> String {
        match self.tolerated_failures() {
            0 => "the cluster stops if one more metadata node fails".to_owned(),
            1 => "one more metadata node can fail safely".to_owned(),
            n => format!("{n} more metadata nodes can fail safely"),
        }
    }
}

impl MetaNodeStatus {
    /// A member as the leader reports it. Only its own `response` tells its disk usage.
    fn new(member: &MetaMember, response: Option<&MetaStatusResponse>) -> Self {
        let role = if member.leader {
            "leader"
        } else if member.voter {
            "follower"
        } else {
            "learner"
        };
        Self {
            name: member.name.clone(),
            role: role.into(),
            lag: member.lag,
            reachable: member.reachable || member.leader,
            raft_id: member.raft_id,
            matched_index: member.matched_index,
            ..Self::without_leader(&member.name, &member.address, response)
        }
    }

    /// A member as it reports itself. `name` is used only if there is no `response`.
    pub fn without_leader(
        name: &str,
        address: &str,
        response: Option<&MetaStatusResponse>,
    ) -> Self {
        let role = match response.map(|node| node.role.as_str()) {
            None => "unknown",
            // A former leader that has not yet noticed the loss of its quorum or the election of a
            // successor.
            Some("leader") => "isolated",
            Some(role) => role,
        };
        // A size of 0 means that the node could not query its file system.
        let with_disk = response.filter(|node| node.disk_bytes > 0);
        Self {
            name: response.map_or(name, |node| &node.name).to_owned(),
            address: address.to_owned(),
            role: role.into(),
            lag: 0,
            reachable: response.is_some(),
            raft_id: response.map_or(0, |node| node.raft_id),
            matched_index: response.map_or(0, |node| node.last_log_index),
            disk_free_bytes: with_disk.map(|node| node.disk_free_bytes),
            disk_bytes: with_disk.map(|node| node.disk_bytes),
        }
    }
}

/// Describes the versions of the responding nodes. Empty if all nodes responded and run the same
/// version.
pub fn describe_releases(nodes: &[&MetaStatusResponse]) -> Vec<String> {
    let Some(view) = nodes
        .iter()
        .find(|node| node.role == "leader")
        .or(nodes.first())
    else {
        return Vec::new();
    };
    let unresponsive = view.members.iter().map(|member| member.name.as_str());
    let unresponsive: BTreeSet<&str> = unresponsive
        .filter(|name| nodes.iter().all(|node| node.name != *name))
        .collect();
    let mut releases: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in nodes {
        releases
            .entry(&node.version)
            .or_default()
            .insert(&node.name);
    }
    if releases.len() == 1 && unresponsive.is_empty() {
        return Vec::new();
    }
    let list = |names: &BTreeSet<&str>| {
        names
            .iter()
            .map(|name| escape(name.as_bytes()))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let version_lines = releases
        .iter()
        .map(|(version, names)| format!("dfs-meta {version} runs on {}", list(names)));
    let mut lines: Vec<String> = version_lines.collect();
    let newest = nodes
        .iter()
        .map(|node| node.feature_version_max)
        .max()
        .unwrap_or(view.feature_version);
    let outdated_nodes = nodes
        .iter()
        .filter(|node| node.feature_version_max < newest)
        .map(|node| node.name.as_str());
    let waiting: BTreeSet<&str> = outdated_nodes.chain(unresponsive).collect();
    if view.feature_version < newest && !waiting.is_empty() {
        let feature_version = view.feature_version;
        let names = list(&waiting);
        lines.push(format!(
            "the upgrade is not complete: the cluster uses feature version {feature_version} instead of \
             {newest} until these nodes are running the new release: {names}"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {

    use super::*;

    fn node(
        name: &str,
        version: &str,
        feature_version: u32,
        feature_version_max: u32,
    ) -> MetaStatusResponse {
        let members = ["a", "b", "c"]
            .map(|name| MetaMember {
                name: name.into(),
                ..MetaMember::default()
            })
            .to_vec();
        let name = name.into();
        let version = version.into();
        MetaStatusResponse {
            name,
            version,
            feature_version,
            feature_version_max,
            members,
            ..MetaStatusResponse::default()
        }
    }

    #[test]
    fn versions_are_shown_only_if_mixed_or_unknown() {
        let a = node("a", "2", 1, 2);
        let b = node("b", "2", 1, 2);
        let c = node("c", "1", 1, 1);
        assert_eq!(describe_releases(&[]), [""; 0]);
        assert_eq!(
            describe_releases(&[&a, &b, &node("c", "2", 1, 2)]),
            [""; 0],
            "the feature version is about to be raised"
        );
        let mixed = describe_releases(&[&a, &b, &c]);
        assert_eq!(
            mixed[..2],
            ["dfs-meta 1 runs on c", "dfs-meta 2 runs on a, b"]
        );
        assert!(
            mixed[2].contains("feature version 1 instead of 2") && mixed[2].ends_with(": c"),
            "{mixed:?}"
        );
        let unresponsive = describe_releases(&[&a, &b]);
        assert!(
            unresponsive[0] == "dfs-meta 2 runs on a, b" && unresponsive[1].ends_with(": c"),
            "{unresponsive:?}"
        );
        // The error message of a downgraded node refers to this line.
        assert_eq!(
            describe_releases(&[&node("a", "2", 2, 2), &node("b", "2", 2, 2)]),
            ["dfs-meta 2 runs on a, b"]
        );
    }
}
