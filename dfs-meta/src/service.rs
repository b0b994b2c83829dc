//! The metadata and admin gRPC services. Handlers validate requests (here or in
//! `dfs_proto::convert`) and translate them into state reads, Raft commands and calls to the
//! leader's components.
//!
//! Only the leader serves requests, except for `MetaStatus`. Followers respond with `NotLeader` and
//! the leader's address.

mod admin;
mod backup;
mod dispatch;
mod drain;
mod events;
mod files;
mod listing;
mod locks;
mod members;
mod mutation;
mod namespace;
mod nodes;
mod repair;
mod replication;
mod scrub;
mod session;
#[cfg(test)]
mod tests;
mod trash;
mod watch;

use std::sync::Arc;

use dfs_common::{ErrorCode, NodeId, SessionId, node::NodeState};
use dfs_proto::{
    convert::NodeAddress,
    status::RpcError,
    v1::{
        admin_service_server::AdminServiceServer, metadata_service_server::MetadataServiceServer,
    },
};
use tokio::sync::Semaphore;
use tonic::transport::{Server, server::Router};

use crate::{fsm::MetaState, leader, raft};

/// Maximum request size in bytes: the `CommitFile` of a 3 TiB file with 4 MiB chunks.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Maximum number of chunks that a request processes without yielding (about 1 ms), because Raft
/// shares the runtime threads.
const INLINE_CHUNKS_MAX: usize = 1000;
/// Maximum number of large layouts built concurrently. The largest takes 0.3 s and 60 MB.
const LARGE_LAYOUTS_MAX: usize = 4;

/// Implements the metadata and admin services.
#[derive(Clone)]
pub struct MetaService {
    raft: raft::RaftHandle,
    control: leader::Controller,

    large_layouts: Arc<Semaphore>,
}

impl MetaService {
    fn new(raft: raft::RaftHandle, control: leader::Controller) -> Self {
        let large_layouts = Arc::new(Semaphore::new(LARGE_LAYOUTS_MAX));
        Self {
            raft,
            control,

            large_layouts,
        }
    }
}

/// Adds the metadata and admin services to `server`.
#[must_use]
pub fn add_services<L: Clone>(
    server: &mut Server<L>,
    raft: raft::RaftHandle,
    control: leader::Controller,
) -> Router<L> {
    let service = MetaService::new(raft, control);
    server
        .add_service(
            MetadataServiceServer::new(service.clone())
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .add_service(AdminServiceServer::new(service))
}

fn invalid(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}

/// Converts a wire session id, in which 0 means none.
fn session(number: u64) -> Option<SessionId> {
    (number != 0).then_some(SessionId(number))
}

/// Returns the addresses of the registered nodes among `ids`, sorted by id.
fn addresses(state: &MetaState, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeAddress> {
    let ids: std::collections::BTreeSet<NodeId> = ids.into_iter().collect();
    ids.into_iter()
        .filter_map(|id| state.node(id))
        .map(|node| NodeAddress {
            id: node.id,
            address: node.address.clone(),
            name: node.name.clone(),
            // Maintenance only affects placement, so clients see the node as alive.
            state: match node.state() {
                NodeState::Maintenance => NodeState::Alive,
                state => state,
            },
        })
        .collect()
}
