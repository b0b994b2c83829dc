//! Test harness: runs a cluster of real processes with real FUSE mounts, on loopback addresses or
//! on separate machines simulated by network namespaces. Also kills processes and checks histories.
//!
//! The harness starts the programs by their command lines and observes them from outside, as an
//! administrator would. Only [`replicas`] depends on an on-disk format. Three rules apply to every
//! test:
//!
//! - Tests wait for a condition with a deadline ([`wait::until`]), never for a fixed time.
//! - [`Cluster::finish`] stops the cluster with SIGTERM and requires exit code 0 of every process.
//!   It fails on any panic, and on any WARN or ERROR line in a log that the test did not announce.
//! - Dropping the cluster leaves no process and no mount behind, whatever happened before.

pub mod background;
pub mod bins;
pub mod chaos;
pub mod cluster;
pub mod crash;
pub mod disk;
pub mod files;
pub mod logs;
pub mod metrics;
pub mod mount;
pub mod network;
pub mod process;
pub mod program;
pub mod proxy;
pub mod readers;
pub mod replicas;
pub mod require;
pub mod runner;
pub mod shared;
pub mod size;
pub mod wait;

pub use background::DaemonMount;
pub use cluster::{Builder, Cluster, Output};
pub use dfs_test_model::{history, rng};
pub use mount::Mount;
pub use shared::Case;
