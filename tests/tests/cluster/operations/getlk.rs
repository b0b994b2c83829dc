//! fcntl(2) with F_GETLK: returns the holder of a conflicting lock.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Case, require};
use rustix::fs::OFlags;
use std::io::{BufRead, BufReader};

use super::{open, start_mount, write_file};

/// A Python program that locks ranges as `sqlite3` does, reports when it has them, and holds them
/// until its standard input ends.
const HOLDER: &str = r"
import fcntl, struct, sys
file = open(sys.argv[1], 'r+')
fcntl.lockf(file, fcntl.LOCK_EX, 10, 100)
fcntl.lockf(file, fcntl.LOCK_SH, 50, 200)
print('held', flush=True)
sys.stdin.read()
";

pub(super) fn lock_holder_and_range_are_reported(case: &mut Case) -> Result<()> {
    require::programs(&["python3"])?;
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, &[0; 1000])?;
    let mut holder = Command::new("python3")
        .args(["-c", HOLDER])
        .arg(&path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("python3")?;
    let mut line = String::new();
    BufReader::new(holder.stdout.take().context("piped")?).read_line(&mut line)?;
    ensure!(line == "held\n", "{line:?}");
    let read_write = open(&path, OFlags::RDWR)?;
    let get_lock = |kind: i32, start: i64, length: i64| -> Result<libc::flock> {
        let mut lock = libc::flock {
            l_type: i16::try_from(kind)?,
            l_whence: i16::try_from(libc::SEEK_SET)?,
            l_start: start,
            l_len: length,
            l_pid: 0,
        };
        // SAFETY: the descriptor is open, and F_GETLK reads and writes the structure that the
        // pointer refers to.
        let code = unsafe {
            libc::fcntl(
                std::os::fd::AsRawFd::as_raw_fd(&read_write),
                libc::F_GETLK,
                &raw mut lock,
            )
        };
        ensure!(code == 0, "{}", std::io::Error::last_os_error());
        Ok(lock)
    };
    let found = get_lock(libc::F_WRLCK, 0, 0)?;
    ensure!(
        (i32::from(found.l_type), found.l_start, found.l_len) == (libc::F_WRLCK, 100, 10),
        "{found:?}"
    );
    ensure!(
        u32::try_from(found.l_pid)? == holder.id(),
        "{found:?} of {}",
        holder.id()
    );
    let found = get_lock(libc::F_WRLCK, 240, 1)?;
    ensure!(
        (i32::from(found.l_type), found.l_start, found.l_len) == (libc::F_RDLCK, 200, 50),
        "{found:?}"
    );
    // Read locks do not conflict with each other, and the other ranges are not locked.
    for (kind, start, length) in [
        (libc::F_RDLCK, 200, 50),
        (libc::F_WRLCK, 0, 100),
        (libc::F_WRLCK, 250, 0),
        (libc::F_WRLCK, 110, 90),
    ] {
        ensure!(
            i32::from(get_lock(kind, start, length)?.l_type) == libc::F_UNLCK,
            "{kind} at {start}"
        );
    }
    drop(holder.stdin.take());
    ensure!(holder.wait()?.success());
    ensure!(
        i32::from(get_lock(libc::F_WRLCK, 0, 0)?.l_type) == libc::F_UNLCK,
        "the locks are released when the holder exits"
    );
    case.finish([mount])
}
