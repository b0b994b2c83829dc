//! The dfs storage node: stores chunks on local disks, forwards uploads to the other replicas as
//! they arrive, serves reads, and reports its chunks to the metadata leader.
//!
//! | module | responsibility |
//! |---|---|
//! | [`engine`] | segments and chunk files on one volume |
//! | [`volume`] | data directories, their identity and health |
//! | [`service`] | gRPC services and the upload pipeline |
//! | [`report`] | registration, heartbeats and chunk reports |
//! | [`tasks`] | deletion, repair, verification, scrub, quarantine, segment maintenance, volume monitoring |
//! | [`node`], [`server`] | shared state, startup and shutdown |

pub mod budget;
pub mod buffers;
pub mod config;
pub mod engine;
pub mod io_pool;
mod metrics;
pub mod node;
mod parallel;
pub mod report;
pub mod server;
pub mod service;
pub mod stats;
pub mod task_group;
pub mod tasks;
pub mod volume;
mod zombie_probe;
