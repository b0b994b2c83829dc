//! `CheckJoin`: the checks of a machine that is about to join which only the leader can make, such
//! as for a name conflict.
//!
//! The check reserves nothing. `dfsctl join` verifies afterwards that the node is in service, which
//! also catches two machines that join under one name at the same time.

use std::net::IpAddr;

use dfs_fsm::MetaState;
use dfs_proto::{
    convert::{id_bytes, security::role_to_wire},
    status::RpcError,
    v1,
};
use dfs_raft::MemberStatus;
use dfs_rpc::{join::probe, security::audit, transport::check_advertised};
use dfs_types::{ErrorCode, credential::Role, node::NodeLiveness};
use rand::seq::SliceRandom as _;

use super::credentials::check_token;
use crate::service::{MetaService, invalid};

/// Maximum number of storage nodes that a joining machine is asked to connect to.
const STORAGE_NODES_MAX: usize = 256;

pub(crate) async fn handle_check_join(
    service: &MetaService,
    source: Option<IpAddr>,
    request: v1::CheckJoinRequest,
) -> Result<v1::CheckJoinResponse, RpcError> {
    let security = service.security().await?;
    let leader = service.controller.try_leader()?;
    // The tokens of a new cluster are unknown until its trust bundle is stored. Until then this
    // call fails, so that the caller retries instead of seeing its token rejected.
    leader.security().issuer(&security)?;
    let role = check_token(
        &security,
        &request.token_secret,
        service.raft.median_clock_ns()?,
    )
    .inspect_err(|error| audit::anonymous_denial(source, "CheckJoin", error))?
    .role;
    let members = service.raft.members();
    let mut response = v1::CheckJoinResponse::default();

    if !request.address.is_empty() {
        // Only servers have an address. Otherwise a tenant could use the leader's connection test
        // to scan the network of the servers.
        if !matches!(role, Role::Meta | Role::Storage) {
            return Err(invalid(format!(
                "a machine with the role {role} has no address"
            )));
        }
        check_advertised(&request.address).map_err(|error| invalid(error.to_string()))?;
        if !request.name.is_empty() {
            let conflict = match role {
                Role::Meta => meta_conflict(&members, &request),
                _ => service
                    .raft
                    .read_local(|state| storage_conflict(state, &request)),
            };
            if let Some(message) = conflict {
                return Err(RpcError::new(ErrorCode::AlreadyExists, message));
            }
        }
        if let Some(greeting) = &request.greeting {
            let _permit = leader.security().admit_probe()?;
            if let Err(error) = probe(&request.address, greeting).await {
                response.connect_error = error.to_string();
            }
        }
    }

    let running = members.into_iter().filter(|status| status.reachable);
    response.servers = running
        .map(|status| endpoint(Role::Meta, &status.member.name, &status.member.address))
        .collect();
    service.raft.read_local(|state| {
        if let Some(id) = state.cluster().id() {
            response.cluster_id = id_bytes(id.as_bytes());
        }
        if role != Role::Meta {
            response.servers.extend(live_storage_nodes(state));
        }
    });
    response.clock_ns = service.raft.median_clock_ns()?;
    Ok(response)
}

/// Describes a conflict with the name or the address of a member. If both match, there is no
/// conflict: the node is that member, and joins again after the loss of its disk.
fn meta_conflict(members: &[MemberStatus], request: &v1::CheckJoinRequest) -> Option<String> {
    let mut members = members.iter().map(|status| &status.member);
    let other = members
        .find(|member| (member.name == request.name) != (member.address == request.address))?;
    let option = if other.name == request.name {
        "--name"
    } else {
        "--advertise"
    };
    Some(format!(
        "the cluster has the metadata node {} at {}; choose another {option}, or run `dfsctl meta \
         remove {}` if that node is gone",
        other.name, other.address, other.name
    ))
}

/// Describes a conflict with the name of a storage node. A dead node counts too, because
/// registration refuses its name as well.
fn storage_conflict(state: &MetaState, request: &v1::CheckJoinRequest) -> Option<String> {
    let mut nodes = state.cluster().nodes().iter();
    let other = nodes.find(|node| node.is_member() && node.name == request.name)?;
    Some(format!(
        "the cluster has the storage node {} at {}; choose another --name, or run `dfsctl node \
         remove {}` if that node or its data is gone",
        other.name, other.address, other.name
    ))
}

fn live_storage_nodes(state: &MetaState) -> Vec<v1::ServerEndpoint> {
    let nodes = state.cluster().nodes().iter();
    let mut live: Vec<_> = nodes
        .filter(|node| node.is_member() && node.health == NodeLiveness::Alive)
        .collect();
    live.shuffle(&mut rand::rng());
    let sample = live.into_iter().take(STORAGE_NODES_MAX);
    sample
        .map(|node| endpoint(Role::Storage, &node.name, &node.address))
        .collect()
}

fn endpoint(role: Role, name: &str, address: &str) -> v1::ServerEndpoint {
    v1::ServerEndpoint {
        role: role_to_wire(role),
        name: name.to_owned(),
        address: address.to_owned(),
    }
}
