//! Finds the damage in a repository, and the files that it affects. The repository stores its
//! content as *blobs* (encrypted pieces of files, or catalog nodes) in objects called *packs*.
//!
//! Reading the catalogs (the metadata trees of the backups) and listing the packs reveals damaged
//! catalog nodes and missing or truncated packs. Corrupt file data is noticed only when it is read,
//! so a [`PackSample`] chooses the packs to read. Every sample includes the *suspects*: the packs
//! of which a read has failed before.

use std::collections::{BTreeMap, HashMap, HashSet};

use dfs_proto::v1::{self, catalog_record::Value};
use dfs_types::name::PATH_MAX;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;

use super::{
    CatalogWalk, FileLoss, Repository, RepositoryError, RepositoryProblem, SKIPPED_BLOB, WalkStep,
    pack::PackId, tree_of, walk::LossWalk,
};

/// The number of packs that are read or deleted at a time.
pub(super) const PACKS_PARALLEL: usize = 4;

/// The packs whose file data is read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PackSample {
    /// All of them.
    All,
    /// Only the packs of which a read has failed before.
    Suspects,
    /// The suspects, and the packs that have become due between two times. Each pack is due once in
    /// every period, at a time that is derived from its name. Consecutive samples therefore cover
    /// the whole repository without recording which packs they have read.
    Due {
        /// The start of the interval, exclusive, in nanoseconds since the Unix epoch.
        since_ns: i64,
        /// The end of the interval, inclusive.
        until_ns: i64,
        /// The period in which every pack is due once. Must be positive.
        period_ns: i64,
    },
}

impl PackSample {
    pub(super) fn contains(self, pack: PackId) -> bool {
        match self {
            Self::All => true,
            Self::Suspects => false,
            Self::Due {
                since_ns,
                until_ns,
                period_ns,
            } => {
                let period_ns = i128::from(period_ns);
                let turn_ns = (i128::from(pack.ring_position()) * period_ns) >> 64;
                let turns_until = |ns| (i128::from(ns) - turn_ns).div_euclid(period_ns);
                turns_until(until_ns) > turns_until(since_ns)
            }
        }
    }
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

/// A problem that [`check`] has found.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Damage {
    /// An index or a pack.
    #[error("{0} is damaged or missing")]
    Object(String),
    /// A file or directory that cannot be restored exactly.
    #[error("backup {backup:016x}: {}: {reason}", path.escape_ascii())]
    File {
        /// The token of the backup.
        backup: u64,
        /// Absolute, in the cluster. After [`PATH_MAX`] bytes, `...` replaces the remaining names.
        path: Vec<u8>,
        /// What is lost.
        reason: String,
        /// Whether the cluster had lost the data before the backup, so that the repository is not
        /// at fault.
        is_skipped: bool,
    },
}

/// The blobs that some trees refer to.
#[derive(Default)]
pub(super) struct ReachableBlobs {
    /// For each pack, the length of each reachable blob by its offset.
    packs: BTreeMap<PackId, BTreeMap<u32, u32>>,
}

impl ReachableBlobs {
    /// Returns whether the blob is new.
    fn insert(&mut self, blob: v1::BlobRef) -> bool {
        let pack = self.packs.entry(PackId::of(blob)).or_default();
        pack.insert(blob.offset, blob.length).is_none()
    }

    pub(super) fn bytes_in(&self, pack: PackId) -> u64 {
        let lengths = self.packs.get(&pack).into_iter().flat_map(BTreeMap::values);
        lengths.copied().map(u64::from).sum()
    }

    /// Adds a tree. `on_error` decides whether to continue without a node that cannot be read.
    pub(super) async fn add_tree(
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

/// The blobs of some trees that cannot be read. The default has none.
#[derive(Default)]
pub(crate) struct DamagedBlobs {
    blobs: HashSet<v1::BlobRef>,
    has_nodes: bool,
}

impl DamagedBlobs {
    /// Examines the trees with `roots`.
    pub(super) async fn find(
        repository: &Repository,
        roots: impl IntoIterator<Item = v1::BlobRef>,
        sample: PackSample,
    ) -> Result<Self, RepositoryError> {
        Self::find_with(repository, roots, sample, |_, _| {}).await
    }

    /// `on_pack` receives the bytes that were read of each pack, and the pack if it is damaged.
    async fn find_with(
        repository: &Repository,
        roots: impl IntoIterator<Item = v1::BlobRef>,
        sample: PackSample,
        mut on_pack: impl FnMut(u64, Option<PackId>),
    ) -> Result<Self, RepositoryError> {
        let mut damaged = Self::default();
        let mut reachable = ReachableBlobs::default();
        for root in roots {
            // The pack of a damaged node becomes a suspect, and is read below.
            let skip_damage = |error: RepositoryError| {
                damaged.has_nodes = true;
                if error.is_damage() {
                    Ok(())
                } else {
                    Err(error)
                }
            };
            reachable.add_tree(repository, root, skip_damage).await?;
        }
        if reachable.packs.remove(&PackId::of(SKIPPED_BLOB)).is_some() {
            damaged.blobs.insert(SKIPPED_BLOB);
        }
        if reachable.packs.is_empty() {
            return Ok(damaged);
        }
        let suspects = repository.list_suspects().await?;
        let sizes: HashMap<_, _> = repository
            .list("packs")
            .await?
            .iter()
            .filter_map(|object| Some((PackId::parse(&object.location)?, object.size)))
            .collect();
        let chosen = reachable.packs.into_iter().filter(|(pack, blobs)| {
            let end = blobs.last_key_value();
            let end = end.map_or(0, |(offset, length)| {
                u64::from(*offset) + u64::from(*length)
            });
            let is_whole = sizes.get(pack).is_some_and(|size| *size >= end);
            !is_whole || suspects.contains(pack) || sample.contains(*pack)
        });
        let read_pack = |(pack, blobs)| async move {
            let bytes = repository.get(&PackId::path(pack)).await?;
            Ok::<_, RepositoryError>((pack, blobs, bytes.unwrap_or_default()))
        };
        let mut packs = stream::iter(chosen).map(read_pack).buffered(PACKS_PARALLEL);
        while let Some((pack, blobs, bytes)) = packs.try_next().await? {
            let damaged_before = damaged.blobs.len();
            for (offset, length) in blobs {
                let blob = pack.blob(offset, length);
                if repository.open_blob(blob, &bytes, 0).is_err() {
                    damaged.blobs.insert(blob);
                }
            }
            let is_damaged = damaged.blobs.len() > damaged_before;
            if is_damaged && sizes.contains_key(&pack) {
                repository.mark_suspect(pack).await;
            }
            on_pack(bytes.len() as u64, is_damaged.then_some(pack));
        }
        Ok(damaged)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blobs.is_empty() && !self.has_nodes
    }

    /// Returns whether a catalog node is damaged. Such a catalog cannot be the base of an
    /// incremental backup.
    pub(super) fn has_nodes(&self) -> bool {
        self.has_nodes
    }

    pub(super) fn contains(&self, blob: v1::BlobRef) -> bool {
        self.blobs.contains(&blob)
    }

    /// Records that a new tree has an extent whose data could not be read.
    pub(super) fn add_skipped(&mut self) {
        self.blobs.insert(SKIPPED_BLOB);
    }
}

/// Reads the data of the file or tree `path` of `backup`, and returns the blobs that are damaged.
pub(crate) async fn read_selection(
    repository: &Repository,
    backup: &v1::StoredBackup,
    path: &[u8],
) -> Result<DamagedBlobs, RepositoryError> {
    let mut damaged = DamagedBlobs::default();
    let none = DamagedBlobs::default();
    let walk = CatalogWalk::new(repository, backup, path, &none).await?;
    let steps = stream::try_unfold(walk, async |mut walk| {
        Ok(walk.next().await?.map(|step| (step, walk)))
    });
    let read = |step| async move {
        let WalkStep::Extent(extent) = step else {
            return Ok(None);
        };
        match repository.read_blob(extent.blob).await {
            Err(error) if error.is_damage() => Ok(Some(extent.blob)),
            result => result.map(|_| None),
        }
    };
    let mut results = Box::pin(steps.map_ok(read).try_buffered(PACKS_PARALLEL));
    while let Some(blob) = results.try_next().await? {
        damaged.blobs.extend(blob);
    }
    Ok(damaged)
}

/// Returns the tokens of the backups with files that are known not to be restorable. It reads the
/// catalogs, but of the file data only the packs that are truncated or have failed before.
///
/// # Errors
/// The store fails. Damage is not an error.
pub async fn damaged_backups(repository: &Repository) -> Result<HashSet<u64>, RepositoryError> {
    let mut tokens = HashSet::new();
    let backups = repository.backups().await?;
    let roots = backups.iter().filter_map(tree_of);
    // This first pass avoids writing to the index, but may mistake packs that a concurrent prune
    // deletes for damage. If it finds any damage, `check` confirms it: `check` registers in the
    // index, which keeps a prune from deleting the packs.
    if DamagedBlobs::find(repository, roots, PackSample::Suspects)
        .await?
        .is_empty()
    {
        return Ok(tokens);
    }
    let on_progress = |_: CheckStats, damage: Option<Damage>| {
        if let Some(Damage::File { backup, .. }) = damage {
            tokens.insert(backup);
        }
    };
    Box::pin(check(
        repository,
        rand::random(),
        |_| true,
        PackSample::Suspects,
        on_progress,
    ))
    .await?;
    Ok(tokens)
}

/// Examines the backups which are `wanted`, and reads each blob in `sample` once. `on_progress`
/// receives the statistics, each damaged object, and then each affected file, starting with the
/// newest backup.
///
/// An interrupted check keeps the data of its backups from being freed for a week, or until the
/// next check with the same `id`. Checks that may overlap need different ids.
///
/// # Errors
/// The store fails. Damage is not an error.
pub async fn check(
    repository: &Repository,
    id: u64,
    wanted: impl Fn(&v1::StoredBackup) -> bool,
    sample: PackSample,
    mut on_progress: impl FnMut(CheckStats, Option<Damage>),
) -> Result<CheckStats, RepositoryError> {
    let mut stats = CheckStats::default();
    let mut report = |bytes: u64, damage: Option<Damage>| {
        stats.bytes += bytes;
        stats.problems += u64::from(damage.is_some());
        on_progress(stats, damage);
    };
    if let Some(path) = repository.read_index().await?.damaged {
        report(0, Some(Damage::Object(path.to_string())));
    }
    let read = async |backups: &[v1::StoredBackup]| {
        let on_pack = |bytes, damaged: Option<PackId>| {
            report(
                bytes,
                damaged.map(|pack| Damage::Object(pack.path().to_string())),
            );
        };
        let roots = backups.iter().filter_map(tree_of);
        let damaged = DamagedBlobs::find_with(repository, roots, sample, on_pack).await?;
        for backup in backups.iter().rev().filter(|_| !damaged.is_empty()) {
            let mut walk = LossWalk::new(repository, backup, &damaged).await?;
            while let Some(file) = walk.next().await? {
                let mut path = backup.path.to_vec();
                for name in walk.names_of(&file) {
                    path.extend((!path.ends_with(b"/")).then_some(b'/'));
                    if path.len() > PATH_MAX {
                        path.extend_from_slice(b"...");
                        break;
                    }
                    path.extend_from_slice(name);
                }
                let damage = Damage::File {
                    backup: backup.token,
                    path,
                    reason: file.loss.to_string(),
                    is_skipped: file.loss == FileLoss::Skipped,
                };
                report(0, Some(damage));
            }
        }
        Ok::<_, RepositoryError>(backups.len() as u64)
    };
    let backups = repository.hold(id, wanted, read).await?;
    Ok(CheckStats { backups, ..stats })
}
