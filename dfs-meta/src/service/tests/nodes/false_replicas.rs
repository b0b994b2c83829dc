//! A storage node cannot make the leader count a replica on another node.

use super::*;

/// A chunk with replicas on the first two of three nodes. The third has lost its own, and no repair
/// replaces it.
struct DegradedChunk {
    cluster: TestCluster,
    nodes: FakeStorageNodes,
    chunk: ChunkId,
}

impl DegradedChunk {
    async fn start() -> Self {
        let cluster = TestCluster::start(fast_settings()).await;
        let mut client = TestClient::open(&cluster, 1).await;
        let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
        let (_, chunk) = nodes.store(&mut client, "f", 3).await;
        let third = &mut nodes.0[2];
        third.stored.remove(&chunk);
        third.removed.push(id_bytes(chunk.as_bytes()));
        third.heartbeat().await;
        Self {
            cluster,
            nodes,
            chunk,
        }
    }

    /// Gives the third node a replica that looks like the upload of a client.
    fn plant(&mut self) -> &mut FakeStorageNode {
        let third = &mut self.nodes.0[2];
        third.stored.insert(self.chunk);
        third.added.push(FakeStorageNode::chunk_entry(&self.chunk));
        third
    }

    async fn recorded_replicas(&self) -> usize {
        let request = v1::GetChunkLocationsRequest {
            chunk_ids: vec![id_bytes(self.chunk.as_bytes())],
            ..Default::default()
        };
        let response = self.cluster.storage(1).get_chunk_locations(request).await;
        response.expect("responds").into_inner().chunks[0]
            .replicas
            .len()
    }
}

#[tokio::test]
async fn copy_counts_only_when_its_target_has_the_recorded_hash() {
    let mut case = DegradedChunk::start().await;
    let chunk = case.chunk;
    let claim = v1::ReportRepairResultRequest {
        node_id: case.nodes.0[0].id,
        incarnation: case.nodes.0[0].incarnation,
        outcomes: vec![v1::RepairOutcome {
            chunk_id: id_bytes(chunk.as_bytes()),
            target: case.nodes.0[2].id,
            ..Default::default()
        }],
        received: Vec::new(),
    };
    let reported = case.nodes.0[0].meta.report_repair_result(claim).await;
    reported.expect("responds");
    assert_eq!(case.recorded_replicas().await, 2);

    case.nodes.0[2].forged.insert(chunk);
    assert!(!case.nodes.0[2].receive(chunk).await);
    assert_eq!(case.recorded_replicas().await, 2);

    case.nodes.0[2].forged.clear();
    assert!(case.nodes.0[2].receive(chunk).await);
    assert_eq!(case.recorded_replicas().await, 3);
    case.cluster.stop().await;
}

#[tokio::test]
async fn unexpected_replica_counts_after_it_has_been_read_back() {
    let mut case = DegradedChunk::start().await;
    case.plant().heartbeat().await;
    assert_eq!(case.recorded_replicas().await, 2);
    case.nodes.0[2].heartbeat().await;
    assert_eq!(case.recorded_replicas().await, 3);
    case.cluster.stop().await;
}

#[tokio::test]
async fn false_replica_that_poses_as_an_upload_is_deleted_and_never_counts() {
    let mut case = DegradedChunk::start().await;
    let chunk = case.chunk;
    let third = case.plant();
    third.forged.insert(chunk);
    third.ignores_deletes = true;
    third.heartbeat().await;
    // A restart brings two full chunk reports, which list the replica too.
    third.incarnation += 1;
    third.register().await;
    let mut pages = 0;
    for _ in 0..4 {
        pages += usize::from(case.nodes.0[2].page.is_some());
        case.nodes.0[2].heartbeat().await;
        assert_eq!(case.recorded_replicas().await, 2);
    }
    assert!(pages > 0);

    case.nodes.0[2].ignores_deletes = false;
    case.nodes.0[2].heartbeat().await;
    assert!(!case.nodes.0[2].stored.contains(&chunk));
    case.cluster.stop().await;
}
