//! open(2) with O_CREAT for a name that does not exist.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

use super::{
    OTHER_USER_ID, as_other_user, ensure_errno, open, read_content, start_mount, write_all,
};

const NEW: OFlags = OFlags::CREATE.union(OFlags::RDWR);

pub(super) fn owner_mode_and_umask(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
    for (umask, mode) in [
        ("022", 0o644),
        ("077", 0o600),
        ("000", 0o666),
        ("277", 0o400),
    ] {
        let output = as_other_user(&format!("umask {umask}; : > \"$1\"/{umask}"), &dir)?;
        ensure!(output.status.success(), "{output:?}");
        let attr = fs::metadata(dir.join(umask))?;
        ensure!(
            (attr.mode() & 0o7777, attr.uid(), attr.gid()) == (mode, OTHER_USER_ID, OTHER_USER_ID),
            "{umask}: {attr:?}"
        );
        ensure!((attr.len(), attr.nlink()) == (0, 1), "{umask}: {attr:?}");
    }
    // New files inherit the group of a directory with the set-group-id bit.
    chown(&dir, None, Some(99))?;
    fs::set_permissions(&dir, Permissions::from_mode(0o2777))?;
    ensure!(as_other_user(": > \"$1\"/of-group", &dir)?.status.success());
    ensure!(fs::metadata(dir.join("of-group"))?.gid() == 99);
    case.finish([mount])
}

pub(super) fn creator_can_write_regardless_of_mode(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    let created = rustix::fs::open(&path, NEW | OFlags::EXCL, Mode::empty())?;
    write_all(&created, b"mine", 0)?;
    ensure!(read_content(&created)? == b"mine");
    drop(created);
    ensure!(fs::read(&path)? == b"mine" && fs::metadata(&path)?.mode() & 0o7777 == 0);
    case.finish([mount])
}

pub(super) fn invalid_creations_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    fs::create_dir(mount.join("d"))?;
    super::write_file(&mount.join("f"), b"x")?;
    symlink("nowhere", mount.join("dangling"))?;
    for name in ["d", "f", "dangling"] {
        ensure_errno(Errno::EXIST, open(&mount.join(name), NEW | OFlags::EXCL))?;
    }
    ensure_errno(Errno::ISDIR, open(&mount.join("d"), NEW))?;
    ensure_errno(Errno::NOENT, open(&mount.join("missing/f"), NEW))?;
    ensure_errno(Errno::NOTDIR, open(&mount.join("f/g"), NEW))?;
    ensure_errno(Errno::NAMETOOLONG, open(&mount.join("n".repeat(256)), NEW))?;
    ensure_errno(Errno::ISDIR, open(&mount.join("slash/"), NEW))?;
    // Opening a dangling link creates its target.
    drop(open(&mount.join("dangling"), NEW)?);
    ensure!(fs::symlink_metadata(mount.join("nowhere"))?.is_file());
    // In a directory that was removed.
    let removed = mount.join("gone");
    fs::create_dir(&removed)?;
    let handle = open(&removed, OFlags::RDONLY | OFlags::DIRECTORY)?;
    fs::remove_dir(&removed)?;
    ensure_errno(
        Errno::NOENT,
        rustix::fs::openat(&handle, "f", NEW, Mode::RWXU),
    )?;
    case.finish([mount])
}

pub(super) fn an_existing_file_is_opened_and_keeps_its_mode(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    super::write_file(&path, b"old")?;
    fs::set_permissions(&path, Permissions::from_mode(0o640))?;
    let again = rustix::fs::open(&path, NEW, Mode::from_raw_mode(0o777))?;
    ensure!(read_content(&again)? == b"old" && fs::metadata(&path)?.mode() & 0o7777 == 0o640);
    drop(again);
    case.finish([mount])
}
