//! Everything that a storage node reports about itself to the metadata leader: registration,
//! heartbeats and chunk reports.

pub mod heartbeat;
mod message;
pub mod startup_ping;
pub(crate) mod timeline;
