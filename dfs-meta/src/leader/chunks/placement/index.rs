//! Places new chunks without looking at every node.
//!
//! The nodes with free space are sorted by storage class, by whether they have failed recently, and
//! by rack. Given the replicas that a chunk already has, binary searches cut that order into a few
//! ranges. Each range has a *bound*: the best [`PlacementScore`] that a node in the range can have.
//! The node for the next replica is drawn from a uniform sample of the disks in the ranges with the
//! best bound.
//!
//! [`WeightedChoice`] caps the weights within the sample, so that no disk gets far more than its
//! share of the writes. Every disk is equally likely to be in the sample, so that cap also holds
//! across the cluster. Ranges are read in full only if they are short, or if most of their disks
//! are excluded, for example because they are on the host of another replica.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use dfs_types::{NodeId, layout::Replicas, node::NodeState};
use rand::{Rng, RngExt as _};

use super::{
    candidate::Candidate,
    choice::{WeightedChoice, WeightedDisks, weight_cap},
    rules::{PlacementRules, PlacementScore, score},
};
use crate::leader::LeaderError;

/// The number of disks in a sample. The larger it is, the more exactly the choice follows the
/// weights.
const SAMPLE_DISKS: usize = 16;
/// Maximum number of disks that are drawn to fill a sample. Ranges with at most this many nodes are
/// read in full, which is no slower.
const EXAMINED_MAX: usize = 4 * SAMPLE_DISKS;
/// The number of recently placed chunks per disk at which the weight of the disk is halved.
const BURST_CHUNKS: u64 = 8;

/// An index of a slice of candidates that is sorted by id. All methods must be given that same
/// slice, in which only `outstanding_bytes` may have changed.
#[derive(Debug)]
pub(super) struct PlacementIndex {
    /// Indices of the candidates that are alive and have room, sorted by class, recent failure,
    /// rack and host.
    usable: Vec<usize>,
    /// The disks of each candidate, with their weight capped within its host and its rack.
    weights: Vec<WeightedDisks>,
    /// For each position in `usable` and for its end, the number of disks before it.
    disks_before: Vec<u64>,
    /// The ranges of `usable` in which class and recent failure are the same.
    tiers: Vec<Range<usize>>,
    /// `usable`, sorted by host.
    by_host: Vec<usize>,
    /// The number of candidates that are alive.
    alive: usize,
    /// The number of hosts, counted as by [`super::policy::has_hosts_for`].
    hosts: usize,
}

/// The search for the next replica of a chunk.
struct ReplicaSearch<'a> {
    candidates: &'a [Candidate],
    weights: &'a [WeightedDisks],
    rules: PlacementRules<'a>,
    /// Indices of the candidates that have already been chosen for the chunk.
    chosen: &'a [usize],
    /// Whether the hosts of the `chosen` candidates are excluded, and not only avoided.
    needs_own_host: bool,
}

impl ReplicaSearch<'_> {
    fn others(&self) -> impl Iterator<Item = &Candidate> {
        self.chosen.iter().map(|index| &self.candidates[*index])
    }

    /// Returns the score of a usable candidate; `None` if it is excluded.
    fn score(&self, index: usize) -> Option<PlacementScore> {
        let node = &self.candidates[index];
        let is_excluded = self.chosen.contains(&index)
            || self.rules.avoid.contains(&node.id)
            || (self.needs_own_host && self.others().any(|other| other.host == node.host));
        let PlacementRules {
            class, local_host, ..
        } = self.rules;
        (!is_excluded).then(|| score(node, self.others(), class, local_host))
    }

    fn new_choice(&self) -> WeightedChoice<PlacementScore, usize> {
        WeightedChoice::new(self.rules.chunk_bytes.saturating_mul(BURST_CHUNKS))
    }

    fn offer_all(&self, indices: &[usize], choice: &mut WeightedChoice<PlacementScore, usize>) {
        for &index in indices {
            if let Some(score) = self.score(index) {
                choice.offer(score, index, &self.candidates[index], self.weights[index]);
            }
        }
    }
}

impl PlacementIndex {
    /// Indexes `candidates`. Of `rules`, only the size of a chunk and the reserve matter.
    pub(super) fn new(candidates: &[Candidate], rules: PlacementRules<'_>) -> Self {
        let alive = (0..candidates.len()).filter(|i| candidates[*i].state == NodeState::Alive);
        let mut usable: Vec<usize> = alive
            .clone()
            .filter(|i| candidates[*i].has_space(rules.chunk_bytes, rules.reserve_bytes))
            .collect();
        let mut by_host = usable.clone();
        by_host.sort_by_key(|i| candidates[*i].host.as_str());
        let tier_of = |i: usize| (candidates[i].class, candidates[i].recently_failed);
        let rack_of = |i: usize| (tier_of(i), candidates[i].rack.as_str());
        let host_of = |i: usize| (rack_of(i), candidates[i].host.as_str());
        usable.sort_by_key(|i| host_of(*i));

        // Cap the weights within each host and each rack too, because capping each draw is not
        // enough. With three racks, each rack gets one replica of every chunk, and a rack of nearly
        // full nodes is usually drawn last. An empty node in that rack would get twice the average
        // share in the first two draws. In the third draw, which is among the nodes of that rack
        // alone, it would get twice the rack's average on top.
        let mut weights: Vec<WeightedDisks> = candidates.iter().map(WeightedDisks::of).collect();
        let by_hosts = usable.chunk_by(|a, b| host_of(*a) == host_of(*b));
        let by_racks = usable.chunk_by(|a, b| rack_of(*a) == rack_of(*b));
        for domain in by_hosts.chain(by_racks) {
            let cap = weight_cap(domain.iter().map(|i| weights[*i]).collect());
            for index in domain {
                weights[*index] = weights[*index].capped(cap);
            }
        }

        let mut tiers: Vec<Range<usize>> = Vec::new();
        for tier in usable.chunk_by(|a, b| tier_of(*a) == tier_of(*b)) {
            let start = tiers.last().map_or(0, |previous| previous.end);
            tiers.push(start..start + tier.len());
        }
        let mut disks = 0;
        let mut disks_before = vec![0];
        for index in &usable {
            disks += u64::from(candidates[*index].disks.max(1));
            disks_before.push(disks);
        }
        let staying = candidates.iter().filter(|node| node.is_staying());
        let hosts: BTreeSet<&str> = staying.map(|node| node.host.as_str()).collect();
        Self {
            usable,
            weights,
            disks_before,
            tiers,
            by_host,
            alive: alive.count(),
            hosts: hosts.len(),
        }
    }

    /// Checks that a write quorum of nodes is alive and has room.
    ///
    /// # Errors
    /// [`LeaderError::NotEnoughNodes`] or [`LeaderError::NoSpace`].
    pub(super) fn check_quorum(
        &self,
        candidates: &[Candidate],
        rules: PlacementRules<'_>,
    ) -> Result<(), LeaderError> {
        if self.alive < rules.write_quorum {
            return Err(LeaderError::NotEnoughNodes {
                alive: self.alive,
                total: candidates.len(),
                write_quorum: rules.write_quorum,
            });
        }
        if self.usable.len() < rules.write_quorum {
            return Err(LeaderError::NoSpace {
                usable: self.usable.len(),
                alive: self.alive,
                chunk_bytes: rules.chunk_bytes,
                write_quorum: rules.write_quorum,
            });
        }
        Ok(())
    }

    /// Implements [`super::policy::place`].
    pub(super) fn place(
        &self,
        candidates: &mut [Candidate],
        mut rules: PlacementRules<'_>,
        count: usize,
        rng: &mut impl Rng,
    ) -> Result<Vec<Replicas>, LeaderError> {
        self.check_quorum(candidates, rules)?;
        if !self.has_quorum_without(candidates, rules.avoid, rules.write_quorum) {
            rules.avoid = &[];
        }
        let mut placements = Vec::with_capacity(count);
        for _ in 0..count {
            let mut chosen: Vec<usize> = Vec::with_capacity(rules.replication);
            while chosen.len() < rules.replication {
                let local_host = if chosen.is_empty() {
                    rules.local_host
                } else {
                    ""
                };
                let search = ReplicaSearch {
                    candidates,
                    weights: &self.weights,
                    rules: PlacementRules {
                        local_host,
                        ..rules
                    },
                    chosen: &chosen,
                    // A host is shared only if the write would fail otherwise.
                    needs_own_host: self.hosts >= rules.replication
                        && chosen.len() >= rules.write_quorum,
                };
                let Some(next) = self.choose(&search, rng) else {
                    break;
                };
                chosen.push(next);
            }
            for index in &chosen {
                candidates[*index].outstanding_bytes += rules.chunk_bytes;
            }
            placements.push(chosen.into_iter().map(|i| candidates[i].id).collect());
        }
        Ok(placements)
    }

    fn has_quorum_without(
        &self,
        candidates: &[Candidate],
        avoid: &[NodeId],
        write_quorum: usize,
    ) -> bool {
        let usable = self.usable.iter();
        let others = usable.filter(|index| !avoid.contains(&candidates[**index].id));
        others.take(write_quorum).count() == write_quorum
    }

    /// Returns the index of a candidate with the lowest score; `None` if all are excluded.
    fn choose(&self, search: &ReplicaSearch<'_>, rng: &mut impl Rng) -> Option<usize> {
        let mut choice = search.new_choice();
        // The bounds of the ranges assume a node on another host than the writer. Nodes on the
        // writer's host can score better than their bound, so offer them first.
        if !search.rules.local_host.is_empty() {
            let local = self.on_host(search.candidates, search.rules.local_host);
            search.offer_all(local, &mut choice);
        }
        for (bound, ranges) in self.ranges_by_bound(search) {
            if choice.rank().is_some_and(|best| best < bound) {
                break;
            }
            if let Some(sample) = self.sample(search, bound, &ranges, rng) {
                return sample.draw(rng);
            }
            for range in ranges {
                search.offer_all(&self.usable[range], &mut choice);
            }
        }
        choice.draw(rng)
    }

    fn on_host(&self, candidates: &[Candidate], host: &str) -> &[usize] {
        let start = self
            .by_host
            .partition_point(|i| candidates[*i].host.as_str() < host);
        let end = self
            .by_host
            .partition_point(|i| candidates[*i].host.as_str() <= host);
        &self.by_host[start..end]
    }

    /// Cuts `usable` into ranges, and groups them by the score of a node in them that shares no
    /// host with the writer or another replica.
    fn ranges_by_bound(
        &self,
        search: &ReplicaSearch<'_>,
    ) -> BTreeMap<PlacementScore, Vec<Range<usize>>> {
        let candidates = search.candidates;
        let mut replicas_by_rack: BTreeMap<&str, usize> = BTreeMap::new();
        for other in search.others() {
            *replicas_by_rack.entry(&other.rack).or_default() += 1;
        }
        let mut groups: BTreeMap<PlacementScore, Vec<Range<usize>>> = BTreeMap::new();
        for tier in &self.tiers {
            let nodes = &self.usable[tier.clone()];
            let first = &candidates[nodes[0]];
            let mut add = |shared_domains: usize, range: Range<usize>| {
                let bound = PlacementScore {
                    shared_domains,
                    remote: !search.rules.local_host.is_empty(),
                    ..score(first, std::iter::empty(), search.rules.class, "")
                };
                if !range.is_empty() {
                    groups.entry(bound).or_default().push(range);
                }
            };
            let mut position = tier.start;
            for (&rack, &replicas) in &replicas_by_rack {
                let before = nodes.partition_point(|i| candidates[*i].rack.as_str() < rack);
                let through = nodes.partition_point(|i| candidates[*i].rack.as_str() <= rack);
                add(0, position..tier.start + before);
                position = tier.start + through;
                add(replicas, tier.start + before..position);
            }
            add(0, position..tier.end);
        }
        groups
    }

    /// Samples the disks in `ranges` whose nodes have the score `bound`. Returns `None` if the
    /// ranges should be read in full instead.
    fn sample(
        &self,
        search: &ReplicaSearch<'_>,
        bound: PlacementScore,
        ranges: &[Range<usize>],
        rng: &mut impl Rng,
    ) -> Option<WeightedChoice<PlacementScore, usize>> {
        let nodes: usize = ranges.iter().map(|range| range.end - range.start).sum();
        if nodes <= EXAMINED_MAX {
            return None;
        }
        let disks: u64 = ranges.iter().map(|range| self.disks_in(range)).sum();
        let mut sample = search.new_choice();
        let mut sampled = 0;
        for _ in 0..EXAMINED_MAX {
            let index = self.owner_of_disk(ranges, rng.random_range(0..disks))?;
            if search.score(index) == Some(bound) {
                let disk = self.weights[index].one();
                sample.offer(bound, index, &search.candidates[index], disk);
                sampled += 1;
                if sampled == SAMPLE_DISKS {
                    return Some(sample);
                }
            }
        }
        None
    }

    fn disks_in(&self, range: &Range<usize>) -> u64 {
        self.disks_before[range.end] - self.disks_before[range.start]
    }

    /// Returns the index of the candidate that has the disk number `disk` of those in `ranges`.
    fn owner_of_disk(&self, ranges: &[Range<usize>], mut disk: u64) -> Option<usize> {
        for range in ranges {
            if disk < self.disks_in(range) {
                let number = self.disks_before[range.start] + disk;
                let next = self
                    .disks_before
                    .partition_point(|before| *before <= number);
                return Some(self.usable[next - 1]);
            }
            disk -= self.disks_in(range);
        }
        None
    }
}
