//! Tests of `dfs-vfs` against real metadata and storage nodes in this process.

#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod harness;
mod locks;
mod names;
mod outages;
mod page_cache;
mod rules;
mod salvage;
mod scans;
mod subvolumes;
mod takeover;
mod write_behind;
