//! rename(2), renameat2(2): calls that fail or have no effect. The module `rename` of the parent
//! directory tests the others.

use std::{fs, os::unix::fs::symlink};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{CWD, OFlags, RenameFlags, rename, renameat_with, stat},
    io::Errno,
};

use super::{
    ensure_denied_to_other_user, ensure_errno, open, read_content, start_mount, write_file,
};

pub(super) fn invalid_renames_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let at = |name: &str| mount.join(name);
    write_file(&at("f"), b"f")?;
    fs::create_dir_all(at("empty"))?;
    fs::create_dir_all(at("full/below"))?;
    for (from, to, errno) in [
        ("missing", "x", Errno::NOENT),
        ("f", "missing/x", Errno::NOENT),
        ("f", "f/x", Errno::NOTDIR),
        ("f", "empty", Errno::ISDIR),
        ("empty", "f", Errno::NOTDIR),
        ("empty", "full", Errno::NOTEMPTY),
        ("full", "full/below/x", Errno::INVAL),
        ("full", "full/x", Errno::INVAL),
        ("f/", "x", Errno::NOTDIR),
        ("f", "x/", Errno::NOTDIR),
    ] {
        ensure_errno(errno, rename(at(from), at(to)))
            .map_err(|error| error.context(format!("{from} to {to}")))?;
    }
    ensure_errno(Errno::NAMETOOLONG, rename(at("f"), at(&"n".repeat(256))))?;
    ensure_errno(Errno::XDEV, rename(at("f"), other.join("x")))?;
    let with = |from: &str, to: &str, flags| renameat_with(CWD, at(from), CWD, at(to), flags);
    ensure_errno(Errno::EXIST, with("f", "empty", RenameFlags::NOREPLACE))?;
    ensure_errno(Errno::NOENT, with("f", "missing", RenameFlags::EXCHANGE))?;
    ensure_errno(
        Errno::INVAL,
        with("full", "full/below", RenameFlags::EXCHANGE),
    )?;
    ensure_errno(
        Errno::INVAL,
        with("f", "x", RenameFlags::NOREPLACE | RenameFlags::EXCHANGE),
    )?;
    ensure_errno(
        Errno::INVAL,
        with("f", "empty", RenameFlags::WHITEOUT | RenameFlags::EXCHANGE),
    )?;
    ensure_denied_to_other_user("ermission denied", "mv \"$1\"/f \"$1\"/x", mount.path())?;
    ensure!(dfs_tests::files::names(mount.path())? == ["empty", "f", "full"]);
    case.finish([mount, other])
}

pub(super) fn rename_to_same_inode_is_a_no_op(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let at = |name: &str| mount.join(name);
    write_file(&at("f"), b"f")?;
    fs::hard_link(at("f"), at("g"))?;
    symlink("f", at("link"))?;
    let before = stat(at("f"))?;
    rename(at("f"), at("f"))?;
    // As POSIX requires, renaming one name of a file to another name of the same file does nothing.
    rename(at("f"), at("g"))?;
    ensure!(dfs_tests::files::names(mount.path())? == ["f", "g", "link"]);
    let after = stat(at("f"))?;
    ensure!((after.st_nlink, after.st_ctime_nsec) == (2, before.st_ctime_nsec));
    // Renaming a symbolic link moves the link, not its target.
    rename(at("link"), at("moved"))?;
    ensure!(fs::read_link(at("moved"))?.as_os_str() == "f" && at("f").exists());
    case.finish([mount])
}

pub(super) fn parent_times_and_link_counts(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let from = mount.join("from");
    let to = mount.join("to");
    fs::create_dir_all(from.join("d"))?;
    fs::create_dir(&to)?;
    write_file(&from.join("replaced"), b"new")?;
    write_file(&to.join("replaced"), b"old")?;
    let reader = open(&to.join("replaced"), OFlags::RDONLY)?;
    let time = |path: &std::path::Path| stat(path).map(|attr| (attr.st_mtime, attr.st_mtime_nsec));
    let before = (time(&from)?, time(&to)?);
    rename(from.join("d"), to.join("d"))?;
    ensure!(time(&from)? > before.0 && time(&to)? > before.1);
    ensure!(
        (stat(&from)?.st_nlink, stat(&to)?.st_nlink) == (2, 3),
        "the parents' link counts reflect the move"
    );
    rename(from.join("replaced"), to.join("replaced"))?;
    ensure!(fs::read(to.join("replaced"))? == b"new" && read_content(&reader)? == b"old");
    case.finish([mount])
}
