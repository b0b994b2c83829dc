//! The definition of cluster health, as a pure function of the status data.
//!
//! The servers report measurements, and [`evaluate`] is the only place that judges them. It runs in
//! the client because the leader knows neither the disks nor the clocks of its followers, and
//! because a cluster without a leader has a health level too.

#[cfg(test)]
mod tests;

use std::{cmp::Reverse, fmt};

use dfs_proto::v1::{
    AdminState, ClientStatus, ClusterStatusResponse, DiskReport, LogHealth, MetaMember,
    MetaStatusResponse, MisplacedChunks, NodeObjection, NodeState, NodeStatus, ScrubState,
};
use dfs_types::{credential::Credential, disk_report::FileSystemUsage};
use serde::Serialize;

use crate::{
    class::ClassOverview,
    format::{
        bytes, describe_restored_state, format_duration_ms, format_utc, pluralize,
        pluralize_with_verb,
    },
    mirror::{MirrorSide, MirrorState, MirrorView},
    node_state::is_serving,
    policy_copies::PolicyCopies,
    subvolume::SubvolumeView,
};

/// Percentage of free space or inodes below which a disk is low. This last part of each disk is
/// needed for the replicas that repair creates after the loss of another node.
const LOW_PERCENT: u64 = 10;
/// A file system with this many free bytes is not low, however large it is.
pub const AMPLE_FREE_BYTES: u64 = 5 << 30;
/// A file system with this many free inodes is not low, however many it has.
pub const AMPLE_FREE_INODES: u64 = 100_000;
/// Free bytes below which the WAL of a metadata node is about to run out of space.
pub const METADATA_FULL_BYTES: u64 = 1 << 20;
/// Number of log entries by which a follower may lag. It is far more than are in flight under load.
const LAG_MAX_ENTRIES: u64 = 10_000;
/// Number of log overruns that is tolerated per follower. In an overrun, the log that the follower
/// still needs exceeds the leader's limit, and the follower must catch up from a snapshot. A second
/// overrun shows that the follower cannot catch up with snapshots either.
const LOG_OVERRUNS_MAX: u64 = 1;
/// Tolerated clock offset. Smaller offsets are indistinguishable from message latency.
pub const CLOCK_SKEW_MAX_MS: u64 = 10_000;
/// Median sync latency from which a disk is slow even if the other disks are no faster.
const SLOW_SYNC_MS: u64 = 2_000;
/// Median sync latency from which a disk is slow if it is also an outlier.
const OUTLIER_SYNC_MS: u64 = 250;
/// Ratio to the sync latency of the other disks from which a disk is an outlier.
const OUTLIER_FACTOR: u64 = 10;
/// Duration from which an overload is not just a burst: ten minutes.
const LASTING_OVERLOAD_MS: u64 = 600_000;
/// Time before the expiry of the certificate authority from which it should be rotated: 30 days.
const AUTHORITY_NOTICE_NS: i64 = 30 * 24 * 60 * 60 * 1_000_000_000;

/// The `object` of checks that concern no single node or disk.
const CLUSTER: &str = "cluster";

/// Health levels, in ascending order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, strum::Display)]
#[serde(rename_all = "UPPERCASE")]
#[strum(serialize_all = "UPPERCASE")]
pub enum HealthLevel {
    /// No check fails.
    Ok,
    /// The cluster needs attention, but in general serves requests. Some warnings mean that changes
    /// wait for a while, or that a single client is refused.
    Warn,
    /// Requests fail or are about to, or one more failure loses data.
    Err,
}

/// Identifies a health check. The names in `SCREAMING_SNAKE_CASE` are stable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, strum::Display, strum::VariantArray)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum CheckCode {
    /// No metadata leader responds.
    NoLeader,
    /// The leader cannot reach a majority of the voters.
    NoMetadataQuorum,
    /// A metadata node has no free space or inodes.
    MetadataDiskFull,
    /// The leader refuses to add metadata, because it or too many voters are low on disk space.
    MetadataOutOfSpace,
    /// Chunks have no live replica.
    ChunksMissing,
    /// Chunks have live replicas only on unresponsive nodes.
    ChunksUnreadable,
    /// Chunks have one live replica left.
    ChunksEndangered,
    /// Fewer storage nodes than the write quorum accept new chunks.
    NoWriteQuorum,
    /// Too few storage nodes or hosts have room for the replicas of a new chunk.
    OutOfSpace,
    /// Garbage collection stopped after a reference count underflow.
    GcHalted,
    /// The cluster is in safe mode.
    SafeMode,
    /// A metadata node does not respond.
    MetadataNodeDown,
    /// A metadata node has joined, but is not a voter.
    MetadataNodeNotVoting,
    /// There are two voters, so the failure of either stops the cluster.
    TwoMetadataVoters,
    /// A metadata node is far behind the leader's log.
    MetadataNodeLagging,
    /// A metadata node has little free space.
    MetadataDiskSpaceLow,
    /// A metadata node has few free inodes.
    MetadataDiskInodesLow,
    /// The round trip to a metadata node is close to the limit of the Raft timeouts.
    RaftLatencyHigh,
    /// The clock of a node differs from the median of the clocks of the metadata and storage nodes.
    ClockSkew,
    /// Chunks have fewer replicas than the replication factor.
    ChunksUnderReplicated,
    /// The chunk counts do not reflect the last change of a node or of a replication factor yet.
    ChunksRecomputing,
    /// Replicas of a chunk share a failure domain.
    ChunksMisplaced,
    /// The racks or nodes cannot hold the stripes that an erasure coding policy asks for.
    ErasurePolicyUnmet,
    /// The nodes of a storage class cannot take the chunks that a policy assigns to them.
    StorageClassUnmet,
    /// The amount of data that waits for a move to its storage class or to an emptier node does not
    /// shrink.
    MovesStalled,
    /// The data of moved or cloned files has yet to be rewritten under the policy of their new
    /// directory, and either may have less redundancy than that policy asks for, or cannot be
    /// rewritten at present.
    FilesOffPolicy,
    /// Chunks of deleted files that a snapshot may contain are under-replicated or missing.
    SnapshotDataAtRisk,
    /// Fewer storage nodes than the replication factor accept new chunks.
    TooFewStorageNodes,
    /// A storage node is suspect outside of maintenance.
    StorageNodeSuspect,
    /// A storage node is dead.
    StorageNodeDead,
    /// Uploads have been waiting for a storage node for a long time.
    StorageNodeOverloaded,
    /// The leader refuses to register a storage node.
    StorageNodeRefused,
    /// Storage nodes have not sent a heartbeat to this leader yet.
    StorageNodesUnreported,
    /// The leader has just started, and the storage nodes have not confirmed yet that it has all
    /// the metadata that they have seen. Changes wait until then.
    HistoryUnconfirmed,
    /// Two storage nodes have computed the same parity chunk or compacted chunk, in order to check
    /// each other, and their results differ.
    DerivationMismatch,
    /// A storage node has seen metadata that the leader lacks.
    TimelineConflict,
    /// A storage node is being drained.
    StorageNodeDraining,
    /// A storage node is drained but not removed yet.
    StorageNodeDrained,
    /// A storage node is in maintenance.
    StorageNodeInMaintenance,
    /// The replicas that a storage node lost with a disk are not known yet.
    RescanPending,
    /// A disk of a storage node is offline.
    DiskFailed,
    /// A disk of a storage node serves reads, but cannot store or delete chunks.
    DiskReadOnly,
    /// A disk of a storage node has little free space.
    DiskSpaceLow,
    /// A disk of a storage node has few free inodes.
    DiskInodesLow,
    /// A disk of a storage node syncs slowly.
    DiskSlow,
    /// An administrator has paused the scrub of a disk.
    ScrubPaused,
    /// Metadata backups have stopped, and the cluster will soon stop keeping the chunks that they
    /// refer to, or has done so.
    BackupOverdue,
    /// The last complete snapshot of a mirror or of a scheduled backup is much older than its
    /// interval.
    TransferOverdue,
    /// The target of a mirror lacks data that the source has lost.
    MirrorIncomplete,
    /// The last run of a backup has failed.
    RepositoryRunFailed,
    /// A repository has files that cannot be restored.
    RepositoryDamaged,
    /// The scheduled runs of a backup have not verified its repository for much longer than their
    /// interval.
    RepositoryUnverified,
    /// A mount with `write_behind` has changes that do not reach the cluster.
    WriteBehindStalled,
    /// A mount with `write_behind` has dropped changes that it had accepted.
    WriteBehindFailed,
    /// A client has accepted data whose commit makes no progress.
    CommitsStalled,
    /// A mount was upgraded in place, and lacks kernel features that only a new mount can request.
    RemountNeeded,
    /// A credential has as many sessions as it may have.
    SessionLimitReached,
    /// The leader's lease table has been too small for many clients for a long time.
    LeaseLimitReached,
    /// A metadata or storage node has been refusing connections for a long time.
    ConnectionLimitReached,
    /// The metadata was restored, and garbage collection waits for `dfsctl meta restore-finish`.
    RestoreUnfinished,
    /// The deletion of old files by a policy (expiry) waits for an administrator's confirmation,
    /// after the promotion of a mirror or a restore of the metadata.
    ExpirySuspended,
    /// The certificate of a node or of a client with a session is not being renewed.
    CertificateExpiring,
    /// The certificate authority is about to expire.
    AuthorityExpiring,
}

impl CheckCode {
    /// Returns the level of a failed check with this code.
    #[must_use]
    pub fn level(self) -> HealthLevel {
        match self {
            Self::NoLeader
            | Self::NoMetadataQuorum
            | Self::MetadataDiskFull
            | Self::MetadataOutOfSpace
            | Self::ChunksMissing
            | Self::ChunksUnreadable
            | Self::ChunksEndangered
            | Self::NoWriteQuorum
            | Self::OutOfSpace
            | Self::SafeMode
            | Self::GcHalted => HealthLevel::Err,
            Self::MetadataNodeDown
            | Self::MetadataNodeNotVoting
            | Self::TwoMetadataVoters
            | Self::MetadataNodeLagging
            | Self::MetadataDiskSpaceLow
            | Self::MetadataDiskInodesLow
            | Self::RaftLatencyHigh
            | Self::ClockSkew
            | Self::ChunksUnderReplicated
            | Self::ChunksRecomputing
            | Self::ChunksMisplaced
            | Self::ErasurePolicyUnmet
            | Self::StorageClassUnmet
            | Self::MovesStalled
            | Self::FilesOffPolicy
            | Self::SnapshotDataAtRisk
            | Self::TooFewStorageNodes
            | Self::StorageNodeSuspect
            | Self::StorageNodeDead
            | Self::StorageNodeOverloaded
            | Self::StorageNodeRefused
            | Self::StorageNodesUnreported
            | Self::HistoryUnconfirmed
            | Self::DerivationMismatch
            | Self::TimelineConflict
            | Self::StorageNodeDraining
            | Self::StorageNodeDrained
            | Self::StorageNodeInMaintenance
            | Self::RescanPending
            | Self::DiskFailed
            | Self::DiskReadOnly
            | Self::DiskSpaceLow
            | Self::DiskInodesLow
            | Self::DiskSlow
            | Self::ScrubPaused
            | Self::BackupOverdue
            | Self::TransferOverdue
            | Self::MirrorIncomplete
            | Self::RepositoryRunFailed
            | Self::RepositoryDamaged
            | Self::RepositoryUnverified
            | Self::WriteBehindStalled
            | Self::WriteBehindFailed
            | Self::CommitsStalled
            | Self::RemountNeeded
            | Self::SessionLimitReached
            | Self::LeaseLimitReached
            | Self::ConnectionLimitReached
            | Self::RestoreUnfinished
            | Self::ExpirySuspended
            | Self::CertificateExpiring
            | Self::AuthorityExpiring => HealthLevel::Warn,
        }
    }
}

/// A failed health check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct HealthCheck {
    /// Stable identifier.
    pub code: CheckCode,
    /// `WARN` or `ERR`, as determined by `code`.
    pub level: HealthLevel,
    /// `cluster`, the name of a node, storage class or credential, the path of a directory,
    /// `session N`, or `NODE:PATH` for a disk of a storage node.
    pub object: String,
    /// Human-readable description, which names the object.
    pub message: String,
    /// The recommended action.
    pub next_step: String,
}

/// The result of [`evaluate`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClusterHealth {
    /// The highest level of any check, or `OK` if none fails.
    #[serde(rename = "health")]
    pub level: HealthLevel,
    /// The failed checks, errors first.
    pub checks: Vec<HealthCheck>,
    /// Whether there is no error and every chunk, except those just written, is known to be fully
    /// replicated on responsive nodes or nodes in maintenance.
    pub replicated: bool,
}

/// Collects failed checks.
#[derive(Default)]
struct CheckList(Vec<HealthCheck>);

impl CheckList {
    fn add(
        &mut self,
        code: CheckCode,
        object: &str,
        message: impl fmt::Display,
        next_step: impl fmt::Display,
    ) {
        self.0.push(HealthCheck {
            code,
            level: code.level(),
            object: object.to_owned(),
            message: message.to_string(),
            next_step: next_step.to_string(),
        });
    }
}

/// Evaluates all health checks. `status` is the leader's response, or `None` if no leader
/// responded. `members` are the responses of the metadata nodes about themselves, requested
/// concurrently.
#[must_use]
pub fn evaluate(
    status: Option<&ClusterStatusResponse>,
    members: &[MetaStatusResponse],
) -> ClusterHealth {
    let mut checks = CheckList::default();
    match status {
        Some(status) => {
            check_admission(&mut checks, status);
            check_raft_group(&mut checks, status);
            check_clocks(&mut checks, &status.leader, members, &status.nodes);
            check_chunks(&mut checks, status);
            check_classes(&mut checks, status);
            check_moves(&mut checks, status);
            check_policy_copies(&mut checks, status);
            check_deleted_chunks(&mut checks, status);
            check_writes(&mut checks, status);
            check_garbage_collection(&mut checks, status);
            check_certificates(&mut checks, status);
            check_backups(&mut checks, status);
            check_mirrors(&mut checks, status);
            check_repositories(&mut checks, status);
            check_expiry(&mut checks, status);
            check_clients(&mut checks, status);
            check_session_limits(&mut checks, status);
            check_lease_limit(&mut checks, status);
            check_first_heartbeats(&mut checks, status);
            for node in &status.nodes {
                check_storage_node(&mut checks, status, node);
                check_admin_state(&mut checks, status, node);
            }
            check_disks(&mut checks, status);
        }
        None => checks.add(
            CheckCode::NoLeader,
            CLUSTER,
            format!(
                "there is no metadata leader; metadata nodes responding: {}",
                members.len()
            ),
            "start a majority of the metadata nodes; `dfsctl meta status` shows which respond",
        ),
    }
    for member in members {
        check_metadata_disk(&mut checks, member);
        check_connection_limit(&mut checks, &member.name, member.connection_shortage_ms);
    }

    let CheckList(mut checks) = checks;
    checks.sort_by_key(|check| Reverse(check.level));
    let level = checks.first().map_or(HealthLevel::Ok, |check| check.level);
    let replicated = level != HealthLevel::Err
        && status.is_some_and(|status| {
            under_replicated_count(status) == 0
                && status.deleted_chunks.unwrap_or_default().under_replicated == 0
                && !status.recomputing
                && !status.nodes.iter().any(has_uncertain_replicas)
        });
    ClusterHealth {
        level,
        checks,
        replicated,
    }
}

/// Returns whether the leader that reports `members` reaches a majority of the voters.
pub fn has_quorum(members: &[MetaMember]) -> bool {
    let voters = members.iter().filter(|member| member.voter);
    let reachable = voters
        .clone()
        .filter(|member| member.reachable || member.leader);
    reachable.count() * 2 > voters.count()
}

/// The two ways to end a timeline conflict.
pub const TIMELINE_CONFLICT_REMEDIES: [&str; 2] = [
    "if the newer metadata still exists, stop the metadata nodes and start them with it",
    "if it is lost, run `dfsctl safe-mode leave --accept-loss` to give up the later changes",
];

fn check_admission(checks: &mut CheckList, status: &ClusterStatusResponse) {
    match &status.safe_mode {
        Some(safe_mode) if safe_mode.timeline_conflict => checks.add(
            CheckCode::SafeMode,
            CLUSTER,
            format!(
                "the metadata has gone back to an older state, so changes and deletions are \
                 stopped: {}",
                safe_mode.reason
            ),
            TIMELINE_CONFLICT_REMEDIES.join("; "),
        ),
        Some(safe_mode) => checks.add(
            CheckCode::SafeMode,
            CLUSTER,
            format!(
                "changes and deletions are stopped since {} UTC: {}",
                format_utc(safe_mode.since_ns),
                safe_mode.reason
            ),
            "run `dfsctl safe-mode leave` to resume them",
        ),
        None => {
            for NodeObjection { name, evidence } in &status.timeline_conflicts {
                checks.add(
                    CheckCode::TimelineConflict,
                    name,
                    format!("{name} {evidence}, so nothing is deleted from it"),
                    format!(
                        "if the metadata was started from old data, see `dfsctl safe-mode \
                         status`; otherwise {name} is faulty: drain and remove it"
                    ),
                );
            }
        }
    }
    if !status.metadata_out_of_space.is_empty() {
        checks.add(
            CheckCode::MetadataOutOfSpace,
            CLUSTER,
            format!(
                "new files and writes are refused, because {}",
                status.metadata_out_of_space
            ),
            "free space on the disks of these nodes, or enlarge them",
        );
    }
    if status.history_unconfirmed {
        checks.add(
            CheckCode::HistoryUnconfirmed,
            CLUSTER,
            "changes wait until the storage nodes have confirmed that the metadata is current"
                .to_owned(),
            "start the storage nodes, and check that they reach the metadata leader",
        );
    }
    for NodeObjection { name, evidence } in &status.refused_nodes {
        checks.add(
            CheckCode::StorageNodeRefused,
            name,
            format!("{name} is refused: {evidence}"),
            format!("check the disks and the configuration of {name}"),
        );
    }
    for NodeObjection { name, evidence } in &status.derivation_mismatches {
        checks.add(
            CheckCode::DerivationMismatch,
            name,
            format!("{name} {evidence}, so the result was discarded"),
            "check both nodes for faulty memory or a break-in, and drain and remove the faulty one",
        );
    }
}

fn check_voters(checks: &mut CheckList, status: &ClusterStatusResponse) {
    for wire in &status.unadded_meta_nodes {
        let Ok(Credential { id, name, .. }) = Credential::try_from(wire.clone()) else {
            continue;
        };
        checks.add(
            CheckCode::MetadataNodeNotVoting,
            &name,
            format!("{name} has joined as a metadata node, but has not become a member"),
            format!(
                "start dfs-meta on {name} and read its log, or repeat `dfsctl join` there; to do \
                 without the node, run `dfsctl credential revoke {}`",
                id.short()
            ),
        );
    }
    for MetaMember { name, .. } in status.members.iter().filter(|member| !member.voter) {
        checks.add(
            CheckCode::MetadataNodeNotVoting,
            name,
            format!("{name} is a learner, and does not vote yet"),
            format!(
                "wait until it has caught up, or read its log; to do without the node, run `dfsctl \
                 meta remove {name}`"
            ),
        );
    }
    if status.members.iter().filter(|member| member.voter).count() == 2 {
        checks.add(
            CheckCode::TwoMetadataVoters,
            CLUSTER,
            "two metadata nodes vote, so the cluster stops if either of them fails",
            "add a third one: run `dfsctl token create --role meta`, and `dfsctl join` on its machine",
        );
    }
}

fn check_raft_group(checks: &mut CheckList, status: &ClusterStatusResponse) {
    check_voters(checks, status);
    if !has_quorum(&status.members) {
        checks.add(
            CheckCode::NoMetadataQuorum,
            CLUSTER,
            "the metadata leader cannot reach a majority of the metadata nodes",
            "start the stopped metadata nodes, or repair the network between them",
        );
    }
    for member in status.members.iter().filter(|member| !member.leader) {
        let name = &member.name;
        if !member.reachable {
            checks.add(
                CheckCode::MetadataNodeDown,
                name,
                format!("the metadata leader cannot reach {name}"),
                format!("start dfs-meta on {name}, or replace the node; see `dfsctl meta --help`"),
            );
            continue;
        }
        if member.log_overruns > LOG_OVERRUNS_MAX {
            checks.add(
                CheckCode::MetadataNodeLagging,
                name,
                format!(
                    "{name} cannot catch up: the log that it needs has exceeded the memory or disk \
                     space that the leader allows for lagging followers {} times",
                    member.log_overruns
                ),
                format!(
                    "give the leader more memory or disk space, reduce the load, or check the disk \
                     and network of {name}"
                ),
            );
        } else if member.lag > LAG_MAX_ENTRIES {
            checks.add(
                CheckCode::MetadataNodeLagging,
                name,
                format!("{name} is {} log entries behind the leader", member.lag),
                format!("if the lag does not shrink, check the disk, network and log of {name}"),
            );
        }
        if member.round_trip_ms > 0 && member.round_trip_ms >= member.round_trip_limit_ms / 2 {
            checks.add(
                CheckCode::RaftLatencyHigh,
                name,
                format!(
                    "the round trip from the leader to {name} takes {} ms; requests start to fail \
                     above {} ms",
                    member.round_trip_ms, member.round_trip_limit_ms
                ),
                "check the network, or raise --election-timeout-max on all metadata nodes",
            );
        }
    }
}

/// Compares each node's clock with the median of all clocks. If they were compared with the
/// leader's clock, a leader with a wrong clock would make all other nodes look wrong.
fn check_clocks(
    checks: &mut CheckList,
    leader: &str,
    members: &[MetaStatusResponse],
    nodes: &[NodeStatus],
) {
    let mut offsets_ms: Vec<(i64, &str)> = nodes
        .iter()
        .filter(|node| is_serving(node.state()))
        .map(|node| (node.clock_offset_ms, node.name.as_str()))
        .collect();
    if let Some(leader) = members.iter().find(|member| member.name == leader) {
        offsets_ms.extend(members.iter().map(|member| {
            let offset_ms = member.clock_ns.saturating_sub(leader.clock_ns) / 1_000_000;
            (offset_ms, member.name.as_str())
        }));
    }
    offsets_ms.sort_unstable();
    let Some(last) = offsets_ms.len().checked_sub(1) else {
        return;
    };
    // With an even number of clocks, use the value between the two middle ones that is closest to
    // the leader's clock, whose offset is 0.
    let median_ms = 0.clamp(offsets_ms[last / 2].0, offsets_ms[last.div_ceil(2)].0);
    for (offset_ms, name) in offsets_ms {
        check_clock(checks, name, offset_ms.saturating_sub(median_ms));
    }
}

fn check_clock(checks: &mut CheckList, name: &str, offset_ms: i64) {
    if offset_ms.unsigned_abs() <= CLOCK_SKEW_MAX_MS {
        return;
    }
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    checks.add(
        CheckCode::ClockSkew,
        name,
        format!(
            "the clock of {name} is {} {direction} that of most nodes",
            format_duration_ms(offset_ms.unsigned_abs())
        ),
        format!("synchronize the clock of {name} with NTP"),
    );
}

fn check_metadata_disk(checks: &mut CheckList, member: &MetaStatusResponse) {
    // A size of 0 means that the node could not query its file system.
    if member.disk_bytes == 0 {
        return;
    }
    let name = &member.name;
    let usage = FileSystemUsage {
        total_bytes: member.disk_bytes,
        free_bytes: member.disk_free_bytes,
        total_inodes: member.disk_inodes,
        free_inodes: member.disk_free_inodes,
    };
    if is_low(usage.free_bytes, usage.total_bytes, AMPLE_FREE_BYTES) {
        let code = if usage.free_bytes < METADATA_FULL_BYTES {
            CheckCode::MetadataDiskFull
        } else {
            CheckCode::MetadataDiskSpaceLow
        };
        checks.add(
            code,
            name,
            format!(
                "{name} has {} of {} free on its disk, and stops when its log cannot grow",
                bytes(usage.free_bytes),
                bytes(usage.total_bytes)
            ),
            format!("free space on the disk of {name}, or enlarge it"),
        );
    }
    if is_low(usage.free_inodes, usage.total_inodes, AMPLE_FREE_INODES) {
        let code = if usage.free_inodes == 0 {
            CheckCode::MetadataDiskFull
        } else {
            CheckCode::MetadataDiskInodesLow
        };
        checks.add(
            code,
            name,
            format!("the disk of {name} has {}", describe_inodes(usage)),
            format!("delete other files from the disk of {name}"),
        );
    }
}

fn check_chunks(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let chunks = status.chunks.unwrap_or_default();
    if chunks.missing > 0 {
        checks.add(
            CheckCode::ChunksMissing,
            CLUSTER,
            format!(
                "{} missing (no live replica)",
                pluralize_with_verb(chunks.missing, "chunk")
            ),
            "bring the failed storage nodes or disks back online; `dfsctl fsck` lists the affected \
             files",
        );
    }
    if status.unreadable > 0 {
        checks.add(
            CheckCode::ChunksUnreadable,
            CLUSTER,
            format!(
                "{} unreadable (every live replica is on an unresponsive node)",
                pluralize_with_verb(status.unreadable, "chunk")
            ),
            "bring the unresponsive storage nodes back online; see `dfsctl node list`",
        );
    }
    if chunks.endangered > 0 {
        checks.add(
            CheckCode::ChunksEndangered,
            CLUSTER,
            format!(
                "{} endangered (one live replica left)",
                pluralize_with_verb(chunks.endangered, "chunk")
            ),
            repair_next_step(status),
        );
    }
    let under_replicated = under_replicated_count(status);
    if under_replicated > 0 {
        checks.add(
            CheckCode::ChunksUnderReplicated,
            CLUSTER,
            format!(
                "{} under-replicated (replication factor {})",
                pluralize_with_verb(under_replicated, "chunk"),
                status.detector.unwrap_or_default().replication
            ),
            repair_next_step(status),
        );
    }
    if status.recomputing {
        checks.add(
            CheckCode::ChunksRecomputing,
            CLUSTER,
            "the chunk counts are being recomputed, and may be out of date",
            "wait until the metadata leader has scanned the affected chunks",
        );
    }
    if !status.erasure_problem.is_empty() {
        checks.add(
            CheckCode::ErasurePolicyUnmet,
            CLUSTER,
            status.erasure_problem.clone(),
            "start or add storage nodes, or choose another scheme with `dfsctl policy set`",
        );
    }
    if let Some(message) = describe_misplaced(status.misplaced) {
        checks.add(
            CheckCode::ChunksMisplaced,
            CLUSTER,
            message,
            "run `dfsctl rebalance start` to move them apart",
        );
    }
}

fn check_moves(checks: &mut CheckList, status: &ClusterStatusResponse) {
    if status.stalled_move_bytes > 0 {
        checks.add(
            CheckCode::MovesStalled,
            CLUSTER,
            format!(
                "the backlog of moves ({}) has not shrunk for ten minutes",
                bytes(status.stalled_move_bytes)
            ),
            "look for read-only, full or busy disks in `dfsctl node list`, and for a low rate in \
             `dfsctl repair limits`; `dfsctl class` and `dfsctl rebalance status` show what is waiting",
        );
    }
}

fn check_policy_copies(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let copies = PolicyCopies::new(status);
    if copies.redundancy_unknown {
        checks.add(
            CheckCode::FilesOffPolicy,
            CLUSTER,
            "moved and cloned files are being examined, and may have less redundancy than their policy".to_owned(),
            "wait for the result with `dfsctl wait replicated`",
        );
    }
    for directory in copies.directories {
        if directory.under_protected || directory.problem.is_some() {
            checks.add(
                CheckCode::FilesOffPolicy,
                &directory.path.to_string(),
                directory.describe(),
                directory.next_step,
            );
        }
    }
}

fn check_deleted_chunks(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let chunks = status.deleted_chunks.unwrap_or_default();
    let (count, condition, next_step) = if chunks.missing > 0 {
        (
            chunks.missing,
            "no live replica",
            "bring the failed storage nodes back online; if they are lost, wait for the trash to \
             expire, or run `dfsctl trash empty`, which cannot be undone: these chunks count as \
             trash until garbage collection has deleted their files, and only then does \
             `CHUNKS_MISSING` report those that a snapshot needs",
        )
    } else if chunks.under_replicated > 0 {
        (
            chunks.under_replicated,
            "too few replicas",
            "wait for the repair with `dfsctl wait replicated`; `dfsctl repair status` shows what delays it",
        )
    } else {
        return;
    };
    checks.add(
        CheckCode::SnapshotDataAtRisk,
        CLUSTER,
        format!(
            "deleted files that a snapshot may contain have {} with {condition}",
            pluralize(count, "chunk")
        ),
        next_step,
    );
}

fn check_classes(checks: &mut CheckList, status: &ClusterStatusResponse) {
    for class in ClassOverview::new(status).classes {
        let Some(problem) = &class.problem else {
            continue;
        };
        let name = &class.name;
        let dependent = class.describe_dependent_data();
        let otherwise = class
            .lost_on_failure
            .map_or("an unknown amount of data", |_| "no data");
        checks.add(
            CheckCode::StorageClassUnmet,
            name,
            format!(
                "{problem}; its chunks go to other classes meanwhile, and {} would be lost if all \
                 nodes of the class {name} failed",
                dependent.as_deref().unwrap_or(otherwise)
            ),
            format!(
                "start or add storage nodes of the class {name}, free space on it, or choose another \
                 class with `dfsctl policy set`"
            ),
        );
    }
}

/// Describes the result of a placement audit; `None` if no chunk is known to be misplaced.
pub fn describe_misplaced(misplaced: Option<MisplacedChunks>) -> Option<String> {
    let misplaced = misplaced.filter(|misplaced| misplaced.chunks > 0)?;
    Some(format!(
        "the replicas of {} share a failure domain (as of {} UTC)",
        pluralize(misplaced.chunks, "chunk"),
        format_utc(misplaced.at_ns)
    ))
}

fn repair_next_step(status: &ClusterStatusResponse) -> &'static str {
    let repair = status.repair.unwrap_or_default();
    if writable_node_count(status) < status.detector.unwrap_or_default().replication {
        "restart or add storage nodes: too few are in service to hold all replicas"
    } else if repair.out_of_space {
        "add storage nodes or delete files: no node has space for some of the missing replicas"
    } else if repair.missing_replicas > 0 && status.repair_active == 0 {
        "no repair is running; `dfsctl repair queue` shows why"
    } else {
        "run `dfsctl wait replicated` to wait for the repair"
    }
}

/// Returns the next step for a cluster in which fewer than `needed` storage nodes accept new
/// chunks. A lower replication factor is suggested only if the cluster has too few nodes in total,
/// because a temporary outage is no reason to give up redundancy.
fn missing_nodes_next_step(status: &ClusterStatusResponse, needed: u32) -> String {
    let is_staying =
        |node: &&NodeStatus| !matches!(node.admin(), AdminState::Draining | AdminState::Drained);
    let add_nodes = "add storage nodes with `dfsctl token create --role storage` and `dfsctl join`";
    match status.nodes.iter().filter(is_staying).count() {
        0 => add_nodes.to_owned(),
        nodes if nodes < needed as usize => {
            format!("{add_nodes}, or run `dfsctl policy set --cluster --replicas {nodes}`")
        }
        _ => "restart or add storage nodes; see `dfsctl node list`".to_owned(),
    }
}

fn check_writes(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let settings = status.detector.unwrap_or_default();
    let writable = writable_node_count(status);
    let nodes_are = pluralize_with_verb(writable.into(), "storage node");
    if writable < settings.write_quorum {
        checks.add(
            CheckCode::NoWriteQuorum,
            CLUSTER,
            format!(
                "writes fail: {nodes_are} able to accept new chunks, but the write quorum is {}",
                settings.write_quorum
            ),
            missing_nodes_next_step(status, settings.write_quorum),
        );
    } else if writable < settings.replication {
        checks.add(
            CheckCode::TooFewStorageNodes,
            CLUSTER,
            format!(
                "only {nodes_are} able to accept new chunks, so these cannot have {} replicas",
                settings.replication
            ),
            missing_nodes_next_step(status, settings.replication),
        );
    }
    // The leader also reports a lack of space if nodes have no writable disk. That needs another
    // remedy, so this check applies only if enough nodes are writable.
    if !status.out_of_space.is_empty() && writable >= settings.write_quorum {
        let has_emptier_node = status.nodes.iter().any(|node| {
            node.state() == NodeState::Alive && node.used_bytes < node.capacity_bytes / 5 * 4
        });
        let space = status.reclaimable.as_ref();
        // With no more nodes than replicas, every node holds every chunk, and nothing can move.
        let next_step = if has_emptier_node && writable > settings.replication {
            "run `dfsctl rebalance start` to move chunks off the full storage nodes"
        } else if space
            .and_then(|space| space.backups)
            .is_some_and(|held| held.chunks > 0)
        {
            "add storage nodes, or run `dfsctl meta release-backups` and take a new backup: \
             backups hold deleted data; see `dfsctl df`"
        } else if space.is_some_and(|space| space.protected_trash_bytes > 0) {
            "add storage nodes, or delete files and run `dfsctl trash empty PATH`: trash whose \
             retention is set by a policy is never evicted"
        } else {
            "add storage nodes or delete files; see `dfsctl df`"
        };
        checks.add(
            CheckCode::OutOfSpace,
            CLUSTER,
            format!("writes fail: {}", status.out_of_space),
            next_step,
        );
    }
}

fn check_garbage_collection(checks: &mut CheckList, status: &ClusterStatusResponse) {
    if !status.gc_halted.is_empty() {
        checks.add(
            CheckCode::GcHalted,
            CLUSTER,
            format!("garbage collection is stopped: {}", status.gc_halted),
            "this is a bug in dfs: report it and run `dfsctl fsck`; restoring a new metadata backup \
             recomputes the reference counts",
        );
    }
    if let Some(restored) = status.restored {
        checks.add(
            CheckCode::RestoreUnfinished,
            CLUSTER,
            format!(
                "the metadata was restored to {}; garbage collection is suspended \
                 and keeps {}",
                describe_restored_state(restored.as_of_ns),
                pluralize(restored.orphan_chunks, "orphan replica")
            ),
            "check that the restored files are as expected, then run `dfsctl meta restore-finish`",
        );
    }
}

/// Checks the age of the last metadata backup. A backup has a *hold*, the time for which the
/// cluster keeps the chunks that the backup refers to. `hold_s` is the hold of the last backup, or
/// what then remained of an earlier backup's hold if that is longer. The next backup is overdue
/// after two thirds of that time, which leaves the administrator time to react.
fn check_backups(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let Some(last) = status.last_backup else {
        return;
    };
    let hold_ns = i64::from(last.hold_s) * 1_000_000_000;
    if status.now_ns.saturating_sub(last.at_ns) > hold_ns / 3 * 2 {
        checks.add(
            CheckCode::BackupOverdue,
            CLUSTER,
            format!(
                "the last metadata backup was taken at {} UTC, and the hold that keeps the chunks of \
                 backups from being deleted {}",
                format_utc(last.at_ns),
                describe_expiry(last.at_ns.saturating_add(hold_ns), status.now_ns)
            ),
            "check `systemctl status dfs-meta-backup`, or run `dfsctl meta backup FILE`; to do \
             without backups, run `dfsctl meta release-backups`",
        );
    }
}

fn check_expiry(checks: &mut CheckList, status: &ClusterStatusResponse) {
    for info in &status.suspended_expiry {
        let subvolume = SubvolumeView::from(info.clone());
        if let Some(next_step) = subvolume.expiry_confirmation() {
            let path = subvolume.path.to_string();
            let message = format!(
                "the expiry of old files in {path} is suspended after the promotion of a mirror or a restore of the metadata"
            );
            checks.add(CheckCode::ExpirySuspended, &path, message, next_step);
        }
    }
}

fn check_mirrors(checks: &mut CheckList, status: &ClusterStatusResponse) {
    for mirror in status.overdue_mirrors.iter().flat_map(MirrorView::all_of) {
        let path = mirror.path.to_string();
        if let (MirrorSide::Source, Some(damage)) = (mirror.side, &mirror.damage) {
            checks.add(
                CheckCode::MirrorIncomplete,
                &path,
                format!(
                    "the mirror of {path} is incomplete: {}",
                    crate::format::escape(damage)
                ),
                "restore or delete the files that this cluster has lost; each transfer tries again to send the data that the mirror lacks",
            );
        }
        if !mirror.overdue {
            continue;
        }
        let next_step = match mirror.state {
            _ if mirror.side == MirrorSide::Target => {
                "run `dfsctl mirror status` on the source; if that site is lost, run `dfsctl mirror promote`"
            }
            MirrorState::Paused => "run `dfsctl mirror resume`",
            MirrorState::Idle | MirrorState::Damaged => "start `dfsctl worker`, or check its log",
            _ if mirror.side == MirrorSide::Backup => "see `dfsctl backup status`",
            _ => "see `dfsctl mirror status`",
        };
        let route = match &mirror.destination {
            Some(destination) => format!("of {path} to {}", destination.escape_debug()),
            None => format!("to {path}"),
        };
        let message = format!(
            "the {} {route} was last up to date: {}",
            mirror.kind(),
            mirror.describe_age()
        );
        checks.add(CheckCode::TransferOverdue, &path, message, next_step);
    }
}

fn check_repositories(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let views = status.overdue_mirrors.iter().flat_map(MirrorView::all_of);
    for backup in views.filter(|view| view.side == MirrorSide::Backup) {
        let path = backup.path.to_string();
        let url = backup.destination.as_deref().unwrap_or_default();
        let subject = format!("the backup of {path} to {}", url.escape_debug());
        if let Some(error) = &backup.error {
            checks.add(
                CheckCode::RepositoryRunFailed,
                &path,
                format!("{subject} has failed: {}", crate::format::escape(error)),
                "remove the cause; a schedule then retries by itself, and `dfsctl backup create` does so now",
            );
        }
        if let Some(damage) = &backup.damage {
            checks.add(
                CheckCode::RepositoryDamaged,
                &path,
                format!("{subject} is incomplete: {}", crate::format::escape(damage)),
                "see `dfsctl backup verify`; restore or delete the files that the cluster has lost, delete damaged \
                 backups with `dfsctl backup prune --id`, and run `dfsctl backup create`",
            );
        }
        // If the backup does not run at all, it is already reported as overdue.
        if backup.unverified && !backup.overdue {
            let age = backup.describe_verification().unwrap_or_default();
            checks.add(
                CheckCode::RepositoryUnverified,
                &path,
                format!("{subject} was last verified: {age}"),
                "check the log of `dfsctl worker`, which does the verification; a worker of \
                 release 0.2.0 does not verify, and must be upgraded",
            );
        }
    }
}

fn check_clients(checks: &mut CheckList, status: &ClusterStatusResponse) {
    for client in &status.unhealthy_clients {
        let object = format!("session {}", client.session_id);
        // A client can put anything into its description, so the message also names the credential,
        // which the client cannot forge.
        let owner = match client.credential.clone().map(Credential::try_from) {
            Some(Ok(credential)) => credential.to_string(),
            Some(Err(_)) | None => "an unknown client".to_owned(),
        };
        for (code, problem, next_step) in client_problems(client) {
            let message = format!("{object} of {owner} ({:?}) {problem}", client.description);
            checks.add(code, &object, message, next_step);
        }
    }
}

/// Returns the code, the description and the next step of each problem that a client has.
fn client_problems(client: &ClientStatus) -> Vec<(CheckCode, &'static str, &'static str)> {
    let mut problems = Vec::new();
    match client.log_health() {
        LogHealth::Ok => {}
        LogHealth::Stalled => problems.push((
            CheckCode::WriteBehindStalled,
            "cannot deliver its logged changes, so other clients do not see them",
            "check that its host is running and reaches the storage nodes, and that neither the cluster nor its quota is full",
        )),
        LogHealth::Dropped => problems.push((
            CheckCode::WriteBehindFailed,
            "has dropped logged changes, and accepts no further ones",
            "see `dfsctl mount status` on its host, restore its files with `dfsctl trash`, and run `sync MOUNTPOINT` there",
        )),
    }
    if client.commits_stalled {
        problems.push((
            CheckCode::CommitsStalled,
            "cannot commit data that it has accepted, and has it only in memory",
            "keep it running; check that its host reaches the storage nodes, and that the cluster is not full",
        ));
    }
    if client.needs_remount {
        problems.push((
            CheckCode::RemountNeeded,
            "was upgraded in place, and lacks kernel features that only a new mount can request",
            "unmount it and mount it again; until then it may ignore modes or read outdated data, depending on the features that its log names",
        ));
    }
    problems
}

fn check_session_limits(checks: &mut CheckList, status: &ClusterStatusResponse) {
    for credential in &status.credentials_at_session_limit {
        let Ok(credential) = Credential::try_from(credential.clone()) else {
            continue;
        };
        checks.add(
            CheckCode::SessionLimitReached,
            &credential.name,
            format!(
                "{credential} has reached its limit of sessions, so it can start no further client"
            ),
            "stop some of its clients, which `dfsctl clients` lists, or give each machine its own credential",
        );
    }
}

fn check_lease_limit(checks: &mut CheckList, status: &ClusterStatusResponse) {
    if status.lease_shortage_ms >= LASTING_OVERLOAD_MS {
        checks.add(
            CheckCode::LeaseLimitReached,
            CLUSTER,
            format!(
                "the lease table of the metadata leader has been too small for the last {}, so \
                 many clients ask the leader for metadata that they could cache",
                format_duration_ms(status.lease_shortage_ms)
            ),
            "see `dfsctl clients`; stop scans of large trees, use fewer mounts, or give mounts that \
             only read the options `ro,stale=5s`, with which they read from followers and need no leases",
        );
    }
}

fn check_connection_limit(checks: &mut CheckList, name: &str, shortage_ms: u64) {
    if shortage_ms >= LASTING_OVERLOAD_MS {
        checks.add(
            CheckCode::ConnectionLimitReached,
            name,
            format!(
                "{name} has refused connections for the last {}, because it has too many in total, \
                 or too many from one credential",
                format_duration_ms(shortage_ms)
            ),
            format!(
                "raise the open file limit of {name} (LimitNOFILE= in systemd), or give each \
                 machine its own credential"
            ),
        );
    }
}

fn check_certificates(checks: &mut CheckList, status: &ClusterStatusResponse) {
    for expiring in &status.expiring_credentials {
        let Some(Ok(credential)) = expiring.credential.clone().map(Credential::try_from) else {
            continue;
        };
        let Credential { name, role, .. } = &credential;
        let next_step = if expiring.expires_ns < status.now_ns {
            format!(
                "get a token with `dfsctl token create --role {role}` and run `dfsctl join TOKEN` \
                 on {name}"
            )
        } else {
            format!("start {name}, or check its log; a running process renews its certificate")
        };
        checks.add(
            CheckCode::CertificateExpiring,
            name,
            format!(
                "the certificate of {credential} {}",
                describe_expiry(expiring.expires_ns, status.now_ns)
            ),
            next_step,
        );
    }
    let expires_ns = status.authority_expires_ns;
    // 0 means that the leader has not recorded an authority yet.
    if expires_ns != 0 && expires_ns.saturating_sub(status.now_ns) < AUTHORITY_NOTICE_NS {
        checks.add(
            CheckCode::AuthorityExpiring,
            CLUSTER,
            format!(
                "the certificate authority {}",
                describe_expiry(expires_ns, status.now_ns)
            ),
            "run `dfsctl ca rotate`",
        );
    }
}

fn describe_expiry(expires_ns: i64, now_ns: i64) -> String {
    let verb = if expires_ns < now_ns {
        "expired"
    } else {
        "expires"
    };
    format!("{verb} at {} UTC", format_utc(expires_ns))
}

/// Reports the storage nodes that have not sent a heartbeat to this leader yet. One check covers
/// them all, because right after an election this is true of every node.
fn check_first_heartbeats(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let unreported = status.nodes.iter().filter(|node| is_presumed_alive(node));
    let count = unreported.count() as u64;
    if count > 0 {
        checks.add(
            CheckCode::StorageNodesUnreported,
            CLUSTER,
            format!(
                "the metadata leader has no heartbeat from {} yet, so replicas may be unavailable",
                pluralize(count, "storage node")
            ),
            "run `dfsctl wait healthy`; a node that does not report becomes suspect",
        );
    }
}

fn check_storage_node(checks: &mut CheckList, status: &ClusterStatusResponse, node: &NodeStatus) {
    let name = &node.name;
    if node.state() == NodeState::Dead {
        checks.add(
            CheckCode::StorageNodeDead,
            name,
            format!(
                "{name} is dead{}: {}",
                format_since(node),
                format_last_seen(node.last_seen_ms)
            ),
            format!("start dfs-storage on {name}, or run `dfsctl node remove {name}`"),
        );
    }
    if !is_serving(node.state()) {
        return;
    }
    if is_unexpectedly_suspect(node) {
        let suspect_ms = status.detector.unwrap_or_default().suspect_ms;
        let cause = describe_suspicion(node.last_seen_ms, suspect_ms);
        checks.add(
            CheckCode::StorageNodeSuspect,
            name,
            format!("{name} is suspect{}: {cause}", format_since(node)),
            format!("check that dfs-storage runs on {name} and is reachable"),
        );
    }
    // The last report of a suspect node is out of date.
    if node.state() != NodeState::Suspect && node.overloaded_ms >= LASTING_OVERLOAD_MS {
        checks.add(
            CheckCode::StorageNodeOverloaded,
            name,
            format!(
                "{name} is overloaded: uploads have had to wait for their turn for the last {}",
                format_duration_ms(node.overloaded_ms)
            ),
            format!(
                "if the disks of {name} are busy, add disks or nodes; if not, raise its --memory"
            ),
        );
    }
    if node.state() != NodeState::Suspect {
        check_connection_limit(checks, name, node.connection_shortage_ms);
    }
    if node.rescan_pending {
        checks.add(
            CheckCode::RescanPending,
            name,
            format!(
                "{name} has lost all or part of a disk and is being rescanned for missing replicas"
            ),
            "run `dfsctl wait replicated` to wait for the rescan and the repair",
        );
    }
}

fn check_admin_state(checks: &mut CheckList, status: &ClusterStatusResponse, node: &NodeStatus) {
    let name = &node.name;
    match node.admin() {
        AdminState::Unspecified | AdminState::InService | AdminState::Decommissioned => {}
        // No progress is possible until the node returns.
        AdminState::Draining | AdminState::Drained if node.state() == NodeState::Dead => {}
        AdminState::Draining => check_drain(checks, status, node),
        AdminState::Drained => checks.add(
            CheckCode::StorageNodeDrained,
            name,
            format!("{name} is drained"),
            format!("run `dfsctl node remove {name}` to remove it from the cluster"),
        ),
        AdminState::Maintenance => {
            let mut message = format!(
                "{name} is in maintenance until {} UTC",
                format_utc(node.maintenance_until_ns)
            );
            if node.state() == NodeState::Suspect {
                message += &format!(" and was {}", format_last_seen(node.last_seen_ms));
            }
            checks.add(
                CheckCode::StorageNodeInMaintenance,
                name,
                message,
                format!("run `dfsctl node maintenance {name} --end` when the work is done"),
            );
        }
    }
}

fn check_drain(checks: &mut CheckList, status: &ClusterStatusResponse, node: &NodeStatus) {
    let name = &node.name;
    let remaining = node.drain_remaining.unwrap_or_default();
    let repair = status.repair.unwrap_or_default();
    // A rate is never negative, and `as` saturates.
    let bytes_per_s = repair.bytes_per_s as u64;
    let mut message = format!(
        "{name} is being drained: {} ({}) left to move at {}/s",
        pluralize(remaining.chunks, "chunk"),
        bytes(remaining.bytes),
        bytes(bytes_per_s)
    );
    // Chunks on draining nodes are copied last, so the drain ends when the whole repair does. The
    // repair totals leave out the chunks of files that are unlinked but still open, so there is no
    // estimate if only those remain.
    if let Some(eta_ms) = repair.eta_ms
        && remaining.chunks > 0
        && repair.missing_replicas > 0
    {
        message += &format!(", done in {}", format_duration_ms(eta_ms));
    }
    let next_step = if remaining.chunks > 0 && status.repair_active == 0 && bytes_per_s == 0 {
        format!("no repair is running; `dfsctl node drain {name} --dry-run` shows why")
    } else {
        format!("wait until it is drained, then run `dfsctl node remove {name}`")
    };
    checks.add(CheckCode::StorageNodeDraining, name, message, next_step);
}

fn check_disks(checks: &mut CheckList, status: &ClusterStatusResponse) {
    let reclaimable_per_mille = reclaimable_per_mille(status);
    let nodes = status.nodes.iter().filter(|node| is_serving(node.state()));
    let mut latencies_ms: Vec<u64> = nodes
        .clone()
        .flat_map(|node| &node.disks)
        .filter(|disk| !disk.failed && disk.sync_latency_ms > 0)
        .map(|disk| disk.sync_latency_ms)
        .collect();
    latencies_ms.sort_unstable();
    // Use the lower of two middle values, so that one slow disk out of two is an outlier.
    let typical_ms = latencies_ms
        .get(latencies_ms.len().saturating_sub(1) / 2)
        .copied()
        .unwrap_or(0);

    for node in nodes {
        for disk in &node.disks {
            let object = format!("{}:{}", node.name, disk.path);
            if disk.failed {
                checks.add(
                    CheckCode::DiskFailed,
                    &object,
                    format!("disk {object} has failed: {}", disk.reason),
                    "repair or replace the disk; its replicas are re-replicated automatically",
                );
                continue;
            }
            if disk.read_only {
                let name = &node.name;
                checks.add(
                    CheckCode::DiskReadOnly,
                    &object,
                    format!("disk {object} is read-only: it serves reads, but gets no new chunks"),
                    format!(
                        "stop {name}, repair and remount the file system, and start {name}; to \
                         copy its chunks to other nodes first, run `dfsctl node drain {name}`"
                    ),
                );
            } else if !matches!(node.admin(), AdminState::Draining | AdminState::Drained) {
                // A node that is being drained gets no new chunks.
                check_disk_space(checks, &object, disk, reclaimable_per_mille);
            }
            let latency_ms = disk.sync_latency_ms;
            let is_outlier =
                latency_ms >= OUTLIER_SYNC_MS.max(typical_ms.saturating_mul(OUTLIER_FACTOR));
            if is_outlier || latency_ms >= SLOW_SYNC_MS {
                checks.add(
                    CheckCode::DiskSlow,
                    &object,
                    format!(
                        "disk {object} takes {latency_ms} ms per sync; the median of all disks is \
                         {typical_ms} ms"
                    ),
                    "check the disk's SMART data and other load on it, and replace it if necessary",
                );
            }
            if disk
                .scrub
                .is_some_and(|scrub| scrub.state() == ScrubState::Paused)
            {
                checks.add(
                    CheckCode::ScrubPaused,
                    &object,
                    format!(
                        "scrubbing of {object} is paused, so corrupt replicas are detected only \
                         when read"
                    ),
                    "run `dfsctl scrub resume`",
                );
            }
        }
    }
}

fn check_disk_space(
    checks: &mut CheckList,
    object: &str,
    disk: &DiskReport,
    reclaimable_per_mille: u64,
) {
    let file_system = FileSystemUsage::from(disk.file_system.unwrap_or_default());
    if is_low(
        file_system.free_inodes,
        file_system.total_inodes,
        AMPLE_FREE_INODES,
    ) {
        checks.add(
            CheckCode::DiskInodesLow,
            object,
            format!("disk {object} has {}", describe_inodes(file_system)),
            "delete files, or recreate the disk's file system with more inodes",
        );
        // Free inodes limit the reported capacity, so a space check would name the wrong cause.
        return;
    }
    let reclaimable_bytes = disk.used_bytes / 1000 * reclaimable_per_mille;
    let free_bytes = disk.capacity_bytes.saturating_sub(disk.used_bytes);
    // A disk's capacity is the space that chunks use plus the free space, so it shrinks when other
    // files fill the file system. The first test would miss that, so the second looks at the whole
    // file system.
    let is_space_low = is_low(
        free_bytes.saturating_add(reclaimable_bytes),
        disk.capacity_bytes,
        u64::MAX,
    ) || is_low(
        file_system.free_bytes.saturating_add(reclaimable_bytes),
        file_system.total_bytes,
        AMPLE_FREE_BYTES,
    );
    if is_space_low {
        checks.add(
            CheckCode::DiskSpaceLow,
            object,
            format!(
                "disk {object} holds {} of chunks and has space for {} more",
                bytes(disk.used_bytes),
                bytes(free_bytes)
            ),
            "add disks or storage nodes and run `dfsctl rebalance start`, or delete files",
        );
    }
}

/// Returns whether `free` is below both 10 % of `total` and `ample`.
pub fn is_low(free: u64, total: u64, ample: u64) -> bool {
    free < ample && u128::from(free) * 100 < u128::from(total) * u128::from(LOW_PERCENT)
}

/// Returns the cluster-wide share of evictable trash and garbage in the used space, from 0 to 1000.
/// That space is freed on demand.
fn reclaimable_per_mille(status: &ClusterStatusResponse) -> u64 {
    let used_bytes: u128 = status
        .nodes
        .iter()
        .map(|node| u128::from(node.used_bytes))
        .sum();
    let reclaimable_bytes = status.reclaimable.as_ref().map_or(0, |space| {
        let trash_bytes = space.trash.unwrap_or_default().replica_bytes;
        trash_bytes
            .saturating_sub(space.protected_trash_bytes)
            .saturating_add(space.garbage.unwrap_or_default().replica_bytes)
    });
    let per_mille = (u128::from(reclaimable_bytes) * 1000)
        .checked_div(used_bytes)
        .unwrap_or(0);
    u64::try_from(per_mille).unwrap_or(u64::MAX).min(1000)
}

/// Returns the number of under-replicated chunks. New chunks that are still being replicated do not
/// count, because there are always some during writes.
fn under_replicated_count(status: &ClusterStatusResponse) -> u64 {
    let chunks = status.chunks.unwrap_or_default();
    chunks.under_replicated.saturating_sub(status.replicating)
}

/// Returns the number of storage nodes that accept new chunks.
pub(crate) fn writable_node_count(status: &ClusterStatusResponse) -> u32 {
    let nodes = status.nodes.iter().filter(|node| {
        let has_disk = !has_reported(node) || node.disks.iter().any(is_writable);
        node.state() == NodeState::Alive && has_disk
    });
    u32::try_from(nodes.count()).unwrap_or(u32::MAX)
}

fn is_writable(disk: &DiskReport) -> bool {
    !disk.failed && !disk.read_only
}

fn is_unexpectedly_suspect(node: &NodeStatus) -> bool {
    node.state() == NodeState::Suspect && node.maintenance_until_ns == 0
}

/// Returns whether `node` has sent a heartbeat to this leader. Every heartbeat lists its disks.
fn has_reported(node: &NodeStatus) -> bool {
    !node.disks.is_empty()
}

/// Returns whether `node` counts as responsive only because this leader has not timed it out yet.
fn is_presumed_alive(node: &NodeStatus) -> bool {
    matches!(node.state(), NodeState::Alive | NodeState::Draining) && !has_reported(node)
}

/// Returns whether replicas on `node` count as live although they may be lost.
fn has_uncertain_replicas(node: &NodeStatus) -> bool {
    ((is_unexpectedly_suspect(node) || is_presumed_alive(node)) && node.chunk_count > 0)
        || (is_serving(node.state()) && node.rescan_pending)
}

fn describe_inodes(usage: FileSystemUsage) -> String {
    format!(
        "{} free inodes of {}, with {} of space free",
        usage.free_inodes,
        usage.total_inodes,
        bytes(usage.free_bytes)
    )
}

/// Explains why a node is suspect. `suspect_ms` is the suspect timeout.
pub(crate) fn describe_suspicion(last_seen_ms: u64, suspect_ms: u64) -> String {
    if last_seen_ms < suspect_ms {
        // The last heartbeat is too recent for the timeout to be the cause. A node becomes suspect
        // earlier if it announces its shutdown, or if it is reported as unreachable.
        return "it has just stopped, or other storage nodes cannot reach it".to_owned();
    }
    format_last_seen(last_seen_ms)
}

pub(crate) fn format_last_seen(last_seen_ms: u64) -> String {
    format!("last seen {} ago", format_duration_ms(last_seen_ms))
}

/// Returns ` since TIME UTC` for the node's state, or an empty string if the time is unknown.
fn format_since(node: &NodeStatus) -> String {
    match node.since_ns {
        0 => String::new(),
        since_ns => format!(" since {} UTC", format_utc(since_ns)),
    }
}
