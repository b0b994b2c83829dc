//! The RPCs with which an administrator observes and operates the cluster.

pub(crate) mod backup;
pub(crate) mod drain;
pub(crate) mod erasure;
pub(crate) mod events;
pub(crate) mod load;
pub(crate) mod members;
pub(crate) mod redaction;
pub(crate) mod repair;
pub(crate) mod replication;
pub(crate) mod safe_mode;
pub(crate) mod scrub;
pub(crate) mod status;
