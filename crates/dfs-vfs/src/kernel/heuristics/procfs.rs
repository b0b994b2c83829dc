//! Reads facts about a caller from `/proc`, because its FUSE request does not carry them: its
//! supplementary groups, its mappings, the system call that it is in, and whether it is closing a
//! file because a signal has killed it. The last question is asked only for hidden files (rule F3
//! in `docs/semantics.md`).
//!
//! An exiting process still exists while its descriptors are flushed, and `/proc/PID/stat` shows
//! PF_EXITING and its future wait status (proc(5), fields 9 and 52; PF_EXITING is defined in
//! include/linux/sched.h).

use std::{fs, io::Read as _, sync::LazyLock};

use dfs_client::LookupIntent;

/// Flag in `task_struct.flags`: the process is exiting.
const PF_EXITING: u64 = 4;
/// The system calls that change names, or check access to one.
const PATH_CALLS: &[libc::c_long] = &[
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_linkat,
    libc::SYS_mkdirat,
    libc::SYS_mknodat,
    libc::SYS_renameat2,
    libc::SYS_symlinkat,
    libc::SYS_unlinkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_access,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_link,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_mkdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rmdir,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_symlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
];

/// Whether the thread `pid` is exiting because of a signal. False if it cannot be inspected.
pub(crate) fn is_killed(pid: u32) -> bool {
    // A process also closes descriptors in execve(2). Reading its `stat` file would then deadlock:
    // the read waits for execve, which waits for the reply to this flush request. So `statm`, which
    // never blocks, is read first. It shows a size of 0 only for an exiting process, which has
    // already released its memory.
    pid != 0
        && fs::read(format!("/proc/{pid}/statm")).is_ok_and(|statm| statm.starts_with(b"0 "))
        && fs::read(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| shows_kill(&String::from_utf8_lossy(&stat)))
}

/// Whether `gid` is a supplementary group of the thread `pid`. False if it cannot be inspected.
pub(crate) fn has_supplementary_group(pid: u32, gid: u32) -> bool {
    let Ok(status) = fs::read(format!("/proc/{pid}/status")) else {
        return false;
    };
    String::from_utf8_lossy(&status)
        .lines()
        .filter_map(|line| line.strip_prefix("Groups:"))
        .flat_map(str::split_ascii_whitespace)
        .any(|group| group.parse() == Ok(gid))
}

/// If the thread `pid` is waiting in a system call that takes a path and returns no attributes,
/// such as open(2) or unlink(2), returns what that call is going to do with the last component of
/// the path. Returns `None` for any other call, and if the thread cannot be inspected.
pub(crate) fn path_call(pid: u32) -> Option<LookupIntent> {
    // Before Linux 5.7, reading `/proc/PID/syscall` takes a lock that execve(2) holds while it
    // resolves its path. The read would deadlock with a lookup that execve is waiting for.
    static IS_SAFE: LazyLock<bool> = LazyLock::new(|| {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let numbers = release
            .split('.')
            .map_while(|part| part.parse::<u32>().ok());
        numbers.take(2).ge([5, 7])
    });
    if pid == 0 || !*IS_SAFE {
        return None;
    }
    let mut line = [0; 256];
    let mut file = fs::File::open(format!("/proc/{pid}/syscall")).ok()?;
    let length = file.read(&mut line).ok()?;
    parse_path_call(str::from_utf8(&line[..length]).ok()?)
}

/// Parses the number of a system call and its arguments; see proc_pid_syscall(5).
///
/// A 32-bit program uses other numbers, so its calls can be misidentified. The harmful mistake
/// would be to take stat(2) for a call that returns no attributes. None of the numbers matched here
/// is a variant of stat(2) that a 32-bit C library uses.
fn parse_path_call(line: &str) -> Option<LookupIntent> {
    let mut fields = line.split_ascii_whitespace();
    let flags_position = match fields.next()?.parse().ok()? {
        libc::SYS_openat => 2,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open => 1,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_creat => return Some(LookupIntent::Create),
        // openat2(2) passes its flags in a structure in the caller's memory, which is not read.
        libc::SYS_openat2 => return Some(LookupIntent::Open),
        number => {
            return PATH_CALLS
                .contains(&number)
                .then_some(LookupIntent::Unknown);
        }
    };
    let flags = fields.nth(flags_position)?.strip_prefix("0x")?;
    Some(
        match u64::from_str_radix(flags, 16).ok()? & libc::O_CREAT as u64 {
            0 => LookupIntent::Open,
            _ => LookupIntent::Create,
        },
    )
}

/// Whether the process `pid` has a writable shared mapping of a file with the inode number `number`,
/// or cannot be inspected. Blocks while the process changes its mappings or is in execve(2).
pub(crate) fn may_map_for_writing(pid: u32, number: u64) -> bool {
    // The list is empty if the main thread has exited.
    fs::read(format!("/proc/{pid}/maps")).map_or(true, |maps| {
        maps.is_empty() || shows_writable_mapping(&String::from_utf8_lossy(&maps), number)
    })
}

/// Parses the lines of proc_pid_maps(5): addresses, permissions, offset, device, inode and path.
fn shows_writable_mapping(maps: &str, number: u64) -> bool {
    maps.lines().any(|line| {
        let mut fields = line.split_ascii_whitespace();
        matches!(fields.nth(1).map(str::as_bytes), Some([_, b'w', _, b's']))
            && fields.nth(2).is_some_and(|ino| ino.parse() == Ok(number))
    })
}

fn shows_kill(stat: &str) -> bool {
    stat_field(stat, 9).is_some_and(|flags| flags & PF_EXITING != 0)
        && stat_field(stat, 52).is_some_and(|status| status & 0x7f != 0)
}

fn stat_field(stat: &str, number: usize) -> Option<u64> {
    // Field 2 is the name of the command, which may contain spaces and parentheses.
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_ascii_whitespace().nth(number - 3)?.parse().ok()
}
