//! Client-side code that `dfsctl` and `mount.dfs` need and applications do not.
//!
//! [`config`] defines the flags that both programs share, and [`mount_control`] the control
//! protocol of a running mount, whose client is in [`mount_socket`].
//! [`AdminClient`], [`fsck`] and [`restore`] administer a cluster.
//! Unlike `dfs-client`, this crate has clap and protobuf types in its API.

pub mod config;
pub mod fsck;
pub mod mount_control;
pub mod mount_socket;
pub mod restore;

mod admin;

pub use admin::{AccessKey, AdminClient, AdminRequest, LocatedChunk};
