//! Refuses to remove or empty anything for a program that does not wait any more.

use dfs_client::cancellation::is_answered;
pub(crate) use dfs_client::cancellation::scope;

use super::error::Error;

/// To be called before anything is removed or emptied.
///
/// # Errors
/// ETIMEDOUT if the program was already told that the operation failed.
pub(crate) fn check() -> Result<(), Error> {
    if is_answered() {
        return Err(Error::refused(
            libc::ETIMEDOUT,
            "whoever asked for it has been told that it failed",
        ));
    }
    Ok(())
}
