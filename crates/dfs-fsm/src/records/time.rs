//! The times that records contain.

use dfs_types::{SetAttr, SetTime, Timestamp};

/// A client reports a ctime for a write before the write is committed. The commit keeps that ctime,
/// because Git considers a file modified if its ctime differs from the one that Git saw after the
/// last write. A ctime that differs from the time of the commit by more than this limit is replaced
/// by that time. The limit is short because incremental backup tools select files by ctime. If such
/// a tool reads a file before the commit, and the commit then sets a ctime from before that backup,
/// the next backup skips the file.
const OBSERVED_CTIME_AGE_MAX_NS: u64 = 3_000_000_000;

/// The ctime that applications have observed for the change `attrs`, if it is recent enough.
pub(crate) fn observed_ctime(now: Timestamp, attrs: &SetAttr) -> Option<Timestamp> {
    let Some(SetTime::Observed { ctime, .. }) = attrs.mtime else {
        return None;
    };
    let age_ns = now.saturating_ns().abs_diff(ctime.saturating_ns());
    (age_ns <= OBSERVED_CTIME_AGE_MAX_NS).then_some(ctime)
}

/// Converts nanoseconds to seconds, limited to what a record can hold (until 2106).
pub(crate) fn seconds(ns: i64) -> u32 {
    u32::try_from((ns / 1_000_000_000).max(0)).unwrap_or(u32::MAX)
}

/// Returns the time to record for a change that applications have observed at `observed_ns`: that
/// time if it is close to `now_ns`, and otherwise `now_ns`.
pub(crate) fn observed_or_now(observed_ns: i64, now_ns: i64) -> i64 {
    if observed_ns.abs_diff(now_ns) <= OBSERVED_CTIME_AGE_MAX_NS {
        observed_ns
    } else {
        now_ns
    }
}
