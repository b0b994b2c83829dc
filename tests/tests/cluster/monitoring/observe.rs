//! What the administrator sees during failures: status, events, fsck, explain.

use std::{
    fs,
    io::Write as _,
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster, Output, bins,
    files::{self, CHUNK},
    process, replicas, wait,
};
use serde_json::Value;

fn json(output: &Output) -> Result<Value> {
    serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))
}

fn run_expecting_code(cluster: &Cluster, code: i32, args: &[&str]) -> Result<Output> {
    let output = cluster.dfsctl(args)?;
    ensure!(
        output.code == code,
        "dfsctl {args:?}: want code {code}: {output:?}"
    );
    Ok(output)
}

fn upload(cluster: &Cluster, name: &str, seed: u64, bytes: usize) -> Result<()> {
    let source = cluster.scratch()?.join("source");
    files::write(&source, &files::noise(seed, bytes))?;
    cluster.dfsctl_ok(&[
        "upload",
        "--file",
        &source.display().to_string(),
        "--name",
        name,
    ])?;
    cluster.wait_healthy()
}

fn events(cluster: &Cluster, kind: &str) -> Result<Vec<Value>> {
    let output = run_expecting_code(cluster, 0, &["events", "--json", "--kind", kind, "-n", "0"])?;
    Ok(json(&output)?.as_array().context("an array")?.clone())
}

fn node<'a>(status: &'a Value, name: &str) -> Result<&'a Value> {
    let nodes = status["nodes"].as_array().context("nodes")?;
    nodes
        .iter()
        .find(|node| node["name"] == name)
        .context("no such node")
}

#[test]
fn a_dead_node_shows_in_status_and_events() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    upload(&cluster, "/f", 1, 5 * CHUNK)?;
    let status = cluster.status()?;
    ensure!(status["replicas"][3]["chunks"] == 5, "{status}");
    ensure!(
        node(&status, "storage-2")?["failure_impact"]["endangered_chunks"] == 0,
        "{status}"
    );
    cluster.kill("storage-1")?;
    wait::until("dead", || {
        cluster.status().is_ok_and(|status| {
            node(&status, "storage-1").is_ok_and(|node| node["state"] == "dead")
        })
    })?;
    // Two replicas are left, and there is no node for a third, so the next failure leaves one.
    let output = run_expecting_code(&cluster, 9, &["status", "--json"])?;
    let status = json(&output)?;
    ensure!(
        status["replicas"][2]["chunks"] == 5 && status["replicas"][3]["chunks"] == 0,
        "{status}"
    );
    let impact = &node(&status, "storage-2")?["failure_impact"];
    ensure!(
        impact["endangered_chunks"] == 5 && impact["lost_chunks"] == 0,
        "{status}"
    );
    let text = cluster.dfsctl(&["status"])?.stdout;
    ensure!(
        text.starts_with("health WARN"),
        "the health level comes first: {text}"
    );
    ensure!(
        text.contains("storage-1 is dead since ") && text.contains("0 chunks lost, 5 endangered"),
        "{text}"
    );
    let changes = events(&cluster, "node-state")?;
    let seen: Vec<_> = changes
        .iter()
        .filter(|e| e["fields"]["node"] == "storage-1")
        .map(|e| &e["fields"]["to"])
        .collect();
    ensure!(
        seen.ends_with(&[&Value::from("suspect"), &Value::from("dead")]),
        "{changes:?}"
    );
    wait::until("the effect of the failure is in the event log", || {
        events(&cluster, "redundancy-recomputed").is_ok_and(|events| !events.is_empty())
    })?;
    cluster.start("storage-1")?;
    cluster.wait_healthy()?;
    let alive_event = wait::until_some("the node's return is in the event log", || {
        events(&cluster, "node-state")
            .ok()?
            .pop()
            .filter(|event| event["fields"]["to"] == "alive")
    })?;
    ensure!(
        alive_event["fields"]["from"] == "dead" && alive_event["severity"] == "info",
        "{alive_event}"
    );
    cluster.finish([])
}

/// Waits until the reclaimable space in the status satisfies `is_expected`. The error contains the
/// last value.
fn wait_reclaimable(
    cluster: &Cluster,
    what: &str,
    is_expected: impl Fn(&Value) -> bool,
) -> Result<()> {
    let mut reclaimable = Value::Null;
    let waited = wait::until(what, || {
        reclaimable = cluster.status().unwrap_or_default()["reclaimable"].clone();
        is_expected(&reclaimable)
    });
    waited.with_context(|| reclaimable.to_string())
}

#[test]
fn removed_file_shows_as_garbage_then_pending_delete() -> Result<()> {
    let builder = Cluster::builder()
        .faults()
        .meta_flag("--suspect-timeout", "60s")
        .meta_flag("--dead-timeout", "120s");
    // A new leader deletes nothing for a third of the lease.
    let builder = builder
        .meta_flag("--session-lease", "12s")
        .meta_flag("--trash-retention", "0s");
    let mut cluster = builder.meta_flag("--gc-grace", "1h").start()?;
    upload(&cluster, "/f", 1, 2 * CHUNK)?;
    cluster.dfsctl_ok(&["rm", "/f"])?;
    wait_reclaimable(
        &cluster,
        "the file's chunks count only as garbage",
        |reclaimable| {
            let garbage = &reclaimable["garbage"];
            let counts_match = garbage["chunks"] == 2
                && garbage["replicas"] == 6
                && garbage["replica_bytes"] == 6 * CHUNK;
            counts_match
                && reclaimable["pending_deletes"] == serde_json::json!([])
                && reclaimable["orphan_replicas"] == 0
                && reclaimable["uncommitted_bytes"] == 0
        },
    )?;
    let text = cluster.dfsctl(&["status"])?.stdout;
    ensure!(
        text.lines()
            .any(|line| line.contains("garbage") && line.contains("8.0 MiB in 2 chunks")),
        "{text}"
    );

    cluster.kill("storage-3")?;
    cluster.stop("meta-1")?;
    cluster.node("meta-1").set_flag("--gc-grace", "1s");
    cluster.start("meta-1")?;
    wait_reclaimable(
        &cluster,
        "only the killed node has pending deletes",
        |reclaimable| {
            let pending = &reclaimable["pending_deletes"][0];
            let counts_match = pending["node"] == "storage-3"
                && pending["replicas"] == 2
                && pending["bytes"] == 2 * CHUNK;
            counts_match
                && reclaimable["pending_deletes"][1].is_null()
                && reclaimable["garbage"]["chunks"] == 0
        },
    )?;
    cluster.start("storage-3")?;
    wait_reclaimable(&cluster, "no delete is pending", |reclaimable| {
        reclaimable["pending_deletes"] == serde_json::json!([])
    })?;
    cluster.finish([])
}

#[test]
fn orphans_of_killed_writer_show_in_status() -> Result<()> {
    let builder = Cluster::builder()
        .faults()
        .meta_flag("--suspect-timeout", "60s")
        .meta_flag("--dead-timeout", "120s");
    let mut cluster = builder.meta_flag("--write-quorum", "3").start()?;
    let mut mount = cluster.mount()?;
    let mut writer = files::start_writer(&mount.join("f"))?;
    let mut input = writer.stdin.take().context("a pipe")?;
    input.write_all(&files::noise(1, 3 * CHUNK))?;
    wait::until("every replica is stored", || {
        cluster.count_replicas().is_ok_and(|count| count >= 9)
    })?;
    mount.kill()?;
    drop(input);
    writer.wait()?;
    wait_reclaimable(&cluster, "the replicas count as orphans", |reclaimable| {
        // A slow upload may have been repeated, and the size of footers is only estimated.
        let replicas = cluster.count_replicas().unwrap_or(0);
        let is_near = |bytes: u64| bytes.abs_diff((replicas * CHUNK) as u64) < 1 << 20;
        // A primary deletes its replica if the client died before the acknowledgement.
        replicas >= 6
            && reclaimable["orphan_replicas"] == replicas
            && reclaimable["uncommitted_bytes"]
                .as_u64()
                .is_some_and(is_near)
    })?;
    let text = cluster.dfsctl(&["status"])?.stdout;
    ensure!(
        text.contains("MiB on storage nodes belongs to no file"),
        "{text}"
    );
    cluster.finish([])
}

#[test]
fn fsck_probes_disks_and_triggers_repair() -> Result<()> {
    let mut cluster = Cluster::builder().faults().expect_log("corrupt").start()?;
    upload(&cluster, "/d/one", 1, 2 * CHUNK)?;
    upload(&cluster, "/d/two", 2, CHUNK + 1)?;
    let clean = json(&run_expecting_code(
        &cluster,
        0,
        &["fsck", "--verify", "--json"],
    )?)?;
    ensure!(
        clean["files"] == 2 && clean["chunks"] == 4 && clean["replicas"] == 12,
        "{clean}"
    );
    // Files without chunks are skipped.
    let mount = cluster.mount()?;
    std::os::unix::fs::symlink("one", mount.join("d/link"))?;
    let made = std::process::Command::new("mkfifo")
        .arg(mount.join("d/pipe"))
        .status()?;
    ensure!(made.success(), "mkfifo: {made}");
    wait::until("special files are there", || {
        cluster
            .dfsctl(&["ls", "/d"])
            .is_ok_and(|output| output.stdout == "link\none\npipe\ntwo\n")
    })?;
    let clean = json(&run_expecting_code(&cluster, 0, &["fsck", "--json"])?)?;
    ensure!(clean["files"] == 2 && clean["lost"] == 0, "{clean}");
    let listed = json(&run_expecting_code(&cluster, 0, &["list", "--json"])?)?;
    ensure!(
        listed.as_array().is_some_and(|files| files.len() == 2),
        "{listed}"
    );
    ensure!(
        run_expecting_code(&cluster, 0, &["ls", "/d/one"])?.stdout == "/d/one\n",
        "`ls` of a file prints its absolute path"
    );
    // A replica disappears without the node noticing, and a bit flips in another one.
    let chunk_files = cluster.chunk_files("storage-3")?;
    fs::remove_file(&chunk_files[0].path)?;
    replicas::flip_bit(&chunk_files[1], 0)?;
    // A third replica cannot be read at all, as on a bad sector. The others must still be checked.
    fs::remove_file(&chunk_files[2].path)?;
    fs::create_dir(&chunk_files[2].path)?;
    let found = json(&run_expecting_code(
        &cluster,
        5,
        &["fsck", "/d", "--verify", "--json"],
    )?)?;
    ensure!(
        found["missing_replicas"] == 1 && found["corrupt_replicas"] == 2 && found["lost"] == 0,
        "{found}"
    );
    ensure!(
        found["unreachable"] == Value::Array(vec![]) && found["unconfirmed"] == 0,
        "{found}"
    );
    ensure!(
        found["findings"][0]["path"]
            .as_str()
            .is_some_and(|path| path.starts_with("/d/")),
        "{found}"
    );
    ensure!(
        found["findings"].to_string().contains("storage-3"),
        "{found}"
    );
    wait::until("the bad replicas are replaced", || {
        cluster
            .dfsctl(&["fsck", "--verify"])
            .is_ok_and(|output| output.code == 0)
    })?;
    let corrupt = wait::until_some("the corruption is in the event log", || {
        events(&cluster, "replica-corrupt").ok()?.pop()
    })?;
    ensure!(
        corrupt["fields"]["node"] == "storage-3" && corrupt["severity"] == "warning",
        "{corrupt}"
    );
    let repaired = wait::until_some("the repair is in the log", || {
        events(&cluster, "repair-progress").ok()?.pop()
    })?;
    ensure!(repaired["fields"]["live"] == 2, "{repaired}");
    let done = wait::until_some("the end of the repair is in the event log", || {
        events(&cluster, "repair-done").ok()?.pop()
    })?;
    ensure!(
        done["fields"]["chunks"]
            .as_u64()
            .is_some_and(|chunks| chunks > 0),
        "{done}"
    );
    cluster.finish([mount])
}

#[test]
fn fsck_and_explain_name_file_without_intact_replica() -> Result<()> {
    let cluster = Cluster::builder()
        .faults()
        .expect_log("the last live replica")
        .expect_log("corrupt")
        .start()?;
    upload(&cluster, "/lost", 1, 1000)?;
    upload(&cluster, "/kept", 2, 1000)?;
    for name in ["storage-1", "storage-2", "storage-3"] {
        replicas::flip_bit(&cluster.first_replica_of("/lost", name)?, 5)?;
    }
    let found = json(&run_expecting_code(
        &cluster,
        7,
        &["fsck", "--verify", "--json"],
    )?)?;
    ensure!(
        found["lost"] == 1 && found["findings"][0]["path"] == "/lost",
        "{found}"
    );
    let text = run_expecting_code(&cluster, 7, &["explain", "/lost", "--verify"])?.stdout;
    ensure!(
        text.starts_with("/lost: unavailable") && text.contains("NO GOOD REPLICA"),
        "{text}"
    );
    ensure!(
        !text.contains("being replaced"),
        "there is nothing to replace them with: {text}"
    );
    let fine = cluster.explain("/kept", &["--verify"])?;
    ensure!(
        (fine.starts_with("/kept: good") && fine.contains("3 good replicas"))
            || fine.starts_with("/kept: slow"),
        "{fine}"
    );
    let found = cluster.explain("/kept", &[])?;
    ensure!(
        (found.contains("3 replicas found") || found.starts_with("/kept: slow"))
            && !found.contains("3 good replicas"),
        "{found}"
    );
    cluster.finish([])
}

#[test]
fn fsck_is_clean_after_node_returns_wiped() -> Result<()> {
    let mut cluster = Cluster::builder().storages(4).faults().start()?;
    upload(&cluster, "/f", 1, 3 * CHUNK)?;
    cluster.wait_healthy()?;
    let mut victim = "";
    for name in ["storage-1", "storage-2", "storage-3", "storage-4"] {
        if !cluster.chunk_files(name)?.is_empty() {
            victim = name;
        }
    }
    cluster.kill(victim)?;
    fs::remove_dir_all(cluster.data_dir(victim))?;
    cluster.start(victim)?;
    cluster.remove_predecessor(victim)?;
    cluster.wait_alive(4)?;
    cluster.wait_healthy()?;
    let found = json(&run_expecting_code(
        &cluster,
        0,
        &["fsck", "--verify", "--json"],
    )?)?;
    ensure!(
        found["missing_replicas"] == 0 && found["unreachable"] == Value::Array(vec![]),
        "{found}"
    );
    cluster.explain("/f", &[])?;
    let replicas =
        &json(&run_expecting_code(&cluster, 0, &["stat", "/f", "--json"])?)?["layout"]["replicas"];
    ensure!(*replicas == serde_json::json!({ "3": 3 }), "{replicas}");
    cluster.finish([])
}

#[test]
fn fsck_reports_unreachable_nodes_and_never_hangs() -> Result<()> {
    // The replicas of a dead node would be missing.
    let mut cluster = Cluster::builder()
        .meta_flag("--dead-timeout", "60s")
        .faults()
        .start()?;
    upload(&cluster, "/f", 1, 3 * CHUNK)?;
    cluster.node("storage-2").signal(libc::SIGSTOP)?;
    let started_at = std::time::Instant::now();
    let output = cluster.dfsctl(&["--rpc-timeout", "1s", "fsck", "--json"])?;
    ensure!(
        started_at.elapsed() < wait::TIMEOUT,
        "it took {:?}",
        started_at.elapsed()
    );
    let found = json(&output)?;
    ensure!(found["unreachable"][0]["node"] == "storage-2", "{found}");
    ensure!(
        output.code == 8 && found["unconfirmed"] == 3 && found["under_replicated"] == 0,
        "{output:?}"
    );
    let explained = cluster.dfsctl(&["--rpc-timeout", "1s", "explain", "/f"])?;
    ensure!(
        explained.stdout.contains("cannot reach storage-2"),
        "{explained:?}"
    );
    cluster.node("storage-2").signal(libc::SIGCONT)?;
    cluster.wait_healthy()?;
    cluster.finish([])
}

#[test]
fn explain_names_the_node_that_readers_wait_for() -> Result<()> {
    let mut cluster = Cluster::builder().faults().start()?;
    upload(&cluster, "/f", 1, CHUNK)?;
    cluster.wait_healthy()?;
    let pid = cluster
        .node("storage-2")
        .pid()
        .context("the node is running")?;
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        // The node responds to all requests, but slowly.
        let pauser = scope.spawn(|| -> Result<()> {
            while !stop.load(Ordering::Relaxed) {
                process::send(pid, libc::SIGSTOP)?;
                thread::sleep(Duration::from_millis(600));
                process::send(pid, libc::SIGCONT)?;
                thread::sleep(Duration::from_millis(50));
            }
            Ok(())
        });
        let response = wait::until("`explain` names the slow node", || {
            let response = cluster.dfsctl(&["explain", "/f"]);
            response.is_ok_and(|response| {
                response.code == 5
                    && response.stdout.contains("/f: slow")
                    && response.stdout.contains("storage-2 took")
            })
        });
        stop.store(true, Ordering::Relaxed);
        pauser.join().expect("does not panic").and(response)
    })?;
    cluster.finish([])
}

#[test]
fn explain_names_the_users_and_the_replaced_content() -> Result<()> {
    // The leader learns of open files from session renewals.
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "12s")
        .start()?;
    let mount = cluster.mount()?;
    fs::write(mount.join("f"), b"first")?;
    fs::write(mount.join("f"), b"second!")?;
    let wait_for_user = |writing: bool| {
        wait::until_some("the leader knows the user", || {
            let response = json(&cluster.dfsctl(&["explain", "/f", "--json"]).ok()?).ok()?;
            (response["users"][0]["writing"] == writing).then_some(response)
        })
    };

    let reading = fs::File::open(mount.join("f"))?;
    let response = wait_for_user(false)?;
    ensure!(
        response["users"][0]["client"]
            .as_str()
            .is_some_and(|client| !client.is_empty()),
        "{response}"
    );
    let trash = response["trash"].as_array().context("trash entries")?;
    ensure!(
        trash.len() == 1 && trash[0]["size"] == 5 && trash[0]["reason"] == "replaced",
        "{response}"
    );
    let text = cluster.dfsctl(&["explain", "/f"])?.stdout;
    ensure!(text.contains("open in"), "{text}");
    drop(reading);

    let mut writer = files::start_writer(&mount.join("f"))?;
    let mut input = writer.stdin.take().context("a pipe")?;
    input.write_all(&files::noise(1, CHUNK + 1))?;
    wait_for_user(true)?;
    drop(input);
    ensure!(writer.wait()?.success(), "the file cannot be closed");
    cluster.finish([mount])
}

#[test]
fn explain_maps_between_files_and_chunks() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    upload(&cluster, "f", 1, CHUNK + 5)?;
    upload(&cluster, "empty", 2, 0)?;
    let explained =
        serde_json::from_str::<Value>(&cluster.explain("/f", &["--chunks", "--json"])?)?;
    let layout = explained["layout"].as_array().context("the layout")?;
    ensure!(
        layout.len() == 2 && layout[1]["length"] == 5 && layout[1]["offset"] == CHUNK,
        "{explained}"
    );
    ensure!(
        layout[0]["nodes"]
            .as_array()
            .is_some_and(|nodes| nodes.len() == 3),
        "{explained}"
    );
    let id = layout[1]["chunk"].as_str().context("an id")?;
    let chunk = json(&run_expecting_code(
        &cluster,
        0,
        &["explain", id, "--json"],
    )?)?;
    ensure!(
        chunk["path"] == "/f" && chunk["live"] == 3 && chunk["chunk_id"] == id,
        "{chunk}"
    );
    ensure!(
        run_expecting_code(&cluster, 0, &["explain", id])?
            .stdout
            .contains("/f")
    );
    // A chunk that no file references, and a file without chunks.
    let unreferenced_id = format!("{}-{}", "7".repeat(16), "7".repeat(64));
    for command in [
        &["explain", &unreferenced_id][..],
        &["repair", "now", &unreferenced_id],
    ] {
        run_expecting_code(&cluster, 3, command)?;
    }
    run_expecting_code(&cluster, 0, &["repair", "now", "/empty"])?;
    cluster.finish([])
}

#[test]
fn events_survive_failover_and_can_be_followed() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let log = cluster.dir().join("followed");
    let mut follow = cluster
        .command(&bins::path("dfsctl")?, "admin")
        .args([
            "--meta",
            &cluster.meta_addresses(),
            "events",
            "--follow",
            "--json",
            "-n",
            "1",
        ])
        .stdout(fs::File::create(&log)?)
        .stderr(Stdio::null())
        .spawn()?;
    wait::until("the newest event is printed", || {
        fs::read_to_string(&log).is_ok_and(|text| !text.is_empty())
    })?;
    let before = events(&cluster, "node-registered")?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    wait::until("a new leader is elected", || {
        cluster.leader().is_ok_and(|new| new != leader)
    })?;
    cluster.start(&leader)?;
    ensure!(
        events(&cluster, "node-registered")?.starts_with(&before),
        "events were lost with their leader"
    );
    let followed = || fs::read_to_string(&log).unwrap_or_default();
    wait::until("the election is reported", || {
        followed().lines().any(|line| {
            line.contains("\"leader-changed\"") && !line.contains(&format!("{leader} became"))
        })
    })?;
    follow.kill()?;
    follow.wait()?;
    let numbers: Vec<u64> = followed()
        .lines()
        .map(|line| {
            serde_json::from_str::<Value>(line)?["number"]
                .as_u64()
                .context("a number")
        })
        .collect::<Result<_>>()?;
    ensure!(
        numbers.windows(2).all(|pair| pair[0] < pair[1]),
        "{numbers:?}"
    );
    run_expecting_code(&cluster, 2, &["events", "--kind", "no-such-kind"])?;
    cluster.finish([])
}
