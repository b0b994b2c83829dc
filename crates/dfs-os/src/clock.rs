//! System clocks.

use std::time::{SystemTime, UNIX_EPOCH};

/// Reads `CLOCK_BOOTTIME` in nanoseconds. The clock is monotonic and keeps running during suspend.
///
/// # Panics
/// Panics on Linux before 2.6.39, which lacks this clock.
#[must_use]
pub fn boot_now_ns() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer is to a live timespec, which the call fills.
    let status = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    assert_eq!(status, 0, "clock_gettime(CLOCK_BOOTTIME) failed");
    let seconds = time.tv_sec.unsigned_abs();
    let nanos = time.tv_nsec.unsigned_abs();
    seconds * 1_000_000_000 + nanos
}

/// Reads the wall clock in nanoseconds since the Unix epoch. Returns 0 for earlier times.
#[must_use]
pub fn unix_now_ns() -> i64 {
    let elapsed = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(elapsed.as_nanos()).unwrap_or(i64::MAX)
}
