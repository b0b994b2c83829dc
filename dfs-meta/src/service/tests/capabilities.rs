//! Capabilities in layouts, placements and commits, and the ownership of a storage node's record.

use dfs_proto::{WIRE_VERSION, convert::id_bytes, status::RpcError, v1};
use dfs_rpc::security::{Grant, wall_clock_ns};
use dfs_types::{
    ChunkId, ErrorCode, InodeId, NodeId,
    commit::{FileCommit, NewLink},
    credential::{AccessScope, Capability, Role},
};

use super::cluster::{TestClient, TestCluster, code, commit, commit_results, fast_settings};
use crate::test_support::{append_chunks, issue, new_file};

fn with_capability(mut file: FileCommit, capability: Capability) -> FileCommit {
    file.chunks[0].capability = capability;
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_uses_only_chunks_that_it_wrote_or_may_read() {
    let cluster = TestCluster::start(fast_settings()).await;
    cluster.add_storage(4).await;
    let keys = cluster.meta_credentials().capability_keys();
    let mut owner = TestClient::open(&cluster, 1).await;
    let upload = owner.create("secret").await;
    let chunk = ChunkId::derive(upload, 0, 0);
    owner.commit(upload, chunk, &[1, 2, 3]).await;

    let credentials = cluster.client_credentials(AccessScope::default());
    let holder = credentials.credential().id;
    let mut client = TestClient::open_as(&cluster, &credentials, 2).await;
    let ino = client.reserve("copy").await.expect("reserves");
    let created = new_file(ino, InodeId::ROOT, b"copy", NewLink::Exclusive);
    let copy = append_chunks(created, &[chunk], &[4]);
    let grant = Grant::Chunk(chunk);
    let foreign = keys.issue(cluster.admin_credentials().credential().id, grant, i64::MAX);
    let other_chunk = keys.issue(holder, Grant::Chunk(ChunkId([1; ChunkId::LEN])), i64::MAX);
    let expired = keys.issue(holder, grant, 0);
    for (capability, expected) in [
        (Capability::NONE, ErrorCode::PermissionDenied),
        (foreign, ErrorCode::PermissionDenied),
        (other_chunk, ErrorCode::PermissionDenied),
        (expired, ErrorCode::CapabilityExpired),
    ] {
        let request = v1::MutateRequest {
            session_id: client.session,
            seq: 10,
            acked: 0,
            op: Some(commit(&[with_capability(copy.clone(), capability)])),
        };
        assert_eq!(code(client.meta.mutate(request).await), expected);
        let request = v1::GetChunkLocationsRequest {
            chunk_ids: vec![id_bytes(chunk.as_bytes())],
            capabilities: vec![capability.as_wire().to_vec().into()],
            ..Default::default()
        };
        assert_eq!(
            code(client.meta.get_chunk_locations(request).await),
            expected
        );
        let request = v1::ReportCorruptionRequest {
            chunk_id: id_bytes(chunk.as_bytes()),
            node_id: 1,
            capability: capability.as_wire().to_vec().into(),
            ..Default::default()
        };
        assert_eq!(code(client.meta.report_corruption(request).await), expected);
    }

    let request = v1::GetLayoutRequest {
        ino: upload.ino().0,
        ..Default::default()
    };
    let response = client.meta.get_layout(request).await.expect("readable");
    let layout = response.into_inner().layout.expect("a layout");
    let granted = Capability::from_wire(&layout.chunks[0].capability);
    // The second request is a retry, which gets the cached result although its capability has
    // expired.
    for capability in [granted, expired] {
        let op = commit(&[with_capability(copy.clone(), capability)]);
        let response = client.send(10, op).await.expect("commits");
        assert_eq!(commit_results(&response), [Ok(ino)]);
    }
    let recorded = cluster
        .raft()
        .read_local(|state| state.chunks().chunk_ref(chunk));
    let replicas = recorded.expect("recorded").replicas;
    assert!(
        !replicas.contains(&NodeId(4)),
        "a reader has added a replica"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placements_are_only_for_the_owner_of_a_writable_session() {
    let cluster = TestCluster::start(fast_settings()).await;
    cluster.add_storage(3).await;
    let allocate = |client: &TestClient| v1::AllocateChunksRequest {
        session_id: client.session,
        count: 1,
        ..Default::default()
    };
    let credentials = cluster.client_credentials(AccessScope::default());
    let mut writer = TestClient::open_as(&cluster, &credentials, 1).await;
    let request = allocate(&writer);
    let foreign = cluster.meta().allocate_chunks(request.clone()).await;
    assert_eq!(code(foreign), ErrorCode::SessionExpired);

    let response = writer.meta.allocate_chunks(request).await;
    let response = response.expect("allocates").into_inner();
    assert_eq!((response.nodes.len(), response.capabilities.len()), (3, 3));
    let keys = cluster.meta_credentials().capability_keys();
    for (node, capability) in response.nodes.iter().zip(&response.capabilities) {
        let grant = Grant::Write {
            node: NodeId(node.node_id),
            address: &node.address,
            limit: None,
        };
        let capability = Capability::from_wire(capability);
        let holder = credentials.credential().id;
        assert_eq!(
            keys.verify(capability, holder, grant, wall_clock_ns()),
            Ok(())
        );
    }

    let read_only = cluster.client_credentials(AccessScope {
        read_only: true,
        ..AccessScope::default()
    });
    let mut reader = TestClient::open_as(&cluster, &read_only, 2).await;
    let request = allocate(&reader);
    assert_eq!(
        code(reader.meta.allocate_chunks(request).await),
        ErrorCode::ReadOnly
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_record_belongs_to_the_credential_that_registered_it() {
    let cluster = TestCluster::start(fast_settings()).await;
    cluster.add_storage(1).await;
    let must_register = async |credential: u8| {
        let request = v1::HeartbeatRequest {
            node_id: 1,
            incarnation: 1,
            capacity_bytes: 1 << 30,
            ..Default::default()
        };
        let response = cluster.storage(credential).heartbeat(request).await;
        response.expect("responds").into_inner().register_again
    };
    assert!(!must_register(1).await);
    assert!(must_register(2).await);
    let mut other = cluster.storage(2);
    let request = v1::ReportRepairResultRequest {
        node_id: 1,
        incarnation: 1,
        ..Default::default()
    };
    assert_eq!(
        code(other.report_repair_result(request).await),
        ErrorCode::PermissionDenied
    );
    let request = v1::DeregisterNodeRequest {
        node_id: 1,
        incarnation: 1,
    };
    let status = other.deregister_node(request).await.expect_err("rejected");
    assert!(!RpcError::from(status).code.is_retryable());
    assert_eq!(
        cluster.status().await.nodes[0].state,
        v1::NodeState::Alive as i32
    );

    // The machine has joined again, and keeps its data.
    let request = v1::RegisterNodeRequest {
        node_uuid: vec![1; 16].into(),
        name: "storage-1".into(),
        address: "host-1:1".into(),
        capacity_bytes: 1 << 30,
        incarnation: 1,
        wire_version: WIRE_VERSION,
        ..Default::default()
    };
    assert_eq!(
        code(other.register_node(request.clone()).await),
        ErrorCode::NotPermitted,
        "the credential is for another name"
    );
    let mut rejoined = cluster.meta_as(&issue("storage-1", Role::Storage));
    let response = rejoined.register_node(request).await.expect("registers");
    assert_eq!(response.into_inner().node_id, 1);
    assert!(must_register(1).await);
    let request = v1::HeartbeatRequest {
        node_id: 1,
        incarnation: 1,
        ..Default::default()
    };
    let response = rejoined.heartbeat(request).await.expect("responds");
    assert!(!response.into_inner().register_again);
    cluster.stop().await;
}
