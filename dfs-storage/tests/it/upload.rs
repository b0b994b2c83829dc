//! PutChunk and ReplicateChunk between real servers on loopback.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{
        DeleteChunkRequest, IoClass, PutChunkHeader, PutChunkResponse, QueueUploadRequest,
        VerifyChunkRequest, storage_service_client::StorageServiceClient,
    },
};
use dfs_rpc::{
    memory_budget::MemoryBudget,
    security::{Dialer, Grant},
    stream::{self, MessageReader},
    transport::Channel,
};
use dfs_storage::service::replicate::{self, ReceiverTimeouts};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, NodeId, checksum::sha256, credential::Role};
use tokio::{sync::mpsc, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::harness::{
    ADMIN, CLUSTER, NOWHERE, TestNode, capability_of, chunk_file, chunk_id, content, hung_peer,
    issue, node_credentials, put_batch, put_stream, stat_request, stuck_peer, target,
};

async fn start_three_nodes() -> [TestNode; 3] {
    [
        TestNode::start(1, &[]).await,
        TestNode::start(2, &[]).await,
        TestNode::start(3, &[]).await,
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn three_replicas_are_stored_and_verified() {
    let [a, b, c] = start_three_nodes().await;
    let forward = [b.forward(), c.forward()];
    for (n, length) in [
        1,
        4095,
        4096,
        4097,
        (256 << 10) - 1,
        256 << 10,
        1 << 20,
        4 << 20,
        (4 << 20) + 1,
        64 << 20,
    ]
    .into_iter()
    .enumerate()
    {
        let id = chunk_id(n as u64);
        let data = content(length, n as u64);
        let response = a.put(id, &data, &forward, 3).await.expect("stored");
        let mut stored = response.stored.clone();
        stored.sort_unstable();
        assert_eq!(
            (stored, response.pending.len(), response.failed.len()),
            (vec![1, 2, 3], 0, 0)
        );
        for node in [&a, &b, &c] {
            let request = VerifyChunkRequest {
                chunk_id: id_bytes(id.as_bytes()),
                cluster_id: id_bytes(CLUSTER.as_bytes()),
                node_id: node.id,
            };
            let verified = node
                .control()
                .verify_chunk(request)
                .await
                .expect("the input is valid")
                .into_inner();
            assert_eq!(
                (verified.length as usize, &verified.sha256[..]),
                (length, &sha256(&data)[..])
            );
            let (header, read) = node.get(id, 0, 0).await.expect("reads");
            assert!(header.chunk_length as usize == length && read == data);
        }
    }
    for node in [a, b, c] {
        assert_eq!(node.tmp_files(), 0);
        node.server.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_tolerates_a_dead_replica() {
    let [a, b, c] = start_three_nodes().await;
    let dead = target(3, NOWHERE);
    let id = chunk_id(1);
    let data = content(4 << 20, 1);
    let response = a
        .put(id, &data, &[b.forward(), dead], 2)
        .await
        .expect("two of three replicas form a quorum");
    assert_eq!(response.stored.len(), 2);
    wait_until("reported as unreachable", || {
        a.server.node().changes().take_unreachable() == [NodeId(3)]
    })
    .await;
    // With a quorum of three, the upload fails and the local replica is deleted.
    let id = chunk_id(2);
    let dead = target(4, NOWHERE);
    let response = a
        .put(id, &data, &[c.forward(), dead], 3)
        .await
        .expect("a response");
    assert!(
        response.stored.len() < 3 && failed(&response) == [4],
        "{response:?}"
    );
    wait_until("the local replica is deleted", || {
        !a.file(id).exists() && a.tmp_files() == 0
    })
    .await;
}

#[tokio::test]
async fn small_uploads_cost_one_sync_per_replica_and_concurrent_ones_share_it() {
    let [a, b, c] = start_three_nodes().await;
    let forward = [b.forward(), c.forward()];
    for n in 0..10 {
        let response = a.put(chunk_id(n), &content(4096, n), &forward, 3).await;
        assert_eq!(response.expect("stored").stored.len(), 3);
    }
    assert_eq!([&a, &b, &c].map(TestNode::data_syncs), [10; 3]);

    let data = content(4096, 1);
    let headers: Vec<_> = (10..110)
        .map(|n| a.header(chunk_id(n), &data, &forward, 3))
        .collect();
    let dialer = Dialer::to_storage(&ADMIN);
    let mut connections =
        futures::future::join_all(headers.iter().map(|_| a.framed(&dialer))).await;
    let uploads = headers
        .into_iter()
        .zip(&mut connections)
        .map(|(header, connection)| put_batch(connection, header.into(), data.clone()));
    for response in futures::future::join_all(uploads).await {
        assert_eq!(response.expect("stored").stored.len(), 3);
    }
    for node in [&a, &b, &c] {
        assert!(node.data_syncs() < 10 + 50, "{} syncs", node.data_syncs());
        assert_eq!(node.server.node().changes().next_report().added.len(), 110);
    }
}

#[tokio::test]
async fn failed_small_upload_leaves_no_replica_and_its_space_returns() {
    let a = TestNode::start(1, &["--stall-timeout", "1s"]).await;
    let b = TestNode::start(2, &[]).await;
    let data = content(10_000, 1);
    let mut header = a.header(chunk_id(1), &data, &[b.forward()], 2);
    header.block_crc32c[1] ^= 1;
    let error = a.put_raw(&header, data.clone()).await.expect_err("corrupt");
    assert_eq!(error.code, ErrorCode::Corrupt);
    assert_eq!([&a, &b].map(TestNode::data_syncs), [0, 0]);

    let (hung, task) = stuck_peer(3).await;
    let response = a
        .put(chunk_id(2), &data, &[hung], 2)
        .await
        .expect("a response");
    assert_eq!(failed(&response), [3]);
    wait_until("the segment is removed", || {
        let segments = std::fs::read_dir(a.dir.path().join("segments/000000"));
        a.data_syncs() == 1 && segments.is_ok_and(|segments| segments.count() == 0)
    })
    .await;
    task.abort();
}

/// Returns the nodes that failed to store a replica.
fn failed(response: &PutChunkResponse) -> Vec<u32> {
    let mut nodes: Vec<u32> = response
        .failed
        .iter()
        .map(|failure| failure.node_id)
        .collect();
    nodes.sort_unstable();
    nodes
}

/// If the client blamed the primary instead, it would send the next chunks to the same hung nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_lists_hung_replicas() {
    let a = TestNode::start(1, &["--stall-timeout", "3s"]).await;
    let [(b, b_task), (c, c_task)] = [stuck_peer(2).await, stuck_peer(3).await];
    let id = chunk_id(1);
    let data = content(4 << 20, 1);
    let response = a.put(id, &data, &[b, c], 2).await.expect("a response");
    assert!(
        response.stored.len() < 2 && failed(&response) == [2, 3],
        "{response:?}"
    );
    wait_until("the local replica is deleted", || {
        !a.file(id).exists() && a.tmp_files() == 0
    })
    .await;
    b_task.abort();
    c_task.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_replica_does_not_block_uploads() {
    // The hung replica does not time out during the test.
    let a = TestNode::start(1, &["--stall-timeout", "10m"]).await;
    let b = TestNode::start(2, &[]).await;
    let (hung, task) = stuck_peer(3).await;
    for n in 0..4 {
        let response = a
            .put(
                chunk_id(n),
                &content(4 << 20, n),
                &[b.forward(), hung.clone()],
                2,
            )
            .await
            .expect("two of three replicas form a quorum");
        assert_eq!(
            (response.stored.len(), &response.pending[..]),
            (2, &[3][..])
        );
    }
    task.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_replicas_release_contended_memory() {
    // The budget fits two chunks, so the third upload waits until the hung replica of the first
    // upload times out. The normal stall timeout exceeds the wait for memory, so the test passes
    // only if the shorter timeout applies.
    let a = TestNode::start(1, &["--memory", "24M", "--stall-timeout", "15s"]).await;
    let b = TestNode::start(2, &[]).await;
    let (hung, task) = stuck_peer(3).await;
    for n in 0..5 {
        let data = content(4 << 20, n);
        let response = a
            .put(chunk_id(n), &data, &[b.forward(), hung.clone()], 2)
            .await
            .expect("two of three replicas form a quorum");
        assert_eq!(response.stored.len(), 2);
    }
    task.abort();
}

/// Uploads a chunk at the speed of a slow link, until `hurry` is cancelled.
async fn put_slowly(
    mut channel: Channel,
    header: PutChunkHeader,
    data: Bytes,
    hurry: CancellationToken,
) -> Result<PutChunkResponse, RpcError> {
    const FIRST: usize = 512 << 10;
    const PIECE: usize = 32 << 10;
    let (mut sender, body) = stream::body(8);
    let call = tokio::spawn(async move {
        stream::call(
            &mut channel,
            stream::request("/dfs.v1.StorageService/PutChunk", body),
        )
        .await
    });
    sender
        .send(Some(&header), data.slice(..FIRST))
        .await
        .expect("open");
    for at in (FIRST..data.len()).step_by(PIECE) {
        let _ = timeout(Duration::from_millis(200), hurry.cancelled()).await;
        sender
            .send::<PutChunkHeader>(None, data.slice(at..at + PIECE))
            .await
            .expect("open");
    }
    sender.end();
    let mut response = MessageReader::new(call.await.expect("the task does not panic")?);
    Ok(stream::read_message(&mut response)
        .await?
        .expect("a response"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_senders_release_upload_memory() {
    slow_senders_release_memory("64M").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_senders_release_replica_memory() {
    slow_senders_release_memory("128M").await;
}

/// `memory` is the budget of the primary.
async fn slow_senders_release_memory(memory: &str) {
    // The second node has memory for six replicas, which six slow clients occupy for half a minute.
    // The memory that these clients release is enough for all other uploads at once, so no upload
    // waits for a disk.
    let a = TestNode::start(1, &["--memory", memory, "--stall-timeout", "60s"]).await;
    let b = TestNode::start(2, &["--memory", "64M"]).await;
    let fast_uploads_done = CancellationToken::new();
    let slow = [0, 1, 2, 3, 4, 5].map(|n| {
        let data = content(4 << 20, n);
        let header = a.header(chunk_id(n), &data, &[b.forward()], 2);
        tokio::spawn(put_slowly(
            a.channel(),
            header,
            data,
            fast_uploads_done.clone(),
        ))
    });
    wait_until("all slow uploads have started", || {
        a.tmp_files() == 6 && b.tmp_files() == 6
    })
    .await;
    // All replicas share one connection, which these uploads soon fill.
    let data = [6, 7, 8, 9].map(|n| content(4 << 20, n));
    let forward = [b.forward()];
    let fast = data
        .iter()
        .zip(6..)
        .map(|(data, n)| a.put(chunk_id(n), data, &forward, 2));
    for response in futures::future::join_all(fast).await {
        assert_eq!(response.expect("memory is available").stored.len(), 2);
    }
    fast_uploads_done.cancel();
    for upload in slow {
        assert_eq!(
            upload
                .await
                .expect("the task does not panic")
                .expect("stored")
                .stored
                .len(),
            2
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trickling_sender_loses_its_memory_to_other_uploads() {
    // A batch may take 4.5 s under contention. The upload budget is 6 MiB.
    let a = TestNode::start(1, &["--memory", "16M", "--stall-timeout", "750ms"]).await;
    let data = content(6 << 20, 1);
    let header = a.header(chunk_id(1), &data, &[], 1);
    let (mut sender, body) = stream::body(8);
    let mut channel = a.channel();
    let first = data.slice(..1);
    let trickle = tokio::spawn(async move {
        let mut header = Some(header);
        while sender
            .send(header.take().as_ref(), first.clone())
            .await
            .is_ok()
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let call = tokio::spawn(async move {
        let request = stream::request("/dfs.v1.StorageService/PutChunk", body);
        stream::call(&mut channel, request).await
    });
    wait_until("the slow upload has its memory", || {
        a.server.node().stats().active_streams() == 1
    })
    .await;
    a.put(chunk_id(2), &data, &[], 1).await.expect("stored");
    let error = call.await.expect("no panic").expect_err("aborted");
    assert_eq!(error.code, ErrorCode::TimedOut, "{error}");
    trickle.abort();
}

/// The stall timeout also applies to small pieces, because it runs whenever the connection applies
/// backpressure.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_replica_times_out_sooner_under_memory_contention() {
    let a = TestNode::start(1, &[]).await;
    let data = content(4 << 20, 1);
    for piece in [8 << 10, 64 << 10, 1 << 20] {
        let (hung, task) = hung_peer(3).await;
        let budget = MemoryBudget::new(1);
        let permit = budget.acquire(1).await;
        let waiting = tokio::spawn({
            let budget = budget.clone();
            async move { budget.acquire(1).await }
        });
        wait_until("a request is waiting", || budget.is_contended()).await;
        let header = PutChunkHeader {
            node_id: 3,
            ..a.header(chunk_id(1), &data, &[], 1)
        };
        let (queue, batches) = mpsc::channel(data.len() / piece);
        for start in (0..data.len()).step_by(piece) {
            queue
                .try_send(vec![data.slice(start..start + piece)])
                .expect("the queue fits all pieces");
        }
        let channel = a
            .server
            .node()
            .peers(IoClass::Client)
            .get(&hung.address)
            .expect("an address");
        let policy = ReceiverTimeouts {
            timeout: Duration::from_secs(3600),
            contended: Some((&budget, Duration::from_millis(100))),
        };
        let error = replicate::send(channel, header, batches, policy, |_| ())
            .await
            .expect_err("the peer never responds");
        assert_eq!(
            error.code,
            ErrorCode::TimedOut,
            "pieces of {piece}: {error}"
        );
        drop(permit);
        waiting.await.expect("the task does not panic");
        task.abort();
    }
}

/// Waits for the turn of the upload with `header`.
async fn queue_upload(channel: Channel, header: &PutChunkHeader) -> Result<(), RpcError> {
    let request = QueueUploadRequest {
        upload: Some(header.clone().into()),
    };
    let mut control = StorageServiceClient::new(channel);
    let mut responses = control.queue_upload(request).await?.into_inner();
    while !responses.message().await?.expect("a response").admitted {}
    Ok(())
}

/// The memory fits 24 of the uploads, and only 64 more could wait without queueing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_uploads_are_not_refused() {
    let a = &TestNode::start(1, &["--memory", "16M", "--stall-timeout", "10m"]).await;
    let data = &content(256 << 10, 1);
    let channel = &a.channel();
    let uploads = (0..100).map(|n| async move {
        let header = a.header(chunk_id(n), data, &[], 1);
        queue_upload(channel.clone(), &header).await?;
        put_stream(channel.clone(), &header, data.clone()).await
    });
    for response in futures::future::join_all(uploads).await {
        assert_eq!(response.expect("stored").stored, [1]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_repair_are_served_while_uploads_wait() {
    let args = ["--memory", "16M", "--stall-timeout", "10m"];
    let (a, _meta) = TestNode::start_receiver_with(1, &args).await;
    let data = content(2 << 20, 1);

    // Two credentials reserve all 8 MiB for uploads, and a further upload waits.
    let mut header = a.header(chunk_id(1), &data, &[], 1);
    let own = header.clone();
    for n in 2..5 {
        header.chunk_id = id_bytes(chunk_id(n).as_bytes());
        header.index = n;
        queue_upload(a.channel(), &header).await.expect("has room");
    }
    let other = issue(Role::Admin);
    let grant = Grant::Write {
        node: NodeId(1),
        address: &own.address,
        limit: None,
    };
    header.capability = capability_of(&other, grant, i64::MAX);
    let reserved = queue_upload(a.channel_as(&other), &header).await;
    reserved.expect("has room");
    let request = QueueUploadRequest {
        upload: Some(own.into()),
    };
    let waiting = a.control().queue_upload(request).await;
    let mut waiting = waiting.expect("has a place").into_inner();

    let repair = PutChunkHeader {
        capability: Bytes::new(),
        io_class: IoClass::Repair.into(),
        ..a.header(chunk_id(9), &data, &[], 1)
    };
    let (queue, batches) = mpsc::channel(1);
    queue.try_send(vec![data.clone()]).expect("empty");
    let channel = a.server.node().peers(IoClass::Repair).get(&repair.address);
    let channel = channel.expect("an address");
    let policy = ReceiverTimeouts {
        timeout: Duration::from_secs(60),
        contended: None,
    };
    let sent = replicate::send(channel, repair, batches, policy, |_| ());
    sent.await.expect("stored");
    let (_, read) = a.get(chunk_id(9), 0, 2 << 20).await.expect("served");
    assert_eq!(sha256(&read), sha256(&data));

    let turn = futures::future::poll_immediate(waiting.message()).await;
    assert!(turn.is_none(), "the upload still waits: {turn:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reservation_needs_a_capability_and_expires() {
    let a = TestNode::start(1, &["--memory", "16M", "--stall-timeout", "200ms"]).await;
    // Each reservation takes the whole share of the credential.
    let data = content(6 << 20, 1);
    let mut header = a.header(chunk_id(1), &data, &[], 1);
    queue_upload(a.channel(), &header)
        .await
        .expect("the node is idle");
    queue_upload(a.channel(), &header)
        .await
        .expect("the first expires");
    header.capability = Bytes::new();
    let error = queue_upload(a.channel(), &header)
        .await
        .expect_err("denied");
    assert_eq!(error.code, ErrorCode::PermissionDenied);
}

/// The secondary has memory for one replica at a time, and the others would fill the window of the
/// connection, so that the rest of the admitted one could not arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_replicas_do_not_block_the_admitted_one() {
    let a = TestNode::start(1, &["--stall-timeout", "10m"]).await;
    let b = TestNode::start(2, &["--memory", "16M"]).await;
    let data = content(4 << 20, 1);
    let forward = [b.forward()];
    let uploads = (0..8).map(|n| a.put(chunk_id(n), &data, &forward, 2));
    for response in futures::future::join_all(uploads).await {
        let response = response.expect("a response");
        assert_eq!(response.stored.len(), 2, "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_with_full_disk_still_forwards() {
    let a = TestNode::start(1, &["--capacity", "1M", "--reserve", "0"]).await;
    let b = TestNode::start(2, &[]).await;
    let c = TestNode::start(3, &["--capacity", "1M", "--reserve", "0"]).await;
    let data = content(4 << 20, 1);
    let response = a
        .put(chunk_id(1), &data, &[b.forward()], 1)
        .await
        .expect("one replica");
    assert_eq!(
        (&response.stored[..], response.failed[0].node_id),
        (&[2][..], 1)
    );
    assert_eq!(response.failed[0].code, ErrorCode::NoSpace as u32);
    let response = a
        .put(chunk_id(2), &data, &[c.forward()], 1)
        .await
        .expect("a response");
    assert!(
        response.stored.is_empty() && failed(&response) == [1, 3],
        "{response:?}"
    );
    assert!(
        response
            .failed
            .iter()
            .all(|failure| failure.code == ErrorCode::NoSpace as u32),
        "{response:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_upload_leaves_no_files() {
    let [a, b, c] = start_three_nodes().await;
    let id = chunk_id(1);
    let data = content(4 << 20, 1);
    let header = a.header(id, &data, &[b.forward(), c.forward()], 2);
    for end in [false, true] {
        let (mut sender, body) = stream::body(8);
        let mut channel = a.channel();
        let call = tokio::spawn(async move {
            stream::call(
                &mut channel,
                stream::request("/dfs.v1.StorageService/PutChunk", body),
            )
            .await
        });
        sender
            .send(Some(&header), data.slice(..1 << 20))
            .await
            .expect("open");
        sender
            .send::<PutChunkHeader>(None, data.slice(1 << 20..3 << 20))
            .await
            .expect("open");
        wait_until("all writes have started", || {
            a.tmp_files() + b.tmp_files() + c.tmp_files() == 3
        })
        .await;
        if end {
            sender.end();
            let error = call
                .await
                .expect("the task does not panic")
                .expect_err("bytes are missing");
            assert_eq!(error.code, ErrorCode::InvalidArgument);
        } else {
            drop(sender);
            call.abort();
        }
        for node in [&a, &b, &c] {
            wait_until("the temporary file is removed", || node.tmp_files() == 0).await;
            assert!(!node.file(id).exists());
        }
    }
    // The chunk can be stored afterwards.
    a.put(id, &data, &[b.forward(), c.forward()], 3)
        .await
        .expect("stored");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misdirected_and_invalid_uploads_are_rejected() {
    let [a, b, _] = start_three_nodes().await;
    let id = chunk_id(1);
    let data = content(4 << 20, 1);
    let good = a.header(id, &data, &[], 1);
    type Change = fn(&mut PutChunkHeader);
    let cases: [(ErrorCode, Change); 11] = [
        (ErrorCode::WrongNode, |h| h.node_id = 9),
        (ErrorCode::WrongCluster, |h| {
            h.cluster_id = Bytes::from_static(&[8; 16])
        }),
        (ErrorCode::WrongCluster, |h| h.cluster_id = Bytes::new()),
        (ErrorCode::InvalidArgument, |h| h.length = 0),
        (ErrorCode::InvalidArgument, |h| h.length = (64 << 20) + 1),
        (ErrorCode::InvalidArgument, |h| h.block_crc32c.truncate(3)),
        (ErrorCode::InvalidArgument, |h| {
            h.chunk_id = Bytes::from_static(&[0; dfs_types::ChunkId::LEN])
        }),
        (ErrorCode::InvalidArgument, |h| {
            h.sha256 = Bytes::from_static(&[0; 31])
        }),
        (ErrorCode::InvalidArgument, |h| h.write_quorum = 0),
        (ErrorCode::NotEnoughNodes, |h| h.write_quorum = 2),
        (ErrorCode::Corrupt, |h| h.block_crc32c[17] ^= 1),
    ];
    for (n, (expected, change)) in cases.into_iter().enumerate() {
        let mut header = good.clone();
        change(&mut header);
        let error = a
            .put_raw(&header, data.clone())
            .await
            .expect_err("rejected");
        assert_eq!(error.code, expected, "case {n}: {error}");
    }
    let twice = a.header(id, &data, &[b.forward(), b.forward()], 1);
    assert_eq!(
        a.put_raw(&twice, data.clone())
            .await
            .expect_err("twice")
            .code,
        ErrorCode::InvalidArgument
    );
    // A different node at a reused address rejects the replica, and the others continue.
    let wrong_node = target(5, &b.address().to_string());
    let response = a
        .put(id, &data, &[wrong_node], 1)
        .await
        .expect("local replica");
    wait_until("rejected", || !b.file(id).exists()).await;
    assert!(response.stored == [1]);
    assert_eq!(b.tmp_files(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_upload_is_idempotent_and_different_content_is_rejected() {
    upload_is_idempotent_and_different_content_is_rejected(300_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_upload_is_idempotent_and_different_content_is_rejected() {
    upload_is_idempotent_and_different_content_is_rejected(3000).await;
}

async fn upload_is_idempotent_and_different_content_is_rejected(length: usize) {
    let [a, b, c] = start_three_nodes().await;
    let forward = [b.forward(), c.forward()];
    let id = chunk_id(1);
    let data = content(length, 1);
    for _ in 0..2 {
        assert_eq!(
            a.put(id, &data, &forward, 3)
                .await
                .expect("stored")
                .stored
                .len(),
            3
        );
    }
    let back = [a.forward()];
    let both = tokio::join!(a.put(id, &data, &forward, 3), b.put(id, &data, &back, 2));
    assert!(both.0.is_ok() && both.1.is_ok(), "{both:?}");
    let error = a
        .put(id, &content(length, 2), &forward, 2)
        .await
        .expect_err("different content");
    assert_eq!(error.code, ErrorCode::AlreadyExists);
    // A failed retry must not delete a replica that was acknowledged earlier.
    let dead = target(9, NOWHERE);
    assert_eq!(
        failed(&a.put(id, &data, &[dead], 2).await.expect("a response")),
        [9],
        "no quorum"
    );
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(
        a.get(id, 0, 0)
            .await
            .expect("the replica is still readable")
            .1
            == data
    );
}

/// The replica may be the only one left, because the sending node has failed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn complete_replica_is_kept_when_sender_dies() {
    let a = TestNode::start(1, &[]).await;
    for (n, length) in [(1, 300_000), (2, 4 << 20)] {
        let id = chunk_id(n);
        let data = content(length, n);
        let (mut sender, body) = stream::body(8);
        sender
            .send(Some(&a.header(id, &data, &[], 1)), data)
            .await
            .expect("open");
        let mut channel = a.channel_as(&node_credentials());
        let request = stream::request("/dfs.v1.ReplicationService/ReplicateChunk", body);
        let response = stream::call(&mut channel, request)
            .await
            .expect("response headers");
        wait_until("the replica is stored", || a.file(id).exists()).await;
        drop((sender, response));
    }
    let TestNode { server, dir, .. } = a;
    server.stop().await;
    for n in [1, 2] {
        assert!(
            chunk_file(dir.path(), chunk_id(n)).exists(),
            "chunk {n} was removed"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_rpcs() {
    let a = TestNode::start(1, &[]).await;
    let id = chunk_id(1);
    let data = content(1000, 1);
    a.put(id, &data, &[], 1).await.expect("stored");
    let mut control = a.control();
    let stat = control
        .stat_chunks(stat_request(&[id, chunk_id(2)]))
        .await
        .expect("stat")
        .into_inner();
    assert_eq!(stat.present, [true, false]);
    let status = control
        .node_status(dfs_proto::v1::NodeStatusRequest {})
        .await
        .expect("status")
        .into_inner();
    assert_eq!(
        (status.node_id, status.chunk_count, status.bytes_written),
        (1, 1, 1000)
    );
    let delete = DeleteChunkRequest {
        chunk_id: id_bytes(id.as_bytes()),
        cluster_id: id_bytes(CLUSTER.as_bytes()),
        node_id: 1,
    };
    for existed in [true, false] {
        let response = control
            .delete_chunk(delete.clone())
            .await
            .expect("deletes")
            .into_inner();
        assert_eq!(response.existed, existed);
    }
    let report = a.server.node().changes().next_report();
    assert_eq!((report.added.len(), &report.removed[..]), (0, &[id][..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_requests_are_rejected() {
    let a = TestNode::start(1, &[]).await;
    for path in [
        "/dfs.v1.StorageService/PutChunk",
        "/dfs.v1.StorageService/QueueUpload",
        "/dfs.v1.StorageService/GetChunk",
        "/dfs.v1.ReplicationService/ReplicateChunk",
        "/dfs.v1.ReplicationService/Nothing",
    ] {
        let garbage = PutChunkHeader {
            length: 7,
            ..PutChunkHeader::default()
        };
        let mut channel = if path.contains("Replication") {
            a.channel_as(&node_credentials())
        } else {
            a.channel()
        };
        let request = stream::request(path, stream::message_body(&garbage));
        let result = match stream::call(&mut channel, request).await {
            Ok(body) => stream::read_message::<PutChunkHeader>(&mut MessageReader::new(body)).await,
            Err(error) => Err(error),
        };
        assert!(result.is_err(), "{path}: {result:?}");
    }
}
