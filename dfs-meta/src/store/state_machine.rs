//! The Raft state machine: the metadata state with its log position, driven by openraft.
//!
//! Entries are applied under the write lock; reads take the read lock. A snapshot is taken from a
//! constant-time clone of the state and written on a blocking thread while apply continues. Entries
//! that touch very many records are also applied to a clone on a blocking thread. Otherwise this
//! node would be unresponsive for seconds, and the others would elect a new leader that has to
//! apply the same entries.

use std::{
    cell::Cell,
    io,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use dfs_common::{ClusterId, SessionId};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_fsm::{CommandBatch, Invalidation, MetaState};
use futures::{Stream, TryStreamExt as _};
use openraft::{
    EntryPayload, Membership, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use super::{SnapshotDir, SnapshotFile, SnapshotHeader, StoreError};
use crate::{
    change_feed::ChangeFeed,
    raft::types::{
        BatchOutcomes, Entry, LogId, MetaNode, RaftId, Snapshot, SnapshotMeta, StoredMembership,
        TypeConfig,
    },
};

/// The state with its position in the log.
#[derive(Default)]
struct AppliedState {
    state: MetaState,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Timestamp of the last applied batch, in nanoseconds since the Unix epoch.
    now_ns: i64,
    /// The newest snapshot on disk.
    snapshot: Option<SnapshotMeta>,
}

thread_local! {
    /// Whether this thread holds a read guard.
    static READING: Cell<bool> = const { Cell::new(false) };
}

/// A read guard. Recursive read locking deadlocks if a writer arrives in between. That is too rare
/// to show up in tests, so it is asserted.
struct ReadGuard<'a>(RwLockReadGuard<'a, AppliedState>);

impl Deref for ReadGuard<'_> {
    type Target = AppliedState;

    fn deref(&self) -> &AppliedState {
        &self.0
    }
}

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        READING.set(false);
    }
}

/// The state machine. Clones share the same state.
#[derive(Clone)]
pub(crate) struct StateMachine {
    applied_state: Arc<RwLock<AppliedState>>,
    /// Copy of the applied state's timestamp that can be read without the lock.
    now_ns: Arc<AtomicI64>,
    snapshots: Arc<SnapshotDir>,
    /// The highest feature version that this node supports.
    feature_version_max: u32,
    /// Number of the newest event in the state.
    newest_event: Arc<watch::Sender<u64>>,
    pub(crate) changes: Arc<ChangeFeed>,
}

impl StateMachine {
    /// Loads the newest readable snapshot; openraft then replays the log. Blocks on the disk.
    ///
    /// # Errors
    /// An I/O error, or a gap between the newest readable snapshot and the log.
    pub(crate) fn open(
        snapshots: Arc<SnapshotDir>,
        path: &std::path::Path,
        purged: Option<u64>,
        feature_version_max: u32,
    ) -> Result<Self, StoreError> {
        let restored = snapshots.load_newest()?;
        let found = restored
            .as_ref()
            .and_then(|(header, _)| header.meta.last_log_id)
            .map(|id| id.index);
        if let Some(purged) = purged.filter(|purged| found < Some(*purged)) {
            return Err(StoreError::NoSnapshot {
                path: path.to_owned(),
                purged,
                found: found.unwrap_or(0),
            });
        }
        let applied_state =
            restored.map_or_else(AppliedState::default, |(header, state)| AppliedState {
                state,
                applied: header.meta.last_log_id,
                membership: header.meta.last_membership.clone(),
                now_ns: header.now_ns,
                snapshot: Some(header.meta),
            });
        let newest_event = Arc::new(watch::Sender::new(applied_state.state.last_event()));
        let changes = Arc::new(ChangeFeed::new());
        let now_ns = Arc::new(AtomicI64::new(applied_state.now_ns));
        Ok(Self {
            applied_state: Arc::new(RwLock::new(applied_state)),
            now_ns,
            snapshots,
            feature_version_max,
            newest_event,
            changes,
        })
    }

    /// Runs `f` on the state.
    pub(crate) fn read_local<R>(&self, f: impl FnOnce(&MetaState) -> R) -> R {
        f(&self.read().state)
    }

    /// Returns a clone of the state with the id of its last entry.
    pub(crate) fn clone_state(&self) -> (MetaState, Option<LogId>) {
        let applied_state = self.read();
        (applied_state.state.clone(), applied_state.applied)
    }

    /// Id of the last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.read().applied
    }

    /// Timestamp of the last applied batch.
    pub(crate) fn now_ns(&self) -> i64 {
        self.now_ns.load(Ordering::Acquire)
    }

    /// Records that the newest snapshot is unreadable.
    pub(crate) fn mark_snapshot_unreadable(&self) {
        self.snapshots.mark_newest_unreadable();
    }

    /// Size of the newest snapshot on disk, 0 if there is none.
    pub(crate) fn snapshot_bytes(&self) -> io::Result<u64> {
        self.snapshots.newest_bytes().map_err(io::Error::other)
    }

    /// The id of the cluster, once it has one.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.read().state.cluster_id()
    }

    /// Subscribes to the sequence number of the newest event.
    pub(crate) fn newest_event(&self) -> watch::Receiver<u64> {
        self.newest_event.subscribe()
    }

    fn publish_newest_event(&self, number: u64) {
        self.newest_event
            .send_if_modified(|last| std::mem::replace(last, number) != number);
    }

    fn read(&self) -> ReadGuard<'_> {
        assert!(!READING.replace(true), "the state lock is not reentrant");
        ReadGuard(self.applied_state.read())
    }

    fn write(&self) -> RwLockWriteGuard<'_, AppliedState> {
        self.applied_state.write()
    }

    async fn run_blocking<R: Send + 'static>(
        &self,
        f: impl FnOnce(&SnapshotDir) -> Result<R, StoreError> + Send + 'static,
    ) -> io::Result<R> {
        let snapshots = self.snapshots.clone();
        let result = dfs_rpc::sim_hooks::spawn_blocking(move || f(&snapshots)).await;
        Ok(result.map_err(io::Error::other)??)
    }

    /// Applies committed entries and returns the outcomes of each.
    ///
    /// # Errors
    /// An entry cannot be decoded, or requires an unsupported feature version. Nothing is applied
    /// then.
    pub(crate) async fn apply_entries(
        &mut self,
        entries: Vec<Entry>,
    ) -> io::Result<Vec<BatchOutcomes>> {
        let entries = entries
            .into_iter()
            .map(DecodedEntry::decode)
            .collect::<Result<Vec<_>, _>>()?;
        let known = self.feature_version_max;
        let cost = {
            let applied_state = self.read();
            if let Some(found) = applied_state.first_unsupported(&entries, known) {
                // Applying the entry would make this node diverge. The error stops the node; after
                // an upgrade it continues from here.
                return Err(StoreError::FeatureVersion { found, known }.into());
            }
            applied_state.apply_cost(&entries)
        };
        let outcomes = if cost > BLOCKING_CHUNKS_MAX {
            self.apply_on_clone(entries).await?
        } else {
            let mut applied_state = self.write();
            let output = applied_state.apply_all(entries);
            self.finish_apply(&applied_state, output)
        };
        self.publish_newest_event(self.read_local(MetaState::last_event));
        Ok(outcomes)
    }

    /// Applies `entries` to a clone of the state while readers use the original, then swaps the
    /// two. The caller is the only writer, so no change is lost.
    async fn apply_on_clone(&self, entries: Vec<DecodedEntry>) -> io::Result<Vec<BatchOutcomes>> {
        let mut applied_state = {
            let current = self.read();
            let state = current.state.clone();
            let membership = current.membership.clone();
            AppliedState {
                state,
                membership,
                applied: current.applied,
                now_ns: current.now_ns,
                snapshot: None,
            }
        };
        let work = move || {
            let output = applied_state.apply_all(entries);
            (applied_state, output)
        };
        let (new_state, output) = dfs_rpc::sim_hooks::spawn_blocking(work)
            .await
            .map_err(io::Error::other)?;
        let mut applied_state = self.write();
        // A snapshot may have been written in the meantime.
        let snapshot = applied_state.snapshot.take();
        let old = std::mem::replace(
            &mut *applied_state,
            AppliedState {
                snapshot,
                ..new_state
            },
        );
        let applied = self.finish_apply(&applied_state, output);
        drop(applied_state);
        drop(dfs_rpc::sim_hooks::spawn_blocking(move || drop(old)));
        Ok(applied)
    }

    /// Updates the timestamp and the change feed. The caller holds the write lock.
    fn finish_apply(
        &self,
        applied_state: &AppliedState,
        output: ApplyOutput,
    ) -> Vec<BatchOutcomes> {
        self.now_ns.store(applied_state.now_ns, Ordering::Release);
        self.changes.append(output.invalidations);
        output.outcomes
    }

    async fn install(&self, meta: SnapshotMeta, mut snapshot: SnapshotFile) -> io::Result<()> {
        if self.applied() >= meta.last_log_id {
            tracing::info!(%meta, "ignoring a snapshot that is not newer than the state");
            return Ok(());
        }
        let expected = meta.clone();
        let (now_ns, state) = self
            .run_blocking(move |dir| {
                let (header, state) = snapshot.take()?;
                if header.meta.last_log_id != expected.last_log_id {
                    let path = "received".into();
                    let reason = format!("it holds {}, but {expected} was announced", header.meta);
                    return Err(StoreError::Snapshot { path, reason });
                }
                dir.adopt(snapshot, &expected)?;
                Ok((header.now_ns, state))
            })
            .await?;
        let old = {
            let mut applied_state = self.write();
            applied_state.applied = meta.last_log_id;
            applied_state.now_ns = applied_state.now_ns.max(now_ns);
            self.now_ns.store(applied_state.now_ns, Ordering::Release);
            applied_state.membership = meta.last_membership.clone();
            applied_state.snapshot = Some(meta);
            self.publish_newest_event(state.last_event());
            self.changes.reset();
            std::mem::replace(&mut applied_state.state, state)
        };
        failpoint::hit(Failpoint::SnapshotInstalled);
        // Freeing millions of tree nodes takes a while.
        drop(dfs_rpc::sim_hooks::spawn_blocking(move || drop(old)));
        Ok(())
    }
}

/// Maximum number of chunk records changed under the write lock, which blocks readers for a few
/// milliseconds.
const BLOCKING_CHUNKS_MAX: u64 = 5_000;

/// Result of applying entries.
struct ApplyOutput {
    outcomes: Vec<BatchOutcomes>,
    invalidations: Vec<(Option<SessionId>, Invalidation)>,
}

/// A committed entry that is ready to be applied.
struct DecodedEntry {
    log_id: LogId,
    payload: DecodedPayload,
}

enum DecodedPayload {
    Blank,
    Normal(CommandBatch),
    Membership(Membership<RaftId, MetaNode>),
}

impl DecodedEntry {
    fn decode(entry: Entry) -> Result<Self, StoreError> {
        let log_id = entry.log_id;
        let payload = match entry.payload {
            EntryPayload::Blank => DecodedPayload::Blank,
            EntryPayload::Normal(batch) => {
                let batch = batch.decode().map_err(|source| StoreError::Command {
                    index: log_id.index,
                    source,
                })?;
                DecodedPayload::Normal(batch)
            }
            EntryPayload::Membership(membership) => DecodedPayload::Membership(membership),
        };
        Ok(Self { log_id, payload })
    }
}

impl AppliedState {
    fn apply_cost(&self, entries: &[DecodedEntry]) -> u64 {
        let cost = |entry: &DecodedEntry| match &entry.payload {
            DecodedPayload::Normal(batch) => self.state.apply_cost(batch),
            DecodedPayload::Blank | DecodedPayload::Membership(_) => 0,
        };
        entries.iter().map(cost).sum()
    }

    /// Returns the first feature version above `known` that an entry requires or sets.
    fn first_unsupported(&self, entries: &[DecodedEntry], known: u32) -> Option<u32> {
        let required_version = |entry: &DecodedEntry| match &entry.payload {
            DecodedPayload::Normal(batch) => self.state.feature_version_after(batch),
            DecodedPayload::Blank | DecodedPayload::Membership(_) => self.state.feature_version(),
        };
        entries
            .iter()
            .map(required_version)
            .find(|version| *version > known)
    }

    fn apply_all(&mut self, entries: Vec<DecodedEntry>) -> ApplyOutput {
        let mut invalidations = Vec::new();
        let applied = entries
            .into_iter()
            .map(|entry| self.apply(entry, &mut invalidations))
            .collect();
        ApplyOutput {
            outcomes: applied,
            invalidations,
        }
    }

    fn apply(
        &mut self,
        entry: DecodedEntry,
        invalidations: &mut Vec<(Option<SessionId>, Invalidation)>,
    ) -> BatchOutcomes {
        self.applied = Some(entry.log_id);
        match entry.payload {
            DecodedPayload::Blank => BatchOutcomes::default(),
            DecodedPayload::Normal(batch) => {
                self.state.advance_clock(self.now_ns, batch.now_ns);
                self.now_ns = self.now_ns.max(batch.now_ns);
                BatchOutcomes(self.state.apply_with_changes(&batch, |session, change| {
                    invalidations.push((session, change))
                }))
            }
            DecodedPayload::Membership(membership) => {
                if membership.get_joint_config().len() > 1 {
                    failpoint::hit(Failpoint::MembershipJoint);
                }
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                BatchOutcomes::default()
            }
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied_state = self.read();
        Ok((applied_state.applied, applied_state.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        let outcomes = self.apply_entries(entries).await?;
        for (responder, outcomes) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let applied_state = self.read();
        let meta = SnapshotMeta {
            last_log_id: applied_state.applied,
            last_membership: applied_state.membership.clone(),
        };
        SnapshotBuilder {
            header: SnapshotHeader {
                meta,
                now_ns: applied_state.now_ns,
            },
            state: applied_state.state.clone(),
            state_machine: self.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> io::Result<()> {
        self.install(meta.clone(), snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(meta) = self.read().snapshot.clone() else {
            return Ok(None);
        };
        let wanted = meta.clone();
        let snapshot = self.run_blocking(move |dir| Ok(dir.get(&wanted))).await?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// How often a snapshot is retried while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Writes one snapshot.
pub(crate) struct SnapshotBuilder {
    header: SnapshotHeader,
    state: MetaState,
    state_machine: StateMachine,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = std::mem::take(&mut self.state);
        let started = std::time::Instant::now();
        let meta = self.header.meta.clone();
        let snapshot = loop {
            let header = self.header.clone();
            let state = state.clone();
            let written = self
                .state_machine
                .run_blocking(move |dir| dir.write(&header, &state))
                .await;
            match written? {
                Some(snapshot) => break snapshot,
                // An error would stop this node, and every other node with an equally small disk.
                // The log can still grow meanwhile.
                None => {
                    tracing::error!(
                        "cannot write a metadata snapshot: the disk is full, and the log \
                         keeps growing; free some space"
                    );
                    tokio::time::sleep(DISK_FULL_RETRY_INTERVAL).await;
                }
            }
        };
        let index = meta.last_log_id.map_or(0, |id| id.index);
        tracing::info!(index, bytes = snapshot.length(), elapsed = ?started.elapsed(), "snapshot written");
        let mut applied_state = self.state_machine.write();
        if applied_state.snapshot.as_ref().and_then(|s| s.last_log_id) <= meta.last_log_id {
            applied_state.snapshot = Some(meta.clone());
        }
        drop(applied_state);
        // Dropping the clone frees the old versions of everything that changed meanwhile, which can
        // take long.
        drop(dfs_rpc::sim_hooks::spawn_blocking(move || drop(state)));
        Ok(Snapshot { meta, snapshot })
    }
}

#[cfg(test)]
mod tests {
    use crate::raft::types::{LeaderId, SharedBatch};
    use crate::test_support::{append_chunks, new_file};
    use dfs_common::{ChunkId, FileId, InodeId, Uuid, commit::NewLink};
    use dfs_fsm::{ClusterSettings, Command, CommandBatch, FEATURE_VERSION_MAX, FsOp};

    use super::*;

    fn commands() -> Vec<Command> {
        let name = b"large".to_vec();
        let file_id = FileId([3; 16]);
        let register = |n: u8| Command::RegisterNode {
            uuid: Uuid([n; 16]),
            name: format!("storage-{n}"),
            address: format!("10.0.0.{n}:4000"),
            rack: String::new(),
            capacity_bytes: 1 << 44,
            incarnation: 1,
        };
        let mutate = |seq, op| Command::Mutate {
            session: SessionId(1),
            seq,
            acked: 0,
            op,
        };
        let parent = InodeId::ROOT;
        let chunks: Vec<_> = (0..=BLOCKING_CHUNKS_MAX)
            .map(|index| ChunkId::derive(file_id, index, 0))
            .collect();
        let file = new_file(InodeId(2), parent, &name, NewLink::Exclusive);
        let files = vec![append_chunks(file, &chunks, &[1, 2, 3])];
        vec![
            Command::InitCluster {
                cluster_id: ClusterId([1; 16]),
                settings: ClusterSettings::default(),
            },
            register(1),
            register(2),
            register(3),
            Command::OpenSession {
                client_id: Uuid([9; 16]),
                description: String::new(),
                credential: crate::test_support::unrestricted(),
            },
            mutate(1, FsOp::LeaseInodes { count: 1 }),
            mutate(2, FsOp::Commit { files }),
            mutate(3, FsOp::Unlink { parent, name }),
        ]
    }

    #[tokio::test]
    async fn unknown_command_stops_apply() {
        use dfs_proto::v1;

        let tmp = tempfile::tempdir().expect("tmp");
        let snapshots = Arc::new(SnapshotDir::open(tmp.path()).expect("opens"));
        let mut state_machine =
            StateMachine::open(snapshots, tmp.path(), None, FEATURE_VERSION_MAX).expect("empty");
        let batch = SharedBatch::from_wire(&v1::LogBatch {
            now_ns: 1,
            commands: vec![(&Command::NoteBackup).into(), v1::LogCommand { kind: None }],
        });
        let leader = LeaderId {
            term: 1,
            node_id: 1,
        };
        let entry = Entry {
            log_id: LogId::new(leader, 7),
            payload: EntryPayload::Normal(batch),
        };
        let result = state_machine.apply_entries(vec![entry]).await;
        let error = result.expect_err("unknown").to_string();
        assert!(
            error.starts_with("cannot apply log entry 7: command 1: unknown command."),
            "{error}"
        );
        assert_eq!(state_machine.applied(), None);
    }

    #[tokio::test]
    async fn unsupported_feature_version_stops_apply() {
        let tmp = tempfile::tempdir().expect("tmp");
        let snapshots = Arc::new(SnapshotDir::open(tmp.path()).expect("opens"));
        let mut state_machine =
            StateMachine::open(snapshots, tmp.path(), None, FEATURE_VERSION_MAX).expect("empty");
        let entry = |index, commands| {
            let payload = EntryPayload::Normal(SharedBatch::new(CommandBatch {
                now_ns: 1,
                commands,
            }));
            Entry {
                log_id: LogId::new(
                    LeaderId {
                        term: 1,
                        node_id: 1,
                    },
                    index,
                ),
                payload,
            }
        };
        let session = || Command::OpenSession {
            client_id: Uuid([9; 16]),
            description: String::new(),
            credential: crate::test_support::unrestricted(),
        };
        state_machine
            .apply_entries(vec![entry(
                1,
                vec![Command::SetFeatureVersion {
                    version: FEATURE_VERSION_MAX,
                }],
            )])
            .await
            .expect("known");
        let before = state_machine.clone_state();
        let set = vec![
            session(),
            Command::SetFeatureVersion {
                version: FEATURE_VERSION_MAX + 1,
            },
        ];
        let error = state_machine
            .apply_entries(vec![entry(2, vec![session()]), entry(3, set)])
            .await
            .expect_err("unknown")
            .to_string();
        assert!(
            error.contains(
                "feature version 2, but this dfs-meta supports only up to 1. Nothing was changed"
            ),
            "{error}"
        );
        assert!(state_machine.clone_state() == before);
        // Applying continues from the same position.
        state_machine
            .apply_entries(vec![entry(2, vec![session()])])
            .await
            .expect("known");
        assert_eq!(
            state_machine.read_local(|state| state.sessions().count()),
            1
        );
    }

    #[tokio::test]
    async fn clock_jump_does_not_age_garbage() {
        const HOUR_NS: i64 = 3600 * 1_000_000_000;
        let tmp = tempfile::tempdir().expect("tmp");
        let snapshots = Arc::new(SnapshotDir::open(tmp.path()).expect("opens"));
        let mut state_machine =
            StateMachine::open(snapshots, tmp.path(), None, FEATURE_VERSION_MAX).expect("empty");
        let mut apply = async |index, now_ns, commands| {
            let payload = EntryPayload::Normal(SharedBatch::new(CommandBatch { now_ns, commands }));
            let entry = Entry {
                log_id: LogId::new(
                    LeaderId {
                        term: 1,
                        node_id: 1,
                    },
                    index,
                ),
                payload,
            };
            state_machine
                .apply_entries(vec![entry])
                .await
                .expect("applied");
            state_machine.read_local(|state| {
                let aged = state.older_than(state.garbage(), now_ns, 60_000_000_000);
                (state.garbage().count(), aged.count())
            })
        };
        // The first leader's clock is a day behind; the second leader's is correct.
        let start_ns = 1000 * HOUR_NS;
        assert_eq!(apply(1, start_ns, commands()).await, (1, 0));
        let corrected_ns = start_ns + 24 * HOUR_NS;
        assert_eq!(
            apply(2, corrected_ns, vec![Command::Reclassify]).await,
            (1, 0)
        );
        assert_eq!(
            apply(3, corrected_ns + 59_000_000_000, vec![Command::Reclassify]).await,
            (1, 0)
        );
        assert_eq!(
            apply(4, corrected_ns + 60_000_000_000, vec![Command::Reclassify]).await,
            (1, 1)
        );
    }

    #[tokio::test]
    async fn apply_on_clone_matches_inline_apply() {
        let tmp = tempfile::tempdir().expect("tmp");
        let snapshots = Arc::new(SnapshotDir::open(tmp.path()).expect("opens"));
        let mut state_machine =
            StateMachine::open(snapshots, tmp.path(), None, FEATURE_VERSION_MAX).expect("empty");
        let mut reference_state = MetaState::default();
        for (index, command) in (1..).zip(commands()) {
            let batch = CommandBatch {
                now_ns: 1_000 * index as i64,
                commands: vec![command],
            };
            let log_id = LogId::new(
                LeaderId {
                    term: 1,
                    node_id: 1,
                },
                index,
            );
            let entry = Entry {
                log_id,
                payload: EntryPayload::Normal(SharedBatch::new(batch.clone())),
            };
            let is_expensive =
                state_machine.read_local(|state| state.apply_cost(&batch)) > BLOCKING_CHUNKS_MAX;
            assert_eq!(
                is_expensive,
                index >= 7,
                "only the commit and the unlink of the large file are expensive"
            );
            let applied = state_machine
                .apply_entries(vec![entry])
                .await
                .expect("applied");
            assert_eq!(applied[0].0, reference_state.apply(&batch));
            assert!(applied[0].0.iter().all(Result::is_ok), "{applied:?}");
            assert_eq!(
                (state_machine.applied(), state_machine.now_ns()),
                (Some(log_id), batch.now_ns)
            );
        }
        let bytes = |state: &MetaState| {
            let mut bytes = Vec::new();
            state.write_snapshot(&mut bytes).expect("in memory");
            bytes
        };
        assert!(state_machine.read_local(bytes) == bytes(&reference_state));
        assert_eq!(
            state_machine.read_local(|state| state.counters().garbage_chunks),
            BLOCKING_CHUNKS_MAX + 1
        );
        assert_eq!(
            *state_machine.newest_event().borrow(),
            reference_state.last_event()
        );
    }
}
