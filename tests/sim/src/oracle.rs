//! Checks of the histories of files that several mounts change at once. Pure.
//!
//! An operation that failed may take effect at any time after its call, or never. Its `returned`
//! time is `Ns::MAX`.

pub(crate) mod claims;
pub(crate) mod lifecycle;
pub(crate) mod logs;
pub(crate) mod mirror;
pub(crate) mod parity;
pub(crate) mod quota;
pub(crate) mod ranges;
pub(crate) mod snapshots;
pub(crate) mod staleness;
pub(crate) mod tenants;

use dfs_test_model::rng::Rng;

/// Returns `length` bytes, at least 8, that start with `id` and are determined by it.
pub(crate) fn pattern(id: u64, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length + 8);
    bytes.extend_from_slice(&id.to_le_bytes());
    let mut fill = Rng::new(id, 77);
    while bytes.len() < length {
        bytes.extend_from_slice(&fill.next().to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

/// Returns the id with which a [`pattern`] starts.
pub(crate) fn pattern_id(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().copied().map(u64::from_le_bytes)
}
