//! File content: versions, write leases, chunk maps and the trash.

pub(crate) mod chunk_map;
pub(crate) mod clock_jump;
pub(crate) mod trash;
pub(crate) mod version;
