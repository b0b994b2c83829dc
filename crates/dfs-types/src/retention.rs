//! Retention by age, for backups and for the snapshots of a mirror's target.
//!
//! Keeping only the latest N copies would let a burst of new copies displace all older ones. So one
//! copy is also kept for each of the latest hours, days and weeks. As in restic, only periods that
//! have a copy count, so neither an outage nor a clock jump expires the history.

use std::collections::{BTreeMap, BTreeSet};

use crate::subvolume::SnapshotSchedule;

const MINUTE_NS: i64 = 60_000_000_000;
const HOUR_NS: i64 = 60 * MINUTE_NS;
const DAY_NS: i64 = 24 * HOUR_NS;
/// The Unix epoch is a Thursday, and weeks begin on Monday.
const EPOCH_WEEKDAY_NS: i64 = 3 * DAY_NS;

/// What is kept unless an administrator chooses otherwise. A mistake that is noticed after a
/// weekend loses at most the changes of the day before the mistake.
pub const PERIODIC_DEFAULT: SnapshotSchedule = SnapshotSchedule {
    hourly: 24,
    daily: 7,
    weekly: 4,
};

/// Returns the positions in `times_ns` of the copies that represent the latest `minutes` minutes,
/// and the latest hours, days and weeks of `periodic`, in UTC. Of the copies in one period, the
/// first in `times_ns` represents that period.
#[must_use]
pub fn representatives(
    times_ns: &[i64],
    minutes: u32,
    periodic: SnapshotSchedule,
) -> BTreeSet<usize> {
    let mut kept = BTreeSet::new();
    for (length_ns, count) in [
        (MINUTE_NS, minutes),
        (HOUR_NS, periodic.hourly),
        (DAY_NS, periodic.daily),
        (7 * DAY_NS, periodic.weekly),
    ] {
        let mut periods = BTreeMap::new();
        for (position, time_ns) in times_ns.iter().enumerate() {
            let period = time_ns
                .saturating_add(EPOCH_WEEKDAY_NS)
                .div_euclid(length_ns);
            periods.entry(period).or_insert(position);
        }
        kept.extend(periods.into_values().rev().take(count as usize));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Monday, 4 January 2027, 00:00 UTC.
    const MONDAY_NS: i64 = 1_799_020_800 * 1_000_000_000;

    #[test]
    fn weeks_begin_on_monday() {
        let weekly = SnapshotSchedule {
            weekly: 2,
            ..SnapshotSchedule::default()
        };
        let times = [-8 * DAY_NS, -DAY_NS, -1, 0, 6 * DAY_NS].map(|offset| MONDAY_NS + offset);
        assert_eq!(representatives(&times, 0, weekly), [1, 3].into());
    }

    #[test]
    fn later_copies_with_any_earlier_time_do_not_displace_the_last_week() {
        let mut times: Vec<_> = (0..7).map(|day| MONDAY_NS + day * DAY_NS).collect();
        let now_ns = MONDAY_NS + 7 * DAY_NS - 1;
        times.extend((0..20_000).map(|minute| now_ns - minute * MINUTE_NS));
        let kept = representatives(&times, 60, PERIODIC_DEFAULT);
        assert!((0..7).all(|position| kept.contains(&position)), "{kept:?}");
    }

    #[test]
    fn clock_jump_expires_one_period() {
        let mut times: Vec<_> = (0..24).map(|hour| MONDAY_NS + hour * HOUR_NS).collect();
        times.push(i64::MAX);
        let hourly = SnapshotSchedule {
            hourly: 24,
            ..SnapshotSchedule::default()
        };
        assert_eq!(representatives(&times, 0, hourly), (1..25).collect());
    }
}
