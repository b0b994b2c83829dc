//! Evaluates cluster health: the `dfsctl status --json` document and its text summary.
//!
//! Health describes the data, not the machines. A cluster is healthy when
//! - there is a leader and a majority of the metadata voters is reachable,
//! - every chunk that a file references is fully replicated (new chunks that are still replicating
//!   are ignored, because there are always some during writes),
//! - no such chunk has all its live replicas on unresponsive nodes, even nodes in maintenance,
//! - enough storage nodes accept new chunks to form a write quorum,
//! - no node is still determining which replicas it lost with a failed disk, and
//! - no storage node that stores chunks is suspect outside of maintenance.
//!
//! The following are warnings and do not make the cluster unhealthy: a dead storage node whose
//! chunks are fully replicated elsewhere, an unreachable metadata node while a majority is
//! reachable, nodes that are drained, in maintenance or nearly full, and misplaced replicas.

mod node;
mod space;

use dfs_proto::v1;
use serde::Serialize;

pub use node::{FailureImpact, DiskStatus, StorageNodeStatus};
pub use space::ReclaimableSpace;

use crate::format::{bytes, counted, counted_is, hex, percent, format_utc};

/// Above this percentage of used capacity, a storage node is nearly full. The rest is needed for repairs after the loss
/// of another node.
const FULL_PERCENT: u64 = 90;

/// The document of `dfsctl status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClusterStatus {
    /// Whether the cluster is healthy, as defined in the module documentation.
    pub healthy: bool,
    /// Whether writes fail, for lack of space or of storage nodes.
    #[serde(skip)]
    pub rejects_writes: bool,
    /// Why the cluster is not healthy; empty if it is.
    pub problems: Vec<String>,
    /// Conditions that need attention but do not make the cluster unhealthy.
    pub warnings: Vec<String>,
    /// Cluster id in hexadecimal; empty if no leader responded.
    pub cluster_id: String,
    /// Metadata nodes.
    pub meta: MetaGroupStatus,
    /// Storage nodes.
    pub nodes: Vec<StorageNodeStatus>,
    /// Chunks that files reference, by replication state; `null` if no leader responded.
    pub chunks: Option<ChunkCounts>,
    /// Histogram of the same chunks by number of live replicas: 0, 1, 2, 3, and more (`live` is 4).
    pub replicas: Vec<ReplicaBucket>,
    /// Chunks whose replicas share a failure domain; `null` until the first placement audit ends.
    pub misplaced: Option<MisplacedChunks>,
    /// Repair progress.
    pub repair: RepairProgress,
    /// Unreferenced data that awaits garbage collection.
    pub garbage: GarbageTotals,
    /// Space that no file uses but that is not free yet.
    pub reclaimable: ReclaimableSpace,
    /// Files, directories and other inodes.
    pub inodes: u64,
    /// Number of client sessions.
    pub sessions: u64,
    /// Number of write leases, that is, files being written.
    pub write_leases: u64,
    /// Settings of the cluster.
    pub settings: ClusterSettings,
}

/// Metadata nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct MetaGroupStatus {
    /// Name of the leader.
    pub leader: Option<String>,
    /// Whether a majority of the voters is reachable.
    pub quorum: bool,
    /// All members of the Raft group.
    pub members: Vec<MetaNodeStatus>,
}

/// One metadata node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct MetaNodeStatus {
    /// Name of the node.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// `leader`, `follower` or `learner`. Without a leader, the role that the node itself reports,
    /// which can also be `candidate`, or `isolated` for a former leader without a quorum. `unknown`
    /// if the node does not respond.
    pub role: String,
    /// Number of log entries by which it is behind the leader.
    pub lag: u64,
    /// Whether the node responds to the leader or, without a leader, to dfsctl.
    pub reachable: bool,
    /// Id of the node in the Raft group.
    pub raft_id: u64,
    /// Index of the last log entry that the leader knows to be replicated on the node.
    pub matched_index: u64,
    /// Free bytes on the disk of its data directory; `null` if unknown.
    pub disk_free_bytes: Option<u64>,
    /// Size of that disk in bytes; `null` if unknown.
    pub disk_bytes: Option<u64>,
}

/// One bucket of the replica histogram.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ReplicaBucket {
    /// Number of live replicas; 4 means more than three.
    pub live: u32,
    /// Number of chunks.
    pub chunks: u64,
    /// Logical size of these chunks in bytes.
    pub bytes: u64,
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

/// Chunks whose replicas share a rack or host although other failure domains have free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct MisplacedChunks {
    /// Number of chunks.
    pub chunks: u64,
    /// Time of the placement audit, in nanoseconds since the Unix epoch.
    pub at_ns: i64,
}

impl From<v1::MisplacedChunks> for MisplacedChunks {
    fn from(wire: v1::MisplacedChunks) -> Self {
        Self {
            chunks: wire.chunks,
            at_ns: wire.at_ns,
        }
    }
}

impl MisplacedChunks {
    /// Describes the misplaced chunks; `None` if there are none.
    pub(crate) fn describe(self) -> Option<String> {
        let Self { chunks, at_ns } = self;
        let chunks = Some(chunks).filter(|chunks| *chunks > 0)?;
        Some(format!(
            "the replicas of {} share a failure domain (as of {} UTC)",
            counted(chunks, "chunk"),
            format_utc(at_ns)
        ))
    }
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
        let left = format!(
            "{} ({}) to create",
            counted(self.missing_replicas, "replica"),
            bytes(self.missing_bytes)
        );
        let eta = match self.eta_ms {
            _ if self.out_of_space => "no node has space for some of them".to_owned(),
            Some(ms) => format!("done in {}", seconds(ms)),
            None => "no ETA yet".to_owned(),
        };
        format!(
            "{} running, {left} at {}/s, {eta}",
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

/// Settings of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ClusterSettings {
    /// Replication factor.
    pub replication: u32,
    /// Durable replicas required before a write is acknowledged.
    pub write_quorum: u32,
    /// Size of a chunk in bytes.
    pub chunk_size: u32,
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// Milliseconds without a heartbeat after which a storage node is suspect.
    pub suspect_ms: u64,
    /// Milliseconds without a heartbeat after which a storage node is dead.
    pub dead_ms: u64,
}

impl From<v1::DetectorSettings> for ClusterSettings {
    fn from(wire: v1::DetectorSettings) -> Self {
        Self {
            replication: wire.replication,
            write_quorum: wire.write_quorum,
            chunk_size: wire.chunk_size,
            heartbeat_ms: wire.heartbeat_ms,
            suspect_ms: wire.suspect_ms,
            dead_ms: wire.dead_ms,
        }
    }
}

impl ClusterStatus {
    /// Evaluates the leader's status response.
    #[must_use]
    pub fn new(wire: v1::ClusterStatusResponse) -> Self {
        let repair = RepairProgress::new(&wire);
        let out_of_space = Some(wire.out_of_space).filter(|why| !why.is_empty());
        let restored = wire.restored;
        let chunks = wire.chunks.unwrap_or_default();
        let members: Vec<_> = wire
            .members
            .into_iter()
            .map(|member| (member.voter, MetaNodeStatus::new(member)))
            .collect();
        let voters = members.iter().filter(|(voter, _)| *voter).count();
        let reachable = members
            .iter()
            .filter(|(voter, member)| *voter && member.reachable)
            .count();
        let mut status = Self {
            healthy: false,
            rejects_writes: false,
            problems: vec![],
            warnings: vec![],
            cluster_id: hex(&wire.cluster_id),
            meta: MetaGroupStatus {
                leader: Some(wire.leader).filter(|leader| !leader.is_empty()),
                quorum: reachable * 2 > voters,
                members: members.into_iter().map(|(_, member)| member).collect(),
            },
            nodes: wire.nodes.into_iter().map(StorageNodeStatus::new).collect(),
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
            replicas: wire
                .replica_histogram
                .into_iter()
                .map(|class| ReplicaBucket {
                    live: class.live,
                    chunks: class.chunks,
                    bytes: class.bytes,
                })
                .collect(),
            misplaced: wire.misplaced.map(Into::into),
            repair,
            garbage: GarbageTotals {
                bytes: wire.garbage_bytes,
                chunks: wire.garbage_chunks,
            },
            reclaimable: wire.reclaimable.unwrap_or_default().into(),
            inodes: wire.inodes,
            sessions: wire.sessions,
            write_leases: wire.write_leases,
            settings: wire.detector.unwrap_or_default().into(),
        };
        status.rejects_writes =
            out_of_space.is_some() || status.alive() < u64::from(status.settings.write_quorum);
        status.problems = status.find_problems();
        status
            .problems
            .extend(out_of_space.map(|why| format!("writes fail: {why}")));
        status.healthy = status.problems.is_empty();
        status.warnings = status.find_warnings();
        status.warnings.extend(restored.map(|restored| {
            let as_of = format_utc(restored.as_of_ns);
let kept = counted(restored.orphan_chunks, "orphan replica");
            format!(
                "the metadata was restored to its state of {as_of} UTC; garbage collection is \
                 suspended and keeps {kept} until you run `dfsctl meta restore-finish`"
            )
        }));
        status
    }

    /// The status when there is no leader. Contains only the state of the metadata nodes that were
    /// queried.
    #[must_use]
    pub fn without_leader(members: Vec<MetaNodeStatus>) -> Self {
        let mut status = Self::new(v1::ClusterStatusResponse::default());
        let up = members.iter().filter(|member| member.reachable).count();
        status.chunks = None;
        status.problems = vec![format!(
            "there is no metadata leader; metadata nodes responding: {up} of {}",
            members.len()
        )];
        status.warnings.clear();
        status.meta = MetaGroupStatus {
            leader: None,
            quorum: false,
            members,
        };
        status
    }

    /// What to do if the cluster is not healthy.
    #[must_use]
    pub fn next_step(&self) -> &'static str {
        if self.chunks.unwrap_or_default().missing > 0 {
            "bring the failed storage nodes or disks back online; `dfsctl fsck` lists the \
             affected files"
        } else if self.chunks.unwrap_or_default().unreadable > 0 {
            "bring the unresponsive storage nodes back online; see `dfsctl node list`"
        } else if self.rejects_writes && self.has_emptier_nodes() {
            "run `dfsctl rebalance start` to move chunks off the full storage nodes"
        } else if self.rejects_writes {
            "restart or add storage nodes, or delete files; see `dfsctl node list` and \
             `dfsctl df`"
        } else if self.repair.out_of_space {
            "add storage nodes or delete files: no node has space for some of the missing \
             replicas"
        } else if self.repair.missing_replicas > 0 && self.repair.active == 0 {
            "no repair is running; `dfsctl repair queue` shows why"
        } else {
            "run `dfsctl wait healthy` to wait for the repair"
        }
    }

    /// Whether writes fail only because too few storage nodes have free space, and a rebalance
    /// would fix that.
    fn has_emptier_nodes(&self) -> bool {
        let has_room =
            |node: &StorageNodeStatus| node.state == "alive" && node.used_bytes < node.capacity_bytes / 5 * 4;
        self.alive() >= u64::from(self.settings.write_quorum) && self.nodes.iter().any(has_room)
    }

    fn find_problems(&self) -> Vec<String> {
        let mut problems = vec![];
        let chunks = self.chunks.unwrap_or_default();
        if self.meta.leader.is_none() {
            problems.push("there is no metadata leader".into());
        } else if !self.meta.quorum {
            problems.push("the metadata leader cannot reach a majority of the metadata nodes".into());
        }
        if chunks.missing > 0 {
            problems.push(format!(
                "{} missing (no live replica)",
                counted_is(chunks.missing, "chunk")
            ));
        }
        if chunks.unreadable > 0 {
            let chunks = counted_is(chunks.unreadable, "chunk");
            problems.push(format!(
                "{chunks} unreadable (every live replica is on an unresponsive node)"
            ));
        }
        if chunks.endangered > 0 {
            problems.push(format!(
                "{} endangered (one live replica left)",
                counted_is(chunks.endangered, "chunk")
            ));
        }
        let lacking = chunks.under_replicated - chunks.replicating;
        if lacking > 0 {
            problems.push(format!(
                "{} under-replicated (replication factor {})",
                counted_is(lacking, "chunk"),
                self.settings.replication
            ));
        }
        for node in self.nodes.iter().filter(|node| {
            node.state == "suspect" && node.chunk_count > 0 && node.maintenance_until_ns == 0
        }) {
            let why = node.describe_liveness(self.settings.suspect_ms);
            problems.push(format!("{} is suspect{}: {why}", node.name, node.since()));
        }
        let losing = self
            .nodes
            .iter()
            .filter(|node| node.is_serving() && node.rescan_pending);
        problems.extend(losing.map(|node| {
            format!("{} has lost all or part of a disk and is being rescanned for missing replicas", node.name)
        }));
        let alive = self.alive();
        if alive < u64::from(self.settings.write_quorum) {
            problems.push(format!(
                "writes fail: {} alive and in service, but the write quorum is {}",
                counted_is(alive, "storage node"),
                self.settings.write_quorum
            ));
        }
        problems
    }

    fn find_warnings(&self) -> Vec<String> {
        let mut remarks = vec![];
        for node in self.nodes.iter().filter(|node| node.is_serving()) {
            let failed = node.disks.iter().filter(|disk| disk.failed);
            remarks.extend(failed.map(|disk| {
                format!(
                    "{}: disk {} has failed: {}",
                    node.name, disk.path, disk.reason
                )
            }));
            let paused = node.disks.iter().filter(|disk| disk.scrub_paused);
            remarks.extend(paused.map(|disk| {
                format!(
                    "{}: scrubbing of {} is paused, so corrupt replicas are detected only \
                     when read; run `dfsctl scrub resume`",
                    node.name, disk.path
                )
            }));
        }
        for node in self.nodes.iter().filter(|node| node.state == "dead") {
            remarks.push(format!(
                "{} is dead{}: last seen {} ago",
                node.name,
                node.since(),
                seconds(node.last_seen_ms)
            ));
        }
        let used: u64 = self.nodes.iter().map(|node| node.used_bytes).sum();
        let spare = self.reclaimable.trash.replica_bytes + self.reclaimable.garbage.replica_bytes;
        let spare = spare.saturating_mul(1000).checked_div(used).unwrap_or(0);
        let full = self.nodes.iter().filter(|node| node.is_nearly_full(spare));
        let full: Vec<_> = full.map(|node| node.name.as_str()).collect();
        if !full.is_empty() {
            remarks.push(format!(
                "storage is more than {FULL_PERCENT} % full on {}; add storage nodes or \
                 delete files",
                full.join(", ")
            ));
        }
        remarks.extend(
            self.nodes
                .iter()
                .filter_map(|node| node.describe_admin_state(self.repair)),
        );
        let badly_spread = self.misplaced.and_then(MisplacedChunks::describe);
        remarks.extend(
            badly_spread.map(|words| format!("{words}; run `dfsctl rebalance start` to move them apart")),
        );
        let down: Vec<_> = self
            .meta
            .members
            .iter()
            .filter(|m| !m.reachable)
            .map(|m| m.name.as_str())
            .collect();
        if !down.is_empty() {
            remarks.push(format!("the metadata leader cannot reach {}", down.join(", ")));
        }
        let alive = self.alive();
        if (u64::from(self.settings.write_quorum)..u64::from(self.settings.replication))
            .contains(&alive)
        {
            remarks.push(format!(
                "only {} alive, so new chunks cannot have {} replicas",
                counted_is(alive, "storage node"),
                self.settings.replication
            ));
        }
        remarks
    }

    /// Records the disk usage that the metadata nodes report, and warns about disks that are nearly
    /// full.
    pub fn record_disk_usage(&mut self, answers: &[v1::MetaStatusResponse]) {
        for member in &mut self.meta.members {
            let Some(answer) = answers
                .iter()
                .find(|answer| answer.raft_id == member.raft_id)
            else {
                continue;
            };
            member.record_disk_usage(answer);
            let free = answer.disk_free_bytes;
            let size = answer.disk_bytes;
            if u128::from(free) * 100 < u128::from(size) * u128::from(100 - FULL_PERCENT) {
                self.warnings.push(format!(
                    "metadata node {} has {} of {} free on its disk and will stop when the \
                     disk is full",
                    member.name,
                    bytes(free),
                    bytes(size)
                ));
            }
        }
    }

    fn alive(&self) -> u64 {
        let has_disk =
            |node: &StorageNodeStatus| node.disks.is_empty() || node.disks.iter().any(|disk| !disk.failed);
        self.nodes
            .iter()
            .filter(|node| node.state == "alive" && has_disk(node))
            .count() as u64
    }

    /// Describes the impact of the next node failure.
    #[must_use]
    pub fn next_failure(&self) -> String {
        let up = self
            .meta
            .members
            .iter()
            .filter(|m| m.reachable && m.role != "learner")
            .count();
        let voters = self
            .meta
            .members
            .iter()
            .filter(|m| m.role != "learner")
            .count();
        let spare = up.saturating_sub(voters / 2 + 1);
        let meta = match spare {
            0 => "the cluster stops if one more metadata node fails".to_owned(),
            1 => "one more metadata node can fail safely".to_owned(),
            n => format!("{n} more metadata nodes can fail safely"),
        };
        format!("{}; {meta}", self.next_storage_failure())
    }

    fn next_storage_failure(&self) -> String {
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
        let mut text = match worst.failure_impact.lost_chunks + worst.failure_impact.endangered_chunks {
            0 => "any one storage node can fail without endangering data".to_owned(),
            _ => format!("if {} fails: {}", worst.name, worst.failure_impact.describe()),
        };
        if self.alive() <= u64::from(self.settings.replication) {
            text += ", but too few nodes would remain to restore all replicas";
        }
        let silent: Vec<&str> = self
            .nodes
            .iter()
            .filter(|node| node.state == "suspect")
            .map(|node| node.name.as_str())
            .collect();
        if !silent.is_empty() {
            text += &format!(
                " (ignoring the replicas on suspect nodes: {})",
                silent.join(", ")
            );
        }
        text
    }

    /// Formats the replica histogram, omitting empty buckets.
    fn describe_replicas(&self) -> String {
        let class = |class: &ReplicaBucket| {
            let copies = match class.live {
                1 => "1 replica".to_owned(),
                4 => "more than 3 replicas".to_owned(),
                n => format!("{n} replicas"),
            };
            format!("{} with {copies} ({})", counted(class.chunks, "chunk"), bytes(class.bytes))
        };
        let classes: Vec<_> = self
            .replicas
            .iter()
            .filter(|class| class.chunks > 0)
            .map(class)
            .collect();
        if classes.is_empty() {
            "none".to_owned()
        } else {
            classes.join(", ")
        }
    }

    /// The verdict, followed by the problems and warnings.
    #[must_use]
    pub fn summary(&self) -> Vec<String> {
        let chunks = self.chunks.unwrap_or_default();
        let mut lines = vec![match self.healthy {
            true if chunks.total == 0 => "healthy: no data is stored yet".to_owned(),
            true if chunks.replicating > 0 => format!(
                "healthy: {} still replicating, and all others are fully replicated",
                counted_is(chunks.replicating, "new chunk")
            ),
            true => format!("healthy: {} fully replicated", counted_is(chunks.total, "chunk")),
            false => "NOT HEALTHY".to_owned(),
        }];
        lines.extend(self.problems.iter().map(|problem| format!("  ! {problem}")));
        lines.extend(self.warnings.iter().map(|remark| format!("  - {remark}")));
        lines
    }

    fn describe_storage(&self) -> String {
        let state = |name: &str| self.nodes.iter().filter(|node| node.state == name).count();
        let others: String = ["draining", "maintenance"]
            .into_iter()
            .filter(|name| state(name) > 0)
            .map(|name| format!(", {} {name}", state(name)))
            .collect();
        // Dead nodes are excluded: their space is unusable, and a node that rejoined with an empty
        // disk would count twice.
        let sum = |of: fn(&StorageNodeStatus) -> u64| {
            self.nodes
                .iter()
                .filter(|node| node.is_serving())
                .map(of)
                .fold(0, u64::saturating_add)
        };
        let used = sum(|node| node.used_bytes);
        let capacity = sum(|node| node.capacity_bytes);
        format!(
            "{} alive, {} suspect, {} dead{}; {} of {} used ({} %)",
            state("alive"),
            state("suspect"),
            state("dead"),
            others,
            bytes(used),
            bytes(capacity),
            percent(used, capacity)
        )
    }

    /// Label and text of each line of the detailed status.
    #[must_use]
    pub fn details(&self) -> Vec<(&'static str, String)> {
        let up = self
            .meta
            .members
            .iter()
            .filter(|member| member.reachable)
            .count();
        let leader = self.meta.leader.as_deref().unwrap_or("none");
        let mut details = vec![(
            "metadata",
            format!(
                "{leader} is the leader; {up} of {} reachable",
                self.meta.members.len()
            ),
        )];
        let Some(chunks) = self.chunks else {
            return details;
        };
        details.push(("storage", self.describe_storage()));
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
                counted(self.garbage.chunks, "chunk")
            ),
        ));
        details.push(("trash", self.reclaimable.describe_trash()));
        let disks = || self.nodes.iter().flat_map(|node| &node.disks);
        let set_aside = disks().map(|disk| disk.quarantined_replicas).sum::<u64>();
        if set_aside > 0 {
            let set_aside = counted(set_aside, "corrupt replica");
            let size = bytes(
                disks()
                    .map(|disk| disk.quarantined_bytes)
                    .fold(0, u64::saturating_add),
            );
            details.push((
                "quarantine",
                format!("{size} in {set_aside}, kept in the `quarantine` directory of each disk"),
            ));
        }
        details.extend(
            self.reclaimable
                .describe_uncommitted()
                .map(|words| ("uncommitted", words)),
        );
        details.push((
            "usage",
            format!(
                "{}, {}, {} open for writing",
                counted(self.inodes, "inode"),
                counted(self.sessions, "session"),
                counted(self.write_leases, "file")
            ),
        ));
        details.push(("resilience", self.next_failure()));
        details
    }
}

impl MetaNodeStatus {
    fn new(wire: v1::MetaMember) -> Self {
        let role = if wire.leader {
            "leader"
        } else if wire.voter {
            "follower"
        } else {
            "learner"
        };
        Self {
            role: role.into(),
            reachable: wire.reachable || wire.leader,
            name: wire.name,
            address: wire.address,
            lag: wire.lag,
            raft_id: wire.raft_id,
            matched_index: wire.matched_index,
            disk_free_bytes: None,
            disk_bytes: None,
        }
    }

    pub(crate) fn record_disk_usage(&mut self, answer: &v1::MetaStatusResponse) {
        if answer.disk_bytes > 0 {
            self.disk_free_bytes = Some(answer.disk_free_bytes);
            self.disk_bytes = Some(answer.disk_bytes);
        }
    }
}

/// Formats a duration given in milliseconds.
pub(crate) fn seconds(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{:.1} s", ms as f64 / 1000.0),
        10_000..600_000 => format!("{} s", ms / 1000),
        _ => format!("{} min", ms / 60_000),
    }
}

#[cfg(test)]
#[path = "health/tests.rs"]
mod tests;
