//! The runs with many files.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use dfs_proto::v1::{self, mutate_request::Op};
use dfs_rpc::{leader::LeaderClient, security::Credentials};
use dfs_tests::{cluster::Cluster, metrics::MetricsPage, rng::Rng};
use dfs_types::InodeId;
use tokio::{
    sync::oneshot,
    task::{JoinHandle, JoinSet},
    time::sleep,
};

use crate::{
    client::{ClientSession, call, check_tasks, connect},
    cpu_seconds, print_decimal, print_row,
    saturation::{self, SaturatingLoad},
    storage_node::{NodeConnections, SimulatedStorageNode},
    writer::{DIRECTORY_FILES, FileWriter, REPLICAS, file_name},
};

const MEMORY_MIB_MAX: u64 = 600;
const STORE_BYTES_PER_FILE_MAX: u64 = 800;
/// The numbers of files at which the rates are measured. Below the first, the fixed size of the
/// store matters, so its limit is not enforced.
const MILESTONES: [u64; 3] = [1_000_000, 3_000_000, 10_000_000];
/// Each node has a replica of a quarter of the chunks.
const NODES: u16 = 4 * REPLICAS as u16;
/// Number of concurrent clients.
const CLIENTS: u64 = 4;
/// Files per request of the bulk load.
const LOAD_BATCH_FILES: u64 = 250;
const LOOKUPS_PER_CLIENT: u64 = 2000;
/// Requests of each client in a phase that saturates the leader.
const SATURATING_REQUESTS: u64 = 200;
/// The first files of each directory are never removed. Each saturating client owns one of the
/// others.
const PERMANENT_FILES: u64 = DIRECTORY_FILES - saturation::CLIENTS;
const METRICS_PORT: u16 = 4200;
/// How long the repair is observed after the leader has counted the affected chunks.
const REPAIR_TIME: Duration = Duration::from_secs(5);
/// How long the leader may take to declare a node dead and count the affected chunks.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(900);
const FIRST: &str = "meta-1";
const SECOND: &str = "meta-2";

/// Runs all phases with `files` files, and fails if a limit is exceeded.
pub(crate) async fn measure(files: u64) -> Result<()> {
    let mut run = ScaleRun::start(files, VictimShare::Quarter).await?;
    println!("Empty cluster");
    run.measure_rates().await?;
    run.measure_snapshot().await?;
    let smaller = MILESTONES.into_iter().filter(|count| *count < files);
    for milestone in smaller.chain([files]) {
        println!("{milestone} files");
        // The measurement of the rates creates the rest.
        let loaded = run.directories.len() as u64 + CLIENTS;
        let missing = (milestone / DIRECTORY_FILES).saturating_sub(loaded);
        let rate = run.create_directories(missing, LOAD_BATCH_FILES).await?;
        print_row("bulk load, files/s", rate);
        run.measure_rates().await?;
        run.measure_snapshot().await?;
        run.measure_restart().await?;
        run.measure_store().await?;
    }
    println!("{} requests in flight", saturation::CLIENTS);
    run.measure_saturation().await?;
    println!("A storage node with a quarter of the chunks dies");
    run.measure_node_death().await?;
    println!("A new member receives a Raft snapshot");
    run.measure_new_member().await?;
    // A graceful shutdown of one of two voters would make the other log errors.
    run.cluster.kill(SECOND)?;
    run.finish().await
}

/// Repairs a dead node with `smaller` chunks and one with `larger` chunks. Fails if the cost of a
/// chunk or the time until the first job depends on that number.
pub(crate) async fn measure_repair(smaller: u64, larger: u64) -> Result<()> {
    let mut costs = Vec::new();
    for chunks in [smaller, larger] {
        println!("A storage node with {chunks} chunks dies, and the leader restarts halfway");
        let mut run = ScaleRun::start(chunks, VictimShare::All).await?;
        let directories = chunks / DIRECTORY_FILES;
        run.create_directories(directories, LOAD_BATCH_FILES)
            .await?;
        costs.push(run.measure_repair(directories * DIRECTORY_FILES).await?);
        run.finish().await?;
    }
    let small = &costs[0];
    let large = &costs[1];
    ensure!(
        large.reads_per_chunk <= small.reads_per_chunk * 1.2,
        "the leader reads more records per chunk of the larger node"
    );
    // One second of tolerance, and one for the heartbeat that fetches the first job.
    ensure!(
        large.first_job <= small.first_job + Duration::from_secs(2),
        "the repair of the larger node starts later"
    );
    Ok(())
}

struct RepairCost {
    reads_per_chunk: f64,
    /// The time from the detection of the failure.
    first_job: Duration,
}

/// The part of all chunks that has a replica on the node that will die.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VictimShare {
    Quarter,
    All,
}

struct ScaleRun {
    cluster: Cluster,
    credentials: Credentials,
    admin: Arc<LeaderClient>,
    writer: Arc<FileWriter>,
    storage_nodes: JoinSet<Result<()>>,
    /// The node that will die is not in `storage_nodes`, where its cancellation would be an error.
    victim: JoinHandle<Result<()>>,
    subvolume: v1::SubvolumeInfo,
    /// The inode numbers of the directories, each of which has [`DIRECTORY_FILES`] files.
    directories: Vec<u64>,
    exceeded_limits: Vec<String>,
}

impl ScaleRun {
    async fn start(files: u64, share: VictimShare) -> Result<Self> {
        let mut cluster = Cluster::builder()
            .storages(0)
            .faults()
            .meta_flag("--cache-size", "256M")
            .meta_flag("--heartbeat-interval", "1s")
            .meta_flag("--suspect-timeout", "7s")
            .meta_flag("--dead-timeout", "8s")
            // A new member must need a snapshot.
            .meta_flag("--log-retain-entries", "1000")
            .build()?;
        let address = metrics_address(&cluster)?;
        cluster.node(FIRST).set_flag("--metrics-listen", &address);
        cluster.start_all()?;
        let credentials = Credentials::load(&cluster.credentials_file("client"))?;
        let admin = connect(&Credentials::load(&cluster.credentials_file("admin"))?)?;

        let nodes_by_id = NodeConnections::default();
        let victim = SimulatedStorageNode::register(&cluster, &nodes_by_id, 1, files).await?;
        let mut node_ids = vec![victim.id()];
        let victim = tokio::spawn(victim.run());
        let mut storage_nodes = JoinSet::new();
        for number in 2..=NODES {
            let node =
                SimulatedStorageNode::register(&cluster, &nodes_by_id, number, files).await?;
            node_ids.push(node.id());
            storage_nodes.spawn(node.run());
        }
        if share == VictimShare::All {
            // A chunk is on three neighbors in this list.
            let (pairs, _) = node_ids[1..].as_chunks();
            let triples = pairs
                .iter()
                .flat_map(|&[second, third]| [node_ids[0], second, third]);
            node_ids = triples.collect();
        }
        let keys = Credentials::load(&cluster.credentials_file(FIRST))?.capability_keys();
        let writer = FileWriter::new(keys, credentials.credential().id, node_ids);

        let mut session = ClientSession::open(connect(&credentials)?).await?;
        let root = session.mkdir(InodeId::ROOT.0, "data".into()).await?;
        session.close().await?;
        let subvolume = create_subvolume(&admin, root).await?;
        Ok(Self {
            cluster,
            credentials,
            admin,
            writer: Arc::new(writer),
            storage_nodes,
            victim,
            subvolume,
            directories: Vec::new(),
            exceeded_limits: Vec::new(),
        })
    }

    /// Creates `count` full directories, and returns the number of files per second.
    async fn create_directories(&mut self, count: u64, batch_files: u64) -> Result<u64> {
        let first = self.directories.len() as u64;
        let started = Instant::now();
        let mut clients = JoinSet::new();
        for client in 0..CLIENTS {
            let mut session = ClientSession::open(connect(&self.credentials)?).await?;
            let writer = self.writer.clone();
            let root = self.subvolume.root;
            clients.spawn(async move {
                let mut directories = Vec::new();
                for number in (first + client..first + count).step_by(CLIENTS as usize) {
                    let name = format!("directory-{number:06}");
                    let directory = session.mkdir(root, name).await?;
                    writer
                        .fill(&mut session, directory, DIRECTORY_FILES, batch_files)
                        .await?;
                    directories.push(directory);
                }
                session.close().await?;
                anyhow::Ok(directories)
            });
        }
        while let Some(directories) = clients.join_next().await {
            self.directories.extend(directories??);
        }
        check_tasks(&mut self.storage_nodes)?;
        Ok(per_second(count * DIRECTORY_FILES, started))
    }

    async fn measure_rates(&mut self) -> Result<()> {
        // Otherwise the checkpoint of the bulk load would compete with the measurement.
        self.write_checkpoint().await?;
        let creates = self.create_directories(CLIENTS, 1).await?;
        print_row("single-file creates/s", creates);

        let mut store = self.evict_store()?;
        print_row(
            "random lookups/s, store on disk",
            self.lookup_rate(0).await?,
        );
        std::io::copy(&mut store, &mut std::io::sink())?;
        print_row(
            "random lookups/s, store in the page cache",
            self.lookup_rate(CLIENTS).await?,
        );
        Ok(())
    }

    /// Drops the store from the kernel's page cache, and returns its file.
    fn evict_store(&self) -> Result<fs::File> {
        let store = fs::File::open(self.store_path())?;
        rustix::fs::fadvise(&store, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(store)
    }

    async fn measure_saturation(&mut self) -> Result<()> {
        let pid = self
            .cluster
            .node(FIRST)
            .pid()
            .context("the node is stopped")?;
        let address = metrics_address(&self.cluster)?;
        let mut load = SaturatingLoad::open(&self.credentials, pid, address).await?;
        let root = self.subvolume.root;
        let directories: Arc<[u64]> = self.directories.as_slice().into();

        let creates = load.measure("creates", SATURATING_REQUESTS, |mut client| {
            let writer = self.writer.clone();
            async move {
                let session = &mut client.session;
                let name = format!("client-{}", client.number);
                let directory = session.mkdir(root, name).await?;
                writer
                    .fill(session, directory, SATURATING_REQUESTS, 1)
                    .await?;
                Ok(client)
            }
        });
        creates.await?;

        self.write_checkpoint().await?;
        std::io::copy(&mut self.evict_store()?, &mut std::io::sink())?;
        let lookups = load.measure("random lookups", SATURATING_REQUESTS, |client| {
            let directories = directories.clone();
            async move {
                let mut rng = Rng::new(root, client.number);
                for _ in 0..SATURATING_REQUESTS {
                    look_up_random_file(&client.leader, &directories, &mut rng).await?;
                }
                Ok(client)
            }
        });
        lookups.await?;

        self.evict_store()?;
        let count = SATURATING_REQUESTS.min(directories.len() as u64);
        let unlinks = load.measure("unlinks, store on disk", count, |mut client| {
            let directories = directories.clone();
            async move {
                // Consecutive directories from a random one on, so that no file comes up twice.
                let first = Rng::new(count, client.number).below(directories.len() as u64);
                let parents = directories.iter().cycle().skip(first as usize);
                for &parent in parents.take(count as usize) {
                    let unlink = v1::Unlink {
                        parent,
                        name: file_name(PERMANENT_FILES + client.number).into(),
                        ..Default::default()
                    };
                    client.session.mutate(Op::Unlink(unlink)).await?;
                }
                Ok(client)
            }
        });
        unlinks.await?;
        load.close().await
    }

    /// Returns lookups per second. `seed` selects the files.
    async fn lookup_rate(&self, seed: u64) -> Result<u64> {
        let started = Instant::now();
        let mut clients = JoinSet::new();
        for client in 0..CLIENTS {
            let leader = connect(&self.credentials)?;
            let directories = self.directories.clone();
            clients.spawn(async move {
                let mut rng = Rng::new(directories.len() as u64, seed + client);
                for _ in 0..LOOKUPS_PER_CLIENT {
                    look_up_random_file(&leader, &directories, &mut rng).await?;
                }
                anyhow::Ok(())
            });
        }
        while let Some(result) = clients.join_next().await {
            result??;
        }
        Ok(per_second(CLIENTS * LOOKUPS_PER_CLIENT, started))
    }

    async fn write_checkpoint(&self) -> Result<()> {
        let request = v1::TriggerSnapshotRequest {};
        call(&self.admin, request).await?;
        Ok(())
    }

    fn store_path(&self) -> std::path::PathBuf {
        self.cluster.data_dir(FIRST).join("store/state.redb")
    }

    async fn measure_snapshot(&self) -> Result<()> {
        let request = v1::CreateSnapshotRequest {
            subvolume: self.subvolume.id,
            name: format!("at-{}", self.directories.len()),
            token: self.directories.len() as u64,
        };
        let started = Instant::now();
        let created = call(&self.admin, request).await?;
        print_decimal("snapshot creation, ms", milliseconds(started.elapsed()));
        let snapshot = created.snapshot.context("the response has no snapshot")?.id;
        let request = v1::DeleteSnapshotRequest { snapshot };
        call(&self.admin, request).await?;
        Ok(())
    }

    async fn measure_restart(&mut self) -> Result<()> {
        self.check_memory(FIRST)?;
        self.cluster.kill(FIRST)?;
        let leader = connect(&self.credentials)?;
        let started = Instant::now();
        self.cluster.start(FIRST)?;
        look_up_random_file(&leader, &self.directories, &mut Rng::new(0, 0)).await?;
        let seconds = started.elapsed().as_secs_f64();
        print_decimal("first lookup after kill -9, s", seconds);
        Ok(())
    }

    async fn measure_store(&mut self) -> Result<()> {
        self.write_checkpoint().await?;
        let path = self.store_path();
        let bytes = fs::metadata(&path)
            .with_context(|| format!("cannot stat {}", path.display()))?
            .blocks()
            * 512;
        let files = self.directories.len() as u64 * DIRECTORY_FILES;
        let per_file = bytes.div_ceil(files);
        print_row("store, bytes per file", per_file);
        if files >= MILESTONES[0] && per_file > STORE_BYTES_PER_FILE_MAX {
            self.exceeded_limits.push(format!(
                "the store takes {per_file} bytes per file at {files} files, but the limit is \
                 {STORE_BYTES_PER_FILE_MAX}"
            ));
        }
        Ok(())
    }

    async fn measure_node_death(&mut self) -> Result<()> {
        ensure!(!self.victim.is_finished(), "{:?}", (&mut self.victim).await);
        let probe = self.start_latency_probe().await?;
        self.victim.abort();
        let started = Instant::now();
        // Repair begins while the leader counts, so it never reports the whole quarter.
        let expected = self.directories.len() as u64 * DIRECTORY_FILES / 8;
        let (before, counted_at) = loop {
            let affected = self.under_replicated_chunks().await?;
            if affected >= expected {
                break (affected, Instant::now());
            }
            ensure!(
                started.elapsed() < DETECTION_TIMEOUT,
                "the leader reports only {affected} under-replicated chunks"
            );
            sleep(Duration::from_millis(250)).await;
        };
        let seconds = (counted_at - started).as_secs_f64();
        print_decimal("status is updated after (dead timeout: 8), s", seconds);
        print_row("under-replicated chunks", before);
        sleep(REPAIR_TIME).await;
        probe.finish().await?;
        self.check_memory(FIRST)
    }

    async fn measure_repair(&mut self, chunks: u64) -> Result<RepairCost> {
        const REPAIRED: &str = "dfs_repair_replicas_total";
        let has_started = |page: &MetricsPage| {
            page.sum("dfs_repair_active_replicas", "") + page.sum(REPAIRED, "") > 0.0
        };
        self.check_memory(FIRST)?;
        self.victim.abort();
        let is_dead = |page: &MetricsPage| page.sum("dfs_node_state", "\"dead\"") > 0.0;
        self.wait_for_metrics(is_dead).await?;
        let detected = Instant::now();
        self.wait_for_metrics(has_started).await?;
        let first_job = detected.elapsed();
        print_decimal("first job after the detection, s", first_job.as_secs_f64());
        let is_halfway = |page: &MetricsPage| page.sum(REPAIRED, "") >= chunks as f64 / 2.0;
        let first_half = self.wait_for_metrics(is_halfway).await?;
        self.check_memory(FIRST)?;

        self.cluster.kill(FIRST)?;
        let restarted = Instant::now();
        self.cluster.start(FIRST)?;
        self.wait_for_metrics(has_started).await?;
        let seconds = restarted.elapsed().as_secs_f64();
        print_decimal("first job after the restart, s", seconds);
        let is_complete = |page: &MetricsPage| {
            page.sum("dfs_chunks_recomputing", "") + page.sum("dfs_repair_missing_replicas", "")
                == 0.0
        };
        let second_half = self.wait_for_metrics(is_complete).await?;
        ensure!(self.under_replicated_chunks().await? == 0);
        print_row("repaired chunks/s", per_second(chunks, detected));
        let pid = self.cluster.node(FIRST).pid().context("is stopped")?;
        let cpu_us = cpu_seconds(pid)? * 1e6 / second_half.get(REPAIRED)?;
        print_decimal("leader CPU per repaired chunk, µs", cpu_us);
        let reads = [first_half, second_half].map(|page| page.sum("dfs_repair_record_reads", ""));
        let reads_per_chunk = (reads[0] + reads[1]) / chunks as f64;
        print_decimal("records read per repaired chunk", reads_per_chunk);
        Ok(RepairCost {
            reads_per_chunk,
            first_job,
        })
    }

    /// Returns the first metrics of the leader for which `condition` holds.
    async fn wait_for_metrics(
        &mut self,
        condition: impl Fn(&MetricsPage) -> bool,
    ) -> Result<MetricsPage> {
        let address = metrics_address(&self.cluster)?;
        let started = Instant::now();
        loop {
            // The node does not listen at first after a restart.
            if let Some(page) = MetricsPage::fetch(&address).ok().filter(&condition) {
                return Ok(page);
            }
            check_tasks(&mut self.storage_nodes)?;
            ensure!(started.elapsed() < DETECTION_TIMEOUT, "the repair is stuck");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Counts the chunks that have fewer replicas than they should.
    async fn under_replicated_chunks(&self) -> Result<u64> {
        let request = v1::ClusterStatusRequest {};
        let status = call(&self.admin, request).await?;
        let chunks = status.chunks.context("the status has no chunk counts")?;
        Ok(chunks.under_replicated)
    }

    async fn measure_new_member(&mut self) -> Result<()> {
        let address = self.cluster.join_meta(2)?;
        let probe = self.start_latency_probe().await?;
        let started = Instant::now();
        self.cluster.dfsctl_ok(&["meta", "add", SECOND, &address])?;
        print_decimal("dfsctl meta add, s", started.elapsed().as_secs_f64());
        probe.finish().await?;
        ensure!(
            fs::read_to_string(self.cluster.log(SECOND))?.contains("received a snapshot"),
            "{SECOND} has caught up from the log instead of a snapshot"
        );
        self.check_memory(FIRST)?;
        self.check_memory(SECOND)
    }

    async fn start_latency_probe(&self) -> Result<LatencyProbe> {
        let leader = connect(&self.credentials)?;
        let mut session = ClientSession::open(leader.clone()).await?;
        let name = format!("probe-{}", dfs_types::Uuid::random());
        let parent = session.mkdir(self.subvolume.root, name).await?;
        let directories = self.directories.clone();
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut rng = Rng::new(parent, 0);
            let mut lookups = Vec::new();
            let mut mkdirs = Vec::new();
            loop {
                let started = Instant::now();
                look_up_random_file(&leader, &directories, &mut rng).await?;
                lookups.push(started.elapsed());
                let started = Instant::now();
                session.mkdir(parent, mkdirs.len().to_string()).await?;
                mkdirs.push(started.elapsed());
                tokio::select! {
                    _ = &mut stopped => break,
                    () = sleep(Duration::from_millis(10)) => {}
                }
            }
            print_latencies("lookup", lookups);
            print_latencies("mkdir", mkdirs);
            session.close().await
        });
        Ok(LatencyProbe { stop, task })
    }

    /// Checks the peak since the process has started.
    fn check_memory(&mut self, name: &str) -> Result<()> {
        let peak_mib = self.cluster.node(name).peak_memory()? >> 20;
        print_row(&format!("peak RSS of {name}, MiB"), peak_mib);
        if peak_mib >= MEMORY_MIB_MAX {
            self.exceeded_limits.push(format!(
                "{name} has used {peak_mib} MiB of memory, but the limit is {MEMORY_MIB_MAX}"
            ));
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<()> {
        check_tasks(&mut self.storage_nodes)?;
        self.storage_nodes.shutdown().await;
        self.cluster.kill(FIRST)?;
        self.cluster.finish([])?;
        let exceeded = self.exceeded_limits;
        ensure!(exceeded.is_empty(), "{}", exceeded.join("; "));
        Ok(())
    }
}

/// A client that sends a lookup and a mutation every 10 ms.
struct LatencyProbe {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<()>>,
}

impl LatencyProbe {
    /// Stops the client and prints its latencies.
    async fn finish(self) -> Result<()> {
        drop(self.stop);
        self.task.await?
    }
}

fn metrics_address(cluster: &Cluster) -> Result<String> {
    let address = cluster.meta_address(1);
    let (host, _) = address.rsplit_once(':').context("no port")?;
    Ok(format!("{host}:{METRICS_PORT}"))
}

/// Marks a directory and waits until its conversion has finished.
async fn create_subvolume(admin: &LeaderClient, root: u64) -> Result<v1::SubvolumeInfo> {
    let request = v1::CreateSubvolumeRequest { root };
    call(admin, request).await?;
    loop {
        let request = v1::ListSubvolumesRequest::default();
        let mut listed = call(admin, request).await?;
        let subvolume = listed.subvolumes.pop().context("there is no subvolume")?;
        if !subvolume.converting {
            return Ok(subvolume);
        }
        let blocked = subvolume.conversion_blocked;
        ensure!(blocked.is_empty(), "cannot create a subvolume: {blocked}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn look_up_random_file(
    leader: &LeaderClient,
    directories: &[u64],
    rng: &mut Rng,
) -> Result<()> {
    let request = v1::LookupRequest {
        parent: *rng.pick(directories),
        name: file_name(rng.below(PERMANENT_FILES)).into(),
        ..Default::default()
    };
    let found = call(leader, request).await?;
    ensure!(found.attr.is_some(), "a committed file is missing");
    Ok(())
}

fn print_latencies(request: &str, mut latencies: Vec<Duration>) {
    latencies.sort_unstable();
    let [median, p99, max] =
        [50, 99, 100].map(|percent| milliseconds(latencies[(latencies.len() - 1) * percent / 100]));
    print_row(
        &format!("{request} latency: median, p99, max, ms"),
        format!("{median:.1}, {p99:.1}, {max:.1}"),
    );
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

fn per_second(count: u64, started: Instant) -> u64 {
    (count as f64 / started.elapsed().as_secs_f64()) as u64
}
