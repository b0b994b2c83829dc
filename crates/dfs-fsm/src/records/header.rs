//! The single record with the settings and the counters of the cluster.

use dfs_proto::{convert, v1};
use dfs_types::{ClusterId, class::ClassPolicy, erasure::ErasurePolicy};
use prost::Message;

use super::{
    rebalance::RebalanceState,
    settings::{ClusterSettings, RepairLimits},
};
use crate::kv::{TableId, TableSchema, TableValue, Tables};

/// Has no record while the header has its default value.
const CLUSTER_HEADER: TableSchema<(), ClusterHeader> = TableSchema::new(TableId::ClusterHeader);

/// The fixed-size part of the cluster state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterHeader {
    /// The active [feature version](crate::command), which never decreases.
    pub feature_version: u32,
    /// `None` until the cluster is initialized.
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) settings: ClusterSettings,
    /// The limits on the streams and the rate of repairs.
    pub repair_limits: RepairLimits,
    /// The settings for erasure coding, which subvolumes can override.
    pub erasure: ErasurePolicy,
    /// The settings for storage classes, which subvolumes can override.
    pub classes: ClassPolicy,
    pub(crate) next_session: u64,
    pub(crate) next_node: u32,
    /// The running rebalance, or the last one.
    pub rebalance: RebalanceState,
    /// Set after the metadata has been restored from a backup, rescued from a surviving node, or
    /// accepted despite a timeline conflict, until an administrator declares the restore finished.
    pub restored: Option<RestoreInfo>,
    /// Why the cluster is in safe mode; `None` if it is not.
    pub safe_mode: Option<v1::SafeModeState>,
    /// The cluster epoch in which an administrator has last accepted this metadata despite a
    /// timeline conflict, in which storage nodes had seen newer metadata; 0 if that has never
    /// happened.
    pub accepted_epoch: u64,
}

impl Default for ClusterHeader {
    fn default() -> Self {
        Self {
            feature_version: 1,
            cluster_id: None,
            settings: ClusterSettings::default(),
            repair_limits: RepairLimits::default(),
            erasure: ErasurePolicy::default(),
            classes: ClassPolicy::default(),
            next_session: 1,
            next_node: 1,
            rebalance: RebalanceState::default(),
            restored: None,
            safe_mode: None,
            accepted_epoch: 0,
        }
    }
}

impl ClusterHeader {
    pub(crate) fn load(tables: &Tables) -> Self {
        tables.get(CLUSTER_HEADER, &()).unwrap_or_default()
    }

    /// Decodes only the feature version, which is field 1 in every release.
    pub(crate) fn load_feature_version(tables: &Tables) -> u32 {
        let version = tables.get(TableSchema::<(), u32>::new(TableId::ClusterHeader), &());
        version.unwrap_or_else(|| Self::default().feature_version)
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        if self == saved {
            return;
        }
        if *self == Self::default() {
            tables.delete(CLUSTER_HEADER, &());
        } else {
            tables.put(CLUSTER_HEADER, &(), self);
        }
    }
}

#[derive(Message)]
struct StoredClusterHeader {
    #[prost(uint32, tag = "1")]
    feature_version: u32,
    #[prost(bytes = "vec", optional, tag = "2")]
    cluster_id: Option<Vec<u8>>,
    #[prost(message, optional, tag = "3")]
    settings: Option<v1::ClusterSettings>,
    #[prost(message, optional, tag = "4")]
    repair_limits: Option<v1::RepairLimits>,
    #[prost(uint64, tag = "5")]
    next_session: u64,
    #[prost(uint32, tag = "6")]
    next_node: u32,
    #[prost(message, optional, tag = "7")]
    rebalance: Option<RebalanceState>,
    #[prost(message, optional, tag = "8")]
    restored: Option<RestoreInfo>,
    #[prost(message, optional, tag = "9")]
    erasure: Option<v1::ErasurePolicy>,
    #[prost(message, optional, tag = "10")]
    classes: Option<v1::ClassPolicy>,
    #[prost(message, optional, tag = "20")]
    safe_mode: Option<v1::SafeModeState>,
    #[prost(uint64, tag = "21")]
    accepted_epoch: u64,
}

impl TableValue for ClusterHeader {
    fn encode(&self) -> Vec<u8> {
        let stored = StoredClusterHeader {
            feature_version: self.feature_version,
            cluster_id: self.cluster_id.map(|id| id.as_bytes().to_vec()),
            settings: Some(self.settings.into()),
            repair_limits: Some(self.repair_limits.into()),
            erasure: Some(self.erasure.into()),
            classes: convert::subvolume::class_policy_if_set(self.classes),
            next_session: self.next_session,
            next_node: self.next_node,
            rebalance: Some(self.rebalance),
            restored: self.restored,
            safe_mode: self.safe_mode.clone(),
            accepted_epoch: self.accepted_epoch,
        };
        stored.encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let stored = StoredClusterHeader::decode(bytes).ok()?;
        let cluster_id = stored.cluster_id.as_deref().map(convert::cluster_id);
        Some(Self {
            feature_version: stored.feature_version,
            cluster_id: cluster_id.transpose().ok()?,
            settings: stored.settings?.into(),
            repair_limits: stored.repair_limits?.into(),
            erasure: stored.erasure.unwrap_or_default().try_into().ok()?,
            classes: stored.classes.unwrap_or_default().try_into().ok()?,
            next_session: stored.next_session,
            next_node: stored.next_node,
            rebalance: stored.rebalance?,
            restored: stored.restored,
            safe_mode: stored.safe_mode,
            accepted_epoch: stored.accepted_epoch,
        })
    }
}

/// Describes a restore or rescue that no administrator has finished yet.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct RestoreInfo {
    /// The state is as of this time, nanoseconds since the Unix epoch; 0 if unknown.
    #[prost(int64, tag = "1")]
    pub as_of_ns: i64,
    /// When it was restored or rescued.
    #[prost(int64, tag = "2")]
    pub done_ns: i64,
    /// Whether the state came from a remaining metadata node and not from a backup.
    #[prost(bool, tag = "3")]
    pub rescued: bool,
}
