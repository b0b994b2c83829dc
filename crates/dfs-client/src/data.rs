//! The read path and the write path. Both deal in chunks, and know nothing about open files.

pub(crate) mod read;
pub(crate) mod write;
