//! The gRPC service that other metadata nodes call.
//!
//! Every Raft message is validated before openraft sees it. Messages for another node, from another
//! cluster, epoch or timeline, with an incompatible wire version or with an implausible term are
//! rejected, so that a wrong address or an old disk image cannot affect the group. A joining node
//! accepts entries and snapshots but does not vote; see the module `bootstrap`.

use std::{collections::BTreeSet, sync::Arc};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    WIRE_VERSION,
    convert::id_bytes,
    rpc_table::RpcMethod,
    status::RpcError,
    v1::{
        HandshakeMember, HandshakeRequest, HandshakeResponse, RaftRequest, RaftResponse,
        ReadIndexResponse, SnapshotPart,
    },
};
use dfs_rpc::{
    server::{self, Call, Reply, ResponseFuture, ResponseStream, RpcService},
    transport::check_address,
};
use dfs_types::{ClusterId, ErrorCode};
use futures::StreamExt as _;
use openraft::{
    EntryPayload, LogIdOptionExt as _,
    async_runtime::WatchReceiver as _,
    raft::{AppendEntriesRequest, StreamAppendResult, TransferLeaderRequest, VoteRequest},
};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming, body::Body, codegen::http};

use super::{
    consensus::{Consensus, Raft, unavailable},
    local::{history, local_node::LocalNode},
    reads::{read_lease::ReadLease, reader::StateReader},
    settings::millis,
    transport::{
        identity::{IdentityClaim, verify_claim},
        peer::{decode, encode, encode_timeline, fork_index},
        peers::Peers,
        snapshot_transfer,
        snapshot_transfer::{SnapshotReceiver, TransferHeader},
        wire::{HeartbeatResponse, WireVoteRequest},
    },
};
use crate::{
    raft_types::{LogId, Membership, TypeConfig, Vote, index_or_zero},
    store::{Snapshot, SnapshotData, StateMachine},
    wal::{INDEX_MAX, LogStore},
};

/// Largest accepted difference between the term of a message and the local term. A century of
/// elections stays below it, and it takes 2^32 hostile messages to overflow the term.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// The handlers of the Raft RPCs.
#[derive(Clone)]
pub(super) struct RaftRpcService {
    local: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    peers: Arc<Peers>,
    read_lease: Arc<ReadLease>,
    reader: Arc<StateReader>,
    log: LogStore,
    state_machine: StateMachine,
    receiver: Arc<SnapshotReceiver>,
    /// Ends the replication streams.
    shutdown: CancellationToken,
}

impl RaftRpcService {
    pub(super) fn new(
        local: Arc<LocalNode>,
        consensus: Arc<Consensus>,
        peers: Arc<Peers>,
        read_lease: Arc<ReadLease>,
        reader: Arc<StateReader>,
        log: LogStore,
        state_machine: StateMachine,
    ) -> Self {
        Self {
            local,
            consensus,
            peers,
            read_lease,
            reader,
            log,
            receiver: Arc::new(SnapshotReceiver::new(state_machine.dir().clone())),
            state_machine,
            shutdown: CancellationToken::new(),
        }
    }

    /// Returns a copy of the service whose replication streams end when `shutdown` is cancelled.
    pub(super) fn until(&self, shutdown: CancellationToken) -> Self {
        Self {
            shutdown,
            ..self.clone()
        }
    }

    #[cfg(test)]
    pub(super) fn read_lease(&self) -> &ReadLease {
        &self.read_lease
    }

    #[cfg(test)]
    pub(super) fn state_machine(&self) -> &StateMachine {
        &self.state_machine
    }

    /// Checks that a request is meant for this node, and that the node can handle it.
    fn check_envelope(&self, request: &RaftRequest) -> Result<&Raft, RpcError> {
        let me = self.local.me();
        if request.wire_version != WIRE_VERSION {
            let message = format!(
                "{} uses wire version {WIRE_VERSION}, but the request has version {}",
                me.name, request.wire_version
            );
            return Err(RpcError::new(ErrorCode::Incompatible, message));
        }
        if request.target != me.raft_id {
            let message = format!(
                "this is {} (raft id {}), but the request is for raft id {}",
                me.name, me.raft_id, request.target
            );
            return Err(RpcError::new(ErrorCode::WrongNode, message));
        }
        if let Some(ours) = self.local.cluster().id() {
            // A founding member may have sent it just before it applied the creation of the cluster.
            if request.cluster_id.is_empty() {
                return Err(self.unavailable("accepts only requests that name its cluster"));
            }
            if request.cluster_id != ours.as_bytes() {
                let theirs = ClusterId::from_slice(&request.cluster_id)
                    .map_or("(invalid)".into(), |id| id.to_string());
                let message = format!(
                    "{} is in cluster {ours}, but the request is from cluster {theirs}",
                    me.name
                );
                return Err(RpcError::new(ErrorCode::WrongCluster, message));
            }
            let epoch = self.local.cluster().epoch();
            if request.epoch != epoch {
                let message = format!(
                    "{} is in epoch {epoch}, but the request is from epoch {}: the metadata was \
                     restored or rescued in between",
                    me.name, request.epoch
                );
                return Err(RpcError::new(ErrorCode::WrongCluster, message));
            }
            let applied = self.state_machine.published();
            if let Some(index) = fork_index(applied.timeline(), &request.timeline)? {
                return Err(self.forked(index));
            }
        } else if self.local.settings().join.is_empty() && self.local.settings().peers.len() == 1 {
            // The sender can only be in another cluster, which has had a member at this address. Its
            // entries would be mixed with those that this node is writing to found its own.
            return Err(self.unavailable("is forming a cluster of its own"));
        }
        // Otherwise requests would pile up in memory behind the disk.
        self.read_lease.check_disk()?;
        self.consensus
            .raft()
            .map_err(|_| self.unavailable("is starting"))
    }

    fn decode_append(
        &self,
        request: &RaftRequest,
    ) -> Result<(&Raft, AppendEntriesRequest<TypeConfig>), RpcError> {
        let raft = self.check_envelope(request)?;
        let append: AppendEntriesRequest<TypeConfig> = decode(&request.payload)?;
        check_leader_vote(raft, &append.vote)?;
        check_entries(&append)?;
        self.check_keeps_applied(raft, &append)?;
        // openraft discards nothing for a deposed leader.
        if append.vote.leader_id.term >= current_term(raft) {
            let history = self.local.history();
            if let Some(committed) = append.leader_commit
                && committed.leader_id.term == append.vote.leader_id.term
            {
                history.record_leader(request.history(), committed);
            }
            let entries = append.entries.iter().map(|entry| entry.log_id);
            let mut ids = append.prev_log_id.into_iter().chain(entries);
            if ids.any(|id| self.log.id_at(id.index).is_some_and(|ours| ours != id)) {
                history.check_discard(request.history())?;
            }
        }
        Ok((raft, append))
    }

    /// Checks that the log of a current leader contains the last applied entry. A leader that was
    /// elected from old disk images would overwrite it, and its timeline shows that only later.
    fn check_keeps_applied(
        &self,
        raft: &Raft,
        append: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), RpcError> {
        let leader = append.vote.leader_id;
        let Some(applied) = self.state_machine.applied() else {
            return Ok(());
        };
        // openraft tells a deposed leader about its successor.
        if leader < applied.leader_id || leader.term < current_term(raft) {
            return Ok(());
        }
        // In one log, ids are ordered like their indexes.
        let entries = append.entries.iter().map(|entry| entry.log_id);
        let mut ids = append.prev_log_id.into_iter().chain(entries);
        match ids.find(|id| id.index.cmp(&applied.index) != id.cmp(&applied)) {
            Some(id) => Err(self.forked(id.index)),
            None => Ok(()),
        }
    }

    fn forked(&self, index: u64) -> RpcError {
        let message = format!(
            "{} and the sender have different metadata histories at log index {index}: one of \
             them was started from an old copy of its data directory",
            self.local.me().name
        );
        RpcError::new(ErrorCode::WrongCluster, message)
    }

    /// Learns the address of a member that this node may have no other way to find: after a start
    /// with an empty or old data directory, its membership does not list the current members.
    fn discover_requester(&self, request: &HandshakeRequest) -> Result<(), RpcError> {
        if !request.established || check_address(&request.address).is_err() {
            return Ok(());
        }
        let cluster = self.local.cluster();
        let applied = self.state_machine.published();
        let is_fork = request.cluster_id == cluster.id_bytes()
            && request.epoch == cluster.epoch()
            && fork_index(applied.timeline(), &request.timeline)?.is_some();
        // The address of a known member changes only through `verify_claim`, so that a copy of the
        // whole cluster cannot stop the original.
        let is_new = (is_fork || cluster.id().is_none())
            && applied.membership().get_node(&request.raft_id).is_none()
            && !self.peers.addresses().contains(&request.address);
        if is_new {
            self.peers.add_addresses([request.address.clone()]);
            self.peers.request_check();
        }
        Ok(())
    }

    /// Decodes a vote or pre-vote request, and checks that this node may vote.
    fn decode_vote(
        &self,
        request: &RaftRequest,
    ) -> Result<(&Raft, VoteRequest<TypeConfig>), RpcError> {
        let raft = self.check_envelope(request)?;
        let vote = VoteRequest::from(decode::<WireVoteRequest>(&request.payload)?);
        check_term(raft, &vote.vote)?;
        self.check_member()?;
        // The leader that this node followed before its restart gives up its read lease when it
        // begins a transfer.
        let is_released = vote
            .leadership_transfer_from
            .is_some_and(|leader| self.log.vote() == Some(leader));
        if !is_released && Instant::now() < self.local.votes_from() {
            return Err(self.unavailable("does not vote until its last leader lease has expired"));
        }
        Ok((raft, vote))
    }

    fn check_member(&self) -> Result<(), RpcError> {
        if !self.local.is_full_member() {
            return Err(self.unavailable("does not vote until it has caught up"));
        }
        Ok(())
    }

    fn unavailable(&self, predicate: &str) -> RpcError {
        unavailable(format!("{} {predicate}", self.local.me().name))
    }

    fn encode_response<T: Serialize>(&self, response: &T) -> Result<RaftResponse, RpcError> {
        Ok(RaftResponse {
            payload: encode(response)?,
            leader_lease_ms: millis(self.local.settings().leader_lease()),
            low_disk_free_bytes: None,
        })
    }

    async fn handshake_response(&self, request: &HandshakeRequest) -> HandshakeResponse {
        let local = &self.local;
        let mut response = HandshakeResponse {
            cluster_id: local.cluster().id_bytes(),
            raft_id: local.id(),
            name: local.me().name.clone(),
            initialized: local.cluster().id().is_some(),
            epoch: local.cluster().epoch(),
            ready: local.is_full_member(),
            incarnation: local.incarnation(),
            recorded_address: self.peers.recorded_address(),
            feature_version: self
                .state_machine
                .read_local(|state| state.cluster().header().feature_version),
            feature_version_max: local.settings().feature_version_max,
            credential_id: id_bytes(local.credentials().credential().id.as_bytes()),
            timeline: encode_timeline(self.state_machine.published().timeline()),
            standing: Some(self.state_machine.read_local(history::standing)),
            storage_contacts: local.storage_contacts().list(),
            ..HandshakeResponse::default()
        };
        let Ok(raft) = self.consensus.raft() else {
            // A node that refills its store has voted before, and a joining node counts its term.
            if let Some(vote) = self.log.vote() {
                response.term = vote.leader_id.term;
            }
            return response;
        };
        let state = raft.with_raft_state(|state| {
            let effective = state.membership_state.effective().clone();
            let committed = state.membership_state.committed().clone();
            (*state.vote_ref(), effective, committed)
        });
        let Ok((vote, effective, committed)) = state.await else {
            return response;
        };
        let last = self.log.last_index().unwrap_or(0);
        // Before the first leader, the log holds only the initial membership at index 0.
        response.initialized |= vote.committed || last > 0;
        response.term = vote.leader_id.term;
        response.last_log_index = last;
        response.membership_index = index_or_zero(*committed.log_id());
        let id = request.raft_id;
        response.requester_is_voter = effective.voter_ids().any(|voter| voter == id);
        // The requester must not conclude that it was removed before the change is committed.
        response.requester_is_member =
            effective.get_node(&id).is_some() || committed.get_node(&id).is_some();
        response.members = effective
            .nodes()
            .map(|(id, node)| HandshakeMember {
                raft_id: *id,
                name: node.name.clone(),
                address: self.peers.advertised_address(*id, node),
                voter: effective.voter_ids().any(|voter| voter == *id),
            })
            .collect();
        if let Some(node) = effective.get_node(&id)
            && node.name == request.name
            && request.established
            && request.cluster_id == response.cluster_id
            && request.epoch == response.epoch
            && check_address(&request.address).is_ok()
        {
            let claim = IdentityClaim {
                incarnation: request.incarnation,
                address: &request.address,
                recorded: &request.recorded_address,
            };
            response.duplicate_address = verify_claim(local, &self.peers, id, node, claim)
                .await
                .unwrap_or_default();
        }
        response.leading = self.consensus.is_serving() && self.read_lease.renew().await.is_ok();
        response
    }
}

fn current_term(raft: &Raft) -> u64 {
    raft.metrics().borrow_watched().current_term
}

/// Rejects a term that no election can have produced. An absolute limit would not work: a message
/// just below the limit would make every later election invalid.
fn check_term(raft: &Raft, vote: &Vote) -> Result<(), RpcError> {
    let local = current_term(raft);
    let term = vote.leader_id.term;
    if term.saturating_sub(local) > MAX_TERM_JUMP {
        let message = format!(
            "cannot accept Raft term {term}: it is implausibly far ahead of the local term {local}"
        );
        return Err(invalid(message));
    }
    Ok(())
}

/// Checks the vote of a request that only a leader may send. openraft assumes that it is committed.
fn check_leader_vote(raft: &Raft, vote: &Vote) -> Result<(), RpcError> {
    check_term(raft, vote)?;
    if !vote.committed {
        let message = format!("cannot accept vote {vote}: its sender was not elected");
        return Err(invalid(message));
    }
    Ok(())
}

/// Checks what openraft assumes about the entries of a request. It would panic otherwise, or write
/// a log that cannot be opened again.
fn check_entries(append: &AppendEntriesRequest<TypeConfig>) -> Result<(), RpcError> {
    check_log_id(append.leader_commit, &append.vote)?;
    check_log_id(append.prev_log_id, &append.vote)?;
    let mut previous = append.prev_log_id;
    for entry in &append.entries {
        let id = entry.log_id;
        check_log_id(Some(id), &append.vote)?;
        if id.index != previous.next_index() || Some(id) <= previous {
            let message = format!("cannot accept entry {id}: it does not follow its predecessor");
            return Err(invalid(message));
        }
        if let EntryPayload::Membership(membership) = &entry.payload {
            check_membership(membership)?;
        }
        previous = Some(id);
    }
    Ok(())
}

/// Checks that the leader with `vote` can have an entry with this id.
fn check_log_id(id: Option<LogId>, vote: &Vote) -> Result<(), RpcError> {
    match id {
        Some(id) if id.index > INDEX_MAX || id.leader_id > vote.leader_id => {
            let message = format!("cannot accept log id {id}: leader {vote} cannot have it");
            Err(invalid(message))
        }
        Some(_) | None => Ok(()),
    }
}

/// Decoding has already checked that every voter is a member.
fn check_membership(membership: &Membership) -> Result<(), RpcError> {
    if membership.get_joint_config().iter().any(BTreeSet::is_empty) {
        let message = "cannot accept a membership without voters";
        return Err(invalid(message));
    }
    Ok(())
}

fn invalid(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}

fn stopped(error: impl std::error::Error) -> RpcError {
    unavailable(error.to_string())
}

impl RpcService for RaftRpcService {
    fn route(
        self: Arc<Self>,
        method: &'static RpcMethod,
        request: http::Request<Body>,
    ) -> Option<ResponseFuture> {
        Some(match (method.service, method.name) {
            ("RaftService", "AppendEntries") => {
                server::serve_request_stream(self, method, request, Self::append_entries)
            }
            ("RaftService", "InstallSnapshot") => {
                server::serve_request_stream(self, method, request, Self::install_snapshot)
            }
            ("RaftService", _) => server::serve(self, method, request, Self::handle),
            _ => return None,
        })
    }
}

impl RaftRpcService {
    /// Runs the handler of an RPC that has a single request.
    async fn handle(self: Arc<Self>, request: Request<Call>) -> Result<Response<Reply>, Status> {
        let call = request.into_inner();
        let reply = match call.method().name {
            "Heartbeat" => call.unary(|request| self.heartbeat(request)),
            "PreVote" => call.unary(|request| self.pre_vote(request)),
            "Vote" => call.unary(|request| self.vote(request)),
            "TransferLeader" => call.unary(|request| self.transfer_leader(request)),
            "FetchSnapshot" => call.streaming(|request| self.fetch_snapshot(request)),
            "Handshake" => call.unary(|request| self.handshake(request)),
            "ReadIndex" => call.unary(|request| self.read_index(request)),
            _ => Err(Status::unimplemented("")),
        };
        Ok(Response::new(reply?.await?))
    }

    async fn append_entries(
        self: Arc<Self>,
        mut requests: Streaming<RaftRequest>,
    ) -> Result<ResponseStream<RaftResponse>, Status> {
        let first = requests
            .message()
            .await?
            .ok_or_else(|| invalid("the append stream is empty"))?;
        let (raft, first) = self.decode_append(&first)?;

        // An invalid request ends the input. Its error follows the responses to earlier requests.
        let rejection = Arc::new(Mutex::new(None));
        let rest = requests.scan(
            (self.clone(), rejection.clone()),
            |(service, rejection), request| {
                let append = request
                    .and_then(|request| Ok(service.decode_append(&request)?.1))
                    .map_err(|status| *rejection.lock() = Some(status));
                std::future::ready(append.ok())
            },
        );
        let input = tokio_stream::once(first)
            .chain(rest)
            .take_until(self.shutdown.clone().cancelled_owned());
        let service = self.clone();
        let responses = raft
            .stream_append(input)
            .map(move |result| {
                // The frozen encoding has no place for openraft's hint about a conflict.
                let result: StreamAppendResult<TypeConfig> =
                    result.map_err(stopped)?.map_err(Into::into);
                Ok(service.encode_response(&result)?)
            })
            .chain(futures::stream::iter(std::iter::from_fn(move || {
                rejection.lock().take().map(Err)
            })))
            .take_until(self.shutdown.clone().cancelled_owned());
        Ok(responses.boxed())
    }

    async fn heartbeat(&self, request: RaftRequest) -> Result<RaftResponse, RpcError> {
        let (raft, heartbeat) = self.decode_append(&request)?;
        if !heartbeat.entries.is_empty() {
            let message = "a heartbeat must not carry entries";
            return Err(invalid(message));
        }
        // openraft holds back all responses while it installs a snapshot, which may have to wait
        // for a checkpoint. A leader that needs this node would lose its quorum, and start the
        // snapshot again. The acknowledgement only grants the leader lease, so it can be sent as
        // soon as the vote is accepted. openraft handles both calls in order.
        let vote = heartbeat.vote;
        let response = tokio::select! {
            biased;
            response = raft.append_entries(heartbeat) => response.map_err(stopped)?.into(),
            Ok(true) = raft.with_raft_state(move |state| *state.vote_ref() == vote) => {
                HeartbeatResponse::Success
            }
        };
        Ok(RaftResponse {
            low_disk_free_bytes: self.local.disk().free_bytes_if_low(),
            ..self.encode_response(&response)?
        })
    }

    async fn pre_vote(&self, request: RaftRequest) -> Result<RaftResponse, RpcError> {
        let (raft, vote) = self.decode_vote(&request)?;
        let response = raft.pre_vote(vote).await.map_err(stopped)?;
        self.encode_response(&response)
    }

    async fn vote(&self, request: RaftRequest) -> Result<RaftResponse, RpcError> {
        let (raft, vote) = self.decode_vote(&request)?;
        let response = raft.vote(vote).await.map_err(stopped)?;
        if response.vote_granted {
            // A deposed leader may still hold its read lease, which must end before the
            // candidate wins.
            self.read_lease
                .revoke(response.vote.leader_id.term.saturating_sub(1));
        }
        self.encode_response(&response)
    }

    async fn transfer_leader(&self, request: RaftRequest) -> Result<RaftResponse, RpcError> {
        let raft = self.check_envelope(&request)?;
        let transfer: TransferLeaderRequest<TypeConfig> = decode(&request.payload)?;
        check_leader_vote(raft, transfer.from_leader())?;
        // The target campaigns even while elections are disabled.
        self.check_member()?;
        if *transfer.to_node_id() == self.local.id() {
            failpoint::hit(Failpoint::LeaderTransferReceived);
        }
        let response = raft
            .handle_transfer_leader(transfer)
            .await
            .map_err(stopped)?;
        self.encode_response(&response)
    }

    async fn install_snapshot(
        self: Arc<Self>,
        mut parts: Streaming<SnapshotPart>,
    ) -> Result<ResponseStream<RaftResponse>, Status> {
        let first = parts.message().await?.and_then(|part| part.header);
        let envelope = first.ok_or_else(|| invalid("the snapshot has no header"))?;
        let raft = self.check_envelope(&envelope)?;
        let TransferHeader { vote, checkpoint } = decode(&envelope.payload)?;
        let meta = checkpoint.meta.clone();
        check_leader_vote(raft, &vote)?;
        check_log_id(meta.last_log_id, &vote)?;
        check_membership(meta.last_membership.membership())?;
        // A snapshot does not show which of the entries that it replaces are part of it.
        if self.log.committed_index() < self.log.last_index() {
            self.local.history().check_discard(envelope.history())?;
        }
        let received = self.receiver.receive(checkpoint, parts).await?;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotData::Received(received.clone()),
        };
        let response = raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(stopped)?;
        self.receiver.discard(received).await;
        Ok(tokio_stream::once(Ok(self.encode_response(&response)?)).boxed())
    }

    async fn fetch_snapshot(
        &self,
        request: RaftRequest,
    ) -> Result<ResponseStream<SnapshotPart>, RpcError> {
        self.check_envelope(&request)?;
        let state = self.state_machine.published();
        let parts = snapshot_transfer::serve_fetch(&request, state)?
            .map(|part| part.map_err(Status::from))
            .take_until(self.shutdown.clone().cancelled_owned());
        Ok(parts.boxed())
    }

    async fn read_index(&self, request: RaftRequest) -> Result<ReadIndexResponse, RpcError> {
        self.check_envelope(&request)?;
        let index = self.reader.leader_read_index().await?;
        Ok(ReadIndexResponse { index })
    }

    async fn handshake(&self, request: HandshakeRequest) -> Result<HandshakeResponse, RpcError> {
        if request.membership_changed {
            self.peers.request_check();
        }
        self.discover_requester(&request)?;
        Ok(self.handshake_response(&request).await)
    }
}
