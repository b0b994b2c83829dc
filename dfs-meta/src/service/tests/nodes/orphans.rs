//! Uncommitted chunks, late replicas and the deletion of overwritten chunks.

use super::*;

/// Long enough for the first two lookups of an orphan.
const TWO_LOOKUPS: Duration = Duration::from_millis(3300);

/// Settings under which neither the orphan grace period nor repair interferes.
fn long_grace_periods() -> LeaderSettings {
    let fast = fast_settings();
    LeaderSettings {
        orphan_grace: Duration::from_secs(600),
        repair: RepairSettings {
            grace: Duration::from_secs(600),
            ..fast.repair.clone()
        },
        ..fast
    }
}

impl FakeStorageNode {
    /// Stores a chunk of `upload`, which the next heartbeat reports.
    fn put(&mut self, upload: UploadId, index: u64) -> ChunkId {
        let chunk = ChunkId::derive(upload, index, 0);
        self.stored.insert(chunk);
        self.added.push(v1::ChunkEntry {
            upload_id: id_bytes(upload.as_bytes()),
            ..Self::chunk_entry(&chunk)
        });
        chunk
    }
}

impl FakeStorageNodes {
    /// Sends heartbeats and renewals until no node has `chunk`, for at most `limit`. Returns
    /// whether the chunk was deleted.
    async fn is_deleted_within(
        &mut self,
        limit: Duration,
        chunk: ChunkId,
        renewing: &mut [&mut TestClient],
    ) -> bool {
        let deadline = tokio::time::Instant::now() + limit;
        while tokio::time::Instant::now() < deadline {
            for client in renewing.iter_mut() {
                client.renew(false, &[], &[]).await;
            }
            self.heartbeat_round(&[]).await;
            if self.0.iter().all(|node| !node.stored.contains(&chunk)) {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        false
    }

    async fn wait_for_deletion(&mut self, chunk: ChunkId, renewing: &mut [&mut TestClient]) {
        let limit = Duration::from_secs(40);
        assert!(self.is_deleted_within(limit, chunk, renewing).await);
    }
}

#[tokio::test]
async fn orphan_outlives_its_grace_period_while_its_upload_may_be_pinned() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let upload = UploadId::generate(client.reserve("f").await.expect("reserves"));
    let chunk = nodes.0[0].put(upload, 0);
    nodes.0[1].put(upload, 0);

    let limit = Duration::from_millis(1500);
    let is_deleted = nodes.is_deleted_within(limit, chunk, &mut []).await;
    assert!(!is_deleted, "the pin may be in the next renewal");
    client.renew(false, &[Pin::Upload(upload)], &[]).await;
    let limit = Duration::from_secs(2);
    let renewing = &mut [&mut client];
    assert!(!nodes.is_deleted_within(limit, chunk, renewing).await);

    client.renew(false, &[], &[Pin::Upload(upload)]).await;
    nodes.wait_for_deletion(chunk, &mut [&mut client]).await;
    nodes.heartbeat_round(&[]).await;
    let error = client
        .try_commit(upload, chunk, &[1, 2])
        .await
        .expect_err("the replicas were deleted");
    assert_eq!(error.code, ErrorCode::NotEnoughNodes);
    cluster.stop().await;
}

#[tokio::test]
async fn owner_of_an_upload_can_abandon_it_without_waiting_for_other_sessions() {
    let cluster = TestCluster::start(long_grace_periods()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let _silent = TestClient::open(&cluster, 2).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 1).await;
    let upload = client.create("f").await;
    let chunk = nodes.0[0].put(upload, 0);
    client.abandon(&[upload.ino()], &[upload]).await;
    nodes.wait_for_deletion(chunk, &mut []).await;
    cluster.stop().await;
}

#[tokio::test]
async fn upload_of_another_session_cannot_be_abandoned() {
    let cluster = TestCluster::start(long_grace_periods()).await;
    let mut writer = TestClient::open(&cluster, 1).await;
    let mut other = TestClient::open(&cluster, 2).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 1).await;
    let pinned = writer.create("f").await;
    let unreported = UploadId::generate(pinned.ino());
    let pinned_chunk = nodes.0[0].put(pinned, 0);
    let unreported_chunk = nodes.0[0].put(unreported, 0);
    other.renew(false, &[Pin::Upload(pinned)], &[]).await;
    other.abandon(&[], &[pinned, unreported]).await;

    let is_deleted = nodes
        .is_deleted_within(TWO_LOOKUPS, unreported_chunk, &mut [&mut other])
        .await;
    assert!(!is_deleted, "the writer may still report a pin");
    let renewing = &mut [&mut writer, &mut other];
    nodes.wait_for_deletion(unreported_chunk, renewing).await;
    assert!(nodes.0[0].stored.contains(&pinned_chunk));
    cluster.stop().await;
}

#[tokio::test]
async fn unlisted_replicas_are_recorded_or_deleted_with_their_chunk() {
    let cluster = TestCluster::start(long_grace_periods()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let upload = client.create("f").await;
    let [overwritten, current] = [0, 1].map(|index| ChunkId::derive(upload, index, 0));
    nodes.0[2].put(upload, 1);
    nodes.heartbeat_round(&[]).await;
    client.commit(upload, overwritten, &[1, 2]).await;
    client.commit(upload, current, &[1, 2]).await;
    nodes.0[2].put(upload, 0);

    nodes.wait_for_deletion(overwritten, &mut []).await;
    nodes.until(&cluster, &[], full(1)).await;
    assert!(nodes.0.iter().all(|node| node.jobs.is_empty()));
    cluster.stop().await;
}

/// Returns the last log index once the leader has proposed all its events.
async fn settled_log_index(cluster: &TestCluster) -> u64 {
    let leader = cluster.controller().try_leader().expect("leads");
    leader.events().flush().await.expect("committed");
    cluster.raft().clone_state().1
}

#[tokio::test]
async fn small_file_costs_one_log_entry() {
    let cluster = TestCluster::start(long_grace_periods()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    client.create("first").await;
    let before = settled_log_index(&cluster).await;
    for n in 0..20 {
        let upload = client.create(&format!("f{n}")).await;
        let chunk = ChunkId::derive(upload, 0, 0);
        for node in &mut nodes.0 {
            node.put(upload, 0);
        }
        // One replica is reported before the commit, one after it, and one is not listed.
        nodes.0[0].heartbeat().await;
        client.commit(upload, chunk, &[1, 2]).await;
        nodes.0[1].heartbeat().await;
    }
    assert_eq!(cluster.raft().clone_state().1, before + 20);
    nodes.heartbeat_round(&[]).await;
    assert!(full(20)(&cluster.status().await));
    assert_eq!(cluster.raft().clone_state().1, before + 21);
    cluster.stop().await;
}

#[tokio::test]
async fn deletions_are_batched_unless_there_is_a_backlog() {
    let settings = LeaderSettings {
        delete_page: 10,
        ..long_grace_periods()
    };
    let cluster = TestCluster::start(settings).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let upload = client.create("f").await;
    let chunks: Vec<ChunkId> = (0..27).map(|n| ChunkId::derive(upload, n, 0)).collect();
    let committed = client.commit_chunks(upload, &chunks[..25], &[1, 2, 3]);
    committed.await.expect("commits");
    client.commit(upload, chunks[25], &[1, 2, 3]).await;
    let node = &mut nodes.0[0];
    for expected in [10, 10, 5] {
        assert_eq!(node.heartbeat().await.delete.len(), expected);
    }
    client.commit(upload, chunks[26], &[1, 2, 3]).await;
    for expected in [0, 1] {
        assert_eq!(node.heartbeat().await.delete.len(), expected);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn drain_waits_for_a_pin_that_has_not_been_reported_yet() {
    let cluster = TestCluster::start(long_grace_periods()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    let upload = UploadId::generate(client.allocate_inode().await);
    nodes.0[0].put(upload, 0);
    nodes.heartbeat_round(&[]).await;
    let drain = v1::ChangeNodeRequest {
        node: "storage-1".into(),
        action: v1::NodeAction::Drain.into(),
        ..Default::default()
    };
    cluster.admin().change_node(drain).await.expect("drains");
    assert_eq!(remaining_chunks(&cluster.status().await), 1);
    nodes
        .until_with(&cluster, Some(&mut client), &[], |status| {
            remaining_chunks(status) == 0
        })
        .await;
    cluster.stop().await;
}

fn remaining_chunks(status: &v1::ClusterStatusResponse) -> u64 {
    status.nodes[0].drain_remaining.expect("present").chunks
}

#[tokio::test]
async fn repair_of_an_overwritten_chunk_fails_quietly() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    for node in &mut nodes.0 {
        node.ignores_repair_jobs = true;
    }
    let (upload, _) = nodes.store(&mut client, "f", 2).await;
    while nodes.0.iter().all(|node| node.jobs.is_empty()) {
        nodes.heartbeat_round(&[]).await;
    }
    let emptied = client.commit_chunks(upload, &[], &[]);
    emptied.await.expect("commits");
    let source = nodes.0.iter().find(|node| !node.jobs.is_empty());
    let source = source.expect("a node has received the job");
    let job = &source.jobs[0];
    let report = v1::ReportRepairResultRequest {
        node_id: source.id,
        incarnation: source.incarnation,
        outcomes: vec![v1::RepairOutcome {
            job_id: job.job_id,
            chunk_id: job.chunk_id.clone(),
            target: job.target,
            code: ErrorCode::ChunkMissing as u32,
            message: "deleted".into(),
        }],
        received: Vec::new(),
    };
    let mut meta = source.meta.clone();
    let reported = meta.report_repair_result(report);
    reported.await.expect("accepted");
    let request = v1::RepairStatusRequest { failures_limit: 9 };
    let status = cluster.admin().repair_status(request).await;
    let failures = status.expect("responds").into_inner().failures;
    assert!(
        failures.iter().all(|failure| failure.message != "deleted"),
        "{failures:?}"
    );
    cluster.stop().await;
}
