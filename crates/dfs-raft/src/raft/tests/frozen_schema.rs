//! Raft payloads are openraft's types in postcard, so another version of openraft can change them
//! unnoticed. Nodes of two releases must exchange these bytes during a rolling upgrade. The WAL and
//! the checkpoint header store the same encoding of entries, votes, log ids and memberships.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::v1;
use openraft::{
    EntryPayload, Membership,
    entry::RaftEntry as _,
    raft::{
        AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult,
        TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
        VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    raft::transport::{
        peer::{decode, encode},
        snapshot_transfer::TransferHeader,
        wire::{HeartbeatResponse, WireVoteRequest},
    },
    raft_types::{
        Entry, LeaderId, LogId, MetaNode, SharedBatch, SnapshotMeta, StoredMembership, TypeConfig,
        Vote,
    },
    store::CheckpointHeader,
    timeline::{Timeline, TimelineEntry},
};

const VOTE: &[u8] = &[1, 2, 1];
const LOG_ID: &[u8] = &[3, 4, 5];

/// Checks that `message` is encoded as `parts`, and that these bytes are decoded without loss.
#[track_caller]
fn assert_encoding<T: Serialize + DeserializeOwned>(message: &T, parts: &[&[u8]]) {
    let bytes = parts.concat();
    assert_eq!(encode(message).unwrap().to_vec(), bytes);
    assert_eq!(encode(&decode::<T>(&bytes).unwrap()).unwrap(), bytes);
}

fn vote_and_log_id() -> (Vote, LogId) {
    let leader = LeaderId {
        term: 3,
        node_id: 4,
    };
    (Vote::new_committed(1, 2), LogId::new(leader, 5))
}

#[test]
fn raft_payloads_keep_their_encoding() {
    let (vote, log_id) = vote_and_log_id();

    let request = WireVoteRequest::from(VoteRequest::new(vote, Some(log_id)));
    assert_encoding(&request, &[VOTE, &[1], LOG_ID, &[0]]);
    let response = VoteResponse::<TypeConfig>::new(vote, Some(log_id), false);
    assert_encoding(&response, &[VOTE, &[0, 1], LOG_ID]);

    let batch = SharedBatch::from_wire(&v1::LogBatch {
        now_ns: 7,
        ..v1::LogBatch::default()
    });
    let payload = EntryPayload::Normal(batch);
    let request = AppendEntriesRequest::<TypeConfig> {
        vote,
        prev_log_id: Some(log_id),
        entries: vec![Entry::new_blank(log_id), Entry { log_id, payload }],
        leader_commit: None,
    };
    let entries = [&[2], LOG_ID, &[0], LOG_ID, &[1, 2, 8, 7]].concat();
    assert_encoding(&request, &[VOTE, &[1], LOG_ID, &entries, &[0]]);
    let responses: [HeartbeatResponse; 3] = [
        HeartbeatResponse::Success,
        HeartbeatResponse::Conflict,
        HeartbeatResponse::HigherVote(vote),
    ];
    assert_encoding(&responses, &[&[0, 2, 3], VOTE]);
    let results: [StreamAppendResult<TypeConfig>; 3] = [
        Ok(Some(log_id)),
        Err(StreamAppendError::Conflict(log_id)),
        Err(StreamAppendError::HigherVote(vote)),
    ];
    assert_encoding(&results, &[&[0, 1], LOG_ID, &[1, 0], LOG_ID, &[1, 1], VOTE]);

    let request = TransferLeaderRequest::<TypeConfig>::new(vote, 6, Some(log_id));
    assert_encoding(&request, &[VOTE, &[6, 1], LOG_ID]);
    assert_encoding(&SnapshotResponse::<TypeConfig>::new(vote), &[VOTE]);
}

#[test]
fn leader_transfers_keep_their_encoding() {
    let (vote, log_id) = vote_and_log_id();
    let responses: [TransferLeaderResponse<TypeConfig>; 3] = [
        Ok(()),
        Err(TransferLeaderError::VoteChanged {
            expected: vote,
            actual: Vote::new(8, 9),
        }),
        Err(TransferLeaderError::LogNotFlushed {
            expected: Some(log_id),
            actual: None,
        }),
    ];
    assert_encoding(
        &responses,
        &[&[0], &[1, 0], VOTE, &[8, 9, 0], &[1, 1, 1], LOG_ID, &[0]],
    );

    let request = VoteRequest::<TypeConfig> {
        vote: Vote::new(4, 6),
        last_log_id: Some(log_id),
        leadership_transfer_from: Some(Vote::new_committed(3, 4)),
    };
    let sent = WireVoteRequest::from(request.clone());
    assert_encoding(&sent, &[&[4, 6, 0, 1], LOG_ID, &[1]]);
    assert_eq!(
        VoteRequest::from(sent),
        request,
        "the leader is derived from the log id"
    );
}

#[test]
fn memberships_and_snapshot_headers_keep_their_encoding() {
    const VOTERS: &[u8] = &[2, 1, 1, 2, 1, 2];
    const NODES: &[u8] = b"\x03\x01\x01a\x01x\x02\x01b\x01y\x03\x01c\x01z";

    let (vote, log_id) = vote_and_log_id();
    let voters = vec![BTreeSet::from([1]), BTreeSet::from([1, 2])];
    let nodes = [(1, "a", "x"), (2, "b", "y"), (3, "c", "z")].map(|(id, name, address)| {
        let node = MetaNode {
            name: name.into(),
            address: address.into(),
        };
        (id, node)
    });
    let membership = Membership::new(voters, BTreeMap::from(nodes)).unwrap();
    let entry = Entry {
        log_id,
        payload: EntryPayload::Membership(membership.clone()),
    };
    assert_encoding(&entry, &[LOG_ID, &[2], VOTERS, NODES]);

    let mut timeline = Timeline::default();
    timeline.record(TimelineEntry {
        proposer: 9,
        index: 5,
    });
    let meta = SnapshotMeta {
        last_log_id: Some(log_id),
        last_membership: StoredMembership::new(Some(log_id), membership),
    };
    let checkpoint = CheckpointHeader {
        meta,
        now_ns: 7,
        timeline,
    };
    // The metadata ends with an empty snapshot id.
    let meta = [&[1], LOG_ID, &[1], LOG_ID, VOTERS, NODES, &[0]].concat();
    assert_encoding(
        &TransferHeader { vote, checkpoint },
        &[VOTE, &meta, &[14], &[0, 1, 9, 5, 5, 0]],
    );
    assert_encoding(&CheckpointHeader::default(), &[&[0; 9]]);
}
