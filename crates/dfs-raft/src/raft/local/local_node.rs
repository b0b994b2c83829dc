//! The identity of this process: which node it is, of which cluster, and whether it may vote.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use dfs_proto::convert::id_bytes;
use dfs_rpc::security::Credentials;
use dfs_types::ClusterId;
use tokio::time::Instant;

use super::{
    data_dir::{DataDir, DataDirError},
    history::HistoryTrust,
};
use crate::{
    raft::{
        error::RaftNodeError,
        membership::disk_space::DataDisk,
        settings::{Member, RaftSettings},
        storage_contacts::StorageContacts,
    },
    raft_types::RaftId,
};

/// The cluster id, which is unknown until the cluster is formed, and the cluster epoch. This copy
/// of the values in the identity file can be read without waiting for a write to that file. The
/// epoch is set before the id, so a reader that sees the id also sees the right epoch.
pub(crate) struct ClusterIdentity {
    id: OnceLock<ClusterId>,
    epoch: AtomicU64,
}

impl ClusterIdentity {
    pub(crate) fn id(&self) -> Option<ClusterId> {
        self.id.get().copied()
    }

    /// The id as it appears in messages; empty while it is unknown.
    pub(crate) fn id_bytes(&self) -> Bytes {
        self.id()
            .map(|id| id_bytes(id.as_bytes()))
            .unwrap_or_default()
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }
}

/// This node's configuration and identity.
pub(crate) struct LocalNode {
    settings: RaftSettings,
    credentials: Credentials,
    storage_contacts: StorageContacts,
    incarnation: u64,
    dir: Arc<DataDir>,
    disk: DataDisk,
    cluster: Arc<ClusterIdentity>,
    history: Arc<HistoryTrust>,
    is_full_member: AtomicBool,
    votes_from: Instant,
}

impl LocalNode {
    pub(crate) fn new(
        settings: RaftSettings,
        credentials: Credentials,
        dir: DataDir,
        history: HistoryTrust,
        votes_from: Instant,
    ) -> Self {
        let cluster = ClusterIdentity {
            id: dir.cluster().map_or_else(OnceLock::new, OnceLock::from),
            epoch: AtomicU64::new(dir.epoch()),
        };
        Self {
            disk: DataDisk::new(settings.data_dir.clone()),
            settings,
            credentials,
            storage_contacts: StorageContacts::default(),
            incarnation: rand::random(),
            dir: Arc::new(dir),
            cluster: Arc::new(cluster),
            history: Arc::new(history),
            is_full_member: AtomicBool::new(false),
            votes_from,
        }
    }

    pub(crate) fn settings(&self) -> &RaftSettings {
        &self.settings
    }

    pub(crate) fn me(&self) -> &Member {
        &self.settings.me
    }

    pub(crate) fn id(&self) -> RaftId {
        self.settings.me.raft_id
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    pub(crate) fn storage_contacts(&self) -> &StorageContacts {
        &self.storage_contacts
    }

    /// Random id that distinguishes this process from others that claim to be the same node.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(crate) fn disk(&self) -> &DataDisk {
        &self.disk
    }

    pub(crate) fn dir(&self) -> &DataDir {
        &self.dir
    }

    pub(crate) fn cluster(&self) -> &Arc<ClusterIdentity> {
        &self.cluster
    }

    pub(crate) fn history(&self) -> &Arc<HistoryTrust> {
        &self.history
    }

    /// Whether this node has every vote and entry that it may ever have acknowledged. Until then it
    /// receives entries, but does not vote.
    pub(crate) fn is_full_member(&self) -> bool {
        self.is_full_member.load(Ordering::Acquire)
    }

    pub(crate) fn become_full_member(&self) {
        self.is_full_member.store(true, Ordering::Release);
    }

    /// Until this instant the node neither votes nor campaigns. Before its restart, it may have
    /// granted a leader lease, which is a promise not to vote for another node, and that promise
    /// may still be in force.
    pub(crate) fn votes_from(&self) -> Instant {
        self.votes_from
    }

    /// Updates the identity file on the blocking pool.
    pub(crate) async fn update_dir(
        &self,
        update: impl FnOnce(&DataDir) -> Result<(), DataDirError> + Send + 'static,
    ) -> Result<(), RaftNodeError> {
        let dir = self.dir.clone();
        Ok(dfs_rpc::platform::spawn_blocking(move || update(&dir)).await??)
    }

    /// Durably makes this node part of `cluster`, which the node `source` has reported.
    ///
    /// # Errors
    /// The node belongs to another cluster or epoch, or the identity file cannot be written.
    pub(crate) async fn adopt_cluster(
        &self,
        cluster: ClusterId,
        epoch: u64,
        source: &str,
    ) -> Result<(), RaftNodeError> {
        let ours = *self.cluster.id.get_or_init(|| {
            self.cluster.epoch.store(epoch, Ordering::Release);
            cluster
        });
        if ours != cluster {
            let error = self.dir.other_cluster(ours, cluster, source.to_owned());
            return Err(error.into());
        }
        if self.cluster.epoch() != epoch {
            return Err(self.dir.stale_epoch(epoch, source.to_owned()).into());
        }
        if self.dir.cluster() != Some(cluster) {
            self.update_dir(move |dir| dir.set_cluster(cluster, epoch))
                .await?;
        }
        Ok(())
    }
}
