//! readlink(2).

use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt, os::unix::fs::symlink};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{fs::readlink, io::Errno};

use super::{ensure_errno, start_mount, write_file};

pub(super) fn target_round_trips_exactly(case: &mut Case) -> Result<()> {
    let mut mount = start_mount(case)?;
    let long = vec![b'x'; 4095];
    let targets: [&[u8]; 7] = [
        b"f",
        b"../up/and/down",
        b"/absolute",
        b"//./..",
        b"not UTF-8: \xFF\xFE",
        b"line\nbreak",
        &long,
    ];
    for (i, target) in targets.iter().enumerate() {
        symlink(OsStr::from_bytes(target), mount.join(i.to_string()))?;
    }
    for _ in 0..2 {
        for (i, target) in targets.iter().enumerate() {
            ensure!(
                fs::read_link(mount.join(i.to_string()))?
                    .as_os_str()
                    .as_bytes()
                    == *target,
                "link {i}"
            );
        }
        mount.remount()?;
    }
    case.finish([mount])
}

pub(super) fn non_symlink_returns_einval(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    ensure_errno(Errno::INVAL, readlink(mount.join("f"), Vec::new()))?;
    ensure_errno(Errno::INVAL, readlink(mount.path(), Vec::new()))?;
    ensure_errno(Errno::NOENT, readlink(mount.join("missing"), Vec::new()))?;
    ensure_errno(Errno::NOTDIR, readlink(mount.join("f/below"), Vec::new()))?;
    case.finish([mount])
}
