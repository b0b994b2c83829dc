//! Crash points between the storage nodes and the leader: chunk reports, repair, excess and corrupt
//! replicas.

use anyhow::{Context, Result, ensure};
use dfs_tests::{
    Cluster,
    replicas::{self, ReplicaKind, ReplicaLocation},
    wait,
};

use super::{CrashFixture, builder, count_replicas_and_temp_files, restart_after_crashes};

/// Kills a node and deletes two of its chunk files.
fn kill_and_delete_two_chunks(cluster: &mut Cluster, node: &str) -> Result<()> {
    cluster.kill(node)?;
    let chunks = cluster.chunk_files(node)?;
    ensure!(chunks.len() >= 2, "{node} has {} chunks", chunks.len());
    chunks
        .iter()
        .take(2)
        .try_for_each(|replica| Ok(std::fs::remove_file(&replica.path)?))
}

#[test]
fn interrupted_chunk_report_is_repeated() -> Result<()> {
    let mut case = CrashFixture::start(builder())?;
    case.write_many(10)?;
    case.cluster.wait_healthy()?;
    kill_and_delete_two_chunks(&mut case.cluster, "storage-1")?;
    case.cluster.arm("storage-1", "chunk-report-sent")?;
    case.restart_after_crash("storage-1", "chunk-report-sent")?;
    case.check()?;
    for point in ["chunk-report-compared", "chunk-report-applied"] {
        kill_and_delete_two_chunks(&mut case.cluster, "storage-1")?;
        // With this delay, the returning node is the only one that sends a full chunk report to
        // this leader.
        case.cluster
            .node("meta-1")
            .set_flag("--chunk-report-delay", "60s");
        case.cluster.arm("meta-1", point)?;
        case.cluster.wait_alive(2)?;
        case.cluster.start("storage-1")?;
        let meta = case.cluster.node("meta-1");
        meta.await_crash(point)?;
        meta.set_flag("--chunk-report-delay", "1s");
        meta.start()?;
        case.check()?;
    }
    case.finish()
}

#[test]
fn repair_and_trim_survive_each_crash_point() -> Result<()> {
    let builder = builder()
        .storages(4)
        .meta_flag("--suspect-timeout", "700ms")
        .meta_flag("--dead-timeout", "1500ms");
    let mut case = CrashFixture::start(builder)?;
    case.write_many(40)?;
    case.cluster.wait_healthy()?;
    // A node is dead, so the others re-replicate its chunks.
    case.cluster.arm("storage-1", "repair-copied")?;
    case.cluster.arm("storage-2", "replica-stored")?;
    case.cluster.arm("meta-1", "repair-reported")?;
    // Some nodes may have died already: if both replicas of a chunk restart at the same time,
    // repair starts without a grace period.
    case.cluster.kill("storage-4")?;
    restart_after_crashes(
        &mut case.cluster,
        vec![
            ("storage-1", "repair-copied"),
            ("storage-2", "replica-stored"),
            ("meta-1", "repair-reported"),
        ],
    )?;
    case.cluster.wait_alive(3)?;
    case.cluster.wait_healthy()?;
    // When the node returns, each of its chunks has an excess replica.
    case.cluster.arm("meta-1", "trim-confirmed")?;
    case.cluster.start("storage-4")?;
    for (point, next) in [
        ("trim-confirmed", Some("trim-recorded")),
        ("trim-recorded", None),
    ] {
        let meta = case.cluster.node("meta-1");
        meta.await_crash(point)?;
        match next {
            Some(next) => meta.arm(next)?,
            None => meta.start()?,
        }
    }
    case.finish()
}

/// Repeats a `dfsctl` command until it has made `node` die at `point`, and waits until all nodes
/// are alive. On a slow machine, a command may time out before it reaches the node. Its result does
/// not matter.
fn run_until_crash(
    case: &mut CrashFixture,
    node: &str,
    point: &str,
    command: &[&str],
) -> Result<()> {
    let args = [&["--deadline", "2s"], command].concat();
    wait::until(&format!("{node} dies"), || {
        case.cluster.node(node).ended().is_some() || case.cluster.dfsctl(&args).is_err()
    })?;
    case.restart_after_crash(node, point)
}

/// The next leader does not know which replica was being moved, and must still trim the right one.
#[test]
fn class_move_is_completed_after_leader_crash() -> Result<()> {
    let classes = ["ssd", "hdd", "hdd", "hdd"];
    let mut case = CrashFixture::start(builder().storages(4).storage_classes(&classes))?;
    while case.cluster.replicas("storage-1")?.len() < 4 {
        case.write()?;
    }
    case.cluster.wait_healthy()?;
    case.cluster.arm("meta-1", "trim-confirmed")?;
    let command = ["class", "set", "hdd"];
    run_until_crash(&mut case, "meta-1", "trim-confirmed", &command)?;
    let placed = ["wait", "placed", "--timeout", "90s"];
    case.cluster.dfsctl_ok(&placed)?;
    case.check()?;
    ensure!(case.cluster.replicas("storage-1")?.is_empty());
    case.cluster.finish([case.mount])
}

fn flip_bit(replica: &ReplicaLocation) -> Result<()> {
    Ok(replicas::flip_bit(replica, 4000)?)
}

#[test]
fn quarantine_and_repair_survive_each_crash_point() -> Result<()> {
    let mut case = CrashFixture::start(builder().expect_log("quarantined a corrupt replica"))?;
    for (point, kind) in [
        ("quarantine-renamed", ReplicaKind::File),
        ("replica-quarantined", ReplicaKind::Packed),
    ] {
        case.write_many(4)?;
        case.cluster.wait_healthy()?;
        let bad = case
            .cluster
            .replicas("storage-2")?
            .into_iter()
            .find(|replica| replica.kind == kind)
            .context("a chunk")?;
        case.cluster.arm("storage-2", point)?;
        case.cluster.wait_alive(3)?;
        flip_bit(&bad)?;
        run_until_crash(&mut case, "storage-2", point, &["fsck", "--verify"])?;
        wait::until("the corrupt replica is replaced", || {
            case.cluster
                .dfsctl(&["fsck", "--verify"])
                .is_ok_and(|output| output.code == 0)
        })?;
    }
    case.finish()
}

#[test]
fn last_replica_leaves_quarantine_despite_crash() -> Result<()> {
    let expected = [
        "quarantined a corrupt replica",
        "the last live replica of a chunk is corrupt",
    ];
    let mut case = CrashFixture::start(
        expected
            .into_iter()
            .fold(builder(), |builder, line| builder.expect_log(line)),
    )?;
    case.write()?;
    case.cluster.wait_healthy()?;
    for node in ["storage-1", "storage-2", "storage-3"] {
        case.cluster.replicas(node)?.iter().try_for_each(flip_bit)?;
    }
    // The command reports the corrupt replicas. Its result does not matter.
    case.cluster.dfsctl(&["fsck", "--verify"])?;
    let missing = |case: &CrashFixture, n| {
        case.cluster
            .status()
            .is_ok_and(|status| status["chunks"]["missing"] == n)
    };
    wait::until("all replicas are quarantined", || missing(&case, 1))?;
    // Simulates a transient error. The node verifies the replica again when it starts.
    let quarantined = replicas::quarantined(&case.cluster.data_dir("storage-2"))?;
    flip_bit(quarantined.first().context("a quarantined replica")?)?;
    case.cluster.arm("storage-2", "replica-reinstated")?;
    case.restart_after_crash("storage-2", "replica-reinstated")?;
    wait::until("the replica is live again", || missing(&case, 0))?;
    case.finish()
}

#[test]
fn scrub_resumes_after_crash() -> Result<()> {
    let mut case = CrashFixture::start(builder())?;
    case.write_many(20)?;
    case.cluster.wait_healthy()?;
    // The node dies when it checkpoints the first pass, or while it handles the scrub command.
    case.cluster.arm("storage-2", "scrub-verified")?;
    run_until_crash(
        &mut case,
        "storage-2",
        "scrub-verified",
        &["scrub", "start", "storage-2"],
    )?;
    case.cluster.dfsctl_ok(&["scrub", "start", "storage-2"])?;
    wait::until("the pass ends, and has read every chunk", || {
        let events =
            case.cluster
                .dfsctl_ok(&["events", "--json", "--kind", "scrub-pass", "-n", "0"]);
        let passes = events
            .ok()
            .and_then(|text| serde_json::from_str::<Vec<serde_json::Value>>(&text).ok());
        let read = |event: &serde_json::Value| event["fields"]["chunks"].as_u64() >= Some(20);
        passes.is_some_and(|passes| passes.iter().any(read))
    })?;
    case.finish()
}

#[test]
fn corrupt_replica_is_replaced_despite_leader_crash() -> Result<()> {
    let mut case = CrashFixture::start(builder().expect_log("quarantined a corrupt replica"))?;
    case.write_many(6)?;
    case.cluster.wait_healthy()?;
    let bad = case
        .cluster
        .replicas("storage-2")?
        .into_iter()
        .next()
        .context("a chunk")?;
    case.cluster.arm("meta-1", "corrupt-replica-dropped")?;
    case.cluster.wait_alive(3)?;
    flip_bit(&bad)?;
    // The command reports the corrupt replica.
    run_until_crash(
        &mut case,
        "meta-1",
        "corrupt-replica-dropped",
        &["fsck", "--verify"],
    )?;
    wait::until("the corrupt replica is detected again and replaced", || {
        case.cluster
            .dfsctl(&["fsck", "--verify"])
            .is_ok_and(|output| output.code == 0)
            && count_replicas_and_temp_files(&case.cluster)
                .is_ok_and(|count| count == 3 * case.acknowledged.len())
    })?;
    case.finish()
}
