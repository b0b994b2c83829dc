//! statvfs(3), df(1).

use anyhow::{Result, ensure};
use dfs_tests::{
    files::{self, CHUNK},
    wait,
};
use rustix::fs::statvfs;

use super::{file, mounted};

#[test]
fn reports_usable_capacity() -> Result<()> {
    let mut cluster = dfs_tests::Cluster::builder().describe()?;
    for node in ["storage-1", "storage-2", "storage-3"] {
        cluster.small_disk(node, 200 << 20)?;
    }
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    let mount = cluster.mount()?;
    let response = statvfs(mount.path())?;
    ensure!(response.f_namemax == 255, "{}", response.f_namemax);
    let blocks = (response.f_blocks, response.f_bfree, response.f_bavail);
    ensure!(
        blocks.0 >= blocks.1 && blocks.1 >= blocks.2 && blocks.2 > 0,
        "{blocks:?}"
    );
    ensure!(
        response.f_files > 0 && response.f_ffree > 0,
        "{} and {}",
        response.f_files,
        response.f_ffree
    );
    // With three replicas on three disks of 200 MiB, 200 MiB can be stored, not 600.
    let bytes = |blocks: u64| blocks * response.f_frsize;
    ensure!(
        bytes(response.f_blocks) <= 200 << 20 && bytes(response.f_blocks) > 100 << 20,
        "{blocks:?}"
    );
    // Used space is counted once, although there are three replicas.
    file(&mount.join("f"), &files::noise(1, 10 * CHUNK))?;
    let used =
        || statvfs(mount.path()).map_or(0, |now| bytes(response.f_bfree.saturating_sub(now.f_bfree)));
    wait::until("df shows the usage", || used() >= 39 << 20)?;
    ensure!(used() <= 50 << 20, "{} bytes", used());
    // The result is the same for any file of the mount.
    ensure!(statvfs(mount.join("f"))?.f_blocks == statvfs(mount.path())?.f_blocks);
    cluster.finish([mount])
}

#[test]
fn reports_fuse_magic() -> Result<()> {
    let (cluster, mount) = mounted()?;
    // FUSE_SUPER_MAGIC.
    ensure!(rustix::fs::statfs(mount.path())?.f_type == 0x6573_5546);
    ensure!(files::sh("df -T \"$1\"", &[mount.path()])?.contains("fuse.dfs"));
    cluster.finish([mount])
}
