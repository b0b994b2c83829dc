//! Serves clients, storage nodes and administrators: turns gRPC calls into reads, commands and calls of the control
//! loops, with one file for each group of calls. All input is checked here or in `dfs_proto::convert`; no decisions are
//! made here.
//!
//! Only the leader answers calls, except for `MetaStatus`. Other nodes answer `NotLeader` with its address.

mod admin;
mod backup;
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
mod risks;
mod scrub;
mod service;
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

use crate::{leader, fsm::State, raft};

/// Largest request in bytes: the `CommitFile` of a 3 TiB file with chunks of 4 MiB.
const REQUEST_BYTES_MAX: usize = 64 << 20;

/// Most chunks that a call looks at in one go on a thread of the runtime: about a millisecond. Consensus runs there too.
const SHORT_CHUNKS_MAX: usize = 1000;
/// Most layouts of longer files that are put together at the same time. The largest one takes 0.3 s and 60 MB.
const LONG_LAYOUTS_MAX: usize = 4;

/// Serves the metadata and admin services.
#[derive(Clone)]
pub struct Service {
    raft: raft::RaftHandle,
    control: leader::Controller,
    risks: Arc<risks::Counting>,
    long_layouts: Arc<Semaphore>,
}

impl Service {
    fn new(raft: raft::RaftHandle, control: leader::Controller) -> Self {
        let long_layouts = Arc::new(Semaphore::new(LONG_LAYOUTS_MAX));
        Self {
            raft,
            control,
            risks: risks::Counting::new(),
            long_layouts,
        }
    }
}

/// Adds the services of this module to a server.
#[must_use]
pub fn add<L: Clone>(
    server: &mut Server<L>,
    raft: raft::RaftHandle,
    control: leader::Controller,
) -> Router<L> {
    let service = Service::new(raft, control);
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

/// The session of a request; 0 means none.
fn session(number: u64) -> Option<SessionId> {
    (number != 0).then_some(SessionId(number))
}

/// Addresses of `ids` in ascending order, without nodes that are not registered.
fn addresses(state: &State, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeAddress> {
    let ids: std::collections::BTreeSet<NodeId> = ids.into_iter().collect();
    ids.into_iter()
        .filter_map(|id| state.node(id))
        .map(|node| NodeAddress {
            id: node.id,
            address: node.address.clone(),
            name: node.name.clone(),
            // Readers and writers need not know why the node gets no new chunks.
            state: match node.state() {
                NodeState::Maintenance => NodeState::Alive,
                state => state,
            },
        })
        .collect()
}
