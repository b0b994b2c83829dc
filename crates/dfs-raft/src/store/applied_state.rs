//! The metadata state with its position in the log, and the application of entries to it.

use std::{collections::VecDeque, sync::Arc};

use dfs_fsm::{
    CommandBatch, Invalidation, MetaState,
    kv::{
        Direction, KeyRange, RawBytes, RawRecord, StoreFault, StoreView, TableId, WriteBatch,
        catch_fault,
    },
};
use dfs_os::failpoint::{self, Failpoint};
use dfs_types::SessionId;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::StoreError;
use crate::{
    raft_types::{BatchOutcomes, Entry, LogId, Membership, SnapshotMeta, StoredMembership},
    timeline::{Timeline, TimelineEntry},
};

/// More entries than this are applied on the blocking pool.
const INLINE_ENTRIES_MAX: usize = 16;
/// More commands than this are applied on the blocking pool.
const INLINE_COMMANDS_MAX: usize = 1024;

/// The position of a state in the Raft log. A checkpoint writes it to the store in the same
/// transaction as the state's records.
#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
pub(crate) struct CheckpointHeader {
    /// Last log id and membership.
    pub(crate) meta: SnapshotMeta,
    /// Timestamp of the last batch, in nanoseconds since the Unix epoch.
    pub(crate) now_ns: i64,
    /// Which process has proposed each range of the applied entries.
    pub(crate) timeline: Timeline,
}

impl CheckpointHeader {
    /// Index of the last entry; `None` if no entry was applied.
    pub(crate) fn index(&self) -> Option<u64> {
        self.meta.last_log_id.map(|id| id.index)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("serializing to memory succeeds")
    }
}

/// The state after some log entry. Cloning is O(1).
#[derive(Clone)]
pub(crate) struct AppliedState {
    state: MetaState,
    last_log_id: Option<LogId>,
    membership: Arc<StoredMembership>,
    /// Timestamp of the last batch, in nanoseconds since the Unix epoch.
    now_ns: i64,
    timeline: Timeline,
}

impl Default for AppliedState {
    /// The state before the first entry, from which a rescue replays a log whose store is lost.
    fn default() -> Self {
        Self {
            state: MetaState::open(Arc::new(EmptyStore)).expect("an empty store has no faults"),
            last_log_id: None,
            membership: Arc::default(),
            now_ns: 0,
            timeline: Timeline::default(),
        }
    }
}

/// A store without records.
#[derive(Debug)]
struct EmptyStore;

impl StoreView for EmptyStore {
    fn get(&self, _: TableId, _: &[u8]) -> Result<Option<RawBytes>, StoreFault> {
        Ok(None)
    }

    fn scan(
        &self,
        _: TableId,
        _: KeyRange<'_>,
        _: Direction,
        _: usize,
    ) -> Result<Vec<RawRecord>, StoreFault> {
        Ok(Vec::new())
    }

    fn report(&self, _: &StoreFault) {}
}

/// The result of applying entries.
#[derive(Default)]
pub(crate) struct ApplyOutput {
    /// One element per entry.
    pub(crate) outcomes: Vec<BatchOutcomes>,
    pub(crate) invalidations: Vec<(Option<SessionId>, Invalidation)>,
}

/// A committed entry that is ready to be applied.
pub(crate) struct DecodedEntry {
    log_id: LogId,
    payload: DecodedPayload,
}

enum DecodedPayload {
    Blank,
    Normal { batch: CommandBatch, proposer: u64 },
    Membership(Membership),
}

impl DecodedEntry {
    fn decode(entry: Entry) -> Result<Self, StoreError> {
        let log_id = entry.log_id;
        let payload = match entry.payload {
            EntryPayload::Blank => DecodedPayload::Blank,
            EntryPayload::Normal(batch) => {
                let undecodable = |source| StoreError::Command {
                    index: log_id.index,
                    source,
                };
                DecodedPayload::Normal {
                    batch: batch.decode().map_err(undecodable)?,
                    proposer: batch.proposer().map_err(undecodable)?,
                }
            }
            EntryPayload::Membership(membership) => DecodedPayload::Membership(membership),
        };
        Ok(Self { log_id, payload })
    }

    fn batch(&self) -> Option<&CommandBatch> {
        match &self.payload {
            DecodedPayload::Normal { batch, .. } => Some(batch),
            DecodedPayload::Blank | DecodedPayload::Membership(_) => None,
        }
    }
}

impl AppliedState {
    /// Opens the state in `view`. This loads the part of the state that always stays in memory; the
    /// other records are read on demand. Blocks on the disk.
    pub(crate) fn open(
        view: Arc<dyn StoreView>,
        header: CheckpointHeader,
    ) -> Result<Self, StoreFault> {
        Ok(Self {
            state: MetaState::open(view)?,
            last_log_id: header.meta.last_log_id,
            membership: Arc::new(header.meta.last_membership),
            now_ns: header.now_ns,
            timeline: header.timeline,
        })
    }

    pub(crate) fn state(&self) -> &MetaState {
        &self.state
    }

    /// Id of the last applied entry.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        self.last_log_id
    }

    /// Timestamp of the last applied batch, in nanoseconds since the Unix epoch.
    pub(crate) fn now_ns(&self) -> i64 {
        self.now_ns
    }

    pub(crate) fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// The last applied membership.
    pub(crate) fn membership(&self) -> &StoredMembership {
        &self.membership
    }

    pub(crate) fn header(&self) -> CheckpointHeader {
        CheckpointHeader {
            meta: SnapshotMeta {
                last_log_id: self.last_log_id,
                last_membership: (*self.membership).clone(),
            },
            now_ns: self.now_ns,
            timeline: self.timeline.clone(),
        }
    }

    /// See [`MetaState::begin_checkpoint`].
    pub(super) fn begin_checkpoint(&mut self) -> Result<WriteBatch, StoreFault> {
        catch_fault(|| self.state.begin_checkpoint())
    }

    /// See [`MetaState::finish_checkpoint`].
    pub(super) fn finish_checkpoint(&mut self, view: Arc<dyn StoreView>) {
        self.state.finish_checkpoint(view);
    }

    /// Decodes the entries that follow this state.
    ///
    /// # Errors
    /// An entry cannot be decoded, or requires or sets a feature version above `known`. Applying it
    /// would make this node diverge. After an upgrade, the node continues from the same entry.
    pub(crate) fn decode(
        &self,
        entries: Vec<Entry>,
        known: u32,
    ) -> Result<VecDeque<DecodedEntry>, StoreError> {
        let decode = |entry| {
            let entry = DecodedEntry::decode(entry)?;
            let found = match entry.batch() {
                Some(batch) => self.state.feature_version_after(batch),
                None => self.state.cluster().header().feature_version,
            };
            if found > known {
                return Err(StoreError::FeatureVersion { found, known });
            }
            Ok(entry)
        };
        entries.into_iter().map(decode).collect()
    }

    /// Whether applying `entries` would occupy a runtime thread for too long.
    pub(super) fn is_expensive(
        &self,
        entries: &VecDeque<DecodedEntry>,
    ) -> Result<bool, StoreFault> {
        let mut batches = entries.iter().filter_map(DecodedEntry::batch);
        let commands: usize = batches.clone().map(|batch| batch.commands.len()).sum();
        if entries.len() > INLINE_ENTRIES_MAX || commands > INLINE_COMMANDS_MAX {
            return Ok(true);
        }
        catch_fault(|| batches.any(|batch| self.state.is_expensive(batch)))
    }

    /// Removes entries from the front of `entries` and applies them: at least one, and then more
    /// until the overlay has `overlay_bytes_max` bytes. The overlay holds the changes in memory
    /// until a checkpoint writes them to the store. Returns the resulting state.
    ///
    /// # Errors
    /// The store cannot be read.
    pub(crate) fn apply(
        &self,
        entries: &mut VecDeque<DecodedEntry>,
        overlay_bytes_max: usize,
    ) -> Result<(Self, ApplyOutput), StoreFault> {
        catch_fault(|| {
            let mut next = self.clone();
            let mut output = ApplyOutput::default();
            while let Some(entry) = entries.pop_front() {
                let outcomes = next.apply_entry(entry, &mut output.invalidations);
                output.outcomes.push(outcomes);
                if next.state.overlay_bytes() >= overlay_bytes_max {
                    break;
                }
            }
            (next, output)
        })
    }

    /// See [`MetaState::merge_last_batch`].
    pub(super) fn merge_last_batch(&mut self) {
        self.state.merge_last_batch();
    }

    fn apply_entry(
        &mut self,
        entry: DecodedEntry,
        invalidations: &mut Vec<(Option<SessionId>, Invalidation)>,
    ) -> BatchOutcomes {
        self.last_log_id = Some(entry.log_id);
        match entry.payload {
            DecodedPayload::Blank => BatchOutcomes::default(),
            DecodedPayload::Normal { batch, proposer } => {
                let index = entry.log_id.index;
                self.timeline.record(TimelineEntry { proposer, index });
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
                self.membership = Arc::new(StoredMembership::new(Some(entry.log_id), membership));
                BatchOutcomes::default()
            }
        }
    }
}
