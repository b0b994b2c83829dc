//! The client of the administrative RPCs, and the long operations that are built on it: [`fsck`]
//! and the [`restore`] of a snapshot. HTTPS servers get their [`host_certificate`] here too.
//!
//! Applications need none of this. Unlike `dfs-client`, this crate has protobuf types in its API.

pub mod fsck;
pub mod host_certificate;
pub mod restore;

mod admin;

pub use admin::{AccessKey, AdminClient, LocatedChunk};
