//! The rule that decides whether a chunk is safe, endangered or lost.

/// The replicas of a chunk, given the state of their nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChunkRedundancy {
    /// Replicas on nodes that are neither dead nor removed.
    pub live: u32,
    /// Live replicas on nodes that are not draining.
    pub counted: u32,
    /// The replication factor of the chunk's subvolume; at least 1.
    pub wanted: u32,
}

/// How well a chunk is protected, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RedundancyLevel {
    /// No replica is live.
    Lost,
    /// One more failure would lose the chunk, although its replication factor should prevent that.
    Endangered,
    /// Several replicas are live, but fewer than the replication factor.
    Degraded,
    /// Enough replicas are live, but only if those on draining nodes are included.
    Draining,
    /// The counted replicas match the replication factor.
    Safe,
    /// There are more counted replicas than the replication factor.
    Excess,
}

impl ChunkRedundancy {
    /// The redundancy of a chunk with `replicas` replicas, none of them on a draining node.
    #[must_use]
    pub fn with_replicas(replicas: u32, wanted: u32) -> Self {
        Self {
            live: replicas,
            counted: replicas,
            wanted,
        }
    }

    /// Classifies the chunk. Repair, trimming, drains, node removal, the statistics and `fsck` all
    /// decide by this function instead of comparing numbers of replicas.
    #[must_use]
    pub fn level(self) -> RedundancyLevel {
        match self.live {
            0 => RedundancyLevel::Lost,
            1 if self.wanted > 1 => RedundancyLevel::Endangered,
            live if live < self.wanted => RedundancyLevel::Degraded,
            _ if self.counted < self.wanted => RedundancyLevel::Draining,
            _ if self.counted == self.wanted => RedundancyLevel::Safe,
            _ => RedundancyLevel::Excess,
        }
    }

    /// Whether the live replicas reach the replication factor, including those on draining nodes.
    #[must_use]
    pub fn has_enough_live(self) -> bool {
        self.level() >= RedundancyLevel::Draining
    }

    /// Whether repair has to add a replica.
    #[must_use]
    pub fn is_under_replicated(self) -> bool {
        self.level() < RedundancyLevel::Safe
    }

    /// Whether a replica can be trimmed.
    #[must_use]
    pub fn is_over_replicated(self) -> bool {
        self.level() == RedundancyLevel::Excess
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_depends_on_live_and_counted_replicas() {
        for (live, counted, wanted, expected) in [
            (0, 0, 1, RedundancyLevel::Lost),
            (1, 1, 1, RedundancyLevel::Safe),
            (1, 0, 1, RedundancyLevel::Draining),
            (1, 1, 2, RedundancyLevel::Endangered),
            (2, 0, 3, RedundancyLevel::Degraded),
            (4, 2, 3, RedundancyLevel::Draining),
            (4, 3, 3, RedundancyLevel::Safe),
            (4, 4, 3, RedundancyLevel::Excess),
        ] {
            let redundancy = ChunkRedundancy {
                live,
                counted,
                wanted,
            };
            assert_eq!(redundancy.level(), expected, "{redundancy:?}");
        }
    }
}
