//! Support for tests, the simulation and fuzzing. The programs are built without it.

mod check;
mod memory_store;

use std::sync::Arc;

pub use self::{check::check, memory_store::MemoryStore};
use crate::state::MetaState;

impl Default for MetaState {
    /// An empty root directory, in a cluster without an id.
    fn default() -> Self {
        Self::open(Arc::new(MemoryStore::default())).expect("a store in memory has no faults")
    }
}

/// Compares all records.
impl PartialEq for MetaState {
    fn eq(&self, other: &Self) -> bool {
        self.records().eq(other.records())
    }
}

impl Eq for MetaState {}
