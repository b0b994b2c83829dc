//! GetChunk.

use bytes::Bytes;
use dfs_proto::{convert::id_bytes, v1::GetChunkRequest};
use dfs_rpc::stream;
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, checksum::BlockVerifier};

use crate::harness::{CLUSTER, TestNode, chunk_capability, chunk_id, content, flip_byte, get_raw};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_are_whole_blocks_that_verify() {
    let node = TestNode::start(1, &[]).await;
    let id = chunk_id(1);
    let data = content((4 << 20) - 77, 1);
    node.put(id, &data, &[], 1).await.expect("stored");
    let length = data.len() as u32;
    for (offset, wanted) in [
        (0, 0),
        (0, 1),
        (1, 65_536),
        (65_535, 2),
        (3 << 20, 0),
        (length - 1, 1),
        (100, 3 << 20),
        (0, length),
    ] {
        let (header, read) = node.get(id, offset, wanted).await.expect("reads");
        let end = if wanted == 0 { length } else { offset + wanted };
        assert!(header.offset <= offset && header.offset + header.length >= end);
        assert_eq!(
            (header.chunk_length, header.length as usize),
            (length, read.len())
        );
        assert!(
            read == data[header.offset as usize..][..read.len()],
            "{offset} + {wanted}"
        );
        let mut verifier = BlockVerifier::new(header.block_crc32c);
        verifier
            .update(&read)
            .and_then(|()| verifier.finish())
            .expect("blocks verify");
    }
    for (offset, wanted) in [(length, 0), (length - 1, 2), (u32::MAX, u32::MAX)] {
        let error = node.get(id, offset, wanted).await.expect_err("outside");
        assert_eq!(error.code, ErrorCode::InvalidArgument);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aligned_4_kib_read_transfers_4_kib() {
    let node = TestNode::start(1, &[]).await;
    for (n, length) in [(1, 100_000), (2, 200_000), (3, 4 << 20)] {
        let data = content(length, n);
        node.put(chunk_id(n), &data, &[], 1).await.expect("stored");
        let (header, read) = node.get(chunk_id(n), 8192, 4096).await.expect("reads");
        assert!(header.block_crc32c.len() == 1 && read == data[8192..][..4096]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_and_corrupt_chunks_have_distinct_errors() {
    let node = TestNode::start(1, &[]).await;
    let error = node.get(chunk_id(9), 0, 0).await.expect_err("missing");
    assert_eq!(error.code, ErrorCode::ChunkMissing);
    assert_eq!(
        node.server.node().changes().next_report().removed,
        [chunk_id(9)]
    );
    let id = chunk_id(1);
    let data = content(1 << 20, 1);
    node.put(id, &data, &[], 1).await.expect("stored");
    flip_byte(&node.file(id), (1 << 20) + 5);
    let error = node.get(id, 0, 0).await.expect_err("footer");
    assert_eq!(error.code, ErrorCode::Corrupt);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_is_detected_by_client_or_with_verify_reads() {
    for (extra_args, found_by_node) in [(&[][..], false), (&["--verify-reads"], true)] {
        let node = TestNode::start(1, extra_args).await;
        let id = chunk_id(1);
        let data = content(4 << 20, 1);
        node.put(id, &data, &[], 1).await.expect("stored");
        flip_byte(&node.file(id), 3 << 20);
        for (offset, length) in [(0, 0), (3 << 20, 10)] {
            match node.get(id, offset, length).await {
                Ok((header, read)) => {
                    assert!(!found_by_node);
                    let mut verifier = BlockVerifier::new(header.block_crc32c);
                    verifier
                        .update(&read)
                        .and_then(|()| verifier.finish())
                        .expect_err("the client detects the corruption");
                }
                // The second read may find the replica already quarantined.
                Err(error) => {
                    let expected =
                        matches!(error.code, ErrorCode::Corrupt | ErrorCode::ChunkMissing);
                    assert!(found_by_node && expected, "{error}");
                }
            }
        }
        if found_by_node {
            wait_until("the replica is quarantined", || !node.file(id).exists()).await;
            assert_eq!(node.quarantined(), 1);
        } else {
            assert!(
                node.get(id, 0, 100).await.is_ok(),
                "good blocks are still served"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misdirected_reads_are_rejected() {
    let node = TestNode::start(1, &[]).await;
    let request = GetChunkRequest {
        chunk_id: id_bytes(chunk_id(1).as_bytes()),
        node_id: 1,
        cluster_id: id_bytes(CLUSTER.as_bytes()),
        ..GetChunkRequest::default()
    };
    let wrong_node = GetChunkRequest {
        node_id: 2,
        ..request.clone()
    };
    assert_eq!(
        get_raw(node.channel(), wrong_node)
            .await
            .expect_err("node")
            .code,
        ErrorCode::WrongNode
    );
    let wrong_cluster = GetChunkRequest {
        cluster_id: Bytes::new(),
        ..request.clone()
    };
    assert_eq!(
        get_raw(node.channel(), wrong_cluster)
            .await
            .expect_err("cluster")
            .code,
        ErrorCode::WrongCluster
    );
    let hole = GetChunkRequest {
        chunk_id: Bytes::from_static(&[0; dfs_types::ChunkId::LEN]),
        ..request
    };
    assert_eq!(
        get_raw(node.channel(), hole).await.expect_err("hole").code,
        ErrorCode::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_readers_do_not_block_others() {
    let node = TestNode::start(1, &["--memory", "16M"]).await;
    let id = chunk_id(1);
    let data = content(32 << 20, 1);
    node.put(id, &data, &[], 1).await.expect("stored");
    let request = GetChunkRequest {
        chunk_id: id_bytes(id.as_bytes()),
        capability: chunk_capability(id),
        node_id: 1,
        cluster_id: id_bytes(CLUSTER.as_bytes()),
        ..GetChunkRequest::default()
    };
    let mut stalled_readers = vec![];
    for _ in 0..8 {
        let mut channel = node.channel();
        let call = stream::request(
            "/dfs.v1.StorageService/GetChunk",
            stream::message_body(&request),
        );
        stalled_readers.push((
            stream::call(&mut channel, call).await.expect("responds"),
            channel,
        ));
    }
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    let read = tokio::time::timeout(std::time::Duration::from_secs(30), node.get(id, 0, 0))
        .await
        .expect("the read completes before the timeout");
    assert!(read.expect("reads").1 == data);
    drop(stalled_readers);
    wait_until("streams end", || {
        node.server.node().stats().active_streams() == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hard_disks_store_and_serve_concurrent_chunks_of_any_size() {
    let primary = TestNode::start(1, &["--disk-kind", "hdd"]).await;
    let secondary = TestNode::start(2, &["--disk-kind", "hdd"]).await;
    let forward = [secondary.forward()];
    let lengths = [1, 110_000, 300_001, 4 << 20, 4 << 20, (9 << 20) + 5];
    let round_trips = (0..).zip(lengths).map(async |(n, length)| {
        let data = content(length, n);
        let response = primary.put(chunk_id(n), &data, &forward, 2).await;
        assert_eq!(response.expect("stores").stored.len(), 2);
        for node in [&primary, &secondary] {
            let (_, whole) = node.get(chunk_id(n), 0, 0).await.expect("reads");
            assert!(whole == data, "chunk {n}");
            let offset = length / 3 / 4096 * 4096;
            let rest = node.get(chunk_id(n), offset as u32, 0).await;
            assert!(rest.expect("reads").1 == data[offset..], "chunk {n}");
        }
    });
    futures::future::join_all(round_trips).await;
    assert_eq!(primary.tmp_files() + secondary.tmp_files(), 0);
}
