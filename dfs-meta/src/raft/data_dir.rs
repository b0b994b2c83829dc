//! The data directory: its identity file and its exclusive lock.
//!
//! ```text
//! DIR/IDENTITY                 identity file (TOML)
//! DIR/LOCK                     locked while a process uses the directory
//! DIR/raft, DIR/snapshots      see the modules wal and store
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use dfs_common::ClusterId;
use dfs_daemon::atomic_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Member;

const IDENTITY: &str = "IDENTITY";
const KIND: &str = "metadata";
const FORMAT: u32 = 2;
/// Files allowed in a new directory: those created during initialization, and the one that mkfs
/// creates.
const ALLOWED_FILES: [&str; 4] = ["LOCK", "IDENTITY", "IDENTITY.tmp", "lost+found"];

/// The directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error(
        "data directory {path} is in use by another process: stop that process, or give this one its own --data-dir"
    )]
    Locked {
        /// The data directory of this process.
        path: PathBuf,
    },
    /// The directory holds unrelated files.
    #[error(
        "data directory {path} is not empty and not a dfs data directory (it holds {found:?}): give an empty or new \
         directory with --data-dir"
    )]
    Foreign {
        /// The data directory of this process.
        path: PathBuf,
        /// One of the files in it.
        found: String,
    },
    /// The directory belongs to another kind of node.
    #[error(
        "data directory {path} belongs to a {kind} node of dfs: give the metadata node its own --data-dir"
    )]
    OtherKind {
        /// The data directory of this process.
        path: PathBuf,
        /// The node kind in the identity file.
        kind: String,
    },
    /// The directory was written by another version of dfs.
    #[error(
        "data directory {path} has format {format}, but this dfs-meta supports format \
         {FORMAT}: it was written by another version of dfs; use that version, or an empty \
         directory"
    )]
    Format {
        /// The data directory of this process.
        path: PathBuf,
        /// The format in the identity file.
        format: u32,
    },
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
        "data directory {path} belongs to cluster {ours}, but {witness} is in cluster \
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
        witness: String,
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
         or rescued (its epoch is {ours}, but {witness} is in epoch {theirs}). Move it away, \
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
        witness: String,
    },
    /// The identity file cannot be parsed.
    #[error(
        "{path} is damaged: {reason}. Restore it, or move the data directory away so that \
         this node resynchronizes from the others"
    )]
    Damaged {
        /// The file `IDENTITY`.
        path: PathBuf,
        /// Why it cannot be read.
        reason: String,
    },
    /// An I/O error.
    #[error("data directory {path}: {source}")]
    Io {
        /// The file or directory that was accessed.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

/// Contents of the identity file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Identity {
    kind: String,
    format: u32,
    name: String,
    raft_id: u64,
    /// Hexadecimal; empty until the cluster is known.
    #[serde(default)]
    cluster: String,
    /// Whether the node is a full member, that is, the directory holds every vote and entry that it
    /// ever acknowledged.
    #[serde(default)]
    complete: bool,
    /// Increases when the metadata is restored or rescued. Nodes reject messages from another
    /// epoch.
    #[serde(default)]
    epoch: u64,
    /// The node was removed from the cluster.
    #[serde(default)]
    removed: bool,
    /// `restore` or `rescue` while one of them is in progress in this directory; otherwise empty.
    #[serde(default)]
    unfinished: String,
    /// The longest leader lease that this node may have granted: how long it refuses to vote after
    /// contact with a leader. Raised before granting longer leases, and lowered only after they
    /// have expired.
    #[serde(default)]
    leader_lease_ms: u64,
}

/// The locked directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    identity: Mutex<Identity>,
    _lock: atomic_file::DirLock,
}

impl DataDir {
    /// Locks the directory for `me`, creating it and its identity file if necessary. Blocks on the
    /// disk.
    pub(crate) fn open(path: &Path, me: &Member) -> Result<Self, DataDirError> {
        let dir = Self::lock(path, me)?;
        let identity = dir.identity.lock().clone();
        if identity.removed {
            return Err(DataDirError::Removed {
                path: path.to_owned(),
                name: identity.name,
            });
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
        let identity_path = path.join(IDENTITY);
        match fs::read_to_string(&identity_path) {
            Ok(text) => {
                parse(path, &identity_path, &text).map(|identity| Some((identity.name, identity.raft_id)))
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(DataDirError::Io {
                path: identity_path,
                source,
            }),
        }
    }

    /// Like [`DataDir::open`], but also accepts the directory of a removed node or of an
    /// interrupted restore or rescue.
    pub(crate) fn lock(path: &Path, me: &Member) -> Result<Self, DataDirError> {
        let io = |source| DataDirError::Io {
            path: path.to_owned(),
            source,
        };
        atomic_file::create_dir_all(path).map_err(io)?;
        // Check the identity file first, to avoid creating a lock file in a foreign directory.
        let identity_path = path.join(IDENTITY);
        let found = match fs::read_to_string(&identity_path) {
            Ok(text) => Some(parse(path, &identity_path, &text)?),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                check_empty(path)?;
                None
            }
            Err(e) => return Err(io(e)),
        };
        let Some(lock) = atomic_file::lock_dir(path).map_err(io)? else {
            return Err(DataDirError::Locked {
                path: path.to_owned(),
            });
        };
        atomic_file::make_private(path).map_err(io)?;
        let fresh = Identity {
            kind: KIND.into(),
            format: FORMAT,
            name: me.name.clone(),
            raft_id: me.raft_id,
            cluster: String::new(),
            complete: false,
            epoch: 0,
            removed: false,
            unfinished: String::new(),
            leader_lease_ms: 0,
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
            path: path.to_owned(),
            identity: Mutex::new(identity),
            _lock: lock,
        };
        if is_new {
            dir.update(|_| {})?;
        }
        Ok(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The cluster id in the identity file.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.identity.lock().cluster.parse().ok()
    }

    /// Whether the node is a full member.
    pub(crate) fn is_complete(&self) -> bool {
        self.identity.lock().complete
    }

    /// The epoch in the identity file.
    pub(crate) fn epoch(&self) -> u64 {
        self.identity.lock().epoch
    }

    /// Records the cluster id and epoch. Blocks on the disk.
    pub(crate) fn set_cluster(&self, cluster: ClusterId, epoch: u64) -> Result<(), DataDirError> {
        self.update(|identity| (identity.cluster, identity.epoch) = (cluster.to_string(), epoch))
    }

    /// Marks the node as removed, so that no process uses the directory again. Blocks on the disk.
    pub(crate) fn set_removed(&self) -> Result<(), DataDirError> {
        self.update(|identity| identity.removed = true)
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
    pub(crate) fn set_leader_lease(&self, lease: Duration) -> Result<(), DataDirError> {
        self.update(|identity| {
            identity.leader_lease_ms = u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)
        })
    }

    /// Last step of a restore or rescue: makes the node a full member of `cluster` in its new epoch. Blocks on the
    /// disk.
    pub(crate) fn finish_recovery(&self, cluster: ClusterId, epoch: u64) -> Result<(), DataDirError> {
        self.update(|identity| {
            identity.cluster = cluster.to_string();
            identity.epoch = epoch;
            identity.complete = true;
            identity.removed = false;
            identity.unfinished.clear();
        })
    }

    /// Builds the error for a peer that is in a later epoch.
    pub(crate) fn stale_epoch(&self, theirs: u64, witness: String) -> DataDirError {
        DataDirError::StaleEpoch {
            path: self.path.clone(),
            ours: self.epoch(),
            theirs,
            witness,
        }
    }

    /// Builds the error for a node that was removed from the cluster.
    pub(crate) fn removed(&self) -> DataDirError {
        let name = self.identity.lock().name.clone();
        DataDirError::Removed {
            path: self.path.clone(),
            name,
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
        witness: String,
    ) -> DataDirError {
        DataDirError::OtherCluster {
            path: self.path.clone(),
            ours,
            theirs,
            witness,
        }
    }

    fn update(&self, f: impl FnOnce(&mut Identity)) -> Result<(), DataDirError> {
        let identity_path = self.path.join(IDENTITY);
        let mut identity = self.identity.lock();
        f(&mut identity);
        let text = toml::to_string(&*identity).map_err(|e| DataDirError::Damaged {
            path: identity_path.clone(),
            reason: e.to_string(),
        })?;
        atomic_file::write_file(&identity_path, text.as_bytes()).map_err(|source| DataDirError::Io {
            path: identity_path,
            source,
        })
    }
}

fn parse(path: &Path, identity_path: &Path, text: &str) -> Result<Identity, DataDirError> {
    /// The fields common to identity files of every kind and format.
    #[derive(Deserialize)]
    struct Kind {
        kind: String,
        format: u32,
    }
    let damaged = |e: toml::de::Error| DataDirError::Damaged {
        path: identity_path.to_owned(),
        reason: e.message().to_owned(),
    };
    let Kind { kind, format } = toml::from_str(text).map_err(damaged)?;
    if kind != KIND {
        return Err(DataDirError::OtherKind {
            path: path.to_owned(),
            kind,
        });
    }
    if format != FORMAT {
        return Err(DataDirError::Format {
            path: path.to_owned(),
            format,
        });
    }
    let identity: Identity = toml::from_str(text).map_err(damaged)?;
    if !identity.cluster.is_empty()
        && let Err(e) = identity.cluster.parse::<ClusterId>()
    {
        return Err(DataDirError::Damaged {
            path: identity_path.to_owned(),
            reason: e.to_string(),
        });
    }
    Ok(identity)
}

fn check_empty(path: &Path) -> Result<(), DataDirError> {
    let io = |source| DataDirError::Io {
        path: path.to_owned(),
        source,
    };
    for entry in fs::read_dir(path).map_err(io)? {
        let found = entry
            .map_err(io)?
            .file_name()
            .to_string_lossy()
            .into_owned();
        if !ALLOWED_FILES.contains(&found.as_str()) {
            return Err(DataDirError::Foreign {
                path: path.to_owned(),
                found,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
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
            Err(DataDirError::Locked { .. })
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
        dir.set_removed().unwrap();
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
            Err(DataDirError::Foreign { .. })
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
            ("kind = 7", "damaged"),
            (
                "kind = \"metadata\"\nformat = 2\nname = \"meta-1\"\nraft_id = 1\ncluster = \"zz\"",
                "damaged",
            ),
        ] {
            fs::write(tmp.path().join(IDENTITY), text).unwrap();
            let error = DataDir::open(tmp.path(), &me("meta-1"))
                .unwrap_err()
                .to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
