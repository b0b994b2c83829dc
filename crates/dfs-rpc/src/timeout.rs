//! A fixed timeout for unary RPCs.

use std::time::Duration;

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use tonic::{Response, Status};

/// Waits up to `limit` for the response to `call`.
///
/// # Errors
/// Returns the error of the call, or [`ErrorCode::TimedOut`].
pub async fn with_timeout<R>(
    limit: Duration,
    call: impl Future<Output = Result<Response<R>, Status>>,
) -> Result<R, RpcError> {
    match tokio::time::timeout(limit, call).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(RpcError::new(
            ErrorCode::TimedOut,
            format!("no response within {limit:.1?}"),
        )),
    }
}
