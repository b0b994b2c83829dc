//! Failures of the store.

use std::panic::{self, AssertUnwindSafe};

pub use dfs_types::error::StoreFault;

/// Unwinds to the nearest [`catch_fault`].
pub(super) fn raise(fault: StoreFault) -> ! {
    panic::resume_unwind(Box::new(fault))
}

/// Runs `operation`, which reads or changes a state. Panics propagate.
///
/// # Errors
/// A read from the store has failed. A state that `operation` was changing must be discarded.
pub fn catch_fault<R>(operation: impl FnOnce() -> R) -> Result<R, StoreFault> {
    panic::catch_unwind(AssertUnwindSafe(operation)).map_err(|payload| match payload.downcast() {
        Ok(fault) => *fault,
        Err(payload) => panic::resume_unwind(payload),
    })
}
