//! In-process storage nodes and RPC helpers.

use std::{
    net::SocketAddr,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use clap::FromArgMatches as _;
use dfs_proto::{
    convert::{capability_to_wire, id_bytes},
    status::RpcError,
    v1::{
        ForwardTo, FramedRequest, FramedResponse, GetChunkHeader, GetChunkRequest, PutBatchRequest,
        PutChunkHeader, PutChunkResponse, StatChunksRequest, framed_request::Method,
        framed_response::Reply, storage_service_client::StorageServiceClient,
    },
};
use dfs_rpc::{
    security::{
        CERTIFICATE_LIFETIME_DEFAULT, CapabilityKeys, CertificateIssuer, Credentials,
        DataEncryption, Dialer, Grant,
    },
    stall_timeout::TrafficCounter,
    stream::{self, ChunkStreamReader, MessageReader, StreamItem},
    transport::{self, Channel, FRAMED_DATA_BYTES_MAX, FramedConnection},
};
use dfs_storage::{
    config::Config,
    engine::{
        ChunkInfo,
        inspect::{self, ReplicaLocation},
    },
    scrub::Scrubber,
    server::StorageServer,
    volume::{dir::NodeMembership, node_dirs::NodeDirs},
};
use dfs_types::{
    ChunkId, ClusterId, NodeId, UploadId,
    checksum::{block_crcs, sha256},
    credential::{AccessScope, Role},
    disk_report::{ScrubAction, ScrubCommand},
    layout::PACKED_BYTES_LIMIT,
};
use futures::StreamExt as _;
use tempfile::TempDir;

use crate::fake_meta::FakeMeta;

pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
/// An address with no listener.
pub(crate) const NOWHERE: &str = "127.0.0.1:1";
/// Timeout for opening a framed connection and for sending a frame.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct TestNode {
    pub(crate) id: u32,
    pub(crate) server: StorageServer,
    pub(crate) dir: TempDir,
}

/// The certificate authority of all nodes in this process.
static ISSUER: LazyLock<CertificateIssuer> =
    LazyLock::new(|| CertificateIssuer::generate(CERTIFICATE_LIFETIME_DEFAULT).expect("generated"));
/// The default caller. An administrator may call every RPC of a client, with the same capabilities.
pub(crate) static ADMIN: LazyLock<Credentials> = LazyLock::new(|| issue(Role::Admin));

pub(crate) fn authority() -> dfs_rpc::security::Fingerprint {
    ISSUER.fingerprints()[0]
}

pub(crate) fn issue(role: Role) -> Credentials {
    let issued = ISSUER.issue(&role.to_string(), role, AccessScope::default(), Vec::new());
    issued.expect("issued")
}

pub(crate) fn node_credentials() -> Credentials {
    issue(Role::Storage)
}

/// Returns the keys of the metadata leader.
pub(crate) fn issuer_keys() -> CapabilityKeys {
    CapabilityKeys::new(&ISSUER.bundle().capability_keys)
}

/// Issues a capability, as the metadata leader does.
pub(crate) fn capability_of(holder: &Credentials, grant: Grant<'_>, expires_ns: i64) -> Bytes {
    capability_to_wire(issuer_keys().issue(holder.credential().id, grant, expires_ns))
}

/// Returns the default caller's capability for a chunk.
pub(crate) fn chunk_capability(id: ChunkId) -> Bytes {
    capability_of(&ADMIN, Grant::Chunk(id), i64::MAX)
}

/// Returns a node to which the default caller may write.
pub(crate) fn target(node_id: u32, address: &str) -> ForwardTo {
    let grant = Grant::Write {
        node: NodeId(node_id),
        address,
        limit: None,
    };
    ForwardTo {
        node_id,
        address: address.to_owned(),
        capability: capability_of(&ADMIN, grant, i64::MAX),
    }
}

pub(crate) fn stat_request(ids: &[ChunkId]) -> StatChunksRequest {
    StatChunksRequest {
        chunk_ids: ids.iter().map(|id| id_bytes(id.as_bytes())).collect(),
        capabilities: ids.iter().copied().map(chunk_capability).collect(),
    }
}

/// Returns pseudo-random data.
pub(crate) fn content(length: usize, seed: u64) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes.into()
}

pub(crate) fn chunk_id(n: u64) -> ChunkId {
    ChunkId::derive(UploadId([9; 16]), n, 0)
}

pub(crate) fn info(id: ChunkId, data: &[u8]) -> ChunkInfo {
    ChunkInfo {
        id,
        upload_id: UploadId([9; 16]),
        length: data.len() as u32,
        sha256: sha256(data),
        block_crcs: block_crcs(data),
    }
}

pub(crate) fn config(dir: &Path, id: u32, meta: &str, extra_args: &[&str]) -> Config {
    let dir = dir.to_str().expect("UTF-8");
    let name = format!("storage-{id}");
    let base = [
        "dfs-storage",
        "--data-dir",
        dir,
        "--meta",
        meta,
        "--name",
        &name,
        "--listen",
        "127.0.0.1:0",
        "--probe-interval",
        "1s",
    ];
    let matches = dfs_storage::config::command()
        .get_matches_from(base.iter().copied().chain(extra_args.iter().copied()));
    Config::from_arg_matches(&matches).expect("valid options")
}

impl TestNode {
    /// Starts a node with an existing membership, so that it serves without a metadata server.
    pub(crate) async fn start(id: u32, extra_args: &[&str]) -> Self {
        Self::start_with_meta(id, NOWHERE, extra_args).await
    }

    /// Starts a node that can receive the replicas of jobs, for which it must reach a leader.
    pub(crate) async fn start_receiver(id: u32) -> (Self, FakeMeta) {
        Self::start_receiver_with(id, &[]).await
    }

    pub(crate) async fn start_receiver_with(id: u32, extra_args: &[&str]) -> (Self, FakeMeta) {
        let (meta, address) = FakeMeta::start().await;
        meta.with(|state| {
            state.node_id = Some(id);
            state.heartbeat_ms = 50;
        });
        let node = Self::start_with_meta(id, &address.to_string(), extra_args).await;
        (node, meta)
    }

    async fn start_with_meta(id: u32, meta: &str, extra_args: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("tmp");
        let mut dirs = NodeDirs::open(&[dir.path().into()], "x")
            .expect("fresh")
            .dirs;
        let mut data_dir = dirs.remove(0).1.expect("usable");
        data_dir
            .save_membership(NodeMembership {
                cluster: CLUSTER,
                node: NodeId(id),
                epoch: 0,
            })
            .expect("saved");
        drop(data_dir);
        let server = StorageServer::start(
            &config(dir.path(), id, meta, extra_args),
            node_credentials(),
        )
        .await
        .expect("starts");
        Self { id, server, dir }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server.address()
    }

    pub(crate) fn forward(&self) -> ForwardTo {
        target(self.id, &self.address().to_string())
    }

    /// Returns whether the data directory has a replica of the chunk.
    pub(crate) fn stores(&self, id: ChunkId) -> bool {
        locate(self.dir.path(), id).is_some()
    }

    /// Flips a byte in the middle of the chunk's data.
    pub(crate) fn corrupt(&self, id: ChunkId) {
        let replica = locate(self.dir.path(), id).expect("the chunk is stored");
        flip_byte(&replica.path, replica.offset + replica.length / 2);
    }

    /// Returns the path that the chunk has if it is too large for a segment.
    pub(crate) fn file(&self, id: ChunkId) -> PathBuf {
        chunk_file(self.dir.path(), id)
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel_as(&ADMIN)
    }

    pub(crate) fn channel_as(&self, caller: &Credentials) -> Channel {
        let dialer = Dialer::to_storage(caller);
        transport::connect(&self.address().to_string(), &dialer, Duration::from_secs(2))
            .expect("address")
    }

    pub(crate) fn control(&self) -> StorageServiceClient<Channel> {
        StorageServiceClient::new(self.channel())
    }

    pub(crate) fn data_syncs(&self) -> u64 {
        let volumes = self.server.node().volumes().iter();
        volumes.map(|volume| volume.counters().data_syncs()).sum()
    }

    pub(crate) fn tmp_files(&self) -> usize {
        std::fs::read_dir(self.dir.path().join("tmp"))
            .expect("list")
            .count()
    }

    /// Returns the number of quarantined replicas.
    pub(crate) fn quarantined(&self) -> usize {
        std::fs::read_dir(self.dir.path().join("quarantine"))
            .expect("list")
            .count()
    }

    pub(crate) fn header(
        &self,
        id: ChunkId,
        data: &[u8],
        forward: &[ForwardTo],
        quorum: u32,
    ) -> PutChunkHeader {
        let info = info(id, data);
        let own = self.forward();
        let index = (0..1_000_000).find(|n| chunk_id(*n) == id);
        PutChunkHeader {
            cluster_id: id_bytes(CLUSTER.as_bytes()),
            chunk_id: id_bytes(id.as_bytes()),
            upload_id: id_bytes(info.upload_id.as_bytes()),
            length: info.length,
            sha256: id_bytes(&info.sha256),
            block_crc32c: info.block_crcs,
            forward: forward.to_vec(),
            write_quorum: quorum,
            may_use_reserve: false,
            capability: own.capability,
            node_id: self.id,
            address: own.address,
            index: index.expect("the id comes from `chunk_id`"),
            attempt: 0,
            upload_limit: None,
            io_class: 0,
        }
    }

    pub(crate) async fn put(
        &self,
        id: ChunkId,
        data: &Bytes,
        forward: &[ForwardTo],
        quorum: u32,
    ) -> Result<PutChunkResponse, RpcError> {
        self.put_raw(&self.header(id, data, forward, quorum), data.clone())
            .await
    }

    /// Uploads a chunk with the method that a client uses for its size.
    pub(crate) async fn put_raw(
        &self,
        header: &PutChunkHeader,
        data: Bytes,
    ) -> Result<PutChunkResponse, RpcError> {
        if data.len() >= PACKED_BYTES_LIMIT as usize {
            return put_stream(self.channel(), header, data).await;
        }
        let mut connection = self.framed(&Dialer::to_storage(&ADMIN)).await;
        put_batch(&mut connection, header.clone().into(), data).await
    }

    pub(crate) async fn framed(&self, dialer: &Dialer) -> FramedConnection {
        let address = self.address().to_string();
        FramedConnection::connect(&address, dialer, TIMEOUT, &TrafficCounter::default())
            .await
            .expect("connects")
    }

    pub(crate) async fn get(
        &self,
        id: ChunkId,
        offset: u32,
        length: u32,
    ) -> Result<(GetChunkHeader, Vec<u8>), RpcError> {
        get_raw(
            self.channel(),
            GetChunkRequest {
                chunk_id: id_bytes(id.as_bytes()),
                offset,
                length,
                capability: chunk_capability(id),
                io_class: 0,
                node_id: self.id,
                cluster_id: id_bytes(CLUSTER.as_bytes()),
            },
        )
        .await
    }
}

/// Returns the place of a chunk in the data directory `dir`.
pub(crate) fn locate(dir: &Path, id: ChunkId) -> Option<ReplicaLocation> {
    let replicas = inspect::replicas(dir).expect("lists");
    replicas.into_iter().find(|replica| replica.id == id)
}

/// Changes one byte of a file. A second call restores it.
pub(crate) fn flip_byte(path: &Path, offset: u64) {
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("open");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("read");
    file.write_all_at(&[byte[0] ^ 0x20], offset).expect("write");
}

pub(crate) fn chunk_file(dir: &Path, id: ChunkId) -> PathBuf {
    let hex = id.to_string();
    dir.join("chunks")
        .join(&hex[..2])
        .join(format!("0{}", &hex[2..3]))
        .join(format!("{hex}.chunk"))
}

/// Sends a request, and returns the first frame of the response that is not a progress report.
pub(crate) async fn call_framed(
    connection: &mut FramedConnection,
    method: Method,
    data: Bytes,
) -> (Reply, Bytes) {
    let request = FramedRequest {
        method: Some(method),
    };
    let data = [data];
    let sent = connection.send(&request, &data, TIMEOUT).await;
    sent.expect("sent");
    loop {
        let response = connection.receive::<FramedResponse>(FRAMED_DATA_BYTES_MAX);
        let response = response.await.expect("received");
        match response.message.reply.expect("present") {
            Reply::InProgress(_) => {}
            reply => return (reply, response.data),
        }
    }
}

pub(crate) async fn put_batch(
    connection: &mut FramedConnection,
    request: PutBatchRequest,
    data: Bytes,
) -> Result<PutChunkResponse, RpcError> {
    match call_framed(connection, Method::PutBatch(request), data)
        .await
        .0
    {
        Reply::PutBatch(response) => Ok(response),
        Reply::Error(error) | Reply::Refusal(error) => Err(error.into()),
        other => panic!("unexpected reply {other:?}"),
    }
}

pub(crate) async fn put_stream(
    mut channel: Channel,
    header: &PutChunkHeader,
    data: Bytes,
) -> Result<PutChunkResponse, RpcError> {
    let request = stream::request(
        "/dfs.v1.StorageService/PutChunk",
        stream::buffered_body(header, data, &TrafficCounter::default()),
    );
    let body = stream::call(&mut channel, request).await?;
    Ok(stream::read_message(&mut MessageReader::new(body))
        .await?
        .expect("a response"))
}

pub(crate) async fn get_raw(
    mut channel: Channel,
    request: GetChunkRequest,
) -> Result<(GetChunkHeader, Vec<u8>), RpcError> {
    let request = stream::request(
        "/dfs.v1.StorageService/GetChunk",
        stream::message_body(&request),
    );
    let mut reader =
        ChunkStreamReader::<GetChunkHeader>::new(stream::call(&mut channel, request).await?);
    let header = reader.header().await?;
    let mut data = Vec::new();
    while let Some(item) = reader.next().await? {
        match item {
            StreamItem::Data(piece) => data.extend_from_slice(&piece),
            StreamItem::Header(_) => panic!("a second header"),
        }
    }
    Ok((header, data))
}

/// Starts a peer that responds to HTTP/2 pings but never to requests.
pub(crate) async fn stuck_peer(node_id: u32) -> (ForwardTo, tokio::task::JoinHandle<()>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("bind");
    let address = listener.local_addr().expect("address").to_string();
    let task = tokio::spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        let mut framed = Vec::new();
        let hold = move |connection| framed.push(connection);
        let mut incoming = transport::incoming_with_framed(
            listener,
            &node_credentials(),
            DataEncryption::On,
            hold,
        );
        while let Some(Ok(stream)) = incoming.next().await {
            connections.spawn(async move {
                let mut connection = h2::server::handshake(stream).await.expect("HTTP/2");
                let mut requests = vec![];
                while let Some(Ok(request)) = connection.accept().await {
                    requests.push(request);
                }
            });
        }
    });
    (target(node_id, &address), task)
}

/// Starts a peer that accepts TCP connections but never sends anything.
pub(crate) async fn hung_peer(node_id: u32) -> (ForwardTo, tokio::task::JoinHandle<()>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("bind");
    let address = listener.local_addr().expect("address").to_string();
    let task = tokio::spawn(async move {
        let mut streams = vec![];
        while let Ok((stream, _)) = listener.accept().await {
            streams.push(stream);
        }
    });
    (target(node_id, &address), task)
}

/// Applies a scrub command, with a sequence number above those that tests use explicitly.
pub(crate) fn apply_scrub_action(scrubber: &Scrubber, action: ScrubAction) {
    static LAST: AtomicU64 = AtomicU64::new(1000);
    scrubber.apply_command(ScrubCommand {
        seq: LAST.fetch_add(1, Ordering::Relaxed),
        action,
    });
}
