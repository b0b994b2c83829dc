//! Corrupt replicas are found, quarantined, replaced and reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster,
    files::{self, CHUNK},
    replicas::{self, ReplicaLocation, flip_bit},
    wait,
};
use serde_json::Value;

/// The replicas of a node by chunk id.
fn chunks(cluster: &Cluster, node: &str) -> Result<BTreeMap<String, ReplicaLocation>> {
    let found = cluster.replicas(node)?.into_iter();
    Ok(found
        .map(|replica| (replica.id.to_string(), replica))
        .collect())
}

/// Ids of the chunks in the quarantine of a node.
fn quarantined(cluster: &Cluster, node: &str) -> Result<BTreeSet<String>> {
    let found = replicas::quarantined(&cluster.data_dir(node))?;
    Ok(found.iter().map(|replica| replica.id.to_string()).collect())
}

/// The events of one kind.
fn events(cluster: &Cluster, kind: &str) -> Result<Vec<Value>> {
    let text = cluster.dfsctl_ok(&["events", "--json", "--kind", kind, "-n", "0"])?;
    Ok(serde_json::from_str(&text)?)
}

/// State of the only disk of a node according to `dfsctl scrub status`.
fn scrub_status(cluster: &Cluster, node: &str) -> Result<Value> {
    let status: Value =
        serde_json::from_str(&cluster.dfsctl_ok(&["scrub", "status", node, "--json"])?)?;
    Ok(status["nodes"][0]["disks"][0].clone())
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

#[test]
fn bit_flips_are_found_and_repaired_during_reads() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mut mount = cluster.mount()?;
    // Half of the chunks are packed into segments.
    let size = |n: u64| 240_000 + n % 2 * 60_000;
    let sums: Vec<String> = (0..24)
        .map(|n| files::write_noise(&mount.join(format!("f{n}")), n, size(n)))
        .collect::<Result<_>>()?;
    cluster.wait_healthy()?;
    // Twenty different chunks, distributed over the nodes, each damaged at a different position.
    let mut victims: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let ids: Vec<String> = chunks(&cluster, "storage-1")?
        .into_keys()
        .take(20)
        .collect();
    ensure!(ids.len() == 20, "only {} chunks", ids.len());
    for ((id, node), place) in ids
        .iter()
        .zip(["storage-1", "storage-2", "storage-3"].into_iter().cycle())
        .zip(0..)
    {
        flip_bit(&chunks(&cluster, node)?[id], place * 12_000)?;
        victims.entry(node).or_default().insert(id.clone());
    }
    // The scrub begins only after a reader has hit a corrupt replica and still read the right
    // bytes. Readers prefer the fastest node, so a round may, rarely, miss all corrupt replicas.
    let mut round = || -> Result<bool> {
        mount.remount()?;
        for (n, sum) in sums.iter().enumerate() {
            ensure!(
                files::sha256(&mount.join(format!("f{n}")))? == *sum,
                "f{n} differs"
            );
        }
        Ok(fs::read_to_string(mount.process().log())?.contains("found a bad replica"))
    };
    wait::until_some("a reader hits a corrupt replica", || {
        round()
            .map(|hit_corruption| hit_corruption.then_some(()))
            .transpose()
    })??;
    // Otherwise the reads during the scrub would come from the page cache.
    mount.remount()?;
    let stop = AtomicBool::new(false);
    let reads = AtomicU64::new(0);
    let bad_reads = AtomicU64::new(0);
    thread::scope(|scope| -> Result<()> {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                for (n, sum) in sums.iter().enumerate() {
                    let actual = files::sha256(&mount.join(format!("f{n}")));
                    bad_reads.fetch_add(
                        u64::from(!actual.is_ok_and(|actual| actual == *sum)),
                        Ordering::Relaxed,
                    );
                    reads.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let done = (|| {
            cluster.dfsctl_ok(&["scrub", "start"])?;
            for (node, bad) in &victims {
                wait::until(
                    &format!("{node} has quarantined its corrupt replicas"),
                    || quarantined(&cluster, node).is_ok_and(|found| found == *bad),
                )?;
            }
            for (node, bad) in &victims {
                wait::until(&format!("{node} has intact replicas again"), || {
                    chunks(&cluster, node)
                        .is_ok_and(|found| bad.iter().all(|id| found.contains_key(id)))
                })?;
            }
            cluster.wait_healthy()
        })();
        stop.store(true, Ordering::Relaxed);
        done
    })?;
    ensure!(
        reads.load(Ordering::Relaxed) >= 24 && bad_reads.load(Ordering::Relaxed) == 0,
        "{bad_reads:?} of {reads:?} reads"
    );
    let all: BTreeSet<String> = ids.into_iter().collect();
    // The events are written once a second.
    wait::until("every quarantined replica has an event", || {
        let named = |event: &Value| Some(event["fields"]["chunk"].as_str()?.to_owned());
        let response = events(&cluster, "replica-quarantined").unwrap_or_default();
        response.iter().filter_map(named).collect::<BTreeSet<_>>() == all
    })?;
    wait::until("the passes are reported", || {
        events(&cluster, "scrub-pass").is_ok_and(|events| events.len() >= 3)
    })?;
    cluster.dfsctl_ok(&["fsck", "/", "--verify"])?;
    let explained: Value = serde_json::from_str(&cluster.explain("/f0", &["--json"])?)?;
    let nodes = explained["nodes"].as_array().context("nodes")?;
    // Repaired replicas are newer than the pass, so not every node has this time.
    ensure!(
        nodes
            .iter()
            .any(|node| node["verified_ns"].as_i64().is_some_and(|ns| ns > 0)),
        "{explained}"
    );
    cluster.finish([mount])
}

#[test]
fn chunk_without_intact_replica_is_reported_and_kept() -> Result<()> {
    let mut cluster = Cluster::builder()
        .storage_flag("--quarantine-retention", "0s")
        .storage_flag("--quarantine-size", "0")
        .faults()
        .expect_log("the last live replica")
        .start()?;
    let mut mount = cluster.mount_with("timeout=5s")?;
    files::write_noise(&mount.join("bad"), 1, CHUNK as u64)?;
    let sum = files::write_noise(&mount.join("good"), 2, CHUNK as u64)?;
    cluster.wait_healthy()?;
    let nodes = ["storage-1", "storage-2", "storage-3"];
    let id = cluster.first_replica_of("/bad", nodes[0])?.id.to_string();
    // Corrupt the same position in all replicas. Otherwise a reader would combine the intact blocks
    // of different replicas.
    for node in nodes {
        flip_bit(&chunks(&cluster, node)?[&id], 100_000)?;
    }
    mount.remount()?;
    let errno = files::errno(fs::read(mount.join("bad")));
    ensure!(errno == libc::EIO, "errno {errno}");
    for node in nodes {
        wait::until("the replica is quarantined", || {
            quarantined(&cluster, node).is_ok_and(|found| found.contains(&id))
        })?;
    }
    wait::until("the chunk counts as missing", || {
        cluster
            .status()
            .is_ok_and(|status| status["chunks"]["missing"] == 1)
    })?;
    let fsck = cluster.dfsctl(&["fsck", "/", "--json"])?;
    ensure!(fsck.code == 7, "{fsck:?}");
    let report: Value = serde_json::from_str(&fsck.stdout)?;
    ensure!(
        report["findings"][0]["path"] == "/bad" && report["lost"] == 1,
        "{report}"
    );
    let explained = cluster.dfsctl(&["explain", "/bad"])?;
    ensure!(
        explained.code == 7 && explained.stdout.contains("quarantine"),
        "{explained:?}"
    );
    ensure!(files::sha256(&mount.join("good"))? == sum);
    // The quarantine limit is zero, but these replicas must be kept because there is no intact one.
    // Each start checks the limit immediately.
    for node in nodes {
        cluster.stop(node)?;
        cluster.start(node)?;
    }
    cluster.wait_alive(3)?;
    cluster.dfsctl_ok(&["scrub", "start"])?;
    wait::until("passes are done", || {
        nodes
            .iter()
            .all(|node| scrub_status(&cluster, node).is_ok_and(|disk| !disk["last"].is_null()))
    })?;
    for node in nodes {
        ensure!(quarantined(&cluster, node)?.contains(&id), "{node}");
    }
    cluster.finish([mount])
}

#[test]
fn pass_resumes_from_checkpoint_after_sigkill() -> Result<()> {
    let mut cluster = Cluster::builder()
        .faults()
        .storage_flag("--scrub-tranquility", "1000")
        .start()?;
    let mount = cluster.mount()?;
    for n in 0..300 {
        files::write_noise(&mount.join(format!("f{n}")), n, 20_000)?;
    }
    cluster.wait_healthy()?;
    let node = "storage-2";
    cluster.dfsctl_ok(&["scrub", "start", node])?;
    let file = cluster.data_dir(node).join("SCRUB");
    let cursor = || fs::read_to_string(&file).is_ok_and(|text| text.contains("cursor"));
    wait::until("the pass is checkpointed", cursor)?;
    let before = scrub_status(&cluster, node)?;
    cluster.kill(node)?;
    let checkpoint = fs::read_to_string(&file)?;
    let value = |key: &str| -> Result<u64> {
        let line = checkpoint
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix(&format!("{key} = ")))
            .context("noted")?;
        Ok(line.parse()?)
    };
    let started = value("started_ns")?;
    let chunks = value("chunks")?;
    ensure!(
        chunks > 0 && chunks <= number(&before["chunks"]) + 64,
        "{checkpoint}\n{before}"
    );
    // The leader shows the last report of the killed process until the new one reports.
    let last = scrub_status(&cluster, node)?;
    cluster.start(node)?;
    cluster.wait_alive(3)?;
    let after = wait::until_some("the scrub continues", || {
        scrub_status(&cluster, node)
            .ok()
            .filter(|disk_status| disk_status["scrub"] == "running" && *disk_status != last)
    })?;
    ensure!(
        number(&after["started_ns"]) == started,
        "the pass restarted: {after}"
    );
    ensure!(
        number(&after["chunks"]) >= chunks,
        "{after} behind {checkpoint}"
    );
    // A paused scrub stays paused, even after a restart.
    cluster.dfsctl_ok(&["scrub", "pause", node])?;
    wait::until("the scrub is paused", || {
        scrub_status(&cluster, node).is_ok_and(|disk_status| disk_status["scrub"] == "paused")
    })?;
    wait::until("the pause is checkpointed", || {
        fs::read_to_string(&file).is_ok_and(|text| text.contains("paused = true"))
    })?;
    cluster.kill(node)?;
    cluster.start(node)?;
    cluster.wait_alive(3)?;
    wait::until("the scrub is still paused", || {
        scrub_status(&cluster, node).is_ok_and(|disk_status| disk_status["scrub"] == "paused")
    })?;
    let paused = scrub_status(&cluster, node)?;
    ensure!(
        number(&paused["chunks"]) >= chunks && number(&paused["started_ns"]) == started,
        "{paused}"
    );
    cluster.dfsctl_ok(&["scrub", "resume", node])?;
    wait::until("the scrub continues", || {
        scrub_status(&cluster, node)
            .is_ok_and(|disk_status| number(&disk_status["chunks"]) > number(&paused["chunks"]))
    })?;
    cluster.finish([mount])
}

/// The only metadata node restarts without an election, so it leads in the same term as before.
#[test]
fn paused_scrub_can_be_resumed_after_leader_restart() -> Result<()> {
    let mut cluster = Cluster::builder().metas(1).faults().start()?;
    let node = "storage-1";
    let is_paused =
        |cluster: &Cluster| scrub_status(cluster, node).is_ok_and(|disk| disk["scrub"] == "paused");
    cluster.dfsctl_ok(&["scrub", "pause", node])?;
    wait::until("the scrub is paused", || is_paused(&cluster))?;
    cluster.kill("meta-1")?;
    cluster.start("meta-1")?;
    cluster.wait_alive(3)?;
    wait::until("the node has reported to the new leader", || {
        is_paused(&cluster)
    })?;
    cluster.dfsctl_ok(&["scrub", "resume", node])?;
    wait::until("the scrub continues", || {
        scrub_status(&cluster, node)
            .is_ok_and(|disk| disk["scrub"].is_string() && disk["scrub"] != "paused")
    })?;
    cluster.finish([])
}

#[test]
fn a_truncated_chunk_file_is_replaced() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount()?;
    let sum = files::write_noise(&mount.join("f"), 1, CHUNK as u64)?;
    cluster.wait_healthy()?;
    let node = "storage-3";
    let (id, ReplicaLocation { path, .. }) =
        chunks(&cluster, node)?.pop_first().context("a chunk")?;
    let size = fs::metadata(&path)?.len();
    fs::OpenOptions::new()
        .write(true)
        .open(&path)?
        .set_len(size / 2)?;
    cluster.dfsctl_ok(&["scrub", "start", node])?;
    wait::until("the replica is quarantined", || {
        quarantined(&cluster, node).is_ok_and(|found| found.contains(&id))
    })?;
    wait::until("the replica is intact again", || {
        fs::metadata(&path).is_ok_and(|meta| meta.len() == size)
    })?;
    cluster.wait_healthy()?;
    cluster.dfsctl_ok(&["fsck", "/", "--verify"])?;
    ensure!(files::sha256(&mount.join("f"))? == sum);
    cluster.finish([mount])
}

/// The node dies after it has quarantined a replica but before it has reported this. The test
/// creates the resulting state of its directory.
#[test]
fn chunk_report_reveals_unreported_quarantine() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let mount = cluster.mount()?;
    let sum = files::write_noise(&mount.join("f"), 1, CHUNK as u64)?;
    cluster.wait_healthy()?;
    let node = "storage-1";
    cluster.kill(node)?;
    let (id, ReplicaLocation { path, .. }) =
        chunks(&cluster, node)?.pop_first().context("a chunk")?;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    let quarantine_path = cluster
        .data_dir(node)
        .join("quarantine")
        .join(format!("{id}-{now_ms:013}-00000000.bad"));
    fs::rename(&path, &quarantine_path)?;
    cluster.start(node)?;
    cluster.wait_alive(3)?;
    wait::until("the replica is replaced", || path.exists())?;
    cluster.wait_healthy()?;
    ensure!(number(&scrub_status(&cluster, node)?["quarantined_replicas"]) == 1);
    ensure!(files::sha256(&mount.join("f"))? == sum);
    cluster.finish([mount])
}

#[test]
fn commands_validate_nodes_and_report_pending_ones() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    let unknown = cluster.dfsctl(&["scrub", "start", "storage-9"])?;
    ensure!(
        unknown.code == 3 && unknown.stderr.contains("storage-9"),
        "{unknown:?}"
    );
    cluster.kill("storage-2")?;
    wait::until("the node is declared dead", || {
        cluster.status().is_ok_and(|status| {
            status["nodes"]
                .as_array()
                .is_some_and(|nodes| nodes.iter().any(|node| node["state"] == "dead"))
        })
    })?;
    let partly = cluster.dfsctl(&["scrub", "pause", "--json"])?;
    ensure!(
        partly.code == 8 && partly.stderr.contains("storage-2"),
        "{partly:?}"
    );
    let response: Value = serde_json::from_str(&partly.stdout)?;
    let accepted: BTreeSet<&str> = response["accepted"]
        .as_array()
        .context("names")?
        .iter()
        .filter_map(Value::as_str)
        .collect();
    ensure!(
        accepted == BTreeSet::from(["storage-1", "storage-3"]),
        "{response}"
    );
    cluster.start("storage-2")?;
    cluster.wait_alive(3)?;
    // The command is still pending for this node.
    wait::until("the node receives the command", || {
        scrub_status(&cluster, "storage-2")
            .is_ok_and(|disk_status| disk_status["scrub"] == "paused")
    })?;
    cluster.finish([])
}
