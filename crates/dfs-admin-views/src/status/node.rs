//! A storage node as shown by `dfsctl status` and `dfsctl node list`.

use dfs_proto::v1;
use dfs_types::{
    class::StorageClass,
    disk_report::{DiskLoad, FileSystemUsage},
};
use serde::{Serialize, Serializer};

use crate::{
    format::{bytes, format_utc, hex, pluralize},
    health,
    node_state::{is_serving, serialize_state, state_name},
};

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
    /// Storage class; `null` for a node of release 0.2.0.
    pub class: Option<StorageClass>,
    /// The release that the node runs; `null` for release 0.3.0 or earlier, and until the leader
    /// has received a heartbeat.
    pub version: Option<String>,
    /// Liveness and admin state combined: `alive`, `suspect`, `dead`, `draining` or `maintenance`.
    #[serde(serialize_with = "serialize_state")]
    pub state: v1::NodeState,
    /// The admin state: `in service`, `draining`, `drained`, `maintenance`.
    #[serde(serialize_with = "serialize_admin")]
    pub admin: v1::AdminState,
    /// When the maintenance ends, in nanoseconds since the Unix epoch; 0 if the node is not in
    /// maintenance.
    pub maintenance_until_ns: i64,
    /// Until when placement avoids this live node because it was unreachable or is flapping, in
    /// nanoseconds since the Unix epoch; 0 if placement does not avoid it.
    pub avoided_until_ns: i64,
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
    /// The index in the Raft log that all disks of the node have saved. The leader refuses the node
    /// if it returns with an older image of its disks.
    pub saved_index: u64,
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
    /// Whether the disk serves reads, but cannot store or delete chunks.
    pub read_only: bool,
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
    /// The file system that holds the data directory; `null` if unknown.
    pub file_system: Option<FileSystemUsage>,
    /// Median milliseconds to make a chunk durable in the last minutes; `null` if there were too
    /// few writes.
    pub sync_latency_ms: Option<u64>,
    /// State of the disk's I/O queue; `null` if the node does not report it.
    pub load: Option<DiskLoad>,
}

impl From<v1::DiskReport> for DiskStatus {
    fn from(wire: v1::DiskReport) -> Self {
        Self {
            disk_id: hex(&wire.disk_id),
            path: wire.path,
            failed: wire.failed,
            reason: wire.reason,
            read_only: wire.read_only,
            capacity_bytes: wire.capacity_bytes,
            used_bytes: wire.used_bytes,
            chunk_count: wire.chunk_count,
            quarantined_replicas: wire.quarantined_replicas,
            quarantined_bytes: wire.quarantined_bytes,
            file_system: wire.file_system.map(Into::into),
            sync_latency_ms: Some(wire.sync_latency_ms).filter(|ms| *ms > 0),
            load: wire.load.map(Into::into),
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
            n => format!("{} LOST ({})", pluralize(n, "chunk"), bytes(lost_bytes)),
        };
        format!("{lost}, {endangered_chunks} endangered")
    }
}

impl StorageNodeStatus {
    pub(crate) fn new(wire: v1::NodeStatus) -> Self {
        let state = wire.state();
        let admin = wire.admin();
        Self {
            id: wire.node_id,
            name: wire.name,
            address: wire.address,
            rack: wire.rack,
            class: wire.class.parse().ok(),
            version: Some(wire.version).filter(|version| !version.is_empty()),
            state,
            admin,
            maintenance_until_ns: wire.maintenance_until_ns,
            avoided_until_ns: wire.avoided_until_ns,
            drain_remaining_chunks: wire.drain_remaining.unwrap_or_default().chunks,
            drain_remaining_bytes: wire.drain_remaining.unwrap_or_default().bytes,
            capacity_bytes: wire.capacity_bytes,
            used_bytes: wire.used_bytes,
            chunk_count: wire.chunk_count,
            last_seen_ms: wire.last_seen_ms,
            since_ns: wire.since_ns,
            saved_index: wire.saved_index,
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
    pub fn describe_failure_impact(&self) -> String {
        if self.is_serving() {
            self.failure_impact.describe()
        } else {
            String::new()
        }
    }

    /// Says until when placement avoids this node; `None` if it does not.
    #[must_use]
    pub fn describe_avoidance(&self) -> Option<String> {
        let until_ns = self.avoided_until_ns;
        (until_ns != 0).then(|| format!("avoided until {} UTC", format_utc(until_ns)))
    }

    /// Whether the replicas on this node count as live.
    pub fn is_serving(&self) -> bool {
        is_serving(self.state)
    }

    /// Explains why the node is suspect or dead. `suspect_ms` is the suspect timeout.
    #[must_use]
    pub fn describe_liveness(&self, suspect_ms: u64) -> String {
        match self.state {
            v1::NodeState::Suspect => health::describe_suspicion(self.last_seen_ms, suspect_ms),
            _ => health::format_last_seen(self.last_seen_ms),
        }
    }

    /// The state as a table cell, followed by the admin state in parentheses if that differs.
    #[must_use]
    pub fn state_label(&self) -> String {
        let state = state_name(self.state);
        let admin = admin_name(self.admin);
        let label = if self.state == v1::NodeState::Alive {
            state.to_owned()
        } else {
            state.to_uppercase()
        };
        match (self.admin, self.state) {
            (v1::AdminState::Unspecified | v1::AdminState::InService, _)
            | (v1::AdminState::Draining, v1::NodeState::Draining)
            | (v1::AdminState::Maintenance, v1::NodeState::Maintenance)
            | (v1::AdminState::Decommissioned, v1::NodeState::Decommissioned) => label,
            _ => format!("{label} ({admin})"),
        }
    }
}

fn serialize_admin<S: Serializer>(
    admin: &v1::AdminState,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(admin_name(*admin))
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
