//! PutBatch and ReplicateBatch, on framed connections.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use dfs_proto::{
    status::RpcError,
    v1::{
        ForwardTo, FramedRequest, FramedResponse, PutBatchRequest, ReplicaResult,
        ReplicateBatchRequest, ReplicateBatchResponse, UploadLimit, framed_request::Method,
        framed_response::Reply,
    },
};
use dfs_rpc::{
    security::{DataEncryption, Dialer},
    stall_timeout::TrafficCounter,
    transport::{self, FRAMED_DATA_BYTES_MAX, FramedCall, FramedConnection, FramedPool},
};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, credential::Role, layout::PACKED_BYTES_LIMIT};
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    fake_meta::FakeMeta,
    harness::{
        ADMIN, TIMEOUT, TestNode, authority, call_framed, chunk_capability, chunk_id, content,
        issue, node_credentials, put_batch, put_stream, stuck_peer, target,
    },
    meta::start_registered_node,
};

const LENGTH: usize = 4096;

/// Returns a request for the chunks `numbers`, which needs all nodes for its quorum, and its data.
fn batch(node: &TestNode, numbers: Range<u64>, forward: &[ForwardTo]) -> (PutBatchRequest, Bytes) {
    let quorum = 1 + forward.len() as u32;
    let mut data = Vec::new();
    let singles = numbers.map(|n| {
        let chunk = content(LENGTH, n);
        data.extend_from_slice(&chunk);
        PutBatchRequest::from(node.header(chunk_id(n), &chunk, forward, quorum))
    });
    let request = singles.reduce(|mut all, single| {
        all.chunks.extend(single.chunks);
        all
    });
    (request.expect("not empty"), data.into())
}

async fn connect(node: &TestNode) -> FramedConnection {
    node.framed(&Dialer::to_storage(&ADMIN)).await
}

#[tokio::test]
async fn full_batch_costs_one_sync_per_replica() {
    let a = TestNode::start(1, &[]).await;
    let b = TestNode::start(2, &["--data-encryption", "off"]).await;
    let (request, data) = batch(&a, 0..256, &[b.forward()]);
    let response = put_batch(&mut connect(&a).await, request, data).await;
    let response = response.expect("stored");
    assert_eq!(response.stored.len(), 2);
    let receipts = (0..256).map(|n| chunk_capability(chunk_id(n)));
    assert!(response.capabilities.into_iter().eq(receipts));
    for node in [&a, &b] {
        assert_eq!(node.data_syncs(), 1);
        for n in [0, 100, 255] {
            assert!(node.get(chunk_id(n), 0, 0).await.expect("reads").1 == content(LENGTH, n));
        }
    }
}

#[tokio::test]
async fn hostile_batch_stores_nothing_and_leaves_the_connection_usable() {
    let node = TestNode::start(1, &[]).await;
    let mut connection = connect(&node).await;
    let (good, data) = batch(&node, 0..100, &[]);
    type Change = fn(&mut PutBatchRequest, &mut Vec<u8>);
    let cases: [(ErrorCode, Change); 10] = [
        (ErrorCode::InvalidArgument, |_, data| data.push(0)),
        (ErrorCode::InvalidArgument, |_, data| data.truncate(10)),
        (ErrorCode::InvalidArgument, |r, _| {
            r.chunks[1].length = u32::MAX
        }),
        (ErrorCode::InvalidArgument, |r, data| {
            r.chunks.clear();
            data.clear();
        }),
        (ErrorCode::InvalidArgument, |r, data| {
            r.chunks[0].length = 1;
            r.chunks = vec![r.chunks[0].clone(); 257];
            data.truncate(257);
        }),
        (ErrorCode::InvalidArgument, |r, data| {
            r.chunks.truncate(1);
            r.chunks[0].length = PACKED_BYTES_LIMIT;
            r.chunks[0].block_crc32c = vec![0; 64];
            data.truncate(PACKED_BYTES_LIMIT as usize);
        }),
        (ErrorCode::WrongNode, |r, _| r.node_id = 9),
        (ErrorCode::PermissionDenied, |r, _| r.chunks[99].attempt = 1),
        (ErrorCode::PermissionDenied, |r, _| {
            r.upload_limit = Some(UploadLimit::default());
        }),
        (ErrorCode::Corrupt, |_, data| data[99 * LENGTH] ^= 1),
    ];
    for (n, (expected, change)) in cases.into_iter().enumerate() {
        let mut request = good.clone();
        let mut data = data.to_vec();
        change(&mut request, &mut data);
        let result = put_batch(&mut connection, request, data.into()).await;
        assert_eq!(result.expect_err("rejected").code, expected, "case {n}");
    }
    assert_eq!(node.data_syncs(), 0);
    let response = put_batch(&mut connection, good, data).await;
    assert_eq!(response.expect("stored").stored, [1]);
}

#[tokio::test]
async fn frame_without_a_method_closes_the_connection() {
    let node = TestNode::start(1, &[]).await;
    let mut connection = connect(&node).await;
    let request = FramedRequest::default();
    let data = [content(100, 1)];
    connection
        .send(&request, &data, TIMEOUT)
        .await
        .expect("sent");
    let response = connection.receive::<FramedResponse>(0).await;
    let reply = response.expect("received").message.reply;
    assert!(matches!(reply, Some(Reply::Refusal(_))), "{reply:?}");
    let next = connection.receive::<FramedResponse>(0).await;
    next.expect_err("the node has closed the connection");
}

#[tokio::test]
async fn each_method_needs_its_role() {
    let node = TestNode::start(1, &[]).await;
    // More data than a node reads from a caller without a certificate.
    let (request, data) = batch(&node, 0..256, &[]);
    let put = Method::PutBatch(request.clone());
    let uploads = vec![request];
    let replicate = Method::ReplicateBatch(ReplicateBatchRequest { uploads });
    let as_role = |role| Dialer::to_storage(&issue(role));
    let anonymous = Dialer::anonymous(authority(), Role::Storage);
    let address = node.address().to_string();
    let traffic = TrafficCounter::default();
    for (dialer, method, code) in [
        (
            as_role(Role::Client),
            &replicate,
            ErrorCode::PermissionDenied,
        ),
        (
            as_role(Role::Admin),
            &replicate,
            ErrorCode::PermissionDenied,
        ),
        (as_role(Role::Storage), &put, ErrorCode::PermissionDenied),
        (anonymous, &put, ErrorCode::Unauthenticated),
    ] {
        let pool = FramedPool::new(1, None);
        let call = FramedCall::new(method.clone(), vec![data.clone()]);
        let connect = || FramedConnection::connect(&address, &dialer, TIMEOUT, &traffic);
        let result = pool.reserve().await.call(call, connect, || ()).await;
        assert_eq!(result.expect_err("refused").code, code);
    }
    assert_eq!(node.data_syncs(), 0);
}

#[tokio::test]
async fn replicated_uploads_fail_separately_and_share_a_sync() {
    let node = TestNode::start(1, &[]).await;
    let (mut uploads, data): (Vec<_>, Vec<_>) =
        (0..4).map(|n| batch(&node, 2 * n..2 * n + 2, &[])).unzip();
    uploads[1].chunks[1].block_crc32c[0] ^= 1;
    uploads[2].upload_limit = Some(UploadLimit {
        subvolume: 1,
        bytes: LENGTH as u64,
    });
    let mut connection = node.framed(&Dialer::to_storage(&node_credentials())).await;
    let method = Method::ReplicateBatch(ReplicateBatchRequest { uploads });
    let (reply, _) = call_framed(&mut connection, method, data.concat().into()).await;
    let Reply::ReplicateBatch(response) = reply else {
        panic!("unexpected reply {reply:?}");
    };
    let errors = response.results.into_iter().map(|result| result.error);
    let codes: Vec<_> = errors.map(|e| e.map(|e| RpcError::from(e).code)).collect();
    let expected = [
        None,
        Some(ErrorCode::Corrupt),
        Some(ErrorCode::QuotaExceeded),
        None,
    ];
    assert_eq!(codes, expected);
    let stored: Vec<_> = (0..8).filter(|n| node.stores(chunk_id(*n))).collect();
    assert_eq!((stored, node.data_syncs()), (vec![0, 1, 6, 7], 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunk_report_names_the_charged_subvolume() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    let (mut uploads, data): (Vec<_>, Vec<_>) = (0..2).map(|n| batch(&node, n..n + 1, &[])).unzip();
    uploads[1].upload_limit = Some(UploadLimit {
        subvolume: 7,
        bytes: 1 << 30,
    });
    let mut connection = node.framed(&Dialer::to_storage(&node_credentials())).await;
    let method = Method::ReplicateBatch(ReplicateBatchRequest { uploads });
    call_framed(&mut connection, method, data.concat().into()).await;
    let reported = |n: u64| {
        meta.with(|state| {
            let mut added = state.heartbeats.iter().flat_map(|request| &request.added);
            let entry = added.find(|entry| entry.chunk_id == chunk_id(n).0[..]);
            entry.map(|entry| entry.charged_subvolume)
        })
    };
    wait_until("both replicas are reported", || {
        reported(0).is_some() && reported(1).is_some()
    })
    .await;
    assert_eq!([reported(0), reported(1)], [Some(None), Some(Some(7))]);
}

/// Acknowledges every `ReplicateBatch` after `thaw`, and records its number of uploads.
async fn serve_after(
    thaw: CancellationToken,
    mut connection: FramedConnection,
    requests: Arc<Mutex<Vec<usize>>>,
) {
    thaw.cancelled().await;
    while let Ok(frame) = connection
        .receive::<FramedRequest>(FRAMED_DATA_BYTES_MAX)
        .await
    {
        let Some(Method::ReplicateBatch(request)) = frame.message.method else {
            panic!("unexpected method");
        };
        requests.lock().push(request.uploads.len());
        let results = vec![ReplicaResult::default(); request.uploads.len()];
        let reply = Some(Reply::ReplicateBatch(ReplicateBatchResponse { results }));
        let response = FramedResponse { reply };
        connection
            .send(&response, &[], TIMEOUT)
            .await
            .expect("sent");
    }
}

#[tokio::test]
async fn frozen_secondary_delays_no_upload_and_then_gets_them_combined() {
    let node = TestNode::start(1, &["--stall-timeout", "10m"]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let frozen = [target(
        2,
        &listener.local_addr().expect("bound").to_string(),
    )];
    let thaw = CancellationToken::new();
    let requests = Arc::new(Mutex::new(Vec::new()));
    let serve = {
        let thaw = thaw.clone();
        let requests = requests.clone();
        move |connection| {
            drop(tokio::spawn(serve_after(
                thaw.clone(),
                connection,
                requests.clone(),
            )))
        }
    };
    let incoming =
        transport::incoming_with_framed(listener, &node_credentials(), DataEncryption::On, serve);
    let peer = tokio::spawn(incoming.count());
    for n in 0..40 {
        let response = node.put(chunk_id(n), &content(200, n), &frozen, 1).await;
        assert_eq!(response.expect("stored").pending, [2]);
    }
    thaw.cancel();
    wait_until("all replicas are sent", || {
        requests.lock().iter().sum::<usize>() == 40
    })
    .await;
    assert_eq!(
        requests.lock().len(),
        8 + 1,
        "one for each connection, and the rest"
    );
    peer.abort();
}

/// Otherwise the client would time out first, and blame the primary.
#[tokio::test]
async fn primary_reports_progress_while_it_waits_for_the_quorum() {
    let node = TestNode::start(1, &["--stall-timeout", "10m"]).await;
    let (stuck, task) = stuck_peer(2).await;
    let (request, data) = batch(&node, 0..1, &[stuck]);
    let method = Some(Method::PutBatch(request));
    let request = FramedRequest { method };
    let mut connection = connect(&node).await;
    connection
        .send(&request, &[data], TIMEOUT)
        .await
        .expect("sent");
    let response = connection.receive::<FramedResponse>(0).await;
    let reply = response.expect("received").message.reply;
    assert!(matches!(reply, Some(Reply::InProgress(_))), "{reply:?}");
    task.abort();
}

/// A client streams small chunks while it cannot open a framed connection.
#[tokio::test]
async fn streamed_small_chunk_becomes_a_file() {
    let a = TestNode::start(1, &[]).await;
    let b = TestNode::start(2, &[]).await;
    let id = chunk_id(1);
    let data = content(200, 1);
    let header = a.header(id, &data, &[b.forward()], 2);
    let response = put_stream(a.channel(), &header, data.clone()).await;
    assert_eq!(response.expect("stored").stored.len(), 2);
    for node in [&a, &b] {
        assert!(node.file(id).exists());
        assert!(node.get(id, 0, 0).await.expect("reads").1 == data);
    }
}
