//! The RPCs for subvolumes and for what belongs to them: quotas, policies, snapshots and mirrors.

pub(crate) mod bucket_lifecycle;
pub(crate) mod management;
pub(crate) mod mirrors;
pub(crate) mod policy_preview;
pub(crate) mod snapshots;
