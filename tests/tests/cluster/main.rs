//! Tests of a real cluster through a real mount, with one module per topic, grouped by subject.
//! Each test starts its own cluster, on which it may run several cases.
//!
//! `docs/semantics.md` refers to these tests for each of its statements; tests/documents.rs
//! verifies this.

#[macro_use]
extern crate dfs_test_macros;

mod administration;
mod crash_points;
mod faults;
mod main_job;
mod monitoring;
mod mounting;
mod operations;
mod policies;
mod posix;
mod protection;
mod resources;
mod sharing;
mod tenants;

fn main() -> anyhow::Result<std::process::ExitCode> {
    dfs_tests::runner::main()
}
