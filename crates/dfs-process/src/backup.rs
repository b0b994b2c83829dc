//! The file format of metadata backups, and its verification.
//!
//! ```text
//! "DFSBKUP2" | header length (u32) | header (TOML) | state | length (u64) | CRC32C (u32)
//! ```
//! Numbers are little-endian. The trailing length and CRC32C cover everything before them. The
//! state is a record stream, as in a Raft snapshot; the header can be read without parsing it. A
//! truncated or modified file is rejected.

use std::io::{self, Read, Write};

use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 8] = b"DFSBKUP2";
/// Sanity limit for the header length.
const HEADER_BYTES_MAX: u32 = 64 << 10;
/// Size of [`ChecksumWriter::trailer`].
pub const TRAILER_BYTES: usize = 12;
const BUFFER_BYTES: usize = 1 << 20;

/// The header of a backup file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MetadataBackupHeader {
    /// Id of the cluster, in hexadecimal.
    pub cluster_id: String,
    /// The cluster epoch, a fencing number that is incremented when the metadata is restored from a
    /// backup or rescued from a surviving node.
    pub epoch: u64,
    /// Time of the backup, nanoseconds since the Unix epoch.
    pub created_ns: i64,
    /// Name of the metadata node that created the backup.
    pub created_by: String,
    /// Software version of that node.
    pub version: String,
    /// Index of the last log entry included in the backup.
    pub last_index: u64,
    /// Term of that entry.
    pub last_term: u64,
    /// Chunk size for new files in bytes.
    pub chunk_size: u32,
    /// Target number of replicas per chunk.
    pub replication: u32,
    /// Number of durable replicas required to acknowledge a write.
    pub write_quorum: u32,
    /// Number of inodes of all types.
    pub inodes: u64,
    /// Number of chunks referenced by files.
    pub chunks: u64,
    /// Number of storage nodes.
    pub nodes: u64,
    /// Number of files that were being written.
    pub pending: u64,
}

/// An error in reading or verifying a backup.
#[derive(Debug, thiserror::Error)]
pub enum MetadataBackupError {
    /// The file cannot be read.
    #[error("cannot read the backup: {0}")]
    Io(#[from] io::Error),
    /// The file does not start with the magic number.
    #[error("not a dfs metadata backup, or one created by another version of dfs")]
    NotABackup,
    /// The file is truncated or was modified.
    #[error("the backup is corrupt: {0}; use another backup")]
    Corrupt(&'static str),
    /// The header cannot be parsed.
    #[error("cannot parse the backup header: {}", .0.message())]
    InvalidHeader(#[source] Box<toml::de::Error>),
}

/// Counts and checksums the bytes written through it, for the trailer of a backup.
#[derive(Debug)]
pub struct ChecksumWriter<T> {
    inner: T,
    digest: Digest,
    length: u64,
}

impl<T> ChecksumWriter<T> {
    /// Wraps `inner`.
    pub fn new(inner: T) -> Self {
        Self {
            inner,
            digest: Digest::new(CrcAlgorithm::Crc32Iscsi),
            length: 0,
        }
    }

    /// Encodes the number of bytes written so far (u64) and their CRC32C (u32).
    #[must_use]
    pub fn trailer(&self) -> [u8; TRAILER_BYTES] {
        let crc = u32::try_from(self.digest.finalize()).expect("a 32-bit CRC fits");
        let mut trailer = [0; TRAILER_BYTES];
        trailer[..8].copy_from_slice(&self.length.to_le_bytes());
        trailer[8..].copy_from_slice(&crc.to_le_bytes());
        trailer
    }

    fn record(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
        self.length += bytes.len() as u64;
    }
}

impl<W: Write> ChecksumWriter<W> {
    /// Writes the trailer and returns the inner writer.
    ///
    /// # Errors
    /// Fails if the inner writer fails.
    pub fn finish(mut self) -> io::Result<W> {
        let trailer = self.trailer();
        self.inner.write_all(&trailer)?;
        Ok(self.inner)
    }
}

impl<W: Write> Write for ChecksumWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.record(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes a backup to `sink`, calling `state` to serialize the state.
///
/// # Errors
/// Fails if `sink` or `state` fails.
pub fn write<W: Write>(
    sink: W,
    header: &MetadataBackupHeader,
    state: impl FnOnce(&mut ChecksumWriter<W>) -> io::Result<()>,
) -> io::Result<()> {
    let mut out = ChecksumWriter::new(sink);
    let header = toml::to_string(header).map_err(io::Error::other)?;
    out.write_all(MAGIC)?;
    out.write_all(
        &u32::try_from(header.len())
            .map_err(io::Error::other)?
            .to_le_bytes(),
    )?;
    out.write_all(header.as_bytes())?;
    state(&mut out)?;
    out.finish()?.flush()
}

/// Reads `source` to the end and verifies its checksum. Returns the header and the file length in
/// bytes.
///
/// # Errors
/// Fails if `source` is not a backup or is corrupt.
pub fn verify(source: impl Read) -> Result<(MetadataBackupHeader, u64), MetadataBackupError> {
    let mut source = io::BufReader::with_capacity(BUFFER_BYTES, source);
    let mut checksum = ChecksumWriter::new(io::sink());
    let header = read_header(&mut source, &mut checksum)?;
    // The trailer can only be identified at the end of the file, so always hold back the last
    // bytes.
    let mut tail: Vec<u8> = Vec::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = source.read(&mut buffer)?;
        if count == 0 {
            break;
        }
        tail.extend_from_slice(&buffer[..count]);
        let hashed_len = tail.len().saturating_sub(TRAILER_BYTES);
        checksum.record(&tail[..hashed_len]);
        tail.drain(..hashed_len);
    }
    if tail.len() < TRAILER_BYTES || tail[..8] != checksum.length.to_le_bytes() {
        return Err(MetadataBackupError::Corrupt("it is truncated"));
    }
    if tail != checksum.trailer() {
        return Err(MetadataBackupError::Corrupt("its checksum does not match"));
    }
    Ok((header, checksum.length + TRAILER_BYTES as u64))
}

/// Reads the header and leaves `source` at the start of the state. Does not verify the checksum:
/// call [`verify`] first.
///
/// # Errors
/// Fails if `source` is not a backup.
pub fn skip_header(source: &mut impl Read) -> Result<MetadataBackupHeader, MetadataBackupError> {
    read_header(source, &mut ChecksumWriter::new(io::sink()))
}

fn read_header(
    source: &mut impl Read,
    checksum: &mut ChecksumWriter<io::Sink>,
) -> Result<MetadataBackupHeader, MetadataBackupError> {
    let map_eof = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => MetadataBackupError::NotABackup,
        _ => error.into(),
    };
    let mut magic = [0; 8];
    source.read_exact(&mut magic).map_err(map_eof)?;
    if &magic != MAGIC {
        return Err(MetadataBackupError::NotABackup);
    }
    let mut length = [0; 4];
    source.read_exact(&mut length).map_err(map_eof)?;
    if u32::from_le_bytes(length) > HEADER_BYTES_MAX {
        return Err(MetadataBackupError::Corrupt("its header is too long"));
    }
    let mut text = vec![0; u32::from_le_bytes(length) as usize];
    source.read_exact(&mut text).map_err(map_eof)?;
    [&magic[..], &length, &text]
        .into_iter()
        .for_each(|bytes| checksum.record(bytes));
    toml::from_slice(&text).map_err(|error| MetadataBackupError::InvalidHeader(Box::new(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> MetadataBackupHeader {
        MetadataBackupHeader {
            cluster_id: "00".repeat(16),
            epoch: 3,
            created_ns: 1_700_000_000_000_000_000,
            created_by: "meta-1".into(),
            version: "0.1.0".into(),
            last_index: 77,
            last_term: 5,
            chunk_size: 4 << 20,
            replication: 3,
            write_quorum: 2,
            inodes: 10,
            chunks: 20,
            nodes: 4,
            pending: 0,
        }
    }

    fn encode(state: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes, &header(), |out| out.write_all(state)).expect("memory");
        bytes
    }

    #[test]
    fn backup_round_trips() {
        for state in [&b""[..], b"x", &vec![7; (1 << 20) + 5]] {
            let bytes = encode(state);
            let (found, length) = verify(&bytes[..]).expect("whole");
            assert_eq!((found, length), (header(), bytes.len() as u64));
            let mut rest = &bytes[..];
            skip_header(&mut rest).expect("a header");
            assert_eq!(&rest[..state.len()], state);
        }
    }

    #[test]
    fn corruption_and_truncation_are_detected() {
        let bytes = encode(b"the state");
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 0x20;
            assert!(verify(&bad[..]).is_err(), "byte {at}");
            assert!(verify(&bytes[..at]).is_err(), "truncated at {at}");
        }
        assert!(matches!(
            verify(&b"something else"[..]),
            Err(MetadataBackupError::NotABackup)
        ));
        let longer: Vec<u8> = bytes.iter().copied().chain([0]).collect();
        assert!(verify(&longer[..]).is_err());
    }
}
