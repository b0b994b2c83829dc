//! Follower reads: requests with a [`ReadBound`], which any node serves from its local state.
//!
//! The bound limits how stale that state may be. These requests run the same handlers as
//! linearizable reads, with the same checks of access rights and revocation, on a copy of the
//! service whose [`MetaService::read_state`] applies the bound.

use dfs_proto::{
    rpc_table::{RpcMethod, RpcProperty},
    status::RpcError,
};
use dfs_rpc::staleness::ReadBound;
use tonic::{Response, Status, metadata::MetadataMap};

use super::{MetaService, invalid};

/// Returns a copy of `service` that applies the bound in a request's `metadata`, if there is one.
///
/// The bound is checked at once, because the dispatcher next checks whether the caller's credential
/// is revoked, and the state for that check must be within the bound too.
pub(super) async fn admit(
    service: &MetaService,
    metadata: &MetadataMap,
    method: &RpcMethod,
) -> Result<Option<MetaService>, RpcError> {
    let Some(bound) = ReadBound::read(metadata)? else {
        return Ok(None);
    };
    if !method.has(RpcProperty::FollowerRead) {
        return Err(invalid(format!("{} takes no staleness bound", method.name)));
    }
    let bounded = MetaService {
        read_bound: Some(bound),
        ..service.clone()
    };
    bounded.read_state(|_| ()).await?;
    Ok(Some(bounded))
}

/// If the request has a bound, adds a read receipt to the result, which tells the client how far
/// this node has applied the Raft log. That position is taken after the handler has run, so it
/// covers everything that the handler has read.
pub(super) fn add_receipt<R>(service: &MetaService, result: &mut Result<Response<R>, Status>) {
    if service.read_bound.is_some() {
        service.raft.read_receipt().write(match result {
            Ok(response) => response.metadata_mut(),
            Err(status) => status.metadata_mut(),
        });
    }
}
