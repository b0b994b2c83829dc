//! Who belongs to the Raft group and who leads it: forming and joining a cluster, changing its
//! members, and the decisions that depend on all of them.

pub(crate) mod auto_add;
pub(crate) mod bootstrap;
pub(crate) mod disk_space;
pub(crate) mod feature_version;
pub(crate) mod leader_transfer;
pub(crate) mod members;
