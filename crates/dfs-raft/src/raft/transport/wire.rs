//! The Raft messages for which dfs has its own types. Their encoding must stay compatible with
//! earlier releases, and openraft's types encode differently.
//!
//! postcard encodes fields and variants by position, so the order in these types must not change.
//! The test `frozen_schema` has the bytes of all payloads.

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use crate::raft_types::{LogId, TypeConfig, Vote};

/// The payload of a `Vote` or `PreVote` request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireVoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether a leader has told the candidate to campaign, in a leader transfer.
    is_leader_transfer: bool,
}

impl From<VoteRequest<TypeConfig>> for WireVoteRequest {
    fn from(request: VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_leader_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl From<WireVoteRequest> for VoteRequest<TypeConfig> {
    fn from(request: WireVoteRequest) -> Self {
        // In a leader transfer, voters may vote although they have promised the leader not to (the
        // leader lease). That exception must apply only to the leader that began the transfer.
        // Otherwise a delayed request could depose a later leader while it still serves reads. The
        // message does not name the leader, but `last_log_id` does: every leader appends an entry
        // when it is elected, and the target of a transfer campaigns only if it still follows that
        // leader and has its whole log.
        let leadership_transfer_from = request
            .last_log_id
            .filter(|_| request.is_leader_transfer)
            .map(|last| Vote::new_committed(last.leader_id.term, last.leader_id.node_id));
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer_from,
        }
    }
}

/// The payload of the response to a `Heartbeat` request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HeartbeatResponse {
    Success,
    /// Never sent, because a heartbeat has no entries. Removing the variant would change the
    /// encoding of the later variants.
    PartialSuccess,
    /// The follower's log lacks the `prev_log_id` of the request.
    Conflict,
    /// The follower has voted in a later election.
    HigherVote(Vote),
}

impl HeartbeatResponse {
    /// Converts the response to a heartbeat that had this `prev_log_id`.
    ///
    /// # Errors
    /// No correct follower sends this response to that heartbeat.
    pub(super) fn into_result(
        self,
        prev_log_id: Option<LogId>,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        match (self, prev_log_id) {
            (Self::Success, _) => Ok(Ok(prev_log_id)),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (response @ (Self::Conflict | Self::PartialSuccess), _) => {
                let message =
                    format!("cannot accept {response:?} as the response to this heartbeat");
                Err(RpcError::new(ErrorCode::InvalidArgument, message))
            }
        }
    }
}

impl From<AppendResult<TypeConfig>> for HeartbeatResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}
