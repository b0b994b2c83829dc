//! unlink(2).

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
};

use anyhow::{Result, ensure};
use dfs_tests::{Case, wait};
use rustix::{
    fs::{CWD, FileType, Mode, OFlags, mknodat, stat, unlink},
    io::Errno,
};

use super::{
    as_other_user, ensure_denied_to_other_user, ensure_errno, open, read_content, start_mount,
    write_all, write_file,
};

pub(super) fn invalid_removals_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let at = |name: &str| mount.join(name);
    write_file(&at("f"), b"x")?;
    fs::create_dir(at("d"))?;
    ensure_errno(Errno::NOENT, unlink(at("missing")))?;
    ensure_errno(Errno::ISDIR, unlink(at("d")))?;
    ensure_errno(Errno::NOTDIR, unlink(at("f/")))?;
    ensure_errno(Errno::NOTDIR, unlink(at("f/below")))?;
    ensure_errno(Errno::NAMETOOLONG, unlink(at(&"n".repeat(256))))?;
    ensure_denied_to_other_user("ermission denied", "rm -f \"$1\"", &at("f"))?;
    // With the sticky bit, only the owner may remove a file, although everyone may write to the
    // directory.
    fs::set_permissions(at("d"), Permissions::from_mode(0o1777))?;
    write_file(&at("d/of-root"), b"x")?;
    ensure_denied_to_other_user("not permitted", "rm -f \"$1\"", &at("d/of-root"))?;
    ensure!(
        as_other_user(": > \"$1\"/own && rm \"$1\"/own", &at("d"))?
            .status
            .success()
    );
    case.finish([mount])
}

pub(super) fn removes_only_the_name(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let at = |name: &str| mount.join(name);
    write_file(&at("f"), b"f")?;
    fs::hard_link(at("f"), at("g"))?;
    symlink("f", at("link"))?;
    mknodat(CWD, at("pipe"), FileType::Fifo, Mode::RWXU, 0)?;
    unlink(at("link"))?;
    unlink(at("pipe"))?;
    ensure!(at("f").exists(), "the link's target still exists");
    let before = stat(at("g"))?;
    unlink(at("f"))?;
    let after = stat(at("g"))?;
    ensure!(after.st_nlink == 1 && fs::read(at("g"))? == b"f");
    ensure!((after.st_ctime, after.st_ctime_nsec) > (before.st_ctime, before.st_ctime_nsec));
    // While the file is open on this mount and on another one.
    let here = open(&at("g"), OFlags::RDONLY)?;
    let there = open(&other.join("g"), OFlags::RDONLY)?;
    unlink(at("g"))?;
    ensure_errno(Errno::NOENT, unlink(at("g")))?;
    ensure!(read_content(&here)? == b"f" && read_content(&there)? == b"f");
    ensure!(dfs_tests::files::names(mount.path())?.is_empty());
    case.finish([mount, other])
}

pub(super) fn unlinked_committed_file_stays_writable(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    for how in ["unlink", "rename over"] {
        for flags in [OFlags::WRONLY, OFlags::RDWR] {
            // Either nothing is written before the name is removed, or everything was committed by
            // closing a duplicate.
            let unwritten = {
                write_file(&path, b"content")?;
                open(&path, flags)?
            };
            let new = mount.join("new");
            let committed = open(&new, OFlags::CREATE | OFlags::RDWR)?;
            write_all(&committed, b"content", 0)?;
            drop(rustix::io::dup(&committed)?);
            for removed in [&path, &new] {
                if how == "unlink" {
                    unlink(removed)?;
                } else {
                    write_file(&mount.join("aside"), b"next")?;
                    fs::rename(mount.join("aside"), removed)?;
                }
            }
            for writer in [&unwritten, &committed] {
                write_all(writer, b"C", 0)?;
                rustix::fs::fsync(writer)?;
                write_all(writer, b"!", 7)?;
                ensure!(rustix::fs::fstat(writer)?.st_size == 8, "{how}");
            }
            ensure!(read_content(&committed)? == b"Content!", "{how}");
            ensure!(
                flags == OFlags::WRONLY || read_content(&unwritten)? == b"Content!",
                "{how}"
            );
            drop((unwritten, committed));
            for removed in [&path, &new] {
                ensure!(how == "unlink" || fs::read(removed)? == b"next");
                let _ = fs::remove_file(removed);
            }
        }
    }
    ensure!(dfs_tests::files::names(mount.path())?.is_empty());
    case.finish([mount])
}

pub(super) fn file_unlinked_on_another_mount_stays_writable(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    write_file(&other.join("f"), b"content")?;
    let writer = open(&mount.join("f"), OFlags::WRONLY)?;
    let reader = open(&other.join("f"), OFlags::RDONLY)?;
    unlink(other.join("f"))?;
    write_all(&writer, b"C", 0)?;
    rustix::fs::fsync(&writer)?;
    wait::within("the reader sees the write", wait::SEEN_WITHIN, || {
        read_content(&reader).is_ok_and(|content| content == b"Content")
    })?;
    drop((writer, reader));
    ensure!(dfs_tests::files::names(other.path())?.is_empty());
    case.finish([mount, other])
}

pub(super) fn unlinking_uncommitted_file_frees_its_name(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    let writer = open(&path, OFlags::CREATE | OFlags::RDWR)?;
    write_all(&writer, b"first", 0)?;
    unlink(&path)?;
    write_file(&path, b"second")?;
    write_all(&writer, b" goes on", 5)?;
    ensure!(read_content(&writer)? == b"first goes on");
    drop(writer);
    ensure!(fs::read(&path)? == b"second");
    case.finish([mount])
}
