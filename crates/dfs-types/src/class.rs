//! Storage classes: the kinds of storage nodes, and the policy that assigns chunks to them.

use std::{fmt, str::FromStr};

/// Age in seconds at which chunks move to the cold class, unless a policy sets another.
pub const COLD_AFTER_DEFAULT_S: u32 = 7 * 24 * 3600;

/// The name of a kind of storage node, such as `ssd` or `hdd`.
///
/// It is stored inline and padded with zeros, because placement compares it for every node and
/// chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StorageClass([u8; Self::NAME_MAX]);

impl StorageClass {
    /// The maximum length of a name in bytes.
    pub const NAME_MAX: usize = 32;
    /// The detected class of a node without rotating disks.
    pub const SSD: Self = Self::padded(b"ssd");
    /// The detected class of a node with a rotating disk.
    pub const HDD: Self = Self::padded(b"hdd");

    const fn padded(name: &[u8]) -> Self {
        let mut bytes = [0; Self::NAME_MAX];
        bytes.split_at_mut(name.len()).0.copy_from_slice(name);
        Self(bytes)
    }

    /// Returns the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        let padded = str::from_utf8(&self.0).expect("a name is ASCII");
        padded.trim_end_matches('\0')
    }
}

/// The text is not a [`StorageClass`].
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "a storage class has 1 to {} lowercase letters, digits and hyphens, and starts with a letter",
    StorageClass::NAME_MAX
)]
pub struct InvalidStorageClass;

impl FromStr for StorageClass {
    type Err = InvalidStorageClass;

    /// Accepts only names that are valid within the names of systemd units and Kubernetes objects.
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let is_valid = name.len() <= Self::NAME_MAX
            && name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(is_allowed);
        is_valid
            .then(|| Self::padded(name.as_bytes()))
            .ok_or(InvalidStorageClass)
    }
}

impl fmt::Display for StorageClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for StorageClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl serde::Serialize for StorageClass {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// The classes on which chunks are kept. `None` means the setting of the enclosing subvolume, or
/// else of the cluster. A chunk for which no class is set may be on any node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct ClassPolicy {
    /// The class of new chunks. Small chunks stay there, because on a hard disk each would cost a
    /// seek for little data.
    pub class: Option<StorageClass>,
    /// The class of large chunks once they are cold, and of all erasure-coded stripes.
    pub cold_class: Option<StorageClass>,
    /// Seconds from the commit of a chunk until it is cold.
    pub cold_after_s: Option<u32>,
}

impl ClassPolicy {
    /// Returns this policy with the settings that it lacks taken from `enclosing`.
    #[must_use]
    pub fn inheriting(self, enclosing: Self) -> Self {
        Self {
            class: self.class.or(enclosing.class),
            cold_class: self.cold_class.or(enclosing.cold_class),
            cold_after_s: self.cold_after_s.or(enclosing.cold_after_s),
        }
    }

    /// Returns the class of cold chunks and of stripes.
    #[must_use]
    pub fn final_class(self) -> Option<StorageClass> {
        self.cold_class.or(self.class)
    }

    /// Returns the age in seconds at which large chunks change their class; `None` if they never
    /// do.
    #[must_use]
    pub fn moves_after_s(self) -> Option<u32> {
        (self.final_class() != self.class)
            .then(|| self.cold_after_s.unwrap_or(COLD_AFTER_DEFAULT_S))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_and_plain() {
        assert_eq!("hdd".parse(), Ok(StorageClass::HDD));
        let longest = "a".repeat(StorageClass::NAME_MAX);
        for name in ["nvme-2", &longest] {
            let class: StorageClass = name.parse().expect("valid");
            assert_eq!(class.to_string(), name);
        }
        for name in ["", "SSD", "2x", "-a", "a b", "a\0", "é", &(longest + "a")] {
            assert_eq!(name.parse::<StorageClass>(), Err(InvalidStorageClass));
        }
    }

    #[test]
    fn nested_policy_can_keep_its_data_on_one_class() {
        let cluster = ClassPolicy {
            class: Some(StorageClass::SSD),
            cold_class: Some(StorageClass::HDD),
            cold_after_s: None,
        };
        assert_eq!(cluster.moves_after_s(), Some(COLD_AFTER_DEFAULT_S));
        let own = ClassPolicy {
            cold_class: Some(StorageClass::SSD),
            ..ClassPolicy::default()
        };
        let combined = own.inheriting(cluster);
        assert_eq!(combined.final_class(), Some(StorageClass::SSD));
        assert_eq!(combined.moves_after_s(), None);
    }
}
