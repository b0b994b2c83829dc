//! Applies the heartbeat of a storage node to the leader's components, and collects the commands
//! for the response.
//!
//! ```text
//!   node ── heartbeat: load, incremental report, deletions, verifications, full report page ──► leader
//!        ◄── commands: deletions, repair jobs, replicas to verify, next full report page ──────
//! ```
//!
//! An incremental report is acknowledged only after its effects are committed; until then the node
//! retransmits it. Commands are derived again for every response, so a lost response loses nothing.
//! Only compaction jobs, which are large, are sent once and planned again if they are lost.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use dfs_common::{
    ChunkId, NodeId,
    disk_report::{DiskEvent, DiskEventKind, DiskReport, ScrubCommand},
    node::NodeLiveness,
};
use dfs_fsm::{Command, CommandReply, EventKind, MetaState};
use dfs_proto::status::RpcError;
use dfs_sys::failpoint::{self, Failpoint};

use super::{
    COMMAND_CHUNKS_MAX, Leader,
    chunk_reports::schedule::{PageRequest, ReportPage, ReportedReplica},
    compaction::{CompactionOrder, CompactionReport},
    liveness::NodeLoad,
    repair::planner::{RepairJob, RepairPlanner},
    volumes::QuarantinedReplica,
};

/// How long a response may be delayed to wait for a repair job. Well below the heartbeat's
/// deadline.
const JOB_WAIT: Duration = Duration::from_millis(250);

/// The periodic report of a storage node.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    /// The sender.
    pub node: NodeId,
    /// Random id of this run of the node's process.
    pub incarnation: u64,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Used bytes.
    pub used_bytes: u64,
    /// Number of stored replicas.
    pub chunk_count: u64,
    /// Number of active streams.
    pub active_streams: u32,
    /// Replicas stored since the last acknowledged heartbeat.
    pub added: Vec<ReportedReplica>,
    /// Replicas deleted or found lost since the last acknowledged heartbeat.
    pub removed: Vec<ChunkId>,
    /// Replicas deleted on the leader's command.
    pub deleted: Vec<ChunkId>,
    /// Peers that the node could not reach.
    pub unreachable: Vec<NodeId>,
    /// Sequence number of the incremental report in `added` and `removed`; unchanged on
    /// retransmission.
    pub seq: u64,
    /// A page of the full chunk report.
    pub page: Option<ReportPage>,
    /// Replicas that the node was asked to verify and found intact.
    pub verified: Vec<ChunkId>,
    /// Corrupt replicas that the node has quarantined.
    pub quarantined: Vec<QuarantinedReplica>,
    /// Volume failures, recoveries and completed scrub passes.
    pub disk_events: Vec<DiskEvent>,
    /// State of each volume.
    pub disks: Vec<DiskReport>,
    /// Id of the last scrub command that the node has executed.
    pub executed_scrub_command: u64,
    /// Whether the node's replicas changed in a way that the incremental report does not cover.
    pub full_report_due: bool,
    /// The node's clock in nanoseconds since the Unix epoch; 0 if not reported.
    pub clock_ns: i64,
    /// Running and finished compaction jobs.
    pub compaction: CompactionReport,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, Default)]
pub struct NodeCommands {
    /// Whether the node must register again.
    pub register_again: bool,
    /// Sequence number of the last incremental report that was applied.
    pub acked_seq: u64,
    /// Replicas to delete.
    pub delete: Vec<ChunkId>,
    /// Repair jobs, each with the address of its target.
    pub repair: Vec<(RepairJob, String)>,
    /// Number of non-urgent repair jobs to run concurrently.
    pub streams: u32,
    /// New compaction jobs.
    pub compact: Vec<CompactionOrder>,
    /// Replicas to read and verify.
    pub verify: Vec<ChunkId>,
    /// A scrub command that the node has not executed yet.
    pub scrub: Option<ScrubCommand>,
    /// The page of the full chunk report to send next.
    pub full_report: Option<PageRequest>,
    /// Whether the node should send its next heartbeat immediately, to poll for repair jobs.
    pub more: bool,
    /// Term of the leader.
    pub term: u64,
    /// Incarnation of the leader, by which the node detects a leader that restarted within its
    /// term.
    pub leader_incarnation: u64,
}

/// How a reported replica relates to the metadata.
enum ReplicaStatus {
    /// Recorded, or already a pending delete.
    Known,
    /// The chunk is referenced, but this replica is not recorded.
    Unrecorded,
    /// No file references the chunk.
    Orphan,
    /// Its length differs from the chunk's.
    WrongLength,
}

/// Processes a heartbeat and returns the commands for its node. After an error, the node
/// retransmits the same incremental report.
pub(crate) async fn handle(
    leader: &Leader,
    heartbeat: Heartbeat,
) -> Result<NodeCommands, RpcError> {
    let node = heartbeat.node;
    let is_registered = leader
        .term
        .read_linearizable(|metadata| {
            metadata.node(node).is_some_and(|record| {
                record.incarnation == heartbeat.incarnation && record.is_member()
            })
        })
        .await?;
    if !is_registered {
        return Ok(NodeCommands {
            register_again: true,
            ..empty_response(leader)
        });
    }

    // Record the heartbeat first, so that failure detection never waits for a planner.
    record_status(leader, &heartbeat);
    leader.liveness.evaluate(node).await?;

    // The order matters: a recovered volume does not bring back quarantined replicas, and a
    // quarantined replica may already have been replaced by a good one.
    apply_disk_events(leader, node, heartbeat.disk_events);
    drop_quarantined(leader, node, heartbeat.quarantined).await?;
    record_replicas(leader, node, &heartbeat.added).await?;
    apply_removals(leader, node, &heartbeat.removed, &heartbeat.deleted).await?;
    apply_verifications(leader, node, &heartbeat.verified).await?;
    if let Some(page) = heartbeat.page {
        apply_report_page(leader, node, page).await?;
    }

    leader
        .compactor
        .apply_report(node, heartbeat.compaction, &leader.lost_replicas)
        .await;

    // Subscribe before collecting the jobs, so that a job planned in between is not missed.
    let jobs_planned = leader.repair.jobs_planned();
    let mut commands = collect_commands(leader, node)?;
    if may_get_jobs(leader, node) {
        // A job takes milliseconds and the next heartbeat is seconds away, so the node long-polls.
        if commands.repair.is_empty() && commands.full_report.is_none() {
            let _ = tokio::time::timeout(JOB_WAIT, jobs_planned).await;
            commands = collect_commands(leader, node)?;
        }
        commands.more = true;
    }
    commands.delete = collect_deletions(leader, node, heartbeat.deleted.len());
    commands.compact = leader.compactor.issue(node);
    commands.acked_seq = heartbeat.seq;
    Ok(commands)
}

fn record_status(leader: &Leader, heartbeat: &Heartbeat) {
    let node = heartbeat.node;
    let mut unreachable = heartbeat.unreachable.clone();
    let recorded_chunks = leader.term.read_local(|metadata| {
        unreachable.retain(|peer| metadata.node(*peer).is_some());
        metadata.replicas_on(node).chunks
    });
    let load = NodeLoad {
        capacity_bytes: heartbeat.capacity_bytes,
        used_bytes: heartbeat.used_bytes,
        chunk_count: heartbeat.chunk_count,
        active_streams: heartbeat.active_streams,
    };
    let is_first = leader
        .liveness
        .record_heartbeat(node, load, heartbeat.clock_ns, &unreachable);
    // The previous leader may not have finished a rescan.
    if is_first && heartbeat.chunk_count < recorded_chunks {
        leader.chunk_reports.rescan(node);
    }
    for disk in leader.volumes.newly_read_only(node, &heartbeat.disks) {
        tracing::warn!(%node, disk, "a volume of a storage node is read-only");
        leader.events.record(EventKind::DiskReadOnly { node, disk });
    }
    // The failure event itself may have gone to the previous leader.
    if leader.volumes.update(
        node,
        heartbeat.disks.clone(),
        heartbeat.executed_scrub_command,
    ) {
        leader.chunk_reports.volume_lost(node);
    }
    if heartbeat.full_report_due {
        leader.chunk_reports.rescan(node);
        leader.chunk_reports.restart(node);
    }
}

fn apply_disk_events(leader: &Leader, node: NodeId, events: Vec<DiskEvent>) {
    for DiskEvent {
        path: disk, kind, ..
    } in leader.volumes.accept_events(node, events)
    {
        let event = match kind {
            DiskEventKind::Failed { reason, replicas } => {
                leader.chunk_reports.volume_lost(node);
                tracing::warn!(%node, disk, reason, replicas, "a volume of a storage node failed");
                EventKind::DiskFailed {
                    node,
                    disk,
                    reason,
                    replicas,
                }
            }
            DiskEventKind::Recovered => {
                leader.lost_replicas.volume_recovered(node);
                EventKind::DiskReturned { node, disk }
            }
            DiskEventKind::Pass(pass) => {
                let duration_ns = pass.ended_ns.saturating_sub(pass.started_ns);
                EventKind::ScrubPass {
                    node,
                    disk,
                    chunks: pass.chunks,
                    bytes: pass.bytes,
                    corrupt: pass.bad,
                    took_s: u64::try_from(duration_ns / 1_000_000_000).unwrap_or(0),
                }
            }
        };
        leader.events.record(event);
    }
}

/// Removes quarantined replicas from the metadata, even a chunk's last one, because they are no
/// longer readable.
async fn drop_quarantined(
    leader: &Leader,
    node: NodeId,
    replicas: Vec<QuarantinedReplica>,
) -> Result<(), RpcError> {
    if replicas.is_empty() {
        return Ok(());
    }
    let mut chunks: Vec<ChunkId> = replicas.iter().map(|replica| replica.chunk).collect();
    leader.lost_replicas.invalidate(node, &chunks);
    leader.trimmer.end_deletions(node, &chunks);
    for chunk in &chunks {
        leader.verify_queue.complete(node, *chunk);
    }

    let live_before: HashMap<ChunkId, u32> = leader.term.read_records(|metadata| {
        chunks
            .iter()
            .filter_map(|chunk| {
                let record = metadata.chunk(*chunk)?;
                record
                    .replicas
                    .contains(&node)
                    .then(|| (*chunk, metadata.redundancy_of(&record).live))
            })
            .collect()
    });
    chunks.retain(|chunk| live_before.contains_key(chunk));
    for batch in chunks.chunks(COMMAND_CHUNKS_MAX) {
        leader
            .term
            .apply(Command::ReplicasLost {
                node,
                chunks: batch.to_vec(),
            })
            .await?;
        failpoint::hit(Failpoint::CorruptReplicaDropped);
    }

    for QuarantinedReplica {
        chunk,
        disk,
        reason,
    } in replicas
    {
        if let Some(live) = live_before.get(&chunk) {
            let last = *live <= 1;
            if last {
                tracing::error!(
                    %chunk,
                    %node,
                    reason,
                    "the last live replica of a chunk is corrupt and was quarantined"
                );
            } else {
                tracing::warn!(%chunk, %node, reason, "a replica is corrupt and was quarantined");
            }
            leader.events.record(EventKind::ReplicaCorrupt {
                chunk,
                node,
                reason,
                last,
            });
        }
        leader
            .events
            .record(EventKind::ReplicaQuarantined { chunk, node, disk });
    }
    if !chunks.is_empty() {
        leader.repair.wake();
    }
    Ok(())
}

/// Adds reported replicas to the metadata, or to the orphans if no file references them.
async fn record_replicas(
    leader: &Leader,
    node: NodeId,
    replicas: &[ReportedReplica],
) -> Result<(), RpcError> {
    if replicas.is_empty() {
        return Ok(());
    }
    let mut unrecorded = Vec::new();
    let mut orphans = Vec::new();
    leader.term.read_records(|metadata| {
        for replica in replicas {
            let ReportedReplica { chunk, length, .. } = *replica;
            match classify(metadata, node, replica) {
                ReplicaStatus::Known => {}
                ReplicaStatus::Unrecorded => unrecorded.push(*replica),
                ReplicaStatus::Orphan => orphans.push(*replica),
                ReplicaStatus::WrongLength => {
                    tracing::warn!(%node, %chunk, length, "a replica has the wrong length")
                }
            }
        }
    });
    // A volume may have been repaired while the node was stopped. A rescan does not show that,
    // because it also lists unreadable replicas.
    leader
        .lost_replicas
        .replicas_found(node, replicas.iter().map(|replica| replica.chunk));
    leader.orphans.insert(node, &orphans);
    unrecorded.retain(|replica| !leader.trimmer.is_deleting(replica.chunk, &[node]));
    for batch in unrecorded.chunks(COMMAND_CHUNKS_MAX) {
        let replicas = batch.iter().map(|replica| (replica.chunk, node)).collect();
        let reply = leader
            .term
            .apply(Command::ReplicasAdded { replicas })
            .await?;
        if let CommandReply::Chunks { skipped } = reply
            && !skipped.is_empty()
        {
            // These chunks were overwritten since the lookup.
            let overwritten: HashSet<ChunkId> = skipped.iter().copied().collect();
            let mut orphans = batch.to_vec();
            orphans.retain(|replica| overwritten.contains(&replica.chunk));
            leader.orphans.notify_committed(skipped);
            leader.orphans.insert(node, &orphans);
        }
    }
    Ok(())
}

fn classify(metadata: &MetaState, node: NodeId, replica: &ReportedReplica) -> ReplicaStatus {
    match metadata.chunk(replica.chunk) {
        Some(record) if record.length != replica.length => ReplicaStatus::WrongLength,
        Some(record) if record.replicas.contains(&node) => ReplicaStatus::Known,
        Some(_) => ReplicaStatus::Unrecorded,
        None if metadata.is_pending_delete(node, replica.chunk) => ReplicaStatus::Known,
        None => ReplicaStatus::Orphan,
    }
}

/// Applies the replicas that a node has lost (`removed`) or deleted on command (`deleted`).
async fn apply_removals(
    leader: &Leader,
    node: NodeId,
    removed: &[ChunkId],
    deleted: &[ChunkId],
) -> Result<(), RpcError> {
    // Deleted replicas are included because a trimmed replica may have been recorded again before
    // the command was executed.
    let absent_chunks = [removed, deleted].concat();
    if absent_chunks.is_empty() {
        return Ok(());
    }
    let uncommitted = leader.lost_replicas.track_uncommitted(node, removed);
    if uncommitted > 0 {
        // Usually a reader with an outdated layout has requested a chunk that was overwritten.
        tracing::debug!(%node, chunks = uncommitted, "replicas of unreferenced chunks are missing");
    }
    leader
        .lost_replicas
        .drop_replicas(node, absent_chunks.clone(), "the node reported them lost")
        .await?;

    let confirmed: Vec<ChunkId> = leader.term.read_records(|metadata| {
        deleted
            .iter()
            .copied()
            .filter(|chunk| metadata.is_pending_delete(node, *chunk))
            .collect()
    });
    for batch in confirmed.chunks(COMMAND_CHUNKS_MAX) {
        failpoint::hit(Failpoint::DeletionReported);
        leader
            .term
            .apply(Command::ConfirmDeleted {
                node,
                chunks: batch.to_vec(),
            })
            .await?;
    }

    leader.orphans.remove(node, &absent_chunks);
    for chunk in &absent_chunks {
        leader.verify_queue.complete(node, *chunk);
    }
    leader.trimmer.end_deletions(node, removed);
    leader.trimmer.replicas_deleted(node, deleted);
    Ok(())
}

async fn apply_verifications(
    leader: &Leader,
    node: NodeId,
    chunks: &[ChunkId],
) -> Result<(), RpcError> {
    if chunks.is_empty() {
        return Ok(());
    }
    leader
        .lost_replicas
        .replicas_found(node, chunks.iter().copied());
    for chunk in chunks {
        if let Some(reason) = leader.verify_queue.complete(node, *chunk) {
            tracing::info!(
                %chunk,
                %node,
                reason,
                "a replica that was reported as corrupt is intact"
            );
        }
    }
    leader.trimmer.record_verified(node, chunks).await
}

async fn apply_report_page(
    leader: &Leader,
    node: NodeId,
    page: ReportPage,
) -> Result<(), RpcError> {
    let request_id = page.request_id;
    let Some(diff) = leader.chunk_reports.compare_page(node, page)? else {
        return Ok(());
    };
    failpoint::hit(Failpoint::ChunkReportCompared);
    record_replicas(leader, node, &diff.present).await?;
    let reason = "they are missing from the node's full chunk report";
    leader
        .lost_replicas
        .drop_replicas(node, diff.missing, reason)
        .await?;
    failpoint::hit(Failpoint::ChunkReportApplied);
    leader
        .chunk_reports
        .complete_page(node, request_id, diff.end);
    Ok(())
}

/// Returns whether `node` has repair jobs, or may get some at any moment because another node is
/// suspect. If that node is declared dead, repair must not wait for the next heartbeat.
fn may_get_jobs(leader: &Leader, node: NodeId) -> bool {
    let now_ns = leader.term.now_ns();
    let expects_repair = leader.term.read_local(|metadata| {
        metadata.replicas_on(node).chunks > 0
            && metadata.nodes().any(|other| {
                other.health == NodeLiveness::Suspect
                    && metadata.replicas_on(other.id).chunks > 0
                    && !other.is_in_maintenance(now_ns)
            })
    });
    expects_repair
        || leader
            .repair
            .inspect(|planner| planner.source_has_jobs(node))
}

fn empty_response(leader: &Leader) -> NodeCommands {
    NodeCommands {
        term: leader.term.number(),
        leader_incarnation: leader.term.incarnation(),
        ..NodeCommands::default()
    }
}

/// Returns the replicas that `node` should delete. `confirmed` is the number of deletions that its
/// heartbeat has confirmed.
fn collect_deletions(leader: &Leader, node: NodeId, confirmed: usize) -> Vec<ChunkId> {
    let delete_max = leader.term.settings().delete_page;
    let first = leader.volumes.first_deletion(node);
    let metadata = leader.term.snapshot();
    // After a restore an older backup may still be needed, and it may reference these chunks.
    // After a refcount underflow, a file may still reference them.
    let limit = if metadata.may_collect_garbage() {
        delete_max
    } else {
        0
    };
    let below_first = metadata
        .pending_deletes(node)
        .take_while(|(chunk, _)| *chunk < first);
    let mut delete: Vec<ChunkId> = metadata
        .pending_deletes_from(node, first)
        .chain(below_first)
        .map(|(chunk, _)| chunk)
        .take(limit + 1)
        .collect();
    let next = delete.drain(limit.min(delete.len())..).next();
    leader.volumes.set_first_deletion(node, next);
    // A node confirms deletions with an immediate heartbeat. Responding to that with the next few
    // would cost a Raft entry per overwritten chunk, so they wait for the regular heartbeat unless
    // there is a backlog.
    if (1..delete_max).contains(&confirmed) && delete.len() < delete_max {
        delete.clear();
    }
    leader.compactor.postpone_deletions(&mut delete);
    delete.extend(
        leader
            .trimmer
            .issue_deletions(node, delete_max - delete.len()),
    );
    delete
}

fn collect_commands(leader: &Leader, node: NodeId) -> Result<NodeCommands, RpcError> {
    // A deposed leader must neither acknowledge the report nor issue commands.
    leader.term.ensure_active()?;

    let (full_report, starts_report) = leader.chunk_reports.next_request(node);
    if starts_report {
        leader.orphans.full_report_started(node);
    }

    let mut verify = leader.trimmer.verify_requests(node);
    verify.extend(leader.verify_queue.requests_for(node));

    Ok(NodeCommands {
        repair: leader.repair.issue(node),
        streams: leader.repair.inspect(RepairPlanner::streams_per_source),
        verify,
        scrub: leader.volumes.pending_scrub_command(node),
        full_report,
        ..empty_response(leader)
    })
}
