//! openraft's network layer over gRPC.
//!
//! Payloads are encoded with postcard. Every failure is reported as *unreachable*, which makes
//! openraft wait for [`BACKOFF`] before it retries.

use std::{future::Future, sync::Arc, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use futures::{Stream, StreamExt as _, future::BoxFuture, stream::BoxStream};
use openraft::{
    LogIdOptionExt as _, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, stream_append_sequential},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    append_stream::AppendStream,
    peer::{Peer, UnaryRpc, decode, encode},
    peers::Peers,
    snapshot_transfer,
    wire::{HeartbeatResponse, WireVoteRequest},
};
use crate::{
    raft::{reads::read_lease::ReadLease, settings::RaftSettings},
    raft_types::{MetaNode, RaftId, TypeConfig, Vote},
    store::{Snapshot, SnapshotData},
    wal::LogStore,
};

/// Delay after a failed call. It is constant so that a restarted follower catches up promptly.
const BACKOFF: Duration = Duration::from_millis(100);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Creates the clients with which openraft calls its peers.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    peers: Arc<Peers>,
    read_lease: Arc<ReadLease>,
    log: LogStore,
    unary_timeout: Duration,
    append_timeout: Duration,
}

impl NetworkFactory {
    pub(crate) fn new(
        settings: &RaftSettings,
        peers: Arc<Peers>,
        read_lease: Arc<ReadLease>,
        log: LogStore,
    ) -> Self {
        Self {
            peers,
            read_lease,
            log,
            unary_timeout: settings.election_timeout_max * 2,
            append_timeout: settings.append_timeout(),
        }
    }

    fn client(&self, target: RaftId, node: &MetaNode, append_mode: AppendMode) -> PeerClient {
        PeerClient {
            network: self.clone(),
            target,
            node: node.clone(),
            append_mode,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: RaftId, node: &MetaNode) -> PeerClient {
        self.client(target, node, AppendMode::Pipelined)
    }

    async fn new_heartbeat_client(&mut self, target: RaftId, node: &MetaNode) -> PeerClient {
        self.client(target, node, AppendMode::Heartbeat)
    }
}

/// How a client sends append requests.
#[derive(Clone, Copy)]
enum AppendMode {
    /// On an `AppendEntries` stream.
    Pipelined,
    /// As unary `Heartbeat` calls.
    Heartbeat,
}

/// openraft's client for one peer.
pub(crate) struct PeerClient {
    network: NetworkFactory,
    target: RaftId,
    /// The membership entry at the time the client was created.
    node: MetaNode,
    append_mode: AppendMode,
}

impl PeerClient {
    /// Returns the peer at its current address. openraft keeps its clients when an address changes.
    fn peer(&self) -> Arc<Peer> {
        let peers = &self.network.peers;
        peers
            .find(self.target)
            .unwrap_or_else(|| peers.get(self.target, &self.node))
    }

    /// Makes a unary call with a timeout. openraft keeps waiting for the call after its own timeout
    /// has passed, so the call would otherwise hang.
    async fn call<Q: Serialize, R: DeserializeOwned>(
        &self,
        rpc: UnaryRpc,
        request: &Q,
    ) -> RpcResult<R> {
        let payload = encode(request).map_err(unreachable)?;
        let timeout = self.network.unary_timeout;
        let response = self
            .peer()
            .call(rpc, payload, timeout)
            .await
            .map_err(unreachable)?;
        decode(&response.payload).map_err(unreachable)
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    /// Only used for heartbeats; entries go through `stream_append`.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let response: HeartbeatResponse = self.call(UnaryRpc::Heartbeat, &request).await?;
        response
            .into_result(request.prev_log_id)
            .map_err(unreachable)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        match self.append_mode {
            AppendMode::Heartbeat => stream_append_sequential(self, input, option),
            AppendMode::Pipelined => Box::pin(async move {
                // Connect only when there is something to send.
                let mut input = input.boxed();
                let Some(first) = input.next().await else {
                    return Ok(futures::stream::empty().boxed());
                };
                // openraft neither purges entries that a stream still needs nor switches to a
                // snapshot until the stream fails. When the peer needs a snapshot, `take_while`
                // below ends the open stream, and this check fails the stream that openraft opens
                // next.
                let log = self.network.log.clone();
                if needs_snapshot(&log, &first) {
                    let message =
                        "the peer needs a log entry that is unreadable or is being purged";
                    return Err(unreachable(RpcError::new(ErrorCode::Unavailable, message)));
                }
                let input = input
                    .take_while(move |request| std::future::ready(!needs_snapshot(&log, request)))
                    .filter(|request| std::future::ready(!is_commit_notice(request)))
                    .boxed();
                let timeout = self.network.append_timeout;
                let stream = AppendStream::open(self.peer(), &first, input, timeout)
                    .await
                    .map_err(unreachable)?;
                let responses = stream.into_responses();
                Ok(responses.map(|result| result.map_err(unreachable)).boxed())
            }),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.call(UnaryRpc::Vote, &WireVoteRequest::from(request))
            .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.call(UnaryRpc::PreVote, &WireVoteRequest::from(request))
            .await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        // After a transfer request, voters may vote before the read lease expires, so revoke it
        // first.
        self.network
            .read_lease
            .revoke(request.from_leader().leader_id.term);
        self.call(UnaryRpc::TransferLeader, &request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Checkpoint(checkpoint) = snapshot.snapshot else {
            unreachable!("the current snapshot of the state machine is a checkpoint");
        };
        let peer = self.peer();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = snapshot_transfer::send(&peer, vote, checkpoint) => {
                sent.map_err(|error| Unreachable::new(&error).into())
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}

/// Whether the peer needs a snapshot instead of `request`. There are two cases. The request is
/// empty because the next entry cannot be read from the log. Or its entries are due to be purged:
/// if the leader kept sending them, a follower that cannot keep up with the load would make the log
/// grow without limit.
fn needs_snapshot(log: &LogStore, request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let last_unavailable = if request.entries.is_empty() {
        log.unreadable_index()
    } else {
        log.released_index()
    };
    last_unavailable >= Some(request.prev_log_id.next_index())
}

/// Whether `request`, which is not the first of its stream, only announces a new commit index.
///
/// openraft produces such a request whenever an entry is committed and no further entry is waiting.
/// That would double the messages, system calls and wake-ups for each change, so the request is
/// dropped. The next entry or heartbeat carries the same commit index. Only a follower read can
/// notice the delay, and there it counts towards the staleness bound. openraft matches responses to
/// requests by their log ids, so it does not wait for a response to the dropped request.
fn is_commit_notice(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    request.entries.is_empty()
}

fn unreachable(error: impl std::error::Error + 'static) -> RPCError<TypeConfig> {
    Unreachable::new(&error).into()
}
