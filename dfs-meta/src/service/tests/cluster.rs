//! Test fixtures: an in-process metadata node and a raw gRPC client.

use std::{collections::BTreeMap, path::Path, time::Duration};

use dfs_fsm::Command;
use dfs_proto::{
    convert::{capability_to_wire, chunk_id, id_bytes, pins_to_wire},
    status::RpcError,
    v1::{
        self, admin_service_client::AdminServiceClient, commit_result,
        metadata_service_client::MetadataServiceClient, mutate_request, reserve_name_response,
    },
};
use dfs_raft::{RaftHandle, RaftNode, RaftSettings};
use dfs_rpc::{
    security::{CapabilityKeys, Credentials, DataEncryption, Dialer, Grant},
    transport::{self, Channel},
};
use dfs_types::{
    ChunkId, CredentialId, ErrorCode, InodeId, UploadId,
    commit::{FileCommit, NewLink},
    credential::{AccessScope, Role},
    id::Pin,
};
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use crate::{
    leader::{self, LeaderSettings, RepairSettings},
    service::nodes::bound_incarnation,
    test_support::{append_chunks, issue, issuer, listen_as, new_file, raft_settings},
};

pub(super) const CHUNK_SIZE: u32 = 64 << 10;

/// Settings with short intervals. Nodes and sessions never time out, because fake storage nodes
/// send heartbeats and test clients renew only on demand.
pub(super) fn fast_settings() -> LeaderSettings {
    LeaderSettings {
        tick: Duration::from_millis(20),
        heartbeat: Duration::from_millis(200),
        renewal: Duration::from_millis(50),
        gc_grace: Duration::from_millis(50),
        orphan_grace: Duration::from_millis(300),
        trim_grace: Duration::from_millis(50),
        repair: RepairSettings {
            grace: Duration::from_millis(100),
            job_timeout: Duration::from_millis(400),
            backoff: Duration::from_millis(50),
            ..RepairSettings::default()
        },
        ..no_failure_detection()
    }
}

/// The default settings, except that silent nodes and sessions stay alive however long a test
/// takes.
pub(super) fn no_failure_detection() -> LeaderSettings {
    LeaderSettings {
        suspect: Duration::from_secs(3600),
        dead: Duration::from_secs(7200),
        session_lease: Duration::from_hours(1),
        ..LeaderSettings::default()
    }
}

/// Settings for tests that wait for unresponsive nodes to be declared dead.
pub(super) fn fast_failure_detection() -> LeaderSettings {
    LeaderSettings {
        suspect: Duration::from_millis(700),
        dead: Duration::from_millis(1500),
        ..fast_settings()
    }
}

/// A running metadata node.
pub(super) struct TestCluster {
    controller: leader::Controller,
    node: RaftNode,
    address: String,
    meta_credentials: Credentials,
    admin_credentials: Credentials,
    /// By the number of the fake storage node.
    storage_credentials: Mutex<BTreeMap<u8, Credentials>>,
    cancel: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
    _temp: tempfile::TempDir,
}

impl TestCluster {
    pub(super) async fn start(settings: LeaderSettings) -> Self {
        Self::start_from(None, settings).await
    }

    /// Like [`Self::start`], for a cluster that raises its feature version to the latest one.
    pub(super) async fn start_with_all_features(settings: LeaderSettings) -> Self {
        Self::start_node(None, settings, dfs_fsm::FEATURE_VERSION_MAX).await
    }

    /// Restores a backup first, if there is one.
    pub(super) async fn start_from(backup: Option<&Path>, settings: LeaderSettings) -> Self {
        Self::start_node(backup, settings, 1).await
    }

    async fn start_node(
        backup: Option<&Path>,
        settings: LeaderSettings,
        feature_version_max: u32,
    ) -> Self {
        let temp = tempfile::tempdir().expect("temporary directory is created");
        let dir = temp.path().to_owned();
        let (me, listener) = listen_as(1).await;
        let address = me.address.clone();
        if let Some(backup) = backup {
            dfs_raft::restore(backup, &dir, &me, None, None)
                .await
                .expect("backup is restored");
        }
        let raft_settings = RaftSettings {
            cluster: dfs_fsm::ClusterSettings {
                chunk_size: CHUNK_SIZE,
                replication: 3,
                write_quorum: 2,
            },
            feature_version_max,
            ..raft_settings(me, dir)
        };
        let credentials = issue("meta-1", Role::Meta);
        let node = RaftNode::start(raft_settings, credentials.clone())
            .await
            .expect("starts");
        let cancel = CancellationToken::new();
        let controller = leader::Controller::new(node.handle(), settings);
        let tasks = vec![
            serve(listener, &node, controller.clone(), &cancel),
            tokio::spawn(leader::run(controller.clone(), cancel.clone())),
        ];
        let cluster = Self {
            controller,
            node,
            address,
            meta_credentials: credentials,
            admin_credentials: issue("admin", Role::Admin),
            storage_credentials: Mutex::default(),
            cancel,
            tasks,
            _temp: temp,
        };
        let handle = cluster.node.handle();
        for _ in 0..12_000 {
            let is_formed = handle
                .read_linearizable(|state| state.cluster().id().is_some())
                .await;
            // A leader that began after `add_storage` would wait for those nodes to report.
            if is_formed == Ok(true) && cluster.controller.try_leader().is_ok() {
                return cluster;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the cluster is not formed: {:?}", handle.status());
    }

    pub(super) fn controller(&self) -> &leader::Controller {
        &self.controller
    }

    pub(super) fn raft(&self) -> RaftHandle {
        self.node.handle()
    }

    /// Registers `count` storage nodes with ids from 1. They send no heartbeats.
    pub(super) async fn add_storage(&self, count: u8) {
        for n in 1..=count {
            let register = Command::RegisterNode(v1::RegisterNodeRequest {
                node_uuid: id_bytes(&[n; 16]),
                name: format!("storage-{n}"),
                address: format!("host-{n}:1"),
                rack: String::new(),
                capacity_bytes: 1 << 30,
                incarnation: bound_incarnation(self.storage_credentials(n).credential().id, 1),
                ..Default::default()
            });
            self.raft()
                .propose(register)
                .await
                .expect("command is committed")
                .expect("registers");
        }
    }

    pub(super) fn address(&self) -> String {
        self.address.clone()
    }

    /// Returns the credentials of the metadata node. Nothing refreshes them.
    pub(super) fn meta_credentials(&self) -> &Credentials {
        &self.meta_credentials
    }

    /// Returns the credentials that [`Self::channel`], [`Self::meta`] and [`Self::admin`] use.
    pub(super) fn admin_credentials(&self) -> &Credentials {
        &self.admin_credentials
    }

    /// Issues a new client credential.
    pub(super) fn client_credentials(&self, scope: AccessScope) -> Credentials {
        issuer()
            .issue("client", Role::Client, scope, vec![self.address()])
            .expect("name is valid")
    }

    /// Returns the credentials of the fake storage node `storage-{n}`; always the same ones.
    pub(super) fn storage_credentials(&self, n: u8) -> Credentials {
        let mut issued = self.storage_credentials.lock();
        let credentials = issued
            .entry(n)
            .or_insert_with(|| issue(&format!("storage-{n}"), Role::Storage));
        credentials.clone()
    }

    pub(super) fn channel_as(&self, credentials: &Credentials) -> Channel {
        let dialer = Dialer::to_meta(credentials);
        transport::connect(&self.address(), &dialer, Duration::from_secs(1))
            .expect("address is valid")
    }

    /// Serves this node's state with another controller on another port. Returns a channel to it.
    pub(super) async fn serve_again(
        &self,
        controller: leader::Controller,
        caller: &Credentials,
    ) -> Channel {
        let (me, listener) = listen_as(1).await;
        serve(listener, &self.node, controller, &self.cancel);
        transport::connect(
            &me.address,
            &Dialer::to_meta(caller),
            Duration::from_secs(1),
        )
        .expect("address is valid")
    }

    pub(super) fn meta_as(&self, credentials: &Credentials) -> MetadataServiceClient<Channel> {
        MetadataServiceClient::new(self.channel_as(credentials))
    }

    /// Returns a client with the credentials of the fake storage node `storage-{n}`.
    pub(super) fn storage(&self, n: u8) -> MetadataServiceClient<Channel> {
        self.meta_as(&self.storage_credentials(n))
    }

    /// Returns a channel with the administrator's credentials.
    pub(super) fn channel(&self) -> Channel {
        self.channel_as(&self.admin_credentials)
    }

    pub(super) fn meta(&self) -> MetadataServiceClient<Channel> {
        MetadataServiceClient::new(self.channel())
    }

    pub(super) fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel())
    }

    /// Makes a backup of the metadata.
    pub(super) async fn backup(&self) -> Vec<u8> {
        let mut parts = self
            .admin()
            .backup(v1::BackupRequest { hold_s: 3600 })
            .await
            .expect("begins")
            .into_inner();
        let mut bytes = Vec::new();
        while let Some(part) = parts.message().await.expect("backup stream does not fail") {
            bytes.extend_from_slice(&part.data);
        }
        bytes
    }

    pub(super) async fn status(&self) -> v1::ClusterStatusResponse {
        let mut admin = AdminServiceClient::new(self.channel());
        admin
            .cluster_status(v1::ClusterStatusRequest {})
            .await
            .expect("responds")
            .into_inner()
    }

    /// Waits until a storage node is in the given state.
    pub(super) async fn wait_for_node_state(&self, id: u32, state: v1::NodeState) {
        for _ in 0..12_000 {
            let nodes = self.status().await.nodes;
            if nodes
                .iter()
                .any(|node| node.node_id == id && node.state == state as i32)
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!(
            "timed out waiting for node {id} to be {state:?}: {:?}",
            self.status().await
        );
    }

    pub(super) async fn meta_status(&self) -> v1::MetaStatusResponse {
        let mut admin = AdminServiceClient::new(self.channel());
        admin
            .meta_status(v1::MetaStatusRequest {})
            .await
            .expect("responds")
            .into_inner()
    }

    pub(super) async fn stop(self) {
        self.cancel.cancel();
        for task in self.tasks {
            tokio::time::timeout(Duration::from_secs(5), task)
                .await
                .expect("task stops within the timeout")
                .expect("task does not panic");
        }
        self.node.stop().await;
    }
}

/// Serves all services until `cancel` is cancelled.
fn serve(
    listener: TcpListener,
    node: &RaftNode,
    controller: leader::Controller,
    cancel: &CancellationToken,
) -> JoinHandle<()> {
    let raft = node.handle();
    let incoming = transport::incoming(listener, raft.credentials(), DataEncryption::On);
    let metrics = dfs_process::metrics::RpcMetricsLayer::new(&mut dfs_process::metrics::registry());
    let router = crate::service::router(
        raft,
        controller,
        node.service(cancel.clone()),
        metrics,
        cancel.clone(),
    );
    let serving = transport::server().serve_with_incoming_shutdown(
        router,
        incoming,
        cancel.clone().cancelled_owned(),
    );
    tokio::spawn(async { serving.await.expect("serves") })
}

/// Returns the error code of a request that must fail.
pub(super) fn code<T: std::fmt::Debug>(result: Result<Response<T>, Status>) -> ErrorCode {
    RpcError::from(result.expect_err("request is rejected")).code
}

/// A client of the cluster.
pub(super) struct TestClient {
    pub(super) meta: MetadataServiceClient<Channel>,
    pub(super) session: u64,
    credential: CredentialId,
    seq: u64,
    /// Unused inode numbers of its lease.
    inodes: std::ops::Range<u64>,
    /// By inode number. Every renewal lists them.
    pub(super) reservations: BTreeMap<u64, v1::NameReservation>,
    /// The term and the incarnation of the leader that answered the last renewal.
    leader: (u64, u64),
}

impl TestClient {
    pub(super) async fn open(cluster: &TestCluster, id: u8) -> Self {
        Self::open_with(cluster, id, &[]).await
    }

    /// Opens a session with `pins` carried over from an earlier session.
    pub(super) async fn open_with(cluster: &TestCluster, id: u8, pins: &[Pin]) -> Self {
        Self::open_on(cluster, cluster.admin_credentials(), id, pins).await
    }

    /// Opens a session with other credentials than the administrator's.
    pub(super) async fn open_as(cluster: &TestCluster, credentials: &Credentials, id: u8) -> Self {
        Self::open_on(cluster, credentials, id, &[]).await
    }

    async fn open_on(
        cluster: &TestCluster,
        credentials: &Credentials,
        id: u8,
        pins: &[Pin],
    ) -> Self {
        let mut meta = cluster.meta_as(credentials);
        let request = v1::OpenSessionRequest {
            client_id: vec![id; 16].into(),
            description: format!("test {id}"),
            pins: Some(pins_to_wire(pins.iter().copied())),
        };
        let session = meta
            .open_session(request)
            .await
            .expect("opens")
            .into_inner()
            .session_id;
        Self {
            meta,
            session,
            credential: credentials.credential().id,
            seq: 0,
            inodes: 0..0,
            reservations: BTreeMap::new(),
            leader: (0, 0),
        }
    }

    /// Sends a mutation. Chunks without a capability get the receipt that a storage node would
    /// issue.
    pub(super) async fn send(
        &mut self,
        seq: u64,
        mut op: mutate_request::Op,
    ) -> Result<v1::MutateResponse, RpcError> {
        if let mutate_request::Op::Commit(commit) = &mut op {
            let keys = CapabilityKeys::new(&issuer().bundle().capability_keys);
            let chunks = commit.files.iter_mut().flat_map(|file| &mut file.chunks);
            for chunk in chunks.filter(|chunk| chunk.capability.is_empty()) {
                let grant = Grant::Chunk(chunk_id(&chunk.chunk_id).expect("valid"));
                chunk.capability = capability_to_wire(keys.issue(self.credential, grant, i64::MAX));
            }
        }
        let request = v1::MutateRequest {
            session_id: self.session,
            seq,
            acked: 0,
            op: Some(op),
        };
        self.meta
            .mutate(request)
            .await
            .map(Response::into_inner)
            .map_err(RpcError::from)
    }

    pub(super) async fn mutate(
        &mut self,
        op: mutate_request::Op,
    ) -> Result<v1::MutateResponse, RpcError> {
        self.seq += 1;
        self.send(self.seq, op).await
    }

    /// Begins a term, acknowledges the recalls up to `acked`, and returns the next ones at once.
    pub(super) async fn renew_leases(
        &mut self,
        holder: u64,
        acked: u64,
    ) -> v1::RenewLeasesResponse {
        let request = v1::RenewLeasesRequest {
            session_id: self.session,
            holder,
            acked,
            wants_term: true,
            ..Default::default()
        };
        let response = self.meta.renew_leases(request).await;
        response.expect("renews").into_inner()
    }

    pub(super) async fn allocate_inode(&mut self) -> InodeId {
        if self.inodes.is_empty() {
            let lease = mutate_request::Op::LeaseInodes(v1::LeaseInodes { count: 1024 });
            let first = self.mutate(lease).await.expect("leases").first_ino;
            self.inodes = first..first + 1024;
        }
        InodeId(self.inodes.next().expect("not empty"))
    }

    /// Reserves a name in the root directory exclusively.
    pub(super) async fn reserve(&mut self, name: &str) -> Result<InodeId, ErrorCode> {
        let reservation = v1::NameReservation {
            parent: InodeId::ROOT.0,
            name: name.to_owned().into(),
            ino: self.allocate_inode().await.0,
            ..Default::default()
        };
        let request = v1::ReserveNameRequest {
            session_id: self.session,
            reservation: Some(reservation),
            exclusive: true,
        };
        let response = self.meta.reserve_name(request).await;
        let response = response.map_err(|status| RpcError::from(status).code)?;
        let Some(reserve_name_response::Result::Reserved(granted)) = response.into_inner().result
        else {
            panic!("an exclusive request must not open an existing file");
        };
        let ino = granted.ino;
        self.reservations.insert(ino, granted);
        Ok(InodeId(ino))
    }

    /// Reserves a name in the root directory, and returns a pinned upload for the file.
    pub(super) async fn create(&mut self, name: &str) -> UploadId {
        let upload = UploadId::generate(self.reserve(name).await.expect("reserves"));
        self.renew(false, &[Pin::Upload(upload)], &[]).await;
        upload
    }

    pub(super) async fn abandon(&mut self, inodes: &[InodeId], uploads: &[UploadId]) {
        self.reservations
            .retain(|ino, _| !inodes.contains(&InodeId(*ino)));
        let request = v1::AbandonRequest {
            session_id: self.session,
            reservations: inodes.iter().map(|ino| ino.0).collect(),
            uploads: uploads.iter().map(|id| id_bytes(id.as_bytes())).collect(),
        };
        self.meta.abandon(request).await.expect("abandons");
    }

    /// Commits a single-chunk file with the given replicas.
    pub(super) async fn commit(&mut self, file: UploadId, chunk: ChunkId, replicas: &[u32]) {
        self.try_commit(file, chunk, replicas)
            .await
            .expect("commits");
    }

    pub(super) async fn try_commit(
        &mut self,
        file: UploadId,
        chunk: ChunkId,
        replicas: &[u32],
    ) -> Result<(), RpcError> {
        self.commit_chunks(file, &[chunk], replicas).await
    }

    /// Creates the file of `upload` with these chunks, or replaces its content, and unpins the
    /// upload.
    pub(super) async fn commit_chunks(
        &mut self,
        upload: UploadId,
        chunks: &[ChunkId],
        replicas: &[u32],
    ) -> Result<(), RpcError> {
        let ino = upload.ino();
        let file = match self.reservations.get(&ino.0) {
            Some(reserved) => new_file(ino, InodeId::ROOT, &reserved.name, NewLink::Exclusive),
            None => FileCommit {
                replace: true,
                ..FileCommit::new(ino)
            },
        };
        let response = self
            .mutate(commit(&[append_chunks(file, chunks, replicas)]))
            .await?;
        assert_eq!(commit_results(&response), [Ok(ino)], "{response:?}");
        self.reservations.remove(&ino.0);
        self.renew(false, &[], &[Pin::Upload(upload)]).await;
        Ok(())
    }

    pub(super) async fn lookup(&mut self, name: &str) -> Result<v1::Attr, ErrorCode> {
        let request = v1::LookupRequest {
            parent: InodeId::ROOT.0,
            name: name.to_owned().into(),
            ..Default::default()
        };
        let found = self
            .meta
            .lookup(request)
            .await
            .map_err(|status| RpcError::from(status).code)?;
        Ok(found.into_inner().attr.expect("an entry has attributes"))
    }

    pub(super) async fn renew(
        &mut self,
        full: bool,
        pins: &[Pin],
        unpins: &[Pin],
    ) -> v1::RenewSessionResponse {
        let request = v1::RenewSessionRequest {
            session_id: self.session,
            full,
            pins: Some(pins_to_wire(pins.iter().copied())),
            unpins: Some(pins_to_wire(unpins.iter().copied())),
            reservations: self.reservations.values().cloned().collect(),
            leader_term: self.leader.0,
            leader_incarnation: self.leader.1,
            ..Default::default()
        };
        let response = self.meta.renew_session(request).await;
        let response = response.expect("renews").into_inner();
        self.leader = (response.leader_term, response.leader_incarnation);
        response
    }
}

pub(super) fn commit(files: &[FileCommit]) -> mutate_request::Op {
    let files = files.iter().map(Into::into).collect();
    mutate_request::Op::Commit(v1::Commit { files })
}

/// Returns the inode or the error of each file of a commit.
pub(super) fn commit_results(response: &v1::MutateResponse) -> Vec<Result<InodeId, ErrorCode>> {
    let results = response.commits.iter().map(|file| file.result.as_ref());
    results
        .map(|result| match result.expect("present") {
            commit_result::Result::Attr(attr) => Ok(InodeId(attr.ino)),
            commit_result::Result::Error(error) => {
                Err(ErrorCode::from_wire(error.code).expect("known"))
            }
        })
        .collect()
}

pub(super) fn mkdir(name: &str) -> mutate_request::Op {
    mutate_request::Op::Mkdir(v1::Mkdir {
        parent: InodeId::ROOT.0,
        name: name.to_owned().into(),
        mode: 0o755,
        ..Default::default()
    })
}

pub(super) fn unlink(name: &str) -> mutate_request::Op {
    mutate_request::Op::Unlink(v1::Unlink {
        parent: InodeId::ROOT.0,
        name: name.to_owned().into(),
        ..v1::Unlink::default()
    })
}
