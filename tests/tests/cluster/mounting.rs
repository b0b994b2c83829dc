//! Mount options, and the life of the process that serves a mount.

mod disk_cache;
mod mounts;
mod read_only;
mod short_circuit;
mod takeover;
