//! Earlier versions and second copies of the data, and their restores.

mod backups;
pub(crate) mod mirrors;
mod rescue;
pub(crate) mod snapshots;
mod trash;
