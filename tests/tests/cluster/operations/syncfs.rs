//! syncfs(2).

use std::fs;

use anyhow::{Result, ensure};
use rustix::fs::{OFlags, syncfs};

use super::{open, start_with_mount, write_all};

#[test]
fn syncfs_does_not_publish_private_files() -> Result<()> {
    let (mut cluster, mount) = start_with_mount()?;
    let other = cluster.mount()?;
    let writer = open(&mount.join("f"), OFlags::CREATE | OFlags::WRONLY)?;
    write_all(&writer, b"half", 0)?;
    syncfs(&writer)?;
    ensure!(fs::read_dir(other.path())?.count() == 0);
    drop(writer);
    cluster.finish([mount, other])
}
