//! Lost replicas are re-created, chunks with the fewest live replicas first, and excess replicas
//! are deleted later.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Builder, Cluster, Mount, files, wait};
use serde_json::Value;

/// Chunk size of [`small_chunks`], in bytes.
const CHUNK: usize = 1 << 20;

/// A cluster whose chunks are smaller than by default, since only their number matters here.
fn small_chunks() -> Builder {
    Cluster::builder().meta_flag("--chunk-size", &CHUNK.to_string())
}

/// Large and small files with `chunks` chunks in total.
struct StoredFiles {
    files: Vec<(String, Vec<u8>)>,
    chunks: usize,
}

fn store(mount: &Mount, large: u64, small: u64) -> Result<StoredFiles> {
    let mut files = Vec::new();
    for i in 0..large {
        files.push((format!("large-{i}"), files::noise(i, 2 * CHUNK + 777)));
    }
    for i in 0..small {
        files.push((format!("small-{i}"), files::noise(1000 + i, 9000)));
    }
    for (name, bytes) in &files {
        files::write(&mount.join(name), bytes)?;
    }
    let chunks = usize::try_from(large * 3 + small)?;
    Ok(StoredFiles { files, chunks })
}

impl StoredFiles {
    fn read_all(&self, mount: &Mount) -> Result<()> {
        for (name, bytes) in &self.files {
            let actual = fs::read(mount.join(name)).with_context(|| name.clone())?;
            ensure!(actual == *bytes, "{name} differs");
        }
        Ok(())
    }
}

fn state_of(cluster: &Cluster, node: &str) -> Option<String> {
    let status = cluster.status().ok()?;
    let nodes = status["nodes"].as_array()?.clone();
    let mut states = nodes
        .iter()
        .filter(|n| n["name"] == node)
        .filter_map(|n| n["state"].as_str());
    states.next_back().map(str::to_owned)
}

fn wait_state(cluster: &Cluster, node: &str, state: &str) -> Result<()> {
    wait::until(&format!("{node} is {state}"), || {
        state_of(cluster, node).as_deref() == Some(state)
    })
}

fn repair_status(cluster: &Cluster) -> Result<Value> {
    Ok(serde_json::from_str(
        &cluster.dfsctl_ok(&["repair", "status", "--json"])?,
    )?)
}

#[test]
fn excess_replicas_are_trimmed_when_node_returns() -> Result<()> {
    let builder = small_chunks()
        .storages(4)
        .meta_flag("--trim-grace", "1s")
        .meta_flag("--gc-grace", "1s");
    let mut cluster = builder
        .meta_flag("--trash-retention", "0s")
        .faults()
        .start()?;
    let mut mount = cluster.mount()?;
    let stored = store(&mount, 6, 60)?;
    files::write(&mount.join("gone"), &files::noise(7, CHUNK))?;
    cluster.wait_healthy()?;
    cluster.kill("storage-1")?;
    wait_state(&cluster, "storage-1", "dead")?;
    fs::remove_file(mount.join("gone"))?;
    cluster.wait_healthy()?;
    mount.remount()?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| -> Result<()> {
        let reader = scope.spawn(|| -> Result<u32> {
            let mut rounds = 0;
            while !stop.load(Ordering::Relaxed) {
                stored.read_all(&mount)?;
                rounds += 1;
            }
            Ok(rounds)
        });
        let trimmed = (|| {
            cluster.start("storage-1")?;
            cluster.wait_alive(4)?;
            wait::until("three replicas of each chunk", || {
                cluster
                    .count_replicas()
                    .is_ok_and(|count| count == stored.chunks * 3)
            })
        })();
        stop.store(true, Ordering::Relaxed);
        let rounds = reader.join().expect("reader does not panic")?;
        ensure!(rounds > 0, "the reader completed no round");
        trimmed
    })?;
    cluster.wait_healthy()?;
    ensure!(repair_status(&cluster)?["over_replicated"] == 0);
    mount.remount()?;
    stored.read_all(&mount)?;
    cluster.finish([mount])
}

#[test]
fn an_emptied_disk_is_noticed_when_its_node_starts() -> Result<()> {
    // Timeouts so long that this test cannot depend on the failure detector.
    let builder = small_chunks().storages(4).faults();
    let mut cluster = builder
        .meta_flag("--suspect-timeout", "60s")
        .meta_flag("--dead-timeout", "120s")
        .start()?;
    let mount = cluster.mount()?;
    let stored = store(&mount, 4, 20)?;
    cluster.wait_healthy()?;

    // The node lost its chunks but not its identity.
    cluster.kill("storage-1")?;
    let dir = cluster.data_dir("storage-1");
    files::sh("rm -rf \"$1\"/chunks/* \"$1\"/segments/*", &[&dir])?;
    let started_at = Instant::now();
    cluster.start("storage-1")?;
    wait::until("noticed", || {
        cluster
            .status()
            .is_ok_and(|status| status["chunks"]["under_replicated"].as_u64() > Some(0))
            || (started_at.elapsed() > Duration::from_secs(1)
                && cluster
                    .count_replicas()
                    .is_ok_and(|n| n == stored.chunks * 3))
    })?;
    wait::until("repaired", || {
        cluster
            .count_replicas()
            .is_ok_and(|n| n == stored.chunks * 3)
    })?;
    cluster.wait_healthy()?;

    // The node lost everything: a new disk with the same name and address.
    cluster.kill("storage-2")?;
    fs::remove_dir_all(cluster.data_dir("storage-2"))?;
    cluster.start("storage-2")?;
    cluster.remove_predecessor("storage-2")?;
    cluster.wait_alive(4)?;
    cluster.wait_healthy()?;
    stored.read_all(&mount)?;
    cluster.finish([mount])
}

#[test]
fn limits_change_at_runtime_and_survive_failover() -> Result<()> {
    let mut cluster = small_chunks().metas(3).storages(4).faults().start()?;
    let mount = cluster.mount()?;
    let stored = store(&mount, 12, 10)?;
    cluster.wait_healthy()?;
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "512K", "--streams", "2"])?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("a new leader is elected", || {
        cluster.leader().is_ok_and(|new| new != leader)
    })?;
    cluster.start(&leader)?;
    let limits: Value = serde_json::from_str(&cluster.dfsctl_ok(&["repair", "limits", "--json"])?)?;
    ensure!(
        limits["bytes_per_s"] == 512 << 10 && limits["streams_per_node"] == 2,
        "{limits}"
    );

    let mut fresh = cluster.mount()?;
    cluster.kill("storage-3")?;
    wait_state(&cluster, "storage-3", "dead")?;
    let missing_bytes = |status: &Value| status["missing_bytes"].as_u64().unwrap_or(0);
    let started_at = Instant::now();
    let before = missing_bytes(&repair_status(&cluster)?);
    ensure!(
        before > 4 * CHUNK as u64,
        "{before} bytes to repair are too few for this test"
    );
    wait::until("the repair reports a rate", || {
        repair_status(&cluster).is_ok_and(|status| {
            status["eta_ms"].is_u64() && status["bytes_per_s"].as_f64() > Some(1.0)
        })
    })?;
    wait::until(
        "`status` has the rate, and a time left that fits the limit",
        || {
            cluster.status().is_ok_and(|status| {
                let repair_stat = |key: &str| status["repair"][key].as_u64().unwrap_or(0);
                let at_limit_ms = repair_stat("missing_bytes") * 1000 / (512 << 10);
                repair_stat("bytes_per_s") > 0
                    && at_limit_ms > 0
                    && repair_stat("eta_ms") > at_limit_ms / 2
            })
        },
    )?;
    wait::until("`status` prints the limits", || {
        cluster
            .dfsctl(&["status"])
            .is_ok_and(|response| response.stdout.contains("iB/s, done in "))
    })?;
    // However long the requests take, the amount copied in the elapsed time must not exceed the
    // limit.
    wait::until("some seconds pass", || {
        started_at.elapsed() > Duration::from_secs(4)
    })?;
    let after = missing_bytes(&repair_status(&cluster)?);
    let allowed_bytes =
        started_at.elapsed().as_secs_f64() * f64::from(512 << 10) + (3 * CHUNK) as f64;
    ensure!(
        (before - after) as f64 <= allowed_bytes,
        "{} bytes in {:?}",
        before - after,
        started_at.elapsed()
    );
    ensure!(after > 0, "the repair finished too early");

    // A large chunk now takes minutes, so the repair outlasts the reads on any machine. This mount
    // has nothing cached.
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "4K"])?;
    // Chunks are `next` from the moment at which the limit allows a job until the job is planned.
    wait::until("the queue shows that chunks are throttled", || {
        let queue = cluster.dfsctl_ok(&["repair", "queue", "--json"]);
        queue.is_ok_and(|queue| queue.contains("\"throttled\""))
    })?;
    stored.read_all(&fresh)?;
    ensure!(
        missing_bytes(&repair_status(&cluster)?) > 0,
        "the repair was over before the reads"
    );

    // Reads also continue while the rest is repaired at full speed.
    fresh.remount()?;
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "0"])?;
    stored.read_all(&fresh)?;
    cluster.wait_healthy()?;
    stored.read_all(&mount)?;
    cluster.start("storage-3")?;
    cluster.wait_alive(4)?;
    cluster.finish([mount, fresh])
}

#[test]
fn blocked_repair_reports_reason_and_resumes() -> Result<()> {
    let mut cluster = small_chunks().faults().start()?;
    let mount = cluster.mount()?;
    let stored = store(&mount, 1, 3)?;
    cluster.wait_healthy()?;
    cluster.kill("storage-2")?;
    wait_state(&cluster, "storage-2", "dead")?;
    let queue: Value = serde_json::from_str(&cluster.dfsctl_ok(&["repair", "queue", "--json"])?)?;
    let chunks = queue["chunks"].as_array().cloned().unwrap_or_default();
    ensure!(
        chunks.len() == stored.chunks && chunks.iter().all(|c| c["state"] == "no_target"),
        "{queue}"
    );
    let stdout = cluster.dfsctl_ok(&["repair", "now", "/large-0"])?;
    ensure!(stdout.contains("NO TARGET"), "{stdout}");
    let response: Value =
        serde_json::from_str(&cluster.dfsctl_ok(&["repair", "now", "/large-0", "--json"])?)?;
    let file_chunks = response["chunks"]
        .as_array()
        .context("the response lists chunks")?;
    ensure!(
        file_chunks.len() == 3
            && file_chunks
                .iter()
                .all(|chunk| chunk["state"] == "no_target"),
        "{response}"
    );
    ensure!(
        response["active_replicas"] == 0 && response["missing_replicas"].as_u64() >= Some(3),
        "{response}"
    );
    let missing = cluster.dfsctl(&["repair", "now", "/nothing"])?;
    ensure!(missing.code == 3, "{missing:?}");
    cluster.start("storage-2")?;
    cluster.wait_alive(3)?;
    cluster.wait_healthy()?;
    ensure!(
        cluster
            .dfsctl_ok(&["repair", "queue"])?
            .contains("no chunk is under-replicated")
    );
    cluster.finish([mount])
}

/// Checks the repair order when two nodes die in succession.
#[test]
fn chunks_with_one_replica_are_repaired_first() -> Result<()> {
    let mut cluster = small_chunks().storages(5).faults().start()?;
    let mount = cluster.mount()?;
    let stored = store(&mount, 16, 20)?;
    cluster.wait_healthy()?;
    // Slow enough that much is left to copy when the second node dies. The limit does not apply to
    // endangered chunks.
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "256K"])?;
    cluster.kill("storage-1")?;
    wait_state(&cluster, "storage-1", "dead")?;
    cluster.kill("storage-2")?;
    wait_state(&cluster, "storage-2", "dead")?;
    wait::until("nothing is endangered any more", || {
        repair_status(&cluster)
            .is_ok_and(|status| status["endangered"] == 0 && status["missing"] == 0)
    })?;
    let status = repair_status(&cluster)?;
    ensure!(
        status["under_replicated"].as_u64() > Some(0),
        "the others were not to be done yet: {status}"
    );
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "0"])?;
    cluster.wait_healthy()?;
    stored.read_all(&mount)?;
    // The event log also shows the order: for each number of live replicas, the last time that such
    // a chunk got another one.
    let last_repair_ns = |events: &[Value], live: u64| {
        let matching = events
            .iter()
            .filter(|event| event["fields"]["live"] == live);
        matching
            .filter_map(|event| event["fields"]["to_ns"].as_i64())
            .max()
    };
    wait::until("the events show the order", || {
        let output =
            cluster.dfsctl_ok(&["events", "--json", "--kind", "repair-progress", "-n", "0"]);
        let events: Vec<Value> = output
            .ok()
            .and_then(|text| serde_json::from_str(&text).ok())
            .unwrap_or_default();
        last_repair_ns(&events, 1).is_some()
            && last_repair_ns(&events, 1) < last_repair_ns(&events, 2)
    })?;
    // The dead nodes are unreachable, but they are not needed either.
    cluster.dfsctl_ok(&["fsck"])?;
    cluster.start("storage-1")?;
    cluster.start("storage-2")?;
    cluster.wait_alive(5)?;
    cluster.finish([mount])
}
