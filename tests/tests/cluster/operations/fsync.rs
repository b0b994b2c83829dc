//! fsync(2), fdatasync(2), syncfs(2), sync_file_range(2), and files opened with O_SYNC.

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
};
use rustix::fs::{OFlags, fdatasync, fsync};

use super::{open, start_mount, write_all, write_file};

pub(super) fn sync_commits_and_writes_continue(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let mut expected = files::noise(1, CHUNK + 100);
    let writer = open(&mount.join("f"), OFlags::CREATE | OFlags::WRONLY)?;
    write_all(&writer, &expected, 0)?;
    fsync(&writer)?;
    ensure!(fs::read(other.join("f"))? == expected, "after fsync");
    expected[10] ^= 1;
    write_all(&writer, &expected[10..11], 10)?;
    fdatasync(&writer)?;
    ensure!(fs::read(other.join("f"))? == expected, "after fdatasync");
    // A second call without a write in between has nothing to do and is no error.
    fsync(&writer)?;
    fdatasync(&writer)?;
    drop(writer);
    ensure!(fs::read(other.join("f"))? == expected);
    case.finish([mount, other])
}

pub(super) fn o_sync_commits_each_write(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    for (name, flag) in [("sync", OFlags::SYNC), ("dsync", OFlags::DSYNC)] {
        let writer = open(&mount.join(name), OFlags::CREATE | OFlags::WRONLY | flag)?;
        write_all(&writer, b"first", 0)?;
        ensure!(fs::read(other.join(name))? == b"first", "{name}");
        write_all(&writer, b" second", 5)?;
        ensure!(fs::read(other.join(name))? == b"first second", "{name}");
        drop(writer);
    }
    case.finish([mount, other])
}

pub(super) fn any_descriptor_can_be_synced(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let reader = open(&path, OFlags::RDONLY)?;
    fsync(&reader)?;
    fdatasync(&reader)?;
    rustix::fs::syncfs(&reader)?;
    // Works for removed files, too.
    let writer = open(&path, OFlags::WRONLY)?;
    fs::remove_file(&path)?;
    write_all(&writer, b"y", 0)?;
    fsync(&writer)?;
    drop(writer);
    case.finish([mount])
}
