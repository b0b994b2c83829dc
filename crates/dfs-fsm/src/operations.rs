//! The effects of commands. An operation either takes effect completely or changes nothing.

pub(crate) mod admin;
pub(crate) mod attr;
pub(crate) mod backup;
pub(crate) mod batch;
pub(crate) mod chunks;
pub(crate) mod cluster;
pub(crate) mod commit;
pub(crate) mod compact;
mod conversion;
pub(crate) mod entries;
pub(crate) mod erasure;
pub(crate) mod expiry;
pub(crate) mod garbage;
mod lifecycle_rule;
pub(crate) mod mirror;
pub(crate) mod mirror_target;
pub(crate) mod node;
pub(crate) mod reclaim;
pub(crate) mod references;
pub(crate) mod rename;
pub(crate) mod restore;
pub(crate) mod safe_mode;
mod stream_writer;
mod subvolume_change;
pub(crate) mod subvolume_command;
mod suspension;
pub(crate) mod trash;
