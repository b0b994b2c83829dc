//! Deterministic simulation of a whole cluster. The real metadata nodes, storage nodes and clients
//! run in a single thread, in virtual time, with a simulated network and with disks that lose
//! unsynced data. Everything that happens is determined by the seed.
//!
//! See `docs/testing.md` for what is simulated and what is not.

mod admin;
mod cluster;
mod disk;
mod false_reports;
mod faults;
mod hardware;
mod mount;
mod net;
mod operator;
mod oracle;
mod platform;
mod run;
mod shim;
mod stale_reader;
mod workload;
mod world;

pub use run::{
    Defect, RunReport, RunSettings, Scenario, SubvolumeCounts, directory, make_repeatable, run,
};
