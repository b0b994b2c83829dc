//! access(2): the kernel decides based on owner, group and mode bits, without further requests to
//! the mount.

use std::{fs, os::unix::fs::PermissionsExt};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{Access, access},
    io::Errno,
};

use super::{as_other_user, ensure_denied_to_other_user, ensure_errno, start_mount, write_file};

pub(super) fn mode_bits_apply_to_non_root_users(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    for (mode, readable, writable, executable) in [
        (0o644, true, false, false),
        (0o600, false, false, false),
        (0o606, true, true, false),
        (0o711, false, false, true),
    ] {
        fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
        for (test, allowed) in [("-r", readable), ("-w", writable), ("-x", executable)] {
            let is_granted = as_other_user(&format!("test {test} \"$1\""), &path)?
                .status
                .success();
            ensure!(is_granted == allowed, "{test} with {mode:o}: {is_granted}");
        }
    }
    case.finish([mount])
}

pub(super) fn root_needs_an_execute_bit(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o000))?;
    access(&path, Access::READ_OK | Access::WRITE_OK)?;
    ensure_errno(Errno::ACCESS, access(&path, Access::EXEC_OK))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o001))?;
    access(&path, Access::EXEC_OK)?;
    ensure_errno(Errno::NOENT, access(mount.join("missing"), Access::EXISTS))?;
    ensure_errno(Errno::NOTDIR, access(path.join("below"), Access::EXISTS))?;
    case.finish([mount])
}

pub(super) fn directory_without_search_permission_hides_entries(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    write_file(&dir.join("f"), b"x")?;
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o744))?;
    ensure_denied_to_other_user("Permission denied", "cat \"$1\"/f", &dir)?;
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o711))?;
    ensure!(as_other_user("cat \"$1\"/f", &dir)?.stdout == b"x");
    ensure_denied_to_other_user("Permission denied", "ls \"$1\"", &dir)?;
    case.finish([mount])
}

pub(super) fn read_only_mount_returns_erofs(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    let read_only = case.mount_with("ro")?;
    access(read_only.join("f"), Access::READ_OK)?;
    ensure_errno(Errno::ROFS, access(read_only.join("f"), Access::WRITE_OK))?;
    case.finish([mount, read_only])
}
