//! Idle mounts: their load on the metadata nodes, and how they begin a new term.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_tests::{Cluster, Mount, files, wait};

use super::coherence::{is_idle, wait_leased};
use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

const METAS: [&str; 3] = ["meta-1", "meta-2", "meta-3"];
/// Much shorter than the long poll of an idle mount, so that its end cannot satisfy a wait.
const PROMPTLY: Duration = Duration::from_secs(15);

fn wait_idle(mount: &Mount) -> Result<()> {
    wait::within("the mount is idle", wait::SEEN_WITHIN, || is_idle(mount))
}

/// Returns the number of requests that `nodes` have served for the methods that contain `method`.
fn served(addresses: &BTreeMap<String, String>, nodes: &[&str], method: &str) -> Result<u64> {
    let mut total = 0.0;
    for node in nodes {
        total += MetricsPage::fetch(&addresses[*node])?.sum("dfs_rpc_requests_total", method);
    }
    Ok(total as u64)
}

#[test]
fn idle_mounts_send_few_requests_and_follow_a_new_leader() -> Result<()> {
    const MOUNTS: u64 = 8;
    const SERVERS: u64 = 6;
    let (mut cluster, addresses) = start_with_metrics(Cluster::builder().metas(3).faults())?;
    let mounts: Vec<Mount> = (0..MOUNTS)
        .map(|_| cluster.mount())
        .collect::<Result<_>>()?;
    for mount in &mounts {
        files::names(mount.path())?;
    }
    mounts.iter().try_for_each(wait_idle)?;

    let counters = || -> Result<[u64; 4]> {
        Ok([
            served(&addresses, &METAS, "/RenewLeases")?,
            served(&addresses, &METAS, "/RenewSession")?,
            served(&addresses, &METAS, "/Refresh")?,
            served(&addresses, &METAS, "/GetAttr")?,
        ])
    };
    let started = Instant::now();
    let before = counters()?;
    thread::sleep(Duration::from_secs(6));
    let after = counters()?;
    let elapsed = started.elapsed();
    let rounds = |interval_s: u64| elapsed.as_secs() / interval_s + 1;
    let limits = [
        ("RenewLeases", MOUNTS * rounds(30)),
        ("RenewSession", MOUNTS * rounds(9)),
        ("Refresh", MOUNTS * rounds(60) + SERVERS * rounds(3)),
        // A long poll must not be mistaken for a frozen leader, which would start probes.
        ("GetAttr", 0),
    ];
    for (i, (method, limit)) in limits.into_iter().enumerate() {
        let count = after[i] - before[i];
        ensure!(count <= limit, "{count} {method} requests in {elapsed:?}");
    }

    let leader = cluster.leader()?;
    let successor = METAS.into_iter().find(|name| *name != leader);
    let successor = successor.context("no follower")?;
    let polls = || served(&addresses, &[successor], "/RenewLeases");
    let polls_before = polls()?;
    cluster.dfsctl_ok(&["meta", "transfer-leader", successor])?;
    wait::within("the mounts poll the new leader", PROMPTLY, || {
        polls().is_ok_and(|polls| polls >= polls_before + MOUNTS)
    })?;
    cluster.finish(mounts)
}

#[test]
fn idle_mount_sees_remote_changes_and_reacquires_its_lease() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let writer = cluster.mount()?;
    let reader = cluster.mount()?;
    wait_leased(&reader)?;
    ensure!(files::names(reader.path())?.is_empty());
    wait_idle(&reader)?;

    files::write(&writer.join("f"), b"x")?;
    fs::set_permissions(writer.path(), fs::Permissions::from_mode(0o751))?;
    ensure!(is_idle(&reader), "a remote change is not a use");
    ensure!(fs::metadata(reader.path())?.mode() & 0o777 == 0o751);
    ensure!(files::names(reader.path())? == ["f"]);
    wait_leased(&reader)?;
    ensure!(fs::read(reader.join("f"))? == b"x");
    cluster.finish([writer, reader])
}
