//! The other metadata nodes: one channel each, and what is known about whether they answer.
//!
//! Several tasks call a node that is down ten times per second, so only its disappearance and its return are logged,
//! once each.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_common::{ClusterId, ErrorCode};
use dfs_proto::{
    WIRE_VERSION,
    status::RpcError,
    transport,
    v1::{
        HelloRequest, HelloResponse, RaftReply, RaftRequest, SnapshotPart,
        raft_service_client::RaftServiceClient,
    },
};
use parking_lot::{Mutex, MutexGuard};
use tokio_stream::Stream;
use tonic::{Response, Status, transport::Channel};

use super::{
    Member,
    types::{MetaNode, RaftId},
};

/// Largest message between metadata nodes in bytes. A message to a follower has a few MiB at most, unless a single
/// entry is larger. Entries are no larger than what clients may send.
pub(crate) const MESSAGE_BYTES_MAX: usize = 96 << 20;
/// Timeout for connecting, which takes milliseconds within a data centre.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member may take to catch up after a snapshot, or until the next attempt to send one begins.
const CATCH_UP_TIME: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 60 });

/// The cluster that this node belongs to: its id, which is unknown while the cluster is being formed, and its epoch.
/// Shared by everything that sends or checks them. The epoch is set before the id.
#[derive(Debug, Default)]
pub(crate) struct Belonging {
    id: OnceLock<ClusterId>,
    epoch: AtomicU64,
}

/// See [`Belonging`].
pub(crate) type Cluster = Arc<Belonging>;

impl Belonging {
    /// Created from the stamp of the data directory.
    pub(crate) fn new(id: Option<ClusterId>, epoch: u64) -> Self {
        Self {
            id: id.map_or_else(OnceLock::new, OnceLock::from),
            epoch: AtomicU64::new(epoch),
        }
    }

    /// The id, once it is known.
    pub(crate) fn get(&self) -> Option<&ClusterId> {
        self.id.get()
    }

    /// Returns the id, after setting it to `cluster` if it was unknown.
    pub(crate) fn get_or_set(&self, cluster: ClusterId) -> ClusterId {
        *self.id.get_or_init(|| cluster)
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Adopts the epoch of the cluster that this node joins.
    pub(crate) fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Release);
    }
}

/// The calls between metadata nodes with one message in each direction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    Append,
    Vote,
    /// A vote for a node that the leader asked to take over.
    HandoverVote,
    TakeOver,
}

/// All peers.
///
/// The address of a member is the one in the membership, which all nodes agree on. A member that was started at another
/// address reports this itself (Hello). The reported address is used until the leader has changed the membership
/// accordingly. This node's own configuration only helps to find the others at first.
#[derive(Debug)]
pub(crate) struct Peers {
    cluster: Cluster,
    configured: HashMap<RaftId, Member>,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    members: HashMap<RaftId, Arc<Peer>>,
    /// Addresses that members have reported, with the address that the membership had for them at that time.
    moved: HashMap<RaftId, Moved>,
    /// Nodes of unknown identity, by address.
    asked: HashMap<String, Arc<Peer>>,
}

#[derive(Debug)]
struct Moved {
    to: String,
    from: String,
}

impl Peers {
    /// Creates the peers. `configured` are those in the configuration.
    pub(crate) fn new(cluster: Cluster, configured: &[Member]) -> Self {
        let configured = configured
            .iter()
            .map(|peer| (peer.raft_id, peer.clone()))
            .collect();
        Self {
            cluster,
            configured,
            known: Mutex::default(),
        }
    }

    /// A member with its current address. `node` is `None` as long as this node has no membership.
    pub(crate) fn member(&self, id: RaftId, node: Option<&MetaNode>) -> Member {
        self.describe(&self.known(), id, node)
    }

    fn describe(&self, known: &Known, id: RaftId, node: Option<&MetaNode>) -> Member {
        let configured = self.configured.get(&id);
        let name = node
            .map(|node| &node.name)
            .or(configured.map(|peer| &peer.name));
        let moved = known
            .moved
            .get(&id)
            .filter(|moved| node.is_some_and(|node| node.address == moved.from));
        let address = moved
            .map(|moved| &moved.to)
            .or(node.map(|node| &node.address));
        let address = address.or(configured.map(|peer| &peer.address));
        Member {
            raft_id: id,
            name: name.cloned().unwrap_or_default(),
            address: address.cloned().unwrap_or_default(),
        }
    }

    /// The peer with this id. If its address has changed, a new channel is created.
    pub(crate) fn get(&self, id: RaftId, node: &MetaNode) -> Arc<Peer> {
        let mut known = self.known();
        let member = self.describe(&known, id, Some(node));
        match known.members.get(&id) {
            Some(peer) if peer.member == member => peer.clone(),
            Some(_) | None => {
                let peer = Arc::new(Peer::new(member, self.cluster.clone()));
                known.members.insert(id, peer.clone());
                peer
            }
        }
    }

    /// The node at `address`, to ask for its identity.
    pub(crate) fn at(&self, address: &str) -> Arc<Peer> {
        let mut known = self.known();
        if let Some(peer) = known.asked.get(address) {
            return peer.clone();
        }
        let member = Member {
            raft_id: 0,
            name: address.to_owned(),
            address: address.to_owned(),
        };
        let peer = Arc::new(Peer::new(member, self.cluster.clone()));
        known.asked.insert(address.to_owned(), peer.clone());
        peer
    }

    /// Records that a member answered at `address` or called from there.
    pub(crate) fn found(&self, id: RaftId, node: &MetaNode, address: &str) {
        let mut known = self.known();
        if node.address == address || address.is_empty() {
            known.moved.remove(&id);
        } else if known
            .moved
            .get(&id)
            .is_none_or(|moved| moved.to != address || moved.from != node.address)
        {
            tracing::info!(
                peer = node.name,
                was = node.address,
                now = address,
                "a metadata node has moved"
            );
            known.moved.insert(
                id,
                Moved {
                    to: address.to_owned(),
                    from: node.address.clone(),
                },
            );
        }
    }

    /// The address of a member, if it differs from the one in the membership.
    pub(crate) fn moved(&self, id: RaftId, node: &MetaNode) -> Option<String> {
        let known = self.known();
        known
            .moved
            .get(&id)
            .filter(|moved| moved.from == node.address)
            .map(|moved| moved.to.clone())
    }

    /// How long ago the peer last answered; `None` if it never did.
    pub(crate) fn silent(&self, id: RaftId) -> Option<Duration> {
        self.known().members.get(&id)?.silent()
    }

    /// Whether any member needs the entries after a snapshot that it is being sent, or was sent a moment ago.
    pub(crate) fn need_log(&self) -> bool {
        self.known().members.values().any(|peer| peer.needs_log())
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }
}

/// Increases a counter as long as it exists.
struct Counted<'a>(&'a AtomicUsize);

impl<'a> Counted<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

const UNKNOWN: u8 = 0;
const UP: u8 = 1;
const DOWN: u8 = 2;

#[derive(Debug)]
pub(crate) struct Peer {
    member: Member,
    cluster: Cluster,
    client: Option<RaftServiceClient<Channel>>,
    state: AtomicU8,
    made: Instant,
    /// Snapshots that are being sent to it or loaded there.
    snapshots: AtomicUsize,
    failed_snapshots: AtomicUsize,
    /// Whether it refused the last snapshot, although it may answer everything else.
    refuses_snapshots: AtomicBool,
    /// When the last snapshot ended, like `heard_ms`.
    filled_ms: AtomicU64,
    /// When it last answered, in milliseconds after `made`, plus one; 0 for never.
    heard_ms: AtomicU64,
}

impl Peer {
    fn new(member: Member, cluster: Cluster) -> Self {
        let client = match transport::connect(&member.address, CONNECT_TIMEOUT) {
            Ok(channel) => Some(
                RaftServiceClient::new(channel)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            ),
            Err(error) => {
                tracing::warn!(peer = member.name, %error, "a peer has no usable address");
                None
            }
        };
        Self {
            member,
            cluster,
            client,
            state: AtomicU8::new(UNKNOWN),
            made: Instant::now(),
            snapshots: AtomicUsize::new(0),
            failed_snapshots: AtomicUsize::new(0),
            refuses_snapshots: AtomicBool::new(false),
            filled_ms: AtomicU64::new(0),
            heard_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn member(&self) -> &Member {
        &self.member
    }

    /// Sends one message and waits for the answer.
    pub(crate) async fn call(
        &self,
        call: Call,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> Result<RaftReply, RpcError> {
        let mut request = self.request(payload.into());
        request.handover = matches!(call, Call::HandoverVote);
        self.with_client(timeout, |mut client| async move {
            match call {
                Call::Append => client.append_entries(request).await,
                Call::Vote | Call::HandoverVote => client.vote(request).await,
                Call::TakeOver => client.take_over(request).await,
            }
        })
        .await
    }

    /// Sends a stream of parts; the first must carry [`Peer::request`].
    pub(crate) async fn install(
        &self,
        parts: impl Stream<Item = SnapshotPart> + Send + 'static,
        timeout: Duration,
    ) -> Result<RaftReply, RpcError> {
        let _counted = Counted::new(&self.snapshots);
        let was_down = self.is_down();
        let installed = self
            .ask(timeout, |mut client| async move {
                client.install_snapshot(parts).await
            })
            .await;
        let refusal = installed
            .as_ref()
            .err()
            .filter(|error| !error.code.is_retryable());
        match refusal {
            // Not noted as its disappearance: its next answer to another call would be noted as its return.
            Some(error) => {
                if !self.refuses_snapshots.swap(true, Ordering::Relaxed) {
                    let Member {
                        name: peer,
                        address,
                        ..
                    } = &self.member;
                    tracing::warn!(peer, address, %error, "a metadata node that lags cannot load a snapshot");
                }
            }
            None => self.note(installed.as_ref().err()),
        }
        if installed.is_ok() {
            self.refuses_snapshots.store(false, Ordering::Relaxed);
        }
        // A peer that is away, or refuses, is offered a snapshot again and again. The log must not grow until that ends.
        if installed.is_ok() || !was_down && refusal.is_none() {
            self.filled_ms.store(self.now_ms(), Ordering::Relaxed);
        }
        installed.inspect_err(|_| {
            self.failed_snapshots.fetch_add(1, Ordering::Relaxed);
        })
    }

    /// Number of snapshots that failed.
    pub(crate) fn failed_snapshots(&self) -> usize {
        self.failed_snapshots.load(Ordering::Relaxed)
    }

    /// Whether it refused the last snapshot.
    pub(crate) fn refuses_snapshots(&self) -> bool {
        self.refuses_snapshots.load(Ordering::Relaxed)
    }

    /// Whether a snapshot is being sent to it or loaded there.
    pub(crate) fn is_filled(&self) -> bool {
        self.snapshots.load(Ordering::Relaxed) > 0
    }

    fn needs_log(&self) -> bool {
        self.is_filled()
            || self
                .since(&self.filled_ms)
                .is_some_and(|ago| ago < CATCH_UP_TIME)
    }

    /// Whether the last call failed.
    pub(crate) fn is_down(&self) -> bool {
        self.state.load(Ordering::Relaxed) == DOWN
    }

    /// Asks who it is and what it knows.
    pub(crate) async fn hello(
        &self,
        request: HelloRequest,
        timeout: Duration,
    ) -> Result<HelloResponse, RpcError> {
        self.with_client(
            timeout,
            |mut client| async move { client.hello(request).await },
        )
        .await
    }

    /// Whether it would vote for this node. Not noted, because the leader's disappearance is noted by others.
    pub(crate) async fn would_vote(&self, timeout: Duration) -> Result<bool, RpcError> {
        let request = self.request(Bytes::new());
        Ok(self
            .ask(timeout, |mut client| async move {
                client.pre_vote(request).await
            })
            .await?
            .would_vote)
    }

    /// The envelope of a message to this peer.
    pub(crate) fn request(&self, payload: Bytes) -> RaftRequest {
        let cluster_id = self
            .cluster
            .get()
            .map(|id| Bytes::copy_from_slice(id.as_bytes()))
            .unwrap_or_default();
        let epoch = self.cluster.epoch();
        RaftRequest {
            wire_version: WIRE_VERSION,
            cluster_id,
            target: self.member.raft_id,
            payload,
            epoch,
            handover: false,
        }
    }

    /// Makes a call, and notes whether the peer answers.
    async fn with_client<T, F>(
        &self,
        timeout: Duration,
        f: impl FnOnce(RaftServiceClient<Channel>) -> F,
    ) -> Result<T, RpcError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let result = self.ask(timeout, f).await;
        self.note(result.as_ref().err());
        result
    }

    async fn ask<T, F>(
        &self,
        timeout: Duration,
        f: impl FnOnce(RaftServiceClient<Channel>) -> F,
    ) -> Result<T, RpcError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let Some(client) = self.client.clone() else {
            return Err(RpcError::new(
                ErrorCode::InvalidArgument,
                format!("{:?} is no address", self.member.address),
            ));
        };
        match tokio::time::timeout(timeout, f(client)).await {
            Ok(answer) => answer.map(Response::into_inner).map_err(RpcError::from),
            Err(_) => Err(RpcError::new(
                ErrorCode::TimedOut,
                format!("no answer within {timeout:?}"),
            )),
        }
    }

    fn note(&self, error: Option<&RpcError>) {
        let peer = &self.member.name;
        let address = &self.member.address;
        match error {
            // An error with one of dfs's own codes is an answer.
            Some(error)
                if !matches!(error.code, ErrorCode::TimedOut | ErrorCode::Indeterminate) =>
            {
                let state = self.state.swap(DOWN, Ordering::Relaxed);
                if state != DOWN && error.code != ErrorCode::Unavailable {
                    tracing::warn!(peer, address, %error, "a metadata node refuses this one");
                }
            }
            Some(error) => {
                if self.state.swap(DOWN, Ordering::Relaxed) == UP {
                    tracing::info!(peer, address, %error, "metadata node does not answer");
                }
            }
            None => {
                self.heard_ms.store(self.now_ms(), Ordering::Relaxed);
                if self.state.swap(UP, Ordering::Relaxed) != UP {
                    tracing::info!(peer, address, "metadata node answers");
                }
            }
        }
    }

    fn silent(&self) -> Option<Duration> {
        self.since(&self.heard_ms)
    }

    /// Milliseconds after `made`, plus one.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.made.elapsed().as_millis())
            .unwrap_or(u64::MAX)
            .saturating_add(1)
    }

    /// Time since a moment stored as [`Self::now_ms`]; `None` if it is 0.
    fn since(&self, ms: &AtomicU64) -> Option<Duration> {
        let ms = ms.load(Ordering::Relaxed).checked_sub(1)?;
        Some(
            self.made
                .elapsed()
                .saturating_sub(Duration::from_millis(ms)),
        )
    }
}
