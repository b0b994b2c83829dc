//! The Raft state machine: applies entries, publishes the state to readers, and writes checkpoints.
//!
//! **Reads.** The published state is immutable. A reader takes a reference to it and holds no lock
//! while it reads, so entries may be applied in the meantime.
//!
//! **Writes.** Applying entries, beginning or finishing a checkpoint, and installing a snapshot
//! each take the writer lock, change a clone of the state, and publish the clone. Cloning takes
//! constant time. A small number of cheap entries is applied on the runtime thread, and anything
//! more on the blocking pool. Otherwise this node would stop responding, and the other nodes would
//! elect a new leader that has to apply the same entries.
//!
//! **Checkpoints.** Applied changes collect in memory, in the *overlay*. A checkpoint writes the
//! overlay to the store, while further changes go to a second overlay. If the second overlay fills
//! up too, applying waits. [`StateMachine::run_checkpoints`] is a separate task, because openraft's
//! own worker may be the one that is waiting. A Raft snapshot is simply the latest checkpoint, so
//! the log is purged only up to a durable state.
//!
//! Locks are taken in the order `file_lock`, `writer_lock`, `published`.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use dfs_fsm::{Invalidation, MetaState};
use dfs_os::failpoint::{self, Failpoint};
use dfs_rpc::platform::spawn_blocking;
use dfs_types::SessionId;
use futures::{Stream, StreamExt as _};
use openraft::{
    RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{
    AppliedState, Checkpoint, LoadPermit, OpenedStore, StoreDir, StoreError, StoreSettings,
    applied_state::{ApplyOutput, DecodedEntry},
    database::DatabaseError,
    run_blocking,
};
use crate::raft_types::{
    BatchOutcomes, Entry, LeaderId, LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig,
};

/// Maximum number of entries that are decoded at a time.
const APPLY_ENTRIES_MAX: usize = 64;
/// How often a checkpoint is retried while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Statistics of the metadata store. Counters start at zero when the process starts; the cache
/// counters also when a Raft snapshot is installed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreStats {
    /// Disk space of the store in bytes.
    pub file_bytes: u64,
    /// Bytes in the page cache.
    pub cache_bytes: u64,
    /// Page reads that the cache has served.
    pub cache_hits: u64,
    /// Page reads that went to the file.
    pub cache_misses: u64,
    /// Memory in bytes of the changes that no checkpoint has started to write.
    pub overlay_bytes: u64,
    /// Index of the last log entry in the store; 0 if there is none.
    pub checkpoint_index: u64,
    /// Number of completed checkpoints.
    pub checkpoints: u64,
    /// Total duration of these checkpoints.
    pub checkpoint_time: Duration,
    /// Total time spent decoding, applying and publishing entries, which only one thread can do.
    pub apply_time: Duration,
    /// Total time for which apply has waited for a checkpoint.
    pub stall_time: Duration,
}

/// Is told about changes right after they become visible to readers, and before their commands get
/// a response. It is called by the loop that applies entries, so it must not block.
pub trait ChangeObserver: Send + Sync {
    /// Reports changes, each with the session that has made it.
    fn changed(&self, changes: Vec<(Option<SessionId>, Invalidation)>);
    /// Reports that a change of subvolume policy may have changed the attributes of every inode in
    /// a directory tree. No `Invalidation` describes such a change.
    fn all_changed(&self);
}

/// A Raft snapshot: its position in the log and its content.
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotData>;

/// The content of a Raft snapshot.
pub(crate) enum SnapshotData {
    /// A checkpoint of a store. It stays readable after later checkpoints.
    Checkpoint(Checkpoint),
    /// The file from [`StoreDir::adopt`].
    Received(LoadPermit),
}

/// The state of the checkpoint task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckpointerState {
    Running,
    /// The last checkpoint failed because the disk is full. Entries are still applied, because
    /// writes to the log may still succeed. The node stops when they fail too.
    DiskFull,
    Stopped,
}

/// The state machine. Clones share the same state.
#[derive(Clone)]
pub(crate) struct StateMachine {
    shared: Arc<StateMachineInner>,
}

struct StateMachineInner {
    dir: StoreDir,
    settings: StoreSettings,
    /// Locked only to take or replace the reference, and to merge the changes of a small batch.
    published: Mutex<Arc<AppliedState>>,
    /// Serializes changes of the published state.
    writer_lock: tokio::sync::Mutex<()>,
    /// Serializes checkpoints and the replacement of the store's file.
    file_lock: tokio::sync::Mutex<()>,
    /// The latest durable state.
    checkpoint: Mutex<Checkpoint>,
    checkpoint_requested: Notify,
    /// The state of the checkpoint task. Subscribers are also woken at the start and the end of
    /// each checkpoint.
    checkpointer: watch::Sender<CheckpointerState>,
    /// Only the cumulative fields are maintained here.
    stats: Mutex<StoreStats>,
    /// Number of the newest event in the state.
    newest_event: watch::Sender<u64>,
    observer: Mutex<Option<Weak<dyn ChangeObserver>>>,
}

impl StateMachine {
    /// Starts from the checkpoint in `store`; openraft then replays the log. The caller must run
    /// [`StateMachine::run_checkpoints`].
    pub(crate) fn new(dir: StoreDir, store: OpenedStore, settings: StoreSettings) -> Self {
        let shared = StateMachineInner {
            dir,
            settings,
            newest_event: watch::Sender::new(store.state.state().cluster().events().last_seq()),
            published: Mutex::new(Arc::new(store.state)),
            writer_lock: tokio::sync::Mutex::default(),
            file_lock: tokio::sync::Mutex::default(),
            checkpoint: Mutex::new(store.checkpoint),
            checkpoint_requested: Notify::new(),
            checkpointer: watch::Sender::new(CheckpointerState::Running),
            stats: Mutex::default(),
            observer: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    // Reads

    /// Returns the current state.
    pub(crate) fn published(&self) -> Arc<AppliedState> {
        self.shared.published.lock().clone()
    }

    /// Runs `f` on the current state. If the store cannot be read, the call unwinds as in a panic,
    /// up to the nearest `catch_fault`.
    pub(crate) fn read_local<R>(&self, f: impl FnOnce(&MetaState) -> R) -> R {
        f(self.published().state())
    }

    /// See [`RaftHandle::is_store_cold`](crate::RaftHandle::is_store_cold).
    pub(crate) fn is_store_cold(&self) -> bool {
        self.shared.checkpoint.lock().database.is_cold()
    }

    /// Id of the last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.shared.published.lock().last_log_id()
    }

    /// Timestamp of the last applied batch.
    pub(crate) fn now_ns(&self) -> i64 {
        self.shared.published.lock().now_ns()
    }

    /// Subscribes to the sequence number of the newest event.
    pub(crate) fn newest_event(&self) -> watch::Receiver<u64> {
        self.shared.newest_event.subscribe()
    }

    /// Replaces the observer of all later changes.
    pub(crate) fn set_observer(&self, observer: Weak<dyn ChangeObserver>) {
        *self.shared.observer.lock() = Some(observer);
    }

    pub(crate) fn dir(&self) -> &StoreDir {
        &self.shared.dir
    }

    pub(crate) fn stats(&self) -> StoreStats {
        let checkpoint = self.checkpoint();
        let database = checkpoint.database.stats();
        let cumulative = *self.shared.stats.lock();
        StoreStats {
            file_bytes: database.file_bytes,
            cache_bytes: database.cache_bytes,
            cache_hits: database.cache_hits,
            cache_misses: database.cache_misses,
            overlay_bytes: self.read_local(MetaState::overlay_bytes) as u64,
            checkpoint_index: checkpoint.header.index().unwrap_or(0),
            ..cumulative
        }
    }

    fn checkpoint(&self) -> Checkpoint {
        self.shared.checkpoint.lock().clone()
    }

    /// Id of the last entry in the store.
    fn durable(&self) -> Option<LogId> {
        self.shared.checkpoint.lock().header.meta.last_log_id
    }

    /// Replaces the published state, and returns the previous one. The caller holds the writer
    /// lock.
    fn publish(&self, state: AppliedState) -> Arc<AppliedState> {
        let last_event = state.state().cluster().events().last_seq();
        let previous = std::mem::replace(&mut *self.shared.published.lock(), Arc::new(state));
        self.shared
            .newest_event
            .send_if_modified(|last| std::mem::replace(last, last_event) != last_event);
        previous
    }

    // Apply

    /// Applies committed entries and returns the outcomes of each.
    ///
    /// # Errors
    /// An entry cannot be decoded or requires an unsupported feature version, in which case nothing
    /// is applied; or the store cannot be read.
    pub(crate) async fn apply_entries(
        &self,
        entries: Vec<Entry>,
    ) -> Result<Vec<BatchOutcomes>, StoreError> {
        let started = Instant::now();
        let mut stall_time = Duration::ZERO;
        let mut entries = self
            .published()
            .decode(entries, self.shared.dir.feature_version_max())?;
        let mut outcomes = Vec::with_capacity(entries.len());
        while !entries.is_empty() {
            if self.is_overlay_full() {
                stall_time += self.wait_for_overlay_space().await;
            }
            outcomes.append(&mut self.apply_some(&mut entries).await?);
            if self.is_overlay_full() {
                self.shared.checkpoint_requested.notify_one();
            }
        }
        let mut stats = self.shared.stats.lock();
        stats.stall_time += stall_time;
        stats.apply_time += started.elapsed().saturating_sub(stall_time);
        Ok(outcomes)
    }

    /// Applies entries until the overlay is full, and publishes the result.
    async fn apply_some(
        &self,
        entries: &mut VecDeque<DecodedEntry>,
    ) -> Result<Vec<BatchOutcomes>, StoreError> {
        let _writer = self.shared.writer_lock.lock().await;
        let overlay_bytes_max = self.shared.settings.overlay_bytes_max;
        let current = self.published();
        let policy_generation = current.state().namespace().subvolumes().policy_generation();
        let (next, output) = if current.is_expensive(entries)? {
            let mut moved = std::mem::take(entries);
            let (applied, rest) = run_blocking(move || {
                let (mut next, output) = current.apply(&mut moved, overlay_bytes_max)?;
                // Merge these many changes into the overlay now. The merge below would do it under
                // the lock that readers need.
                next.merge_last_batch();
                Ok(((next, output), moved))
            })
            .await?;
            *entries = rest;
            applied
        } else {
            let applied = current.apply(entries, overlay_bytes_max)?;
            drop(current);
            applied
        };
        let ApplyOutput {
            outcomes,
            invalidations,
        } = output;
        let has_new_policy =
            next.state().namespace().subvolumes().policy_generation() != policy_generation;
        drop(self.publish(next));
        // Merge the new changes into the overlay. Usually no reader holds the previous state any
        // more, so the overlay is changed in place instead of being copied.
        Arc::make_mut(&mut self.shared.published.lock()).merge_last_batch();
        let observer = self.shared.observer.lock().as_ref().and_then(Weak::upgrade);
        if let Some(observer) = observer {
            observer.changed(invalidations);
            if has_new_policy {
                observer.all_changed();
            }
        }
        Ok(outcomes)
    }

    fn is_overlay_full(&self) -> bool {
        self.read_local(MetaState::overlay_bytes) >= self.shared.settings.overlay_bytes_max
    }

    /// Waits until a checkpoint has taken over the overlay, unless no checkpoint can be written.
    /// Returns how long that took.
    async fn wait_for_overlay_space(&self) -> Duration {
        let started = Instant::now();
        let mut checkpointer = self.shared.checkpointer.subscribe();
        checkpointer
            .wait_for(|state| *state != CheckpointerState::Running || !self.is_overlay_full())
            .await
            .expect("the sender lives as long as `self`");
        started.elapsed()
    }

    // Checkpoints

    /// Writes checkpoints until `cancel` is cancelled. A checkpoint in progress is completed.
    ///
    /// # Errors
    /// The store has failed, and the node must stop. A corrupt store has been set aside, so the
    /// next start replaces it.
    pub(crate) async fn run_checkpoints(
        &self,
        cancel: &CancellationToken,
    ) -> Result<(), StoreError> {
        let result = self.checkpoint_loop(cancel).await;
        self.shared
            .checkpointer
            .send_replace(CheckpointerState::Stopped);
        let _file = self.shared.file_lock.lock().await;
        // A fault in apply stops Raft, which may cancel this task before it has seen the fault.
        let fault = self.checkpoint().database.fault().borrow().clone();
        let Some(error) = fault.map(StoreError::Fault).or(result.err()) else {
            return Ok(());
        };
        if !error.is_store_corruption() {
            return Err(error);
        }
        let dir = self.shared.dir.clone();
        run_blocking(move || dir.quarantine(&error).and(Err(error))).await
    }

    /// Returns at a cancellation, a store fault or an error.
    async fn checkpoint_loop(&self, cancel: &CancellationToken) -> Result<(), StoreError> {
        let shared = &self.shared;
        loop {
            let is_disk_full = *shared.checkpointer.borrow() == CheckpointerState::DiskFull;
            let pause = if is_disk_full {
                DISK_FULL_RETRY_INTERVAL
            } else {
                shared.settings.checkpoint_interval
            };
            let mut fault = self.checkpoint().database.fault();
            tokio::select! {
                biased;
                () = cancel.cancelled() => return Ok(()),
                _ = fault.wait_for(Option::is_some) => {}
                () = shared.checkpoint_requested.notified(), if !is_disk_full => {}
                () = tokio::time::sleep(pause) => {}
            }
            // The store may have been replaced in the meantime.
            if self.checkpoint().database.fault().borrow().is_some() {
                return Ok(());
            }
            let state = match self.write_checkpoint().await {
                Ok(()) => CheckpointerState::Running,
                // Keep running. Returning the error would stop this node, and the other nodes would
                // stop at the same point if their disks are equally small.
                Err(StoreError::Database(DatabaseError::DiskFull { .. })) => {
                    tracing::error!(
                        "cannot write a metadata checkpoint: the disk is full, and the log keeps \
                         growing; free some space"
                    );
                    CheckpointerState::DiskFull
                }
                Err(error) => return Err(error),
            };
            shared.checkpointer.send_replace(state);
        }
    }

    /// Commits everything that has been applied to the store.
    async fn write_checkpoint(&self) -> Result<(), StoreError> {
        let shared = &self.shared;
        let _file = shared.file_lock.lock().await;
        if self.applied() == self.durable() {
            return Ok(());
        }
        let started = Instant::now();

        let writer = shared.writer_lock.lock().await;
        let mut state = AppliedState::clone(&self.published());
        let (state, batch) = run_blocking(move || {
            let batch = state.begin_checkpoint()?;
            Ok((state, batch))
        })
        .await?;
        let header = state.header();
        drop_in_background(self.publish(state));
        drop(writer);
        shared.checkpointer.send_modify(|_| {});

        let records = batch.len();
        let database = self.checkpoint().database;
        let checkpoint = run_blocking(move || {
            database.commit(&batch, &header.encode())?;
            failpoint::hit(Failpoint::CheckpointDurable);
            Ok(Checkpoint {
                view: database.view(),
                database,
                header,
            })
        })
        .await?;
        let index = checkpoint.header.index();

        let writer = shared.writer_lock.lock().await;
        let mut state = AppliedState::clone(&self.published());
        state.finish_checkpoint(checkpoint.view.clone());
        let previous_state = self.publish(state);
        let previous_checkpoint = std::mem::replace(&mut *shared.checkpoint.lock(), checkpoint);
        drop(writer);
        drop_in_background((previous_state, previous_checkpoint));

        let elapsed = started.elapsed();
        tracing::debug!(index, records, ?elapsed, "checkpoint written");
        let mut stats = shared.stats.lock();
        stats.checkpoints += 1;
        stats.checkpoint_time += elapsed;
        Ok(())
    }

    /// Requests a checkpoint, and waits until the store contains the entry `log_id`.
    async fn wait_until_durable(&self, log_id: Option<LogId>) -> io::Result<()> {
        let mut checkpointer = self.shared.checkpointer.subscribe();
        if self.durable() < log_id {
            self.shared.checkpoint_requested.notify_one();
        }
        checkpointer
            .wait_for(|state| *state == CheckpointerState::Stopped || self.durable() >= log_id)
            .await
            .expect("the sender lives as long as `self`");
        if self.durable() < log_id {
            return Err(io::Error::other(
                "cannot write a checkpoint: the node is stopping",
            ));
        }
        Ok(())
    }

    // Snapshots

    fn current_snapshot(&self) -> Snapshot {
        let checkpoint = self.checkpoint();
        Snapshot {
            meta: checkpoint.header.meta.clone(),
            snapshot: SnapshotData::Checkpoint(checkpoint),
        }
    }

    /// Delays checkpoints and the installation of snapshots until the result is dropped.
    #[cfg(test)]
    pub(crate) async fn lock_file(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.shared.file_lock.lock().await
    }

    /// Replaces the store and the state with a snapshot.
    pub(crate) async fn install(&self, snapshot: SnapshotData) -> Result<(), StoreError> {
        let shared = &self.shared;
        let _file = shared.file_lock.lock().await;
        let dir = shared.dir.clone();
        let store = run_blocking(move || {
            let permit = match snapshot {
                SnapshotData::Received(permit) => permit,
                SnapshotData::Checkpoint(checkpoint) => {
                    dir.adopt(dir.copy(checkpoint.load()?.state(), &checkpoint.header)?)?
                }
            };
            dir.install_received(&permit)
        })
        .await?;

        let _writer = shared.writer_lock.lock().await;
        let previous_state = self.publish(store.state);
        let previous_checkpoint =
            std::mem::replace(&mut *shared.checkpoint.lock(), store.checkpoint);
        drop_in_background((previous_state, previous_checkpoint));
        failpoint::hit(Failpoint::SnapshotInstalled);
        // The checkpoint task must watch the new store for faults.
        shared.checkpoint_requested.notify_one();
        Ok(())
    }
}

/// Drops `value` on the blocking pool, because freeing an overlay takes milliseconds, and closing a
/// database blocks on the disk.
fn drop_in_background(value: impl Send + 'static) {
    drop(spawn_blocking(move || drop(value)));
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.published().header().meta;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let mut chunks = entries.ready_chunks(APPLY_ENTRIES_MAX);
        while let Some(chunk) = chunks.next().await {
            let (entries, responders): (Vec<_>, Vec<_>) =
                chunk.into_iter().collect::<io::Result<_>>()?;
            let outcomes = self.apply_entries(entries).await?;
            for (responder, outcomes) in responders.into_iter().zip(outcomes) {
                if let Some(responder) = responder {
                    responder.send(outcomes);
                }
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            last_log_id: self.applied(),
            state_machine: self.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        if self.applied() >= meta.last_log_id {
            tracing::info!(%meta, "ignoring a snapshot that is not newer than the state");
            return Ok(());
        }
        Ok(self.install(snapshot).await?)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = self.current_snapshot();
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

/// Builds a Raft snapshot by waiting for a checkpoint.
pub(crate) struct SnapshotBuilder {
    /// The snapshot covers at least this entry.
    last_log_id: Option<LogId>,
    state_machine: StateMachine,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state_machine = &self.state_machine;
        state_machine.wait_until_durable(self.last_log_id).await?;
        Ok(state_machine.current_snapshot())
    }
}
