//! The subvolumes and snapshots of the cluster, which are kept in memory.
//!
//! A subvolume is a directory tree with its own snapshots, quota and policy. Subvolumes nest. A new
//! subvolume is *converting* until all existing inodes of its tree have been assigned to it. After
//! a snapshot is deleted, a *reclaim* frees the records and chunks that only that snapshot needed.
//! An S3 lifecycle rule creates a subvolume for its prefix, because expiry is a policy of
//! subvolumes.

use std::{iter, ops::Range, sync::Arc};

use dfs_types::{
    InodeId, SnapshotId, SubvolumeId,
    subvolume::{Expiry, Quota, SnapshotSchedule, SubvolumePolicy, Usage},
};
use imbl::{OrdMap, OrdSet};
use prost::Message;

use crate::{
    kv::{TableId, TableSchema, Tables, protobuf_record},
    records::{
        NestedTarget, NewSnapshot, RECLAIM_QUEUE, REMOVED_SUBVOLUMES, ReclaimTask, SNAPSHOTS,
        SUBVOLUMES, SnapshotRecord, Subvolume,
    },
};

/// All subvolumes, snapshots and pending reclaims. It checks no rules; the operations do.
#[derive(Clone, Debug)]
pub struct SubvolumeTable {
    header: StoredSubvolumeHeader,
    subvolumes: OrdMap<SubvolumeId, Subvolume>,
    /// Index of `subvolumes`: the parent's id and the own id of each subvolume that is being
    /// converted.
    converting: OrdSet<(SubvolumeId, SubvolumeId)>,
    removed: OrdMap<SubvolumeId, u32>,
    snapshots: OrdMap<(SubvolumeId, SnapshotId), Arc<SnapshotRecord>>,
    /// Index of `snapshots` by slot: the short number that identifies a snapshot in the inode
    /// numbers of its files.
    by_slot: OrdMap<u16, Arc<SnapshotRecord>>,
    reclaims: OrdMap<SnapshotId, ReclaimTask>,
}

#[derive(Clone, Copy, Message)]
struct StoredSubvolumeHeader {
    #[prost(uint32, tag = "1")]
    last_subvolume: u32,
    /// See [`SubvolumeTable::snapshot_epoch`].
    #[prost(uint32, tag = "2")]
    epoch: u32,
    /// The highest inode generation of any `.snapshot` directory. One counter serves all of them,
    /// so that the generation still grows if a directory's subvolume is removed and created again.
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
                .map(|subvolume| (subvolume.parent, subvolume.id))
                .collect(),
            subvolumes,
            removed: tables.load_map(REMOVED_SUBVOLUMES),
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
        tables.save_map(REMOVED_SUBVOLUMES, &saved.removed, &self.removed);
        tables.save_map(SNAPSHOTS, &saved.snapshots, &self.snapshots);
        tables.save_map(RECLAIM_QUEUE, &saved.reclaims, &self.reclaims);
    }

    /// After a restore of the metadata, skips the ids and generations that the lost, later state
    /// may have assigned.
    pub(crate) fn skip_ids(&mut self, count: u32) {
        let header = &mut self.header;
        header.last_subvolume = header.last_subvolume.saturating_add(count);
        header.epoch = header.epoch.saturating_add(count);
        header.snapshots_generation += u64::from(count);
    }

    // Subvolumes

    /// A subvolume.
    #[must_use]
    pub fn get(&self, id: SubvolumeId) -> Option<&Subvolume> {
        self.subvolumes.get(&id)
    }

    /// Resolves the subvolume id in an inode or a chunk to an existing subvolume, or to
    /// [`SubvolumeId::NONE`]. The id of a removed subvolume stands for the subvolume that enclosed
    /// it.
    pub(crate) fn resolve(&self, id: SubvolumeId) -> SubvolumeId {
        let subvolume = self.lineage(id).next();
        subvolume.map_or(SubvolumeId::NONE, |subvolume| subvolume.id)
    }

    /// The subvolume `id` and those that enclose it, innermost first. The id of a removed subvolume
    /// stands for the one that enclosed it.
    pub fn lineage(&self, id: SubvolumeId) -> impl Iterator<Item = &Subvolume> {
        let innermost = self
            .get(id)
            .or_else(|| self.get(SubvolumeId(*self.removed.get(&id)?)));
        iter::successors(innermost, |subvolume| self.get(subvolume.parent))
    }

    /// Whether `id` stands for `outer` or for a subvolume in it. [`SubvolumeId::NONE`] encloses
    /// all.
    #[must_use]
    pub fn is_within(&self, id: SubvolumeId, outer: SubvolumeId) -> bool {
        outer == SubvolumeId::NONE || self.lineage(id).any(|subvolume| subvolume.id == outer)
    }

    /// The subvolumes directly in `parent`. It costs O(subvolumes).
    pub(crate) fn children(&self, parent: SubvolumeId) -> impl Iterator<Item = &Subvolume> {
        self.iter()
            .filter(move |subvolume| subvolume.parent == parent)
    }

    /// Whether an S3 lifecycle rule has created a subvolume directly in `parent`. It costs
    /// O(subvolumes).
    #[must_use]
    pub fn has_rule_child(&self, parent: SubvolumeId) -> bool {
        self.children(parent)
            .any(|child| child.rule_bucket.is_some())
    }

    /// Whether a subvolume that an S3 lifecycle rule has created is needed even without that rule.
    /// It costs O(subvolumes).
    #[must_use]
    pub fn outlasts_its_rule(&self, subvolume: &Subvolume) -> bool {
        // The subvolume of a bucket encloses the subvolumes of the bucket's rules, and so keeps
        // them apart from the subvolumes of other tenants.
        let encloses_rules =
            subvolume.rule_bucket == Some(subvolume.root) && self.has_rule_child(subvolume.id);
        // The subvolume also stays while it records that expiry is suspended. Otherwise a tenant
        // could remove the rule and add it again, and the files would expire without an
        // administrator's confirmation. The suspension cannot move to the parent, because a tenant
        // could then stop the expiry of other files.
        let is_parent_suspended = self
            .get(subvolume.parent)
            .is_some_and(|parent| parent.is_expiry_suspended);
        encloses_rules || (subvolume.is_expiry_suspended && !is_parent_suspended)
    }

    /// The settings of a subvolume together with those that it inherits from enclosing ones.
    #[must_use]
    pub fn policy_of(&self, id: SubvolumeId) -> SubvolumePolicy {
        self.lineage(id)
            .map(|subvolume| subvolume.policy)
            .fold(SubvolumePolicy::default(), SubvolumePolicy::inheriting)
    }

    /// Whether a subvolume has an expiry policy that is suspended until an administrator confirms
    /// it. Expiry is suspended after the target of a mirror is made writable or data is restored:
    /// the files still have their old ages, but an exemption that used to protect them may be
    /// missing.
    #[must_use]
    pub fn is_expiry_suspended(&self, id: SubvolumeId) -> bool {
        self.get(id).is_some_and(|found| found.is_expiry_suspended) && self.has_expiry(id)
    }

    fn has_expiry(&self, id: SubvolumeId) -> bool {
        self.policy_of(id)
            .expiry
            .and_then(Expiry::after_s)
            .is_some()
    }

    /// Suspends expiry wherever it applies [within](Self::is_within) `outer`. It costs
    /// O(subvolumes).
    pub(crate) fn suspend_expiry(&mut self, outer: SubvolumeId) {
        for id in self.ids_within(outer) {
            self.suspend_own_expiry(id);
        }
    }

    /// Suspends the expiry of the files in `id`, if an expiry policy applies to them. Nested
    /// subvolumes are not affected.
    pub(crate) fn suspend_own_expiry(&mut self, id: SubvolumeId) {
        if self.has_expiry(id) {
            self.update(id, |subvolume| subvolume.is_expiry_suspended = true);
        }
    }

    /// Undoes [`Self::suspend_expiry`].
    pub(crate) fn resume_expiry(&mut self, outer: SubvolumeId) {
        for id in self.ids_within(outer) {
            self.update(id, |subvolume| subvolume.is_expiry_suspended = false);
        }
    }

    fn ids_within(&self, outer: SubvolumeId) -> Vec<SubvolumeId> {
        let ids = self.iter().map(|subvolume| subvolume.id);
        ids.filter(|id| self.is_within(*id, outer)).collect()
    }

    /// For every removed subvolume that was nested, its id and the id of the existing subvolume
    /// that has taken over its inodes.
    pub(crate) fn removed(&self) -> impl Iterator<Item = (SubvolumeId, SubvolumeId)> {
        let removed = self.removed.iter();
        removed.map(|(id, heir)| (*id, SubvolumeId(*heir)))
    }

    /// All subvolumes, sorted by id.
    pub fn iter(&self) -> impl Iterator<Item = &Subvolume> {
        self.subvolumes.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.subvolumes.len()
    }

    /// Whether a subvolume directly in `parent` is being converted.
    pub(crate) fn has_conversions_in(&self, parent: SubvolumeId) -> bool {
        let next = self.converting.get_next(&(parent, SubvolumeId::NONE));
        next.is_some_and(|(other, _)| *other == parent)
    }

    /// Increases whenever `Attr::subvolume` or `Attr::write_once` of a whole tree changes and no
    /// `Invalidation` reports that, so that clients must discard all cached attributes.
    #[must_use]
    pub fn policy_generation(&self) -> u64 {
        self.header.policy_generation
    }

    /// Adds a subvolume in `parent`, in the converting state. `children` are the existing
    /// subvolumes below `root`, which get the new subvolume as their parent.
    pub(crate) fn create(
        &mut self,
        now_ns: i64,
        root: InodeId,
        parent: SubvolumeId,
        children: &[SubvolumeId],
    ) -> SubvolumeId {
        self.header.last_subvolume += 1;
        let id = SubvolumeId(self.header.last_subvolume);
        let mut subvolume = Subvolume {
            id,
            root,
            parent,
            usage: Usage::default(),
            metadata_bytes: 0,
            quota: Quota::default(),
            policy: SubvolumePolicy::default(),
            schedule: SnapshotSchedule::default(),
            rule_bucket: None,
            is_converting: true,
            // Otherwise a tenant could end the suspension for a directory by adding a lifecycle
            // rule, which creates a subvolume there.
            is_expiry_suspended: self
                .get(parent)
                .is_some_and(|outer| outer.is_expiry_suspended),
            snapshots_generation: 0,
            snapshots_changed_ns: 0,
        };
        for child in children {
            self.set_parent(*child, id);
            if let Some(child) = self.get(*child) {
                add_usage(&mut subvolume, child.usage, child.metadata_bytes);
            }
        }
        self.subvolumes.insert(id, subvolume);
        self.converting.insert((parent, id));
        self.touch_snapshot_directory(now_ns, id);
        id
    }

    pub(crate) fn finish_conversion(&mut self, id: SubvolumeId) {
        if let Some(subvolume) = self.subvolumes.get_mut(&id) {
            subvolume.is_converting = false;
            self.converting.remove(&(subvolume.parent, id));
        }
    }

    /// Makes all clients discard all cached attributes; see [`Self::policy_generation`].
    pub(crate) fn advance_policy_generation(&mut self) {
        self.header.policy_generation += 1;
    }

    /// Removes a subvolume. Its parent takes over its child subvolumes, and the inodes and chunks
    /// that carry its id.
    pub(crate) fn remove(&mut self, id: SubvolumeId) {
        let Some(Subvolume { parent, .. }) = self.subvolumes.remove(&id) else {
            return;
        };
        self.converting.remove(&(parent, id));
        let children: Vec<_> = self.children(id).map(|child| child.id).collect();
        for child in children {
            self.set_parent(child, parent);
        }
        let former_ids = self.removed().filter(|(_, heir)| *heir == id);
        let former_ids: Vec<_> = former_ids.map(|(former, _)| former).chain([id]).collect();
        for former in former_ids {
            match parent {
                SubvolumeId::NONE => self.removed.remove(&former),
                _ => self.removed.insert(former, parent.0),
            };
        }
    }

    fn set_parent(&mut self, id: SubvolumeId, parent: SubvolumeId) {
        if let Some(subvolume) = self.subvolumes.get_mut(&id) {
            if self.converting.remove(&(subvolume.parent, id)).is_some() {
                self.converting.insert((parent, id));
            }
            subvolume.parent = parent;
        }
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

    pub(crate) fn set_rule_bucket(&mut self, id: SubvolumeId, bucket: Option<InodeId>) {
        self.update(id, |subvolume| subvolume.rule_bucket = bucket);
    }

    /// Adds to the usage of the [lineage](Self::lineage) of `id`.
    pub(crate) fn charge(&mut self, id: SubvolumeId, added: Usage, metadata_bytes: u64) {
        self.update_lineage(id, |subvolume| add_usage(subvolume, added, metadata_bytes));
    }

    /// Subtracts from the usage of the [lineage](Self::lineage) of `id`.
    pub(crate) fn credit(&mut self, id: SubvolumeId, freed: Usage, metadata_bytes: u64) {
        self.update_lineage(id, |subvolume| {
            let usage = &mut subvolume.usage;
            usage.bytes = usage.bytes.saturating_sub(freed.bytes);
            usage.inodes = usage.inodes.saturating_sub(freed.inodes);
            subvolume.metadata_bytes = subvolume.metadata_bytes.saturating_sub(metadata_bytes);
        });
    }

    fn update_lineage(&mut self, id: SubvolumeId, change: impl Fn(&mut Subvolume)) {
        let mut id = self.resolve(id);
        while id != SubvolumeId::NONE
            && let Some(subvolume) = self.subvolumes.get_mut(&id)
        {
            change(subvolume);
            id = subvolume.parent;
        }
    }

    fn update(&mut self, id: SubvolumeId, change: impl FnOnce(&mut Subvolume)) {
        // Check first, because `get_mut` copies the B-tree nodes that clones share even if the key
        // is missing.
        if self.subvolumes.contains_key(&id)
            && let Some(subvolume) = self.subvolumes.get_mut(&id)
        {
            change(subvolume);
        }
    }

    // Snapshots

    /// The current snapshot epoch. A snapshot contains the records written in the epochs up to its
    /// id, and taking it starts a new epoch.
    pub(crate) fn snapshot_epoch(&self) -> SnapshotId {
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

    /// The subvolumes in the [lineage](Self::lineage) of `id` that have snapshots.
    pub(crate) fn with_snapshots_of(&self, id: SubvolumeId) -> Vec<SubvolumeId> {
        let lineage = self.lineage(id).map(|subvolume| subvolume.id);
        lineage.filter(|id| self.has_snapshots(*id)).collect()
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

    /// A snapshot.
    #[must_use]
    pub fn snapshot(&self, id: SnapshotId) -> Option<&SnapshotRecord> {
        let snapshot = self.snapshot_in_slot(id.slot());
        snapshot.filter(|snapshot| snapshot.id == id)
    }

    pub(crate) fn snapshot_in_slot(&self, slot: u16) -> Option<&SnapshotRecord> {
        self.by_slot.get(&slot).map(AsRef::as_ref)
    }

    /// The snapshot of a subvolume that has this name.
    #[must_use]
    pub fn snapshot_named(&self, id: SubvolumeId, name: &[u8]) -> Option<&SnapshotRecord> {
        let mut snapshots = self.snapshots(id);
        snapshots.find(|snapshot| snapshot.name.as_bytes() == name)
    }

    /// Takes a snapshot of an existing subvolume. The caller has checked the limit on snapshots, so
    /// that a slot is free.
    pub(crate) fn create_snapshot(
        &mut self,
        now_ns: i64,
        subvolume: SubvolumeId,
        new: &NewSnapshot<'_>,
        nested_targets: Vec<NestedTarget>,
    ) -> SnapshotId {
        while self.snapshot_epoch().slot() == 0
            || self.by_slot.contains_key(&self.snapshot_epoch().slot())
        {
            self.header.epoch += 1;
        }
        let id = self.snapshot_epoch();
        self.header.epoch += 1;
        let snapshot = Arc::new(SnapshotRecord {
            id,
            subvolume,
            name: new.name.to_owned(),
            created_ns: new.created_ns,
            period: new.period,
            usage: self.visible_usage(subvolume, &nested_targets),
            token: new.token,
            origin: new.origin,
            nested_targets,
        });
        self.by_slot.insert(id.slot(), Arc::clone(&snapshot));
        self.snapshots.insert((subvolume, id), snapshot);
        self.touch_snapshot_directory(now_ns, subvolume);
        id
    }

    /// The usage that a snapshot of the subvolume `id` shows. For each nested target of a mirror,
    /// the snapshot shows the target's last complete snapshot, so that snapshot's usage replaces
    /// the usage of the target's live tree.
    fn visible_usage(&self, id: SubvolumeId, nested_targets: &[NestedTarget]) -> Usage {
        let usage_of = |id| self.get(id).map(|found| found.usage).unwrap_or_default();
        let empty_directory = Usage {
            bytes: 0,
            inodes: 1,
        };
        nested_targets.iter().fold(usage_of(id), |total, target| {
            let working = usage_of(target.subvolume);
            let published = target.published.and_then(|id| self.snapshot(id));
            let published = published.map_or(empty_directory, |snapshot| snapshot.usage);
            Usage {
                bytes: total
                    .bytes
                    .saturating_sub(working.bytes)
                    .saturating_add(published.bytes),
                inodes: total
                    .inodes
                    .saturating_sub(working.inodes)
                    .saturating_add(published.inodes),
            }
        })
    }

    /// The snapshots of the mirror target `id` that are visible inside snapshots of enclosing
    /// subvolumes.
    pub(crate) fn shown_snapshots(&self, id: SubvolumeId) -> impl Iterator<Item = SnapshotId> {
        let enclosing = self.lineage(id).skip(1);
        enclosing
            .flat_map(|outer| self.snapshots(outer.id))
            .filter_map(move |snapshot| snapshot.nested_target(id)?.published)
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
        self.first_snapshot_in(subvolume, SnapshotId(id.0 + 1)..self.snapshot_epoch())
            .unwrap_or(self.snapshot_epoch())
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

    /// Whether deleted snapshots still occupy space.
    #[must_use]
    pub fn is_reclaiming(&self) -> bool {
        !self.reclaims.is_empty()
    }

    /// The oldest deleted snapshot whose records have not been reclaimed.
    pub(crate) fn next_reclaim(&self) -> Option<(SnapshotId, &ReclaimTask)> {
        self.reclaims.get_min().map(|(id, task)| (*id, task))
    }

    /// All deleted snapshots whose records have not been reclaimed.
    #[cfg(feature = "test-support")]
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

fn add_usage(subvolume: &mut Subvolume, added: Usage, metadata_bytes: u64) {
    let usage = &mut subvolume.usage;
    usage.bytes = usage.bytes.saturating_add(added.bytes);
    usage.inodes = usage.inodes.saturating_add(added.inodes);
    subvolume.metadata_bytes = subvolume.metadata_bytes.saturating_add(metadata_bytes);
}
