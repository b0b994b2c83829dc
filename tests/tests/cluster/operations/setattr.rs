//! chmod(2), chown(2), utimensat(2), truncate(2).

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
};

use anyhow::{Result, ensure};
use dfs_tests::{Case, files, require};
use rustix::{
    fs::{
        AtFlags, CWD, OFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, ftruncate, stat,
        utimensat,
    },
    io::Errno,
};

use super::{
    OTHER_USER_ID, as_other_user, ensure_denied_to_other_user, ensure_errno, open, read_content,
    start_mount, write_all, write_file,
};

pub(super) fn requires_owner_or_root(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    for script in [
        "chmod 600 \"$1\"",
        "chown 4711 \"$1\"",
        "chgrp 4711 \"$1\"",
        "touch -d 2001-01-01 \"$1\"",
    ] {
        ensure_denied_to_other_user("not permitted", script, &path)?;
    }
    // Everyone with write permission may set the times to now and truncate the file.
    ensure!(
        as_other_user("touch \"$1\" && truncate -s 0 \"$1\"", &path)?
            .status
            .success()
    );
    chown(&path, Some(OTHER_USER_ID), None)?;
    ensure!(
        as_other_user(
            "chmod 600 \"$1\" && touch -d 2001-01-01 \"$1\" && chgrp 4711 \"$1\"",
            &path
        )?
        .status
        .success()
    );
    // The owner can neither give the file away nor assign a group that they do not belong to.
    ensure_denied_to_other_user("not permitted", "chown 1 \"$1\"", &path)?;
    ensure_denied_to_other_user("not permitted", "chgrp 1 \"$1\"", &path)?;
    let attr = fs::metadata(&path)?;
    ensure!(
        (attr.uid(), attr.gid(), attr.mode() & 0o7777, attr.mtime())
            == (OTHER_USER_ID, OTHER_USER_ID, 0o600, 978_307_200)
    );
    case.finish([mount])
}

pub(super) fn chown_clears_setid_bits(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let mode = || fs::metadata(&path).map(|attr| attr.mode() & 0o7777);
    for (before, after) in [(0o6755, 0o755), (0o4711, 0o711)] {
        fs::set_permissions(&path, Permissions::from_mode(before))?;
        ensure!(mode()? == before);
        chown(&path, Some(OTHER_USER_ID), Some(OTHER_USER_ID))?;
        ensure!(mode()? == after, "{before:o}: {:o}", mode()?);
        chown(&path, Some(0), Some(0))?;
    }
    case.finish([mount])
}

pub(super) fn nanosecond_times_utime_now_and_omit(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    symlink("f", mount.join("link"))?;
    let set = |at: &std::path::Path, access: (i64, i64), modified: (i64, i64), flags| {
        let time = |(tv_sec, tv_nsec)| Timespec { tv_sec, tv_nsec };
        utimensat(
            CWD,
            at,
            &Timestamps {
                last_access: time(access),
                last_modification: time(modified),
            },
            flags,
        )
    };
    set(&path, (1, 2), (-3, 4), AtFlags::empty())?;
    for at in [&path, &other.join("f")] {
        let attr = stat(at)?;
        ensure!(
            (
                attr.st_atime,
                attr.st_atime_nsec,
                attr.st_mtime,
                attr.st_mtime_nsec
            ) == (1, 2, -3, 4),
            "{attr:?}"
        );
    }
    set(&path, (0, UTIME_OMIT), (0, UTIME_NOW), AtFlags::empty())?;
    let attr = stat(&path)?;
    ensure!(
        (attr.st_atime, attr.st_atime_nsec) == (1, 2) && attr.st_mtime > 1_600_000_000,
        "{attr:?}"
    );
    set(
        &mount.join("link"),
        (7, 0),
        (8, 0),
        AtFlags::SYMLINK_NOFOLLOW,
    )?;
    ensure!(fs::symlink_metadata(mount.join("link"))?.mtime() == 8 && stat(&path)?.st_mtime != 8);
    ensure_errno(
        Errno::INVAL,
        set(&path, (0, 1_000_000_000), (0, 0), AtFlags::empty()),
    )?;
    ensure_errno(
        Errno::NOENT,
        set(&mount.join("missing"), (0, 0), (0, 0), AtFlags::empty()),
    )?;
    case.finish([mount, other])
}

pub(super) fn sizes_by_path_and_by_descriptor(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"0123456789")?;
    let truncate = |at: &std::path::Path, size: i64| -> rustix::io::Result<()> {
        let name = std::ffi::CString::new(at.as_os_str().as_encoded_bytes()).expect("no zero byte");
        // SAFETY: the name is NUL-terminated and only read.
        let code = unsafe { libc::truncate(name.as_ptr(), size) };
        if code == 0 {
            Ok(())
        } else {
            Err(Errno::from_io_error(&std::io::Error::last_os_error()).expect("an errno"))
        }
    };
    ensure_errno(Errno::INVAL, truncate(&path, -1))?;
    ensure_errno(Errno::ISDIR, truncate(mount.path(), 0))?;
    ensure_errno(Errno::NOENT, truncate(&mount.join("missing"), 0))?;
    ensure_errno(Errno::INVAL, ftruncate(open(&path, OFlags::RDONLY)?, 3))?;
    truncate(&path, i64::MAX)?;
    ensure!(stat(&path)?.st_size == i64::MAX);
    truncate(&path, 5)?;
    ensure!(fs::read(&path)? == b"01234");
    // Truncate by name while the file is open for writing. Both must affect the same file.
    let writer = open(&path, OFlags::RDWR)?;
    write_all(&writer, b"AB", 5)?;
    truncate(&path, 6)?;
    ensure!(read_content(&writer)? == b"01234A");
    write_all(&writer, b"C", 7)?;
    drop(writer);
    ensure!(fs::read(&path)? == b"01234A\0C");
    case.finish([mount])
}

pub(super) fn change_by_user_outside_the_group_clears_set_group_id(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"xx")?;
    for script in [
        "echo y >> \"$1\"",
        "truncate -s 1 \"$1\"",
        "fallocate -l 9999 \"$1\"",
        ": > \"$1\"",
    ] {
        fs::set_permissions(&path, Permissions::from_mode(0o2666))?;
        let output = as_other_user(script, &path)?;
        ensure!(output.status.success(), "{output:?}");
        ensure!(fs::metadata(&path)?.mode() & 0o7777 == 0o666, "{script}");
    }
    case.finish([mount])
}

pub(super) fn cap_fsetid_decides_whether_set_id_bits_survive(case: &mut Case) -> Result<()> {
    const ROOT_WITHOUT: &str = "setpriv --bounding-set -fsetid";
    const USER_WITH: &str = "setpriv --reuid 4711 --regid 4711 --clear-groups --inh-caps +fsetid --ambient-caps +fsetid";
    // Older kernels do not tell the mount.
    if !require::is_linux_at_least(5, 11)? {
        return case.finish([]);
    }
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"xx")?;
    chown(&path, Some(1), Some(1))?;
    for (caller, expected) in [(ROOT_WITHOUT, 0o666), (USER_WITH, 0o6666), ("", 0o6666)] {
        for change in ["echo y >>", "truncate -s 1", ": >"] {
            fs::set_permissions(&path, Permissions::from_mode(0o6666))?;
            files::sh(
                &format!("cd \"$1\"; {caller} sh -c '{change} f'"),
                &[mount.path()],
            )?;
            let mode = fs::metadata(&path)?.mode() & 0o7777;
            ensure!(mode == expected, "{caller} {change}: {mode:o}");
        }
    }
    case.finish([mount])
}
