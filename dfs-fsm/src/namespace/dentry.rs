//! Directory entries, and the reverse mapping from an inode to its path.
//!
//! An inode with one name stores it in `Inode::dentry`; hard links are in
//! `MetaState::links`. Both are indexes of `MetaState::dentries` and are modified only in this
//! module.

use std::{cmp::Ordering, fmt, ops::Deref, sync::Arc};

use dfs_common::InodeId;
use equivalent::{Comparable, Equivalent};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use triomphe::ThinArc;

use crate::{
    record::{Inode, InodeKind},
    state::MetaState,
};

/// Longest path in bytes. Renames can make a tree deeper than any path that a program can pass. Of
/// such a path, only the end is kept.
const PATH_MAX: usize = 4 * dfs_common::name::PATH_MAX;

/// Name of an entry. As wide as a pointer, and shared by the directory and the inode.
#[derive(Clone, PartialEq, Eq)]
pub struct EntryName(ThinArc<(), u8>);

impl EntryName {
    /// Creates a name from its bytes.
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice((), bytes))
    }

    /// The bytes of the name.
    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.0.slice
    }
}

impl Deref for EntryName {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl Ord for EntryName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_slice().cmp(other.as_slice())
    }
}

impl PartialOrd for EntryName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

impl Serialize for EntryName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for EntryName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bytes;
        impl de::Visitor<'_> for Bytes {
            type Value = EntryName;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the bytes of a name")
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<EntryName, E> {
                Ok(EntryName::from_slice(bytes))
            }
        }
        deserializer.deserialize_bytes(Bytes)
    }
}

/// Key of a dentry.
pub(crate) type Entry = (InodeId, EntryName);

/// The same key, borrowed for a lookup without allocation.
#[derive(PartialEq, Eq)]
pub(crate) struct EntryRef<'a>(pub(crate) InodeId, pub(crate) &'a [u8]);

impl Equivalent<Entry> for EntryRef<'_> {
    fn equivalent(&self, key: &Entry) -> bool {
        self.0 == key.0 && self.1 == key.1.as_slice()
    }
}

impl Comparable<Entry> for EntryRef<'_> {
    fn compare(&self, key: &Entry) -> Ordering {
        self.0
            .cmp(&key.0)
            .then_with(|| self.1.cmp(key.1.as_slice()))
    }
}

/// Entries.
impl MetaState {
    /// Adds a name, which must be free.
    pub(crate) fn insert_dentry(&mut self, parent: InodeId, name: EntryName, ino: InodeId) {
        self.entry_changed(parent, &name, ino);
        let before = self.dentries.insert((parent, name.clone()), ino);
        assert!(
            before.is_none(),
            "{name:?} in directory {parent} is taken by inode {before:?}"
        );
        let Some(inode) = self.inode_mut(ino) else {
            return;
        };
        match inode.dentry.take() {
            Some((p, n)) => {
                self.links.insert((ino, p, n));
                self.links.insert((ino, parent, name));
            }
            None if self.has_links(ino) => drop(self.links.insert((ino, parent, name))),
            None => self.set_only_dentry(ino, Some((parent, name))),
        }
    }

    /// Removes a name, and returns its inode.
    pub(crate) fn remove_dentry(&mut self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        let ((_, name), ino) = self.dentries.remove_with_key(&EntryRef(parent, name))?;
        self.entry_changed(parent, &name, ino);
        if self
            .inodes
            .get(&ino)
            .is_some_and(|inode| inode.dentry.is_some())
        {
            self.set_only_dentry(ino, None);
        } else if self.links.remove(&(ino, parent, name.clone())).is_some() {
            let mut remaining = self.dentries_of(ino);
            if let (Some((parent, name)), None) = (remaining.next(), remaining.next()) {
                self.links.remove(&(ino, parent, name.clone()));
                self.set_only_dentry(ino, Some((parent, name)));
            }
        }
        Some(ino)
    }

    fn set_only_dentry(&mut self, ino: InodeId, dentry: Option<Entry>) {
        if let Some(inode) = self.inode_mut(ino) {
            inode.dentry = dentry;
        }
    }

    fn has_links(&self, ino: InodeId) -> bool {
        self.indexed_links(ino).next().is_some()
    }

    fn indexed_links(
        &self,
        ino: InodeId,
    ) -> impl Iterator<Item = &(InodeId, InodeId, EntryName)> + '_ {
        let first = (ino, InodeId(0), EntryName::from_slice(b""));
        self.links
            .range(first..)
            .take_while(move |(i, _, _)| *i == ino)
    }

    /// The dentries of an inode, in order of directory and name.
    pub(crate) fn dentries_of(&self, ino: InodeId) -> impl Iterator<Item = Entry> + use<> {
        let one = self.inodes.get(&ino).and_then(|inode| inode.dentry.clone());
        // Few inodes have several names, and those have only a few.
        let several: Vec<Entry> = match one {
            Some(_) => Vec::new(),
            None => self
                .indexed_links(ino)
                .map(|(_, parent, name)| (*parent, name.clone()))
                .collect(),
        };
        one.into_iter().chain(several)
    }

    /// Directory of the first name of an inode; `None` without one.
    #[must_use]
    pub fn parent_of(&self, ino: InodeId) -> Option<InodeId> {
        self.dentries_of(ino).next().map(|(parent, _)| parent)
    }

    /// Path from the root to a name in a directory. If it is too long, only its end.
    pub(crate) fn path_of_entry(&self, parent: InodeId, name: &[u8]) -> Arc<[u8]> {
        let mut parts = vec![name];
        let mut at = parent;
        let mut length = name.len() + 1;
        while at != InodeId::ROOT {
            let Some(Inode {
                kind: InodeKind::Directory { .. },
                dentry: Some((grandparent, name)),
                ..
            }) = self.inodes.get(&at).map(AsRef::as_ref)
            else {
                break;
            };
            length += name.len() + 1;
            if length > PATH_MAX {
                parts.push(b"...");
                break;
            }
            parts.push(name.as_slice());
            at = *grandparent;
        }
        let mut path = Vec::with_capacity(length);
        for part in parts.iter().rev() {
            path.push(b'/');
            path.extend_from_slice(part);
        }
        path.into()
    }

    /// Path of an inode by its first name; `None` without one.
    #[must_use]
    pub fn path_of(&self, ino: InodeId) -> Option<Arc<[u8]>> {
        let (parent, name) = self.dentries_of(ino).next()?;
        Some(self.path_of_entry(parent, &name))
    }
}
