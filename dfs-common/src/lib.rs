//! Types and helpers that all dfs processes share: identifiers, attributes, layouts, checksums, error codes, backoff,
//! configuration units, crash-safe file operations, crash points, and the records that a process leaves to its
//! successor.
//!
//! This crate must not depend on runtimes, RPC libraries or databases: it is the vocabulary, not the machinery.

pub mod attr;
pub mod backoff;
pub mod backup;
pub mod checksum;
pub mod clock;
pub mod config;
pub mod failpoint;
pub mod disk_report;
pub mod atomic_file;
pub mod error;
pub mod id;
pub mod layout;
pub mod record_file;
pub mod rlimit;
pub mod lock;
pub mod mount_table;
pub mod name;
pub mod node;
pub mod ports;
pub mod units;

pub use attr::{Attr, FileKind, SetAttr, SetTime};
pub use error::ErrorCode;
pub use id::{ChunkId, ClusterId, FileId, InodeId, NodeId, SessionId, Uuid};
pub use layout::{ChunkRef, Layout};
