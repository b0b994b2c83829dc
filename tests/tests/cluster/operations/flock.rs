//! flock(2) on a single mount. The module `locks` tests locks between mounts.

use std::time::Duration;

use anyhow::{Result, ensure};
use dfs_tests::Case;
use rustix::{
    fs::{FlockOperation, OFlags, flock},
    io::Errno,
};

use super::{ensure_errno, open, start_mount, write_file};

pub(super) fn shared_and_exclusive_locks_of_two_descriptors(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let one = open(&path, OFlags::RDONLY)?;
    let two = open(&path, OFlags::RDONLY)?;
    let shared = FlockOperation::NonBlockingLockShared;
    let exclusive = FlockOperation::NonBlockingLockExclusive;
    let unlock = FlockOperation::Unlock;
    flock(&one, shared)?;
    flock(&two, shared)?;
    ensure_errno(Errno::WOULDBLOCK, flock(&two, exclusive))?;
    flock(&one, unlock)?;
    // Unlocking a file that is not locked is no error.
    flock(&one, unlock)?;
    flock(&two, exclusive)?;
    ensure_errno(Errno::WOULDBLOCK, flock(&one, shared))?;
    flock(&two, shared)?;
    flock(&one, shared)?;
    drop((one, two));
    case.finish([mount])
}

pub(super) fn a_waiter_gets_the_lock_when_it_becomes_free(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let path = mount.join("f");
    write_file(&path, b"x")?;
    let one = open(&path, OFlags::RDWR)?;
    let two = open(&path, OFlags::RDWR)?;
    flock(&one, FlockOperation::LockExclusive)?;
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::scope(|scope| -> Result<()> {
        scope.spawn(move || sender.send(flock(&two, FlockOperation::LockExclusive)));
        ensure!(
            receiver.recv_timeout(Duration::from_millis(300)).is_err(),
            "flock blocks while the lock is held"
        );
        flock(&one, FlockOperation::Unlock)?;
        Ok(receiver.recv_timeout(Duration::from_secs(10))??)
    })?;
    case.finish([mount])
}
