//! open(2) of existing files.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    process::Command,
    thread,
};

use anyhow::{Result, ensure};
use dfs_tests::{Case, Mount};
use rustix::{
    fs::{CWD, FileType, Mode, OFlags, fstat, mknodat},
    io::Errno,
};

use super::{
    ensure_denied_to_other_user, ensure_errno, open, read_content, start_gated_script, start_mount,
    write_all, write_file,
};

pub(super) fn invalid_opens_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    fs::create_dir(mount.join("d"))?;
    symlink("f", mount.join("link"))?;
    symlink("loop", mount.join("loop"))?;
    mknodat(CWD, mount.join("pipe"), FileType::Fifo, Mode::RWXU, 0)?;
    mknodat(CWD, mount.join("socket"), FileType::Socket, Mode::RWXU, 0)?;
    for (name, flags, errno) in [
        ("missing", OFlags::RDONLY, Errno::NOENT),
        ("d", OFlags::WRONLY, Errno::ISDIR),
        ("d", OFlags::RDWR, Errno::ISDIR),
        ("f", OFlags::RDONLY | OFlags::DIRECTORY, Errno::NOTDIR),
        ("f/", OFlags::RDONLY, Errno::NOTDIR),
        ("f/below", OFlags::RDONLY, Errno::NOTDIR),
        ("link", OFlags::RDONLY | OFlags::NOFOLLOW, Errno::LOOP),
        ("loop", OFlags::RDONLY, Errno::LOOP),
        ("pipe", OFlags::WRONLY | OFlags::NONBLOCK, Errno::NXIO),
        ("socket", OFlags::RDONLY, Errno::NXIO),
    ] {
        ensure_errno(errno, open(&mount.join(name), flags))
            .map_err(|error| error.context(format!("{name} {flags:?}")))?;
    }
    fs::set_permissions(mount.join("f"), Permissions::from_mode(0o640))?;
    ensure_denied_to_other_user("Permission denied", "cat \"$1\"", &mount.join("f"))?;
    ensure_denied_to_other_user("ermission denied", "echo more >> \"$1\"", &mount.join("f"))?;
    case.finish([mount])
}

pub(super) fn access_mode_is_enforced(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"content")?;
    let reader = open(&path, OFlags::RDONLY)?;
    let writer = open(&path, OFlags::WRONLY)?;
    let place = open(&path, OFlags::PATH)?;
    let mut buffer = [0_u8; 4];
    ensure_errno(Errno::BADF, rustix::io::pwrite(&reader, b"x", 0))?;
    ensure_errno(Errno::BADF, rustix::io::pread(&writer, &mut buffer[..], 0))?;
    ensure_errno(Errno::BADF, rustix::io::pread(&place, &mut buffer[..], 0))?;
    ensure!(fstat(&place)?.st_size == 7);
    ensure!(read_content(&reader)? == b"content");
    case.finish([mount])
}

pub(super) fn o_trunc_is_visible_on_every_mount_at_once(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    let path = mount.join("f");
    write_file(&path, b"old content")?;
    let reader = open(&other.join("f"), OFlags::RDONLY)?;
    let writer = open(&path, OFlags::WRONLY | OFlags::TRUNC)?;
    ensure!(fs::metadata(&path)?.len() == 0 && fs::read(other.join("f"))?.is_empty());
    write_all(&writer, b"new", 0)?;
    drop(writer);
    ensure!(fs::read(other.join("f"))? == b"new");
    ensure!(read_content(&reader)? == b"new");
    // Truncated by open and closed without a write.
    drop(open(&path, OFlags::WRONLY | OFlags::TRUNC)?);
    ensure!(fs::read(&path)?.is_empty() && fs::read(other.join("f"))?.is_empty());
    case.finish([mount, other])
}

pub(super) fn local_tar_sees_uncommitted_appends(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    write_file(&mount.join("log"), b"one")?;
    let tar = |mount: &Mount| start_gated_script("exec tar -C \"$1\" -cf - log", &[mount.path()]);
    // The other mount goes first, because a local reader makes its mount commit the appended data.
    let backups = [(tar(&other)?, "one"), (tar(&mount)?, "one more")];
    let writer = open(&mount.join("log"), OFlags::WRONLY | OFlags::APPEND)?;
    write_all(&writer, b" more", 0)?;
    for (tar, expected) in backups {
        let tar = tar.wait_with_output()?;
        ensure!(
            tar.status.success() && tar.stderr.is_empty(),
            "{}",
            String::from_utf8_lossy(&tar.stderr)
        );
        // The content follows the header and is filled up with zeros.
        let content = String::from_utf8_lossy(&tar.stdout[512..1024]);
        ensure!(content.trim_end_matches('\0') == expected, "{content:?}");
    }
    drop(writer);
    case.finish([mount, other])
}

pub(super) fn writer_reads_own_data_through_second_open(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"old content")?;
    let writer = open(&path, OFlags::WRONLY | OFlags::TRUNC)?;
    write_all(&writer, b"new", 0)?;
    let reader = open(&path, OFlags::RDONLY)?;
    ensure!(read_content(&reader)? == b"new");
    // The threads of a program share its descriptors.
    let read = || read_content(&open(&path, OFlags::RDONLY)?);
    ensure!(thread::scope(|scope| scope.spawn(read).join()).expect("it does not panic")? == b"new");
    drop(writer);
    ensure!(read_content(&reader)? == b"new");
    case.finish([mount])
}

pub(super) fn programs_run_from_the_mount_and_are_busy_meanwhile(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let program = mount.join("sleep");
    let script = mount.join("script");
    fs::copy("/bin/sleep", &program)?;
    let mut child = Command::new(&program).arg("60").spawn()?;
    ensure_errno(Errno::TXTBSY, open(&program, OFlags::WRONLY))?;
    ensure_errno(
        Errno::TXTBSY,
        open(&program, OFlags::RDONLY | OFlags::TRUNC),
    )?;
    ensure!(fs::read(&program)? == fs::read("/bin/sleep")?);
    child.kill()?;
    child.wait()?;
    drop(open(&program, OFlags::WRONLY)?);
    write_file(&script, b"#!/bin/sh\necho from the mount\n")?;
    ensure!(
        Command::new(&script).output().is_err(),
        "a file without execute permission cannot be run"
    );
    fs::set_permissions(&script, Permissions::from_mode(0o755))?;
    ensure!(Command::new(&script).output()?.stdout == b"from the mount\n");
    case.finish([mount])
}
