//! Reads that combine several tables or components. Nothing here changes the state.

pub(crate) mod access;
pub(crate) mod dentry;
pub(crate) mod depth;
pub(crate) mod diff;
pub(crate) mod exemptions;
pub(crate) mod expiry;
pub(crate) mod extent;
pub(crate) mod history;
pub(crate) mod inode;
pub(crate) mod layout;
pub(crate) mod metadata_growth;
pub(crate) mod namespace;
pub(crate) mod path;
pub(crate) mod policy_sweep;
pub(crate) mod replicas;
pub(crate) mod replication;
pub(crate) mod stream;
pub(crate) mod subvolume;
