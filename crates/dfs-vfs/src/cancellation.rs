//! Prevents destructive steps on behalf of a request that has already been cancelled.

pub use dfs_client::cancellation::scope;
use dfs_client::cancellation::{cancelled, is_cancelled};

use super::error::Error;

/// Call before removing or truncating anything.
///
/// # Errors
/// ETIMEDOUT if the caller has already received an error for this request.
pub fn check() -> Result<(), Error> {
    if is_cancelled() {
        return Err(Error::Cancelled);
    }
    Ok(())
}

/// Runs `work`, but drops it as soon as the caller has received an error for this request.
pub(crate) async fn abort_on_cancel<T>(
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        () = cancelled() => Err(Error::Cancelled),
        outcome = work => outcome,
    }
}
