//! Runs blocking work on several volumes in parallel, so that a hung disk does not block the
//! others.

use std::{
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use dfs_rpc::platform;

/// Minimum time to wait for a volume that has not finished.
const TIMEOUT_MIN: Duration = Duration::from_secs(20);
/// Minimum timeout as a multiple of the time that the other volumes took. Disks that are merely
/// slow are usually all slow.
const TIMEOUT_FACTOR: u32 = 3;

/// Runs `work` on each item in its own thread and blocks until all have finished or timed out.
///
/// The timeout starts once a result satisfies `is_useful`, and is extended while `progress`
/// changes. An item that times out yields `None`; its late result is dropped.
pub(crate) fn map_with_timeout<T: Send + 'static, R: Send + 'static>(
    items: Vec<T>,
    work: impl Fn(T) -> R + Send + Sync + 'static,
    is_useful: impl Fn(&R) -> bool,
    progress: impl Fn() -> u64,
) -> Vec<Option<R>> {
    if items.len() == 1 {
        return items.into_iter().map(|item| Some(work(item))).collect();
    }
    map_within(TIMEOUT_MIN, items, work, is_useful, progress)
}

fn map_within<T: Send + 'static, R: Send + 'static>(
    timeout: Duration,
    items: Vec<T>,
    work: impl Fn(T) -> R + Send + Sync + 'static,
    is_useful: impl Fn(&R) -> bool,
    progress: impl Fn() -> u64,
) -> Vec<Option<R>> {
    let mut outputs: Vec<Option<R>> = items.iter().map(|_| None).collect();
    let (sender, results) = mpsc::channel();
    let work = Arc::new(work);
    for (index, item) in items.into_iter().enumerate() {
        let sender = sender.clone();
        let work = work.clone();
        // Sending fails if the item has timed out.
        let run = move || drop(sender.send((index, work(item))));
        platform::current().spawn_thread(Box::new(run));
    }
    drop(sender);
    let started = Instant::now();
    let mut deadline = None;
    let mut last_progress = progress();
    for _ in 0..outputs.len() {
        let next = loop {
            let Some(end) = deadline else {
                break results.recv().ok();
            };
            if let Ok(next) = results.recv_timeout(Duration::saturating_sub(end, started.elapsed()))
            {
                break Some(next);
            }
            let current_progress = progress();
            if current_progress == last_progress {
                break None;
            }
            last_progress = current_progress;
            deadline = Some(started.elapsed() + timeout);
        };
        let Some((index, result)) = next else { break };
        if is_useful(&result) {
            deadline = Some(timeout.max(started.elapsed() * TIMEOUT_FACTOR));
        }
        outputs[index] = Some(result);
    }
    outputs
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn hung_item_times_out_after_a_useful_result() {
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
        let found = map_within(
            Duration::from_millis(50),
            vec![0, 1, 2],
            work,
            |n| *n == 2,
            || 0,
        );
        assert_eq!(found, [Some(0), None, Some(2)]);
        drop(release);
        // There is no timeout until a useful result arrives.
        let slow = |n: u64| {
            thread::sleep(Duration::from_millis(n * 20));
            n
        };
        assert_eq!(
            map_within(Duration::ZERO, vec![0, 1, 2], slow, |_| false, || 0),
            [Some(0), Some(1), Some(2)]
        );
        // There is no timeout while the progress counter changes.
        let steps = std::cell::Cell::new(0);
        let progress = || steps.replace(steps.get() + 1);
        let timeout = Duration::from_millis(1);
        assert_eq!(
            map_within(timeout, vec![0, 1, 2], slow, |_| true, progress),
            [Some(0), Some(1), Some(2)]
        );
    }
}
