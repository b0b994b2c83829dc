//! ReadBlocks, on framed connections.

use bytes::Bytes;
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{
        ChunkRange, DeleteChunkRequest, FramedResponse, ReadBlocksRequest, framed_request::Method,
        framed_response::Reply, range_result,
    },
};
use dfs_rpc::{
    security::{Credentials, Dialer, Grant},
    transport::FramedConnection,
};
use dfs_types::{ChunkId, ErrorCode, checksum, credential::Role};

use crate::{
    access::unusable,
    harness::{ADMIN, CLUSTER, TestNode, call_framed, chunk_capability, chunk_id, content, issue},
};

async fn connect(node: &TestNode, caller: &Credentials) -> FramedConnection {
    node.framed(&Dialer::to_storage(caller)).await
}

fn range(id: ChunkId, offset: u32, length: u32) -> ChunkRange {
    ChunkRange {
        chunk_id: id_bytes(id.as_bytes()),
        offset,
        length,
        capability: chunk_capability(id),
    }
}

fn request(node: &TestNode, ranges: Vec<ChunkRange>) -> ReadBlocksRequest {
    ReadBlocksRequest {
        cluster_id: id_bytes(CLUSTER.as_bytes()),
        node_id: node.id,
        ranges,
    }
}

/// Returns the data of each range, after checking it against its block checksums.
async fn read(
    connection: &mut FramedConnection,
    request: &ReadBlocksRequest,
) -> Result<Vec<Result<Bytes, ErrorCode>>, ErrorCode> {
    let method = Method::ReadBlocks(request.clone());
    let (reply, mut data) = call_framed(connection, method, Bytes::new()).await;
    let results = match reply {
        Reply::ReadBlocks(response) => response.results,
        Reply::Error(error) | Reply::Refusal(error) => return Err(RpcError::from(error).code),
        other => panic!("unexpected reply {other:?}"),
    };
    let mut outcomes = Vec::new();
    for result in results {
        outcomes.push(match result.result.expect("present") {
            range_result::Result::Error(error) => Err(RpcError::from(error).code),
            range_result::Result::Header(header) => {
                let data = data.split_to(header.length as usize);
                assert_eq!(checksum::block_crcs(&data), header.block_crc32c);
                Ok(data)
            }
        });
    }
    assert!(data.is_empty(), "data without a header");
    Ok(outcomes)
}

#[tokio::test]
async fn ranges_of_a_batch_succeed_or_fail_separately() {
    for encryption in ["on", "off"] {
        let node = TestNode::start(1, &["--data-encryption", encryption]).await;
        let [packed, file, missing] = [1, 2, 3].map(chunk_id);
        let small = content(5000, 1);
        let large = content((1 << 20) + 5, 2);
        node.put(packed, &small, &[], 1).await.expect("stored");
        node.put(file, &large, &[], 1).await.expect("stored");
        let invalid = Err(ErrorCode::InvalidArgument);
        let (ranges, expected): (Vec<_>, Vec<_>) = [
            (range(packed, 0, 5000), Ok(small.clone())),
            (range(missing, 0, 4096), Err(ErrorCode::ChunkMissing)),
            (
                range(file, 4096, 1 << 19),
                Ok(large.slice(4096..4096 + (1 << 19))),
            ),
            (range(file, 1 << 20, 5), Ok(large.slice(1 << 20..))),
            // The footer follows the data in the file.
            (range(file, 1 << 20, 100), invalid.clone()),
            (range(packed, 4096, 4096), invalid.clone()),
            (range(file, 4097, 4095), invalid.clone()),
            (range(file, 4096, 0), invalid.clone()),
            (range(file, u32::MAX, 1), invalid),
            (range(packed, 4096, 904), Ok(small.slice(4096..))),
        ]
        .into_iter()
        .unzip();
        let request = request(&node, ranges);
        let mut connection = connect(&node, &ADMIN).await;
        // The second request finds the chunk file open and its pages cached.
        for _ in 0..2 {
            assert!(read(&mut connection, &request).await == Ok(expected.clone()));
        }
    }
}

#[tokio::test]
async fn deleted_chunk_is_not_served_from_the_cache() {
    let node = TestNode::start(1, &[]).await;
    let id = chunk_id(1);
    let data = content(1 << 20, 1);
    node.put(id, &data, &[], 1).await.expect("stored");
    let request = request(&node, vec![range(id, 0, 4096)]);
    let mut connection = connect(&node, &ADMIN).await;
    let before = read(&mut connection, &request).await;
    assert_eq!(before, Ok(vec![Ok(data.slice(..4096))]));
    let delete = DeleteChunkRequest {
        chunk_id: id_bytes(id.as_bytes()),
        cluster_id: request.cluster_id.clone(),
        node_id: node.id,
    };
    node.control().delete_chunk(delete).await.expect("deleted");
    let after = read(&mut connection, &request).await;
    assert_eq!(after, Ok(vec![Err(ErrorCode::ChunkMissing)]));
}

#[tokio::test]
async fn caller_needs_a_certificate_a_role_and_a_capability() {
    let node = TestNode::start(1, &[]).await;
    let id = chunk_id(1);
    node.put(id, &content(4096, 1), &[], 1)
        .await
        .expect("stored");
    let client = issue(Role::Client);
    let mut connection = connect(&node, &client).await;
    for (case, capability, code) in unusable(&client, Grant::Chunk(id)) {
        let ranges = vec![ChunkRange {
            capability,
            ..range(id, 0, 4096)
        }];
        let outcome = read(&mut connection, &request(&node, ranges)).await;
        assert_eq!(outcome, Ok(vec![Err(code)]), "{case}");
    }
    let request = request(&node, vec![range(id, 0, 4096)]);
    let anonymous = Dialer::anonymous(crate::harness::authority(), Role::Storage);
    for (dialer, code) in [
        (
            Dialer::to_storage(&issue(Role::Meta)),
            ErrorCode::PermissionDenied,
        ),
        (anonymous, ErrorCode::Unauthenticated),
    ] {
        let mut connection = node.framed(&dialer).await;
        assert_eq!(read(&mut connection, &request).await, Err(code));
        let next = connection.receive::<FramedResponse>(0).await;
        next.expect_err("the node has closed the connection");
    }
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    let node = TestNode::start(1, &[]).await;
    let id = chunk_id(1);
    let mut connection = connect(&node, &ADMIN).await;
    for ranges in [vec![range(id, 0, u32::MAX)], vec![range(id, 0, 1); 65]] {
        let outcome = read(&mut connection, &request(&node, ranges)).await;
        assert_eq!(outcome, Err(ErrorCode::InvalidArgument));
    }
    let method = Method::ReadBlocks(request(&node, Vec::new()));
    let (reply, _) = call_framed(&mut connection, method, Bytes::from_static(b"data")).await;
    assert!(matches!(reply, Reply::Error(_)), "{reply:?}");
}
