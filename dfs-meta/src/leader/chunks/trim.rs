//! Deletes the excess replicas of over-replicated chunks. Such a deletion, together with the
//! verification of the remaining replicas that precedes it, is called a *trim*.
//!
//! ```text
//!   over-replicated chunk whose nodes have been stable for the grace period
//!     │ choose the worst-placed replicas
//!     ▼
//!   the other nodes read their replicas and check every block
//!     │ the target number is verified in time
//!     ▼
//!   remove the replica from the metadata ──► tell its node to delete it, while enough others are live
//! ```
//!
//! Deletion is irreversible, so it relies only on replicas that were read after the decision, not
//! on the metadata or a chunk report. If the leader fails before the metadata changes, nothing has
//! happened. If it fails afterwards, the node's next full chunk report records the replica again,
//! and the next leader starts over.
//!
//! The candidates come from the latest redundancy report. Every step checks the chunk's current
//! record and replication factor again, so an outdated report can only delay a trim.
//!
//! The job table remembers each deletion until the node confirms it or the leader abandons it.
//! Meanwhile, repair places no new replica of the chunk on that node, because the pending command
//! would delete the new replica.

mod planner;

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Instant,
};

use dfs_fsm::{Command, EventKind, MetaState, StorageNode};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{status::RpcError, v1};
use dfs_types::{ChunkId, NodeId, layout::Replicas, node::NodeState};
use parking_lot::Mutex;

pub(crate) use self::planner::{PreferredVictim, TrimPreference};
use super::{
    jobs::{
        JobDispatcher,
        spec::{JobKind, JobSpec, TrimSpec},
    },
    placement::{ChunkAllocator, candidate::Candidate},
    redundancy::RedundancyMonitor,
};
use crate::{
    blocking::allow_blocking,
    leader::{
        events::EventRecorder,
        nanos,
        nodes::{chunk_reports::ChunkReportScheduler, volumes::VolumeMonitor},
        term::LeaderTerm,
    },
};

/// Number of over-replicated chunks scanned in one round, for each disk of the cluster.
const SCAN_WINDOW_PER_DISK: u64 = 256;
/// Minimum number of over-replicated chunks scanned in one round.
const SCAN_WINDOW_MIN: u64 = 512;
/// Maximum number of over-replicated chunks scanned in one round: about as many records as the
/// leader can read in a tick.
const SCAN_WINDOW_MAX: u64 = 16_384;

/// Plans trims, and deletes the excess replicas once the others are verified.
pub(crate) struct ReplicaTrimmer {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    volumes: Arc<VolumeMonitor>,
    chunk_reports: Arc<ChunkReportScheduler>,
    placement: Arc<ChunkAllocator>,
    redundancy: Arc<RedundancyMonitor>,
    jobs: Arc<JobDispatcher>,
    /// Where the last round stopped among the over-replicated chunks.
    cursor: Mutex<Option<ChunkId>>,
}

impl ReplicaTrimmer {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        redundancy: &Arc<RedundancyMonitor>,
        volumes: &Arc<VolumeMonitor>,
        chunk_reports: &Arc<ChunkReportScheduler>,
        placement: &Arc<ChunkAllocator>,
        jobs: &Arc<JobDispatcher>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            volumes: Arc::clone(volumes),
            chunk_reports: Arc::clone(chunk_reports),
            placement: Arc::clone(placement),
            redundancy: Arc::clone(redundancy),
            jobs: Arc::clone(jobs),
            cursor: Mutex::default(),
        }
    }

    /// Abandons stalled deletions and plans a round. `preferred` returns the replica of a chunk
    /// that should be deleted first. A chunk for which `awaits_copies` holds is still being moved.
    /// It is left alone until all its copies have arrived, so that they need to be verified only
    /// once.
    pub(crate) fn tick(
        &self,
        preferred: impl Fn(ChunkId) -> Option<PreferredVictim>,
        awaits_copies: impl Fn(ChunkId) -> bool,
    ) {
        allow_blocking(|| {
            self.abandon_stalled_deletions();
            self.plan(preferred, awaits_copies);
        });
    }

    /// Abandons deletions that could not be issued in time. The node's next full chunk report
    /// records those replicas again.
    fn abandon_stalled_deletions(&self) {
        let mut table = self.jobs.table();
        let metadata = self.term.snapshot();
        let nodes = table.abandon_deletions(Instant::now(), |node, chunk| {
            metadata
                .cluster()
                .node(node)
                .is_some_and(StorageNode::is_responsive)
                && may_delete(&metadata, node, chunk)
        });
        if !nodes.is_empty() {
            tracing::info!(
                replicas = nodes.len(),
                "keeping excess replicas for now: too few other replicas are live, or their node is down"
            );
        }
        for node in nodes {
            self.chunk_reports.repeat(node);
        }
    }

    /// Plans trims for the next over-replicated chunks whose replicas are all on stable nodes.
    fn plan(
        &self,
        preferred: impl Fn(ChunkId) -> Option<PreferredVictim>,
        awaits_copies: impl Fn(ChunkId) -> bool,
    ) {
        let metadata = self.term.snapshot();
        let report = self.redundancy.latest();
        let grace = self.term.settings().trim_grace;
        if !metadata.cluster().may_trim()
            || report.stats().over_replicated == 0
            || self.term.started().elapsed() < grace
            || !self.jobs.table().has_capacity(JobKind::Trim)
        {
            return;
        }
        let candidates = self.placement.candidates(&metadata);
        let stable_since_ns = self.term.now_ns().saturating_sub(nanos(grace));
        let stable: HashSet<NodeId> = metadata
            .cluster()
            .nodes()
            .iter()
            .filter(|node| {
                node.since_ns <= stable_since_ns && self.volumes.is_stable(node.id, grace)
            })
            .map(|node| node.id)
            .collect();
        let disks = self.jobs.table().loads().total_disks();
        let window =
            (SCAN_WINDOW_PER_DISK * disks).clamp(SCAN_WINDOW_MIN, SCAN_WINDOW_MAX) as usize;
        let mut cursor = self.cursor.lock();
        let chunks: Vec<ChunkId> = report.over_replicated(*cursor).take(window).collect();
        *cursor = chunks.get(window - 1).copied();
        drop(cursor);

        for chunk in chunks {
            let has_job = self.jobs.table().job(chunk).is_some();
            if has_job || awaits_copies(chunk) {
                continue;
            }
            let preferred = preferred(chunk);
            let mut table = self.jobs.table();
            // The snapshot is taken while the job table is locked, so that it lists no replica
            // whose deletion has completed.
            let metadata = self.term.snapshot();
            let Some(record) = metadata.chunks().get(chunk) else {
                continue;
            };
            let redundancy = metadata.chunks().redundancy_of(&record);
            let replicas = &record.replicas;
            if !redundancy.is_over_replicated()
                || metadata.chunks().is_policy_in_doubt(record.subvolume)
                || !replicas.iter().all(|node| stable.contains(node))
                || !table.has_capacity(JobKind::Trim)
                || table.is_deleting(chunk, replicas)
            {
                continue;
            }
            let preference = TrimPreference {
                victim: preferred,
                class: metadata.chunks().wanted_class(&record, self.term.now_s()),
            };
            let trim = match record.stripe.zip(metadata.chunks().stripe_of(&record)) {
                None => plan_all_excess(replicas, redundancy.wanted, &candidates, preference),
                // Trim one member of a stripe at a time. Two concurrent trims could leave both
                // their members on the same node.
                Some((_, stripe))
                    if stripe.members.iter().any(|member| {
                        table.job(member.id).is_some()
                            || table.is_deleting(member.id, &member.replicas)
                    }) =>
                {
                    None
                }
                Some((membership, stripe)) => {
                    planner::plan_member(&stripe, membership.index, &candidates, preference)
                }
            };
            if let Some(trim) = trim
                && trim
                    .verifiers
                    .iter()
                    .all(|node| table.loads().can_verify(*node))
            {
                table.insert(chunk, JobSpec::Trim(trim), Instant::now());
            }
        }
    }

    /// Records that `node` has verified `chunks`. Once all remaining replicas of a chunk are
    /// verified, its excess replicas, the *victims*, are removed from the metadata.
    pub(crate) async fn record_verified(
        &self,
        node: NodeId,
        chunks: &[ChunkId],
    ) -> Result<(), RpcError> {
        let mut by_victim: BTreeMap<NodeId, Vec<(ChunkId, Replicas)>> = BTreeMap::new();
        allow_blocking(|| {
            let mut table = self.jobs.table();
            let metadata = self.term.snapshot();
            let now = Instant::now();
            for &chunk in chunks {
                let mut peers = Replicas::default();
                let victims = table.record_verified(node, chunk, now, |victim, verified| {
                    peers = verified.into();
                    is_safe_to_trim(&metadata, chunk, victim, verified)
                });
                for victim in victims {
                    by_victim
                        .entry(victim)
                        .or_default()
                        .push((chunk, peers.clone()));
                }
            }
        });
        // Continue after an error. The job table now has a deletion for every victim, and each
        // deletion must either be recorded in the metadata or be cancelled.
        let mut result = Ok(());
        for (victim, trims) in by_victim {
            let chunks = self.retain_safe(victim, trims);
            if !chunks.is_empty() {
                result = result.and(self.remove_from_metadata(victim, chunks).await);
            }
        }
        result
    }

    /// Returns the chunks that are still safe to trim on `victim`, and cancels the deletion of the
    /// other chunks. A verified replica may have been lost while the command for an earlier victim
    /// was being applied.
    fn retain_safe(&self, victim: NodeId, trims: Vec<(ChunkId, Replicas)>) -> Vec<ChunkId> {
        let mut safe = Vec::new();
        let mut kept = Vec::new();
        self.term.read_records(|metadata| {
            for (chunk, verified) in trims {
                if is_safe_to_trim(metadata, chunk, victim, &verified) {
                    safe.push(chunk);
                } else {
                    kept.push(chunk);
                }
            }
        });
        self.jobs.table().end_deletions(victim, &kept);
        safe
    }

    async fn remove_from_metadata(
        &self,
        victim: NodeId,
        chunks: Vec<ChunkId>,
    ) -> Result<(), RpcError> {
        tracing::info!(node = %victim, chunks = chunks.len(), "deleting excess replicas");
        failpoint::hit(Failpoint::TrimConfirmed);
        let command = Command::ReplicasLost(v1::LogNodeChunks::new(victim, &chunks));
        if let Err(error) = self.term.apply(command).await {
            // Cancel the deletions, because a replica that may still be recorded must not be
            // deleted. The next round finds the excess replicas again.
            self.jobs.table().end_deletions(victim, &chunks);
            return Err(error);
        }
        failpoint::hit(Failpoint::TrimRecorded);
        let bytes = self.term.read_records(|metadata| {
            chunks
                .iter()
                .filter_map(|chunk| metadata.chunks().get(*chunk))
                .map(|record| u64::from(record.length))
                .sum()
        });
        self.events.record(EventKind::ReplicasTrimmed {
            node: victim,
            replicas: chunks.len() as u64,
            bytes,
        });
        Ok(())
    }

    /// Returns up to `limit` excess replicas that `node` may delete now.
    pub(crate) fn issue_deletions(&self, node: NodeId, limit: usize) -> Vec<ChunkId> {
        let mut table = self.jobs.table();
        let metadata = self.term.snapshot();
        table.issue_deletions(node, limit, Instant::now(), |chunk| {
            may_delete(&metadata, node, chunk)
        })
    }
}

/// Returns the trim of all excess replicas of a replicated chunk. Only the replicas that remain are
/// read, and only once.
pub(super) fn plan_all_excess(
    replicas: &[NodeId],
    wanted: u32,
    candidates: &[Candidate],
    preference: TrimPreference,
) -> Option<TrimSpec> {
    let mut trim = planner::plan(replicas, wanted, candidates, preference)?;
    let mut remaining = Replicas::from(replicas);
    remaining.retain(|node| *node != trim.victim);
    while let Some(next) = planner::plan(&remaining, wanted, candidates, preference) {
        remaining.retain(|node| *node != next.victim);
        trim.further_victims.push(next.victim);
        trim.verifiers = next.verifiers;
    }
    Some(trim)
}

/// Returns whether the victim is recorded, and the verified replicas that are recorded on nodes in
/// service suffice without it. For a member of a stripe, the other members must be in service too.
fn is_safe_to_trim(
    metadata: &MetaState,
    chunk: ChunkId,
    victim: NodeId,
    verified: &[NodeId],
) -> bool {
    metadata.chunks().get(chunk).is_some_and(|record| {
        let mut remaining = Replicas::from(&record.replicas[..]);
        remaining.retain(|node| verified.contains(node) && is_in_service(metadata, *node));
        let is_enough = match record.stripe.zip(metadata.chunks().stripe_of(&record)) {
            Some((membership, stripe)) => {
                let mut holders = stripe.holders(|node| is_in_service(metadata, node));
                holders.set(membership.index, remaining);
                holders.is_complete()
            }
            None => !metadata
                .chunks()
                .redundancy_among(&record, |node| remaining.contains(&node.id))
                .is_under_replicated(),
        };
        record.replicas.contains(&victim)
            && metadata
                .chunks()
                .redundancy_of(&record)
                .is_over_replicated()
            && !metadata.chunks().is_policy_in_doubt(record.subvolume)
            && is_enough
    })
}

fn is_in_service(metadata: &MetaState, node: NodeId) -> bool {
    metadata.cluster().node(node).map(StorageNode::state) == Some(NodeState::Alive)
}

/// Returns whether the replica on `node` may be deleted now: either the chunk no longer exists, or
/// this replica is unrecorded and enough others are on responsive nodes. This is checked again
/// because the replication factor may have been raised since the trim.
fn may_delete(metadata: &MetaState, node: NodeId, chunk: ChunkId) -> bool {
    metadata.chunks().get(chunk).is_none_or(|record| {
        let readable = metadata
            .chunks()
            .redundancy_among(&record, StorageNode::is_responsive);
        !record.replicas.contains(&node) && readable.has_enough_live()
    })
}

#[cfg(test)]
mod tests {
    use dfs_types::class::StorageClass;

    use super::*;
    use crate::leader::nodes::classes::tests::nodes;

    #[test]
    fn move_of_all_replicas_to_another_class_is_verified_once() {
        let preference = TrimPreference {
            class: Some(StorageClass::HDD),
            ..TrimPreference::default()
        };
        for layout in [
            "ssd:a ssd:b ssd:c hdd:d hdd:e hdd:f",
            "ssd:a ssd:b ssd:c hdd:a hdd:b hdd:c",
        ] {
            let replicas = [1, 2, 3, 4, 5, 6].map(NodeId);
            let trim = plan_all_excess(&replicas, 3, &nodes(layout), preference).expect("excess");
            let mut victims: Vec<NodeId> = trim.victims().collect();
            victims.sort_unstable();
            assert_eq!(victims, replicas[..3]);
            assert_eq!(trim.verifiers[..], replicas[3..]);
            assert_eq!(trim.required, 3);
        }
    }
}
