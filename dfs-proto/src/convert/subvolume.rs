//! Conversion of the settings of subvolumes. The state machine validates their ranges.

use std::num::NonZeroU32;

use dfs_types::{
    class::{ClassPolicy, StorageClass},
    subvolume::{Expiry, Quota, SnapshotPeriod, SnapshotSchedule, SubvolumePolicy, Usage},
};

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
            classes: class_policy_if_set(policy.classes),
            expiry: policy.expiry.map(Into::into),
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
            classes: wire.classes.unwrap_or_default().try_into()?,
            expiry: wire.expiry.map(Into::into),
        })
    }
}

/// Parses the name of a storage class; `None` if it is empty.
///
/// # Errors
/// Fails if the name is invalid.
pub fn storage_class(wire: &str) -> Result<Option<StorageClass>, RpcError> {
    let class = (!wire.is_empty()).then(|| wire.parse());
    class.transpose().map_err(|_| malformed("storage class"))
}

/// Converts a storage class to the wire.
#[must_use]
pub fn storage_class_to_wire(class: Option<StorageClass>) -> String {
    class.map(|class| class.to_string()).unwrap_or_default()
}

/// Converts a storage class policy for a stored record. Returns `None` for a policy that sets
/// nothing, so that the record keeps the encoding that release 0.2.0 gave it.
#[must_use]
pub fn class_policy_if_set(policy: ClassPolicy) -> Option<v1::ClassPolicy> {
    (policy != ClassPolicy::default()).then(|| policy.into())
}

impl From<ClassPolicy> for v1::ClassPolicy {
    fn from(policy: ClassPolicy) -> Self {
        Self {
            class: storage_class_to_wire(policy.class),
            cold_class: storage_class_to_wire(policy.cold_class),
            cold_after_s: policy.cold_after_s,
        }
    }
}

impl TryFrom<v1::ClassPolicy> for ClassPolicy {
    type Error = RpcError;

    fn try_from(wire: v1::ClassPolicy) -> Result<Self, RpcError> {
        Ok(Self {
            class: storage_class(&wire.class)?,
            cold_class: storage_class(&wire.cold_class)?,
            cold_after_s: wire.cold_after_s,
        })
    }
}

impl From<Expiry> for v1::Expiry {
    fn from(expiry: Expiry) -> Self {
        Self {
            after_s: expiry.after_s().unwrap_or(0),
            is_rule: matches!(expiry, Expiry::Rule(_)),
        }
    }
}

impl From<v1::Expiry> for Expiry {
    fn from(wire: v1::Expiry) -> Self {
        match NonZeroU32::new(wire.after_s) {
            None => Self::Never,
            Some(seconds) if wire.is_rule => Self::Rule(seconds),
            Some(seconds) => Self::After(seconds),
        }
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
