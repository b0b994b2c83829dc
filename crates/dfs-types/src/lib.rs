//! Plain types shared by all dfs crates: identifiers, attributes, layouts, checksums, locks, error
//! codes and units.
//!
//! This crate does no I/O and must not depend on an async runtime, an RPC library or clap.

pub mod acl;
pub mod attr;
pub mod checksum;
pub mod chunk_digest;
pub mod class;
pub mod commit;
pub mod credential;
pub mod disk_report;
pub mod erasure;
pub mod error;
pub mod id;
pub mod layout;
pub mod load;
pub mod lock;
pub mod name;
pub mod node;
pub mod ports;
pub mod redundancy;
pub mod retention;
pub mod subvolume;
pub mod text;
pub mod time;
pub mod units;
pub mod xattr;

pub use attr::{Attr, FileKind, SetAttr, SetTime, XattrPresence};
pub use error::ErrorCode;
pub use id::{
    ChunkId, ClusterId, CredentialId, InodeId, MetaGroupId, NodeId, SessionId, SnapshotId,
    StripeId, SubvolumeId, UploadId, Uuid,
};
pub use layout::{ChunkRef, ChunkSlice, Extent, Layout};
pub use time::Timestamp;
