//! Computes how much of the space of unequal nodes can hold chunks.
//!
//! A host takes at most one replica of each chunk, so a host that is much larger than the others
//! has space that nothing can fill. Racks and storage classes do not limit the space, because
//! placement ignores them when it must.

use std::collections::BTreeMap;

/// The space that chunks can fill if each of their *parts* needs a host or node of its own. A part
/// is a replica of a chunk, or a member of an erasure-coded stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UsableSpace {
    /// In bytes, counting all parts.
    raw_bytes: u128,
    /// The number of parts that a chunk gets, which is lower than wanted if there are too few
    /// nodes.
    parts: usize,
}

impl UsableSpace {
    /// Returns the space for chunks with `replicas` on distinct hosts, or on distinct nodes if
    /// there are too few hosts. `nodes` has the host and the bytes of each node.
    pub(crate) fn of_replicas(nodes: &[(&str, u64)], replicas: usize) -> Self {
        let mut hosts: BTreeMap<&str, u128> = BTreeMap::new();
        for &(host, bytes) in nodes {
            *hosts.entry(host).or_default() += u128::from(bytes);
        }
        if hosts.len() < replicas {
            return Self::on_distinct_nodes(nodes, replicas);
        }
        Self::of_domains(hosts.into_values().collect(), replicas)
    }

    /// Returns the space for chunks or stripes with `parts` on distinct `nodes`, whatever their
    /// hosts.
    pub(crate) fn on_distinct_nodes(nodes: &[(&str, u64)], parts: usize) -> Self {
        let sizes = nodes.iter().map(|(_, bytes)| u128::from(*bytes));
        Self::of_domains(sizes.collect(), parts)
    }

    fn of_domains(mut sizes: Vec<u128>, parts: usize) -> Self {
        let parts = parts.min(sizes.len()).max(1);
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        let mut rest: u128 = sizes.iter().sum();
        let mut parts_in_rest = parts as u128;
        // A domain (a host or node) with more than its share of the space gets a part of every
        // chunk, and still does not fill up. The remaining domains then decide how many chunks fit,
        // with one part less per chunk. The loop ends at the latest when one part is left, because
        // a single part can use any space.
        for size in sizes {
            if size * parts_in_rest <= rest {
                break;
            }
            rest -= size;
            parts_in_rest -= 1;
        }
        Self {
            raw_bytes: rest * parts as u128 / parts_in_rest,
            parts,
        }
    }

    /// Returns the bytes that all parts take together.
    pub(crate) fn raw_bytes(self) -> u64 {
        u64::try_from(self.raw_bytes).unwrap_or(u64::MAX)
    }

    /// Returns the usable space divided by the number of parts. For replicated chunks, that is the
    /// amount of data that fits.
    pub(super) fn data_bytes(self) -> u64 {
        u64::try_from(self.raw_bytes / self.parts as u128).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_bytes(nodes: &[(&str, u64)]) -> u64 {
        UsableSpace::of_replicas(nodes, 3).data_bytes()
    }

    #[test]
    fn large_hosts_count_only_as_far_as_the_others_match_them() {
        assert_eq!(data_bytes(&[("a", 4), ("b", 4), ("c", 4)]), 4);
        assert_eq!(data_bytes(&[("a", 4), ("b", 40), ("c", 40)]), 4);
        assert_eq!(data_bytes(&[("a", 4), ("b", 4), ("c", 4), ("d", 40)]), 6);
        assert_eq!(data_bytes(&[("a", 9), ("a", 9), ("b", 9), ("c", 2)]), 2);
        assert_eq!(data_bytes(&[("a", 0), ("b", 40), ("c", 40)]), 0);
    }

    #[test]
    fn too_few_hosts_or_nodes_leave_space() {
        assert_eq!(data_bytes(&[("a", 9), ("a", 9), ("a", 9), ("b", 9)]), 12);
        assert_eq!(data_bytes(&[("a", 9), ("b", 7)]), 7);
        assert_eq!(data_bytes(&[]), 0);
    }

    #[test]
    fn all_space_of_similar_nodes_is_usable() {
        let nodes = [("a", 10), ("b", 11), ("c", 11), ("d", 11)];
        assert_eq!(UsableSpace::of_replicas(&nodes, 3).raw_bytes(), 43);
        assert_eq!(UsableSpace::on_distinct_nodes(&nodes, 4).raw_bytes(), 40);
    }
}
