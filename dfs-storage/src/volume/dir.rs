//! The data directory of one volume: its identity file, its lock and the health probe.
//!
//! ```text
//! DIR/IDENTITY   TOML: kind, format, cluster id, node uuid, id and name, volume uuid,
//!                metadata epoch, and the mount point of each of the node's volumes
//! DIR/METADATA   last known addresses of the metadata nodes, one per line (a hint)
//! DIR/LOCK       locked while a process uses the directory
//! DIR/PROBE      rewritten periodically to test that writes succeed
//! DIR/chunks, DIR/tmp   see engine::file_per_chunk
//! ```
//!
//! The node uuid is written before the first registration. A node that crashes after registering
//! but before saving its id therefore registers again with the same uuid and receives the same id.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use dfs_common::{ClusterId, NodeId, Uuid, error::is_resource_exhausted};
use dfs_daemon::{atomic_file, failpoint::{self, Failpoint}};
use serde::{Deserialize, Serialize};

use crate::engine::statvfs;

const IDENTITY: &str = "IDENTITY";
const METADATA: &str = "METADATA";
/// Rewritten periodically to test that writes succeed.
const PROBE: &str = "PROBE";
const KIND: &str = "storage";
const FORMAT: u32 = 2;
/// Entries allowed in a new directory: leftovers of an interrupted first start, `lost+found`, and
/// files written to the mount point while the disk was being unmounted.
const HARMLESS: [&str; 6] = [
    "LOCK",
    "IDENTITY",
    "IDENTITY.tmp",
    "lost+found",
    METADATA,
    "SCRUB",
];

/// An error that prevents the use of a data directory.
#[derive(Debug, thiserror::Error)]
pub enum VolumeDirError {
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
    /// The directory is configured more than once.
    #[error("data directory {path} is listed twice in --data-dir: list each directory once")]
    Duplicate {
        /// The directory.
        path: PathBuf,
    },
    /// The directory is an empty mount point: its disk is not mounted.
    #[error(
        "data directory {path} is empty because no disk is mounted at {mount}: mount the disk \
         (a new disk also requires a restart). If the disk is permanently lost, mount a new \
         one there, or remove it from /etc/fstab and start the node once without this \
         directory"
    )]
    NotMounted {
        /// The directory.
        path: PathBuf,
        /// The expected mount point.
        mount: PathBuf,
    },
    /// The process lacks permission to use the directory.
    #[error(
        "cannot use data directory {path}: {source}. Change its owner to the user that runs \
         the node (chown -R); if it is new, restart the node afterwards"
    )]
    PermissionDenied {
        /// The directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The directory belongs to a different node than the other configured directories.
    #[error(
        "data directory {path} belongs to storage node {theirs}, but {other} belongs to \
         {ours}: remove one of them from --data-dir"
    )]
    OtherOwner {
        /// The directory.
        path: PathBuf,
        /// The directory that determined the identity of this node.
        other: PathBuf,
        /// Node name in `other`.
        ours: String,
        /// Node name in `path`.
        theirs: String,
    },
    /// The directory is a copy of another configured directory.
    #[error(
        "data directory {path} is a copy of {other} (both are disk {disk}): remove one of \
         them from --data-dir and delete the copy, which becomes stale with the first write"
    )]
    Copied {
        /// The directory.
        path: PathBuf,
        /// The conflicting directory.
        other: PathBuf,
        /// The volume id that both have.
        disk: Uuid,
    },
    /// The directory belongs to a different cluster than the other configured directories.
    #[error(
        "data directory {path} belongs to cluster {theirs}, but {other} belongs to cluster \
         {ours}: remove one of them from --data-dir"
    )]
    MixedClusters {
        /// The directory.
        path: PathBuf,
        /// The conflicting directory.
        other: PathBuf,
        /// Cluster id in `other`.
        ours: String,
        /// Cluster id in `path`.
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
    /// The directory belongs to a different cluster than the metadata nodes.
    #[error(
        "data directory {path} belongs to cluster {ours}, but the metadata nodes belong to \
         cluster {theirs}: check --meta, or use an empty --data-dir"
    )]
    OtherCluster {
        /// The directory.
        path: PathBuf,
        /// Cluster id in the identity file.
        ours: String,
        /// Cluster id of the metadata nodes.
        theirs: String,
    },
    /// The metadata nodes have an older epoch than the identity file.
    #[error(
        "data directory {path} has metadata epoch {ours}, but the metadata nodes have epoch \
         {theirs}: they were replaced by a restore or rescue. Stop them and check --meta. If \
         there are no other metadata nodes, a clock was wrong during the restore: stop one \
         and run `dfs-meta rescue --epoch-above {ours}` on it"
    )]
    StaleMetadata {
        /// The directory.
        path: PathBuf,
        /// Epoch in the identity file.
        ours: u64,
        /// Epoch of the metadata nodes.
        theirs: u64,
    },
    /// The metadata leader assigned a different node id than the identity file has.
    #[error(
        "data directory {path} has node id {ours}, but the cluster assigned id {theirs}: the \
         metadata was reset or the directory was copied; use an empty --data-dir"
    )]
    OtherNode {
        /// The directory.
        path: PathBuf,
        /// Node id in the identity file.
        ours: NodeId,
        /// Node id assigned by the leader.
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

/// The reason that a health probe of a volume failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProbeError {
    /// The directory is missing, was replaced, or is read-only. This condition is permanent.
    Permanent(String),
    /// The file system is full, which does not count as a disk failure.
    Full,
    /// The process is out of file descriptors or memory, so the probe is inconclusive.
    Inconclusive,
    /// An I/O error that may be transient.
    Transient(String),
}

impl ProbeError {
    pub(crate) fn classify(error: &io::Error) -> Self {
        match error.raw_os_error() {
            _ if atomic_file::is_full(error) => Self::Full,
            Some(libc::EROFS) => Self::Permanent("the file system is read-only".into()),
            Some(libc::ENOENT | libc::ENOTDIR | libc::ENODEV | libc::ENXIO | libc::ESTALE) => {
                Self::Permanent(error.to_string())
            }
            _ if is_resource_exhausted(error) => Self::Inconclusive,
            _ => Self::Transient(error.to_string()),
        }
    }
}

/// The cluster and id of a node, known after its first registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeMembership {
    /// Cluster id.
    pub cluster: ClusterId,
    /// Node id within the cluster.
    pub node: NodeId,
    /// Metadata epoch; increases when the metadata is restored or rescued.
    pub epoch: u64,
}

/// The locked and initialized data directory of a volume.
#[derive(Debug)]
pub struct VolumeDir {
    path: PathBuf,
    uuid: Uuid,
    volume_id: Uuid,
    name: String,
    membership: Option<NodeMembership>,
    mounts: MountPoints,
    _lock: atomic_file::DirLock,
}

/// Maps each data directory of a node to the mount point of its file system.
pub(crate) type MountPoints = BTreeMap<String, String>;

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
    mounts: MountPoints,
}

#[derive(Deserialize)]
struct Kind {
    kind: Option<String>,
}

impl VolumeDir {
    /// Locks the directory `path`, creating and initializing it if it is new.
    ///
    /// # Errors
    /// The directory cannot be used; the error says what to do.
    pub fn open(path: &Path, name: &str) -> Result<Self, VolumeDirError> {
        let locked = LockedDir::create(path)?;
        let uuid = locked
            .identity
            .as_ref()
            .map_or_else(Uuid::random, |identity| identity.uuid);
        let membership = locked
            .identity
            .as_ref()
            .and_then(|identity| identity.membership);
        locked.into_dir(uuid, name, membership)
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the uuid of the node.
    #[must_use]
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// Returns the uuid of the volume.
    #[must_use]
    pub fn volume_id(&self) -> Uuid {
        self.volume_id
    }

    /// Returns the membership, if the node has registered before.
    #[must_use]
    pub fn membership(&self) -> Option<NodeMembership> {
        self.membership
    }

    /// Saves the membership that a registration returned.
    ///
    /// # Errors
    /// The membership conflicts with the identity file, or the file cannot be written.
    pub fn save_membership(&mut self, membership: NodeMembership) -> Result<(), VolumeDirError> {
        match self.membership {
            Some(ours) if ours.cluster != membership.cluster => Err(VolumeDirError::OtherCluster {
                path: self.path.clone(),
                ours: ours.cluster.to_string(),
                theirs: membership.cluster.to_string(),
            }),
            Some(ours) if ours.epoch > membership.epoch => Err(VolumeDirError::StaleMetadata {
                path: self.path.clone(),
                ours: ours.epoch,
                theirs: membership.epoch,
            }),
            Some(ours) if ours == membership => Ok(()),
            Some(ours) if ours.epoch == membership.epoch => Err(VolumeDirError::OtherNode {
                path: self.path.clone(),
                ours: ours.node,
                theirs: membership.node,
            }),
            // Restored metadata does not know a node that was added after the backup, and assigns
            // it a new id.
            _ => {
                self.write_identity(Some(membership))?;
                self.membership = Some(membership);
                Ok(())
            }
        }
    }

    fn write_identity(&self, membership: Option<NodeMembership>) -> Result<(), VolumeDirError> {
        let path = self.path.join(IDENTITY);
        let file = IdentityFile {
            kind: KIND.into(),
            format: FORMAT,
            node_uuid: self.uuid.to_string(),
            disk_uuid: Some(self.volume_id.to_string()),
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
        // A full volume must remain usable for reads and deletes, so tolerate the failure if only
        // the name or the mount points changed.
        let is_detail = toml::from_str(&present).is_ok_and(|present| {
            toml::to_string(&IdentityFile {
                name: self.name.clone(),
                mounts: self.mounts.clone(),
                ..present
            })
            .is_ok_and(|present| present == text)
        });
        if is_detail {
            tracing::warn!(path = %path.display(), error = %source, "cannot save the node name and mount points");
            return Ok(());
        }
        Err(VolumeDirError::Io {
            action: "write",
            path,
            source,
        })
    }
}

/// Reads the last known addresses of the metadata nodes from `dir`. Errors are ignored because the
/// configured addresses are always available.
#[must_use]
pub fn load_meta_addresses(dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(dir.join(METADATA)).unwrap_or_default();
    text.lines()
        .map(str::to_owned)
        .filter(|line| dfs_rpc::transport::check_address(line).is_ok())
        .collect()
}

/// Saves the addresses of the metadata nodes in `dir`.
///
/// # Errors
/// The file cannot be written.
pub fn save_meta_addresses(dir: &Path, addresses: &[String]) -> Result<(), VolumeDirError> {
    let text: String = addresses
        .iter()
        .map(|address| format!("{address}\n"))
        .collect();
    write_file(dir, METADATA, text.as_bytes()).map_err(|source| VolumeDirError::Io {
        action: "write",
        path: dir.join(METADATA),
        source,
    })
}

/// Atomically and durably replaces a small file in the data directory `dir`. If the disk is full,
/// deletes the probe file to free a block; the next probe recreates it.
///
/// # Errors
/// The file cannot be written. The old content remains.
pub(crate) fn write_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let write = || atomic_file::write_file(&dir.join(name), bytes);
    match write() {
        Err(error) if atomic_file::is_full(&error) => {
            atomic_file::remove_file(&dir.join(PROBE)).and_then(|()| write())
        }
        written => written,
    }
}

/// Checks that `dir` still contains the given volume and is not read-only. If `write` is set, also
/// writes and syncs the probe file.
///
/// # Errors
/// See [`ProbeError`].
pub fn probe(dir: &Path, disk: Uuid, write: bool) -> Result<(), ProbeError> {
    let path = dir.join(IDENTITY);
    let failed = |error: io::Error| ProbeError::classify(&error);
    match read_identity(dir) {
        Ok(Some(identity)) if identity.volume_id == Some(disk) => {}
        Ok(Some(_)) => {
            return Err(ProbeError::Permanent(
                "a different disk is mounted in its place".into(),
            ));
        }
        Ok(None) => {
            return Err(ProbeError::Permanent(format!(
                "{} no longer exists",
                path.display()
            )));
        }
        Err(VolumeDirError::Io { source, .. }) => return Err(failed(source)),
        Err(error) => return Err(ProbeError::Permanent(error.to_string())),
    }
    if statvfs(dir).map_err(failed)?.f_flag & libc::ST_RDONLY != 0 {
        return Err(ProbeError::classify(&io::Error::from_raw_os_error(
            libc::EROFS,
        )));
    }
    if !write {
        return Ok(());
    }
    // Write and sync through one descriptor, because another thread may delete the file to free
    // space.
    let write = |mut file: fs::File| {
        file.write_all(disk.to_string().as_bytes())
            .and_then(|()| file.sync_all())
    };
    fs::File::create(dir.join(PROBE))
        .and_then(write)
        .map_err(failed)
}

/// Refuses a directory with files but no identity, before anything is written to it.
fn check_foreign(path: &Path) -> Result<(), VolumeDirError> {
    let identity = path.join(IDENTITY);
    // An identity that cannot be examined is there: the disk is damaged, not foreign.
    if identity.try_exists().map_err(|source| VolumeDirError::Io {
        action: "look at",
        path: identity,
        source,
    })? {
        return Ok(());
    }
    let failed = |source| VolumeDirError::Io {
        action: "list data directory",
        path: path.into(),
        source,
    };
    for entry in fs::read_dir(path).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if !HARMLESS.iter().any(|harmless| name == *harmless) {
            return Err(VolumeDirError::Foreign {
                path: path.into(),
                found: name.to_string_lossy().into_owned(),
            });
        }
    }
    Ok(())
}

/// The content of a volume's identity file.
#[derive(Debug)]
pub(crate) struct VolumeIdentity {
    pub(crate) uuid: Uuid,
    pub(crate) volume_id: Option<Uuid>,
    pub(crate) name: String,
    pub(crate) membership: Option<NodeMembership>,
    pub(crate) mounts: MountPoints,
}

/// A locked data directory and its identity, which is `None` for a new directory. Only the lock
/// file has been written.
#[derive(Debug)]
pub(crate) struct LockedDir {
    pub(crate) path: PathBuf,
    pub(crate) identity: Option<VolumeIdentity>,
    /// The mount points to write to the identity file.
    pub(crate) mounts: MountPoints,
    lock: atomic_file::DirLock,
}

impl LockedDir {
    /// Locks `path`, creating it if it does not exist.
    ///
    /// # Errors
    /// The directory cannot be used; the error says what to do.
    pub(crate) fn create(path: &Path) -> Result<Self, VolumeDirError> {
        let failed = |source| VolumeDirError::Io {
            action: "create data directory",
            path: path.into(),
            source,
        };
        atomic_file::create_dir_all(path).map_err(failed)?;
        Self::open(path)
    }

    /// Locks `path`, which must exist.
    ///
    /// # Errors
    /// See [`LockedDir::create`].
    pub(crate) fn open(path: &Path) -> Result<Self, VolumeDirError> {
        let failed = |source| VolumeDirError::Io {
            action: "lock data directory",
            path: path.into(),
            source,
        };
        check_foreign(path)?;
        let lock = atomic_file::lock_dir(path).map_err(failed)?;
        let lock = lock.ok_or_else(|| VolumeDirError::Locked { path: path.into() })?;
        let not_private = |source| VolumeDirError::Io {
            action: "set mode 0700 on",
            path: path.into(),
            source,
        };
        atomic_file::make_private(path).map_err(not_private)?;
        let identity = read_identity(path)?;
        let mounts = identity
            .as_ref()
            .map(|identity| identity.mounts.clone())
            .unwrap_or_default();
        Ok(Self {
            path: path.into(),
            identity,
            mounts,
            lock,
        })
    }

    /// Writes the identity file for the node `uuid`.
    ///
    /// # Errors
    /// The identity file cannot be written.
    pub(crate) fn into_dir(
        self,
        uuid: Uuid,
        name: &str,
        membership: Option<NodeMembership>,
    ) -> Result<VolumeDir, VolumeDirError> {
        // A process that started before a metadata restore may still have the old epoch, and must
        // not overwrite a newer one.
        let is_later = |seen: &NodeMembership| {
            membership
                .is_some_and(|given| seen.cluster == given.cluster && seen.epoch > given.epoch)
        };
        let seen = self
            .identity
            .as_ref()
            .and_then(|identity| identity.membership);
        let membership = seen.filter(is_later).or(membership);
        let disk = self
            .identity
            .and_then(|identity| identity.volume_id)
            .unwrap_or_else(Uuid::random);
        let dir = VolumeDir {
            path: self.path,
            uuid,
            volume_id: disk,
            name: name.into(),
            membership,
            mounts: self.mounts,
            _lock: self.lock,
        };
        dir.write_identity(membership)?;
        failpoint::hit(Failpoint::IdentityWritten);
        Ok(dir)
    }
}

/// Reads the identity of `path` without writing to the directory. Returns `None` for a new
/// directory.
///
/// # Errors
/// The directory contains foreign files, or its identity file cannot be read.
pub(crate) fn identify(path: &Path) -> Result<Option<VolumeIdentity>, VolumeDirError> {
    check_foreign(path)?;
    read_identity(path)
}

fn read_identity(dir: &Path) -> Result<Option<VolumeIdentity>, VolumeDirError> {
    let path = dir.join(IDENTITY);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(VolumeDirError::Io {
                action: "read",
                path,
                source,
            });
        }
    };
    let damaged = |reason: String| VolumeDirError::Damaged {
        path: path.clone(),
        reason,
    };
    // The kind is checked first, because the files of other kinds have other fields.
    let kind: Kind = toml::from_str(&text).map_err(|e| damaged(e.message().into()))?;
    match kind.kind {
        Some(kind) if kind == KIND => {}
        Some(kind) => {
            return Err(VolumeDirError::OtherKind {
                path: dir.into(),
                kind,
            });
        }
        None => return Err(damaged("no kind in it".into())),
    }
    let file: IdentityFile = toml::from_str(&text).map_err(|e| damaged(e.message().into()))?;
    if file.format != FORMAT {
        return Err(VolumeDirError::Format {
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
            Some(NodeMembership {
                cluster,
                node: NodeId(node),
                epoch: file.epoch,
            })
        }
        (None, None) => None,
        _ => {
            return Err(damaged(
                "cluster_id and node_id must be set together".into(),
            ));
        }
    };
    Ok(Some(VolumeIdentity {
        uuid,
        volume_id: disk,
        name: file.name,
        membership,
        mounts: file.mounts,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: NodeMembership = NodeMembership {
        cluster: ClusterId([1; 16]),
        node: NodeId(4),
        epoch: 0,
    };

    #[test]
    fn identity_persists_and_conflicts_are_rejected() {
        let tmp = tempfile::tempdir().expect("tmp");
        let path = tmp.path().join("a/b");
        let mut dir = VolumeDir::open(&path, "storage-1").expect("fresh");
        let uuid = dir.uuid();
        assert_eq!(dir.membership(), None);
        dir.save_membership(MEMBER).expect("first");
        drop(dir);
        let mut dir = VolumeDir::open(&path, "renamed").expect("again");
        assert_eq!((dir.uuid(), dir.membership()), (uuid, Some(MEMBER)));
        let other = NodeMembership {
            cluster: ClusterId([2; 16]),
            ..MEMBER
        };
        assert!(matches!(
            dir.save_membership(other),
            Err(VolumeDirError::OtherCluster { .. })
        ));
        let other = NodeMembership {
            node: NodeId(5),
            ..MEMBER
        };
        assert!(matches!(
            dir.save_membership(other),
            Err(VolumeDirError::OtherNode { .. })
        ));
        assert!(matches!(
            VolumeDir::open(&path, "second"),
            Err(VolumeDirError::Locked { .. })
        ));
        // Restored metadata may assign a new id. The old membership is rejected afterwards.
        let restored = NodeMembership {
            node: NodeId(9),
            epoch: 3,
            ..MEMBER
        };
        dir.save_membership(restored).expect("a later epoch");
        assert!(matches!(
            dir.save_membership(MEMBER),
            Err(VolumeDirError::StaleMetadata { .. })
        ));
        save_meta_addresses(&path, &["h:1".into(), "nonsense".into(), "h:2".into()])
            .expect("written");
        drop(dir);
        let dir = VolumeDir::open(&path, "again").expect("again");
        assert_eq!(
            (dir.membership(), load_meta_addresses(&path)),
            (Some(restored), vec!["h:1".to_owned(), "h:2".to_owned()])
        );
    }

    #[test]
    fn foreign_directory_is_rejected_without_writes() {
        let tmp = tempfile::tempdir().expect("tmp");
        fs::write(tmp.path().join("holiday.jpg"), b"x").expect("write");
        assert!(matches!(
            VolumeDir::open(tmp.path(), "s"),
            Err(VolumeDirError::Foreign { .. })
        ));
        assert_eq!(fs::read_dir(tmp.path()).expect("list").count(), 1);
    }

    #[test]
    fn wrong_kind_and_corrupt_identity_are_rejected() {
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
            let error = VolumeDir::open(tmp.path(), "s")
                .expect_err("refused")
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn lost_and_found_is_allowed_in_new_directory() {
        let tmp = tempfile::tempdir().expect("tmp");
        fs::create_dir(tmp.path().join("lost+found")).expect("mkdir");
        assert!(VolumeDir::open(tmp.path(), "s").is_ok());
    }
}
