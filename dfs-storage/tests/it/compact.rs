//! Compaction jobs, run by a node that is registered with a scriptable metadata server.

use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use dfs_proto::{
    convert::id_bytes,
    v1::{self, derivation_result::Outcome},
};
use dfs_test_wait::wait_until;
use dfs_types::{ChunkId, ChunkRef, ErrorCode, UploadId, checksum::sha256};

use crate::{
    fake_meta::FakeMeta,
    harness::{NOWHERE, TestNode, chunk_id, content},
    meta::start_registered_node,
};

const FILE: UploadId = UploadId([3; 16]);
/// A node that does not respond.
const ABSENT: u32 = 9;

/// Node 1 runs the jobs, and node 2 is its peer.
struct Cluster {
    meta: FakeMeta,
    nodes: [TestNode; 2],
}

impl Cluster {
    async fn start() -> Self {
        let (meta, address) = FakeMeta::start().await;
        let runner = start_registered_node(&meta, address).await;
        let nodes = [runner, TestNode::start_receiver(2).await.0];
        Self { meta, nodes }
    }

    /// Builds a job for both nodes. A slice is a source index, an offset and a length.
    fn job(&self, sources: Vec<v1::ChunkRef>, slices: &[(u32, u32, u32)]) -> v1::CompactionJob {
        let addresses = [
            (2, self.nodes[1].address().to_string()),
            (ABSENT, NOWHERE.to_owned()),
        ];
        let nodes = addresses.map(|(node_id, address)| v1::NodeAddress {
            node_id,
            address,
            ..Default::default()
        });
        let slices = slices
            .iter()
            .map(|&(chunk, offset, length)| v1::ChunkSlice {
                chunk,
                offset,
                length,
            });
        v1::CompactionJob {
            job_id: 1,
            upload_id: id_bytes(FILE.as_bytes()),
            slices: slices.collect(),
            sources,
            targets: vec![1, 2],
            write_quorum: 2,
            nodes: nodes.into(),
            lease_ms: 120_000,
            verify: false,
        }
    }

    async fn run(&self, job: v1::CompactionJob) -> Outcome {
        self.meta.with(|state| {
            state.heartbeats.clear();
            state.responses.push_back(v1::HeartbeatResponse {
                compact: vec![job],
                ..Default::default()
            });
        });
        let mut outcome = None;
        wait_until("the result is reported and then forgotten", || {
            self.meta.with(|state| {
                let mut results = state.heartbeats.iter().flat_map(|beat| &beat.derived);
                outcome = results.next().and_then(|result| result.outcome.clone());
                let last = state.heartbeats.last();
                outcome.is_some() && last.is_some_and(|beat| beat.derived.is_empty())
            })
        })
        .await;
        outcome.expect("reported")
    }

    async fn assert_stores(&self, job: v1::CompactionJob, expected: &[u8]) {
        let chunk = match self.run(job).await {
            Outcome::Chunk(chunk) => ChunkRef::try_from(chunk).expect("valid"),
            other => panic!("{other:?}"),
        };
        assert_eq!(chunk.id, ChunkId::of_compaction(FILE));
        assert_eq!(chunk.length as usize, expected.len());
        assert_eq!(chunk.sha256, sha256(expected));
        assert_eq!(chunk.replicas.len(), 2);
        for node in &self.nodes {
            let (_, data) = node.get(chunk.id, 0, 0).await.expect("stored");
            assert!(data == expected, "node {} has other bytes", node.id);
        }
    }

    async fn assert_fails(&self, job: v1::CompactionJob, code: ErrorCode) {
        match self.run(job).await {
            Outcome::Error(error) => assert_eq!(error.code, code as u32, "{error:?}"),
            other => panic!("{other:?}"),
        }
    }
}

fn source(number: u64, data: &Bytes, replicas: &[u32]) -> v1::ChunkRef {
    v1::ChunkRef {
        chunk_id: id_bytes(chunk_id(number).as_bytes()),
        length: data.len() as u32,
        sha256: id_bytes(&sha256(data)),
        replicas: replicas.to_vec(),
        capability: Bytes::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slices_of_local_and_remote_chunks_are_concatenated() {
    let cluster = Cluster::start().await;
    let local = content(3_000_000, 1);
    let remote = content(10_001, 2);
    cluster.nodes[0].put_local(1, &local).await;
    cluster.nodes[1].put_local(2, &remote).await;

    let sources = vec![source(1, &local, &[1]), source(2, &remote, &[ABSENT, 1, 2])];
    let slices = [(0, 2_000_001, 999_999), (1, 5_000, 5_001), (0, 4_097, 3)];
    let expected = [&local[2_000_001..], &remote[5_000..], &local[4_097..4_100]].concat();
    cluster
        .assert_stores(cluster.job(sources, &slices), &expected)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_replica_is_never_copied() {
    let cluster = Cluster::start().await;
    let data = content(1 << 20, 1);
    for node in &cluster.nodes {
        node.put_local(1, &data).await;
    }
    let path = cluster.nodes[0].file(chunk_id(1));
    let file = std::fs::File::options().write(true).open(path);
    file.and_then(|file| file.write_all_at(&[!data[9_000]], 9_000))
        .expect("corrupted");

    let job = cluster.job(vec![source(1, &data, &[2, 1])], &[(0, 8_000, 500_000)]);
    cluster.assert_stores(job, &data[8_000..508_000]).await;
    wait_until("the corrupt replica is quarantined", || {
        let id = chunk_id(1);
        cluster
            .meta
            .with(|state| state.has_quarantine_report(id.as_bytes()))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_are_reported() {
    let cluster = Cluster::start().await;
    let data = content(5_000, 1);
    cluster.nodes[0].put_local(1, &data).await;
    let stored = source(1, &data, &[1]);

    let missing = cluster.job(vec![source(2, &data, &[1, 2])], &[(0, 0, 10)]);
    cluster.assert_fails(missing, ErrorCode::ChunkMissing).await;

    let other_content = source(1, &content(5_000, 2), &[1]);
    let mismatch = cluster.job(vec![other_content], &[(0, 0, 10)]);
    cluster.assert_fails(mismatch, ErrorCode::Corrupt).await;

    let overlong = cluster.job(vec![stored.clone()], &[(0, 1, 5_000)]);
    cluster
        .assert_fails(overlong, ErrorCode::InvalidArgument)
        .await;

    let no_quorum = v1::CompactionJob {
        targets: vec![1, ABSENT],
        ..cluster.job(vec![stored], &[(0, 0, 10)])
    };
    cluster
        .assert_fails(no_quorum, ErrorCode::NotEnoughNodes)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_with_forged_block_checksums_is_never_copied() {
    let cluster = Cluster::start().await;
    let genuine = content(20_000, 1);
    let forged = content(20_000, 2);
    let peer = &cluster.nodes[1];
    let header = v1::PutChunkHeader {
        sha256: id_bytes(&sha256(&genuine)),
        ..peer.header(chunk_id(1), &forged, &[], 1)
    };
    let stored = peer.put_raw(&header, forged).await;
    stored.expect("only the block checksums are verified");

    for slice in [(0, 5_000, 10), (0, 0, 20_000)] {
        let job = cluster.job(vec![source(1, &genuine, &[2])], &[slice]);
        cluster.assert_fails(job, ErrorCode::Corrupt).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verifier_compares_the_stored_replicas_with_the_sources() {
    let cluster = Cluster::start().await;
    let data = content(5_000, 1);
    cluster.nodes[0].put_local(1, &data).await;
    let job = |offset| cluster.job(vec![source(1, &data, &[1])], &[(0, offset, 100)]);
    let verification = |offset| v1::CompactionJob {
        verify: true,
        ..job(offset)
    };

    cluster
        .assert_fails(verification(0), ErrorCode::ChunkMissing)
        .await;
    cluster.assert_stores(job(0), &data[..100]).await;
    cluster.assert_stores(verification(0), &data[..100]).await;
    cluster
        .assert_fails(verification(1), ErrorCode::Corrupt)
        .await;
}
