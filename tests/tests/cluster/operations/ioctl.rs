//! ioctl(2) is not supported. Programs that try it fall back to something else.

use std::fs;

use anyhow::{Result, ensure};
use dfs_tests::{Case, files};
use rustix::{fs::OFlags, io::Errno};

use super::{ensure_errno, open, start_mount, write_file};

pub(super) fn unsupported_ioctls_fail(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let from = mount.join("from");
    let to = mount.join("to");
    let expected = files::noise(1, 200_000);
    write_file(&from, &expected)?;
    let source = open(&from, OFlags::RDONLY)?;
    ensure_errno(Errno::NOTTY, rustix::fs::ioctl_getflags(&source))?;
    let target = open(&to, OFlags::CREATE | OFlags::WRONLY)?;
    let outcome = rustix::fs::ioctl_ficlone(&target, &source);
    ensure!(
        matches!(outcome, Err(Errno::OPNOTSUPP | Errno::NOTTY)),
        "{outcome:?}"
    );
    drop(target);
    // cp(1) tries an ioctl first.
    files::sh("cp --reflink=auto \"$1\" \"$2\"", &[&from, &to])?;
    ensure!(fs::read(&to)? == expected);
    case.finish([mount])
}
