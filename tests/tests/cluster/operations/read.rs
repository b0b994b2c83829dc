//! read(2), pread(2), readv(2).

use std::{io::IoSliceMut, os::fd::OwnedFd};

use anyhow::{Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
};
use rustix::{
    fs::{OFlags, ftruncate},
    io::{Errno, pread, preadv},
};

use super::{ensure_errno, open, read_content, start_mount, write_all, write_file};

pub(super) fn reads_at_across_and_past_eof(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    let expected = files::noise(1, CHUNK + 1000);
    write_file(&path, &expected)?;
    let end = expected.len() as u64;
    for flags in [OFlags::RDONLY, OFlags::RDWR] {
        let handle = open(&path, flags)?;
        let mut buffer = [0xEE_u8; 200];
        ensure!(pread(&handle, &mut buffer[..], end)? == 0);
        ensure!(pread(&handle, &mut buffer[..], end + 1)? == 0);
        ensure!(pread(&handle, &mut buffer[..], i64::MAX as u64 - 200)? == 0);
        ensure!(pread(&handle, &mut buffer[..0], 0)? == 0);
        ensure!(
            pread(&handle, &mut buffer[..], end - 50)? == 50
                && buffer[..50] == expected[expected.len() - 50..]
        );
        // The buffer behind the bytes that were read is unchanged.
        ensure!(buffer[50..] == [0xEE; 150]);
        // Across a chunk boundary.
        ensure!(
            pread(&handle, &mut buffer[..], CHUNK as u64 - 100)? == 200
                && buffer[..] == expected[CHUNK - 100..CHUNK + 100]
        );
        let mut one = [0_u8; 3];
        let mut two = [0_u8; 5];
        let count = preadv(
            &handle,
            &mut [IoSliceMut::new(&mut one), IoSliceMut::new(&mut two)],
            7,
        )?;
        ensure!(count == 8 && one == expected[7..10] && two == expected[10..15]);
    }
    case.finish([mount])
}

pub(super) fn invalid_reads_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let mut buffer = [0_u8; 8];
    ensure_errno(
        Errno::BADF,
        pread(open(&path, OFlags::WRONLY)?, &mut buffer[..], 0),
    )?;
    ensure_errno(
        Errno::ISDIR,
        pread(open(mount.path(), OFlags::RDONLY)?, &mut buffer[..], 0),
    )?;
    ensure_errno(
        Errno::INVAL,
        pread(open(&path, OFlags::RDONLY)?, &mut buffer[..], 1 << 63),
    )?;
    case.finish([mount])
}

pub(super) fn read_during_write_or_truncate_by_another_handle(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"0123456789")?;
    let reader = open(&path, OFlags::RDONLY)?;
    let read_write = open(&path, OFlags::RDWR)?;
    let at = |handle: &OwnedFd| read_content(handle);
    write_all(&read_write, b"AB", 3)?;
    ensure!(
        at(&read_write)? == b"012AB56789",
        "a writer reads what it wrote"
    );
    ftruncate(&read_write, 6)?;
    ensure!(at(&read_write)? == b"012AB5");
    ftruncate(&read_write, 8)?;
    ensure!(
        at(&read_write)? == b"012AB5\0\0",
        "the truncated range reads as zeros"
    );
    ensure!(
        at(&reader)? == b"012AB5\0\0",
        "so does every other descriptor of the mount"
    );
    drop(read_write);
    ensure!(at(&open(&path, OFlags::RDONLY)?)? == b"012AB5\0\0");
    case.finish([mount])
}
