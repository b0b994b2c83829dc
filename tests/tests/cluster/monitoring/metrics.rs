//! Metrics as Prometheus fetches them, from every process of a cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    net::TcpListener,
    os::unix::fs::FileExt as _,
};

use anyhow::{Context as _, Result, ensure};
pub(crate) use dfs_tests::metrics::MetricsPage;
use dfs_tests::{
    Builder, Cluster, DaemonMount, bins,
    files::{self, CHUNK, errno, noise},
    wait,
};
use serde_json::Value;

/// Address for the metrics of process `number` of a cluster.
pub(crate) fn address(cluster: &Cluster, number: usize) -> Result<String> {
    let meta = cluster.meta_address(1);
    let (host, _) = meta.rsplit_once(':').context("no port")?;
    Ok(format!("{host}:{}", 4200 + number))
}

/// A cluster that scrubs continuously, so that it exports every metric.
fn cluster() -> Result<(Cluster, BTreeMap<String, String>)> {
    start_with_metrics(
        Cluster::builder()
            .storage_flag("--scrub-interval", "1s")
            .faults(),
    )
}

/// Starts a cluster whose nodes serve metrics. Returns the metrics addresses by node name.
pub(crate) fn start_with_metrics(builder: Builder) -> Result<(Cluster, BTreeMap<String, String>)> {
    let mut cluster = builder.build()?;
    let names: Vec<String> = cluster.nodes().map(|node| node.name().to_owned()).collect();
    let mut addresses = BTreeMap::new();
    for (number, name) in names.into_iter().enumerate() {
        let address = address(&cluster, number)?;
        cluster.node(&name).set_flag("--metrics-listen", &address);
        addresses.insert(name, address);
    }
    cluster.start_all()?;
    Ok((cluster, addresses))
}

/// Checks that the leader's metrics agree with `dfsctl status --json`.
fn ensure_matches_status(page: &MetricsPage, status: &Value) -> Result<()> {
    let same = |series: &str, value: &Value| {
        let found = page.get(series)?;
        ensure!(
            value.as_f64() == Some(found),
            "{series} is {found}, but the status says {value}"
        );
        Ok(())
    };
    for class in ["missing", "endangered", "under_replicated"] {
        same(&format!("dfs_chunks_{class}"), &status["chunks"][class])?;
    }
    for (live, class) in ["0", "1", "2", "3", "4+"]
        .iter()
        .zip(status["replicas"].as_array().context("copies")?)
    {
        same(
            &format!("dfs_chunks{{live_replicas=\"{live}\"}}"),
            &class["chunks"],
        )?;
    }
    same("dfs_inodes", &status["inodes"])?;
    same("dfs_sessions", &status["sessions"])?;
    same(
        "dfs_repair_missing_replicas",
        &status["repair"]["missing_replicas"],
    )?;
    for node in status["nodes"].as_array().context("nodes")? {
        let name = node["name"].as_str().context("name")?;
        let state = node["state"].as_str().context("state")?;
        let labels = format!("node=\"{name}\",id=\"{}\"", node["id"]);
        same(
            &format!("dfs_node_used_bytes{{{labels}}}"),
            &node["used_bytes"],
        )?;
        same(
            &format!("dfs_node_capacity_bytes{{{labels}}}"),
            &node["capacity_bytes"],
        )?;
        ensure!(page.get(&format!("dfs_node_state{{{labels},state=\"{state}\"}}"))? == 1.0);
    }
    Ok(())
}

/// Waits until status and metrics agree, because they are not sampled at the same moment.
fn wait_metrics_match_status(cluster: &Cluster, leader: &str) -> Result<()> {
    let mut last = Ok(());
    let agreed = wait::until("metrics and status agree", || {
        last = MetricsPage::fetch(leader)
            .and_then(|page| ensure_matches_status(&page, &cluster.status()?));
        last.is_ok()
    });
    agreed.and(last)
}

#[test]
fn metrics_agree_with_status() -> Result<()> {
    let (mut cluster, addresses) = cluster()?;
    let mount_address = address(&cluster, 9)?;
    let mount = cluster.mount_with(&format!("metrics_listen={mount_address}"))?;
    let content = noise(1, 2 * CHUNK);
    files::write(&mount.join("f"), &content)?;
    // Direct I/O, because the written data is still in the page cache.
    files::sh(
        "dd if=\"$1\" of=/dev/null bs=1M iflag=direct",
        &[&mount.join("f")],
    )?;
    fs::create_dir(mount.join("d"))?;
    files::write(&mount.join("d/f"), b"x")?;
    ensure!(errno(fs::remove_dir(mount.join("d"))) == libc::ENOTEMPTY);
    cluster.wait_healthy()?;
    wait_metrics_match_status(&cluster, &addresses["meta-1"])?;

    let page = MetricsPage::fetch(&mount_address)?;
    let bytes = content.len() as f64;
    ensure!(page.get("dfs_mount_written_bytes_total")? == bytes + 1.0);
    ensure!(page.get("dfs_mount_read_bytes_total")? >= bytes);
    ensure!(page.get("dfs_mount_commits_total")? >= 2.0);
    ensure!(
        page.get("dfs_mount_operation_errors_total{operation=\"rmdir\",outcome=\"rejected\"}")?
            == 1.0
    );
    let stored =
        |name: &str| MetricsPage::fetch(&addresses[name])?.get("dfs_storage_written_bytes_total");
    ensure!(
        stored("storage-1")? + stored("storage-2")? + stored("storage-3")? >= 3.0 * (bytes + 1.0)
    );

    ensure_metrics_documented(&addresses, &mount_address)?;

    let status = cluster.status()?;
    let node = status["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|node| node["name"] == "storage-1");
    let dead = format!(
        "dfs_node_state{{node=\"storage-1\",id=\"{}\",state=\"dead\"}}",
        node.context("listed")?["id"]
    );
    cluster.kill("storage-1")?;
    wait::until("storage-1 is dead", || {
        let page = MetricsPage::fetch(&addresses["meta-1"]);
        page.is_ok_and(|page| page.get(&dead).is_ok())
    })?;
    wait_metrics_match_status(&cluster, &addresses["meta-1"])?;
    ensure!(MetricsPage::fetch(&addresses["meta-1"])?.get("dfs_chunks_under_replicated")? == 3.0);
    cluster.start("storage-1")?;
    cluster.wait_healthy()?;
    cluster.finish([mount])
}

#[test]
fn strided_reader_does_not_overfetch() -> Result<()> {
    let (mut cluster, addresses) = cluster()?;
    let writer = cluster.mount()?;
    let reader = cluster.mount()?;
    let content = noise(1, 16 * CHUNK);
    files::write(&writer.join("f"), &content)?;
    cluster.wait_healthy()?;
    let sent = || -> Result<f64> {
        let nodes = addresses
            .iter()
            .filter(|(name, _)| name.starts_with("storage"));
        nodes
            .map(|(_, address)| MetricsPage::fetch(address)?.get("dfs_storage_read_bytes_total"))
            .sum()
    };
    let before = sent()?;
    ensure!(reader.join("f").exists());
    let file = File::open(reader.join("f"))?;
    let mut piece = [0; 4 << 10];
    for at in (0..content.len()).step_by(512 << 10) {
        file.read_exact_at(&mut piece, at as u64)?;
        ensure!(piece == content[at..at + piece.len()], "at {at}");
    }
    // The kernel's read-ahead and hedged reads fetch more than the pieces.
    let fetched_bytes = sent()? - before;
    let file_bytes = content.len() as f64;
    println!("{fetched_bytes} of {file_bytes} bytes were fetched");
    ensure!(
        fetched_bytes < file_bytes / 2.0,
        "{fetched_bytes} of {file_bytes} bytes were fetched"
    );
    // A sequential reader fetches everything.
    ensure!(fs::read(reader.join("f"))? == content);
    cluster.finish([writer, reader])
}

/// Checks that docs/operations/monitoring.md lists exactly the metrics that exist, and that the
/// alerting rules use no others.
fn ensure_metrics_documented(
    addresses: &BTreeMap<String, String>,
    mount_address: &str,
) -> Result<()> {
    let text = fs::read_to_string(bins::repository().join("docs/operations/monitoring.md"))?;
    let (_, section) = text.split_once("### All metrics").context("the section")?;
    let rows = section
        .lines()
        .skip_while(|line| !line.starts_with('|'))
        .take_while(|line| line.starts_with('|'));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    let documented: BTreeSet<String> = cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .map(str::to_owned)
        .collect();
    let rules = fs::read_to_string(bins::repository().join("docs/operations/examples/alerts.yml"))?;
    let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let unknown: Vec<_> = words
        .filter(|word| word.starts_with("dfs_") && !documented.contains(*word))
        .collect();
    ensure!(unknown.is_empty(), "the alerting rules use {unknown:?}");
    let mut exported = BTreeSet::new();
    let all = || -> Result<BTreeSet<String>> {
        let pages = addresses
            .values()
            .map(String::as_str)
            .chain([mount_address])
            .map(MetricsPage::fetch);
        Ok(pages
            .collect::<Result<Vec<_>>>()?
            .into_iter()
            .flat_map(MetricsPage::into_names)
            .collect())
    };
    // A few appear only after the first scrub.
    let same = wait::until("the documented metrics are those that exist", || {
        exported = all().unwrap_or_default();
        exported == documented
    });
    let missing = exported.difference(&documented);
    let unknown = documented.difference(&exported);
    same.with_context(|| format!("not documented: {missing:?}, not exported: {unknown:?}"))
}

#[test]
fn server_starts_while_metrics_address_is_in_use() -> Result<()> {
    let mut cluster = Cluster::builder()
        .expect_log("retries until the address is free")
        .build()?;
    let mut taken = BTreeMap::new();
    for (number, name) in ["meta-1", "storage-1"].into_iter().enumerate() {
        let address = address(&cluster, number)?;
        cluster.node(name).set_flag("--metrics-listen", &address);
        taken.insert(name, (TcpListener::bind(&address)?, address));
    }
    cluster.start_all()?;
    for (name, (_, address)) in &taken {
        let mentions_address =
            |line: &str| line.contains("--metrics-listen") && line.contains(address);
        wait::until("the log names the option", || {
            fs::read_to_string(cluster.log(name)).is_ok_and(|log| log.lines().any(mentions_address))
        })?;
    }
    for (busy, address) in taken.into_values() {
        drop(busy);
        wait::until("metrics are served", || {
            MetricsPage::fetch(&address).is_ok()
        })?;
    }
    cluster.finish([])
}

#[test]
fn mount_metrics_survive_takeover() -> Result<()> {
    let expected = [
        "the FUSE server died; restarting it",
        "retries until the address is free",
    ];
    let cluster = expected
        .iter()
        .fold(Cluster::builder(), |builder, line| builder.expect_log(line))
        .start()?;
    let address = address(&cluster, 9)?;
    let mount = DaemonMount::start(&cluster, "m", &format!("metrics_listen={address}"))?;
    let wait_restart_count = |count: f64| {
        wait::until("the process serves metrics", || {
            MetricsPage::fetch(&address).is_ok_and(|page| {
                page.get("dfs_mount_restarts_total")
                    .is_ok_and(|it| it == count)
            })
        })
    };
    wait_restart_count(0.0)?;
    let killed = mount.kill_server()?;
    mount.until_served_by_another(killed)?;
    wait_restart_count(1.0)?;
    // During an upgrade, the old process still has the address while the new one starts.
    mount.upgrade()?;
    wait_restart_count(2.0)?;

    // A mount whose address is taken works, and serves metrics once it can.
    let other = DaemonMount::start(&cluster, "other", &format!("metrics_listen={address}"))?;
    files::write(&other.join("f"), b"x")?;
    ensure!(fs::read(mount.join("f"))? == b"x");
    mount.unmount()?;
    wait_restart_count(0.0)?;
    other.unmount()?;
    cluster.finish([])
}
