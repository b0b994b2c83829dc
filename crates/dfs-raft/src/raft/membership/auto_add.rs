//! `--auto-add`: a new node asks the leader to add it, as `dfsctl meta add` would.
//!
//! The request is repeated until the node is a voter, so nodes that start together are added one
//! after the other, and a learner resumes after a crash. A data directory records its cluster only
//! once the node is a member. A non-member with such a record was therefore removed, and does not
//! add itself back.

use std::{sync::Arc, time::Duration};

use dfs_proto::{
    status::RpcError,
    v1::{AddMetaNodeRequest, HandshakeResponse},
};
use dfs_rpc::{security::Dialer, transport, unary};
use dfs_types::ErrorCode;

use crate::raft::{
    consensus::unavailable,
    local::local_node::LocalNode,
    settings::Member,
    transport::{peer::CONNECT_TIMEOUT, peers::Peers},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Completes when this node is a voter or was removed.
pub(crate) async fn run(local: Arc<LocalNode>, peers: Arc<Peers>) {
    let mut last_error = None;
    while let Err(error) = try_add(&local, &peers).await {
        if last_error.as_ref() != Some(&error) {
            let message = &error.message;
            if matches!(error.code, ErrorCode::NotLeader | ErrorCode::Unavailable) {
                tracing::info!("waiting to be added to the cluster: {message}");
            } else {
                tracing::warn!("cannot add this node to the cluster: {message}");
            }
        }
        last_error = Some(error);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn try_add(local: &LocalNode, peers: &Peers) -> Result<(), RpcError> {
    let responses = peers.handshake_all().await;
    let (address, leader) = responses
        .iter()
        .find(|(_, response)| response.leading)
        .ok_or_else(|| unavailable("no leader responds"))?;
    check_conflict(local.me(), leader)?;
    if leader.requester_is_voter {
        return Ok(());
    }
    if !leader.requester_is_member && local.dir().cluster().is_some() {
        tracing::warn!(
            "this node was removed from the cluster and does not add itself back; to add it \
             again, move its data directory away and restart it"
        );
        return Ok(());
    }
    request_addition(local, address).await?;
    tracing::info!("this node was added to the cluster");
    Ok(())
}

/// Fails if the Raft id or the name of `me` belongs to another machine. A node never replaces a
/// voter of the same name by itself, because two machines may have the same name by accident.
fn check_conflict(me: &Member, leader: &HandshakeResponse) -> Result<(), RpcError> {
    let mut members = leader.members.iter();
    let Some(member) =
        members.find(|member| member.raft_id == me.raft_id || member.name == me.name)
    else {
        return Ok(());
    };
    let Member { name, address, .. } = me;
    let message = if member.name != *name {
        format!(
            "{name} and the member {} have the same Raft id, {}; run `dfsctl join`, which obtains \
             an unused one",
            member.name, member.raft_id
        )
    } else if member.raft_id != me.raft_id {
        format!(
            "the member at {} is also named {name}, and has the Raft id {}; run `dfsctl join` with \
             another --name",
            member.address, member.raft_id
        )
    } else if member.voter && member.address != *address {
        format!(
            "the member at {} is also named {name}; if this machine replaces it, run `dfsctl meta \
             add {name} {address}`, otherwise empty this node's data directory and restart it \
             with another --name",
            member.address
        )
    } else {
        return Ok(());
    };
    Err(RpcError::new(ErrorCode::AlreadyExists, message))
}

/// Asks the leader to add this node, and waits for the result. No timeout is needed: the leader
/// aborts an addition that makes no progress, and the connection fails if the leader dies.
async fn request_addition(local: &LocalNode, leader_address: &str) -> Result<(), RpcError> {
    let dialer = Dialer::to_meta(local.credentials());
    let channel = transport::connect(leader_address, &dialer, CONNECT_TIMEOUT)
        .map_err(|error| RpcError::new(ErrorCode::InvalidArgument, error.to_string()))?;
    let request = AddMetaNodeRequest {
        name: local.me().name.clone(),
        address: local.me().address.clone(),
        replaces: String::new(),
    };
    let response = unary::open_stream(channel, request).await?;
    let mut steps = response.into_inner();
    while let Some(step) = steps.message().await? {
        if step.done {
            return Ok(());
        }
    }
    Err(unavailable("the leader did not complete the change"))
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::HandshakeMember;

    use super::*;

    #[test]
    fn conflicting_name_or_raft_id_is_explained() {
        let leader = HandshakeResponse {
            members: vec![HandshakeMember {
                raft_id: 2,
                name: "east-2".into(),
                address: "a:1".into(),
                voter: true,
            }],
            ..HandshakeResponse::default()
        };
        let check = |raft_id, name: &str, address: &str| {
            let me = Member {
                raft_id,
                name: name.into(),
                address: address.into(),
            };
            check_conflict(&me, &leader).map_err(|error| error.message)
        };
        assert_eq!(check(3, "east-3", "b:1"), Ok(()));
        assert_eq!(check(2, "east-2", "a:1"), Ok(()));
        let same_id = check(2, "west-2", "b:1").expect_err("conflict");
        assert!(same_id.contains("the same Raft id"), "{same_id}");
        let other_id = check(3, "east-2", "b:1").expect_err("conflict");
        assert!(other_id.contains("another --name"), "{other_id}");
        let same_name = check(2, "east-2", "b:1").expect_err("conflict");
        assert!(same_name.contains("meta add east-2 b:1"), "{same_name}");
    }
}
