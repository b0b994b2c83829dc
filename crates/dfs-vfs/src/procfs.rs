//! Facts about a caller that its request does not carry: its supplementary groups, and whether it
//! closes a file because it was killed by a signal. Only `write_once` mounts ask the latter (F7).
//!
//! An exiting process still exists while its descriptors are flushed, and `/proc/PID/stat` shows
//! PF_EXITING and its future wait status (proc(5), fields 9 and 52; PF_EXITING is defined in
//! include/linux/sched.h).

use std::fs;

/// Flag in `task_struct.flags`: the process is exiting.
const PF_EXITING: u64 = 4;

/// Whether the thread `pid` is exiting because of a signal. False if it cannot be inspected.
pub(crate) fn is_killed(pid: u32) -> bool {
    // Reading `stat` would deadlock with a process that closes descriptors in execve(2). Unlike
    // that process, an exiting one has already released its memory, and `statm` never blocks.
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

fn shows_kill(stat: &str) -> bool {
    stat_field(stat, 9).is_some_and(|flags| flags & PF_EXITING != 0)
        && stat_field(stat, 52).is_some_and(|status| status & 0x7f != 0)
}

fn stat_field(stat: &str, number: usize) -> Option<u64> {
    // Field 2 is the name of the command, which may contain spaces and parentheses.
    let (_, rest) = stat.rsplit_once(')')?;
    rest.split_ascii_whitespace().nth(number - 3)?.parse().ok()
}
