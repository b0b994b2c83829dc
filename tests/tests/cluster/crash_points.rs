//! Crash points: a process dies between two durable steps and is started again. Nothing
//! acknowledged may be lost, and nothing may be left over. The table in docs/crash-points.md
//! describes the expected outcome for each crash point and names a test from this module.

mod clients;
mod compaction;
mod metadata;
mod repair;
mod storage;
mod stripes;
mod subvolumes;

use std::{
    fs::{self, File},
    io::Write as _,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Builder, Cluster, Mount, cluster::alive, files, wait};
use serde_json::Value;

/// File sizes, used in turn: one is packed into a segment, the other gets a chunk file.
const SIZES: [usize; 2] = [9000, 300_000];

/// A cluster with short delays, which deletes garbage within seconds. The session lease is longer,
/// so that a mount that is starved of CPU for a while keeps its session.
fn builder() -> Builder {
    [
        ("--session-lease", "5s"),
        ("--orphan-grace", "10s"),
        ("--gc-grace", "1s"),
        ("--trim-grace", "1s"),
        ("--chunk-report-delay", "1s"),
        ("--trash-retention", "0s"),
    ]
    .into_iter()
    .fold(Cluster::builder().faults(), |builder, (flag, value)| {
        builder.meta_flag(flag, value)
    })
}

/// A cluster with a mount, and the acknowledged files.
struct CrashFixture {
    cluster: Cluster,
    mount: Mount,
    /// Number of storage nodes.
    storage_node_count: usize,
    acknowledged: Vec<u64>,
    next_file_number: u64,
}

fn name(number: u64) -> String {
    format!("f{number}")
}

fn content(number: u64) -> Vec<u8> {
    files::noise(number, SIZES[usize::try_from(number % 2).expect("small")])
}

/// Writes a new file of one chunk.
fn write(mount: &Mount, number: u64) -> Result<()> {
    let written = File::create_new(mount.join(name(number))).and_then(|mut file| {
        file.write_all(&content(number))?;
        files::close(file)
    });
    written.with_context(|| name(number))
}

impl CrashFixture {
    fn start(builder: Builder) -> Result<Self> {
        Self::with_cluster(builder.start()?)
    }

    /// Uses a running cluster.
    fn with_cluster(mut cluster: Cluster) -> Result<Self> {
        let mount = cluster.mount()?;
        Self::with_mount(cluster, mount)
    }

    /// Uses a running cluster and one of its mounts.
    fn with_mount(cluster: Cluster, mount: Mount) -> Result<Self> {
        let nodes = alive(&cluster.status()?);
        Ok(Self {
            cluster,
            mount,
            storage_node_count: nodes,
            acknowledged: Vec::new(),
            next_file_number: 0,
        })
    }

    /// Writes another file of one chunk.
    fn write(&mut self) -> Result<()> {
        let number = self.next_file_number;
        self.next_file_number += 1;
        write(&self.mount, number)?;
        self.acknowledged.push(number);
        Ok(())
    }

    fn write_many(&mut self, count: usize) -> Result<()> {
        (0..count).try_for_each(|_| self.write())
    }

    /// Removes the newest file.
    fn remove(&mut self) -> Result<()> {
        let number = self.acknowledged.pop().context("no file is left")?;
        fs::remove_file(self.mount.join(name(number))).with_context(|| name(number))
    }

    /// Restarts `node` with the crash point `point`, writes until it has died there, and starts it
    /// again. All writes must succeed.
    fn crash_while_writing(&mut self, node: &str, point: &str) -> Result<()> {
        self.cluster.arm(node, point)?;
        let started_at = Instant::now();
        while self.cluster.node(node).ended().is_none() && started_at.elapsed() < wait::TIMEOUT {
            self.write()?;
        }
        self.restart_after_crash(node, point)
    }

    /// Like [`CrashFixture::crash_while_writing`], but for a node that all writes depend on. The
    /// writes continue during the restarts.
    fn crash_under_load(&mut self, node: &str, point: &str) -> Result<()> {
        let crashed = self.under_load(|cluster| {
            cluster.arm(node, point)?;
            cluster.await_crash(node, point)
        });
        crashed.with_context(|| point.to_owned())
    }

    /// Runs `crashes` while files are written one after the other. All writes must succeed.
    fn under_load(&mut self, crashes: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
        let stop = AtomicBool::new(false);
        let first = self.next_file_number;
        let nodes = self.storage_node_count;
        let Self { cluster, mount, .. } = self;
        let (crashed, next) = thread::scope(|scope| {
            let writer = scope.spawn(|| -> Result<u64> {
                // SAFETY: this thread uses only the files that it opens.
                unsafe { files::unshare_descriptors() }?;
                let mut next = first;
                while !stop.load(Ordering::Relaxed) {
                    write(mount, next)?;
                    next += 1;
                }
                Ok(next)
            });
            let crashed = crashes(cluster).and_then(|()| cluster.wait_alive(nodes));
            stop.store(true, Ordering::Relaxed);
            (crashed, writer.join().expect("the writer does not panic"))
        });
        crashed?;
        self.next_file_number = next?;
        self.acknowledged.extend(first..self.next_file_number);
        Ok(())
    }

    /// Writes another file while `slow` is frozen, and resumes `slow` once the file is written, or
    /// after `limit`. The write may fail if all `armed` nodes died in the meantime.
    fn write_with_slow_node(
        &mut self,
        slow: &str,
        limit: Duration,
        armed: [&str; 2],
    ) -> Result<()> {
        let number = self.next_file_number;
        self.next_file_number += 1;
        let Self { cluster, mount, .. } = self;
        let written = thread::scope(|scope| {
            cluster.node(slow).signal(libc::SIGSTOP)?;
            let writer = scope.spawn(|| write(mount, number));
            // If the frozen node is the primary, the write waits for it.
            let written = wait::within("the file is written", limit, || writer.is_finished());
            cluster.node(slow).signal(libc::SIGCONT)?;
            drop(written);
            anyhow::Ok(writer.join().expect("the writer does not panic"))
        })?;
        let is_acknowledged = written.is_ok();
        if is_acknowledged {
            self.acknowledged.push(number);
        } else if !armed
            .into_iter()
            .all(|node| self.cluster.node(node).ended().is_some())
        {
            written?;
        } else if self.mount.join(name(number)).exists() {
            // The mount would commit what it has accepted, and the final check expects no chunk.
            fs::remove_file(self.mount.join(name(number)))?;
        }
        Ok(())
    }

    /// Waits until `node` has died at `point`, starts it again, and waits until all nodes are
    /// alive.
    fn restart_after_crash(&mut self, node: &str, point: &str) -> Result<()> {
        self.cluster.await_crash(node, point)?;
        self.cluster.wait_alive(self.storage_node_count)
    }

    /// Checks that every acknowledged file is intact and fully replicated, and that the disks
    /// contain nothing else.
    fn check(&mut self) -> Result<()> {
        self.cluster.wait_alive(self.storage_node_count)?;
        self.mount.remount()?;
        for number in &self.acknowledged {
            let actual = fs::read(self.mount.join(name(*number))).with_context(|| name(*number))?;
            ensure!(
                files::sha256_of(&actual) == files::sha256_of(&content(*number)),
                "{} differs",
                name(*number)
            );
        }
        self.cluster.wait_healthy()?;
        self.wait_fully_collected()?;
        self.cluster.dfsctl_ok(&["fsck", "--verify"]).map(drop)
    }

    /// Waits until the disks hold exactly three replicas of each chunk, and no deletion is pending.
    fn wait_fully_collected(&self) -> Result<()> {
        let wanted = 3 * self.acknowledged.len();
        let mut found = 0;
        let collected = wait::until("all garbage is deleted", || {
            found = count_replicas_and_temp_files(&self.cluster).unwrap_or(0);
            found == wanted
                && self
                    .cluster
                    .status()
                    .is_ok_and(|status| has_no_garbage(&status))
        });
        collected.with_context(|| format!("{found} replicas and leftovers, wanted {wanted}"))
    }

    fn finish(mut self) -> Result<()> {
        self.check()?;
        self.cluster.finish([self.mount])
    }
}

/// Waits until each node has died at its crash point, in any order, and starts each of them again.
fn restart_after_crashes(cluster: &mut Cluster, mut armed: Vec<(&str, &str)>) -> Result<()> {
    let mut failed = None;
    wait::until("all armed nodes have crashed", || {
        armed.retain(|(node, point)| {
            let is_down = cluster.node(node).ended().is_some();
            if is_down && let Err(error) = cluster.await_crash(node, point) {
                failed = Some(error);
            }
            !is_down
        });
        armed.is_empty() || failed.is_some()
    })
    .with_context(|| format!("{armed:?} are left"))?;
    failed.map_or(Ok(()), Err)
}

/// Whether there is neither garbage nor an unconfirmed deletion.
fn has_no_garbage(status: &Value) -> bool {
    let reclaimable = &status["reclaimable"];
    reclaimable["garbage"]["files"] == 0
        && reclaimable["pending_deletes"]
            .as_array()
            .is_some_and(Vec::is_empty)
}

/// Number of replicas and temporary files on all storage nodes.
fn count_replicas_and_temp_files(cluster: &Cluster) -> Result<usize> {
    let script = "find \"$1\"/storage-*/tmp -type f | wc -l";
    let temporary: usize = files::sh(script, &[cluster.dir()])?.trim().parse()?;
    Ok(cluster.count_replicas()? + temporary)
}
