//! Which releases the metadata nodes run, and which of them hold an upgrade back.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::v1::MetaStatusResponse;

use crate::text::escape;

/// What there is to say about the releases of the nodes that answered: nothing if that is all of them, and they run the
/// same one.
pub(super) fn lines(nodes: &[&MetaStatusResponse]) -> Vec<String> {
    let Some(view) = nodes
        .iter()
        .find(|node| node.role == "leader")
        .or(nodes.first())
    else {
        return Vec::new();
    };
    let silent = view.members.iter().map(|member| member.name.as_str());
    let silent: BTreeSet<&str> = silent
        .filter(|name| nodes.iter().all(|node| node.name != *name))
        .collect();
    let mut releases: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for node in nodes {
        releases
            .entry(&node.version)
            .or_default()
            .insert(&node.name);
    }
    if releases.len() == 1 && silent.is_empty() {
        return Vec::new();
    }
    let list = |names: &BTreeSet<&str>| {
        names
            .iter()
            .map(|name| escape(name.as_bytes()))
            .collect::<Vec<_>>()
            .join(", ")
    };
    let runs = releases
        .iter()
        .map(|(version, names)| format!("dfs-meta {version} runs on {}", list(names)));
    let mut lines: Vec<String> = runs.collect();
    let newest = nodes
        .iter()
        .map(|node| node.rules_max)
        .max()
        .unwrap_or(view.rules);
    let old = nodes
        .iter()
        .filter(|node| node.rules_max < newest)
        .map(|node| node.name.as_str());
    let waiting: BTreeSet<&str> = old.chain(silent).collect();
    if view.rules < newest && !waiting.is_empty() {
        let rules = view.rules;
        let names = list(&waiting);
        lines.push(format!(
            "the upgrade is not complete: the cluster works by rules {rules} instead of {newest} until these nodes run the new release and answer: {names}"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::MetaMember;

    use super::*;

    fn node(name: &str, version: &str, rules: u32, rules_max: u32) -> MetaStatusResponse {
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
            rules,
            rules_max,
            members,
            ..MetaStatusResponse::default()
        }
    }

    #[test]
    fn only_an_upgrade_or_a_silent_node_is_worth_a_line() {
        let a = node("a", "2", 1, 2);
        let b = node("b", "2", 1, 2);
        let c = node("c", "1", 1, 1);
        assert_eq!(lines(&[]), [""; 0]);
        assert_eq!(
            lines(&[&a, &b, &node("c", "2", 1, 2)]),
            [""; 0],
            "the rules are raised in a moment"
        );
        let mixed = lines(&[&a, &b, &c]);
        assert_eq!(
            mixed[..2],
            ["dfs-meta 1 runs on c", "dfs-meta 2 runs on a, b"]
        );
        assert!(
            mixed[2].contains("rules 1 instead of 2") && mixed[2].ends_with(": c"),
            "{mixed:?}"
        );
        let silent = lines(&[&a, &b]);
        assert!(
            silent[0] == "dfs-meta 2 runs on a, b" && silent[1].ends_with(": c"),
            "{silent:?}"
        );
        // What a node that was set back finds in its error message.
        assert_eq!(
            lines(&[&node("a", "2", 2, 2), &node("b", "2", 2, 2)]),
            ["dfs-meta 2 runs on a, b"]
        );
    }
}
