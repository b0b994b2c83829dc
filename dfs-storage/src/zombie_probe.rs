//! Detects a killed process that still holds its locks.
//!
//! A thread in uninterruptible sleep on a hung disk survives SIGKILL until the disk responds. It
//! keeps the files of its process open, including the listening socket and the data directory
//! locks.

use procfs::{LockType, process::Process};

/// Returns the pid of a zombie process of this binary that holds an `flock` and has a thread in
/// uninterruptible sleep. A process that shut down gracefully has already released its locks.
pub(crate) fn find() -> Option<u32> {
    let name = Process::myself().ok()?.stat().ok()?.comm;
    let pid = flock_owners().find(|pid| is_stuck_zombie(*pid, &name))?;
    pid.try_into().ok()
}

fn flock_owners() -> impl Iterator<Item = i32> {
    procfs::locks()
        .unwrap_or_default()
        .into_iter()
        .filter(|lock| lock.lock_type == LockType::FLock)
        .filter_map(|lock| lock.pid)
}

fn is_stuck_zombie(pid: i32, name: &str) -> bool {
    let Ok(process) = Process::new(pid) else {
        return false;
    };
    let is_zombie = process
        .stat()
        .is_ok_and(|stat| stat.comm == name && stat.state == 'Z');
    is_zombie
        && process.tasks().is_ok_and(|threads| {
            threads
                .flatten()
                .any(|thread| thread.stat().is_ok_and(|stat| stat.state == 'D'))
        })
}

#[cfg(test)]
mod tests {
    use dfs_os::atomic_file;

    use super::*;

    #[test]
    fn live_lock_owner_is_listed_but_is_not_a_zombie() {
        let dir = tempfile::tempdir().expect("tmp");
        let _lock = atomic_file::lock_dir(dir.path()).expect("locks");
        let myself = Process::myself().expect("procfs").stat().expect("stat");
        // `/proc/locks` is not read atomically, so an entry can be missed while locks change.
        assert!((0..10).any(|_| flock_owners().any(|pid| pid == myself.pid)));
        assert!(!is_stuck_zombie(myself.pid, &myself.comm));
    }
}
