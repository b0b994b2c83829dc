//! The format of a segment: an append-only file that stores many small chunks, each as one
//! *record*. Records are appended in batches, with one write and one sync for each batch (a *group
//! commit*). A segment that receives no more records is *sealed* with a footer that lists them.
//!
//! ```text
//! unsealed: | record | record | ... | zeros |
//! sealed:   | record | record | ... | footer |
//!
//! record: salt u64 | mark 4 | header CRC32C u32 | length u32 | batch offset u32 | stored at i64
//!         | chunk id 40 | upload id 16 | SHA-256 32 | CRC32C of each 4 KiB block, u32 | data
//! footer: for each record: chunk id 40 | upload id 16 | stored at i64 | offset u32 | length u32
//!         for each record: mark 4
//!         salt u64 | number of records u32 | CRC32C of the first table u32
//! ```
//!
//! All integers are little endian, and nothing is aligned.
//!
//! - The *salt* is random and part of the file name. The header CRC covers the record's offset and
//!   the fields that follow the CRC. Chunk data therefore cannot pass for a header or a footer,
//!   even if it is a copy of the same segment.
//! - The *batch offset* is where the record's group commit starts. Everything before that offset
//!   was durable when the record was written, which distinguishes corruption from a torn write.
//! - The *mark* says whether the record is deleted. It is the only field that is ever overwritten,
//!   so no checksum covers it. Any value other than [`DELETED_MARK`] means that the record is live:
//!   corruption cannot delete a record.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
};

use bytes::{Buf as _, BufMut as _};
use dfs_types::{ChunkId, UploadId, checksum, layout::PACKED_BYTES_LIMIT};

use crate::engine::chunk::ChunkInfo;

/// Maximum bytes of records in a segment. Rewriting a segment to reclaim space normally copies at
/// most half of that.
pub(in crate::engine) const SEGMENT_BYTES: u32 = 8 << 20;
/// Maximum number of records in a segment. The index entries of the active segment are all in
/// memory, so this limits their size.
pub(super) const SEGMENT_RECORDS: usize = 8192;
/// Number of consecutive segment numbers that share a directory, called a *group*.
pub(super) const GROUP_SEGMENTS: u32 = 1024;
/// The mark of a deleted record.
pub(super) const DELETED_MARK: [u8; 4] = *b"DEAD";
/// Offset of the mark in a record.
pub(super) const MARK_OFFSET: u32 = 8;
/// Length of the fixed part at the end of a footer.
pub(super) const TRAILER_BYTES: usize = 16;

/// The mark of a new record.
pub(super) const LIVE_MARK: [u8; 4] = [0; 4];
/// Length of a record header without the block checksums.
const FIXED_HEADER_BYTES: usize = 120;
/// Offset of the first field that the header CRC covers.
const CHECKED_OFFSET: usize = 16;
/// Length of an entry in the first table of the footer.
const ENTRY_BYTES: usize = 72;

/// The identity of a segment, which is also its file name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::engine) struct SegmentName {
    /// Ascends in the order of creation.
    pub(in crate::engine) number: u32,
    pub(in crate::engine) salt: u64,
}

impl SegmentName {
    /// Parses a file name. Returns `None` for foreign files.
    pub(super) fn parse(file_name: &OsStr) -> Option<Self> {
        let (number, salt) = file_name.to_str()?.strip_suffix(".seg")?.split_once('-')?;
        let name = Self {
            number: u32::from_str_radix(number, 16).ok()?,
            salt: u64::from_str_radix(salt, 16).ok()?,
        };
        (*file_name == *name.file_name()).then_some(name)
    }

    /// Returns the path of the segment below the directory of segments `dir`.
    pub(in crate::engine) fn path(self, dir: &Path) -> PathBuf {
        group_dir(dir, self.number / GROUP_SEGMENTS).join(self.file_name())
    }

    fn file_name(self) -> String {
        format!("{:08x}-{:016x}.seg", self.number, self.salt)
    }
}

/// Returns the directory of a group within the directory of segments `dir`.
pub(super) fn group_dir(dir: &Path, group: u32) -> PathBuf {
    dir.join(format!("{group:06x}"))
}

/// Parses the name of the directory of a group. Returns `None` for foreign files.
pub(super) fn parse_group(file_name: &OsStr) -> Option<u32> {
    let group = u32::from_str_radix(file_name.to_str()?, 16).ok()?;
    (group <= u32::MAX / GROUP_SEGMENTS && *file_name == *format!("{group:06x}")).then_some(group)
}

/// The state of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) enum RecordState {
    Live,
    /// Not deleted, but `scan` has found the data corrupt. This state is not persisted.
    Damaged,
    Deleted,
}

impl RecordState {
    fn from_mark(mark: [u8; 4]) -> Self {
        if mark == DELETED_MARK {
            Self::Deleted
        } else {
            Self::Live
        }
    }
}

/// A record as the footer and the index describe it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct RecordEntry {
    pub(in crate::engine) id: ChunkId,
    pub(in crate::engine) upload_id: UploadId,
    /// When the chunk was first stored on the volume, in nanoseconds since the Unix epoch.
    pub(in crate::engine) stored_ns: i64,
    /// Offset of the header in the segment.
    pub(in crate::engine) offset: u32,
    /// Length of the data.
    pub(in crate::engine) length: u32,
    pub(in crate::engine) state: RecordState,
}

impl RecordEntry {
    /// Returns the offset that follows the record.
    pub(super) fn end(&self) -> u32 {
        self.offset + record_bytes(self.length)
    }

    /// Returns the address of the record, given the salt of its segment.
    pub(in crate::engine) fn address(&self, salt: u64) -> RecordAddress {
        RecordAddress {
            salt,
            offset: self.offset,
            length: self.length,
        }
    }
}

/// Everything that is needed to read a record from its file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct RecordAddress {
    pub(in crate::engine) salt: u64,
    /// Offset of the header in the segment.
    pub(in crate::engine) offset: u32,
    /// Length of the data.
    pub(in crate::engine) length: u32,
}

impl RecordAddress {
    /// Returns the offset of the data in the segment.
    pub(in crate::engine) fn data_offset(self) -> u64 {
        u64::from(self.offset) + header_bytes(self.length) as u64
    }
}

/// A decoded record header.
#[derive(Debug)]
pub(super) struct RecordHeader {
    pub(super) info: ChunkInfo,
    pub(super) entry: RecordEntry,
    batch_offset: u32,
}

/// Returns the length of the header for `length` bytes of data.
pub(super) fn header_bytes(length: u32) -> usize {
    FIXED_HEADER_BYTES + 4 * checksum::block_count(length.into())
}

/// Returns the length of the record for `length` bytes of data.
pub(in crate::engine) fn record_bytes(length: u32) -> u32 {
    header_bytes(length) as u32 + length
}

/// Returns whether a record can hold `length` bytes of data.
pub(in crate::engine) fn is_valid_length(length: u32) -> bool {
    (1..PACKED_BYTES_LIMIT).contains(&length)
}

fn header_crc(offset: u32, header: &[u8]) -> u32 {
    checksum::crc32c_of(&[&offset.to_le_bytes(), &header[CHECKED_OFFSET..]])
}

pub(super) fn take_array<const N: usize>(bytes: &mut &[u8]) -> [u8; N] {
    let mut array = [0; N];
    bytes.copy_to_slice(&mut array);
    array
}

/// Appends a record to `batch`, which will be written at `batch_offset`.
pub(super) fn encode_record(
    batch: &mut Vec<u8>,
    salt: u64,
    batch_offset: u32,
    info: &ChunkInfo,
    stored_ns: i64,
    data: &[u8],
) -> RecordEntry {
    let start = batch.len();
    let offset = batch_offset + start as u32;
    batch.put_u64_le(salt);
    batch.put_slice(&LIVE_MARK);
    batch.put_u32_le(0);
    batch.put_u32_le(info.length);
    batch.put_u32_le(batch_offset);
    batch.put_i64_le(stored_ns);
    batch.put_slice(info.id.as_bytes());
    batch.put_slice(info.upload_id.as_bytes());
    batch.put_slice(&info.sha256);
    for crc in &info.block_crcs {
        batch.put_u32_le(*crc);
    }
    let header = &mut batch[start..];
    let crc = header_crc(offset, header);
    header[CHECKED_OFFSET - 4..CHECKED_OFFSET].copy_from_slice(&crc.to_le_bytes());
    batch.put_slice(data);
    RecordEntry {
        id: info.id,
        upload_id: info.upload_id,
        stored_ns,
        offset,
        length: info.length,
        state: RecordState::Live,
    }
}

/// Decodes the header at the start of `bytes`, which were read from `offset`. Returns `None` if
/// there is no valid header.
pub(super) fn decode_header(bytes: &[u8], salt: u64, offset: u32) -> Option<RecordHeader> {
    let mut fields = bytes.get(..FIXED_HEADER_BYTES)?;
    if fields.get_u64_le() != salt {
        return None;
    }
    let state = RecordState::from_mark(take_array(&mut fields));
    let crc = fields.get_u32_le();
    let length = fields.get_u32_le();
    if !is_valid_length(length) {
        return None;
    }
    let header = bytes.get(..header_bytes(length))?;
    if header_crc(offset, header) != crc {
        return None;
    }
    let batch_offset = fields.get_u32_le();
    let stored_ns = fields.get_i64_le();
    let id = ChunkId(take_array(&mut fields));
    let upload_id = UploadId(take_array(&mut fields));
    let sha256 = take_array(&mut fields);
    let (crcs, _) = header[FIXED_HEADER_BYTES..].as_chunks();
    let block_crcs = crcs.iter().copied().map(u32::from_le_bytes).collect();
    Some(RecordHeader {
        info: ChunkInfo {
            id,
            upload_id,
            length,
            sha256,
            block_crcs,
        },
        entry: RecordEntry {
            id,
            upload_id,
            stored_ns,
            offset,
            length,
            state,
        },
        batch_offset,
    })
}

/// Finds the records in the content of a segment, without using its footer.
///
/// After an invalid header, the search continues byte by byte. A record with invalid data is
/// [`RecordState::Damaged`] if a later batch follows it, because a batch is written only after the
/// previous one is durable. In the last batch, such a record is taken for a torn write and omitted.
pub(super) fn scan(content: &[u8], salt: u64) -> Vec<RecordEntry> {
    let first_byte = salt.to_le_bytes()[0];
    let mut records = Vec::new();
    let mut last_batch_offset = 0;
    let mut position = 0;
    while let Some(skipped) = content
        .get(position..)
        .and_then(|rest| rest.iter().position(|byte| *byte == first_byte))
    {
        position += skipped;
        let Some(header) = decode_header(&content[position..], salt, position as u32) else {
            position += 1;
            continue;
        };
        let mut entry = header.entry;
        let data = content.get(position + header_bytes(entry.length)..entry.end() as usize);
        let is_intact = data.is_some_and(|data| header.info.verify_blocks(0, data).is_ok());
        if entry.state == RecordState::Live && !is_intact {
            entry.state = RecordState::Damaged;
        }
        last_batch_offset = header.batch_offset;
        position = entry.end() as usize;
        records.push(entry);
    }
    records.retain(|entry| entry.state != RecordState::Damaged || entry.offset < last_batch_offset);
    records
}

/// Returns the offset of the mark of record `slot` in a footer of `records` records.
pub(super) fn footer_mark_offset(records: usize, slot: u32) -> u64 {
    (records * ENTRY_BYTES) as u64 + 4 * u64::from(slot)
}

/// Encodes the footer of a segment.
pub(super) fn encode_footer(salt: u64, records: &[RecordEntry]) -> Vec<u8> {
    let mut footer = Vec::with_capacity(records.len() * (ENTRY_BYTES + 4) + TRAILER_BYTES);
    for record in records {
        footer.put_slice(record.id.as_bytes());
        footer.put_slice(record.upload_id.as_bytes());
        footer.put_i64_le(record.stored_ns);
        footer.put_u32_le(record.offset);
        footer.put_u32_le(record.length);
    }
    let crc = checksum::crc32c(&footer);
    for record in records {
        footer.put_slice(match record.state {
            RecordState::Live | RecordState::Damaged => &LIVE_MARK,
            RecordState::Deleted => &DELETED_MARK,
        });
    }
    footer.put_u64_le(salt);
    footer.put_u32_le(records.len() as u32);
    footer.put_u32_le(crc);
    footer
}

/// Returns the length of the footer that ends with `trailer`, or `None` if that is not a trailer.
pub(super) fn footer_bytes(trailer: &[u8; TRAILER_BYTES], salt: u64) -> Option<usize> {
    let mut fields = &trailer[..];
    let found_salt = fields.get_u64_le();
    let records = fields.get_u32_le() as usize;
    let records_max = SEGMENT_BYTES as usize / FIXED_HEADER_BYTES;
    (found_salt == salt && (1..=records_max).contains(&records))
        .then(|| records * (ENTRY_BYTES + 4) + TRAILER_BYTES)
}

/// Decodes a footer of the length that [`footer_bytes`] returned, which was read from `offset`.
/// Returns `None` if it is invalid.
pub(super) fn decode_footer(footer: &[u8], offset: u64) -> Option<Vec<RecordEntry>> {
    let count = (footer.len() - TRAILER_BYTES) / (ENTRY_BYTES + 4);
    let (mut entries, mut marks) = footer.split_at(count * ENTRY_BYTES);
    let mut crc = &footer[footer.len() - 4..];
    if checksum::crc32c(entries) != crc.get_u32_le() {
        return None;
    }
    let records: Vec<RecordEntry> = (0..count)
        .map(|_| RecordEntry {
            id: ChunkId(take_array(&mut entries)),
            upload_id: UploadId(take_array(&mut entries)),
            stored_ns: entries.get_i64_le(),
            offset: entries.get_u32_le(),
            length: entries.get_u32_le(),
            state: RecordState::from_mark(take_array(&mut marks)),
        })
        .collect();
    let is_in_range = records
        .iter()
        .all(|record| is_valid_length(record.length) && record.offset < SEGMENT_BYTES);
    // Reject overlapping records, because the sum of their sizes could overflow the `u32` in which
    // the index counts a segment's live bytes.
    let is_valid = is_in_range
        && records
            .windows(2)
            .all(|pair| pair[0].end() <= pair[1].offset)
        && u64::from(records.last()?.end()) == offset;
    is_valid.then_some(records)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SALT: u64 = 0x1122_3344_5566_7788;

    /// Appends one group commit with a record for each of `chunks`.
    fn append(segment: &mut Vec<u8>, chunks: &[&[u8]]) -> Vec<RecordEntry> {
        let batch_offset = segment.len() as u32;
        let mut batch = Vec::new();
        let mut entries = Vec::new();
        for data in chunks {
            let id = ChunkId::derive(UploadId([1; 16]), (segment.len() + batch.len()) as u64, 0);
            let info = crate::test_support::chunk_info(id, data);
            entries.push(encode_record(
                &mut batch,
                SALT,
                batch_offset,
                &info,
                7,
                data,
            ));
        }
        segment.extend(batch);
        entries
    }

    proptest! {
        #[test]
        fn bit_flip_affects_only_its_own_record(at in any::<prop::sample::Index>(), bit in 0u8..8) {
            let mut segment = Vec::new();
            let mut expected = append(&mut segment, &[&[1; 100], &[2; 200], &[3; 50]]);
            let at = at.index(segment.len());
            expected.extend(append(&mut segment, &[&[4; 10]]));
            segment[at] ^= 1 << bit;
            let hit = expected.iter().position(|entry| at < entry.end() as usize).expect("inside");
            let within = at - expected[hit].offset as usize;
            if within >= header_bytes(expected[hit].length) {
                expected[hit].state = RecordState::Damaged;
            } else if !(8..12).contains(&within) {
                expected.remove(hit);
            }
            prop_assert_eq!(scan(&segment, SALT), expected);
        }

        #[test]
        fn torn_batch_keeps_earlier_records_and_is_not_damage(
            hole in 0usize..12_000,
            hole_bytes in 0usize..4096,
            cut in 0usize..14_000,
        ) {
            let mut segment = Vec::new();
            let durable = append(&mut segment, &[&[1; 100], &[2; 5000]]);
            let start = segment.len();
            append(&mut segment, &[&[3; 4000], &[4; 4000], &[5; 4000]]);
            segment.resize(start + 20_000, 0);
            segment[start + hole..][..hole_bytes].fill(0);
            segment.truncate(start + cut);
            let found = scan(&segment, SALT);
            prop_assert_eq!(&found[..2], &durable[..]);
            prop_assert!(found.iter().all(|entry| entry.state == RecordState::Live));
        }

        #[test]
        fn footer_round_trips_and_corruption_never_changes_it(
            at in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let mut segment = Vec::new();
            let records = append(&mut segment, &[&[1; 100], &[2; 5000]]);
            let mut footer = encode_footer(SALT, &records);
            let offset = segment.len() as u64;
            prop_assert_eq!(decode_footer(&footer, offset), Some(records.clone()));
            let at = at.index(footer.len());
            footer[at] ^= 1 << bit;
            let trailer = footer.last_chunk().expect("long enough");
            if footer_bytes(trailer, SALT) == Some(footer.len()) {
                prop_assert!(decode_footer(&footer, offset).is_none_or(|found| found == records));
            }
        }
    }

    #[test]
    fn footer_with_overlapping_records_is_invalid() {
        let mut segment = Vec::new();
        let record = append(&mut segment, &[&[1; 100]])[0];
        let footer = encode_footer(SALT, &[record, record]);
        assert_eq!(decode_footer(&footer, segment.len() as u64), None);
    }

    #[test]
    fn copy_of_the_segment_in_chunk_data_is_not_parsed() {
        let mut segment = Vec::new();
        let mut expected = append(&mut segment, &[b"first"]);
        let copy = segment.clone();
        let outer = append(&mut segment, &[&copy]);
        expected.extend(append(&mut segment, &[b"last"]));
        segment[outer[0].offset as usize] ^= 1;
        assert_eq!(scan(&segment, SALT), expected);
    }
}
