//! Raft payloads are openraft's types in postcard, so another version of openraft can change them
//! unnoticed. Nodes of two releases must exchange these bytes during a rolling upgrade.

use dfs_proto::v1;
use openraft::{
    EntryPayload,
    entry::RaftEntry as _,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
        StreamAppendResult, TransferLeaderRequest, VoteRequest, VoteResponse,
    },
};
use serde::Serialize;

use crate::{
    raft::peer::encode,
    raft_types::{Entry, LeaderId, LogId, SharedBatch, TypeConfig, Vote},
};

const VOTE: &[u8] = &[1, 2, 1];
const LOG_ID: &[u8] = &[3, 4, 5];

#[track_caller]
fn assert_encoding(message: &impl Serialize, parts: &[&[u8]]) {
    assert_eq!(encode(message).unwrap().to_vec(), parts.concat());
}

#[test]
fn raft_payloads_keep_their_encoding() {
    let vote = Vote::new_committed(1, 2);
    let log_id = LogId::new(
        LeaderId {
            term: 3,
            node_id: 4,
        },
        5,
    );

    let request = VoteRequest::<TypeConfig>::new(vote, Some(log_id));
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
    let responses: [AppendEntriesResponse<TypeConfig>; 3] = [
        AppendEntriesResponse::Success,
        AppendEntriesResponse::Conflict,
        AppendEntriesResponse::HigherVote(vote),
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
