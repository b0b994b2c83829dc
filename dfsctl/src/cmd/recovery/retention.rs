//! The options for retention by age, which mirrors and backups share.

use clap::Args;
use dfs_admin_views::mirror::MirrorView;
use dfs_types::{retention::PERIODIC_DEFAULT, subvolume::SnapshotSchedule};

/// `--hourly`, `--daily` and `--weekly`.
#[derive(Args, Debug)]
pub struct PeriodicArgs {
    /// Also keep one copy for each of the last N hours that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=4096))]
    pub hourly: Option<u32>,
    /// Also keep one copy for each of the last N days that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=4096))]
    pub daily: Option<u32>,
    /// Also keep one copy for each of the last N weeks that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..=4096))]
    pub weekly: Option<u32>,
}

impl PeriodicArgs {
    /// Like [`Self::applied_to`], with the periodic retention of `current` as the base, or the
    /// default retention if `current` has none.
    pub(super) fn changing(&self, current: Option<&MirrorView>) -> Option<SnapshotSchedule> {
        let base = match current.and_then(|view| view.periodic) {
            Some([hourly, daily, weekly]) => SnapshotSchedule {
                hourly,
                daily,
                weekly,
            },
            None => PERIODIC_DEFAULT,
        };
        self.applied_to(base)
    }

    /// Returns `base` with the given options; `None` if there are none.
    pub(super) fn applied_to(&self, base: SnapshotSchedule) -> Option<SnapshotSchedule> {
        self.hourly.or(self.daily).or(self.weekly)?;
        Some(SnapshotSchedule {
            hourly: self.hourly.unwrap_or(base.hourly),
            daily: self.daily.unwrap_or(base.daily),
            weekly: self.weekly.unwrap_or(base.weekly),
        })
    }
}
