//! Background tasks: commands from heartbeat responses, and local maintenance.
//!
//! All queues are bounded. The leader repeats commands that were dropped.

pub mod checks;
pub mod deletes;
pub mod disks;
pub mod quarantine;
pub mod repair;
