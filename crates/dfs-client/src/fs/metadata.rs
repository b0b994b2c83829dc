//! Attributes and versions of files.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    time::{Duration, SystemTime},
};

use dfs_types::{Attr, FileKind, Timestamp};

use crate::FileVersion;

/// The attributes of a file, directory or symbolic link, like [`std::fs::Metadata`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Metadata(Attr);

impl Metadata {
    pub(super) fn new(attr: Attr) -> Self {
        Self(attr)
    }

    /// Returns the type of the inode.
    #[must_use]
    pub fn kind(&self) -> FileKind {
        self.0.kind
    }

    /// Returns whether this is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.kind() == FileKind::File
    }

    /// Returns whether this is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.kind() == FileKind::Directory
    }

    /// Returns whether this is a symbolic link.
    #[must_use]
    pub fn is_symlink(&self) -> bool {
        self.kind() == FileKind::Symlink
    }

    /// Returns the size in bytes, including holes.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "mirrors std::fs::Metadata")]
    pub fn len(&self) -> u64 {
        self.0.size
    }

    /// Returns the permission bits.
    #[must_use]
    pub fn permissions(&self) -> Permissions {
        Permissions::from_mode(self.0.mode)
    }

    /// Returns the time of the last modification.
    #[must_use]
    pub fn modified(&self) -> SystemTime {
        system_time(self.0.mtime)
    }

    /// Returns the time of creation.
    #[must_use]
    pub fn created(&self) -> SystemTime {
        system_time(self.0.btime)
    }

    /// Returns the version of a regular file's committed content.
    #[must_use]
    pub fn version(&self) -> FileVersion {
        FileVersion::of(&self.0)
    }

    /// Returns all attributes, including the inode number, the owner and the link count.
    #[must_use]
    pub fn attr(&self) -> &Attr {
        &self.0
    }

    /// Like [`Metadata::attr`], but by value.
    #[must_use]
    pub fn into_attr(self) -> Attr {
        self.0
    }
}

/// Cannot overflow: on Linux, `SystemTime` has the same range as [`Timestamp`].
fn system_time(time: Timestamp) -> SystemTime {
    let seconds = Duration::from_secs(time.seconds().unsigned_abs());
    let whole = if time.seconds() < 0 {
        SystemTime::UNIX_EPOCH - seconds
    } else {
        SystemTime::UNIX_EPOCH + seconds
    };
    whole + Duration::from_nanos(time.nanos().into())
}
