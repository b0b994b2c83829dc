//! Disconnects a mount whose server has died, if no other server can take it over.
//!
//! The kernel disconnects a mount when the last descriptor of its device is closed. But a process
//! closes its descriptors only when its last thread exits, and a thread that invalidates pages
//! waits, uninterruptibly, for the reads of those pages. After SIGKILL nobody answers these reads,
//! so the thread never exits, and every program that uses the mount hangs.
//!
//! Only another process can end that, by aborting the connection. The watchdog is a child of the
//! server that does nothing else.

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::process::{CommandExt as _, parent_id},
    process::ExitCode,
};

use rustix::{
    fs::{Mode, OFlags},
    mount::{FsMountFlags, FsOpenFlags, MountAttrFlags},
    process::Signal,
};

use crate::daemon;

/// Where the control file system of FUSE is usually mounted.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";
/// The signal that the watchdog gets when the server dies.
const DEATH_SIGNAL: Signal = Signal::USR1;

/// Opens the file that aborts the connection of the mount with the device number `device`. The open
/// file stays bound to that connection, even if a later mount gets the same number.
pub(super) fn open_abort_file(device: u64) -> io::Result<File> {
    let name = format!("{}/abort", libc::minor(device));
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    let file =
        rustix::fs::open(format!("{CONNECTIONS}/{name}"), flags, Mode::empty()).or_else(|_| {
            // A container usually has nothing mounted at `CONNECTIONS`. Create a detached mount of
            // the control file system, which no other process can see.
            let context = rustix::mount::fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
            rustix::mount::fsconfig_create(&context)?;
            let root = rustix::mount::fsmount(
                &context,
                FsMountFlags::FSMOUNT_CLOEXEC,
                MountAttrFlags::empty(),
            )?;
            rustix::fs::openat(root, &name, flags, Mode::empty())
        })?;
    Ok(file.into())
}

/// Starts the watchdog of the mount with the number `device`. Call this on the main thread, because
/// the watchdog acts when the thread that has started it exits.
pub(super) fn start(device: u64) -> io::Result<()> {
    let mut command = daemon::watchdog();
    // A signal for the server's process group must not end the watchdog first.
    command.stdout(open_abort_file(device)?).process_group(0);
    let server = std::process::id();
    let arm = move || {
        let signals = death_signal_set();
        // SAFETY: the set is initialized. The mask is inherited, so a signal before `run` stays
        // pending.
        unsafe { libc::sigprocmask(libc::SIG_BLOCK, &raw const signals, std::ptr::null_mut()) };
        rustix::process::set_parent_process_death_signal(Some(DEATH_SIGNAL))?;
        if parent_id() != server {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(())
    };
    // SAFETY: `arm` makes only async-signal-safe calls, and does not allocate.
    unsafe { command.pre_exec(arm) };
    // The watchdog outlives this process, so there is nothing to wait for.
    command.spawn().map(drop)
}

/// The main function of the watchdog, whose standard output is the abort file.
pub(crate) fn run() -> ExitCode {
    // SAFETY: the pointer is to a NUL-terminated string; the kernel copies it.
    unsafe { libc::prctl(libc::PR_SET_NAME, c"dfs-watchdog".as_ptr()) };
    let signals = death_signal_set();
    let mut received = 0;
    // SAFETY: both pointers are to initialized values that outlive the call.
    unsafe { libc::sigwait(&raw const signals, &raw mut received) };
    // After an unmount the connection is gone, and this has no effect.
    match io::stdout().write_all(b"1\n") {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn death_signal_set() -> libc::sigset_t {
    // SAFETY: the set is plain data, which sigemptyset(3) initializes.
    unsafe {
        let mut signals = std::mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::sigaddset(&raw mut signals, DEATH_SIGNAL.as_raw());
        signals
    }
}
