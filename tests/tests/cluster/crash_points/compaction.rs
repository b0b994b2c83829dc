//! Crash points of background compaction.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{files, rng::Rng, wait};
use serde_json::Value;

use super::{CrashFixture, builder};

const BLOCK: usize = 4096;
const BLOCKS: usize = 16;

#[test]
fn compaction_survives_each_crash_point() -> Result<()> {
    let mut case = CrashFixture::start(builder().meta_flag("--compaction-eager", ""))?;
    let path = case.mount.join("db");
    let mut expected = files::noise(0, BLOCKS * BLOCK);
    files::write(&path, &expected)?;
    let mut rng = Rng::new(1, 0);
    for (node, point) in [
        ("storage-1", "compaction-stored"),
        ("meta-1", "compaction-reported"),
        ("meta-1", "compaction-applied"),
    ] {
        case.cluster.arm(node, point)?;
        let stop = AtomicBool::new(false);
        thread::scope(|scope| {
            let writer = scope.spawn(|| -> Result<()> {
                // SAFETY: this thread uses only the files that it opens.
                unsafe { files::unshare_descriptors() }?;
                let file = File::options().write(true).open(&path)?;
                while !stop.load(Ordering::Relaxed) {
                    let offset = usize::try_from(rng.next())? % BLOCKS * BLOCK;
                    let block = files::noise(rng.next(), BLOCK);
                    file.write_all_at(&block, offset as u64)?;
                    file.sync_all()?;
                    expected[offset..offset + BLOCK].copy_from_slice(&block);
                    // Leaves most bytes unchanged during a job, so that the result depends on it.
                    thread::sleep(Duration::from_millis(200));
                }
                Ok(files::close(file)?)
            });
            let crashed = case.restart_after_crash(node, point);
            stop.store(true, Ordering::Relaxed);
            crashed.and(writer.join().expect("the writer does not panic"))
        })
        .context(point)?;
        case.mount.remount()?;
        ensure!(fs::read(&path)? == expected, "{point}: the content differs");
    }
    wait::until("the file has a single extent", || {
        let stat = case
            .cluster
            .dfsctl_ok(&["stat", "/db", "--json"])
            .unwrap_or_default();
        serde_json::from_str::<Value>(&stat).is_ok_and(|stat| stat["layout"]["extents"] == 1)
    })?;
    case.mount.remount()?;
    ensure!(
        fs::read(&path)? == expected,
        "the compacted content differs"
    );
    // The final check finds any chunk that an interrupted job has leaked.
    fs::remove_file(&path)?;
    case.finish()
}
