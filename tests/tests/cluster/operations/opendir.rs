//! opendir(3).

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{Dir, Mode, OFlags, fstat, openat},
    io::Errno,
};

use super::{
    ensure_denied_to_other_user, ensure_errno, open, read_content, start_mount, write_file,
};

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);

pub(super) fn non_directory_or_unreadable_directory_fails(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    fs::create_dir(mount.join("d"))?;
    ensure_errno(Errno::NOTDIR, open(&mount.join("f"), DIRECTORY))?;
    ensure_errno(Errno::NOENT, open(&mount.join("missing"), DIRECTORY))?;
    fs::set_permissions(mount.join("d"), Permissions::from_mode(0o711))?;
    ensure_denied_to_other_user("Permission denied", "ls \"$1\"", &mount.join("d"))?;
    case.finish([mount])
}

pub(super) fn directory_handle_survives_rename_and_rmdir(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    write_file(&dir.join("f"), b"x")?;
    let handle = open(&dir, DIRECTORY)?;
    fs::rename(&dir, mount.join("moved"))?;
    ensure!(read_content(&openat(&handle, "f", OFlags::RDONLY, Mode::empty())?)? == b"x");
    let names = |handle| -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(handle)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    };
    ensure!(names(&handle)? == ["f"]);
    fs::remove_dir_all(mount.join("moved"))?;
    ensure!(fstat(&handle)?.st_nlink == 0);
    ensure_errno(
        Errno::NOENT,
        openat(&handle, "f", OFlags::RDONLY, Mode::empty()),
    )?;
    ensure!(names(&handle).unwrap_or_default().is_empty());
    // A directory that is replaced by a rename.
    fs::create_dir(&dir)?;
    fs::create_dir(mount.join("new"))?;
    let replaced = open(&dir, DIRECTORY)?;
    fs::rename(mount.join("new"), &dir)?;
    ensure!(fstat(&replaced)?.st_nlink == 0);
    case.finish([mount])
}
