//! `-o ro,stale=TIME`: metadata reads that any node serves within a staleness bound.

use std::{
    collections::BTreeSet,
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, cluster, files, wait};
use serde_json::Value;

use crate::metrics::{MetricsPage, start_with_metrics};

const FILES: usize = 4;

fn create_table(writer: &Mount) -> Result<()> {
    fs::create_dir(writer.join("table"))?;
    for index in 0..FILES {
        files::write(&writer.join(format!("table/{index}")), b"rows")?;
    }
    Ok(())
}

/// Lists the table, and opens and reads each of its files.
fn query(reader: &Mount) -> Result<()> {
    let mut count = 0;
    for entry in fs::read_dir(reader.join("table"))? {
        ensure!(fs::read(entry?.path())? == b"rows");
        count += 1;
    }
    ensure!(count == FILES, "{count} files are listed");
    Ok(())
}

/// Runs queries for `duration`. None may fail or take a second.
fn query_without_pause(reader: &Mount, duration: Duration) -> Result<()> {
    let end = Instant::now() + duration;
    while Instant::now() < end {
        let started = Instant::now();
        query(reader)?;
        let elapsed = started.elapsed();
        ensure!(elapsed < Duration::from_secs(1), "a query took {elapsed:?}");
        thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Name of the node that `dfsctl mount status` shows.
fn serving_node(cluster: &Cluster, reader: &Mount) -> Result<String> {
    let path = reader.path().display().to_string();
    let output = cluster::dfsctl(&["mount", "status", "--json", &path])?;
    let status: Value = serde_json::from_str(&output.stdout)?;
    let address = &status[0]["report"]["metadata_node"];
    let number = (1..=3).find(|number| *address == cluster.meta_address(*number));
    Ok(format!(
        "meta-{}",
        number.with_context(|| status.to_string())?
    ))
}

#[test]
fn query_loop_does_not_pause_when_a_node_fails() -> Result<()> {
    // An election takes longer than the tolerated pause.
    let mut cluster = Cluster::builder()
        .metas(3)
        .meta_flag("--election-timeout-max", "2s")
        .faults()
        .start()?;
    let mut writer = cluster.mount()?;
    create_table(&writer)?;
    writer.stop()?;
    let reader = cluster.mount_with("ro,stale=5s")?;
    query(&reader)?;

    let frozen = serving_node(&cluster, &reader)?;
    cluster.node(&frozen).signal(libc::SIGSTOP)?;
    let outcome = query_without_pause(&reader, Duration::from_secs(1));
    cluster.node(&frozen).signal(libc::SIGCONT)?;
    outcome.context("with a frozen node")?;
    ensure!(serving_node(&cluster, &reader)? != frozen);

    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    // Longer than the bound, so the new leader must confirm the serving node.
    query_without_pause(&reader, Duration::from_secs(6)).context("without the leader")?;
    cluster.finish([reader])
}

#[test]
fn isolated_node_stops_serving_after_the_bound() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let writer = cluster.mount()?;
    create_table(&writer)?;
    let reader = cluster.mount_with("ro,stale=2s,timeout=1s")?;
    query(&reader)?;

    let isolated = serving_node(&cluster, &reader)?;
    let mut others = vec!["meta-1", "meta-2", "meta-3"];
    others.retain(|name| *name != isolated);
    for name in &others {
        cluster.node(name).signal(libc::SIGSTOP)?;
    }
    let within_bound = query(&reader);
    // The bound, and the read lease in case the node is the leader.
    thread::sleep(Duration::from_millis(2500));
    let after_bound = fs::File::open(reader.join("table/0")).map(drop);
    for name in &others {
        cluster.node(name).signal(libc::SIGCONT)?;
    }
    within_bound?;
    let errno = files::errno(after_bound);
    ensure!(errno == libc::EIO, "errno {errno}");

    wait::until("the mount to recover", || query(&reader).is_ok())?;
    cluster.finish([writer, reader])
}

#[test]
fn remote_changes_invalidate_cached_names_and_content() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).start()?;
    let writer = cluster.mount()?;
    let reader = cluster.mount_with("ro,stale=2s")?;
    let bound = Duration::from_secs(3);
    for content in ["first", "the second"] {
        let before = fs::metadata(reader.join("f")).map(|found| found.len());
        ensure!(before.ok() != Some(content.len() as u64));
        files::write(&writer.join("f"), content.as_bytes())?;
        wait::within("the new size", bound, || {
            fs::metadata(reader.join("f")).is_ok_and(|found| found.len() == content.len() as u64)
        })?;
        ensure!(fs::read_to_string(reader.join("f"))? == content);
    }
    fs::remove_file(writer.join("f"))?;
    wait::within("the removal", bound, || !reader.join("f").exists())?;
    cluster.finish([writer, reader])
}

#[test]
fn mounts_spread_over_the_followers() -> Result<()> {
    /// Each mount picks one of two followers at random, so all agree once in eight million runs.
    const MOUNTS_MAX: usize = 24;

    let (mut cluster, addresses) = start_with_metrics(Cluster::builder().metas(3))?;
    let writer = cluster.mount()?;
    create_table(&writer)?;
    let leader = cluster.leader()?;
    let mut serving = BTreeSet::new();
    for _ in 0..MOUNTS_MAX {
        let mut reader = cluster.mount_with("ro,stale=5s")?;
        query(&reader)?;
        reader.stop()?;
        for (name, address) in &addresses {
            let served =
                MetricsPage::fetch(address)?.sum("dfs_rpc_requests_total", r#"ReadDir",code="Ok""#);
            if *name != leader && served > 0.0 {
                serving.insert(name);
            }
        }
        if serving.len() == 2 {
            break;
        }
    }
    ensure!(serving.len() == 2, "only {serving:?} served listings");
    cluster.finish([writer])
}
