//! Forged and misdirected Raft messages must not affect the group.

use std::time::Duration;

use dfs_proto::{
    WIRE_VERSION,
    status::RpcError,
    v1::{RaftRequest, SnapshotPart, raft_service_client::RaftServiceClient},
};
use dfs_rpc::{
    security::Dialer,
    transport::{self, Channel},
};
use dfs_types::{ErrorCode, credential::Role};
use openraft::{
    entry::RaftEntry as _,
    raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest},
    storage::RaftLogStorage as _,
};

use super::group::Group;
use crate::{
    raft::{
        RecoveryError, rescue,
        transport::{peer::encode, snapshot_transfer::TransferHeader, wire::WireVoteRequest},
    },
    raft_types::{Entry, LeaderId, LogId, SnapshotMeta, TypeConfig, Vote},
    store::CheckpointHeader,
    test_support::issue,
    wal::LogStore,
};

#[derive(Clone, Copy, Debug)]
enum Rpc {
    AppendEntries,
    Heartbeat,
    PreVote,
    Vote,
    TransferLeader,
    InstallSnapshot,
}

const ALL_RPCS: [Rpc; 6] = [
    Rpc::AppendEntries,
    Rpc::Heartbeat,
    Rpc::PreVote,
    Rpc::Vote,
    Rpc::TransferLeader,
    Rpc::InstallSnapshot,
];

fn connect(group: &Group, at: usize) -> RaftServiceClient<Channel> {
    let address = group.settings(at).me.address;
    let dialer = Dialer::to_meta(&issue("forger", Role::Meta));
    RaftServiceClient::new(transport::connect(&address, &dialer, Duration::from_secs(1)).unwrap())
}

/// Builds a well-formed request to node `at` that carries `vote`.
fn request(group: &Group, at: usize, rpc: Rpc, vote: Vote) -> RaftRequest {
    let target = group.settings(at).me.raft_id;
    let payload = match rpc {
        Rpc::AppendEntries | Rpc::Heartbeat => encode(&AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        }),
        Rpc::PreVote | Rpc::Vote => encode(&WireVoteRequest::from(VoteRequest::new(vote, None))),
        Rpc::TransferLeader => encode(&TransferLeaderRequest::<TypeConfig>::new(
            vote, target, None,
        )),
        Rpc::InstallSnapshot => encode(&TransferHeader {
            vote,
            checkpoint: CheckpointHeader::default(),
        }),
    };
    let cluster = group
        .handle(at)
        .cluster_id()
        .expect("the cluster is formed");
    RaftRequest {
        wire_version: WIRE_VERSION,
        cluster_id: cluster.as_bytes().to_vec().into(),
        target,
        payload: payload.unwrap(),
        epoch: group.handle(at).epoch(),
        ..RaftRequest::default()
    }
}

/// Sends a request that must be rejected, and returns the error.
async fn rejection(group: &Group, at: usize, rpc: Rpc, request: RaftRequest) -> RpcError {
    let mut client = connect(group, at);
    let status = match rpc {
        Rpc::AppendEntries => client
            .append_entries(tokio_stream::once(request))
            .await
            .err(),
        Rpc::Heartbeat => client.heartbeat(request).await.err(),
        Rpc::PreVote => client.pre_vote(request).await.err(),
        Rpc::Vote => client.vote(request).await.err(),
        Rpc::TransferLeader => client.transfer_leader(request).await.err(),
        Rpc::InstallSnapshot => {
            let part = SnapshotPart {
                header: Some(request),
                ..SnapshotPart::default()
            };
            client
                .install_snapshot(tokio_stream::once(part))
                .await
                .err()
        }
    };
    status
        .unwrap_or_else(|| panic!("{rpc:?} was accepted"))
        .into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_envelopes_are_rejected() {
    let group = Group::start(1).await;
    group.open_session().await;
    let term = group.handle(0).status().term;
    type Corruption = fn(&mut RaftRequest);
    let corruptions: [(Corruption, ErrorCode); 6] = [
        (|request| request.target = 9, ErrorCode::WrongNode),
        (|request| request.wire_version += 1, ErrorCode::Incompatible),
        (|request| request.cluster_id.clear(), ErrorCode::Unavailable),
        (
            |request| request.cluster_id = vec![7; 16].into(),
            ErrorCode::WrongCluster,
        ),
        (|request| request.epoch += 1, ErrorCode::WrongCluster),
        (
            |request| request.payload = vec![0xff; 64].into(),
            ErrorCode::InvalidArgument,
        ),
    ];
    for rpc in ALL_RPCS {
        for (corrupt, code) in corruptions {
            let mut request = request(&group, 0, rpc, Vote::new_committed(term + 1, 99));
            corrupt(&mut request);
            let error = rejection(&group, 0, rpc, request).await;
            assert_eq!(error.code, code, "{rpc:?}: {error}");
        }
    }
    assert_eq!(group.handle(0).status().term, term);
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_log_ids_are_rejected() {
    let group = Group::start(1).await;
    group.open_session().await;
    let term = group.handle(0).status().term;
    let vote = Vote::new_committed(term + 1, 99);
    let id = |term, index| LogId::new(LeaderId { term, node_id: 99 }, index);
    let append = |prev_log_id, ids: &[LogId]| {
        let payload = encode(&AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id,
            entries: ids.iter().copied().map(Entry::new_blank).collect(),
            leader_commit: None,
        });
        (Rpc::AppendEntries, payload)
    };
    let snapshot = |last| {
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            ..SnapshotMeta::default()
        };
        let header = TransferHeader {
            vote,
            checkpoint: CheckpointHeader {
                meta,
                ..CheckpointHeader::default()
            },
        };
        (Rpc::InstallSnapshot, encode(&header))
    };
    for (rpc, payload) in [
        append(Some(id(term, u64::MAX)), &[]),
        append(None, &[id(term, u64::MAX)]),
        append(None, &[id(term, 1000)]),
        append(None, &[id(term + 1, 0), id(term, 1)]),
        append(None, &[id(term + 2, 0)]),
        snapshot(id(term, u64::MAX)),
        snapshot(id(term + 2, 1000)),
    ] {
        let mut request = request(&group, 0, rpc, vote);
        request.payload = payload.unwrap();
        let error = rejection(&group, 0, rpc, request).await;
        assert_eq!(error.code, ErrorCode::InvalidArgument, "{rpc:?}: {error}");
    }
    assert_eq!(group.handle(0).status().term, term);
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_maximum_term_does_not_disable_the_group() {
    let mut group = Group::start(3).await;
    group.open_session().await;
    let applied = group.acknowledged_index().await;
    let forged = Vote::new_committed(u64::MAX, 99);
    for at in 0..3 {
        group.applied(at, applied).await;
        for rpc in ALL_RPCS {
            let error = rejection(&group, at, rpc, request(&group, at, rpc, forged)).await;
            assert!(error.message.contains("implausibly"), "{rpc:?}: {error}");
        }
        // Later messages of a stream are validated too. The first one is merely stale.
        let stale = Vote::new_committed(0, 0);
        let requests = [stale, forged].map(|vote| request(&group, at, Rpc::AppendEntries, vote));
        let response = connect(&group, at)
            .append_entries(tokio_stream::iter(requests))
            .await;
        let mut responses = response.unwrap().into_inner();
        while let Ok(Some(_)) = responses.message().await {}
    }
    group.open_session().await;
    for at in 0..3 {
        assert!(group.handle(at).status().term < 1000);
        group.stop(at).await;
    }
    for at in 0..3 {
        group.restart(at).await;
    }
    group.open_session().await;
    group.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rescue_fails_cleanly_at_the_maximum_term() {
    let mut group = Group::start(1).await;
    group.open_session().await;
    group.stop(0).await;
    let mut log = LogStore::open(&group.path(0).join("raft")).unwrap();
    log.save_vote(&Vote::new(u64::MAX, 99)).await.unwrap();
    log.close().await.unwrap();
    drop(log);
    let error = rescue(&group.path(0), None, None).await.unwrap_err();
    assert!(matches!(error, RecoveryError::TermOverflow), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_command_is_not_proposed() {
    let group = Group::start(1).await;
    let leader = group.handle(0);
    let malformed = dfs_fsm::Command::RevokeToken("too short".into());
    let error = leader.propose(malformed).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::InvalidArgument);
}
