//! Maps directory offsets to names, so that a listing can resume even after entries were removed.
//!
//! The kernel serves a cached listing without a request and may evict it at any time. It then
//! requests entries from an offset that the handle never saw, so the index is kept for as long as
//! the kernel may cache the listing.

use std::{num::NonZeroUsize, sync::Arc};

use dfs_client::DirEntry;
use dfs_common::InodeId;
use lru::LruCache;

use crate::cache_lease::ChangeSeq;

/// Maximum size of one index, bytes: about a million short names. Beyond it the older names are
/// evicted, and the next opendir refetches the listing.
const INDEX_BYTES_MAX: usize = 16 << 20;
/// Maximum total size of the indexes of cached listings, bytes.
const LISTINGS_BYTES_MAX: usize = 32 << 20;
/// Number of directories whose listings the kernel may cache. An evicted one is refetched.
const LISTINGS_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");

/// The names of one listing, in order.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct NameIndex {
    /// Position of the first indexed entry.
    first: u64,
    /// Position after the last indexed entry.
    end: u64,
    /// The name before entry `first` (empty at the start of the directory), then all indexed names,
    /// separated by NUL bytes.
    text: Vec<u8>,
}

impl NameIndex {
    /// Rebuilds an index from [`Self::first`] and [`Self::text`].
    pub(crate) fn from_parts(first: u64, text: Vec<u8>) -> Self {
        let end = first + text.iter().filter(|byte| **byte == 0).count() as u64;
        Self { first, end, text }
    }

    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Position after the last indexed entry.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(crate) fn text(&self) -> &[u8] {
        &self.text
    }

    /// The name before entry `index`, after which the listing resumes; `None` if unknown.
    pub(super) fn before(&self, index: u64) -> Option<&[u8]> {
        let nth = usize::try_from(index.checked_sub(self.first)?).ok()?;
        let mut names = self.names();
        // Most listings resume at the end, which needs no search.
        if index == self.end {
            names.next_back()
        } else {
            names.nth(nth)
        }
    }

    /// Replaces everything from entry `index`, which follows the name `after`, with `entries`.
    pub(super) fn replace_from(&mut self, index: u64, after: &[u8], entries: &[DirEntry]) {
        if self.text.len() > INDEX_BYTES_MAX || index < self.first {
            *self = Self {
                first: index,
                end: index,
                text: after.to_vec(),
            };
        } else if index < self.end {
            let kept =
                usize::try_from(index - self.first).expect("fewer than the bytes of the text");
            let length = self
                .names()
                .take(kept + 1)
                .map(|name| name.len() + 1)
                .sum::<usize>()
                - 1;
            self.text.truncate(length);
            self.end = index;
        }
        for entry in entries {
            self.text.push(0);
            self.text.extend(&entry.name);
        }
        self.end += entries.len() as u64;
    }

    fn names(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.text.split(|byte| *byte == 0)
    }
}

/// Directories whose listings the kernel may have cached, each with its change sequence number and
/// name index.
pub(crate) struct CachedListings {
    listings: LruCache<InodeId, (ChangeSeq, Arc<NameIndex>)>,
    /// Total size of the indexes, bytes.
    bytes: usize,
}

impl CachedListings {
    pub(crate) fn new() -> Self {
        Self {
            listings: LruCache::new(LISTINGS_MAX),
            bytes: 0,
        }
    }

    pub(super) fn get(&mut self, dir: InodeId) -> Option<(ChangeSeq, Arc<NameIndex>)> {
        self.listings.get(&dir).cloned()
    }

    pub(super) fn put(&mut self, dir: InodeId, since: ChangeSeq, order: Arc<NameIndex>) {
        self.bytes += order.text.len();
        if let Some((_, (_, replaced))) = self.listings.push(dir, (since, order)) {
            self.bytes -= replaced.text.len();
        }
        while self.bytes > LISTINGS_BYTES_MAX
            && let Some((_, (_, oldest))) = self.listings.pop_lru()
        {
            self.bytes -= oldest.text.len();
        }
    }

    /// Replaces the index of a cached listing. If the index lacks the first names, the listing is
    /// evicted instead.
    pub(super) fn set_index(&mut self, dir: InodeId, order: Option<Arc<NameIndex>>) {
        if let Some((since, old)) = self.listings.pop(&dir) {
            self.bytes -= old.text.len();
            if let Some(mut order) = order.filter(|order| order.first == 0) {
                if let Some(order) = Arc::get_mut(&mut order) {
                    order.text.shrink_to_fit();
                }
                self.put(dir, since, order);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dfs_common::FileKind;

    use super::*;
    use crate::cache_lease::CacheLease;

    fn entries(names: &[&str]) -> Vec<DirEntry> {
        let entry = |name: &&str| DirEntry {
            name: name.as_bytes().to_vec(),
            ino: InodeId(2),
            kind: FileKind::File,
            attr: None,
        };
        names.iter().map(entry).collect()
    }

    fn known(order: &NameIndex) -> Vec<Option<String>> {
        (0..6)
            .map(|index| {
                order
                    .before(index)
                    .map(|name| String::from_utf8_lossy(name).into_owned())
            })
            .collect()
    }

    fn names(names: [Option<&str>; 6]) -> Vec<Option<String>> {
        names
            .into_iter()
            .map(|name| name.map(str::to_owned))
            .collect()
    }

    #[test]
    fn refetch_replaces_later_entries() {
        let mut order = NameIndex::default();
        assert_eq!(
            known(&order),
            names([Some(""), None, None, None, None, None])
        );
        order.replace_from(0, b"", &entries(&["a", "bb", "c"]));
        order.replace_from(3, b"c", &entries(&["d"]));
        assert_eq!(
            known(&order),
            names([Some(""), Some("a"), Some("bb"), Some("c"), Some("d"), None])
        );
        order.replace_from(2, b"bb", &entries(&["x"]));
        assert_eq!(
            known(&order),
            names([Some(""), Some("a"), Some("bb"), Some("x"), None, None])
        );
        assert_eq!(
            NameIndex::from_parts(order.first(), order.text().to_vec()),
            order
        );
    }

    #[test]
    fn long_listing_evicts_oldest_names() {
        let mut order = NameIndex::default();
        let name = "n".repeat(255);
        let page = entries(&[name.as_str(); 2048]);
        let mut index = 0;
        while order.first == 0 {
            order.replace_from(index, if index == 0 { b"" } else { name.as_bytes() }, &page);
            index += 2048;
        }
        assert!(order.text.len() < INDEX_BYTES_MAX);
        assert_eq!(
            (order.before(0), order.before(order.first - 1)),
            (None, None)
        );
        assert_eq!(
            (order.before(order.first), order.before(index)),
            (Some(name.as_bytes()), Some(name.as_bytes()))
        );
        order.replace_from(0, b"", &page);
        assert_eq!(
            (order.before(0), order.before(2048), order.before(2049)),
            (Some(&b""[..]), Some(name.as_bytes()), None)
        );
    }

    #[test]
    fn total_index_size_is_bounded() {
        let mut listed = CachedListings::new();
        let long = Arc::new(NameIndex::from_parts(0, vec![b'n'; LISTINGS_BYTES_MAX / 4]));
        let seq = CacheLease::new(Duration::ZERO).change_seq();
        for dir in 1..=5 {
            listed.put(InodeId(dir), seq, Arc::default());
            listed.set_index(InodeId(dir), Some(Arc::clone(&long)));
        }
        assert!(listed.get(InodeId(1)).is_none() && listed.get(InodeId(2)).is_some());
        listed.set_index(InodeId(2), None);
        assert_eq!(listed.bytes, 3 * long.text.len());
        assert!(listed.get(InodeId(2)).is_none(), "the listing was evicted");
    }
}
