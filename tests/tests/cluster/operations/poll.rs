//! poll(2), select(2), epoll(7): a file is always ready.

use anyhow::{Result, ensure};
use dfs_tests::files;

use super::{file, mounted};

#[test]
fn file_is_always_ready() -> Result<()> {
    let (cluster, mount) = mounted()?;
    let path = mount.join("f");
    file(&path, b"x")?;
    // Prints how many files are ready for reading, for writing, and according to epoll, which refuses files on a local
    // disk.
    let script = "timeout 20 python3 -c '
import select, sys
file = open(sys.argv[1], \"r+b\")
print(*(len(ready) for ready in select.select([file], [file], [], 10)))
epoll = select.epoll()
epoll.register(file)
print(len(epoll.poll(10)))
' \"$1\"";
    let response = files::sh(script, &[&path])?;
    ensure!(response == "1 1 0\n1\n", "{response}");
    cluster.finish([mount])
}
