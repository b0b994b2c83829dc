//! Hostile clients with valid credentials: for the subtree `/a`, for another user, and for reading
//! only.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use bytes::Bytes;
use dfs_fsm::{Command, FEATURE_VERSION_MAX, MetaState};
use dfs_lease::HolderStats;
use dfs_proto::{
    HOLDER_HEADER,
    convert::{id_bytes, kind_to_wire, pins_to_wire},
    rpc_table::{Access, RPC_TABLE, RpcMethod, RpcProperty},
    status::RpcError,
    v1::{
        self, admin_service_client::AdminServiceClient, list_files_request::Depth,
        metadata_service_client::MetadataServiceClient, mutate_request::Op, reserve_name_response,
    },
};
use dfs_rpc::{stream, transport::Channel};
use dfs_types::{
    ChunkId, ErrorCode, FileKind, InodeId, NodeId, SessionId, SubvolumeId, UploadId,
    commit::{CommitPrecondition, DirectoryClaim, Edit, FileCommit, NewLink, SupersededFiles},
    credential::{AccessScope, IdentityMapping, NOBODY, Role},
    id::Pin,
    load::{LATENCY_BUCKETS, REPORT_DIRECTORIES_MAX},
};
use tonic::{Request, Response, Status};

use super::cluster::{
    TestClient, TestCluster, code, commit, commit_results, fast_settings, no_failure_detection,
};
use crate::{
    leader::{LeaderSettings, clients::sessions::table::FileUser},
    test_support::{append_chunks, new_file},
};

const ROOT: u64 = InodeId::ROOT.0;
/// Part of every name, link target and extended attribute that the victim hides.
const SECRET: &str = "SECRET";
/// The owner of everything that the victim hides, and the pid of its locks.
const SECRET_ID: u32 = 3_141_592_653;
const SECRET_CHUNK: ChunkId = ChunkId([7; ChunkId::LEN]);
/// From this number on, there is no inode and no session.
const MISSING: u64 = 1 << 40;
/// The user of a hostile credential with an identity mapping.
const ALICE: u32 = 1000;
/// The owner of those files of the victim that Alice can see, but not use.
const BOB: u32 = 1001;
const AS_ALICE: IdentityMapping = IdentityMapping::Fixed {
    uid: ALICE,
    gid: ALICE,
};
const QUOTA_BYTES: u64 = 100 << 20;

fn scope(identity: IdentityMapping) -> AccessScope {
    AccessScope {
        path: "/a".parse().expect("valid"),
        read_only: false,
        identity,
    }
}

fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

fn mkdir(parent: u64, name: &str, uid: u32) -> Op {
    mkdir_with_mode(parent, name, uid, 0o777)
}

fn mkdir_with_mode(parent: u64, name: &str, uid: u32, mode: u32) -> Op {
    Op::Mkdir(v1::Mkdir {
        parent,
        name: bytes(name),
        mode,
        uid,
        ..Default::default()
    })
}

fn empty_file(parent: u64, name: &str, uid: u32, mode: u32) -> Op {
    Op::Mknod(v1::Mknod {
        parent,
        name: bytes(name),
        kind: kind_to_wire(FileKind::File).into(),
        mode,
        uid,
        ..Default::default()
    })
}

fn chmod(ino: u64) -> Op {
    Op::SetAttr(v1::SetAttr {
        ino,
        mode: Some(0),
        ..Default::default()
    })
}

fn remove_tree(parent: u64, name: &str) -> Op {
    let name = bytes(name);
    Op::RemoveTree(v1::RemoveTree { parent, name })
}

fn unlink(parent: u64, name: &str) -> Op {
    let name = bytes(name);
    Op::Unlink(v1::Unlink {
        parent,
        name,
        ..v1::Unlink::default()
    })
}

fn rename(from: (u64, &str), to: (u64, &str), exchange: bool) -> Op {
    Op::Rename(v1::Rename {
        parent: from.0,
        name: bytes(from.1),
        new_parent: to.0,
        new_name: bytes(to.1),
        no_replace: false,
        exchange,
        caller_uid: 0,
        whiteout: None,
    })
}

fn set_xattr(ino: u64) -> Op {
    Op::SetXattr(v1::SetXattr {
        ino,
        name: bytes("user.SECRET"),
        value: bytes(SECRET),
        ..Default::default()
    })
}

fn creating(ino: u64, parent: u64, name: &str, link: NewLink) -> FileCommit {
    new_file(InodeId(ino), InodeId(parent), name.as_bytes(), link)
}

fn reservation(ino: u64, parent: u64, name: &str) -> v1::NameReservation {
    v1::NameReservation {
        parent,
        name: bytes(name),
        ino,
        ..Default::default()
    }
}

fn reserve_request(session_id: u64, reservation: v1::NameReservation) -> v1::ReserveNameRequest {
    v1::ReserveNameRequest {
        session_id,
        reservation: Some(reservation),
        exclusive: false,
    }
}

fn lock(ino: u64, pid: u32) -> v1::FileLock {
    v1::FileLock {
        ino,
        exclusive: true,
        end: u64::MAX,
        pid,
        ..Default::default()
    }
}

fn lock_request(session_id: u64, lock: v1::FileLock, action: v1::LockAction) -> v1::LockRequest {
    v1::LockRequest {
        session_id,
        lock: Some(lock),
        action: action.into(),
        epoch: 1,
    }
}

/// Reports the greatest possible load for `dirs`, and for the directory of `file`.
fn load_report(session_id: u64, dirs: &[u64], file: u64) -> v1::ReportLoadRequest {
    let counters = Some(v1::LoadCounters {
        operations: u64::MAX,
        read_bytes: u64::MAX,
        written_bytes: u64::MAX,
        errors: u64::MAX,
        latency_sum_us: u64::MAX,
        latency_buckets: vec![u32::MAX; LATENCY_BUCKETS],
    });
    let directories = dirs.iter().map(|ino| v1::DirectoryCounters {
        ino: *ino,
        counters: counters.clone(),
    });
    v1::ReportLoadRequest {
        session_id,
        duration_ms: 1,
        total: counters.clone(),
        directories: directories.collect(),
        unattributed: counters,
        unattributed_sample: vec![file],
    }
}

async fn create(client: &mut TestClient, op: Op) -> u64 {
    let response = client.mutate(op).await.expect("creates");
    response.attr.expect("present").ino
}

/// Creates a file outside of `/a`.
async fn create_secret(victim: &mut TestClient, parent: u64, name: &str, link: NewLink) -> u64 {
    let ino = victim.allocate_inode().await;
    victim.renew(false, &[Pin::Inode(ino)], &[]).await;
    let mut file = append_chunks(
        creating(ino.0, parent, name, link),
        &[SECRET_CHUNK],
        &[1, 2, 3],
    );
    file.attrs.uid = Some(SECRET_ID);
    let response = victim.mutate(commit(&[file])).await.expect("commits");
    assert_eq!(commit_results(&response), [Ok(ino)]);
    ino.0
}

async fn reserve(
    client: &mut TestClient,
    request: v1::NameReservation,
) -> Result<v1::NameReservation, ErrorCode> {
    let response = client
        .meta
        .reserve_name(reserve_request(client.session, request))
        .await;
    let response = response.map_err(|status| RpcError::from(status).code)?;
    match response.into_inner().result {
        Some(reserve_name_response::Result::Reserved(granted)) => {
            client.reservations.insert(granted.ino, granted.clone());
            Ok(granted)
        }
        other => panic!("not reserved: {other:?}"),
    }
}

async fn apply(cluster: &TestCluster, command: Command) {
    let outcome = cluster.raft().propose(command).await;
    outcome.expect("commits").expect("applies");
}

/// Starts a cluster with a trash, in which no node and no session times out.
async fn start_cluster() -> TestCluster {
    let settings = LeaderSettings {
        suspect: no_failure_detection().suspect,
        dead: no_failure_detection().dead,
        session_lease: Duration::from_secs(3600),
        ..fast_settings()
    };
    let cluster = TestCluster::start_with_all_features(settings).await;
    cluster.add_storage(3).await;
    // The leader would raise it in the background, possibly between two requests that are compared.
    apply(&cluster, Command::SetFeatureVersion(FEATURE_VERSION_MAX)).await;
    apply(&cluster, Command::SetTrashRetentionNs(1 << 50)).await;
    cluster
}

fn as_holder<T>(holder: u64, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(HOLDER_HEADER, holder.into());
    request
}

/// Registers a holder without a term, for which no change waits.
async fn register_holder(client: &mut TestClient) -> u64 {
    let request = v1::RenewLeasesRequest {
        session_id: client.session,
        ..Default::default()
    };
    let response = client.meta.renew_leases(request).await;
    response.expect("registers").into_inner().holder
}

async fn lease_directory(client: &mut TestClient, holder: u64, ino: u64) {
    let request = v1::ReadDirRequest {
        ino,
        ..Default::default()
    };
    let response = client.meta.read_dir(as_holder(holder, request)).await;
    assert!(response.expect("lists").get_ref().is_leased, "inode {ino}");
}

fn quota_request(serial: u64, subvolume: u32, wanted: u64) -> v1::SpaceReport {
    let account = v1::SpaceAccount {
        kind: v1::SpaceKind::Bytes.into(),
        subvolume,
        wanted,
        ..Default::default()
    };
    v1::SpaceReport {
        serial,
        accounts: vec![account],
    }
}

/// What an attacker puts into the fields of its requests.
#[derive(Clone, Copy, Debug)]
struct Target {
    path: &'static str,
    /// An inode number or a trash id.
    ino: u64,
    subvolume: u32,
    chunk: ChunkId,
    /// Replaces the attacker's own session.
    session: Option<u64>,
}

impl Target {
    fn missing(path: &'static str) -> Self {
        Self {
            path,
            ino: MISSING,
            subvolume: 1000,
            chunk: ChunkId([8; ChunkId::LEN]),
            session: None,
        }
    }

    /// Replaces the identifiers of the target in `text`, because an error may repeat them.
    fn redact(&self, text: &str) -> String {
        let mut text = text.replace(&self.chunk.to_string(), "CHUNK");
        text = text.replace(self.path, "PATH");
        if let Some(session) = self.session {
            text = text.replace(&format!("session {session} "), "session SESSION ");
        }
        let ino = self.ino.to_string();
        let words = text.split_inclusive(|c: char| !c.is_ascii_digit());
        let redacted = words.map(|word| match word.strip_prefix(ino.as_str()) {
            Some(rest) if !rest.starts_with(|c: char| c.is_ascii_digit()) => format!("INO{rest}"),
            Some(_) | None => word.to_owned(),
        });
        redacted.collect()
    }
}

/// Describes everything that the state has for `inodes`.
fn describe(cluster: &TestCluster, inodes: &[u64]) -> Vec<String> {
    cluster.raft().read_local(|state| {
        let described = inodes.iter().copied().map(InodeId).map(|ino| {
            let entries = state
                .namespace()
                .readdir(ino, b"", 100)
                .map(|page| page.entries);
            let names: Vec<_> = entries
                .into_iter()
                .flatten()
                .map(|entry| entry.name)
                .collect();
            let extents: Vec<_> = state.namespace().extents(ino, 0).collect();
            let xattrs = state.namespace().listxattr(ino);
            format!(
                "{:?}",
                (
                    state.namespace().getattr(ino),
                    state.namespace().trashed(ino),
                    names,
                    extents,
                    xattrs
                )
            )
        });
        let trash = format!("{} trash entries", state.counters().trash_files);
        described.chain([trash]).collect()
    })
}

/// What the leader has for the victim and its files. No request of an attacker may change it.
#[derive(PartialEq, Debug)]
struct LeaderView {
    metadata: Vec<String>,
    /// Includes the number of recalls.
    leases: HolderStats,
    /// Of all sessions.
    locks: BTreeMap<SessionId, u64>,
    /// Of all sessions.
    reservations: u64,
    holds_reservation: bool,
    has_grant: bool,
    /// Of each committed inode.
    users: Vec<Vec<FileUser>>,
    pinned_numbers: Vec<InodeId>,
    loaded_directories: Vec<InodeId>,
    /// Of each storage node.
    queued_verifications: [usize; 3],
}

/// An administrator's client that has something in each table of the leader.
struct Victim {
    client: TestClient,
    holder: u64,
    /// Has a quota, of which the victim has a grant.
    subvolume: u32,
    /// Inodes in or below a private directory of Bob. The first one is a directory, and the second
    /// one a locked file.
    private: Vec<Target>,
    /// Numbers that have no name. The first one is reserved.
    unnamed: Vec<Target>,
    /// Inodes of Bob in the root directory, on which other users have no permission.
    closed: Vec<Target>,
    /// An empty directory in a private one, of which the leader has nothing in memory.
    unused_directory: u64,
}

impl Victim {
    async fn start(cluster: &TestCluster) -> Self {
        let mut client = TestClient::open(cluster, 1).await;
        // Large inode numbers cannot be mistaken for other numbers in a response.
        let lease = Op::LeaseInodes(v1::LeaseInodes { count: 1 << 16 });
        client.mutate(lease).await.expect("leases");
        let home = create(&mut client, mkdir_with_mode(ROOT, "b", BOB, 0o700)).await;
        // Its path begins like that of the attacker's subtree.
        let sibling = create(&mut client, mkdir_with_mode(ROOT, "ab", BOB, 0o700)).await;
        let closed_file = create(&mut client, empty_file(ROOT, "closed", BOB, 0o600)).await;
        let unused_directory = create(&mut client, mkdir(home, "SECRET-unused", SECRET_ID)).await;
        let dir = create(&mut client, mkdir(home, "SECRET-dir", SECRET_ID)).await;
        let subvolume = Self::set_quota(cluster, dir).await;
        let target = |path: &'static str, ino: u64| Target {
            path,
            ino,
            subvolume,
            chunk: SECRET_CHUNK,
            session: None,
        };

        let file = create_secret(&mut client, dir, "SECRET-file", NewLink::Shared).await;
        create(&mut client, set_xattr(file)).await;
        let symlink = Op::Symlink(v1::Symlink {
            parent: dir,
            name: bytes("SECRET-link"),
            target: bytes(SECRET),
            uid: SECRET_ID,
            gid: 0,
        });
        let symlink = create(&mut client, symlink).await;
        let trashed = create_secret(&mut client, sibling, "SECRET-trash", NewLink::Trash).await;
        let unlinked = create_secret(&mut client, dir, "SECRET-unlinked", NewLink::None).await;
        let unnamed = create_secret(&mut client, ROOT, "", NewLink::None).await;
        let reserved = client.allocate_inode().await.0;
        let request = reservation(reserved, dir, "SECRET-reserved");
        reserve(&mut client, request).await.expect("reserves");
        let unused = client.allocate_inode().await.0;
        let action = v1::LockAction::TryLock;
        let request = lock_request(client.session, lock(file, SECRET_ID), action);
        client.meta.lock(request).await.expect("locks");
        let request = v1::RenewSessionRequest {
            session_id: client.session,
            reservations: client.reservations.values().cloned().collect(),
            space: Some(quota_request(1, subvolume, 1 << 20)),
            ..Default::default()
        };
        client.meta.renew_session(request).await.expect("renews");

        // A holder that changes a directory gets an exclusive lease on it.
        let holder = register_holder(&mut client).await;
        let request = v1::MutateRequest {
            session_id: client.session,
            seq: 1000,
            acked: 0,
            op: Some(mkdir(sibling, "SECRET-dir", SECRET_ID)),
        };
        let created = client.meta.mutate(as_holder(holder, request)).await;
        created.expect("creates");
        for ino in [ROOT, home, sibling, dir] {
            lease_directory(&mut client, holder, ino).await;
        }
        for ino in [trashed, unlinked, unnamed] {
            let request = as_holder(holder, v1::GetAttrRequest { ino });
            client.meta.get_attr(request).await.expect("exists");
        }
        Self {
            client,
            holder,
            subvolume,
            private: vec![
                target("/b/SECRET-dir", dir),
                target("/b/SECRET-dir/SECRET-file", file),
                target("/b/SECRET-dir/SECRET-link", symlink),
                target("/b/SECRET-dir/SECRET-unlinked", unlinked),
                target("/ab/SECRET-trash", trashed),
            ],
            unnamed: vec![
                target("/b/SECRET-dir/SECRET-reserved", reserved),
                target("/b/unnamed-file", unnamed),
                target("/b/leased-number", unused),
            ],
            closed: vec![target("/ab", sibling), target("/closed", closed_file)],
            unused_directory,
        }
    }

    /// Makes the empty directory `root` a subvolume with a quota, and returns its id.
    async fn set_quota(cluster: &TestCluster, root: u64) -> u32 {
        let mut admin = cluster.admin();
        let request = v1::CreateSubvolumeRequest { root };
        let created = admin.create_subvolume(request).await.expect("creates");
        let subvolume = created.into_inner().subvolume.expect("present").id;
        let request = v1::SetQuotaRequest {
            subvolume,
            bytes: Some(v1::SettingUpdate {
                value: Some(QUOTA_BYTES),
            }),
            inodes: None,
        };
        admin.set_quota(request).await.expect("sets the quota");
        subvolume
    }

    fn observe(&self, cluster: &TestCluster) -> LeaderView {
        let leader = cluster.controller().try_leader().expect("leads");
        let state = cluster.raft().read_local(MetaState::clone);
        let session = SessionId(self.client.session);
        let targets = self.private.iter().chain(&self.unnamed).chain(&self.closed);
        let mut inodes: Vec<u64> = targets.map(|target| target.ino).collect();
        let (committed, mut pinned_numbers): (Vec<InodeId>, Vec<InodeId>) = inodes
            .iter()
            .map(|ino| InodeId(*ino))
            .partition(|ino| state.namespace().getattr(*ino).is_ok());
        pinned_numbers.retain(|ino| leader.sessions().may_be_pinned(*ino));
        let load = leader.load().snapshot(|_| true).busiest_directories(100);
        let loaded = load.into_iter().map(|(dir, _)| dir);
        let users = committed
            .into_iter()
            .map(|ino| leader.sessions().users(ino));
        let verify_queue = leader.replicas().verify_queue();
        let reserved = InodeId(self.unnamed[0].ino);
        inodes.push(ROOT);
        LeaderView {
            metadata: describe(cluster, &inodes),
            leases: leader.leases().holder_stats(session),
            locks: leader.locks().counts().into_iter().collect(),
            reservations: leader.reservations().count(),
            holds_reservation: leader.reservations().holds(session, reserved),
            has_grant: leader.space().has_grants_in(SubvolumeId(self.subvolume)),
            users: users.collect(),
            pinned_numbers,
            loaded_directories: loaded.filter(|dir| dir.0 == self.private[0].ino).collect(),
            queued_verifications: [1, 2, 3].map(|node| verify_queue.len_for(NodeId(node))),
        }
    }
}

/// The responses to the requests of one RPC about one target, in the order in which they were sent.
struct Transcript {
    /// Names the attacker, the RPC and the target.
    context: String,
    target: Target,
    /// Whether the responses may contain the victim's secrets.
    may_read: bool,
    /// Of the requests that a read-only credential may make.
    reads: Vec<String>,
    changes: Vec<String>,
}

impl Transcript {
    /// Checks the whole result for secrets, and describes the `stable` part of a response, which
    /// must not depend on time or on earlier requests.
    fn describe<T: Debug, S: Debug>(
        &self,
        result: Result<Response<T>, Status>,
        stable: impl FnOnce(T) -> S,
    ) -> String {
        let result = result.map(Response::into_inner).map_err(RpcError::from);
        let text = self.target.redact(&format!("{result:?}"));
        let has_secret = text.contains(SECRET) || text.contains(&format!(" {SECRET_ID}"));
        assert!(
            self.may_read || !has_secret,
            "{} leaks: {text}",
            self.context
        );
        self.target.redact(&format!("{:?}", result.map(stable)))
    }

    fn read<T: Debug>(&mut self, result: Result<Response<T>, Status>) {
        self.read_part(result, |response| response);
    }

    fn read_part<T: Debug, S: Debug>(
        &mut self,
        result: Result<Response<T>, Status>,
        stable: impl FnOnce(T) -> S,
    ) {
        let text = self.describe(result, stable);
        self.reads.push(text);
    }

    /// Records a request that may succeed, if it has no effect on the victim.
    fn change<T: Debug, S: Debug>(
        &mut self,
        result: Result<Response<T>, Status>,
        stable: impl FnOnce(T) -> S,
    ) {
        let text = self.describe(result, stable);
        self.changes.push(text);
    }

    fn refusal<T: Debug>(&mut self, result: Result<Response<T>, Status>) {
        assert!(result.is_err(), "{} succeeds: {result:?}", self.context);
        self.change(result, drop);
    }
}

struct Attacker {
    name: &'static str,
    scope: AccessScope,
    channel: Channel,
    session: u64,
    /// Counts the mutations, reports and sessions of the attacker.
    serial: u64,
    /// `/a`, which anybody may write.
    dir: u64,
    /// `/a/own`, which belongs to Alice.
    file: u64,
    /// A number of the attacker's own lease.
    unused: u64,
    victim_holder: u64,
}

impl Attacker {
    async fn open(
        cluster: &TestCluster,
        name: &'static str,
        scope: AccessScope,
        (dir, file): (u64, u64),
        victim_holder: u64,
    ) -> Self {
        let credentials = cluster.client_credentials(scope.clone());
        // With the client id of the victim, whose session this must not resume.
        let mut client = TestClient::open_as(cluster, &credentials, 1).await;
        let unused = if scope.read_only {
            MISSING + 2
        } else {
            client.allocate_inode().await.0
        };
        Self {
            name,
            scope,
            channel: cluster.channel_as(&credentials),
            session: client.session,
            serial: 1,
            dir,
            file,
            unused,
            victim_holder,
        }
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Sends an RPC that no client may call.
    async fn call_forbidden(&mut self, rpc: &RpcMethod) {
        let empty_message = stream::raw_body(Bytes::from_static(&[0; 5]));
        let request = stream::request(rpc.path, empty_message);
        let result = stream::call(&mut self.channel, request).await;
        let error = result.err().map(|error| error.code);
        let context = format!("{} sends {}", self.name, rpc.label());
        assert_eq!(error, Some(ErrorCode::PermissionDenied), "{context}");
    }

    /// Sends `rpc` with `target` in every field that can refer to something of another client.
    async fn probe(&mut self, rpc: &RpcMethod, target: Target) -> Transcript {
        let mut log = Transcript {
            context: format!("{} sends {} for {target:?}", self.name, rpc.label()),
            target,
            may_read: self.scope.read_only,
            reads: Vec::new(),
            changes: Vec::new(),
        };
        let mut meta = MetadataServiceClient::new(self.channel.clone());
        let mut admin = AdminServiceClient::new(self.channel.clone());
        let Target {
            path,
            ino,
            subvolume,
            ..
        } = target;
        let session_id = target.session.unwrap_or(self.session);
        let chunk_id = id_bytes(target.chunk.as_bytes());
        let upload = UploadId::generate(InodeId(ino));
        // A reader may keep a file open, and causes load there.
        let used = if self.scope.read_only { self.file } else { ino };
        let pins = pins_to_wire([Pin::Inode(InodeId(used)), Pin::Upload(upload)]);
        let names = ["SECRET-dir", "SECRET-file", "SECRET-reserved", ".", ".."];
        let with_own_number = reservation(self.unused, ino, "SECRET-reserved");
        let in_own_directory = reservation(ino, self.dir, "stolen");
        match rpc.label() {
            "MetadataService/OpenSession" => {
                let client_id = self.next_serial().to_be_bytes().repeat(2);
                let request = v1::OpenSessionRequest {
                    client_id: client_id.into(),
                    description: String::new(),
                    pins: Some(pins),
                };
                log.change(meta.open_session(request).await, drop);
            }
            "MetadataService/RenewSession" => {
                let local = v1::LocalReservation {
                    reservation: Some(with_own_number.clone()),
                    claim: Some(DirectoryClaim::of_name(0).into()),
                };
                let request = v1::RenewSessionRequest {
                    session_id,
                    full: true,
                    pins: Some(pins),
                    locks: vec![lock(ino, 1)],
                    reservations: vec![with_own_number, in_own_directory],
                    local_reservations: vec![local],
                    space: Some(quota_request(self.next_serial(), subvolume, QUOTA_BYTES)),
                    ..Default::default()
                };
                log.change(meta.renew_session(request).await, |response| {
                    (response.confirmed_reservations, response.space_grants)
                });
            }
            "MetadataService/CloseSession" => {
                if let Some(session_id) = target.session {
                    let request = v1::CloseSessionRequest { session_id };
                    log.change(meta.close_session(request).await, drop);
                }
            }
            "MetadataService/ReportLoad" => {
                let request = load_report(session_id, &[used, self.dir], used);
                log.read_part(meta.report_load(request).await, drop);
            }
            "MetadataService/Lookup" => {
                for name in names {
                    let request = v1::LookupRequest {
                        parent: ino,
                        name: bytes(name),
                        intent: v1::lookup_request::Intent::Create.into(),
                        ..Default::default()
                    };
                    log.read(meta.lookup(request).await);
                }
            }
            "MetadataService/LookupPath" => {
                for name in names {
                    let request = v1::LookupPathRequest {
                        parent: ino,
                        names: vec![bytes(name), bytes("SECRET-file")],
                        xattr_prefix: bytes("user."),
                    };
                    log.read(meta.lookup_path(request).await);
                }
            }
            "MetadataService/GetAttr" => log.read(meta.get_attr(v1::GetAttrRequest { ino }).await),
            "MetadataService/ReadDir" => {
                for with_attrs in [false, true] {
                    let request = v1::ReadDirRequest {
                        ino,
                        with_attrs,
                        ..Default::default()
                    };
                    log.read(meta.read_dir(request).await);
                }
            }
            "MetadataService/ReadLink" => {
                log.read(meta.read_link(v1::ReadLinkRequest { ino }).await);
            }
            "MetadataService/GetXattr" => {
                let name = bytes("user.SECRET");
                log.read(meta.get_xattr(v1::GetXattrRequest { ino, name }).await);
            }
            "MetadataService/ListXattr" => {
                log.read(meta.list_xattr(v1::ListXattrRequest { ino }).await);
            }
            "MetadataService/GetNames" => {
                let inodes = vec![ino, self.file];
                log.read(meta.get_names(v1::GetNamesRequest { inodes }).await);
            }
            "MetadataService/StatFs" => {
                let result = meta.stat_fs(v1::StatFsRequest { ino }).await;
                log.read_part(result, |response| (response.quota, response.usage));
            }
            "MetadataService/RenewLeases" => {
                let request = v1::RenewLeasesRequest {
                    session_id,
                    holder: self.victim_holder,
                    acked: u64::MAX,
                    released_directories: vec![ino],
                    ..Default::default()
                };
                log.change(meta.renew_leases(request).await, |response| {
                    response.recalls
                });
            }
            "MetadataService/Mutate" => self.probe_mutations(&mut log).await,
            "MetadataService/Lock" => {
                let request = |action| lock_request(session_id, lock(ino, 1), action);
                log.read(meta.lock(request(v1::LockAction::Test)).await);
                log.refusal(meta.lock(request(v1::LockAction::TryLock)).await);
                log.refusal(meta.lock(request(v1::LockAction::Wait)).await);
                let unlocked = meta.lock(request(v1::LockAction::Unlock)).await;
                log.change(unlocked, |response| response);
            }
            "MetadataService/ReserveName" => {
                let request = reserve_request(session_id, with_own_number);
                log.refusal(meta.reserve_name(request).await);
                // For a file that the caller can see, this counts as a retry after the commit.
                let request = reserve_request(session_id, in_own_directory);
                log.change(meta.reserve_name(request).await, |response| response.result);
            }
            "MetadataService/Abandon" => {
                let request = v1::AbandonRequest {
                    session_id,
                    reservations: vec![ino],
                    uploads: vec![id_bytes(upload.as_bytes())],
                };
                log.change(meta.abandon(request).await, drop);
            }
            "MetadataService/GetLayout" => {
                for unless_data_version in [None, Some(1)] {
                    let request = v1::GetLayoutRequest {
                        ino,
                        unless_data_version,
                        ..Default::default()
                    };
                    log.read(meta.get_layout(request).await);
                }
            }
            "MetadataService/GetLayouts" => {
                let inodes = vec![ino, self.file];
                let result = meta.get_layouts(v1::GetLayoutsRequest { inodes }).await;
                log.read_part(result, |response| response.files.len());
            }
            "MetadataService/AllocateChunks" => {
                let request = v1::AllocateChunksRequest {
                    session_id,
                    count: 1,
                    subvolume,
                    additional_bytes: 2 * QUOTA_BYTES,
                    ..Default::default()
                };
                log.change(meta.allocate_chunks(request).await, |response| {
                    (response.quota_remaining_bytes, response.upload_limit)
                });
            }
            "MetadataService/GetChunkLocations" => {
                let request = v1::GetChunkLocationsRequest {
                    chunk_ids: vec![chunk_id],
                    subvolume,
                    ..Default::default()
                };
                log.refusal(meta.get_chunk_locations(request).await);
            }
            "MetadataService/ListFiles" => {
                let ranges = [
                    (path.to_owned(), ""),
                    (format!("{path}/"), ""),
                    (format!("/{path}/"), ""),
                    (format!("/a/..{path}/"), ""),
                    ("/b/".to_owned(), path),
                    (String::new(), ""),
                ];
                for (prefix, after) in &ranges {
                    for depth in [Depth::Files, Depth::Tree, Depth::Directory] {
                        let request = v1::ListFilesRequest {
                            prefix: bytes(prefix),
                            after: bytes(after),
                            depth: depth.into(),
                            xattr_name: bytes("user.SECRET"),
                            ..Default::default()
                        };
                        let result = meta.list_files(request).await;
                        log.read_part(result, |page| (page.files.len(), page.end));
                    }
                }
            }
            "MetadataService/ReportCorruption" => {
                let request = v1::ReportCorruptionRequest {
                    chunk_id,
                    node_id: 1,
                    ..Default::default()
                };
                log.refusal(meta.report_corruption(request).await);
            }
            "AdminService/ListTrash" => {
                for (path, id, ino) in [(path, 0, 0), ("", ino, 0), ("", 0, ino)] {
                    let filter = v1::TrashFilter {
                        path: bytes(path),
                        id,
                        ino,
                        ..Default::default()
                    };
                    let request = v1::ListTrashRequest {
                        filter: Some(filter),
                        after: None,
                        limit: 1,
                    };
                    log.read(admin.list_trash(request).await);
                }
            }
            "AdminService/BucketLifecycle" => {
                let request = |replacement| v1::BucketLifecycleRequest {
                    bucket: path.split('/').nth(1).expect("is absolute").to_owned(),
                    replacement,
                };
                log.read(admin.bucket_lifecycle(request(None)).await);
                let no_rules = Some(v1::BucketRules::default());
                log.refusal(admin.bucket_lifecycle(request(no_rules)).await);
            }
            // Each call on the stream has the handler of its own row.
            "MetadataService/Multiplex" => {}
            // No field refers to anything of another client.
            "CredentialService/Join"
            | "CredentialService/CheckJoin"
            | "CredentialService/Refresh" => {}
            // A storage node knows neither files nor scopes. It requires a capability, which the
            // leader issues only in response to the RPCs above.
            "StorageService/PutChunk"
            | "StorageService/QueueUpload"
            | "StorageService/GetChunk"
            | "StorageService/DecodeChunk"
            | "StorageService/OpenChunk"
            | "StorageService/StatChunks"
            | "StorageService/PutBatch"
            | "StorageService/ReadBlocks" => {}
            label => panic!("clients may call {label}, so add an attack with it to this function"),
        }
        log
    }

    async fn probe_mutations(&mut self, log: &mut Transcript) {
        let ino = log.target.ino;
        let session_id = log.target.session.unwrap_or(self.session);
        let mut ops = self.changes_of_names_and_attributes(ino);
        ops.extend(self.commits(ino).into_iter().map(|file| commit(&[file])));
        let planted = mkdir(ino, "SECRET-reserved", 0);
        ops.push(batch(session_id, chmod(ino), &[], 0));
        ops.push(batch(session_id, planted, &[ino], self.unused));
        // These two skip what they may not change.
        ops.push(Op::Seal(v1::Seal { inodes: vec![ino] }));
        ops.push(Op::ClaimDirectories(v1::ClaimDirectories {
            dirs: vec![ino],
        }));

        let mut meta = MetadataServiceClient::new(self.channel.clone());
        for op in ops {
            let must_fail = !matches!(op, Op::Seal(_) | Op::ClaimDirectories(_));
            let description = format!("{}: {op:?}", log.context);
            let seq = self.next_serial();
            let request = v1::MutateRequest {
                session_id,
                seq,
                acked: seq - 1,
                op: Some(op),
            };
            let result = meta.mutate(request).await;
            if let Ok(response) = &result {
                let response = response.get_ref();
                let has_failed = response.batch_error.is_some()
                    || commit_results(response).iter().any(Result::is_err);
                assert!(has_failed || !must_fail, "{description} succeeds");
            }
            log.change(result, |response| {
                let dirs: Vec<u64> = response.dirs.iter().map(|attr| attr.ino).collect();
                let rest = v1::MutateResponse {
                    now_ns: 0,
                    dirs: Vec::new(),
                    ..response
                };
                (dirs, rest)
            });
        }
    }

    fn changes_of_names_and_attributes(&self, ino: u64) -> Vec<Op> {
        let dir = self.dir;
        let name = || bytes("planted");
        let mut ops = vec![
            mkdir(ino, "planted", 0),
            mkdir(ino, "SECRET-reserved", 0),
            empty_file(ino, "planted", 0, 0o644),
            Op::Symlink(v1::Symlink {
                parent: ino,
                name: name(),
                target: name(),
                uid: 0,
                gid: 0,
            }),
            Op::Link(v1::Link {
                ino,
                parent: dir,
                name: name(),
            }),
            Op::Link(v1::Link {
                ino: self.file,
                parent: ino,
                name: name(),
            }),
            chmod(ino),
            set_xattr(ino),
            Op::RemoveXattr(v1::RemoveXattr {
                ino,
                name: bytes("user.SECRET"),
            }),
            Op::Restore(v1::Restore {
                id: ino,
                parent: dir,
                name: name(),
                is_relocation: false,
            }),
            rename((dir, "own"), (ino, "planted"), false),
            // Its condition must not reveal that the inode is in use.
            Op::Rmdir(v1::Rmdir {
                parent: dir,
                name: name(),
                expected_ino: ino,
                ..Default::default()
            }),
        ];
        for name in ["SECRET-file", "SECRET-dir", "a"] {
            ops.extend([
                unlink(ino, name),
                Op::Rmdir(v1::Rmdir {
                    parent: ino,
                    name: bytes(name),
                    ..Default::default()
                }),
                remove_tree(ino, name),
                rename((ino, name), (dir, "stolen"), false),
                rename((dir, "own"), (ino, name), true),
            ]);
        }
        ops
    }

    fn commits(&self, ino: u64) -> Vec<FileCommit> {
        let own = FileCommit::new(InodeId(self.file));
        let copy = Edit::Copy {
            source: InodeId(ino),
            source_offset: 0,
            offset: 0,
            length: 100,
        };
        let is_absent = CommitPrecondition::Entry {
            parent: InodeId(ino),
            name: b"SECRET-file".to_vec(),
            file: None,
        };
        let replacing = NewLink::Replacing { umask: 0 };
        let mut superseding = creating(self.unused, self.dir, "planted", replacing);
        superseding.create.as_mut().expect("present").supersedes = Some(SupersededFiles {
            parent: InodeId(ino),
            names: [b"SECRET-file".to_vec()].into(),
        });
        vec![
            FileCommit::new(InodeId(ino)),
            FileCommit {
                replace: true,
                ..FileCommit::new(InodeId(ino))
            },
            FileCommit {
                edits: vec![copy],
                ..own.clone()
            },
            FileCommit {
                move_from: Some(InodeId(ino)),
                ..own.clone()
            },
            FileCommit {
                precondition: Some(is_absent),
                ..own
            },
            FileCommit {
                precondition: Some(CommitPrecondition::Claimed(DirectoryClaim::BROKEN)),
                ..creating(ino, MISSING + 1, "stolen", NewLink::Exclusive)
            },
            superseding,
            creating(ino, self.dir, "stolen", NewLink::Shared),
            creating(ino, ino, "SECRET-reserved", NewLink::None),
            creating(self.unused, ino, "planted", NewLink::Shared),
            creating(self.unused, ino, "planted", NewLink::Trash),
            creating(self.unused, ino, "SECRET-reserved", NewLink::Exclusive),
            creating(self.unused, ino, "SECRET-file", replacing),
        ]
    }
}

/// Returns a batch of one logged change, which claims `dirs`.
fn batch(writer: u64, op: Op, dirs: &[u64], new_ino: u64) -> Op {
    let claims = dirs.iter().map(|ino| v1::ClaimedDirectory {
        ino: *ino,
        epoch: DirectoryClaim::FIRST_EPOCH,
    });
    let change = v1::LoggedChange {
        time_ns: 0,
        directories: claims.collect(),
        new_ino,
        request: Some(v1::MutateRequest {
            op: Some(op),
            ..Default::default()
        }),
    };
    Op::Batch(v1::Batch {
        id: 1,
        writer,
        changes: vec![change],
        files: Vec::new(),
    })
}

/// Sends every RPC of the table for each target of each group. No request may change anything of
/// the victim. If a group has a model, the responses for its targets must equal those for the
/// model.
async fn attack(
    cluster: &TestCluster,
    victim: &Victim,
    mut attacker: Attacker,
    groups: &[(Option<Target>, &[Target])],
) {
    let before = victim.observe(cluster);
    for rpc in RPC_TABLE {
        let is_for_whole_tree = rpc.has(RpcProperty::WholeTree);
        // A credential that may read every file has nothing to learn from the health.
        if is_for_whole_tree && attacker.scope.reads_whole_tree() {
            continue;
        }
        if is_for_whole_tree
            || matches!(rpc.access, Access::Roles(roles) if !roles.contains(&Role::Client))
        {
            attacker.call_forbidden(rpc).await;
            let context = format!("{} sends {}", attacker.name, rpc.label());
            assert_eq!(victim.observe(cluster), before, "{context}");
            continue;
        }
        for &(model, targets) in groups {
            let expected = match model {
                Some(model) => Some(attacker.probe(rpc, model).await),
                None => None,
            };
            for &target in targets {
                let actual = attacker.probe(rpc, target).await;
                let context = &actual.context;
                assert_eq!(victim.observe(cluster), before, "{context}");
                let Some(expected) = &expected else {
                    continue;
                };
                for (index, pair) in actual.changes.iter().zip(&expected.changes).enumerate() {
                    assert_eq!(pair.0, pair.1, "{context}, change {index}");
                }
                if !actual.may_read {
                    assert_eq!(actual.reads, expected.reads, "{context}");
                }
            }
        }
    }
}

#[tokio::test]
async fn refusal_of_any_rpc_changes_and_reveals_nothing() {
    let cluster = start_cluster().await;
    let mut owner = TestClient::open(&cluster, 2).await;
    let dir = create(&mut owner, mkdir(ROOT, "a", 0)).await;
    let file = create(&mut owner, empty_file(dir, "own", ALICE, 0o644)).await;
    let victim = Victim::start(&cluster).await;
    let view = victim.observe(&cluster);
    assert!(
        view.leases.exclusive > 0
            && view.locks.len() == 1
            && view.holds_reservation
            && view.has_grant,
        "the victim lacks something to attack: {view:?}"
    );
    let open = async |name: &'static str, scope: AccessScope| {
        Attacker::open(&cluster, name, scope, (dir, file), victim.holder).await
    };
    let missing = Target::missing("/missing");
    let in_session = |session: u64| Target {
        session: Some(session),
        ..victim.private[1]
    };
    let no_session = Some(in_session(MISSING));
    let sessions = [in_session(victim.client.session)];
    let ancestors = [Target {
        path: "/",
        ino: ROOT,
        ..missing
    }];

    let attacker = open("a foreign subtree", scope(IdentityMapping::Trusted)).await;
    let all = [&victim.private[..], &victim.unnamed[..], &victim.closed[..]].concat();
    let groups = [
        (Some(missing), &all[..]),
        (no_session, &sessions[..]),
        (None, &ancestors[..]),
    ];
    attack(&cluster, &victim, attacker, &groups).await;

    let as_alice = AccessScope {
        identity: AS_ALICE,
        ..AccessScope::default()
    };
    let attacker = open("a foreign user", as_alice).await;
    let missing_name = Target::missing("/b/missing");
    // A process may have opened a file before its directory became private, and must not be told
    // that the file was deleted. All numbers that are in use there thus fail like this one, and not
    // like a free one.
    let blocked = Target {
        ino: victim.unused_directory,
        ..missing_name
    };
    let groups = [
        (Some(blocked), &victim.private[..]),
        (Some(missing_name), &victim.unnamed[..]),
        (no_session, &sessions[..]),
        (None, &victim.closed[..]),
    ];
    attack(&cluster, &victim, attacker, &groups).await;

    let read_only = AccessScope {
        read_only: true,
        ..AccessScope::default()
    };
    let attacker = open("a read-only credential", read_only).await;
    let groups = [(Some(missing), &all[..]), (no_session, &sessions[..])];
    attack(&cluster, &victim, attacker, &groups).await;
    cluster.stop().await;
}

#[tokio::test]
async fn denied_change_in_a_writable_directory_recalls_nothing() {
    let cluster = start_cluster().await;
    let mut victim = TestClient::open(&cluster, 1).await;
    let dir = create(&mut victim, mkdir_with_mode(ROOT, "a", 0, 0o1777)).await;
    let file = create(&mut victim, empty_file(dir, "f", BOB, 0o666)).await;
    create(&mut victim, mkdir(dir, "own", ALICE)).await;
    let holder = register_holder(&mut victim).await;
    lease_directory(&mut victim, holder, dir).await;
    let credentials = cluster.client_credentials(scope(AS_ALICE));
    let mut alice = TestClient::open_as(&cluster, &credentials, 2).await;
    let leader = cluster.controller().leader().await.expect("leads");
    let session = SessionId(victim.session);
    let recalls = || leader.leases().holder_stats(session).recalls;

    let removals = [unlink(dir, "f"), remove_tree(dir, "own")];
    for op in removals.into_iter().chain([chmod(file)]) {
        let context = format!("{op:?}");
        let error = alice.mutate(op).await.expect_err(&context);
        assert_eq!(
            (error.code, recalls()),
            (ErrorCode::NotPermitted, 0),
            "{context}"
        );
    }
    let unused = alice.allocate_inode().await.0;
    let put = creating(unused, dir, "f", NewLink::Replacing { umask: 0 });
    let response = alice.mutate(commit(&[put])).await.expect("has results");
    assert_eq!(commit_results(&response), [Err(ErrorCode::NotPermitted)]);
    assert_eq!(recalls(), 0);
    create(&mut alice, mkdir(dir, "allowed", ALICE)).await;
    assert_ne!(recalls(), 0);
    drop(leader);
    cluster.stop().await;
}

#[tokio::test]
async fn trash_of_other_users_does_not_move_the_end_of_a_page() {
    let cluster = start_cluster().await;
    let mut owner = TestClient::open(&cluster, 1).await;
    let dir = create(&mut owner, mkdir(ROOT, "a", 0)).await;
    for (name, uid) in [
        ("1", BOB),
        ("2", ALICE),
        ("3", ALICE),
        ("4", BOB),
        ("5", ALICE),
    ] {
        create(&mut owner, empty_file(dir, name, uid, 0o600)).await;
        create(&mut owner, unlink(dir, name)).await;
    }
    let credentials = cluster.client_credentials(scope(AS_ALICE));
    let mut admin = AdminServiceClient::new(cluster.channel_as(&credentials));
    let mut after = None;
    for expected in [&["/a/2", "/a/3"][..], &["/a/5"][..]] {
        let request = v1::ListTrashRequest {
            filter: None,
            after,
            limit: 2,
        };
        let page = admin.list_trash(request).await.expect("lists").into_inner();
        let paths: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.path).collect();
        assert_eq!(paths, Vec::from_iter(expected.iter().copied().map(bytes)));
        after = page.next;
    }
    assert_eq!(after, None);
    cluster.stop().await;
}

#[tokio::test]
async fn load_report_must_be_well_formed_and_counts_only_in_the_subtree() {
    let cluster = start_cluster().await;
    let mut owner = TestClient::open(&cluster, 1).await;
    let dir = create(&mut owner, mkdir(ROOT, "a", 0)).await;
    let outside = create(&mut owner, mkdir(ROOT, "b", 0)).await;
    let file = create(&mut owner, empty_file(outside, "f", 0, 0o644)).await;
    let credentials = cluster.client_credentials(scope(IdentityMapping::Trusted));
    let mut client = TestClient::open_as(&cluster, &credentials, 2).await;
    let session = client.session;

    let mut malformed = [(); 3].map(|()| load_report(session, &[dir], file));
    malformed[0].duration_ms = 0;
    let total = malformed[1].total.as_mut().expect("present");
    total.latency_buckets.push(1);
    malformed[2] = load_report(session, &[dir; REPORT_DIRECTORIES_MAX + 1], file);
    for request in malformed {
        let refused = client.meta.report_load(request).await;
        assert_eq!(code(refused), ErrorCode::InvalidArgument);
    }
    let request = load_report(session, &[ROOT, outside, dir], file);
    client.meta.report_load(request).await.expect("reports");
    let request = v1::GetLoadRequest::default();
    let load = cluster.admin().get_load(request).await;
    let load = load.expect("allowed").into_inner();
    assert_eq!(
        Vec::from_iter(load.clients.iter().map(|row| row.session_id)),
        [session]
    );
    assert_eq!(
        Vec::from_iter(load.directories.iter().map(|row| &row.path)),
        ["/a"]
    );
    cluster.stop().await;
}

#[tokio::test]
async fn reservation_is_shared_only_with_a_credential_that_may_act_as_its_owner() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut owner = TestClient::open(&cluster, 1).await;
    let dir = create(&mut owner, mkdir(InodeId::ROOT.0, "a", 0)).await;
    let shared = owner.allocate_inode().await.0;
    reserve(&mut owner, reservation(shared, dir, "f"))
        .await
        .expect("reserves");
    let create_shared = || commit(&[creating(shared, dir, "f", NewLink::Shared)]);

    let credentials = cluster.client_credentials(scope(IdentityMapping::RootSquash));
    let mut squashed = TestClient::open_as(&cluster, &credentials, 2).await;
    let own = squashed.allocate_inode().await.0;
    assert_eq!(
        reserve(&mut squashed, reservation(own, dir, "f")).await,
        Err(ErrorCode::PermissionDenied)
    );
    let response = squashed.mutate(create_shared()).await.expect("has results");
    assert_eq!(commit_results(&response), [Err(ErrorCode::NotFound)]);

    // Root would create the file with the owner from the reservation, however that was made.
    squashed
        .reservations
        .insert(own, reservation(own, dir, "g"));
    squashed.renew(false, &[], &[]).await;
    let unused = owner.allocate_inode().await.0;
    let joined = reserve(&mut owner, reservation(unused, dir, "g"))
        .await
        .expect("joins");
    assert_eq!((joined.ino, joined.uid, joined.gid), (own, NOBODY, NOBODY));

    let credentials = cluster.client_credentials(scope(IdentityMapping::Trusted));
    let mut trusted = TestClient::open_as(&cluster, &credentials, 3).await;
    let own = trusted.allocate_inode().await.0;
    let joined = reserve(&mut trusted, reservation(own, dir, "f"))
        .await
        .expect("joins");
    assert_eq!(joined.ino, shared);
    let response = trusted.mutate(create_shared()).await.expect("commits");
    assert_eq!(commit_results(&response), [Ok(InodeId(shared))]);
    cluster.stop().await;
}

#[tokio::test]
async fn read_only_client_gets_only_shared_locks() {
    let cluster = TestCluster::start(fast_settings()).await;
    let credentials = cluster.client_credentials(AccessScope {
        read_only: true,
        ..AccessScope::default()
    });
    let mut client = TestClient::open_as(&cluster, &credentials, 1).await;
    let session = client.session;
    let root = InodeId::ROOT.0;
    let error = client
        .mutate(mkdir(root, "d", 0))
        .await
        .expect_err("denied");
    assert_eq!(error.code, ErrorCode::ReadOnly);
    assert_eq!(
        reserve(&mut client, reservation(2, root, "f")).await,
        Err(ErrorCode::ReadOnly)
    );
    let request = lock_request(session, lock(root, 1), v1::LockAction::TryLock);
    assert_eq!(code(client.meta.lock(request).await), ErrorCode::ReadOnly);
    let shared = v1::FileLock {
        exclusive: false,
        ..lock(root, 1)
    };
    let granted = client
        .meta
        .lock(lock_request(session, shared, v1::LockAction::TryLock))
        .await;
    assert_eq!(granted.expect("locks").into_inner().conflict, None);
    cluster.stop().await;
}
