//! Process-level code shared by the dfs programs: configuration, logging, metrics, the runtime,
//! crash-safe files, failpoints and access to the operating system.

pub mod atomic_file;
pub mod backup;
pub mod clock;
pub mod config;
pub mod daemon;
pub mod data_dir;
pub mod failpoint;
pub mod logging;
pub mod manual;
pub mod metrics;
pub mod mount_table;
pub mod page_cache;
pub mod record_file;
pub mod rlimit;
pub mod runtime;
