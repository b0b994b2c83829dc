//! The serialized form of the whole state, used by Raft snapshot transfers and backups.
//!
//! ```text
//! stream = block* │ block without records
//! block  = length of the records (u32) │ record* │ CRC32C of the records (u32)
//! record = table id (u8) │ key length (varint) │ key │ value length (varint) │ value
//! ```
//!
//! Fixed-width integers are little-endian. Records are sorted by table and key. Writers and readers
//! hold one block in memory at a time.

use std::io::{self, Read, Write};

use dfs_fsm::{
    MetaState,
    kv::{RawBytes, StoreFault, TableId, catch_fault},
};
use dfs_types::checksum::crc32c;

/// A block ends with the first record that takes it beyond this size.
const BLOCK_BYTES: usize = 1 << 20;
/// Sanity limit for the length of a block.
const BLOCK_BYTES_MAX: u32 = 64 << 20;
/// Size of the length and of the checksum.
const FIELD_BYTES: usize = size_of::<u32>();

/// A record stream is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RecordStreamError {
    /// The stream is truncated or was modified.
    #[error("the stream of metadata records is corrupt: {0}")]
    Corrupt(&'static str),
    /// The stream is intact, but comes from a later release.
    #[error("cannot load the metadata: table {0} is unknown to this dfs-meta. Upgrade this node")]
    UnknownTable(u8),
}

/// Encodes a state block by block. Reads the store, so it blocks on the disk.
pub(crate) struct BlockEncoder {
    /// `None` after the final block or an error.
    records: Option<Box<dyn Iterator<Item = (TableId, RawBytes, RawBytes)> + Send>>,
}

impl BlockEncoder {
    pub(crate) fn new(state: &MetaState) -> Result<Self, StoreFault> {
        catch_fault(|| Self {
            records: Some(Box::new(state.records().fuse())),
        })
    }
}

impl Iterator for BlockEncoder {
    type Item = Result<Vec<u8>, StoreFault>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut records = self.records.take()?;
        let mut block = vec![0; FIELD_BYTES];
        let filled = catch_fault(|| {
            for (table, key, value) in &mut records {
                block.push(table as u8);
                put_bytes(&mut block, &key);
                put_bytes(&mut block, &value);
                if block.len() >= BLOCK_BYTES {
                    break;
                }
            }
        });
        if let Err(fault) = filled {
            return Some(Err(fault));
        }
        let (length_field, body) = block.split_at_mut(FIELD_BYTES);
        let length = u32::try_from(body.len()).expect("a record is smaller than a log entry");
        length_field.copy_from_slice(&length.to_le_bytes());
        let checksum = crc32c(body);
        block.extend_from_slice(&checksum.to_le_bytes());
        if length > 0 {
            self.records = Some(records);
        }
        Some(Ok(block))
    }
}

fn put_bytes(block: &mut Vec<u8>, bytes: &[u8]) {
    prost::encode_length_delimiter(bytes.len(), block).expect("a vector grows as needed");
    block.extend_from_slice(bytes);
}

/// Writes all records of `state` to `sink`, as the body of a backup. Blocks on the disk.
///
/// # Errors
/// The store cannot be read, or `sink` fails.
pub fn write_records(state: &MetaState, sink: &mut impl Write) -> io::Result<()> {
    for block in BlockEncoder::new(state).map_err(io::Error::other)? {
        sink.write_all(&block.map_err(io::Error::other)?)?;
    }
    Ok(())
}

/// Reads the next block from `source`, without verifying it.
pub(crate) fn read_block(source: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length_field = [0; FIELD_BYTES];
    source.read_exact(&mut length_field)?;
    let length = u32::from_le_bytes(length_field);
    if length > BLOCK_BYTES_MAX {
        return Err(io::Error::other(RecordStreamError::Corrupt(
            "a block is too long",
        )));
    }
    let mut block = length_field.to_vec();
    block.resize(length as usize + 2 * FIELD_BYTES, 0);
    source.read_exact(&mut block[FIELD_BYTES..])?;
    Ok(block)
}

/// A table id, a key and a value.
pub(crate) type BlockRecord<'a> = (TableId, &'a [u8], &'a [u8]);

/// Verifies a block and returns its records. Only the final block has none.
pub(crate) fn decode_block(block: &[u8]) -> Result<Vec<BlockRecord<'_>>, RecordStreamError> {
    let wrong_length = || RecordStreamError::Corrupt("a block has the wrong length");
    let (length, rest) = block.split_first_chunk().ok_or_else(wrong_length)?;
    let (mut body, checksum) = rest.split_last_chunk().ok_or_else(wrong_length)?;
    if u32::from_le_bytes(*length) as usize != body.len() {
        return Err(wrong_length());
    }
    if u32::from_le_bytes(*checksum) != crc32c(body) {
        return Err(RecordStreamError::Corrupt("a checksum does not match"));
    }
    let mut records = Vec::new();
    while let Some(&id) = body.split_off_first() {
        let table = TableId::from_repr(id).ok_or(RecordStreamError::UnknownTable(id))?;
        let key = take_bytes(&mut body)?;
        let value = take_bytes(&mut body)?;
        records.push((table, key, value));
    }
    Ok(records)
}

fn take_bytes<'a>(body: &mut &'a [u8]) -> Result<&'a [u8], RecordStreamError> {
    prost::decode_length_delimiter(&mut *body)
        .ok()
        .and_then(|length| body.split_off(..length))
        .ok_or(RecordStreamError::Corrupt("a record is truncated"))
}
