//! The calls that other metadata nodes make to this one.
//!
//! A message for another node, from another cluster, or with an incompatible wire version is refused, so that a wrong
//! or reused address never affects the consensus group. While a node is joining, it accepts entries and snapshots but
//! refuses to vote: see the module `bootstrap`.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use dfs_common::{ClusterId, ErrorCode};
use dfs_daemon::clock::boot_now_ns;
use dfs_proto::{WIRE_VERSION, status::RpcError, v1::{
        HelloMember, HelloRequest, HelloResponse, PreVoteReply, RaftReply, RaftRequest,
        SnapshotPart, raft_service_server::RaftService, raft_service_server::RaftServiceServer,
    }};
use dfs_rpc::transport::check_address;
use openraft::{
    error::RaftError,
    raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::{
    bootstrap::recorded_address,
    core::{RaftNodeState, Phase},
    leader_transfer,
    identity::{IdentityClaim, verify_claim},
    lease::disk_is_stalled,
    peers::MESSAGE_BYTES_MAX,
    prevote::has_leader,
    snapshot_transfer::SnapshotReceiver,
    types::{Raft, RaftId, TypeConfig, Vote},
};
use crate::{
    fsm::{MetaState, decode_exact},
    store::SnapshotDir,
};

/// The service, to be added to the node's listener.
#[derive(Clone)]
pub struct RaftRpcService {
    core: Arc<RaftNodeState>,
    receiver: Arc<SnapshotReceiver>,
}

impl RaftRpcService {
    pub(crate) fn new(core: Arc<RaftNodeState>, snapshots: Arc<SnapshotDir>) -> Self {
        Self {
            core,
            receiver: Arc::new(SnapshotReceiver::new(snapshots)),
        }
    }

    /// The service in the form that a gRPC server takes.
    #[must_use]
    pub fn into_server(self) -> RaftServiceServer<Self> {
        RaftServiceServer::new(self)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Checks the envelope.
    fn check(&self, request: &RaftRequest) -> Result<&Raft, RpcError> {
        let me = &self.core.settings.me;
        if request.wire_version.abs_diff(WIRE_VERSION) > 1 {
            let message = format!(
                "{} speaks version {WIRE_VERSION}, the message is of version {}",
                me.name, request.wire_version
            );
            return Err(RpcError::new(ErrorCode::Incompatible, message));
        }
        if request.target != me.raft_id {
            let message = format!(
                "this is {} (raft id {}), the message is for raft id {}",
                me.name, me.raft_id, request.target
            );
            return Err(RpcError::new(ErrorCode::WrongNode, message));
        }
        if let Some(ours) = self.core.cluster.get()
            && request.cluster_id != ours.as_bytes()
        {
            let theirs = ClusterId::from_slice(&request.cluster_id)
                .map_or("(none)".into(), |id| id.to_string());
            let message = format!(
                "{} is of cluster {ours}, the message is of cluster {theirs}",
                me.name
            );
            return Err(RpcError::new(ErrorCode::WrongCluster, message));
        }
        let epoch = self.core.cluster.epoch();
        if self.core.cluster.get().is_some() && request.epoch != epoch {
            let message = format!(
                "{} is of epoch {epoch}, the message is of epoch {}: the metadata was restored or rescued in between",
                me.name, request.epoch
            );
            return Err(RpcError::new(ErrorCode::WrongCluster, message));
        }
        // The node could not answer, and each message would wait for the disk in memory.
        if disk_is_stalled(&self.core) {
            let message = format!("the disk of {} does not answer", me.name);
            return Err(RpcError::new(ErrorCode::Unavailable, message));
        }
        let starting = || RpcError::new(ErrorCode::Unavailable, format!("{} is starting", me.name));
        self.core.raft.get().ok_or_else(starting)
    }

    /// Checks whether this node may vote. It refuses for a while after its start, to protect the lease of a leader.
    /// With `handover`, that leader has given up its lease.
    fn may_vote(&self, handover: bool) -> Result<(), RpcError> {
        let refuse = |why: &str| {
            Err(RpcError::new(
                ErrorCode::Unavailable,
                format!("{} {why}", self.core.settings.me.name),
            ))
        };
        if *self.core.phase.borrow() != Phase::Member {
            return refuse("does not vote before it has caught up");
        }
        if !handover && Instant::now() < self.core.votes_from {
            return refuse("does not vote right after its start");
        }
        Ok(())
    }

    async fn handshake_response(&self, asking: &HelloRequest) -> HelloResponse {
        let core = &self.core;
        let me = &core.settings.me;
        let mut hello = HelloResponse {
            cluster_id: core
                .cluster
                .get()
                .map(|id| Bytes::copy_from_slice(id.as_bytes()))
                .unwrap_or_default(),
            raft_id: me.raft_id,
            name: me.name.clone(),
            initialized: core.cluster.get().is_some(),
            leader: core
                .leadership
                .borrow()
                .leader
                .as_ref()
                .map(|leader| leader.address.clone())
                .unwrap_or_default(),
            epoch: core.cluster.epoch(),
            address: me.address.clone(),
            ready: *core.phase.borrow() == Phase::Member,
            process: core.incarnation,
            recorded: recorded_address(core),
            rules: core.state_machine.read_local(MetaState::feature_version),
            rules_max: core.settings.feature_version_max,
            ..HelloResponse::default()
        };
        let Some(raft) = core.raft.get() else {
            return hello;
        };
        let state = raft.with_raft_state(|state| {
            let effective = state.membership_state.effective().clone();
            let committed = state.membership_state.committed().clone();
            (*state.vote_ref(), effective, committed)
        });
        let Ok((vote, effective, committed)) = state.await else {
            return hello;
        };
        let last = core.log.last_index().unwrap_or(0);
        // Before the first leader, the log has only the membership at index 0, which is the same on every node.
        hello.initialized |= vote.committed || last > 0;
        hello.term = vote.leader_id.term;
        hello.last_log_index = last;
        let id = asking.raft_id;
        hello.member = effective.voter_ids().any(|voter| voter == id);
        // Until a change is committed, the asking node must not conclude that it was removed.
        hello.listed = effective.get_node(&id).is_some() || committed.get_node(&id).is_some();
        let is_voter = |id: RaftId| effective.voter_ids().any(|voter| voter == id);
        hello.members = effective
            .nodes()
            .map(|(id, node)| HelloMember {
                raft_id: *id,
                name: node.name.clone(),
                address: if *id == me.raft_id {
                    me.address.clone()
                } else {
                    core.peers.member(*id, Some(node)).address
                },
                voter: is_voter(*id),
            })
            .collect();
        if let Some(node) = effective
            .get_node(&id)
            .filter(|node| node.name == asking.name)
            && asking.established
            && asking.cluster_id == hello.cluster_id
            && asking.epoch == hello.epoch
            && check_address(&asking.address).is_ok()
        {
            let claim = IdentityClaim {
                incarnation: asking.process,
                address: &asking.address,
                recorded: &asking.recorded,
            };
            hello.rival = verify_claim(core, id, node, claim).await.unwrap_or_default();
        }
        hello.leading = core.serving().is_ok() && core.lease.renew(core).await.is_ok();
        hello
    }
}

/// Largest accepted difference between the term of a message and the local term. A century of elections stays below it,
/// and it takes 2^32 hostile messages to overflow the term.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// Rejects a term that no election can have produced. An absolute limit would not do: a message just below the limit
/// would make every later election invalid.
fn check_term(raft: &Raft, vote: &Vote) -> Result<(), RpcError> {
    let local = raft.metrics().borrow().current_term;
    let term = vote.leader_id.term;
    if term.saturating_sub(local) > MAX_TERM_JUMP {
        let message = format!(
            "cannot accept term {term}: it is implausibly far ahead of the local term {local}"
        );
        return Err(RpcError::new(ErrorCode::InvalidArgument, message));
    }
    Ok(())
}

fn decode<T: DeserializeOwned>(payload: &Bytes) -> Result<T, RpcError> {
    decode_exact(payload)
        .map_err(|e| RpcError::new(ErrorCode::InvalidArgument, format!("message: {e}")))
}

fn reply<T: Serialize>(response: &T) -> Result<Response<RaftReply>, Status> {
    let payload = postcard::to_allocvec(response)
        .map_err(|e| Status::from(RpcError::new(ErrorCode::Internal, format!("answer: {e}"))))?;
    Ok(Response::new(RaftReply {
        payload: payload.into(),
        vote_silence_ms: 0,
    }))
}

fn stopped(error: impl ToString) -> RpcError {
    RpcError::new(ErrorCode::Unavailable, error.to_string())
}

#[tonic::async_trait]
impl RaftService for RaftRpcService {
    async fn append_entries(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<RaftReply>, Status> {
        let request = request.into_inner();
        let raft = self.check(&request)?;
        let rpc: AppendEntriesRequest<TypeConfig> = decode(&request.payload)?;
        check_term(raft, &rpc.vote)?;
        let response = raft
            .append_entries(rpc)
            .await
            .map_err(|e: RaftError<RaftId>| stopped(e))?;
        if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
            self.core.heard_ns.store(boot_now_ns(), Ordering::Release);
        }
        let mut reply = reply(&response)?;
        let silence = self.core.settings.leader_lease().as_millis();
        reply.get_mut().vote_silence_ms = u32::try_from(silence).unwrap_or(u32::MAX);
        Ok(reply)
    }

    async fn vote(&self, request: Request<RaftRequest>) -> Result<Response<RaftReply>, Status> {
        let request = request.into_inner();
        let raft = self.check(&request)?;
        self.may_vote(request.handover)?;
        let rpc: VoteRequest<RaftId> = decode(&request.payload)?;
        check_term(raft, &rpc.vote)?;
        if request.handover {
            leader_transfer::let_go(raft, rpc.vote).await?;
        }
        let response = raft
            .vote(rpc)
            .await
            .map_err(|e: RaftError<RaftId>| stopped(e))?;
        if response.vote_granted {
            // If this node leads, no promise kept it from voting. So its lease ends here, before the other node can be
            // elected.
            let until = response.vote.leader_id.term;
            let ended = |term| (term <= until).then_some(0);
            let _ = self
                .core
                .serving_term
                .fetch_update(Ordering::AcqRel, Ordering::Acquire, ended);
        }
        reply(&response)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<RaftReply>, Status> {
        let mut parts = request.into_inner();
        let first = parts.message().await?.and_then(|part| part.header);
        let header = first.ok_or_else(|| {
            RpcError::new(ErrorCode::InvalidArgument, "snapshot without a header")
        })?;
        let raft = self.check(&header)?;
        let received = self.receiver.receive(&header, parts).await?;
        check_term(raft, &received.vote)?;
        let response = raft
            .install_full_snapshot(received.vote, received.snapshot)
            .await
            .map_err(stopped)?;
        drop(received.permit);
        reply(&response)
    }

    async fn hello(
        &self,
        request: Request<HelloRequest>,
    ) -> Result<Response<HelloResponse>, Status> {
        let request = request.into_inner();
        if request.look {
            self.core.membership_changed.notify_one();
        }
        Ok(Response::new(self.handshake_response(&request).await))
    }

    async fn take_over(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<RaftReply>, Status> {
        let request = request.into_inner();
        let raft = self.check(&request)?;
        self.may_vote(true)?;
        let vote: Vote = decode(&request.payload)?;
        check_term(raft, &vote)?;
        leader_transfer::stand(&self.core, raft, vote).await?;
        reply(&())
    }

    async fn pre_vote(
        &self,
        request: Request<RaftRequest>,
    ) -> Result<Response<PreVoteReply>, Status> {
        self.check(request.get_ref())?;
        let would_vote = self.may_vote(false).is_ok() && !has_leader(&self.core);
        Ok(Response::new(PreVoteReply { would_vote }))
    }
}
