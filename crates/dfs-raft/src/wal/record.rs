//! The format of WAL segments.
//!
//! A segment begins with [`MAGIC`], its number (u64), the CRC32C of both (u32), a random salt (u32)
//! and the CRC32C of the salt (u32). A record consists of its kind (u8), an index (u64), the length
//! of its value (u32), a CRC32C (u32), and the value. The CRC32C covers the salt, the preceding
//! fields and the value, so that neither a record of another segment nor bytes that a client chose
//! can pass for a record. All integers are little-endian. The last record is followed by zeros,
//! which are not a valid kind, or by the end of the file.

use dfs_types::checksum::crc32c_of;

/// First bytes of each segment; the last byte is the format version. The layout up to the salt is
/// the same in all versions.
const MAGIC: [u8; 8] = *b"dfsraft\x02";
/// Offset of the salt in the segment header.
const SALT_OFFSET: usize = 20;
/// Bytes before the first record.
pub(super) const SEGMENT_HEADER_BYTES: usize = 28;
/// Bytes before a value.
pub(super) const RECORD_HEADER_BYTES: usize = 17;

/// The kind of a record. A new kind requires a new format version, because older readers would
/// treat it as the end of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordKind {
    /// The entry with this index.
    Entry = 1,
    /// Entries from this index on are discarded.
    Truncated = 2,
    Vote = 3,
    /// The committed log id.
    Committed = 4,
    /// Entries up to this index are purged.
    Purged = 5,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<Self> {
        [
            Self::Entry,
            Self::Truncated,
            Self::Vote,
            Self::Committed,
            Self::Purged,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == byte)
    }
}

/// A record in the bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) kind: RecordKind,
    pub(super) index: u64,
    /// Offset of the value in the file.
    pub(super) offset: usize,
    pub(super) value: &'a [u8],
}

/// Encodes the header of segment `number`.
pub(super) fn segment_header(number: u64, salt: u32) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut head = [0; SEGMENT_HEADER_BYTES];
    head[..8].copy_from_slice(&MAGIC);
    head[8..16].copy_from_slice(&number.to_le_bytes());
    let crc = crc32c_of(&[&head[..16]]);
    head[16..SALT_OFFSET].copy_from_slice(&crc.to_le_bytes());
    let salt = salt.to_le_bytes();
    head[SALT_OFFSET..24].copy_from_slice(&salt);
    head[24..].copy_from_slice(&crc32c_of(&[&salt]).to_le_bytes());
    head
}

/// Returns the format version if `bytes` starts with an intact header of another version.
pub(super) fn other_version(bytes: &[u8]) -> Option<u8> {
    let (head, crc) = bytes.get(..SALT_OFFSET)?.split_at(16);
    let is_intact = head.starts_with(&MAGIC[..7]) && crc == crc32c_of(&[head]).to_le_bytes();
    Some(head[7]).filter(|version| is_intact && *version != MAGIC[7])
}

/// Appends a record to `bytes`, given the salt of its segment. Values are bounded by the RPC
/// message size, far below 4 GiB.
pub(super) fn push(bytes: &mut Vec<u8>, salt: u32, kind: RecordKind, index: u64, value: &[u8]) {
    let length = u32::try_from(value.len()).expect("a value is shorter than 4 GiB");
    bytes.extend_from_slice(&head(salt, kind, index, length, value));
    bytes.extend_from_slice(value);
}

/// Encodes a record header.
pub(super) fn head(
    salt: u32,
    kind: RecordKind,
    index: u64,
    length: u32,
    value: &[u8],
) -> [u8; RECORD_HEADER_BYTES] {
    let mut head = [0; RECORD_HEADER_BYTES];
    head[0] = kind as u8;
    head[1..9].copy_from_slice(&index.to_le_bytes());
    head[9..13].copy_from_slice(&length.to_le_bytes());
    let crc = crc32c_of(&[&salt.to_le_bytes(), &head[..13], value]);
    head[13..].copy_from_slice(&crc.to_le_bytes());
    head
}

/// The records of a file, up to the first invalid one.
pub(super) struct Records<'a> {
    bytes: &'a [u8],
    pub(super) salt: u32,
    /// End of the last record that was returned.
    pub(super) end: usize,
}

impl<'a> Records<'a> {
    /// Returns `None` if `bytes` does not start with the header of segment `number`.
    pub(super) fn new(bytes: &'a [u8], number: u64) -> Option<Self> {
        let header = bytes.get(..SEGMENT_HEADER_BYTES)?;
        let salt = u32::from_le_bytes(*header[SALT_OFFSET..].first_chunk()?);
        (header == segment_header(number, salt)).then_some(Self {
            bytes,
            salt,
            end: SEGMENT_HEADER_BYTES,
        })
    }

    /// Skips invalid bytes, so that iteration continues with the next valid record. Returns `false`
    /// if there is none.
    pub(super) fn skip_damage(&mut self) -> bool {
        let next = (self.end..self.bytes.len()).find(|start| self.record_at(*start).is_some());
        self.end = next.unwrap_or(self.end);
        next.is_some()
    }

    fn record_at(&self, start: usize) -> Option<Record<'a>> {
        let stored_header: &[u8; RECORD_HEADER_BYTES] = self.bytes.get(start..)?.first_chunk()?;
        let kind = RecordKind::from_byte(stored_header[0])?;
        let index = u64::from_le_bytes(*stored_header[1..].first_chunk()?);
        let length = u32::from_le_bytes(*stored_header[9..].first_chunk()?);
        let offset = start + RECORD_HEADER_BYTES;
        let value = self
            .bytes
            .get(offset..offset.checked_add(usize::try_from(length).ok()?)?)?;
        (head(self.salt, kind, index, length, value) == *stored_header).then_some(Record {
            kind,
            index,
            offset,
            value,
        })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        let record = self.record_at(self.end)?;
        self.end = record.offset + record.value.len();
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: u32 = 0x1234_5678;

    #[test]
    fn bit_flip_or_truncation_ends_iteration() {
        let mut bytes = segment_header(7, SALT).to_vec();
        let mut ends = vec![bytes.len()];
        for (kind, index, value) in [
            (RecordKind::Entry, 1, &b"one"[..]),
            (RecordKind::Truncated, 1, b""),
            (RecordKind::Vote, 0, b"vote"),
            (RecordKind::Entry, 9, b""),
        ] {
            push(&mut bytes, SALT, kind, index, value);
            ends.push(bytes.len());
        }
        let count = |bytes: &[u8]| Records::new(bytes, 7).map(Iterator::count);
        assert_eq!(count(&bytes), Some(4));
        assert!(
            Records::new(&bytes, 8).is_none(),
            "header of another segment"
        );
        for at in 0..bytes.len() {
            let intact_records = ends.iter().filter(|end| **end <= at).count().checked_sub(1);
            for bit in 0..8 {
                let mut bad = bytes.clone();
                bad[at] ^= 1 << bit;
                assert_eq!(count(&bad), intact_records, "bit {bit} of byte {at}");
            }
            assert_eq!(count(&bytes[..at]), intact_records, "cut at {at}");
        }
        bytes.extend_from_slice(&[0; 100]);
        assert_eq!(count(&bytes), Some(4), "zeros are not a record");
    }

    #[test]
    fn intact_header_of_other_version_is_detected() {
        let mut bytes = segment_header(7, SALT);
        assert_eq!(other_version(&bytes), None);
        bytes[7] = 9;
        assert_eq!(other_version(&bytes), None, "its checksum does not match");
        let crc = crc32c_of(&[&bytes[..16]]);
        bytes[16..SALT_OFFSET].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(other_version(&bytes), Some(9));
        assert!(Records::new(&bytes, 7).is_none());
    }

    #[test]
    fn skipping_damage_ignores_a_record_inside_a_value() {
        let mut forged = Vec::new();
        push(&mut forged, 0, RecordKind::Vote, 0, b"forged");
        let mut bytes = segment_header(7, SALT).to_vec();
        push(&mut bytes, SALT, RecordKind::Entry, 1, &forged);
        push(&mut bytes, SALT, RecordKind::Entry, 2, b"two");
        bytes.extend_from_slice(&[0; 100]);
        bytes[SEGMENT_HEADER_BYTES..][..RECORD_HEADER_BYTES].fill(0);
        let mut records = Records::new(&bytes, 7).unwrap();
        assert_eq!(records.next(), None);
        assert!(records.skip_damage());
        assert_eq!(records.next().map(|record| record.index), Some(2));
        assert!(!records.skip_damage());
    }

    #[test]
    fn record_of_other_segment_is_invalid() {
        let mut bytes = segment_header(7, SALT).to_vec();
        push(&mut bytes, SALT + 1, RecordKind::Entry, 1, b"left over");
        assert_eq!(Records::new(&bytes, 7).map(Iterator::count), Some(0));
    }
}
