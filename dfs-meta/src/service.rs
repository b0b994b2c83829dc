//! The metadata, admin, credential and security gRPC services. Handlers validate requests (here or
//! in `dfs_proto::convert`) and translate them into state reads, Raft commands and calls to the
//! leader's components.
//!
//! Each RPC is a `handle_*` function in the module of its topic; the module `dispatch` calls it.
//!
//! Only the leader serves requests, except for `MetaStatus` and reads with a staleness bound.
//! Otherwise followers respond with `NotLeader` and the leader's address.

mod access;
mod access_keys;
mod admin;
mod audit_trail;
mod backup;
mod bucket_lifecycle;
mod capabilities;
mod commits;
mod credentials;
mod disk_reserve;
mod disk_usage;
mod dispatch;
mod drain;
mod erasure;
mod events;
mod files;
mod follower;
mod join_check;
mod leases;
mod listing;
mod load;
mod locks;
mod logged_changes;
mod members;
mod mirrors;
mod mutation;
mod namespace;
mod nodes;
mod policy_preview;
mod proposal_shares;
mod read_budget;
mod redaction;
mod repair;
mod replication;
mod reservations;
mod response;
mod safe_mode;
mod scan_stream;
mod scrub;
mod security;
mod session;
mod snapshots;
mod space;
mod subvolumes;
#[cfg(test)]
mod tests;
mod trash;
mod unlinked_files;

use std::sync::Arc;

use dfs_fsm::{MetaState, SecurityState};
use dfs_lease::HolderId;
use dfs_proto::{convert::NodeAddress, status::RpcError};
use dfs_raft::RaftHandle;
use dfs_rpc::{server::ResponseStream, staleness::ReadBound};
use dfs_types::{ErrorCode, NodeId, class::StorageClass, node::NodeState};
pub(crate) use dispatch::router;

use self::{
    bucket_lifecycle::BucketLocks, proposal_shares::ProposalShares, read_budget::ReadTurns,
};
use crate::leader;

/// What the handlers of all services work on.
#[derive(Clone)]
struct MetaService {
    raft: RaftHandle,
    controller: leader::Controller,
    shares: Arc<ProposalShares>,
    turns: Arc<ReadTurns>,
    bucket_locks: Arc<BucketLocks>,
    /// Set only in the copy of the service that handles one follower read.
    read_bound: Option<ReadBound>,
    /// Set only in the copy that handles one request of a client that caches.
    holder: Option<HolderId>,
}

impl MetaService {
    /// Reads the state within the staleness bound of the request, or else linearizably. Reads
    /// whose cost a client controls go through [`read_budget`] instead.
    async fn read_state<R>(&self, f: impl FnOnce(&MetaState) -> R) -> Result<R, RpcError> {
        match self.read_bound {
            Some(bound) => self.raft.read_bounded(bound, f).await,
            None => self.raft.read_linearizable(f).await,
        }
    }

    /// Like [`Self::read_state`], but runs `f` on the blocking pool, for an administrator's reads
    /// of many records.
    async fn scan_state<R: Send + 'static>(
        &self,
        f: impl FnOnce(&MetaState) -> R + Send + 'static,
    ) -> Result<R, RpcError> {
        let state = self.read_state(MetaState::clone).await?;
        Ok(leader::run_scan(move || f(&state)).await?)
    }

    /// Reads the security state linearizably.
    async fn security(&self) -> Result<SecurityState, RpcError> {
        self.raft
            .read_linearizable(|state| state.cluster().security().clone())
            .await
    }
}

fn invalid(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}

/// Returns the addresses of the registered nodes among `ids`, sorted by id.
fn addresses(state: &MetaState, ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeAddress> {
    let ids: std::collections::BTreeSet<NodeId> = ids.into_iter().collect();
    ids.into_iter()
        .filter_map(|id| state.cluster().node(id))
        .map(|node| NodeAddress {
            id: node.id,
            address: node.address.clone(),
            name: node.name.clone(),
            is_hdd: node.class == Some(StorageClass::HDD),
            // Maintenance only affects placement, so clients see the node as alive.
            state: match node.state() {
                NodeState::Maintenance => NodeState::Alive,
                state => state,
            },
        })
        .collect()
}
