//! The clocks of this machine.

use std::time::{SystemTime, UNIX_EPOCH};

/// Nanoseconds on a clock that never jumps and does not stop while the machine is suspended.
///
/// # Panics
/// On a Linux older than 2.6.39, which does not have this clock.
#[must_use]
pub fn boot_now_ns() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a live timespec, which the call fills.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    assert_eq!(failed, 0, "every Linux since 2.6.39 has this clock");
    let seconds = time.tv_sec.unsigned_abs();
    let nanos = time.tv_nsec.unsigned_abs();
    seconds * 1_000_000_000 + nanos
}

/// The wall clock, nanoseconds since the Unix epoch; 0 before it.
#[must_use]
pub fn unix_now_ns() -> i64 {
    let elapsed = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(elapsed.as_nanos()).unwrap_or(i64::MAX)
}
