//! Applies the heartbeat of a storage node to the leader's components, and collects the commands
//! for the response.
//!
//! ```text
//!   node ── heartbeat: load, incremental report, deletions, verifications, full report page ──► leader
//!        ◄── commands: deletions, repair jobs, replicas to verify, next full report page ──────
//! ```
//!
//! An incremental report, which lists the replicas that the node has gained or lost, is
//! acknowledged only after its effects are committed; until then the node retransmits it. Commands
//! are derived again for every response, so a lost response loses nothing. Only copies, compactions
//! and stripe jobs are sent once, and planned again if they are lost.

use std::time::{Duration, Instant};

use dfs_fsm::EventKind;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{status::RpcError, v1::TimelinePosition};
use dfs_types::{
    ChunkId, NodeId,
    chunk_digest::ChunkRangeDigest,
    class::StorageClass,
    disk_report::{DiskEvent, DiskEventKind, DiskReport, ScrubCommand},
};
use tracing::Instrument as _;

use super::{
    admission::TimelineVerdict,
    chunk_reports::schedule::{PageRequest, PageResponse, ReportedReplica},
    disk_history,
    liveness::NodeLoad,
    registration::recordable_class,
};
use crate::leader::{
    Leader,
    chunks::{
        jobs::{
            derivation::{AcceptedJob, DerivationReport, DerivedChunks, unexpected_result},
            spec::{JobKind, JobSpec},
            table::Job,
        },
        replicas::{QuarantinedReplica, ReplicaOrigin},
    },
};

/// How long a response may be delayed to wait for a repair job. Well below the heartbeat's
/// deadline.
const JOB_WAIT: Duration = Duration::from_millis(250);

/// The periodic report of a storage node.
#[derive(Clone, Debug)]
pub(crate) struct Heartbeat {
    /// The sender.
    pub(crate) node: NodeId,
    /// Random id of this run of the node's process.
    pub(crate) incarnation: u64,
    /// Its storage class, as in its registration.
    pub(crate) class: Option<StorageClass>,
    /// Its space and I/O load.
    pub(crate) load: NodeLoad,
    /// Replicas stored since the last acknowledged heartbeat.
    pub(crate) added: Vec<ReportedReplica>,
    /// Replicas deleted or found lost since the last acknowledged heartbeat.
    pub(crate) removed: Vec<ChunkId>,
    /// Replicas deleted on the leader's command.
    pub(crate) deleted: Vec<ChunkId>,
    /// Peers that the node could not reach.
    pub(crate) unreachable: Vec<NodeId>,
    /// Sequence number of the incremental report in `added` and `removed`; unchanged on
    /// retransmission.
    pub(crate) seq: u64,
    /// A page of the full chunk report.
    pub(crate) page: Option<PageResponse>,
    /// Replicas that the node was asked to verify and found intact, with their SHA-256.
    pub(crate) verified: Vec<(ChunkId, [u8; 32])>,
    /// Corrupt replicas that the node has quarantined.
    pub(crate) quarantined: Vec<QuarantinedReplica>,
    /// Volume failures, recoveries and completed scrub passes.
    pub(crate) disk_events: Vec<DiskEvent>,
    /// State of each volume.
    pub(crate) disks: Vec<DiskReport>,
    /// The release that the node runs; empty if it does not report one.
    pub(crate) version: String,
    /// Id of the last scrub command that the node has executed.
    pub(crate) executed_scrub_command: u64,
    /// Whether the node's replicas changed in a way that the incremental report does not cover.
    pub(crate) full_report_due: bool,
    /// The node's clock in nanoseconds since the Unix epoch; 0 if not reported.
    pub(crate) clock_ns: i64,
    /// Running and finished compactions and stripe jobs.
    pub(crate) derivations: DerivationReport,
    /// The timeline position: how far the metadata had advanced when the node last heard from a
    /// leader. See `admission`.
    pub(crate) seen: Option<TimelinePosition>,
    /// A timeline position that the node has saved on all its disks. See `disk_history`.
    pub(crate) saved: Option<TimelinePosition>,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeCommands {
    /// Whether the node must register again.
    pub(crate) register_again: bool,
    /// Sequence number of the last incremental report that was applied.
    pub(crate) acked_seq: u64,
    /// Replicas to delete.
    pub(crate) delete: Vec<ChunkId>,
    /// New repairs, moves, compactions and stripe jobs.
    pub(crate) jobs: Vec<Job>,
    /// Number of non-urgent repair jobs to run concurrently.
    pub(crate) streams: u32,
    /// Replicas to read and verify.
    pub(crate) verify: Vec<ChunkId>,
    /// A scrub command that the node has not executed yet.
    pub(crate) scrub: Option<ScrubCommand>,
    /// The page of the full chunk report to send next, and the digest of the chunks that the leader
    /// expects on it. If its chunks match the digest, the node only confirms that.
    pub(crate) full_report: Option<(PageRequest, ChunkRangeDigest)>,
    /// Whether the node should send its next heartbeat immediately, to poll for repair jobs.
    pub(crate) more: bool,
    /// Term of the leader.
    pub(crate) term: u64,
    /// Incarnation of the leader, by which the node detects a leader that restarted within its
    /// term.
    pub(crate) leader_incarnation: u64,
    /// The cluster epoch, a fencing number that increases when the metadata is restored or its lost
    /// changes are given up.
    pub(crate) epoch: u64,
    /// The timeline position for the node to save: how far the metadata has advanced. `None` if the
    /// node must keep the position that it has.
    pub(crate) position: Option<TimelinePosition>,
    /// Whether the node has seen metadata that this leader lacks.
    pub(crate) timeline_conflict: bool,
    /// Addresses of the metadata nodes; empty if the node must keep those that it has.
    pub(crate) meta_addresses: Vec<String>,
}

/// Processes a heartbeat and returns the commands for its node. After an error, the node
/// retransmits the same incremental report.
pub(crate) async fn handle(
    leader: &Leader,
    heartbeat: Heartbeat,
) -> Result<NodeCommands, RpcError> {
    let node = heartbeat.node;
    let name = leader
        .term
        .read_linearizable(|metadata| {
            let record = metadata.cluster().node(node)?;
            let is_registered = record.incarnation == heartbeat.incarnation
                && record.is_member()
                && recordable_class(metadata, heartbeat.class)
                    .is_none_or(|class| record.class == Some(class));
            is_registered.then(|| record.name.clone())
        })
        .await?;
    let Some(name) = name else {
        return Ok(NodeCommands {
            register_again: true,
            ..empty_response(leader)
        });
    };

    // Record the heartbeat first, so that failure detection never waits for a planner.
    record_status(leader, &heartbeat);
    leader.liveness.evaluate(node).await?;
    let verdict = leader.admission.check(&name, heartbeat.seen).await?;
    if verdict == TimelineVerdict::Consistent {
        leader.admission.record_confirmation(&name);
        if let Some(saved) = heartbeat.saved {
            leader.disk_history.report(node, saved);
        }
    }

    // The order matters. Volume events come before quarantined replicas, because a recovered volume
    // clears the node's known losses, but does not bring back quarantined replicas. Those come
    // before added replicas, because a quarantined replica may already have been replaced by a good
    // one.
    apply_disk_events(leader, node, heartbeat.disk_events);
    let replicas = &leader.replicas;
    replicas
        .drop_quarantined(node, heartbeat.quarantined)
        .await?;
    replicas
        .record_stored(node, &heartbeat.added, ReplicaOrigin::Announced)
        .await?;
    let uncommitted = replicas
        .record_absent(node, &heartbeat.removed, &heartbeat.deleted)
        .await?;
    if uncommitted > 0 {
        // Usually a reader with outdated replica locations has asked the node for a chunk that was
        // overwritten and deleted.
        tracing::debug!(%node, chunks = uncommitted, "replicas of unreferenced chunks are missing");
    }
    if !heartbeat.verified.is_empty() {
        let genuine = replicas.record_verified(node, &heartbeat.verified).await?;
        leader.repair.record_verified(node, &genuine);
        leader.trimmer.record_verified(node, &genuine).await?;
    }
    if let Some(page) = heartbeat.page {
        apply_report_page(leader, node, page).await?;
    }
    apply_derivations(leader, node, heartbeat.derivations).await;

    let commands = NodeCommands {
        acked_seq: heartbeat.seq,
        ..collect_commands(leader, node).await?
    };
    Ok(match verdict {
        TimelineVerdict::Consistent => NodeCommands {
            delete: collect_deletions(leader, node, heartbeat.deleted.len()),
            position: leader.admission.position(),
            meta_addresses: leader.admission.meta_addresses(),
            ..commands
        },
        TimelineVerdict::Conflict => NodeCommands {
            timeline_conflict: true,
            ..commands
        },
    })
}

fn record_status(leader: &Leader, heartbeat: &Heartbeat) {
    let node = heartbeat.node;
    let mut unreachable = heartbeat.unreachable.clone();
    let recorded_chunks = leader.term.read_local(|metadata| {
        unreachable.retain(|peer| metadata.cluster().node(*peer).is_some());
        metadata.chunks().summary().replicas_on(node).chunks
    });
    let is_first = leader.liveness.record_heartbeat(
        node,
        heartbeat.load,
        heartbeat.clock_ns,
        &heartbeat.version,
        &unreachable,
    );
    // The node has fewer replicas than the metadata records. It may have lost a volume under the
    // previous leader, which did not finish the rescan for the lost replicas.
    if is_first && heartbeat.load.chunk_count < recorded_chunks {
        leader.chunk_reports.rescan(node);
    }
    for disk in leader.volumes.newly_read_only(node, &heartbeat.disks) {
        tracing::warn!(%node, disk, "a volume of a storage node is read-only");
        leader.events.record(EventKind::DiskReadOnly { node, disk });
    }
    // Detect a failed volume from the volume status too, because the failure event may have gone to
    // the previous leader.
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
                leader.replicas.volume_recovered(node);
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

/// Handles the results of the compactions and stripe jobs of `node`: passes each result to the
/// second node that verifies it, or commits it. Fails the jobs that the node should be running but
/// no longer reports.
async fn apply_derivations(leader: &Leader, node: NodeId, report: DerivationReport) {
    let mut kinds = Vec::new();
    for (id, result) in report.finished {
        let Some(accepted) = AcceptedJob::accept(&leader.jobs, node, id) else {
            continue;
        };
        let job = accepted.job();
        kinds.push(job.spec().kind());
        let apply = async {
            match (job.spec(), result) {
                (JobSpec::Compaction(spec), Ok(DerivedChunks::Compacted(chunk))) => {
                    leader.compactor.apply_result(job, spec, chunk).await
                }
                (JobSpec::Stripe(spec), Ok(DerivedChunks::Stripe(hashes))) => {
                    leader.stripes.apply_result(spec, Ok(hashes)).await
                }
                (JobSpec::Stripe(spec), Err(error)) => {
                    leader.stripes.apply_result(spec, Err(error)).await
                }
                (_, Err(error)) => Err(error),
                (_, Ok(_)) => Err(unexpected_result()),
            }
        };
        let next = apply.instrument(job.span().clone()).await;
        accepted.conclude(next);
    }
    let now = Instant::now();
    leader
        .jobs
        .table()
        .fail_lost_derivations(node, &report.running, now);
    // The response to this heartbeat can then carry the next jobs.
    if kinds.contains(&JobKind::Compaction) {
        leader.compactor.replan();
    }
    if kinds.contains(&JobKind::Encoding) {
        leader.stripes.plan();
    }
    if kinds.contains(&JobKind::Repair) {
        leader.repair.wake();
    }
}

async fn apply_report_page(
    leader: &Leader,
    node: NodeId,
    page: PageResponse,
) -> Result<(), RpcError> {
    let request_id = page.request_id();
    let Some(diff) = leader.chunk_reports.compare_page(node, page)? else {
        return Ok(());
    };
    failpoint::hit(Failpoint::ChunkReportCompared);
    leader
        .replicas
        .record_stored(node, &diff.present, ReplicaOrigin::Listed)
        .await?;
    disk_history::drop_missing(leader, node, diff.missing).await?;
    failpoint::hit(Failpoint::ChunkReportApplied);
    if diff.end.is_none() {
        leader.disk_history.record_listed(node);
        leader.replicas.full_report_ended(node);
    }
    leader
        .chunk_reports
        .complete_page(node, request_id, diff.end);
    Ok(())
}

/// Returns whether `node` has jobs, and should therefore poll for more instead of waiting for its
/// next regular heartbeat. Otherwise a source would be idle between its repairs, and the two nodes
/// of a compaction or stripe job, which take turns, would each add a heartbeat interval.
///
/// A node's first job does wait for a regular heartbeat. If nodes polled whenever repair might
/// begin, one suspect node would multiply the heartbeats of the whole cluster.
fn may_get_jobs(leader: &Leader, node: NodeId) -> bool {
    let table = leader.jobs.table();
    table.loads().sending(node).chunks > 0
        || table.loads().expects_moves(node, Instant::now())
        || table.derivations(node) > 0
}

fn empty_response(leader: &Leader) -> NodeCommands {
    NodeCommands {
        term: leader.term.number(),
        leader_incarnation: leader.term.incarnation(),
        epoch: leader.admission.cluster_epoch(),
        ..NodeCommands::default()
    }
}

/// Returns the replicas that `node` should delete. `confirmed` is the number of deletions that its
/// heartbeat has confirmed.
fn collect_deletions(leader: &Leader, node: NodeId, confirmed: usize) -> Vec<ChunkId> {
    let delete_max = leader.term.settings().delete_page;
    let first = leader.volumes.first_deletion(node);
    let metadata = leader.term.snapshot();
    // Delete nothing while garbage collection is suspended. After a restore, an older backup may
    // still be needed, and it may reference these chunks. After a reference count underflow, a file
    // may still reference them.
    let limit = if metadata.chunks().may_collect_garbage() {
        delete_max
    } else {
        0
    };
    let below_first = metadata
        .chunks()
        .pending_deletes(node)
        .take_while(|(chunk, _)| *chunk < first);
    let mut delete: Vec<ChunkId> = metadata
        .chunks()
        .pending_deletes_from(node, first)
        .chain(below_first)
        .map(|(chunk, _)| chunk)
        .take(limit + 1)
        .collect();
    let next = delete.drain(limit.min(delete.len())..).next();
    leader.volumes.set_first_deletion(node, next);
    // A node confirms deletions with an immediate heartbeat, and each confirmation costs a Raft
    // entry. If the response carried the next few deletions, there would be about one entry per
    // overwritten chunk. So further deletions wait for the regular heartbeat, unless there is a
    // backlog.
    if (1..delete_max).contains(&confirmed) && delete.len() < delete_max {
        delete.clear();
    }
    leader.compactor.postpone_deletions(&mut delete);
    if metadata.cluster().may_trim() {
        let limit = delete_max - delete.len();
        delete.extend(leader.trimmer.issue_deletions(node, limit));
        delete.extend(leader.replicas.refused_on(node));
    }
    delete
}

/// Returns the commands for `node`, except for deletions.
async fn collect_commands(leader: &Leader, node: NodeId) -> Result<NodeCommands, RpcError> {
    // Subscribe before looking at the jobs, so that a job planned in between is not missed.
    let jobs_planned = leader.jobs.planned();
    let mut full_report = next_report_request(leader, node);
    let more = may_get_jobs(leader, node);
    // A job takes milliseconds and the next heartbeat is seconds away, so the node long-polls.
    if more && full_report.is_none() && !leader.jobs.table().has_queued(node) {
        let _ = tokio::time::timeout(JOB_WAIT, jobs_planned).await;
        full_report = next_report_request(leader, node);
    }
    // A deposed leader must neither acknowledge the report nor issue commands.
    leader.term.ensure_active()?;

    let disks = leader.volumes.disk_counts(node);
    leader.jobs.table().set_disks(node, disks);
    let mut verify = leader.jobs.table().verifications(node);
    verify.extend(leader.replicas.verifications(node));
    let jobs = leader.jobs.issue(node, &leader.redundancy.latest_classes());
    let streams = leader.jobs.table().streams_per_source(disks.rotating);
    Ok(NodeCommands {
        jobs,
        streams,
        verify,
        scrub: leader.volumes.pending_scrub_command(node),
        full_report,
        more,
        ..empty_response(leader)
    })
}

fn next_report_request(leader: &Leader, node: NodeId) -> Option<(PageRequest, ChunkRangeDigest)> {
    let (request, starts_report) = leader.chunk_reports.next_request(node);
    if starts_report {
        leader.replicas.full_report_started(node);
    }
    request
}
