//! Storage nodes from the leader's point of view: registration, placement, repair, garbage.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use dfs_proto::{
    WIRE_VERSION,
    convert::{chunk_id, id_bytes},
    v1::{self, log_administer::Action, metadata_service_client::MetadataServiceClient},
};
use dfs_rpc::transport::Channel;
use dfs_types::{ChunkId, ErrorCode, UploadId, id::Pin};

use super::cluster::{
    TestClient, TestCluster, code, fast_failure_detection, fast_settings, unlink,
};
use crate::leader::{LeaderSettings, RepairSettings};

mod failure_domains;
mod false_replicas;
mod fences;
mod losses;
mod orphans;
mod removal;
mod replicating;
mod replication;
mod subvolume_replicas;
mod timeline;
mod unlinked_files;

const CAPACITY: u64 = 1 << 30;

/// A fake storage node.
struct FakeStorageNode {
    meta: MetadataServiceClient<Channel>,
    number: u8,
    rack: String,
    class: String,
    id: u32,
    incarnation: u64,
    used_bytes: u64,
    stored: BTreeSet<ChunkId>,
    /// New replicas, to report in the next heartbeat.
    added: Vec<v1::ChunkEntry>,
    deleted: Vec<Bytes>,
    page: Option<v1::ChunkReportPage>,
    /// Replicas verified as intact, to report in the next heartbeat.
    verified: Vec<v1::VerifiedReplica>,
    /// Number of verify commands received.
    verify_commands: usize,
    /// Replicas that fail verification.
    corrupt: BTreeSet<ChunkId>,
    /// Replicas that match their own checksums, but not those in the metadata.
    forged: BTreeSet<ChunkId>,
    /// Quarantined replicas, to report in the next heartbeat.
    quarantined: Vec<v1::QuarantinedReplica>,
    /// Missing replicas, to report in the next heartbeat. Verification adds to them if
    /// `reports_missing` is set.
    removed: Vec<Bytes>,
    reports_missing: bool,
    disk_events: Vec<v1::DiskEvent>,
    /// Whether its disk is reported as failed.
    has_failed: bool,
    /// Whether its disk is reported as read-only.
    is_read_only: bool,
    scrub_seq: u64,
    /// Whether it ignores delete commands.
    ignores_deletes: bool,
    /// Whether it accepts repair jobs but never reports a result.
    ignores_repair_jobs: bool,
    jobs: Vec<v1::RepairJob>,
    /// The position that its registrations and heartbeats report.
    seen: Option<v1::TimelinePosition>,
}

impl FakeStorageNode {
    fn new(cluster: &TestCluster, number: u8) -> Self {
        Self {
            meta: cluster.storage(number),
            number,
            rack: String::new(),
            class: String::new(),
            id: 0,
            incarnation: 1,
            used_bytes: 0,
            stored: BTreeSet::new(),
            added: vec![],
            deleted: vec![],
            page: None,
            verified: vec![],
            verify_commands: 0,
            corrupt: BTreeSet::new(),
            forged: BTreeSet::new(),
            quarantined: vec![],
            removed: vec![],
            reports_missing: false,
            disk_events: vec![],
            has_failed: false,
            is_read_only: false,
            scrub_seq: 0,
            ignores_deletes: false,
            ignores_repair_jobs: false,
            jobs: vec![],
            seen: None,
        }
    }

    async fn start(cluster: &TestCluster, number: u8) -> Self {
        let mut node = Self::new(cluster, number);
        node.register().await;
        node
    }

    async fn register(&mut self) {
        let request = v1::RegisterNodeRequest {
            node_uuid: vec![self.number; 16].into(),
            name: format!("storage-{}", self.number),
            address: format!("127.0.0.1:{}", 5000 + u16::from(self.number)),
            rack: self.rack.clone(),
            class: self.class.clone(),
            capacity_bytes: CAPACITY,
            used_bytes: self.used_bytes,
            incarnation: self.incarnation,
            wire_version: WIRE_VERSION,
            seen: self.seen,
            ..Default::default()
        };
        self.id = self
            .meta
            .register_node(request)
            .await
            .expect("registers")
            .into_inner()
            .node_id;
    }

    fn chunk_entry(chunk: &ChunkId) -> v1::ChunkEntry {
        v1::ChunkEntry {
            chunk_id: id_bytes(chunk.as_bytes()),
            upload_id: vec![7; 16].into(),
            length: 100,
            charged_subvolume: None,
        }
    }

    fn disk(&self) -> v1::DiskReport {
        let scrub = v1::ScrubReport {
            state: v1::ScrubState::Waiting.into(),
            ..Default::default()
        };
        let path = format!("/disk-{}", self.number);
        let disk_id = vec![self.number; 16].into();
        let failed = self.has_failed;
        v1::DiskReport {
            disk_id,
            path,
            failed,
            read_only: self.is_read_only,
            scrub: Some(scrub),
            ..Default::default()
        }
    }

    /// Executes a verify command.
    fn verify(&mut self, id: &Bytes) {
        let chunk = chunk_id(id).expect("chunk id is valid");
        if !self.stored.contains(&chunk) {
            self.removed
                .extend(self.reports_missing.then(|| id.clone()));
        } else if self.corrupt.remove(&chunk) {
            self.stored.remove(&chunk);
            let reason = "block 3 does not match".into();
            let disk = format!("/disk-{}", self.number);
            self.quarantined.push(v1::QuarantinedReplica {
                chunk_id: id.clone(),
                reason,
                disk,
                ..Default::default()
            });
        } else {
            self.verified.push(v1::VerifiedReplica {
                chunk_id: id.clone(),
                sha256: self.sha256(chunk),
            });
        }
    }

    fn sha256(&self, chunk: ChunkId) -> Bytes {
        let is_forged = self.forged.contains(&chunk);
        vec![if is_forged { 0xff } else { 1 }; 32].into()
    }

    /// Stores and reports the replica of a job. Returns whether the leader has accepted it.
    async fn receive(&mut self, chunk: ChunkId) -> bool {
        let request = v1::ReportRepairResultRequest {
            node_id: self.id,
            incarnation: self.incarnation,
            outcomes: Vec::new(),
            received: vec![v1::ReceivedReplica {
                entry: Some(Self::chunk_entry(&chunk)),
                sha256: self.sha256(chunk),
            }],
        };
        let response = self.meta.report_repair_result(request).await;
        let refused = response.expect("responds").into_inner().false_replicas;
        self.stored.extend(refused.is_empty().then_some(chunk));
        refused.is_empty()
    }

    /// Deregisters, as in a graceful shutdown.
    async fn deregister(&mut self) {
        let left = v1::DeregisterNodeRequest {
            node_id: self.id,
            incarnation: self.incarnation,
        };
        self.meta.deregister_node(left).await.expect("accepted");
    }

    /// Sends a heartbeat and executes the commands in the response.
    async fn heartbeat(&mut self) -> v1::HeartbeatResponse {
        let request = v1::HeartbeatRequest {
            node_id: self.id,
            incarnation: self.incarnation,
            capacity_bytes: CAPACITY,
            used_bytes: self.used_bytes,
            added: std::mem::take(&mut self.added),
            deleted: std::mem::take(&mut self.deleted),
            full_report: self.page.take(),
            report_seq: 9,
            verified: std::mem::take(&mut self.verified),
            quarantined: std::mem::take(&mut self.quarantined),
            removed: std::mem::take(&mut self.removed),
            disk_events: std::mem::take(&mut self.disk_events),
            applied_scrub_command: self.scrub_seq,
            disks: vec![self.disk()],
            class: self.class.clone(),
            seen: self.seen,
            ..Default::default()
        };
        let response = self
            .meta
            .heartbeat(request)
            .await
            .expect("responds")
            .into_inner();
        for id in response.delete.iter().filter(|_| !self.ignores_deletes) {
            self.stored
                .remove(&chunk_id(id).expect("chunk id is valid"));
            self.deleted.push(id.clone());
        }
        self.jobs.extend(response.repair.clone());
        self.verify_commands += response.verify.len();
        self.scrub_seq = response.scrub.map_or(self.scrub_seq, |command| command.seq);
        response.verify.iter().for_each(|id| self.verify(id));
        if let Some(report_request) = &response.full_report {
            let after = chunk_id(&report_request.after).ok();
            let rest: Vec<_> = self
                .stored
                .iter()
                .filter(|c| after.is_none_or(|a| **c > a))
                .collect();
            let chunks = rest
                .iter()
                .take(report_request.limit as usize)
                .map(|c| Self::chunk_entry(c))
                .collect();
            let last = rest.len() <= report_request.limit as usize;
            self.page = Some(v1::ChunkReportPage {
                after: report_request.after.clone(),
                chunks,
                last,
                report_id: report_request.report_id,
                matches: false,
            });
        }
        response
    }
}

/// A set of registered fake storage nodes.
struct FakeStorageNodes(Vec<FakeStorageNode>);

impl FakeStorageNodes {
    async fn start(cluster: &TestCluster, count: u8) -> Self {
        let mut nodes = vec![];
        for number in 1..=count {
            nodes.push(FakeStorageNode::start(cluster, number).await);
        }
        let mut nodes = Self(nodes);
        // After registration, the leader requests an ids-only chunk report and then a full one.
        for _ in 0..3 {
            nodes.heartbeat_round(&[]).await;
        }
        nodes
    }

    /// Sends one heartbeat from each node that is not listed as unresponsive. Repair jobs complete
    /// immediately.
    async fn heartbeat_round(&mut self, unresponsive: &[u32]) {
        for i in 0..self.0.len() {
            if unresponsive.contains(&self.0[i].id) {
                continue;
            }
            let response = self.0[i].heartbeat().await;
            assert!(!response.register_again);
            assert_eq!(response.acked_seq, 9);
            if self.0[i].ignores_repair_jobs {
                continue;
            }
            for job in response.repair {
                let chunk = chunk_id(&job.chunk_id).expect("chunk id is valid");
                assert!(
                    self.0[i].stored.contains(&chunk),
                    "the repair source has a replica"
                );
                let source = self.0[i].id;
                self.node(job.target).receive(chunk).await;
                let result = v1::ReportRepairResultRequest {
                    node_id: source,
                    incarnation: self.0[i].incarnation,
                    outcomes: vec![v1::RepairOutcome {
                        job_id: job.job_id,
                        chunk_id: job.chunk_id,
                        target: job.target,
                        ..Default::default()
                    }],
                    received: Vec::new(),
                };
                self.0[i]
                    .meta
                    .report_repair_result(result)
                    .await
                    .expect("accepted");
            }
        }
    }

    fn node(&mut self, id: u32) -> &mut FakeStorageNode {
        self.0
            .iter_mut()
            .find(|node| node.id == id)
            .expect("node exists")
    }

    /// Runs rounds until `done` returns true.
    async fn until(
        &mut self,
        cluster: &TestCluster,
        unresponsive: &[u32],
        done: impl Fn(&v1::ClusterStatusResponse) -> bool,
    ) {
        self.until_with(cluster, None, unresponsive, done).await;
    }

    /// Runs rounds until only `chunks` chunks are garbage. The client keeps renewing, because
    /// garbage collection waits for its pins.
    async fn until_released(
        &mut self,
        cluster: &TestCluster,
        client: &mut TestClient,
        chunks: u64,
    ) {
        self.until_with(cluster, Some(client), &[], |status| {
            status.garbage_chunks == chunks
        })
        .await;
    }

    async fn until_with(
        &mut self,
        cluster: &TestCluster,
        mut client: Option<&mut TestClient>,
        unresponsive: &[u32],
        done: impl Fn(&v1::ClusterStatusResponse) -> bool,
    ) {
        for _ in 0..300 {
            if done(&cluster.status().await) {
                return;
            }
            if let Some(client) = &mut client {
                client.renew(false, &[], &[]).await;
            }
            self.heartbeat_round(unresponsive).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!(
            "timed out waiting for the cluster status: {:?}",
            cluster.status().await
        );
    }

    /// Commits a single-chunk file with replicas on the first `replica_count` nodes.
    async fn store(
        &mut self,
        client: &mut TestClient,
        name: &str,
        replica_count: usize,
    ) -> (UploadId, ChunkId) {
        let file = client.create(name).await;
        let chunk = ChunkId::derive(file, 0, 0);
        let replica_nodes: Vec<u32> = self
            .0
            .iter_mut()
            .take(replica_count)
            .map(|node| node.id)
            .collect();
        for id in &replica_nodes {
            self.node(*id).stored.insert(chunk);
        }
        self.commit(client, (file, chunk), &replica_nodes, &[])
            .await;
        (file, chunk)
    }

    /// Commits a single-chunk file. While the commit is rejected because its nodes are considered
    /// dead, the responsive nodes send heartbeats.
    async fn commit(
        &mut self,
        client: &mut TestClient,
        (file, chunk): (UploadId, ChunkId),
        replica_nodes: &[u32],
        unresponsive: &[u32],
    ) {
        while let Err(error) = client.try_commit(file, chunk, replica_nodes).await {
            assert_eq!(error.code, ErrorCode::NotEnoughNodes, "{error}");
            self.heartbeat_round(unresponsive).await;
        }
    }
}

fn full(count: u64) -> impl Fn(&v1::ClusterStatusResponse) -> bool {
    move |status| {
        status
            .chunks
            .is_some_and(|chunks| chunks.full == count && chunks.total == count)
    }
}

/// Waits for an event of this kind, and returns the texts of all such events.
async fn events(cluster: &TestCluster, kind: &str) -> Vec<String> {
    let mut request = v1::ListEventsRequest {
        wait_ms: 1000,
        kinds: vec![kind.to_owned()],
        ..Default::default()
    };
    for _ in 0..20 {
        let response = cluster
            .admin()
            .list_events(request.clone())
            .await
            .expect("responds")
            .into_inner();
        if !response.events.is_empty() {
            return response
                .events
                .into_iter()
                .map(|event| event.text)
                .collect();
        }
        request.after = response.next;
    }
    panic!("timed out waiting for a {kind} event");
}

#[tokio::test]
async fn space_low_event_is_recorded_once() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut node = FakeStorageNode::start(&cluster, 1).await;
    for used_bytes in [
        CAPACITY / 2,
        CAPACITY / 100 * 95,
        CAPACITY / 100 * 88,
        CAPACITY,
    ] {
        node.used_bytes = used_bytes;
        node.heartbeat().await;
    }
    let texts = events(&cluster, "space-low").await;
    assert!(
        texts.len() == 1 && texts[0].starts_with("storage-1 is nearly full"),
        "{texts:?}"
    );
    node.used_bytes = 0;
    node.heartbeat().await;
    node.heartbeat().await;
    assert_eq!(events(&cluster, "space-recovered").await.len(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn suspect_node_does_not_make_the_others_poll() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    nodes.store(&mut client, "f", 3).await;
    nodes.node(1).deregister().await;
    cluster.wait_for_node_state(1, v1::NodeState::Suspect).await;
    assert!(!nodes.node(2).heartbeat().await.more);
    cluster.stop().await;
}

#[tokio::test]
async fn statfs_counts_only_space_with_room_for_all_replicas() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    nodes.0[0].used_bytes = CAPACITY / 4 * 3;
    nodes.0[0].heartbeat().await;
    let space = cluster.meta().stat_fs(v1::StatFsRequest::default()).await;
    let space = space.expect("responds").into_inner();
    assert_eq!(space.available_bytes, 3 * (CAPACITY / 4));
    cluster.stop().await;
}

#[tokio::test]
async fn flapping_node_is_recorded() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut node = FakeStorageNode::start(&cluster, 1).await;
    for _ in 0..8 {
        node.heartbeat().await;
        node.deregister().await;
        cluster
            .wait_for_node_state(node.id, v1::NodeState::Suspect)
            .await;
        node.incarnation += 1;
        node.register().await;
    }
    let texts = events(&cluster, "node-flapping").await;
    assert!(texts[0].starts_with("storage-1 is flapping"), "{texts:?}");
    node.heartbeat().await;
    cluster
        .wait_for_node_state(node.id, v1::NodeState::Alive)
        .await;
    let status = cluster.status().await;
    let shown = &status.nodes[0];
    assert!(shown.avoided_until_ns > shown.since_ns, "{shown:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn full_node_is_skipped_only_by_the_request_that_names_it() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let _nodes = FakeStorageNodes::start(&cluster, 4).await;
    let request = v1::AllocateChunksRequest {
        session_id: client.session,
        count: 64,
        full: vec![1],
        ..Default::default()
    };
    let response = client.meta.allocate_chunks(request).await;
    let placements = response.expect("allocates").into_inner().placements;
    assert_eq!(placements.len(), 64);
    assert!(placements.iter().all(|p| !p.nodes.contains(&1)));
    let status = cluster.status().await;
    assert!(status.nodes.iter().all(|node| node.avoided_until_ns == 0));
    cluster.stop().await;
}

#[tokio::test]
async fn placements_use_only_live_nodes() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let request = v1::AllocateChunksRequest {
        session_id: client.session,
        count: 8,
        ..Default::default()
    };
    // The code depends on whether the leader still expects nodes to register.
    assert!(matches!(
        code(client.meta.allocate_chunks(request.clone()).await),
        ErrorCode::NotEnoughNodes | ErrorCode::ClusterTooSmall
    ));
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    let response = client
        .meta
        .allocate_chunks(request.clone())
        .await
        .expect("four nodes")
        .into_inner();
    assert_eq!((response.placements.len(), response.nodes.len()), (8, 4));
    assert!(
        response
            .placements
            .iter()
            .all(|p| p.nodes.iter().collect::<BTreeSet<_>>().len() == 3)
    );
    let first = nodes.0[0].id;
    nodes.0[0].deregister().await;
    cluster
        .wait_for_node_state(first, v1::NodeState::Suspect)
        .await;
    let response = client
        .meta
        .allocate_chunks(request.clone())
        .await
        .expect("three nodes")
        .into_inner();
    assert!(
        response
            .placements
            .iter()
            .all(|p| !p.nodes.contains(&first))
    );
    let fs_stats = client
        .meta
        .stat_fs(v1::StatFsRequest::default())
        .await
        .expect("responds")
        .into_inner();
    assert_eq!(
        (fs_stats.capacity_bytes, fs_stats.replication),
        (4 * CAPACITY, 3)
    );
    let invalid_request = v1::AllocateChunksRequest {
        session_id: 999,
        ..request
    };
    assert_eq!(
        code(client.meta.allocate_chunks(invalid_request).await),
        ErrorCode::SessionExpired
    );
    cluster.stop().await;
}

#[tokio::test]
async fn unknown_incarnation_reregisters_and_foreign_node_is_rejected() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 1).await;
    let node = &mut nodes.0[0];
    node.incarnation = 2;
    assert!(node.heartbeat().await.register_again);
    node.register().await;
    assert!(!node.heartbeat().await.register_again);
    let mut request = v1::RegisterNodeRequest {
        node_uuid: vec![9; 16].into(),
        cluster_id: vec![1; 16].into(),
        name: "x".into(),
        address: "h:1".into(),
        wire_version: WIRE_VERSION,
        ..Default::default()
    };
    assert_eq!(
        code(node.meta.register_node(request.clone()).await),
        ErrorCode::WrongCluster
    );
    request.wire_version = WIRE_VERSION + 1;
    request.cluster_id = Bytes::new();
    assert_eq!(
        code(node.meta.register_node(request).await),
        ErrorCode::Incompatible
    );
    cluster.stop().await;
}

#[tokio::test]
async fn heartbeat_of_a_later_release_is_accepted() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 1).await;
    let node = &mut nodes.0[0];
    let disk_id = Bytes::from(vec![1; 16]);
    let request = v1::HeartbeatRequest {
        node_id: node.id,
        incarnation: node.incarnation,
        capacity_bytes: CAPACITY,
        disk_events: vec![v1::DiskEvent {
            disk_id: disk_id.clone(),
            ..Default::default()
        }],
        disks: vec![v1::DiskReport {
            disk_id,
            scrub: Some(v1::ScrubReport {
                state: 1000,
                ..Default::default()
            }),
            ..Default::default()
        }],
        ..Default::default()
    };
    let response = node.meta.heartbeat(request).await.expect("accepted");
    assert!(!response.into_inner().register_again);
    cluster.stop().await;
}

#[tokio::test]
async fn replica_lost_before_recheck_is_not_recorded() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let file = client.create("f").await;
    let chunk = ChunkId::derive(file, 0, 0);
    // The replica is reported before the commit, so the leader rechecks it a second later.
    let first = &mut nodes.0[0];
    let report = v1::HeartbeatRequest {
        node_id: first.id,
        incarnation: first.incarnation,
        capacity_bytes: CAPACITY,
        added: vec![FakeStorageNode::chunk_entry(&chunk)],
        report_seq: 8,
        ..Default::default()
    };
    first.meta.heartbeat(report).await.expect("accepted");
    let replica_nodes: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    client.commit(file, chunk, &replica_nodes).await;
    assert!(full(1)(&cluster.status().await));
    // The first node restarts without the replica, and repair is blocked.
    for node in &mut nodes.0 {
        node.ignores_repair_jobs = true;
    }
    nodes.0[1].stored.insert(chunk);
    nodes.0[2].stored.insert(chunk);
    nodes.0[0].incarnation = 2;
    nodes.0[0].register().await;
    let is_under_replicated = |status: &v1::ClusterStatusResponse| {
        status.chunks.is_some_and(|c| c.full == 0 && c.total == 1)
    };
    nodes.until(&cluster, &[], is_under_replicated).await;
    for _ in 0..75 {
        nodes.heartbeat_round(&[]).await;
        assert!(
            is_under_replicated(&cluster.status().await),
            "a missing replica was recorded"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn missing_and_dead_replicas_are_repaired() {
    let cluster = TestCluster::start(fast_failure_detection()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    for n in 0..10 {
        nodes.store(&mut client, &format!("f{n}"), 2).await;
    }
    nodes.until(&cluster, &[], full(10)).await;
    let first = nodes.0[0].id;
    // The node's replicas may be replaced in the same round in which it is declared dead.
    nodes
        .until(&cluster, &[first], |status| {
            status.nodes[0].state == v1::NodeState::Dead as i32
        })
        .await;
    nodes.until(&cluster, &[first], full(10)).await;
    nodes
        .until(&cluster, &[], |status| {
            status.nodes[0].state == v1::NodeState::Alive as i32
        })
        .await;
    // The chunks are now over-replicated, and the excess replicas are deleted.
    for _ in 0..300 {
        nodes.heartbeat_round(&[]).await;
        if nodes.0.iter().map(|node| node.stored.len()).sum::<usize>() == 30 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        nodes.0.iter().map(|node| node.stored.len()).sum::<usize>(),
        30
    );
    assert!(full(10)(&cluster.status().await));
    assert!(
        nodes
            .0
            .iter()
            .map(|node| node.verify_commands)
            .sum::<usize>()
            >= 30,
        "three other replicas are verified before each deletion"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn expired_repair_job_is_reassigned() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.ignores_repair_jobs = true);
    nodes.store(&mut client, "f", 2).await;
    for _ in 0..300 {
        nodes.heartbeat_round(&[]).await;
        if nodes.0.iter().map(|node| node.jobs.len()).sum::<usize>() >= 2 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let jobs: Vec<u64> = nodes
        .0
        .iter()
        .flat_map(|node| &node.jobs)
        .map(|job| job.job_id)
        .collect();
    assert!(
        jobs.len() >= 2 && jobs.iter().collect::<BTreeSet<_>>().len() == jobs.len(),
        "{jobs:?}"
    );
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.ignores_repair_jobs = false);
    nodes.until(&cluster, &[], full(1)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn unlinked_files_are_collected_unless_pinned() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    // The third replica is repaired although the file is unlinked.
    let (kept, kept_chunk) = nodes.store(&mut client, "kept", 2).await;
    nodes.store(&mut client, "gone", 3).await;
    let kept = Pin::Inode(kept.ino());
    // The client has the file open, loses its session, and opens a new session.
    client.renew(true, &[kept], &[]).await;
    client
        .meta
        .close_session(v1::CloseSessionRequest {
            session_id: client.session,
        })
        .await
        .expect("closes");
    let mut client = TestClient::open_with(&cluster, 1, &[kept]).await;
    client.mutate(unlink("kept")).await.expect("file exists");
    client.mutate(unlink("gone")).await.expect("file exists");
    nodes.until_released(&cluster, &mut client, 1).await;
    nodes
        .until(&cluster, &[], |_| {
            let record = cluster
                .raft()
                .read_local(|state| state.chunks().get(kept_chunk));
            record.is_some_and(|record| record.replicas.len() == 3)
        })
        .await;
    for _ in 0..20 {
        nodes.heartbeat_round(&[]).await;
    }
    assert!(
        nodes
            .0
            .iter()
            .all(|node| node.stored == BTreeSet::from([kept_chunk]))
    );
    client.renew(false, &[], &[kept]).await;
    nodes.until_released(&cluster, &mut client, 0).await;
    for _ in 0..3 {
        nodes.heartbeat_round(&[]).await;
    }
    assert!(nodes.0.iter().all(|node| node.stored.is_empty()));
    assert!(
        nodes.0[0].heartbeat().await.delete.is_empty(),
        "an acknowledged deletion is not repeated"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn undeletable_replicas_do_not_starve_other_deletions() {
    let settings = LeaderSettings {
        delete_page: 2,
        ..fast_settings()
    };
    let cluster = TestCluster::start(settings).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    nodes.0[0].is_read_only = true;
    nodes.0[0].ignores_deletes = true;
    let mut chunks = BTreeSet::new();
    for n in 0..5 {
        let name = format!("f{n}");
        chunks.insert(nodes.store(&mut client, &name, 3).await.1);
        client.mutate(unlink(&name)).await.expect("file exists");
    }
    nodes.until_released(&cluster, &mut client, 0).await;

    let mut requested = BTreeSet::new();
    for _ in 0..3 {
        let response = nodes.0[0].heartbeat().await;
        assert_eq!(response.delete.len(), 2);
        let ids = response.delete.iter();
        requested.extend(ids.map(|id| chunk_id(id).expect("chunk id is valid")));
    }
    assert_eq!(requested, chunks);
    cluster.stop().await;
}

fn corruption(chunk: ChunkId, node_id: u32, missing: bool) -> v1::ReportCorruptionRequest {
    v1::ReportCorruptionRequest {
        chunk_id: id_bytes(chunk.as_bytes()),
        node_id,
        reason: "test\n".into(),
        missing,
        ..Default::default()
    }
}

#[tokio::test]
async fn corruption_report_needs_verification_by_node() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    let ids: Vec<u32> = nodes.0.iter().map(|node| node.id).collect();
    let locate = v1::GetChunkLocationsRequest {
        chunk_ids: vec![id_bytes(chunk.as_bytes())],
        ..Default::default()
    };
    // False reports (a hostile client, a bad cable) have no effect.
    for id in &ids {
        client
            .meta
            .report_corruption(corruption(chunk, *id, false))
            .await
            .expect("accepted");
        client
            .meta
            .report_corruption(corruption(chunk, *id, true))
            .await
            .expect("accepted");
    }
    for _ in 0..3 {
        nodes.heartbeat_round(&[]).await;
        let found = client
            .meta
            .get_chunk_locations(locate.clone())
            .await
            .expect("responds")
            .into_inner();
        assert_eq!(found.chunks[0].replicas, ids);
    }
    assert_eq!(
        nodes
            .0
            .iter()
            .map(|node| node.verify_commands)
            .sum::<usize>(),
        3,
        "each replica is verified once"
    );
    // A replica that is really corrupt is dropped and repaired, and events are recorded.
    nodes.0[0].corrupt.insert(chunk);
    client
        .meta
        .report_corruption(corruption(chunk, ids[0], false))
        .await
        .expect("accepted");
    nodes.0[0].heartbeat().await;
    nodes.0[0].heartbeat().await;
    let found = client
        .meta
        .get_chunk_locations(locate.clone())
        .await
        .expect("responds")
        .into_inner();
    assert_eq!(found.chunks[0].replicas, ids[1..]);
    nodes.until(&cluster, &[], full(1)).await;
    for _ in 0..100 {
        if !events(&cluster, "replica-quarantined").await.is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let corrupt = events(&cluster, "replica-corrupt").await;
    let quarantined = events(&cluster, "replica-quarantined").await;
    assert!(
        corrupt.len() == 1 && corrupt[0].contains("block 3"),
        "{corrupt:?}"
    );
    assert!(
        quarantined.len() == 1 && quarantined[0].contains("/disk-1"),
        "{quarantined:?}"
    );
    // Another replica is missing altogether.
    nodes.0[1].stored.clear();
    nodes.0[1].reports_missing = true;
    client
        .meta
        .report_corruption(corruption(chunk, ids[1], true))
        .await
        .expect("accepted");
    nodes.0[1].heartbeat().await;
    nodes.0[1].heartbeat().await;
    let found = client
        .meta
        .get_chunk_locations(locate)
        .await
        .expect("responds")
        .into_inner();
    assert!(!found.chunks[0].replicas.contains(&ids[1]));
    nodes.until(&cluster, &[], full(1)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn fully_corrupt_chunk_is_missing_but_keeps_its_record() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    for node in &mut nodes.0[..3] {
        node.corrupt.insert(chunk);
        let report = corruption(chunk, node.id, false);
        client
            .meta
            .report_corruption(report)
            .await
            .expect("accepted");
        // A real node would not send a corrupt replica.
        node.ignores_repair_jobs = true;
    }
    nodes
        .until(&cluster, &[], |status| {
            status.chunks.is_some_and(|chunks| chunks.missing == 1)
        })
        .await;
    let locate = v1::GetChunkLocationsRequest {
        chunk_ids: vec![id_bytes(chunk.as_bytes())],
        ..Default::default()
    };
    let found = client
        .meta
        .get_chunk_locations(locate)
        .await
        .expect("responds")
        .into_inner();
    assert_eq!((found.chunks.len(), found.chunks[0].replicas.len()), (1, 0));
    assert!(
        nodes.0.iter().all(|node| node.deleted.is_empty()),
        "nothing is deleted"
    );
    cluster.stop().await;
}

#[tokio::test]
async fn scrub_commands_and_results_use_heartbeats() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut admin = cluster.admin();
    let mut nodes = FakeStorageNodes::start(&cluster, 2).await;
    let action = v1::ScrubAction::Start.into();
    let unknown = v1::ControlScrubRequest {
        action,
        node_ids: vec![99],
    };
    assert_eq!(
        code(admin.control_scrub(unknown).await),
        ErrorCode::NotFound
    );
    assert_eq!(
        code(
            admin
                .control_scrub(v1::ControlScrubRequest::default())
                .await
        ),
        ErrorCode::InvalidArgument
    );
    let second = nodes.0[1].id;
    let one = v1::ControlScrubRequest {
        action,
        node_ids: vec![second],
    };
    let command_response = admin
        .control_scrub(one)
        .await
        .expect("accepted")
        .into_inner();
    assert_eq!(command_response.node_ids, [second]);
    assert!(nodes.0[0].heartbeat().await.scrub.is_none());
    let command = nodes.0[1].heartbeat().await.scrub.expect("present");
    assert_eq!(
        (command.seq, command.action),
        (command_response.seq, action)
    );
    assert!(
        nodes.0[1].heartbeat().await.scrub.is_none(),
        "the command was acknowledged"
    );
    let pass = v1::ScrubPass {
        started_ns: 1,
        ended_ns: 7_000_000_001,
        chunks: 5,
        bytes: 6,
        corrupt: 1,
    };
    let what = Some(v1::disk_event::Kind::ScrubPass(pass));
    let disk_event = v1::DiskEvent {
        disk_id: vec![2; 16].into(),
        disk: "/disk-2".into(),
        kind: what,
    };
    for _ in 0..2 {
        nodes.0[1].disk_events.push(disk_event.clone());
        nodes.0[1].heartbeat().await;
    }
    let status = admin
        .scrub_status(v1::ScrubStatusRequest {})
        .await
        .expect("responds")
        .into_inner();
    let node = status
        .nodes
        .iter()
        .find(|node| node.node_id == second)
        .expect("listed");
    assert_eq!(
        (node.applied_command, node.disks.len()),
        (command_response.seq, 1)
    );
    for _ in 0..100 {
        if !events(&cluster, "scrub-pass").await.is_empty() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let passes = events(&cluster, "scrub-pass").await;
    assert_eq!(
        passes.len(),
        1,
        "the duplicate event is ignored: {passes:?}"
    );
    assert!(passes[0].contains("in 7 s, 1 corrupt"), "{passes:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn full_report_reconciles_replicas_and_deletes_orphans() {
    let cluster = TestCluster::start(LeaderSettings {
        orphans_max: 20,
        ..fast_settings()
    })
    .await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    // More orphans than the leader tracks at once.
    let orphans: BTreeSet<ChunkId> = (1..=18).map(|n| ChunkId([n; ChunkId::LEN])).collect();
    let node = &mut nodes.0[2];
    node.stored = orphans.clone();
    node.incarnation = 5;
    node.register().await;
    nodes
        .until(&cluster, &[], |status| {
            status
                .chunks
                .is_some_and(|chunks| chunks.under_replicated == 1)
        })
        .await;
    nodes.until(&cluster, &[], full(1)).await;
    for _ in 0..600 {
        client.renew(false, &[], &[]).await;
        nodes.heartbeat_round(&[]).await;
        if nodes.0[2].stored.is_disjoint(&orphans) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(nodes.0[2].stored, BTreeSet::from([chunk]));
    cluster.stop().await;
}

#[tokio::test]
async fn commit_fails_when_all_replicas_on_dead_nodes() {
    let cluster = TestCluster::start(fast_failure_detection()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    let file = client.create("f").await;
    let committed = client.create("published").await;
    let [first, second, third] = [0, 1, 2].map(|n| nodes.0[n].id);
    let chunk = ChunkId::derive(file, 0, 0);
    let old = ChunkId::derive(committed, 0, 0);
    for node in [first, second] {
        nodes.node(node).stored.extend([chunk, old]);
    }
    nodes
        .commit(&mut client, (committed, old), &[first, second], &[])
        .await;
    let both_dead = |status: &v1::ClusterStatusResponse| {
        status
            .nodes
            .iter()
            .filter(|node| node.state == v1::NodeState::Dead as i32)
            .count()
            == 2
    };
    nodes.until(&cluster, &[first, second], both_dead).await;

    let error = client
        .try_commit(file, chunk, &[first, second])
        .await
        .expect_err("all replicas are on dead nodes");
    assert_eq!(error.code, ErrorCode::NotEnoughNodes, "{error}");
    assert!(error.message.contains(&chunk.to_string()), "{error}");
    let mut other = TestClient::open(&cluster, 2).await;
    assert_eq!(other.lookup("f").await, Err(ErrorCode::NotFound));
    // A chunk that is already committed can be referenced again.
    let again = client.create("again").await;
    client.commit(again, old, &[]).await;

    // One replica on a live node suffices, and the first file can be committed once its nodes
    // return.
    let file_on_third = client.create("g").await;
    let chunk_on_third = ChunkId::derive(file_on_third, 0, 0);
    nodes.node(third).stored.insert(chunk_on_third);
    nodes
        .commit(
            &mut client,
            (file_on_third, chunk_on_third),
            &[first, third],
            &[first, second],
        )
        .await;
    let both_back = |status: &v1::ClusterStatusResponse| {
        status
            .nodes
            .iter()
            .all(|node| node.state == v1::NodeState::Alive as i32)
    };
    nodes.until(&cluster, &[], both_back).await;
    nodes
        .commit(&mut client, (file, chunk), &[first, second], &[])
        .await;
    other.lookup("f").await.expect("committed");
    cluster.stop().await;
}

#[tokio::test]
async fn excess_replica_is_kept_until_others_are_verified() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    let (_, chunk) = nodes.store(&mut client, "f", 4).await;
    // The replica is lost, but still recorded.
    let second = nodes.0[1].id;
    nodes.node(second).stored.clear();
    for _ in 0..30 {
        nodes.heartbeat_round(&[]).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(
        nodes
            .0
            .iter()
            .map(|node| node.verify_commands)
            .sum::<usize>()
            > 3,
        "verification is retried"
    );
    assert_eq!(
        nodes
            .0
            .iter()
            .filter(|node| node.stored.contains(&chunk))
            .count(),
        3,
        "no replica was deleted"
    );
    let status = cluster.status().await.repair.expect("present");
    assert_eq!((status.over_replicated, status.trimming), (1, 1));
    cluster.stop().await;
}

#[tokio::test]
async fn forged_replicas_displace_no_other() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 5).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    // Placement alone would trim this replica.
    nodes.0[0].used_bytes = CAPACITY / 50;
    nodes.heartbeat_round(&[]).await;
    for node in &mut nodes.0[3..] {
        node.stored.insert(chunk);
        node.forged.insert(chunk);
        node.added.push(FakeStorageNode::chunk_entry(&chunk));
    }
    while nodes.0[3..].iter().any(|node| node.stored.contains(&chunk)) {
        nodes.heartbeat_round(&[]).await;
        assert!(nodes.0[..3].iter().all(|node| node.stored.contains(&chunk)));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn claimed_replica_displaces_no_other() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    let (_, chunk) = nodes.store(&mut client, "f", 3).await;
    // Placement alone would prefer this replica.
    nodes.0[0].used_bytes = CAPACITY / 50;
    nodes.heartbeat_round(&[]).await;
    nodes.0[3].stored.insert(chunk);
    nodes.0[3].added.push(FakeStorageNode::chunk_entry(&chunk));
    while nodes.0.iter().all(|node| node.stored.contains(&chunk)) {
        nodes.heartbeat_round(&[]).await;
    }
    assert!(!nodes.0[3].stored.contains(&chunk));
    cluster.stop().await;
}

#[tokio::test]
async fn wiped_node_is_refused_until_its_predecessor_is_removed() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
    nodes.store(&mut client, "f", 3).await;
    let first = nodes.0[0].id;
    let address = format!("127.0.0.1:{}", 5000 + u16::from(nodes.0[0].number));
    let request = v1::RegisterNodeRequest {
        node_uuid: vec![77; 16].into(),
        name: "storage-1".into(),
        address,
        capacity_bytes: CAPACITY,
        incarnation: 8,
        wire_version: WIRE_VERSION,
        ..Default::default()
    };
    assert_eq!(
        code(cluster.storage(1).register_node(request.clone()).await),
        ErrorCode::AlreadyExists
    );
    let refused = cluster.status().await.refused_nodes;
    assert_eq!(refused.len(), 1);
    assert!(refused[0].evidence.contains("not mounted"), "{refused:?}");

    let removal = dfs_fsm::Command::Administer(v1::LogAdminister::new(
        dfs_types::NodeId(first),
        Action::ForceRemove,
    ));
    cluster.controller().apply(removal).await.expect("removes");
    nodes.0.remove(0);
    let response = cluster.storage(1).register_node(request).await;
    let id = response.expect("the name is free").into_inner().node_id;
    assert_ne!(id, first);
    nodes.0.push(FakeStorageNode {
        id,
        incarnation: 8,
        meta: cluster.storage(1),
        ..FakeStorageNode::new(&cluster, 77)
    });
    assert_eq!(cluster.status().await.refused_nodes, []);
    nodes.until(&cluster, &[], full(1)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn repair_reports_out_of_space() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 2).await;
    nodes.store(&mut client, "f", 2).await;
    let mut full = FakeStorageNode {
        used_bytes: CAPACITY,
        ..FakeStorageNode::new(&cluster, 3)
    };
    full.register().await;
    nodes.0.push(full);
    let is_out_of_space = |status: &v1::ClusterStatusResponse| {
        status.repair.is_some_and(|repair| repair.out_of_space)
    };
    nodes.until(&cluster, &[], is_out_of_space).await;
    assert_eq!(
        cluster
            .status()
            .await
            .repair
            .and_then(|repair| repair.eta_ms),
        None
    );
    cluster.stop().await;
}

#[tokio::test]
async fn repair_admin_rpcs_report_and_control_repair() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut admin = cluster.admin();
    let mut nodes = FakeStorageNodes::start(&cluster, 2).await;
    let (_, chunk) = nodes.store(&mut client, "f", 2).await;
    let page = v1::RepairQueueRequest {
        limit: 10,
        ..Default::default()
    };
    let response = admin
        .repair_queue(page.clone())
        .await
        .expect("responds")
        .into_inner();
    assert_eq!(
        (response.chunks.len(), response.total, response.end),
        (1, 1, true)
    );
    let waits = |response: &v1::RepairQueueResponse| response.chunks[0].wait();
    assert!(matches!(
        waits(&response),
        v1::RepairWait::Grace | v1::RepairWait::NoTarget
    ));
    let now = v1::RepairNowRequest {
        chunk_ids: vec![id_bytes(chunk.as_bytes())],
    };
    let response = admin
        .repair_now(now.clone())
        .await
        .expect("responds")
        .into_inner();
    assert_eq!(
        response.chunks[0].wait(),
        v1::RepairWait::NoTarget,
        "there is no third node"
    );

    let limits = v1::SetRepairLimitsRequest {
        bytes_per_s: Some(1),
        ..Default::default()
    };
    let set = admin
        .set_repair_limits(limits)
        .await
        .expect("sane")
        .into_inner()
        .limits
        .expect("present");
    assert_eq!((set.streams_per_node, set.bytes_per_s), (4, 1));
    let invalid_limits = v1::SetRepairLimitsRequest {
        streams_per_node: Some(0),
        ..Default::default()
    };
    assert_eq!(
        code(admin.set_repair_limits(invalid_limits).await),
        ErrorCode::InvalidArgument
    );
    nodes.0.push(FakeStorageNode::start(&cluster, 3).await);
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.ignores_repair_jobs = true);
    let status = admin
        .repair_status(v1::RepairStatusRequest { failures_limit: 9 })
        .await
        .expect("responds")
        .into_inner();
    let progress = status.progress.expect("present");
    assert_eq!(
        (progress.missing_replicas, progress.missing_bytes),
        (1, 100)
    );
    let free = v1::SetRepairLimitsRequest {
        bytes_per_s: Some(0),
        ..Default::default()
    };
    admin.set_repair_limits(free).await.expect("sane");
    let response = admin.repair_now(now).await.expect("responds").into_inner();
    assert_eq!(
        (response.chunks[0].wait(), response.chunks[0].target),
        (v1::RepairWait::Running, nodes.0[2].id)
    );
    // The job fails, and the cause is remembered.
    while nodes.0.iter().all(|node| node.jobs.is_empty()) {
        nodes.heartbeat_round(&[]).await;
    }
    let source = nodes
        .0
        .iter_mut()
        .find(|node| !node.jobs.is_empty())
        .expect("a node has received the job");
    let job = source.jobs.remove(0);
    let outcome = v1::RepairOutcome {
        job_id: job.job_id,
        chunk_id: job.chunk_id,
        target: job.target,
        code: ErrorCode::NoSpace as u32,
        message: "the disk of storage-3 is full".into(),
    };
    let report = v1::ReportRepairResultRequest {
        node_id: source.id,
        incarnation: source.incarnation,
        outcomes: vec![outcome],
        received: Vec::new(),
    };
    source
        .meta
        .report_repair_result(report)
        .await
        .expect("accepted");
    let status = admin
        .repair_status(v1::RepairStatusRequest { failures_limit: 9 })
        .await
        .expect("responds")
        .into_inner();
    assert!(
        status
            .failures
            .iter()
            .any(|f| f.message.contains("is full")),
        "{:?}",
        status.failures
    );
    let response = admin
        .repair_queue(page)
        .await
        .expect("responds")
        .into_inner();
    assert!(response.chunks[0].failure.is_some(), "{response:?}");
    nodes
        .0
        .iter_mut()
        .for_each(|node| node.ignores_repair_jobs = false);
    admin
        .repair_now(v1::RepairNowRequest::default())
        .await
        .expect("responds");
    nodes.until(&cluster, &[], full(1)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn status_survives_extreme_values_in_heartbeats() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    for (capacity_bytes, used_bytes, chunk_count) in [
        (u64::MAX, u64::MAX, u64::MAX),
        (u64::MAX, u64::MAX, 0),
        (u64::MAX, 0, 0),
        (1, u64::MAX, 0),
    ] {
        for node in &mut nodes.0 {
            let request = v1::HeartbeatRequest {
                node_id: node.id,
                incarnation: node.incarnation,
                capacity_bytes,
                used_bytes,
                chunk_count,
                active_streams: u32::MAX,
                now_ns: i64::MAX,
                ..Default::default()
            };
            node.meta.heartbeat(request).await.expect("accepted");
        }
        let status = cluster.status().await;
        assert_eq!(status.nodes.len(), 3);
        for node in &status.nodes {
            assert_eq!(node.capacity_bytes, capacity_bytes);
            assert_eq!(node.used_bytes, used_bytes);
            assert!(node.clock_offset_ms > 86_400_000, "{node:?}");
        }
        let space = cluster.meta().stat_fs(v1::StatFsRequest::default()).await;
        let space = space.expect("responds").into_inner();
        assert_eq!(space.capacity_bytes, capacity_bytes.saturating_mul(3));
    }
    cluster.stop().await;
}
