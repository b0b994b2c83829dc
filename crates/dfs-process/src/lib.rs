//! Process-level code shared by the dfs programs: configuration, logging, metrics, the runtime and
//! data directories.

pub mod backup;
pub mod config;
pub mod daemon;
pub mod data_dir;
pub mod logging;
pub mod manual;
pub mod memory;
pub mod metrics;
pub mod mount_table;
pub mod runtime;
