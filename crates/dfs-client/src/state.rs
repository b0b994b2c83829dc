//! What a client remembers: its session and its caches. Nothing in this module sends a request.

pub(crate) mod disk_cache;
pub(crate) mod health;
pub(crate) mod log_progress;
pub(crate) mod metadata_cache;
pub(crate) mod session;
