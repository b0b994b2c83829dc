//! Reports the software versions of the metadata nodes and the progress of a rolling upgrade.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::v1::MetaStatusResponse;

use crate::format::escape;

/// Describes the versions of the responding nodes. Empty if all nodes responded and run the same
/// version.
pub(crate) fn lines(nodes: &[&MetaStatusResponse]) -> Vec<String> {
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
    use dfs_proto::v1::MetaMember;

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
        assert_eq!(lines(&[]), [""; 0]);
        assert_eq!(
            lines(&[&a, &b, &node("c", "2", 1, 2)]),
            [""; 0],
            "the feature version is about to be raised"
        );
        let mixed = lines(&[&a, &b, &c]);
        assert_eq!(
            mixed[..2],
            ["dfs-meta 1 runs on c", "dfs-meta 2 runs on a, b"]
        );
        assert!(
            mixed[2].contains("feature version 1 instead of 2") && mixed[2].ends_with(": c"),
            "{mixed:?}"
        );
        let unresponsive = lines(&[&a, &b]);
        assert!(
            unresponsive[0] == "dfs-meta 2 runs on a, b" && unresponsive[1].ends_with(": c"),
            "{unresponsive:?}"
        );
        // The error message of a downgraded node refers to this line.
        assert_eq!(
            lines(&[&node("a", "2", 2, 2), &node("b", "2", 2, 2)]),
            ["dfs-meta 2 runs on a, b"]
        );
    }
}
