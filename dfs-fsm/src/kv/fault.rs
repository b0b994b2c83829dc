//! Failures of the store.

use std::panic::{self, AssertUnwindSafe};

/// The store cannot return a record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreFault {
    /// The stored bytes are damaged.
    #[error("the metadata store is corrupt: {0}")]
    Corrupt(String),
    /// The store cannot be read, but its content may be intact.
    #[error("cannot read the metadata store: {0}")]
    Unavailable(String),
}

impl StoreFault {
    /// Unwinds to the nearest [`catch_fault`].
    pub(super) fn raise(self) -> ! {
        panic::resume_unwind(Box::new(self))
    }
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
