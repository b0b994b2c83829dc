//! A data directory: its identity, and the lock that reserves it for one process. [`crate::data_dirs`] combines the
//! directories of a node.
//!
//! ```text
//! DIR/IDENTITY   TOML: kind, format, cluster, uuid, number and name of the node, uuid of the directory, epoch of the
//!                metadata, and where the file system of each of the node's directories is mounted
//! DIR/METADATA   last known addresses of the metadata nodes, one per line; only a help to find them again
//! DIR/LOCK       locked while a process uses the directory
//! DIR/PROBE      written now and then, to test whether writing works
//! DIR/chunks, DIR/tmp   see engine::disk
//! ```
//!
//! The uuid is written before the first registration. A node that dies between registration and stamp therefore
//! registers again with the same uuid and gets the same number.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use dfs_common::{
    ClusterId, NodeId, Uuid,
    crash::{self, Point},
    durable, limits,
};
use serde::{Deserialize, Serialize};

use crate::engine::file_system;

const IDENTITY: &str = "IDENTITY";
const METADATA: &str = "METADATA";
/// Written now and then, to test whether writing works.
const PROBE: &str = "PROBE";
const KIND: &str = "storage";
const FORMAT: u32 = 2;
/// Files that a new directory may contain: those of an interrupted first start, what mkfs creates at the root of a file
/// system, and files that were written late, while the disk was being unmounted.
const HARMLESS: [&str; 6] = [
    "LOCK",
    "IDENTITY",
    "IDENTITY.tmp",
    "lost+found",
    METADATA,
    "SCRUB",
];

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error(
        "data directory {path} is in use by another process: stop that process, or give this one its own --data-dir"
    )]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// It contains other files.
    #[error(
        "data directory {path} is not empty and not a dfs data directory (it holds {found:?}): give an empty or new \
         directory with --data-dir"
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// One of the files.
        found: String,
    },
    /// It belongs to a process of another kind.
    #[error(
        "data directory {path} belongs to a {kind} node of dfs: give the storage node its own --data-dir"
    )]
    OtherKind {
        /// The directory.
        path: PathBuf,
        /// What is there.
        kind: String,
    },
    /// It is given more than once.
    #[error("data directory {path} is given twice: each disk of a node has a directory of its own")]
    Twice {
        /// The directory.
        path: PathBuf,
    },
    /// It is an empty mount point: the disk of the node is not mounted.
    #[error(
        "data directory {path} is empty, and the disk that belongs at {mount} is not mounted now: mount it, and it is used (a new \
         one after the next start). If the disk is gone for good, mount a new one there, or remove it from /etc/fstab and start the \
         node once without this directory"
    )]
    NotMounted {
        /// The directory.
        path: PathBuf,
        /// Where its file system belongs.
        mount: PathBuf,
    },
    /// This process may not use it.
    #[error(
        "data directory {path} cannot be used: {source}. Give it to the user that the node runs as (chown -R); if it is new, restart \
         the node after that"
    )]
    Denied {
        /// The directory.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// It belongs to a different node than the other directories of this process.
    #[error(
        "data directory {path} belongs to storage node {theirs}, {other} to {ours}: one process serves the directories of one node; \
         take one of them out of --data-dir"
    )]
    OtherOwner {
        /// The directory.
        path: PathBuf,
        /// The directory that determined the identity of this node.
        other: PathBuf,
        /// Name of this node in that directory.
        ours: String,
        /// Name of the node in this directory.
        theirs: String,
    },
    /// It is a copy of another directory.
    #[error(
        "data directory {path} is a copy of {other} (both are disk {disk}): take one of them out of --data-dir, and remove the \
         copy: it is stale from the first change on"
    )]
    Copied {
        /// The directory.
        path: PathBuf,
        /// The other one.
        other: PathBuf,
        /// Their common identity.
        disk: Uuid,
    },
    /// It belongs to a different cluster than the other directories of this process.
    #[error(
        "data directory {path} belongs to cluster {theirs}, {other} to cluster {ours}: take one of them out of --data-dir"
    )]
    Mixed {
        /// The directory.
        path: PathBuf,
        /// The other one.
        other: PathBuf,
        /// The cluster of the other one.
        ours: String,
        /// The cluster in the directory.
        theirs: String,
    },
    /// It was written by another version of dfs.
    #[error(
        "data directory {path} has format {format}, this program knows format {FORMAT}: it was written by another version of dfs; use that version, or an empty directory"
    )]
    Format {
        /// The directory.
        path: PathBuf,
        /// Its format.
        format: u32,
    },
    /// It belongs to another cluster.
    #[error(
        "data directory {path} belongs to cluster {ours}, but the metadata nodes are of cluster {theirs}: check --meta, or \
         give an empty --data-dir"
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// The cluster it is stamped with.
        ours: String,
        /// The cluster that was found.
        theirs: String,
    },
    /// The metadata that answers is older than the metadata that this node has seen.
    #[error(
        "data directory {path} has seen metadata of epoch {ours}, the metadata nodes that answer are of epoch {theirs}: they were replaced when the cluster was restored or rescued. Stop them, and check --meta. If no other ones are left, a clock was wrong then: run `dfs-meta rescue --epoch-above {ours}` on one that is stopped"
    )]
    FormerMetadata {
        /// The directory.
        path: PathBuf,
        /// The epoch in the directory.
        ours: u64,
        /// The epoch of the metadata that answered.
        theirs: u64,
    },
    /// Metadata knows the directory under another number.
    #[error(
        "data directory {path} is stamped as node {ours}, but metadata calls it node {theirs}: metadata was reset or the \
         directory was copied; give an empty --data-dir"
    )]
    OtherNode {
        /// The directory.
        path: PathBuf,
        /// The number in the directory.
        ours: NodeId,
        /// The number given now.
        theirs: NodeId,
    },
    /// The identity file is malformed.
    #[error(
        "{path} is damaged ({reason}): restore it from a backup, or remove the directory and let repair refill the node"
    )]
    Damaged {
        /// The identity file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// The disk failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
}

/// What is wrong with a directory in use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Trouble {
    /// The directory is missing, was replaced, or is read-only. This does not pass by itself.
    Gone(String),
    /// There is no space to write, which is not a failure of the disk.
    Full,
    /// The process lacks descriptors or memory, which says nothing about the disk.
    Unknown,
    /// An error that may pass.
    Error(String),
}

impl Trouble {
    pub(crate) fn of(error: &io::Error) -> Self {
        match error.raw_os_error() {
            _ if durable::is_full(error) => Self::Full,
            Some(libc::EROFS) => Self::Gone("the file system is read-only".into()),
            Some(libc::ENOENT | libc::ENOTDIR | libc::ENODEV | libc::ENXIO | libc::ESTALE) => {
                Self::Gone(error.to_string())
            }
            _ if limits::is_reached(error) => Self::Unknown,
            _ => Self::Error(error.to_string()),
        }
    }
}

/// The cluster and the number of a node, known after its first registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Membership {
    /// The cluster.
    pub cluster: ClusterId,
    /// The number in it.
    pub node: NodeId,
    /// Epoch of the cluster's metadata; grows when the metadata is restored or rescued.
    pub epoch: u64,
}

/// A data directory in use by this process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    uuid: Uuid,
    disk: Uuid,
    name: String,
    membership: Option<Membership>,
    mounts: Mounts,
    _lock: durable::DirLock,
}

/// Maps each data directory of a node to the mount point of its file system.
pub(crate) type Mounts = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    kind: String,
    format: u32,
    node_uuid: String,
    /// Missing in directories of the first versions.
    disk_uuid: Option<String>,
    name: String,
    cluster_id: Option<String>,
    node_id: Option<u32>,
    #[serde(default)]
    epoch: u64,
    #[serde(default)]
    mounts: Mounts,
}

#[derive(Deserialize)]
struct Kind {
    kind: Option<String>,
}

impl DataDir {
    /// Takes the directory `path` into use. Creates and stamps it if it is new.
    ///
    /// # Errors
    /// Why it cannot be used, and what to do about it.
    pub fn open(path: &Path, name: &str) -> Result<Self, DataDirError> {
        let claim = Claim::take(path)?;
        let uuid = claim
            .stamp
            .as_ref()
            .map_or_else(Uuid::random, |stamp| stamp.uuid);
        let membership = claim.stamp.as_ref().and_then(|stamp| stamp.membership);
        claim.into_dir(uuid, name, membership)
    }

    /// Path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The permanent identity of the node.
    #[must_use]
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The permanent identity of the directory.
    #[must_use]
    pub fn disk(&self) -> Uuid {
        self.disk
    }

    /// Cluster and number, if the node was registered before.
    #[must_use]
    pub fn membership(&self) -> Option<Membership> {
        self.membership
    }

    /// Adopts the membership that a registration returned.
    ///
    /// # Errors
    /// It contradicts the stamp, or the stamp cannot be written.
    pub fn join(&mut self, membership: Membership) -> Result<(), DataDirError> {
        match self.membership {
            Some(ours) if ours.cluster != membership.cluster => Err(DataDirError::OtherCluster {
                path: self.path.clone(),
                ours: ours.cluster.to_string(),
                theirs: membership.cluster.to_string(),
            }),
            Some(ours) if ours.epoch > membership.epoch => Err(DataDirError::FormerMetadata {
                path: self.path.clone(),
                ours: ours.epoch,
                theirs: membership.epoch,
            }),
            Some(ours) if ours == membership => Ok(()),
            Some(ours) if ours.epoch == membership.epoch => Err(DataDirError::OtherNode {
                path: self.path.clone(),
                ours: ours.node,
                theirs: membership.node,
            }),
            // Restored metadata may not know a node that was added after the backup, and then gives it a new number.
            _ => {
                self.stamp(Some(membership))?;
                self.membership = Some(membership);
                Ok(())
            }
        }
    }

    fn stamp(&self, membership: Option<Membership>) -> Result<(), DataDirError> {
        let path = self.path.join(IDENTITY);
        let file = IdentityFile {
            kind: KIND.into(),
            format: FORMAT,
            node_uuid: self.uuid.to_string(),
            disk_uuid: Some(self.disk.to_string()),
            name: self.name.clone(),
            cluster_id: membership.map(|m| m.cluster.to_string()),
            node_id: membership.map(|m| m.node.0),
            epoch: membership.map_or(0, |m| m.epoch),
            mounts: self.mounts.clone(),
        };
        let text = toml::to_string(&file).expect("strings and numbers are TOML");
        let present = fs::read_to_string(&path).unwrap_or_default();
        if present == text {
            return Ok(());
        }
        let Err(source) = write_file(&self.path, IDENTITY, text.as_bytes()) else {
            return Ok(());
        };
        // Only the name or the mount points are outdated. A full disk must stay usable, so that it can be read and
        // emptied.
        let is_detail = toml::from_str(&present).is_ok_and(|present| {
            toml::to_string(&IdentityFile {
                name: self.name.clone(),
                mounts: self.mounts.clone(),
                ..present
            })
            .is_ok_and(|present| present == text)
        });
        if is_detail {
            tracing::warn!(path = %path.display(), error = %source, "cannot save the name and the mount points");
            return Ok(());
        }
        Err(DataDirError::Io {
            action: "write",
            path,
            source,
        })
    }
}

/// Last known addresses of the metadata nodes, read from the directory `dir`. Errors are ignored, because the
/// configured addresses are known too.
#[must_use]
pub fn metadata(dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(dir.join(METADATA)).unwrap_or_default();
    text.lines()
        .map(str::to_owned)
        .filter(|line| dfs_proto::transport::check_address(line).is_ok())
        .collect()
}

/// Saves the addresses of the metadata nodes in the directory `dir`.
///
/// # Errors
/// The disk failed.
pub fn remember_metadata(dir: &Path, addresses: &[String]) -> Result<(), DataDirError> {
    let text: String = addresses
        .iter()
        .map(|address| format!("{address}\n"))
        .collect();
    write_file(dir, METADATA, text.as_bytes()).map_err(|source| DataDirError::Io {
        action: "write",
        path: dir.join(METADATA),
        source,
    })
}

/// Replaces a small file in the data directory `dir`, atomically and durably, even if the disk is full: the file that tests
/// the disk makes room, and is written again by the next test.
///
/// # Errors
/// The old file is still there then.
pub(crate) fn write_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let write = || durable::write_file(&dir.join(name), bytes);
    match write() {
        Err(error) if durable::is_full(&error) => {
            durable::remove_file(&dir.join(PROBE)).and_then(|()| write())
        }
        written => written,
    }
}

/// Checks that the directory `dir` still belongs to `disk` and is writable. With `write`, writes a file to find out.
///
/// # Errors
/// What is wrong: see [`Trouble`].
pub fn probe(dir: &Path, disk: Uuid, write: bool) -> Result<(), Trouble> {
    let path = dir.join(IDENTITY);
    let failed = |error: io::Error| Trouble::of(&error);
    match read_identity(dir) {
        Ok(Some(stamp)) if stamp.disk == Some(disk) => {}
        Ok(Some(_)) => return Err(Trouble::Gone("another disk is in its place".into())),
        Ok(None) => {
            return Err(Trouble::Gone(format!(
                "{} is not there any more",
                path.display()
            )));
        }
        Err(DataDirError::Io { source, .. }) => return Err(failed(source)),
        Err(error) => return Err(Trouble::Gone(error.to_string())),
    }
    if file_system(dir).map_err(failed)?.f_flag & libc::ST_RDONLY != 0 {
        return Err(Trouble::of(&io::Error::from_raw_os_error(libc::EROFS)));
    }
    if !write {
        return Ok(());
    }
    // Through one descriptor, because another thread may remove the file to make room.
    let write = |mut file: fs::File| {
        file.write_all(disk.to_string().as_bytes())
            .and_then(|()| file.sync_all())
    };
    fs::File::create(dir.join(PROBE))
        .and_then(write)
        .map_err(failed)
}

/// Refuses a directory with files but no identity, before anything is written to it.
fn check_foreign(path: &Path) -> Result<(), DataDirError> {
    let identity = path.join(IDENTITY);
    // An identity that cannot be examined is there: the disk is damaged, not foreign.
    if identity.try_exists().map_err(|source| DataDirError::Io {
        action: "look at",
        path: identity,
        source,
    })? {
        return Ok(());
    }
    let failed = |source| DataDirError::Io {
        action: "list data directory",
        path: path.into(),
        source,
    };
    for entry in fs::read_dir(path).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if !HARMLESS.iter().any(|harmless| name == *harmless) {
            return Err(DataDirError::Foreign {
                path: path.into(),
                found: name.to_string_lossy().into_owned(),
            });
        }
    }
    Ok(())
}

/// The identity stamped on a directory.
#[derive(Debug)]
pub(crate) struct Stamp {
    pub(crate) uuid: Uuid,
    pub(crate) disk: Option<Uuid>,
    pub(crate) name: String,
    pub(crate) membership: Option<Membership>,
    pub(crate) mounts: Mounts,
}

/// A locked directory and its stamp, which is `None` if the directory is new. Only the lock file has been written so
/// far.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) path: PathBuf,
    pub(crate) stamp: Option<Stamp>,
    /// The mount points to write into its stamp.
    pub(crate) mounts: Mounts,
    lock: durable::DirLock,
}

impl Claim {
    /// Locks `path`, and creates it if it does not exist.
    ///
    /// # Errors
    /// Why it cannot be used, and what to do about it.
    pub(crate) fn take(path: &Path) -> Result<Self, DataDirError> {
        let failed = |source| DataDirError::Io {
            action: "create data directory",
            path: path.into(),
            source,
        };
        durable::create_dir_all(path).map_err(failed)?;
        Self::take_present(path)
    }

    /// Locks `path`, which must exist.
    ///
    /// # Errors
    /// As [`Claim::take`].
    pub(crate) fn take_present(path: &Path) -> Result<Self, DataDirError> {
        let failed = |source| DataDirError::Io {
            action: "lock data directory",
            path: path.into(),
            source,
        };
        check_foreign(path)?;
        let lock = durable::lock_dir(path).map_err(failed)?;
        let lock = lock.ok_or_else(|| DataDirError::Locked { path: path.into() })?;
        let not_private = |source| DataDirError::Io {
            action: "set mode 0700 on",
            path: path.into(),
            source,
        };
        durable::make_private(path).map_err(not_private)?;
        let stamp = read_identity(path)?;
        let mounts = stamp
            .as_ref()
            .map(|stamp| stamp.mounts.clone())
            .unwrap_or_default();
        Ok(Self {
            path: path.into(),
            stamp,
            mounts,
            lock,
        })
    }

    /// Takes the directory into use for the node `uuid`.
    ///
    /// # Errors
    /// It cannot be stamped.
    pub(crate) fn into_dir(
        self,
        uuid: Uuid,
        name: &str,
        membership: Option<Membership>,
    ) -> Result<DataDir, DataDirError> {
        // A process that started before the metadata was restored may still have the old epoch. It must not overwrite a
        // later one.
        let is_later = |seen: &Membership| {
            membership
                .is_some_and(|given| seen.cluster == given.cluster && seen.epoch > given.epoch)
        };
        let seen = self.stamp.as_ref().and_then(|stamp| stamp.membership);
        let membership = seen.filter(is_later).or(membership);
        let disk = self
            .stamp
            .and_then(|stamp| stamp.disk)
            .unwrap_or_else(Uuid::random);
        let dir = DataDir {
            path: self.path,
            uuid,
            disk,
            name: name.into(),
            membership,
            mounts: self.mounts,
            _lock: self.lock,
        };
        dir.stamp(membership)?;
        crash::point(Point::IdentityStamped);
        Ok(dir)
    }
}

/// Reads whose directory `path` is, without writing anything to it. `None` if nobody has used it yet.
///
/// # Errors
/// It has other files, or its identity cannot be read.
pub(crate) fn identify(path: &Path) -> Result<Option<Stamp>, DataDirError> {
    check_foreign(path)?;
    read_identity(path)
}

fn read_identity(dir: &Path) -> Result<Option<Stamp>, DataDirError> {
    let path = dir.join(IDENTITY);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(DataDirError::Io {
                action: "read",
                path,
                source,
            });
        }
    };
    let damaged = |reason: String| DataDirError::Damaged {
        path: path.clone(),
        reason,
    };
    // The kind is checked first, because the files of other kinds have other fields.
    let kind: Kind = toml::from_str(&text).map_err(|e| damaged(e.message().into()))?;
    match kind.kind {
        Some(kind) if kind == KIND => {}
        Some(kind) => {
            return Err(DataDirError::OtherKind {
                path: dir.into(),
                kind,
            });
        }
        None => return Err(damaged("no kind in it".into())),
    }
    let file: IdentityFile = toml::from_str(&text).map_err(|e| damaged(e.message().into()))?;
    if file.format != FORMAT {
        return Err(DataDirError::Format {
            path: dir.into(),
            format: file.format,
        });
    }
    let uuid = file
        .node_uuid
        .parse()
        .map_err(|e| damaged(format!("{e}")))?;
    let disk = file
        .disk_uuid
        .map(|text| text.parse())
        .transpose()
        .map_err(|e| damaged(format!("{e}")))?;
    let membership = match (file.cluster_id, file.node_id) {
        (Some(cluster), Some(node)) => {
            let cluster = cluster.parse().map_err(|e| damaged(format!("{e}")))?;
            Some(Membership {
                cluster,
                node: NodeId(node),
                epoch: file.epoch,
            })
        }
        (None, None) => None,
        _ => {
            return Err(damaged(
                "cluster without node or node without cluster".into(),
            ));
        }
    };
    Ok(Some(Stamp {
        uuid,
        disk,
        name: file.name,
        membership,
        mounts: file.mounts,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: Membership = Membership {
        cluster: ClusterId([1; 16]),
        node: NodeId(4),
        epoch: 0,
    };

    #[test]
    fn identity_survives_and_contradictions_are_refused() {
        let tmp = tempfile::tempdir().expect("tmp");
        let path = tmp.path().join("a/b");
        let mut dir = DataDir::open(&path, "storage-1").expect("fresh");
        let uuid = dir.uuid();
        assert_eq!(dir.membership(), None);
        dir.join(MEMBER).expect("first");
        drop(dir);
        let mut dir = DataDir::open(&path, "renamed").expect("again");
        assert_eq!((dir.uuid(), dir.membership()), (uuid, Some(MEMBER)));
        let other = Membership {
            cluster: ClusterId([2; 16]),
            ..MEMBER
        };
        assert!(matches!(
            dir.join(other),
            Err(DataDirError::OtherCluster { .. })
        ));
        let other = Membership {
            node: NodeId(5),
            ..MEMBER
        };
        assert!(matches!(
            dir.join(other),
            Err(DataDirError::OtherNode { .. })
        ));
        assert!(matches!(
            DataDir::open(&path, "second"),
            Err(DataDirError::Locked { .. })
        ));
        // Restored metadata may assign another number; the old membership is refused from then on.
        let restored = Membership {
            node: NodeId(9),
            epoch: 3,
            ..MEMBER
        };
        dir.join(restored).expect("a later epoch");
        assert!(matches!(
            dir.join(MEMBER),
            Err(DataDirError::FormerMetadata { .. })
        ));
        remember_metadata(&path, &["h:1".into(), "nonsense".into(), "h:2".into()])
            .expect("written");
        drop(dir);
        let dir = DataDir::open(&path, "again").expect("again");
        assert_eq!(
            (dir.membership(), metadata(&path)),
            (Some(restored), vec!["h:1".to_owned(), "h:2".to_owned()])
        );
    }

    #[test]
    fn foreign_directories_are_refused_untouched() {
        let tmp = tempfile::tempdir().expect("tmp");
        fs::write(tmp.path().join("holiday.jpg"), b"x").expect("write");
        assert!(matches!(
            DataDir::open(tmp.path(), "s"),
            Err(DataDirError::Foreign { .. })
        ));
        assert_eq!(fs::read_dir(tmp.path()).expect("list").count(), 1);
    }

    #[test]
    fn other_kinds_and_damage_are_refused() {
        for (text, expected) in [
            ("kind = \"meta\"\nraft_id = 1\n", "belongs to a meta node"),
            ("kind = 7", "damaged"),
            ("name = \"x\"", "damaged"),
            (
                "kind = \"storage\"\nformat = 9\nnode_uuid = \"\"\nname = \"\"\n",
                "format 9",
            ),
            (
                "kind = \"storage\"\nformat = 2\nnode_uuid = \"zz\"\nname = \"\"\n",
                "damaged",
            ),
        ] {
            let tmp = tempfile::tempdir().expect("tmp");
            fs::write(tmp.path().join(IDENTITY), text).expect("write");
            let error = DataDir::open(tmp.path(), "s")
                .expect_err("refused")
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_root_of_a_file_system_is_fresh() {
        let tmp = tempfile::tempdir().expect("tmp");
        fs::create_dir(tmp.path().join("lost+found")).expect("mkdir");
        assert!(DataDir::open(tmp.path(), "s").is_ok());
    }
}
