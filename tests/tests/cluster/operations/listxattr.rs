//! listxattr(2).

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{XattrFlags, listxattr, listxattr_query, removexattr, setxattr},
    io::Errno,
};

use super::{as_other_user, ensure_errno, start_mount, write_file};

pub(super) fn all_names_and_no_others(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let list = || -> Result<Vec<String>> {
        let mut buffer = vec![0_u8; 65536];
        let size = listxattr(&path, &mut buffer[..])?;
        ensure!(listxattr_query(&path)? == size);
        let mut names: Vec<_> = buffer[..size]
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
            .map(|name| String::from_utf8_lossy(name).into_owned())
            .collect();
        names.retain(|name| !name.starts_with("user.dfs."));
        names.sort();
        Ok(names)
    };
    ensure!(list()?.is_empty());
    let mut expected = vec!["security.b".to_owned(), "trusted.c".to_owned()];
    expected.extend((0..50).map(|i| format!("user.{i:02}")));
    for name in &expected {
        setxattr(&path, name, b"v", XattrFlags::empty())?;
    }
    ensure!(list()? == expected);
    ensure_errno(Errno::RANGE, listxattr(&path, &mut [0_u8; 20][..]))?;
    ensure_errno(
        Errno::NOENT,
        listxattr(mount.join("missing"), &mut [0_u8; 20][..]),
    )?;
    // Only root sees the attributes of the `trusted` namespace.
    let response = as_other_user(
        "python3 -c 'import os, sys; print(*os.listxattr(sys.argv[1]))' \"$1\"",
        &path,
    )?;
    let response = String::from_utf8_lossy(&response.stdout).into_owned();
    ensure!(
        response.contains("user.07") && !response.contains("trusted.c"),
        "{response}"
    );
    for name in expected.drain(1..) {
        removexattr(&path, &name)?;
    }
    ensure!(list()? == expected);
    case.finish([mount])
}
