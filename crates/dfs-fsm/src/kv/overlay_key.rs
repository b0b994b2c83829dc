//! The keys of the overlays: the in-memory B-trees of the changes that have not been written to the
//! store yet.

use std::{borrow::Borrow, cmp::Ordering, ops::Deref, sync::Arc};

use super::table::TableId;

/// Length of the longest key that needs no allocation. An [`OverlayKey`] then has 32 bytes.
const INLINE_BYTES_MAX: usize = 30;

/// The id of a table, followed by an encoded key. It compares like these bytes.
///
/// Applying a Raft log entry copies the B-tree nodes that it changes, and every read searches
/// several nodes. Short keys are stored inline in the nodes, because following a pointer to each
/// key would miss the processor's cache.
#[derive(Clone)]
pub(super) enum OverlayKey {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Shared(Arc<[u8]>),
}

impl OverlayKey {
    pub(super) fn new(table: TableId, key: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[0] = table as u8;
        match bytes[1..].get_mut(..key.len()) {
            Some(used) => {
                used.copy_from_slice(key);
                Self::Inline(1 + key.len() as u8, bytes)
            }
            None => Self::Shared([&bytes[..1], key].concat().into()),
        }
    }
}

impl Deref for OverlayKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for OverlayKey {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for OverlayKey {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for OverlayKey {}

impl PartialOrd for OverlayKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for OverlayKey {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            // A search compares dozens of keys, and a call of `memcmp` would cost more than the
            // comparison. The unused bytes are zero, so a key and the same key followed by zeros
            // differ only in their length.
            (Self::Inline(length, bytes), Self::Inline(other_length, other_bytes)) => {
                let order = as_numbers(bytes).cmp(&as_numbers(other_bytes));
                order.then(length.cmp(other_length))
            }
            _ => (**self).cmp(&**other),
        }
    }
}

/// Returns the first and the last 16 bytes as numbers, so that the pair sorts like `bytes`. The two
/// parts overlap, which does not affect the order.
fn as_numbers(bytes: &[u8; INLINE_BYTES_MAX]) -> (u128, u128) {
    let head = bytes.first_chunk().expect("more than 16 bytes");
    let tail = bytes.last_chunk().expect("more than 16 bytes");
    (u128::from_be_bytes(*head), u128::from_be_bytes(*tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_both_representations_sort_like_their_bytes() {
        let lengths = [0, 1, 15, 16, INLINE_BYTES_MAX - 1, INLINE_BYTES_MAX, 300];
        let mut all = Vec::new();
        for length in lengths {
            all.extend([vec![0; length], vec![7; length]]);
            all.extend((0..length.min(INLINE_BYTES_MAX)).map(|position| {
                let mut key = vec![7; length];
                key[position] = 200;
                key
            }));
        }
        for left in &all {
            for right in &all {
                let [left_key, right_key] =
                    [left, right].map(|key| OverlayKey::new(TableId::Inodes, key));
                assert_eq!(left_key[1..], **left);
                assert_eq!(left_key.cmp(&right_key), left.cmp(right));
            }
        }
    }
}
