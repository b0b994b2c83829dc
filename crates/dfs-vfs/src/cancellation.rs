//! Prevents destructive steps on behalf of a request that has already been cancelled.

use dfs_client::cancellation::is_cancelled;
pub use dfs_client::cancellation::scope;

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
