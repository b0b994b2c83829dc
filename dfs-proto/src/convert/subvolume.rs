//! Conversion of the settings of subvolumes. The state machine validates their ranges.

use dfs_types::subvolume::{Quota, SnapshotPeriod, SnapshotSchedule, SubvolumePolicy, Usage};

use super::malformed;
use crate::{status::RpcError, v1};

same_fields!(Usage { bytes, inodes });
same_fields!(Quota { bytes, inodes });
same_fields!(SnapshotSchedule {
    hourly,
    daily,
    weekly
});

impl From<SubvolumePolicy> for v1::SubvolumePolicy {
    fn from(policy: SubvolumePolicy) -> Self {
        Self {
            replicas: policy.replicas,
            write_once: policy.write_once,
            trash_retention_ns: policy.trash_retention_ns,
            erasure: Some(policy.erasure.into()),
        }
    }
}

impl TryFrom<v1::SubvolumePolicy> for SubvolumePolicy {
    type Error = RpcError;

    fn try_from(wire: v1::SubvolumePolicy) -> Result<Self, RpcError> {
        Ok(Self {
            replicas: wire.replicas,
            write_once: wire.write_once,
            trash_retention_ns: wire.trash_retention_ns,
            erasure: wire.erasure.unwrap_or_default().try_into()?,
        })
    }
}

/// Parses the period of a snapshot; `None` for a snapshot that was not scheduled.
///
/// # Errors
/// Fails if the period is unknown.
pub fn snapshot_period(wire: i32) -> Result<Option<SnapshotPeriod>, RpcError> {
    match v1::SnapshotPeriod::try_from(wire) {
        Ok(v1::SnapshotPeriod::Unspecified) => Ok(None),
        Ok(v1::SnapshotPeriod::Hourly) => Ok(Some(SnapshotPeriod::Hourly)),
        Ok(v1::SnapshotPeriod::Daily) => Ok(Some(SnapshotPeriod::Daily)),
        Ok(v1::SnapshotPeriod::Weekly) => Ok(Some(SnapshotPeriod::Weekly)),
        Err(_) => Err(malformed("snapshot period")),
    }
}

/// Converts the period of a snapshot to the wire.
#[must_use]
pub fn snapshot_period_to_wire(period: Option<SnapshotPeriod>) -> v1::SnapshotPeriod {
    match period {
        None => v1::SnapshotPeriod::Unspecified,
        Some(SnapshotPeriod::Hourly) => v1::SnapshotPeriod::Hourly,
        Some(SnapshotPeriod::Daily) => v1::SnapshotPeriod::Daily,
        Some(SnapshotPeriod::Weekly) => v1::SnapshotPeriod::Weekly,
    }
}
