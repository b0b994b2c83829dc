//! The weighted random choice among the nodes that placement ranks equally.
//!
//! Each disk has a weight: its free space, reduced while its I/O queue is long. The weights are
//! capped so that no disk is chosen more than twice as often as the average. Without the cap, an
//! empty node among full ones would get a replica of nearly every chunk, and the cluster would
//! write at the speed of that node.

use std::cmp::Ordering;

use rand::{Rng, seq::IndexedRandom};

use super::candidate::Candidate;

/// The maximum weight of a disk, as a multiple of the average weight.
const BIAS_MAX: f64 = 2.0;
/// The number of I/O jobs in the queue of a disk that halves its weight.
const QUEUE_LENGTH_HALVING: f64 = 16.0;

/// Some disks of one node. All have the weight of the node's average disk, because the leader only
/// chooses the node, and the node chooses the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct WeightedDisks {
    count: f64,
    /// The weight of each disk; positive and finite.
    weight: f64,
}

impl WeightedDisks {
    /// Weighs all disks of `node` by its last heartbeat.
    pub(super) fn of(node: &Candidate) -> Self {
        let count = f64::from(node.disks.max(1));
        let free_bytes = node.capacity_bytes.saturating_sub(node.used_bytes).max(1) as f64 / count;
        let queue = f64::from(node.queue_length) / count / QUEUE_LENGTH_HALVING;
        Self {
            count,
            weight: free_bytes / (1.0 + queue),
        }
    }

    /// Returns one of the disks.
    pub(super) fn one(self) -> Self {
        Self { count: 1.0, ..self }
    }

    /// Returns the disks with a weight of at most `cap`.
    pub(super) fn capped(self, cap: f64) -> Self {
        Self {
            weight: self.weight.min(cap),
            ..self
        }
    }
}

/// Collects the items with the lowest rank `K`, each of which stands for a node, and draws one of
/// them.
#[derive(Debug)]
pub(super) struct WeightedChoice<K, T> {
    /// The number of outstanding bytes that halves the weight of a disk. Outstanding bytes have
    /// been placed on a node so recently that its heartbeats do not reflect them yet.
    burst_bytes: u64,
    rank: Option<K>,
    items: Vec<(T, WeightedDisks)>,
}

impl<K: Ord + Copy, T: Copy> WeightedChoice<K, T> {
    /// Creates an empty choice. A disk with `burst_bytes` outstanding has half its weight.
    pub(super) fn new(burst_bytes: u64) -> Self {
        Self {
            burst_bytes,
            rank: None,
            items: Vec::new(),
        }
    }

    /// Returns the lowest rank that was offered.
    pub(super) fn rank(&self) -> Option<K> {
        self.rank
    }

    /// Offers `item`, which stands for `disks` of `node`.
    pub(super) fn offer(&mut self, rank: K, item: T, node: &Candidate, mut disks: WeightedDisks) {
        match self.rank.map_or(Ordering::Less, |best| rank.cmp(&best)) {
            Ordering::Greater => return,
            Ordering::Equal => {}
            Ordering::Less => {
                self.rank = Some(rank);
                self.items.clear();
            }
        }
        // A heartbeat reports a long queue only seconds after the placements that caused it, and by
        // then clients have been given further placements. The outstanding bytes predict the queue
        // sooner. They enter squared, so that they hardly matter under a light load, but even out
        // the load of the disks under a heavy one, when the busiest disk limits the write rate.
        let outstanding = node.outstanding_bytes as f64 / f64::from(node.disks.max(1));
        let burst = outstanding / self.burst_bytes.max(1) as f64;
        disks.weight /= 1.0 + burst * burst;
        self.items.push((item, disks));
    }

    /// Draws one of the best items; `None` if nothing was offered.
    pub(super) fn draw(self, rng: &mut impl Rng) -> Option<T> {
        let cap = weight_cap(self.items.iter().map(|(_, disks)| *disks).collect());
        // The weights are valid, so this fails only without items.
        let drawn = self
            .items
            .choose_weighted(rng, |(_, disks)| disks.count * disks.weight.min(cap));
        drawn.ok().map(|(item, _)| *item)
    }
}

/// Returns the weight that is [`BIAS_MAX`] times the average of `groups` once all higher weights
/// are lowered to it; infinity if none is that high.
pub(super) fn weight_cap(mut groups: Vec<WeightedDisks>) -> f64 {
    groups.sort_by(|a, b| a.weight.total_cmp(&b.weight));
    let disks: f64 = groups.iter().map(|group| group.count).sum();
    let mut capped_disks = disks;
    let mut uncapped_weight = 0.0;
    for group in groups {
        // If this group and all later ones are capped, then
        // cap = BIAS_MAX * (uncapped_weight + capped_disks * cap) / disks.
        let divisor = disks - BIAS_MAX * capped_disks;
        if group.weight * divisor > BIAS_MAX * uncapped_weight {
            return BIAS_MAX * uncapped_weight / divisor;
        }
        capped_disks -= group.count;
        uncapped_weight += group.count * group.weight;
    }
    f64::INFINITY
}
