//! Inodes that the kernel forgets and later looks up again.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::fs::OFlags;

use super::{open, read_content, start_mount, write_file};

/// Makes the kernel drop all unused names and inodes.
fn forget() -> Result<()> {
    Ok(fs::write("/proc/sys/vm/drop_caches", "2")?)
}

pub(super) fn inode_numbers_are_stable_after_forget(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    let paths: Vec<_> = (0..200).map(|i| dir.join(i.to_string())).collect();
    for path in &paths {
        write_file(path, path.as_os_str().as_encoded_bytes())?;
    }
    let inodes = || {
        paths
            .iter()
            .map(|path| Ok(fs::metadata(path)?.ino()))
            .collect::<Result<Vec<_>>>()
    };
    let before = inodes()?;
    for _ in 0..3 {
        forget()?;
        ensure!(inodes()? == before);
    }
    for path in &paths {
        ensure!(fs::read(path)? == path.as_os_str().as_encoded_bytes());
    }
    case.finish([mount])
}

pub(super) fn an_open_file_stays_when_its_name_is_forgotten(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"kept")?;
    let reader = open(&path, OFlags::RDONLY)?;
    let writer = open(&mount.join("new"), OFlags::CREATE | OFlags::RDWR)?;
    super::write_all(&writer, b"being written", 0)?;
    fs::remove_file(&path)?;
    forget()?;
    ensure!(read_content(&reader)? == b"kept" && read_content(&writer)? == b"being written");
    drop(writer);
    ensure!(fs::read(mount.join("new"))? == b"being written");
    drop(reader);
    forget()?;
    case.finish([mount])
}
