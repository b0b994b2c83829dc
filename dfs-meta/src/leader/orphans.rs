//! Resolves orphan chunks: replicas that storage nodes have reported and no version references.
//!
//! Most orphans are committed a moment later, and are then recorded as replicas. The rest belong to
//! failed or overwritten writes and are deleted after a grace period. The state machine checks
//! every deletion again, so a concurrent commit is safe.

pub mod table;

use std::{sync::Arc, time::Instant};

use dfs_common::{ChunkId, FileId, NodeId, node::NodeLiveness};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_fsm::{Command, CommandReply, EventKind, StorageNode};
use dfs_proto::status::RpcError;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::mpsc;

use self::table::{DueOrphan, OrphanTable};
use super::{chunk_reports::ChunkReportScheduler, events::EventRecorder, term::LeaderTerm};

/// Maximum number of orphans looked up in one round.
const LOOKUP_BATCH: usize = 1000;
/// Capacity of the message queue, which is drained at least once per tick.
const MESSAGES_MAX: usize = 1 << 16;

/// A message from the request path. Messages are only an optimization: if one is dropped, a full
/// chunk report finds the orphans, which are deleted after the grace period.
enum WriterMessage {
    Committed {
        file: FileId,
        at: Instant,
    },
    LeaseEnded {
        file: FileId,
    },
    Abandoned {
        replicas: Vec<(NodeId, ChunkId, FileId)>,
        at: Instant,
    },
}

struct OrphanState {
    table: OrphanTable,
    messages: mpsc::Receiver<WriterMessage>,
}

/// Orphans that are due, sorted by what to do with them.
#[derive(Default)]
struct LookupResult {
    /// No longer orphans.
    resolved: Vec<(NodeId, ChunkId)>,
    /// Committed, but this replica is not recorded.
    unrecorded: Vec<(ChunkId, NodeId)>,
    /// Their write lease is still open.
    being_written: Vec<(NodeId, ChunkId)>,
    expired: Vec<DueOrphan>,
}

/// Tracks orphan chunks until they are committed or deleted.
pub(crate) struct OrphanCollector {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    chunk_reports: Arc<ChunkReportScheduler>,
    messages: mpsc::Sender<WriterMessage>,
    state: Mutex<OrphanState>,
}

impl OrphanCollector {
    pub(super) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        chunk_reports: &Arc<ChunkReportScheduler>,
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
            messages: sender,
            state: Mutex::new(state),
        }
    }

    /// Reports a commit under the write lease `file`. Never blocks.
    pub(crate) fn notify_committed(&self, file: FileId) {
        self.send(WriterMessage::Committed {
            file,
            at: Instant::now(),
        });
    }

    /// Reports that a writer has ended the lease `file`, so that its orphans can be deleted without
    /// a grace period. Never blocks.
    pub(crate) fn notify_lease_ended(&self, file: FileId) {
        self.send(WriterMessage::LeaseEnded { file });
    }

    /// Reports staged replicas whose write lease has ended without a commit. Never blocks.
    pub(crate) fn notify_abandoned(&self, replicas: Vec<(NodeId, ChunkId, FileId)>) {
        if !replicas.is_empty() {
            self.send(WriterMessage::Abandoned {
                replicas,
                at: Instant::now(),
            });
        }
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
        while let Ok(message) = state.messages.try_recv() {
            match message {
                WriterMessage::Committed { file, at } => state.table.committed(file, at),
                WriterMessage::LeaseEnded { file } => state.table.ended(file),
                WriterMessage::Abandoned { replicas, at } => {
                    for (node, chunk, file) in replicas {
                        state.table.insert(node, chunk, file, at);
                    }
                }
            }
        }
        MutexGuard::map(state, |state| &mut state.table)
    }

    /// Adds replicas that `node` has reported, each with the version id in its footer.
    pub(super) fn insert(&self, node: NodeId, replicas: &[(ChunkId, FileId)]) {
        let mut table = self.table();
        let now = Instant::now();
        for (chunk, file) in replicas {
            table.insert(node, *chunk, *file, now);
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

    /// Returns, for each orphan on `node`, the version whose commit may still reference it.
    pub(super) fn files_on(&self, node: NodeId) -> Vec<FileId> {
        self.table().files_on(node).collect()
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

    /// Looks up the orphans that are due, and records or deletes them.
    pub(super) async fn tick(&self) -> Result<(), RpcError> {
        let grace = self.term.settings().orphan_grace;
        let due = self.table().take_due(grace, LOOKUP_BATCH, Instant::now());
        let LookupResult {
            mut resolved,
            unrecorded,
            being_written,
            mut expired,
        } = self.look_up(due);
        {
            let mut table = self.table();
            let now = Instant::now();
            for (node, chunk) in being_written {
                table.restart_grace(node, chunk, now);
            }
        }

        if !unrecorded.is_empty() {
            resolved.extend(unrecorded.iter().map(|(chunk, node)| (*node, *chunk)));
            self.term
                .apply(Command::ReplicasAdded {
                    replicas: unrecorded,
                })
                .await?;
        }
        expired.sort_by_key(|orphan| orphan.node);
        for orphans in expired.chunk_by(|a, b| a.node == b.node) {
            let node = orphans[0].node;
            resolved.extend(
                self.delete(node, orphans)
                    .await?
                    .into_iter()
                    .map(|chunk| (node, chunk)),
            );
        }

        let reporting = self.chunk_reports.nodes_in_progress();
        let metadata = self.term.snapshot();
        let mut table = self.table();
        for (node, chunk) in resolved {
            table.remove(node, chunk);
        }
        // Request at most one report per round. Otherwise a few nodes that fill the table would
        // make all nodes of a large cluster list their volumes.
        let overflowed = table.take_overflowed_node(
            |node| !reporting.contains(&node),
            |file| metadata.write_lease(file).is_some(),
        );
        if let Some(node) = overflowed {
            self.chunk_reports.expedite(node);
        }
        Ok(())
    }

    fn look_up(&self, due: Vec<DueOrphan>) -> LookupResult {
        let metadata = self.term.snapshot();
        // After a restore, the orphans may be chunks that were written since the backup.
        let may_delete = metadata.may_collect_garbage();
        let mut result = LookupResult::default();
        for orphan in due {
            let DueOrphan {
                node,
                chunk,
                file,
                overdue,
            } = orphan;
            let is_member = metadata.node(node).is_some_and(StorageNode::is_member);
            match metadata.chunk(chunk) {
                _ if !is_member => result.resolved.push((node, chunk)),
                Some(record) if record.replicas.contains(&node) => {
                    result.resolved.push((node, chunk))
                }
                Some(_) => result.unrecorded.push((chunk, node)),
                None if metadata.is_pending_delete(node, chunk) => {
                    result.resolved.push((node, chunk))
                }
                None if metadata.write_lease(file).is_some() => {
                    result.being_written.push((node, chunk))
                }
                None if overdue && may_delete => result.expired.push(orphan),
                None => {}
            }
        }
        result
    }

    /// Schedules the deletion of orphans on `node`. Returns those that the state machine accepted.
    async fn delete(&self, node: NodeId, orphans: &[DueOrphan]) -> Result<Vec<ChunkId>, RpcError> {
        tracing::info!(%node, chunks = orphans.len(), "deleting orphan chunks");
        let chunks = orphans
            .iter()
            .map(|orphan| (orphan.chunk, orphan.file))
            .collect();
        let CommandReply::Chunks { skipped } = self
            .term
            .apply(Command::DeleteOrphans { node, chunks })
            .await?
        else {
            return Ok(Vec::new());
        };
        let deleted: Vec<ChunkId> = orphans
            .iter()
            .map(|orphan| orphan.chunk)
            .filter(|chunk| !skipped.contains(chunk))
            .collect();
        if !deleted.is_empty() {
            failpoint::hit(Failpoint::OrphanDeleteScheduled);
            self.events.record(EventKind::ReplicasEvicted {
                node,
                replicas: deleted.len() as u64,
                reason: "no version references them".into(),
            });
        }
        Ok(deleted)
    }

    #[cfg(test)]
    pub(super) fn stall(&self) -> impl Sized + '_ {
        self.state.lock()
    }
}
