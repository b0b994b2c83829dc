//! Follower reads: requests with a [`ReadBound`], which any node serves from its local state.
//!
//! They run the same handlers as linearizable reads, with the same checks of scope, permissions and
//! revocation, on a copy of the service whose [`MetaService::read_state`] applies the bound.

use dfs_proto::{
    rpc_table::{RpcMethod, RpcProperty},
    status::RpcError,
};
use dfs_rpc::staleness::ReadBound;
use tonic::{Response, Status, metadata::MetadataMap};

use super::{MetaService, invalid};

/// Returns a copy of `service` that applies the bound in a request's `metadata`, if there is one.
///
/// Checks the bound at once, so that the check for revocation that follows is within it too.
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

/// Adds the receipt to the result of a request that has a bound. The position is taken after the
/// handler has run, so it covers everything that the handler has read.
pub(super) fn add_receipt<R>(service: &MetaService, result: &mut Result<Response<R>, Status>) {
    if service.read_bound.is_some() {
        service.raft.read_receipt().write(match result {
            Ok(response) => response.metadata_mut(),
            Err(status) => status.metadata_mut(),
        });
    }
}
