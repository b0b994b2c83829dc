//! Crash points of encoding, repacking, rebuilding and converting back.

use std::{fs, ops::Range};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{files, wait};

use super::{CrashFixture, builder};
use crate::policies::erasure::{SMALL, converting, set_erasure, wait_encoded};

const STORAGE_NODES: [&str; 4] = ["storage-1", "storage-2", "storage-3", "storage-4"];
const STORAGE_POINTS: [&str; 2] = ["stripe-member-stored", "stripe-job-finished"];
const LEADER_POINTS: [&str; 3] = [
    "stripe-reported",
    "stripe-replicas-recorded",
    "stripe-applied",
];

/// Files of one chunk each, at 2+2 on four nodes.
struct StripeFixture {
    case: CrashFixture,
    files: Vec<u64>,
}

impl StripeFixture {
    fn start() -> Result<Self> {
        let builder = converting(builder().storages(4))
            .meta_flag("--chunk-size", "256K")
            .meta_flag("--dead-timeout", "1h")
            .expect_log("chunk");
        Ok(Self {
            case: CrashFixture::start(builder)?,
            files: Vec::new(),
        })
    }

    fn write(&mut self, numbers: Range<u64>) -> Result<()> {
        for number in numbers {
            let path = self.case.mount.join(format!("e{number}"));
            files::write(&path, &files::noise(number, SMALL))?;
            self.files.push(number);
        }
        Ok(())
    }

    /// Removes the files whose position is a multiple of `step`.
    fn remove_every(&mut self, step: usize) -> Result<()> {
        let removed: Vec<u64> = self.files.iter().copied().step_by(step).collect();
        self.files.retain(|number| !removed.contains(number));
        for number in removed {
            fs::remove_file(self.case.mount.join(format!("e{number}")))?;
        }
        Ok(())
    }

    /// Runs `trigger`, and has a process die at `point` during the work that it causes. Any storage
    /// node may get a job, so all of them are armed.
    fn crash_at(&mut self, point: &str, trigger: impl Fn(&mut Self) -> Result<()>) -> Result<()> {
        let armed = if LEADER_POINTS.contains(&point) {
            &["meta-1"][..]
        } else {
            &STORAGE_NODES
        };
        for node in armed {
            self.case.cluster.arm(node, point)?;
        }
        self.case.cluster.wait_alive(4)?;
        let cluster = &mut self.case.cluster;
        cluster.wait_healthy()?;
        trigger(self)?;
        let cluster = &mut self.case.cluster;
        let crashed = wait::until_some(point, || {
            armed
                .iter()
                .find(|node| cluster.node(node).ended().is_some())
        })?;
        cluster.await_crash(crashed, point)?;
        for node in armed.iter().filter(|node| *node != crashed) {
            cluster.disarm(node)?;
        }
        cluster.wait_alive(4)
    }

    /// Waits until the disks hold `replicas` replicas and nothing else, and reads all files.
    fn check(&mut self, replicas: usize) -> Result<()> {
        let cluster = &self.case.cluster;
        wait::until("the leftovers are deleted", || {
            cluster
                .count_replicas()
                .is_ok_and(|count| count == replicas)
        })
        .with_context(|| format!("{:?} replicas, not {replicas}", cluster.count_replicas()))?;
        wait_encoded(cluster)?;
        cluster.wait_healthy()?;
        cluster.dfsctl_ok(&["fsck", "--verify"])?;
        self.case.mount.remount()?;
        for number in &self.files {
            let actual = fs::read(self.case.mount.join(format!("e{number}")))?;
            ensure!(actual == files::noise(*number, SMALL), "e{number} differs");
        }
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        self.remove_every(1)?;
        self.case.finish()
    }
}

fn all_points() -> impl Iterator<Item = &'static str> {
    STORAGE_POINTS.into_iter().chain(LEADER_POINTS)
}

#[test]
fn encoding_and_converting_back_survive_each_crash_point() -> Result<()> {
    let mut stripes = StripeFixture::start()?;
    stripes.write(0..4)?;
    for point in all_points() {
        for (mode, replicas) in [("2+2", 8), ("off", 12)] {
            stripes
                .crash_at(point, |stripes| set_erasure(&stripes.case.cluster, mode))
                .and_then(|()| stripes.check(replicas))
                .with_context(|| format!("{point}, to {mode}"))?;
        }
    }
    stripes.finish()
}

#[test]
fn repacking_survives_each_crash_point() -> Result<()> {
    let mut stripes = StripeFixture::start()?;
    set_erasure(&stripes.case.cluster, "2+2")?;
    for (round, point) in (0..).zip(all_points()) {
        // Each pair of files forms a stripe, and then loses one of them.
        stripes.files.clear();
        for pair in [4 * round, 4 * round + 2] {
            stripes.write(pair..pair + 2)?;
            stripes.case.cluster.wait_healthy()?;
            wait_encoded(&stripes.case.cluster)?;
        }
        stripes
            .crash_at(point, |stripes| stripes.remove_every(2))
            .and_then(|()| stripes.check(4))
            .context(point)?;
        stripes.remove_every(1)?;
        stripes.check(0)?;
    }
    stripes.finish()
}

#[test]
fn rebuilding_survives_each_crash_point() -> Result<()> {
    let mut stripes = StripeFixture::start()?;
    stripes.write(0..2)?;
    set_erasure(&stripes.case.cluster, "2+2")?;
    stripes.check(4)?;
    let lose_two_members = |stripes: &mut StripeFixture| {
        let cluster = &stripes.case.cluster;
        for node in &STORAGE_NODES[..2] {
            fs::remove_file(&cluster.chunk_files(node)?[0].path)?;
        }
        // It reports the loss. Its result depends on when the crash happens.
        cluster
            .dfsctl(&["fsck", "--verify", "--deadline", "2s"])
            .map(drop)
    };
    for point in all_points().filter(|point| *point != "stripe-applied") {
        stripes
            .crash_at(point, lose_two_members)
            .and_then(|()| stripes.check(4))
            .context(point)?;
    }
    stripes.finish()
}
