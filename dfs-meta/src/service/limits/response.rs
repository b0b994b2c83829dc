//! Bounds the size of responses, and the memory that a client's calls hold.
//!
//! Every call passes through [`metered`]. A listing whose entries vary in size ends its page
//! with a [`PageBudget`], so it stays far below the limit.

use std::sync::Arc;

use dfs_proto::{rpc_table::RpcMethod, status::RpcError};
use dfs_rpc::{
    server::{Reply, ReplyFuture},
    transport::RequestMemory,
};
use dfs_types::ErrorCode;
use tonic::Response;

/// Maximum size of a response to a client, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Total size of the paths in one page of a listing, in bytes. The last path may exceed the limit.
const PAGE_BYTES: usize = 1 << 20;

/// The bytes that a page of a listing has used.
#[derive(Default)]
pub(crate) struct PageBudget {
    bytes: usize,
}

impl PageBudget {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Whether the page must end.
    pub(crate) fn is_spent(&self) -> bool {
        self.bytes >= PAGE_BYTES
    }
}

/// Awaits `reply`. If the caller is a client, the request counts against its credential's `memory`
/// limit until it is handled, and the response counts until it is sent. Streams are not counted,
/// because no client may call a streaming RPC.
pub(crate) async fn metered(
    method: &RpcMethod,
    memory: Option<&RequestMemory>,
    request_bytes: usize,
    reply: ReplyFuture<'_>,
) -> Result<Response<Reply>, RpcError> {
    let request_charge = memory
        .map(|memory| memory.charge(request_bytes))
        .transpose()?;
    let mut response = Response::new(reply.await?);
    drop(request_charge);
    let (Some(memory), Reply::Unary(Some(message))) = (memory, response.get_ref()) else {
        return Ok(response);
    };
    let bytes = message.len();
    if bytes > RESPONSE_BYTES_MAX {
        let message = format!(
            "cannot send the response to {}: it has {bytes} bytes, and the limit is \
             {RESPONSE_BYTES_MAX}",
            method.name
        );
        return Err(RpcError::new(ErrorCode::Internal, message));
    }
    let charge = memory.charge(bytes).map_err(|error| match method.name {
        // The mutation has been applied, so the error must not say that it failed. A retry returns
        // its result.
        "Mutate" => RpcError::new(ErrorCode::Indeterminate, error.message),
        _ => error,
    })?;
    response.extensions_mut().insert(Arc::new(charge));
    Ok(response)
}
