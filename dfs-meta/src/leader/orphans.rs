//! Resolves orphan chunks: replicas that storage nodes have reported and no file references.
//!
//! Most orphans are committed a moment later. The others are deleted:
//!
//! | orphan | deleted |
//! |---|---|
//! | late replica of a chunk that was committed and has been overwritten since | at once |
//! | its upload was abandoned by a session that had pinned it | once no session pins the upload |
//! | its upload was abandoned by another session | once the upload cannot be committed |
//! | any other | after the grace period, once the upload cannot be committed |
//!
//! [`PinSnapshot::may_commit`] decides whether an upload can still be committed. The state machine
//! checks every deletion again, so a commit whose pin has just been removed is safe. The chunk of a
//! compaction job is kept for as long as the job exists.

pub mod table;

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Instant,
};

use dfs_common::{ChunkId, NodeId, SessionId, UploadId, id::Pin, node::NodeLiveness};
use dfs_fsm::{Command, CommandReply, EventKind, MetaState, StorageNode};
use dfs_proto::status::RpcError;
use dfs_sys::failpoint::{self, Failpoint};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::mpsc;

use self::table::{DueOrphan, OrphanStatus, OrphanTable, UncommittedReplicas, UploadOwnership};
use super::{
    COMMAND_CHUNKS_MAX, LeaderError,
    chunk_reports::{ChunkReportScheduler, schedule::ReportedReplica},
    compaction::Compactor,
    events::EventRecorder,
    sessions::{SessionManager, table::PinSnapshot},
    term::LeaderTerm,
};

/// Maximum number of batches of orphans looked up in one round.
const BATCHES_MAX: usize = 8;
/// Capacity of the message queue, which is drained at least once per tick.
const MESSAGES_MAX: usize = 1 << 16;

/// A message from the request path. Messages are only an optimization: if one is dropped, its
/// orphans wait for their next lookup or for the grace period.
enum WriterMessage {
    Committed(Vec<ChunkId>),
    Abandoned(UploadId, UploadOwnership),
}

struct OrphanState {
    table: OrphanTable,
    messages: mpsc::Receiver<WriterMessage>,
}

/// Orphans that are due, sorted by what to do with them.
#[derive(Default)]
struct LookupResult {
    /// No longer orphans.
    resolved: Vec<(ChunkId, NodeId)>,
    /// Committed, but this replica is not recorded.
    unrecorded: Vec<(ChunkId, NodeId)>,
    /// Their upload is pinned.
    pinned: Vec<(ChunkId, NodeId)>,
    deletable: BTreeMap<NodeId, Vec<DueOrphan>>,
}

/// Tracks orphan chunks until they are committed or deleted.
pub(crate) struct OrphanCollector {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    chunk_reports: Arc<ChunkReportScheduler>,
    sessions: Arc<SessionManager>,
    compactor: Arc<Compactor>,
    messages: mpsc::Sender<WriterMessage>,
    state: Mutex<OrphanState>,
}

impl OrphanCollector {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        chunk_reports: &Arc<ChunkReportScheduler>,
        sessions: &Arc<SessionManager>,
        compactor: &Arc<Compactor>,
    ) -> Self {
        let (sender, receiver) = mpsc::channel(MESSAGES_MAX);
        let state = OrphanState {
            table: OrphanTable::new(term.settings().orphans_max),
            messages: receiver,
        };
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            chunk_reports: Arc::clone(chunk_reports),
            sessions: Arc::clone(sessions),
            compactor: Arc::clone(compactor),
            messages: sender,
            state: Mutex::new(state),
        }
    }

    /// Reports committed chunks that may have replicas besides the recorded ones. Those replicas
    /// are recorded promptly, or deleted if the chunk is no longer referenced. Call this only after
    /// the commit has been applied. Never blocks.
    pub(crate) fn notify_committed(&self, chunks: Vec<ChunkId>) {
        if !chunks.is_empty() {
            self.send(WriterMessage::Committed(chunks));
        }
    }

    /// Reports that `session` will never commit `upload`, so that its orphans can be deleted
    /// without a grace period. Never waits for a planner.
    pub(crate) fn notify_abandoned(&self, session: SessionId, upload: UploadId) {
        let was_pinned = self.sessions.unpin_upload(session, upload);
        // A hostile client could pin another client's upload before that client does.
        let is_trusted = self.term.read_local(|metadata| {
            let record = metadata.session(session);
            record.is_some_and(|record| record.credential.scope.is_unrestricted())
        });
        let ownership = if was_pinned && is_trusted {
            UploadOwnership::Verified
        } else {
            UploadOwnership::Unverified
        };
        self.send(WriterMessage::Abandoned(upload, ownership));
    }

    fn send(&self, message: WriterMessage) {
        if self.messages.try_send(message).is_err() {
            tracing::debug!("orphan message queue is full; cleanup will be delayed");
        }
    }

    /// Locks the table and applies all queued messages, so that every access sees the effects of
    /// the requests that completed before it.
    fn table(&self) -> MappedMutexGuard<'_, OrphanTable> {
        let mut state = self.state.lock();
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

    /// Adds replicas that `node` has reported.
    pub(super) fn insert(&self, node: NodeId, replicas: &[ReportedReplica]) {
        let mut table = self.table();
        let now = Instant::now();
        for replica in replicas {
            table.insert(node, replica.chunk, replica.file, now);
        }
    }

    /// Removes replicas that `node` no longer has, so that a later lookup does not record them.
    pub(super) fn remove(&self, node: NodeId, chunks: &[ChunkId]) {
        let mut table = self.table();
        for chunk in chunks {
            table.remove(node, *chunk);
        }
    }

    pub(super) fn remove_node(&self, node: NodeId) {
        self.table().remove_node(node);
    }

    /// Records that a full chunk report of `node` has started.
    pub(super) fn full_report_started(&self, node: NodeId) {
        self.table().clear_overflow(node);
    }

    /// Returns whether a live node has reported a replica of `chunk` that is not recorded yet.
    ///
    /// This is the only call from a mutation that takes the table's lock. It is made only when the
    /// commit would otherwise be rejected.
    pub(crate) fn is_on_live_node(&self, chunk: ChunkId) -> bool {
        let metadata = self.term.snapshot();
        let table = self.table();
        metadata
            .nodes()
            .any(|node| node.health == NodeLiveness::Alive && table.contains(node.id, chunk))
    }

    /// Returns the orphans on `node` whose upload may still be committed.
    pub(super) fn uncommitted_on(&self, node: NodeId) -> UncommittedReplicas {
        let pins = self.pins();
        self.table()
            .uncommitted_on(node, |upload, stored_by| pins.may_commit(upload, stored_by))
    }

    fn pins(&self) -> PinSnapshot {
        self.sessions.pin_snapshot(&self.term.snapshot())
    }

    /// Returns the number of orphan replicas in the table.
    pub(super) fn tracked_count(&self) -> u64 {
        self.table().len() as u64
    }

    /// Returns the number of reported orphan replicas, including those that overflowed the table.
    pub(crate) fn total_count(&self) -> u64 {
        let table = self.table();
        table.len() as u64 + table.overflow()
    }

    /// Looks up the orphans that are due, and records or deletes them. `on_expired` receives the
    /// replicas that are deleted because their grace period has expired.
    pub(super) async fn tick(
        &self,
        on_expired: impl Fn(NodeId, &[ChunkId]),
    ) -> Result<(), RpcError> {
        let grace = self.term.settings().orphan_grace;
        for _ in 0..BATCHES_MAX {
            let due = self
                .table()
                .take_due(grace, COMMAND_CHUNKS_MAX, Instant::now());
            if due.is_empty() {
                break;
            }
            self.resolve(due, &on_expired).await?;
            tokio::task::yield_now().await;
        }

        // Request at most one report per round. Otherwise a few nodes that fill the table would
        // make all nodes of a large cluster list their volumes.
        let reporting = self.chunk_reports.nodes_in_progress();
        let pins = self.pins();
        let overflowed = self.table().take_overflowed_node(
            |node| !reporting.contains(&node),
            |upload| pins.is_pinned(Pin::Upload(upload)),
        );
        if let Some(node) = overflowed {
            self.chunk_reports.expedite(node);
        }
        Ok(())
    }

    async fn resolve(
        &self,
        due: Vec<DueOrphan>,
        on_expired: &impl Fn(NodeId, &[ChunkId]),
    ) -> Result<(), RpcError> {
        let LookupResult {
            mut resolved,
            unrecorded,
            pinned,
            deletable,
        } = self
            .term
            .read_records(|metadata| self.look_up(metadata, due));
        {
            let mut table = self.table();
            let now = Instant::now();
            for (chunk, node) in pinned {
                table.restart_grace(node, chunk, now);
            }
        }
        if !unrecorded.is_empty() {
            let replicas = unrecorded.clone();
            // A skipped chunk was overwritten since the lookup. The next lookup deletes it.
            let skipped = self.apply(Command::ReplicasAdded { replicas }).await?;
            let recorded = unrecorded
                .into_iter()
                .filter(|(chunk, _)| !skipped.contains(chunk));
            resolved.extend(recorded);
            self.notify_committed(skipped.into_iter().collect());
        }
        for (node, orphans) in deletable {
            let deleted = self.delete(node, orphans).await?;
            let expired: Vec<ChunkId> = deleted
                .iter()
                .filter(|orphan| orphan.status == OrphanStatus::Expired)
                .map(|orphan| orphan.chunk)
                .collect();
            on_expired(node, &expired);
            resolved.extend(deleted.iter().map(|orphan| (orphan.chunk, node)));
        }
        let mut table = self.table();
        for (chunk, node) in resolved {
            table.remove(node, chunk);
        }
        Ok(())
    }

    fn look_up(&self, metadata: &MetaState, due: Vec<DueOrphan>) -> LookupResult {
        let pins = self.sessions.pin_snapshot(metadata);
        let compactions = self.compactor.uploads();
        // After a restore, the orphans may be chunks that were written since the backup.
        let may_delete = metadata.may_collect_garbage();
        let mut result = LookupResult::default();
        for orphan in due {
            let DueOrphan { node, chunk, .. } = orphan;
            let is_member = metadata.node(node).is_some_and(StorageNode::is_member);
            match metadata.chunk(chunk) {
                _ if !is_member || metadata.is_pending_delete(node, chunk) => {
                    result.resolved.push((chunk, node));
                }
                Some(record) if record.replicas.contains(&node) => {
                    result.resolved.push((chunk, node));
                }
                Some(_) => result.unrecorded.push((chunk, node)),
                None if compactions.contains(&orphan.upload) => result.pinned.push((chunk, node)),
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
    async fn delete(
        &self,
        node: NodeId,
        mut orphans: Vec<DueOrphan>,
    ) -> Result<Vec<DueOrphan>, RpcError> {
        let chunks = orphans.iter().map(|orphan| orphan.chunk).collect();
        let skipped = self.apply(Command::DeleteOrphans { node, chunks }).await?;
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

    /// Applies a command about chunks, and returns the chunks that it skipped.
    async fn apply(&self, command: Command) -> Result<HashSet<ChunkId>, RpcError> {
        match self.term.apply(command).await? {
            CommandReply::Chunks { skipped } => Ok(skipped.into_iter().collect()),
            _ => Err(LeaderError::UnexpectedReply {
                action: "resolve orphan chunks",
            }
            .into()),
        }
    }

    #[cfg(test)]
    pub(super) fn stall(&self) -> impl Sized + '_ {
        self.state.lock()
    }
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
