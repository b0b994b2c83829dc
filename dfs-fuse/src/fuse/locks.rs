//! Handles lock requests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_client::LockRequest;
use dfs_common::lock::{LockClass, LockMode};
use fuser::{FileHandle, INodeNo, LockOwner, ReplyEmpty, Request};

use super::{answer::Adapter, flights::Asked, operation::Operation};
use crate::fs::{
    caller::{self, Call},
    cancellation,
    changers::Process,
    error::Error,
};

/// Interval between checks whether the caller is blocked in its system call. That takes
/// microseconds unless the machine is overloaded.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A range of bytes and the requested lock, as in fcntl(2). flock(2) sends a range that covers all bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Range {
    pub(super) start: u64,
    /// Last byte of the range.
    pub(super) end: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub(super) typ: i32,
    pub(super) pid: u32,
}

impl Range {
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
async fn class_of(pid: u32, range: Range) -> Result<LockClass, Error> {
    loop {
        match caller::locking_call(pid) {
            Call::Locks(class) => return Ok(class),
            Call::Unknown => return Ok(range.likely_class()),
            // The caller is about to block, because it waits for this reply.
            Call::Running => {}
        }
        cancellation::check()?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The process that sent a request.
pub(super) fn process(req: &Request, owner: Option<LockOwner>) -> Process {
    Process {
        owner: owner.map(|owner| owner.0),
        thread: req.pid(),
    }
}

impl Adapter {
    pub(super) fn set_lock(
        &self,
        req: &Request,
        (ino, fh, owner): (INodeNo, FileHandle, LockOwner),
        range: Range,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let fs = Arc::clone(&self.fs);
        if range.typ == libc::F_UNLCK {
            let work = async move {
                // Commit before unlocking, so that the next lock holder sees the data.
                let published = fs.publish_locked(fh.0).await;
                // The kernel uses different owners for the two classes, so one of the calls is a
                // no-op.
                for class in [LockClass::Record, LockClass::Flock] {
                    fs.unlock(fs.inode(ino.0), range.request(class, owner))
                        .await;
                }
                published
            };
            return self.empty(Asked::new(Operation::Unlock, ino, req), work, reply);
        }
        let asked = Asked::new(
            if sleep {
                Operation::SetlkWait
            } else {
                Operation::Setlk
            },
            ino,
            req,
        );
        let given_up = Arc::new(AtomicBool::new(false));
        let back = Arc::clone(&self.fs);
        let stop = Arc::clone(&given_up);
        let work = async move {
            let request = range.request(class_of(asked.pid, range).await?, owner);
            fs.publish_before_sharing(fh.0, fs.inode(ino.0), request)
                .await?;
            fs.lock(fh.0, fs.inode(ino.0), request, sleep, &given_up)
                .await
                .map(|()| request)
        };
        let give_back = move |request: LockRequest| async move {
            back.unlock(back.inode(ino.0), request).await
        };
        self.ask_for(asked, work, give_back, move |outcome| match outcome {
            Ok(_) => reply.ok(),
            Err(errno) => {
                stop.store(true, Ordering::Relaxed);
                reply.error(errno);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, File},
        hint, thread,
    };

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_caller_is_awaited_until_it_sleeps_in_its_call_or_has_its_answer() {
        let held = tempfile::NamedTempFile::new().expect("tmp");
        held.as_file().lock().expect("free");
        let file = File::open(held.path()).expect("open");
        let is_busy = Arc::new(AtomicBool::new(true));
        let (tell, told) = std::sync::mpsc::channel();
        let busy = Arc::clone(&is_busy);
        let caller = thread::spawn(move || {
            tell.send(fs::read_link("/proc/thread-self"))
                .expect("awaited");
            while busy.load(Ordering::Relaxed) {
                hint::spin_loop();
            }
            file.lock()
        });
        let link = told.recv().expect("the thread runs").expect("thread id");
        let pid = link
            .file_name()
            .and_then(|name| name.to_str()?.parse().ok())
            .expect("a number");
        // Not a range of flock(2), which the caller is about to call.
        let range = Range {
            start: 1,
            end: 2,
            typ: libc::F_WRLCK,
            pid,
        };
        timeout(POLL_INTERVAL * 200, class_of(pid, range))
            .await
            .expect_err("the caller is not blocked yet");
        let answered = Arc::new(AtomicBool::new(true));
        cancellation::scope(answered, class_of(pid, range))
            .await
            .expect_err("the request was cancelled");
        is_busy.store(false, Ordering::Relaxed);
        assert_eq!(class_of(pid, range).await.expect("the caller blocks"), LockClass::Flock);
        held.as_file().unlock().expect("unlock");
        caller.join().expect("no panic").expect("locked");
    }
}
