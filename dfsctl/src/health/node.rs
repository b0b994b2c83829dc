//! A storage node as shown by `dfsctl status` and `dfsctl nodes`.

use dfs_proto::v1;
use serde::Serialize;

use super::{FULL_PERCENT, Repair, seconds};
use crate::text::{bytes, counted, hex, utc};

/// A storage node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Node {
    /// Number assigned by the metadata.
    pub id: u32,
    /// Name of the node.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Failure domain.
    pub rack: String,
    /// Health and admin state in one word: `alive`, `suspect`, `dead`, `draining`, `maintenance`.
    pub state: String,
    /// The admin state: `in service`, `draining`, `drained`, `maintenance`.
    pub admin: String,
    /// When the maintenance ends, in nanoseconds since the Unix epoch; 0 if the node is not in maintenance.
    pub maintenance_until_ns: i64,
    /// While the node is being drained: chunks that have too few copies elsewhere.
    pub rests_chunks: u64,
    /// Bytes of these chunks.
    pub rests_bytes: u64,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Bytes used.
    pub used_bytes: u64,
    /// Number of chunks stored.
    pub chunk_count: u64,
    /// Milliseconds since its last heartbeat.
    pub silent_ms: u64,
    /// When the node entered its current state, in nanoseconds since the Unix epoch; 0 if unknown.
    pub since_ns: i64,
    /// What the loss of this node would cost.
    pub if_it_fails: Cost,
    /// Whether chunks were lost with a disk of this node, and it is not known yet which ones.
    pub counts_losses: bool,
    /// Data directories as last reported; empty until the leader has heard from the node.
    pub disks: Vec<Disk>,
}

/// A data directory of a storage node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Disk {
    /// Random identifier stored in the data directory; hexadecimal.
    pub disk_id: String,
    /// Path of the data directory on its node.
    pub path: String,
    /// Whether the disk failed and was taken out of service.
    pub failed: bool,
    /// Why the disk was taken out of service; empty if it works.
    pub reason: String,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Bytes used.
    pub used_bytes: u64,
    /// Number of chunks stored.
    pub chunk_count: u64,
    /// Bad copies in the quarantine of this disk.
    pub quarantined_copies: u64,
    /// Bytes of these copies.
    pub quarantined_bytes: u64,
    /// Whether an administrator has paused the scrub of this disk.
    pub scrub_paused: bool,
}

impl From<v1::DiskReport> for Disk {
    fn from(wire: v1::DiskReport) -> Self {
        Self {
            disk_id: hex(&wire.disk_id),
            path: wire.path,
            failed: wire.failed,
            reason: wire.reason,
            capacity_bytes: wire.capacity_bytes,
            used_bytes: wire.used_bytes,
            chunk_count: wire.chunk_count,
            quarantined_copies: wire.quarantined_copies,
            quarantined_bytes: wire.quarantined_bytes,
            scrub_paused: wire
                .scrub
                .is_some_and(|scrub| scrub.state() == v1::ScrubState::Paused),
        }
    }
}

/// What the loss of a storage node would cost, in addition to what is already lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize)]
pub struct Cost {
    /// Chunks whose only live copy is on this node.
    pub lost_chunks: u64,
    /// Bytes of these chunks.
    pub lost_bytes: u64,
    /// Chunks that would have one live copy left.
    pub endangered_chunks: u64,
    /// Bytes of these chunks.
    pub endangered_bytes: u64,
}

impl Cost {
    pub(super) fn words(self) -> String {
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

impl Node {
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
            rests_chunks: wire.rests.unwrap_or_default().chunks,
            rests_bytes: wire.rests.unwrap_or_default().bytes,
            capacity_bytes: wire.capacity_bytes,
            used_bytes: wire.used_bytes,
            chunk_count: wire.chunk_count,
            silent_ms: wire.silent_ms,
            since_ns: wire.since_ns,
            counts_losses: wire.counts_losses,
            disks: wire.disks.into_iter().map(Disk::from).collect(),
            if_it_fails: Cost {
                lost_chunks: wire.if_lost.unwrap_or_default().chunks,
                lost_bytes: wire.if_lost.unwrap_or_default().bytes,
                endangered_chunks: wire.if_endangered.unwrap_or_default().chunks,
                endangered_bytes: wire.if_endangered.unwrap_or_default().bytes,
            },
        }
    }

    /// Describes what the loss of this node would cost; empty if the node does not serve.
    #[must_use]
    pub(crate) fn cost(&self) -> String {
        if self.serves() {
            self.if_it_fails.words()
        } else {
            String::new()
        }
    }

    /// Whether the copies on this node count as live.
    pub(super) fn serves(&self) -> bool {
        matches!(
            self.state.as_str(),
            "alive" | "suspect" | "draining" | "maintenance"
        )
    }

    /// Whether it takes new chunks and has little space left for them. `spare` per mille of what it holds are deleted when
    /// the space is needed.
    pub(super) fn is_nearly_full(&self, spare: u64) -> bool {
        let needed = u128::from(self.used_bytes) * u128::from(1000 - spare.min(1000)) / 1000;
        let is_over = needed * 100 > u128::from(self.capacity_bytes) * u128::from(FULL_PERCENT);
        is_over && self.serves() && self.admin == "in service"
    }

    /// Describes the admin state and its progress.
    pub(super) fn decision(&self, repair: Repair) -> Option<String> {
        match self.admin.as_str() {
            // No progress is possible until the node returns.
            "draining" | "drained" if self.state == "dead" => None,
            "draining" => {
                let left = format!(
                    "{} ({}) left to copy elsewhere",
                    counted(self.rests_chunks, "chunk"),
                    bytes(self.rests_bytes)
                );
                // Chunks of draining nodes are copied last, so the drain ends when the whole repair does.
                // Chunks of removed files that are still open do not count there, so they have no estimate.
                let eta = repair
                    .eta_ms
                    .filter(|_| self.rests_chunks > 0 && repair.lacking_copies > 0);
                let eta = match eta {
                    Some(ms) => format!(", done in {}", seconds(ms)),
                    None if self.rests_chunks > 0
                        && repair.active == 0
                        && repair.bytes_per_s == 0 =>
                    {
                        format!(
                            "; nothing is being copied at the moment: `dfsctl node drain {} --dry-run` shows what is in the way",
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
                    format!(": silent for {}", seconds(self.silent_ms))
                } else {
                    String::new()
                };
                Some(format!(
                    "{} is in maintenance until {} UTC{silent}",
                    self.name,
                    utc(self.maintenance_until_ns)
                ))
            }
            _ => None,
        }
    }

    /// Why the node is suspect or dead. `suspect_ms` is the silence after which a node is suspect.
    #[must_use]
    pub(crate) fn silence(&self, suspect_ms: u64) -> String {
        if self.state == "suspect" && self.silent_ms < suspect_ms {
            // Its heartbeats arrive at the metadata.
            return "it has just stopped, or other storage nodes cannot reach it".to_owned();
        }
        format!("silent for {}", seconds(self.silent_ms))
    }

    /// The state for a table. The admin state follows in brackets if it adds something.
    #[must_use]
    pub(crate) fn state_words(&self) -> String {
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

    /// A phrase that tells since when the node is in its current state, or an empty string.
    pub(super) fn since(&self) -> String {
        if self.since_ns == 0 {
            String::new()
        } else {
            format!(" since {} UTC", utc(self.since_ns))
        }
    }
}

fn admin_name(admin: v1::AdminState) -> &'static str {
    match admin {
        // A leader of an older version does not send the admin state.
        v1::AdminState::Unspecified | v1::AdminState::InService => "in service",
        v1::AdminState::Draining => "draining",
        v1::AdminState::Drained => "drained",
        v1::AdminState::Maintenance => "maintenance",
        v1::AdminState::Decommissioned => "decommissioned",
    }
}
