//! The keys of the changes that are kept in memory.

use std::{borrow::Borrow, cmp::Ordering, ops::Deref, sync::Arc};

/// Length of the longest key that needs no allocation. An [`OverlayKey`] then has 32 bytes.
const INLINE_BYTES_MAX: usize = 30;

/// The id of a table, followed by an encoded key. It compares like these bytes.
///
/// Every log entry copies the tree nodes that it changes, and every read searches some. Short keys are stored
/// in the nodes, because following a pointer to each of them would miss the processor's cache.
#[derive(Clone)]
pub(super) enum OverlayKey {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Shared(Arc<[u8]>),
}

impl From<&[u8]> for OverlayKey {
    fn from(key: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES_MAX];
        match bytes.get_mut(..key.len()) {
            Some(used) => {
                used.copy_from_slice(key);
                Self::Inline(key.len() as u8, bytes)
            }
            None => Self::Shared(key.into()),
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
        (**self).cmp(&**other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_both_representations_sort_like_their_bytes() {
        let lengths = [0, 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 300];
        let all = lengths.map(|length| [0, 7].map(|byte| vec![byte; length]));
        for left in all.as_flattened() {
            for right in all.as_flattened() {
                let [left_key, right_key] = [left, right].map(|key| OverlayKey::from(&key[..]));
                assert_eq!(*left_key, **left);
                assert_eq!(left_key.cmp(&right_key), left.cmp(right));
            }
        }
    }
}
