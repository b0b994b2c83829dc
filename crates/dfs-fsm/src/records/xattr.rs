//! The extended attributes of an inode, which stay in their stored encoding.
//!
//! The limit on the work of one command counts a record by its size in bytes, and nearly every
//! request reads some inodes several times. An inode can have 20,000 tiny attributes. Decoding each
//! into a map would make such a record dozens of times as expensive as its size suggests, for
//! requests that do not even look at the attributes. Here, reading them is one pass and one copy,
//! and writing them is one copy.

use std::{collections::BTreeMap, ops::Range};

use prost::Message;

use super::wire::{LENGTH_DELIMITED, take_field, take_length_delimited};

/// The number of the repeated field of the stored inode that has the attributes.
pub(super) const INODE_FIELD: u64 = 13;

// The keys of the fields, each of which takes one byte.
const ENTRY_KEY: u8 = ((INODE_FIELD << 3) | LENGTH_DELIMITED) as u8;
const NAME_KEY: u8 = ((1 << 3) | LENGTH_DELIMITED) as u8;
const VALUE_KEY: u8 = ((2 << 3) | LENGTH_DELIMITED) as u8;

#[derive(Message)]
struct StoredXattr {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// A map from names to values. A lookup takes logarithmic time, and a change linear time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ExtendedAttributes {
    /// One [`StoredXattr`] field for each attribute, sorted by name.
    encoded: Vec<u8>,
    /// The offset of each field in `encoded`.
    starts: Vec<usize>,
    content_bytes: usize,
}

impl ExtendedAttributes {
    /// Adds the attributes to an encoded inode that has none.
    pub(super) fn embed(&self, record: Vec<u8>) -> Vec<u8> {
        if self.is_empty() {
            return record;
        }
        let (before, after) = split_at_xattrs(&record).expect("the record was just encoded");
        [before, self.encoded.as_slice(), after].concat()
    }

    /// Consumes the attributes at the start of `input`. Returns `None` if one is malformed.
    pub(super) fn take(input: &mut &[u8]) -> Option<Self> {
        let all = *input;
        let mut starts = Vec::new();
        let mut content_bytes = 0;
        while let [ENTRY_KEY, ..] = **input {
            starts.push(all.len() - input.len());
            let (name, value) = take_entry(input)?;
            content_bytes += name.len() + value.len();
        }
        Some(Self {
            encoded: all[..all.len() - input.len()].to_vec(),
            starts,
            content_bytes,
        })
    }

    fn from_encoded(mut encoded: &[u8]) -> Self {
        Self::take(&mut encoded).expect("the bytes consist of whole entries")
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    /// The total length of all names and values.
    pub(crate) fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    /// The names and values, sorted by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.starts.iter().map(|start| self.entry_at(*start))
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let index = self.search(name).ok()?;
        Some(self.entry_at(self.starts[index]).1)
    }

    /// Adds or replaces an attribute.
    pub(crate) fn insert(&mut self, name: &[u8], value: &[u8]) {
        let replaced = match self.search(name) {
            Ok(index) => self.range_of(index),
            Err(index) => self.offset_of(index)..self.offset_of(index),
        };
        self.splice(replaced, &encode_entry(name, value));
    }

    /// Returns whether the attribute existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let Ok(index) = self.search(name) else {
            return false;
        };
        self.splice(self.range_of(index), &[]);
        true
    }

    /// Removes the attributes for whose names `is_removed` holds.
    pub(crate) fn remove_matching(&mut self, is_removed: impl Fn(&[u8]) -> bool) {
        if !self.iter().any(|(name, _)| is_removed(name)) {
            return;
        }
        let mut kept = Vec::with_capacity(self.encoded.len());
        for (index, (name, _)) in self.iter().enumerate() {
            if !is_removed(name) {
                kept.extend_from_slice(&self.encoded[self.range_of(index)]);
            }
        }
        *self = Self::from_encoded(&kept);
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    fn search(&self, name: &[u8]) -> Result<usize, usize> {
        self.starts
            .binary_search_by(|start| self.entry_at(*start).0.cmp(name))
    }

    fn entry_at(&self, start: usize) -> (&[u8], &[u8]) {
        let mut input = &self.encoded[start..];
        take_entry(&mut input).expect("the entry has been read before")
    }

    /// The offset of the entry at `index`, which may be one past the last.
    fn offset_of(&self, index: usize) -> usize {
        let start = self.starts.get(index);
        start.copied().unwrap_or(self.encoded.len())
    }

    fn range_of(&self, index: usize) -> Range<usize> {
        self.offset_of(index)..self.offset_of(index + 1)
    }

    fn splice(&mut self, replaced: Range<usize>, entry: &[u8]) {
        let before = &self.encoded[..replaced.start];
        let after = &self.encoded[replaced.end..];
        let encoded = [before, entry, after].concat();
        *self = Self::from_encoded(&encoded);
    }
}

/// Of equal names, the last one wins.
impl<'a> FromIterator<(&'a [u8], &'a [u8])> for ExtendedAttributes {
    fn from_iter<I: IntoIterator<Item = (&'a [u8], &'a [u8])>>(xattrs: I) -> Self {
        let sorted: BTreeMap<_, _> = xattrs.into_iter().collect();
        let mut encoded = Vec::new();
        for (name, value) in sorted {
            encoded.extend(encode_entry(name, value));
        }
        Self::from_encoded(&encoded)
    }
}

fn encode_entry(name: &[u8], value: &[u8]) -> Vec<u8> {
    let stored = StoredXattr {
        name: name.to_vec(),
        value: value.to_vec(),
    };
    let mut entry = vec![ENTRY_KEY];
    entry.extend(stored.encode_length_delimited_to_vec());
    entry
}

/// Splits an encoded inode where its attributes are, or would be. prost writes fields in the order
/// of their numbers.
fn split_at_xattrs(record: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = record;
    while !rest.is_empty() {
        let mut field = rest;
        if take_field(&mut field)?.0 >= INODE_FIELD {
            break;
        }
        rest = field;
    }
    Some(record.split_at(record.len() - rest.len()))
}

/// Consumes one [`StoredXattr`] field, and returns its name and value.
#[inline]
fn take_entry<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut entry = take_optional_field(input, ENTRY_KEY)?;
    let name = take_optional_field(&mut entry, NAME_KEY)?;
    let value = take_optional_field(&mut entry, VALUE_KEY)?;
    entry.is_empty().then_some((name, value))
}

/// Consumes the field with `key` if it comes next, and returns its content. Protobuf omits a field
/// that is empty.
#[inline]
fn take_optional_field<'a>(input: &mut &'a [u8], key: u8) -> Option<&'a [u8]> {
    let bytes = *input;
    match bytes {
        [first, rest @ ..] if *first == key => {
            *input = rest;
            take_length_delimited(input)
        }
        _ => Some(&[]),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The attributes as an ordinary repeated field, among fields of the kinds that an inode has.
    #[derive(Message)]
    struct ReferenceInode {
        #[prost(uint64, tag = "6")]
        generation: u64,
        #[prost(bytes = "vec", tag = "9")]
        name: Vec<u8>,
        #[prost(message, repeated, tag = "13")]
        xattrs: Vec<StoredXattr>,
        #[prost(uint32, tag = "17")]
        rdev: u32,
    }

    fn reference_record(xattrs: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<u8> {
        let xattrs = xattrs.iter().map(|(name, value)| StoredXattr {
            name: name.clone(),
            value: value.clone(),
        });
        let inode = ReferenceInode {
            generation: u64::MAX,
            name: vec![ENTRY_KEY; 200],
            xattrs: xattrs.collect(),
            rdev: 1,
        };
        inode.encode_to_vec()
    }

    proptest! {
        #[test]
        fn attributes_behave_like_a_map_and_are_stored_as_a_repeated_field(
            steps in prop::collection::vec(
                (0..6_u8, prop::collection::vec(0..3_u8, 1..3), prop_oneof![Just(0_usize), 1..300_usize]),
                0..20,
            ),
        ) {
            let mut xattrs = ExtendedAttributes::default();
            let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            let bare = reference_record(&model);
            for (kind, name, length) in steps {
                prop_assert_eq!(xattrs.get(&name), model.get(&name).map(Vec::as_slice));
                match kind {
                    0 => {
                        prop_assert_eq!(xattrs.remove(&name), model.remove(&name).is_some());
                    }
                    1 => {
                        xattrs.remove_matching(|other| other.starts_with(&name));
                        model.retain(|other, _| !other.starts_with(&name));
                    }
                    _ => {
                        let value = vec![kind; length];
                        xattrs.insert(&name, &value);
                        model.insert(name, value);
                    }
                }
                let entries: Vec<_> = model.iter().map(|(name, value)| (&name[..], &value[..])).collect();
                let bytes: usize = entries.iter().map(|(name, value)| name.len() + value.len()).sum();
                prop_assert_eq!(xattrs.content_bytes(), bytes);
                prop_assert!(xattrs.iter().eq(entries.iter().copied()));
                let collected: ExtendedAttributes = entries.into_iter().rev().collect();
                prop_assert_eq!(&collected, &xattrs);

                let record = reference_record(&model);
                prop_assert_eq!(&xattrs.embed(bare.clone()), &record);
                let (before, mut rest) = split_at_xattrs(&record).unwrap();
                prop_assert_eq!(&ExtendedAttributes::take(&mut rest).unwrap(), &xattrs);
                prop_assert_eq!(&[before, rest].concat(), &bare);
            }
        }
    }

    #[test]
    fn truncated_attribute_is_malformed() {
        let entry = encode_entry(b"user.name", b"value");
        for length in 1..entry.len() {
            assert_eq!(ExtendedAttributes::take(&mut &entry[..length]), None);
        }
    }
}
