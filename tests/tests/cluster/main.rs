//! Tests of a real cluster through a real mount, with one module per topic. Each test starts its
//! own cluster.
//!
//! `docs/semantics.md` refers to these tests for each of its statements; tests/documents.rs
//! verifies this.

mod acls;
mod attributes;
mod basic_io;
mod big_directory;
mod bootstrap;
mod chaos;
mod clones;
mod coherence;
mod costs;
mod cp_tree;
mod crash_points;
mod dev;
mod dfsctl;
mod disk_cache;
mod disks;
mod drain;
mod failures;
mod follower_reads;
mod full;
mod handles;
mod hangs;
mod idle;
mod inotify;
mod latency;
mod limits;
mod links;
mod locks;
mod mapped;
mod members;
mod memory;
mod metrics;
mod model;
mod mounts;
mod names;
mod observe;
mod operations;
mod quotas;
mod read_only;
mod read_patterns;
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
mod trash;
mod two_mounts;
mod xattrs;
