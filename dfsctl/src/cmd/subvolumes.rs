//! The commands for subvolumes and their snapshots, quotas and policies.

pub(crate) mod conversion;
pub(crate) mod erasure_policy;
pub(crate) mod lifecycle;
pub mod policy;
pub mod quota;
pub mod snapshot;
pub mod subvolume;
