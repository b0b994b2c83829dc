//! Bad copies that are kept for inspection.
//!
//! ```text
//! DIR/quarantine/<id>-<milliseconds since the Unix epoch>-<random>.bad
//! ```
//!
//! A copy is moved here by a rename, so it takes no additional space and stays complete. It is no longer served and no
//! longer counts as a chunk of this node, so a good copy may take its old place at once.

use std::{
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use dfs_common::{
    ChunkId,
    crash::{self, Point},
    durable,
};

/// A bad copy that was set aside.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetAside {
    /// The chunk that it is a copy of.
    pub id: ChunkId,
    /// When it was set aside, by the wall clock.
    pub at: SystemTime,
    /// Size of the file in bytes.
    pub bytes: u64,
    path: PathBuf,
}

impl SetAside {
    /// Its file.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

/// The quarantine of one data directory.
#[derive(Debug)]
pub(super) struct Quarantine {
    dir: PathBuf,
    copies: AtomicU64,
    bytes: AtomicU64,
}

impl Quarantine {
    /// The quarantine in `dir`, which exists.
    pub(super) fn open(dir: PathBuf) -> io::Result<Self> {
        let quarantine = Self {
            dir,
            copies: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        };
        let kept = quarantine.list()?;
        quarantine
            .copies
            .store(kept.len() as u64, Ordering::Relaxed);
        quarantine
            .bytes
            .store(kept.iter().map(|copy| copy.bytes).sum(), Ordering::Relaxed);
        Ok(quarantine)
    }

    /// Number of copies in it, and their bytes.
    pub(super) fn size(&self) -> (u64, u64) {
        (
            self.copies.load(Ordering::Relaxed),
            self.bytes.load(Ordering::Relaxed),
        )
    }

    /// Moves the file of a copy here.
    pub(super) fn take(&self, file: &Path, id: ChunkId, bytes: u64) -> io::Result<()> {
        self.take_and(durable::sync_parent, file, id, bytes)
    }

    fn take_and(
        &self,
        sync: impl Fn(&Path) -> io::Result<()>,
        file: &Path,
        id: ChunkId,
        bytes: u64,
    ) -> io::Result<()> {
        let ms = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::ZERO)
            .as_millis();
        let name = format!("{id}-{ms:013}-{:08x}.bad", rand::random::<u32>());
        let kept = self.dir.join(name);
        fs::rename(file, &kept).or_else(|error| {
            // Someone has removed the quarantine directory.
            if error.kind() != io::ErrorKind::NotFound || self.dir.exists() {
                return Err(error);
            }
            fs::create_dir(&self.dir)?;
            durable::sync_parent(&self.dir)?;
            fs::rename(file, &kept)
        })?;
        crash::point(Point::QuarantineRenamed);
        self.copies.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        // The copy has left its place in any case. A crash may bring it back, and then it is found to be bad again.
        if let Err(error) = sync(&kept).and_then(|()| sync(file)) {
            tracing::warn!(chunk = %id, %error, "a bad copy was moved to quarantine, but not durably");
        }
        Ok(())
    }

    /// All copies in it, oldest first. Foreign files are skipped.
    pub(super) fn list(&self) -> io::Result<Vec<SetAside>> {
        let mut kept = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let Some((id, at)) = parse(&entry.file_name()) else {
                continue;
            };
            // Bad copies may lie on bad sectors. One that cannot even be examined must not make the disk unusable.
            let bytes = entry.metadata().map_or(0, |meta| meta.len());
            kept.push(SetAside {
                id,
                at,
                bytes,
                path: entry.path(),
            });
        }
        kept.sort_by_key(|copy| (copy.at, copy.id));
        Ok(kept)
    }

    /// Deletes a copy; succeeds if it is already gone.
    pub(super) fn remove(&self, copy: &SetAside) -> io::Result<()> {
        match fs::remove_file(&copy.path) {
            Ok(()) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(e) => return Err(e),
        }
        self.forget(copy);
        Ok(())
    }

    /// Stops counting a copy that has left.
    pub(super) fn forget(&self, copy: &SetAside) {
        let sub = |value: &AtomicU64, by: u64| {
            let _ = value.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |now| {
                Some(now.saturating_sub(by))
            });
        };
        sub(&self.copies, 1);
        sub(&self.bytes, copy.bytes);
    }
}

fn parse(name: &OsStr) -> Option<(ChunkId, SystemTime)> {
    let mut parts = name.to_str()?.strip_suffix(".bad")?.split('-');
    let id = parts.next()?.parse().ok()?;
    let ms = parts.next()?.parse().ok()?;
    parts.next()?;
    Some((id, UNIX_EPOCH.checked_add(Duration::from_millis(ms))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_counted_listed_and_removed() {
        let tmp = tempfile::tempdir().expect("tmp");
        let dir = tmp.path().join("quarantine");
        fs::create_dir(&dir).expect("mkdir");
        fs::write(dir.join("notes.txt"), b"a person's").expect("write");
        let quarantine = Quarantine::open(dir.clone()).expect("opens");
        let file = tmp.path().join("x.chunk");
        for n in 0..3 {
            fs::write(&file, vec![n; 10]).expect("write");
            quarantine.take(&file, ChunkId([1; 32]), 10).expect("taken");
            assert!(!file.exists());
        }
        assert_eq!(quarantine.size(), (3, 30));
        let kept = Quarantine::open(dir).expect("opens").list().expect("lists");
        assert!(
            kept.len() == 3
                && kept
                    .iter()
                    .all(|copy| copy.id == ChunkId([1; 32]) && copy.bytes == 10)
        );
        fs::write(&file, b"").expect("write");
        let no_descriptors = |_: &Path| Err(io::Error::from_raw_os_error(libc::EMFILE));
        quarantine
            .take_and(no_descriptors, &file, ChunkId([2; 32]), 0)
            .expect("it was moved");
        quarantine
            .remove(&quarantine.list().expect("lists")[3])
            .expect("removed");
        quarantine.remove(&kept[0]).expect("removed");
        quarantine.remove(&kept[0]).expect("is gone");
        assert_eq!(
            (quarantine.size(), quarantine.list().expect("lists").len()),
            ((2, 20), 2)
        );
    }
}
