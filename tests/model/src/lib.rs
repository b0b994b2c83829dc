//! The parts of the test harness that only compute: seeded data, and the linearizability checker.
//!
//! They are a separate crate so that they can be optimized while the cluster tests are not.

pub mod history;
pub mod noise;
pub mod rng;
