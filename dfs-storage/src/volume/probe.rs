//! Health probes of a data directory, and the classification of their failures.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use dfs_os::atomic_file;
use dfs_process::data_dir::{self, DataDirError};
use dfs_types::{Uuid, error::is_resource_exhausted};

use super::dir::{PROBE_FILE, VolumeIdentity};

/// How thorough a probe is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProbeKind {
    /// Checks the identity file and the mount flags.
    Read,
    /// Also writes and syncs a file.
    Write,
}

/// The reason that a probe failed. The message is written to follow the prefix "disk PATH has
/// failed: ".
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// The identity file of an online volume has disappeared.
    #[error("{path} no longer exists")]
    IdentityMissing {
        /// The identity file.
        path: PathBuf,
    },
    /// The identity file is invalid, or the directory contains foreign files.
    #[error(transparent)]
    InvalidIdentity(DataDirError),
    /// The directory belongs to a different volume.
    #[error("a different disk is mounted in its place")]
    Replaced,
    /// The directory of an offline volume is empty.
    #[error("it is empty: restart the node to use it as a new disk")]
    Empty,
    /// The `chunks` directory is not the one that was opened, or `segments` is missing.
    #[error("its chunk directory was removed or replaced")]
    ChunkDirReplaced,
    /// The chunks cannot be listed.
    #[error("several of its chunk directories are unreadable: {cause}")]
    UnreadableDirs {
        /// Message of the listing error.
        cause: String,
    },
    /// The segment index is corrupt, or cannot be read or written.
    #[error("its segment index must be reopened or rebuilt: {cause}")]
    IndexFailed {
        /// Message of the first error.
        cause: String,
    },
    /// The probe succeeded, but another operation on the volume has been blocked for this long.
    #[error("part of it has not responded for {} s", .0.as_secs())]
    CallHung(Duration),
    /// The probe has been blocked for this long.
    #[error("it has not responded for {} s", .0.as_secs())]
    TimedOut(Duration),
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What a failed probe says about the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Severity {
    /// The file system is full, which does not count as a disk failure.
    Full,
    /// The process is out of file descriptors or memory, which says nothing about the disk.
    Inconclusive,
    /// The error may clear by itself.
    Transient,
    /// The error does not clear without intervention.
    Permanent,
}

impl ProbeError {
    /// Classifies the error.
    #[must_use]
    pub fn severity(&self) -> Severity {
        let Self::Io(error) = self else {
            return Severity::Permanent;
        };
        match error.raw_os_error() {
            _ if atomic_file::is_full(error) => Severity::Full,
            Some(libc::ENOENT | libc::ENOTDIR | libc::ENODEV | libc::ENXIO | libc::ESTALE) => {
                Severity::Permanent
            }
            _ if is_resource_exhausted(error) => Severity::Inconclusive,
            _ => Severity::Transient,
        }
    }

    /// Returns whether the error counts against the disk.
    #[must_use]
    pub fn is_disk_failure(&self) -> bool {
        matches!(self.severity(), Severity::Transient | Severity::Permanent)
    }
}

/// Whether a probe found the file system writable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DiskAccess {
    ReadWrite,
    ReadOnly,
}

/// Checks that `dir` still contains the volume `volume_id`, and whether it is writable. Blocks.
pub(super) fn probe_dir(
    dir: &Path,
    volume_id: Uuid,
    kind: ProbeKind,
) -> Result<DiskAccess, ProbeError> {
    match data_dir::read_identity::<VolumeIdentity>(dir) {
        Ok(Some(identity)) if identity.volume_id() == volume_id => {}
        Ok(Some(_)) => return Err(ProbeError::Replaced),
        Ok(None) => {
            let path = dir.join(data_dir::IDENTITY_FILE);
            return Err(ProbeError::IdentityMissing { path });
        }
        Err(DataDirError::Io { source, .. }) => return Err(source.into()),
        Err(error) => return Err(ProbeError::InvalidIdentity(error)),
    }
    if atomic_file::statvfs(dir)?.f_flag & libc::ST_RDONLY != 0 {
        return Ok(DiskAccess::ReadOnly);
    }
    if kind == ProbeKind::Read {
        return Ok(DiskAccess::ReadWrite);
    }
    match write_probe_file(dir, volume_id) {
        Ok(()) => Ok(DiskAccess::ReadWrite),
        // After an error, ext4 may reject writes without setting the mount flag (`emergency_ro`).
        Err(error) if atomic_file::is_read_only(&error) => Ok(DiskAccess::ReadOnly),
        Err(error) => Err(error.into()),
    }
}

fn write_probe_file(dir: &Path, volume_id: Uuid) -> io::Result<()> {
    // Write and sync through one descriptor, rather than opening the file again. On a full disk,
    // another thread may delete the probe file at any time to make room for a more important file.
    let mut file = fs::File::create(dir.join(PROBE_FILE))?;
    file.write_all(volume_id.to_string().as_bytes())?;
    file.sync_all()
}
