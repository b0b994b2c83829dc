//! Metadata nodes with a long round trip between them, and default Raft settings.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, wait};
use serde_json::Value;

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

/// With timeouts that are too short for the round trip, each candidate would start a new term
/// before the votes of its last one arrive. The simulation checks the duration of a failover, in
/// virtual time.
#[test]
fn failover_takes_few_elections_at_high_latency() -> Result<()> {
    let mut cluster = start()?;
    cluster.set_meta_round_trip(ROUND_TRIP_MAX);
    cluster.dfsctl_ok(&["mkdir", "/before"])?;
    let leader = cluster.leader()?;
    let term_before = term(&cluster)?;
    cluster.kill(&leader)?;
    cluster.dfsctl_ok(&["mkdir", "/after"])?;
    let elections = term(&cluster)? - term_before;
    // Two candidates can split the vote by chance.
    ensure!((1..=3).contains(&elections), "{elections} elections");
    cluster.set_meta_round_trip(Duration::ZERO);
    cluster.start(&leader)?;
    cluster.wait_alive(3)?;
    cluster.finish([])
}

/// The highest Raft term of the metadata nodes that respond.
fn term(cluster: &Cluster) -> Result<u64> {
    // The exit code reports the nodes that do not.
    let output = cluster.dfsctl(&["meta", "status", "--json"])?;
    let nodes: Vec<Value> =
        serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
    let terms = nodes.iter().filter_map(|node| node["term"].as_u64());
    terms.max().with_context(|| format!("{output:?}"))
}
