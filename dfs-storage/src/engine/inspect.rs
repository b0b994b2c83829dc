//! Locates the replicas in a data directory, for tests.
//!
//! These functions only read and take no lock, so they can be used while a node is running. The
//! result is then not a snapshot: a replica may be deleted or moved at any time.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
};

use dfs_types::ChunkId;

use super::{
    error::EngineError,
    listing,
    quarantine::{self, QUARANTINE_DIR},
    segment::{
        SEGMENTS_DIR,
        format::{RecordAddress, RecordState},
        read,
    },
    shard,
    stored_chunk::StoredChunk,
};

/// How a replica is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaKind {
    /// In a file of its own.
    File,
    /// As a record in a segment, which it shares with other replicas.
    Packed,
}

/// The place of a replica's data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaLocation {
    /// Chunk id.
    pub id: ChunkId,
    /// The chunk file or segment.
    pub path: PathBuf,
    /// Offset of the data in the file, in bytes.
    pub offset: u64,
    /// Length of the data in bytes; the size of the file if it is a chunk file with a bad footer.
    pub length: u64,
    /// How the replica is stored.
    pub kind: ReplicaKind,
}

/// Lists the replicas in the data directory `dir`, in id order. A missing directory has none.
///
/// # Errors
/// A directory or segment cannot be read.
pub fn replicas(dir: &Path) -> io::Result<Vec<ReplicaLocation>> {
    let mut found = BTreeMap::new();
    let chunks = dir.join("chunks");
    for id in listing::ids(&chunks, None, usize::MAX).map_err(io::Error::other)? {
        if let Some(location) = locate_file(id, shard::chunk_path(&chunks, id))? {
            found.insert(id, location);
        }
    }
    // While the segments are being read, the node may copy the live records of one segment to
    // another and remove the first. The copies could be missed, so start over if a listed segment
    // is removed or sealed while it is being read.
    let segments = dir.join(SEGMENTS_DIR);
    loop {
        match packed_replicas(&segments) {
            Ok(packed) => found.extend(packed.into_iter().map(|replica| (replica.id, replica))),
            Err(error) if error.kind() == io::ErrorKind::NotFound && !segments.exists() => {}
            Err(error) if is_concurrent_change(&error) => continue,
            Err(error) => return Err(error),
        }
        return Ok(found.into_values().collect());
    }
}

/// Lists the quarantined replicas in the data directory `dir`, oldest first.
///
/// # Errors
/// The quarantine directory cannot be read.
pub fn quarantined(dir: &Path) -> io::Result<Vec<ReplicaLocation>> {
    let files = match quarantine::list(&dir.join(QUARANTINE_DIR)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed?,
    };
    let mut found = Vec::new();
    for file in files {
        let path = file.path().to_owned();
        match file.record() {
            Some(address) => found.push(locate_record(file.id, path, address)),
            None => found.extend(locate_file(file.id, path)?),
        }
    }
    Ok(found)
}

/// Returns whether a segment was removed or sealed while it was being read.
fn is_concurrent_change(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
    )
}

/// Lists the live records in the directory of segments, oldest first.
fn packed_replicas(dir: &Path) -> io::Result<Vec<ReplicaLocation>> {
    let mut found = Vec::new();
    for name in read::list_segments(dir, 0)? {
        let path = name.path(dir);
        for entry in read::read_contents(&File::open(&path)?, name.salt)?.records {
            if entry.state != RecordState::Deleted {
                let address = entry.address(name.salt);
                found.push(locate_record(entry.id, path.clone(), address));
            }
        }
    }
    Ok(found)
}

fn locate_record(id: ChunkId, path: PathBuf, address: RecordAddress) -> ReplicaLocation {
    ReplicaLocation {
        id,
        path,
        offset: address.data_offset(),
        length: address.length.into(),
        kind: ReplicaKind::Packed,
    }
}

/// Returns `None` if the file no longer exists.
fn locate_file(id: ChunkId, path: PathBuf) -> io::Result<Option<ReplicaLocation>> {
    let length = match StoredChunk::open_file(&path, id) {
        Ok(chunk) => chunk.info().length.into(),
        Err(EngineError::Missing(_)) => return Ok(None),
        Err(_) => match path.symlink_metadata() {
            Ok(metadata) => metadata.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        },
    };
    Ok(Some(ReplicaLocation {
        id,
        path,
        offset: 0,
        length,
        kind: ReplicaKind::File,
    }))
}
