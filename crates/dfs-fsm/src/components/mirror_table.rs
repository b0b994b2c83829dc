//! The sources and targets of mirrors, which are kept in memory.
//!
//! A *mirror* copies the snapshots of a subvolume, the *source*, to a read-only subvolume in
//! another cluster, the *target*. A data backup has a source record too, but sends the snapshots to
//! a repository.

use std::sync::Arc;

use dfs_proto::v1::{MirrorCredentials, MirrorSource, MirrorTarget, mirror_transfer::Goal};
use dfs_types::{InodeId, SnapshotId};
use imbl::OrdMap;

use crate::kv::{TableId, TableSchema, Tables, protobuf_record};

protobuf_record!(MirrorSource, MirrorCredentials, MirrorTarget);

/// The root directory of the source subvolume, and the URL of a backup's repository. The URL is
/// empty for the subvolume's mirror.
type SourceKey = (InodeId, Vec<u8>);

const SOURCES: TableSchema<SourceKey, Arc<MirrorSource>> = TableSchema::new(TableId::MirrorSources);
const CREDENTIALS: TableSchema<SourceKey, Arc<MirrorCredentials>> =
    TableSchema::new(TableId::MirrorCredentials);
const TARGETS: TableSchema<InodeId, Arc<MirrorTarget>> = TableSchema::new(TableId::MirrorTargets);

/// All mirrors and backups, by the root of their subvolume. It checks no rules; the operations do.
#[derive(Clone, Debug)]
pub(crate) struct MirrorTable {
    sources: OrdMap<SourceKey, Arc<MirrorSource>>,
    /// Has the same keys as `sources`.
    credentials: OrdMap<SourceKey, Arc<MirrorCredentials>>,
    targets: OrdMap<InodeId, Arc<MirrorTarget>>,
}

/// Converts a snapshot id in a mirror's record, where 0 means no snapshot.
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

    /// The roots of all sources and targets. A root is listed once for each record.
    pub(crate) fn roots(&self) -> impl Iterator<Item = InodeId> {
        let sources = self.sources.keys().map(|(root, _)| root);
        sources.chain(self.targets.keys()).copied()
    }

    /// The snapshots that the mirror, the backups and the target record of a subvolume need, and
    /// that therefore must not be deleted.
    pub(crate) fn held_snapshots(&self, root: InodeId) -> Vec<SnapshotId> {
        let mut ids = Vec::new();
        for (_, source) in self.sources(root) {
            ids.extend([source.base, source.pending]);
            ids.extend(&source.abandoned);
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

    /// Whether a subvolume is the source of a mirror or a backup, or the target of a mirror.
    pub(crate) fn contains(&self, root: InodeId) -> bool {
        self.sources(root).next().is_some() || self.targets.contains_key(&root)
    }

    /// The source records of a subvolume with the URLs of their repositories. The mirror, whose URL
    /// is empty, comes first, and then the backups.
    pub(crate) fn sources(&self, root: InodeId) -> impl Iterator<Item = (&[u8], &MirrorSource)> {
        let sources = self.sources.range((root, Vec::new())..);
        let own = sources.take_while(move |((other, _), _)| *other == root);
        own.map(|((_, repository), source)| (&repository[..], source.as_ref()))
    }

    pub(crate) fn source(&self, root: InodeId, repository: &str) -> Option<&MirrorSource> {
        self.sources
            .get(&(root, repository.into()))
            .map(AsRef::as_ref)
    }

    pub(crate) fn credentials(
        &self,
        root: InodeId,
        repository: &str,
    ) -> Option<&MirrorCredentials> {
        self.credentials
            .get(&(root, repository.into()))
            .map(AsRef::as_ref)
    }

    pub(crate) fn put_source(&mut self, root: InodeId, repository: &str, source: MirrorSource) {
        self.sources
            .insert((root, repository.into()), Arc::new(source));
    }

    pub(crate) fn put_credentials(
        &mut self,
        root: InodeId,
        repository: &str,
        credentials: MirrorCredentials,
    ) {
        self.credentials
            .insert((root, repository.into()), Arc::new(credentials));
    }

    pub(crate) fn remove_source(&mut self, root: InodeId, repository: &str) {
        let key = (root, repository.into());
        self.sources.remove(&key);
        self.credentials.remove(&key);
    }

    pub(crate) fn has_targets(&self) -> bool {
        !self.targets.is_empty()
    }

    /// All targets, with their roots.
    pub(crate) fn targets(&self) -> impl Iterator<Item = (InodeId, &MirrorTarget)> {
        self.targets
            .iter()
            .map(|(root, target)| (*root, target.as_ref()))
    }

    pub(crate) fn target(&self, root: InodeId) -> Option<&MirrorTarget> {
        self.targets.get(&root).map(AsRef::as_ref)
    }

    pub(crate) fn put_target(&mut self, root: InodeId, target: MirrorTarget) {
        self.targets.insert(root, Arc::new(target));
    }

    /// Removes the record of a target. Clients then see the subvolume's live tree instead of its
    /// last received snapshot, and can change it.
    pub(crate) fn take_target(&mut self, root: InodeId) -> Option<MirrorTarget> {
        self.targets.remove(&root).map(Arc::unwrap_or_clone)
    }
}
