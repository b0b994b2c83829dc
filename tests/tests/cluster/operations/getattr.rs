//! stat(2), fstat(2).

use std::{fs, os::unix::fs::symlink};

use anyhow::{Result, ensure};
use dfs_tests::{Case, files::CHUNK};
use rustix::fs::{FileType, Mode, OFlags, fstat, lstat, mknodat, stat};

use super::{open, start_mount, write_all, write_file};

pub(super) fn every_file_type_is_reported(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let at = |name: &str| mount.join(name);
    fs::create_dir(at("dir"))?;
    fs::create_dir(at("dir/below"))?;
    write_file(&at("file"), &[1; 1025])?;
    symlink("some/target", at("link"))?;
    mknodat(rustix::fs::CWD, at("pipe"), FileType::Fifo, Mode::RUSR, 0)?;
    mknodat(
        rustix::fs::CWD,
        at("device"),
        FileType::CharacterDevice,
        Mode::RUSR,
        rustix::fs::makedev(1, 3),
    )?;
    for (name, kind, size, links) in [
        ("dir", FileType::Directory, None, 3),
        ("file", FileType::RegularFile, Some(1025), 1),
        ("link", FileType::Symlink, Some(11), 1),
        ("pipe", FileType::Fifo, Some(0), 1),
        ("device", FileType::CharacterDevice, Some(0), 1),
    ] {
        let attr = lstat(at(name))?;
        ensure!(
            FileType::from_raw_mode(attr.st_mode) == kind,
            "{name}: {attr:?}"
        );
        ensure!(
            size.is_none_or(|size| attr.st_size == size),
            "{name}: {attr:?}"
        );
        ensure!(attr.st_nlink == links, "{name}: {attr:?}");
        ensure!(
            attr.st_dev == stat(mount.path())?.st_dev,
            "{name}: {attr:?}"
        );
        // Blocks are 512 bytes, regardless of the preferred I/O size.
        ensure!(
            kind != FileType::RegularFile || attr.st_blocks * 512 >= 1025,
            "{name}: {attr:?}"
        );
        ensure!(
            attr.st_blksize > 0 && attr.st_mtime > 1_600_000_000 && attr.st_ctime >= attr.st_mtime,
            "{name}: {attr:?}"
        );
    }
    ensure!(lstat(at("device"))?.st_rdev == rustix::fs::makedev(1, 3));
    case.finish([mount])
}

pub(super) fn uncommitted_size_is_visible_only_locally(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let path = mount.join("f");
    write_file(&path, b"old")?;
    ensure!(stat(other.join("f"))?.st_size == 3);
    let writer = open(&path, OFlags::WRONLY | OFlags::APPEND)?;
    for size in [3 + CHUNK, 3 + 2 * CHUNK] {
        write_all(&writer, &vec![7; CHUNK], 0)?;
        ensure!(
            fstat(&writer)?.st_size == i64::try_from(size)?,
            "by descriptor"
        );
        ensure!(stat(&path)?.st_size == i64::try_from(size)?, "by name");
        ensure!(
            stat(other.join("f"))?.st_size == 3,
            "the other mount sees the committed size"
        );
    }
    drop(writer);
    let size = i64::try_from(3 + 2 * CHUNK)?;
    ensure!(fstat(open(&other.join("f"), OFlags::RDONLY)?)?.st_size == size);
    case.finish([mount, other])
}

pub(super) fn an_open_file_without_a_name_has_no_links(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"content")?;
    let reader = open(&path, OFlags::RDONLY)?;
    let inode = fstat(&reader)?.st_ino;
    fs::remove_file(&path)?;
    let attr = fstat(&reader)?;
    ensure!(
        (attr.st_nlink, attr.st_size, attr.st_ino) == (0, 7, inode),
        "{attr:?}"
    );
    // The link count of a file with two names decreases when one is removed.
    write_file(&path, b"again")?;
    fs::hard_link(&path, mount.join("g"))?;
    let again = open(&path, OFlags::RDONLY)?;
    ensure!(fstat(&again)?.st_nlink == 2);
    fs::remove_file(&path)?;
    ensure!(fstat(&again)?.st_nlink == 1);
    drop((reader, again));
    case.finish([mount])
}
