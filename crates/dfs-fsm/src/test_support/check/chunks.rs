//! Verifies that the indexes and the summary agree with the chunk records. The memory does not
//! depend on the number of chunks.

use std::collections::BTreeMap;

use dfs_types::NodeId;

use crate::{
    components::{ChunkTotals, PendingDeleteStats},
    core_state::CoreState,
    query::replicas,
    records::{
        CHUNKS_BY_GROUP, CHUNKS_BY_NODE, CROWDED_STRIPES, ChunkGroup, ChunkUsage, HELD_CHUNKS,
        PENDING_DELETES, STRIPES, StripeMembership, chunk,
    },
};

/// Returns one line for each violation. Reference counts are not compared with the extents.
pub(super) fn violations(state: &CoreState) -> Vec<String> {
    let mut violations = Vec::new();
    check_records(state, &mut violations);
    check_index_entries(state, &mut violations);
    check_pending_deletes(state, &mut violations);
    check_stripes(state, &mut violations);
    violations
}

/// Every record is indexed and counted.
fn check_records(state: &CoreState, violations: &mut Vec<String>) {
    let tables = state.tables();
    let mut on_node: BTreeMap<NodeId, ChunkTotals> = BTreeMap::new();
    let mut groups: BTreeMap<(ChunkGroup, ChunkUsage), ChunkTotals> = BTreeMap::new();
    for (id, chunk) in chunk::all_after(state.tables(), None) {
        let prefix = chunk::prefix_of(id);
        let group = ChunkGroup::of(&chunk);
        *groups.entry((group, chunk.usage())).or_default() += ChunkTotals::one(chunk.length);
        if !tables.contains(CHUNKS_BY_GROUP, &(group, prefix)) {
            violations.push(format!("chunk {id} is not indexed in {group:?}"));
        }
        if chunk
            .deadlines_s()
            .any(|deadline_s| !tables.contains(HELD_CHUNKS, &(deadline_s, id)))
        {
            violations.push(format!("the hold of chunk {id} is not indexed"));
        }
        if let Some(membership) = chunk.stripe
            && state
                .stripe(membership.id)
                .is_none_or(|stripe| stripe.members.get(membership.index).map(|m| m.id) != Some(id))
        {
            violations.push(format!("stripe {} does not list chunk {id}", membership.id));
        }
        if !chunk.replicas.is_sorted_by(|a, b| a < b) {
            violations.push(format!("chunk {id}: replicas are not sorted"));
        }
        for node in &chunk.replicas {
            *on_node.entry(*node).or_default() += ChunkTotals::one(chunk.length);
            if !tables.contains(CHUNKS_BY_NODE, &(*node, prefix)) {
                violations.push(format!("chunk {id}: node {node} is not indexed"));
            }
            if replicas::is_pending_delete(state, *node, id) {
                violations.push(format!(
                    "chunk {id} is pending deletion on its holder {node}"
                ));
            }
        }
    }
    for node in state.cluster().nodes().iter().map(|node| node.id) {
        let recorded = state.chunks().replicas_on(node);
        let counted = on_node.remove(&node).unwrap_or_default();
        if recorded != counted {
            violations.push(format!(
                "node {node}: {recorded:?} recorded, {counted:?} found"
            ));
        }
    }
    if !on_node.is_empty() {
        violations.push(format!("replicas on unknown nodes: {on_node:?}"));
    }
    let recorded: BTreeMap<_, _> = state
        .chunks()
        .groups()
        .map(|(group, usage, totals)| ((group, usage), totals))
        .collect();
    if recorded != groups {
        violations.push(format!(
            "chunk totals {recorded:?} recorded, {groups:?} found"
        ));
    }
}

/// Every index entry has a record.
fn check_index_entries(state: &CoreState, violations: &mut Vec<String>) {
    let tables = state.tables();
    for ((node, prefix), ()) in tables.all(CHUNKS_BY_NODE) {
        if !chunk::with_prefix(tables, prefix).any(|(_, chunk)| chunk.replicas.contains(&node)) {
            violations.push(format!(
                "node {node} has no chunk with the prefix {prefix:02x?}"
            ));
        }
    }
    for ((deadline_s, id), ()) in tables.all(HELD_CHUNKS) {
        if !state
            .chunk(id)
            .is_some_and(|chunk| chunk.deadlines_s().any(|at_s| at_s == deadline_s))
        {
            violations.push(format!("chunk {id} is not held until {deadline_s}"));
        }
    }
    for ((group, prefix), ()) in tables.all(CHUNKS_BY_GROUP) {
        if !chunk::with_prefix(tables, prefix).any(|(_, chunk)| ChunkGroup::of(&chunk) == group) {
            violations.push(format!(
                "{group:?} has no chunk with the prefix {prefix:02x?}"
            ));
        }
    }
}

/// Every stripe agrees with the records of its members, and is indexed if it is crowded.
fn check_stripes(state: &CoreState, violations: &mut Vec<String>) {
    let tables = state.tables();
    let mut crowded = 0;
    for (id, stripe) in tables.all(STRIPES) {
        for (index, member) in stripe.members.iter().enumerate() {
            let membership = StripeMembership {
                id,
                scheme: stripe.scheme,
                data_count: stripe.data_count(),
                index,
            };
            if state.chunk(member.id).is_none_or(|chunk| {
                chunk.stripe != Some(membership) || chunk.replicas[..] != member.replicas[..]
            }) {
                violations.push(format!("stripe {id} disagrees with chunk {}", member.id));
            }
        }
        crowded += u64::from(stripe.is_crowded());
        if stripe.is_crowded() != tables.contains(CROWDED_STRIPES, &id) {
            violations.push(format!("stripe {id} is indexed wrongly"));
        }
    }
    let indexed = tables.all(CROWDED_STRIPES).count() as u64;
    let recorded = state.chunks().crowded_stripes();
    if indexed != crowded || recorded != crowded {
        violations.push(format!(
            "{crowded} stripes are crowded, {indexed} indexed and {recorded} counted"
        ));
    }
}

fn check_pending_deletes(state: &CoreState, violations: &mut Vec<String>) {
    let mut counted: BTreeMap<NodeId, PendingDeleteStats> = BTreeMap::new();
    for ((node, _), length) in state.tables().all(PENDING_DELETES) {
        let stats = counted.entry(node).or_default();
        stats.replicas += 1;
        stats.bytes += u64::from(length);
    }
    for node in counted
        .keys()
        .filter(|node| state.cluster().node(**node).is_none())
    {
        violations.push(format!("pending deletes on the unknown node {node}"));
    }
    let recorded: BTreeMap<_, _> = state.chunks().pending_delete_stats().collect();
    let total: u64 = counted.values().map(|stats| stats.replicas).sum();
    if recorded != counted || state.chunks().counters().pending_deletes != total {
        violations.push(format!(
            "pending deletes {recorded:?} recorded, {counted:?} found"
        ));
    }
}
