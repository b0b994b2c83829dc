//! Waits for conditions. The speed of the machine never decides a test: a wait ends as soon as its
//! condition holds, and the limits are generous.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

/// Default timeout of a wait. Even slow or busy machines stay far below it.
pub const TIMEOUT: Duration = Duration::from_secs(180);

/// Changes made through one mount reach the others within a second. This limit is far longer, for
/// slow machines, but shorter than the minute for which the kernel caches dentries. A longer wait
/// would not detect a missing invalidation.
pub const SEEN_WITHIN: Duration = Duration::from_secs(30);

/// Interval between checks of a condition: short compared to the waits, but long compared to the
/// cost of a check.
const STEP: Duration = Duration::from_millis(20);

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
    let end = Instant::now() + limit;
    loop {
        if let Some(value) = poll() {
            return Ok(value);
        }
        if Instant::now() >= end {
            bail!("{what}: not within {limit:?}");
        }
        thread::sleep(STEP);
    }
}
