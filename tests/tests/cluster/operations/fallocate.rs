//! fallocate(2).

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
};
use rustix::{
    fs::{FallocateFlags, OFlags, fallocate},
    io::Errno,
};

use super::{ensure_errno, open, read_content, start_mount, write_file};

const KEEP: FallocateFlags = FallocateFlags::KEEP_SIZE;
const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(KEEP);
const ZERO: FallocateFlags = FallocateFlags::ZERO_RANGE;

pub(super) fn ranges_of_every_kind(case: &mut Case) -> Result<()> {
    let mut mount = start_mount(case)?;
    let path = mount.join("f");
    let length = CHUNK + 5000;
    let mut expected = files::noise(1, length);
    write_file(&path, &expected)?;
    let read_write = open(&path, OFlags::RDWR)?;
    let size = || fs::metadata(&path).map(|attr| usize::try_from(attr.len()).expect("small"));
    // Ranges within the file, and ranges beyond its end with the size kept, change nothing.
    fallocate(&read_write, FallocateFlags::empty(), 0, 100)?;
    fallocate(&read_write, KEEP, length as u64, CHUNK as u64)?;
    fallocate(&read_write, PUNCH, length as u64 + 10, CHUNK as u64)?;
    ensure!(size()? == length && read_content(&read_write)? == expected);
    // A range beyond the end extends the file.
    fallocate(
        &read_write,
        FallocateFlags::empty(),
        length as u64 - 10,
        1010,
    )?;
    expected.resize(length + 1000, 0);
    ensure!(size()? == expected.len() && read_content(&read_write)? == expected);
    // A hole across a chunk boundary, and one across the end of the file, which does not extend it.
    fallocate(&read_write, PUNCH, CHUNK as u64 - 100, 200)?;
    expected[CHUNK - 100..CHUNK + 100].fill(0);
    fallocate(&read_write, PUNCH, expected.len() as u64 - 1500, 1 << 30)?;
    let end = expected.len();
    expected[end - 1500..].fill(0);
    ensure!(size()? == expected.len() && read_content(&read_write)? == expected);
    // Zeros within the file, and across its end with or without keeping the size.
    fallocate(&read_write, ZERO, 10, 20)?;
    expected[10..30].fill(0);
    fallocate(&read_write, ZERO | KEEP, expected.len() as u64 - 5, 50)?;
    fallocate(&read_write, ZERO, expected.len() as u64 - 5, 50)?;
    expected.resize(expected.len() + 45, 0);
    ensure!(size()? == expected.len() && read_content(&read_write)? == expected);
    drop(read_write);
    mount.remount()?;
    ensure!(fs::read(&path)? == expected);
    case.finish([mount])
}

pub(super) fn invalid_arguments_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"content")?;
    let read_write = open(&path, OFlags::RDWR)?;
    ensure_errno(
        Errno::INVAL,
        fallocate(&read_write, FallocateFlags::empty(), 0, 0),
    )?;
    ensure_errno(
        Errno::FBIG,
        fallocate(&read_write, FallocateFlags::empty(), i64::MAX as u64, 2),
    )?;
    for mode in [FallocateFlags::COLLAPSE_RANGE, FallocateFlags::INSERT_RANGE] {
        ensure_errno(Errno::OPNOTSUPP, fallocate(&read_write, mode, 0, 4096))?;
    }
    // The kernel requires that a hole is punched with the flag that keeps the size.
    ensure_errno(
        Errno::OPNOTSUPP,
        fallocate(&read_write, FallocateFlags::PUNCH_HOLE, 0, 10),
    )?;
    ensure_errno(
        Errno::BADF,
        fallocate(open(&path, OFlags::RDONLY)?, FallocateFlags::empty(), 0, 10),
    )?;
    ensure!(read_content(&read_write)? == b"content");
    case.finish([mount])
}
