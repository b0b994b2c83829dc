//! Erasure coding with real nodes: space, degraded reads, rebuilding and administration.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{
        self, metadata_service_client::MetadataServiceClient,
        storage_service_client::StorageServiceClient,
    },
};
use dfs_rpc::{
    security::{Credentials, Dialer},
    transport,
};
use dfs_tests::{
    Builder, Cluster, Mount, bins, cluster,
    files::{self, CHUNK},
    replicas::{self, ReplicaLocation},
    rng::Rng,
    wait,
};
use dfs_types::{
    ChunkId, ClusterId, ErrorCode,
    credential::{AccessScope, Role},
};
use serde_json::Value;

use crate::monitoring::{
    metrics,
    metrics::{MetricsPage, start_with_metrics},
};

const MIB: usize = 1 << 20;
/// The size of the smallest chunks that are encoded.
pub(crate) const SMALL: usize = 256 << 10;
const READ_BYTES: &str = "dfs_storage_read_bytes_total";

/// Makes a cluster convert without a rate limit, and delete within seconds.
pub(crate) fn converting(builder: Builder) -> Builder {
    builder
        .meta_flag("--erasure-rate", "1G")
        .meta_flag("--session-lease", "5s")
        .meta_flag("--gc-grace", "1s")
        .meta_flag("--trim-grace", "1s")
        .meta_flag("--chunk-report-delay", "1s")
        .meta_flag("--trash-retention", "0s")
}

pub(crate) fn set_erasure(cluster: &Cluster, mode: &str) -> Result<()> {
    cluster.dfsctl_ok(&["erasure", "set", mode, "--after", "0", "--yes"])?;
    Ok(())
}

pub(crate) fn wait_encoded(cluster: &Cluster) -> Result<Value> {
    json(cluster, &["wait", "encoded", "--timeout", "90s"])
}

fn json(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    let output = cluster.dfsctl_ok(&[args, &["--json"]].concat())?;
    Ok(serde_json::from_str(&output)?)
}

fn storage(number: usize) -> String {
    format!("storage-{number}")
}

/// A cluster with a mount, and the files that it must have.
struct ErasureFixture {
    cluster: Cluster,
    /// It reads nothing from local files, so that the storage nodes count every byte.
    mount: Mount,
    metrics_addresses: BTreeMap<String, String>,
    nodes: usize,
    contents: BTreeMap<String, Vec<u8>>,
}

impl ErasureFixture {
    fn start(builder: Builder, nodes: usize) -> Result<Self> {
        let (mut cluster, mut metrics_addresses) =
            start_with_metrics(converting(builder).storages(nodes))?;
        let address = metrics::address(&cluster, 50)?;
        let options = format!("short_circuit=off,timeout=10s,metrics_listen={address}");
        metrics_addresses.insert("mount".to_owned(), address);
        Ok(Self {
            mount: cluster.mount_with(&options)?,
            cluster,
            metrics_addresses,
            nodes,
            contents: BTreeMap::new(),
        })
    }

    /// Starts a cluster whose chunks are [`SMALL`], in which no node is ever declared dead.
    fn with_small_chunks(nodes: usize) -> Result<Self> {
        let builder = Cluster::builder().meta_flag("--chunk-size", "256K");
        Self::start(builder.meta_flag("--dead-timeout", "1h").faults(), nodes)
    }

    fn write(&mut self, name: &str, length: usize) -> Result<()> {
        let content = files::noise(self.contents.len() as u64, length);
        files::write(&self.mount.join(name), &content)?;
        self.contents.insert(name.to_owned(), content);
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<()> {
        self.contents.remove(name);
        Ok(fs::remove_file(self.mount.join(name))?)
    }

    /// Sets the cluster's policy, and returns the number of stripes after the conversion.
    fn encode(&self, mode: &str) -> Result<u64> {
        self.cluster.wait_healthy()?;
        set_erasure(&self.cluster, mode)?;
        let status = wait_encoded(&self.cluster)?;
        status["stripes"].as_u64().context("no number of stripes")
    }

    /// Reads every file with empty caches.
    fn read_all(&mut self) -> Result<()> {
        self.mount.remount()?;
        for (name, content) in &self.contents {
            let actual = fs::read(self.mount.join(name)).with_context(|| name.clone())?;
            ensure!(actual == *content, "{name} differs");
        }
        Ok(())
    }

    /// The bytes on the disks per byte of the files.
    fn overhead(&self) -> Result<f64> {
        let mut stored = 0;
        for node in 1..=self.nodes {
            for replica in self.cluster.chunk_files(&storage(node))? {
                stored += fs::metadata(&replica.path)?.len();
            }
        }
        let data: usize = self.contents.values().map(Vec::len).sum();
        Ok(stored as f64 / data as f64)
    }

    fn wait_for_overhead(&self, limit: f64) -> Result<()> {
        let has_settled = || self.overhead().is_ok_and(|overhead| overhead <= limit);
        wait::until("the space has settled", has_settled)
            .with_context(|| format!("the overhead is {:?}", self.overhead()))
    }

    fn metric(&self, process: &str, series: &str) -> Result<usize> {
        Ok(MetricsPage::fetch(&self.metrics_addresses[process])?.get(series)? as usize)
    }

    /// Adds up a metric over all storage nodes but those that are `down`.
    fn storage_metric(&self, series: &str, down: &[&str]) -> Result<usize> {
        let names = (1..=self.nodes).map(storage);
        let running = names.filter(|name| !down.contains(&name.as_str()));
        running.map(|name| self.metric(&name, series)).sum()
    }

    /// Returns the node and the location of the only replica of a file's first chunk.
    fn first_chunk_of(&self, name: &str) -> Result<(String, ReplicaLocation)> {
        let path = format!("/{name}");
        let mut holders = (1..=self.nodes).map(storage).filter_map(|node| {
            let replica = self.cluster.first_replica_of(&path, &node).ok()?;
            Some((node, replica))
        });
        let found = holders.next().context("no replica")?;
        ensure!(holders.next().is_none(), "{name} is replicated");
        Ok(found)
    }

    /// Returns the path of the backup.
    fn back_up_metadata(&self) -> Result<String> {
        let backup = self.cluster.scratch()?.join("backup").display().to_string();
        self.cluster.dfsctl_ok(&["meta", "backup", &backup])?;
        Ok(backup)
    }

    /// Replaces the metadata with `backup`, and waits for the `running` storage nodes.
    fn restore_metadata(&mut self, backup: &str, running: usize) -> Result<()> {
        self.mount.kill()?;
        self.cluster.kill("meta-1")?;
        let data = self.cluster.data_dir("meta-1");
        fs::remove_dir_all(&data)?;
        let args = [
            "restore",
            "--from",
            backup,
            "--data-dir",
            &data.display().to_string(),
            "--advertise",
            &self.cluster.meta_address(1),
            &self.cluster.credentials_option("meta-1"),
        ];
        let restored = cluster::run(&bins::path("dfs-meta")?, &args)?;
        ensure!(restored.code == 0, "{restored:?}");
        self.cluster.start("meta-1")?;
        self.cluster.wait_alive(running)?;
        self.mount.start_again()
    }

    fn finish(mut self) -> Result<()> {
        self.read_all()?;
        self.cluster.wait_healthy()?;
        self.cluster.dfsctl_ok(&["fsck", "--verify"])?;
        self.cluster.finish([self.mount])
    }
}

fn check_space(mode: &str, nodes: usize) -> Result<()> {
    const FILES: usize = 64;
    let mut case = ErasureFixture::start(Cluster::builder(), nodes)?;
    // The number of chunks is no multiple of K.
    case.write("large", 23 * CHUNK)?;
    case.encode(mode)?;
    ensure!(case.overhead()? <= 1.55, "large: {}", case.overhead()?);
    case.read_all()?;
    case.remove("large")?;
    wait::until("the stripes of the large file are deleted", || {
        case.cluster.count_replicas().is_ok_and(|count| count == 0)
    })?;

    for number in 0..FILES {
        case.write(&number.to_string(), MIB)?;
    }
    case.encode(mode)?;
    case.wait_for_overhead(1.55)?;
    let mut rng = Rng::new(1, 0);
    while case.contents.len() > FILES / 2 {
        let index = usize::try_from(rng.below(case.contents.len() as u64))?;
        let name = case.contents.keys().nth(index).cloned();
        case.remove(&name.context("no file")?)?;
    }
    case.wait_for_overhead(1.8)?;
    wait_encoded(&case.cluster)?;
    case.finish()
}

#[test]
fn data_takes_half_the_space_at_4_2() -> Result<()> {
    check_space("4+2", 6)
}

#[test]
fn data_takes_half_the_space_at_6_3() -> Result<()> {
    check_space("6+3", 9)
}

#[test]
fn every_byte_is_read_with_each_pair_of_nodes_down() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(7)?;
    case.write("large", 28 * SMALL)?;
    ensure!(case.encode("4+2")? == 7);
    for first in 1..7 {
        case.cluster.kill(&storage(first))?;
        for second in first + 1..=7 {
            case.cluster.kill(&storage(second))?;
            case.read_all()
                .with_context(|| format!("without nodes {first} and {second}"))?;
            case.cluster.start(&storage(second))?;
            case.cluster.wait_alive(6)?;
        }
        case.cluster.start(&storage(first))?;
        case.cluster.wait_alive(7)?;
    }
    case.finish()
}

#[test]
fn small_read_moves_little_data_with_and_without_its_node() -> Result<()> {
    const PAGE: usize = 4096;
    let builder = Cluster::builder().meta_flag("--dead-timeout", "1h");
    let mut case = ErasureFixture::start(builder.faults(), 6)?;
    case.write("f", 4 * CHUNK)?;
    ensure!(case.encode("4+2")? == 1);
    let (holder, _) = case.first_chunk_of("f")?;
    case.mount.remount()?;
    // Returns the requests of the mount, the bytes that it has received, and those that nodes have
    // read.
    let read_page = |case: &ErasureFixture, page: usize, down: &[&str]| -> Result<[usize; 3]> {
        let counters = || -> Result<[usize; 3]> {
            Ok([
                case.metric("mount", "dfs_mount_storage_requests_total")?,
                case.metric("mount", "dfs_mount_storage_bytes_total")?,
                case.storage_metric(READ_BYTES, down)?,
            ])
        };
        let file = File::open(case.mount.join("f"))?;
        let before = counters()?;
        let mut data = [0; PAGE];
        file.read_exact_at(&mut data, (page * PAGE) as u64)?;
        ensure!(data == case.contents["f"][page * PAGE..][..PAGE]);
        let after = counters()?;
        Ok([0, 1, 2].map(|i| after[i] - before[i]))
    };
    let [requests, received, read] = read_page(&case, 301, &[])?;
    ensure!(
        requests == 1 && received <= 2 * PAGE && read <= 2 * PAGE,
        "{requests} {received} {read}"
    );
    case.cluster.kill(&holder)?;
    let [_, received, read] = read_page(&case, 703, &[&holder])?;
    ensure!(
        read >= 4 * PAGE && received + read <= 5 * 2 * PAGE,
        "{received} {read}"
    );
    case.cluster.start(&holder)?;
    case.finish()
}

#[test]
fn frozen_and_corrupt_nodes_are_bypassed() -> Result<()> {
    let builder = Cluster::builder()
        .meta_flag("--chunk-size", "256K")
        .meta_flag("--suspect-timeout", "10m")
        .meta_flag("--dead-timeout", "1h")
        .expect_log("corrupt")
        .expect_log("checksum");
    let mut case = ErasureFixture::start(builder.faults(), 7)?;
    case.write("f", 16 * SMALL)?;
    case.encode("4+2")?;
    let (holder, replica) = case.first_chunk_of("f")?;
    replicas::flip_bit(&replica, 5)?;
    let frozen = storage(if holder == storage(1) { 2 } else { 1 });
    case.cluster.node(&frozen).signal(libc::SIGSTOP)?;
    let read = case.read_all();
    case.cluster.node(&frozen).signal(libc::SIGCONT)?;
    read?;
    wait::until("the corrupt member is rebuilt", || {
        case.cluster.dfsctl_ok(&["fsck", "--verify"]).is_ok()
    })?;
    case.finish()
}

#[test]
fn scrub_finds_missing_members() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(3)?;
    case.write("f", 12 * SMALL)?;
    case.encode("2+1")?;
    for replica in case.cluster.chunk_files("storage-1")? {
        fs::remove_file(replica.path)?;
    }
    case.cluster.dfsctl_ok(&["scrub", "start"])?;
    wait::until("the members are rebuilt", || {
        case.cluster.count_replicas().is_ok_and(|count| count == 18)
    })?;
    case.finish()
}

#[test]
fn rebuilding_reads_k_chunks_per_stripe() -> Result<()> {
    let builder = Cluster::builder()
        .meta_flag("--chunk-size", "256K")
        .meta_flag("--suspect-timeout", "3s")
        .meta_flag("--dead-timeout", "6s");
    let mut case = ErasureFixture::start(builder.faults(), 8)?;
    case.write("f", 48 * SMALL)?;
    let stripes = usize::try_from(case.encode("4+2")?)?;
    // Placement is random. The two fullest nodes have at least a quarter of all members, and thus
    // both have one of some stripe.
    let mut nodes = Vec::new();
    for name in (1..=8).map(storage) {
        nodes.push((case.cluster.replicas(&name)?.len(), name));
    }
    nodes.sort_unstable();
    let names: Vec<&str> = nodes.iter().map(|(_, name)| name.as_str()).collect();
    let (survivors, down) = names.split_at(6);
    let before = case.storage_metric(READ_BYTES, down)?;
    for node in down {
        case.cluster.kill(node)?;
    }
    wait::until("the six other nodes have all members", || {
        let counts = survivors.iter().map(|node| case.cluster.replicas(node));
        counts.flatten().map(|held| held.len()).eq([stripes; 6])
    })?;
    let read = case.storage_metric(READ_BYTES, down)? - before;
    ensure!(
        read <= stripes * 4 * SMALL,
        "{read} bytes for {stripes} stripes"
    );

    // The rebuilt members are enough to survive the next two failures.
    case.cluster.dfsctl_ok(&["wait", "replicated"])?;
    for node in &survivors[..2] {
        case.cluster.kill(node)?;
    }
    case.read_all()?;
    for node in down.iter().chain(&survivors[..2]) {
        case.cluster.start(node)?;
    }
    case.wait_for_overhead(1.55)?;
    case.finish()
}

#[test]
fn loss_beyond_the_parity_is_eio_for_the_lost_chunks_only() -> Result<()> {
    let builder = Cluster::builder()
        .meta_flag("--chunk-size", "256K")
        .expect_log("chunk")
        .expect_log("corrupt");
    let mut case = ErasureFixture::start(builder.faults(), 6)?;
    let names = ["a", "b", "c", "d"];
    for name in names {
        case.write(name, SMALL)?;
    }
    ensure!(case.encode("4+2")? == 1);
    // All at once, or the first would be rebuilt before the last is lost.
    let lost = names[..3].iter().map(|name| case.first_chunk_of(name));
    for (_, replica) in lost.collect::<Result<Vec<_>>>()? {
        replicas::flip_bit(&replica, 5)?;
    }
    case.mount.remount()?;
    for name in &names[..3] {
        let errno = files::errno(fs::read(case.mount.join(name)));
        ensure!(errno == libc::EIO, "{name}: errno {errno}");
    }
    ensure!(fs::read(case.mount.join("d"))? == case.contents["d"]);
    let fsck = case.cluster.dfsctl(&["fsck", "--verify"])?;
    let is_reported_lost = |name: &str| {
        let mut lines = fsck.stdout.lines();
        lines.any(|line| line.contains(&format!("/{name}")) && line.contains("NO GOOD REPLICA"))
    };
    ensure!(
        fsck.code != 0 && names.map(is_reported_lost) == [true, true, true, false],
        "{fsck:?}"
    );
    for name in &names[..3] {
        case.remove(name)?;
    }
    // The survivor gets new parity in a stripe of its own.
    case.wait_for_overhead(3.1)?;
    case.finish()
}

#[test]
fn policy_is_checked_previewed_and_reversible() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(4)?;
    fs::create_dir(case.mount.join("cold"))?;
    case.write("cold/f", 8 * SMALL)?;
    case.write("hot", 2 * SMALL)?;
    case.cluster.wait_healthy()?;
    let set = |cluster: &Cluster, args: &[&str]| {
        cluster.dfsctl(&[&["policy", "set", "/cold", "--erasure"], args].concat())
    };
    let too_wide = set(&case.cluster, &["4+2"])?;
    ensure!(
        too_wide.code != 0 && too_wide.stderr.contains("needs 6 storage nodes"),
        "{too_wide:?}"
    );
    let weaker = set(&case.cluster, &["2+1"])?;
    ensure!(
        weaker.code != 0 && weaker.stderr.contains("--yes"),
        "{weaker:?}"
    );
    fs::create_dir(case.mount.join("safe"))?;
    case.cluster
        .dfsctl_ok(&["policy", "set", "/safe", "--replicas", "4"])?;
    let inherited = case.cluster.dfsctl(&["erasure", "set", "2+2"])?;
    ensure!(
        inherited.code != 0 && inherited.stderr.contains("in /safe"),
        "{inherited:?}"
    );
    let preview = set(&case.cluster, &["2+2", "--dry-run"])?;
    ensure!(preview.stdout.contains("saves 2.0 MiB"), "{preview:?}");

    ensure!(set(&case.cluster, &["2+2"])?.code == 0);
    let warm = case
        .cluster
        .dfsctl(&["wait", "encoded", "--timeout", "1s"])?;
    ensure!(
        warm.code != 0 && warm.stderr.contains("too new"),
        "{warm:?}"
    );
    ensure!(set(&case.cluster, &["2+2", "--erasure-after", "0"])?.code == 0);
    ensure!(wait_encoded(&case.cluster)?["stripes"] == 4);
    ensure!(case.cluster.count_replicas()? == 16 + 6);
    let explained = case.cluster.explain("/cold/f", &[])?;
    ensure!(
        explained.contains("8 are in intact stripes") || explained.starts_with("/cold/f: slow"),
        "{explained}"
    );

    // A snapshot keeps the members that an overwrite replaces.
    case.cluster
        .dfsctl_ok(&["snapshot", "create", "/cold", "before"])?;
    let original = case.contents["cold/f"].clone();
    case.write("cold/f", 8 * SMALL)?;
    case.cluster.wait_healthy()?;
    ensure!(wait_encoded(&case.cluster)?["stripes"] == 8);
    case.contents
        .insert("cold/.snapshot/before/f".to_owned(), original);
    case.read_all()?;

    ensure!(set(&case.cluster, &["3+1", "--yes"])?.code == 0);
    ensure!(wait_encoded(&case.cluster)?["data_bytes"].as_u64() >= Some(15 * SMALL as u64));
    case.read_all()?;
    ensure!(set(&case.cluster, &["off"])?.code == 0);
    ensure!(wait_encoded(&case.cluster)?["stripes"] == 0);
    wait::until("the parity is deleted", || {
        case.cluster
            .count_replicas()
            .is_ok_and(|count| count == 3 * 18)
    })?;
    case.finish()
}

#[test]
fn drain_and_rebalance_copy_members() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(5)?;
    case.write("f", 40 * SMALL)?;
    let stripes = usize::try_from(case.encode("2+2")?)?;
    let held = case.cluster.replicas("storage-1")?.len();
    let before = case.storage_metric(READ_BYTES, &[])?;
    case.cluster.dfsctl_ok(&["node", "drain", "storage-1"])?;
    wait::until("the other nodes have all members", || {
        let counts = (2..=5).map(|node| case.cluster.replicas(&storage(node)));
        counts.flatten().map(|held| held.len()).eq([stripes; 4])
    })?;
    let read = case.storage_metric(READ_BYTES, &[])? - before;
    ensure!(read <= held * SMALL, "{read} bytes for {held} members");
    let too_few = case
        .cluster
        .dfsctl(&["node", "drain", "storage-2", "--yes"])?;
    ensure!(
        too_few.stdout.contains("stripes of 2+2 need 4 nodes"),
        "{too_few:?}"
    );
    case.cluster
        .wait_for_check("ERASURE_POLICY_UNMET", "cluster")?;

    for node in ["storage-1", "storage-2"] {
        case.cluster.dfsctl_ok(&["node", "undrain", node])?;
    }
    case.wait_for_overhead(2.05)?;
    case.cluster.wait_healthy()?;
    case.cluster.dfsctl_ok(&["rebalance", "start"])?;
    wait::until("the cluster is balanced", || {
        let status = json(&case.cluster, &["rebalance", "status"]);
        status.is_ok_and(|status| status["running"] == false && status["balanced"] == true)
    })?;
    case.wait_for_overhead(2.05)?;
    ensure!(case.storage_metric("dfs_storage_decoded_bytes_total", &[])? == 0);
    case.cluster.wait_healthy()?;
    // No two members share a node, whichever copy was trimmed.
    for pair in [["storage-1", "storage-2"], ["storage-3", "storage-4"]] {
        pair.iter().try_for_each(|node| case.cluster.kill(node))?;
        case.read_all()?;
        pair.iter().try_for_each(|node| case.cluster.start(node))?;
        case.cluster.wait_alive(5)?;
    }
    case.finish()
}

#[test]
fn full_cluster_is_converted_and_repacked() -> Result<()> {
    let builder = Cluster::builder()
        .meta_flag("--chunk-size", "256K")
        .storage_flag("--capacity", "12MiB")
        .storage_flag("--reserve", "2MiB")
        .expect_log("space");
    let mut case = ErasureFixture::start(builder.faults(), 6)?;
    let fill = |case: &mut ErasureFixture, prefix: &str| {
        let failed = (0..1000).find(|n| case.write(&format!("{prefix}{n}"), SMALL).is_err());
        failed.context("the cluster does not fill up")
    };
    let replicated = fill(&mut case, "a")?;
    set_erasure(&case.cluster, "4+2")?;
    case.wait_for_overhead(1.6)?;
    let added = fill(&mut case, "b")?;
    ensure!(added >= replicated / 3, "{replicated} files, then {added}");
    // Every stripe keeps some data, so only repacking frees space.
    let names: Vec<String> = case.contents.keys().step_by(2).cloned().collect();
    for name in names {
        case.remove(&name)?;
    }
    case.wait_for_overhead(1.8)?;
    wait_encoded(&case.cluster)?;
    case.finish()
}

#[test]
fn backup_from_before_the_conversion_restores_every_file() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(4)?;
    case.write("encoded", 4 * SMALL)?;
    case.encode("2+2")?;
    case.cluster
        .dfsctl_ok(&["erasure", "set", "2+2", "--after", "1h"])?;
    case.write("replicated", 4 * SMALL)?;
    case.cluster.wait_healthy()?;
    let backup = case.back_up_metadata()?;
    fs::remove_file(case.mount.join("encoded"))?;
    case.encode("3+1")?;

    case.restore_metadata(&backup, 4)?;
    case.cluster.dfsctl_ok(&["wait", "replicated"])?;
    case.read_all()?;
    case.cluster
        .dfsctl_ok(&["meta", "restore-finish", "--yes"])?;
    case.finish()
}

#[test]
fn backup_from_before_the_conversion_survives_two_lost_nodes() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(6)?;
    case.write("f", 24 * SMALL)?;
    case.cluster.wait_healthy()?;
    let backup = case.back_up_metadata()?;
    ensure!(case.encode("4+2")? == 6);
    let lost = ["storage-1", "storage-2"];
    lost.iter().try_for_each(|node| case.cluster.kill(node))?;
    case.restore_metadata(&backup, 4)?;
    case.read_all()?;
    lost.iter().try_for_each(|node| case.cluster.start(node))?;
    case.cluster.wait_alive(6)?;
    case.cluster
        .dfsctl_ok(&["meta", "restore-finish", "--yes"])?;
    case.finish()
}

#[test]
fn damage_in_different_columns_loses_nothing() -> Result<()> {
    let builder = Cluster::builder()
        .meta_flag("--chunk-size", "256K")
        .expect_log("chunk")
        .expect_log("corrupt");
    let mut case = ErasureFixture::start(builder.faults(), 6)?;
    let names = ["a", "b", "c", "d"];
    for name in names {
        case.write(name, SMALL)?;
    }
    ensure!(case.encode("4+2")? == 1);
    case.wait_for_overhead(1.55)?;
    let damaged = names.iter().map(|name| case.first_chunk_of(name));
    for (column, (_, replica)) in (0..).zip(damaged.collect::<Result<Vec<_>>>()?) {
        replicas::flip_bit(&replica, column * 4096)?;
    }
    case.read_all()?;
    wait::until("the members are reassembled", || {
        case.cluster.dfsctl_ok(&["fsck", "--verify"]).is_ok()
    })?;
    case.finish()
}

#[test]
fn node_with_the_remains_of_a_missing_chunk_is_not_removed() -> Result<()> {
    let builder = Cluster::builder()
        .meta_flag("--chunk-size", "256K")
        .expect_log("chunk")
        .expect_log("corrupt");
    let mut case = ErasureFixture::start(builder.faults(), 4)?;
    case.write("a", SMALL)?;
    case.write("b", SMALL)?;
    ensure!(case.encode("2+1")? == 1);
    case.wait_for_overhead(1.55)?;
    let (node, first) = case.first_chunk_of("a")?;
    let (_, second) = case.first_chunk_of("b")?;
    replicas::flip_bit(&first, 5)?;
    replicas::flip_bit(&second, 5)?;
    case.cluster.dfsctl(&["fsck", "--verify"])?;
    wait::until("both members are quarantined", || {
        let status = case.cluster.dfsctl(&["status"]);
        status.is_ok_and(|status| status.stdout.contains("2 corrupt replicas"))
    })?;

    let drain = case.cluster.dfsctl_ok(&["node", "drain", &node, "--yes"])?;
    ensure!(drain.contains("the drain cannot end"), "{drain}");
    let removal = case.cluster.dfsctl(&["node", "remove", &node])?;
    ensure!(
        removal.code != 0 && removal.stderr.contains("1 corrupt replica in quarantine"),
        "{removal:?}"
    );
    case.cluster.dfsctl_ok(&["node", "undrain", &node])?;
    case.remove("a")?;
    case.remove("b")?;
    case.finish()
}

#[test]
fn deleted_data_frees_space_while_a_node_is_dead() -> Result<()> {
    let builder = Cluster::builder().meta_flag("--chunk-size", "256K");
    let mut case = ErasureFixture::start(builder.faults(), 6)?;
    for number in 0..24 {
        case.write(&number.to_string(), SMALL)?;
    }
    ensure!(case.encode("4+2")? == 6);
    case.cluster.kill("storage-6")?;
    for number in (0..24).filter(|number| number % 4 != 0) {
        case.remove(&number.to_string())?;
    }
    // The five nodes had 30 members. Six chunks fit into three stripes of at most 3+2.
    wait::until("the stripes are repacked", || {
        let held = (1..=5).flat_map(|node| case.cluster.replicas(&storage(node)));
        held.map(|replicas| replicas.len()).sum::<usize>() <= 12
    })?;
    case.read_all()?;
    case.cluster.start("storage-6")?;
    case.cluster.wait_alive(6)?;
    case.finish()
}

#[test]
fn preview_of_a_drain_warns_of_a_crowded_rack() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(5)?;
    for (node, rack) in (1..).map(storage).zip(["a", "a", "a", "b", "b"]) {
        case.cluster.stop(&node)?;
        case.cluster.node(&node).set_flag("--rack", rack);
        case.cluster.start(&node)?;
    }
    case.cluster.wait_alive(5)?;
    case.write("f", 4 * SMALL)?;
    case.encode("2+2")?;
    for (node, is_needed) in [("storage-1", false), ("storage-4", true)] {
        let preview = case.cluster.dfsctl(&["node", "drain", node, "--dry-run"])?;
        ensure!(
            preview
                .stdout
                .contains("no longer survive the loss of a rack")
                == is_needed,
            "{preview:?}"
        );
    }
    case.finish()
}

#[test]
fn credential_learns_nothing_of_another_subtree_through_a_stripe() -> Result<()> {
    let mut case = ErasureFixture::with_small_chunks(3)?;
    for tenant in ["own", "other"] {
        fs::create_dir(case.mount.join(tenant))?;
        case.write(&format!("{tenant}/f"), SMALL)?;
    }
    ensure!(case.encode("2+1")? == 1);
    let own = case.first_chunk_of("own/f")?.1.id;
    let mut foreign: Vec<ChunkId> = Vec::new();
    for node in 1..=3 {
        foreign.extend(
            case.cluster
                .replicas(&storage(node))?
                .iter()
                .map(|replica| replica.id),
        );
    }
    foreign.retain(|id| *id != own);
    ensure!(foreign.len() == 2);
    let scope = AccessScope {
        path: "/own".parse()?,
        ..AccessScope::default()
    };
    let credentials = Credentials::load(&case.cluster.issue("tenant", Role::Client, scope)?)?;
    let ino = fs::metadata(case.mount.join("own/f"))?.ino();
    let status = case.cluster.status()?;
    let cluster_id: ClusterId = status["cluster_id"].as_str().context("no id")?.parse()?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let timeout = Duration::from_secs(10);
        let dialer = Dialer::to_meta(&credentials);
        let channel = transport::connect(&case.cluster.meta_address(1), &dialer, timeout)?;
        let mut meta = MetadataServiceClient::new(channel);
        let request = v1::GetLayoutRequest {
            ino,
            ..Default::default()
        };
        let layout = meta.get_layout(request).await?.into_inner().layout;
        let capability = layout.context("no layout")?.chunks[0].capability.clone();
        let request = v1::GetChunkLocationsRequest {
            chunk_ids: vec![id_bytes(own.as_bytes())],
            capabilities: vec![capability.clone()],
            ..Default::default()
        };
        let located = meta.get_chunk_locations(request).await?.into_inner();
        ensure!(
            located.stripes.is_empty() && located.chunks.len() == 1,
            "{located:?}"
        );
        for decoder in &located.decoders[0].node_ids {
            let node = located.nodes.iter().find(|node| node.node_id == *decoder);
            let address = &node.context("no address")?.address;
            let channel = transport::connect(address, &Dialer::to_storage(&credentials), timeout)?;
            let mut node = StorageServiceClient::new(channel);
            let request = |id: ChunkId, length: usize| v1::DecodeChunkRequest {
                cluster_id: id_bytes(cluster_id.as_bytes()),
                node_id: *decoder,
                range: Some(v1::ChunkRange {
                    chunk_id: id_bytes(id.as_bytes()),
                    offset: 0,
                    length: length as u32,
                    capability: capability.clone(),
                }),
            };
            let decoded = node.decode_chunk(request(own, SMALL)).await?.into_inner();
            ensure!(decoded.data == case.contents["own/f"]);
            let denied = foreign
                .iter()
                .map(|id| (request(*id, SMALL), ErrorCode::PermissionDenied));
            let beyond_end = (request(own, 2 * SMALL), ErrorCode::InvalidArgument);
            for (request, expected) in denied.chain([beyond_end]) {
                let status = node.decode_chunk(request).await.err();
                let error = RpcError::from(status.context("it was decoded")?);
                ensure!(error.code == expected, "{error}");
            }
        }
        anyhow::Ok(())
    })?;
    case.finish()
}
