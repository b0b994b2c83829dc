//! The background tasks of a storage node. They execute the commands that the metadata leader sends
//! in heartbeat responses, and maintain the local volumes.
//!
//! All queues are bounded. The leader repeats commands that were dropped.

mod compact;
pub(crate) mod connections;
pub(crate) mod delete;
pub(crate) mod derivation;
pub(crate) mod disk_balance;
pub(crate) mod file_count;
pub(crate) mod quarantine;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod segments;
mod stripe;
pub(crate) mod verify;
pub(crate) mod volume_monitor;
