//! Storage nodes that are drained, put back in service, and removed while the cluster is in use.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Read as _, Write as _},
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Builder, Cluster, Mount, Output, files, wait};
use serde_json::Value;

/// Chunk size of [`small_chunks`], in bytes.
const CHUNK: usize = 1 << 20;

/// A cluster whose chunks are smaller than by default, since only their number matters here.
fn small_chunks() -> Builder {
    Cluster::builder().meta_flag("--chunk-size", &CHUNK.to_string())
}

/// Writes `count` files of one to three chunks.
fn store(mount: &Mount, count: u64) -> Result<()> {
    for i in 0..count {
        files::write(&mount.join(format!("f{i}")), &content(i))?;
    }
    Ok(())
}

fn content(i: u64) -> Vec<u8> {
    files::noise(
        i,
        CHUNK / 2 + usize::try_from(i % 3).expect("small") * CHUNK,
    )
}

fn read_all(mount: &Mount, count: u64) -> Result<()> {
    for i in 0..count {
        let actual = fs::read(mount.join(format!("f{i}"))).with_context(|| format!("f{i}"))?;
        ensure!(actual == content(i), "f{i} differs");
    }
    Ok(())
}

fn node_status(cluster: &Cluster, name: &str) -> Result<Value> {
    let nodes: Value = serde_json::from_str(&cluster.dfsctl_ok(&["node", "list", "--json"])?)?;
    let nodes = nodes.as_array().context("an array")?;
    nodes
        .iter()
        .rfind(|node| node["name"] == name)
        .cloned()
        .with_context(|| format!("{name} is not listed"))
}

fn wait_admin_state(cluster: &Cluster, name: &str, admin: &str) -> Result<()> {
    wait::until(&format!("{name} is {admin}"), || {
        node_status(cluster, name).is_ok_and(|node| node["admin"] == admin)
    })
}

fn wait_state(cluster: &Cluster, name: &str, state: &str) -> Result<()> {
    wait::until(&format!("{name} is {state}"), || {
        node_status(cluster, name).is_ok_and(|node| node["state"] == state)
    })
}

fn run_rejected(cluster: &Cluster, args: &[&str]) -> Result<Output> {
    let output = cluster.dfsctl(args)?;
    ensure!(
        output.code == 1,
        "dfsctl {args:?} must be rejected: {output:?}"
    );
    Ok(output)
}

fn dry_run(cluster: &Cluster, verb: &str, name: &str) -> Result<Value> {
    let output = cluster.dfsctl(&["node", verb, name, "--dry-run", "--json"])?;
    let preview: Value =
        serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    let is_rejected = verb == "remove"
        && preview["blockers"]
            .as_array()
            .is_some_and(|reason| !reason.is_empty());
    ensure!(
        output.code == i32::from(is_rejected),
        "it ends as the command would: {output:?}"
    );
    Ok(preview)
}

fn events(cluster: &Cluster, kind: &str) -> Result<Vec<Value>> {
    let output = cluster.dfsctl_ok(&["events", "--json", "--kind", kind, "-n", "0"])?;
    Ok(serde_json::from_str::<Value>(&output)?
        .as_array()
        .context("an array")?
        .clone())
}

/// Number and size of the files that a client writes in the background.
const LOAD_FILES: usize = 30;
const LOAD_BYTES: usize = 200_000;

/// Runs `action` while a client repeatedly writes several files, each at least once. Returns the
/// seed of the last content of each file.
fn while_writing(
    mount: &Mount,
    action: impl FnOnce() -> Result<()>,
) -> Result<BTreeMap<String, u64>> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| -> Result<BTreeMap<String, u64>> {
            let mut written = BTreeMap::new();
            for seed in 1.. {
                if stop.load(Ordering::Relaxed) && written.len() == LOAD_FILES {
                    break;
                }
                let name = format!("load-{}", seed % LOAD_FILES as u64);
                files::write(&mount.join(&name), &files::noise(seed, LOAD_BYTES))
                    .with_context(|| name.clone())?;
                written.insert(name, seed);
            }
            Ok(written)
        });
        let done = action();
        stop.store(true, Ordering::Relaxed);
        let written = writer.join().expect("writer does not panic");
        done.and(written)
    })
}

#[test]
fn preview_reports_write_impact_for_empty_node() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let preview = dry_run(&cluster, "drain", "storage-1")?;
    let warning = preview["warnings"][0].as_str().unwrap_or_default();
    ensure!(
        warning.contains("2 other nodes are") && warning.contains("get 2 of 3 replicas"),
        "{preview}"
    );
    ensure!(
        preview["impact"]["stored"]["chunks"] == 0 && preview["blockers"] == serde_json::json!([]),
        "{preview}"
    );
    let stdout = cluster.dfsctl_ok(&["node", "drain", "storage-1"])?;
    ensure!(
        stdout.contains("! 2 other nodes are alive and in service"),
        "{stdout}"
    );
    let stdout = cluster.dfsctl_ok(&["node", "maintenance", "storage-2", "--dry-run"])?;
    ensure!(
        stdout.contains("1 other node is") && stdout.contains("writes are rejected"),
        "{stdout}"
    );
    cluster.dfsctl_ok(&["node", "undrain", "storage-1"])?;
    cluster.finish([])
}

#[test]
fn node_drains_under_load_and_cannot_rejoin_after_removal() -> Result<()> {
    let builder = small_chunks()
        .storages(5)
        .faults()
        .expect_log("was removed from the cluster and cannot rejoin");
    let builder = builder
        .meta_flag("--suspect-timeout", "5s")
        .meta_flag("--dead-timeout", "8s");
    let mut cluster = builder.meta_flag("--trash-retention", "0s").start()?;
    let mut mount = cluster.mount()?;
    store(&mount, 12)?;
    cluster.wait_healthy()?;
    let preview = dry_run(&cluster, "drain", "storage-1")?;
    ensure!(
        preview["impact"]["to_copy"]["chunks"].as_u64() > Some(0)
            && preview["impact"]["targets"] == 4,
        "{preview}"
    );
    ensure!(
        preview["blockers"] == serde_json::json!([])
            && node_status(&cluster, "storage-1")?["state"] == "alive"
    );

    let written = while_writing(&mount, || {
        cluster.dfsctl_ok(&["node", "drain", "storage-1"])?;
        wait_admin_state(&cluster, "storage-1", "drained")
    })?;
    cluster.wait_healthy()?;
    let drained = node_status(&cluster, "storage-1")?;
    ensure!(
        drained["drain_remaining_chunks"] == 0 && drained["state"] == "draining",
        "{drained}"
    );
    ensure!(
        drained["chunk_count"].as_u64() > Some(0),
        "its replicas are still readable: {drained}"
    );
    ensure!(
        cluster
            .dfsctl(&["status"])?
            .stdout
            .contains("STORAGE_NODE_DRAINED: storage-1 is drained")
    );
    let done = events(&cluster, "drain-done")?;
    ensure!(
        done.len() == 1 && done[0]["fields"]["node"] == "storage-1",
        "{done:?}"
    );

    let stdout = cluster.dfsctl_ok(&["node", "remove", "storage-1"])?;
    ensure!(
        stdout.contains("lost              0 chunks") && stdout.contains("storage-1 was removed"),
        "{stdout}"
    );
    let ended = cluster.node("storage-1").wait_exit()?;
    ensure!(
        !ended.success(),
        "a removed node has nothing to do any more: {ended}"
    );
    ensure!(
        node_status(&cluster, "storage-1").is_err(),
        "a removed node is not listed"
    );
    run_rejected(&cluster, &["node", "undrain", "storage-1"])?;
    cluster.start("storage-1")?;
    ensure!(
        !cluster.node("storage-1").wait_exit()?.success(),
        "a removed node must not rejoin"
    );
    cluster.wait_healthy()?;
    mount.remount()?;
    read_all(&mount, 12)?;
    for (name, seed) in written {
        ensure!(
            fs::read(mount.join(&name))? == files::noise(seed, LOAD_BYTES),
            "{name} differs"
        );
    }

    // The same machine may return with an empty disk.
    fs::remove_dir_all(cluster.data_dir("storage-1"))?;
    cluster.start("storage-1")?;
    cluster.wait_alive(5)?;
    cluster.finish([mount])
}

#[test]
fn uncommitted_chunks_block_drain() -> Result<()> {
    // With the full quorum, the commit will list every replica.
    let mut cluster = small_chunks()
        .storages(4)
        .meta_flag("--write-quorum", "3")
        .start()?;
    let mount = cluster.mount()?;
    let content = files::noise(1, 12 * CHUNK);
    let mut writer = files::start_writer(&mount.join("f"))?;
    let mut input = writer.stdin.take().context("a pipe")?;
    input.write_all(&content)?;
    wait::until("chunks are stored before the file is closed", || {
        node_status(&cluster, "storage-1").is_ok_and(|node| node["chunk_count"].as_u64() > Some(0))
    })?;
    cluster.dfsctl_ok(&["node", "drain", "storage-1"])?;
    wait::until("the uncommitted chunks are reported", || {
        node_status(&cluster, "storage-1")
            .is_ok_and(|node| node["drain_remaining_chunks"].as_u64() > Some(0))
    })?;
    let output = run_rejected(&cluster, &["node", "remove", "storage-1"])?;
    ensure!(output.stderr.contains("is not drained yet"), "{output:?}");
    drop(input);
    ensure!(writer.wait()?.success(), "the file cannot be closed");
    wait_admin_state(&cluster, "storage-1", "drained")?;
    cluster.dfsctl_ok(&["node", "undrain", "storage-1"])?;
    ensure!(fs::read(mount.join("f"))? == content);
    cluster.finish([mount])
}

#[test]
fn open_unlinked_file_survives_node_removal() -> Result<()> {
    let builder = Cluster::builder()
        .storages(6)
        .faults()
        .expect_log("was removed from the cluster and cannot rejoin");
    let builder = builder
        .meta_flag("--trash-retention", "0s")
        .meta_flag("--gc-grace", "1s");
    let mut cluster = builder.build()?;
    for name in ["meta-1", "storage-1", "storage-2", "storage-3"] {
        cluster.start(name)?;
    }
    cluster.wait_alive(3)?;
    let mount = cluster.mount()?;
    // Far more than the first read fetches ahead.
    let content = files::noise(1, 12 * files::CHUNK);
    files::write(&mount.join("f"), &content)?;
    cluster.wait_healthy()?;
    let mut file = File::open(mount.join("f"))?;
    let mut actual = vec![0; 1000];
    file.read_exact(&mut actual)?;
    fs::remove_file(mount.join("f"))?;
    wait::until("the file is pinned by its reader", || {
        cluster
            .status()
            .is_ok_and(|status| status["reclaimable"]["pinned"]["files"] == 1)
    })?;
    for name in ["storage-4", "storage-5", "storage-6"] {
        cluster.start(name)?;
    }
    cluster.wait_alive(6)?;
    for name in ["storage-1", "storage-2", "storage-3"] {
        cluster.dfsctl_ok(&["node", "drain", name])?;
        wait_admin_state(&cluster, name, "drained")?;
        cluster.dfsctl_ok(&["node", "remove", name])?;
        ensure!(
            !cluster.node(name).wait_exit()?.success(),
            "{name} has nothing to do any more"
        );
    }
    file.read_to_end(&mut actual)?;
    ensure!(actual == content, "the unlinked file differs");
    drop(file);
    cluster.finish([mount])
}

#[test]
fn drain_can_be_cancelled_and_survives_failover() -> Result<()> {
    let builder = small_chunks()
        .metas(3)
        .storages(4)
        .faults()
        .meta_flag("--trim-grace", "1s");
    let mut cluster = builder
        .meta_flag("--suspect-timeout", "5s")
        .meta_flag("--dead-timeout", "8s")
        .start()?;
    let mount = cluster.mount()?;
    store(&mount, 18)?;
    cluster.wait_healthy()?;
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "512K"])?;
    cluster.dfsctl_ok(&["node", "drain", "storage-2"])?;
    let remaining_chunks = |cluster: &Cluster| {
        node_status(cluster, "storage-2").ok()?["drain_remaining_chunks"].as_u64()
    };
    let started_at =
        remaining_chunks(&cluster).context("the drain reports its remaining chunks")?;
    wait::until("some replicas are created", || {
        remaining_chunks(&cluster).is_some_and(|left| left < started_at)
    })?;
    ensure!(
        cluster
            .dfsctl(&["status"])?
            .stdout
            .contains("storage-2 is being drained: ")
    );

    // The leader dies, and the next one continues the drain.
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("a new leader is elected", || {
        cluster.leader().is_ok_and(|new| new != leader)
    })?;
    cluster.start(&leader)?;
    let left = wait::until_some("the new leader reports the drain", || {
        remaining_chunks(&cluster)
    })?;
    ensure!(left > 0 && left < started_at, "{left} of {started_at}");
    wait::until("the drain continues", || {
        remaining_chunks(&cluster).is_some_and(|now| now < left)
    })?;

    // The drain is cancelled. The replicas created so far are in excess and are deleted.
    cluster.dfsctl_ok(&["node", "undrain", "storage-2"])?;
    ensure!(node_status(&cluster, "storage-2")?["state"] == "alive");
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "0"])?;
    wait::until("the excess replicas are deleted", || {
        let status = cluster.dfsctl_ok(&["repair", "status", "--json"]);
        let status = status
            .ok()
            .and_then(|text| serde_json::from_str::<Value>(&text).ok())
            .unwrap_or_default();
        status["over_replicated"] == 0 && status["missing_replicas"] == 0
    })?;
    ensure!(events(&cluster, "drain-cancelled")?.len() == 1);

    // This time the drain completes, despite another change of leader.
    cluster.dfsctl_ok(&["node", "drain", "storage-2"])?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("a new leader is elected", || {
        cluster.leader().is_ok_and(|new| new != leader)
    })?;
    wait_admin_state(&cluster, "storage-2", "drained")?;
    cluster.start(&leader)?;
    cluster.wait_healthy()?;
    read_all(&mount, 18)?;
    cluster.finish([mount])
}

#[test]
fn drain_that_leaves_too_few_nodes_needs_confirmation() -> Result<()> {
    let cluster = Cluster::builder()
        .storages(2)
        .meta_flag("--replication", "2")
        .start()?;
    let ensure_asks = |name: &str, reason: &str| -> Result<()> {
        let output = cluster.dfsctl(&["node", "drain", name])?;
        ensure!(
            output.code == 2 && output.stderr.contains(reason) && output.stderr.contains("--yes"),
            "{output:?}"
        );
        ensure!(node_status(&cluster, name)?["admin"] == "in service");
        Ok(())
    };

    // Without data, only the last node matters.
    cluster.dfsctl_ok(&["node", "drain", "storage-1"])?;
    ensure_asks("storage-2", "would leave no storage node in service")?;
    cluster.dfsctl_ok(&["node", "undrain", "storage-1"])?;

    let file = cluster.scratch()?.join("f");
    files::write(&file, &content(0))?;
    cluster.dfsctl_ok(&["upload", &file.display().to_string(), "/"])?;
    ensure_asks("storage-1", "every chunk needs 2 replicas")?;
    cluster.dfsctl_ok(&["node", "drain", "storage-1", "--yes"])?;
    ensure!(node_status(&cluster, "storage-1")?["admin"] == "draining");
    cluster.finish([])
}

#[test]
fn repair_status_counts_the_chunks_that_wait_for_a_suspect_node() -> Result<()> {
    let mut cluster = small_chunks()
        .faults()
        .meta_flag("--dead-timeout", "10m")
        .start()?;
    let file = cluster.scratch()?.join("f");
    files::write(&file, &files::noise(1, 5 * CHUNK))?;
    cluster.dfsctl_ok(&["upload", &file.display().to_string(), "/"])?;
    cluster.dfsctl_ok(&["wait", "replicated"])?;
    let text = cluster.dfsctl_ok(&["repair", "status"])?;
    ensure!(text.starts_with("nothing needs to be repaired"), "{text}");

    cluster.stop("storage-2")?;
    wait_state(&cluster, "storage-2", "suspect")?;
    let text = cluster.dfsctl_ok(&["repair", "status"])?;
    ensure!(
        text.starts_with("5 chunks wait for the suspect node storage-2; repair starts in ")
            && !text.contains("nothing needs"),
        "{text}"
    );
    let status: Value = serde_json::from_str(&cluster.dfsctl_ok(&["repair", "status", "--json"])?)?;
    let starts_in_ms = status["deferred_repair"]["starts_in_ms"].as_u64();
    ensure!(matches!(starts_in_ms, Some(300_000..=600_000)), "{status}");

    cluster.start("storage-2")?;
    wait_state(&cluster, "storage-2", "alive")?;
    let text = cluster.dfsctl_ok(&["repair", "status"])?;
    ensure!(!text.contains("suspect"), "{text}");
    cluster.finish([])
}

#[test]
fn lossy_removal_lists_losses_and_requires_force() -> Result<()> {
    let builder = small_chunks()
        .faults()
        .expect_log("was removed from the cluster and cannot rejoin");
    let mut cluster = builder
        .meta_flag("--suspect-timeout", "5s")
        .meta_flag("--dead-timeout", "8s")
        .start()?;
    let mount = cluster.mount()?;
    store(&mount, 3)?;
    cluster.wait_healthy()?;
    let drain = dry_run(&cluster, "drain", "storage-3")?;
    let blocker = drain["blockers"][0].as_str().unwrap_or_default();
    ensure!(
        blocker.starts_with("every chunk needs 3 replicas, but only 2 other nodes"),
        "{drain}"
    );
    let output = run_rejected(&cluster, &["node", "remove", "storage-3"])?;
    ensure!(
        output.stderr.contains("is in service: drain it first"),
        "{output:?}"
    );
    let missing = cluster.dfsctl(&["node", "drain", "storage-9"])?;
    ensure!(
        missing.code == 3
            && missing
                .stderr
                .contains("there are storage-1, storage-2, storage-3"),
        "{missing:?}"
    );

    let kill = |cluster: &mut Cluster, name: &str| -> Result<()> {
        cluster.kill(name)?;
        wait_state(cluster, name, "dead")?;
        ensure!(
            run_rejected(cluster, &["node", "drain", name])?
                .stderr
                .contains("is dead and cannot be drained")
        );
        Ok(())
    };

    // With three live replicas, removing a node endangers no chunk. With two, the removal endangers
    // every chunk but loses none.
    let impact = &dry_run(&cluster, "remove", "storage-3")?["impact"];
    ensure!(
        impact["endangered"]["chunks"] == 0 && impact["endangered_paths"] == serde_json::json!([]),
        "{impact}"
    );
    kill(&mut cluster, "storage-1")?;
    let impact = &dry_run(&cluster, "remove", "storage-3")?["impact"];
    ensure!(
        impact["endangered"]["chunks"] == 6 && impact["endangered"]["bytes"] == 9 * CHUNK / 2,
        "{impact}"
    );
    ensure!(
        impact["endangered_paths"] == serde_json::json!(["/f0", "/f1", "/f2"]),
        "{impact}"
    );
    ensure!(
        impact["endangered_files"] == 3 && impact["lost"]["chunks"] == 0,
        "{impact}"
    );
    let stdout = run_rejected(&cluster, &["node", "remove", "storage-3", "--dry-run"])?.stdout;
    ensure!(
        stdout.contains("endangered: /f1") && !stdout.contains("LOST"),
        "{stdout}"
    );

    // A dead node can be removed only if the others have enough replicas. A single remaining
    // replica is not enough.
    kill(&mut cluster, "storage-2")?;
    let output = run_rejected(&cluster, &["node", "remove", "storage-1"])?;
    ensure!(
        output
            .stderr
            .contains("the only other replicas of 6 chunks"),
        "{output:?}"
    );
    let stdout = cluster.dfsctl_ok(&["node", "remove", "storage-1", "--force"])?;
    ensure!(
        stdout.contains("removed although it holds the only other replicas of 6 chunks"),
        "{stdout}"
    );
    let lost = dry_run(&cluster, "remove", "storage-3")?;
    ensure!(
        lost["impact"]["lost"]["chunks"] == 6 && lost["done"] == false,
        "{lost}"
    );
    ensure!(
        lost["impact"]["lost_paths"] == serde_json::json!(["/f0", "/f1", "/f2"]),
        "{lost}"
    );
    let output = run_rejected(&cluster, &["node", "remove", "storage-3"])?;
    ensure!(
        output.stdout.contains("LOST: /f1")
            && output
                .stderr
                .contains("6 chunks with no replica on another responsive node"),
        "{output:?}"
    );
    ensure!(
        node_status(&cluster, "storage-3")?["state"] == "alive",
        "a rejected removal changes nothing"
    );

    let output = run_rejected(&cluster, &["node", "remove", "storage-3", "--force"])?;
    ensure!(
        output
            .stderr
            .contains("is responding and has the only readable replicas of 6 chunks"),
        "{output:?}"
    );
    cluster.stop("storage-3")?;
    wait::until("storage-3 is unresponsive", || {
        node_status(&cluster, "storage-3").is_ok_and(|node| node["state"] != "alive")
    })?;

    // The dead node has the same chunks, but they count as lost when the last live node is removed.
    let stdout = cluster.dfsctl_ok(&["node", "remove", "storage-3", "--force"])?;
    ensure!(
        stdout.contains("LOST: /f0") && stdout.contains("storage-3 was removed"),
        "{stdout}"
    );
    cluster.start("storage-3")?;
    ensure!(!cluster.node("storage-3").wait_exit()?.success());
    let removed = events(&cluster, "node-removed")?;
    ensure!(
        removed.len() == 2
            && removed[1]["fields"]["lost"] == 6
            && removed[1]["severity"] == "error",
        "{removed:?}"
    );
    run_rejected(&cluster, &["node", "remove", "storage-2"])?;

    // This node was not removed and has all chunks.
    cluster.start("storage-2")?;
    wait_state(&cluster, "storage-2", "alive")?;
    wait::until("its replicas are live again", || {
        cluster
            .status()
            .is_ok_and(|status| status["chunks"]["missing"] == 0 && status["chunks"]["total"] == 6)
    })?;
    read_all(&mount, 3)?;
    cluster.finish([mount])
}

fn repaired_chunk_count(cluster: &Cluster) -> Result<u64> {
    let events = events(cluster, "repair-progress")?;
    Ok(events
        .iter()
        .filter_map(|event| event["fields"]["chunks"].as_u64())
        .sum())
}

#[test]
fn maintenance_defers_repair_until_it_expires() -> Result<()> {
    // If another node were suspect for a moment, there would be something to repair.
    let builder = small_chunks()
        .storages(4)
        .faults()
        .meta_flag("--suspect-timeout", "5s")
        .meta_flag("--dead-timeout", "8s");
    let mut cluster = builder.start()?;
    let mut mount = cluster.mount()?;
    store(&mount, 9)?;
    cluster.wait_healthy()?;
    let before = repaired_chunk_count(&cluster)?;
    let too_long = cluster.dfsctl(&["node", "maintenance", "storage-1", "--for", "25h"])?;
    ensure!(
        too_long.code == 2 && too_long.stderr.contains("within 24 h"),
        "{too_long:?}"
    );
    let dry_run_output = cluster.dfsctl(&[
        "node",
        "maintenance",
        "storage-1",
        "--for",
        "25h",
        "--dry-run",
    ])?;
    ensure!(
        (dry_run_output.code, &dry_run_output.stderr) == (too_long.code, &too_long.stderr),
        "a dry run ends as the command would: {dry_run_output:?}"
    );
    let stdout = cluster.dfsctl_ok(&["node", "maintenance", "storage-1", "--for", "10m"])?;
    ensure!(
        stdout.contains("storage-1 is in maintenance until 2"),
        "{stdout}"
    );
    let stdout = cluster.dfsctl_ok(&["node", "undrain", "storage-1"])?;
    ensure!(
        stdout.contains("`dfsctl node maintenance storage-1 --end`"),
        "{stdout}"
    );
    cluster.kill("storage-1")?;
    let dead_ms = cluster.status()?["settings"]["dead_ms"]
        .as_u64()
        .context("dead_ms")?;
    wait::until("the node is down for longer than the dead timeout", || {
        node_status(&cluster, "storage-1")
            .is_ok_and(|node| node["last_seen_ms"].as_u64() > Some(dead_ms * 2))
    })?;
    let down_node = node_status(&cluster, "storage-1")?;
    ensure!(
        down_node["state"] == "suspect" && down_node["admin"] == "maintenance",
        "{down_node}"
    );
    // Maintenance is only a warning, and the node's replicas still count.
    cluster.dfsctl_ok(&["wait", "replicated", "--timeout", "30s"])?;
    let stdout = cluster.dfsctl(&["status"])?.stdout;
    ensure!(stdout.starts_with("health WARN"), "{stdout}");
    ensure!(
        stdout.contains("storage-1 is in maintenance until 2")
            && stdout.contains("SUSPECT (maintenance)"),
        "{stdout}"
    );
    mount.remount()?;
    read_all(&mount, 9)?;

    // New chunks go to the other three nodes.
    store_one(&mount, 9)?;
    cluster.wait_healthy()?;
    cluster.start("storage-1")?;
    wait_state(&cluster, "storage-1", "maintenance")?;
    cluster.dfsctl_ok(&["node", "maintenance", "storage-1", "--end"])?;
    wait_state(&cluster, "storage-1", "alive")?;
    ensure!(
        repaired_chunk_count(&cluster)? == before,
        "no replica is repaired during maintenance"
    );
    let status: Value = serde_json::from_str(&cluster.dfsctl_ok(&["repair", "status", "--json"])?)?;
    ensure!(
        status["over_replicated"] == 0 && status["missing_replicas"] == 0,
        "{status}"
    );

    // The maintenance ends while the node is away.
    cluster.dfsctl_ok(&["node", "maintenance", "storage-1", "--for", "4s"])?;
    cluster.kill("storage-1")?;
    wait_state(&cluster, "storage-1", "dead")?;
    run_rejected(&cluster, &["node", "drain", "storage-1", "--dry-run"])?;
    cluster.wait_healthy()?;
    wait::until("the dead node's replicas are repaired", || {
        repaired_chunk_count(&cluster).is_ok_and(|count| count > before)
    })?;
    let ended = events(&cluster, "maintenance-ended")?;
    let reasons: Vec<_> = ended
        .iter()
        .filter_map(|event| event["fields"]["reason"].as_str())
        .collect();
    ensure!(
        reasons
            == [
                "an administrator ended it",
                "the maintenance window expired"
            ],
        "{reasons:?}"
    );
    cluster.start("storage-1")?;
    cluster.wait_alive(4)?;
    read_all(&mount, 10)?;
    cluster.finish([mount])
}

fn store_one(mount: &Mount, i: u64) -> Result<()> {
    Ok(files::write(&mount.join(format!("f{i}")), &content(i))?)
}

/// An empty node joins full ones. Files are written, and a storage node and a leader die, but
/// nothing is lost.
#[test]
fn rebalance_fills_new_node() -> Result<()> {
    let builder = small_chunks()
        .metas(3)
        .storages(4)
        .faults()
        .meta_flag("--trim-grace", "1s");
    let builder = builder.meta_flag("--chunk-report-delay", "1s");
    let mut cluster = builder.meta_flag("--trash-retention", "0s").build()?;
    for name in [
        "meta-1",
        "meta-2",
        "meta-3",
        "storage-1",
        "storage-2",
        "storage-3",
    ] {
        cluster.start(name)?;
    }
    cluster.wait_alive(3)?;
    let mut mount = cluster.mount()?;
    store(&mount, 12)?;
    cluster.wait_healthy()?;
    cluster.start("storage-4")?;
    cluster.wait_alive(4)?;
    // Repeated restarts mark the node as flapping, which excludes it from placement for a while.
    // The rebalance must wait for the node.
    for _ in 0..3 {
        cluster.stop("storage-4")?;
        cluster.start("storage-4")?;
        cluster.wait_alive(4)?;
    }
    wait::until("the node is marked as flapping", || {
        events(&cluster, "node-flapping").is_ok_and(|found| !found.is_empty())
    })?;
    let status = |cluster: &Cluster| -> Result<Value> {
        Ok(serde_json::from_str(&cluster.dfsctl_ok(&[
            "rebalance",
            "status",
            "--json",
        ])?)?)
    };
    let before = status(&cluster)?;
    ensure!(
        before["running"] == false && before["balanced"] == false && before["started_ns"] == 0,
        "{before}"
    );
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "4M"])?;
    cluster.dfsctl_ok(&["rebalance", "start"])?;
    wait::until("some chunks have moved", || {
        status(&cluster).is_ok_and(|status| status["chunks"].as_u64() > Some(0))
    })?;
    let in_progress = status(&cluster)?;
    ensure!(
        in_progress["running"] == true && in_progress["balanced"] == false,
        "at a quarter of 4 MiB/s, moving 13 MiB takes seconds: {in_progress}"
    );

    // While the new node is unresponsive, the others are balanced among themselves. The rebalance
    // must not end because of this.
    cluster.stop("storage-4")?;
    wait::until("storage-4 is suspect", || {
        cluster.status().is_ok_and(|status| {
            status["nodes"].as_array().is_some_and(|nodes| {
                nodes
                    .iter()
                    .any(|n| n["name"] == "storage-4" && n["state"] == "suspect")
            })
        })
    })?;
    cluster.start("storage-4")?;
    cluster.wait_alive(4)?;
    let after_restart = status(&cluster)?;
    ensure!(after_restart["running"] == true, "{after_restart}");

    // A stopped rebalance continues when it is started again. A new leader continues it
    // automatically.
    let text = cluster.dfsctl_ok(&["rebalance", "stop"])?;
    ensure!(
        text.starts_with("no rebalance is running; the last one ended at "),
        "{text}"
    );
    cluster.dfsctl_ok(&["repair", "limits", "--rate", "0"])?;
    cluster.dfsctl_ok(&["rebalance", "start"])?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("a new leader is elected", || {
        cluster.leader().is_ok_and(|new| new != leader)
    })?;
    wait::until("the cluster is balanced", || {
        status(&cluster)
            .is_ok_and(|status| status["running"] == false && status["balanced"] == true)
    })?;
    cluster.start(&leader)?;
    ensure!(
        events(&cluster, "rebalance-started")?.len() == 2
            && events(&cluster, "rebalance-stopped")?.len() == 1
    );
    ensure!(events(&cluster, "rebalance-done")?.len() == 1);
    let after = status(&cluster)?;
    let bytes_on = |name: &str| -> Result<u64> {
        let nodes = after["nodes"].as_array().context("nodes")?;
        let node = nodes
            .iter()
            .find(|node| node["name"] == name)
            .context("the node is listed")?;
        node["bytes"].as_u64().context("bytes")
    };
    // 12 files of 1.5 chunks, three replicas, four nodes.
    let mean = 12 * 3 * 3 * CHUNK as u64 / 2 / 4;
    for name in ["storage-1", "storage-2", "storage-3", "storage-4"] {
        let bytes = bytes_on(name)?;
        ensure!(
            bytes.abs_diff(mean) <= mean / 10 + CHUNK as u64,
            "{name} has {bytes} bytes, the mean is {mean}: {after}"
        );
    }
    cluster.wait_healthy()?;
    // If a leader dies after scheduling the deletion of a replica, the replica is live again once a
    // chunk report lists it, and is deleted later.
    let mut repair = Value::Null;
    let trimmed = wait::until("there are no excess replicas", || {
        let output_text = cluster.dfsctl_ok(&["repair", "status", "--json"]).ok();
        repair = output_text
            .and_then(|text| serde_json::from_str(&text).ok())
            .unwrap_or_default();
        repair["over_replicated"] == 0
    });
    trimmed.with_context(|| repair.to_string())?;
    mount.remount()?;
    read_all(&mount, 12)?;
    let mut fsck = Value::Null;
    let converged = wait::until("only the target number of replicas is left", || {
        let output_text = cluster.dfsctl_ok(&["fsck", "--verify", "--json"]).ok();
        fsck = output_text
            .and_then(|text| serde_json::from_str(&text).ok())
            .unwrap_or_default();
        fsck["files"] == 12 && fsck["replicas"] == 24 * 3
    });
    converged.with_context(|| fsck.to_string())?;
    cluster.finish([mount])
}

/// All replicas are in one rack when another one is added, and later the nodes get other racks.
#[test]
fn replicas_spread_to_new_racks() -> Result<()> {
    let builder = small_chunks()
        .storages(5)
        .faults()
        .meta_flag("--trim-grace", "1s");
    let mut cluster = builder.meta_flag("--trash-retention", "0s").build()?;
    for i in 1..=5 {
        cluster
            .node(&format!("storage-{i}"))
            .set_flag("--rack", if i < 4 { "a" } else { "b" });
    }
    for name in ["meta-1", "storage-1", "storage-2", "storage-3"] {
        cluster.start(name)?;
    }
    cluster.wait_alive(3)?;
    let mount = cluster.mount()?;
    store(&mount, 6)?;
    cluster.wait_healthy()?;
    let misplaced_chunks =
        |cluster: &Cluster| cluster.status().ok()?["misplaced"]["chunks"].as_u64();
    wait::until("no chunk is misplaced while there is only one rack", || {
        misplaced_chunks(&cluster) == Some(0)
    })?;

    cluster.start("storage-4")?;
    cluster.start("storage-5")?;
    cluster.wait_alive(5)?;
    wait::until("all chunks could be in two racks", || {
        misplaced_chunks(&cluster) == Some(12)
    })?;
    let stdout = cluster.dfsctl(&["status"])?.stdout;
    ensure!(
        stdout.contains("12 chunks share a failure domain")
            && stdout.contains("`dfsctl rebalance start`"),
        "{stdout}"
    );
    let rebalance = |cluster: &Cluster| -> Result<()> {
        cluster.dfsctl_ok(&["rebalance", "start"])?;
        wait::until("the rebalance ends", || {
            let status = cluster.dfsctl_ok(&["rebalance", "status", "--json"]).ok();
            let status: Value = status
                .and_then(|text| serde_json::from_str(&text).ok())
                .unwrap_or_default();
            status["running"] == false && status["misplaced"]["chunks"] == 0
        })
    };
    rebalance(&cluster)?;

    // Each node restarts once to get its new rack.
    for (name, rack) in [("storage-2", "c"), ("storage-5", "c")] {
        cluster.stop(name)?;
        cluster.node(name).set_flag("--rack", rack);
        cluster.start(name)?;
        cluster.wait_alive(5)?;
    }
    wait::until("some chunks are not in all three racks", || {
        misplaced_chunks(&cluster) > Some(0)
    })?;
    rebalance(&cluster)?;
    cluster.wait_healthy()?;
    // Only one node is in rack b, so it has a replica of every chunk.
    wait::until("every chunk is in each rack", || {
        cluster
            .chunk_files("storage-4")
            .is_ok_and(|files| files.len() == 12)
            && cluster.count_replicas().is_ok_and(|count| count == 12 * 3)
    })?;
    read_all(&mount, 6)?;
    cluster.finish([mount])
}
