//! The disks and the memory of the storage nodes.

use std::path::{Path, PathBuf};

use dfs_test_model::rng::Rng;
use dfs_types::units::ByteSize;

/// The names of a node's data directories, if it may have several. The disks of a machine lose
/// power together, so all are on the same simulated disk.
const DISK_NAMES: [&str; 3] = ["a", "b", "c"];
/// The possible numbers of disks of an uneven node. Each disk adds to the CPU time of a run.
const DISK_COUNTS: [usize; 5] = [1, 1, 2, 2, 3];
/// The possible capacities of an uneven node. The smallest can take a replica of everything that a
/// run writes, because a stripe may need every node, and repair must be able to finish.
const NODE_CAPACITIES_MIB: [u64; 4] = [48, 64, 96, 192];
/// The number of the node that is small in [`StorageHardware::WithSmallNode`].
const SMALL_NODE: u32 = 1;
/// The possible capacities of each disk of the small node. The old files take about 85, 70 and 55 %
/// of its first disk.
const SMALL_DISK_CAPACITIES: [&str; 3] = ["2304K", "2816K", "3584K"];
/// A `--memory` below the configurable minimum. It has room for about one of the workload's larger
/// uploads, so that clients find the node busy and queue the next ones.
const SCARCE_MEMORY: ByteSize = ByteSize(256 << 10);

/// The hardware of the storage nodes that start from now on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StorageHardware {
    /// All nodes have the same number of disks, each with this `--capacity`.
    Equal(&'static str),
    /// As [`Self::Uneven`], but each node has only its first disk yet.
    BeforeGrowth,
    /// The seed selects the capacity and the number of disks of each node.
    Uneven,
    /// As [`Self::Uneven`], but one node is so small that the old files mostly fill its first disk,
    /// and that the workload can fill the rest. The other nodes must suffice for every chunk and
    /// stripe.
    WithSmallNode,
}

impl StorageHardware {
    /// The data directories of the storage node `number`, whose simulated disk is `disk`.
    pub(crate) fn data_dirs(self, seed: u64, number: u32, disk: &Path) -> Vec<PathBuf> {
        let count = match self {
            Self::Equal(_) if seed.is_multiple_of(3) => 2,
            Self::Equal(_) => return vec![disk.to_owned()],
            Self::BeforeGrowth => 1,
            Self::Uneven | Self::WithSmallNode => uneven_node(seed, number).0,
        };
        let names = DISK_NAMES[..count].iter();
        names.map(|name| disk.join(name)).collect()
    }

    /// The `--capacity` of the storage node `number`, which applies to each of its disks.
    pub(crate) fn disk_capacity(self, seed: u64, number: u32) -> String {
        match self {
            Self::Equal(capacity) => capacity.to_owned(),
            Self::WithSmallNode if number == SMALL_NODE => {
                let mut rng = Rng::new(seed, 600);
                (*rng.pick(&SMALL_DISK_CAPACITIES)).to_owned()
            }
            Self::BeforeGrowth | Self::Uneven | Self::WithSmallNode => {
                let (disks, node_mib) = uneven_node(seed, number);
                format!("{}M", node_mib / disks as u64)
            }
        }
    }

    /// Whether the cluster has old files, and all its nodes and disks.
    pub(crate) fn has_grown(self) -> bool {
        matches!(self, Self::Uneven | Self::WithSmallNode)
    }

    /// The memory of each storage node, in the seeds in which it is scarce.
    pub(crate) fn scarce_memory(self, seed: u64) -> Option<ByteSize> {
        (self.has_grown() && seed.is_multiple_of(3)).then_some(SCARCE_MEMORY)
    }
}

/// Returns the number of disks of a node, and their total capacity in MiB.
fn uneven_node(seed: u64, number: u32) -> (usize, u64) {
    let mut rng = Rng::new(seed, 600 + u64::from(number));
    (*rng.pick(&DISK_COUNTS), *rng.pick(&NODE_CAPACITIES_MIB))
}
