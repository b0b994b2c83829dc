//! mknod(2).

use std::{
    fs::{self, File},
    io::{Read, Write},
    os::unix::{
        fs::FileTypeExt,
        net::{UnixListener, UnixStream},
    },
    thread,
};

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{CWD, FileType, Mode, OFlags, lstat, makedev, mknodat},
    io::Errno,
};

use super::{ensure_errno, open, start_mount, write_file};

pub(super) fn pipes_and_sockets_carry_bytes(case: &mut Case) -> Result<()> {
    let mut mount = start_mount(case)?;
    let pipe = mount.join("pipe");
    let socket = mount.join("socket");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    let reader = {
        let pipe = pipe.clone();
        thread::spawn(move || fs::read(pipe))
    };
    File::options()
        .write(true)
        .open(&pipe)?
        .write_all(b"through the pipe")?;
    ensure!(reader.join().expect("no panic")? == b"through the pipe");
    let listener = UnixListener::bind(&socket)?;
    ensure!(fs::symlink_metadata(&socket)?.file_type().is_socket());
    UnixStream::connect(&socket)?.write_all(b"through the socket")?;
    let mut received = String::new();
    listener.accept()?.0.read_to_string(&mut received)?;
    ensure!(received == "through the socket");
    drop(listener);
    mount.remount()?;
    ensure!(fs::symlink_metadata(&pipe)?.file_type().is_fifo());
    ensure!(
        UnixStream::connect(&socket)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    );
    case.finish([mount])
}

pub(super) fn devices_and_plain_files(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    for (name, kind, device) in [
        ("null", FileType::CharacterDevice, makedev(1, 3)),
        ("large", FileType::BlockDevice, makedev(4000, 1_000_000)),
        ("plain", FileType::RegularFile, 0),
    ] {
        mknodat(CWD, mount.join(name), kind, Mode::RUSR | Mode::WUSR, device)?;
        let attr = lstat(mount.join(name))?;
        ensure!(
            (FileType::from_raw_mode(attr.st_mode), attr.st_rdev) == (kind, device),
            "{name}: {attr:?}"
        );
        ensure!(attr.st_mode & 0o7777 == 0o600, "{name}: {attr:?}");
    }
    ensure_errno(Errno::ACCESS, open(&mount.join("null"), OFlags::WRONLY))?; // the mount is nodev
    ensure!(lstat(mount.join("null"))?.st_size == 0);
    fs::write(mount.join("plain"), b"content")?;
    ensure!(fs::read(mount.join("plain"))? == b"content");
    case.finish([mount])
}

pub(super) fn invalid_arguments_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    let make = |name: &str| mknodat(CWD, mount.join(name), FileType::Fifo, Mode::RUSR, 0);
    ensure_errno(Errno::EXIST, make("f"))?;
    ensure_errno(Errno::NOENT, make("missing/p"))?;
    ensure_errno(Errno::NOTDIR, make("f/p"))?;
    ensure_errno(Errno::NAMETOOLONG, make(&"n".repeat(256)))?;
    ensure!(
        mknodat(CWD, mount.join("d"), FileType::Directory, Mode::RUSR, 0).is_err(),
        "directories are made by mkdir"
    );
    case.finish([mount])
}
