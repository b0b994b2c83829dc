//! Determines whether a signal that interrupted a request is going to end the caller.
//!
//! The kernel sends FUSE_INTERRUPT for the first signal, fatal or not, and nothing for later ones.
//! The caller then sleeps uninterruptibly until the reply, so only `/proc` shows a later SIGKILL.

use procfs::{ProcResult, process::Process};

const fn mask(signal: libc::c_int) -> u64 {
    1 << (signal - 1)
}

/// Signals whose default action does not end the process (signal(7)).
const HARMLESS_BY_DEFAULT: u64 = mask(libc::SIGCHLD)
    | mask(libc::SIGCONT)
    | mask(libc::SIGSTOP)
    | mask(libc::SIGTSTP)
    | mask(libc::SIGTTIN)
    | mask(libc::SIGTTOU)
    | mask(libc::SIGURG)
    | mask(libc::SIGWINCH);

/// Whether `thread` has a pending signal that ends its process on delivery.
///
/// # Errors
/// The thread is not visible in `/proc`, for example because it is in another pid namespace.
pub(super) fn has_fatal_signal(thread: u32) -> ProcResult<bool> {
    // Read `/proc/PID/status` and not `/proc/PID/stat`. Reading `stat` takes a lock that the thread
    // may hold while it waits for a FUSE reply, which would deadlock.
    let status = Process::new(thread.cast_signed())?.status()?;
    let pending = status.sigpnd | status.shdpnd;
    let harmless = status.sigblk | status.sigign | status.sigcgt | HARMLESS_BY_DEFAULT;
    Ok(pending & !harmless != 0)
}

#[cfg(test)]
mod tests {
    use std::{os::unix::process::CommandExt as _, process::Command};

    use super::*;

    #[test]
    fn only_signals_that_end_the_process_are_fatal() {
        let mut command = Command::new("sleep");
        // A shell script starts its background jobs with SIGQUIT ignored, and children inherit
        // that.
        let restore_default = || {
            // SAFETY: signal(2) is async-signal-safe, and takes only numbers here.
            unsafe { libc::signal(libc::SIGQUIT, libc::SIG_DFL) };
            Ok(())
        };
        // SAFETY: the closure makes one system call and does not allocate.
        unsafe { command.pre_exec(restore_default) };
        let mut child = command.arg("60").spawn().expect("sleep");
        let pid = child.id();
        let send = |signal| {
            // SAFETY: plain system call without pointers, to a child that has not been reaped.
            assert_eq!(unsafe { libc::kill(pid.cast_signed(), signal) }, 0);
        };
        // Signals stay pending while a process is stopped.
        send(libc::SIGSTOP);
        // SAFETY: the status pointer may be null.
        unsafe { libc::waitpid(pid.cast_signed(), std::ptr::null_mut(), libc::WUNTRACED) };
        send(libc::SIGTSTP);
        let after_stop = has_fatal_signal(pid);
        send(libc::SIGQUIT);
        let after_quit = has_fatal_signal(pid);
        child.kill().expect("running");
        child.wait().expect("killed");
        assert!(!after_stop.expect("visible"));
        assert!(after_quit.expect("visible"));
        assert!(has_fatal_signal(0).is_err());
    }
}
