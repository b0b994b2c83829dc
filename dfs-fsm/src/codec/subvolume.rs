//! Conversion of changes to subvolumes and their snapshots.

use dfs_common::{InodeId, SnapshotId, SubvolumeId};
use dfs_proto::{
    convert::subvolume::{snapshot_period, snapshot_period_to_wire},
    status::RpcError,
    v1::{self, log_subvolume::Change},
};

use super::invalid;
use crate::command::SubvolumeChange;

impl From<&SubvolumeChange> for v1::LogSubvolume {
    fn from(change: &SubvolumeChange) -> Self {
        let none = SubvolumeId::NONE;
        let (id, change) = match change {
            SubvolumeChange::Create { root } => (none, Change::Create(root.0)),
            SubvolumeChange::Convert { id } => (*id, Change::Convert(v1::LogEmpty {})),
            SubvolumeChange::Remove { id } => (*id, Change::Remove(v1::LogEmpty {})),
            SubvolumeChange::SetQuota { id, quota } => (*id, Change::SetQuota((*quota).into())),
            SubvolumeChange::SetPolicy { id, policy } => (*id, Change::SetPolicy((*policy).into())),
            SubvolumeChange::SetSchedule { id, schedule } => {
                (*id, Change::SetSchedule((*schedule).into()))
            }
            SubvolumeChange::CreateSnapshot {
                id,
                name,
                period,
                token,
            } => {
                let snapshot = v1::LogSnapshot {
                    name: name.clone(),
                    period: snapshot_period_to_wire(*period).into(),
                    token: *token,
                };
                (*id, Change::CreateSnapshot(snapshot))
            }
            SubvolumeChange::DeleteSnapshot { snapshot } => {
                (none, Change::DeleteSnapshot(snapshot.0))
            }
            SubvolumeChange::Reclaim => (none, Change::Reclaim(v1::LogEmpty {})),
        };
        Self {
            id: id.0,
            change: Some(change),
        }
    }
}

impl TryFrom<v1::LogSubvolume> for SubvolumeChange {
    type Error = RpcError;

    fn try_from(wire: v1::LogSubvolume) -> Result<Self, RpcError> {
        let id = SubvolumeId(wire.id);
        let change = wire
            .change
            .ok_or_else(|| invalid("unknown subvolume change"))?;
        Ok(match change {
            Change::Create(root) => Self::Create {
                root: InodeId(root),
            },
            Change::Convert(_) => Self::Convert { id },
            Change::Remove(_) => Self::Remove { id },
            Change::SetQuota(quota) => Self::SetQuota {
                id,
                quota: quota.into(),
            },
            Change::SetPolicy(policy) => Self::SetPolicy {
                id,
                policy: policy.into(),
            },
            Change::SetSchedule(schedule) => Self::SetSchedule {
                id,
                schedule: schedule.into(),
            },
            Change::CreateSnapshot(snapshot) => Self::CreateSnapshot {
                id,
                name: snapshot.name,
                period: snapshot_period(snapshot.period)?,
                token: snapshot.token,
            },
            Change::DeleteSnapshot(snapshot) => Self::DeleteSnapshot {
                snapshot: SnapshotId(snapshot),
            },
            Change::Reclaim(_) => Self::Reclaim,
        })
    }
}
