//! setxattr(2).

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{CWD, FileType, Mode, XattrFlags, getxattr, mknodat, setxattr, stat},
    io::Errno,
};

use super::{ensure_denied_to_other_user, ensure_errno, start_mount, write_file};

pub(super) fn create_and_replace_flags(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let set = |value: &[u8], flags| setxattr(&path, "user.a", value, flags);
    let before = stat(&path)?;
    ensure_errno(Errno::NODATA, set(b"0", XattrFlags::REPLACE))?;
    set(b"first", XattrFlags::CREATE)?;
    ensure_errno(Errno::EXIST, set(b"0", XattrFlags::CREATE))?;
    set(b"second", XattrFlags::REPLACE)?;
    set(b"3", XattrFlags::empty())?;
    for at in [&path, &other.join("f")] {
        let mut value = [0_u8; 16];
        ensure!(getxattr(at, "user.a", &mut value[..])? == 1 && value[0] == b'3');
    }
    let after = stat(&path)?;
    ensure!((after.st_ctime, after.st_ctime_nsec) > (before.st_ctime, before.st_ctime_nsec));
    ensure!((after.st_mtime, after.st_mtime_nsec) == (before.st_mtime, before.st_mtime_nsec));
    case.finish([mount, other])
}

pub(super) fn invalid_arguments_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let set = |name: &str, size: usize| setxattr(&path, name, &vec![1; size], XattrFlags::empty());
    set(&format!("user.{}", "n".repeat(250)), 65536)?;
    ensure_errno(Errno::RANGE, set(&format!("user.{}", "n".repeat(251)), 1))?;
    ensure_errno(Errno::TOOBIG, set("user.large", 65537))?;
    ensure_errno(Errno::OPNOTSUPP, set("nowhere.a", 1))?;
    ensure_errno(Errno::OPNOTSUPP, set("a", 1))?;
    // An attribute provided by the mount itself.
    ensure_errno(Errno::PERM, set("user.dfs.sha256", 1))?;
    ensure_errno(
        Errno::NOENT,
        setxattr(mount.join("missing"), "user.a", b"v", XattrFlags::empty()),
    )?;
    // The kernel allows `user` attributes only on files and directories.
    mknodat(CWD, mount.join("pipe"), FileType::Fifo, Mode::RWXU, 0)?;
    ensure_errno(
        Errno::PERM,
        setxattr(mount.join("pipe"), "user.a", b"v", XattrFlags::empty()),
    )?;
    let script =
        "python3 -c 'import os, sys; os.setxattr(sys.argv[1], sys.argv[2], b\"v\")' \"$1\" NAME";
    ensure_denied_to_other_user(
        "Permission denied",
        &script.replace("NAME", "user.a"),
        &path,
    )?;
    fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o666))?;
    ensure_denied_to_other_user("not permitted", &script.replace("NAME", "trusted.a"), &path)?;
    case.finish([mount])
}
