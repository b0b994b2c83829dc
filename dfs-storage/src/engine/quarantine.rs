//! The quarantine directory, which keeps corrupt replicas for inspection.
//!
//! ```text
//! DIR/quarantine/<id>-<milliseconds since the Unix epoch>-<random>.bad                  chunk file
//! DIR/quarantine/<id>-<milliseconds since the Unix epoch>-<salt>-<offset>-<length>.bad  record
//! ```
//!
//! A chunk file is moved here by a rename. A small chunk is a *record* in a segment file that it
//! shares with other chunks, so the whole segment is hard-linked here, and the name of the link
//! locates the record. Neither way needs extra space or reads the replica, so a replica that is
//! only temporarily unreadable can be restored later. A quarantined replica is no longer served or
//! reported, and an intact replica can replace it immediately.

use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};
use dfs_types::ChunkId;

use super::{
    error::EngineError,
    segment::format::{self, RecordAddress},
    space::saturating_sub,
};

/// Name of the quarantine directory within a data directory.
pub(super) const QUARANTINE_DIR: &str = "quarantine";

/// A replica in quarantine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuarantinedFile {
    /// Chunk id.
    pub id: ChunkId,
    /// Wall-clock time at which the replica was quarantined.
    pub quarantined_at: SystemTime,
    /// Size of the chunk file or record in bytes.
    pub bytes: u64,
    path: PathBuf,
    record: Option<RecordAddress>,
}

impl QuarantinedFile {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the address of the replica within its segment, or `None` if the replica is a chunk
    /// file.
    pub(super) fn record(&self) -> Option<RecordAddress> {
        self.record
    }
}

/// The quarantine of one volume.
#[derive(Debug)]
pub(super) struct Quarantine {
    dir: PathBuf,
    replicas: AtomicU64,
    bytes: AtomicU64,
}

impl Quarantine {
    /// Opens the quarantine in `dir`, which is created if necessary.
    pub(super) fn open(dir: PathBuf) -> Result<Self, EngineError> {
        atomic_file::create_dir_all(&dir).map_err(|e| EngineError::io("create", &dir, e))?;
        let files = list(&dir).map_err(|e| EngineError::io("list", &dir, e))?;
        Ok(Self {
            dir,
            replicas: AtomicU64::new(files.len() as u64),
            bytes: AtomicU64::new(files.iter().map(|replica| replica.bytes).sum()),
        })
    }

    /// Returns the number of quarantined replicas and their total bytes.
    pub(super) fn size(&self) -> (u64, u64) {
        (
            self.replicas.load(Ordering::Relaxed),
            self.bytes.load(Ordering::Relaxed),
        )
    }

    /// Moves a chunk file into the quarantine.
    pub(super) fn insert(&self, file: &Path, id: ChunkId, bytes: u64) -> io::Result<()> {
        self.insert_with_sync(atomic_file::sync_parent, file, id, bytes)
    }

    fn insert_with_sync(
        &self,
        sync: impl Fn(&Path) -> io::Result<()>,
        file: &Path,
        id: ChunkId,
        bytes: u64,
    ) -> io::Result<()> {
        let suffix = format!("{:08x}", rand::random::<u32>());
        let destination = self.create_entry(id, &suffix, |to| fs::rename(file, to))?;
        failpoint::hit(Failpoint::QuarantineRenamed);
        self.replicas.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        // The rename has succeeded. If a crash undoes it, the corruption is detected again.
        if let Err(error) = sync(&destination).and_then(|()| sync(file)) {
            tracing::warn!(chunk = %id, %error, "cannot sync the move of a corrupt replica to quarantine");
        }
        Ok(())
    }

    /// Hard-links the segment that contains a corrupt record into the quarantine.
    pub(super) fn link_record(
        &self,
        segment: &Path,
        id: ChunkId,
        address: RecordAddress,
    ) -> io::Result<()> {
        let suffix = format!(
            "{:016x}-{}-{}",
            address.salt, address.offset, address.length
        );
        let link = self.create_entry(id, &suffix, |to| fs::hard_link(segment, to))?;
        self.replicas.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(
            format::record_bytes(address.length).into(),
            Ordering::Relaxed,
        );
        if let Err(error) = atomic_file::sync_parent(&link) {
            tracing::warn!(chunk = %id, %error, "cannot sync the link of a corrupt replica in quarantine");
        }
        Ok(())
    }

    /// Calls `create` with the path for a new entry, and returns that path.
    fn create_entry(
        &self,
        id: ChunkId,
        suffix: &str,
        create: impl Fn(&Path) -> io::Result<()>,
    ) -> io::Result<PathBuf> {
        let ms = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO)
            .as_millis();
        let path = self.dir.join(format!("{id}-{ms:013}-{suffix}.bad"));
        create(&path).or_else(|error| {
            // Recreate the quarantine directory if it was removed externally.
            if error.kind() != io::ErrorKind::NotFound || self.dir.exists() {
                return Err(error);
            }
            fs::create_dir(&self.dir)?;
            atomic_file::sync_parent(&self.dir)?;
            create(&path)
        })?;
        Ok(path)
    }

    /// Lists all quarantined replicas, oldest first.
    pub(super) fn list(&self) -> Result<Vec<QuarantinedFile>, EngineError> {
        list(&self.dir).map_err(|e| EngineError::io("list", &self.dir, e))
    }

    /// Deletes a quarantined replica. Idempotent.
    pub(super) fn remove(&self, replica: &QuarantinedFile) -> Result<(), EngineError> {
        match fs::remove_file(&replica.path) {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return Err(EngineError::io("remove", &replica.path, e)),
        }
        self.subtract_from_stats(replica);
        Ok(())
    }

    /// Subtracts a replica that has left the quarantine from the counters.
    pub(super) fn subtract_from_stats(&self, replica: &QuarantinedFile) {
        saturating_sub(&self.replicas, 1);
        saturating_sub(&self.bytes, replica.bytes);
    }
}

/// Lists the replicas in the quarantine directory `dir`, oldest first. Skips foreign files.
pub(super) fn list(dir: &Path) -> io::Result<Vec<QuarantinedFile>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Some((id, quarantined_at, record)) = parse(&entry.file_name()) else {
            continue;
        };
        let bytes = match record {
            Some(address) => format::record_bytes(address.length).into(),
            // The inode may be on a bad sector, which must not fail the volume.
            None => entry.metadata().map_or(0, |meta| meta.len()),
        };
        files.push(QuarantinedFile {
            id,
            quarantined_at,
            bytes,
            path: entry.path(),
            record,
        });
    }
    files.sort_by_key(|replica| (replica.quarantined_at, replica.id));
    Ok(files)
}

fn parse(name: &OsStr) -> Option<(ChunkId, SystemTime, Option<RecordAddress>)> {
    // The chunk id is the first two parts.
    let parts: Vec<&str> = name.to_str()?.strip_suffix(".bad")?.split('-').collect();
    let record = match parts[..] {
        [_, _, _, _] => None,
        [_, _, _, salt, offset, length] => Some(RecordAddress {
            salt: u64::from_str_radix(salt, 16).ok()?,
            offset: offset.parse().ok()?,
            length: length
                .parse()
                .ok()
                .filter(|length| format::is_valid_length(*length))?,
        }),
        _ => return None,
    };
    let since_epoch = Duration::from_millis(parts[2].parse().ok()?);
    Some((
        parts[..2].join("-").parse().ok()?,
        UNIX_EPOCH.checked_add(since_epoch)?,
        record,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_counted_listed_and_removed() {
        let tmp = tempfile::tempdir().expect("tmp");
        let dir = tmp.path().join("quarantine");
        fs::create_dir(&dir).expect("mkdir");
        fs::write(dir.join("notes.txt"), b"not a replica").expect("write");
        let quarantine = Quarantine::open(dir.clone()).expect("opens");
        let file = tmp.path().join("x.chunk");
        for n in 0..3 {
            fs::write(&file, vec![n; 10]).expect("write");
            quarantine
                .insert(&file, ChunkId([1; ChunkId::LEN]), 10)
                .expect("quarantined");
            assert!(!file.exists());
        }
        assert_eq!(quarantine.size(), (3, 30));
        let files = Quarantine::open(dir).expect("opens").list().expect("lists");
        assert!(
            files.len() == 3
                && files
                    .iter()
                    .all(|replica| replica.id == ChunkId([1; ChunkId::LEN]) && replica.bytes == 10)
        );
        fs::write(&file, b"").expect("write");
        let no_descriptors = |_: &Path| Err(io::Error::from_raw_os_error(libc::EMFILE));
        quarantine
            .insert_with_sync(no_descriptors, &file, ChunkId([2; ChunkId::LEN]), 0)
            .expect("the rename succeeded");
        quarantine
            .remove(&quarantine.list().expect("lists")[3])
            .expect("removed");
        quarantine.remove(&files[0]).expect("removed");
        quarantine.remove(&files[0]).expect("removal is idempotent");
        assert_eq!(
            (quarantine.size(), quarantine.list().expect("lists").len()),
            ((2, 20), 2)
        );
    }
}
