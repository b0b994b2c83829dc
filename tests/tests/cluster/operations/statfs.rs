//! statvfs(3), df(1).

use anyhow::{Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
    wait,
};
use rustix::fs::statvfs;

use super::{start_mount, write_file};

#[test]
fn reports_usable_capacity() -> Result<()> {
    let mut cluster = dfs_tests::Cluster::builder().build()?;
    for node in ["storage-1", "storage-2", "storage-3"] {
        cluster.small_disk(node, 200 << 20)?;
    }
    cluster.start_all()?;
    cluster.wait_alive(3)?;
    let mount = cluster.mount()?;
    let stats = statvfs(mount.path())?;
    ensure!(stats.f_namemax == 255, "{}", stats.f_namemax);
    let blocks = (stats.f_blocks, stats.f_bfree, stats.f_bavail);
    ensure!(
        blocks.0 >= blocks.1 && blocks.1 >= blocks.2 && blocks.2 > 0,
        "{blocks:?}"
    );
    ensure!(
        stats.f_files > 0 && stats.f_ffree > 0,
        "{} and {}",
        stats.f_files,
        stats.f_ffree
    );
    // With three replicas on three disks of 200 MiB, 200 MiB can be stored, not 600.
    let bytes = |blocks: u64| blocks * stats.f_frsize;
    ensure!(
        bytes(stats.f_blocks) <= 200 << 20 && bytes(stats.f_blocks) > 100 << 20,
        "{blocks:?}"
    );
    // Used space is counted once, although there are three replicas.
    write_file(&mount.join("f"), &files::noise(1, 10 * CHUNK))?;
    let used =
        || statvfs(mount.path()).map_or(0, |now| bytes(stats.f_bfree.saturating_sub(now.f_bfree)));
    wait::until("df shows the usage", || used() >= 39 << 20)?;
    ensure!(used() <= 50 << 20, "{} bytes", used());
    // The result is the same for any file of the mount.
    ensure!(statvfs(mount.join("f"))?.f_blocks == statvfs(mount.path())?.f_blocks);
    cluster.finish([mount])
}

pub(super) fn reports_fuse_magic(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    // FUSE_SUPER_MAGIC.
    ensure!(rustix::fs::statfs(mount.path())?.f_type == 0x6573_5546);
    ensure!(files::sh("df -T \"$1\"", &[mount.path()])?.contains("fuse.dfs"));
    case.finish([mount])
}
