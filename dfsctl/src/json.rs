//! Building blocks of the `--json` output.
//!
//! File names can be any bytes, but JSON strings must be UTF-8. A name that is not UTF-8 is printed
//! with replacement characters under `KEY`, and its exact bytes under `KEY_hex`.

use serde::{Serialize, Serializer, ser::SerializeMap as _};

use crate::{error::CliError, output::Output, path::from_root};

/// A name or path under a given key, for use with `#[serde(flatten)]`.
pub(crate) struct NameField {
    key: &'static str,
    /// `None` is printed as `null`.
    name: Option<Vec<u8>>,
}

impl NameField {
    pub(crate) fn new(key: &'static str, name: &[u8]) -> Self {
        Self {
            key,
            name: Some(name.to_vec()),
        }
    }

    /// A cluster path under the key `path`, with a leading slash.
    pub(crate) fn path(path: &[u8]) -> Self {
        Self::new("path", &from_root(path))
    }

    /// Like [`NameField::new`], but an empty name is printed as `null`.
    pub(crate) fn nullable(key: &'static str, name: &[u8]) -> Self {
        Self {
            key,
            name: (!name.is_empty()).then(|| name.to_vec()),
        }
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

/// A list of names under a given key, for use with `#[serde(flatten)]`. If any name is not UTF-8,
/// `KEY_hex` lists the bytes of all.
pub(crate) struct NameListField<'a> {
    key: &'static str,
    names: Vec<&'a [u8]>,
}

impl<'a> NameListField<'a> {
    pub(crate) fn new(key: &'static str, names: &'a [impl AsRef<[u8]>]) -> Self {
        Self {
            key,
            names: names.iter().map(AsRef::as_ref).collect(),
        }
    }
}

impl Serialize for NameListField<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        let names = self.names.iter().copied();
        let texts: Vec<_> = names.clone().map(String::from_utf8_lossy).collect();
        map.serialize_entry(self.key, &texts)?;
        if !names.clone().all(is_utf8) {
            let exact: Vec<_> = names.map(hex::encode).collect();
            map.serialize_entry(&format!("{}_hex", self.key), &exact)?;
        }
        map.end()
    }
}

fn is_utf8(name: &[u8]) -> bool {
    std::str::from_utf8(name).is_ok()
}

/// Prints a JSON array page by page, one element per line, so that memory use does not depend on
/// its length. Nothing is printed before the first element, so an early error leaves no output.
pub(crate) struct ArrayWriter {
    out: Output,
    is_empty: bool,
}

impl ArrayWriter {
    pub(crate) fn new(out: Output) -> Self {
        Self {
            out,
            is_empty: true,
        }
    }

    /// Prints more elements.
    ///
    /// # Errors
    /// Standard output is closed or full.
    pub(crate) fn extend(
        &mut self,
        elements: impl IntoIterator<Item = impl Serialize>,
    ) -> Result<(), CliError> {
        let mut lines = Vec::new();
        for element in elements {
            let separator = if self.is_empty { "[\n" } else { "," };
            self.is_empty = false;
            let text = serde_json::to_string(&element).map_err(CliError::local)?;
            lines.push(format!("{separator}{text}"));
        }
        self.out.lines(&lines)
    }

    /// Closes the array.
    ///
    /// # Errors
    /// Standard output is closed or full.
    pub(crate) fn finish(self) -> Result<(), CliError> {
        self.out.line(if self.is_empty { "[]" } else { "]" })
    }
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
