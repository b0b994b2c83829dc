//! The settings and the space of erasure coding, as `dfsctl` and the console show them.

use std::time::Duration;

use dfs_proto::v1;
use dfs_types::{
    erasure::{ErasureMode, ErasurePolicy},
    units::HumanDuration,
};

use crate::format::{bytes, pluralize};

/// The erasure coding settings that are in effect somewhere.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ErasureSettings {
    /// Whether and how cold chunks are encoded.
    pub mode: ErasureMode,
    /// The age at which a chunk is cold.
    pub after: Duration,
}

impl ErasureSettings {
    /// The number of node failures that a cold, large chunk survives with the replication factor
    /// `replicas`.
    #[must_use]
    pub fn tolerated_failures(self, replicas: u32) -> u32 {
        match self.mode {
            ErasureMode::Off => replicas.saturating_sub(1),
            ErasureMode::On(scheme) => scheme.parity(),
        }
    }

    /// Returns the settings in a subvolume with `policy`, if these are the cluster's.
    #[must_use]
    pub fn overridden_by(self, policy: ErasurePolicy) -> Self {
        let after = policy
            .after_s
            .map(|seconds| Duration::from_secs(seconds.into()));
        Self {
            mode: policy.mode.unwrap_or(self.mode),
            after: after.unwrap_or(self.after),
        }
    }

    /// Returns `off`, or a text such as `4+2 after 1h`.
    #[must_use]
    pub fn describe(self) -> String {
        match (self.mode, self.after) {
            (ErasureMode::Off, _) => "off".to_owned(),
            (mode, Duration::ZERO) => format!("{mode} at once"),
            (mode, after) => format!("{mode} after {}", HumanDuration(after)),
        }
    }
}

impl From<Option<v1::ErasurePolicy>> for ErasureSettings {
    /// Converts the effective settings in a response of the leader.
    fn from(wire: Option<v1::ErasurePolicy>) -> Self {
        let off = Self {
            mode: ErasureMode::Off,
            after: Duration::ZERO,
        };
        off.overridden_by(policy_of(wire))
    }
}

/// Converts the settings in a response of the leader, which has validated them.
#[must_use]
pub fn policy_of(wire: Option<v1::ErasurePolicy>) -> ErasurePolicy {
    wire.and_then(|wire| wire.try_into().ok())
        .unwrap_or_default()
}

/// Describes the space of the stripes; `None` if there are none, and no chunk is waiting for one.
#[must_use]
pub fn describe_totals(totals: v1::ErasureTotals) -> Option<String> {
    let mut parts = Vec::new();
    if totals.stripes > 0 {
        let stored = totals.data_bytes + totals.parity_bytes + totals.dead_bytes;
        parts.push(format!(
            "{} of data in {} takes {}",
            bytes(totals.data_bytes),
            pluralize(totals.stripes, "stripe"),
            bytes(stored)
        ));
    }
    if totals.dead_bytes > 0 {
        parts.push(format!(
            "{} of that is deleted data",
            bytes(totals.dead_bytes)
        ));
    }
    if totals.held_bytes > 0 {
        parts.push(format!(
            "another {} stays until earlier metadata backups expire",
            bytes(totals.held_bytes)
        ));
    }
    if totals.replicated_bytes > 0 {
        parts.push(format!(
            "{} is still replicated",
            bytes(totals.replicated_bytes)
        ));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}
