//! `-o ro,stale=TIME`: metadata reads that any node serves within a staleness bound.

use std::{
    collections::BTreeSet,
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, cluster, files, wait};
use serde_json::Value;

use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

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
fn queries_need_neither_a_frozen_node_nor_a_leader() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mut writer = cluster.mount()?;
    create_table(&writer)?;
    writer.stop()?;
    // Every query reaches a server, and the bound is far longer than the test.
    let reader = cluster.mount_with("ro,stale=30s,attr_timeout=0")?;
    query(&reader)?;

    let frozen = serving_node(&cluster, &reader)?;
    cluster.node(&frozen).signal(libc::SIGSTOP)?;
    query(&reader).context("with a frozen node")?;
    let serving = serving_node(&cluster, &reader)?;
    ensure!(serving != frozen);

    // One node of three cannot elect a leader, so a query that waited for one would fail.
    for name in ["meta-1", "meta-2", "meta-3"] {
        if name != serving {
            cluster.kill(name)?;
        }
    }
    query(&reader).context("without a quorum")?;
    cluster.finish([reader])
}

#[test]
fn new_leader_confirms_the_serving_node() -> Result<()> {
    let mut cluster = Cluster::builder().metas(3).faults().start()?;
    let mut writer = cluster.mount()?;
    create_table(&writer)?;
    writer.stop()?;
    let reader = cluster.mount_with("ro,stale=2s,attr_timeout=0")?;
    query(&reader)?;
    let leader = cluster.leader()?;
    cluster.kill(&leader)?;
    // Longer than the bound, so that the old leader's last confirmation runs out.
    let end = Instant::now() + Duration::from_secs(3);
    while Instant::now() < end {
        query(&reader)?;
    }
    query(&reader)?;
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
    /// `stale` plus `attr_timeout`. A call that starts this long after a commit must see it,
    /// however long the call itself takes.
    const BOUND: Duration = Duration::from_secs(3);

    let mut cluster = Cluster::builder().metas(3).start()?;
    let writer = cluster.mount()?;
    let reader = cluster.mount_with("ro,stale=2s,attr_timeout=1")?;
    for content in ["first", "the second"] {
        let before = fs::metadata(reader.join("f")).map(|found| found.len());
        ensure!(before.ok() != Some(content.len() as u64));
        files::write(&writer.join("f"), content.as_bytes())?;
        thread::sleep(BOUND);
        ensure!(fs::metadata(reader.join("f"))?.len() == content.len() as u64);
        ensure!(fs::read_to_string(reader.join("f"))? == content);
    }
    fs::remove_file(writer.join("f"))?;
    thread::sleep(BOUND);
    ensure!(!reader.join("f").try_exists()?);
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
