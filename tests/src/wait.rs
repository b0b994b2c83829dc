//! Waits for conditions. The speed of the machine never decides a test: a wait ends as soon as its
//! condition holds, and the limits are generous.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

/// Default timeout of a wait. Even slow or busy machines stay far below it.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// Limit for what a mount does in the background within a second: committing an open file,
/// following another mount through an open descriptor, releasing a lock. It is far longer, for slow
/// machines, but shorter than the minute for which the kernel caches attributes.
///
/// A completed change is visible on every mount at once, and no test waits for that.
pub const SEEN_WITHIN: Duration = Duration::from_secs(30);

/// Shortest interval between two checks of a condition.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Longest interval between two checks. Every state that a test must observe lasts longer.
const INTERVAL_MAX: Duration = Duration::from_millis(400);

/// Waits until `condition` holds.
///
/// # Errors
/// The condition does not hold in time. The error names `what`.
pub fn until(what: &str, condition: impl FnMut() -> bool) -> Result<()> {
    within(what, TIMEOUT, condition)
}

/// Waits until `poll` returns a value, and returns it.
///
/// # Errors
/// There is no value in time. The error names `what`.
pub fn until_some<T>(what: &str, poll: impl FnMut() -> Option<T>) -> Result<T> {
    some_within(what, TIMEOUT, poll)
}

/// As [`until`], with a different limit. For tests in which a late result counts as a failure, or
/// in which the condition is expected not to hold.
///
/// # Errors
/// The condition does not hold within `limit`. The error names `what`.
pub fn within(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) -> Result<()> {
    some_within(what, limit, || condition().then_some(()))
}

/// As [`until_some`], with a different limit. For tests in which a late value counts as a failure,
/// or in which no value is expected.
///
/// # Errors
/// There is no value within `limit`. The error names `what`.
pub fn some_within<T>(
    what: &str,
    limit: Duration,
    mut poll: impl FnMut() -> Option<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let cpu_before = cpu_time();
        if let Some(value) = poll() {
            return Ok(value);
        }
        let waited = start.elapsed();
        if waited >= limit {
            bail!("{what}: not within {limit:?}");
        }
        thread::sleep(interval(cpu_time().saturating_sub(cpu_before), waited).min(limit - waited));
    }
}

/// The pause after a check that took `cpu_time`.
///
/// Many checks start `dfsctl`, and repeating those at the shortest interval would occupy half a
/// processor. Their interval grows with the time `waited`, so that a wait ends at most a quarter
/// late. Cheap checks keep the shortest interval.
fn interval(cpu_time: Duration, waited: Duration) -> Duration {
    (cpu_time * 30)
        .min(waited / 4)
        .clamp(INTERVAL_MIN, INTERVAL_MAX)
}

/// CPU time of the calling thread and of the children that this process has waited for.
fn cpu_time() -> Duration {
    let mut micros = 0;
    for who in [libc::RUSAGE_THREAD, libc::RUSAGE_CHILDREN] {
        // SAFETY: all zeros are a valid rusage, and getrusage(2) writes only to that structure.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(who, &raw mut usage);
            usage
        };
        for time in [usage.ru_utime, usage.ru_stime] {
            micros += time.tv_sec * 1_000_000 + time.tv_usec;
        }
    }
    Duration::from_micros(micros.unsigned_abs())
}
