//! symlink(2).

use std::{
    fs,
    os::unix::fs::{MetadataExt, symlink as make},
};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{fs::symlink, io::Errno};

use super::{
    OTHER_USER_ID, as_other_user, ensure_denied_to_other_user, ensure_errno, start_mount,
    write_file,
};

pub(super) fn invalid_creations_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    fs::create_dir(mount.join("d"))?;
    make("nowhere", mount.join("dangling"))?;
    for taken in ["f", "d", "dangling"] {
        ensure_errno(Errno::EXIST, symlink("t", mount.join(taken)))?;
    }
    ensure_errno(Errno::NOENT, symlink("t", mount.join("missing/l")))?;
    ensure_errno(Errno::NOTDIR, symlink("t", mount.join("f/l")))?;
    ensure_errno(
        Errno::NAMETOOLONG,
        symlink("t", mount.join("n".repeat(256))),
    )?;
    ensure_errno(
        Errno::NAMETOOLONG,
        symlink("t".repeat(4096), mount.join("l")),
    )?;
    ensure_errno(Errno::NOENT, symlink("", mount.join("l")))?;
    ensure_denied_to_other_user("Permission denied", "ln -s t \"$1\"/l", mount.path())?;
    case.finish([mount])
}

pub(super) fn owner_mode_size_and_target(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o777))?;
    ensure!(as_other_user("ln -s f \"$1\"/l", &dir)?.status.success());
    let attr = fs::symlink_metadata(dir.join("l"))?;
    ensure!(
        (attr.uid(), attr.mode() & 0o7777, attr.len()) == (OTHER_USER_ID, 0o777, 1),
        "{attr:?}"
    );
    ensure!(fs::metadata(dir.join("l")).is_err(), "the link is dangling");
    // Write through the link.
    fs::write(dir.join("l"), b"content")?;
    ensure!(fs::read(dir.join("f"))? == b"content" && fs::read(other.join("d/l"))? == b"content");
    // Replace the link atomically, as deployments do.
    write_file(&dir.join("g"), b"next")?;
    make("g", dir.join("aside"))?;
    fs::rename(dir.join("aside"), dir.join("l"))?;
    ensure!(fs::read(dir.join("l"))? == b"next");
    case.finish([mount, other])
}
