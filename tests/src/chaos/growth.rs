//! Makes the storage nodes uneven, as those of a cluster that has grown.
//!
//! The seed selects the capacity and the number of disks of each node. The nodes start with one
//! disk each, which gets old files, and receive their other disks before the first round. The old
//! files stay for all rounds and never change.
//!
//! Except under gray faults, which fill the whole cluster, there is also a small node. The old
//! files mostly fill its first disk, and the workload can fill the rest. The other four nodes
//! suffice for every chunk, stripe and storage class, so neither writes nor repair depend on its
//! free space.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};

use super::FaultMode;
use crate::{Cluster, files, replicas, rng::Rng, wait};

/// The directory of the old files, in the root directory.
pub(super) const ROOT: &str = "old";
/// The directory of the old files that are never encoded, in [`ROOT`]. Encoding drops two of three
/// replicas, so the small node would otherwise lose most of its data as the first round begins.
const REPLICATED: &str = "replicated";
/// Number of old files, which have about 50 MiB in total.
const OLD_FILES: usize = 48;
/// The possible capacities of a node. The smallest can take a replica of everything that a round
/// writes, because a stripe may need every node, and repair must be able to finish.
const NODE_CAPACITIES_MIB: [u64; 4] = [2048, 3072, 4096, 8192];
/// The same under gray faults, small enough to be filled within seconds.
const GRAY_NODE_CAPACITIES_MIB: [u64; 3] = [256, 320, 384];
/// Maximum number of disks of a node.
const DISKS_MAX: u64 = 3;
/// Number of storage nodes besides the small one.
pub(super) const LARGE_NODES: usize = 4;
/// The possible utilizations of the small node's first disk before the first round, in percent.
const SMALL_NODE_PERCENTAGES: [u64; 3] = [70, 80, 90];
/// The capacity of the small node while the old files are written. It is that of the largest disk,
/// so that placement gives the node a replica of most of them.
const SMALL_NODE_INITIAL_MIB: u64 = 8192;

/// The hardware of a storage node.
#[derive(Debug)]
struct NodeHardware {
    name: String,
    /// Subdirectories of [`Cluster::data_dir`], so that a small disk holds all of them.
    data_dirs: Vec<PathBuf>,
    disk_capacity_mib: u64,
    /// For the small node, the percentage of its first disk that the old files take. Placement is
    /// random, so its capacity is set only after they have been written.
    used_percent: Option<u64>,
}

/// The hardware of all storage nodes.
#[derive(Debug)]
pub(super) struct StorageHardware {
    nodes: Vec<NodeHardware>,
}

impl StorageHardware {
    pub(super) fn new(cluster: &Cluster, seed: u64, mode: FaultMode) -> Self {
        let capacities: &[u64] = match mode {
            FaultMode::Mixed | FaultMode::Copies => &NODE_CAPACITIES_MIB,
            FaultMode::Gray => &GRAY_NODE_CAPACITIES_MIB,
        };
        let mut rng = Rng::new(seed, 1000);
        let mut nodes = Vec::new();
        for number in 1..=cluster.storage_addresses().len() {
            let name = format!("storage-{number}");
            let (disks, disk_capacity_mib, used_percent) = if number <= LARGE_NODES {
                let disks = rng.range(1, DISKS_MAX + 1);
                let disk_capacity_mib = *rng.pick(capacities) / disks;
                println!("{name} has {disks} x {disk_capacity_mib} MiB");
                (disks, disk_capacity_mib, None)
            } else {
                let percent = *rng.pick(&SMALL_NODE_PERCENTAGES);
                (rng.range(1, 3), SMALL_NODE_INITIAL_MIB, Some(percent))
            };
            let data_dirs = (1..=disks)
                .map(|disk| cluster.data_dir(&name).join(format!("disk-{disk}")))
                .collect();
            nodes.push(NodeHardware {
                name,
                data_dirs,
                disk_capacity_mib,
                used_percent,
            });
        }
        Self { nodes }
    }

    /// The data directories of the storage node `name`.
    pub(super) fn data_dirs(&self, name: &str) -> Result<&[PathBuf]> {
        let node = self.nodes.iter().find(|node| node.name == name);
        let node = node.with_context(|| format!("{name} is not a storage node"))?;
        Ok(&node.data_dirs)
    }

    /// Gives each node its first disk. The nodes must not have started yet.
    pub(super) fn install_first_disks(&self, cluster: &mut Cluster) -> Result<()> {
        for node in &self.nodes {
            set_data_dirs(cluster, &node.name, &node.data_dirs[..1])?;
            let capacity = format!("{}M", node.disk_capacity_mib);
            cluster.node(&node.name).set_flag("--capacity", &capacity);
        }
        Ok(())
    }

    /// Restarts the nodes whose hardware changes, with all their disks and their final capacity.
    pub(super) fn install_final_disks(&self, cluster: &mut Cluster) -> Result<()> {
        for node in &self.nodes {
            if node.data_dirs.len() == 1 && node.used_percent.is_none() {
                continue;
            }
            cluster.stop(&node.name)?;
            if let Some(percent) = node.used_percent {
                let stored = replicas::list(&node.data_dirs[0])?;
                let used_bytes: u64 = stored.iter().map(|replica| replica.length).sum();
                ensure!(used_bytes > 0, "{} has no old file", node.name);
                let capacity = format!("{}K", (used_bytes * 100 / percent).div_ceil(1024));
                println!(
                    "{} has {} x {capacity}, the first {percent} % full",
                    node.name,
                    node.data_dirs.len()
                );
                cluster.node(&node.name).set_flag("--capacity", &capacity);
            }
            set_data_dirs(cluster, &node.name, &node.data_dirs)?;
            cluster.start_all()?;
        }
        cluster.wait_healthy()
    }
}

fn set_data_dirs(cluster: &mut Cluster, name: &str, dirs: &[PathBuf]) -> Result<()> {
    let mut paths = Vec::new();
    for dir in dirs {
        fs::create_dir_all(dir)?;
        paths.push(dir.display().to_string());
    }
    cluster.node(name).set_flag("--data-dir", &paths.join(","));
    Ok(())
}

/// Every third file has a chunk file. The others are packed into segments.
fn old_file_content(number: usize) -> Vec<u8> {
    let length = if number.is_multiple_of(3) {
        3 << 20
    } else {
        2000 * number
    };
    files::noise(number as u64, length)
}

/// Every other file is in [`REPLICATED`].
fn old_file_path(mount: &Path, number: usize) -> PathBuf {
    let mut path = mount.join(ROOT);
    if number.is_multiple_of(2) {
        path.push(REPLICATED);
    }
    path.join(number.to_string())
}

/// Writes the old files through the mount at `mount`.
pub(super) fn write_old_files(cluster: &Cluster, mount: &Path) -> Result<()> {
    let replicated = format!("/{ROOT}/{REPLICATED}");
    cluster.dfsctl_ok(&["mkdir", &format!("/{ROOT}")])?;
    cluster.dfsctl_ok(&["mkdir", &replicated])?;
    // A new cluster refuses the policy until it has raised its feature version.
    let mut outcome = Ok(String::new());
    let waited = wait::until("the policy is accepted", || {
        outcome = cluster.dfsctl_ok(&["policy", "set", &replicated, "--erasure", "off", "--yes"]);
        outcome.is_ok()
    });
    waited.with_context(|| format!("{outcome:?}"))?;
    for number in 1..=OLD_FILES {
        files::write(&old_file_path(mount, number), &old_file_content(number))?;
    }
    Ok(())
}

/// Checks the content of the old files through the mount at `mount`.
pub(super) fn check_old_files(mount: &Path) -> Result<()> {
    for number in 1..=OLD_FILES {
        let path = old_file_path(mount, number);
        let bytes = fs::read(&path).with_context(|| path.display().to_string())?;
        ensure!(
            bytes == old_file_content(number),
            "{} has changed",
            path.display()
        );
    }
    Ok(())
}
