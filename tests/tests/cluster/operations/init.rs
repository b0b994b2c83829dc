//! Settings that the kernel and the mount negotiate at the start.

use std::fs;

use anyhow::{Context, Result, ensure};
use dfs_tests::{Case, wait};

use super::start_mount;

pub(super) fn kernel_checks_permissions_and_sends_large_requests(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let read_only = case.mount_with("ro")?;
    for (at, is_read_only) in [(&mount, false), (&read_only, true)] {
        let table = fs::read_to_string("/proc/self/mountinfo")?;
        let path = at.path().to_str().context("a path in UTF-8")?;
        let line = table
            .lines()
            .find(|line| line.split(' ').nth(4) == Some(path))
            .context("the mount is listed in mountinfo")?;
        let (place, file_system) = line.split_once(" - ").context("the two halves of a line")?;
        let fields: Vec<_> = file_system.split(' ').collect();
        ensure!(fields[0] == "fuse.dfs", "{line}");
        for option in ["default_permissions", "allow_other"] {
            ensure!(
                fields[2].split(',').any(|found| found == option),
                "{option}: {line}"
            );
        }
        let options = place.split(' ').nth(5).context("options")?;
        ensure!(
            options.split(',').any(|option| option == "ro") == is_read_only,
            "{line}"
        );
        // The read-ahead is larger than the kernel's default of 128 KiB.
        let device = place.split(' ').nth(2).context("a device")?;
        let set = format!("/sys/class/bdi/{device}/read_ahead_kb");
        wait::until("the read-ahead is at least 1 MiB", || {
            fs::read_to_string(&set)
                .is_ok_and(|text| text.trim().parse::<u64>().is_ok_and(|kib| kib >= 1024))
        })?;
    }
    case.finish([mount, read_only])
}
