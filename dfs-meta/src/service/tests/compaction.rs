//! Compaction jobs in heartbeats, and how they interact with the deletion of chunks.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use dfs_fsm::FileExtent;
use dfs_proto::{
    convert::{self, id_bytes},
    v1::{self, derivation_result::Outcome},
};
use dfs_types::{
    ChunkId, ChunkRef, InodeId, NodeId,
    commit::{Edit, FileCommit},
    credential::Capability,
};

use super::cluster::{TestClient, TestCluster, commit, fast_settings};
use crate::leader::{CompactionSettings, LeaderSettings, chunks::jobs::spec::JobKind};

const ORPHAN_GRACE: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Length of each of the three source chunks in bytes.
const SOURCE_BYTES: u32 = 100;

/// A file of three chunks, and the first job for it, which has stored its chunk on all nodes.
struct Scenario {
    cluster: TestCluster,
    client: TestClient,
    ino: InodeId,
    sources: [ChunkId; 3],
    /// The node that writes the chunk.
    runner: u32,
    verifier: u32,
    job_id: u64,
    chunk: ChunkRef,
}

async fn heartbeat(
    cluster: &TestCluster,
    node_id: u32,
    request: v1::HeartbeatRequest,
) -> v1::HeartbeatResponse {
    let request = v1::HeartbeatRequest {
        node_id,
        incarnation: 1,
        capacity_bytes: 1 << 30,
        ..request
    };
    let response = cluster.storage(node_id as u8).heartbeat(request).await;
    response.expect("responds").into_inner()
}

async fn first_job(cluster: &TestCluster) -> v1::CompactionJob {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        for node in 1..=3 {
            let mut response = heartbeat(cluster, node, Default::default()).await;
            if let Some(job) = response.compact.pop() {
                assert_eq!(job.targets[0], node);
                return job;
            }
        }
        assert!(Instant::now() < deadline, "no job was issued");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Scenario {
    async fn start() -> Self {
        Self::start_on(TestCluster::start).await
    }

    async fn start_on(start: impl AsyncFnOnce(LeaderSettings) -> TestCluster) -> Self {
        let cluster = start(LeaderSettings {
            orphan_grace: ORPHAN_GRACE,
            compaction: CompactionSettings {
                job_timeout: 2 * TIMEOUT,
                backoff: 2 * TIMEOUT,
                // Only the commit can make the file a candidate.
                scan_interval: 10 * TIMEOUT,
                ..CompactionSettings::eager()
            },
            ..fast_settings()
        })
        .await;
        cluster.add_storage(3).await;
        let mut client = TestClient::open(&cluster, 1).await;
        let upload = client.create("file").await;
        let sources = [0, 1, 2].map(|index| ChunkId::derive(upload, index, 0));
        let committed = client.commit_chunks(upload, &sources, &[1, 2, 3]).await;
        committed.expect("commits");

        let job = first_job(&cluster).await;
        let listed = job.slices.iter().map(|slice| {
            assert_eq!((slice.offset, slice.length), (0, SOURCE_BYTES));
            convert::chunk_id(&job.sources[slice.chunk as usize].chunk_id).expect("valid")
        });
        assert_eq!(listed.collect::<Vec<_>>(), sources);
        assert_eq!((job.nodes.len(), job.write_quorum), (3, 3));

        let chunk = ChunkRef {
            id: ChunkId::of_compaction(convert::upload_id(&job.upload_id).expect("valid")),
            length: 3 * SOURCE_BYTES,
            sha256: [1; 32],
            replicas: [1, 2, 3].map(NodeId).into(),
            capability: Capability::NONE,
        };
        for node in 1..=3 {
            let request = v1::HeartbeatRequest {
                added: vec![v1::ChunkEntry {
                    chunk_id: id_bytes(chunk.id.as_bytes()),
                    upload_id: job.upload_id.clone(),
                    length: chunk.length,
                    charged_subvolume: None,
                }],
                deriving: vec![job.job_id],
                ..Default::default()
            };
            heartbeat(&cluster, node, request).await;
        }
        Self {
            cluster,
            client,
            ino: upload.ino(),
            sources,
            runner: job.targets[0],
            verifier: job.targets[1],
            job_id: job.job_id,
            chunk,
        }
    }

    /// Lets the orphan grace period pass, and returns the chunks that the runner is told to delete.
    async fn deletions(&mut self, deriving: &[u64]) -> BTreeSet<ChunkId> {
        tokio::time::sleep(2 * ORPHAN_GRACE).await;
        self.client.renew(true, &[], &[]).await;
        let request = v1::HeartbeatRequest {
            deriving: deriving.to_vec(),
            ..Default::default()
        };
        let response = heartbeat(&self.cluster, self.runner, request).await;
        let ids = response.delete.iter();
        ids.map(|id| convert::chunk_id(id).expect("valid"))
            .collect()
    }

    async fn report_result(&self, node: u32) {
        let request = v1::HeartbeatRequest {
            derived: vec![v1::DerivationResult {
                job_id: self.job_id,
                outcome: Some(Outcome::Chunk((&self.chunk).into())),
            }],
            ..Default::default()
        };
        heartbeat(&self.cluster, node, request).await;
    }

    /// Reports the writer's result, and collects the job as the verifier.
    async fn begin_verification(&self) {
        self.report_result(self.runner).await;
        let response = heartbeat(&self.cluster, self.verifier, Default::default()).await;
        let jobs = response.compact.iter().map(|job| (job.job_id, job.verify));
        assert_eq!(jobs.collect::<Vec<_>>(), [(self.job_id, true)]);
    }

    fn failures(&self) -> u64 {
        let leader = self.cluster.controller().try_leader().expect("leads");
        leader.jobs().table().failures(JobKind::Compaction)
    }

    fn extents(&self) -> Vec<FileExtent> {
        let raft = self.cluster.raft();
        raft.read_local(|state| state.namespace().extents(self.ino, 0).collect())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_job_keeps_its_chunks_and_does_not_undo_a_concurrent_change() {
    let mut scenario = Scenario::start().await;
    let hole = FileCommit {
        edits: vec![Edit::PunchHole {
            offset: 0,
            length: SOURCE_BYTES.into(),
        }],
        ..FileCommit::new(scenario.ino)
    };
    let punched = scenario.client.mutate(commit(&[hole])).await;
    punched.expect("commits");
    let started = Instant::now();
    while started.elapsed() < 150 * ORPHAN_GRACE {
        let running = [scenario.job_id];
        assert_eq!(scenario.deletions(&running).await, BTreeSet::new());
    }

    scenario.report_result(scenario.runner % 3 + 1).await;
    assert_eq!(
        scenario.extents().len(),
        2,
        "a foreign result was committed"
    );

    scenario.begin_verification().await;
    scenario.report_result(scenario.runner).await;
    assert_eq!(scenario.extents().len(), 2, "the writer verified itself");
    assert_eq!(scenario.deletions(&[]).await, BTreeSet::new());

    scenario.report_result(scenario.verifier).await;
    let expected = FileExtent {
        offset: SOURCE_BYTES.into(),
        length: 2 * SOURCE_BYTES,
        chunk: scenario.chunk.id,
        chunk_offset: SOURCE_BYTES,
    };
    assert_eq!(scenario.extents(), [expected]);
    assert_eq!(scenario.deletions(&[]).await, scenario.sources.into());
    scenario.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunk_of_a_lost_job_is_deleted_and_never_committed() {
    let mut scenario = Scenario::start().await;
    let before = scenario.extents();
    let deadline = Instant::now() + TIMEOUT;
    while !scenario.deletions(&[]).await.contains(&scenario.chunk.id) {
        assert!(Instant::now() < deadline, "the orphan is not deleted");
    }
    scenario.report_result(scenario.runner).await;
    assert_eq!(scenario.extents(), before);
    scenario.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunk_is_not_committed_if_the_verifier_derives_another_hash() {
    let mut scenario = Scenario::start().await;
    let before = scenario.extents();
    scenario.begin_verification().await;
    scenario.chunk.sha256 = [2; 32];
    scenario.report_result(scenario.verifier).await;
    assert_eq!(scenario.extents(), before);
    assert_eq!(scenario.failures(), 1);
    scenario.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writer_cannot_choose_the_replicas() {
    let mut scenario = Scenario::start().await;
    scenario.chunk.replicas.pop();
    scenario.report_result(scenario.runner).await;
    assert_eq!(scenario.failures(), 1);
    scenario.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_chunk_stops_compaction_if_nodes_cannot_be_fenced() {
    assert!(!commits_while_a_chunk_is_missing(Scenario::start().await).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_chunk_does_not_stop_compaction_while_no_node_is_fenced() {
    let scenario = Scenario::start_on(TestCluster::start_with_all_features).await;
    assert!(commits_while_a_chunk_is_missing(scenario).await);
}

async fn commits_while_a_chunk_is_missing(mut scenario: Scenario) -> bool {
    let extents = scenario.extents();
    let upload = scenario.client.create("lost").await;
    let lost = [ChunkId::derive(upload, 0, 0)];
    let committed = scenario.client.commit_chunks(upload, &lost, &[1, 2, 3]);
    committed.await.expect("commits");
    scenario.begin_verification().await;
    for node in 1..=3 {
        let request = v1::HeartbeatRequest {
            removed: vec![id_bytes(lost[0].as_bytes())],
            deriving: vec![scenario.job_id],
            ..Default::default()
        };
        heartbeat(&scenario.cluster, node, request).await;
    }
    assert_eq!(scenario.failures(), 0);

    scenario.report_result(scenario.verifier).await;
    let is_committed = scenario.extents() != extents;
    assert_eq!(scenario.failures() == 0, is_committed);
    is_committed
}
