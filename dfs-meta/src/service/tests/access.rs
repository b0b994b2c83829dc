//! A hostile client with a valid credential for `/a`.

use std::{collections::BTreeSet, fmt::Debug};

use bytes::Bytes;
use dfs_fsm::Command;
use dfs_proto::{
    convert::{id_bytes, pins_to_wire},
    rpc_table::{Access, RPC_TABLE},
    status::RpcError,
    v1::{
        self, admin_service_client::AdminServiceClient, mutate_request::Op, reserve_name_response,
    },
};
use dfs_types::{
    ChunkId, ErrorCode, InodeId, SessionId, UploadId,
    commit::{Edit, FileCommit, NewLink},
    credential::{AccessScope, IdentityMapping, NOBODY, Role},
    id::Pin,
    load::{LATENCY_BUCKETS, REPORT_DIRECTORIES_MAX},
};

use super::cluster::{TestClient, TestCluster, code, commit, commit_results, fast_settings};
use crate::test_support::{append_chunks, new_file};

/// Part of every name, link target and extended attribute outside of `/a`.
const SECRET: &str = "SECRET";
/// The owner of everything outside of `/a`, and the pid of its locks.
const SECRET_ID: u32 = 3_141_592_653;
const SECRET_CHUNK: ChunkId = ChunkId([7; ChunkId::LEN]);
/// An inode number that is never assigned.
const MISSING: u64 = 1 << 40;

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
    Op::Mkdir(v1::Mkdir {
        parent,
        name: bytes(name),
        mode: 0o777,
        uid,
        ..Default::default()
    })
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

/// Checks every response for secrets.
#[derive(Default)]
struct Transcript {
    /// The RPCs that were sent, in lower case.
    methods: BTreeSet<String>,
    outcomes: Vec<Result<(), ErrorCode>>,
}

impl Transcript {
    fn record<T: Debug>(&mut self, method: &str, result: Result<T, RpcError>) -> Option<T> {
        let text = format!("{result:?}");
        assert!(
            !text.contains(SECRET) && !text.contains(&format!(" {SECRET_ID}")),
            "{method} leaks: {text}"
        );
        self.methods.insert(method.replace('_', ""));
        self.outcomes
            .push(result.as_ref().map(drop).map_err(|error| error.code));
        result.ok()
    }
}

/// Sends an RPC and records its outcome.
macro_rules! send {
    ($transcript:expr, $client:expr, $method:ident, $request:expr) => {{
        let request = $request;
        let result = $client.$method(request).await;
        let result = result
            .map(tonic::Response::into_inner)
            .map_err(RpcError::from);
        $transcript.record(stringify!($method), result)
    }};
}

struct Attacker {
    client: TestClient,
    transcript: Transcript,
    /// `/a`.
    dir: u64,
    /// `/a/own`.
    file: u64,
}

impl Attacker {
    /// Uses `ino` in every field that takes an inode number or a trash id, and returns the outcomes.
    async fn probe_inode(&mut self, ino: u64) -> Vec<Result<(), ErrorCode>> {
        self.transcript.outcomes.clear();
        let session = self.client.session;
        let unused = self.client.allocate_inode().await.0;
        let meta = &mut self.client.meta;
        let log = &mut self.transcript;
        for name in ["SECRET-dir", "SECRET-file", "SECRET-reserved", ".", ".."] {
            let names = vec![bytes(name), bytes("SECRET-file")];
            send!(
                log,
                meta,
                lookup_path,
                v1::LookupPathRequest {
                    parent: ino,
                    names,
                    xattr_prefix: bytes("user.")
                }
            );
            let name = bytes(name);
            let request = v1::LookupRequest {
                parent: ino,
                name,
                intent: v1::lookup_request::Intent::Create.into(),
                previous: bytes("!"),
            };
            send!(log, meta, lookup, request);
        }
        send!(log, meta, get_attr, v1::GetAttrRequest { ino });
        send!(
            log,
            meta,
            read_dir,
            v1::ReadDirRequest {
                ino,
                with_attrs: true,
                ..Default::default()
            }
        );
        let names = send!(
            log,
            meta,
            get_names,
            v1::GetNamesRequest {
                inodes: vec![ino, self.file]
            }
        );
        let names = names.expect("hidden names are omitted").names;
        assert_eq!(
            Vec::from_iter(names.iter().map(|name| name.ino)),
            [self.file]
        );
        send!(
            log,
            meta,
            report_load,
            load_report(session, &[ino, self.dir], ino)
        )
        .expect("hidden directories are ignored");
        send!(log, meta, read_link, v1::ReadLinkRequest { ino });
        let name = bytes("user.SECRET");
        send!(log, meta, get_xattr, v1::GetXattrRequest { ino, name });
        send!(log, meta, list_xattr, v1::ListXattrRequest { ino });
        for unless_data_version in [None, Some(1)] {
            send!(
                log,
                meta,
                get_layout,
                v1::GetLayoutRequest {
                    ino,
                    unless_data_version,
                    ..Default::default()
                }
            );
        }
        let inodes = vec![ino, self.file];
        let batch = send!(log, meta, get_layouts, v1::GetLayoutsRequest { inodes });
        let files = batch.expect("unreadable inodes are omitted").files;
        let returned: Vec<u64> = files
            .iter()
            .flat_map(|file| &file.attr)
            .map(|attr| attr.ino)
            .collect();
        assert_eq!(returned, [self.file]);
        for action in [
            v1::LockAction::Test,
            v1::LockAction::TryLock,
            v1::LockAction::Unlock,
        ] {
            send!(log, meta, lock, lock_request(session, lock(ino, 1), action));
        }
        let reservations = vec![
            reservation(ino, self.dir, "stolen"),
            reservation(unused, ino, "planted"),
            reservation(unused, ino, "SECRET-reserved"),
        ];
        for request in &reservations {
            send!(
                log,
                meta,
                reserve_name,
                reserve_request(session, request.clone())
            );
        }
        let renewal = v1::RenewSessionRequest {
            session_id: session,
            pins: Some(pins_to_wire([Pin::Inode(InodeId(ino))])),
            reservations,
            ..Default::default()
        };
        send!(log, meta, renew_session, renewal);
        self.probe_mutations(ino, unused).await;
        let abandon = v1::AbandonRequest {
            session_id: session,
            reservations: vec![ino],
            uploads: vec![id_bytes(UploadId::generate(InodeId(ino)).as_bytes())],
        };
        send!(self.transcript, self.client.meta, abandon, abandon);
        self.transcript.outcomes.clone()
    }

    async fn probe_mutations(&mut self, ino: u64, unused: u64) {
        let dir = self.dir;
        let name = || bytes("planted");
        let mut ops = vec![
            mkdir(ino, "planted", 0),
            mkdir(ino, "SECRET-reserved", 0),
            Op::Symlink(v1::Symlink {
                parent: ino,
                name: name(),
                target: name(),
                uid: 0,
                gid: 0,
            }),
            Op::Mknod(v1::Mknod {
                parent: ino,
                name: name(),
                kind: v1::FileKind::Fifo.into(),
                ..Default::default()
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
            Op::SetAttr(v1::SetAttr {
                ino,
                mode: Some(0),
                ..Default::default()
            }),
            set_xattr(ino),
            Op::RemoveXattr(v1::RemoveXattr {
                ino,
                name: bytes("user.SECRET"),
            }),
            Op::Restore(v1::Restore {
                id: ino,
                parent: dir,
                name: name(),
            }),
            rename((dir, "own"), (ino, "planted"), false),
        ];
        for name in ["SECRET-file", "SECRET-dir", "a"] {
            ops.extend([
                unlink(ino, name),
                Op::Rmdir(v1::Rmdir {
                    parent: ino,
                    name: bytes(name),
                    caller_uid: 0,
                    ..Default::default()
                }),
                Op::RemoveTree(v1::RemoveTree {
                    parent: ino,
                    name: bytes(name),
                }),
                rename((ino, name), (dir, "stolen"), false),
                rename((dir, "own"), (ino, name), true),
            ]);
        }
        for op in ops {
            let result = self.client.mutate(op).await;
            assert!(
                self.transcript.record("mutate", result).is_none(),
                "inode {ino}"
            );
        }

        let seal = Op::Seal(v1::Seal { inodes: vec![ino] });
        let result = self.client.mutate(seal).await;
        self.transcript.record("mutate", result);

        let claim = Op::ClaimDirectories(v1::ClaimDirectories { dirs: vec![ino] });
        let result = self.client.mutate(claim).await;
        self.transcript.record("mutate", result);

        let copy = Edit::Copy {
            source: InodeId(ino),
            source_offset: 0,
            offset: 0,
            length: 100,
        };
        let files = [
            FileCommit::new(InodeId(ino)),
            FileCommit {
                replace: true,
                ..FileCommit::new(InodeId(ino))
            },
            FileCommit {
                edits: vec![copy],
                ..FileCommit::new(InodeId(self.file))
            },
            creating(ino, dir, "stolen", NewLink::Shared),
            creating(ino, ino, "SECRET-reserved", NewLink::None),
            creating(unused, ino, "planted", NewLink::Shared),
            creating(unused, ino, "planted", NewLink::Trash),
            creating(unused, ino, "SECRET-reserved", NewLink::Exclusive),
        ];
        let result = self.client.mutate(commit(&files)).await;
        let response = self
            .transcript
            .record("mutate", result)
            .expect("has results");
        assert!(
            response.dirs.iter().all(|attr| attr.ino == dir),
            "{response:?}"
        );
        for result in commit_results(&response) {
            let code = result.expect_err("the commit is denied");
            self.transcript.outcomes.push(Err(code));
        }
    }

    /// Uses `session_id` in every RPC that takes one, and returns the outcomes.
    async fn probe_session(
        &mut self,
        session_id: u64,
        locked: u64,
        reserved: u64,
    ) -> Vec<Result<(), ErrorCode>> {
        let meta = &mut self.client.meta;
        let log = &mut self.transcript;
        log.outcomes.clear();
        send!(
            log,
            meta,
            renew_session,
            v1::RenewSessionRequest {
                session_id,
                full: true,
                ..Default::default()
            }
        );
        send!(log, meta, report_load, load_report(session_id, &[], locked));
        for seq in [1, 2, 1000] {
            let op = Some(mkdir(InodeId::ROOT.0, "planted", 0));
            send!(
                log,
                meta,
                mutate,
                v1::MutateRequest {
                    session_id,
                    seq,
                    acked: 0,
                    op
                }
            );
        }
        for action in [v1::LockAction::TryLock, v1::LockAction::Unlock] {
            send!(
                log,
                meta,
                lock,
                lock_request(session_id, lock(locked, 1), action)
            );
        }
        send!(
            log,
            meta,
            reserve_name,
            reserve_request(session_id, reservation(reserved, self.dir, "stolen"))
        );
        send!(
            log,
            meta,
            abandon,
            v1::AbandonRequest {
                session_id,
                reservations: vec![reserved],
                uploads: Vec::new()
            }
        );
        send!(
            log,
            meta,
            allocate_chunks,
            v1::AllocateChunksRequest {
                session_id,
                count: 1,
                ..Default::default()
            }
        );
        send!(
            log,
            meta,
            close_session,
            v1::CloseSessionRequest { session_id }
        );
        log.outcomes.clone()
    }
}

/// Describes everything that the state has for `inodes`, except for the attributes of `/a`.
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

#[tokio::test]
async fn hostile_client_cannot_reach_anything_outside_of_its_subtree() {
    let cluster = TestCluster::start(fast_settings()).await;
    cluster.add_storage(3).await;
    let retention = Command::SetTrashRetentionNs(1 << 50);
    cluster
        .raft()
        .propose(retention)
        .await
        .expect("commits")
        .expect("applies");
    let root = InodeId::ROOT.0;
    let mut victim = TestClient::open(&cluster, 1).await;
    let dir = create(&mut victim, mkdir(root, "a", 0)).await;

    // With the client id of the victim.
    let credentials = cluster.client_credentials(scope(IdentityMapping::Trusted));
    let mut client = TestClient::open_as(&cluster, &credentials, 1).await;
    assert_ne!(client.session, victim.session);
    let file = client.allocate_inode().await.0;
    for name in ["own", "removed"] {
        let ino = if name == "own" {
            file
        } else {
            client.allocate_inode().await.0
        };
        let op = commit(&[creating(ino, dir, name, NewLink::Exclusive)]);
        let response = client.mutate(op).await.expect("commits");
        assert_eq!(commit_results(&response), [Ok(InodeId(ino))]);
    }
    create(&mut client, unlink(dir, "removed")).await;

    let secret_dir = create(&mut victim, mkdir(root, "SECRET-dir", SECRET_ID)).await;
    let sibling = create(&mut victim, mkdir(root, "ab", SECRET_ID)).await;
    let secret_file = create_secret(&mut victim, secret_dir, "SECRET-file", NewLink::Shared).await;
    create(&mut victim, set_xattr(secret_file)).await;
    let symlink = Op::Symlink(v1::Symlink {
        parent: secret_dir,
        name: bytes("SECRET-link"),
        target: bytes(SECRET),
        uid: SECRET_ID,
        gid: 0,
    });
    let reserved = victim.allocate_inode().await.0;
    reserve(
        &mut victim,
        reservation(reserved, secret_dir, "SECRET-reserved"),
    )
    .await
    .expect("reserves");
    let outside = [
        secret_dir,
        sibling,
        secret_file,
        reserved,
        create(&mut victim, symlink).await,
        create_secret(&mut victim, sibling, "SECRET-file", NewLink::Shared).await,
        create_secret(&mut victim, sibling, "SECRET-trash", NewLink::Trash).await,
        create_secret(&mut victim, secret_dir, "SECRET-trash", NewLink::Trash).await,
        create_secret(&mut victim, secret_dir, "SECRET-unlinked", NewLink::None).await,
        create_secret(&mut victim, root, "", NewLink::None).await,
        victim.allocate_inode().await.0,
    ];
    let request = lock_request(
        victim.session,
        lock(secret_file, SECRET_ID),
        v1::LockAction::TryLock,
    );
    victim.meta.lock(request).await.expect("locks");
    let watched = [&outside[..], &[root]].concat();
    let before = describe(&cluster, &watched);

    let mut attacker = Attacker {
        client,
        transcript: Transcript::default(),
        dir,
        file,
    };
    let for_missing = attacker.probe_inode(MISSING).await;
    for ino in outside {
        assert_eq!(attacker.probe_inode(ino).await, for_missing, "inode {ino}");
    }
    attacker.probe_inode(root).await;
    let for_missing = attacker.probe_session(MISSING, secret_file, reserved).await;
    assert_eq!(for_missing[0], Err(ErrorCode::SessionExpired));
    assert_eq!(
        attacker
            .probe_session(victim.session, secret_file, reserved)
            .await,
        for_missing
    );

    let meta = &mut attacker.client.meta;
    let log = &mut attacker.transcript;
    let pins = Some(pins_to_wire([Pin::Inode(InodeId(secret_file))]));
    send!(
        log,
        meta,
        open_session,
        v1::OpenSessionRequest {
            client_id: vec![9; 16].into(),
            description: String::new(),
            pins
        }
    )
    .expect("opens");
    send!(log, meta, stat_fs, v1::StatFsRequest::default());
    let request = v1::RenewLeasesRequest {
        session_id: victim.session,
        ..Default::default()
    };
    assert!(send!(log, meta, renew_leases, request).is_none());

    let mut admin = AdminServiceClient::new(cluster.channel_as(&credentials));
    let mut listed = BTreeSet::new();
    let paths = [
        "",
        "/",
        "/a",
        "/a/",
        "/ab",
        "/ab/",
        "/S",
        "/SECRET-dir/",
        "/a/../ab/",
        "//ab/",
    ];
    for path in paths {
        for after in ["", "/ab", "/a/../ab/"] {
            let request = v1::ListFilesRequest {
                prefix: bytes(path),
                after: bytes(after),
                ..v1::ListFilesRequest::default()
            };
            let files = send!(log, meta, list_files, request)
                .unwrap_or_default()
                .files;
            listed.extend(files.into_iter().map(|file| file.path));
        }
    }
    let by_path = paths.map(|path| v1::TrashFilter {
        path: bytes(path),
        ..Default::default()
    });
    let by_id = outside.map(|id| v1::TrashFilter {
        id,
        ..Default::default()
    });
    let by_ino = outside.map(|ino| v1::TrashFilter {
        ino,
        ..Default::default()
    });
    for filter in by_path.into_iter().chain(by_id).chain(by_ino) {
        let request = v1::ListTrashRequest {
            filter: Some(filter),
            after: None,
            limit: 1,
        };
        let page = send!(log, admin, list_trash, request).expect("lists");
        listed.extend(page.entries.into_iter().map(|entry| entry.path));
    }
    assert_eq!(listed, [bytes("/a/own"), bytes("/a/removed")].into());

    for bucket in ["ab", "missing", "..", "a/../ab"] {
        for replacement in [None, Some(v1::BucketRules::default())] {
            let request = v1::BucketLifecycleRequest {
                bucket: bucket.to_owned(),
                replacement,
            };
            assert_eq!(send!(log, admin, bucket_lifecycle, request), None);
        }
    }

    let chunk_id = id_bytes(SECRET_CHUNK.as_bytes());
    let request = v1::GetChunkLocationsRequest {
        chunk_ids: vec![chunk_id.clone()],
        ..Default::default()
    };
    assert_eq!(send!(log, meta, get_chunk_locations, request), None);
    let request = v1::ReportCorruptionRequest {
        chunk_id,
        node_id: 1,
        ..Default::default()
    };
    assert_eq!(send!(log, meta, report_corruption, request), None);

    let session = attacker.client.session;
    let mut malformed = [(); 3].map(|()| load_report(session, &[dir], file));
    malformed[0].duration_ms = 0;
    malformed[1]
        .total
        .as_mut()
        .expect("present")
        .latency_buckets
        .push(1);
    malformed[2] = load_report(session, &[dir; REPORT_DIRECTORIES_MAX + 1], file);
    for request in malformed {
        assert_eq!(
            code(meta.report_load(request).await),
            ErrorCode::InvalidArgument
        );
    }
    let request = load_report(session, &[root, secret_dir, dir], secret_file);
    send!(log, meta, report_load, request).expect("reports");
    let request = v1::GetLoadRequest::default();
    assert_eq!(
        code(admin.get_load(request).await),
        ErrorCode::PermissionDenied
    );
    let load = cluster
        .admin()
        .get_load(request)
        .await
        .expect("allowed")
        .into_inner();
    assert_eq!(
        Vec::from_iter(load.clients.iter().map(|row| row.session_id)),
        [session]
    );
    assert_eq!(
        Vec::from_iter(load.directories.iter().map(|row| &row.path)),
        ["/a"]
    );

    // The credential service returns nothing about files.
    for rpc in RPC_TABLE {
        let path = rpc.path;
        let access = rpc.access;
        let is_allowed = matches!(access, Access::Roles(roles) if roles.contains(&Role::Client));
        let (service, method) = path.rsplit_once('/').expect("a path");
        if is_allowed
            // It only carries the others.
            && method != "Multiplex"
            && !service.ends_with("StorageService")
            && !service.ends_with("CredentialService")
        {
            assert!(
                log.methods.contains(&method.to_lowercase()),
                "the attacker does not try {path}"
            );
        }
    }

    assert_eq!(describe(&cluster, &watched), before);
    let leader = cluster.controller().leader().await.expect("leads");
    let users = leader.sessions().users(InodeId(secret_file));
    assert!(
        users.iter().all(|user| user.session.0 == victim.session),
        "{users:?}"
    );
    assert_eq!(leader.reservations().count(), 1);
    assert!(
        leader
            .reservations()
            .holds(SessionId(victim.session), InodeId(reserved))
    );
    let mut other = TestClient::open(&cluster, 2).await;
    let request = lock_request(other.session, lock(secret_file, 1), v1::LockAction::Test);
    let tested = other.meta.lock(request).await.expect("tests").into_inner();
    assert_eq!(tested.conflict.map(|lock| lock.pid), Some(SECRET_ID));
    drop(leader);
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
