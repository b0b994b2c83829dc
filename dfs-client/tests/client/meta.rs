//! A fake metadata cluster: several listeners that share one state, one of which is the leader.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use dfs_common::{ErrorCode, FileId};
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{
        self,
        admin_service_server::{AdminService, AdminServiceServer},
        metadata_service_server::{MetadataService, MetadataServiceServer},
        mutate_request::Op,
    },
};
use dfs_rpc::transport;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// A concurrent change by another client.
type Change = Box<dyn FnOnce(&mut State) + Send>;
type RpcResult<T> = Result<Response<T>, Status>;

#[derive(Default)]
pub(crate) struct Meta {
    pub(crate) chunk_size: u32,
    pub(crate) state: Mutex<State>,
    /// Index of the leader.
    pub(crate) leader: AtomicUsize,
    pub(crate) term: AtomicU64,
    pub(crate) lease_ms: AtomicU64,
    /// Number of upcoming mutations that are applied but whose responses are lost.
    pub(crate) lose_responses: AtomicU32,
    /// The leader's time in nanoseconds since the Unix epoch; 0 leaves the field unset.
    pub(crate) now_ns: AtomicI64,
    /// Delay of mutation responses, in milliseconds.
    pub(crate) mutate_delay_ms: AtomicU64,
    /// There is no leader, and followers send no hint.
    pub(crate) no_leader: AtomicBool,
    pub(crate) addresses: Mutex<Vec<String>>,
}

#[derive(Default)]
pub(crate) struct State {
    next: u64,
    sessions: BTreeSet<u64>,
    /// The session that each client has opened last.
    clients: HashMap<Bytes, u64>,
    /// Locked inodes, with the numbers of the owners.
    pub(crate) locks: BTreeSet<(u64, u64)>,
    /// Makes unlock requests fail.
    pub(crate) fail_unlocks: bool,
    pub(crate) outcomes: HashMap<(u64, u64), Result<v1::MutateResponse, RpcError>>,
    /// Every mutation that was applied.
    pub(crate) applied: Vec<(u64, u64, Op)>,
    pub(crate) acked: u64,
    inodes: BTreeMap<u64, Inode>,
    names: BTreeMap<(u64, Vec<u8>), u64>,
    write_leases: HashMap<FileId, (u64, u64)>,
    /// Every committed version, by id.
    versions: HashMap<Bytes, v1::Layout>,
    pub(crate) chunks: HashMap<Bytes, v1::ChunkRef>,
    pub(crate) nodes: Vec<v1::NodeAddress>,
    pub(crate) renewals: Vec<v1::RenewSessionRequest>,
    pub(crate) pinned: BTreeSet<Bytes>,
    pub(crate) reports: Vec<v1::ReportCorruptionRequest>,
    pub(crate) replica_acks: Vec<v1::ReplicaAck>,
    /// Number of calls of each RPC.
    pub(crate) calls: HashMap<&'static str, u32>,
    pub(crate) allocate_error: Option<ErrorCode>,
    /// Simulates a client that unlinks each file as soon as it is committed.
    pub(crate) has_consumer: bool,
    /// Changes to apply, one after each directory listing.
    pub(crate) after_listings: VecDeque<Change>,
    placement_count: usize,
    /// The node that is the primary of every placement that contains it.
    pub(crate) preferred: Option<u32>,
}

#[derive(Clone)]
struct Inode {
    attr: v1::Attr,
    layout: Option<v1::Layout>,
}

/// One listener.
pub(crate) struct MetaNode {
    pub(crate) address: String,
    stop: CancellationToken,
    frozen: Arc<AtomicBool>,
}

#[derive(Clone)]
struct Service {
    number: usize,
    meta: Arc<Meta>,
    frozen: Arc<AtomicBool>,
}

impl Meta {
    pub(crate) fn new(chunk_size: u32, storage: Vec<v1::NodeAddress>) -> Arc<Self> {
        let root = Inode {
            attr: attr(1, v1::FileKind::Directory),
            layout: None,
        };
        let state = State {
            next: 1,
            inodes: [(1, root)].into(),
            nodes: storage,
            ..State::default()
        };
        Arc::new(Self {
            chunk_size,
            state: Mutex::new(state),
            term: AtomicU64::new(1),
            lease_ms: AtomicU64::new(60_000),
            ..Self::default()
        })
    }

    pub(crate) fn calls(&self, name: &str) -> u32 {
        self.state.lock().calls.get(name).copied().unwrap_or(0)
    }

    pub(crate) fn set_leader(&self, number: usize) {
        self.leader.store(number, Ordering::SeqCst);
        self.term.fetch_add(1, Ordering::SeqCst);
    }

    /// Expires all sessions and their write leases.
    pub(crate) fn expire_sessions(&self) {
        let mut state = self.state.lock();
        state.sessions.clear();
        state.write_leases.clear();
        state.pinned.clear();
    }

    /// Points a name in the root directory to another inode, or removes it.
    pub(crate) fn set_name(&self, name: &[u8], ino: Option<u64>) {
        let names = &mut self.state.lock().names;
        names.remove(&(1, name.to_vec()));
        ino.map(|ino| names.insert((1, name.to_vec()), ino));
    }

    pub(crate) fn layout(&self, ino: u64) -> Option<v1::Layout> {
        self.state
            .lock()
            .inodes
            .get(&ino)
            .and_then(|inode| inode.layout.clone())
    }

    pub(crate) fn chunks_of(&self, ino: u64) -> Vec<v1::ChunkRef> {
        self.layout(ino)
            .iter()
            .flat_map(layout_chunks)
            .cloned()
            .collect()
    }

    pub(crate) fn write_lease_count(&self) -> usize {
        self.state.lock().write_leases.len()
    }
}

impl MetaNode {
    pub(crate) async fn start(number: usize, meta: Arc<Meta>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback");
        let address = listener.local_addr().expect("bound").to_string();
        meta.addresses.lock().push(address.clone());
        let stop = CancellationToken::new();
        let frozen = Arc::new(AtomicBool::new(false));
        let service = Service {
            number,
            meta,
            frozen: frozen.clone(),
        };
        let server = transport::server()
            .add_service(MetadataServiceServer::new(service.clone()))
            .add_service(AdminServiceServer::new(service));
        let stopped = stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                served = server.serve_with_incoming(transport::incoming(listener)) => served.expect("serves"),
                () = stopped.cancelled() => {}
            }
        });
        Self {
            address,
            stop,
            frozen,
        }
    }

    /// Closes all connections and stops listening.
    pub(crate) fn kill(&self) {
        self.stop.cancel();
        self.frozen.store(true, Ordering::SeqCst);
    }

    /// Accepts requests but never responds.
    pub(crate) fn freeze(&self) {
        self.frozen.store(true, Ordering::SeqCst);
    }
}

fn attr(ino: u64, kind: v1::FileKind) -> v1::Attr {
    v1::Attr {
        ino,
        kind: kind.into(),
        mode: 0o644,
        nlink: 1,
        ..Default::default()
    }
}

fn layout_chunks(layout: &v1::Layout) -> &[v1::ChunkRef] {
    match &layout.kind {
        Some(v1::layout::Kind::Replicated(layout)) => &layout.chunks,
        None => &[],
    }
}

fn fail<T>(code: ErrorCode) -> Result<T, RpcError> {
    Err(code.into())
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn create_entry(
        &mut self,
        parent: u64,
        name: &Bytes,
        kind: v1::FileKind,
    ) -> Result<v1::MutateResponse, RpcError> {
        if self.names.contains_key(&(parent, name.to_vec())) {
            return fail(ErrorCode::AlreadyExists);
        }
        let ino = self.next_id();
        self.names.insert((parent, name.to_vec()), ino);
        let attr = attr(ino, kind);
        self.inodes.insert(
            ino,
            Inode {
                attr: attr.clone(),
                layout: None,
            },
        );
        Ok(v1::MutateResponse {
            attr: Some(attr),
            ..Default::default()
        })
    }

    /// Removes an entry and its inode.
    pub(crate) fn remove(&mut self, parent: u64, name: &[u8]) {
        let ino = self.names.remove(&(parent, name.to_vec())).expect("exists");
        self.inodes.remove(&ino);
    }

    /// Renames an entry of the root over an existing one.
    pub(crate) fn replace(&mut self, from: &[u8], parent: u64, name: &[u8]) {
        self.remove(parent, name);
        let ino = self.names.remove(&(1, from.to_vec())).expect("exists");
        self.names.insert((parent, name.to_vec()), ino);
    }

    fn open_write(
        &mut self,
        session: u64,
        ino: u64,
        nonce: &[u8],
    ) -> Result<v1::MutateResponse, RpcError> {
        let Some(inode) = self.inodes.get(&ino) else {
            return fail(ErrorCode::NotFound);
        };
        let attr = Some(inode.attr.clone());
        let file_id = FileId::from_nonce(nonce.try_into().expect("16 bytes"));
        self.write_leases.insert(file_id, (session, ino));
        Ok(v1::MutateResponse {
            attr,
            file_id: id_bytes(file_id.as_bytes()),
            ..Default::default()
        })
    }

    fn apply(
        &mut self,
        session: u64,
        chunk_size: u32,
        op: &Op,
    ) -> Result<v1::MutateResponse, RpcError> {
        match op {
            Op::Create(create) => {
                if let Some(ino) = self.names.get(&(create.parent, create.name.to_vec())) {
                    if create.exclusive {
                        return fail(ErrorCode::AlreadyExists);
                    }
                    let attr = Some(self.inodes[ino].attr.clone());
                    return Ok(v1::MutateResponse {
                        attr,
                        existed: true,
                        ..Default::default()
                    });
                }
                let response =
                    self.create_entry(create.parent, &create.name, v1::FileKind::File)?;
                let ino = response.attr.as_ref().map_or(0, |attr| attr.ino);
                self.inodes.get_mut(&ino).expect("created").attr.mode = create.mode;
                self.open_write(session, ino, &create.nonce)
            }
            Op::Mkdir(mkdir) => {
                self.create_entry(mkdir.parent, &mkdir.name, v1::FileKind::Directory)
            }
            Op::Unlink(unlink) => match self.names.remove(&(unlink.parent, unlink.name.to_vec())) {
                Some(_) => Ok(v1::MutateResponse::default()),
                None => fail(ErrorCode::NotFound),
            },
            Op::OpenWrite(open) => self.open_write(session, open.ino, &open.nonce),
            Op::AbortFile(abort) => {
                let id = FileId::from_slice(&abort.file_id).expect("the file id is valid");
                self.write_leases.remove(&id);
                Ok(v1::MutateResponse::default())
            }
            Op::CommitFile(commit) => self.commit(session, chunk_size, commit),

            Op::CommitChanges(changes) => self.commit_changes(session, chunk_size, changes),
            Op::SetAttr(set) => {
                let Some(inode) = self.inodes.get_mut(&set.ino) else {
                    return fail(ErrorCode::NotFound);
                };
                inode.attr.mtime_ns = set.mtime_ns.unwrap_or(inode.attr.mtime_ns);
                Ok(v1::MutateResponse {
                    attr: Some(inode.attr.clone()),
                    ..Default::default()
                })
            }
            _ => fail(ErrorCode::NotSupported),
        }
    }

    /// Commits changes on top of their base version. Idempotent.
    fn commit_changes(
        &mut self,
        session: u64,
        chunk_size: u32,
        changes: &v1::CommitChanges,
    ) -> Result<v1::MutateResponse, RpcError> {
        let lease = self
            .write_leases
            .get(&FileId::from_slice(&changes.file_id).expect("the file id is valid"));
        let Some((_, ino)) = lease.copied() else {
            return fail(ErrorCode::NoWriteLease);
        };
        let base = Some(&changes.base).filter(|base| base.iter().any(|byte| *byte != 0));
        let commit = self.expand_changes(
            changes,
            base.map(|id| self.versions[id].clone()),
            chunk_size,
        );
        let Inode { attr, layout } = &self.inodes[&ino];
        if layout.as_ref().map(|layout| &layout.file_id) != base {
            let chunk_ids: Vec<_> = commit.chunks.iter().map(|chunk| &chunk.chunk_id).collect();
            let is_repeated = layout.as_ref().is_some_and(|layout| {
                layout.size == commit.size
                    && layout_chunks(layout)
                        .iter()
                        .map(|chunk| &chunk.chunk_id)
                        .eq(chunk_ids)
            });
            let previous_response = v1::MutateResponse {
                attr: Some(attr.clone()),
                ..Default::default()
            };
            return if is_repeated {
                Ok(previous_response)
            } else {
                fail(ErrorCode::VersionConflict)
            };
        }
        if base.is_none() && !self.names.values().any(|named| *named == ino) {
            return fail(ErrorCode::AlreadyExists);
        }
        self.commit(session, chunk_size, &commit)
    }

    /// Expands an incremental commit into a full one.
    fn expand_changes(
        &self,
        changes: &v1::CommitChanges,
        base: Option<v1::Layout>,
        chunk_size: u32,
    ) -> v1::CommitFile {
        let v1::CommitChanges {
            file_id,
            size,
            chunks: changed,
            attrs: set,
            release_lease,
            ..
        } = changes.clone();
        let known = |chunk: v1::ChunkRef| {
            let v1::ChunkRef {
                chunk_id,
                length,
                sha256,
                ..
            } = chunk;
            v1::CommittedChunk {
                chunk_id,
                length,
                sha256,
                replicas: vec![],
                hole_run: 1,
            }
        };
        let mut chunks: Vec<_> = base
            .iter()
            .flat_map(layout_chunks)
            .cloned()
            .map(known)
            .collect();
        let count = usize::try_from(size.div_ceil(chunk_size.into())).expect("small");
        chunks.resize(count, known((&dfs_common::ChunkRef::HOLE).into()));
        for v1::ChangedChunk { index, chunk } in changed {
            let chunk = chunk.expect("a change has a chunk");
            let slots = index as usize..(index + chunk.hole_run) as usize;
            chunks[slots].fill(v1::CommittedChunk {
                hole_run: 1,
                ..chunk
            });
        }
        v1::CommitFile {
            file_id,
            size,
            chunks,
            attrs: set,
            release_lease,
        }
    }

    fn commit(
        &mut self,
        session: u64,
        chunk_size: u32,
        commit: &v1::CommitFile,
    ) -> Result<v1::MutateResponse, RpcError> {
        let lease_id = FileId::from_slice(&commit.file_id).expect("the file id is valid");
        let Some((owner, ino)) = self.write_leases.get(&lease_id).copied() else {
            return fail(ErrorCode::NoWriteLease);
        };
        assert_eq!(
            owner, session,
            "the committing session holds the write lease"
        );
        let mut chunks = Vec::new();
        for chunk in &commit.chunks {
            if chunk.chunk_id.iter().all(|byte| *byte == 0) {
                assert_eq!(chunk.length, 0, "a hole has no bytes");
                let holes = chunk.hole_run.max(1) as usize;
                chunks.extend(std::iter::repeat_n(
                    v1::ChunkRef::from(&dfs_common::ChunkRef::HOLE),
                    holes,
                ));
                continue;
            }
            let known = self
                .chunks
                .entry(chunk.chunk_id.clone())
                .or_insert_with(|| v1::ChunkRef {
                    chunk_id: chunk.chunk_id.clone(),
                    length: chunk.length,
                    sha256: chunk.sha256.clone(),
                    replicas: vec![],
                });
            assert_eq!(
                (known.length, &known.sha256),
                (chunk.length, &chunk.sha256),
                "chunks are immutable"
            );
            if !chunk.replicas.is_empty() {
                known.replicas.clone_from(&chunk.replicas);
            }
            assert!(!known.replicas.is_empty(), "unknown chunk");
            chunks.push(known.clone());
        }
        assert_eq!(
            chunks.len() as u64,
            commit.size.div_ceil(chunk_size.into()),
            "one chunk per slot"
        );
        let file_id = id_bytes(FileId::random().as_bytes());
        let layout = v1::Layout {
            file_id: file_id.clone(),
            size: commit.size,
            chunk_size,
            kind: Some(v1::layout::Kind::Replicated(v1::ReplicatedLayout {
                chunks,
                nodes: self.nodes.clone(),
            })),
        };
        let nlink = self.names.values().filter(|named| **named == ino).count();
        let inode = self.inodes.get_mut(&ino).expect("exists");
        if (nlink, commit.size) == (0, 0) && inode.layout.is_none() {
            return fail(ErrorCode::AlreadyExists);
        }
        inode.attr.nlink = u32::try_from(nlink).expect("few");
        inode.attr.size = commit.size;
        inode.attr.file_id = file_id;
        inode.attr.generation += 1;
        inode.attr.mtime_ns = commit
            .attrs
            .and_then(|set| set.mtime_ns)
            .unwrap_or(inode.attr.mtime_ns);
        self.versions.insert(layout.file_id.clone(), layout.clone());
        inode.layout = Some(layout);
        let attr = Some(inode.attr.clone());
        if self.has_consumer {
            self.names.retain(|_, named| *named != ino);
        }
        if commit.release_lease {
            self.write_leases.remove(&lease_id);
        }
        Ok(v1::MutateResponse {
            attr,
            ..Default::default()
        })
    }
}

impl Service {
    async fn enter(&self, name: &'static str) -> Result<MutexGuard<'_, State>, Status> {
        if self.frozen.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_secs(3600)).await;
        }
        let leader = self.meta.leader.load(Ordering::SeqCst);
        if leader != self.number || self.meta.no_leader.load(Ordering::SeqCst) {
            let hint = (!self.meta.no_leader.load(Ordering::SeqCst))
                .then(|| self.meta.addresses.lock()[leader].clone());
            return Err(RpcError {
                leader: hint,
                ..RpcError::from(ErrorCode::NotLeader)
            }
            .into());
        }
        let mut state = self.meta.state.lock();
        *state.calls.entry(name).or_insert(0) += 1;
        Ok(state)
    }
}

fn unsupported<T>() -> RpcResult<T> {
    Err(RpcError::from(ErrorCode::NotSupported).into())
}

#[tonic::async_trait]
impl MetadataService for Service {
    async fn open_session(
        &self,
        request: Request<v1::OpenSessionRequest>,
    ) -> RpcResult<v1::OpenSessionResponse> {
        let v1::OpenSessionRequest {
            client_id: client,
            pins,
            ..
        } = request.into_inner();
        let mut state = self.enter("open_session").await?;
        let open = state
            .clients
            .get(&client)
            .copied()
            .filter(|session| state.sessions.contains(session));
        let session_id = open.unwrap_or_else(|| {
            state.pinned = pins.into_iter().collect();
            state.next_id()
        });
        state.clients.insert(client, session_id);
        state.sessions.insert(session_id);
        let settings = v1::ClusterSettings {
            chunk_size: self.meta.chunk_size,
            replication: 3,
            write_quorum: 2,
        };
        Ok(Response::new(v1::OpenSessionResponse {
            session_id,
            lease_ms: self.meta.lease_ms.load(Ordering::SeqCst),
            cluster_id: id_bytes(&[7; 16]),
            settings: Some(settings),
            meta_addresses: Vec::new(),
            now_ns: self.meta.now_ns.load(Ordering::SeqCst),
        }))
    }

    async fn renew_session(
        &self,
        request: Request<v1::RenewSessionRequest>,
    ) -> RpcResult<v1::RenewSessionResponse> {
        let request = request.into_inner();
        let mut state = self.enter("renew_session").await?;
        if !state.sessions.contains(&request.session_id) {
            return Err(RpcError::from(ErrorCode::SessionExpired).into());
        }
        let term = self.meta.term.load(Ordering::SeqCst);
        let need_full = request.leader_term != term && !request.full;
        if request.full {
            state.pinned = request.pins.iter().cloned().collect();
        } else if !need_full {
            state.pinned.extend(request.pins.iter().cloned());
            state.pinned.retain(|id| !request.unpins.contains(id));
        }
        state.renewals.push(request);
        let lease_ms = self.meta.lease_ms.load(Ordering::SeqCst);
        Ok(Response::new(v1::RenewSessionResponse {
            leader_term: term,
            need_full,
            lease_ms,
            meta_addresses: Vec::new(),
            now_ns: self.meta.now_ns.load(Ordering::SeqCst),
        }))
    }

    async fn close_session(
        &self,
        request: Request<v1::CloseSessionRequest>,
    ) -> RpcResult<v1::CloseSessionResponse> {
        self.enter("close_session")
            .await?
            .sessions
            .remove(&request.into_inner().session_id);
        Ok(Response::new(v1::CloseSessionResponse {}))
    }

    async fn lookup(&self, request: Request<v1::LookupRequest>) -> RpcResult<v1::AttrResponse> {
        let request = request.into_inner();
        let state = self.enter("lookup").await?;
        let ino = state.names.get(&(request.parent, request.name.to_vec()));
        let attr = ino
            .map(|ino| state.inodes[ino].attr.clone())
            .ok_or(RpcError::from(ErrorCode::NotFound))?;
        Ok(Response::new(v1::AttrResponse { attr: Some(attr) }))
    }

    async fn get_attr(&self, request: Request<v1::GetAttrRequest>) -> RpcResult<v1::AttrResponse> {
        let state = self.enter("get_attr").await?;
        let inode = state
            .inodes
            .get(&request.into_inner().ino)
            .ok_or(RpcError::from(ErrorCode::NotFound))?;
        Ok(Response::new(v1::AttrResponse {
            attr: Some(inode.attr.clone()),
        }))
    }

    async fn read_dir(
        &self,
        request: Request<v1::ReadDirRequest>,
    ) -> RpcResult<v1::ReadDirResponse> {
        let parent = request.into_inner().ino;
        let mut state = self.enter("read_dir").await?;
        if !state.inodes.contains_key(&parent) {
            return Err(RpcError::from(ErrorCode::NotFound).into());
        }
        let names = state.names.iter().filter(|((dir, _), _)| *dir == parent);
        let entries = names.map(|((_, name), ino)| {
            let attr = state.inodes[ino].attr.clone();
            v1::DirEntry {
                name: name.clone().into(),
                ino: *ino,
                kind: attr.kind,
                attr: Some(attr),
            }
        });
        let page = v1::ReadDirResponse {
            entries: entries.collect(),
            end: true,
            parent: 1,
        };
        if let Some(change) = state.after_listings.pop_front() {
            change(&mut state);
        }
        Ok(Response::new(page))
    }
    async fn read_link(&self, _: Request<v1::ReadLinkRequest>) -> RpcResult<v1::ReadLinkResponse> {
        unsupported()
    }
    async fn get_xattr(&self, _: Request<v1::GetXattrRequest>) -> RpcResult<v1::GetXattrResponse> {
        unsupported()
    }
    async fn list_xattr(
        &self,
        request: Request<v1::ListXattrRequest>,
    ) -> RpcResult<v1::ListXattrResponse> {
        let state = self.enter("list_xattr").await?;
        state
            .inodes
            .get(&request.into_inner().ino)
            .ok_or(RpcError::from(ErrorCode::NotFound))?;
        Ok(Response::new(v1::ListXattrResponse::default()))
    }
    async fn lock(&self, request: Request<v1::LockRequest>) -> RpcResult<v1::LockResponse> {
        let request = request.into_inner();
        let lock = request.lock.expect("the request contains a lock");
        let mut state = self.enter("lock").await?;
        if request.action() != v1::LockAction::Unlock {
            state.locks.insert((lock.ino, lock.owner));
        } else if state.fail_unlocks {
            return Err(RpcError::from(ErrorCode::Internal).into());
        } else {
            state.locks.remove(&(lock.ino, lock.owner));
        }
        Ok(Response::new(v1::LockResponse::default()))
    }

    async fn watch(&self, _: Request<v1::WatchRequest>) -> RpcResult<v1::WatchResponse> {
        unsupported()
    }
    async fn stat_fs(&self, _: Request<v1::StatFsRequest>) -> RpcResult<v1::StatFsResponse> {
        unsupported()
    }

    async fn mutate(&self, request: Request<v1::MutateRequest>) -> RpcResult<v1::MutateResponse> {
        let request = request.into_inner();
        let outcome = {
            let mut state = self.enter("mutate").await?;
            let state = &mut *state;
            if !state.sessions.contains(&request.session_id) {
                return Err(RpcError::from(ErrorCode::SessionExpired).into());
            }
            let key = (request.session_id, request.seq);
            assert!(
                request.seq > request.acked,
                "an acknowledged sequence number is not reused"
            );
            state.acked = state.acked.max(request.acked);
            match state.outcomes.get(&key) {
                Some(outcome) => outcome.clone(),
                None => {
                    let op = request.op.expect("the request contains an operation");
                    let outcome = state.apply(request.session_id, self.meta.chunk_size, &op);
                    state.applied.push((key.0, key.1, op));
                    state.outcomes.insert(key, outcome.clone());
                    outcome
                }
            }
        };
        tokio::time::sleep(Duration::from_millis(
            self.meta.mutate_delay_ms.load(Ordering::SeqCst),
        ))
        .await;
        let lose = |left: u32| left.checked_sub(1);
        if self
            .meta
            .lose_responses
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, lose)
            .is_ok()
        {
            return Err(Status::unavailable("the connection broke"));
        }
        Ok(Response::new(v1::MutateResponse {
            now_ns: self.meta.now_ns.load(Ordering::SeqCst),
            ..outcome?
        }))
    }

    async fn get_file(
        &self,
        request: Request<v1::GetFileRequest>,
    ) -> RpcResult<v1::GetFileResponse> {
        let Some(v1::get_file_request::By::Ino(ino)) = request.into_inner().by else {
            return unsupported();
        };
        let state = self.enter("get_file").await?;
        let inode = state
            .inodes
            .get(&ino)
            .ok_or(RpcError::from(ErrorCode::NotFound))?
            .clone();
        let layout = inode.layout.ok_or(RpcError::from(ErrorCode::NotFound))?;
        Ok(Response::new(v1::GetFileResponse {
            attr: Some(inode.attr),
            layout: Some(layout),
        }))
    }

    async fn allocate_chunks(
        &self,
        request: Request<v1::AllocateChunksRequest>,
    ) -> RpcResult<v1::AllocateChunksResponse> {
        let request = request.into_inner();
        let mut state = self.enter("allocate_chunks").await?;
        if let Some(code) = state.allocate_error {
            return Err(RpcError::from(code).into());
        }
        let usable: Vec<u32> = state
            .nodes
            .iter()
            .map(|node| node.node_id)
            .filter(|id| !request.avoid.contains(id))
            .collect();
        if usable.len() < 2 {
            return Err(RpcError::from(ErrorCode::NotEnoughNodes).into());
        }
        let mut placements = Vec::new();
        for _ in 0..request.count {
            state.placement_count += 1;
            let mut nodes: Vec<u32> = (0..usable.len().min(3))
                .map(|i| usable[(state.placement_count + i) % usable.len()])
                .collect();
            nodes.sort_by_key(|node| Some(*node) != state.preferred);
            placements.push(v1::Placement { nodes });
        }
        let nodes = state.nodes.clone();
        Ok(Response::new(v1::AllocateChunksResponse {
            placements,
            nodes,
            valid_ms: 10_000,
            write_quorum: 2,
        }))
    }

    async fn get_chunk_locations(
        &self,
        request: Request<v1::GetChunkLocationsRequest>,
    ) -> RpcResult<v1::GetChunkLocationsResponse> {
        let state = self.enter("get_chunk_locations").await?;
        let chunks = request
            .into_inner()
            .chunk_ids
            .iter()
            .filter_map(|id| state.chunks.get(id).cloned())
            .collect();
        Ok(Response::new(v1::GetChunkLocationsResponse {
            chunks,
            nodes: state.nodes.clone(),
        }))
    }

    async fn list_files(
        &self,
        _: Request<v1::ListFilesRequest>,
    ) -> RpcResult<v1::ListFilesResponse> {
        unsupported()
    }

    async fn report_corruption(
        &self,
        request: Request<v1::ReportCorruptionRequest>,
    ) -> RpcResult<v1::ReportCorruptionResponse> {
        self.enter("report_corruption")
            .await?
            .reports
            .push(request.into_inner());
        Ok(Response::new(v1::ReportCorruptionResponse {}))
    }

    async fn register_node(
        &self,
        _: Request<v1::RegisterNodeRequest>,
    ) -> RpcResult<v1::RegisterNodeResponse> {
        unsupported()
    }
    async fn deregister_node(
        &self,
        _: Request<v1::DeregisterNodeRequest>,
    ) -> RpcResult<v1::DeregisterNodeResponse> {
        unsupported()
    }
    async fn node_starting(
        &self,
        _: Request<v1::NodeStartingRequest>,
    ) -> RpcResult<v1::NodeStartingResponse> {
        unsupported()
    }
    async fn heartbeat(
        &self,
        _: Request<v1::HeartbeatRequest>,
    ) -> RpcResult<v1::HeartbeatResponse> {
        unsupported()
    }
    async fn commit_chunk(
        &self,
        request: Request<v1::CommitChunkRequest>,
    ) -> RpcResult<v1::CommitChunkResponse> {
        self.enter("commit_chunk")
            .await?
            .replica_acks
            .extend(request.into_inner().acks);
        Ok(Response::new(v1::CommitChunkResponse {}))
    }
    async fn report_repair_result(
        &self,
        _: Request<v1::ReportRepairResultRequest>,
    ) -> RpcResult<v1::ReportRepairResultResponse> {
        unsupported()
    }
}

#[tonic::async_trait]
impl AdminService for Service {
    async fn cluster_status(
        &self,
        _: Request<v1::ClusterStatusRequest>,
    ) -> RpcResult<v1::ClusterStatusResponse> {
        let state = self.enter("cluster_status").await?;
        let nodes = state.nodes.iter().map(|node| v1::NodeStatus {
            node_id: node.node_id,
            address: node.address.clone(),
            state: node.state,
            ..Default::default()
        });
        Ok(Response::new(v1::ClusterStatusResponse {
            nodes: nodes.collect(),
            ..Default::default()
        }))
    }
    async fn meta_status(
        &self,
        _: Request<v1::MetaStatusRequest>,
    ) -> RpcResult<v1::MetaStatusResponse> {
        let name = format!("meta-{}", self.number + 1);
        Ok(Response::new(v1::MetaStatusResponse {
            name,
            ..Default::default()
        }))
    }
    async fn trigger_snapshot(
        &self,
        _: Request<v1::TriggerSnapshotRequest>,
    ) -> RpcResult<v1::TriggerSnapshotResponse> {
        unsupported()
    }
    async fn list_trash(
        &self,
        _: Request<v1::ListTrashRequest>,
    ) -> RpcResult<v1::ListTrashResponse> {
        unsupported()
    }
    async fn empty_trash(
        &self,
        _: Request<v1::EmptyTrashRequest>,
    ) -> RpcResult<v1::EmptyTrashResponse> {
        unsupported()
    }
    async fn trash_retention(
        &self,
        _: Request<v1::TrashRetentionRequest>,
    ) -> RpcResult<v1::TrashRetentionResponse> {
        unsupported()
    }
    async fn repair_status(
        &self,
        _: Request<v1::RepairStatusRequest>,
    ) -> RpcResult<v1::RepairStatusResponse> {
        unsupported()
    }
    async fn repair_queue(
        &self,
        _: Request<v1::RepairQueueRequest>,
    ) -> RpcResult<v1::RepairQueueResponse> {
        unsupported()
    }
    async fn repair_now(
        &self,
        _: Request<v1::RepairNowRequest>,
    ) -> RpcResult<v1::RepairNowResponse> {
        unsupported()
    }
    async fn set_repair_limits(
        &self,
        _: Request<v1::SetRepairLimitsRequest>,
    ) -> RpcResult<v1::SetRepairLimitsResponse> {
        unsupported()
    }
    async fn set_replication(
        &self,
        _: Request<v1::SetReplicationRequest>,
    ) -> RpcResult<v1::SetReplicationResponse> {
        unsupported()
    }
    async fn scrub_status(
        &self,
        _: Request<v1::ScrubStatusRequest>,
    ) -> RpcResult<v1::ScrubStatusResponse> {
        unsupported()
    }
    async fn control_scrub(
        &self,
        _: Request<v1::ControlScrubRequest>,
    ) -> RpcResult<v1::ControlScrubResponse> {
        unsupported()
    }
    async fn file_users(
        &self,
        _: Request<v1::FileUsersRequest>,
    ) -> RpcResult<v1::FileUsersResponse> {
        unsupported()
    }
    async fn list_events(
        &self,
        _: Request<v1::ListEventsRequest>,
    ) -> RpcResult<v1::ListEventsResponse> {
        unsupported()
    }
    async fn change_node(
        &self,
        _: Request<v1::ChangeNodeRequest>,
    ) -> RpcResult<v1::ChangeNodeResponse> {
        unsupported()
    }
    async fn rebalance(
        &self,
        _: Request<v1::RebalanceRequest>,
    ) -> RpcResult<v1::RebalanceResponse> {
        unsupported()
    }
    type AddMetaNodeStream = tokio_stream::Empty<Result<v1::MembershipProgress, Status>>;
    async fn add_meta_node(
        &self,
        _: Request<v1::AddMetaNodeRequest>,
    ) -> RpcResult<Self::AddMetaNodeStream> {
        unsupported()
    }
    async fn remove_meta_node(
        &self,
        _: Request<v1::RemoveMetaNodeRequest>,
    ) -> RpcResult<v1::RemoveMetaNodeResponse> {
        unsupported()
    }
    async fn transfer_leader(
        &self,
        _: Request<v1::TransferLeaderRequest>,
    ) -> RpcResult<v1::TransferLeaderResponse> {
        unsupported()
    }
    type BackupStream = tokio_stream::Empty<Result<v1::BackupPart, Status>>;
    async fn backup(&self, _: Request<v1::BackupRequest>) -> RpcResult<Self::BackupStream> {
        unsupported()
    }
    async fn finish_restore(
        &self,
        _: Request<v1::FinishRestoreRequest>,
    ) -> RpcResult<v1::FinishRestoreResponse> {
        unsupported()
    }
}
