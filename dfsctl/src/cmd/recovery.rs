//! The commands that copy data to a second site: mirrors and backups.

pub mod backup;
pub mod mirror;
pub mod retention;
