//! open(2) with O_TMPFILE fails as not supported, so that applications fall back to a named file.

use anyhow::{Result, ensure};
use dfs_tests::files;
use rustix::{fs::OFlags, io::Errno};

use super::{ensure_errno, open, start_with_mount};

#[test]
fn is_unsupported_and_applications_fall_back() -> Result<()> {
    let (cluster, mount) = start_with_mount()?;
    ensure_errno(
        Errno::OPNOTSUPP,
        open(mount.path(), OFlags::TMPFILE | OFlags::RDWR),
    )?;
    let script = "python3 -c '
import sys, tempfile
with tempfile.TemporaryFile(dir=sys.argv[1]) as file:
    file.write(b\"kept\")
    file.seek(0)
    print(file.read())
' \"$1\"";
    ensure!(files::sh(script, &[mount.path()])?.trim() == "b'kept'");
    ensure!(files::names(mount.path())?.is_empty(), "nothing is left");
    cluster.finish([mount])
}
