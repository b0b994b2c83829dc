//! The subvolumes and snapshots of the cluster, which are kept in memory.

use std::{ops::Range, sync::Arc};

use dfs_common::{
    InodeId, SnapshotId, SubvolumeId,
    subvolume::{Quota, SnapshotPeriod, SnapshotSchedule, SubvolumePolicy, Usage},
};
use imbl::{OrdMap, OrdSet};
use prost::Message;

use crate::{
    kv::{TableId, TableSchema, Tables, protobuf_record},
    records::{RECLAIM_QUEUE, ReclaimTask, SNAPSHOTS, SUBVOLUMES, SnapshotRecord, Subvolume},
};

/// All subvolumes, snapshots and pending reclaims. It checks no rules; the operations do.
#[derive(Clone, Debug)]
pub(crate) struct SubvolumeTable {
    header: StoredSubvolumeHeader,
    subvolumes: OrdMap<SubvolumeId, Subvolume>,
    /// Index of `subvolumes`.
    converting: OrdSet<SubvolumeId>,
    snapshots: OrdMap<(SubvolumeId, SnapshotId), Arc<SnapshotRecord>>,
    /// Index of `snapshots`.
    by_slot: OrdMap<u16, Arc<SnapshotRecord>>,
    reclaims: OrdMap<SnapshotId, ReclaimTask>,
}

#[derive(Clone, Copy, Message)]
struct StoredSubvolumeHeader {
    #[prost(uint32, tag = "1")]
    last_subvolume: u32,
    /// See [`SubvolumeTable::epoch`].
    #[prost(uint32, tag = "2")]
    epoch: u32,
    /// The highest generation of any `.snapshot` directory. One counter serves all of them, because
    /// a directory can become a subvolume more than once.
    #[prost(uint64, tag = "3")]
    snapshots_generation: u64,
    #[prost(uint64, tag = "4")]
    policy_generation: u64,
}
protobuf_record!(StoredSubvolumeHeader);

const SUBVOLUME_HEADER: TableSchema<(), StoredSubvolumeHeader> =
    TableSchema::new(TableId::SubvolumeHeader);

impl SubvolumeTable {
    pub(crate) fn load(tables: &Tables) -> Self {
        let subvolumes = tables.load_map(SUBVOLUMES);
        let snapshots = tables.load_map(SNAPSHOTS);
        Self {
            header: tables.get(SUBVOLUME_HEADER, &()).unwrap_or_default(),
            converting: subvolumes
                .values()
                .filter(|subvolume| subvolume.is_converting())
                .map(|subvolume| subvolume.id)
                .collect(),
            subvolumes,
            by_slot: snapshots
                .values()
                .map(|snapshot| (snapshot.id.slot(), Arc::clone(snapshot)))
                .collect(),
            snapshots,
            reclaims: tables.load_map(RECLAIM_QUEUE),
        }
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        tables.put(SUBVOLUME_HEADER, &(), &self.header);
        tables.save_map(SUBVOLUMES, &saved.subvolumes, &self.subvolumes);
        tables.save_map(SNAPSHOTS, &saved.snapshots, &self.snapshots);
        tables.save_map(RECLAIM_QUEUE, &saved.reclaims, &self.reclaims);
    }

    /// Skips ids and generations that may be in use although this state has not assigned them.
    pub(crate) fn skip_ids(&mut self, count: u32) {
        let header = &mut self.header;
        header.last_subvolume = header.last_subvolume.saturating_add(count);
        header.epoch = header.epoch.saturating_add(count);
        header.snapshots_generation += u64::from(count);
    }

    // Subvolumes

    pub(crate) fn get(&self, id: SubvolumeId) -> Option<&Subvolume> {
        self.subvolumes.get(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Subvolume> {
        self.subvolumes.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.subvolumes.len()
    }

    pub(crate) fn has_conversions(&self) -> bool {
        !self.converting.is_empty()
    }

    pub(crate) fn policy_generation(&self) -> u64 {
        self.header.policy_generation
    }

    /// Adds a subvolume that is being converted.
    pub(crate) fn create(&mut self, now_ns: i64, root: InodeId) -> SubvolumeId {
        self.header.last_subvolume += 1;
        let id = SubvolumeId(self.header.last_subvolume);
        let subvolume = Subvolume {
            id,
            root,
            usage: Usage::default(),
            metadata_bytes: 0,
            quota: Quota::default(),
            policy: SubvolumePolicy::default(),
            schedule: SnapshotSchedule::default(),
            is_converting: true,
            snapshots_generation: 0,
            snapshots_changed_ns: 0,
        };
        self.subvolumes.insert(id, subvolume);
        self.converting.insert(id);
        self.touch_snapshot_directory(now_ns, id);
        id
    }

    pub(crate) fn finish_conversion(&mut self, id: SubvolumeId) {
        self.update(id, |subvolume| subvolume.is_converting = false);
        self.converting.remove(&id);
        self.header.policy_generation += 1;
    }

    pub(crate) fn remove(&mut self, id: SubvolumeId) {
        self.subvolumes.remove(&id);
        self.converting.remove(&id);
        self.header.policy_generation += 1;
    }

    pub(crate) fn set_quota(&mut self, id: SubvolumeId, quota: Quota) {
        self.update(id, |subvolume| subvolume.quota = quota);
    }

    pub(crate) fn set_policy(&mut self, id: SubvolumeId, policy: SubvolumePolicy) {
        let was_write_once = self.get(id).is_some_and(|old| old.policy.write_once);
        self.header.policy_generation += u64::from(was_write_once != policy.write_once);
        self.update(id, |subvolume| subvolume.policy = policy);
    }

    pub(crate) fn set_schedule(&mut self, id: SubvolumeId, schedule: SnapshotSchedule) {
        self.update(id, |subvolume| subvolume.schedule = schedule);
    }

    /// Adds to the usage of a subvolume, if it exists.
    pub(crate) fn charge(&mut self, id: SubvolumeId, added: Usage, metadata_bytes: u64) {
        self.update(id, |subvolume| {
            let usage = &mut subvolume.usage;
            usage.bytes = usage.bytes.saturating_add(added.bytes);
            usage.inodes = usage.inodes.saturating_add(added.inodes);
            subvolume.metadata_bytes = subvolume.metadata_bytes.saturating_add(metadata_bytes);
        });
    }

    /// Subtracts from the usage of a subvolume, if it exists.
    pub(crate) fn credit(&mut self, id: SubvolumeId, freed: Usage, metadata_bytes: u64) {
        self.update(id, |subvolume| {
            let usage = &mut subvolume.usage;
            usage.bytes = usage.bytes.saturating_sub(freed.bytes);
            usage.inodes = usage.inodes.saturating_sub(freed.inodes);
            subvolume.metadata_bytes = subvolume.metadata_bytes.saturating_sub(metadata_bytes);
        });
    }

    fn update(&mut self, id: SubvolumeId, change: impl FnOnce(&mut Subvolume)) {
        // A mutable lookup copies shared tree nodes even if the key is missing.
        if self.subvolumes.contains_key(&id)
            && let Some(subvolume) = self.subvolumes.get_mut(&id)
        {
            change(subvolume);
        }
    }

    // Snapshots

    /// The current epoch. A snapshot contains the records written in the epochs up to its id, and
    /// taking it starts a new epoch.
    pub(crate) fn epoch(&self) -> SnapshotId {
        SnapshotId(self.header.epoch)
    }

    pub(crate) fn snapshot_count(&self) -> usize {
        self.snapshots.len()
    }

    pub(crate) fn has_any_snapshot(&self) -> bool {
        !self.snapshots.is_empty()
    }

    pub(crate) fn has_snapshots(&self, id: SubvolumeId) -> bool {
        self.snapshots(id).next().is_some()
    }

    pub(crate) fn snapshots(
        &self,
        id: SubvolumeId,
    ) -> impl DoubleEndedIterator<Item = &SnapshotRecord> {
        let all = (id, SnapshotId(0))..=(id, SnapshotId(u32::MAX));
        self.snapshots.range(all).map(|(_, snapshot)| &**snapshot)
    }

    /// The oldest snapshot of a subvolume whose id is in `epochs`.
    pub(crate) fn first_snapshot_in(
        &self,
        id: SubvolumeId,
        epochs: Range<SnapshotId>,
    ) -> Option<SnapshotId> {
        let ((subvolume, snapshot), _) = self.snapshots.get_next(&(id, epochs.start))?;
        (*subvolume == id && *snapshot < epochs.end).then_some(*snapshot)
    }

    pub(crate) fn snapshot(&self, id: SnapshotId) -> Option<&SnapshotRecord> {
        let snapshot = self.snapshot_in_slot(id.slot());
        snapshot.filter(|snapshot| snapshot.id == id)
    }

    pub(crate) fn snapshot_in_slot(&self, slot: u16) -> Option<&SnapshotRecord> {
        self.by_slot.get(&slot).map(AsRef::as_ref)
    }

    pub(crate) fn snapshot_named(&self, id: SubvolumeId, name: &[u8]) -> Option<&SnapshotRecord> {
        let mut snapshots = self.snapshots(id);
        snapshots.find(|snapshot| snapshot.name.as_bytes() == name)
    }

    /// Takes a snapshot of an existing subvolume. A slot must be free.
    pub(crate) fn create_snapshot(
        &mut self,
        now_ns: i64,
        subvolume: SubvolumeId,
        name: &str,
        period: Option<SnapshotPeriod>,
        token: u64,
    ) -> SnapshotId {
        while self.epoch().slot() == 0 || self.by_slot.contains_key(&self.epoch().slot()) {
            self.header.epoch += 1;
        }
        let id = self.epoch();
        self.header.epoch += 1;
        let snapshot = Arc::new(SnapshotRecord {
            id,
            subvolume,
            name: name.to_owned(),
            created_ns: now_ns,
            period,
            usage: self
                .get(subvolume)
                .map(|found| found.usage)
                .unwrap_or_default(),
            token,
        });
        self.by_slot.insert(id.slot(), Arc::clone(&snapshot));
        self.snapshots.insert((subvolume, id), snapshot);
        self.touch_snapshot_directory(now_ns, subvolume);
        id
    }

    /// Deletes an existing snapshot, and queues the reclaim of the records that only it needed.
    pub(crate) fn delete_snapshot(&mut self, now_ns: i64, subvolume: SubvolumeId, id: SnapshotId) {
        self.by_slot.remove(&id.slot());
        self.snapshots.remove(&(subvolume, id));
        let task = ReclaimTask::new(subvolume, self.end_of(subvolume, id));
        self.reclaims.insert(id, task);
        self.touch_snapshot_directory(now_ns, subvolume);
    }

    /// The id of the subvolume's next snapshot after `id`, or the current epoch if there is none.
    pub(crate) fn end_of(&self, subvolume: SubvolumeId, id: SnapshotId) -> SnapshotId {
        self.first_snapshot_in(subvolume, SnapshotId(id.0 + 1)..self.epoch())
            .unwrap_or(self.epoch())
    }

    fn touch_snapshot_directory(&mut self, now_ns: i64, id: SubvolumeId) {
        self.header.snapshots_generation += 1;
        let generation = self.header.snapshots_generation;
        self.update(id, |subvolume| {
            subvolume.snapshots_generation = generation;
            subvolume.snapshots_changed_ns = now_ns;
        });
    }

    // Reclaims

    pub(crate) fn is_reclaiming(&self) -> bool {
        !self.reclaims.is_empty()
    }

    /// The oldest deleted snapshot whose records have not been reclaimed.
    pub(crate) fn next_reclaim(&self) -> Option<(SnapshotId, &ReclaimTask)> {
        self.reclaims.get_min().map(|(id, task)| (*id, task))
    }

    /// All deleted snapshots whose records have not been reclaimed.
    pub(crate) fn reclaims(&self) -> impl Iterator<Item = (SnapshotId, &ReclaimTask)> {
        self.reclaims.iter().map(|(id, task)| (*id, task))
    }

    /// Records the progress of a reclaim; `None` if it is complete.
    pub(crate) fn advance_reclaim(&mut self, id: SnapshotId, remaining: Option<ReclaimTask>) {
        match remaining {
            Some(task) => self.reclaims.insert(id, task),
            None => self.reclaims.remove(&id),
        };
    }
}
