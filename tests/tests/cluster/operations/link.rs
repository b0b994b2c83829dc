//! link(2).

use std::{fs, os::unix::fs::symlink};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{AtFlags, CWD, OFlags, link, linkat, lstat, stat},
    io::Errno,
};

use super::{ensure_denied_to_other_user, ensure_errno, open, start_mount, write_all, write_file};

pub(super) fn invalid_links_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let f = mount.join("f");
    let d = mount.join("d");
    write_file(&f, b"x")?;
    fs::create_dir(&d)?;
    for taken in [&f, &d] {
        ensure_errno(Errno::EXIST, link(&f, taken))?;
    }
    ensure_errno(Errno::PERM, link(&d, mount.join("e")))?;
    ensure_errno(Errno::NOENT, link(mount.join("missing"), mount.join("e")))?;
    ensure_errno(Errno::NOENT, link(&f, mount.join("missing/e")))?;
    ensure_errno(Errno::NOTDIR, link(&f, f.join("e")))?;
    ensure_errno(Errno::NAMETOOLONG, link(&f, mount.join("n".repeat(256))))?;
    // Two mounts of the same cluster are different file systems.
    ensure_errno(Errno::XDEV, link(&f, other.join("e")))?;
    // Denied by the permissions of the directory, or before that by the kernel's
    // `protected_hardlinks`.
    ensure_denied_to_other_user("ermi", "ln \"$1\"/f \"$1\"/e", mount.path())?;
    ensure!(stat(&f)?.st_nlink == 1);
    case.finish([mount, other])
}

pub(super) fn link_updates_nlink_and_ctime(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let f = mount.join("f");
    let g = mount.join("g");
    write_file(&f, b"x")?;
    let before = stat(&f)?;
    link(&f, &g)?;
    let after = stat(&f)?;
    ensure!((after.st_nlink, after.st_ino) == (2, stat(&g)?.st_ino));
    ensure!((after.st_ctime, after.st_ctime_nsec) > (before.st_ctime, before.st_ctime_nsec));
    ensure!((after.st_mtime, after.st_mtime_nsec) == (before.st_mtime, before.st_mtime_nsec));
    // Linking a symbolic link gives another name to the link itself.
    symlink("f", mount.join("l"))?;
    link(mount.join("l"), mount.join("m"))?;
    ensure!(
        fs::read_link(mount.join("m"))?.as_os_str() == "f" && lstat(mount.join("l"))?.st_nlink == 2
    );
    // With this flag, its target gets the name.
    linkat(
        CWD,
        mount.join("l"),
        CWD,
        mount.join("n"),
        AtFlags::SYMLINK_FOLLOW,
    )?;
    ensure!(stat(mount.join("n"))?.st_ino == after.st_ino && stat(&f)?.st_nlink == 3);
    case.finish([mount])
}

pub(super) fn committed_file_can_be_linked_while_written(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let f = mount.join("f");
    let g = mount.join("g");
    write_file(&f, b"old")?;
    let writer = open(&f, OFlags::RDWR)?;
    write_all(&writer, b"new", 0)?;
    link(&f, &g)?;
    for path in [&f, &g, &other.join("g")] {
        ensure!(fs::read(path)? == b"new", "{}", path.display());
    }
    drop(writer);
    ensure!(fs::read(other.join("g"))? == b"new" && fs::read(other.join("f"))? == b"new");
    case.finish([mount, other])
}

pub(super) fn a_new_file_gets_a_second_name_before_it_is_closed(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let f = mount.join("f");
    let g = mount.join("g");
    let writer = open(&f, OFlags::CREATE | OFlags::RDWR)?;
    write_all(&writer, b"new", 0)?;
    link(&f, &g)?;
    fs::remove_file(&f)?;
    drop(writer);
    ensure!(fs::read(&g)? == b"new" && stat(&g)?.st_nlink == 1);
    case.finish([mount])
}
