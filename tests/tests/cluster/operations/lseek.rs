//! lseek(2).

use std::os::fd::OwnedFd;

use anyhow::{Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
};
use rustix::{
    fs::{OFlags, SeekFrom, fstat, fsync, ftruncate, seek},
    io::Errno,
};

use super::{ensure_errno, open, start_mount, write_all, write_file};

pub(super) fn seek_set_cur_and_end(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, &[5; 1000])?;
    let handle = open(&path, OFlags::RDONLY)?;
    for (to, at) in [
        (SeekFrom::Start(10), 10),
        (SeekFrom::Current(5), 15),
        (SeekFrom::End(-1), 999),
        (SeekFrom::End(500), 1500),
        (SeekFrom::Current(-1500), 0),
    ] {
        ensure!(seek(&handle, to)? == at, "{to:?}");
    }
    ensure_errno(Errno::INVAL, seek(&handle, SeekFrom::Current(-1)))?;
    ensure_errno(Errno::INVAL, seek(&handle, SeekFrom::End(-1001)))?;
    // The end of the file is as seen by the mount, even while the file is being written.
    let writer = open(&path, OFlags::WRONLY)?;
    write_all(&writer, b"x", 1999)?;
    ensure!(seek(&writer, SeekFrom::End(0))? == 2000);
    drop(writer);
    ensure!(seek(open(&path, OFlags::RDONLY)?, SeekFrom::End(0))? == 2000);
    case.finish([mount])
}

pub(super) fn data_and_holes_before_and_after_the_close(case: &mut Case) -> Result<()> {
    let mut mount = start_mount(case)?;
    let path = mount.join("f");
    let chunk = CHUNK as u64;
    let size = 6 * CHUNK as u64 + 100;
    let writer = open(&path, OFlags::CREATE | OFlags::RDWR)?;
    write_all(&writer, &files::noise(1, CHUNK), 2 * chunk)?;
    ftruncate(&writer, size)?;
    let check = |handle: &OwnedFd| -> Result<()> {
        ensure!(seek(handle, SeekFrom::Data(0))? == 2 * chunk);
        ensure!(seek(handle, SeekFrom::Data(2 * chunk + 17))? == 2 * chunk + 17);
        ensure!(seek(handle, SeekFrom::Hole(0))? == 0);
        ensure!(seek(handle, SeekFrom::Hole(2 * chunk))? == 3 * chunk);
        ensure!(seek(handle, SeekFrom::Hole(size - 1))? == size - 1);
        ensure_errno(Errno::NXIO, seek(handle, SeekFrom::Data(3 * chunk)))?;
        ensure_errno(Errno::NXIO, seek(handle, SeekFrom::Data(size)))?;
        ensure_errno(Errno::NXIO, seek(handle, SeekFrom::Hole(size)))
    };
    check(&writer)?;
    drop(writer);
    mount.remount()?;
    check(&open(&path, OFlags::RDONLY)?)?;
    // A file without holes has a hole at its end. An empty file has neither data nor a hole.
    write_file(&mount.join("full"), b"data")?;
    let full = open(&mount.join("full"), OFlags::RDONLY)?;
    ensure!(
        (
            seek(&full, SeekFrom::Data(1))?,
            seek(&full, SeekFrom::Hole(1))?
        ) == (1, 4)
    );
    write_file(&mount.join("empty"), b"")?;
    ensure_errno(
        Errno::NXIO,
        seek(
            open(&mount.join("empty"), OFlags::RDONLY)?,
            SeekFrom::Hole(0),
        ),
    )?;
    case.finish([mount])
}

const BLOCK: u64 = 4096;

/// Returns the start and end of each range of data.
fn data_ranges(file: &OwnedFd) -> Result<Vec<(u64, u64)>> {
    let mut ranges = Vec::new();
    let mut end = 0;
    loop {
        let start = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(ranges),
            start => start?,
        };
        end = seek(file, SeekFrom::Hole(start))?;
        ranges.push((start, end));
    }
}

fn ensure_blocks(file: &OwnedFd, ranges: &[(u64, u64)], blocks: u64) -> Result<()> {
    let found = (data_ranges(file)?, u64::try_from(fstat(file)?.st_blocks)?);
    ensure!(found == (ranges.to_vec(), blocks * 8), "{found:?}");
    Ok(())
}

pub(super) fn holes_are_whole_blocks(case: &mut Case) -> Result<()> {
    let mut mount = start_mount(case)?;
    let file = open(&mount.join("sparse"), OFlags::CREATE | OFlags::RDWR)?;
    write_all(&file, &[1; 100], 10)?;
    write_all(&file, &[2; 100], 3 * BLOCK - 50)?;
    write_all(&file, &[3; 100], 9 * BLOCK + 7)?;
    let size = 9 * BLOCK + 107;
    let ranges = [(0, BLOCK), (2 * BLOCK, 4 * BLOCK), (9 * BLOCK, size)];
    ensure_blocks(&file, &ranges, 4)?;
    ensure!(seek(&file, SeekFrom::Data(500))? == 500);
    ensure!(seek(&file, SeekFrom::Hole(500))? == BLOCK);
    ensure!(seek(&file, SeekFrom::Hole(BLOCK + 1))? == BLOCK + 1);
    ensure_errno(Errno::NXIO, seek(&file, SeekFrom::Data(size)))?;
    fsync(&file)?;
    ensure_blocks(&file, &ranges, 4)?;
    // Uncommitted data joins two committed ranges.
    write_all(&file, b"x", BLOCK + 2000)?;
    let ranges = [(0, 4 * BLOCK), (9 * BLOCK, size)];
    ensure_blocks(&file, &ranges, 5)?;
    // A second range within a block adds nothing.
    write_all(&file, b"y", 1000)?;
    drop(file);

    // A file with some data in every block is not sparse.
    let file = open(&mount.join("dense"), OFlags::CREATE | OFlags::RDWR)?;
    for block in 0..20 {
        write_all(&file, b"z", block * BLOCK + 1000)?;
    }
    let dense = [(0, 19 * BLOCK + 1001)];
    ensure_blocks(&file, &dense, 20)?;
    drop(file);

    mount.remount()?;
    ensure_blocks(&open(&mount.join("sparse"), OFlags::RDONLY)?, &ranges, 5)?;
    ensure_blocks(&open(&mount.join("dense"), OFlags::RDONLY)?, &dense, 20)?;
    files::sh(
        "set -e; cd \"$1\"; mkdir out; tar --sparse -c sparse dense | tar -x -C out; \
         cmp sparse out/sparse; cmp dense out/dense",
        &[mount.path()],
    )?;
    case.finish([mount])
}
