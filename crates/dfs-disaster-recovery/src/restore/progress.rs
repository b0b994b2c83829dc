//! The file `DESTINATION.dfs-restore`, which exists while a local restore is incomplete.
//!
//! The file contains the id of the selection and the number of durable steps of the walk through
//! the backup, each in 8 bytes, big-endian. Both are in one sector, so an update is atomic.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use dfs_os::failpoint::{self, Failpoint};
use rustix::{fs::OFlags, process::geteuid};

use super::BackupSelection;

/// The open and locked progress file of one restore. The lock keeps other restores away from the
/// destination.
pub struct ProgressFile {
    destination: PathBuf,
    path: PathBuf,
    file: File,
    id: u64,
    /// `None` unless an interrupted restore has created the destination.
    finished_steps: Option<u64>,
}

impl ProgressFile {
    /// Begins or resumes the restore of `selection` to `destination`.
    ///
    /// # Errors
    /// `AlreadyExists` if the destination exists, and is not what an interrupted restore of the
    /// same selection by the same user has left. Otherwise the file cannot be written, or is in
    /// use.
    pub fn open(selection: BackupSelection<'_>, destination: &Path) -> io::Result<Self> {
        let destination: PathBuf = destination.components().collect();
        let mut path = destination.clone().into_os_string();
        path.push(".dfs-restore");
        let existing = destination.symlink_metadata().ok();
        let opened = File::options()
            .read(true)
            .write(true)
            .create(existing.is_none())
            .truncate(false)
            .mode(0o600)
            .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32)
            .open(&path);
        let file = match opened {
            Err(_) if existing.is_some() => return Err(io::ErrorKind::AlreadyExists.into()),
            opened => opened?,
        };
        // The file must belong to this user. In a shared directory, another user could otherwise
        // plant a progress file that makes the restore skip files, or write into a directory that
        // the other user controls.
        let is_own = |found: &fs::Metadata| found.uid() == geteuid().as_raw();
        let found = file.metadata()?;
        if !is_own(&found) || !found.is_file() || found.nlink() > 1 || found.len() > 16 {
            return Err(io::Error::other(format!(
                "{} is in the way",
                path.display()
            )));
        }
        file.try_lock()
            .map_err(|_| io::Error::other("another restore to this path is running"))?;
        let mut progress = Self {
            destination,
            path: path.into(),
            file,
            id: selection.id(),
            finished_steps: None,
        };
        let Some(existing) = existing else {
            progress.save(0)?;
            return Ok(progress);
        };
        let mut record = [[0; 8]; 2];
        let read = progress.file.read_exact_at(record.as_flattened_mut(), 0);
        let [id, steps] = record.map(u64::from_be_bytes);
        if read.is_err() || id != progress.id || !is_own(&existing) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        progress.finished_steps = Some(steps);
        Ok(progress)
    }

    pub(super) fn destination(&self) -> &Path {
        &self.destination
    }

    /// Whether the destination may have entries from an interrupted restore.
    pub(super) fn is_resumed(&self) -> bool {
        self.finished_steps.is_some()
    }

    pub(super) fn finished_steps(&self) -> u64 {
        self.finished_steps.unwrap_or(0)
    }

    pub(super) fn sync_file_system(&self) -> io::Result<()> {
        rustix::fs::syncfs(&self.file)?;
        failpoint::hit(Failpoint::LocalRestoreSynced);
        Ok(())
    }

    /// Records that the first `steps` steps are complete. The file system is synced first, or a
    /// restore that resumes after a power loss would skip files that have lost their content.
    pub(super) fn save(&self, steps: u64) -> io::Result<()> {
        if steps > 0 {
            self.sync_file_system()?;
        }
        let record = [self.id, steps].map(u64::to_be_bytes);
        self.file.write_all_at(record.as_flattened(), 0)?;
        self.file.sync_all()
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}
