//! The `dfsctl status --json` document and its text form. Health is evaluated in
//! [`crate::health`].

mod deferred_repair;
mod meta;
mod node;
mod space;

use std::{collections::BTreeSet, time::Duration};

use dfs_proto::v1;
use futures::future::join_all;
use serde::Serialize;
use tokio::time::timeout;

pub use self::{
    deferred_repair::DeferredRepair,
    meta::{MetaGroupStatus, MetaNodeStatus, describe_releases},
    node::{DiskStatus, FailureImpact, StorageNodeStatus},
    space::ReclaimableSpace,
};
use crate::{
    class::ClassOverview,
    connection::Connection,
    erasure,
    format::{
        bytes, escape, format_duration_ms, format_utc, hex, percent, pluralize, pluralize_with_verb,
    },
    health::{self, ClusterHealth, HealthLevel},
    node_state::state_name,
    policy_copies::PolicyCopies,
};

/// How long to wait for the metadata nodes to report on themselves.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);

/// The default number of replicas. The status never advises more.
const ADVISED_REPLICAS_MAX: usize = 3;

/// The document of `dfsctl status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClusterStatus {
    /// The fields `health`, `checks` and `replicated`.
    #[serde(flatten)]
    pub health: ClusterHealth,
    /// Number of storage nodes that accept new chunks.
    #[serde(skip)]
    writable_nodes: u32,
    /// Number of new chunks that are still replicating, and that belong to deleted files which a
    /// snapshot may contain. `chunks` does not count them.
    #[serde(skip)]
    replicating_deleted_chunks: u64,
    /// Cluster id in hexadecimal; empty if no leader responded.
    pub cluster_id: String,
    /// Metadata nodes.
    pub meta: MetaGroupStatus,
    /// Storage nodes.
    pub nodes: Vec<StorageNodeStatus>,
    /// Their storage classes.
    pub storage_classes: ClassOverview,
    /// The moved and cloned files whose data has yet to be rewritten under the policy of their
    /// directory.
    pub policy_copies: PolicyCopies,
    /// Chunks that files reference, by replication state; `null` if no leader responded.
    pub chunks: Option<ChunkCounts>,
    /// Histogram of the same chunks by number of live replicas. The last bucket, `live == 4`,
    /// counts chunks with four or more. A member of a stripe counts as having one replica for each
    /// node failure that it takes to lose it.
    pub replicas: Vec<v1::ReplicaHistogramBucket>,
    /// Chunks whose replicas share a failure domain; `null` until the first placement audit ends.
    pub misplaced: Option<v1::MisplacedChunks>,
    /// Repair progress.
    pub repair: RepairProgress,
    /// The repair that waits for suspect nodes; `null` if there is none.
    pub deferred_repair: Option<DeferredRepair>,
    /// The space of erasure-coded chunks.
    pub erasure: v1::ErasureTotals,
    /// Unreferenced data that awaits garbage collection.
    pub garbage: GarbageTotals,
    /// Space that no file uses but that is not free yet.
    pub reclaimable: ReclaimableSpace,
    /// The last metadata backup with a hold, which is a time for which the cluster keeps the chunks
    /// that the backup refers to; `null` if there is none.
    pub last_backup: Option<v1::LastBackup>,
    /// Files, directories and other inodes.
    pub inodes: u64,
    /// Number of client sessions.
    pub sessions: u64,
    /// Number of files with data that is stored but not committed yet.
    pub files_being_written: u64,
    /// Settings of the cluster.
    pub settings: v1::DetectorSettings,
}

/// Chunks that files reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ChunkCounts {
    /// All chunks.
    pub total: u64,
    /// Fully replicated chunks.
    pub full: u64,
    /// Chunks below the replication factor, including those counted in `endangered`.
    pub under_replicated: u64,
    /// Chunks counted in `under_replicated` that are only seconds old and still replicating.
    pub replicating: u64,
    /// Chunks with one live replica.
    pub endangered: u64,
    /// Chunks without a live replica.
    pub missing: u64,
    /// Chunks whose live replicas are all on unresponsive nodes.
    pub unreadable: u64,
    /// Chunks counted in `full` that must be moved off draining nodes.
    pub moving: u64,
}

/// Progress of the repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct RepairProgress {
    /// Chunks queued for repair.
    pub queue: u64,
    /// Chunks being repaired.
    pub active: u64,
    /// Missing replicas that can be created from a live replica.
    pub missing_replicas: u64,
    /// Size of these replicas in bytes.
    pub missing_bytes: u64,
    /// Bytes copied per second, averaged over the last seconds.
    pub bytes_per_s: u64,
    /// Estimated milliseconds until repair is complete; `null` while repair is idle or out of
    /// space.
    pub eta_ms: Option<u64>,
    /// Whether some of the missing replicas fit on no node.
    pub out_of_space: bool,
}

impl RepairProgress {
    fn new(wire: &v1::ClusterStatusResponse) -> Self {
        let progress = wire.repair.unwrap_or_default();
        Self {
            queue: wire.repair_queue,
            active: wire.repair_active,
            missing_replicas: progress.missing_replicas,
            missing_bytes: progress.missing_bytes,
            // A rate is never negative, and `as` saturates at the largest value.
            bytes_per_s: progress.bytes_per_s as u64,
            eta_ms: progress.eta_ms,
            out_of_space: progress.out_of_space,
        }
    }

    fn describe(self) -> String {
        if self.missing_replicas == 0 {
            return format!("{} running, {} queued", self.active, self.queue);
        }
        let remaining = format!(
            "{} ({}) to create",
            pluralize(self.missing_replicas, "replica"),
            bytes(self.missing_bytes)
        );
        let eta = match self.eta_ms {
            _ if self.out_of_space => "no node has space for some of them".to_owned(),
            Some(ms) => format!("done in {}", format_duration_ms(ms)),
            None => "no ETA yet".to_owned(),
        };
        format!(
            "{} running, {remaining} at {}/s, {eta}",
            self.active,
            bytes(self.bytes_per_s)
        )
    }
}

/// Data that awaits garbage collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct GarbageTotals {
    /// Logical size in bytes.
    pub bytes: u64,
    /// Chunks.
    pub chunks: u64,
}

impl ClusterStatus {
    /// Converts the leader's status response. The disks and clocks of the metadata nodes remain
    /// unknown and are not checked.
    #[must_use]
    pub fn new(wire: v1::ClusterStatusResponse) -> Self {
        Self::with_member_status(wire, &[])
    }

    /// Requests the leader's status and converts it with [`Self::new`].
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn fetch(dfs: &Connection) -> Result<Self, dfs_client::Error> {
        Ok(Self::new(dfs.admin().cluster_status().await?))
    }

    /// Converts the leader's status response and the responses of the metadata nodes about
    /// themselves.
    #[must_use]
    pub fn with_member_status(
        wire: v1::ClusterStatusResponse,
        responses: &[v1::MetaStatusResponse],
    ) -> Self {
        let health = health::evaluate(Some(&wire), responses);
        let writable_nodes = health::writable_node_count(&wire);
        let repair = RepairProgress::new(&wire);
        let deferred_repair = DeferredRepair::new(&wire);
        let storage_classes = ClassOverview::new(&wire);
        let policy_copies = PolicyCopies::new(&wire);
        let chunks = wire.chunks.unwrap_or_default();
        let meta = MetaGroupStatus::new(&wire, responses);
        let mut nodes: Vec<_> = wire.nodes.into_iter().map(StorageNodeStatus::new).collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Self {
            health,
            writable_nodes,
            replicating_deleted_chunks: wire.deleted_chunks.unwrap_or_default().replicating,
            cluster_id: hex(&wire.cluster_id),
            meta,
            nodes,
            storage_classes,
            policy_copies,
            chunks: Some(ChunkCounts {
                total: chunks.total,
                full: chunks.full,
                under_replicated: chunks.under_replicated,
                replicating: wire.replicating.min(chunks.under_replicated),
                endangered: chunks.endangered,
                missing: chunks.missing,
                unreadable: wire.unreadable,
                moving: chunks.moving,
            }),
            replicas: wire.replica_histogram,
            misplaced: wire.misplaced,
            erasure: wire.erasure.unwrap_or_default(),
            repair,
            deferred_repair,
            garbage: GarbageTotals {
                bytes: wire.garbage_bytes,
                chunks: wire.garbage_chunks,
            },
            reclaimable: wire.reclaimable.unwrap_or_default().into(),
            last_backup: wire.last_backup,
            inodes: wire.inodes,
            sessions: wire.sessions,
            files_being_written: wire.files_being_written,
            settings: wire.detector.unwrap_or_default(),
        }
    }

    /// The status when there is no leader. Contains only the state of the metadata nodes that were
    /// queried. `responses` are from those that responded.
    #[must_use]
    pub fn without_leader(
        members: Vec<MetaNodeStatus>,
        responses: &[v1::MetaStatusResponse],
    ) -> Self {
        let mut status = Self::new(v1::ClusterStatusResponse::default());
        status.health = health::evaluate(None, responses);
        status.chunks = None;
        status.meta = MetaGroupStatus {
            leader: None,
            quorum: false,
            members,
        };
        status
    }

    /// Returns whether a file or a snapshot may need a new chunk whose last replicas are still in
    /// flight. Such chunks do not count against the health of the cluster.
    #[must_use]
    pub fn has_replicating_chunks(&self) -> bool {
        self.chunks.is_some_and(|chunks| chunks.replicating > 0)
            || self.replicating_deleted_chunks > 0
    }

    /// Describes the impact of the next node failure.
    #[must_use]
    pub fn describe_fault_tolerance(&self) -> String {
        format!(
            "{}; {}",
            self.describe_storage_fault_tolerance(),
            self.meta.describe_fault_tolerance()
        )
    }

    /// Describes the impact of the next failure of a storage node.
    pub fn describe_storage_fault_tolerance(&self) -> String {
        if self.chunks.unwrap_or_default().total == 0 {
            return "no data is stored yet".to_owned();
        }
        let worst = self
            .nodes
            .iter()
            .filter(|node| node.is_serving())
            .max_by_key(|node| node.failure_impact);
        let Some(worst) = worst else {
            return "no storage node is in service".to_owned();
        };
        let mut text =
            match worst.failure_impact.lost_chunks + worst.failure_impact.endangered_chunks {
                0 => "any one storage node can fail without endangering data".to_owned(),
                _ => format!(
                    "if {} fails: {}",
                    worst.name,
                    worst.failure_impact.describe()
                ),
            };
        if self.writable_nodes <= self.settings.replication {
            text += ", but too few nodes would remain to restore all replicas";
        }
        let suspect_nodes: Vec<&str> = self
            .nodes
            .iter()
            .filter(|node| node.state == v1::NodeState::Suspect)
            .map(|node| node.name.as_str())
            .collect();
        if !suspect_nodes.is_empty() {
            text += &format!(
                " (ignoring the replicas on suspect nodes: {})",
                suspect_nodes.join(", ")
            );
        }
        text
    }

    /// Formats the replica histogram, omitting empty buckets.
    fn describe_replicas(&self) -> String {
        let describe_bucket = |bucket: &v1::ReplicaHistogramBucket| {
            let replica_label = match bucket.live {
                1 => "1 replica".to_owned(),
                4 => "more than 3 replicas".to_owned(),
                n => format!("{n} replicas"),
            };
            format!(
                "{} with {replica_label} ({})",
                pluralize(bucket.chunks, "chunk"),
                bytes(bucket.bytes)
            )
        };
        let descriptions: Vec<_> = self
            .replicas
            .iter()
            .filter(|bucket| bucket.chunks > 0)
            .map(describe_bucket)
            .collect();
        if descriptions.is_empty() {
            "none".to_owned()
        } else if self.erasure.stripes > 0 {
            format!("{}, or the equivalent in stripes", descriptions.join(", "))
        } else {
            descriptions.join(", ")
        }
    }

    /// The health level, followed by each failed check and its next step.
    #[must_use]
    pub fn summary(&self) -> Vec<String> {
        let chunks = self.chunks.unwrap_or_default();
        let level = self.health.level;
        let description = if level != HealthLevel::Ok {
            pluralize(self.health.checks.len() as u64, "failed check")
        } else if chunks.total == 0 {
            "no data is stored yet".to_owned()
        } else if chunks.replicating > 0 {
            format!(
                "{} still replicating, and all others are fully replicated",
                pluralize_with_verb(chunks.replicating, "new chunk")
            )
        } else {
            format!(
                "{} fully replicated",
                pluralize_with_verb(chunks.total, "chunk")
            )
        };
        let mut lines = vec![format!("health {level}: {description}")];
        for check in &self.health.checks {
            let message = escape(&check.message);
            lines.push(format!("  {:<4}  {}: {message}", check.level, check.code));
            lines.push(format!("        next step: {}", escape(&check.next_step)));
        }
        lines.extend(self.advise_more_replicas());
        lines
    }

    /// Points out that a cluster with one replica has the machines for more. That is no failed
    /// check, because the administrator may want one replica, and the health would then never be
    /// `OK`.
    fn advise_more_replicas(&self) -> Option<String> {
        let alive = self
            .nodes
            .iter()
            .filter(|node| node.state == v1::NodeState::Alive);
        let hosts: BTreeSet<&str> = alive
            .filter_map(|node| Some(node.address.rsplit_once(':')?.0))
            .collect();
        (self.settings.replication == 1 && hosts.len() > 1).then(|| {
            format!(
                "  note: {} machines store data, but the cluster keeps only 1 replica, so a failed \
                 disk loses files; run `dfsctl policy set --cluster --replicas {}`",
                hosts.len(),
                hosts.len().min(ADVISED_REPLICAS_MAX)
            )
        })
    }

    /// The level and the messages of the failed checks, on one line.
    #[must_use]
    pub fn describe_health(&self) -> String {
        let messages: Vec<String> = self
            .health
            .checks
            .iter()
            .map(|check| escape(&check.message))
            .collect();
        format!("health is {}: {}", self.health.level, messages.join("; "))
    }

    /// Number of storage nodes in `state`.
    pub fn count_nodes(&self, state: v1::NodeState) -> usize {
        self.nodes.iter().filter(|node| node.state == state).count()
    }

    /// Used and total raw bytes. Dead nodes are excluded: their space is unusable, and a node that
    /// rejoined with an empty disk would count twice.
    pub fn used_and_total_bytes(&self) -> (u64, u64) {
        let serving = self.nodes.iter().filter(|node| node.is_serving());
        serving.fold((0, 0), |(used, total), node| {
            (
                node.used_bytes.saturating_add(used),
                node.capacity_bytes.saturating_add(total),
            )
        })
    }

    fn describe_storage(&self) -> String {
        let count = |state| self.count_nodes(state);
        let others: String = [v1::NodeState::Draining, v1::NodeState::Maintenance]
            .into_iter()
            .filter(|state| count(*state) > 0)
            .map(|state| format!(", {} {}", count(state), state_name(state)))
            .collect();
        let (used, capacity) = self.used_and_total_bytes();
        format!(
            "{} alive, {} suspect, {} dead{}; {} of {} used ({} %)",
            count(v1::NodeState::Alive),
            count(v1::NodeState::Suspect),
            count(v1::NodeState::Dead),
            others,
            bytes(used),
            bytes(capacity),
            percent(used, capacity)
        )
    }

    fn describe_backups(&self) -> Option<String> {
        let held = self.reclaimable.backups;
        let space = format!(
            "{} held in {} that no file uses",
            bytes(held.bytes),
            pluralize(held.chunks, "chunk")
        );
        match self.last_backup {
            Some(last) => Some(format!("last at {} UTC; {space}", format_utc(last.at_ns))),
            None => (held.chunks > 0).then_some(space),
        }
    }

    /// Label and text of each line of the detailed status.
    #[must_use]
    pub fn details(&self) -> Vec<(&'static str, String)> {
        let reachable_count = self.meta.reachable_count();
        let leader = self.meta.leader.as_deref().unwrap_or("no node");
        let mut details = vec![(
            "metadata",
            format!(
                "{leader} is the leader; {reachable_count} of {} reachable",
                self.meta.members.len()
            ),
        )];
        let Some(chunks) = self.chunks else {
            return details;
        };
        details.push(("storage", self.describe_storage()));
        details.extend(erasure::describe_totals(self.erasure).map(|text| ("erasure", text)));
        details.push((
            "chunks",
            format!(
                "{} total, {} fully replicated, {} under-replicated ({} endangered), {} \
                 missing{}",
                chunks.total,
                chunks.full,
                chunks.under_replicated,
                chunks.endangered,
                chunks.missing,
                if chunks.moving > 0 {
                    format!("; {} on draining nodes", chunks.moving)
                } else {
                    String::new()
                }
            ),
        ));
        details.push(("replicas", self.describe_replicas()));
        details.push(("repair", self.repair.describe()));
        details.push((
            "garbage",
            format!(
                "{} in {}",
                bytes(self.garbage.bytes),
                pluralize(self.garbage.chunks, "chunk")
            ),
        ));
        details.push(("trash", self.reclaimable.describe_trash()));
        details.extend(
            self.reclaimable
                .describe_snapshots()
                .map(|description| ("snapshots", description)),
        );
        details.extend(self.describe_backups().map(|text| ("backups", text)));
        let disks = || self.nodes.iter().flat_map(|node| &node.disks);
        let quarantined = disks()
            .map(|disk| disk.quarantined_replicas)
            .fold(0, u64::saturating_add);
        if quarantined > 0 {
            let quarantined = pluralize(quarantined, "corrupt replica");
            let size = bytes(
                disks()
                    .map(|disk| disk.quarantined_bytes)
                    .fold(0, u64::saturating_add),
            );
            details.push((
                "quarantine",
                format!("{size} in {quarantined}, kept in the `quarantine` directory of each disk"),
            ));
        }
        details.extend(
            self.reclaimable
                .describe_uncommitted()
                .map(|description| ("uncommitted", description)),
        );
        details.push((
            "usage",
            format!(
                "{}, {}, {} being written",
                pluralize(self.inodes, "inode"),
                pluralize(self.sessions, "session"),
                pluralize(self.files_being_written, "file")
            ),
        ));
        details.push(("resilience", self.describe_fault_tolerance()));
        details
    }
}

/// Combines the leader's response with the responses of the reachable metadata nodes. The disk and
/// clock of a node that does not respond remain unknown.
pub async fn complete_status(dfs: &Connection, wire: v1::ClusterStatusResponse) -> ClusterStatus {
    let responses = member_statuses(dfs, &reachable_addresses(&wire)).await;
    ClusterStatus::with_member_status(wire, &responses)
}

/// The addresses of the metadata nodes that the leader can reach.
pub fn reachable_addresses(wire: &v1::ClusterStatusResponse) -> Vec<String> {
    wire.members
        .iter()
        .filter(|member| member.reachable)
        .map(|member| member.address.clone())
        .collect()
}

/// Queries the metadata nodes concurrently, and returns the responses that arrive in time.
pub async fn member_statuses(
    dfs: &Connection,
    addresses: &[String],
) -> Vec<v1::MetaStatusResponse> {
    let requests = addresses
        .iter()
        .map(|address| timeout(MEMBERS_TIMEOUT, dfs.admin().meta_status(address)));
    join_all(requests)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests;
