//! Tests of a real cluster through a real mount, with one module per topic. Each test starts its
//! own cluster, on which it may run several cases.
//!
//! `docs/semantics.md` refers to these tests for each of its statements; tests/documents.rs
//! verifies this.

#[macro_use]
extern crate dfs_test_macros;

mod acls;
mod attributes;
mod backups;
mod basic_io;
mod bench;
mod big_directory;
mod bootstrap;
mod budgets;
mod chaos;
mod classes;
mod clones;
mod coherence;
mod contention;
mod costs;
mod cp_tree;
mod crash_points;
mod dense;
mod dev;
mod dfsctl;
mod disk_cache;
mod disks;
mod doctor;
mod drain;
mod erasure;
mod expiry;
mod failures;
mod follower_reads;
mod full;
mod handles;
mod hangs;
mod idle;
mod inotify;
mod latency;
mod limits;
mod linearizability;
mod links;
mod live_load;
mod locks;
mod main_job;
mod manuals;
mod mapped;
mod members;
mod memory;
mod metrics;
mod mirrors;
mod mistakes;
mod model;
mod mounts;
mod names;
mod observe;
mod open_files;
mod open_model;
mod operations;
mod policy_model;
mod quotas;
mod read_only;
mod read_patterns;
mod releases;
mod rename;
mod repair;
mod replication;
mod request_ids;
mod rescue;
mod restart;
mod resume;
mod scans;
mod scopes;
mod scrub;
mod security;
mod short_circuit;
mod slow_link;
mod snapshots;
mod startup_errors;
mod takeover;
mod tools;
mod top;
mod trash;
mod two_mounts;
mod write_behind;
mod xattrs;

fn main() -> anyhow::Result<std::process::ExitCode> {
    dfs_tests::runner::main()
}
