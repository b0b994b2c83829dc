//! Connects the state machine to openraft, and loads the commands of a large log entry only just
//! before the entry is applied.
//!
//! openraft reads up to 1,024 entries ahead of the entry that it applies, whatever their size. On a
//! follower that receives entries faster than it applies them, those entries could take gigabytes.
//! The log store therefore returns large entries without their commands, and [`Applier`] reads each
//! of them again.

use std::io;

use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};

use crate::{
    raft_types::{LogId, SnapshotMeta, StoredMembership, TypeConfig},
    store::{Snapshot, SnapshotBuilder, SnapshotData, StateMachine},
    wal::LogStore,
};

/// Applies the entries of `log` to `state_machine`.
pub(crate) struct Applier {
    log: LogStore,
    state_machine: StateMachine,
}

impl Applier {
    pub(crate) fn new(log: LogStore, state_machine: StateMachine) -> Self {
        Self { log, state_machine }
    }
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let log = &self.log;
        let entries = entries.and_then(|(entry, responder)| async move {
            Ok((log.load_deferred(entry).await?, responder))
        });
        self.state_machine.apply(std::pin::pin!(entries)).await
    }

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.state_machine.applied_state().await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.state_machine.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        self.state_machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.state_machine.get_current_snapshot().await
    }
}
