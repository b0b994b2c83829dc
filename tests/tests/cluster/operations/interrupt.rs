//! Signals that arrive while a request waits. The module `hangs` tests killing a blocked process.

use anyhow::{Result, ensure};
use dfs_tests::{Case, files};
use rustix::fs::{FlockOperation, OFlags, flock};

use super::{open, start_mount, write_file};

pub(super) fn handled_signal_ends_lock_wait_with_eintr(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let holder = open(&path, OFlags::RDONLY)?;
    flock(&holder, FlockOperation::LockExclusive)?;
    let script = "timeout 60 python3 -c '
import ctypes, errno, fcntl, os, signal, sys
fd = os.open(sys.argv[1], os.O_RDONLY)
libc = ctypes.CDLL(None, use_errno=True)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.2, 0.2)
result = libc.flock(fd, fcntl.LOCK_EX), errno.errorcode.get(ctypes.get_errno())
signal.setitimer(signal.ITIMER_REAL, 0)
print(*result)
' \"$1\"";
    let stdout = files::sh(script, &[&path])?;
    ensure!(stdout == "-1 EINTR\n", "{stdout}");
    drop(holder);
    case.finish([mount])
}
