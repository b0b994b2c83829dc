//! removexattr(2).

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{XattrFlags, getxattr, removexattr, setxattr, stat},
    io::Errno,
};

use super::{ensure_denied_to_other_user, ensure_errno, start_mount, write_file};

pub(super) fn attribute_is_removed_once(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    setxattr(&path, "user.a", b"v", XattrFlags::empty())?;
    let before = stat(&path)?;
    let script = "python3 -c 'import os, sys; os.removexattr(sys.argv[1], \"user.a\")' \"$1\"";
    ensure_denied_to_other_user("Permission denied", script, &path)?;
    removexattr(&path, "user.a")?;
    let after = stat(&path)?;
    ensure!((after.st_ctime, after.st_ctime_nsec) > (before.st_ctime, before.st_ctime_nsec));
    for at in [&path, &other.join("f")] {
        ensure_errno(Errno::NODATA, getxattr(at, "user.a", &mut [0_u8; 8][..]))?;
        ensure_errno(Errno::NODATA, removexattr(at, "user.a"))?;
    }
    ensure_errno(Errno::OPNOTSUPP, removexattr(&path, "nowhere.a"))?;
    ensure_errno(Errno::NOENT, removexattr(mount.join("missing"), "user.a"))?;
    // Attributes provided by the mount itself cannot be removed.
    ensure_errno(Errno::PERM, removexattr(&path, "user.dfs.sha256"))?;
    case.finish([mount, other])
}
