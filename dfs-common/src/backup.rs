//! A backup of the metadata as a file: its format, and the check that it is complete.
//!
//! ```text
//! "DFSBKUP1"  length of head (u32)  head (TOML)  state  |  length of all before (u64)  CRC32C of all before (u32)
//! ```
//! Numbers are little-endian. The head can be read without knowing the format of the state, which is that of a
//! snapshot. A file that is truncated or modified is refused.

use std::io::{self, Read, Write};

use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8; 8] = b"DFSBKUP1";
/// A longer head is not plausible.
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// Size of [`Checked::trailer`].
pub const TRAILER_BYTES: usize = 12;
const BUFFER_BYTES: usize = 1 << 20;

/// Description of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Head {
    /// Id of the cluster, in hexadecimal.
    pub cluster_id: String,
    /// Epoch of the metadata; grows when the cluster is restored or rescued.
    pub epoch: u64,
    /// Time of the backup, nanoseconds since the Unix epoch.
    pub created_ns: i64,
    /// Name of the metadata node that made it.
    pub made_by: String,
    /// Program version of that node.
    pub version: String,
    /// Index of the last log entry that it includes.
    pub last_index: u64,
    /// Term of that entry.
    pub last_term: u64,
    /// Chunk size for new files in bytes.
    pub chunk_size: u32,
    /// Number of copies that each chunk should have.
    pub replication: u32,
    /// Number of durable copies before a write is acknowledged.
    pub write_quorum: u32,
    /// Number of files, directories and everything else that has a name.
    pub inodes: u64,
    /// Number of chunks in files.
    pub chunks: u64,
    /// Number of storage nodes.
    pub nodes: u64,
    /// Number of files that were being written.
    pub pending: u64,
}

/// Why a file is not a usable backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// It cannot be read.
    #[error("cannot read the backup: {0}")]
    Io(#[from] io::Error),
    /// It does not start like a backup.
    #[error("this is not a backup of dfs metadata, or it was made by an unknown version of dfs")]
    Foreign,
    /// It is truncated or was modified.
    #[error("the backup is damaged: {0}. Use another one")]
    Damaged(&'static str),
    /// Its head cannot be parsed.
    #[error("the head of the backup makes no sense: {0}")]
    Head(String),
}

/// Counts and checksums the bytes that pass through it, for the trailer of a backup or a snapshot.
#[derive(Debug)]
pub struct Checked<T> {
    inner: T,
    digest: Digest,
    length: u64,
}

impl<T> Checked<T> {
    /// Counts from here on what is written to `inner`.
    pub fn new(inner: T) -> Self {
        Self {
            inner,
            digest: Digest::new(CrcAlgorithm::Crc32Iscsi),
            length: 0,
        }
    }

    /// The number of bytes so far (u64) and their CRC32C (u32).
    #[must_use]
    pub fn trailer(&self) -> [u8; TRAILER_BYTES] {
        let crc = u32::try_from(self.digest.finalize()).expect("a 32-bit CRC fits");
        let mut trailer = [0; TRAILER_BYTES];
        trailer[..8].copy_from_slice(&self.length.to_le_bytes());
        trailer[8..].copy_from_slice(&crc.to_le_bytes());
        trailer
    }

    fn note(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
        self.length += bytes.len() as u64;
    }
}

impl<W: Write> Checked<W> {
    /// Writes the trailer, and returns the sink.
    ///
    /// # Errors
    /// Those of the sink.
    pub fn finish(mut self) -> io::Result<W> {
        let trailer = self.trailer();
        self.inner.write_all(&trailer)?;
        Ok(self.inner)
    }
}

impl<W: Write> Write for Checked<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.note(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes a backup to `sink`. `state` writes the state.
///
/// # Errors
/// Those of the sink and of `state`.
pub fn write<W: Write>(
    sink: W,
    head: &Head,
    state: impl FnOnce(&mut Checked<W>) -> io::Result<()>,
) -> io::Result<()> {
    let mut out = Checked::new(sink);
    let head = toml::to_string(head).map_err(io::Error::other)?;
    out.write_all(MAGIC)?;
    out.write_all(
        &u32::try_from(head.len())
            .map_err(io::Error::other)?
            .to_le_bytes(),
    )?;
    out.write_all(head.as_bytes())?;
    state(&mut out)?;
    out.finish()?.flush()
}

/// Reads all of `source` and checks it. Returns the head, and the length in bytes.
///
/// # Errors
/// It is no backup, or damaged.
pub fn verify(source: impl Read) -> Result<(Head, u64), BackupError> {
    let mut source = io::BufReader::with_capacity(BUFFER_BYTES, source);
    let mut seen = Checked::new(io::sink());
    let head = read_head(&mut source, &mut seen)?;
    // The last bytes are the trailer, and only the end of the file shows which ones these are.
    let mut held: Vec<u8> = Vec::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let got = source.read(&mut buffer)?;
        if got == 0 {
            break;
        }
        held.extend_from_slice(&buffer[..got]);
        let settled = held.len().saturating_sub(TRAILER_BYTES);
        seen.note(&held[..settled]);
        held.drain(..settled);
    }
    if held.len() < TRAILER_BYTES || held[..8] != seen.length.to_le_bytes() {
        return Err(BackupError::Damaged("it ends early"));
    }
    if held != seen.trailer() {
        return Err(BackupError::Damaged("its checksum does not match"));
    }
    Ok((head, seen.length + TRAILER_BYTES as u64))
}

/// Reads the head, and leaves `source` at the start of the state. Nothing is checked: call [`verify`] first.
///
/// # Errors
/// It is no backup.
pub fn skip_head(source: &mut impl Read) -> Result<Head, BackupError> {
    read_head(source, &mut Checked::new(io::sink()))
}

fn read_head(source: &mut impl Read, seen: &mut Checked<io::Sink>) -> Result<Head, BackupError> {
    let early = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::Foreign,
        _ => error.into(),
    };
    let mut magic = [0; 8];
    source.read_exact(&mut magic).map_err(early)?;
    if &magic != MAGIC {
        return Err(BackupError::Foreign);
    }
    let mut length = [0; 4];
    source.read_exact(&mut length).map_err(early)?;
    if u32::from_le_bytes(length) > HEAD_BYTES_MAX {
        return Err(BackupError::Damaged("its head is too long"));
    }
    let mut text = vec![0; u32::from_le_bytes(length) as usize];
    source.read_exact(&mut text).map_err(early)?;
    [&magic[..], &length, &text]
        .into_iter()
        .for_each(|bytes| seen.note(bytes));
    let text = String::from_utf8(text).map_err(|e| BackupError::Head(e.to_string()))?;
    toml::from_str(&text).map_err(|e| BackupError::Head(e.message().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head() -> Head {
        Head {
            cluster_id: "00".repeat(16),
            epoch: 3,
            created_ns: 1_700_000_000_000_000_000,
            made_by: "meta-1".into(),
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

    fn made(state: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes, &head(), |out| out.write_all(state)).expect("memory");
        bytes
    }

    #[test]
    fn a_backup_comes_back_and_its_state_is_found() {
        for state in [&b""[..], b"x", &vec![7; (1 << 20) + 5]] {
            let bytes = made(state);
            let (found, length) = verify(&bytes[..]).expect("whole");
            assert_eq!((found, length), (head(), bytes.len() as u64));
            let mut rest = &bytes[..];
            skip_head(&mut rest).expect("a head");
            assert_eq!(&rest[..state.len()], state);
        }
    }

    #[test]
    fn every_changed_byte_and_every_cut_is_found() {
        let bytes = made(b"the state");
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 0x20;
            assert!(verify(&bad[..]).is_err(), "byte {at}");
            assert!(verify(&bytes[..at]).is_err(), "cut at {at}");
        }
        assert!(matches!(
            verify(&b"something else"[..]),
            Err(BackupError::Foreign)
        ));
        let longer: Vec<u8> = bytes.iter().copied().chain([0]).collect();
        assert!(verify(&longer[..]).is_err());
    }
}
