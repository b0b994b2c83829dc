//! File names in views.
//!
//! File names can be any bytes, but JSON strings must be UTF-8. A name that is not UTF-8 is printed
//! with replacement characters under `KEY`, and its exact bytes under `KEY_hex`.

use std::fmt;

use dfs_types::{FileKind, Timestamp};
use serde::{Serialize, Serializer, ser::SerializeMap};

use crate::{
    format::{escape, file_time_ns, kind_name},
    path::from_root,
};

/// A name or path under a given key, for use with `#[serde(flatten)]`. Displays in the form of
/// [`escape`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NameField {
    key: &'static str,
    /// `None` is printed as `null`.
    name: Option<Vec<u8>>,
}

impl NameField {
    /// A name under the key `key`.
    pub fn new(key: &'static str, name: &[u8]) -> Self {
        Self {
            key,
            name: Some(name.to_vec()),
        }
    }

    /// A cluster path under the key `path`, with a leading slash.
    pub fn path(path: &[u8]) -> Self {
        Self::new("path", &from_root(path))
    }

    /// Like [`NameField::new`], but an empty name is printed as `null`.
    pub fn nullable(key: &'static str, name: &[u8]) -> Self {
        Self {
            key,
            name: (!name.is_empty()).then(|| name.to_vec()),
        }
    }

    /// The exact name; empty if it is `null`.
    pub fn as_bytes(&self) -> &[u8] {
        self.name.as_deref().unwrap_or_default()
    }
}

impl fmt::Display for NameField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape(self.as_bytes()))
    }
}

impl Serialize for NameField {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        let name = self.name.as_deref();
        map.serialize_entry(self.key, &name.map(String::from_utf8_lossy))?;
        if let Some(name) = name.filter(|name| !is_utf8(name)) {
            map.serialize_entry(&format!("{}_hex", self.key), &hex::encode(name))?;
        }
        map.end()
    }
}

/// Adds a list of names to `map`. If any name is not UTF-8, `KEY_hex` lists the bytes of all.
pub(crate) fn serialize_names<M: SerializeMap>(
    map: &mut M,
    key: &str,
    names: &[impl AsRef<[u8]>],
) -> Result<(), M::Error> {
    let names = names.iter().map(AsRef::as_ref);
    let texts: Vec<_> = names.clone().map(String::from_utf8_lossy).collect();
    map.serialize_entry(key, &texts)?;
    if !names.clone().all(is_utf8) {
        let exact: Vec<_> = names.map(hex::encode).collect();
        map.serialize_entry(&format!("{key}_hex"), &exact)?;
    }
    Ok(())
}

/// Serializes a file type as its [`kind_name`], for use with `#[serde(serialize_with)]`.
///
/// # Errors
/// The serializer failed.
pub fn serialize_kind<S: Serializer>(kind: &FileKind, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(kind_name(*kind))
}

/// Serializes a file time as nanoseconds since the Unix epoch, for use with
/// `#[serde(serialize_with)]`.
///
/// # Errors
/// The serializer failed.
pub fn serialize_file_time<S: Serializer>(
    time: &Timestamp,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_i128(file_time_ns(*time))
}

fn is_utf8(name: &[u8]) -> bool {
    std::str::from_utf8(name).is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_keep_their_bytes() {
        assert_eq!(
            json!(NameField::new("name", b"a\xff")),
            json!({ "name": "a\u{fffd}", "name_hex": "61ff" })
        );
        assert_eq!(
            json!(NameField::new("name", b"a\n")),
            json!({ "name": "a\n" })
        );
    }
}
