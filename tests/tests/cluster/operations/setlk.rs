//! fcntl(2) with F_SETLK on a single mount. The module `locks` tests locks between mounts.

use anyhow::Result;
use dfs_tests::Case;
use rustix::{
    fs::{FlockOperation, OFlags, fcntl_lock},
    io::Errno,
};

use super::{ensure_errno, open, start_mount, write_file};

pub(super) fn record_locks_need_the_right_descriptor_and_a_file(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let exclusive = FlockOperation::NonBlockingLockExclusive;
    let shared = FlockOperation::NonBlockingLockShared;
    ensure_errno(
        Errno::BADF,
        fcntl_lock(open(&path, OFlags::RDONLY)?, exclusive),
    )?;
    ensure_errno(
        Errno::BADF,
        fcntl_lock(open(&path, OFlags::WRONLY)?, shared),
    )?;
    let read_write = open(&path, OFlags::RDWR)?;
    // Locks of the same process never conflict.
    fcntl_lock(&read_write, exclusive)?;
    fcntl_lock(&read_write, shared)?;
    fcntl_lock(open(&path, OFlags::RDWR)?, exclusive)?;
    case.finish([mount])
}
