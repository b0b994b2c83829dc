//! Lookup of names.

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::{Case, files};
use rustix::{
    fs::{CWD, RenameFlags, renameat_with, stat},
    io::Errno,
};

use super::{ensure_errno, start_mount, write_file};

pub(super) fn missing_names_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    write_file(&mount.join("f"), b"x")?;
    ensure_errno(Errno::NOENT, stat(mount.join("missing")))?;
    ensure_errno(Errno::NOENT, stat(mount.join("missing/below")))?;
    ensure_errno(Errno::NOENT, stat(mount.join("F")))?;
    ensure_errno(Errno::NOTDIR, stat(mount.join("f/below")))?;
    ensure_errno(Errno::NOTDIR, stat(mount.join("f/")))?;
    ensure_errno(Errno::NAMETOOLONG, stat(mount.join("n".repeat(256))))?;
    case.finish([mount])
}

pub(super) fn dot_and_dotdot_resolve(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    fs::create_dir_all(mount.join("a/b"))?;
    let inode = |name: &str| stat(mount.join(name)).map(|attr| attr.st_ino);
    ensure!(
        inode("a/.")? == inode("a")?
            && inode("a/b/..")? == inode("a")?
            && inode("a/..")? == inode("")?
    );
    fs::rename(mount.join("a/b"), mount.join("c"))?;
    ensure!(inode("c/..")? == inode("")?, "after a move as well");
    case.finish([mount])
}

pub(super) fn negative_lookup_is_invalidated_by_create(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    for (creator, observer) in [(&mount, &mount), (&other, &mount), (&mount, &other)] {
        let created = creator.join("f");
        let observed_path = observer.join("f");
        ensure_errno(Errno::NOENT, stat(&observed_path))?;
        write_file(&created, b"x")?;
        ensure!(stat(&observed_path).is_ok());
        fs::remove_file(&created)?;
        ensure!(stat(&observed_path).is_err_and(|error| error == Errno::NOENT));
    }
    case.finish([mount, other])
}

pub(super) fn replaced_name_resolves_to_new_inode(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    write_file(&mount.join("a"), b"a")?;
    write_file(&mount.join("b"), b"b")?;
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
    ensure!((inode("a"), inode("b")) == (Ok(b), Ok(a)));
    ensure!(fs::read(mount.join("a"))? == b"b");
    case.finish([mount, other])
}

pub(super) fn file_handle_opens_on_a_mount_that_never_saw_the_name(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let other = case.mount()?;
    fs::create_dir_all(mount.join("a/b"))?;
    write_file(&mount.join("a/b/f"), b"content")?;
    write_file(&mount.join("removed"), b"x")?;
    let script = "python3 -c '
import ctypes, errno, os, struct, sys
libc = ctypes.CDLL(None, use_errno=True)
here, there = (os.open(path, os.O_RDONLY) for path in sys.argv[1:])
def handle_of(name):
    handle = ctypes.create_string_buffer(struct.pack(\"I\", 128), 136)
    assert libc.name_to_handle_at(here, name, handle, ctypes.byref(ctypes.c_int()), 0) == 0
    return handle
file, directory, removed = map(handle_of, [b\"a/b/f\", b\"a/b\", b\"removed\"])
os.unlink(\"removed\", dir_fd=here)
print(os.read(libc.open_by_handle_at(there, file, 0), 100))
print(os.listdir(libc.open_by_handle_at(there, directory, 0)))
print(libc.open_by_handle_at(there, removed, 0), errno.errorcode.get(ctypes.get_errno()))
' \"$1\" \"$2\"";
    let stdout = files::sh(script, &[mount.path(), other.path()])?;
    ensure!(stdout == "b'content'\n['f']\n-1 ESTALE\n", "{stdout}");
    case.finish([mount, other])
}
