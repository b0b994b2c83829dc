//! Earlier versions and second copies of the data, and their restores.

mod backups;
mod mirrors;
mod rescue;
mod snapshots;
mod trash;
