//! Metadata nodes with a long round trip between them, and default Raft settings.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, wait};

const METAS: [&str; 3] = ["meta-1", "meta-2", "meta-3"];
const HIGH_LATENCY: &str = "high latency to a metadata node";
/// The longest round trip that the default settings must support.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(150);

fn start() -> Result<Cluster> {
    // Default failure detection, because storage heartbeats are delayed too.
    Cluster::builder().metas(3).delay_proxies().start()
}

/// Counts the log lines of the metadata nodes for which `matches` is true.
fn count_lines(cluster: &Cluster, matches: impl Fn(&str) -> bool) -> usize {
    METAS
        .iter()
        .map(|name| fs::read_to_string(cluster.log(name)).unwrap_or_default())
        .map(|log| log.lines().filter(|line| matches(line)).count())
        .sum()
}

#[test]
fn writes_succeed_and_high_latency_is_reported() -> Result<()> {
    let cluster = start()?;
    for millis in [40, 120, ROUND_TRIP_MAX.as_millis().try_into()?] {
        cluster.set_meta_round_trip(Duration::from_millis(millis));
        for i in 0..3 {
            cluster.dfsctl_ok(&["mkdir", &format!("/{millis}-{i}")])?;
        }
    }
    wait::until("the latency is reported", || {
        count_lines(&cluster, |line| {
            line.contains("WARN") && line.contains(HIGH_LATENCY)
        }) > 0
    })?;
    wait::until("`status` reports the latency", || {
        cluster
            .dfsctl(&["status"])
            .is_ok_and(|status| status.stdout.contains("RAFT_LATENCY_HIGH"))
    })?;
    cluster.dfsctl_ok(&["mkdir", "/after-warning"])?;
    cluster.set_meta_round_trip(Duration::ZERO);
    wait::until("the recovery is reported", || {
        count_lines(&cluster, |line| line.contains("is normal again")) > 0
    })?;
    cluster.finish([])
}

#[test]
fn leader_is_elected_within_two_seconds_at_high_latency() -> Result<()> {
    let mut cluster = start()?;
    cluster.set_meta_round_trip(ROUND_TRIP_MAX);
    cluster.dfsctl_ok(&["mkdir", "/before"])?;
    let leader = cluster.leader()?;
    // Read the logs, because polling with dfsctl would add several round trips.
    let elections = |cluster: &Cluster| {
        count_lines(cluster, |line| {
            line.contains("metadata leader") && line.contains("meta-") && !line.contains(&leader)
        })
    };
    let before = elections(&cluster);
    cluster.kill(&leader)?;
    let killed = Instant::now();
    wait::until("another leader is elected", || elections(&cluster) > before)?;
    let elapsed = killed.elapsed();
    println!("a leader was elected after {elapsed:?}");
    ensure!(
        elapsed < Duration::from_secs(2),
        "the election took {elapsed:?}"
    );
    cluster.dfsctl_ok(&["mkdir", "/after"])?;
    cluster.set_meta_round_trip(Duration::ZERO);
    cluster.start(&leader)?;
    cluster.wait_alive(3)?;
    cluster.finish([])
}
