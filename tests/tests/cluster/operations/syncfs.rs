//! syncfs(2).

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::fs::{OFlags, syncfs};

use super::{open, start_mount, write_all};

pub(super) fn syncfs_does_not_publish_private_files(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let writer = open(&mount.join("f"), OFlags::CREATE | OFlags::WRONLY)?;
    write_all(&writer, b"half", 0)?;
    syncfs(&writer)?;
    ensure!(fs::read_dir(other.path())?.count() == 0);
    drop(writer);
    case.finish([mount, other])
}
