//! write(2), pwrite(2), writev(2).

use std::{fs, io::IoSlice};

use anyhow::{Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
};
use rustix::{
    fs::{OFlags, fcntl_setfl, fstat, stat},
    io::{Errno, pwrite, pwritev, write},
};

use super::{ensure_errno, open, read_content, start_mount, write_all, write_file};

pub(super) fn writes_across_chunk_boundaries(case: &mut Case) -> Result<()> {
    let mut mount = start_mount(case)?;
    let mut expected = vec![0; 3 * CHUNK];
    let path = mount.join("f");
    let writer = open(&path, OFlags::CREATE | OFlags::RDWR)?;
    for (seed, offset, length) in [
        (1, CHUNK - 1, 2),
        (2, 0, 1),
        (3, 2 * CHUNK - 5000, 10_000),
        (4, 3 * CHUNK - 1, 1),
        (5, CHUNK, CHUNK),
        (6, 17, 100),
    ] {
        let bytes = files::noise(seed, length);
        write_all(&writer, &bytes, offset as u64)?;
        expected[offset..offset + length].copy_from_slice(&bytes);
    }
    ensure!(read_content(&writer)? == expected, "before the close");
    drop(writer);
    mount.remount()?;
    ensure!(fs::read(&path)? == expected, "after the remount");
    case.finish([mount])
}

pub(super) fn appending_ignores_the_offset(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"one ")?;
    let first = open(&path, OFlags::WRONLY | OFlags::APPEND)?;
    let second = open(&path, OFlags::WRONLY | OFlags::APPEND)?;
    for (at, text) in [(&first, "two "), (&second, "three "), (&first, "four")] {
        ensure!(write(at, text.as_bytes())? == text.len());
    }
    // On Linux, pwrite also appends if the file was opened with O_APPEND.
    pwrite(&second, b"!", 0)?;
    drop((first, second));
    ensure!(fs::read(&path)? == b"one two three four!");
    case.finish([mount])
}

pub(super) fn appending_can_be_switched_off_and_on(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"0123")?;
    let writer = open(&path, OFlags::WRONLY | OFlags::APPEND)?;
    fcntl_setfl(&writer, OFlags::empty())?;
    pwrite(&writer, b"x", 0)?;
    fcntl_setfl(&writer, OFlags::APPEND)?;
    write(&writer, b"!")?;
    drop(writer);
    ensure!(fs::read(&path)? == b"x123!");
    case.finish([mount])
}

pub(super) fn invalid_and_empty_writes(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"content")?;
    ensure_errno(Errno::BADF, pwrite(open(&path, OFlags::RDONLY)?, b"x", 0))?;
    let writer = open(&path, OFlags::RDWR)?;
    ensure_errno(Errno::INVAL, pwrite(&writer, b"x", 1 << 63))?;
    let before = fstat(&writer)?;
    ensure!(pwrite(&writer, b"", 100)? == 0 && fstat(&writer)?.st_size == 7);
    ensure!(fstat(&writer)?.st_mtime_nsec == before.st_mtime_nsec);
    drop(writer);
    ensure!(fs::read(&path)? == b"content" && stat(&path)?.st_mtime_nsec == before.st_mtime_nsec);
    case.finish([mount])
}

pub(super) fn with_rwf_dsync_one_write_is_durable(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let writer = open(&mount.join("f"), OFlags::CREATE | OFlags::WRONLY)?;
    rustix::io::pwritev2(
        &writer,
        &[IoSlice::new(b"first")],
        0,
        rustix::io::ReadWriteFlags::DSYNC,
    )?;
    ensure!(fs::read(other.join("f"))? == b"first");
    write_all(&writer, b"second", 0)?;
    ensure!(
        fs::read(other.join("f"))? == b"first",
        "a write without RWF_DSYNC is not committed"
    );
    drop(writer);
    ensure!(fs::read(other.join("f"))? == b"second");
    case.finish([mount, other])
}

pub(super) fn pwritev_keeps_order_and_gaps_read_as_zeros(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    let writer = open(&path, OFlags::CREATE | OFlags::WRONLY)?;
    let pieces = [IoSlice::new(b"ab"), IoSlice::new(b""), IoSlice::new(b"cde")];
    ensure!(pwritev(&writer, &pieces, 3)? == 5);
    write_all(&writer, b"far", CHUNK as u64 + 10)?;
    drop(writer);
    let mut expected = vec![0; CHUNK + 13];
    expected[3..8].copy_from_slice(b"abcde");
    expected[CHUNK + 10..].copy_from_slice(b"far");
    ensure!(fs::read(&path)? == expected);
    case.finish([mount])
}
