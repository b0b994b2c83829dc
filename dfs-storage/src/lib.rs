//! The dfs storage node: stores chunks on local disks, forwards uploads to the other replicas as
//! they arrive, serves reads, and reports its chunks to the metadata leader.
//!
//! | module | responsibility |
//! |---|---|
//! | [`engine`] | chunk files on one volume |
//! | [`volume`] | data directories, their identity and health |
//! | [`service`] | gRPC services and the upload pipeline |
//! | [`report`] | registration, heartbeats and chunk reports |
//! | [`tasks`] | deletion, repair, verification, scrub, quarantine, volume monitoring |
//! | [`node`], [`server`] | shared state, startup and shutdown |

mod beside;
pub mod budget;
pub mod buffers;
pub mod changes;
pub mod config;
pub mod data_dir;
pub mod data_dirs;
pub mod disks;
pub mod engine;
pub mod heartbeat;
pub mod ingest;
pub mod meta_client;
mod metrics;
pub mod node;
pub mod outbox;
pub mod pool;
mod remains;
pub mod replicate;
pub mod rpc;
pub mod scrub;
pub mod server;
pub mod stamps;
pub mod starting;
pub mod worker;
pub mod writes;
