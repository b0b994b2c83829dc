//! The sources and targets of mirrors, which are kept in memory.

use std::sync::Arc;

use dfs_common::{InodeId, SnapshotId};
use dfs_proto::v1::{MirrorCredentials, MirrorSource, MirrorTarget, mirror_transfer::Goal};
use imbl::OrdMap;

use crate::kv::{TableId, TableSchema, Tables, protobuf_record};

protobuf_record!(MirrorSource, MirrorCredentials, MirrorTarget);

const SOURCES: TableSchema<InodeId, Arc<MirrorSource>> = TableSchema::new(TableId::MirrorSources);
const CREDENTIALS: TableSchema<InodeId, Arc<MirrorCredentials>> =
    TableSchema::new(TableId::MirrorCredentials);
const TARGETS: TableSchema<InodeId, Arc<MirrorTarget>> = TableSchema::new(TableId::MirrorTargets);

/// All mirrors, by the root of their subvolume. It checks no rules; the operations do.
#[derive(Clone, Debug)]
pub(crate) struct MirrorTable {
    sources: OrdMap<InodeId, Arc<MirrorSource>>,
    /// Has the same keys as `sources`.
    credentials: OrdMap<InodeId, Arc<MirrorCredentials>>,
    targets: OrdMap<InodeId, Arc<MirrorTarget>>,
}

/// Converts the id of a snapshot in a mirror's record.
pub(crate) fn optional_snapshot(id: u32) -> Option<SnapshotId> {
    (id != 0).then_some(SnapshotId(id))
}

impl MirrorTable {
    pub(crate) fn load(tables: &Tables) -> Self {
        Self {
            sources: tables.load_map(SOURCES),
            credentials: tables.load_map(CREDENTIALS),
            targets: tables.load_map(TARGETS),
        }
    }

    pub(crate) fn save(&self, saved: &Self, tables: &mut Tables) {
        tables.save_map(SOURCES, &saved.sources, &self.sources);
        tables.save_map(CREDENTIALS, &saved.credentials, &self.credentials);
        tables.save_map(TARGETS, &saved.targets, &self.targets);
    }

    /// The roots of all sources and targets. One that is both is listed twice.
    pub(crate) fn roots(&self) -> impl Iterator<Item = InodeId> {
        self.sources.keys().chain(self.targets.keys()).copied()
    }

    /// The snapshots that the mirrors of a subvolume need.
    pub(crate) fn held_snapshots(&self, root: InodeId) -> Vec<SnapshotId> {
        let mut ids = Vec::new();
        if let Some(source) = self.source(root) {
            ids.extend([source.base, source.pending]);
        }
        if let Some(target) = self.target(root) {
            ids.extend([target.published, target.base]);
            let transfer = target.transfer.as_ref();
            if let Some(Goal::RewindTo(id)) = transfer.and_then(|transfer| transfer.goal.as_ref()) {
                ids.push(*id);
            }
        }
        ids.into_iter().filter_map(optional_snapshot).collect()
    }

    pub(crate) fn source(&self, root: InodeId) -> Option<&MirrorSource> {
        self.sources.get(&root).map(AsRef::as_ref)
    }

    pub(crate) fn credentials(&self, root: InodeId) -> Option<&MirrorCredentials> {
        self.credentials.get(&root).map(AsRef::as_ref)
    }

    pub(crate) fn put_source(&mut self, root: InodeId, source: MirrorSource) {
        self.sources.insert(root, Arc::new(source));
    }

    pub(crate) fn put_credentials(&mut self, root: InodeId, credentials: MirrorCredentials) {
        self.credentials.insert(root, Arc::new(credentials));
    }

    pub(crate) fn remove_source(&mut self, root: InodeId) {
        self.sources.remove(&root);
        self.credentials.remove(&root);
    }

    pub(crate) fn has_targets(&self) -> bool {
        !self.targets.is_empty()
    }

    pub(crate) fn target(&self, root: InodeId) -> Option<&MirrorTarget> {
        self.targets.get(&root).map(AsRef::as_ref)
    }

    pub(crate) fn put_target(&mut self, root: InodeId, target: MirrorTarget) {
        self.targets.insert(root, Arc::new(target));
    }

    /// Removes a target. Its working tree is then visible and writable.
    pub(crate) fn take_target(&mut self, root: InodeId) -> Option<MirrorTarget> {
        self.targets.remove(&root).map(Arc::unwrap_or_clone)
    }
}
