//! What `dfsctl` and the web console share: views of the cluster, health checks, and actions that
//! take several requests.
//!
//! A view is a plain record that is built once from an RPC response. It serializes to the `--json`
//! output of `dfsctl`, and the text output and the console's pages render the same fields.
//!
//! Nothing here prints or prompts. An action reports its progress through a callback, and fails
//! with a [`error::CliError`], which has a message and a next step for the user. No file data
//! passes through this crate.

pub mod class;
pub mod connection;
pub mod credential;
pub mod erasure;
pub mod error;
pub mod event;
pub mod exit;
pub mod files;
pub mod format;
pub mod health;
pub mod json;
pub mod mirror;
pub mod node_change;
pub mod node_state;
pub mod path;
pub mod policy_copies;
pub mod snapshot;
pub mod snapshot_restore;
pub mod status;
pub mod subvolume;
pub mod trash;
