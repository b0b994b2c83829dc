//! Lookup of names.

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::wait;
use rustix::{
    fs::{CWD, RenameFlags, renameat_with, stat},
    io::Errno,
};

use super::{file, mounted, ensure_errno};

#[test]
fn missing_names_fail() -> Result<()> {
    let (cluster, mount) = mounted()?;
    file(&mount.join("f"), b"x")?;
    ensure_errno(Errno::NOENT, stat(mount.join("missing")))?;
    ensure_errno(Errno::NOENT, stat(mount.join("missing/below")))?;
    ensure_errno(Errno::NOENT, stat(mount.join("F")))?;
    ensure_errno(Errno::NOTDIR, stat(mount.join("f/below")))?;
    ensure_errno(Errno::NOTDIR, stat(mount.join("f/")))?;
    ensure_errno(Errno::NAMETOOLONG, stat(mount.join("n".repeat(256))))?;
    cluster.finish([mount])
}

#[test]
fn dot_and_dotdot_resolve() -> Result<()> {
    let (cluster, mount) = mounted()?;
    fs::create_dir_all(mount.join("a/b"))?;
    let inode = |name: &str| stat(mount.join(name)).map(|attr| attr.st_ino);
    ensure!(
        inode("a/.")? == inode("a")?
            && inode("a/b/..")? == inode("a")?
            && inode("a/..")? == inode("")?
    );
    fs::rename(mount.join("a/b"), mount.join("c"))?;
    ensure!(inode("c/..")? == inode("")?, "after a move as well");
    cluster.finish([mount])
}

#[test]
fn a_name_that_was_missing_is_found_once_it_is_there() -> Result<()> {
    let (mut cluster, mount) = mounted()?;
    let other = cluster.mount()?;
    for (maker, seeker) in [(&mount, &mount), (&other, &mount), (&mount, &other)] {
        let made = maker.join("f");
        let sought = seeker.join("f");
        ensure_errno(Errno::NOENT, stat(&sought))?;
        file(&made, b"x")?;
        wait::within("the name is found", wait::SEEN_WITHIN, || {
            stat(&sought).is_ok()
        })?;
        fs::remove_file(&made)?;
        wait::within("the name is gone", wait::SEEN_WITHIN, || {
            stat(&sought).is_err_and(|error| error == Errno::NOENT)
        })?;
    }
    cluster.finish([mount, other])
}

#[test]
fn replaced_name_resolves_to_new_inode() -> Result<()> {
    let (mut cluster, mount) = mounted()?;
    let other = cluster.mount()?;
    file(&mount.join("a"), b"a")?;
    file(&mount.join("b"), b"b")?;
    let inode = |name: &str| stat(mount.join(name)).map(|attr| attr.st_ino);
    let a = inode("a")?;
    let b = inode("b")?;
    renameat_with(
        CWD,
        other.join("a"),
        CWD,
        other.join("b"),
        RenameFlags::EXCHANGE,
    )?;
    wait::within("the names are exchanged", wait::SEEN_WITHIN, || {
        (inode("a"), inode("b")) == (Ok(b), Ok(a))
    })?;
    ensure!(fs::read(mount.join("a"))? == b"b");
    cluster.finish([mount, other])
}
