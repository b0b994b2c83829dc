//! Checks a repository, and frees the space of deleted backups.
//!
//! A *sweep* lists the packs, then reads the index, and deletes the listed packs that nothing in that
//! index refers to, except those of its runs. That is safe beside any other process, however long either
//! pauses: a run is registered before its first pack exists, can refer to other packs only through a
//! tree in the index, and can add nothing to the index once it has been removed from it.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    num::NonZeroUsize,
};

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{self, catalog_record::Value};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use serde::Serialize;

use super::{
    CatalogWalk, RESERVE_OBJECT, Repository, RepositoryError, RepositoryProblem, WalkStep,
    pack::{BlobKind, PackId, PackWriter},
    tree_of,
};

/// A prune removes a run that has not been updated for this long: a week.
const RUN_LIFETIME_NS: i64 = 7 * 24 * 3600 * 1_000_000_000;
/// Packs that are less than half used are rewritten once that frees this share of the repository.
const REPACK_GAIN_PERCENT: u64 = 10;
/// The number of packs that are read or deleted at a time.
const PACKS_PARALLEL: usize = 4;

/// The result of [`prune`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PruneStats {
    /// By how much the packs have shrunk.
    pub freed_bytes: u64,
    /// The size of the remaining packs.
    pub stored_bytes: u64,
}

/// The progress or the result of [`check`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct CheckStats {
    /// Number of backups.
    pub backups: u64,
    /// Bytes of the blobs that were read.
    pub bytes: u64,
    /// Number of reported problems.
    pub problems: u64,
}

/// The blobs that some trees refer to.
#[derive(Default)]
struct ReachableBlobs {
    /// The length for each offset.
    packs: BTreeMap<PackId, BTreeMap<u32, u32>>,
}

impl ReachableBlobs {
    /// Returns whether the blob is new.
    fn insert(&mut self, blob: v1::BlobRef) -> bool {
        let pack = self.packs.entry(PackId::of(blob)).or_default();
        pack.insert(blob.offset, blob.length).is_none()
    }

    /// Adds a tree. `on_error` decides whether to continue without a node that cannot be read.
    async fn add_tree(
        &mut self,
        repository: &Repository,
        root: v1::BlobRef,
        mut on_error: impl FnMut(RepositoryError) -> Result<(), RepositoryError>,
    ) -> Result<(), RepositoryError> {
        let mut pending = vec![root];
        while let Some(blob) = pending.pop() {
            if !self.insert(blob) {
                continue;
            }
            let node = match repository.read_node(blob).await {
                Ok(node) => node,
                Err(error) => {
                    on_error(error)?;
                    continue;
                }
            };
            for record in node.records.iter().rev() {
                match &record.value {
                    Some(Value::Child(child)) => pending.push(*child),
                    Some(Value::Extent(extent)) => _ = self.insert(extent.blob.unwrap_or_default()),
                    Some(Value::Inode(_) | Value::Entry(_)) => {}
                    None => return Err(repository.error(RepositoryProblem::NewerFormat)),
                }
            }
        }
        Ok(())
    }
}

/// Returns the tokens of the backups beyond the newest `keep` of their directory.
#[must_use]
pub fn all_but_newest(backups: &[v1::StoredBackup], keep: NonZeroUsize) -> Vec<u64> {
    let mut counts = HashMap::new();
    let expired = backups.iter().rev().filter(|backup| {
        let count = counts.entry(&backup.source).or_insert(0);
        *count += 1;
        *count > keep.get()
    });
    expired.map(|backup| backup.token).collect()
}

/// Deletes the backups with `tokens`, and the data that no other backup needs. It may be interrupted, and
/// may run beside backups, restores and other prunes.
///
/// # Errors
/// The store fails, or a catalog is damaged. Data is deleted only after all catalogs have been read.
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
    match repository.update(change).await {
        Err(error) if matches!(error.problem, RepositoryProblem::Store(_)) => {
            repository
                .delete(&RESERVE_OBJECT.into())
                .await
                .map_err(|_| error)?;
            repository.update(change).await?;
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
    /// Their unused bytes.
    sparse_gain_bytes: u64,
}

async fn sweep(repository: &Repository) -> Result<SweepResult, RepositoryError> {
    let objects = repository.list("packs").await?;
    let partial_packs = repository.list_partial_packs().await?;
    // Unlike a read, this never falls back to an earlier version.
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
    for object in objects {
        let Some(pack) = PackId::parse(&object.location) else {
            continue;
        };
        let lengths = reachable
            .packs
            .get(&pack)
            .into_iter()
            .flat_map(BTreeMap::values);
        let used_bytes: u64 = lengths.copied().map(u64::from).sum();
        if used_bytes == 0 && !is_active(pack) {
            result.stats.freed_bytes += object.size;
            unused.push(object.location);
            continue;
        }
        result.stats.stored_bytes += object.size;
        if used_bytes * 2 < object.size && !is_active(pack) {
            result.sparse.insert(pack);
            result.sparse_gain_bytes += object.size - used_bytes;
        }
    }
    let deletions = stream::iter(&unused).map(|path| repository.delete(path));
    deletions
        .buffer_unordered(PACKS_PARALLEL)
        .try_collect::<()>()
        .await?;
    Ok(result)
}

/// Replaces the catalogs by equal ones that do not refer to the `sparse` packs.
async fn repack(repository: &Repository, sparse: &HashSet<PackId>) -> Result<(), RepositoryError> {
    let (id, backups) = repository.begin_run(|_| true).await?;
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
    /// The new place of the visited nodes and of the moved data, so that the trees keep sharing them.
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
        let data = self.repository.read_blob(blob).await?;
        let moved = self.packs.add(BlobKind::Data, &data).await?;
        self.moved.insert(blob, moved);
        Ok(moved)
    }
}

/// Reads and authenticates everything that the backups which are `wanted` need, each blob once.
/// `on_progress` receives the statistics, and a description of each damaged object and affected file.
///
/// # Errors
/// The store fails. Damage is not an error.
pub async fn check(
    repository: &Repository,
    wanted: impl Fn(&v1::StoredBackup) -> bool,
    mut on_progress: impl FnMut(CheckStats, Option<String>),
) -> Result<CheckStats, RepositoryError> {
    let mut stats = CheckStats::default();
    let mut report = |bytes: u64, problem: Option<String>| {
        stats.bytes += bytes;
        stats.problems += u64::from(problem.is_some());
        on_progress(stats, problem);
    };
    if let Some(error) = repository.index_damage().await? {
        report(0, Some(error.problem.to_string()));
    }
    let read = async |backups: &[v1::StoredBackup]| {
        let mut reachable = ReachableBlobs::default();
        for root in backups.iter().filter_map(tree_of) {
            // The damaged nodes are found again with their packs.
            let skip_damage = |error: RepositoryError| {
                if error.is_damage() {
                    Ok(())
                } else {
                    Err(error)
                }
            };
            reachable.add_tree(repository, root, skip_damage).await?;
        }
        let read_pack = |(pack, blobs)| async move {
            Ok((pack, blobs, repository.get(&PackId::path(pack)).await?))
        };
        let mut packs = stream::iter(reachable.packs)
            .map(read_pack)
            .buffered(PACKS_PARALLEL);
        let mut damaged = HashSet::new();
        while let Some((pack, blobs, bytes)) = packs.try_next().await? {
            let bytes: Bytes = bytes.unwrap_or_default();
            let damaged_before = damaged.len();
            for (offset, length) in blobs {
                let blob = pack.blob(offset, length);
                if repository.open_blob(blob, &bytes, 0).is_err() {
                    damaged.insert(blob);
                }
            }
            let problem = (damaged.len() > damaged_before)
                .then(|| format!("{} is damaged or missing", pack.path()));
            report(bytes.len() as u64, problem);
        }
        for backup in backups.iter().filter(|_| !damaged.is_empty()) {
            let mut report_file = |path: &[Bytes], what: &str| {
                let path = [&backup.path[..], &path.join(&b'/')].concat();
                report(
                    0,
                    Some(format!(
                        "backup {:016x}: {}: {what}",
                        backup.token,
                        path.escape_ascii()
                    )),
                );
            };
            find_damaged_files(repository, backup, &damaged, &mut report_file).await?;
        }
        Ok::<_, RepositoryError>(backups.len() as u64)
    };
    let backups = repository.hold(wanted, read).await?;
    Ok(CheckStats { backups, ..stats })
}

async fn find_damaged_files(
    repository: &Repository,
    backup: &v1::StoredBackup,
    damaged: &HashSet<v1::BlobRef>,
    report: &mut impl FnMut(&[Bytes], &str),
) -> Result<(), RepositoryError> {
    let mut walk = CatalogWalk::new(repository, backup, b"").await?;
    let mut path = Vec::new();
    let mut is_damaged = false;
    loop {
        match walk.next().await {
            Ok(Some(WalkStep::Enter { name, .. })) => path.push(name),
            Ok(Some(WalkStep::Extent(extent))) => is_damaged |= damaged.contains(&extent.blob),
            Ok(Some(WalkStep::Link { .. })) => {}
            Ok(Some(WalkStep::Leave)) => {
                if std::mem::take(&mut is_damaged) {
                    report(&path, "the content is damaged");
                }
                path.pop();
            }
            Ok(None) => return Ok(()),
            Err(error) if error.is_damage() => {
                report(&path, "the catalog is damaged from here on");
                return Ok(());
            }
            Err(error) => return Err(error),
        }
    }
}
