//! Volume and snapshot ids, and the driver's directories in the cluster.
//!
//! | path below the root | content |
//! |---|---|
//! | `volumes/ID/` | The data of a volume |
//! | `records/KEY` | The record of a volume; the only directory that node plugins can read |
//! | `deleted/ID` | The record of a deleted volume whose directory still exists |
//! | `snapshots/KEY` | The record of a snapshot |
//!
//! Paths are built only from [`NameKey`] and [`ObjectId`], which cannot contain `/` or `.`, so no
//! request can address anything outside of the root.

use std::{fmt, str::FromStr};

use dfs_types::{
    checksum::sha256,
    credential::{InvalidCredential, SubtreePath},
};
use serde::{Deserialize, Serialize};

/// Maximum length of a `NameKey`. An id then has at most 64 bytes, which is the limit for the name
/// of a credential.
const KEY_BYTES_MAX: usize = 47;
/// Number of hexadecimal digits in the random part of an id.
const SUFFIX_DIGITS: usize = 16;
/// Number of bytes of a name's SHA-256 in a hashed key.
const HASH_BYTES: usize = 20;

/// The text is not an id or key that this driver has issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not an id of this driver")]
pub struct MalformedId;

/// The file name that stands for the name of a volume or snapshot.
///
/// Names such as Kubernetes generates (`pvc-UUID`) are their own key. Any other name becomes `_`
/// followed by its hash.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NameKey(String);

impl NameKey {
    /// Returns the key of any name.
    #[must_use]
    pub fn of(name: &str) -> Self {
        if is_plain(name) {
            return Self(name.to_owned());
        }
        let hash = sha256(name.as_bytes());
        Self(format!("_{}", hex::encode(&hash[..HASH_BYTES])))
    }
}

impl FromStr for NameKey {
    type Err = MalformedId;

    fn from_str(text: &str) -> Result<Self, MalformedId> {
        let hash = text.strip_prefix('_');
        if is_plain(text) || hash.is_some_and(|hash| is_hex(hash, 2 * HASH_BYTES)) {
            Ok(Self(text.to_owned()))
        } else {
            Err(MalformedId)
        }
    }
}

impl fmt::Display for NameKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_plain(name: &str) -> bool {
    (1..=KEY_BYTES_MAX).contains(&name.len())
        && !name.starts_with('-')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// The id of a volume or snapshot: `KEY-RANDOM`, at most 64 letters, digits, `-` and `_`.
///
/// The key locates the record. Because of the random part, a volume that reuses the name of a
/// deleted volume gets another directory, which the credentials of the deleted volume cannot
/// access.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ObjectId {
    key: NameKey,
    random: u64,
}

impl ObjectId {
    /// Generates an id.
    #[must_use]
    pub fn generate(key: NameKey) -> Self {
        Self {
            key,
            random: rand::random(),
        }
    }

    /// Returns the key of the object's name.
    #[must_use]
    pub fn key(&self) -> &NameKey {
        &self.key
    }
}

impl FromStr for ObjectId {
    type Err = MalformedId;

    fn from_str(text: &str) -> Result<Self, MalformedId> {
        let (key, suffix) = text.rsplit_once('-').ok_or(MalformedId)?;
        if !is_hex(suffix, SUFFIX_DIGITS) {
            return Err(MalformedId);
        }
        Ok(Self {
            key: key.parse()?,
            random: u64::from_str_radix(suffix, 16).map_err(|_| MalformedId)?,
        })
    }
}

impl TryFrom<String> for ObjectId {
    type Error = MalformedId;

    fn try_from(text: String) -> Result<Self, MalformedId> {
        text.parse()
    }
}

impl From<ObjectId> for String {
    fn from(id: ObjectId) -> Self {
        id.to_string()
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:0SUFFIX_DIGITS$x}", self.key, self.random)
    }
}

/// The absolute paths of the driver's files in the cluster. A layout is parsed from the path of the
/// driver's root directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// Normalized and without a trailing slash, so it is empty for `/`.
    root: String,
}

impl FromStr for Layout {
    type Err = InvalidCredential;

    fn from_str(root: &str) -> Result<Self, InvalidCredential> {
        let root: SubtreePath = root.parse()?;
        let layout = Self {
            root: root.as_str().trim_end_matches('/').to_owned(),
        };
        // A volume's credential contains the path of the volume, so the longest possible path must
        // fit.
        layout.volume_scope(&ObjectId::generate(NameKey("x".repeat(KEY_BYTES_MAX))))?;
        Ok(layout)
    }
}

impl Layout {
    /// Returns the directory that contains the volumes.
    #[must_use]
    pub fn volumes(&self) -> String {
        format!("{}/volumes", self.root)
    }

    /// Returns the directory with the data of a volume.
    #[must_use]
    pub fn volume(&self, id: &ObjectId) -> String {
        format!("{}/{id}", self.volumes())
    }

    pub(crate) fn volume_scope(&self, id: &ObjectId) -> Result<SubtreePath, InvalidCredential> {
        self.volume(id).parse()
    }

    /// Returns the directory with the records of the volumes that are not deleted.
    #[must_use]
    pub fn records(&self) -> String {
        format!("{}/records", self.root)
    }

    /// Returns the path of a volume's record.
    #[must_use]
    pub fn record(&self, key: &NameKey) -> String {
        format!("{}/{key}", self.records())
    }

    /// Returns the directory with the records of deleted volumes.
    #[must_use]
    pub fn deleted_records(&self) -> String {
        format!("{}/deleted", self.root)
    }

    /// Returns the path of a deleted volume's record.
    #[must_use]
    pub fn deleted_record(&self, id: &ObjectId) -> String {
        format!("{}/{id}", self.deleted_records())
    }

    /// Returns the directory with the records of the snapshots.
    #[must_use]
    pub fn snapshot_records(&self) -> String {
        format!("{}/snapshots", self.root)
    }

    /// Returns the path of a snapshot's record.
    #[must_use]
    pub fn snapshot_record(&self, key: &NameKey) -> String {
        format!("{}/{key}", self.snapshot_records())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_yields_an_id_that_is_one_safe_path_component() {
        let long = "x".repeat(128);
        for name in ["pvc-1", "..", "a/b", "-rf", "_0", "é\0", &long] {
            let id = ObjectId::generate(NameKey::of(name));
            let text = id.to_string();
            assert!(text.len() <= 64, "{text}");
            assert!(!text.contains(['/', '.', '\0']), "{text}");
            assert_eq!(text.parse(), Ok(id));
        }
    }

    #[test]
    fn name_cannot_imitate_a_hashed_key() {
        let key = NameKey::of("a/b");
        assert_ne!(NameKey::of(&key.to_string()), key);
    }

    #[test]
    fn foreign_ids_are_rejected() {
        for text in [
            "",
            "pvc-1",
            "-0123456789abcdef",
            "../a-0123456789abcdef",
            "a-+123456789abcdef",
            "a-0123456789ABCDEF",
        ] {
            assert_eq!(text.parse::<ObjectId>(), Err(MalformedId), "{text}");
        }
    }
}
