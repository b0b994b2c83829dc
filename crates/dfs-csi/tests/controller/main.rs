//! Tests of `dfs-csi controller`. They call the program over its Unix socket, as the sidecars do,
//! and inspect a real cluster.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod crash_points;
mod harness;
mod snapshots;
mod tokens;
mod volumes;
