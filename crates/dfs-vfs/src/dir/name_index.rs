//! Maps directory offsets to names, so that a listing can resume even after entries were removed.

use dfs_client::DirEntry;

/// Maximum size of one index in bytes, enough for about a million short names. When an index grows
/// beyond this size, its older names are evicted.
const INDEX_BYTES_MAX: usize = 16 << 20;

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

#[cfg(test)]
mod tests {
    use dfs_types::{FileKind, InodeId};

    use super::*;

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
}
