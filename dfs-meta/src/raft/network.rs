//! openraft's calls to other nodes, over gRPC.
//!
//! Payloads are encoded with postcard. Every failure is reported as *unreachable*, which makes openraft pause for
//! [`BACKOFF`] before it tries again. Its own default of half a second would delay a restarted follower.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use dfs_common::ErrorCode;
use dfs_proto::{status::RpcError, v1::RaftReply};
use openraft::{
    OptionalSend, RaftNetworkFactory, Snapshot,
    error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption, RaftNetwork},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::Notify, task::JoinHandle};

use super::{
    peers::{Call, Peer, Peers},
    snapshot_transfer,
    types::{LogId, MetaNode, RaftId, TypeConfig, Vote},
};
use crate::fsm::decode_exact;

/// Pause after a failed call.
const BACKOFF: Duration = Duration::from_millis(100);

/// A message with more bytes than this outlives the call that sent it, see [`Large`].
const LARGE_BYTES: usize = 256 << 10;
/// Time for a large message: 64 MiB over a slow link.
const LARGE_TIMEOUT: Duration = Duration::from_secs(30);

type RpcFailure = RPCError<RaftId, MetaNode, RaftError<RaftId>>;

/// Creates the clients of all peers.
#[derive(Clone)]
pub(crate) struct Network {
    peers: Arc<Peers>,
    /// See [`Core::stands_in`](super::core::Core::stands_in).
    stands_in: Arc<AtomicU64>,
    /// See [`Core::bad_snapshot`](super::core::Core::bad_snapshot).
    bad_snapshot: Arc<Notify>,
}

impl Network {
    pub(crate) fn new(
        peers: Arc<Peers>,
        stands_in: Arc<AtomicU64>,
        bad_snapshot: Arc<Notify>,
    ) -> Self {
        Self {
            peers,
            stands_in,
            bad_snapshot,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: RaftId, node: &MetaNode) -> Client {
        Client {
            network: self.clone(),
            target,
            node: node.clone(),
            large: None,
        }
    }
}

/// Calls one peer.
pub(crate) struct Client {
    network: Network,
    target: RaftId,
    node: MetaNode,
    large: Option<Large>,
}

/// A large message that is being sent. openraft gives up a call after one heartbeat and repeats it. Meanwhile, the
/// message continues; otherwise, an entry that takes longer than a heartbeat would never arrive.
struct Large {
    vote: Vote,
    from: Option<LogId>,
    upto: Option<LogId>,
    response: JoinHandle<Result<RaftReply, RpcError>>,
}

impl Client {
    /// The peer at its current address.
    fn peer(&self) -> Arc<Peer> {
        self.network.peers.get(self.target, &self.node)
    }

    /// Sends a large message, or continues to wait for the one that starts at the same entry.
    async fn append_large(
        &mut self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        payload: Vec<u8>,
    ) -> Result<Appended, RpcError> {
        let upto = rpc.entries.last().map(|entry| entry.log_id);
        let under_way = self
            .large
            .take()
            .filter(|large| large.vote == rpc.vote && large.from == rpc.prev_log_id);
        let large = self.large.insert(under_way.unwrap_or_else(|| {
            let peer = self.network.peers.get(self.target, &self.node);
            let response =
                tokio::spawn(async move { peer.call(Call::Append, payload, LARGE_TIMEOUT).await });
            Large {
                vote: rpc.vote,
                from: rpc.prev_log_id,
                upto,
                response,
            }
        }));
        // If this is cancelled, the message stays in `large`.
        let response = (&mut large.response).await;
        let sent = large.upto;
        self.large = None;
        let response = response.map_err(|e| RpcError::new(ErrorCode::Internal, e.to_string()))??;
        Ok(match decode(Call::Append, &response.payload)? {
            AppendEntriesResponse::Success if sent < upto => {
                AppendEntriesResponse::PartialSuccess(sent)
            }
            // More may have been sent than is requested now, but openraft counts only what it requested.
            other => other,
        })
    }
}

type Appended = AppendEntriesResponse<RaftId>;

fn encode<Q: Serialize>(call: Call, rpc: &Q) -> Result<Vec<u8>, RpcError> {
    postcard::to_allocvec(rpc)
        .map_err(|e| RpcError::new(ErrorCode::Internal, format!("{call:?} message: {e}")))
}

fn decode<A: DeserializeOwned>(call: Call, bytes: &[u8]) -> Result<A, RpcError> {
    decode_exact(bytes)
        .map_err(|e| RpcError::new(ErrorCode::Internal, format!("{call:?} answer: {e}")))
}

/// Makes one typed call.
pub(crate) async fn exchange<Q: Serialize, A: DeserializeOwned>(
    peer: &Peer,
    call: Call,
    rpc: &Q,
    timeout: Duration,
) -> Result<A, RpcError> {
    decode(
        call,
        &peer.call(call, encode(call, rpc)?, timeout).await?.payload,
    )
}

/// Sends a voter the leader's `vote`. Returns its answer, and how long it will vote for no other node.
pub(crate) async fn confirm(
    peer: &Peer,
    vote: Vote,
    timeout: Duration,
) -> Result<(Appended, Duration), RpcError> {
    let rpc = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: None,
        entries: vec![],
        leader_commit: None,
    };
    let reply = peer
        .call(Call::Append, encode(Call::Append, &rpc)?, timeout)
        .await?;
    Ok((
        decode(Call::Append, &reply.payload)?,
        Duration::from_millis(reply.vote_silence_ms.into()),
    ))
}

impl RaftNetwork<TypeConfig> for Client {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<Appended, RpcFailure> {
        let append = async {
            let payload = encode(Call::Append, &rpc)?;
            if payload.len() > LARGE_BYTES {
                return self.append_large(&rpc, payload).await;
            }
            decode(
                Call::Append,
                &self
                    .peer()
                    .call(Call::Append, payload, option.hard_ttl())
                    .await?
                    .payload,
            )
        };
        append.await.map_err(|e| Unreachable::new(&e).into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftId>, RpcFailure> {
        let asked = self.network.stands_in.load(Ordering::Acquire) == rpc.vote.leader_id.term;
        let call = if asked {
            Call::HandoverVote
        } else {
            Call::Vote
        };
        let vote = exchange(&self.peer(), call, &rpc, option.hard_ttl()).await;
        vote.map_err(|e| Unreachable::new(&e).into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<RaftId>, StreamingError<TypeConfig, Fatal<RaftId>>> {
        let peer = self.peer();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = snapshot_transfer::send(&peer, vote, snapshot) => sent.map_err(|error| match error {
                snapshot_transfer::SendError::Peer(error) => Unreachable::new(&error).into(),
                // A storage error would stop this node, which has the whole state in memory.
                snapshot_transfer::SendError::Local(error) => {
                    tracing::error!(%error, "the newest snapshot cannot be read; check the disk. A new one is written");
                    self.network.bad_snapshot.notify_one();
                    Unreachable::new(&error).into()
                }
            }),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(BACKOFF))
    }
}
