//! The data directory of one volume: its layout and its identity file.
//!
//! ```text
//! DIR/IDENTITY   TOML: kind, format, cluster id, node uuid, id and name, volume uuid,
//!                cluster epoch, and the mount point of each of the node's volumes
//! DIR/METADATA   last known addresses of the metadata nodes, one per line (a hint)
//! DIR/TIMELINE   how far the metadata had advanced: epoch, proposer and log index
//! DIR/LOCK       locked while a process uses the directory
//! DIR/PROBE      rewritten periodically to test that writes succeed
//! DIR/chunks, DIR/tmp   see engine::file_store
//! DIR/segments   see engine::segment
//! ```
//!
//! The `TIMELINE` file has the latest position in the metadata's Raft log that the node has seen. A
//! metadata leader that does not know this position was started from old data.
//!
//! The node uuid is written before the first registration. A node that crashes after registering
//! but before saving its id therefore registers again with the same uuid and receives the same id.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};
use dfs_process::data_dir::{self, AsText, DataDir, DataDirError};
use dfs_proto::v1::TimelinePosition;
use dfs_types::{ClusterId, NodeId, Uuid};
use serde::{Deserialize, Serialize};

const METADATA: &str = "METADATA";
const TIMELINE: &str = "TIMELINE";
/// Rewritten by write probes.
pub(super) const PROBE_FILE: &str = "PROBE";

/// An error that prevents the use of a data directory.
#[derive(Debug, thiserror::Error)]
pub enum VolumeDirError {
    /// The directory cannot be locked, or one of its files cannot be read or written.
    #[error(transparent)]
    Dir(#[from] DataDirError),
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
        ours: ClusterId,
        /// Cluster id in `path`.
        theirs: ClusterId,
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
        ours: ClusterId,
        /// Cluster id of the metadata nodes.
        theirs: ClusterId,
    },
    /// The metadata nodes have an older epoch than the identity file.
    #[error(
        "data directory {path} has cluster epoch {ours}, but the metadata nodes have epoch \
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
}

/// The cluster and id of a node, known after its first registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeMembership {
    /// Cluster id.
    pub cluster: ClusterId,
    /// Node id within the cluster.
    pub node: NodeId,
    /// Cluster epoch; increases when the metadata is restored or rescued.
    pub epoch: u64,
}

/// Maps each data directory of a node to the mount point of its file system.
pub(crate) type MountPoints = BTreeMap<String, String>;

/// The content of a volume's identity file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct VolumeIdentity {
    node_uuid: AsText<Uuid>,
    volume_uuid: AsText<Uuid>,
    name: String,
    membership: Option<MembershipTable>,
    mounts: MountPoints,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct MembershipTable {
    cluster_id: AsText<ClusterId>,
    node_id: u32,
    epoch: u64,
}

impl From<NodeMembership> for MembershipTable {
    fn from(membership: NodeMembership) -> Self {
        Self {
            cluster_id: AsText(membership.cluster),
            node_id: membership.node.0,
            epoch: membership.epoch,
        }
    }
}

impl data_dir::Identity for VolumeIdentity {
    const KIND: &'static str = "storage";
    const FORMAT: u32 = 6;
    const RECOVERY_HINT: &'static str =
        "restore it from a backup, or remove the directory and let repair refill the node";
    // Files that a directory without an identity file may contain and still count as empty. The
    // node may write them to the bare mount point while the disk is being unmounted.
    const ALLOWED_FILES: &'static [&'static str] = &[METADATA, TIMELINE, "SCRUB"];
}

impl VolumeIdentity {
    pub(crate) fn node_uuid(&self) -> Uuid {
        self.node_uuid.0
    }

    pub(crate) fn volume_id(&self) -> Uuid {
        self.volume_uuid.0
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn membership(&self) -> Option<NodeMembership> {
        self.membership.map(|table| NodeMembership {
            cluster: table.cluster_id.0,
            node: NodeId(table.node_id),
            epoch: table.epoch,
        })
    }

    pub(crate) fn mounts(&self) -> &MountPoints {
        &self.mounts
    }
}

/// A locked data directory to which only the lock file has been written.
#[derive(Debug)]
pub(crate) struct LockedDir {
    dir: DataDir<VolumeIdentity>,
    identity: Option<VolumeIdentity>,
    /// If set, replaces the mount points in the identity file.
    mounts: Option<MountPoints>,
}

impl LockedDir {
    /// Locks `path`, creating it if it does not exist.
    pub(crate) fn create(path: &Path) -> Result<Self, DataDirError> {
        DataDir::create(path).map(Self::new)
    }

    /// Locks `path`, which must exist.
    pub(crate) fn open(path: &Path) -> Result<Self, DataDirError> {
        DataDir::open(path).map(Self::new)
    }

    fn new((dir, identity): (DataDir<VolumeIdentity>, Option<VolumeIdentity>)) -> Self {
        Self {
            dir,
            identity,
            mounts: None,
        }
    }

    /// Returns the existing identity, or `None` for a new directory.
    pub(crate) fn identity(&self) -> Option<&VolumeIdentity> {
        self.identity.as_ref()
    }

    /// Sets the mount points that [`LockedDir::into_dir`] records.
    pub(crate) fn set_mounts(&mut self, mounts: MountPoints) {
        self.mounts = Some(mounts);
    }

    /// Writes the identity file for the node `uuid`, unless it is up to date.
    pub(crate) fn into_dir(
        self,
        uuid: Uuid,
        name: &str,
        membership: Option<NodeMembership>,
    ) -> Result<VolumeDir, VolumeDirError> {
        let old = self.identity.as_ref();
        let membership = match (old.and_then(VolumeIdentity::membership), membership) {
            // A process that started before a metadata restore may still have the old epoch, and
            // must not overwrite a newer one.
            (Some(saved), Some(given))
                if saved.cluster == given.cluster && saved.epoch > given.epoch =>
            {
                Some(saved)
            }
            (_, given) => given,
        };
        let mounts = self.mounts.or_else(|| old.map(|old| old.mounts.clone()));
        let identity = VolumeIdentity {
            node_uuid: AsText(uuid),
            volume_uuid: AsText(old.map_or_else(Uuid::random, VolumeIdentity::volume_id)),
            name: name.to_owned(),
            membership: membership.map(Into::into),
            mounts: mounts.unwrap_or_default(),
        };
        if old != Some(&identity)
            && let Err(error) = write_identity(&self.dir, &identity)
        {
            // A full or read-only volume must remain usable, so tolerate the failure if
            // only the name or the mount points changed.
            let is_optional = old.is_some_and(|old| {
                old.node_uuid == identity.node_uuid && old.membership == identity.membership
            });
            if !is_optional {
                return Err(error.into());
            }
            tracing::warn!(%error, "cannot save the node name and mount points");
        }
        failpoint::hit(Failpoint::IdentityWritten);
        Ok(VolumeDir {
            dir: self.dir,
            identity,
        })
    }
}

/// The locked and initialized data directory of a volume.
#[derive(Debug)]
pub struct VolumeDir {
    dir: DataDir<VolumeIdentity>,
    identity: VolumeIdentity,
}

impl VolumeDir {
    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns whether the file system was read-only when the directory was opened.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.dir.is_read_only()
    }

    /// Returns the uuid of the volume.
    #[must_use]
    pub fn volume_id(&self) -> Uuid {
        self.identity.volume_id()
    }

    /// Returns the membership, if the node has registered before.
    #[must_use]
    pub fn membership(&self) -> Option<NodeMembership> {
        self.identity.membership()
    }

    /// Saves the membership that a registration returned.
    ///
    /// # Errors
    /// The membership conflicts with the identity file, or the file cannot be written.
    pub fn save_membership(&mut self, membership: NodeMembership) -> Result<(), VolumeDirError> {
        let path = self.path().to_owned();
        match self.membership() {
            Some(ours) if ours.cluster != membership.cluster => Err(VolumeDirError::OtherCluster {
                path,
                ours: ours.cluster,
                theirs: membership.cluster,
            }),
            Some(ours) if ours.epoch > membership.epoch => Err(VolumeDirError::StaleMetadata {
                path,
                ours: ours.epoch,
                theirs: membership.epoch,
            }),
            Some(ours) if ours == membership => Ok(()),
            Some(ours) if ours.epoch == membership.epoch => Err(VolumeDirError::OtherNode {
                path,
                ours: ours.node,
                theirs: membership.node,
            }),
            // Restored metadata does not know a node that was added after the backup, and assigns
            // it a new id.
            _ => {
                let identity = VolumeIdentity {
                    membership: Some(membership.into()),
                    ..self.identity.clone()
                };
                write_identity(&self.dir, &identity)?;
                self.identity = identity;
                Ok(())
            }
        }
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
pub fn save_meta_addresses(dir: &Path, addresses: &[String]) -> Result<(), DataDirError> {
    let text: String = addresses
        .iter()
        .map(|address| format!("{address}\n"))
        .collect();
    write_file(dir, METADATA, text.as_bytes())
        .map_err(|source| DataDirError::io("write", &dir.join(METADATA), source))
}

/// Reads the position in the `TIMELINE` file of `dir`. Returns `None` if there is no such file. A
/// damaged file is logged and ignored, because the other volumes and nodes save the position too.
pub(crate) fn load_timeline_position(dir: &Path) -> Option<TimelinePosition> {
    let path = dir.join(TIMELINE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the timeline position");
            return None;
        }
    };
    let numbers: Result<Vec<u64>, _> = text.split_whitespace().map(str::parse).collect();
    let Ok(&[epoch, proposer, index]) = numbers.as_deref() else {
        tracing::warn!(path = %path.display(), "ignoring a damaged timeline position");
        return None;
    };
    Some(TimelinePosition {
        epoch,
        proposer,
        index,
    })
}

/// Durably saves a timeline position in `dir`.
pub(crate) fn save_timeline_position(
    dir: &Path,
    position: TimelinePosition,
) -> Result<(), DataDirError> {
    let TimelinePosition {
        epoch,
        proposer,
        index,
    } = position;
    write_file(
        dir,
        TIMELINE,
        format!("{epoch} {proposer} {index}\n").as_bytes(),
    )
    .map_err(|source| DataDirError::io("write", &dir.join(TIMELINE), source))
}

/// Atomically and durably replaces a small file in the data directory `dir`, even on a full disk.
pub(crate) fn write_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    match atomic_file::write_file(&path, bytes) {
        Err(error) if atomic_file::is_full(&error) => {
            free_spare_block(dir)?;
            atomic_file::write_file(&path, bytes)
        }
        result => result,
    }
}

/// Replaces the identity file, even on a full disk.
fn write_identity(
    dir: &DataDir<VolumeIdentity>,
    identity: &VolumeIdentity,
) -> Result<(), DataDirError> {
    match dir.write_identity(identity) {
        Err(error) if error.is_full() => {
            free_spare_block(dir.path())
                .map_err(|source| DataDirError::io("free space in", dir.path(), source))?;
            dir.write_identity(identity)
        }
        result => result,
    }
}

/// Deletes the probe file to make room for one small file. The next probe recreates it.
fn free_spare_block(dir: &Path) -> io::Result<()> {
    atomic_file::remove_file(&dir.join(PROBE_FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: NodeMembership = NodeMembership {
        cluster: ClusterId([1; 16]),
        node: NodeId(4),
        epoch: 0,
    };

    fn open(path: &Path, name: &str) -> Result<VolumeDir, VolumeDirError> {
        let mut dirs = crate::volume::node_dirs::NodeDirs::open(&[path.into()], name)?.dirs;
        dirs.remove(0).1
    }

    #[test]
    fn identity_persists_and_conflicts_are_rejected() {
        let tmp = tempfile::tempdir().expect("tmp");
        let path = tmp.path().join("a/b");
        let mut dir = open(&path, "storage-1").expect("fresh");
        let uuid = dir.identity.node_uuid();
        assert_eq!(dir.membership(), None);
        dir.save_membership(MEMBER).expect("first");
        drop(dir);
        let mut dir = open(&path, "renamed").expect("reopens");
        assert_eq!(
            (dir.identity.node_uuid(), dir.membership()),
            (uuid, Some(MEMBER))
        );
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
            open(&path, "second"),
            Err(VolumeDirError::Dir(DataDirError::Locked { .. }))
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
        let dir = open(&path, "again").expect("reopens");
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
            open(tmp.path(), "s"),
            Err(VolumeDirError::Dir(DataDirError::Foreign { .. }))
        ));
        assert_eq!(fs::read_dir(tmp.path()).expect("list").count(), 1);
    }

    #[test]
    fn wrong_kind_and_corrupt_identity_are_rejected() {
        for (text, expected) in [
            (
                "kind = \"metadata\"\nformat = 2\n",
                "belongs to a metadata node",
            ),
            ("kind = 7", "damaged"),
            ("name = \"x\"", "damaged"),
            (
                "kind = \"storage\"\nformat = 9\nnode_uuid = \"\"\nname = \"\"\n",
                "format 9",
            ),
            (
                "kind = \"storage\"\nformat = 6\nnode_uuid = \"zz\"\nname = \"\"\n",
                "damaged",
            ),
        ] {
            let tmp = tempfile::tempdir().expect("tmp");
            fs::write(tmp.path().join(data_dir::IDENTITY_FILE), text).expect("write");
            let error = open(tmp.path(), "s").expect_err("rejected").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn lost_and_found_is_allowed_in_new_directory() {
        let tmp = tempfile::tempdir().expect("tmp");
        fs::create_dir(tmp.path().join("lost+found")).expect("mkdir");
        assert!(open(tmp.path(), "s").is_ok());
    }
}
