//! Decides which backups have expired, and frees the space of deleted ones.
//!
//! File data and catalogs (the metadata trees of backups) are stored in *packs*. The repository's
//! index lists the backups and the *runs*, which are the operations in progress. The name of a pack
//! contains the id of the run that wrote it.
//!
//! A *sweep* lists the packs, then reads the index, and deletes each listed pack that the index
//! does not reference and that no registered run has written. This is safe beside any other
//! process, however long either one pauses, for three reasons. A run is registered before its first
//! pack exists. A run can refer to the packs of other runs only through a catalog that the index
//! references. And a run that has been removed from the index can no longer add anything to it.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    num::NonZeroUsize,
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{self, catalog_record::Value};
use dfs_types::{retention, subvolume::SnapshotSchedule};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use serde::Serialize;

use super::{
    DamagedBlobs, PackSample, RESERVE_OBJECT, Repository, RepositoryError, RepositoryProblem,
    pack::{BlobKind, PackId, PackWriter},
    tree_of,
    verification::{PACKS_PARALLEL, ReachableBlobs},
};

/// A prune removes a run that has not been updated for this long: a week.
const RUN_LIFETIME_NS: i64 = 7 * 24 * 3600 * 1_000_000_000;
/// Packs that are less than half used are rewritten if that frees more than this percentage of the
/// repository.
const REPACK_GAIN_PERCENT: u64 = 10;

/// The result of [`prune`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PruneStats {
    /// By how much the packs have shrunk.
    pub freed_bytes: u64,
    /// The size of the remaining packs.
    pub stored_bytes: u64,
}

/// The backups that are kept of each directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The number of latest backups.
    pub latest: NonZeroUsize,
    /// The numbers of hours, days and weeks whose last backup is kept too.
    pub periodic: SnapshotSchedule,
}

/// Returns the tokens of the `backups` that `retention` does not keep. `backups` must be in the
/// order of their completion. A backup expires only if a later backup of the same directory has no
/// known damage, because otherwise the last intact copy of a file could be deleted. The known
/// damage of a backup is an unreadable catalog node, a missing or truncated pack, bad data in a
/// pack of which an earlier read has failed, and data that the backup has skipped because the
/// cluster could not read it.
///
/// # Errors
/// The store fails.
pub async fn expired_backups(
    repository: &Repository,
    backups: &[v1::StoredBackup],
    retention: Retention,
) -> Result<Vec<u64>, RepositoryError> {
    let mut histories: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for backup in backups.iter().rev() {
        histories.entry(&backup.source).or_default().push(backup);
    }
    let mut expired = Vec::new();
    for newest_first in histories.into_values() {
        let times_ns: Vec<_> = newest_first.iter().map(|backup| backup.taken_ns).collect();
        let mut kept = retention::representatives(&times_ns, 0, retention.periodic);
        kept.extend(0..retention.latest.get().min(times_ns.len()));
        for (position, backup) in newest_first.iter().enumerate() {
            if kept.len() == newest_first.len() {
                break;
            }
            kept.insert(position);
            let damaged = DamagedBlobs::find(repository, tree_of(backup), PackSample::Suspects);
            if damaged.await?.is_empty() {
                break;
            }
            tracing::debug!(
                token = backup.token,
                "keeping the backup before a damaged one"
            );
        }
        let positions = (0..newest_first.len()).filter(|position| !kept.contains(position));
        expired.extend(positions.map(|position| newest_first[position].token));
    }
    Ok(expired)
}

/// Deletes the backups with `tokens`, and the data that no other backup needs. It may be
/// interrupted, and may run beside backups, restores and other prunes.
///
/// # Errors
/// The store fails, or a catalog is damaged. Data is deleted only after all catalogs have been
/// read.
pub async fn prune(repository: &Repository, tokens: &[u64]) -> Result<PruneStats, RepositoryError> {
    let stats = remove_and_free(repository, |index| {
        index
            .backups
            .retain(|backup| !tokens.contains(&backup.token))
    })
    .await;
    repository.create_reserve().await;
    stats
}

/// Like [`prune`], for the interrupted backup of the directory `source`.
pub(crate) async fn discard_partial_backup(
    repository: &Repository,
    source: &[u8],
) -> Result<(), RepositoryError> {
    let is_kept =
        |run: &v1::RepositoryRun| run.backup().is_none_or(|backup| backup.source != source);
    let stats = remove_and_free(repository, |index| index.runs.retain(is_kept)).await;
    repository.create_reserve().await;
    stats.map(drop)
}

async fn remove_and_free(
    repository: &Repository,
    remove: impl Fn(&mut v1::RepositoryIndex),
) -> Result<PruneStats, RepositoryError> {
    let oldest_ns = dfs_os::clock::unix_now_ns() - RUN_LIFETIME_NS;
    let change = |index: &mut v1::RepositoryIndex| {
        remove(index);
        index.runs.retain(|run| run.updated_ns >= oldest_ns);
        Ok(())
    };
    // The change is written to two versions of the index. Otherwise, if the newest version were
    // damaged, readers would fall back to a version that lists a backup whose packs are gone.
    let change_twice = async || {
        repository.update(change).await?;
        repository.duplicate_index().await
    };
    match change_twice().await {
        Err(error) if matches!(error.problem, RepositoryProblem::Store(_)) => {
            repository
                .delete(&RESERVE_OBJECT.into())
                .await
                .map_err(|_| error)?;
            change_twice().await?;
        }
        result => result?,
    }
    failpoint::hit(Failpoint::PruneAdvanced);
    let first = sweep(repository).await?;
    if first.sparse_gain_bytes * 100 <= first.stats.stored_bytes * REPACK_GAIN_PERCENT {
        return Ok(first.stats);
    }
    repack(repository, &first.sparse).await?;
    failpoint::hit(Failpoint::PruneAdvanced);
    let stored_bytes = sweep(repository).await?.stats.stored_bytes;
    Ok(PruneStats {
        freed_bytes: (first.stats.freed_bytes + first.stats.stored_bytes)
            .saturating_sub(stored_bytes),
        stored_bytes,
    })
}

#[derive(Default)]
struct SweepResult {
    stats: PruneStats,
    /// The packs that are less than half used.
    sparse: HashSet<PackId>,
    /// The unused bytes in the `sparse` packs.
    sparse_gain_bytes: u64,
}

async fn sweep(repository: &Repository) -> Result<SweepResult, RepositoryError> {
    let objects = repository.list("packs").await?;
    let partial_packs = repository.list_partial_packs().await?;
    let suspects = repository.list_suspects().await?;
    // Unlike `read_index`, `update` supersedes a damaged newest version, so the sweep never relies
    // on a fallback version.
    let index = repository.update(|index| Ok(index.clone())).await?;
    let checkpoints = index.runs.iter().filter_map(v1::RepositoryRun::backup);
    let backups = index.backups.iter().chain(checkpoints).filter_map(tree_of);
    let held = index.runs.iter().flat_map(|run| run.held.iter().copied());
    let mut reachable = ReachableBlobs::default();
    for root in backups.chain(held) {
        reachable.add_tree(repository, root, Err).await?;
    }
    let is_active = |pack: PackId| index.runs.iter().any(|run| run.id == pack.run());
    for (pack, path) in partial_packs {
        if !is_active(pack) {
            repository.unless_absent(tokio::fs::remove_file(path).await)?;
        }
    }
    let mut result = SweepResult::default();
    let mut unused = Vec::new();
    let mut remaining = BTreeSet::new();
    for object in objects {
        let Some(pack) = PackId::parse(&object.location) else {
            continue;
        };
        let used_bytes = reachable.bytes_in(pack);
        if used_bytes == 0 && !is_active(pack) {
            result.stats.freed_bytes += object.size;
            unused.push(object.location);
            continue;
        }
        remaining.insert(pack);
        result.stats.stored_bytes += object.size;
        // A suspect pack, which has failed a read, is not worth rewriting: its damaged blob cannot
        // be moved, so the pack would remain anyway.
        if used_bytes * 2 < object.size && !is_active(pack) && !suspects.contains(&pack) {
            result.sparse.insert(pack);
            result.sparse_gain_bytes += object.size - used_bytes;
        }
    }
    let gone = suspects.difference(&remaining);
    unused.extend(gone.map(|pack| pack.suspect_path()));
    let deletions = stream::iter(&unused).map(|path| repository.delete(path));
    deletions
        .buffer_unordered(PACKS_PARALLEL)
        .try_collect::<()>()
        .await?;
    Ok(result)
}

/// Copies the used blobs out of the `sparse` packs, and replaces the catalogs with equivalent ones
/// that refer to the copies.
async fn repack(repository: &Repository, sparse: &HashSet<PackId>) -> Result<(), RepositoryError> {
    let id = rand::random();
    let backups = repository.begin_run(id, |_| true).await?;
    let mut mover = BlobMover {
        repository,
        sparse,
        packs: PackWriter::new(repository, id),
        moved: HashMap::new(),
    };
    let result = async {
        let mut roots = HashMap::new();
        for root in backups.iter().filter_map(tree_of) {
            roots.insert(root, mover.move_tree(root).await?);
        }
        mover.packs.flush().await?;
        failpoint::hit(Failpoint::PruneAdvanced);
        let replace = |index: &mut v1::RepositoryIndex| {
            if index.runs.iter().all(|run| run.id != id) {
                return Err(RepositoryProblem::Superseded);
            }
            let catalogs = index
                .backups
                .iter_mut()
                .filter_map(|backup| backup.catalog.as_mut());
            for root in catalogs.filter_map(|catalog| catalog.tree.as_mut()) {
                *root = roots.get(root).copied().unwrap_or(*root);
            }
            Ok(())
        };
        repository.update(replace).await
    }
    .await;
    let ended = repository.end_run(id).await;
    result.and(ended)
}

struct BlobMover<'a> {
    repository: &'a Repository,
    sparse: &'a HashSet<PackId>,
    packs: PackWriter<'a>,
    /// The new location of each visited node and each moved data blob. A blob that several catalogs
    /// share is thus copied once, and stays shared.
    moved: HashMap<v1::BlobRef, v1::BlobRef>,
}

impl BlobMover<'_> {
    async fn move_tree(&mut self, blob: v1::BlobRef) -> Result<v1::BlobRef, RepositoryError> {
        if let Some(moved) = self.moved.get(&blob) {
            return Ok(*moved);
        }
        let original = self.repository.read_node(blob).await?;
        let mut node = v1::CatalogNode::clone(&original);
        for record in &mut node.records {
            match &mut record.value {
                Some(Value::Child(child)) => *child = Box::pin(self.move_tree(*child)).await?,
                Some(Value::Extent(v1::CatalogExtent {
                    blob: Some(data), ..
                })) => *data = self.move_data(*data).await?,
                _ => {}
            }
        }
        let moved = if node == *original && !self.sparse.contains(&PackId::of(blob)) {
            blob
        } else {
            self.packs
                .add(BlobKind::Node, &node.encode_to_vec())
                .await?
        };
        self.moved.insert(blob, moved);
        Ok(moved)
    }

    async fn move_data(&mut self, blob: v1::BlobRef) -> Result<v1::BlobRef, RepositoryError> {
        if !self.sparse.contains(&PackId::of(blob)) {
            return Ok(blob);
        }
        if let Some(moved) = self.moved.get(&blob) {
            return Ok(*moved);
        }
        let moved = match self.repository.read_blob(blob).await {
            Ok(data) => self.packs.add(BlobKind::Data, &data).await?,
            // The failed read has marked the pack as suspect, so the next check reports the
            // affected files.
            Err(error) if error.is_damage() => blob,
            Err(error) => return Err(error),
        };
        self.moved.insert(blob, moved);
        Ok(moved)
    }
}
