//! Decodes lock requests.

use std::time::Duration;

use dfs_client::LockRequest;
use dfs_common::lock::{LockClass, LockMode};
use dfs_vfs::{
    CallerId, Error, cancellation,
    procfs::{self, Syscall},
};
use fuser::{LockOwner, Request};

/// Interval between checks whether the caller is blocked in its system call. That takes
/// microseconds unless the machine is overloaded.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A range of bytes and the requested lock, as in fcntl(2). flock(2) sends a range that covers all
/// bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LockRange {
    pub(super) start: u64,
    /// Last byte of the range.
    pub(super) end: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub(super) typ: i32,
    pub(super) pid: u32,
}

impl LockRange {
    pub(super) fn request(self, class: LockClass, owner: LockOwner) -> LockRequest {
        let kind = if self.typ == libc::F_WRLCK {
            LockMode::Exclusive
        } else {
            LockMode::Shared
        };
        LockRequest {
            class,
            owner: owner.0,
            kind,
            start: self.start,
            end: self.end,
            pid: self.pid,
        }
    }

    /// Guesses the lock class from the range.
    fn likely_class(self) -> LockClass {
        if self.start == 0 && self.end == i64::MAX as u64 {
            LockClass::Flock
        } else {
            LockClass::Record
        }
    }
}

/// Encodes the kind of a lock for fcntl(2).
pub(super) fn typ(kind: LockMode) -> i32 {
    match kind {
        LockMode::Shared => libc::F_RDLCK,
        LockMode::Exclusive => libc::F_WRLCK,
    }
}

/// Determines whether a request comes from flock(2) or fcntl(2).
///
/// # Errors
/// ETIMEDOUT if the request was cancelled.
pub(super) async fn class_of(pid: u32, range: LockRange) -> Result<LockClass, Error> {
    loop {
        match procfs::locking_syscall(pid) {
            Syscall::Locks(class) => return Ok(class),
            Syscall::Unknown => return Ok(range.likely_class()),
            // The caller is about to block, because it waits for this reply.
            Syscall::Running => {}
        }
        cancellation::check()?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The process that sent a request.
pub(super) fn caller_id(req: &Request, owner: Option<LockOwner>) -> CallerId {
    CallerId {
        owner: owner.map(|owner| owner.0),
        thread: req.pid(),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        hint,
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
        thread,
    };

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn lock_class_waits_until_caller_blocks_or_is_cancelled() {
        let held = tempfile::NamedTempFile::new().expect("tmp");
        held.as_file().lock().expect("free");
        let file = File::open(held.path()).expect("open");
        let is_busy = Arc::new(AtomicBool::new(true));
        let (sender, receiver) = std::sync::mpsc::channel();
        let busy = Arc::clone(&is_busy);
        let caller = thread::spawn(move || {
            sender
                .send(fs::read_link("/proc/thread-self"))
                .expect("awaited");
            while busy.load(Ordering::Relaxed) {
                hint::spin_loop();
            }
            file.lock()
        });
        let link = receiver
            .recv()
            .expect("the thread runs")
            .expect("thread id");
        let pid = link
            .file_name()
            .and_then(|name| name.to_str()?.parse().ok())
            .expect("the thread id is numeric");
        // Not a range of flock(2), which the caller is about to call.
        let range = LockRange {
            start: 1,
            end: 2,
            typ: libc::F_WRLCK,
            pid,
        };
        timeout(POLL_INTERVAL * 200, class_of(pid, range))
            .await
            .expect_err("the caller is not blocked yet");
        let cancelled = Arc::new(AtomicBool::new(true));
        cancellation::scope(cancelled, class_of(pid, range))
            .await
            .expect_err("the request was cancelled");
        is_busy.store(false, Ordering::Relaxed);
        assert_eq!(
            class_of(pid, range).await.expect("the caller blocks"),
            LockClass::Flock
        );
        held.as_file().unlock().expect("unlock");
        caller.join().expect("no panic").expect("locked");
    }
}
