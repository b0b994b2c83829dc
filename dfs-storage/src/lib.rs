//! The dfs storage node: stores chunks on local disks, forwards uploads to the other replicas as
//! they arrive, serves reads, and reports its chunks to the metadata leader.
//!
//! Each module uses only the modules above it in this table:
//!
//! | module | responsibility |
//! |---|---|
//! | `erasure` | the Reed-Solomon code |
//! | [`io_queue`] | the order of a disk's I/O |
//! | [`engine`] | segments and chunk files on one volume |
//! | [`volume`] | data directories, their identity and health |
//! | [`scrub`], [`chunk_report`], `verify_queue` | progress of the scrub, and pending work |
//! | `upload_queue`, `budget` | memory for chunk data, and the uploads that wait for it |
//! | [`node`] | the components that services and tasks share |
//! | [`service`] | gRPC services and the upload pipeline |
//! | `tasks` | deletion, repair, compaction, stripe jobs, verification, scrub and the maintenance of volumes |
//! | [`report`] | registration and heartbeats |
//! | [`server`] | startup and shutdown |

mod budget;
mod buffers;
pub mod chunk_report;
pub mod config;
pub mod engine;
mod erasure;
pub mod io_queue;
mod metrics;
pub mod node;
mod parallel;
pub mod report;
mod request_limit;
pub mod scrub;
pub mod server;
pub mod service;
pub mod stats;
mod tasks;
#[cfg(test)]
mod test_support;
mod upload_queue;
mod verify_queue;
pub mod volume;
mod zombie_probe;
