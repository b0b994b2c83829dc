//! Bounds the size of responses, and the memory that a client's calls hold.
//!
//! Every unary call passes through [`metered`]. A listing whose entries vary in size ends its page
//! with a [`PageBudget`], so it stays far below the limit.

use std::sync::Arc;

use dfs_proto::status::RpcError;
use dfs_rpc::transport::RequestMemory;
use dfs_types::ErrorCode;
use prost::Message;
use tonic::{Request, Response};

/// Maximum size of a response to a client, in bytes.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Size of the paths in one page of a listing, in bytes. The last one may exceed it.
const PAGE_BYTES: usize = 1 << 20;

/// The bytes that a page of a listing has used.
#[derive(Default)]
pub(super) struct PageBudget {
    bytes: usize,
}

impl PageBudget {
    pub(super) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Whether the page must end.
    pub(super) fn is_spent(&self) -> bool {
        self.bytes >= PAGE_BYTES
    }
}

/// Runs `handler`. A client's credential is charged for the request until it is handled, and for the
/// response until it is sent.
pub(super) async fn metered<T: Message, R: Message, F: Future<Output = Result<R, RpcError>>>(
    method: &str,
    request: Request<T>,
    handler: impl FnOnce(T) -> F,
) -> Result<Response<R>, RpcError> {
    let (_, mut extensions, message) = request.into_parts();
    let memory = extensions.remove::<RequestMemory>();
    let request_charge = memory
        .as_ref()
        .map(|memory| memory.charge(message.encoded_len()))
        .transpose()?;
    let mut response = Response::new(handler(message).await?);
    drop(request_charge);
    let Some(memory) = memory else {
        return Ok(response);
    };
    let bytes = response.get_ref().encoded_len();
    if bytes > RESPONSE_BYTES_MAX {
        let message = format!(
            "cannot send the response to {method}: it has {bytes} bytes, and the limit is \
             {RESPONSE_BYTES_MAX}"
        );
        return Err(RpcError::new(ErrorCode::Internal, message));
    }
    let charge = memory.charge(bytes).map_err(|error| match method {
        // The mutation has been applied, and a retry returns its result.
        "Mutate" => RpcError::new(ErrorCode::Indeterminate, error.message),
        _ => error,
    })?;
    response.extensions_mut().insert(Arc::new(charge));
    Ok(response)
}
