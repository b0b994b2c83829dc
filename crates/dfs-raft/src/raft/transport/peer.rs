//! The connection to one other metadata node, and its reachability.
//!
//! Several tasks call a dead node ten times per second, so only transitions between up and down are
//! logged.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_proto::{
    WIRE_VERSION,
    rpc_table::RAFT_MESSAGE_BYTES_MAX,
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
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio_stream::Stream;
use tonic::{Response, Status, Streaming};

use super::latency::{Latency, LatencyMonitor};
use crate::{
    raft::{
        local::{
            history::{HistoryTrust, KEEPS_ENTRIES},
            local_node::{ClusterIdentity, LocalNode},
        },
        settings::Member,
    },
    store::StateMachine,
    timeline::Timeline,
};

/// Timeout for establishing a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The unary Raft RPCs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UnaryRpc {
    Heartbeat,
    PreVote,
    Vote,
    TransferLeader,
}

/// The outcome of the last call to a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reachability {
    #[default]
    Unknown,
    Up,
    Down,
}

/// Another metadata node at one address.
pub(crate) struct Peer {
    member: Member,
    cluster: Arc<ClusterIdentity>,
    history: Arc<HistoryTrust>,
    state_machine: StateMachine,
    /// `None` if the address is malformed.
    client: Option<RaftServiceClient<Channel>>,
    round_trip_limit: Duration,
    state: Mutex<PeerState>,
}

/// What the calls to a peer have shown.
#[derive(Default)]
struct PeerState {
    reachability: Reachability,
    last_response: Option<Instant>,
    latency: LatencyMonitor,
    leader_lease: Option<Duration>,
    low_disk_free_bytes: Option<u64>,
    snapshots: SnapshotTransfers,
    log_overruns: u64,
}

/// The snapshots that this node has sent to a peer.
#[derive(Clone, Copy, Default)]
pub(crate) struct SnapshotTransfers {
    /// Number of snapshots being sent to or installed on the peer.
    pub(crate) active: usize,
    /// Number of snapshots that failed.
    pub(crate) failed: usize,
    /// Whether the peer rejected the last snapshot. It may still respond to other calls.
    pub(crate) is_rejected: bool,
    /// The last log index in the snapshot that was sent last, whatever the outcome.
    pub(crate) index: Option<u64>,
}

/// Counts a snapshot transfer as active for its lifetime.
struct ActiveTransfer<'a>(&'a Mutex<PeerState>);

impl<'a> ActiveTransfer<'a> {
    fn begin(state: &'a Mutex<PeerState>, index: Option<u64>) -> Self {
        let snapshots = &mut state.lock().snapshots;
        snapshots.active += 1;
        snapshots.index = index;
        Self(state)
    }
}

impl Drop for ActiveTransfer<'_> {
    fn drop(&mut self) {
        self.0.lock().snapshots.active -= 1;
    }
}

impl Peer {
    /// Creates a channel that connects on first use.
    pub(crate) fn new(
        member: Member,
        dialer: &Dialer,
        local: &LocalNode,
        state_machine: StateMachine,
    ) -> Self {
        let client = match transport::connect(&member.address, dialer, CONNECT_TIMEOUT) {
            Ok(channel) => Some(
                RaftServiceClient::new(channel)
                    .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX),
            ),
            Err(error) => {
                tracing::warn!(peer = member.name, %error, "a peer has no usable address");
                None
            }
        };
        Self {
            member,
            cluster: local.cluster().clone(),
            history: local.history().clone(),
            state_machine,
            client,
            round_trip_limit: local.settings().round_trip_limit(),
            state: Mutex::default(),
        }
    }

    pub(crate) fn member(&self) -> &Member {
        &self.member
    }

    /// Whether the last call failed.
    pub(crate) fn is_down(&self) -> bool {
        self.state.lock().reachability == Reachability::Down
    }

    /// Time since the last response; `None` if the peer has never responded.
    pub(crate) fn last_seen(&self) -> Option<Duration> {
        self.state.lock().last_response.map(|at| at.elapsed())
    }

    /// The shortest recent round trip; `None` until there are enough samples.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.state.lock().latency.sustained_round_trip()
    }

    /// The leader lease that the peer last reported; `None` if it has never responded.
    pub(crate) fn leader_lease(&self) -> Option<Duration> {
        self.state.lock().leader_lease
    }

    /// The peer's free disk space, if it was below its reserve in its last heartbeat response.
    pub(crate) fn low_disk_free_bytes(&self) -> Option<u64> {
        self.state.lock().low_disk_free_bytes
    }

    pub(crate) fn snapshots(&self) -> SnapshotTransfers {
        self.state.lock().snapshots
    }

    /// How often the leader has purged entries that the peer needed, for lack of memory or disk
    /// space, since the peer last caught up.
    pub(crate) fn log_overruns(&self) -> u64 {
        self.state.lock().log_overruns
    }

    pub(crate) fn record_log_overrun(&self) {
        self.state.lock().log_overruns += 1;
        tracing::warn!(
            peer = self.member.name,
            "the log for a lagging metadata node exceeds its share of this node's memory or free \
             disk space; that node needs a new snapshot"
        );
    }

    pub(crate) fn clear_log_overruns(&self) {
        self.state.lock().log_overruns = 0;
    }

    /// Wraps `payload` in a request to this peer, with the fields that let the peer check that both
    /// nodes belong to the same cluster and have the same log history.
    pub(crate) fn request(&self, payload: Bytes) -> RaftRequest {
        RaftRequest {
            wire_version: WIRE_VERSION,
            cluster_id: self.cluster.id_bytes(),
            target: self.member.raft_id,
            payload,
            epoch: self.cluster.epoch(),
            timeline: encode_timeline(&self.state_machine.published().timeline().recent()),
            history: self.history.status().into(),
        }
    }

    /// Sends one request and waits for the response.
    pub(crate) async fn call(
        &self,
        rpc: UnaryRpc,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<RaftResponse, RpcError> {
        let request = self.request(payload);
        let mut client = self.client()?;
        let start = Instant::now();
        let call = async move {
            match rpc {
                UnaryRpc::Heartbeat => client.heartbeat(request).await,
                UnaryRpc::PreVote => client.pre_vote(request).await,
                UnaryRpc::Vote => client.vote(request).await,
                UnaryRpc::TransferLeader => client.transfer_leader(request).await,
            }
        };
        let response = self.track(within(timeout, call).await)?;
        self.record_leader_lease(&response);
        if matches!(rpc, UnaryRpc::Heartbeat) {
            self.state.lock().low_disk_free_bytes = response.low_disk_free_bytes;
        }
        // Only these two calls measure the network. The other calls can include a disk flush.
        if matches!(rpc, UnaryRpc::Heartbeat | UnaryRpc::PreVote) {
            self.record_round_trip(start.elapsed());
        }
        Ok(response)
    }

    /// Exchanges identity and membership with the peer.
    pub(crate) async fn handshake(
        &self,
        request: HandshakeRequest,
        timeout: Duration,
    ) -> Result<HandshakeResponse, RpcError> {
        self.track(within(timeout, self.client()?.handshake(request)).await)
    }

    /// Asks the peer, which must be the leader, for a read index. A rejection is routine during an
    /// election, so it does not affect the peer's reachability.
    pub(crate) async fn read_index(&self, timeout: Duration) -> Result<u64, RpcError> {
        let request = self.request(Bytes::new());
        let response = within(timeout, self.client()?.read_index(request)).await?;
        Ok(response.index)
    }

    /// Opens a replication stream. The peer accepts it after validating the first request.
    pub(super) async fn open_append_stream(
        &self,
        requests: impl Stream<Item = RaftRequest> + Send + 'static,
        timeout: Duration,
    ) -> Result<Streaming<RaftResponse>, RpcError> {
        self.track(within(timeout, self.client()?.append_entries(requests)).await)
    }

    /// Asks the peer to stream its state.
    pub(crate) async fn fetch_snapshot(
        &self,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Streaming<SnapshotPart>, RpcError> {
        let request = self.request(payload);
        within(timeout, self.client()?.fetch_snapshot(request)).await
    }

    /// Sends the parts of a snapshot whose last entry is `index`; the first part must carry
    /// [`Peer::request`]. It has no timeout, because a large state may take hours. The caller
    /// detects stalls.
    pub(crate) async fn install(
        &self,
        parts: impl Stream<Item = SnapshotPart> + Send + 'static,
        index: Option<u64>,
    ) -> Result<RaftResponse, RpcError> {
        let _active = ActiveTransfer::begin(&self.state, index);
        let response = self.client()?.install_snapshot(parts).await;
        let installed = response.map(Response::into_inner).map_err(RpcError::from);
        match &installed {
            Ok(response) => {
                self.record_leader_lease(response);
                self.state.lock().snapshots.is_rejected = false;
            }
            Err(error) if error.code == KEEPS_ENTRIES => {}
            Err(error) if error.code.is_retryable() => self.state.lock().snapshots.failed += 1,
            // Do not mark the peer as down: its next response to another call would be logged as a
            // recovery.
            Err(error) => {
                let snapshots = &mut self.state.lock().snapshots;
                snapshots.failed += 1;
                if !std::mem::replace(&mut snapshots.is_rejected, true) {
                    let Member { name, address, .. } = &self.member;
                    tracing::warn!(peer = name, address, %error, "a lagging metadata node cannot install a snapshot");
                }
                return installed;
            }
        }
        self.track(installed)
    }

    fn client(&self) -> Result<RaftServiceClient<Channel>, RpcError> {
        self.client.clone().ok_or_else(|| {
            let message = format!("{:?} is not a valid address", self.member.address);
            RpcError::new(ErrorCode::InvalidArgument, message)
        })
    }

    /// Records the duration of the leader lease in a response: how long the peer promises not to
    /// vote for another node. Call this before passing the response to openraft. Otherwise the
    /// leader could renew its read lease on the strength of a promise whose duration it does not
    /// know yet.
    pub(super) fn record_leader_lease(&self, response: &RaftResponse) {
        self.state.lock().leader_lease = Some(Duration::from_millis(response.leader_lease_ms));
    }

    fn record_round_trip(&self, round_trip: Duration) {
        let peer = &self.member.name;
        let limit = self.round_trip_limit;
        let change = self.state.lock().latency.record(round_trip, limit);
        match change {
            Some(Latency::High) => tracing::warn!(
                peer,
                ?round_trip,
                ?limit,
                "high latency to a metadata node; requests start to fail above the limit. Check \
                 the network, or raise --election-timeout-max on all metadata nodes"
            ),
            Some(Latency::Normal) => tracing::info!(
                peer,
                ?round_trip,
                "latency to a metadata node is normal again"
            ),
            None => {}
        }
    }

    /// Records the outcome of a call, logs when the peer goes up or down, and returns the outcome.
    pub(super) fn track<T>(&self, result: Result<T, RpcError>) -> Result<T, RpcError> {
        if result
            .as_ref()
            .is_err_and(|error| error.code == KEEPS_ENTRIES)
        {
            return result;
        }
        let mut state = self.state.lock();
        let before = state.reachability;
        if result.is_ok() {
            state.reachability = Reachability::Up;
            state.last_response = Some(Instant::now());
        } else {
            state.reachability = Reachability::Down;
        }
        drop(state);
        let peer = &self.member.name;
        let address = &self.member.address;
        match &result {
            Ok(_) if before != Reachability::Up => {
                tracing::info!(peer, address, "metadata node is reachable");
            }
            Err(error) if matches!(error.code, ErrorCode::TimedOut | ErrorCode::Indeterminate) => {
                if before == Reachability::Up {
                    tracing::info!(peer, address, %error, "metadata node is unreachable");
                }
            }
            // Any other error code was sent by the peer.
            Err(error) if before != Reachability::Down && error.code != ErrorCode::Unavailable => {
                tracing::warn!(peer, address, %error, "a metadata node rejects requests from this node");
            }
            Ok(_) | Err(_) => {}
        }
        result
    }
}

/// Awaits the response to a call for at most `timeout`.
async fn within<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, RpcError> {
    let response = tokio::time::timeout(timeout, call).await;
    Ok(response.map_err(|_| no_response(timeout))??.into_inner())
}

pub(super) fn no_response(timeout: Duration) -> RpcError {
    let message = format!("no response within {timeout:?}");
    RpcError::new(ErrorCode::TimedOut, message)
}

/// Encodes the payload of a request or response.
pub(crate) fn encode<T: Serialize>(message: &T) -> Result<Bytes, RpcError> {
    // Most messages fit, and growing a buffer in steps would cost more than encoding them.
    let mut bytes = Vec::with_capacity(256);
    postcard::to_extend(message, &mut bytes)
        .map(|()| Bytes::from(bytes))
        .map_err(|error| {
            let message = format!("cannot encode a Raft message: {error}");
            RpcError::new(ErrorCode::Internal, message)
        })
}

/// Encodes the `timeline` field of a message.
pub(crate) fn encode_timeline(timeline: &Timeline) -> Bytes {
    encode(timeline).expect("serializing to memory succeeds")
}

/// Returns a log index at which the `timeline` field of a message differs from `ours`.
pub(crate) fn fork_index(ours: &Timeline, theirs: &[u8]) -> Result<Option<u64>, RpcError> {
    if theirs.is_empty() {
        return Ok(None);
    }
    Ok(ours.fork_index(&decode(theirs)?))
}

/// Decodes the payload of a request or response.
pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, RpcError> {
    postcard::from_bytes_exact(payload).map_err(|error| {
        let message = format!("cannot decode a Raft message: {error:?}");
        RpcError::new(ErrorCode::InvalidArgument, message)
    })
}
