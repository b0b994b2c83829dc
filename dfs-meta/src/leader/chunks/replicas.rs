//! Reconciles the replicas that storage nodes report with the chunks that writers commit.
//!
//! A writer stores its chunks on storage nodes under an *upload* id, and then commits them to a
//! file. The nodes report their replicas separately. A report and a commit arrive in either order,
//! so the tracker remembers whichever comes first:
//!
//! | first | kept as | resolution |
//! |---|---|---|
//! | report of a new replica | orphan | recorded after the commit, or deleted |
//! | report of a lost replica | loss | dropped after the commit, which is rejected if no replica is left |
//! | commit with too few replicas | grace period | repair waits for the remaining replicas to be reported |
//!
//! An *orphan* is a replica whose chunk no file references. Most orphans are committed a moment
//! later, and the remaining ones are deleted as the next table shows. A session *pins* an upload by
//! reporting it as in progress, and *abandons* it by reporting that it will never commit it.
//!
//! | orphan | deleted |
//! |---|---|
//! | late replica of a chunk that was committed and has been overwritten since | at once |
//! | its upload was abandoned by a session that had pinned it | once no session pins the upload |
//! | its upload was abandoned by another session | once the upload cannot be committed |
//! | its upload was pinned, or an administrator has confirmed the deletion | after ten minutes, once the upload cannot be committed |
//! | any other, because it may belong to a file that the metadata has lost | after `--orphan-grace`, once the upload cannot be committed |
//!
//! [`PinSnapshot::may_commit`] decides whether an upload can still be committed. The state machine
//! skips the deletion of a chunk that has been committed in the meantime, so a client may remove
//! its pin right after its commit. The chunks of a compaction or stripe job are kept for as long as
//! the job exists.
//!
//! A replica is considered lost only if its node reports that chunk id. Nodes repeat their reports
//! to a new or restarted leader.
//!
//! The leader trusts what a node says about its own replicas, but not about the replicas that it
//! claims to have sent to others. [`ReplicaOrigin`] decides whether a replica of a committed chunk
//! must be *read back* before it counts: its node reads it, and the leader compares the SHA-256
//! with the chunk's record.

mod commits;
pub(crate) mod orphans;
mod unchecked;
mod verify_queue;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    num::NonZeroUsize,
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_fsm::{ChunkRecord, Command, CommandReply, EventKind, MetaState, StorageNode};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{status::RpcError, v1};
use dfs_types::{
    ChunkId, NodeId, SessionId, UploadId, credential::Credential, id::Pin,
    redundancy::RedundancyLevel,
};
use lru::LruCache;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};

use self::{
    commits::CommitTable,
    orphans::{
        AbandonLimiter, DueOrphan, OrphanGrace, OrphanStatus, OrphanTable, UncommittedReplicas,
        UploadOwnership,
    },
    unchecked::UncheckedReplicas,
    verify_queue::{ReplicaReporter, VerifyQueue},
};
use super::{jobs::JobDispatcher, trim::PreferredVictim};
use crate::{
    blocking::allow_blocking,
    leader::{
        LeaderError,
        clients::sessions::{SessionManager, table::PinSnapshot},
        events::EventRecorder,
        nodes::chunk_reports::{ChunkReportScheduler, schedule::ReportedReplica},
        term::LeaderTerm,
    },
};

/// Maximum number of chunks in one command, which then takes about 250 KiB in the Raft log.
const COMMAND_CHUNKS_MAX: usize = 4096;
/// Maximum number of batches of orphans looked up in one round.
const BATCHES_MAX: usize = 8;
/// How long an interrupted upload can be resumed, unless `--orphan-grace` is shorter.
const RESUME_TIME: Duration = Duration::from_secs(600);
/// Capacity of the message queue, which is drained at least once per tick.
const MESSAGES_MAX: usize = 1 << 16;
/// Maximum number of chunks for which the tracker remembers which replica a trim should delete.
const SURPLUS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");

/// A message from a request handler to the orphan table. Messages are only an optimization: if one
/// is dropped, the orphans concerned wait for their next lookup or for the end of their grace
/// period.
enum WriterMessage {
    Committed(Vec<ChunkId>),
    Abandoned(UploadId, UploadOwnership),
}

struct OrphanState {
    table: OrphanTable,
    messages: mpsc::Receiver<WriterMessage>,
}

/// Orphans that were due for a lookup in the metadata, sorted by what to do with them.
#[derive(Default)]
struct LookupResult {
    /// No longer orphans.
    resolved: Vec<(ChunkId, NodeId)>,
    /// The chunk is committed, but its record does not list this replica, or no storage node has
    /// confirmed the chunk yet.
    unrecorded: Vec<(ChunkId, NodeId)>,
    /// A session still pins the upload, or a compaction or stripe job may commit the chunk.
    pinned: Vec<(ChunkId, NodeId)>,
    deletable: BTreeMap<NodeId, Vec<DueOrphan>>,
}

/// How the leader has learned of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaOrigin {
    /// The replica's node has computed its SHA-256, which matches the one in the metadata.
    Checked,
    /// From an incremental chunk report. The node must read the replica back before it is recorded,
    /// unless it is a late replica of a chunk that has just been committed.
    Announced,
    /// From a full chunk report. Unless the replica already waits to be read back, it has returned
    /// with its disk or node, and is recorded unchecked. Reading all such replicas back would take
    /// longer than repair takes to replace them.
    Listed,
}

/// A corrupt replica that its node has quarantined.
#[derive(Clone, Debug)]
pub(crate) struct QuarantinedReplica {
    pub(crate) chunk: ChunkId,
    /// Path of the volume.
    pub(crate) disk: String,
    /// The node's description of the corruption.
    pub(crate) reason: String,
}

/// Keeps the replicas in the metadata in line with the reports of storage nodes.
pub(crate) struct ReplicaTracker {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    chunk_reports: Arc<ChunkReportScheduler>,
    sessions: Arc<SessionManager>,
    jobs: Arc<JobDispatcher>,
    repair_wakeup: Arc<Notify>,
    /// Commits take this lock, so no other component may be called and no record may be read while
    /// it is held.
    commits: Mutex<CommitTable>,
    /// This lock may be held for a scan of all orphans, so clients' commits do not take it, but
    /// send `messages` instead.
    orphans: Mutex<OrphanState>,
    messages: mpsc::Sender<WriterMessage>,
    abandon_limiter: Mutex<AbandonLimiter>,
    verify_queue: VerifyQueue,
    unchecked: Mutex<UncheckedReplicas>,
    /// The replica of each chunk that a trim should delete first: one that was reported when the
    /// chunk already had enough replicas, or one whose SHA-256 is wrong.
    surplus: Mutex<LruCache<ChunkId, PreferredVictim>>,
}

impl ReplicaTracker {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        chunk_reports: &Arc<ChunkReportScheduler>,
        sessions: &Arc<SessionManager>,
        jobs: &Arc<JobDispatcher>,
        repair_wakeup: &Arc<Notify>,
    ) -> Self {
        let settings = term.settings();
        let (sender, receiver) = mpsc::channel(MESSAGES_MAX);
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            chunk_reports: Arc::clone(chunk_reports),
            sessions: Arc::clone(sessions),
            jobs: Arc::clone(jobs),
            repair_wakeup: Arc::clone(repair_wakeup),
            commits: Mutex::new(CommitTable::new(settings.repair.grace, term.started())),
            orphans: Mutex::new(OrphanState {
                table: OrphanTable::new(settings.orphans_max),
                messages: receiver,
            }),
            messages: sender,
            abandon_limiter: Mutex::new(AbandonLimiter::new(term.started())),
            verify_queue: VerifyQueue::default(),
            unchecked: Mutex::default(),
            surplus: Mutex::new(LruCache::sparse(SURPLUS_MAX)),
        }
    }

    /// Maps each of `chunks` to the nodes that have lost a replica of it before its commit. Chunks
    /// without losses are omitted.
    pub(crate) fn lost_among(
        &self,
        chunks: impl Iterator<Item = ChunkId>,
    ) -> HashMap<ChunkId, Vec<NodeId>> {
        self.commits.lock().lost_among(chunks)
    }

    /// Returns whether a responsive node has reported a replica of `chunk` that is not recorded
    /// yet.
    ///
    /// This is the only function that takes the lock of the orphans on behalf of a client's
    /// mutation. It is called only when the commit would otherwise be rejected.
    pub(crate) fn is_on_live_node(&self, chunk: ChunkId) -> bool {
        let metadata = self.term.snapshot();
        let table = self.orphans();
        metadata
            .cluster()
            .nodes()
            .iter()
            .any(|node| node.is_responsive() && table.contains(node.id, chunk))
    }

    /// Asks nodes to verify replicas that they have reported lost, because a commit of `credential`
    /// needs them. `lost` is a result of [`Self::lost_among`].
    pub(crate) fn recheck_lost(
        &self,
        credential: &Credential,
        lost: &HashMap<ChunkId, Vec<NodeId>>,
    ) {
        let reason = "it was lost before its file was committed";
        let reporter = ReplicaReporter::of(credential);
        let now = Instant::now();
        for (chunk, nodes) in lost {
            for node in nodes {
                self.verify_queue
                    .report(reporter, *node, *chunk, reason, now);
            }
        }
    }

    /// Starts the grace period of `chunks`, which are about to be committed with fewer replicas
    /// than their target. Chunks that are already committed are skipped.
    pub(crate) fn start_grace(&self, mut chunks: Vec<ChunkId>) {
        self.term
            .read_local(|metadata| chunks.retain(|chunk| metadata.chunks().get(*chunk).is_none()));
        let mut commits = self.commits.lock();
        let now = Instant::now();
        for chunk in chunks {
            commits.start_grace(chunk, now);
        }
    }

    /// Lets `chunks` be repaired at once.
    pub(super) fn end_grace(&self, chunks: &[ChunkId]) {
        let mut commits = self.commits.lock();
        let now = Instant::now();
        for chunk in chunks {
            commits.end_grace(*chunk, now);
        }
    }

    /// Returns whether the last replicas of `chunk` may still be in flight.
    pub(super) fn is_in_grace(&self, chunk: ChunkId) -> bool {
        self.commits.lock().is_in_grace(chunk, Instant::now())
    }

    /// Returns how many of the chunks that `includes` accepts lack replicas only because they are
    /// new. A cluster that is being written to always has such chunks, so they must not count
    /// against its health.
    pub(crate) fn count_replicating(
        &self,
        metadata: &MetaState,
        includes: impl Fn(&ChunkRecord) -> bool,
    ) -> u64 {
        let chunks = self.commits.lock().new_chunks(Instant::now());
        let records = chunks
            .into_iter()
            .filter_map(|chunk| metadata.chunks().get(chunk));
        let replicating = records.filter(|record| {
            let redundancy = metadata.chunks().redundancy_of(record);
            includes(record)
                && redundancy.live as usize == record.replicas.len()
                && matches!(
                    redundancy.level(),
                    RedundancyLevel::Endangered | RedundancyLevel::Degraded
                )
        });
        allow_blocking(|| replicating.count() as u64)
    }

    /// Reports committed chunks that may have replicas besides the recorded ones. Those replicas
    /// are recorded promptly, or deleted if the chunk is no longer referenced. Call this only after
    /// the commit has been applied. Never blocks.
    pub(crate) fn notify_committed(&self, chunks: Vec<ChunkId>) {
        if !chunks.is_empty() {
            self.send(WriterMessage::Committed(chunks));
        }
    }

    /// Reports that `session` will never commit `upload`, so that the upload's orphans can be
    /// deleted without a grace period. `credential` is that of the session. Never waits for a
    /// planner.
    pub(crate) fn notify_abandoned(
        &self,
        credential: &Credential,
        session: SessionId,
        upload: UploadId,
    ) {
        let was_pinned = self.sessions.unpin_upload(session, upload);
        // A pin proves that the upload is the session's own only if the client is trusted. A
        // hostile client could pin another client's upload before that client does, and then
        // abandon it. Clients with a restricted credential, such as one that is confined to a
        // subtree, are not trusted.
        let is_trusted = credential.scope.is_unrestricted();
        if !is_trusted
            && !self
                .abandon_limiter
                .lock()
                .admit(credential.id, Instant::now())
        {
            return;
        }
        let ownership = if was_pinned && is_trusted {
            UploadOwnership::Verified
        } else {
            UploadOwnership::Unverified
        };
        self.send(WriterMessage::Abandoned(upload, ownership));
    }

    /// Asks `node` to verify a replica that a client could not read. Only the node's result changes
    /// the metadata. Returns whether the request is new.
    pub(crate) async fn record_bad_replica(
        &self,
        credential: &Credential,
        node: NodeId,
        chunk: ChunkId,
        reason: &str,
    ) -> Result<bool, RpcError> {
        // Ignore a replica that is not recorded. Either an earlier report has already removed it,
        // or the client has used outdated replica locations.
        let is_recorded = self
            .term
            .read_linearizable(|metadata| is_recorded(metadata, node, chunk))
            .await?;
        Ok(is_recorded
            && self.verify_queue.report(
                ReplicaReporter::of(credential),
                node,
                chunk,
                reason,
                Instant::now(),
            ))
    }

    pub(crate) fn verify_queue(&self) -> &VerifyQueue {
        &self.verify_queue
    }

    /// Returns the replicas that `node` should read back next.
    pub(crate) fn verifications(&self, node: NodeId) -> Vec<ChunkId> {
        let mut chunks = self.verify_queue.requests_for(node);
        chunks.extend(self.unchecked.lock().requests_for(node));
        chunks
    }

    /// Adds the replicas that `node` has reported to the metadata, or to the orphans if no file
    /// references them. Depending on their `origin`, they are read back first.
    pub(crate) async fn record_stored(
        &self,
        node: NodeId,
        replicas: &[ReportedReplica],
        origin: ReplicaOrigin,
    ) -> Result<(), RpcError> {
        if replicas.is_empty() {
            return Ok(());
        }
        let mut unrecorded = Vec::new();
        let mut confirmed = Vec::new();
        let mut orphans = Vec::new();
        self.term.read_records(|metadata| {
            for replica in replicas {
                let ReportedReplica { chunk, length, .. } = *replica;
                match metadata.chunks().get(chunk) {
                    Some(record) if record.length != length => {
                        tracing::warn!(%node, %chunk, length, "a replica has the wrong length");
                    }
                    Some(record) if record.replicas.contains(&node) => {
                        if record.is_unconfirmed {
                            confirmed.push((chunk, node));
                        }
                    }
                    Some(record) => {
                        if metadata
                            .chunks()
                            .redundancy_of(&record)
                            .is_under_replicated()
                        {
                            // Clear any mark that an earlier replica on this node has left, for
                            // example for a wrong hash. A trim would otherwise prefer to delete the
                            // new replica.
                            self.expect_copy(chunk, node);
                        } else {
                            let victim = PreferredVictim::Unsolicited(node);
                            self.surplus.lock().put(chunk, victim);
                        }
                        unrecorded.push(*replica);
                    }
                    None if metadata.chunks().is_pending_delete(node, chunk) => {}
                    None => orphans.push(*replica),
                }
            }
        });
        // Forget earlier losses of these replicas, because their volume may have been repaired
        // while the node was stopped. A rescan, the fast report of chunk ids only, cannot prove
        // that, because it also lists unreadable replicas.
        self.forget_losses(replicas.iter().map(|replica| (replica.chunk, node)));
        self.insert_orphans(node, &orphans);
        unrecorded.retain(|replica| {
            let is_believed = self.is_believed(node, replica.chunk, origin);
            if !is_believed {
                self.unchecked.lock().insert(node, *replica);
            }
            is_believed
        });
        let added = unrecorded.iter().map(|replica| (replica.chunk, node));
        let overwritten = self
            .add_to_metadata(added.chain(confirmed).collect())
            .await?;
        unrecorded.retain(|replica| overwritten.contains(&replica.chunk));
        self.insert_orphans(node, &unrecorded);
        if origin == ReplicaOrigin::Checked {
            let mut unchecked = self.unchecked.lock();
            for replica in replicas {
                unchecked.remove(node, replica.chunk);
            }
        }
        Ok(())
    }

    fn is_believed(&self, node: NodeId, chunk: ChunkId, origin: ReplicaOrigin) -> bool {
        match origin {
            ReplicaOrigin::Checked => true,
            ReplicaOrigin::Announced => self.commits.lock().is_new(chunk, Instant::now()),
            ReplicaOrigin::Listed => !self.unchecked.lock().may_contain(node, chunk),
        }
    }

    /// Records the replicas that jobs have sent to `node`, each with the SHA-256 that `node` has
    /// computed. Returns the chunks whose hash differs from the metadata; these replicas are not
    /// recorded.
    pub(crate) async fn record_received(
        &self,
        node: NodeId,
        replicas: Vec<(ReportedReplica, [u8; 32])>,
    ) -> Result<Vec<ChunkId>, RpcError> {
        let mut genuine = Vec::new();
        let mut refused = Vec::new();
        self.term.read_records(|metadata| {
            for (replica, sha256) in replicas {
                if is_false(metadata, replica.chunk, &sha256) {
                    refused.push(replica.chunk);
                } else {
                    genuine.push(replica);
                }
            }
        });
        if !genuine.is_empty() {
            failpoint::hit(Failpoint::RepairReported);
        }
        self.record_stored(node, &genuine, ReplicaOrigin::Checked)
            .await?;
        Ok(refused)
    }

    /// Returns the replica of `chunk` that a trim should delete. `moved_from` is the node that the
    /// chunk is being moved away from, if any.
    pub(crate) fn preferred_victim(
        &self,
        chunk: ChunkId,
        moved_from: Option<NodeId>,
    ) -> Option<PreferredVictim> {
        let surplus = self.surplus.lock().peek(&chunk).copied();
        match surplus {
            Some(PreferredVictim::False(_)) => surplus,
            // The source of a move takes precedence, because the move's new replica is marked as
            // unsolicited until the copy job ends.
            _ => moved_from.map(PreferredVictim::MoveSource).or(surplus),
        }
    }

    /// Adds to the metadata the replicas that a job has created on its own node, or that a second
    /// node has read back. A replica whose chunk is no longer referenced is deleted once its node
    /// reports it.
    pub(super) async fn record_copies(
        &self,
        replicas: Vec<(ChunkId, NodeId)>,
    ) -> Result<(), RpcError> {
        self.forget_losses(replicas.iter().copied());
        self.add_to_metadata(replicas.clone()).await?;
        for (chunk, node) in replicas {
            self.unchecked.lock().remove(node, chunk);
            self.expect_copy(chunk, node);
        }
        Ok(())
    }

    /// Records that the replica of `chunk` on `node` is wanted, so that a trim no longer prefers to
    /// delete it.
    pub(super) fn expect_copy(&self, chunk: ChunkId, node: NodeId) {
        let mut surplus = self.surplus.lock();
        if surplus
            .peek(&chunk)
            .is_some_and(|victim| victim.node() == node)
        {
            surplus.pop(&chunk);
        }
    }

    /// Records that `node` has read `replicas` back, and has computed the given SHA-256 hashes.
    /// Returns the chunks whose hash does not contradict the metadata.
    ///
    /// A replica with a wrong hash that is not recorded yet is [refused](Self::refused_on), and its
    /// node deletes it. If it is recorded already, any trim of the chunk is cancelled, so that no
    /// good replica is deleted in its favor, and the next trim deletes the bad replica.
    pub(crate) async fn record_verified(
        &self,
        node: NodeId,
        replicas: &[(ChunkId, [u8; 32])],
    ) -> Result<Vec<ChunkId>, RpcError> {
        let mut chunks = Vec::new();
        let mut forged = Vec::new();
        self.term.read_records(|metadata| {
            for (chunk, sha256) in replicas {
                if is_false(metadata, *chunk, sha256) {
                    forged.push(*chunk);
                } else {
                    chunks.push(*chunk);
                }
            }
        });
        for chunk in forged {
            let victim = PreferredVictim::False(node);
            if self.surplus.lock().put(chunk, victim) != Some(victim) {
                tracing::warn!(%node, %chunk, "a replica has another SHA-256 than its chunk");
            }
            self.jobs.table().cancel_trim(chunk);
            self.verify_queue.complete(node, chunk);
            self.unchecked.lock().refuse(node, chunk);
        }
        let unchecked = |chunk: &ChunkId| self.unchecked.lock().get(node, *chunk);
        let checked: Vec<ReportedReplica> = chunks.iter().filter_map(unchecked).collect();
        self.record_stored(node, &checked, ReplicaOrigin::Checked)
            .await?;
        self.forget_losses(chunks.iter().map(|chunk| (*chunk, node)));
        for chunk in &chunks {
            if let Some(reason) = self.verify_queue.complete(node, *chunk) {
                tracing::info!(
                    %chunk,
                    %node,
                    reason,
                    "a replica that was reported as corrupt is intact"
                );
            }
        }
        Ok(chunks)
    }

    /// Returns the replicas with a wrong hash that were never recorded, and that `node` should
    /// delete.
    pub(crate) fn refused_on(&self, node: NodeId) -> Vec<ChunkId> {
        self.unchecked.lock().refused_on(node).collect()
    }

    /// Applies the replicas that `node` has lost (`removed`) or deleted on command (`deleted`).
    /// Returns the number of newly lost replicas of uncommitted chunks.
    pub(crate) async fn record_absent(
        &self,
        node: NodeId,
        removed: &[ChunkId],
        deleted: &[ChunkId],
    ) -> Result<usize, RpcError> {
        // Deleted replicas are dropped from the metadata too, because a trimmed replica may have
        // been recorded again before its node executed the deletion.
        let absent = [removed, deleted].concat();
        if absent.is_empty() {
            return Ok(0);
        }
        let uncommitted = self.remember_losses(node, removed);
        self.drop_lost(node, absent.clone(), "the node reported them lost")
            .await?;

        let mut confirmed = deleted.to_vec();
        self.term.read_records(|metadata| {
            confirmed.retain(|chunk| metadata.chunks().is_pending_delete(node, *chunk));
        });
        for batch in confirmed.chunks(COMMAND_CHUNKS_MAX) {
            failpoint::hit(Failpoint::DeletionReported);
            let list = v1::LogNodeChunks::new(node, batch);
            self.term.apply(Command::ConfirmDeleted(list)).await?;
        }
        self.remove_orphans(node, &absent);
        self.end_requests(node, &absent);
        Ok(uncommitted)
    }

    /// Removes quarantined replicas from the metadata, even a chunk's last one, because they are no
    /// longer readable.
    pub(crate) async fn drop_quarantined(
        &self,
        node: NodeId,
        replicas: Vec<QuarantinedReplica>,
    ) -> Result<(), RpcError> {
        if replicas.is_empty() {
            return Ok(());
        }
        let mut chunks: Vec<ChunkId> = replicas.iter().map(|replica| replica.chunk).collect();
        self.invalidate(node, &chunks);
        self.end_requests(node, &chunks);

        let levels_after: HashMap<ChunkId, RedundancyLevel> = self.term.read_records(|metadata| {
            let level_after = |chunk: &ChunkId| {
                let record = metadata.chunks().get(*chunk)?;
                let others = metadata
                    .chunks()
                    .redundancy_among(&record, |other| other.id != node);
                let is_recorded = record.replicas.contains(&node);
                is_recorded.then(|| (*chunk, others.level()))
            };
            chunks.iter().filter_map(level_after).collect()
        });
        chunks.retain(|chunk| levels_after.contains_key(chunk));
        if !chunks.is_empty() {
            self.remove_from_metadata(node, &chunks).await?;
            failpoint::hit(Failpoint::CorruptReplicaDropped);
        }

        for QuarantinedReplica {
            chunk,
            disk,
            reason,
        } in replicas
        {
            if let Some(level) = levels_after.get(&chunk) {
                let last = *level == RedundancyLevel::Lost;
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
                self.events.record(EventKind::ReplicaCorrupt {
                    chunk,
                    node,
                    reason,
                    last,
                });
            }
            self.events
                .record(EventKind::ReplicaQuarantined { chunk, node, disk });
        }
        Ok(())
    }

    /// Removes the replicas of `chunks` on `node` from the metadata and starts repair. Unrecorded
    /// replicas are ignored.
    pub(crate) async fn drop_lost(
        &self,
        node: NodeId,
        mut chunks: Vec<ChunkId>,
        reason: &str,
    ) -> Result<(), RpcError> {
        if !chunks.is_empty() {
            self.term.read_records(|metadata| {
                chunks.retain(|chunk| is_recorded(metadata, node, *chunk));
            });
        }
        let Some(first) = chunks.first() else {
            return Ok(());
        };
        tracing::warn!(%node, chunks = chunks.len(), %first, reason, "replicas are lost");
        self.invalidate(node, &chunks);
        self.remove_from_metadata(node, &chunks).await?;
        self.events.record(EventKind::ReplicasLost {
            node,
            replicas: chunks.len() as u64,
            reason: reason.to_owned(),
        });
        Ok(())
    }

    /// Discards the losses of a node whose volume has recovered. The node reports again the
    /// replicas that are still lost.
    pub(crate) fn volume_recovered(&self, node: NodeId) {
        self.commits.lock().forget_losses_on(node);
    }

    /// Discards the orphans of a node that has registered. Its full chunk report lists them again.
    pub(crate) fn node_registered(&self, node: NodeId) {
        self.orphans().remove_node(node);
    }

    /// Records that a full chunk report of `node` has started.
    pub(crate) fn full_report_started(&self, node: NodeId) {
        self.orphans().clear_overflow(node);
        self.unchecked.lock().start_listing(node);
    }

    /// Records that a full chunk report of `node` is complete.
    pub(crate) fn full_report_ended(&self, node: NodeId) {
        self.unchecked.lock().end_listing(node);
    }

    /// Returns the orphans on `node` whose upload may still be committed.
    pub(crate) fn uncommitted_on(&self, node: NodeId) -> UncommittedReplicas {
        let pins = self.sessions.pin_snapshot(&self.term.snapshot());
        self.orphans()
            .uncommitted_on(node, |upload, stored_by| pins.may_commit(upload, stored_by))
    }

    /// Returns the number of orphan replicas in the table.
    pub(crate) fn tracked_orphans(&self) -> u64 {
        self.orphans().len() as u64
    }

    /// Returns the number of reported orphan replicas, including those that overflowed the table.
    pub(crate) fn total_orphans(&self) -> u64 {
        let table = self.orphans();
        table.len() as u64 + table.overflow()
    }

    /// Returns the number of tracked orphan replicas whose origin is unknown.
    pub(crate) fn unexplained_orphans(&self) -> u64 {
        self.orphans().unexplained()
    }

    /// Confirms, on behalf of an administrator, that all tracked orphans may be deleted. They then
    /// get the short grace period of an interrupted upload.
    pub(crate) fn confirm_orphans(&self) {
        self.orphans().confirm_all();
    }

    /// Compares the losses and the orphans that are due with the metadata. Tries both even if one
    /// fails, and returns the first error.
    pub(crate) async fn tick(&self) -> Result<(), RpcError> {
        let overflowed = self.unchecked.lock().take_nodes_to_list();
        for node in overflowed {
            self.chunk_reports.repeat(node);
        }
        let losses = self.resolve_losses().await;
        let orphans = self.resolve_due_orphans().await;
        losses.and(orphans)
    }

    /// Drops lost replicas that a commit has recorded in the meantime.
    async fn resolve_losses(&self) -> Result<(), RpcError> {
        let upload_horizon = self.sessions.upload_horizon();
        let batch = self.commits.lock().next_batch();
        if batch.is_empty() {
            return Ok(());
        }
        let (committed, uncommitted): (Vec<ChunkId>, Vec<ChunkId>) =
            self.term.read_records(|metadata| {
                batch
                    .into_iter()
                    .partition(|chunk| metadata.chunks().get(*chunk).is_some())
            });
        let by_node = {
            let mut commits = self.commits.lock();
            commits.drop_obsolete(&uncommitted, upload_horizon);
            commits.lost_by_node(&committed)
        };
        for (node, chunks) in by_node {
            let reason = "they were lost before their file was committed";
            self.drop_lost(node, chunks.clone(), reason).await?;
            self.forget_losses(chunks.into_iter().map(|chunk| (chunk, node)));
        }
        Ok(())
    }

    async fn resolve_due_orphans(&self) -> Result<(), RpcError> {
        let settings = self.term.settings();
        let grace = OrphanGrace {
            interrupted: RESUME_TIME
                .max(settings.session_lease * 2)
                .min(settings.orphan_grace),
            unexplained: settings.orphan_grace,
        };
        for _ in 0..BATCHES_MAX {
            let due = self
                .orphans()
                .take_due(grace, COMMAND_CHUNKS_MAX, Instant::now());
            if due.is_empty() {
                break;
            }
            self.resolve_orphans(due).await?;
            tokio::task::yield_now().await;
        }

        // If orphans have overflowed the table, a full chunk report finds them again. Request at
        // most one report per round. Otherwise a few nodes that fill the table would make all nodes
        // of a large cluster list their volumes.
        let reporting = self.chunk_reports.nodes_in_progress();
        let pins = self.sessions.pin_snapshot(&self.term.snapshot());
        let overflowed = self.orphans().take_overflowed_node(
            |node| !reporting.contains(&node),
            |upload| pins.is_pinned(Pin::Upload(upload)),
        );
        if let Some(node) = overflowed {
            self.chunk_reports.expedite(node);
        }
        Ok(())
    }

    /// Looks up orphans, and records or deletes them.
    async fn resolve_orphans(&self, due: Vec<DueOrphan>) -> Result<(), RpcError> {
        let LookupResult {
            mut resolved,
            mut unrecorded,
            pinned,
            deletable,
        } = allow_blocking(|| self.look_up(due));
        {
            let mut table = self.orphans();
            let now = Instant::now();
            for (chunk, node) in pinned {
                table.restart_grace(node, chunk, now);
            }
        }
        // A chunk may have been overwritten and deleted since the lookup. Its replicas stay in the
        // table, so that the next lookup deletes them.
        let overwritten = self.add_to_metadata(unrecorded.clone()).await?;
        unrecorded.retain(|(chunk, _)| !overwritten.contains(chunk));
        resolved.extend(unrecorded);
        for (node, orphans) in deletable {
            let deleted = self.delete_orphans(node, orphans).await?;
            // A client may resume an upload just as its chunks expire and are deleted. Record them
            // as lost, so that the client's commit does not succeed with replicas that are gone.
            let expired: Vec<ChunkId> = deleted
                .iter()
                .filter(|orphan| orphan.status == OrphanStatus::Expired)
                .map(|orphan| orphan.chunk)
                .collect();
            self.remember_losses(node, &expired);
            resolved.extend(deleted.iter().map(|orphan| (orphan.chunk, node)));
        }
        let mut table = self.orphans();
        for (chunk, node) in resolved {
            table.remove(node, chunk);
        }
        Ok(())
    }

    fn look_up(&self, due: Vec<DueOrphan>) -> LookupResult {
        // Read the jobs before taking the snapshot. A job ends only after its command is applied,
        // so the new chunks of a successful job are either in `derived` or in the snapshot, and are
        // never mistaken for garbage.
        let table = self.jobs.table();
        let derived: HashSet<ChunkId> = table.new_chunks().collect();
        drop(table);
        let metadata = self.term.snapshot();
        let pins = self.sessions.pin_snapshot(&metadata);
        // Nothing is deleted while garbage collection is suspended. After a restore of the
        // metadata, for example, the orphans may be chunks that were written since the backup.
        let may_delete = metadata.chunks().may_collect_garbage();
        let mut result = LookupResult::default();
        for orphan in due {
            let DueOrphan { node, chunk, .. } = orphan;
            let is_member = metadata
                .cluster()
                .node(node)
                .is_some_and(StorageNode::is_member);
            match metadata.chunks().get(chunk) {
                _ if !is_member || metadata.chunks().is_pending_delete(node, chunk) => {
                    result.resolved.push((chunk, node));
                }
                Some(record) if record.replicas.contains(&node) && !record.is_unconfirmed => {
                    result.resolved.push((chunk, node));
                }
                Some(_) => result.unrecorded.push((chunk, node)),
                None if derived.contains(&chunk) => result.pinned.push((chunk, node)),
                None if may_delete && is_deletable(&orphan, &pins) => {
                    result.deletable.entry(node).or_default().push(orphan);
                }
                None if pins.is_pinned(Pin::Upload(orphan.upload)) => {
                    result.pinned.push((chunk, node));
                }
                None => {}
            }
        }
        result
    }

    /// Schedules the deletion of orphans on `node`. Returns those that the state machine accepted.
    async fn delete_orphans(
        &self,
        node: NodeId,
        mut orphans: Vec<DueOrphan>,
    ) -> Result<Vec<DueOrphan>, RpcError> {
        let chunks: Vec<_> = orphans.iter().map(|orphan| orphan.chunk).collect();
        let list = v1::LogNodeChunks::new(node, &chunks);
        let skipped = self.apply(Command::DeleteOrphans(list)).await?;
        orphans.retain(|orphan| !skipped.contains(&orphan.chunk));
        // Late replicas of overwritten chunks are routine, and would flood the event log.
        let uncommitted = orphans
            .iter()
            .filter(|orphan| orphan.status != OrphanStatus::Committed)
            .count();
        if uncommitted > 0 {
            failpoint::hit(Failpoint::OrphanDeleteScheduled);
            tracing::info!(%node, chunks = uncommitted, "deleting orphan chunks");
            self.events.record(EventKind::ReplicasEvicted {
                node,
                replicas: uncommitted as u64,
                reason: "no file references them".into(),
            });
        }
        Ok(orphans)
    }

    /// Adds replicas to the metadata, except those that a trim is deleting. That also marks their
    /// chunks as confirmed by a storage node. Returns the chunks that were overwritten and deleted
    /// since the caller looked them up.
    async fn add_to_metadata(
        &self,
        mut replicas: Vec<(ChunkId, NodeId)>,
    ) -> Result<HashSet<ChunkId>, RpcError> {
        if !replicas.is_empty() {
            let table = self.jobs.table();
            replicas.retain(|(chunk, node)| !table.is_deleting(*chunk, &[*node]));
        }
        let mut overwritten = HashSet::new();
        for batch in replicas.chunks(COMMAND_CHUNKS_MAX) {
            let list = v1::LogReplicas::new(batch);
            let skipped = self.apply(Command::ReplicasAdded(list)).await?;
            self.notify_committed(skipped.iter().copied().collect());
            overwritten.extend(skipped);
        }
        Ok(overwritten)
    }

    /// Removes replicas that were [invalidated](Self::invalidate), and starts their repair.
    async fn remove_from_metadata(&self, node: NodeId, chunks: &[ChunkId]) -> Result<(), RpcError> {
        for batch in chunks.chunks(COMMAND_CHUNKS_MAX) {
            let list = v1::LogNodeChunks::new(node, batch);
            self.apply(Command::ReplicasLost(list)).await?;
        }
        self.repair_wakeup.notify_one();
        Ok(())
    }

    /// Applies a command about chunks, and returns the chunks that it skipped.
    async fn apply(&self, command: Command) -> Result<HashSet<ChunkId>, RpcError> {
        match self.term.apply(command).await? {
            CommandReply::Chunks { skipped } => Ok(skipped.into_iter().collect()),
            _ => Err(LeaderError::UnexpectedReply {
                action: "update the replicas of chunks",
            }
            .into()),
        }
    }

    /// Stops relying on the replicas of `chunks` on `node`, which are gone.
    fn invalidate(&self, node: NodeId, chunks: &[ChunkId]) {
        // Cancel trims and erasure coding jobs first. They may have verified these replicas, and
        // would delete other replicas in reliance on them.
        let mut table = self.jobs.table();
        for chunk in chunks {
            table.cancel_trim(*chunk);
            table.cancel_conversion(*chunk, Instant::now());
        }
        drop(table);
        self.remember_losses(node, chunks);
        self.remove_orphans(node, chunks);
        self.end_grace(chunks);
    }

    /// Stops asking `node` to verify or delete replicas that it no longer has.
    fn end_requests(&self, node: NodeId, chunks: &[ChunkId]) {
        for chunk in chunks {
            self.verify_queue.complete(node, *chunk);
            self.unchecked.lock().remove(node, *chunk);
        }
        self.jobs.table().end_deletions(node, chunks);
    }

    /// Remembers the loss of `chunks` on `node`, skipping committed chunks. Returns the number of
    /// new entries.
    ///
    /// Call this before looking up the replicas in the metadata, so that a concurrent commit either
    /// sees the entry or is visible to the lookup.
    fn remember_losses(&self, node: NodeId, chunks: &[ChunkId]) -> usize {
        // A client that resumes an upload just after this report may have seen the replica while it
        // still existed. So the loss also concerns uploads that begin within one session lease from
        // now.
        let relevant_until = Instant::now() + self.term.settings().session_lease;
        let mut uncommitted = chunks.to_vec();
        if !uncommitted.is_empty() {
            self.term.read_records(|metadata| {
                uncommitted.retain(|chunk| metadata.chunks().get(*chunk).is_none());
            });
        }
        self.commits
            .lock()
            .record_lost(node, &uncommitted, relevant_until)
    }

    fn forget_losses(&self, replicas: impl Iterator<Item = (ChunkId, NodeId)>) {
        let mut commits = self.commits.lock();
        for (chunk, node) in replicas {
            commits.forget_loss(node, chunk);
        }
    }

    fn insert_orphans(&self, node: NodeId, replicas: &[ReportedReplica]) {
        let mut table = self.orphans();
        let now = Instant::now();
        for replica in replicas {
            table.insert(node, replica.chunk, replica.file, replica.charged_to, now);
        }
    }

    /// Removes replicas that `node` no longer has, so that a later lookup does not record them.
    fn remove_orphans(&self, node: NodeId, chunks: &[ChunkId]) {
        let mut table = self.orphans();
        for chunk in chunks {
            table.remove(node, *chunk);
        }
    }

    fn send(&self, message: WriterMessage) {
        if self.messages.try_send(message).is_err() {
            tracing::debug!("orphan message queue is full; cleanup will be delayed");
        }
    }

    /// Locks the orphans and applies all queued messages, so that every access sees the effects of
    /// the requests that completed before it.
    fn orphans(&self) -> MappedMutexGuard<'_, OrphanTable> {
        let mut state = self.orphans.lock();
        let now = Instant::now();
        while let Ok(message) = state.messages.try_recv() {
            match message {
                WriterMessage::Committed(chunks) => {
                    for chunk in chunks {
                        state.table.committed(chunk, now);
                    }
                }
                WriterMessage::Abandoned(upload, ownership) => {
                    state.table.abandoned(upload, ownership);
                }
            }
        }
        MutexGuard::map(state, |state| &mut state.table)
    }

    #[cfg(test)]
    pub(crate) fn stall(&self) -> impl Sized + '_ {
        self.orphans.lock()
    }
}

/// Returns whether `chunk` is committed with another hash than `sha256`.
fn is_false(metadata: &MetaState, chunk: ChunkId, sha256: &[u8; 32]) -> bool {
    let record = metadata.chunks().get(chunk);
    record.is_some_and(|record| record.sha256 != *sha256)
}

fn is_recorded(metadata: &MetaState, node: NodeId, chunk: ChunkId) -> bool {
    metadata
        .chunks()
        .get(chunk)
        .is_some_and(|record| record.replicas.contains(&node))
}

/// Returns whether an orphan whose chunk is not in the metadata will never be referenced.
fn is_deletable(orphan: &DueOrphan, pins: &PinSnapshot) -> bool {
    match orphan.status {
        OrphanStatus::Recent => false,
        OrphanStatus::Committed => true,
        OrphanStatus::Abandoned(UploadOwnership::Verified) => {
            pins.is_complete() && !pins.is_pinned(Pin::Upload(orphan.upload))
        }
        OrphanStatus::Abandoned(UploadOwnership::Unverified) | OrphanStatus::Expired => {
            !pins.may_commit(orphan.upload, orphan.first_seen)
        }
    }
}
