//! rmdir(2).

use std::{fs, os::unix::fs::symlink};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{OFlags, rmdir, stat},
    io::Errno,
};

use super::{ensure_denied_to_other_user, ensure_errno, open, start_mount, write_all, write_file};

pub(super) fn invalid_removals_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let at = |name: &str| mount.join(name);
    write_file(&at("f"), b"x")?;
    fs::create_dir_all(at("full/below"))?;
    symlink("full", at("link"))?;
    for (name, errno) in [
        ("missing", Errno::NOENT),
        ("f", Errno::NOTDIR),
        ("f/below", Errno::NOTDIR),
        ("link", Errno::NOTDIR),
        ("full", Errno::NOTEMPTY),
        ("full/below/.", Errno::INVAL),
        ("full/below/..", Errno::NOTEMPTY),
        ("", Errno::BUSY),
    ] {
        ensure_errno(errno, rmdir(at(name))).map_err(|error| error.context(name.to_owned()))?;
    }
    ensure_denied_to_other_user("ermission denied", "rmdir \"$1\"", &at("full/below"))?;
    ensure!(at("full/below").is_dir());
    case.finish([mount])
}

pub(super) fn parent_link_count_decreases(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let top = mount.join("top");
    fs::create_dir_all(top.join("a"))?;
    fs::create_dir_all(top.join("b"))?;
    let before = stat(&top)?;
    rmdir(top.join("a"))?;
    let after = stat(&top)?;
    ensure!((before.st_nlink, after.st_nlink) == (4, 3));
    ensure!((after.st_mtime, after.st_mtime_nsec) > (before.st_mtime, before.st_mtime_nsec));
    ensure_errno(Errno::NOENT, stat(top.join("a")))?;
    case.finish([mount])
}

pub(super) fn uncommitted_file_blocks_rmdir_but_open_handle_does_not(
    case: &mut Case,
) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    let writer = open(&dir.join("f"), OFlags::CREATE | OFlags::WRONLY)?;
    write_all(&writer, b"x", 0)?;
    ensure_errno(Errno::NOTEMPTY, rmdir(&dir))?;
    drop(writer);
    ensure_errno(Errno::NOTEMPTY, rmdir(&dir))?;
    fs::remove_file(dir.join("f"))?;
    let handle = open(&dir, OFlags::RDONLY)?;
    rmdir(&dir)?;
    ensure!(rustix::fs::fstat(&handle)?.st_nlink == 0);
    case.finish([mount])
}
