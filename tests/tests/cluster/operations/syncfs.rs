//! syncfs(2).

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::fs::{OFlags, syncfs};

use super::{open, write_all};

pub(super) fn syncfs_does_not_publish_hidden_files(case: &mut Case) -> Result<()> {
    let mount = case.mount_with("visibility=commit")?;
    let other = case.mount()?;
    let writer = open(&mount.join("f"), OFlags::CREATE | OFlags::WRONLY)?;
    write_all(&writer, b"half", 0)?;
    syncfs(&writer)?;
    ensure!(fs::read_dir(other.path())?.count() == 0);
    drop(writer);
    case.finish([mount, other])
}
