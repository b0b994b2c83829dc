//! The gRPC service that other metadata nodes call.
//!
//! Every Raft message is validated before openraft sees it, so that a wrong address or a node
//! started from an old disk image cannot affect the group. A message is rejected if it is for
//! another node, comes from another cluster or cluster epoch, comes from a node whose log has
//! forked from this node's (module `timeline`), or has an incompatible wire version or an
//! implausible term. A joining node accepts entries and snapshots but does not vote; see the module
//! `bootstrap`.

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
            // The error is retryable, because a member of a new cluster sends requests without a
            // cluster id until it has applied the entry that sets the id.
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
            // This node is founding a cluster alone, so the sender must belong to another cluster,
            // which once had a member at this address. Accepting the sender's entries would mix the
            // logs of the two clusters.
            return Err(self.unavailable("is forming a cluster of its own"));
        }
        // Refuse requests while the disk is stalled, because they would pile up in memory.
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
        // A request from an earlier term needs no check, because openraft rejects it without
        // discarding any entry.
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

    /// Checks that the sender's log does not contradict the last entry that this node has applied.
    /// A leader that was elected by nodes with old disk images could overwrite that entry. The
    /// timeline in its requests reveals the fork only after it has applied entries of its own.
    fn check_keeps_applied(
        &self,
        raft: &Raft,
        append: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), RpcError> {
        let leader = append.vote.leader_id;
        let Some(applied) = self.state_machine.applied() else {
            return Ok(());
        };
        // Let the request of a deposed leader through. openraft rejects it, and its response tells
        // the sender about the newer term.
        if leader < applied.leader_id || leader.term < current_term(raft) {
            return Ok(());
        }
        // Within one log, a higher index has a higher log id. An id that compares with `applied`
        // differently than its index does must therefore come from another log.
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
        // Ignore the address of a member that this node knows, which may change only through
        // `verify_claim`. Otherwise someone could start a copy of the whole cluster at other
        // addresses, and its handshakes could make the original nodes stop.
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
        // A restarted node abstains to protect the read lease of the leader that it followed. That
        // is unnecessary if this leader has begun a transfer, because it has then revoked its read
        // lease.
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
            // Raft is not running yet, for example because this node is fetching a lost store.
            // Report the term of the saved vote, because a joining node needs the highest term of
            // any voter.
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
                // Convert to the type that earlier releases decode, which lacks openraft's hint
                // about where the logs conflict.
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
        // Do not wait for `append_entries` alone. openraft holds back all responses while it
        // installs a snapshot, and the installation may have to wait for a checkpoint. A leader
        // that needs this node for its quorum would then lose the quorum, and start the snapshot
        // again. A heartbeat response only promises not to vote for another node, so it can be sent
        // as soon as openraft has accepted the leader's vote. openraft handles the two calls in
        // order, so the second call sees the effect of the first.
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
            // If this node was the leader, its read lease may not have expired yet. It must stop
            // serving reads before its vote lets the candidate win.
            self.read_lease
                .revoke(response.vote.leader_id.term.saturating_sub(1));
        }
        self.encode_response(&response)
    }

    async fn transfer_leader(&self, request: RaftRequest) -> Result<RaftResponse, RpcError> {
        let raft = self.check_envelope(&request)?;
        let transfer: TransferLeaderRequest<TypeConfig> = decode(&request.payload)?;
        check_leader_vote(raft, transfer.from_leader())?;
        // openraft makes the target of a transfer campaign even while its elections are disabled,
        // so a node that has not caught up must refuse here.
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
        // A snapshot does not list its entries, so this node cannot tell whether the leader has the
        // uncommitted entries at the end of the local log. Assume that they would be discarded.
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
