//! Capabilities: a client uses only the chunks and the nodes that the leader has granted.

use bytes::Bytes;
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{
        ForwardTo, GetChunkRequest, PutChunkHeader, StatChunksRequest,
        storage_service_client::StorageServiceClient,
    },
};
use dfs_rpc::security::{Credentials, Grant};
use dfs_types::{ChunkId, ErrorCode, NodeId, credential::Role};

use crate::harness::{
    ADMIN, CLUSTER, TestNode, capability_of, chunk_id, content, get_raw, issue, put_stream, target,
};

const DENIED: ErrorCode = ErrorCode::PermissionDenied;

/// Returns capabilities that do not allow `grant` to `holder`, each with the expected error.
pub(crate) fn unusable(
    holder: &Credentials,
    grant: Grant<'_>,
) -> [(&'static str, Bytes, ErrorCode); 6] {
    let mut forged = capability_of(holder, grant, i64::MAX).to_vec();
    forged[23] ^= 1;
    let foreign = capability_of(&issue(Role::Client), grant, i64::MAX);
    let other_chunk = capability_of(holder, Grant::Chunk(chunk_id(999)), i64::MAX);
    let expired = capability_of(holder, grant, 1_000_000_000);
    [
        ("missing", Bytes::new(), DENIED),
        ("malformed", Bytes::from_static(&[1; 1000]), DENIED),
        ("forged", forged.into(), DENIED),
        ("foreign", foreign, DENIED),
        ("for another chunk", other_chunk, DENIED),
        ("expired", expired, ErrorCode::CapabilityExpired),
    ]
}

fn write_grant(target: &ForwardTo) -> Grant<'_> {
    Grant::Write {
        node: NodeId(target.node_id),
        address: &target.address,
        limit: None,
    }
}

async fn get(
    node: &TestNode,
    caller: &Credentials,
    id: ChunkId,
    capability: Bytes,
) -> Result<Vec<u8>, ErrorCode> {
    let request = GetChunkRequest {
        chunk_id: id_bytes(id.as_bytes()),
        capability,
        node_id: node.id,
        cluster_id: id_bytes(CLUSTER.as_bytes()),
        ..GetChunkRequest::default()
    };
    let response = get_raw(node.channel_as(caller), request).await;
    response.map(|(_, data)| data).map_err(|error| error.code)
}

async fn stat(
    node: &TestNode,
    caller: &Credentials,
    ids: &[ChunkId],
    capabilities: Vec<Bytes>,
) -> Result<Vec<bool>, ErrorCode> {
    let request = StatChunksRequest {
        chunk_ids: ids.iter().map(|id| id_bytes(id.as_bytes())).collect(),
        capabilities,
    };
    let mut client = StorageServiceClient::new(node.channel_as(caller));
    match client.stat_chunks(request).await {
        Ok(response) => Ok(response.into_inner().present),
        Err(status) => Err(RpcError::from(status).code),
    }
}

#[tokio::test]
async fn reads_need_a_capability_except_from_storage_nodes() {
    let node = TestNode::start(1, &[]).await;
    let id = chunk_id(1);
    let data = content(1000, 1);
    node.put(id, &data, &[], 1).await.expect("stored");
    for caller in [issue(Role::Client), issue(Role::Admin)] {
        for (case, capability, code) in unusable(&caller, Grant::Chunk(id)) {
            let read = get(&node, &caller, id, capability.clone()).await;
            assert_eq!(read, Err(code), "{case}");
            let present = stat(&node, &caller, &[id], vec![capability]).await;
            assert_eq!(present, Err(code), "{case}");
        }
        let valid = capability_of(&caller, Grant::Chunk(id), i64::MAX);
        assert_eq!(
            get(&node, &caller, id, valid.clone()).await,
            Ok(data.to_vec())
        );
        let present = stat(&node, &caller, &[id], vec![valid.clone()]).await;
        assert_eq!(present, Ok(vec![true]));
        let too_few = stat(&node, &caller, &[id, chunk_id(2)], vec![valid]).await;
        assert_eq!(too_few, Err(DENIED));
    }
    let peer = issue(Role::Storage);
    assert_eq!(get(&node, &peer, id, Bytes::new()).await, Ok(data.to_vec()));
}

#[tokio::test]
async fn upload_needs_a_capability_for_every_node_and_address() {
    let a = TestNode::start(1, &[]).await;
    let b = TestNode::start(2, &[]).await;
    let id = chunk_id(1);
    let data = content(1000, 1);
    let valid = a.header(id, &data, &[b.forward()], 2);
    let mut cases = Vec::new();
    for (case, capability, code) in unusable(&ADMIN, write_grant(&a.forward())) {
        let mut header = valid.clone();
        header.capability = capability;
        cases.push((format!("primary: {case}"), header, code));
    }
    for (case, capability, code) in unusable(&ADMIN, write_grant(&b.forward())) {
        let mut header = valid.clone();
        header.forward[0].capability = capability;
        cases.push((format!("secondary: {case}"), header, code));
    }
    let mut header = valid.clone();
    header.capability = target(2, &header.address).capability;
    cases.push(("for another node".to_owned(), header, DENIED));
    let rogue = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    let mut header = valid.clone();
    header.forward[0].address = rogue.local_addr().expect("bound").to_string();
    cases.push(("unregistered address".to_owned(), header, DENIED));

    for (case, header, code) in cases {
        let result = a.put_raw(&header, data.clone()).await;
        assert_eq!(result.expect_err(&case).code, code, "{case}");
        let streamed = put_stream(a.channel(), &header, data.clone()).await;
        assert_eq!(streamed.expect_err(&case).code, code, "{case}");
    }
    assert!(!a.stores(id) && !b.stores(id));
    rogue
        .set_nonblocking(true)
        .expect("a socket can be non-blocking");
    assert!(
        rogue.accept().is_err(),
        "the primary has dialed the address"
    );
    let response = a.put_raw(&valid, data).await.expect("stored");
    assert_eq!(response.stored.len(), 2);
}

#[tokio::test]
async fn receipt_is_only_for_a_chunk_that_the_caller_has_named_and_stored() {
    let a = TestNode::start(1, &["--data-encryption", "off"]).await;
    let b = TestNode::start(2, &[]).await;
    let id = chunk_id(1);
    let data = content(1000, 1);
    let response = a.put(id, &data, &[b.forward()], 2).await.expect("stored");
    let receipt = response.capabilities[0].clone();
    for node in [&a, &b] {
        assert_eq!(
            get(node, &ADMIN, id, receipt.clone()).await,
            Ok(data.to_vec())
        );
    }
    assert_eq!(
        get(&a, &issue(Role::Client), id, receipt).await,
        Err(DENIED)
    );

    // The chunk id is known, but its upload id is not.
    let forged = PutChunkHeader {
        upload_id: Bytes::from_static(&[1; 16]),
        ..a.header(id, &data, &[], 1)
    };
    let error = a.put_raw(&forged, data.clone()).await;
    assert_eq!(error.expect_err("a forged chunk id").code, DENIED);

    let dead = target(3, crate::harness::NOWHERE);
    let failed = a.put(chunk_id(2), &data, &[dead], 2).await;
    assert!(failed.expect("a response").capabilities.is_empty());
}
