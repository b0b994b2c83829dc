//! Registration, heartbeats and leader commands, against a scriptable metadata server.

use std::time::Duration;

use bytes::Bytes;
use dfs_process::data_dir::DataDirError;
use dfs_proto::{
    convert::id_bytes,
    v1::{self, ChunkReportPage, ChunkReportRequest, HeartbeatResponse, RepairJob},
};
use dfs_rpc::{
    backoff::BackoffPolicy,
    leader::{LeaderClient, LeaderOptions},
    security::{Credentials, Dialer},
};
use dfs_storage::{
    report::startup_ping,
    server::{ServerError, StorageServer},
    volume::dir::VolumeDirError,
};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, Uuid, chunk_digest::ChunkRangeDigest};

use crate::{
    fake_meta::FakeMeta,
    harness::{TestNode, chunk_id, config, content, node_credentials},
};

/// Starts a node that registers with `meta` as node 1.
pub(crate) async fn start_registered_node(
    meta: &FakeMeta,
    address: std::net::SocketAddr,
) -> TestNode {
    meta.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let server = StorageServer::start(
        &config(dir.path(), 1, &address.to_string(), &["--rack", "r7"]),
        node_credentials(),
    )
    .await
    .expect("starts");
    let node = TestNode { id: 1, server, dir };
    wait_until("a heartbeat arrives", || {
        meta.with(|state| !state.heartbeats.is_empty())
    })
    .await;
    node
}

#[tokio::test]
async fn registration_and_heartbeats_carry_the_class() {
    for (flags, class) in [
        (["--disk-kind", "hdd"], "hdd"),
        (["--class", "nvme"], "nvme"),
    ] {
        let (meta, address) = FakeMeta::start().await;
        let dir = tempfile::tempdir().expect("tmp");
        let config = config(dir.path(), 1, &address.to_string(), &flags);
        let server = StorageServer::start(&config, node_credentials())
            .await
            .expect("starts");
        wait_until("a heartbeat arrives", || {
            meta.with(|state| !state.heartbeats.is_empty())
        })
        .await;
        meta.with(|state| {
            assert_eq!(state.registrations[0].class, class);
            assert_eq!(state.heartbeats[0].class, class);
        });
        server.stop().await;
    }
}

fn response(meta: &FakeMeta, response: HeartbeatResponse) {
    meta.with(|state| state.responses.push_back(response));
}

fn job(id: u64, chunk: u64, data: &[u8], target: &TestNode) -> RepairJob {
    RepairJob {
        is_move: false,
        job_id: id,
        chunk_id: id_bytes(chunk_id(chunk).as_bytes()),
        length: data.len() as u32,
        sha256: id_bytes(&dfs_types::checksum::sha256(data)),
        target: target.id,
        target_address: target.address().to_string(),
        lease_ms: 120_000,
        urgent: id.is_multiple_of(2),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_registers_and_keeps_identity_after_restart() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    let first = meta.with(|state| state.registrations[0].clone());
    assert_eq!(
        (
            first.name.as_str(),
            first.rack.as_str(),
            &first.cluster_id[..]
        ),
        ("storage-1", "r7", &[][..])
    );
    assert_eq!(first.address, node.address().to_string());
    let TestNode { server, dir, .. } = node;
    // The directory is locked, so a second server fails to start.
    let error = StorageServer::start(
        &config(dir.path(), 1, &address.to_string(), &[]),
        node_credentials(),
    )
    .await
    .expect_err("locked");
    assert!(
        matches!(
            error,
            ServerError::DataDir(VolumeDirError::Dir(DataDirError::Locked { .. }))
        ),
        "{error}"
    );
    server.stop().await;
    let deregistration = meta.with(|state| state.deregistrations[0]);
    assert_eq!(
        (deregistration.node_id, deregistration.incarnation),
        (1, first.incarnation)
    );
    drop(restart_server(&meta, address, dir.path()).await);
    let again = meta.with(|state| {
        state
            .registrations
            .last()
            .cloned()
            .expect("the value is present")
    });
    assert_eq!(again.node_uuid, first.node_uuid);
    assert_ne!(again.incarnation, first.incarnation);
    assert!(!again.cluster_id.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_node_exits_at_startup_but_later_waits_for_new_credentials() {
    let (meta, address) = FakeMeta::start().await;
    let dir = tempfile::tempdir().expect("tmp");
    let config = config(&dir.path().join("data"), 1, &address.to_string(), &[]);
    let path = dir.path().join("storage.pem");
    node_credentials().save(&path).expect("saved");
    let credentials = Credentials::load(&path).expect("loaded");
    let id = credentials.credential().id;
    meta.with(|state| state.revoked = Some(id));
    let mut server = StorageServer::start(&config, credentials.clone())
        .await
        .expect("starts");
    let error = server.failed().await.to_string();
    assert!(error.contains("revoked"), "{error}");
    server.stop().await;

    meta.with(|state| {
        state.revoked = None;
        state.heartbeat_ms = 50;
    });
    let server = StorageServer::start(&config, credentials)
        .await
        .expect("starts");
    let has_heartbeat = || meta.with(|state| !state.heartbeats.is_empty());
    wait_until("a heartbeat arrives", has_heartbeat).await;
    meta.with(|state| {
        state.revoked = Some(id);
        state.heartbeats.clear();
    });
    node_credentials().save(&path).expect("saved");
    wait_until("a heartbeat has the new credential", has_heartbeat).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registered_node_pings_during_startup_scan() {
    let (meta, address) = FakeMeta::start().await;
    let policy = BackoffPolicy {
        initial: Duration::from_millis(10),
        max: Duration::from_millis(100),
    };
    let client = LeaderClient::new(
        &[address.to_string()],
        Dialer::to_meta(&node_credentials()),
        LeaderOptions::new(Duration::from_secs(5), policy),
    )
    .expect("the address is valid");
    let uuid = Uuid::random();
    let is_reported = || {
        meta.with(|state| {
            state
                .startup_pings
                .first()
                .is_some_and(|reported| reported[..] == uuid.as_bytes()[..])
        })
    };
    startup_ping::ping_during(
        &client,
        Some(uuid),
        || 7,
        wait_until("the startup ping arrives", is_reported),
    )
    .await;
    startup_ping::ping_during(&client, None, || 7, async {}).await;
    assert_eq!(
        meta.with(|state| state.startup_pings.len()),
        1,
        "an unregistered node sends no ping"
    );
}

async fn restart_server(
    meta: &FakeMeta,
    address: std::net::SocketAddr,
    dir: &std::path::Path,
) -> StorageServer {
    let before = meta.with(|state| state.registrations.len());
    let server = StorageServer::start(
        &config(dir, 1, &address.to_string(), &[]),
        node_credentials(),
    )
    .await
    .expect("starts");
    wait_until("registers again", || {
        meta.with(|state| state.registrations.len() > before)
    })
    .await;
    server
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_cluster_stops_the_node() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    let TestNode { server, dir, .. } = node;
    server.stop().await;
    meta.with(|state| state.cluster = Some([66; 16]));
    let mut server = StorageServer::start(
        &config(dir.path(), 1, &address.to_string(), &[]),
        node_credentials(),
    )
    .await
    .expect("starts");
    let error = tokio::time::timeout(Duration::from_secs(10), server.failed())
        .await
        .expect("the node fails before the timeout");
    assert!(error.to_string().contains("another cluster"), "{error}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incremental_reports_are_resent_until_acknowledged() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    meta.with(|state| (state.fail, state.heartbeats) = (3, vec![]));
    node.put_local(1, &content(5000, 1)).await;
    let expected = vec![id_bytes(chunk_id(1).as_bytes())];
    let reported = |state: &mut crate::fake_meta::MetaState| -> Vec<(u64, Vec<Bytes>)> {
        let with_added = state
            .heartbeats
            .iter()
            .filter(|heartbeat| !heartbeat.added.is_empty());
        with_added
            .map(|heartbeat| {
                (
                    heartbeat.report_seq,
                    heartbeat
                        .added
                        .iter()
                        .map(|entry| entry.chunk_id.clone())
                        .collect(),
                )
            })
            .collect()
    };
    wait_until("acknowledged", || {
        meta.with(|state| {
            !reported(state).is_empty()
                && state
                    .heartbeats
                    .last()
                    .is_some_and(|heartbeat| heartbeat.added.is_empty())
        })
    })
    .await;
    let heartbeats = meta.with(|state| state.heartbeats.len());
    wait_until("more heartbeats arrive", || {
        meta.with(|state| state.heartbeats.len() >= heartbeats + 3)
    })
    .await;
    let reported = meta.with(reported);
    assert!(
        reported.len() <= 4,
        "acknowledged reports are not repeated: {reported:?}"
    );
    assert!(
        reported
            .iter()
            .all(|(seq, added)| *seq == 1 && *added == expected),
        "{reported:?}"
    );
    let heartbeat = meta.with(|state| state.heartbeats.last().cloned().expect("a heartbeat"));
    assert_eq!((heartbeat.chunk_count, heartbeat.added.len()), (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletions_are_executed_and_confirmed() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    meta.with(|state| state.heartbeat_ms = 50);
    node.put_local(1, &content(5000, 1)).await;
    let ids = vec![
        id_bytes(chunk_id(1).as_bytes()),
        id_bytes(chunk_id(2).as_bytes()),
    ];
    response(
        &meta,
        HeartbeatResponse {
            delete: ids.clone(),
            ..Default::default()
        },
    );
    wait_until(
        "both deletions are confirmed, including the missing chunk",
        || {
            meta.with(|state| {
                let mut deleted: Vec<_> = state
                    .heartbeats
                    .iter()
                    .flat_map(|heartbeat| heartbeat.deleted.clone())
                    .collect();
                deleted.sort_unstable();
                let mut wanted = ids.clone();
                wanted.sort_unstable();
                deleted == wanted
            })
        },
    )
    .await;
    assert!(!node.stores(chunk_id(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_deposed_leader_are_ignored() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    node.put_local(1, &content(5000, 1)).await;
    response(
        &meta,
        HeartbeatResponse {
            leader_term: 5,
            ..Default::default()
        },
    );
    wait_until("the node has seen the term", || {
        meta.with(|state| state.responses.is_empty())
    })
    .await;
    let delete = vec![id_bytes(chunk_id(1).as_bytes())];
    response(
        &meta,
        HeartbeatResponse {
            leader_term: 4,
            delete,
            ..Default::default()
        },
    );
    wait_until("the stale response is sent", || {
        meta.with(|state| state.responses.is_empty())
    })
    .await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(node.stores(chunk_id(1)));
}

/// Requests a full-report page and waits for it.
async fn page_sent(meta: &FakeMeta, request: ChunkReportRequest) -> ChunkReportPage {
    let after = request.after.clone();
    meta.with(|state| state.wanted = Some(request));
    let mut page = None;
    wait_until("page", || {
        let mut sent = meta
            .with(|state| std::mem::take(&mut state.heartbeats))
            .into_iter();
        page = sent.find_map(|heartbeat| heartbeat.full_report.filter(|page| page.after == after));
        page.is_some()
    })
    .await;
    page.expect("the awaited value is present")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_chunk_report_is_paged() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    let mut ids: Vec<_> = (0..25).map(|n| id_bytes(chunk_id(n).as_bytes())).collect();
    for n in 0..25 {
        node.put_local(n, &content(100, n)).await;
    }
    ids.sort_unstable();
    let mut found = vec![];
    let mut after = Bytes::new();
    loop {
        let request = ChunkReportRequest {
            after: after.clone(),
            limit: 10,
            report_id: 3,
            ..Default::default()
        };
        let page = page_sent(&meta, request).await;
        assert_eq!((page.report_id, &page.after), (3, &after));
        found.extend(page.chunks.into_iter().map(|entry| entry.chunk_id));
        after = found.last().cloned().expect("the page is not empty");
        if page.last {
            break;
        }
    }
    assert_eq!(found, ids);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_is_sent_only_if_its_digest_differs() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    for n in 0..6 {
        node.put_local(n, &content(100, n)).await;
    }
    let mut ids: Vec<_> = (0..7).map(chunk_id).collect();
    ids.sort_unstable();
    let stored: Vec<_> = ids.iter().copied().filter(|id| node.stores(*id)).collect();
    let cases = [
        (&stored[..], None, 10, true),
        (&stored[..4], Some(stored[3]), 4, true),
        (&ids[..], None, 10, false),
        (&stored[1..], None, 10, false),
        // The page ends before the range does.
        (&stored[..4], None, 4, false),
    ];
    for (report_id, (recorded, end, limit, matches)) in (1..).zip(cases) {
        let digest = ChunkRangeDigest::new(recorded.iter().copied(), end);
        let request = ChunkReportRequest {
            limit,
            report_id,
            recorded: Some(digest.into()),
            ..Default::default()
        };
        let page = page_sent(&meta, request).await;
        assert_eq!(
            (page.report_id, page.matches, page.chunks.is_empty()),
            (report_id, matches, matches)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_are_listed_without_opening_files() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    for n in 0..3 {
        node.put_local(n, &content(n as usize * 300_000 + 100, n))
            .await;
    }
    std::fs::write(node.file(chunk_id(1)), b"no footer").expect("write");
    let request = ChunkReportRequest {
        limit: 10,
        report_id: 3,
        ids_only: true,
        ..Default::default()
    };
    let page = page_sent(&meta, request).await;
    assert_eq!((page.chunks.len(), page.last), (3, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_report_opens_files_only_for_a_page_that_differs() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    let mut ids = [1, 2].map(chunk_id);
    ids.sort_unstable();
    for n in [1, 2] {
        node.put_local(n, &content(300_000, n)).await;
    }
    // A report that opened this file would omit the chunk.
    std::fs::write(node.file(ids[0]), b"no footer").expect("write");
    let request = ChunkReportRequest {
        limit: 10,
        report_id: 1,
        recorded: Some(ChunkRangeDigest::new(ids, None).into()),
        ..Default::default()
    };
    assert!(page_sent(&meta, request).await.matches);

    let request = ChunkReportRequest {
        after: id_bytes(ids[0].as_bytes()),
        limit: 10,
        report_id: 2,
        recorded: Some(ChunkRangeDigest::new([], None).into()),
        ..Default::default()
    };
    let page = page_sent(&meta, request).await;
    let lengths: Vec<_> = page.chunks.iter().map(|entry| entry.length).collect();
    assert_eq!(lengths, [300_000]);
}

/// The node cannot list such a replica. If the metadata does not record it either, the leader never
/// orders its deletion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_report_quarantines_a_replica_with_a_corrupt_footer() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    node.put_local(1, &content(300_000, 1)).await;
    std::fs::write(node.file(chunk_id(1)), b"no footer").expect("write");
    let request = ChunkReportRequest {
        limit: 10,
        report_id: 3,
        ..Default::default()
    };
    assert!(page_sent(&meta, request).await.chunks.is_empty());
    wait_until("the replica is quarantined", || {
        !node.file(chunk_id(1)).exists() && node.quarantined() == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairs_send_chunk_files_and_report_results() {
    repairs_send_replicas_and_report_results(3_000_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairs_send_packed_chunks_and_report_results() {
    repairs_send_replicas_and_report_results(30_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_refuses_a_replica_that_differs_from_the_metadata() {
    let (meta, address) = FakeMeta::start().await;
    let sender = start_registered_node(&meta, address).await;
    let (receiver, receiver_meta) = TestNode::start_receiver(2).await;
    // Packed and streamed chunks. The sender's leader takes its data for genuine.
    for (number, length, is_genuine) in [
        (1, 100, false),
        (2, 100, true),
        (3, 1 << 20, false),
        (4, 1 << 20, true),
    ] {
        let genuine = content(length, 1);
        let sent = content(length, if is_genuine { 1 } else { 2 });
        sender.put_local(number, &sent).await;
        receiver_meta.with(|state| {
            state.recorded.push(v1::ChunkRef {
                chunk_id: id_bytes(chunk_id(number).as_bytes()),
                sha256: id_bytes(&dfs_types::checksum::sha256(&genuine)),
                ..Default::default()
            });
        });
        let commands = HeartbeatResponse {
            repair: vec![job(number, number, &sent, &receiver)],
            ..Default::default()
        };
        response(&meta, commands);
        wait_until("reported", || {
            meta.with(|state| state.repairs.iter().any(|done| done.job_id == number))
        })
        .await;
        assert_eq!(receiver.stores(chunk_id(number)), is_genuine, "{number}");
    }
}

async fn repairs_send_replicas_and_report_results(length: usize) {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    let (target, _) = TestNode::start_receiver(2).await;
    let data = content(length, 1);
    for n in 1..=3 {
        node.put_local(n, &data).await;
    }
    node.corrupt(chunk_id(3));
    let mut unreachable = job(14, 1, &data, &target);
    unreachable.target = 77;
    unreachable.target_address = crate::harness::NOWHERE.into();
    let repair = vec![
        job(11, 1, &data, &target),
        job(12, 2, &data, &target),
        job(13, 3, &data, &target),
        unreachable,
        job(15, 999, &data, &target),
    ];
    // Sent twice: a running job is not restarted.
    for more in [true, false] {
        response(
            &meta,
            HeartbeatResponse {
                repair: repair.clone(),
                more,
                ..Default::default()
            },
        );
    }
    let done = |state: &mut crate::fake_meta::MetaState, id| {
        state.repairs.iter().find(|done| done.job_id == id).cloned()
    };
    for id in 11..=15 {
        wait_until("reported", || meta.with(|state| done(state, id).is_some())).await;
    }
    for id in [11, 12] {
        let report = meta
            .with(|state| done(state, id))
            .expect("the awaited value is present");
        assert!(report.code == 0 && report.target == 2, "{report:?}");
    }
    for (id, code) in [
        (13, ErrorCode::Corrupt),
        (14, ErrorCode::Indeterminate),
        (15, ErrorCode::ChunkMissing),
    ] {
        let report = meta
            .with(|state| done(state, id))
            .expect("the awaited value is present");
        assert!(report.code == code as u32, "{report:?}");
    }
    assert!(target.get(chunk_id(1), 0, 0).await.expect("copied").1 == data);
    assert!(!target.stores(chunk_id(3)), "corruption is not propagated");
    wait_until("corruption and unreachable peer reported", || {
        meta.with(|state| {
            state.has_quarantine_report(&chunk_id(3).0)
                && state
                    .heartbeats
                    .iter()
                    .any(|heartbeat| heartbeat.unreachable == [77])
                && state
                    .heartbeats
                    .iter()
                    .any(|heartbeat| heartbeat.removed == [id_bytes(chunk_id(999).as_bytes())])
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_intact_replicas_are_confirmed() {
    let (meta, address) = FakeMeta::start().await;
    let node = start_registered_node(&meta, address).await;
    let data = content(3_000_000, 1);
    for n in 1..=3 {
        node.put_local(n, &data).await;
    }
    let corrupted = node.file(chunk_id(2));
    let mut bytes = std::fs::read(&corrupted).expect("read");
    bytes[2_000_000] ^= 1;
    std::fs::write(&corrupted, bytes).expect("write");
    let wire = |n| id_bytes(chunk_id(n).as_bytes());
    let confirm = vec![wire(1), wire(2), wire(3), wire(999), wire(1)];
    response(
        &meta,
        HeartbeatResponse {
            verify: confirm,
            ..Default::default()
        },
    );
    let reported = |state: &mut crate::fake_meta::MetaState, id: &bytes::Bytes| {
        state
            .heartbeats
            .iter()
            .filter(|heartbeat| {
                heartbeat
                    .verified
                    .iter()
                    .any(|replica| replica.chunk_id == *id)
            })
            .count()
    };
    wait_until("confirmed", || {
        meta.with(|state| reported(state, &wire(1)) == 1 && reported(state, &wire(3)) == 1)
    })
    .await;
    wait_until("the corrupt and the missing replica are reported", || {
        meta.with(|state| {
            state.has_quarantine_report(&chunk_id(2).0)
                && state
                    .heartbeats
                    .iter()
                    .any(|heartbeat| heartbeat.removed == [wire(999)])
        })
    })
    .await;
    assert_eq!(
        meta.with(|state| reported(state, &wire(2)) + reported(state, &wire(999))),
        0
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_replicas_are_reported_in_heartbeats() {
    let (meta, address) = FakeMeta::start().await;
    let replica = start_registered_node(&meta, address).await;
    let primary = TestNode::start(2, &[]).await;
    // With a quorum of 1, the other replica may complete after the response.
    for (n, length) in [(1, 100), (2, 2 << 20)] {
        primary
            .put(chunk_id(n), &content(length, n), &[replica.forward()], 1)
            .await
            .expect("stored");
        wait_until("the replica is reported", || {
            meta.with(|state| {
                let mut added = state
                    .heartbeats
                    .iter()
                    .flat_map(|heartbeat| &heartbeat.added);
                added.any(|entry| {
                    entry.chunk_id == chunk_id(n).0[..] && entry.length == length as u32
                })
            })
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_follows_leader_changes() {
    let (old, old_address) = FakeMeta::start().await;
    let (new, new_address) = FakeMeta::start().await;
    old.with(|state| (state.leader, state.heartbeat_ms) = (Some(new_address.to_string()), 50));
    new.with(|state| state.heartbeat_ms = 50);
    let dir = tempfile::tempdir().expect("tmp");
    let server = StorageServer::start(
        &config(dir.path(), 1, &old_address.to_string(), &[]),
        node_credentials(),
    )
    .await
    .expect("starts");
    wait_until("redirected", || {
        new.with(|state| state.heartbeats.len() > 2)
    })
    .await;
    assert_eq!(old.with(|state| state.registrations.len()), 0);
    // Leadership moves back to a leader that does not know this incarnation.
    new.with(|state| state.leader = Some(old_address.to_string()));
    old.with(|state| {
        state.leader = None;
        state.responses.push_back(v1::HeartbeatResponse {
            register_again: true,
            ..Default::default()
        });
    });
    wait_until("registered with the new leader", || {
        old.with(|state| state.registrations.len() == 1)
    })
    .await;
    wait_until("heartbeats reach the new leader", || {
        old.with(|state| state.heartbeats.len() > 2)
    })
    .await;
    server.stop().await;
}

impl TestNode {
    /// Stores a chunk on this node alone.
    pub(crate) async fn put_local(&self, n: u64, data: &Bytes) {
        self.put(chunk_id(n), data, &[], 1).await.expect("stored");
    }
}
