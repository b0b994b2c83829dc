//! Detects a killed process that still holds its locks.
//!
//! A thread in uninterruptible sleep on a hung disk survives SIGKILL until the disk responds. It
//! keeps the files of its process open, including the listening socket and the data directory
//! locks.

use std::fs;

/// Returns the pid of a zombie process of this binary that holds an `flock` and has a thread in
/// uninterruptible sleep. A process that shut down gracefully has already released its locks.
pub(crate) fn find() -> Option<u32> {
    let name = fs::read_to_string("/proc/self/comm").ok()?;
    let locks = fs::read_to_string("/proc/locks").ok()?;
    locks.lines().filter_map(locker).find(|pid| {
        fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| state(&stat, name.trim_end()) == Some('Z'))
            && fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| {
                let stat = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("stat"));
                threads
                    .flatten()
                    .any(|thread| stat(thread).is_ok_and(|stat| stat.contains(") D ")))
            })
    })
}

/// Who holds the lock in a line of /proc/locks (see the manual page proc_locks), if it is one of flock(2).
fn locker(line: &str) -> Option<u32> {
    let mut words = line
        .split_whitespace()
        .skip_while(|word| *word != "FLOCK")
        .skip(3);
    words.next()?.parse().ok()
}

/// The state of the process, if `stat`, the content of a file /proc/PID/stat (see the manual page proc_pid_stat), is about
/// one with this name.
fn state(stat: &str, name: &str) -> Option<char> {
    // The name may itself contain parentheses.
    let (found, state) = stat
        .split_once('(')
        .and_then(|(_, rest)| rest.rsplit_once(") "))?;
    state.chars().next().filter(|_| found == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_processes_of_this_program_is_known() {
        assert_eq!(
            state("4441 (dfs-storage) Z 4430 4430 0", "dfs-storage"),
            Some('Z')
        );
        assert_eq!(state("4441 (a) Z (b) S 4430 4430 0", "a) Z (b"), Some('S'));
        assert_eq!(state("4441 (dfs-meta) Z 4430 4430 0", "dfs-storage"), None);
        assert_eq!(state("", "dfs-storage"), None);
    }

    #[test]
    fn lines_of_locks_name_their_holders() {
        assert_eq!(
            locker("1: FLOCK  ADVISORY  WRITE 31162 07:01:12 0 EOF"),
            Some(31162)
        );
        assert_eq!(
            locker("1: -> FLOCK  ADVISORY  WRITE 31163 07:01:12 0 EOF"),
            Some(31163)
        );
        assert_eq!(
            locker("2: POSIX  ADVISORY  WRITE 31162 07:00:12 0 EOF"),
            None
        );
    }
}
