//! A tenant with a modified client can neither fill the storage nodes nor stop the leader.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use dfs_client::Dfs;
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{self, metadata_service_client::MetadataServiceClient, mutate_request::Op},
};
use dfs_rpc::{
    security::{Credentials, Dialer},
    stall_timeout::TrafficCounter,
    stream,
    transport::{self, Channel},
};
use dfs_tests::{Cluster, files::CHUNK, wait};
use dfs_types::{
    ChunkId, ErrorCode, InodeId, Timestamp, UploadId,
    checksum::{block_crcs, sha256},
    commit::{Edit, FileCommit, NewInode, NewLink},
    credential::{AccessScope, Role},
};
use tokio::{runtime::Runtime, sync::watch, task::JoinSet};

const MIB: u64 = 1 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECTIONS: u8 = 64;
/// Each connection adds this many levels to the deep tree.
const LEVELS_PER_CONNECTION: usize = 64;
const WIDE_FILES: u32 = 4096;
/// The fragmented file has 2 to the power of this many extents.
const DOUBLINGS: u32 = 15;
/// Pins per renewal: a quarter of what a credential may have.
const PINS: u64 = 1 << 18;
/// The default `--cache-size`, and the memory of one credential.
const LEADER_MEMORY_MAX: u64 = (256 + 256) * MIB;

/// Creates `/tenant` with a byte quota, and a credential for it.
fn add_tenant(cluster: &Cluster, quota_bytes: u64) -> Result<Credentials> {
    cluster.dfsctl_ok(&["mkdir", "/tenant"])?;
    cluster.dfsctl_ok(&[
        "quota",
        "set",
        "/tenant",
        "--bytes",
        &quota_bytes.to_string(),
    ])?;
    let scope = AccessScope {
        path: "/tenant".parse()?,
        ..AccessScope::default()
    };
    Ok(Credentials::load(&cluster.issue(
        "tenant",
        Role::Client,
        scope,
    )?)?)
}

/// A session on a connection of its own, which retries nothing.
#[derive(Clone)]
struct RawSession {
    meta: MetadataServiceClient<Channel>,
    id: u64,
    seq: u64,
    cluster_id: Bytes,
    /// The root of the tenant's subtree.
    root: u64,
}

impl RawSession {
    async fn open(cluster: &Cluster, credentials: &Credentials, number: u8) -> Result<Self> {
        let dialer = Dialer::to_meta(credentials);
        let channel = transport::connect(&cluster.meta_address(1), &dialer, CONNECT_TIMEOUT)?;
        let mut meta = MetadataServiceClient::new(channel).max_decoding_message_size(usize::MAX);
        let request = v1::OpenSessionRequest {
            client_id: vec![number; 16].into(),
            ..Default::default()
        };
        let opened = meta.open_session(request).await?.into_inner();
        let request = v1::LookupRequest {
            parent: InodeId::ROOT.0,
            name: "tenant".into(),
            ..Default::default()
        };
        let root = meta.lookup(request).await?.into_inner().attr;
        Ok(Self {
            meta,
            id: opened.session_id,
            seq: 0,
            cluster_id: opened.cluster_id,
            root: root.context("attributes")?.ino,
        })
    }

    async fn mutate(&mut self, op: Op) -> Result<v1::MutateResponse, RpcError> {
        self.seq += 1;
        let request = v1::MutateRequest {
            session_id: self.id,
            seq: self.seq,
            acked: 0,
            op: Some(op),
        };
        Ok(self.meta.mutate(request).await?.into_inner())
    }

    async fn mkdir(&mut self, parent: u64, name: &str) -> Result<u64, RpcError> {
        let op = Op::Mkdir(v1::Mkdir {
            parent,
            name: name.to_owned().into(),
            mode: 0o777,
            ..Default::default()
        });
        Ok(self.mutate(op).await?.attr.unwrap_or_default().ino)
    }

    async fn lease_inodes(&mut self, count: u32) -> Result<u64> {
        let op = Op::LeaseInodes(v1::LeaseInodes { count });
        Ok(self.mutate(op).await?.first_ino)
    }

    async fn commit(&mut self, files: Vec<v1::FileCommit>) -> Result<()> {
        let response = self.mutate(Op::Commit(v1::Commit { files })).await?;
        for commit in response.commits {
            let is_applied = matches!(commit.result, Some(v1::commit_result::Result::Attr(_)));
            ensure!(is_applied, "{commit:?}");
        }
        Ok(())
    }
}

fn new_file(ino: u64, parent: u64, name: String) -> v1::FileCommit {
    let create = NewInode {
        link: NewLink::Exclusive,
        parent: InodeId(parent),
        name: name.into_bytes(),
        mode: 0o644,
        uid: 0,
        gid: 0,
        btime: Timestamp::default(),
        xattrs: Vec::new(),
        keeps_parent_mtime: false,
        supersedes: None,
    };
    let commit = FileCommit {
        create: Some(create),
        ..FileCommit::new(InodeId(ino))
    };
    (&commit).into()
}

/// Returns a commit that appends the first `length` bytes of a file to it, `copies` times.
fn self_clone(ino: u64, length: u64, copies: u64) -> v1::FileCommit {
    let edits = (1..=copies).map(|copy| Edit::Copy {
        source: InodeId(ino),
        source_offset: 0,
        offset: copy * length,
        length,
    });
    let commit = FileCommit {
        edits: edits.collect(),
        ..FileCommit::new(InodeId(ino))
    };
    (&commit).into()
}

/// Stores full chunks of one upload, without committing them.
struct RawUploader {
    dialer: Dialer,
    allocation: v1::AllocateChunksResponse,
    template: v1::PutChunkHeader,
    upload: UploadId,
    data: Bytes,
}

impl RawUploader {
    async fn new(session: &mut RawSession, credentials: &Credentials) -> Result<Self> {
        // The request names no subvolume, to get around the quota.
        let request = v1::AllocateChunksRequest {
            session_id: session.id,
            count: 1,
            ..Default::default()
        };
        let allocation = session.meta.allocate_chunks(request).await?.into_inner();
        let upload = UploadId::generate(InodeId(session.lease_inodes(1).await?));
        let data = Bytes::from(vec![7; CHUNK]);
        let template = v1::PutChunkHeader {
            cluster_id: session.cluster_id.clone(),
            upload_id: id_bytes(upload.as_bytes()),
            length: CHUNK as u32,
            sha256: id_bytes(&sha256(&data)),
            block_crc32c: block_crcs(&data),
            upload_limit: allocation.upload_limit,
            ..Default::default()
        };
        Ok(Self {
            dialer: Dialer::to_storage(credentials),
            allocation,
            template,
            upload,
            data,
        })
    }

    /// Stores a new chunk on `nodes`, which are indexes into the allocation. The first is the
    /// primary.
    async fn put(&mut self, nodes: &[usize]) -> Result<v1::ChunkRef, RpcError> {
        let mut targets = nodes.iter().map(|index| v1::ForwardTo {
            node_id: self.allocation.nodes[*index].node_id,
            address: self.allocation.nodes[*index].address.clone(),
            capability: self.allocation.capabilities[*index].clone(),
        });
        let primary = targets.next().unwrap_or_default();
        self.template.index += 1;
        let chunk = ChunkId::derive(self.upload, self.template.index, 0);
        let header = v1::PutChunkHeader {
            chunk_id: id_bytes(chunk.as_bytes()),
            node_id: primary.node_id,
            address: primary.address,
            capability: primary.capability,
            forward: targets.collect(),
            write_quorum: nodes.len() as u32,
            ..self.template.clone()
        };
        let mut channel = transport::connect(&header.address, &self.dialer, CONNECT_TIMEOUT)
            .map_err(|_| ErrorCode::InvalidArgument)?;
        let body = stream::buffered_body(&header, self.data.clone(), &TrafficCounter::default());
        let request = stream::request("/dfs.v1.StorageService/PutChunk", body);
        let mut reader = stream::MessageReader::new(stream::call(&mut channel, request).await?);
        let response: v1::PutChunkResponse =
            stream::read_message(&mut reader).await?.unwrap_or_default();
        if let Some(failure) = response.failed.first() {
            let code = ErrorCode::from_wire(failure.code).unwrap_or(ErrorCode::Internal);
            return Err(RpcError::new(code, failure.message.clone()));
        }
        Ok(v1::ChunkRef {
            chunk_id: header.chunk_id,
            length: header.length,
            sha256: header.sha256,
            replicas: response.stored,
            capability: response.capabilities.into_iter().next().unwrap_or_default(),
        })
    }
}

#[test]
fn uncommitted_uploads_are_limited_until_they_are_committed_or_deleted() -> Result<()> {
    let cluster = Cluster::builder().start()?;
    let quota_bytes = CHUNK as u64;
    let credentials = add_tenant(&cluster, quota_bytes)?;
    let runtime = Runtime::new()?;
    let mut session = runtime.block_on(RawSession::open(&cluster, &credentials, 1))?;
    let mut uploader = runtime.block_on(RawUploader::new(&mut session, &credentials))?;
    let upload = uploader.upload;
    let limit = uploader.template.upload_limit.take();
    let unlimited = runtime.block_on(uploader.put(&[0]));
    ensure!(unlimited.is_err_and(|error| error.code == ErrorCode::PermissionDenied));
    uploader.template.upload_limit = limit;

    let mut put = |nodes: &[usize]| runtime.block_on(uploader.put(nodes));
    let first = put(&[0, 1, 2])?;
    for _ in 1..(2 * quota_bytes + 256 * MIB) / CHUNK as u64 {
        put(&[0])?;
    }
    for nodes in [&[0][..], &[1, 0]] {
        let error = put(nodes).err().context("stored beyond the limit")?;
        ensure!(error.code == ErrorCode::QuotaExceeded, "{error}");
    }

    let mut file = new_file(upload.ino().0, session.root, "f".to_owned());
    file.edits.push(v1::Edit {
        kind: Some(v1::edit::Kind::Append(v1::ChunkSlice {
            length: first.length,
            ..Default::default()
        })),
    });
    file.chunks.push(first);
    runtime.block_on(session.commit(vec![file]))?;
    wait::until("the committed chunk is credited", || put(&[0]).is_ok())?;
    ensure!(put(&[0]).is_err(), "more than one chunk was credited");

    runtime.block_on(async {
        let request = v1::AbandonRequest {
            session_id: session.id,
            uploads: vec![id_bytes(upload.as_bytes())],
            ..Default::default()
        };
        session.meta.abandon(request).await?;
        let session_id = session.id;
        session
            .meta
            .close_session(v1::CloseSessionRequest { session_id })
            .await
    })?;
    wait::until("deleted chunks are credited", || put(&[0]).is_ok())?;
    drop(runtime);
    cluster.finish([])
}

/// The inodes that make the requests of the tenant expensive.
#[derive(Clone, Copy)]
struct ExpensiveInodes {
    deep_dir: u64,
    wide_dir: u64,
    fragmented_file: u64,
}

impl ExpensiveInodes {
    async fn create(cluster: &Cluster, sessions: &mut Vec<RawSession>) -> Result<Self> {
        // Chains that are built in parallel, and then moved below each other.
        let mut builders = JoinSet::new();
        for mut session in sessions.drain(..) {
            builders.spawn(async move {
                let mut bottom = session.root;
                for _ in 0..LEVELS_PER_CONNECTION {
                    bottom = session.mkdir(bottom, &session.id.to_string()).await?;
                }
                Ok::<_, RpcError>((session, bottom))
            });
        }
        let mut deep_dir = None;
        for built in builders.join_all().await {
            let (mut session, bottom) = built?;
            if let Some(new_parent) = deep_dir.replace(bottom) {
                let rename = v1::Rename {
                    parent: session.root,
                    name: session.id.to_string().into(),
                    new_parent,
                    new_name: "d".into(),
                    ..Default::default()
                };
                session.mutate(Op::Rename(rename)).await?;
            }
            sessions.push(session);
        }

        let session = &mut sessions[0];
        let wide_dir = session.mkdir(session.root, "wide").await?;
        let first = session.lease_inodes(WIDE_FILES).await?;
        let inodes = first..first + u64::from(WIDE_FILES);
        let files = inodes.map(|ino| new_file(ino, wide_dir, format!("{ino:0255}")));
        session.commit(files.collect()).await?;

        let dfs = Dfs::connect(cluster.credentials_file("tenant")).await?;
        dfs.write("/tenant/fragmented", "x").await?;
        let fragmented_file = dfs.client().resolve(b"/tenant/fragmented").await?.ino.0;
        dfs.close().await;
        for doubling in 0..DOUBLINGS {
            let commit = self_clone(fragmented_file, 1 << doubling, 1);
            session.commit(vec![commit]).await?;
        }
        Ok(Self {
            deep_dir: deep_dir.context("a chain")?,
            wide_dir,
            fragmented_file,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ExpensiveRequest {
    OversizedClone,
    DeepMkdir,
    DeepGetAttr,
    DeepReservation,
    WideReadDir,
    ListFiles,
    FragmentedLayout,
    ManyPins,
}

impl ExpensiveRequest {
    const ALL: [Self; 8] = [
        Self::OversizedClone,
        Self::DeepMkdir,
        Self::DeepGetAttr,
        Self::DeepReservation,
        Self::WideReadDir,
        Self::ListFiles,
        Self::FragmentedLayout,
        Self::ManyPins,
    ];

    async fn send(self, session: &mut RawSession, inodes: ExpensiveInodes) -> Result<(), RpcError> {
        let session_id = session.id;
        match self {
            Self::OversizedClone => {
                let files = vec![self_clone(inodes.fragmented_file, 1 << DOUBLINGS, 64)];
                session.mutate(Op::Commit(v1::Commit { files })).await?;
            }
            Self::DeepMkdir => {
                let name = format!("{session_id}-{}", session.seq);
                session.mkdir(inodes.deep_dir, &name).await?;
            }
            Self::DeepGetAttr => {
                let ino = inodes.deep_dir;
                session.meta.get_attr(v1::GetAttrRequest { ino }).await?;
            }
            Self::DeepReservation => {
                let request = v1::ReserveNameRequest {
                    session_id,
                    reservation: Some(v1::NameReservation {
                        parent: inodes.deep_dir,
                        name: "reserved".into(),
                        ..Default::default()
                    }),
                    exclusive: true,
                };
                session.meta.reserve_name(request).await?;
            }
            Self::WideReadDir => {
                let request = v1::ReadDirRequest {
                    ino: inodes.wide_dir,
                    with_attrs: true,
                    ..Default::default()
                };
                session.meta.read_dir(request).await?;
            }
            Self::ListFiles => {
                let request = v1::ListFilesRequest::default();
                session.meta.list_files(request).await?;
            }
            Self::FragmentedLayout => {
                let request = v1::GetLayoutRequest {
                    ino: inodes.fragmented_file,
                    ..Default::default()
                };
                session.meta.get_layout(request).await?;
            }
            Self::ManyPins => {
                let request = v1::RenewSessionRequest {
                    session_id,
                    full: true,
                    pins: Some(v1::PinSet {
                        inodes: (1..=PINS).collect(),
                        uploads: Vec::new(),
                    }),
                    ..Default::default()
                };
                session.meta.renew_session(request).await?;
            }
        }
        Ok(())
    }
}

/// Runs `dfsctl` with a deadline that allows for other tests on the same CPUs.
fn time_command(cluster: &Cluster, args: &[&str]) -> Result<Duration> {
    let started = Instant::now();
    cluster.dfsctl_ok(&[&["--deadline", "60s", "--rpc-timeout", "30s"], args].concat())?;
    Ok(started.elapsed())
}

/// Returns the slowest of a few `mkdir`, and of a few `credential revoke`.
fn slowest_operations(cluster: &Cluster, phase: &str) -> Result<[Duration; 2]> {
    let neighbor = cluster.credentials_file("client").display().to_string();
    let mut slowest = [Duration::ZERO; 2];
    for round in 0..2 {
        let name = format!("{phase}-{round}");
        let unused = cluster.issue(&name, Role::Client, AccessScope::default())?;
        let id = Credentials::load(&unused)?.credential().id.to_string();
        let commands: [&[&str]; 2] = [
            &["--credentials", &neighbor, "mkdir", &format!("/{name}")],
            &["credential", "revoke", &id],
        ];
        for (command, slowest) in commands.into_iter().zip(&mut slowest) {
            *slowest = time_command(cluster, command)?.max(*slowest);
        }
    }
    Ok(slowest)
}

#[test(exclusive)]
#[ignore = "slow"]
fn expensive_requests_of_a_tenant_stop_neither_neighbors_nor_administrators() -> Result<()> {
    // Most renewals of the tenant are refused, and its attack must outlast them.
    let mut cluster = Cluster::builder()
        .meta_flag("--session-lease", "10m")
        .start()?;
    let credentials = add_tenant(&cluster, 4 << 30)?;
    let runtime = Runtime::new()?;
    let mut sessions = Vec::new();
    for number in 1..=CONNECTIONS {
        sessions.push(runtime.block_on(RawSession::open(&cluster, &credentials, number))?);
    }
    let inodes = runtime.block_on(ExpensiveInodes::create(&cluster, &mut sessions))?;
    let idle = slowest_operations(&cluster, "idle")?;

    let (outcomes, mut seen) = watch::channel(BTreeSet::new());
    for session in sessions {
        for (lane, request) in (1..).zip(ExpensiveRequest::ALL) {
            let mut session = session.clone();
            // The tasks of a session must not use the same sequence numbers.
            session.seq = lane << 32;
            let outcomes = outcomes.clone();
            runtime.spawn(async move {
                loop {
                    let error = request.send(&mut session, inodes).await.err();
                    let outcome = (request, error.map(|error| format!("{:?}", error.code)));
                    outcomes.send_if_modified(|outcomes| outcomes.insert(outcome));
                    // A request can fail without waiting, and the runtime must be able to stop.
                    tokio::task::yield_now().await;
                }
            });
        }
    }
    let aborted = (
        ExpensiveRequest::OversizedClone,
        Some("TooLarge".to_owned()),
    );
    runtime.block_on(async {
        let is_saturated = seen.wait_for(|outcomes| outcomes.contains(&aborted));
        tokio::time::timeout(CONNECT_TIMEOUT, is_saturated)
            .await
            .map(drop)
    })?;
    let busy = slowest_operations(&cluster, "busy")?;
    let tenant = credentials.credential().id.to_string();
    let own_revocation = time_command(&cluster, &["credential", "revoke", &tenant])?;
    drop(runtime);

    let peak_bytes = cluster.node("meta-1").peak_memory()?;
    eprintln!("outcomes: {:?}", *seen.borrow());
    eprintln!(
        "mkdir: {:.0?} when idle, {:.0?} under attack",
        idle[0], busy[0]
    );
    eprintln!(
        "credential revoke: {:.0?} when idle, {:.0?} under attack",
        idle[1], busy[1]
    );
    eprintln!("revoking the tenant: {own_revocation:.0?}");
    eprintln!("leader: peak {} MiB", peak_bytes / MIB);
    ensure!(
        peak_bytes < LEADER_MEMORY_MAX,
        "the leader needed {} MiB",
        peak_bytes / MIB
    );
    cluster.finish([])
}
