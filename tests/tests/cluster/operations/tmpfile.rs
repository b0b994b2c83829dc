//! open(2) with O_TMPFILE.

use std::{fs, os::fd::AsRawFd as _};

use anyhow::{Result, ensure};
use dfs_tests::{Case, files};
use rustix::fs::{AtFlags, CWD, OFlags, fstat, fsync, linkat};

use super::{open, read_content, start_mount, write_all};

pub(super) fn unnamed_file_is_invisible_until_linked(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let dropped = open(mount.path(), OFlags::TMPFILE | OFlags::RDWR)?;
    let linked = open(mount.path(), OFlags::TMPFILE | OFlags::RDWR)?;
    for file in [&dropped, &linked] {
        write_all(file, b"content", 0)?;
        fsync(file)?;
        ensure!(read_content(file)? == b"content" && fstat(file)?.st_nlink == 0);
    }
    ensure!(files::names(mount.path())?.is_empty());
    let source = format!("/proc/self/fd/{}", linked.as_raw_fd());
    linkat(CWD, source, CWD, mount.join("f"), AtFlags::SYMLINK_FOLLOW)?;
    ensure!(fstat(&linked)?.st_nlink == 1);
    drop((dropped, linked));
    ensure!(files::names(other.path())? == ["f"]);
    ensure!(fs::read(other.join("f"))? == b"content");
    case.finish([mount, other])
}
