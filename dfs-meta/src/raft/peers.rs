//! Connections to the other metadata nodes, and their reachability.
//!
//! Several tasks call a dead node ten times per second, so only transitions between up and down are
//! logged.

use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_common::{ClusterId, ErrorCode};
use dfs_proto::{
    WIRE_VERSION,
    status::RpcError,
    v1::{
        HandshakeRequest, HandshakeResponse, RaftRequest, RaftResponse, SnapshotPart,
        raft_service_client::RaftServiceClient,
    },
};
use dfs_rpc::{
    security::Dialer,
    transport::{self, Channel},
};
use parking_lot::{Mutex, MutexGuard};
use tokio_stream::Stream;
use tonic::{Response, Status, Streaming};

use super::{
    Member, RaftSettings,
    latency::{Latency, LatencyMonitor},
    types::{MetaNode, RaftId},
};

/// Maximum size in bytes of a message between metadata nodes. An append has a few MiB at most,
/// unless a single entry is larger; entries are bounded by the client message size.
pub(crate) const MESSAGE_BYTES_MAX: usize = 96 << 20;
/// Timeout for establishing a connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster id, which is unknown until the cluster is formed, and the cluster epoch. The epoch
/// is set before the id.
#[derive(Debug, Default)]
pub(crate) struct ClusterIdentity {
    id: OnceLock<ClusterId>,
    epoch: AtomicU64,
}

/// A shared [`ClusterIdentity`].
pub(crate) type SharedClusterIdentity = Arc<ClusterIdentity>;

impl ClusterIdentity {
    /// Creates the identity from the values in the identity file.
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

/// The unary Raft RPCs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UnaryRpc {
    Heartbeat,
    PreVote,
    Vote,
    TransferLeader,
}

/// The registry of peers.
///
/// A member's address comes from the replicated membership. A member started at another address
/// reports it in a handshake, and the reported address is used until the leader has updated the
/// membership. The configured addresses are only used for discovery.
#[derive(Debug)]
pub(crate) struct Peers {
    cluster: SharedClusterIdentity,
    dialer: Dialer,
    configured: HashMap<RaftId, Member>,
    round_trip_limit: Duration,
    snapshot_catch_up_time: Duration,
    known: Mutex<PeerTable>,
}

#[derive(Debug, Default)]
struct PeerTable {
    members: HashMap<RaftId, Arc<Peer>>,
    /// Addresses reported by members, each with the membership address that it overrides.
    moved: HashMap<RaftId, AddressChange>,
    /// Nodes of unknown identity, by address.
    by_address: HashMap<String, Arc<Peer>>,
}

#[derive(Debug)]
struct AddressChange {
    to: String,
    from: String,
}

impl Peers {
    /// Creates the registry with the peers from the configuration.
    pub(crate) fn new(
        cluster: SharedClusterIdentity,
        settings: &RaftSettings,
        dialer: Dialer,
    ) -> Self {
        let configured = settings
            .peers
            .iter()
            .map(|peer| (peer.raft_id, peer.clone()))
            .collect();
        Self {
            cluster,
            dialer,
            configured,
            round_trip_limit: settings.round_trip_limit(),
            snapshot_catch_up_time: settings.snapshot_catch_up_time,
            known: Mutex::default(),
        }
    }

    /// A member with its current address. `node` is `None` as long as this node has no membership.
    pub(crate) fn member(&self, id: RaftId, node: Option<&MetaNode>) -> Member {
        self.describe(&self.known(), id, node)
    }

    fn describe(&self, known: &PeerTable, id: RaftId, node: Option<&MetaNode>) -> Member {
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
                let peer = Arc::new(Peer::new(
                    member,
                    &self.dialer,
                    self.cluster.clone(),
                    self.round_trip_limit,
                ));
                known.members.insert(id, peer.clone());
                peer
            }
        }
    }

    /// Returns the peer at `address`, for handshakes with a node of unknown identity.
    pub(crate) fn at(&self, address: &str) -> Arc<Peer> {
        let mut known = self.known();
        if let Some(peer) = known.by_address.get(address) {
            return peer.clone();
        }
        let member = Member {
            raft_id: 0,
            name: address.to_owned(),
            address: address.to_owned(),
        };
        let peer = Arc::new(Peer::new(
            member,
            &self.dialer,
            self.cluster.clone(),
            self.round_trip_limit,
        ));
        known.by_address.insert(address.to_owned(), peer.clone());
        peer
    }

    /// Records that a member was seen at `address`.
    pub(crate) fn record_address(&self, id: RaftId, node: &MetaNode, address: &str) {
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
                AddressChange {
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

    /// Time since the peer's last response; `None` if it has never responded.
    pub(crate) fn last_seen(&self, id: RaftId) -> Option<Duration> {
        self.known().members.get(&id)?.last_seen()
    }

    /// The shortest recent round trip to the peer; `None` until there are enough samples.
    pub(crate) fn round_trip(&self, id: RaftId) -> Option<Duration> {
        let peer = self.known().members.get(&id)?.clone();
        peer.latency.lock().sustained_round_trip()
    }

    /// Whether any member is receiving a snapshot, or just did, and therefore needs the entries
    /// after it.
    pub(crate) fn need_log(&self) -> bool {
        self.known()
            .members
            .values()
            .any(|peer| peer.needs_log(self.snapshot_catch_up_time))
    }

    /// The leader lease that the peer last reported; `None` if it has never responded.
    pub(crate) fn leader_lease(&self, id: RaftId) -> Option<Duration> {
        *self.known().members.get(&id)?.leader_lease.lock()
    }

    fn known(&self) -> MutexGuard<'_, PeerTable> {
        self.known.lock()
    }
}

/// Increments a counter for its lifetime.
struct CountGuard<'a>(&'a AtomicUsize);

impl<'a> CountGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The outcome of the last call to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reachability {
    Unknown,
    Up,
    Down,
}

#[derive(Debug)]
pub(crate) struct Peer {
    member: Member,
    cluster: SharedClusterIdentity,
    client: Option<RaftServiceClient<Channel>>,
    reachability: Mutex<Reachability>,
    round_trip_limit: Duration,
    latency: Mutex<LatencyMonitor>,
    leader_lease: Mutex<Option<Duration>>,
    created: Instant,
    /// Number of snapshots being sent to or installed on the peer.
    snapshots: AtomicUsize,
    failed_snapshots: AtomicUsize,
    /// Whether the peer rejected the last snapshot. It may still respond to other calls.
    rejects_snapshots: AtomicBool,
    /// When the last snapshot transfer ended, encoded like `last_seen_ms`.
    snapshot_ended_ms: AtomicU64,
    /// Time of the last response, in milliseconds after `created` plus one; 0 for never.
    last_seen_ms: AtomicU64,
}

impl Peer {
    fn new(
        member: Member,
        dialer: &Dialer,
        cluster: SharedClusterIdentity,
        round_trip_limit: Duration,
    ) -> Self {
        let client = match transport::connect(&member.address, dialer, CONNECT_TIMEOUT) {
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
            reachability: Mutex::new(Reachability::Unknown),
            round_trip_limit,
            latency: Mutex::default(),
            leader_lease: Mutex::default(),
            created: Instant::now(),
            snapshots: AtomicUsize::new(0),
            failed_snapshots: AtomicUsize::new(0),
            rejects_snapshots: AtomicBool::new(false),
            snapshot_ended_ms: AtomicU64::new(0),
            last_seen_ms: AtomicU64::new(0),
        }
    }

    pub(crate) fn member(&self) -> &Member {
        &self.member
    }

    /// Sends one request and waits for the response.
    pub(crate) async fn call(
        &self,
        rpc: UnaryRpc,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<RaftResponse, RpcError> {
        let request = self.request(payload);
        let start = Instant::now();
        let response = self
            .call_tracked(timeout, |mut client| async move {
                match rpc {
                    UnaryRpc::Heartbeat => client.heartbeat(request).await,
                    UnaryRpc::PreVote => client.pre_vote(request).await,
                    UnaryRpc::Vote => client.vote(request).await,
                    UnaryRpc::TransferLeader => client.transfer_leader(request).await,
                }
            })
            .await?;
        self.record_leader_lease(&response);
        // The other calls include a disk flush.
        if matches!(rpc, UnaryRpc::Heartbeat | UnaryRpc::PreVote) {
            self.record_round_trip(start.elapsed());
        }
        Ok(response)
    }

    /// Asks the peer, which must be the leader, for a read index. A rejection is routine during an
    /// election, so it does not affect the peer's reachability.
    pub(crate) async fn read_index(&self, timeout: Duration) -> Result<u64, RpcError> {
        let request = self.request(Bytes::new());
        let response = self.call_untracked(timeout, |mut client| async move {
            client.read_index(request).await
        });
        Ok(response.await?.index)
    }

    /// Opens a replication stream. The peer accepts it after validating the first request.
    pub(crate) async fn open_append_stream(
        &self,
        requests: impl Stream<Item = RaftRequest> + Send + 'static,
        timeout: Duration,
    ) -> Result<Streaming<RaftResponse>, RpcError> {
        self.call_tracked(timeout, |mut client| async move {
            client.append_entries(requests).await
        })
        .await
    }

    /// Records the lease that a response grants. This must precede passing the response to
    /// openraft, so that a quorum round never relies on an unknown lease.
    pub(crate) fn record_leader_lease(&self, response: &RaftResponse) {
        *self.leader_lease.lock() = Some(Duration::from_millis(response.leader_lease_ms));
    }

    fn record_round_trip(&self, round_trip: Duration) {
        let peer = &self.member.name;
        let limit = self.round_trip_limit;
        let change = self.latency.lock().record(round_trip, limit);
        match change {
            Some(Latency::High) => tracing::warn!(
                peer,
                ?round_trip,
                ?limit,
                "high latency to a metadata node; requests start to fail above the limit. Check \
                 the network, or raise --election-timeout-max on all metadata nodes"
            ),
            Some(Latency::Normal) => {
                tracing::info!(
                    peer,
                    ?round_trip,
                    "latency to a metadata node is normal again"
                );
            }
            None => {}
        }
    }

    /// Sends a stream of parts; the first must carry [`Peer::request`].
    pub(crate) async fn install(
        &self,
        parts: impl Stream<Item = SnapshotPart> + Send + 'static,
        timeout: Duration,
    ) -> Result<RaftResponse, RpcError> {
        let _counted = CountGuard::new(&self.snapshots);
        let was_down = self.is_down();
        let installed = self
            .call_untracked(timeout, |mut client| async move {
                client.install_snapshot(parts).await
            })
            .await;
        let rejection = installed
            .as_ref()
            .err()
            .filter(|error| !error.code.is_retryable());
        match rejection {
            // Do not mark the peer as down: its next response to another call would be logged as a
            // recovery.
            Some(error) => {
                if !self.rejects_snapshots.swap(true, Ordering::Relaxed) {
                    let Member {
                        name: peer,
                        address,
                        ..
                    } = &self.member;
                    tracing::warn!(peer, address, %error, "a lagging metadata node cannot install a snapshot");
                }
            }
            None => self.record_result(installed.as_ref().err()),
        }
        if let Ok(response) = &installed {
            self.record_leader_lease(response);
            self.rejects_snapshots.store(false, Ordering::Relaxed);
        }
        // Snapshots to a peer that is down or rejects them are retried indefinitely, and must not
        // block log purging.
        if installed.is_ok() || !was_down && rejection.is_none() {
            self.snapshot_ended_ms
                .store(self.now_ms(), Ordering::Relaxed);
        }
        installed.inspect_err(|_| {
            self.failed_snapshots.fetch_add(1, Ordering::Relaxed);
        })
    }

    /// Asks the peer to stream its state.
    pub(crate) async fn fetch_snapshot(
        &self,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Streaming<SnapshotPart>, RpcError> {
        let request = self.request(payload);
        self.call_untracked(timeout, |mut client| async move {
            client.fetch_snapshot(request).await
        })
        .await
    }

    /// Number of snapshots that failed.
    pub(crate) fn failed_snapshots(&self) -> usize {
        self.failed_snapshots.load(Ordering::Relaxed)
    }

    /// Whether the peer rejected the last snapshot.
    pub(crate) fn rejects_snapshots(&self) -> bool {
        self.rejects_snapshots.load(Ordering::Relaxed)
    }

    /// Whether a snapshot is being sent to or installed on the peer.
    pub(crate) fn is_receiving_snapshot(&self) -> bool {
        self.snapshots.load(Ordering::Relaxed) > 0
    }

    fn needs_log(&self, catch_up_time: Duration) -> bool {
        self.is_receiving_snapshot()
            || self
                .since(&self.snapshot_ended_ms)
                .is_some_and(|ago| ago < catch_up_time)
    }

    /// Whether the last call failed.
    pub(crate) fn is_down(&self) -> bool {
        *self.reachability.lock() == Reachability::Down
    }

    /// Exchanges identity and membership with the peer.
    pub(crate) async fn handshake(
        &self,
        request: HandshakeRequest,
        timeout: Duration,
    ) -> Result<HandshakeResponse, RpcError> {
        self.call_tracked(timeout, |mut client| async move {
            client.handshake(request).await
        })
        .await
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
        }
    }

    /// Makes a call and records whether the peer responded.
    async fn call_tracked<T, F>(
        &self,
        timeout: Duration,
        f: impl FnOnce(RaftServiceClient<Channel>) -> F,
    ) -> Result<T, RpcError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let result = self.call_untracked(timeout, f).await;
        self.record_result(result.as_ref().err());
        result
    }

    async fn call_untracked<T, F>(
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
                format!("{:?} is not a valid address", self.member.address),
            ));
        };
        match tokio::time::timeout(timeout, f(client)).await {
            Ok(response) => response.map(Response::into_inner).map_err(RpcError::from),
            Err(_) => Err(RpcError::new(
                ErrorCode::TimedOut,
                format!("no response within {timeout:?}"),
            )),
        }
    }

    /// Returns the previous value.
    fn set_reachability(&self, reachability: Reachability) -> Reachability {
        std::mem::replace(&mut self.reachability.lock(), reachability)
    }

    /// Records the outcome of a call, and logs when the peer goes up or down.
    pub(crate) fn record_result(&self, error: Option<&RpcError>) {
        let peer = &self.member.name;
        let address = &self.member.address;
        match error {
            // Any other error code was sent by the peer.
            Some(error)
                if !matches!(error.code, ErrorCode::TimedOut | ErrorCode::Indeterminate) =>
            {
                let state = self.set_reachability(Reachability::Down);
                if state != Reachability::Down && error.code != ErrorCode::Unavailable {
                    tracing::warn!(peer, address, %error, "a metadata node rejects requests from this node");
                }
            }
            Some(error) => {
                if self.set_reachability(Reachability::Down) == Reachability::Up {
                    tracing::info!(peer, address, %error, "metadata node is unreachable");
                }
            }
            None => {
                self.last_seen_ms.store(self.now_ms(), Ordering::Relaxed);
                if self.set_reachability(Reachability::Up) != Reachability::Up {
                    tracing::info!(peer, address, "metadata node is reachable");
                }
            }
        }
    }

    fn last_seen(&self) -> Option<Duration> {
        self.since(&self.last_seen_ms)
    }

    /// Milliseconds since `created`, plus one.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.created.elapsed().as_millis())
            .unwrap_or(u64::MAX)
            .saturating_add(1)
    }

    /// Time since a moment stored as [`Self::now_ms`]; `None` if it is 0.
    fn since(&self, ms: &AtomicU64) -> Option<Duration> {
        let ms = ms.load(Ordering::Relaxed).checked_sub(1)?;
        Some(
            self.created
                .elapsed()
                .saturating_sub(Duration::from_millis(ms)),
        )
    }
}
