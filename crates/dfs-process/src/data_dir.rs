//! The data directory of a server: exclusive lock, permissions and identity file.
//!
//! ```text
//! DIR/IDENTITY   TOML: `kind`, `format`, and the fields of an `Identity`
//! DIR/LOCK       locked while a process uses the directory
//! ```
//!
//! Nothing is written to a directory that contains foreign files or the identity of another kind of
//! server. All functions block on disk I/O.

use std::{
    fs, io,
    marker::PhantomData,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use dfs_os::atomic_file::{self, DirLock};

/// Name of the identity file.
pub const IDENTITY_FILE: &str = "IDENTITY";

/// Entries allowed in any new directory: leftovers of an interrupted first start, and what mkfs
/// creates.
const ALLOWED_FILES: [&str; 4] = ["LOCK", IDENTITY_FILE, "IDENTITY.tmp", "lost+found"];

/// The content of an identity file. It must serialize to a TOML table without the keys `kind` and
/// `format`.
pub trait Identity: Serialize + DeserializeOwned {
    /// The kind of server that owns the directory, such as `storage`.
    const KIND: &'static str;
    /// Version of the directory's on-disk format.
    const FORMAT: u32;
    /// What an operator should do about a damaged identity file.
    const RECOVERY_HINT: &'static str;
    /// Additional entries allowed in a directory that has no identity file.
    const ALLOWED_FILES: &'static [&'static str] = &[];
}

/// An error that prevents the use of a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error(
        "data directory {path} is in use by another process: stop that process, or give this one \
         its own --data-dir"
    )]
    Locked {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory contains unrelated files.
    #[error(
        "data directory {path} is not empty and not a dfs data directory (it contains {found:?}): \
         use an empty or new directory for --data-dir"
    )]
    Foreign {
        /// The data directory.
        path: PathBuf,
        /// Name of one of the files.
        found: String,
    },
    /// The directory belongs to another kind of server.
    #[error(
        "data directory {path} belongs to a {found} node: give the {expected} node its own \
         --data-dir"
    )]
    OtherKind {
        /// The data directory.
        path: PathBuf,
        /// The kind in the identity file.
        found: String,
        /// The kind of this server.
        expected: &'static str,
    },
    /// The directory was written by another version of dfs.
    #[error(
        "data directory {path} has format {found}, but this program supports format {supported}: \
         it was written by another version of dfs. Nothing was changed: install that version"
    )]
    Format {
        /// The data directory.
        path: PathBuf,
        /// The format in the identity file.
        found: u32,
        /// The format of this server.
        supported: u32,
    },
    /// The identity file cannot be parsed.
    #[error("{path} is damaged ({}): {hint}", source.message())]
    Damaged {
        /// The identity file.
        path: PathBuf,
        /// See [`Identity::RECOVERY_HINT`].
        hint: &'static str,
        /// The parse error.
        source: Box<toml::de::Error>,
    },
    /// An I/O error.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl DataDirError {
    /// Wraps an I/O error that occurred during `action` on `path`.
    #[must_use]
    pub fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }

    /// Returns whether the disk is full or a quota is exhausted.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if atomic_file::is_full(source))
    }
}

/// An exclusively locked data directory whose identity file contains an `I`. Dropping it releases
/// the lock.
#[derive(Debug)]
pub struct DataDir<I> {
    path: PathBuf,
    lock: DirLock,
    _identity: PhantomData<fn() -> I>,
}

impl<I: Identity> DataDir<I> {
    /// Like [`DataDir::open`], but first creates the directory and its parents if necessary.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn create(path: &Path) -> Result<(Self, Option<I>), DataDirError> {
        atomic_file::create_dir_all(path)
            .map_err(|source| DataDirError::io("create data directory", path, source))?;
        Self::open(path)
    }

    /// Locks an existing directory and restricts it to its owner (mode 0700). Returns it with its
    /// identity, which is `None` for a new directory.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open(path: &Path) -> Result<(Self, Option<I>), DataDirError> {
        // Locking creates a file, so reject a foreign directory first.
        identify::<I>(path)?;
        let lock = atomic_file::lock_dir(path)
            .map_err(|source| DataDirError::io("lock data directory", path, source))?
            .ok_or_else(|| DataDirError::Locked { path: path.into() })?;
        make_private(path).map_err(|source| DataDirError::io("set mode 0700 on", path, source))?;
        // The previous lock holder may have changed the identity since the first read.
        let identity = read_identity(path)?;
        let dir = Self {
            path: path.to_owned(),
            lock,
            _identity: PhantomData,
        };
        Ok((dir, identity))
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the file system was read-only when the directory was opened.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.lock.is_read_only()
    }

    /// Replaces the identity file atomically and durably.
    ///
    /// # Errors
    /// [`DataDirError::Io`]. The file then has either its old or its new content.
    pub fn write_identity(&self, identity: &I) -> Result<(), DataDirError> {
        let path = self.path.join(IDENTITY_FILE);
        let fields = toml::to_string(identity)
            .map_err(|error| DataDirError::io("encode", &path, io::Error::other(error)))?;
        let text = format!("kind = \"{}\"\nformat = {}\n{fields}", I::KIND, I::FORMAT);
        atomic_file::write_file(&path, text.as_bytes())
            .map_err(|source| DataDirError::io("write", &path, source))
    }
}

/// Reads the identity file of `dir` without locking. Returns `None` if the file or the directory
/// does not exist.
///
/// # Errors
/// The file is unreadable or damaged, or has another kind or format.
pub fn read_identity<I: Identity>(dir: &Path) -> Result<Option<I>, DataDirError> {
    /// The fields common to identity files of every kind and format.
    #[derive(Deserialize)]
    struct Header {
        kind: String,
        format: u32,
    }

    let path = dir.join(IDENTITY_FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(DataDirError::io("read", &path, source)),
    };
    let damaged = |source| DataDirError::Damaged {
        path: path.clone(),
        hint: I::RECOVERY_HINT,
        source: Box::new(source),
    };
    let header: Header = toml::from_str(&text).map_err(damaged)?;
    if header.kind != I::KIND {
        return Err(DataDirError::OtherKind {
            path: dir.to_owned(),
            found: header.kind,
            expected: I::KIND,
        });
    }
    if header.format != I::FORMAT {
        return Err(DataDirError::Format {
            path: dir.to_owned(),
            found: header.format,
            supported: I::FORMAT,
        });
    }
    toml::from_str(&text).map(Some).map_err(damaged)
}

/// Like [`read_identity`], but returns `None` only for an existing directory that is empty enough
/// to be used as a new one.
///
/// # Errors
/// Those of [`read_identity`]; [`DataDirError::Foreign`]; or the directory cannot be listed.
pub fn identify<I: Identity>(dir: &Path) -> Result<Option<I>, DataDirError> {
    if let Some(identity) = read_identity(dir)? {
        return Ok(Some(identity));
    }
    let list_error = |source| DataDirError::io("list data directory", dir, source);
    for entry in fs::read_dir(dir).map_err(list_error)? {
        let name = entry.map_err(list_error)?.file_name();
        let mut allowed = ALLOWED_FILES.iter().chain(I::ALLOWED_FILES);
        if !allowed.any(|allowed| name == *allowed) {
            return Err(DataDirError::Foreign {
                path: dir.to_owned(),
                found: name.to_string_lossy().into_owned(),
            });
        }
    }
    Ok(None)
}

/// Restricts `dir` to its owner, so that local users cannot bypass file permissions.
fn make_private(dir: &Path) -> io::Result<()> {
    if fs::metadata(dir)?.permissions().mode() & 0o077 == 0 {
        return Ok(());
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
}

/// An identifier that is serialized in its text form, to keep identity files readable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AsText<T>(pub T);

impl<T: std::fmt::Display> Serialize for AsText<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de, T: std::str::FromStr<Err: std::fmt::Display>> Deserialize<'de> for AsText<T> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Self).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::Uuid;

    use super::*;

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct TestIdentity {
        uuid: AsText<Uuid>,
    }

    impl Identity for TestIdentity {
        const KIND: &'static str = "test";
        const FORMAT: u32 = 3;
        const RECOVERY_HINT: &'static str = "restore it";
        const ALLOWED_FILES: &'static [&'static str] = &["HINT"];
    }

    type TestDir = DataDir<TestIdentity>;

    #[test]
    fn directory_is_private_and_locked_and_identity_persists() {
        let tmp = tempfile::tempdir().expect("tmp");
        let path = tmp.path().join("a/b");
        TestDir::open(&path).expect_err("open does not create the directory");
        let (dir, found) = TestDir::create(&path).expect("created");
        assert_eq!(found, None);
        let mode = fs::metadata(&path).expect("stat").permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
        let identity = TestIdentity {
            uuid: AsText(Uuid::random()),
        };
        dir.write_identity(&identity).expect("written");
        assert!(matches!(
            TestDir::open(&path),
            Err(DataDirError::Locked { .. })
        ));
        drop(dir);
        assert_eq!(TestDir::open(&path).expect("reopened").1, Some(identity));
    }

    #[test]
    fn only_allowed_files_may_be_in_a_new_directory() {
        let tmp = tempfile::tempdir().expect("tmp");
        for name in ["lost+found", "HINT", "holiday.jpg"] {
            fs::write(tmp.path().join(name), "x").expect("write");
        }
        assert!(matches!(
            TestDir::open(tmp.path()),
            Err(DataDirError::Foreign { found, .. }) if found == "holiday.jpg"
        ));
        assert!(!tmp.path().join("LOCK").exists());
        fs::remove_file(tmp.path().join("holiday.jpg")).expect("remove");
        TestDir::open(tmp.path()).expect("new");
    }

    #[test]
    fn invalid_identity_is_rejected_without_writes() {
        for (text, expected) in [
            (
                "kind = \"storage\"\nformat = 3",
                "belongs to a storage node",
            ),
            ("kind = \"test\"\nformat = 9", "format 9"),
            ("kind = 7", "restore it"),
            ("kind = \"test\"\nformat = 3\nuuid = \"zz\"", "damaged"),
        ] {
            let tmp = tempfile::tempdir().expect("tmp");
            fs::write(tmp.path().join(IDENTITY_FILE), text).expect("write");
            let error = TestDir::open(tmp.path()).expect_err("rejected");
            assert!(error.to_string().contains(expected), "{error}");
            assert!(!tmp.path().join("LOCK").exists());
        }
    }
}
