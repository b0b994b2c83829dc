//! Background tasks: commands from heartbeat responses, and local maintenance.
//!
//! All queues are bounded. The leader repeats commands that were dropped.

pub(crate) mod compact;
pub mod delete;
pub mod quarantine;
pub mod repair;
pub mod scrub;
pub mod segments;
pub mod verify;
pub mod volume_monitor;
