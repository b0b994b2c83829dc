//! Everything that a storage node reports to the metadata leader: registration, heartbeats, chunk
//! reports and repair results.

pub mod chunk_report;
pub mod heartbeat;
mod message;
pub mod outbox;
pub mod startup_ping;
