//! Subvolumes, snapshots, quotas, policies and the removal of trees.

use std::time::Duration;

use bytes::Bytes;
use dfs_fsm::{COMMIT_FILES_MAX, MetaState};
use dfs_proto::{
    status::RpcError,
    v1::{
        self, admin_service_client::AdminServiceClient,
        metadata_service_client::MetadataServiceClient, mutate_request::Op,
    },
};
use dfs_rpc::{
    staleness::{LogPosition, ReadBound},
    transport::Channel,
};
use dfs_types::{
    ChunkId, ErrorCode, InodeId, SubvolumeId,
    commit::{Edit, FileCommit, LOGGED_METADATA_BYTES_MAX, NewLink},
    credential::{AccessScope, IdentityMapping},
    id::Pin,
};
use tonic::{Response, Status};

use super::cluster::{TestClient, TestCluster, code, commit, commit_results, fast_settings};
use crate::test_support::{CHUNK_LENGTH, append_chunks, new_file};

const ROOT: u64 = InodeId::ROOT.0;
/// Size of every file that [`Fixture::write`] creates.
const FILE_BYTES: u64 = CHUNK_LENGTH as u64;
const TIMEOUT: Duration = Duration::from_secs(120);

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

fn chunk(n: u8) -> ChunkId {
    ChunkId([n; ChunkId::LEN])
}

fn usage(bytes: u64, inodes: u64) -> v1::Usage {
    v1::Usage { bytes, inodes }
}

fn set_to(value: u64) -> v1::SettingUpdate {
    v1::SettingUpdate { value: Some(value) }
}

fn into_result<T>(response: Result<Response<T>, Status>) -> Result<T, ErrorCode> {
    response
        .map(Response::into_inner)
        .map_err(|status| RpcError::from(status).code)
}

fn mkdir(parent: u64, name: &str, mode: u32) -> Op {
    Op::Mkdir(v1::Mkdir {
        parent,
        name: bytes(name),
        mode,
        ..Default::default()
    })
}

fn link(ino: u64, parent: u64, name: &str) -> Op {
    let name = bytes(name);
    Op::Link(v1::Link { ino, parent, name })
}

fn unlink(parent: u64, name: &str) -> Op {
    let name = bytes(name);
    Op::Unlink(v1::Unlink {
        parent,
        name,
        ..v1::Unlink::default()
    })
}

fn remove_tree(parent: u64, name: &str) -> Op {
    let name = bytes(name);
    Op::RemoveTree(v1::RemoveTree { parent, name })
}

fn append(ino: u64, n: u8) -> FileCommit {
    append_chunks(FileCommit::new(InodeId(ino)), &[chunk(n)], &[1, 2, 3])
}

/// Returns the inode that a mutation has created or changed.
async fn mutate(client: &mut TestClient, op: Op) -> Result<u64, ErrorCode> {
    let response = client.mutate(op).await.map_err(|error| error.code)?;
    Ok(response.attr.expect("present").ino)
}

async fn commit_file(client: &mut TestClient, file: FileCommit) -> Result<u64, ErrorCode> {
    let response = client.mutate(commit(&[file])).await;
    let response = response.map_err(|error| error.code)?;
    commit_results(&response).remove(0).map(|ino| ino.0)
}

/// Resolves an absolute path.
async fn resolve(client: &mut TestClient, path: &str) -> Result<u64, ErrorCode> {
    let mut ino = ROOT;
    for name in path.split('/').skip(1) {
        let request = v1::LookupRequest {
            parent: ino,
            name: bytes(name),
            ..Default::default()
        };
        let found = into_result(client.meta.lookup(request).await)?;
        ino = found.attr.expect("present").ino;
    }
    Ok(ino)
}

async fn read_size(client: &mut TestClient, ino: u64) -> Result<u64, ErrorCode> {
    let request = v1::GetLayoutRequest {
        ino,
        ..Default::default()
    };
    let response = into_result(client.meta.get_layout(request).await)?;
    Ok(response.attr.expect("present").size)
}

async fn reserve(
    client: &mut TestClient,
    ino: InodeId,
    parent: u64,
    name: &str,
) -> Result<(), ErrorCode> {
    let request = v1::ReserveNameRequest {
        session_id: client.session,
        reservation: Some(v1::NameReservation {
            parent,
            name: bytes(name),
            ino: ino.0,
            ..Default::default()
        }),
        exclusive: true,
    };
    into_result(client.meta.reserve_name(request).await).map(drop)
}

/// A cluster with three storage nodes and an unrestricted client.
struct Fixture {
    cluster: TestCluster,
    client: TestClient,
    /// By node id, from 1.
    storage: [MetadataServiceClient<Channel>; 3],
}

impl Fixture {
    async fn start() -> Self {
        let cluster = TestCluster::start(fast_settings()).await;
        cluster.add_storage(3).await;
        let client = TestClient::open(&cluster, 1).await;
        Self {
            storage: [1, 2, 3].map(|n| cluster.storage(n)),
            cluster,
            client,
        }
    }

    async fn run(&mut self, op: Op) -> u64 {
        mutate(&mut self.client, op).await.expect("succeeds")
    }

    async fn mkdir(&mut self, parent: u64, name: &str) -> u64 {
        self.run(mkdir(parent, name, 0o777)).await
    }

    /// Creates a file that consists of chunk `n`.
    async fn write(&mut self, parent: u64, name: &str, n: u8) -> Result<u64, ErrorCode> {
        let ino = self.client.allocate_inode().await;
        let file = new_file(ino, InodeId(parent), name.as_bytes(), NewLink::Exclusive);
        let file = append_chunks(file, &[chunk(n)], &[1, 2, 3]);
        commit_file(&mut self.client, file).await
    }

    async fn create_empty_files(&mut self, parent: u64, count: usize) {
        let mut files = Vec::new();
        for n in 0..count {
            let ino = self.client.allocate_inode().await;
            let name = format!("empty-{n}");
            let link = NewLink::Exclusive;
            files.push(new_file(ino, InodeId(parent), name.as_bytes(), link));
        }
        for batch in files.chunks(COMMIT_FILES_MAX) {
            let response = self.client.mutate(commit(batch)).await.expect("commits");
            assert!(commit_results(&response).iter().all(Result::is_ok));
        }
    }

    async fn mark(&self, root: u64) -> Result<u32, ErrorCode> {
        let request = v1::CreateSubvolumeRequest { root };
        let created = into_result(self.cluster.admin().create_subvolume(request).await)?;
        Ok(created.subvolume.expect("present").id)
    }

    /// Makes `root` a subvolume, and waits for its conversion.
    async fn convert(&mut self, root: u64) -> u32 {
        let id = self.mark(root).await.expect("creates");
        self.wait_until_converted(id).await;
        id
    }

    async fn wait_until_converted(&mut self, id: u32) {
        self.wait_until("the conversion is finished", |state| {
            let subvolume = state.namespace().subvolume(SubvolumeId(id));
            !subvolume.expect("exists").is_converting()
        })
        .await;
    }

    async fn subvolume_of(&self, containing: u64) -> Option<v1::SubvolumeInfo> {
        let request = v1::ListSubvolumesRequest {
            only_mirrors: false,
            containing,
            after: 0,
        };
        let listed = into_result(self.cluster.admin().list_subvolumes(request).await);
        listed.expect("lists").subvolumes.pop()
    }

    async fn set_quota(&self, request: v1::SetQuotaRequest) {
        let updated = self.cluster.admin().set_quota(request).await;
        updated.expect("sets the quota");
    }

    async fn set_policy(&self, request: v1::SetPolicyRequest) -> Result<(), ErrorCode> {
        into_result(self.cluster.admin().set_policy(request).await).map(drop)
    }

    async fn try_snapshot(
        &self,
        subvolume: u32,
        name: &str,
        token: u64,
    ) -> Result<v1::SnapshotInfo, ErrorCode> {
        let request = v1::CreateSnapshotRequest {
            subvolume,
            name: name.to_owned(),
            token,
        };
        let created = into_result(self.cluster.admin().create_snapshot(request).await)?;
        Ok(created.snapshot.expect("present"))
    }

    async fn snapshot(&self, subvolume: u32, name: &str) -> v1::SnapshotInfo {
        let created = self.try_snapshot(subvolume, name, 1).await;
        created.expect("creates the snapshot")
    }

    async fn snapshots(&self, subvolume: u32) -> Vec<v1::SnapshotInfo> {
        let request = v1::ListSnapshotsRequest {
            subvolume,
            with_exclusive_bytes: true,
            ..Default::default()
        };
        let listed = into_result(self.cluster.admin().list_snapshots(request).await);
        listed.expect("lists").snapshots
    }

    /// Returns the changes, sorted by path.
    async fn diff(
        &self,
        from: u32,
        to: Option<u32>,
    ) -> Result<Vec<(Bytes, v1::ChangeKind)>, ErrorCode> {
        let request = v1::DiffSnapshotsRequest { from, to };
        let mut stream = into_result(self.cluster.admin().diff_snapshots(request).await)?;
        let mut changes = Vec::new();
        loop {
            let response = stream.message().await.expect("streams");
            let response = response.expect("the last response has `done`");
            let received = response.changes.iter();
            changes.extend(received.map(|change| (change.path.clone(), change.kind())));
            if response.done {
                changes.sort();
                return Ok(changes);
            }
        }
    }

    async fn disk_usage(&self, ino: u64) -> Result<v1::Usage, ErrorCode> {
        let request = v1::DiskUsageRequest {
            ino,
            traverse: false,
        };
        let mut stream = into_result(self.cluster.admin().disk_usage(request).await)?;
        loop {
            let response = stream.message().await.expect("streams");
            let response = response.expect("the last response has `done`");
            if response.done {
                assert!(!response.approximate);
                return Ok(response.usage.expect("present"));
            }
        }
    }

    async fn trash(&self) -> Vec<v1::TrashEntry> {
        let request = v1::ListTrashRequest::default();
        let listed = into_result(self.cluster.admin().list_trash(request).await);
        listed.expect("lists").entries
    }

    fn has_chunk(&self, n: u8) -> bool {
        let raft = self.cluster.raft();
        raft.read_local(|state| state.chunks().get(chunk(n)).is_some())
    }

    fn fail_over(&self) {
        let leader = self.cluster.controller().try_leader();
        leader.expect("leads").end_term();
    }

    /// Renews the session and sends heartbeats meanwhile, because garbage collection needs both.
    async fn wait_until(&mut self, what: &str, condition: impl Fn(&MetaState) -> bool) {
        let waiting = async {
            while !self.cluster.raft().read_local(&condition) {
                self.client.renew(true, &[], &[]).await;
                for (node_id, node) in (1..).zip(&mut self.storage) {
                    let request = v1::HeartbeatRequest {
                        node_id,
                        incarnation: 1,
                        capacity_bytes: 1 << 30,
                        ..Default::default()
                    };
                    node.heartbeat(request).await.expect("accepted");
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let result = tokio::time::timeout(TIMEOUT, waiting).await;
        assert!(result.is_ok(), "timed out waiting until {what}");
    }
}

#[tokio::test]
async fn subvolumes_are_created_listed_and_removed_idempotently() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let dir = fixture.mkdir(root, "d").await;
    fixture.write(dir, "f", 1).await.expect("writes");
    let id = fixture.convert(root).await;
    assert_eq!(fixture.mark(root).await, Ok(id));

    let info = fixture.subvolume_of(dir).await.expect("exists");
    assert_eq!((info.id, info.root, &info.path), (id, root, &bytes("/v")));
    assert_eq!(info.usage, Some(usage(FILE_BYTES, 3)));
    assert_eq!(fixture.subvolume_of(0).await, Some(info));
    assert_eq!(fixture.subvolume_of(ROOT).await, None);

    let request = v1::RemoveSubvolumeRequest { subvolume: id };
    let client = fixture.cluster.client_credentials(AccessScope::default());
    let mut client = AdminServiceClient::new(fixture.cluster.channel_as(&client));
    assert_eq!(
        code(client.remove_subvolume(request).await),
        ErrorCode::PermissionDenied
    );
    let mut admin = fixture.cluster.admin();
    for _ in 0..2 {
        admin.remove_subvolume(request).await.expect("removes");
    }
    assert_eq!(fixture.subvolume_of(dir).await, None);

    let request = v1::ListEventsRequest {
        kinds: vec!["audit".to_owned()],
        ..Default::default()
    };
    let events = into_result(admin.list_events(request).await).expect("lists");
    for action in ["created subvolume /v", "removed subvolume /v"] {
        let matching = events.events.iter();
        let matching = matching.filter(|event| event.text.contains(action));
        assert_eq!(matching.count(), 1, "{action}");
    }
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn concurrent_partial_updates_are_all_kept() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let subvolume = fixture.convert(root).await;
    let quota = v1::SetQuotaRequest {
        subvolume,
        ..Default::default()
    };
    let policy = v1::SetPolicyRequest {
        subvolume,
        ..Default::default()
    };
    let ((), (), replicas, write_once) = tokio::join!(
        fixture.set_quota(v1::SetQuotaRequest {
            bytes: Some(set_to(1000)),
            ..quota
        }),
        fixture.set_quota(v1::SetQuotaRequest {
            inodes: Some(set_to(10)),
            ..quota
        }),
        fixture.set_policy(v1::SetPolicyRequest {
            replicas: Some(set_to(1)),
            ..policy.clone()
        }),
        fixture.set_policy(v1::SetPolicyRequest {
            write_once: Some(true),
            ..policy.clone()
        }),
    );
    assert_eq!((replicas, write_once), (Ok(()), Ok(())));
    let info = fixture.subvolume_of(root).await.expect("exists");
    let limits = info.quota.expect("present");
    assert_eq!((limits.bytes, limits.inodes), (Some(1000), Some(10)));
    assert!(info.policy.expect("present").write_once);
    assert_eq!(info.effective_replicas, 1);
    assert_eq!(info.effective_write_quorum, 1);

    let clear = v1::SetQuotaRequest {
        bytes: Some(v1::SettingUpdate { value: None }),
        ..quota
    };
    fixture.set_quota(clear).await;
    let info = fixture.subvolume_of(root).await.expect("exists");
    let limits = info.quota.expect("present");
    assert_eq!((limits.bytes, limits.inodes), (None, Some(10)));

    for invalid in [0, 17, (1 << 32) + 1] {
        let request = v1::SetPolicyRequest {
            replicas: Some(set_to(invalid)),
            ..policy.clone()
        };
        assert_eq!(
            fixture.set_policy(request).await,
            Err(ErrorCode::InvalidArgument)
        );
    }
    let unknown = v1::SetPolicyRequest {
        subvolume: subvolume + 1,
        ..policy
    };
    assert_eq!(fixture.set_policy(unknown).await, Err(ErrorCode::NotFound));
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn blocked_conversion_is_reported_and_finishes_after_a_failover() {
    const FILES: usize = 5000;
    let mut fixture = Fixture::start().await;
    let other = fixture.mkdir(ROOT, "other").await;
    let root = fixture.mkdir(ROOT, "v").await;
    fixture.create_empty_files(root, FILES).await;
    let shared = fixture.write(other, "f", 1).await.expect("writes");
    fixture.run(link(shared, root, "shared")).await;

    let id = fixture.mark(root).await.expect("creates");
    let blocked = async {
        loop {
            let info = fixture.subvolume_of(root).await.expect("exists");
            assert!(info.converting);
            if !info.conversion_blocked.is_empty() {
                break info.conversion_blocked;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let reason = tokio::time::timeout(TIMEOUT, blocked).await;
    assert!(reason.expect("is blocked").contains("/other"));
    assert_eq!(
        fixture.try_snapshot(id, "early", 1).await,
        Err(ErrorCode::NotPermitted)
    );

    fixture.fail_over();
    fixture.run(unlink(root, "shared")).await;
    fixture.wait_until_converted(id).await;
    let info = fixture.subvolume_of(root).await.expect("exists");
    assert_eq!(info.usage, Some(usage(0, FILES as u64 + 1)));
    assert_eq!(info.conversion_blocked, "");
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn snapshot_retains_data_until_it_is_deleted_and_reclaimed() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let id = fixture.convert(root).await;
    let removed = fixture.write(root, "removed", 1).await.expect("writes");
    fixture.write(root, "kept", 2).await.expect("writes");
    let snapshot = fixture.snapshot(id, "s").await;
    assert_eq!(snapshot.usage, Some(usage(2 * FILE_BYTES, 3)));
    assert_eq!(fixture.snapshot(id, "s").await, snapshot);
    for (name, token, error) in [
        ("s", 2, ErrorCode::AlreadyExists),
        ("t", 0, ErrorCode::InvalidArgument),
        ("a/b", 2, ErrorCode::InvalidArgument),
    ] {
        assert_eq!(fixture.try_snapshot(id, name, token).await, Err(error));
    }

    fixture.run(unlink(root, "removed")).await;
    let is_released = |state: &MetaState| state.namespace().getattr(InodeId(removed)).is_err();
    fixture
        .wait_until("the file is released", is_released)
        .await;
    assert!(fixture.has_chunk(1));
    assert_eq!(
        fixture.snapshots(id).await[0].exclusive_bytes,
        Some(FILE_BYTES)
    );
    let client = &mut fixture.client;
    assert_eq!(resolve(client, "/v/.snapshot/s").await, Ok(snapshot.root));
    let old = resolve(client, "/v/.snapshot/s/removed").await;
    let old = old.expect("exists");
    assert_eq!(read_size(client, old).await, Ok(FILE_BYTES));

    let request = v1::DeleteSnapshotRequest {
        snapshot: snapshot.id,
    };
    for _ in 0..2 {
        let deleted = fixture.cluster.admin().delete_snapshot(request).await;
        deleted.expect("deletes");
    }
    let is_reclaimed = |state: &MetaState| {
        !state.namespace().subvolumes().is_reclaiming() && state.chunks().get(chunk(1)).is_none()
    };
    fixture.wait_until("the space is free", is_reclaimed).await;
    assert!(fixture.has_chunk(2));
    assert_eq!(fixture.snapshots(id).await, []);
    assert_eq!(
        read_size(&mut fixture.client, old).await,
        Err(ErrorCode::NotFound)
    );
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn diff_streams_all_changes_and_validates_its_arguments() {
    const ADDED: usize = 1500;
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let id = fixture.convert(root).await;
    let dir = fixture.mkdir(root, "d").await;
    let grown = fixture.write(dir, "grown", 1).await.expect("writes");
    fixture.write(dir, "removed", 2).await.expect("writes");
    let first = fixture.snapshot(id, "first").await.id;
    let appended = commit_file(&mut fixture.client, append(grown, 3)).await;
    appended.expect("appends");
    fixture.run(unlink(dir, "removed")).await;
    let second = fixture.snapshot(id, "second").await.id;
    fixture.create_empty_files(dir, ADDED).await;

    let expected = vec![
        (bytes("d"), v1::ChangeKind::Modified),
        (bytes("d/grown"), v1::ChangeKind::Modified),
        (bytes("d/removed"), v1::ChangeKind::Removed),
    ];
    assert_eq!(fixture.diff(first, Some(second)).await, Ok(expected));
    assert_eq!(fixture.diff(first, Some(first)).await, Ok(Vec::new()));
    let mut changes = fixture.diff(second, None).await.expect("compares");
    changes.retain(|(_, kind)| *kind == v1::ChangeKind::Added);
    assert_eq!(changes.len(), ADDED);

    let other = fixture.mkdir(ROOT, "other").await;
    let other = fixture.convert(other).await;
    let foreign = fixture.snapshot(other, "s").await.id;
    for (from, to, error) in [
        (second, first, ErrorCode::InvalidArgument),
        (first, foreign, ErrorCode::InvalidArgument),
        (first, foreign + 1, ErrorCode::NotFound),
    ] {
        assert_eq!(fixture.diff(from, Some(to)).await, Err(error));
    }
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn traversal_agrees_with_recorded_usage_and_counts_hard_links_once() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let first = fixture.mkdir(root, "a").await;
    let last = fixture.mkdir(root, "z").await;
    // The two directories are on different pages of the traversal.
    fixture.create_empty_files(root, 600).await;
    let file = fixture.write(first, "f", 1).await.expect("writes");
    fixture.run(link(file, last, "link")).await;
    fixture.write(last, "g", 2).await.expect("writes");
    let total = Ok(usage(2 * FILE_BYTES, 605));
    assert_eq!(fixture.disk_usage(root).await, total);
    assert_eq!(fixture.disk_usage(file).await, Ok(usage(FILE_BYTES, 1)));
    assert_eq!(fixture.disk_usage(1 << 40).await, Err(ErrorCode::NotFound));

    let id = fixture.convert(root).await;
    assert_eq!(fixture.disk_usage(root).await, total);
    let snapshot = fixture.snapshot(id, "s").await;
    fixture.run(unlink(last, "g")).await;
    assert_eq!(fixture.disk_usage(root).await, Ok(usage(FILE_BYTES, 604)));
    assert_eq!(fixture.disk_usage(snapshot.root).await, total);
    let old = resolve(&mut fixture.client, "/v/.snapshot/s/z").await;
    assert_eq!(
        fixture.disk_usage(old.expect("exists")).await,
        Ok(usage(2 * FILE_BYTES, 3))
    );
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn schedule_rotates_snapshots_across_failovers_and_clock_jumps() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let subvolume = fixture.convert(root).await;
    let mut newest = fixture.snapshot(subvolume, "manual").await.id;
    let request = v1::SetSnapshotScheduleRequest {
        subvolume,
        hourly: Some(2),
        ..Default::default()
    };
    let updated = fixture.cluster.admin().set_snapshot_schedule(request).await;
    updated.expect("sets the schedule");

    let id = SubvolumeId(subvolume);
    for round in 0..3 {
        if round > 0 {
            fixture.fail_over();
            let day = Duration::from_secs(86_400);
            fixture.cluster.raft().set_clock_ahead(day);
        }
        let is_rotated = |state: &MetaState| {
            state
                .namespace()
                .snapshots(id)
                .any(|snapshot| snapshot.id.0 > newest)
                && state.namespace().snapshots(id).count() <= 3
        };
        fixture.wait_until("a snapshot is taken", is_rotated).await;
        let snapshots = fixture.snapshots(subvolume).await;
        newest = snapshots.last().expect("not empty").id;
    }
    let snapshots = fixture.snapshots(subvolume).await;
    assert!(snapshots.len() >= 3, "{snapshots:?}");
    assert_eq!(snapshots[0].name, "manual");
    for snapshot in &snapshots[1..] {
        assert!(snapshot.name.starts_with("hourly-"), "{snapshot:?}");
        assert_eq!(snapshot.period(), v1::SnapshotPeriod::Hourly);
    }
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn hostile_client_cannot_exceed_a_quota() {
    const EXCEEDED: Result<u64, ErrorCode> = Err(ErrorCode::QuotaExceeded);
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let subvolume = fixture.convert(root).await;
    let outside = fixture.write(ROOT, "outside", 1).await.expect("writes");
    let quota = v1::SetQuotaRequest {
        subvolume,
        bytes: Some(set_to(FILE_BYTES)),
        inodes: Some(set_to(3)),
    };
    fixture.set_quota(quota).await;

    // No request is preceded by an allocation or a reservation, which would fail early.
    let file = fixture.write(root, "f", 2).await.expect("fits");
    assert_eq!(fixture.write(root, "g", 3).await, EXCEEDED);
    assert!(!fixture.has_chunk(3));
    let client = &mut fixture.client;
    assert_eq!(resolve(client, "/v/g").await, Err(ErrorCode::NotFound));
    assert_eq!(commit_file(client, append(file, 3)).await, EXCEEDED);
    let clone = FileCommit {
        edits: vec![Edit::Copy {
            source: InodeId(outside),
            source_offset: 0,
            offset: FILE_BYTES,
            length: FILE_BYTES,
        }],
        ..FileCommit::new(InodeId(file))
    };
    assert_eq!(commit_file(client, clone).await, EXCEEDED);
    let rename = Op::Rename(v1::Rename {
        parent: ROOT,
        name: bytes("outside"),
        new_parent: root,
        new_name: bytes("moved"),
        ..Default::default()
    });
    for op in [link(outside, root, "linked"), rename] {
        assert_eq!(mutate(client, op).await, Err(ErrorCode::CrossDevice));
    }

    let created = mutate(client, mkdir(root, "d", 0o755)).await;
    created.expect("fits");
    assert_eq!(mutate(client, mkdir(root, "e", 0o755)).await, EXCEEDED);
    let ino = client.allocate_inode().await;
    let empty = new_file(ino, InodeId(root), b"empty", NewLink::Shared);
    assert_eq!(commit_file(client, empty).await, EXCEEDED);
    assert_eq!(
        reserve(client, ino, root, "empty").await,
        Err(ErrorCode::QuotaExceeded)
    );
    assert_eq!(fixture.disk_usage(root).await, Ok(usage(FILE_BYTES, 3)));
    fixture.cluster.stop().await;
}

fn set_large_xattr(ino: u64) -> Op {
    Op::SetXattr(v1::SetXattr {
        ino,
        name: bytes("user.a"),
        value: vec![0; 65_000].into(),
        ..Default::default()
    })
}

#[tokio::test]
async fn extended_attributes_cannot_use_the_metadata_that_is_granted_for_logged_changes() {
    /// Leaves less than 2 MiB of the metadata limit.
    const WANTED_INODES: u64 = 4000;
    const ATTEMPTS: usize = 40;
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "alice").await;
    let subvolume = fixture.convert(root).await;
    let quota = v1::SetQuotaRequest {
        subvolume,
        bytes: Some(set_to(10 << 20)),
        inodes: None,
    };
    fixture.set_quota(quota).await;
    let mut dirs = Vec::new();
    for n in 0..ATTEMPTS {
        dirs.push(fixture.mkdir(root, &format!("d{n}")).await);
    }
    let client = &mut fixture.client;
    let account = v1::SpaceAccount {
        kind: v1::SpaceKind::Inodes.into(),
        subvolume,
        wanted: WANTED_INODES,
        ..Default::default()
    };
    let request = v1::RenewSessionRequest {
        session_id: client.session,
        space: Some(v1::SpaceReport {
            serial: 1,
            accounts: vec![account],
        }),
        ..Default::default()
    };
    let renewed = into_result(client.meta.renew_session(request).await);
    let granted = renewed.expect("renews").space_grants[0].limit;
    assert!(granted >= WANTED_INODES, "{granted}");

    let mut result = Ok(0);
    for dir in dirs {
        result = mutate(client, set_large_xattr(dir)).await;
        if result.is_err() {
            break;
        }
    }
    assert_eq!(result, Err(ErrorCode::QuotaExceeded));

    // A commit draws on the grant of its session, but only for what the client has been charged.
    let ino = client.allocate_inode().await;
    let mut large = new_file(ino, InodeId(root), b"f", NewLink::Exclusive);
    let small = large.clone();
    large.create.as_mut().expect("is new").xattrs = vec![(b"user.a".to_vec(), vec![0; 65_000])];
    assert_eq!(
        commit_file(client, large).await,
        Err(ErrorCode::QuotaExceeded)
    );
    let info = fixture.subvolume_of(root).await.expect("exists");
    let free_bytes = info.metadata_limit_bytes.expect("is limited") - info.metadata_bytes;
    assert!(
        free_bytes >= granted * LOGGED_METADATA_BYTES_MAX,
        "{free_bytes}"
    );
    assert_eq!(commit_file(&mut fixture.client, small).await, Ok(ino.0));
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn extended_attributes_need_no_free_inode() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let quota = v1::SetQuotaRequest {
        subvolume: fixture.convert(root).await,
        bytes: Some(set_to(10 << 20)),
        inodes: Some(set_to(1)),
    };
    fixture.set_quota(quota).await;
    assert_eq!(
        mutate(&mut fixture.client, set_large_xattr(root)).await,
        Ok(root)
    );
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn hostile_client_cannot_modify_a_write_once_file() {
    const REFUSED: Result<u64, ErrorCode> = Err(ErrorCode::NotPermitted);
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let policy = v1::SetPolicyRequest {
        subvolume: fixture.convert(root).await,
        write_once: Some(true),
        ..Default::default()
    };
    fixture.set_policy(policy).await.expect("sets the policy");
    let file = fixture.write(root, "f", 1).await.expect("writes");
    let seal = Op::Seal(v1::Seal { inodes: vec![file] });

    let mut other = TestClient::open(&fixture.cluster, 2).await;
    let truncate = FileCommit {
        replace: true,
        ..FileCommit::new(InodeId(file))
    };
    let recreate = new_file(InodeId(file), InodeId(root), b"f", NewLink::Shared);
    let recreate = append_chunks(recreate, &[chunk(2)], &[1, 2, 3]);
    for attack in [append(file, 2), truncate.clone(), recreate] {
        assert_eq!(commit_file(&mut other, attack).await, REFUSED);
    }
    other.mutate(seal.clone()).await.expect("is ignored");

    let creator = &mut fixture.client;
    assert_eq!(commit_file(creator, append(file, 3)).await, Ok(file));
    creator.mutate(seal).await.expect("seals");
    for attack in [append(file, 4), truncate] {
        assert_eq!(commit_file(creator, attack).await, REFUSED);
    }
    assert_eq!(read_size(creator, file).await, Ok(2 * FILE_BYTES));
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn reservations_respect_snapshots_and_subvolume_boundaries() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let dir = fixture.mkdir(root, "d").await;
    let id = fixture.convert(root).await;
    let snapshot = fixture.snapshot(id, "s").await;
    let client = &mut fixture.client;
    let ino = client.allocate_inode().await;
    for (parent, name, result) in [
        (snapshot.root, "f", Err(ErrorCode::ReadOnly)),
        (
            InodeId(root).snapshot_directory().0,
            "f",
            Err(ErrorCode::ReadOnly),
        ),
        (root, ".snapshot", Err(ErrorCode::AlreadyExists)),
        (root, "f", Ok(())),
        (dir, "moved", Ok(())),
        (ROOT, "moved", Err(ErrorCode::CrossDevice)),
    ] {
        assert_eq!(reserve(client, ino, parent, name).await, result, "{name}");
    }
    assert_eq!(
        mutate(client, mkdir(dir, "moved", 0o755)).await,
        Err(ErrorCode::AlreadyExists),
        "a refused move keeps the reservation"
    );
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn scope_and_permissions_apply_inside_snapshots() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let id = fixture.convert(root).await;
    let private = fixture.run(mkdir(root, "private", 0o700)).await;
    fixture.write(private, "f", 1).await.expect("writes");
    fixture.write(root, "public", 2).await.expect("writes");
    let other = fixture.mkdir(ROOT, "other").await;
    let other_id = fixture.convert(other).await;
    fixture.write(other, "f", 3).await.expect("writes");

    let credentials = fixture.cluster.client_credentials(AccessScope {
        path: "/v".parse().expect("valid"),
        read_only: false,
        identity: IdentityMapping::RootSquash,
    });
    let mut client = TestClient::open_as(&fixture.cluster, &credentials, 2).await;
    fixture.snapshot(other_id, "hidden").await;
    fixture.snapshot(id, "s").await;

    // The permissions at the time of the snapshot apply.
    let open_up = Op::SetAttr(v1::SetAttr {
        ino: private,
        mode: Some(0o777),
        ..Default::default()
    });
    fixture.run(open_up).await;
    for (path, result) in [
        ("/v/.snapshot/s/public", Ok(FILE_BYTES)),
        ("/v/.snapshot/s/private/f", Err(ErrorCode::PermissionDenied)),
        ("/other/.snapshot/hidden/f", Err(ErrorCode::NotFound)),
    ] {
        let guessed = resolve(&mut fixture.client, path).await.expect("exists");
        assert_eq!(read_size(&mut client, guessed).await, result, "{path}");
    }
    let request = v1::ReadDirRequest {
        ino: InodeId(other).snapshot_directory().0,
        ..Default::default()
    };
    assert_eq!(
        code(client.meta.read_dir(request).await),
        ErrorCode::NotFound
    );
    assert_eq!(
        mutate(&mut client, remove_tree(root, "private")).await,
        Err(ErrorCode::NotPermitted)
    );

    let public = resolve(&mut client, "/v/.snapshot/s/public").await;
    let public = public.expect("is visible");
    let request = v1::LockRequest {
        session_id: client.session,
        lock: Some(v1::FileLock {
            ino: public,
            end: u64::MAX,
            ..Default::default()
        }),
        action: v1::LockAction::TryLock.into(),
        epoch: 1,
    };
    let granted = into_result(client.meta.lock(request).await).expect("locks");
    assert_eq!(granted.attr.map(|attr| attr.ino), Some(public));
    client
        .renew(false, &[Pin::Inode(InodeId(public))], &[])
        .await;
    let request = v1::FileUsersRequest { ino: public };
    let users = into_result(fixture.cluster.admin().file_users(request).await);
    assert_eq!(users.expect("lists").users.len(), 1);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn reads_with_a_staleness_bound_work_in_snapshots() {
    const BOUND: ReadBound = ReadBound {
        max_staleness: Duration::from_secs(30),
        min_position: LogPosition { epoch: 0, index: 0 },
    };
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let id = fixture.convert(root).await;
    fixture.write(root, "f", 1).await.expect("writes");
    fixture.snapshot(id, "s").await;
    fixture.run(unlink(root, "f")).await;

    let request = v1::ListFilesRequest {
        prefix: bytes("/v/.snapshot/s/"),
        ..Default::default()
    };
    let mut meta = fixture.cluster.meta();
    let listing = async {
        loop {
            match into_result(meta.list_files(BOUND.request(request.clone())).await) {
                // The node has not confirmed its state yet.
                Err(ErrorCode::Unavailable) => tokio::time::sleep(Duration::from_millis(10)).await,
                result => break result.expect("lists").files,
            }
        }
    };
    let files = tokio::time::timeout(TIMEOUT, listing).await.expect("lists");
    let paths: Vec<_> = files.into_iter().map(|file| file.path).collect();
    assert_eq!(paths, [bytes("/v/.snapshot/s/f")]);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn removed_tree_is_restored_as_a_whole_and_expires_with_its_subvolumes_retention() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "v").await;
    let subvolume = fixture.convert(root).await;
    let retention = |ns| v1::SetPolicyRequest {
        subvolume,
        trash_retention_ns: Some(set_to(ns)),
        ..Default::default()
    };
    let retention_ns = 1 << 50;
    let updated = fixture.set_policy(retention(retention_ns)).await;
    updated.expect("sets the policy");
    let tree = fixture.mkdir(root, "tree").await;
    let dir = fixture.mkdir(tree, "d").await;
    let file = fixture.write(dir, "f", 1).await.expect("writes");
    fixture.create_empty_files(tree, 2500).await;
    assert_eq!(fixture.run(remove_tree(root, "tree")).await, tree);

    // The cluster's retention of 0 applies only outside of the subvolume.
    let outside = fixture.mkdir(ROOT, "outside").await;
    fixture.write(outside, "f", 2).await.expect("writes");
    fixture.run(remove_tree(ROOT, "outside")).await;
    let is_released = |state: &MetaState| state.chunks().get(chunk(2)).is_none();
    fixture
        .wait_until("the tree is released", is_released)
        .await;
    let trash = fixture.trash().await;
    assert_eq!(trash.len(), 1);
    assert!(trash[0].tree);
    assert_eq!((trash[0].id, &trash[0].path), (tree, &bytes("/v/tree")));
    assert_eq!(trash[0].expires_ns - trash[0].at_ns, retention_ns as i64);

    let restore = Op::Restore(v1::Restore {
        id: tree,
        parent: root,
        name: bytes("back"),
        is_relocation: false,
    });
    fixture.run(restore).await;
    assert_eq!(resolve(&mut fixture.client, "/v/back/d/f").await, Ok(file));

    fixture.run(remove_tree(root, "back")).await;
    let updated = fixture.set_policy(retention(1)).await;
    updated.expect("sets the policy");
    let is_released =
        |state: &MetaState| state.counters().inodes == 2 && state.chunks().get(chunk(1)).is_none();
    fixture
        .wait_until("the tree is released", is_released)
        .await;
    assert_eq!(fixture.disk_usage(root).await, Ok(usage(0, 1)));
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn file_reserved_in_a_removed_tree_is_committed_only_after_a_restore() {
    let mut fixture = Fixture::start().await;
    let request = v1::TrashRetentionRequest {
        set: true,
        retention_ms: 86_400_000,
    };
    let updated = fixture.cluster.admin().trash_retention(request).await;
    updated.expect("sets the retention");
    let mut writer = TestClient::open(&fixture.cluster, 2).await;
    // The writer has leases on both directories.
    let tree = mutate(&mut writer, mkdir(ROOT, "tree", 0o755)).await;
    let dir = mutate(&mut writer, mkdir(tree.expect("creates"), "d", 0o755)).await;
    let dir = dir.expect("creates");
    let ino = writer.allocate_inode().await;
    reserve(&mut writer, ino, dir, "f").await.expect("reserves");

    let id = fixture.run(remove_tree(ROOT, "tree")).await;
    let late = writer.allocate_inode().await;
    assert_eq!(
        reserve(&mut writer, late, dir, "late").await,
        Err(ErrorCode::NotFound)
    );
    let file = new_file(ino, InodeId(dir), b"f", NewLink::Shared);
    let file = append_chunks(file, &[chunk(1)], &[1, 2, 3]);
    assert_eq!(
        commit_file(&mut writer, file.clone()).await,
        Err(ErrorCode::NotFound)
    );
    let restore = Op::Restore(v1::Restore {
        id,
        parent: ROOT,
        name: bytes("tree"),
        is_relocation: false,
    });
    fixture.run(restore).await;
    assert_eq!(commit_file(&mut writer, file).await, Ok(ino.0));
    assert_eq!(resolve(&mut writer, "/tree/d/f").await, Ok(ino.0));
    let leader = fixture.cluster.controller().try_leader().expect("leads");
    assert_eq!(leader.reservations().count(), 0);
    drop(leader);
    fixture.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn reads_of_large_inodes_are_paged_or_refused() {
    /// With 256 KiB each, they exceed the work budget if they are read in one request.
    const NAMES: usize = 4096;
    let mut fixture = Fixture::start().await;
    let top = fixture.mkdir(ROOT, "top").await;
    let file = fixture.write(top, "f", 1).await.expect("creates");
    let linker = TestClient::open(&fixture.cluster, 2).await;
    let requests: Vec<_> = (1..NAMES as u64)
        .map(|seq| v1::MutateRequest {
            session_id: linker.session,
            seq,
            acked: 0,
            op: Some(link(file, top, &seq.to_string())),
        })
        .collect();
    for batch in requests.chunks(256) {
        let links = batch.iter().cloned().map(|request| {
            let mut meta = linker.meta.clone();
            async move { meta.mutate(request).await }
        });
        futures::future::try_join_all(links).await.expect("links");
    }
    for ino in [top, file] {
        for n in 0..4 {
            let op = Op::SetXattr(v1::SetXattr {
                ino,
                name: bytes(&format!("user.{n}")),
                value: vec![0; 65_530].into(),
                ..Default::default()
            });
            fixture.run(op).await;
        }
    }

    let mut request = v1::ReadDirRequest {
        ino: top,
        ..Default::default()
    };
    let mut listed = 0;
    while listed < NAMES {
        let page = fixture.client.meta.read_dir(request.clone()).await;
        let page = into_result(page).expect("lists");
        listed += page.entries.len();
        assert_eq!(page.end, listed == NAMES);
        request.after = page.entries.last().expect("not empty").name.clone();
    }

    // With an identity mapping, the access check reads the directory of every name.
    let credentials = fixture.cluster.client_credentials(AccessScope {
        identity: IdentityMapping::RootSquash,
        ..AccessScope::default()
    });
    let mut meta = fixture.cluster.meta_as(&credentials);
    let refused = meta.get_attr(v1::GetAttrRequest { ino: file }).await;
    assert_eq!(code(refused), ErrorCode::TooLarge);
    let large = meta.get_attr(v1::GetAttrRequest { ino: top }).await;
    large.expect("is within the budget");
    fixture.cluster.stop().await;
}
