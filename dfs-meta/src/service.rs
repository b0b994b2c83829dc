//! The metadata, admin, credential and security gRPC services. Handlers validate requests (here or
//! in `dfs_proto::convert`) and translate them into state reads, Raft commands and calls to the
//! leader's components.
//!
//! Each RPC is a `handle_*` function. The module `dispatch` authenticates a request, and has the
//! table that names the handler of every RPC. The handlers are grouped by subject:
//!
//! | module | RPCs |
//! |---|---|
//! | `files` | lookups, listings, layouts, chunk allocation, mutations, the trash |
//! | `clients` | sessions, cache leases, file locks, name reservations |
//! | `subvolumes` | subvolumes, quotas, policies, snapshots, mirrors, bucket lifecycle rules |
//! | `nodes` | the registration, heartbeats and job results of storage nodes |
//! | `admin` | status, events, membership, drains, repair, scrubs, safe mode, metadata backups |
//! | `security` | joins, credentials, tokens, S3 access keys; also the access checks of all handlers |
//!
//! The other modules serve the handlers: `limits` bounds the resources that one client can use,
//! `follower` admits reads with a staleness bound, and `scan_stream` streams the results of long
//! scans.
//!
//! Only the leader serves requests, except for `MetaStatus` and reads with a staleness bound.
//! Otherwise followers respond with `NotLeader` and the leader's address.

pub(crate) mod admin;
pub(crate) mod clients;
mod dispatch;
pub(crate) mod files;
mod follower;
pub(crate) mod limits;
mod nodes;
mod scan_stream;
pub(crate) mod security;
pub(crate) mod subvolumes;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use dfs_fsm::{MetaState, SecurityState};
use dfs_lease::HolderId;
use dfs_proto::{convert::NodeAddress, status::RpcError};
use dfs_raft::RaftHandle;
use dfs_rpc::{server::ResponseStream, staleness::ReadBound};
use dfs_types::{ErrorCode, NodeId, class::StorageClass, node::NodeState};

pub(crate) use self::dispatch::router;
use self::{
    limits::{proposal_shares::ProposalShares, read_budget::ReadTurns},
    subvolumes::bucket_lifecycle::BucketLocks,
};
use crate::leader;

/// What the handlers of all services work on.
#[derive(Clone)]
pub(crate) struct MetaService {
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
