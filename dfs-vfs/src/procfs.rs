//! Inspects a calling process through `/proc`: whether it is closing a descriptor, exiting, killed,
//! or waiting for a lock.
//!
//! With `killed=discard`, a writer that was killed must not commit a partial file, but one that
//! exits without close(2) must commit. Both cause the same FLUSH request. The process still exists
//! at that point, and `/proc/PID/stat` shows PF_EXITING and the future wait status (proc(5), fields
//! 9 and 52; PF_EXITING is defined in include/linux/sched.h).
//!
//! Reading `/proc` can block: execve(2) closes FD_CLOEXEC descriptors while holding a lock that
//! some of these files need, and waits for the FLUSH reply. Reads therefore run on helper threads
//! with a timeout (`query`).

use std::{
    fs, io,
    os::unix::fs::FileExt as _,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use dfs_common::{InodeId, lock::LockClass};
use dfs_daemon::mount_table;
use parking_lot::{Mutex, MutexGuard};

/// Flag in `task_struct.flags`: the process is exiting.
const PF_EXITING: u64 = 4;
/// Most descriptors that are checked. A process with more is not a shell with a redirection.
const DESCRIPTORS_MAX: usize = 4096;

/// How often to check whether a question has been answered or sleeps in the kernel.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A question that was found asleep this often hangs: the process waits for our own answer. Time in
/// which it waits for a processor does not count. On a busy machine that can be long, and an
/// unknown answer may publish half a file.
const SLEEPS_MAX: u32 = 10;

type Query = Box<dyn FnOnce() + Send>;

/// A thread that reads from `/proc`.
struct ProcReader {
    queries: mpsc::Sender<Query>,
    /// Its own `stat` in `/proc`.
    stat: fs::File,
}

/// Readers that have answered their question and wait for the next one.
static IDLE_READERS: Mutex<Vec<ProcReader>> = Mutex::new(Vec::new());

fn idle() -> MutexGuard<'static, Vec<ProcReader>> {
    IDLE_READERS.lock()
}

impl ProcReader {
    fn start() -> io::Result<Self> {
        let (queries, request) = mpsc::channel::<Query>();
        let (sender, stat) = mpsc::sync_channel(1);
        thread::Builder::new()
            .name("ask-proc".into())
            .spawn(move || {
                // Fails only if the thread that has started this one panicked.
                let _ = sender.send(fs::File::open("/proc/thread-self/stat"));
                request.iter().for_each(|question| question());
            })?;
        Ok(Self {
            queries,
            stat: stat.recv().map_err(io::Error::other)??,
        })
    }

    /// Whether the thread neither runs nor waits for a processor (proc(5), field 3).
    fn is_asleep(&self) -> bool {
        let mut stat = [0; 64];
        let read = self.stat.read_at(&mut stat, 0);
        read.is_err() || !stat.windows(3).any(|state| state == b") R")
    }
}

/// Returns what `look` finds, or `unknown` if it hangs. A thread that hangs is left alone; it ends
/// when its question is answered.
fn query<T: Send + 'static>(unknown: T, read: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, answer) = mpsc::sync_channel(1);
    let free = idle().pop();
    let Ok(reader) = free.map_or_else(ProcReader::start, Ok) else {
        return unknown;
    };
    let question = Box::new(move || {
        // Fails if the answer is too late and nobody waits for it.
        let _ = sender.send(read());
    });
    if reader.queries.send(question).is_err() {
        return unknown;
    }
    let mut sleeps = 0;
    while sleeps < SLEEPS_MAX {
        match answer.recv_timeout(POLL_INTERVAL) {
            Ok(found) => {
                idle().push(reader);
                return found;
            }
            Err(RecvTimeoutError::Timeout) => sleeps += u32::from(reader.is_asleep()),
            Err(RecvTimeoutError::Disconnected) => return unknown,
        }
    }
    unknown
}

/// Why a descriptor is being closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CloseReason {
    /// By close(2), or the reason is unknown (another pid namespace, no permission).
    Explicit,
    /// The process exits by itself.
    AtExit,
    /// The process was ended by this signal.
    Killed(u8),
}

/// Whether the thread `pid` still has its memory (proc(5), first field of /proc/PID/statm). When it
/// exits, it gives that up before its descriptors. This file is not one of those that may block.
fn has_memory(pid: u32) -> bool {
    let mut first = [b'0'];
    let read =
        fs::File::open(format!("/proc/{pid}/statm")).and_then(|statm| statm.read_at(&mut first, 0));
    read.is_ok() && first != [b'0']
}

/// Returns why the thread `pid` closes a descriptor. Most close it with close(2), which needs no
/// question to another thread.
pub(crate) fn close_reason(pid: u32) -> CloseReason {
    if pid == 0 || has_memory(pid) {
        return CloseReason::Explicit;
    }
    query(CloseReason::Explicit, move || {
        fs::read_to_string(format!("/proc/{pid}/stat"))
            .map_or(CloseReason::Explicit, |stat| parse_stat(&stat))
    })
}

fn parse_stat(stat: &str) -> CloseReason {
    // Field 2 contains the name of the command, which may include spaces and parentheses.
    let Some((_, rest)) = stat.rsplit_once(')') else {
        return CloseReason::Explicit;
    };
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    let number = |field: usize| {
        fields
            .get(field - 3)
            .and_then(|text| text.parse::<u64>().ok())
            .unwrap_or(0)
    };
    if number(9) & PF_EXITING == 0 {
        return CloseReason::Explicit;
    }
    match number(52) & 0x7f {
        0 => CloseReason::AtExit,
        signal => CloseReason::Killed(u8::try_from(signal).expect("seven bits")),
    }
}

/// The kind of signal that waits to be delivered to a thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PendingSignal {
    /// None that would end a wait, or it is unknown.
    Nothing,
    /// A signal that the thread neither blocks nor ignores.
    Signal,
    /// SIGKILL, or another deadly signal, which the kernel turns into SIGKILL for each thread.
    Kill,
}

/// Returns which signals wait for the thread `pid` (proc(5), SigPnd and similar fields of
/// /proc/PID/status).
pub fn pending_signal(pid: u32) -> PendingSignal {
    query(PendingSignal::Nothing, move || {
        fs::read_to_string(format!("/proc/{pid}/status"))
            .map_or(PendingSignal::Nothing, |status| parse_pending(&status))
    })
}

fn parse_pending(status: &str) -> PendingSignal {
    let set = |name: &str| {
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.and_then(|text| u64::from_str_radix(text.trim(), 16).ok())
            .unwrap_or(0)
    };
    let waiting = set("SigPnd") | set("ShdPnd");
    if waiting & 1 << (libc::SIGKILL - 1) != 0 {
        PendingSignal::Kill
    } else if waiting & !set("SigBlk") & !set("SigIgn") != 0 {
        PendingSignal::Signal
    } else {
        PendingSignal::Nothing
    }
}

/// The system call that a thread is in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Syscall {
    /// A call that takes a lock.
    Locks(LockClass),
    /// The thread does not sleep in a call yet.
    Running,
    /// Another call, or this process may never see it, because of kernel.yama.ptrace_scope or
    /// because the program belongs to another user.
    Unknown,
}

/// Returns which system call made the thread `pid` wait for a lock. Needed because fuser does not
/// pass on FUSE_LK_FLOCK.
pub fn locking_syscall(pid: u32) -> Syscall {
    // The kernel waits with its answer for a thread that is about to sleep.
    query(Syscall::Running, move || {
        fs::read_to_string(format!("/proc/{pid}/syscall"))
            .map_or(Syscall::Unknown, |text| parse_syscall(&text))
    })
}

/// The file starts with the number of the call (proc_pid_syscall(5)), or is `running` if the thread
/// does not sleep yet.
fn parse_syscall(text: &str) -> Syscall {
    let first = text.split_ascii_whitespace().next();
    match first.and_then(|number| number.parse::<i64>().ok()) {
        Some(libc::SYS_flock) => Syscall::Locks(LockClass::Flock),
        Some(libc::SYS_fcntl) => Syscall::Locks(LockClass::Record),
        _ if first == Some("running") => Syscall::Running,
        _ => Syscall::Unknown,
    }
}

/// Whether the process of the thread `pid` has another writable descriptor of inode `ino` on the
/// mount with this device.
///
/// If it closes one, that was a duplicate, as a shell has it for `> file`: it opens the file,
/// duplicates the descriptor and closes the first one before the command has written anything. If
/// it opens the file again, it may want to read what it has written.
pub(crate) fn has_other_writable_fd(pid: u32, device: (u32, u32), ino: InodeId) -> bool {
    pid != 0
        && query(false, move || {
            scan_descriptors(pid, device, ino).unwrap_or(false)
        })
}

fn scan_descriptors(pid: u32, device: (u32, u32), ino: InodeId) -> io::Result<bool> {
    for entry in fs::read_dir(format!("/proc/{pid}/fdinfo"))?.take(DESCRIPTORS_MAX) {
        if let Ok(text) = fs::read_to_string(entry?.path())
            && let Some(mount) = mount_of_writable(&text, ino)
        {
            // Other file systems, in particular those in memory, have the same low inode numbers as
            // a young cluster. The process may see this mount under several numbers, but all have
            // its device.
            let mounts = mount_table::parse(&fs::read(format!("/proc/{pid}/mountinfo"))?);
            if mounts
                .iter()
                .any(|seen| seen.id == mount && seen.device == device)
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// The number of the mount on which a descriptor is open, if it can write to an inode `ino` there.
fn mount_of_writable(fdinfo: &str, ino: InodeId) -> Option<u32> {
    let field = |name: &str| {
        fdinfo
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .map(str::trim)
    };
    let flags = field("flags:")
        .and_then(|text| i32::from_str_radix(text, 8).ok())
        .unwrap_or(0);
    let is_of = field("ino:").and_then(|text| text.parse().ok()) == Some(ino.0);
    field("mnt_id:")?
        .parse()
        .ok()
        .filter(|_| is_of && flags & libc::O_ACCMODE != libc::O_RDONLY)
}

/// The device of the mount with `path`.
#[cfg(test)]
pub(super) fn device_of(path: &std::path::Path) -> (u32, u32) {
    let path = path.canonicalize().expect("it exists");
    let mounts = mount_table::read()
        .expect("reads")
        .into_iter()
        .filter(|mount| path.starts_with(&mount.path));
    mounts
        .max_by_key(|mount| mount.path.as_os_str().len())
        .expect("there is a root")
        .device
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::MetadataExt as _, time::Instant};

    use super::*;

    #[test]
    fn blocked_query_returns_default() {
        let (_open, never) = mpsc::channel::<()>();
        assert_eq!(query(7, move || never.recv().map_or(8, |()| 9)), 7);
        assert_eq!((query(1, || 2), query(1, || 3)), (2, 3));
    }

    #[test]
    fn running_query_does_not_time_out() {
        let busy = POLL_INTERVAL * SLEEPS_MAX * 3;
        let found = query(7, move || {
            let began = Instant::now();
            while began.elapsed() < busy {
                std::hint::spin_loop();
            }
            8
        });
        assert_eq!(found, 8);
    }

    fn stat(name: &str, flags: u64, code: u64) -> String {
        let mut fields = vec!["0".to_owned(); 50];
        fields[0] = "R".into();
        fields[9 - 3] = flags.to_string();
        fields[52 - 3] = code.to_string();
        format!("42 ({name}) {}\n", fields.join(" "))
    }

    #[test]
    fn exit_is_distinguished_from_kill() {
        assert_eq!(parse_stat(&stat("sh", 0x40_0000, 0)), CloseReason::Explicit);
        assert_eq!(parse_stat(&stat("sh", 0x40_0004, 0)), CloseReason::AtExit);
        assert_eq!(parse_stat(&stat("sh", 0x40_0004, 768)), CloseReason::AtExit);
        assert_eq!(
            parse_stat(&stat("sh", 0x40_0004, 9)),
            CloseReason::Killed(9)
        );
        assert_eq!(
            parse_stat(&stat("sh", 0x40_0004, 0x80 | 11)),
            CloseReason::Killed(11)
        );
        assert_eq!(parse_stat(&stat("a) b (c", 4, 15)), CloseReason::Killed(15));
    }

    #[test]
    fn unreadable_process_counts_as_explicit_close() {
        assert_eq!(close_reason(0), CloseReason::Explicit);
        assert_eq!(close_reason(u32::MAX), CloseReason::Explicit);
        assert_eq!(parse_stat(""), CloseReason::Explicit);
        assert_eq!(parse_stat("1 (x) R"), CloseReason::Explicit);
        assert_eq!(close_reason(std::process::id()), CloseReason::Explicit);
    }

    #[test]
    fn exiting_process_has_no_memory() {
        assert!(has_memory(std::process::id()) && !has_memory(u32::MAX));
        let mut child = std::process::Command::new("true").spawn().expect("spawn");
        // The child stays a zombie until somebody waits for it.
        while has_memory(child.id()) {
            thread::sleep(POLL_INTERVAL);
        }
        assert_eq!(close_reason(child.id()), CloseReason::AtExit);
        child.wait().expect("wait");
    }

    #[test]
    fn flock_is_distinguished_from_fcntl() {
        assert_eq!(
            parse_syscall(&format!("{} 0x3 0x2 0x0\n", libc::SYS_flock)),
            Syscall::Locks(LockClass::Flock)
        );
        assert_eq!(
            parse_syscall(&format!("{} 0x3 0x7 0x0\n", libc::SYS_fcntl)),
            Syscall::Locks(LockClass::Record)
        );
        assert_eq!(parse_syscall("0 0x3"), Syscall::Unknown);
        assert_eq!(parse_syscall("running\n"), Syscall::Running);
    }

    #[test]
    fn pending_signals_are_classified() {
        let status = |own: u64, shared: u64, blocked: u64, ignored: u64| {
            format!(
                "Name:\tx\nSigPnd:\t{own:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\n"
            )
        };
        assert_eq!(parse_pending(&status(0, 0, 0, 0)), PendingSignal::Nothing);
        assert_eq!(parse_pending(&status(0x100, 0, 0, 0)), PendingSignal::Kill);
        assert_eq!(parse_pending(&status(0, 0x100, 0, 0)), PendingSignal::Kill);
        assert_eq!(
            parse_pending(&status(0x2000, 0, 0, 0)),
            PendingSignal::Signal
        );
        assert_eq!(
            parse_pending(&status(0x2000, 0x2, 0x2000, 0x2)),
            PendingSignal::Nothing
        );
        assert_eq!(parse_pending(""), PendingSignal::Nothing);
        assert_eq!(pending_signal(std::process::id()), PendingSignal::Nothing);
    }

    #[test]
    fn finds_a_writable_duplicate() {
        let file = tempfile::NamedTempFile::new().expect("tmp");
        let ino = InodeId(file.as_file().metadata().expect("metadata").ino());
        let device = device_of(file.path());
        let me = std::process::id();
        assert!(has_other_writable_fd(me, device, ino));
        assert!(
            !has_other_writable_fd(me, (device.0, device.1 + 1), ino),
            "a file of another file system has the same number"
        );
        let readable = fs::File::open(file.path()).expect("open");
        let path = file.into_temp_path();
        assert!(
            !has_other_writable_fd(me, device, ino),
            "a read-only descriptor does not count"
        );
        drop((readable, path));
        let (_reading, writing) = io::pipe().expect("pipe");
        let writing = fs::File::from(std::os::fd::OwnedFd::from(writing));
        let ino = InodeId(writing.metadata().expect("metadata").ino());
        assert!(
            !has_other_writable_fd(me, device, ino),
            "a pipe is no file of a mount"
        );
    }
}
