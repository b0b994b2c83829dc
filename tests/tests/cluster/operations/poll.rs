//! poll(2), select(2), epoll(7): a file is always ready.

use anyhow::{Result, ensure};
use dfs_tests::{Case, files};

use super::{start_mount, write_file};

pub(super) fn file_is_always_ready(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    // Prints the read, write and exception counts of select(), then the event count of epoll. On a
    // local file system, epoll rejects regular files with EPERM.
    let script = "timeout 20 python3 -c '
import select, sys
file = open(sys.argv[1], \"r+b\")
print(*(len(ready) for ready in select.select([file], [file], [], 10)))
epoll = select.epoll()
epoll.register(file)
print(len(epoll.poll(10)))
' \"$1\"";
    let stdout = files::sh(script, &[&path])?;
    ensure!(stdout == "1 1 0\n1\n", "{stdout}");
    case.finish([mount])
}
