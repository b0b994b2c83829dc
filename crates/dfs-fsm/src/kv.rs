//! The key-value interface between the state machine and its store on disk.
//!
//! Commands never write to the store. Their changes collect in in-memory *overlays*, and from time
//! to time a *checkpoint* writes them to the store in one transaction. A read searches these layers
//! from the top:
//!
//! ```text
//!   Tables = pending        changes of the current or last batch
//!            over overlay   changes since the last checkpoint began
//!            over frozen    changes that a checkpoint is writing
//!            over base      a read transaction of the store
//! ```
//!
//! The overlays are persistent maps, so a clone of the tables is a consistent view that costs O(1).
//! Readers use such clones without a lock, and a transaction is rolled back by returning to one.
//!
//! # Store faults
//!
//! A read from the store can fail, and neither a command nor the leader's background work can
//! continue without the record. A failed read therefore never returns. It reports the fault to the
//! store, which stops the node, and unwinds to the nearest [`catch_fault`], without invoking the
//! panic hook.

// A store fault and the end of a command's work budget both unwind. With `panic = "abort"`, a
// command that exceeds its budget would kill every metadata node, and again each time that the log
// is replayed.
#[cfg(not(panic = "unwind"))]
compile_error!(
    "dfs-fsm uses unwinding for control flow; remove `panic = \"abort\"` from the profile"
);

mod fault;
mod key;
mod meter;
mod overlay_key;
mod store;
mod table;
mod tables;

pub use fault::{StoreFault, catch_fault};
pub(crate) use key::{Key, KeyBuffer};
pub(crate) use meter::catch_overrun;
pub use store::{Direction, KeyRange, RawBytes, RawRecord, StoreView, WriteBatch};
pub use table::TableId;
pub(crate) use table::{TableSchema, TableValue, protobuf_record};
pub(crate) use tables::{Tables, encode_key, prefix_range};
