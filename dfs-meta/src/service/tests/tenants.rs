//! A hostile client beside an honest one: what it claims and what it may not use cost the other
//! nothing.

use std::time::Duration;

use bytes::Bytes;
use dfs_fsm::MetaState;
use dfs_proto::{
    status::RpcError,
    v1::{self, list_files_request::Depth, mutate_request::Op},
};
use dfs_types::{
    ChunkId, ChunkSlice, ErrorCode, InodeId, SessionId, SubvolumeId, UploadId,
    commit::{Edit, FileCommit, NewLink},
    credential::{AccessScope, IdentityMapping},
    id::Pin,
};

use super::cluster::{CHUNK_SIZE, TestClient, TestCluster, commit, commit_results, fast_settings};
use crate::test_support::{append_chunks, new_file};

const ALICE: u32 = 1000;
const BOB: u32 = 1001;
const QUOTA_BYTES: u64 = 100 << 20;

/// A cluster with a session of the administrator.
struct Fixture {
    cluster: TestCluster,
    admin: TestClient,
}

impl Fixture {
    async fn start() -> Self {
        let cluster = TestCluster::start_with_all_features(fast_settings()).await;
        cluster.add_storage(3).await;
        let admin = TestClient::open(&cluster, 1).await;
        Self { cluster, admin }
    }

    async fn open(&self, scope: AccessScope) -> TestClient {
        let credentials = self.cluster.client_credentials(scope);
        TestClient::open_as(&self.cluster, &credentials, 2).await
    }

    /// Opens a session for the whole tree, with the rights of `uid`.
    async fn open_as_user(&self, uid: u32) -> TestClient {
        let identity = IdentityMapping::Fixed { uid, gid: uid };
        let scope = AccessScope {
            identity,
            ..AccessScope::default()
        };
        self.open(scope).await
    }

    async fn mkdir(&mut self, parent: InodeId, name: &str, uid: u32, mode: u32) -> InodeId {
        let op = Op::Mkdir(v1::Mkdir {
            parent: parent.0,
            name: bytes(name),
            mode,
            uid,
            gid: uid,
            ..Default::default()
        });
        let response = self.admin.mutate(op).await.expect("creates");
        InodeId(response.attr.expect("present").ino)
    }

    /// Creates an empty file of root with the given number.
    async fn create(&mut self, ino: InodeId, parent: InodeId, mode: u32) {
        let name = ino.to_string();
        let mut file = new_file(ino, parent, name.as_bytes(), NewLink::Exclusive);
        file.attrs.mode = Some(mode);
        let response = self.admin.mutate(commit(&[file])).await.expect("commits");
        assert_eq!(commit_results(&response), [Ok(ino)]);
    }

    /// Makes `root` a subvolume with a quota of `bytes`, and returns its id.
    async fn set_quota(&self, root: InodeId, bytes: u64) -> u32 {
        let mut admin = self.cluster.admin();
        let created = admin.create_subvolume(v1::CreateSubvolumeRequest { root: root.0 });
        let created = created.await.expect("creates").into_inner();
        let subvolume = created.subvolume.expect("present").id;
        let is_converting = |state: &MetaState| {
            let subvolume = state.namespace().subvolume(SubvolumeId(subvolume));
            subvolume.expect("exists").is_converting()
        };
        let converted = async {
            while self.cluster.raft().read_local(is_converting) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let converted = tokio::time::timeout(Duration::from_secs(120), converted).await;
        converted.expect("the conversion ends");
        let request = v1::SetQuotaRequest {
            subvolume,
            bytes: Some(v1::SettingUpdate { value: Some(bytes) }),
            inodes: None,
        };
        admin.set_quota(request).await.expect("sets the quota");
        subvolume
    }

    /// Returns whether any session has a grant of the quota of `subvolume`.
    async fn has_grants(&self, subvolume: u32) -> bool {
        let leader = self.cluster.controller().leader().await.expect("leads");
        leader.space().has_grants_in(SubvolumeId(subvolume))
    }

    /// Opens a session for the subtree `path`.
    async fn open_in(&self, path: &str) -> TestClient {
        let scope = AccessScope {
            path: path.parse().expect("valid"),
            ..AccessScope::default()
        };
        self.open(scope).await
    }

    /// Returns whether `subvolume` gets no new data because of its unlinked files.
    async fn has_unlinked_excess(&self, subvolume: u32) -> bool {
        let leader = self.cluster.controller().leader().await.expect("leads");
        leader.measure_unlinked_files().await;
        leader
            .unlinked_excess()
            .check(SubvolumeId(subvolume))
            .is_err()
    }

    async fn is_pinned_by(&self, client: &TestClient, ino: InodeId) -> bool {
        let leader = self.cluster.controller().leader().await.expect("leads");
        let users = leader.sessions().users(ino);
        users
            .iter()
            .any(|user| user.session == SessionId(client.session))
    }
}

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

#[tokio::test]
async fn pin_counts_only_for_a_file_that_the_client_could_have_opened() {
    let mut fixture = Fixture::start().await;
    let shared = fixture.mkdir(InodeId::ROOT, "shared", 0, 0o755).await;
    let private = fixture.mkdir(InodeId::ROOT, "private", BOB, 0o700).await;
    let mut alice = fixture.open_as_user(ALICE).await;
    let own = alice.allocate_inode().await;
    let mut files = Vec::new();
    for (parent, mode) in [(shared, 0o644), (shared, 0o600), (private, 0o644)] {
        files.push((fixture.admin.allocate_inode().await, parent, mode));
    }
    let inodes = [own, files[0].0, files[1].0, files[2].0];
    let pins = inodes.map(Pin::Inode);
    let pinned = async |fixture: &Fixture, alice: &TestClient| {
        let mut pinned = Vec::new();
        for ino in inodes {
            pinned.push(fixture.is_pinned_by(alice, ino).await);
        }
        pinned
    };

    alice.renew(true, &pins, &[]).await;
    assert_eq!(pinned(&fixture, &alice).await, [true, false, false, false]);
    for (ino, parent, mode) in files {
        fixture.create(ino, parent, mode).await;
    }
    // A client reports a pin only once, so the one that has become valid must not have been
    // forgotten.
    alice.renew(false, &[], &[]).await;
    assert_eq!(pinned(&fixture, &alice).await, [true, true, false, false]);
    alice.renew(true, &pins, &[]).await;
    assert_eq!(pinned(&fixture, &alice).await, [true, true, false, false]);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn file_that_was_closed_before_its_first_commit_stays_unpinned() {
    let mut fixture = Fixture::start().await;
    let mut alice = fixture.open_as_user(ALICE).await;
    let ino = fixture.admin.allocate_inode().await;
    alice.renew(false, &[Pin::Inode(ino)], &[]).await;
    alice.renew(false, &[], &[Pin::Inode(ino)]).await;
    fixture.create(ino, InodeId::ROOT, 0o644).await;
    alice.renew(false, &[], &[]).await;
    assert!(!fixture.is_pinned_by(&alice, ino).await);
    fixture.cluster.stop().await;
}

/// Asks for the whole quota of `subvolume`.
async fn ask_for_quota(client: &mut TestClient, subvolume: u32) {
    let account = v1::SpaceAccount {
        kind: v1::SpaceKind::Bytes.into(),
        subvolume,
        wanted: QUOTA_BYTES,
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
    client.meta.renew_session(request).await.expect("renews");
}

/// Asks for `wanted` bytes of the cluster's space in addition to `used`. Returns whether they are
/// granted.
async fn ask_for_storage(client: &mut TestClient, used: u64, wanted: u64) -> bool {
    let account = v1::SpaceAccount {
        kind: v1::SpaceKind::Storage.into(),
        held: used,
        used,
        wanted,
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
    let response = client.meta.renew_session(request).await.expect("renews");
    response.into_inner().space_grants[0].shortage.is_none()
}

#[tokio::test]
async fn credential_without_a_quota_cannot_set_aside_all_free_space() {
    let mut fixture = Fixture::start().await;
    fixture.mkdir(InodeId::ROOT, "a", 0, 0o755).await;
    let mut tenant = fixture.open_in("/a").await;
    let mut held = 0;
    for wanted in (20..32).rev().map(|bit| 1_u64 << bit) {
        if ask_for_storage(&mut tenant, held, wanted).await {
            held += wanted;
        }
    }
    assert!(held >= 256 << 20, "the tenant has only {held} bytes");
    assert!(ask_for_storage(&mut fixture.admin, 0, 64 << 20).await);
    fixture.cluster.stop().await;
}

async fn create(
    client: &mut TestClient,
    parent: InodeId,
    name: &str,
    link: NewLink,
) -> Result<(), ErrorCode> {
    let file = new_file(client.allocate_inode().await, parent, name.as_bytes(), link);
    let response = client.mutate(commit(&[file])).await.expect("has results");
    commit_results(&response).remove(0).map(drop)
}

#[tokio::test]
async fn quota_is_charged_only_through_a_writable_file_or_directory() {
    let mut fixture = Fixture::start().await;
    let home = fixture.mkdir(InodeId::ROOT, "bob", BOB, 0o755).await;
    let subvolume = fixture.set_quota(home, QUOTA_BYTES).await;
    let readable = fixture.admin.allocate_inode().await;
    let writable = fixture.admin.allocate_inode().await;
    fixture.create(readable, home, 0o644).await;
    fixture.create(writable, home, 0o666).await;

    let mut alice = fixture.open_as_user(ALICE).await;
    let pins = [home, readable].map(Pin::Inode);
    alice.renew(false, &pins, &[]).await;
    ask_for_quota(&mut alice, subvolume).await;
    assert!(!fixture.has_grants(subvolume).await);
    for parent in [home, readable] {
        let created = create(&mut alice, parent, "", NewLink::None).await;
        assert_eq!(created, Err(ErrorCode::PermissionDenied));
    }
    // A large commit is staged in a file whose parent is the file that it changes.
    assert_eq!(
        create(&mut alice, writable, "", NewLink::None).await,
        Ok(())
    );
    alice.renew(false, &[Pin::Inode(writable)], &[]).await;
    ask_for_quota(&mut alice, subvolume).await;
    assert!(fixture.has_grants(subvolume).await);

    let request = v1::CloseSessionRequest {
        session_id: alice.session,
    };
    alice.meta.close_session(request).await.expect("closes");
    assert!(!fixture.has_grants(subvolume).await);
    ask_for_quota(&mut fixture.open_as_user(BOB).await, subvolume).await;
    assert!(fixture.has_grants(subvolume).await);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn sticky_bit_protects_a_file_that_is_being_created() {
    let mut fixture = Fixture::start().await;
    let mut alice = fixture.open_as_user(ALICE).await;
    let denied = Err(ErrorCode::PermissionDenied);
    let cases = [
        (0o1777, 0, denied),
        (0o1777, ALICE, Ok(())),
        (0o777, 0, Ok(())),
    ];
    for (index, (mode, uid, expected)) in cases.into_iter().enumerate() {
        let name = index.to_string();
        let dir = fixture.mkdir(InodeId::ROOT, &name, 0, mode).await;
        let request = v1::ReserveNameRequest {
            session_id: fixture.admin.session,
            reservation: Some(v1::NameReservation {
                parent: dir.0,
                name: bytes("f"),
                ino: fixture.admin.allocate_inode().await.0,
                uid,
                ..Default::default()
            }),
            exclusive: true,
        };
        let reserved = fixture.admin.meta.reserve_name(request).await;
        reserved.expect("reserves");
        let replacing = NewLink::Replacing { umask: 0 };
        assert_eq!(create(&mut alice, dir, "f", replacing).await, expected);
    }
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn listing_does_not_reveal_the_subdirectories_of_a_private_directory() {
    let mut fixture = Fixture::start().await;
    let private = fixture.mkdir(InodeId::ROOT, "private", BOB, 0o700).await;
    fixture.mkdir(private, "present", BOB, 0o755).await;
    let mut alice = fixture.open_as_user(ALICE).await;
    let denied = Err(ErrorCode::PermissionDenied);
    for (depth, expected) in [
        (Depth::Files, Ok(0)),
        (Depth::Tree, denied),
        (Depth::Directory, denied),
    ] {
        for prefix in ["/private/present/", "/private/missing/"] {
            let request = v1::ListFilesRequest {
                prefix: bytes(prefix),
                depth: depth.into(),
                ..Default::default()
            };
            let listed = alice
                .meta
                .list_files(request)
                .await
                .map(|page| page.into_inner().files.len())
                .map_err(|status| RpcError::from(status).code);
            assert_eq!(listed, expected, "{prefix} with {depth:?}");
        }
    }
    fixture.cluster.stop().await;
}

/// A quota whose limit on unlinked files is 258 MiB.
const SMALL_QUOTA_BYTES: u64 = 1 << 20;
/// A number of chunks that together exceed that limit.
const EXCESS_CHUNKS: u32 = (260 << 20) / CHUNK_SIZE;

/// Returns the commit of a new open file without a name.
async fn unnamed_file(client: &mut TestClient, parent: InodeId) -> FileCommit {
    let ino = client.allocate_inode().await;
    client.renew(false, &[Pin::Inode(ino)], &[]).await;
    new_file(ino, parent, b"", NewLink::None)
}

/// Commits `file` with `count` new chunks of the full size, of each of which it uses `length`
/// bytes.
async fn write_chunks(client: &mut TestClient, file: FileCommit, count: u32, length: u32) {
    let ino = file.ino;
    let ids = (0..count).map(|_| ChunkId::derive(UploadId::generate(ino), 0, 0));
    let mut file = append_chunks(file, &Vec::from_iter(ids), &[1, 2, 3]);
    for chunk in &mut file.chunks {
        chunk.length = CHUNK_SIZE;
    }
    let slices = (0..count).map(|chunk| ChunkSlice {
        chunk,
        offset: 0,
        length,
    });
    file.edits = slices.map(Edit::Append).collect();
    let response = client.mutate(commit(&[file])).await.expect("commits");
    assert_eq!(commit_results(&response), [Ok(ino)]);
}

#[tokio::test]
async fn unlinked_file_counts_with_the_whole_chunks_that_it_keeps() {
    let mut fixture = Fixture::start().await;
    let dir = fixture.mkdir(InodeId::ROOT, "a", 0, 0o755).await;
    let subvolume = fixture.set_quota(dir, SMALL_QUOTA_BYTES).await;
    let mut tenant = fixture.open_in("/a").await;
    let file = unnamed_file(&mut tenant, dir).await;
    write_chunks(&mut tenant, file, EXCESS_CHUNKS, 1).await;
    assert!(fixture.has_unlinked_excess(subvolume).await);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn clones_in_an_unlinked_file_stop_only_their_own_subvolume() {
    let mut fixture = Fixture::start().await;
    let outer = fixture.mkdir(InodeId::ROOT, "teams", 0, 0o755).await;
    let outer_subvolume = fixture.set_quota(outer, QUOTA_BYTES).await;
    let dir = fixture.mkdir(outer, "a", 0, 0o755).await;
    let subvolume = fixture.set_quota(dir, SMALL_QUOTA_BYTES).await;
    let mut tenant = fixture.open_in("/teams/a").await;
    let file = unnamed_file(&mut tenant, dir).await;
    let ino = file.ino;
    write_chunks(&mut tenant, file, 1, CHUNK_SIZE).await;
    let mut double = async |doublings: u32| {
        let size = u64::from(CHUNK_SIZE) << doublings;
        let file = FileCommit {
            edits: vec![Edit::Copy {
                source: ino,
                source_offset: 0,
                offset: size,
                length: size,
            }],
            ..FileCommit::new(ino)
        };
        let response = tenant.mutate(commit(&[file])).await.expect("has results");
        commit_results(&response).remove(0)
    };
    // The last doubling takes the file from 256 MiB past the limits of both subvolumes.
    for doublings in 0..13 {
        assert_eq!(double(doublings).await, Ok(ino));
    }
    assert!(fixture.has_unlinked_excess(subvolume).await);
    assert!(!fixture.has_unlinked_excess(outer_subvolume).await);
    assert_eq!(double(13).await, Err(ErrorCode::QuotaExceeded));
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn file_that_is_older_than_a_quota_is_no_way_around_it() {
    let mut fixture = Fixture::start().await;
    let dir = fixture.mkdir(InodeId::ROOT, "a", 0, 0o755).await;
    let mut tenant = fixture.open_in("/a").await;
    let file = unnamed_file(&mut tenant, dir).await;
    let old = file.ino;
    write_chunks(&mut tenant, file, 1, 1).await;
    let subvolume = fixture.set_quota(dir, SMALL_QUOTA_BYTES).await;

    let file = unnamed_file(&mut tenant, old).await;
    let ino = file.ino;
    write_chunks(&mut tenant, file, 1, 1).await;
    let attr = fixture
        .cluster
        .raft()
        .read_local(|state| state.namespace().getattr(ino));
    assert_eq!(attr.expect("exists").subvolume, SubvolumeId(subvolume));

    assert!(!fixture.has_unlinked_excess(subvolume).await);
    write_chunks(&mut tenant, FileCommit::new(old), EXCESS_CHUNKS, CHUNK_SIZE).await;
    assert!(fixture.has_unlinked_excess(subvolume).await);
    fixture.cluster.stop().await;
}
