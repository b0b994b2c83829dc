//! getxattr(2).

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{XattrFlags, getxattr, getxattr_query, lgetxattr, setxattr},
    io::Errno,
};

use super::{ensure_denied_to_other_user, ensure_errno, start_mount, write_file};

pub(super) fn returns_value_size_or_erange(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let get = |name: &str, buffer: usize| {
        let mut value = vec![0xEE; buffer];
        getxattr(&path, name, &mut value[..]).map(|size| {
            value.truncate(size);
            (size, value)
        })
    };
    for value in [&b""[..], b"v", &[7; 65536]] {
        setxattr(&path, "user.a", value, XattrFlags::empty())?;
        ensure!(getxattr_query(&path, "user.a")? == value.len());
        ensure!(get("user.a", value.len().max(1))? == (value.len(), value.to_vec()));
        ensure!(get("user.a", 65536)? == (value.len(), value.to_vec()));
    }
    ensure_errno(Errno::RANGE, get("user.a", 100))?;
    ensure_errno(Errno::NODATA, get("user.b", 100))?;
    ensure_errno(Errno::OPNOTSUPP, get("nowhere.a", 100))?;
    ensure_errno(Errno::RANGE, get(&format!("user.{}", "n".repeat(251)), 100))?;
    ensure_errno(
        Errno::NOENT,
        getxattr(mount.join("missing"), "user.a", &mut [0_u8; 8][..]),
    )?;
    case.finish([mount])
}

pub(super) fn directories_symlinks_and_other_users(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    let link = mount.join("l");
    fs::create_dir(&dir)?;
    std::os::unix::fs::symlink("d", &link)?;
    setxattr(&dir, "user.a", b"of the directory", XattrFlags::empty())?;
    let mut value = [0_u8; 100];
    ensure!(
        getxattr(&link, "user.a", &mut value[..])? == 16,
        "getxattr must follow the symlink"
    );
    // The kernel does not allow `user` attributes on symbolic links themselves.
    ensure!(matches!(
        lgetxattr(&link, "user.a", &mut value[..]),
        Err(Errno::PERM | Errno::NODATA)
    ));
    fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    let script = "python3 -c 'import os, sys; os.getxattr(sys.argv[1], \"user.a\")' \"$1\"";
    ensure_denied_to_other_user("Permission denied", script, &dir)?;
    case.finish([mount])
}
