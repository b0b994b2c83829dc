//! The commands that show, measure and diagnose the state of the cluster.

pub mod bench;
pub mod cluster;
pub mod console;
pub mod doctor;
pub mod events;
pub mod explain;
pub mod top;
pub mod wait;
