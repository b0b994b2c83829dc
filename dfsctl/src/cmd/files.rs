//! The commands that read, copy, change and restore files.

pub mod clone;
pub mod copy;
pub mod fs;
pub mod namespace;
pub mod trash;
pub mod warmup;
