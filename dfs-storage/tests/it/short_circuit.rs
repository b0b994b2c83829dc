//! `OpenChunk` and the socket that passes descriptors.

use std::{
    fs::File,
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            fs::FileExt as _,
            net::{SocketAddr, UnixStream},
        },
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{OpenChunkRequest, OpenChunkResponse, storage_service_client::StorageServiceClient},
};
use dfs_rpc::{
    security::{Credentials, Grant},
    short_circuit::redeem_ticket,
    transport::Channel,
};
use dfs_types::{ChunkId, ErrorCode, checksum::block_crcs, credential::Role};
use tokio::time::{sleep, timeout};

use crate::{
    access::unusable,
    harness::{CLUSTER, TestNode, capability_of, chunk_capability, chunk_id, content, issue},
};

/// Too long for a segment.
const LENGTH: usize = 300_000;

async fn node_with_chunk(length: usize, args: &[&str]) -> (TestNode, ChunkId) {
    let node = TestNode::start(1, args).await;
    let id = chunk_id(1);
    let stored = node.put(id, &content(length, 1), &[], 1).await;
    stored.expect("stored");
    (node, id)
}

async fn open(
    channel: Channel,
    id: ChunkId,
    capability: Bytes,
) -> Result<OpenChunkResponse, ErrorCode> {
    let request = OpenChunkRequest {
        chunk_id: id_bytes(id.as_bytes()),
        capability,
        node_id: 1,
        cluster_id: id_bytes(CLUSTER.as_bytes()),
    };
    match StorageServiceClient::new(channel).open_chunk(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) => Err(RpcError::from(status).code),
    }
}

async fn open_as(
    node: &TestNode,
    caller: &Credentials,
    id: ChunkId,
) -> Result<OpenChunkResponse, ErrorCode> {
    let capability = capability_of(caller, Grant::Chunk(id), i64::MAX);
    open(node.channel_as(caller), id, capability).await
}

async fn redeem(opened: &OpenChunkResponse) -> io::Result<File> {
    redeem_ticket(&opened.socket_name, &opened.ticket, &opened.confirmation).await
}

#[tokio::test]
async fn hard_disk_passes_no_descriptor() {
    let (node, id) = node_with_chunk(LENGTH, &["--disk-kind", "hdd"]).await;
    let opened = open_as(&node, &issue(Role::Client), id).await;
    assert_eq!(opened, Err(ErrorCode::InvalidArgument));
}

#[tokio::test]
async fn ticket_yields_one_read_only_descriptor() {
    let (node, id) = node_with_chunk(LENGTH, &[]).await;
    let opened = open_as(&node, &issue(Role::Client), id).await;
    let opened = opened.expect("opens");
    let guessed = OpenChunkResponse {
        ticket: Bytes::from_static(&[0; 16]),
        ..opened.clone()
    };
    redeem(&guessed).await.expect_err("an unknown ticket");

    let file = redeem(&opened).await.expect("passed");
    let mut data = vec![0; LENGTH];
    file.read_exact_at(&mut data, 0).expect("reads");
    assert!(data == content(LENGTH, 1));
    assert_eq!(opened.block_crc32c, block_crcs(&data));
    let error = file.write_at(b"x", 0).expect_err("read-only");
    assert_eq!(error.raw_os_error(), Some(libc::EBADF));
    redeem(&opened).await.expect_err("a used ticket");
}

#[tokio::test]
async fn open_needs_a_capability() {
    let (node, id) = node_with_chunk(LENGTH, &[]).await;
    for caller in [issue(Role::Client), issue(Role::Admin)] {
        for (case, capability, code) in unusable(&caller, Grant::Chunk(id)) {
            let opened = open(node.channel_as(&caller), id, capability).await;
            assert_eq!(opened.err(), Some(code), "{case}");
        }
    }
    let opened = open_as(&node, &issue(Role::Storage), id).await;
    assert_eq!(opened.err(), Some(ErrorCode::PermissionDenied));
}

#[tokio::test]
async fn chunk_in_a_segment_is_not_passed() {
    let (node, id) = node_with_chunk(1000, &[]).await;
    let opened = open(node.channel(), id, chunk_capability(id)).await;
    assert_eq!(opened.err(), Some(ErrorCode::InvalidArgument));
}

#[tokio::test]
async fn node_can_disable_short_circuit_reads() {
    let (node, id) = node_with_chunk(LENGTH, &["--no-short-circuit"]).await;
    let opened = open(node.channel(), id, chunk_capability(id)).await;
    assert_eq!(opened.err(), Some(ErrorCode::NotSupported));
}

#[tokio::test]
async fn unredeemed_tickets_are_limited_per_credential_and_expire() {
    let (node, id) = node_with_chunk(LENGTH, &[]).await;
    let channel = node.channel();
    let open_greedily = || open(channel.clone(), id, chunk_capability(id));
    let first = open_greedily().await.expect("opens");
    let mut count = 1;
    while open_greedily().await.err() != Some(ErrorCode::Overloaded) {
        count += 1;
        assert!(count < 100, "there is no limit");
    }
    let other = open_as(&node, &issue(Role::Client), id).await;
    other.expect("has its own limit");

    let expiry = async {
        while open_greedily().await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    let expired = timeout(Duration::from_secs(30), expiry).await;
    expired.expect("tickets expire");
    redeem(&first).await.expect_err("an expired ticket");
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_clients() {
    let (node, id) = node_with_chunk(LENGTH, &[]).await;
    let opened = open(node.channel(), id, chunk_capability(id)).await;
    let opened = opened.expect("opens");
    let address = SocketAddr::from_abstract_name(&opened.socket_name).expect("a valid name");
    let _idle: Vec<_> = (0..100)
        .map(|_| UnixStream::connect_addr(&address).expect("connects"))
        .collect();
    redeem(&opened).await.expect("passed");
}
