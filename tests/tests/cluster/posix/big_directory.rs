//! Directories whose listings have several pages. `DFS_TEST_FULL_SIZE=1` selects 100,000 entries.

use std::{
    collections::HashSet,
    fs,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Cluster, size::scaled};

/// Number of dfsctl processes that create entries concurrently. On a mount, the kernel would create
/// only one entry of a directory at a time.
const FILLERS: usize = 8;
/// Entries that each process creates.
const ENTRIES_PER_PROCESS: usize = 500;

/// The name with number `i`. The names have different lengths, so that the pages of a listing end
/// at varying positions.
fn name(i: usize) -> String {
    format!("{:0width$}", i, width = 6 + i % 40)
}

/// Creates the entries with the numbers below `count`, a multiple of [`ENTRIES_PER_PROCESS`].
fn fill(cluster: &Cluster, dir: &str, count: usize) -> Result<()> {
    let next = &AtomicUsize::new(0);
    thread::scope(|scope| {
        let filler = || -> Result<()> {
            loop {
                let from = next.fetch_add(ENTRIES_PER_PROCESS, Ordering::Relaxed);
                if from >= count {
                    return Ok(());
                }
                let paths: Vec<String> = (from..from + ENTRIES_PER_PROCESS)
                    .map(|i| format!("{dir}/{}", name(i)))
                    .collect();
                let args = ["mkdir"]
                    .into_iter()
                    .chain(paths.iter().map(String::as_str));
                cluster.dfsctl_ok(&args.collect::<Vec<_>>())?;
            }
        };
        let fillers: Vec<_> = (0..FILLERS).map(|_| scope.spawn(filler)).collect();
        fillers
            .into_iter()
            .try_for_each(|filler| filler.join().expect("filler does not panic"))
    })
}

fn list_entry_numbers(dir: &Path) -> Result<HashSet<usize>> {
    let mut seen = HashSet::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let number: usize = name.to_str().context("digits")?.parse()?;
        ensure!(seen.insert(number), "{number} is listed twice");
    }
    Ok(seen)
}

#[test]
fn lists_every_entry() -> Result<()> {
    // A page has at most 4,096 entries.
    let count = scaled(5000, 100_000);
    let mut cluster = Cluster::builder().start()?;
    let mut mount = cluster.mount()?;
    let dir = mount.join("big");
    fs::create_dir(&dir)?;
    fill(&cluster, "/big", count)?;
    ensure!(list_entry_numbers(&dir)?.len() == count);
    mount.remount()?;
    ensure!(list_entry_numbers(&dir)?.len() == count, "after remount");
    let text = cluster.dfsctl_ok(&["ls", "/big"])?;
    ensure!(
        text.lines().count() == count,
        "dfsctl ls lists {} lines",
        text.lines().count()
    );
    cluster.finish([mount])
}

#[test]
fn listing_during_changes_shows_each_stable_entry_once() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    let dir = mount.join("d");
    fs::create_dir(&dir)?;
    // A mount fetches 2,048 entries at a time.
    fill(&cluster, "/d", 3000)?;
    let stop = AtomicUsize::new(0);
    thread::scope(|scope| -> Result<()> {
        let changer = scope.spawn(|| -> std::io::Result<()> {
            let mut i = 100_000;
            while stop.load(Ordering::Relaxed) == 0 {
                fs::create_dir(dir.join(i.to_string()))?;
                if i % 2 == 0 {
                    fs::remove_dir(dir.join(i.to_string()))?;
                }
                i += 1;
            }
            Ok(())
        });
        let outcome = (0..10).try_for_each(|_| {
            let seen = list_entry_numbers(&dir)?;
            ensure!(
                (0..3000).all(|i| seen.contains(&i)),
                "an unchanged entry is missing from the listing"
            );
            Ok(())
        });
        stop.store(1, Ordering::Relaxed);
        changer.join().expect("changer does not panic")?;
        outcome
    })?;
    cluster.finish([mount])
}
