//! Finds the process and the ancestors of a thread in `/proc`.
//!
//! Only `/proc/PID/status` is read. Most other files there take a lock that the process may hold
//! while it waits for this mount, for example during execve(2).

use std::{
    collections::BTreeMap,
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// How long a result is reused. A process can only lose ancestors, so a result is wrong only once
/// the kernel has reused the thread's id, which takes tens of thousands of new threads.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of processes in a lineage. A thread with more ancestors counts as unidentified.
const GENERATIONS_MAX: usize = 128;

/// The id of a process, followed by those of its parent and its other ancestors.
pub(crate) type Lineage = Arc<[u32]>;

/// The results since the time in the first field, by thread. With them, a new process costs one read
/// of `/proc`, and not one for each ancestor.
static CACHE: Mutex<(Option<Instant>, BTreeMap<u32, Lineage>)> =
    Mutex::new((None, BTreeMap::new()));

/// Returns the lineage of `thread`, or `None` if the thread has exited or is not visible.
pub(crate) fn of(thread: u32) -> Option<Lineage> {
    find(thread, GENERATIONS_MAX)
}

/// Whether the process `pid` is visible and has not exited.
pub(crate) fn is_running(pid: u32) -> bool {
    let Some(status) = read_status(pid) else {
        return false;
    };
    // The main thread of a running process is a zombie too if it has called pthread_exit(3).
    field(&status, "Threads:") != Some("1")
        || field(&status, "State:").is_some_and(|state| !state.starts_with('Z'))
}

fn find(thread: u32, generations: usize) -> Option<Lineage> {
    if thread == 0 || generations == 0 {
        return None;
    }
    if let Some(lineage) = cached(thread) {
        return Some(lineage);
    }
    // If the parent exits between the two reads, the process has a new parent at the next attempt.
    let lineage = read(thread, generations).or_else(|| {
        let is_caller = generations == GENERATIONS_MAX;
        is_caller.then(|| read(thread, generations))?
    })?;
    CACHE.lock().1.insert(thread, Arc::clone(&lineage));
    Some(lineage)
}

fn cached(thread: u32) -> Option<Lineage> {
    let (since, lineages) = &mut *CACHE.lock();
    if since.is_none_or(|since| since.elapsed() >= CACHE_TIME) {
        *since = Some(Instant::now());
        lineages.clear();
    }
    lineages.get(&thread).cloned()
}

fn read(thread: u32, generations: usize) -> Option<Lineage> {
    let status = read_status(thread)?;
    let process: u32 = field(&status, "Tgid:")?.parse().ok()?;
    let parent: u32 = field(&status, "PPid:")?.parse().ok()?;
    let mut lineage = vec![process];
    match find(parent, generations - 1) {
        Some(ancestors) => lineage.extend_from_slice(&ancestors),
        None if parent == 0 => {}
        // With the mount option `hidepid`, `/proc` hides the processes of other users.
        None if generations > 1 && is_same_parent(thread, parent) => lineage.push(parent),
        None => return None,
    }
    Some(lineage.into())
}

fn is_same_parent(thread: u32, parent: u32) -> bool {
    read_status(parent).is_none()
        && read_status(thread).is_some_and(|status| {
            field(&status, "PPid:").is_some_and(|id| id.parse() == Ok(parent))
        })
}

fn read_status(thread: u32) -> Option<String> {
    // The name of the command need not be UTF-8.
    let status = fs::read(format!("/proc/{thread}/status")).ok()?;
    Some(String::from_utf8_lossy(&status).into_owned())
}

fn field<'a>(status: &'a str, label: &str) -> Option<&'a str> {
    let value = status.lines().find_map(|line| line.strip_prefix(label))?;
    Some(value.trim())
}

#[cfg(test)]
mod tests {
    use std::process::{self, Command, Stdio};

    use super::*;

    #[test]
    fn child_descends_from_its_parent_and_ends_with_its_exit() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        assert_eq!(of(child.id()).unwrap()[..2], [child.id(), process::id()]);
        assert!(is_running(child.id()));
        child.wait().unwrap();
        assert!(!is_running(child.id()));
    }

    #[test]
    fn invisible_thread_has_no_lineage() {
        assert_eq!(of(0), None);
        assert_eq!(of(1 << 30), None);
    }
}
