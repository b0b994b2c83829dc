//! Decides which scheduled snapshots to take and which to delete. These functions have no side
//! effects.
//!
//! The name of a scheduled snapshot identifies its period (its hour, day or week), so any leader
//! can tell from the existing names whether a snapshot is due. Missed periods are skipped.
//! Retention keeps a number of snapshots regardless of their age, so a clock jump or an outage
//! replaces at most one snapshot of each kind, instead of expiring them all.

use dfs_types::{
    SnapshotId,
    subvolume::{SnapshotPeriod, SnapshotSchedule},
};
use jiff::{Timestamp, ToSpan, tz::Offset};

/// The properties of an existing snapshot that the schedule depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExistingSnapshot<'a> {
    pub(super) id: SnapshotId,
    pub(super) name: &'a str,
    pub(super) period: Option<SnapshotPeriod>,
}

/// A step that brings the snapshots of a subvolume in line with its schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ScheduleAction {
    Create {
        name: String,
        period: SnapshotPeriod,
    },
    Delete(SnapshotId),
}

/// Returns the actions that are due at `now_ns`, in nanoseconds since the Unix epoch. `snapshots`
/// is sorted oldest first.
///
/// A snapshot is deleted only if enough newer ones exist already, so a failed creation never
/// reduces their number.
pub(super) fn plan(
    schedule: SnapshotSchedule,
    snapshots: &[ExistingSnapshot<'_>],
    now_ns: i64,
) -> Vec<ScheduleAction> {
    let mut actions = Vec::new();
    for (period, keep) in [
        (SnapshotPeriod::Hourly, schedule.hourly),
        (SnapshotPeriod::Daily, schedule.daily),
        (SnapshotPeriod::Weekly, schedule.weekly),
    ] {
        if keep == 0 {
            continue;
        }
        let name = snapshot_name(period, now_ns);
        if !snapshots.iter().any(|snapshot| snapshot.name == name) {
            actions.push(ScheduleAction::Create { name, period });
        }
        let scheduled = snapshots
            .iter()
            .filter(|snapshot| snapshot.period == Some(period));
        let excess = scheduled.clone().count().saturating_sub(keep as usize);
        let expired = scheduled.take(excess);
        actions.extend(expired.map(|snapshot| ScheduleAction::Delete(snapshot.id)));
    }
    actions
}

/// Returns the snapshot name for the period that contains `now_ns`. The name includes the start of
/// the period in UTC.
fn snapshot_name(period: SnapshotPeriod, now_ns: i64) -> String {
    let now = Timestamp::from_nanosecond(now_ns.into()).expect("every i64 is within the range");
    let now = Offset::UTC.to_datetime(now);
    let date = now.date();
    match period {
        SnapshotPeriod::Hourly => format!("hourly-{date}T{:02}", now.hour()),
        SnapshotPeriod::Daily => format!("daily-{date}"),
        SnapshotPeriod::Weekly => {
            let monday = date.saturating_sub(date.weekday().to_monday_zero_offset().days());
            format!("weekly-{monday}")
        }
    }
}

#[cfg(test)]
mod tests {
    use SnapshotPeriod::{Daily, Hourly, Weekly};

    use super::*;

    const TWO_HOURLY: SnapshotSchedule = SnapshotSchedule {
        hourly: 2,
        daily: 0,
        weekly: 0,
    };

    fn at(time: &str) -> i64 {
        let time: Timestamp = time.parse().expect("valid");
        time.as_nanosecond().try_into().expect("fits")
    }

    fn existing(id: u32, name: &str, period: Option<SnapshotPeriod>) -> ExistingSnapshot<'_> {
        ExistingSnapshot {
            id: SnapshotId(id),
            name,
            period,
        }
    }

    fn create(name: &str, period: SnapshotPeriod) -> ScheduleAction {
        let name = name.to_owned();
        ScheduleAction::Create { name, period }
    }

    #[test]
    fn names_contain_the_start_of_the_period() {
        for (period, time, name) in [
            (Hourly, "2026-12-26T19:59:59Z", "hourly-2026-12-26T19"),
            (Hourly, "2026-12-27T00:00:00Z", "hourly-2026-12-27T00"),
            (Daily, "2026-12-26T23:59:59Z", "daily-2026-12-26"),
            (Weekly, "2026-12-21T00:00:00Z", "weekly-2026-12-21"),
            (Weekly, "2026-12-27T23:59:59Z", "weekly-2026-12-21"),
            (Weekly, "2027-01-01T12:00:00Z", "weekly-2026-12-28"),
        ] {
            assert_eq!(snapshot_name(period, at(time)), name);
        }
    }

    #[test]
    fn one_snapshot_is_taken_per_period() {
        let schedule = SnapshotSchedule {
            daily: 1,
            ..TWO_HOURLY
        };
        let snapshots = [
            existing(1, "hourly-2026-12-26T19", Some(Hourly)),
            // An administrator has taken the name.
            existing(2, "daily-2026-12-26", None),
        ];
        assert_eq!(plan(schedule, &snapshots, at("2026-12-26T19:59:59Z")), []);
        assert_eq!(
            plan(schedule, &snapshots, at("2026-12-26T20:00:00Z")),
            [create("hourly-2026-12-26T20", Hourly)]
        );
    }

    #[test]
    fn retention_deletes_only_the_oldest_snapshots_of_its_period() {
        let snapshots = [
            existing(1, "hourly-2026-12-26T15", None),
            existing(2, "daily-2026-12-25", Some(Daily)),
            existing(3, "hourly-2026-12-26T16", Some(Hourly)),
            existing(4, "hourly-2026-12-26T17", Some(Hourly)),
            existing(5, "hourly-2026-12-26T18", Some(Hourly)),
            existing(6, "hourly-2026-12-26T19", Some(Hourly)),
        ];
        let now_ns = at("2026-12-26T19:30:00Z");
        assert_eq!(
            plan(TWO_HOURLY, &snapshots, now_ns),
            [3, 4].map(|id| ScheduleAction::Delete(SnapshotId(id)))
        );
        assert_eq!(plan(SnapshotSchedule::default(), &snapshots, now_ns), []);
    }

    #[test]
    fn clock_jump_takes_one_snapshot_and_expires_none() {
        let snapshots = [
            existing(1, "hourly-2026-12-26T18", Some(Hourly)),
            existing(2, "hourly-2026-12-26T19", Some(Hourly)),
        ];
        assert_eq!(
            plan(TWO_HOURLY, &snapshots, at("2036-01-01T05:00:00Z")),
            [create("hourly-2036-01-01T05", Hourly)]
        );
    }
}
