//! Runs work on several disks in parallel, so that a disk that hangs does not hold up the rest.

use std::{
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use dfs_proto::machine;

/// Shortest time that the other disks wait for one that does not finish.
const PATIENCE: Duration = Duration::from_secs(20);
/// They also wait this many times as long as they took themselves: disks that are merely slow are usually all slow.
const TIMES: u32 = 3;

/// Runs `work` on each of `items`, each in its own thread, and blocks. An item that hangs yields `None` once another
/// one has a useful result; its late result is dropped. While `progress` changes, no item counts as hung.
pub(crate) fn each<T: Send + 'static, R: Send + 'static>(
    items: Vec<T>,
    work: impl Fn(T) -> R + Send + Sync + 'static,
    is_useful: impl Fn(&R) -> bool,
    progress: impl Fn() -> u64,
) -> Vec<Option<R>> {
    // A simulation has only one thread, and its disks do not hang.
    if items.len() == 1 || machine::simulated().is_some() {
        return items.into_iter().map(|item| Some(work(item))).collect();
    }
    each_within(PATIENCE, items, work, is_useful, progress)
}

fn each_within<T: Send + 'static, R: Send + 'static>(
    patience: Duration,
    items: Vec<T>,
    work: impl Fn(T) -> R + Send + Sync + 'static,
    is_useful: impl Fn(&R) -> bool,
    progress: impl Fn() -> u64,
) -> Vec<Option<R>> {
    let mut found: Vec<Option<R>> = items.iter().map(|_| None).collect();
    let (sender, results) = mpsc::channel();
    let work = Arc::new(work);
    for (at, item) in items.into_iter().enumerate() {
        let sender = sender.clone();
        let work = work.clone();
        // Sending fails if the result comes too late.
        thread::spawn(move || drop(sender.send((at, work(item)))));
    }
    drop(sender);
    let begun = Instant::now();
    let mut limit = None;
    let mut seen = progress();
    for _ in 0..found.len() {
        let next = loop {
            let Some(end) = limit else {
                break results.recv().ok();
            };
            if let Ok(next) = results.recv_timeout(Duration::saturating_sub(end, begun.elapsed())) {
                break Some(next);
            }
            let now = progress();
            if now == seen {
                break None;
            }
            seen = now;
            limit = Some(begun.elapsed() + patience);
        };
        let Some((at, result)) = next else { break };
        if is_useful(&result) {
            limit = Some(patience.max(begun.elapsed() * TIMES));
        }
        found[at] = Some(result);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_that_hangs_holds_nobody_up_who_is_of_use() {
        let (release, hangs) = mpsc::channel::<()>();
        let hangs = Arc::new(parking_lot::Mutex::new(hangs));
        let work = move |n: u32| {
            if n == 1 {
                hangs
                    .lock()
                    .recv()
                    .expect_err("released by the end of the test");
            }
            n
        };
        let found = each_within(
            Duration::from_millis(50),
            vec![0, 1, 2],
            work,
            |n| *n == 2,
            || 0,
        );
        assert_eq!(found, [Some(0), None, Some(2)]);
        drop(release);
        // Until there is a useful result, all items are waited for.
        let slow = |n: u64| {
            thread::sleep(Duration::from_millis(n * 20));
            n
        };
        assert_eq!(
            each_within(Duration::ZERO, vec![0, 1, 2], slow, |_| false, || 0),
            [Some(0), Some(1), Some(2)]
        );
        // The same applies while there is progress.
        let steps = std::cell::Cell::new(0);
        let progress = || steps.replace(steps.get() + 1);
        let patience = Duration::from_millis(1);
        assert_eq!(
            each_within(patience, vec![0, 1, 2], slow, |_| true, progress),
            [Some(0), Some(1), Some(2)]
        );
    }
}
