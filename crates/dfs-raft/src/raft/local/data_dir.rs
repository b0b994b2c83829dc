//! The data directory: its identity file and its exclusive lock.
//!
//! ```text
//! DIR/IDENTITY                 identity file (TOML)
//! DIR/LOCK                     locked while a process uses the directory
//! DIR/raft, DIR/store          see the modules wal and store
//! ```

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use dfs_process::data_dir::{self, AsText};
use dfs_types::ClusterId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::raft::settings::{Member, millis};

/// The directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The directory cannot be locked, or its identity file cannot be read or written.
    #[error(transparent)]
    Dir(#[from] data_dir::DataDirError),
    /// The directory belongs to another node.
    #[error(
        "data directory {path} belongs to metadata node {ours:?} (raft id {ours_id}), but \
         this node is {theirs:?} (raft id {theirs_id}): check --name and --data-dir"
    )]
    OtherNode {
        /// The data directory of this process.
        path: PathBuf,
        /// Node name in the identity file.
        ours: String,
        /// Raft id in the identity file.
        ours_id: u64,
        /// Name of this process.
        theirs: String,
        /// Id of this process.
        theirs_id: u64,
    },
    /// The directory belongs to another cluster.
    #[error(
        "data directory {path} belongs to cluster {ours}, but {peer} is in cluster \
         {theirs}: check --peers and --data-dir"
    )]
    OtherCluster {
        /// The data directory of this process.
        path: PathBuf,
        /// The cluster id in the identity file.
        ours: ClusterId,
        /// The peer's cluster id.
        theirs: ClusterId,
        /// Name and address of the peer.
        peer: String,
    },
    /// The node was removed from the cluster.
    #[error(
        "data directory {path} belongs to metadata node {name:?}, which was removed from its \
         cluster and must not rejoin with stale data. To make this machine a member again, \
         move the directory away, start the node with --join, and run `dfsctl meta add {name} \
         HOST:PORT`"
    )]
    Removed {
        /// The data directory of this process.
        path: PathBuf,
        /// Name of this node.
        name: String,
    },
    /// The log in the directory has diverged from the leader's, because one of the two nodes was
    /// started from an old copy of its data.
    #[error(
        "data directory {path} holds another metadata history than the leader: one of them was \
         started from an old copy of its data. Keep the directory, because it may hold the only \
         copy of acknowledged changes; see `dfsctl safe-mode status`. To continue with this \
         history, stop the other metadata nodes, and give them their current data back or run \
         `dfs-meta rescue` here. To continue with that of the leader, start this node with \
         another, empty data directory"
    )]
    Forked {
        /// The data directory of this process.
        path: PathBuf,
    },
    /// A restore or a rescue was interrupted.
    #[error(
        "data directory {path}: `dfs-meta {step}` was interrupted. Run it again with the same \
         arguments"
    )]
    Unfinished {
        /// The data directory of this process.
        path: PathBuf,
        /// `restore` or `rescue`.
        step: String,
    },
    /// The directory predates a restore or rescue of the cluster.
    #[error(
        "data directory {path} holds metadata that was replaced when the cluster was restored \
         or rescued (its epoch is {ours}, but {peer} is in epoch {theirs}). Move it away, \
         start the node with --join, and run `dfsctl meta add`"
    )]
    StaleEpoch {
        /// The data directory of this process.
        path: PathBuf,
        /// The epoch in the identity file.
        ours: u64,
        /// The epoch of the cluster.
        theirs: u64,
        /// Name and address of the peer.
        peer: String,
    },
}

/// Why no process may use a data directory again, except for a rescue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Exclusion {
    /// The node was removed from the cluster.
    Removed,
    /// The node was the only voter in its own membership, and its log has diverged from that of the
    /// cluster's leader.
    Forked,
}

/// Contents of the identity file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Identity {
    name: String,
    raft_id: u64,
    /// `None` until the cluster is known.
    cluster: Option<AsText<ClusterId>>,
    /// Whether the node is a full member, that is, the directory holds every vote and entry that it
    /// ever acknowledged.
    complete: bool,
    /// Increases when the metadata is restored or rescued. Nodes reject messages from another
    /// epoch.
    epoch: u64,
    exclusion: Option<Exclusion>,
    /// `restore` or `rescue` while one of them is in progress in this directory; otherwise empty.
    unfinished: String,
    /// The longest leader lease that this node may have granted: how long it has promised not to
    /// vote for another node after contact with a leader. A restarted node does not vote for this
    /// long. When the setting changes, the value is raised before the node grants a longer lease,
    /// and lowered only after all longer leases have expired.
    leader_lease_ms: u64,
    /// Addresses of the other members. The membership is kept in the store, so a node whose store
    /// is corrupt needs this copy to find a member from which to fetch the state.
    member_addresses: Vec<String>,
}

impl data_dir::Identity for Identity {
    const KIND: &'static str = "metadata";
    const FORMAT: u32 = 8;
    const RECOVERY_HINT: &'static str = "restore it, or move the data directory away so that this \
                                         node resynchronizes from the others";
}

/// Returns the Raft id of the node that owns the data directory `path`, or `None` if the directory
/// is new. Blocks on the disk.
///
/// # Errors
/// The identity file is unusable.
pub fn stored_raft_id(path: &Path) -> Result<Option<u64>, DataDirError> {
    Ok(DataDir::owner(path)?.map(|(_, raft_id)| raft_id))
}

/// The locked directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    dir: data_dir::DataDir<Identity>,
    identity: Mutex<Identity>,
}

impl DataDir {
    /// Locks the directory for `me`, creating it and its identity file if necessary. Blocks on the
    /// disk.
    pub(crate) fn open(path: &Path, me: &Member) -> Result<Self, DataDirError> {
        let dir = Self::lock(path, me)?;
        let identity = dir.identity.lock().clone();
        if let Some(exclusion) = identity.exclusion {
            return Err(dir.excluded(exclusion));
        }
        if !identity.unfinished.is_empty() {
            return Err(DataDirError::Unfinished {
                path: path.to_owned(),
                step: identity.unfinished,
            });
        }
        Ok(dir)
    }

    /// Returns the name and Raft id of the directory's owner, or `None` if it has no identity file.
    pub(crate) fn owner(path: &Path) -> Result<Option<(String, u64)>, DataDirError> {
        let identity = data_dir::read_identity::<Identity>(path)?;
        Ok(identity.map(|identity| (identity.name, identity.raft_id)))
    }

    /// Like [`DataDir::open`], but also accepts the directory of an excluded node or of an
    /// interrupted restore or rescue.
    pub(crate) fn lock(path: &Path, me: &Member) -> Result<Self, DataDirError> {
        let (dir, found) = data_dir::DataDir::create(path)?;
        let fresh = Identity {
            name: me.name.clone(),
            raft_id: me.raft_id,
            cluster: None,
            complete: false,
            epoch: 0,
            exclusion: None,
            unfinished: String::new(),
            leader_lease_ms: 0,
            member_addresses: Vec::new(),
        };
        let is_new = found.is_none();
        let identity = found.unwrap_or(fresh);
        if (identity.name.as_str(), identity.raft_id) != (me.name.as_str(), me.raft_id) {
            return Err(DataDirError::OtherNode {
                path: path.to_owned(),
                ours: identity.name,
                ours_id: identity.raft_id,
                theirs: me.name.clone(),
                theirs_id: me.raft_id,
            });
        }
        let dir = Self {
            dir,
            identity: Mutex::new(identity),
        };
        if is_new {
            dir.update(|_| {})?;
        }
        Ok(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The cluster id in the identity file.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.identity.lock().cluster.map(|cluster| cluster.0)
    }

    /// Whether the node is a full member: the directory holds every vote and log entry that the
    /// node has ever acknowledged.
    pub(crate) fn is_complete(&self) -> bool {
        self.identity.lock().complete
    }

    /// The epoch in the identity file.
    pub(crate) fn epoch(&self) -> u64 {
        self.identity.lock().epoch
    }

    /// Records the cluster id and epoch. Blocks on the disk.
    pub(crate) fn set_cluster(&self, cluster: ClusterId, epoch: u64) -> Result<(), DataDirError> {
        self.update(|identity| (identity.cluster, identity.epoch) = (Some(AsText(cluster)), epoch))
    }

    /// Prevents any process from using the directory again. Blocks on the disk.
    pub(crate) fn exclude(&self, exclusion: Exclusion) -> Result<(), DataDirError> {
        self.update(|identity| identity.exclusion = Some(exclusion))
    }

    /// Records that the recovery command `step` is in progress; empty for none. Blocks on the disk.
    pub(crate) fn set_unfinished(&self, step: &str) -> Result<(), DataDirError> {
        self.update(|identity| step.clone_into(&mut identity.unfinished))
    }

    /// The recovery command in progress; empty for none.
    pub(crate) fn unfinished(&self) -> String {
        self.identity.lock().unfinished.clone()
    }

    /// The longest leader lease that this node may have granted.
    pub(crate) fn leader_lease(&self) -> Duration {
        let identity = self.identity.lock();
        Duration::from_millis(identity.leader_lease_ms)
    }

    /// Sets [`DataDir::leader_lease`]. Blocks on the disk.
    pub(crate) fn set_leader_lease(&self, leader_lease: Duration) -> Result<(), DataDirError> {
        self.update(|identity| identity.leader_lease_ms = millis(leader_lease))
    }

    /// The recorded addresses of the other members.
    pub(crate) fn member_addresses(&self) -> Vec<String> {
        self.identity.lock().member_addresses.clone()
    }

    /// Sets [`DataDir::member_addresses`]. Blocks on the disk.
    pub(crate) fn set_member_addresses(&self, addresses: Vec<String>) -> Result<(), DataDirError> {
        self.update(|identity| identity.member_addresses = addresses)
    }

    /// Last step of a restore or rescue: makes the node a full member of `cluster` in its new
    /// epoch. Blocks on the disk.
    pub(crate) fn finish_recovery(
        &self,
        cluster: ClusterId,
        epoch: u64,
    ) -> Result<(), DataDirError> {
        self.update(|identity| {
            identity.cluster = Some(AsText(cluster));
            identity.epoch = epoch;
            identity.complete = true;
            identity.exclusion = None;
            identity.unfinished.clear();
            identity.member_addresses.clear();
        })
    }

    /// Builds the error for a peer that is in a later epoch.
    pub(crate) fn stale_epoch(&self, theirs: u64, peer: String) -> DataDirError {
        DataDirError::StaleEpoch {
            path: self.path().to_owned(),
            ours: self.epoch(),
            theirs,
            peer,
        }
    }

    /// Builds the error for an excluded node.
    pub(crate) fn excluded(&self, exclusion: Exclusion) -> DataDirError {
        let path = self.path().to_owned();
        match exclusion {
            Exclusion::Removed => DataDirError::Removed {
                path,
                name: self.identity.lock().name.clone(),
            },
            Exclusion::Forked => DataDirError::Forked { path },
        }
    }

    /// Records whether the node is a full member. Blocks on the disk.
    pub(crate) fn set_complete(&self, complete: bool) -> Result<(), DataDirError> {
        self.update(|identity| identity.complete = complete)
    }

    /// Builds the error for a peer that belongs to another cluster.
    pub(crate) fn other_cluster(
        &self,
        ours: ClusterId,
        theirs: ClusterId,
        peer: String,
    ) -> DataDirError {
        DataDirError::OtherCluster {
            path: self.path().to_owned(),
            ours,
            theirs,
            peer,
        }
    }

    fn update(&self, f: impl FnOnce(&mut Identity)) -> Result<(), DataDirError> {
        let mut identity = self.identity.lock();
        f(&mut identity);
        Ok(self.dir.write_identity(&identity)?)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn me(name: &str) -> Member {
        Member {
            raft_id: 1,
            name: name.into(),
            address: "127.0.0.1:1".into(),
        }
    }

    #[test]
    fn directory_is_locked_and_identity_persists() {
        let tmp = tempfile::tempdir().unwrap();
        let path = tmp.path().join("a/b");
        let dir = DataDir::open(&path, &me("meta-1")).unwrap();
        assert!(matches!(
            DataDir::open(&path, &me("meta-1")),
            Err(DataDirError::Dir(data_dir::DataDirError::Locked { .. }))
        ));
        let cluster = ClusterId::random();
        dir.set_cluster(cluster, 7).unwrap();
        dir.set_complete(true).unwrap();
        drop(dir);
        let dir = DataDir::open(&path, &me("meta-1")).unwrap();
        assert_eq!(
            (dir.cluster(), dir.is_complete(), dir.epoch()),
            (Some(cluster), true, 7)
        );
        drop(dir);
        assert!(matches!(
            DataDir::open(&path, &me("meta-2")),
            Err(DataDirError::OtherNode { .. })
        ));
    }

    #[test]
    fn removed_node_and_unfinished_restore_do_not_start() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::open(tmp.path(), &me("meta-1")).unwrap();
        dir.set_unfinished("restore").unwrap();
        drop(dir);
        let error = DataDir::open(tmp.path(), &me("meta-1")).unwrap_err();
        assert!(
            matches!(&error, DataDirError::Unfinished { step, .. } if step == "restore"),
            "{error}"
        );
        let dir = DataDir::lock(tmp.path(), &me("meta-1")).unwrap();
        dir.finish_recovery(ClusterId::random(), 3).unwrap();
        drop(dir);
        let dir = DataDir::open(tmp.path(), &me("meta-1")).unwrap();
        dir.exclude(Exclusion::Removed).unwrap();
        drop(dir);
        let error = DataDir::open(tmp.path(), &me("meta-1"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("removed") && error.contains("--join"),
            "{error}"
        );
    }

    #[test]
    fn foreign_directories_are_rejected() {
        let tmp = tempfile::tempdir().unwrap();
        fs::write(tmp.path().join("thesis.tex"), "x").unwrap();
        assert!(matches!(
            DataDir::open(tmp.path(), &me("meta-1")),
            Err(DataDirError::Dir(data_dir::DataDirError::Foreign { .. }))
        ));
        assert_eq!(
            fs::read_dir(tmp.path()).unwrap().count(),
            1,
            "no file may be created"
        );
        for (text, want) in [
            (
                "kind = \"storage\"\nformat = 1\nuuid = \"\"",
                "storage node",
            ),
            ("kind = \"metadata\"\nformat = 9", "another version"),
            ("kind = \"metadata\"\nformat = 4", "another version"),
            ("kind = 7", "damaged"),
            (
                "kind = \"metadata\"\nformat = 8\nname = \"meta-1\"\nraft_id = 1\ncluster = \"zz\"",
                "damaged",
            ),
        ] {
            fs::write(tmp.path().join(data_dir::IDENTITY_FILE), text).unwrap();
            let error = DataDir::open(tmp.path(), &me("meta-1"))
                .unwrap_err()
                .to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
