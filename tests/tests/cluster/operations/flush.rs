//! close(2).

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::fs::OFlags;

use super::{open, start_mount, write_all, write_file};

pub(super) fn each_close_commits_dirty_data(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let path = mount.join("f");
    let first = open(&path, OFlags::CREATE | OFlags::WRONLY)?;
    for round in 0..3_u8 {
        write_all(&first, &[round], u64::from(round))?;
        drop(rustix::io::dup(&first)?);
        let expected: Vec<u8> = (0..=round).collect();
        ensure!(fs::read(other.join("f"))? == expected, "round {round}");
    }
    drop(first);
    case.finish([mount, other])
}

pub(super) fn closing_clean_file_changes_nothing(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"content")?;
    let before = fs::metadata(&path)?;
    for flags in [
        OFlags::RDONLY,
        OFlags::WRONLY,
        OFlags::RDWR,
        OFlags::WRONLY | OFlags::APPEND,
    ] {
        let handle = open(&path, flags)?;
        if flags != OFlags::RDONLY {
            rustix::io::pwrite(&handle, b"", 3)?;
        }
        drop(handle);
        let after = fs::metadata(&path)?;
        ensure!(
            (before.mtime_nsec(), before.ctime_nsec(), before.len())
                == (after.mtime_nsec(), after.ctime_nsec(), after.len()),
            "{flags:?}: {before:?} and {after:?}"
        );
    }
    ensure!(fs::read(&path)? == b"content");
    case.finish([mount])
}

pub(super) fn two_writers_on_one_mount_share_what_they_write(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"........")?;
    let one = open(&path, OFlags::RDWR)?;
    let two = open(&path, OFlags::RDWR)?;
    write_all(&one, b"ab", 0)?;
    write_all(&two, b"cd", 4)?;
    ensure!(super::read_content(&one)? == b"ab..cd..");
    drop(one);
    ensure!(fs::read(&path)? == b"ab..cd..");
    write_all(&two, b"ef", 6)?;
    drop(two);
    ensure!(fs::read(&path)? == b"ab..cdef");
    case.finish([mount])
}
