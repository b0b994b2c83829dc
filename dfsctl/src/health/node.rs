//! A storage node as shown by `dfsctl status` and `dfsctl node list`.

use dfs_proto::v1;
use serde::Serialize;

use super::{FULL_PERCENT, RepairProgress, seconds};
use crate::format::{bytes, counted, hex, format_utc};

/// A storage node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct StorageNodeStatus {
    /// Internal id, assigned at registration.
    pub id: u32,
    /// Name of the node.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Failure domain.
    pub rack: String,
    /// Liveness and admin state combined: `alive`, `suspect`, `dead`, `draining` or `maintenance`.
    pub state: String,
    /// The admin state: `in service`, `draining`, `drained`, `maintenance`.
    pub admin: String,
    /// When the maintenance ends, in nanoseconds since the Unix epoch; 0 if the node is not in maintenance.
    pub maintenance_until_ns: i64,
    /// While the node is draining: chunks that still have too few replicas elsewhere.
    pub drain_remaining_chunks: u64,
    /// Bytes of these chunks.
    pub drain_remaining_bytes: u64,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Bytes used.
    pub used_bytes: u64,
    /// Number of chunks stored.
    pub chunk_count: u64,
    /// Milliseconds since its last heartbeat.
    pub last_seen_ms: u64,
    /// When the node entered its current state, in nanoseconds since the Unix epoch; 0 if unknown.
    pub since_ns: i64,
    /// Impact of a failure of this node.
    pub failure_impact: FailureImpact,
    /// Whether the node lost a disk and the missing replicas have not been identified yet.
    pub rescan_pending: bool,
    /// Data directories as last reported; empty until the leader has received a heartbeat.
    pub disks: Vec<DiskStatus>,
}

/// A data directory of a storage node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct DiskStatus {
    /// Random identifier stored in the data directory; hexadecimal.
    pub disk_id: String,
    /// Path of the data directory on its node.
    pub path: String,
    /// Whether the disk failed and was taken out of service.
    pub failed: bool,
    /// Why the disk was taken out of service; empty if it has not failed.
    pub reason: String,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Bytes used.
    pub used_bytes: u64,
    /// Number of chunks stored.
    pub chunk_count: u64,
    /// Number of quarantined replicas on this disk.
    pub quarantined_replicas: u64,
    /// Size of these replicas in bytes.
    pub quarantined_bytes: u64,
    /// Whether an administrator has paused the scrub of this disk.
    pub scrub_paused: bool,
}

impl From<v1::DiskReport> for DiskStatus {
    fn from(wire: v1::DiskReport) -> Self {
        Self {
            disk_id: hex(&wire.disk_id),
            path: wire.path,
            failed: wire.failed,
            reason: wire.reason,
            capacity_bytes: wire.capacity_bytes,
            used_bytes: wire.used_bytes,
            chunk_count: wire.chunk_count,
            quarantined_replicas: wire.quarantined_replicas,
            quarantined_bytes: wire.quarantined_bytes,
            scrub_paused: wire
                .scrub
                .is_some_and(|scrub| scrub.state() == v1::ScrubState::Paused),
        }
    }
}

/// The impact of a storage node's failure, in addition to what is already lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize)]
pub struct FailureImpact {
    /// Chunks whose only live replica is on this node.
    pub lost_chunks: u64,
    /// Bytes of these chunks.
    pub lost_bytes: u64,
    /// Chunks that would have one live replica left.
    pub endangered_chunks: u64,
    /// Bytes of these chunks.
    pub endangered_bytes: u64,
}

impl FailureImpact {
    pub(super) fn describe(self) -> String {
        let Self {
            lost_chunks,
            lost_bytes,
            endangered_chunks,
            ..
        } = self;
        let lost = match lost_chunks {
            0 => "0 chunks lost".to_owned(),
            n => format!("{} LOST ({})", counted(n, "chunk"), bytes(lost_bytes)),
        };
        format!("{lost}, {endangered_chunks} endangered")
    }
}

impl StorageNodeStatus {
    pub(crate) fn new(wire: v1::NodeStatus) -> Self {
        let state = dfs_proto::convert::state(wire.state)
            .map_or_else(|_| "unknown".into(), |state| state.to_string());
        let admin = admin_name(wire.admin());
        Self {
            id: wire.node_id,
            name: wire.name,
            address: wire.address,
            rack: wire.rack,
            state,
            admin: admin.into(),
            maintenance_until_ns: wire.maintenance_until_ns,
            drain_remaining_chunks: wire.drain_remaining.unwrap_or_default().chunks,
            drain_remaining_bytes: wire.drain_remaining.unwrap_or_default().bytes,
            capacity_bytes: wire.capacity_bytes,
            used_bytes: wire.used_bytes,
            chunk_count: wire.chunk_count,
            last_seen_ms: wire.last_seen_ms,
            since_ns: wire.since_ns,
            rescan_pending: wire.rescan_pending,
            disks: wire.disks.into_iter().map(DiskStatus::from).collect(),
            failure_impact: FailureImpact {
                lost_chunks: wire.lost_on_failure.unwrap_or_default().chunks,
                lost_bytes: wire.lost_on_failure.unwrap_or_default().bytes,
                endangered_chunks: wire.endangered_on_failure.unwrap_or_default().chunks,
                endangered_bytes: wire.endangered_on_failure.unwrap_or_default().bytes,
            },
        }
    }

    /// Describes the impact of this node's failure; empty if the node is not serving.
    #[must_use]
    pub(crate) fn describe_failure_impact(&self) -> String {
        if self.is_serving() {
            self.failure_impact.describe()
        } else {
            String::new()
        }
    }

    /// Whether the replicas on this node count as live.
    pub(super) fn is_serving(&self) -> bool {
        matches!(
            self.state.as_str(),
            "alive" | "suspect" | "draining" | "maintenance"
        )
    }

    /// Whether the node accepts new chunks and is nearly full. `spare` is the per mille of its used
    /// space that can be reclaimed on demand.
    pub(super) fn is_nearly_full(&self, spare: u64) -> bool {
        let needed = u128::from(self.used_bytes) * u128::from(1000 - spare.min(1000)) / 1000;
        let is_over = needed * 100 > u128::from(self.capacity_bytes) * u128::from(FULL_PERCENT);
        is_over && self.is_serving() && self.admin == "in service"
    }

    /// Describes the admin state and its progress.
    pub(super) fn describe_admin_state(&self, repair: RepairProgress) -> Option<String> {
        match self.admin.as_str() {
            // No progress is possible until the node returns.
            "draining" | "drained" if self.state == "dead" => None,
            "draining" => {
                let left = format!(
                    "{} ({}) left to move",
                    counted(self.drain_remaining_chunks, "chunk"),
                    bytes(self.drain_remaining_bytes)
                );
                // Chunks on draining nodes are copied last, so the drain ends when the whole repair
                // does. Chunks of unlinked-open files are not part of the repair totals and have no
                // estimate.
                let eta = repair
                    .eta_ms
                    .filter(|_| self.drain_remaining_chunks > 0 && repair.missing_replicas > 0);
                let eta = match eta {
                    Some(ms) => format!(", done in {}", seconds(ms)),
                    None if self.drain_remaining_chunks > 0
                        && repair.active == 0
                        && repair.bytes_per_s == 0 =>
                    {
                        format!(
                            "; no repair is running, and `dfsctl node drain {} --dry-run` \
                             shows why",
                            self.name
                        )
                    }
                    None => String::new(),
                };
                Some(format!(
                    "{} is being drained: {left} at {}/s{eta}",
                    self.name,
                    bytes(repair.bytes_per_s)
                ))
            }
            "drained" => Some(format!(
                "{0} is drained; to remove it from the cluster, run `dfsctl node remove {0}`",
                self.name
            )),
            "maintenance" => {
                let silent = if self.state == "suspect" {
                    format!(" and was last seen {} ago", seconds(self.last_seen_ms))
                } else {
                    String::new()
                };
                Some(format!(
                    "{} is in maintenance until {} UTC{silent}",
                    self.name,
                    format_utc(self.maintenance_until_ns)
                ))
            }
            _ => None,
        }
    }

    /// Explains why the node is suspect or dead. `suspect_ms` is the suspect timeout.
    #[must_use]
    pub(crate) fn describe_liveness(&self, suspect_ms: u64) -> String {
        if self.state == "suspect" && self.last_seen_ms < suspect_ms {
            // The leader still receives its heartbeats.
            return "it has just stopped, or other storage nodes cannot reach it".to_owned();
        }
        format!("last seen {} ago", seconds(self.last_seen_ms))
    }

    /// The state as a table cell, followed by the admin state in parentheses if that differs.
    #[must_use]
    pub(crate) fn state_label(&self) -> String {
        let state = if self.state == "alive" {
            self.state.clone()
        } else {
            self.state.to_uppercase()
        };
        if self.admin == "in service" || self.admin == self.state {
            state
        } else {
            format!("{state} ({})", self.admin)
        }
    }

    /// ` since TIME UTC` for the current state, or an empty string if the time is unknown.
    pub(super) fn since(&self) -> String {
        if self.since_ns == 0 {
            String::new()
        } else {
            format!(" since {} UTC", format_utc(self.since_ns))
        }
    }
}

fn admin_name(admin: v1::AdminState) -> &'static str {
    match admin {
        v1::AdminState::Unspecified | v1::AdminState::InService => "in service",
        v1::AdminState::Draining => "draining",
        v1::AdminState::Drained => "drained",
        v1::AdminState::Maintenance => "maintenance",
        v1::AdminState::Decommissioned => "decommissioned",
    }
}
