//! copy_file_range(2). The tests in `clones` show that chunks are shared.

use std::{
    fs::{self, File},
    os::fd::OwnedFd,
};

use anyhow::{Result, ensure};
use dfs_tests::{
    Case,
    files::{self, CHUNK},
};
use rustix::{
    fs::{OFlags, copy_file_range},
    io::Errno,
};

use super::{ensure_errno, open, read_content, start_mount, write_file};

pub(super) fn invalid_copies_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let from = mount.join("from");
    let to = mount.join("to");
    write_file(&from, &files::noise(1, 100_000))?;
    write_file(&to, b"old")?;
    let source = open(&from, OFlags::RDONLY)?;
    let target = open(&to, OFlags::RDWR)?;
    let copy = |source: &OwnedFd, target: &OwnedFd, offset: u64, length: usize| {
        copy_file_range(source, Some(&mut { offset }), target, Some(&mut 0), length)
    };
    // Copying an empty range is no error and changes nothing.
    ensure!(copy(&source, &target, 0, 0)? == 0);
    ensure!(copy(&source, &target, 100_000, 10)? == 0);
    ensure!(copy(&source, &target, 1 << 40, 10)? == 0);
    ensure!(read_content(&target)? == b"old");
    // A range beyond the end of the file is cut off.
    ensure!(copy(&source, &target, 99_990, 100)? == 10);
    ensure_errno(
        Errno::BADF,
        copy(&source, &open(&to, OFlags::RDONLY)?, 0, 10),
    )?;
    ensure_errno(
        Errno::BADF,
        copy(&open(&from, OFlags::WRONLY)?, &target, 0, 10),
    )?;
    ensure_errno(
        Errno::BADF,
        copy(&source, &open(&to, OFlags::WRONLY | OFlags::APPEND)?, 0, 10),
    )?;
    ensure_errno(
        Errno::ISDIR,
        copy(&open(mount.path(), OFlags::RDONLY)?, &target, 0, 10),
    )?;
    // Overlapping ranges of the same file.
    let read_write = open(&from, OFlags::RDWR)?;
    ensure_errno(
        Errno::INVAL,
        copy_file_range(&read_write, Some(&mut 0), &read_write, Some(&mut 10), 100),
    )?;
    case.finish([mount])
}

pub(super) fn within_one_file_and_over_its_end(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    let mut expected = files::noise(2, CHUNK + 1000);
    write_file(&path, &expected)?;
    let read_write = open(&path, OFlags::RDWR)?;
    let end = expected.len() as u64;
    let mut copied = 0;
    while copied < 1000 {
        copied += copy_file_range(
            &read_write,
            Some(&mut (copied as u64)),
            &read_write,
            Some(&mut (end + copied as u64)),
            1000 - copied,
        )?;
    }
    expected.extend_from_within(..1000);
    ensure!(
        read_content(&read_write)? == expected,
        "before it is closed"
    );
    drop(read_write);
    ensure!(fs::read(&path)? == expected, "after it was closed");
    case.finish([mount])
}

pub(super) fn to_and_from_another_file_system(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let here = tempfile::NamedTempFile::new()?;
    let expected = files::noise(3, 300_000);
    fs::write(here.path(), &expected)?;
    let path = mount.join("f");
    // The standard library copies within the kernel if possible, and otherwise by reading and
    // writing.
    std::io::copy(&mut File::open(here.path())?, &mut File::create(&path)?)?;
    ensure!(fs::read(&path)? == expected);
    let copied_back = tempfile::NamedTempFile::new()?;
    std::io::copy(
        &mut File::open(&path)?,
        &mut File::create(copied_back.path())?,
    )?;
    ensure!(fs::read(copied_back.path())? == expected);
    case.finish([mount])
}
