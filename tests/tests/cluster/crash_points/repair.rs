//! Crash points between the storage nodes and the leader: inventories, repairs, trims, bad copies.

use std::{
    fs::OpenOptions,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use dfs_tests::{Cluster, files, wait};

use super::{Case, back_in_any_order, builder, chunk_files};

/// The chunk files of a node, sorted.
fn chunks_of(cluster: &Cluster, node: &str) -> Result<Vec<PathBuf>> {
    let found = files::sh(
        "find \"$1/chunks\" -name '*.chunk' | sort",
        &[&cluster.data_dir(node)],
    )?;
    Ok(found.lines().map(PathBuf::from).collect())
}

/// Kills a node and deletes two of its chunk files.
fn lose_two(cluster: &mut Cluster, node: &str) -> Result<()> {
    cluster.kill(node)?;
    let chunks = chunks_of(cluster, node)?;
    ensure!(chunks.len() >= 2, "{node} has {} chunks", chunks.len());
    chunks
        .iter()
        .take(2)
        .try_for_each(|path| std::fs::remove_file(path).with_context(|| path.display().to_string()))
}

#[test]
fn an_inventory_that_was_cut_short_is_taken_again() -> Result<()> {
    let mut case = Case::start(builder())?;
    case.write_many(10)?;
    case.cluster.wait_healthy()?;
    lose_two(&mut case.cluster, "storage-1")?;
    case.cluster.arm("storage-1", "inventory-sent")?;
    case.back("storage-1", "inventory-sent")?;
    case.check()?;
    for point in ["inventory-compared", "inventory-applied"] {
        lose_two(&mut case.cluster, "storage-1")?;
        // With this delay, the returning node is the only one that sends an inventory to this leader.
        case.cluster
            .node("meta-1")
            .set_flag("--inventory-delay", "60s");
        case.cluster.arm("meta-1", point)?;
        case.cluster.wait_alive(2)?;
        case.cluster.start("storage-1")?;
        let meta = case.cluster.node("meta-1");
        meta.await_crash(point)?;
        meta.set_flag("--inventory-delay", "1s");
        meta.start()?;
        case.check()?;
    }
    case.finish()
}

#[test]
fn repairs_and_trims_go_on_whoever_dies_on_the_way() -> Result<()> {
    let builder = builder()
        .storages(4)
        .meta_flag("--suspect", "700ms")
        .meta_flag("--dead", "1500ms");
    let mut case = Case::start(builder)?;
    case.write_many(40)?;
    case.cluster.wait_healthy()?;
    // A node is dead, so the others replace its copies.
    case.cluster.arm("storage-1", "repair-copied")?;
    case.cluster.arm("storage-2", "replica-stored")?;
    case.cluster.arm("meta-1", "repair-heard")?;
    // Some nodes may have died already: if both holders of a chunk restart at the same time, it is copied without
    // waiting for them.
    case.cluster.kill("storage-4")?;
    back_in_any_order(
        &mut case.cluster,
        vec![
            ("storage-1", "repair-copied"),
            ("storage-2", "replica-stored"),
            ("meta-1", "repair-heard"),
        ],
    )?;
    case.cluster.wait_alive(3)?;
    case.cluster.wait_healthy()?;
    // When the node returns, each of its chunks has a surplus copy.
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

/// Repeats a `dfsctl` command until `node` has died of it at `point`, and waits until all nodes are alive. On a slow
/// machine, a command may give up before it reaches the node. Its result does not matter.
fn die_of(case: &mut Case, node: &str, point: &str, command: &[&str]) -> Result<()> {
    let args = [&["--deadline", "2s"], command].concat();
    wait::until(&format!("{node} dies"), || {
        case.cluster.node(node).ended().is_some() || case.cluster.dfsctl(&args).is_err()
    })?;
    case.back(node, point)
}

/// Flips one bit in the middle of a chunk file.
fn flip(path: &Path) -> Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, 4000)?;
    file.write_all_at(&[byte[0] ^ 1], 4000)?;
    Ok(())
}

#[test]
fn a_bad_copy_is_set_aside_and_replaced_whatever_step_is_the_last() -> Result<()> {
    let mut case = Case::start(builder().expect_log("a corrupt copy was set aside"))?;
    for point in ["quarantine-renamed", "copy-set-aside"] {
        case.write_many(4)?;
        case.cluster.wait_healthy()?;
        let bad = chunks_of(&case.cluster, "storage-2")?
            .into_iter()
            .next()
            .context("a chunk")?;
        case.cluster.arm("storage-2", point)?;
        case.cluster.wait_alive(3)?;
        flip(&bad)?;
        die_of(&mut case, "storage-2", point, &["fsck", "--verify"])?;
        wait::until("it is replaced", || {
            case.cluster
                .dfsctl(&["fsck", "--verify"])
                .is_ok_and(|output| output.code == 0)
        })?;
    }
    case.finish()
}

#[test]
fn the_last_copy_comes_back_from_quarantine_although_its_node_dies_over_it() -> Result<()> {
    let expected = [
        "a corrupt copy was set aside",
        "the last live copy of a chunk is bad",
    ];
    let mut case = Case::start(
        expected
            .into_iter()
            .fold(builder(), |builder, line| builder.expect_log(line)),
    )?;
    case.write()?;
    case.cluster.wait_healthy()?;
    for node in ["storage-1", "storage-2", "storage-3"] {
        chunks_of(&case.cluster, node)?
            .iter()
            .try_for_each(|path| flip(path))?;
    }
    // The command reports the bad copies. Its result does not matter.
    case.cluster.dfsctl(&["fsck", "--verify"])?;
    let missing = |case: &Case, n| {
        case.cluster
            .status()
            .is_ok_and(|status| status["chunks"]["missing"] == n)
    };
    wait::until("all are set aside", || missing(&case, 1))?;
    // As if the cause of the error had passed. The node reads the copy again when it starts.
    let kept = files::sh(
        "find \"$1/quarantine\" -name '*.bad'",
        &[&case.cluster.data_dir("storage-2")],
    )?;
    flip(Path::new(kept.trim()))?;
    case.cluster.arm("storage-2", "copy-reinstated")?;
    case.back("storage-2", "copy-reinstated")?;
    wait::until("it counts again", || missing(&case, 0))?;
    case.finish()
}

#[test]
fn a_scrub_goes_on_where_it_was() -> Result<()> {
    let mut case = Case::start(builder())?;
    case.write_many(20)?;
    case.cluster.wait_healthy()?;
    // The node dies when it records the progress of the first pass, or while it handles the order.
    case.cluster.arm("storage-2", "scrub-verified")?;
    die_of(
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
fn a_bad_copy_is_replaced_although_the_leader_dies_over_it() -> Result<()> {
    let mut case = Case::start(builder().expect_log("a corrupt copy was set aside"))?;
    case.write_many(6)?;
    case.cluster.wait_healthy()?;
    let bad = chunks_of(&case.cluster, "storage-2")?
        .into_iter()
        .next()
        .context("a chunk")?;
    case.cluster.arm("meta-1", "bad-copy-dropped")?;
    case.cluster.wait_alive(3)?;
    flip(&bad)?;
    // The command reports the bad copy.
    die_of(
        &mut case,
        "meta-1",
        "bad-copy-dropped",
        &["fsck", "--verify"],
    )?;
    wait::until("it is found again and replaced", || {
        case.cluster
            .dfsctl(&["fsck", "--verify"])
            .is_ok_and(|output| output.code == 0)
            && chunk_files(&case.cluster).is_ok_and(|count| count == 3 * case.stored.len())
    })?;
    case.finish()
}
