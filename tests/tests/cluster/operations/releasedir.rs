//! closedir(3): hundreds of listings do not increase the memory usage of the mount.

use std::fs;

use anyhow::{Context, Result, ensure};
use dfs_tests::{Case, files};

use super::{start_mount, write_file};

pub(super) fn abandoned_listings_do_not_leak(case: &mut Case) -> Result<()> {
    let mount = start_mount(case)?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    for i in 0..300 {
        write_file(&dir.join(i.to_string()), b"")?;
    }
    let pid = mount.process().pid().context("the mount is running")?;
    let resident_kib = || -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status
            .lines()
            .find(|line| line.starts_with("VmRSS:"))
            .context("the status has a VmRSS line")?;
        Ok(line
            .split_whitespace()
            .nth(1)
            .context("a number")?
            .parse()?)
    };
    let abandon_listings = |count: usize| -> Result<()> {
        for _ in 0..count {
            ensure!(fs::read_dir(&dir)?.take(3).count() == 3);
        }
        Ok(())
    };
    abandon_listings(100)?;
    let before = resident_kib()?;
    abandon_listings(500)?;
    let after = resident_kib()?;
    // A listing of 300 names takes about 45 KiB, so 500 of them would exceed this limit if they
    // were kept.
    ensure!(after < before + 10 * 1024, "{before} KiB, then {after} KiB");
    ensure!(files::names(&dir)?.len() == 300);
    case.finish([mount])
}
