//! What users see: names, inodes, the trash, subvolumes, snapshots and mirrors.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dfs_proto::v1;
use dfs_types::{
    Attr, ChunkId, CredentialId, ErrorCode, InodeId, SnapshotId, SubvolumeId,
    acl::PosixAcl,
    commit::DirectoryClaim,
    subvolume::{Expiry, Quota, Usage},
};

use crate::{
    apply,
    command::{EXPIRY_FAILOVER_VERSION, MIRROR_ISOLATION_VERSION, RESCUE_VERSION},
    components::SubvolumeTable,
    core_state::CoreState,
    error::ApplyError,
    kv::Direction,
    limits::INODE_METADATA_BYTES,
    operations::{mirror, mirror_target, reclaim},
    query::{
        dentry, depth,
        diff::{self, SnapshotChange},
        exemptions, expiry, extent, inode,
        layout::{self, LayoutWithAttr},
        metadata_growth,
        namespace::{self, DirEntry, DirPage},
        path,
        stream::{StreamLimits, StreamPage, StreamReader},
        subvolume,
    },
    records::{
        ClaimKey, Dentry, FileExtent, InodeKind, LinkState, SnapshotRecord, Subvolume, TrashCursor,
        TrashEntry, garbage, trash,
    },
};

/// Maximum total length of the paths that the target of a mirror reports to its source. They name
/// the *incomplete* files, whose data the source could not read.
const INCOMPLETE_PATH_BYTES_MAX: usize = 256 << 10;
/// Maximum length of one of these paths, so that a deep file leaves room for others.
const ONE_INCOMPLETE_PATH_BYTES_MAX: usize = 16 << 10;

/// Reads the file tree of a [`MetaState`](crate::MetaState). All queries also accept the numbers of
/// inodes in snapshots. Times are nanoseconds of cluster time, the clock that stamps the Raft log.
#[derive(Clone, Copy)]
pub struct NamespaceView<'a> {
    core: &'a CoreState,
}

impl<'a> NamespaceView<'a> {
    pub(crate) fn new(core: &'a CoreState) -> Self {
        Self { core }
    }

    // Names and inodes

    /// Attributes of an entry. `.`, `..` and `.snapshot` are supported.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, `InvalidArgument`.
    pub fn lookup(self, parent: InodeId, name: &[u8]) -> Result<Attr, ErrorCode> {
        namespace::lookup(self.core, parent, name)
    }

    /// Attributes of an inode, which may be an unlinked file.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn getattr(self, ino: InodeId) -> Result<Attr, ErrorCode> {
        namespace::getattr(self.core, ino)
    }

    /// Returns up to `limit` entries (at most [`READDIR_MAX`](crate::READDIR_MAX)) after the name
    /// `after`, or from the start if it is empty. `.`, `..` and `.snapshot` are not included.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub fn readdir(self, ino: InodeId, after: &[u8], limit: usize) -> Result<DirPage, ErrorCode> {
        namespace::read_page(self.core, ino, after, limit, |name, dentry| {
            let attr = self.getattr(dentry.ino)?;
            Ok(DirEntry { name, attr })
        })
    }

    /// Like [`Self::readdir`], but reads no inode of an entry.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub fn read_names(
        self,
        ino: InodeId,
        after: &[u8],
        limit: usize,
    ) -> Result<DirPage<(Vec<u8>, Dentry)>, ErrorCode> {
        namespace::read_page(self.core, ino, after, limit, |name, dentry| {
            Ok((name, dentry))
        })
    }

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` if it is not a symbolic link.
    pub fn readlink(self, ino: InodeId) -> Result<Vec<u8>, ErrorCode> {
        match inode::get(self.core, ino).ok_or(ErrorCode::NotFound)?.kind {
            InodeKind::Symlink { target } => Ok(target),
            InodeKind::File(_) | InodeKind::Directory { .. } | InodeKind::Special { .. } => {
                Err(ErrorCode::InvalidArgument)
            }
        }
    }

    /// Value of an extended attribute.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute`.
    pub fn getxattr(self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, ErrorCode> {
        namespace::getxattr(self.core, ino, name)
    }

    /// Names of the extended attributes, sorted by their bytes.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn listxattr(self, ino: InodeId) -> Result<Vec<Vec<u8>>, ErrorCode> {
        namespace::listxattr(self.core, ino)
    }

    /// The default ACL of a directory, if the directory exists and has one.
    #[must_use]
    pub fn default_acl(self, dir: InodeId) -> Option<PosixAcl> {
        inode::get(self.core, dir)?.default_acl()
    }

    /// Checks that `name` is valid, and that `parent` is a directory whose entries can be changed.
    ///
    /// # Errors
    /// `NameTooLong`, `InvalidArgument`, `NotDirectory`; `ReadOnly` in a snapshot; `NotFound`, also
    /// in a removed tree.
    pub fn check_creatable(self, parent: InodeId, name: &[u8]) -> Result<(), ApplyError> {
        namespace::check_entry(self.core, parent, name).map(drop)
    }

    /// Directory of the first name of an inode; `None` without one.
    #[must_use]
    pub fn parent_of(self, ino: InodeId) -> Option<InodeId> {
        Some(inode::get(self.core, ino)?.name?.parent)
    }

    /// The directory of an inode that has exactly one name and is not a directory itself. A
    /// client's cache lease on that directory also lets it cache the inode.
    #[must_use]
    pub fn sole_parent(self, ino: InodeId) -> Option<InodeId> {
        inode::get(self.core, ino)?.sole_parent()
    }

    /// The directory whose exclusive lease the leader recalls before another session sees or
    /// changes an inode, because the holder of that lease may have changed the inode locally. It is
    /// the inode itself if that is a directory, and otherwise the directory of its first name.
    #[must_use]
    pub fn covering_directory(self, ino: InodeId) -> Option<InodeId> {
        let inode = inode::get(self.core, ino)?;
        if inode.is_directory() {
            Some(ino)
        } else {
            inode.parent()
        }
    }

    /// Whether a directory has more than `levels` ancestors. The cost is O(`levels`).
    #[must_use]
    pub fn is_deeper_than(self, dir: InodeId, levels: usize) -> bool {
        depth::is_at_least(self.core, dir, levels + 1)
    }

    /// The current claim on a directory, if there is one: the session that has changed a name there
    /// last, with a fencing epoch.
    #[must_use]
    pub fn claim(self, dir: InodeId) -> Option<DirectoryClaim> {
        inode::get(self.core, dir)?.writer.claim()
    }

    /// Whether no other session has changed `name` in `dir` since `claim` was current.
    #[must_use]
    pub fn claim_covers(self, dir: InodeId, claim: DirectoryClaim, name: &[u8]) -> bool {
        let keys = || vec![ClaimKey::Name(name.into())];
        inode::get(self.core, dir).is_some_and(|dir| dir.writer.allows(claim, keys))
    }

    /// The inode that a name refers to.
    #[must_use]
    pub fn entry(self, parent: InodeId, name: &[u8]) -> Option<InodeId> {
        dentry::get(self.core, parent, name)
    }

    /// The first name of an inode, with its directory; `None` without one.
    #[must_use]
    pub fn name_of(self, ino: InodeId) -> Option<(InodeId, Vec<u8>)> {
        let entry = inode::get(self.core, ino)?.name?;
        Some((entry.parent, entry.name))
    }

    /// Path of an inode by its first name; `None` without one, and for the root. In a removed tree,
    /// it is the path before the removal.
    #[must_use]
    pub fn path_of(self, ino: InodeId) -> Option<Arc<[u8]>> {
        path::of_inode(self.core, ino)
    }

    /// Like [`Self::path_of`], but returns the last path of a trash entry.
    #[must_use]
    pub fn path_of_file(self, ino: InodeId) -> Option<Arc<[u8]>> {
        self.path_of(ino)
            .or_else(|| Some(trash::get(self.core.tables(), ino)?.path))
    }

    /// Whether the inode number has been assigned or leased, whether or not the inode exists.
    #[must_use]
    pub fn is_inode_allocated(self, ino: InodeId) -> bool {
        self.core.namespace().is_allocated(ino)
    }

    /// Returns whether the number `ino` is among the inode numbers that are set aside for
    /// `credential`. Only a credential that is confined to a subtree, read-only or mapped to
    /// another user has such numbers.
    #[must_use]
    pub fn is_leased_to(self, credential: CredentialId, ino: InodeId) -> bool {
        self.core.namespace().is_leased_to(credential, ino)
    }

    // File content

    /// Returns the layout of a file from `offset`, with up to `limit` extents (at least 1, and at
    /// most [`LAYOUT_EXTENTS_MAX`](crate::LAYOUT_EXTENTS_MAX)). The file may be unlinked.
    ///
    /// # Errors
    /// `NotFound`; `IsDirectory`; `InvalidArgument` for other inodes that are not regular files.
    /// `Internal` if a chunk has no record, which is a bug.
    pub fn layout(
        self,
        ino: InodeId,
        offset: u64,
        limit: usize,
    ) -> Result<LayoutWithAttr, ErrorCode> {
        layout::read(self.core, ino, offset, limit)
    }

    /// The extents of a file that end after `offset`, in ascending order. Other inodes have none.
    pub fn extents(self, ino: InodeId, offset: u64) -> impl Iterator<Item = FileExtent> + use<> {
        extent::extents_of(self.core, ino, offset)
    }

    /// The number of extents of a file, in O(1); 0 for other inodes.
    #[must_use]
    pub fn extent_count(self, ino: InodeId) -> u64 {
        extent::count(self.core, ino)
    }

    /// The regular files after `after`, including unlinked ones, in ascending order. Visits the
    /// other inodes between them too. Snapshots are not included.
    pub fn files(self, after: Option<InodeId>) -> impl Iterator<Item = InodeId> + use<> {
        inode::after(self.core, after)
            .filter(|(_, inode)| inode.content().is_some())
            .map(|(ino, _)| ino)
    }

    /// Whether a file is linked, in the trash, garbage or in a snapshot; `None` if there is no such
    /// regular file.
    #[must_use]
    pub fn link_state(self, ino: InodeId) -> Option<LinkState> {
        let inode = inode::get(self.core, ino)?;
        inode
            .content()
            .map(|_| extent::state_of(self.core, ino, &inode))
    }

    /// Returns the linked and trashed files that reference one of `chunks`. No index provides that,
    /// so it scans all files while `within_budget` returns true, and must run on a blocking thread.
    pub fn files_with(
        self,
        chunks: &'a BTreeSet<ChunkId>,
        mut within_budget: impl FnMut() -> bool + 'a,
    ) -> impl Iterator<Item = InodeId> + 'a {
        self.files(None)
            .take_while(move |_| within_budget())
            .filter(move |ino| {
                let mut extents = self.extents(*ino, 0);
                extents.any(|extent| chunks.contains(&extent.chunk))
            })
            .filter(move |ino| self.link_state(*ino) != Some(LinkState::Garbage))
    }

    /// Returns one path for each of `chunks` that [`Self::files_with`] finds a file for.
    #[must_use]
    pub fn paths_of_chunks(
        self,
        chunks: &BTreeSet<ChunkId>,
        within_budget: impl FnMut() -> bool,
    ) -> BTreeMap<ChunkId, Arc<[u8]>> {
        let mut paths = BTreeMap::new();
        if chunks.is_empty() {
            return paths;
        }
        for ino in self.files_with(chunks, within_budget) {
            let Some(path) = self.path_of_file(ino) else {
                continue;
            };
            for extent in self.extents(ino, 0) {
                if chunks.contains(&extent.chunk) {
                    paths
                        .entry(extent.chunk)
                        .or_insert_with(|| Arc::clone(&path));
                }
            }
            if paths.len() == chunks.len() {
                break;
            }
        }
        paths
    }

    // The trash and garbage

    /// How long content stays in the trash unless a policy overrides it; 0 if nothing is kept.
    #[must_use]
    pub fn trash_retention_ns(self) -> i64 {
        self.core.trash().retention_ns()
    }

    /// How long the content of a subvolume stays in the trash; 0 if nothing is kept.
    #[must_use]
    pub fn trash_retention_of(self, id: SubvolumeId) -> i64 {
        subvolume::trash_retention_of(self.core, id)
    }

    /// A trash entry and the attributes of its inode.
    #[must_use]
    pub fn trashed(self, id: InodeId) -> Option<(TrashEntry, Attr)> {
        Some((trash::get(self.core.tables(), id)?, self.getattr(id).ok()?))
    }

    /// For each subvolume with trash entries: its retention, and its entries with the time when
    /// they were added, oldest first.
    #[must_use]
    pub fn trash_queues(self) -> Vec<(i64, impl Iterator<Item = (i64, InodeId)> + use<>)> {
        trash::queues(self.core.tables(), None)
            .into_iter()
            .map(|(subvolume, queue)| (self.trash_retention_of(subvolume), queue))
            .collect()
    }

    /// The subvolumes whose trash entries may be evicted early, each with the time of its oldest
    /// entry. They include [`SubvolumeId::NONE`] and removed subvolumes.
    pub fn evictable_trash(self) -> impl Iterator<Item = (SubvolumeId, i64)> {
        trash::queues(self.core.tables(), None)
            .into_iter()
            .filter(move |(id, _)| !self.subvolumes().policy_of(*id).protects_trash())
            .filter_map(|(id, mut queue)| Some((id, queue.next()?.0)))
    }

    /// The trash entries of a subvolume that follow `after`, each with the time when it was added,
    /// oldest first.
    pub fn trash_queue(
        self,
        id: SubvolumeId,
        after: Option<(i64, InodeId)>,
    ) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        trash::queue(self.core.tables(), id, after)
    }

    /// The trash entries of a subvolume, oldest first.
    pub fn trash_in(self, id: SubvolumeId) -> impl Iterator<Item = InodeId> + use<> {
        trash::queue(self.core.tables(), id, None).map(|(_, id)| id)
    }

    /// All trash entries, each with the time when it was added, oldest first.
    pub fn trash_by_age(self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        self.trash_by_age_after(None)
    }

    /// Like [`Self::trash_by_age`], for the entries that follow `after`.
    pub fn trash_by_age_after(
        self,
        after: Option<(i64, InodeId)>,
    ) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        trash::by_age(self.core.tables(), after)
    }

    /// The number of directories that are trash entries or garbage, in O(1).
    #[must_use]
    pub fn removed_tree_count(self) -> u64 {
        self.core.trash().tree_count()
    }

    /// Whether an inode has names, and all of them are in removed trees.
    #[must_use]
    pub fn has_only_removed_names(self, ino: InodeId) -> bool {
        self.name_of(ino).is_some_and(|(first, _)| {
            let further = dentry::further_names(self.core, ino).map(|name| name.parent);
            let mut dirs = std::iter::once(first).chain(further);
            dirs.all(|dir| path::is_in_removed_tree(self.core, dir))
        })
    }

    /// The trash entries after `after`, sorted by path.
    pub fn trash_after(self, after: TrashCursor) -> impl Iterator<Item = TrashCursor> + use<> {
        trash::after(self.core.tables(), &after)
    }

    /// The garbage (unlinked inodes that are not in the trash), each inode with the time when it
    /// was unlinked, oldest first.
    pub fn garbage(self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        garbage::by_age(self.core.tables(), Direction::Ascending)
    }

    /// Like [`Self::garbage`], in reverse order.
    pub fn garbage_newest_first(self) -> impl Iterator<Item = (i64, InodeId)> + use<> {
        garbage::by_age(self.core.tables(), Direction::Descending)
    }

    /// Estimates the number of records that dropping an inode from the trash or releasing it
    /// changes.
    #[must_use]
    pub fn release_cost(self, ino: InodeId) -> u64 {
        apply::release_cost(self.core, ino)
    }

    /// When the oldest content in the trash, or the oldest garbage, was removed or replaced.
    #[must_use]
    pub fn oldest_removal_ns(self) -> Option<i64> {
        let oldest = [self.trash_by_age().next(), self.garbage().next()];
        oldest.into_iter().flatten().map(|(at_ns, _)| at_ns).min()
    }

    /// Returns the total of the clock jumps since `since_ns`.
    #[must_use]
    pub fn clock_jumps_since_ns(self, since_ns: i64) -> i64 {
        self.core.trash().clock_jumps_since_ns(since_ns)
    }

    /// Returns the items of `removed` that are at least `age_ns` old at `now_ns`, excluding clock
    /// jumps. `removed` must be sorted oldest first.
    pub fn older_than<T>(
        self,
        removed: impl Iterator<Item = (i64, T)>,
        now_ns: i64,
        age_ns: i64,
    ) -> impl Iterator<Item = (i64, T)> {
        removed.take_while(move |(since_ns, _)| {
            now_ns
                .saturating_sub(*since_ns)
                .saturating_sub(self.clock_jumps_since_ns(*since_ns))
                >= age_ns
        })
    }

    /// Whether `ino` is a regular file that has not changed for the time of `expiry` at `now_ns`,
    /// excluding clock jumps.
    #[must_use]
    pub fn has_expired(self, ino: InodeId, expiry: Expiry, now_ns: i64) -> bool {
        inode::get(self.core, ino)
            .is_some_and(|file| inode::has_expired(self.core, &file, expiry, now_ns))
    }

    /// Whether `ino` is an empty directory that the expiry policy of its subvolume removes at
    /// `now_ns`.
    #[must_use]
    pub fn has_directory_expired(self, ino: InodeId, now_ns: i64) -> bool {
        inode::get(self.core, ino)
            .is_some_and(|dir| expiry::has_directory_expired(self.core, ino, &dir, now_ns))
    }

    // Subvolumes and snapshots

    /// A subvolume.
    #[must_use]
    pub fn subvolume(self, id: SubvolumeId) -> Option<&'a Subvolume> {
        self.core.subvolumes().get(id)
    }

    /// The records of all subvolumes and snapshots.
    #[must_use]
    pub fn subvolumes(self) -> &'a SubvolumeTable {
        self.core.subvolumes()
    }

    /// The usage that `subvolume` can reach under its own quota and those of enclosing subvolumes,
    /// while everything outside of it stays as it is.
    #[must_use]
    pub fn effective_quota(self, subvolume: &Subvolume) -> Quota {
        let least = |limit_of: fn(Quota) -> Option<u64>, used_of: fn(Usage) -> u64| {
            let lineage = self.core.subvolumes().lineage(subvolume.id);
            let limits = lineage.filter_map(|outer| {
                let others = used_of(outer.usage).saturating_sub(used_of(subvolume.usage));
                Some(limit_of(outer.quota)?.saturating_sub(others))
            });
            limits.min()
        };
        Quota {
            bytes: least(|quota| quota.bytes, |usage| usage.bytes),
            inodes: least(|quota| quota.inodes, |usage| usage.inodes),
        }
    }

    /// The innermost subvolume that contains an inode.
    #[must_use]
    pub fn subvolume_of(self, ino: InodeId) -> Option<&'a Subvolume> {
        self.subvolume(subvolume::containing(
            self.core,
            &inode::get(self.core, ino)?,
        ))
    }

    /// Checks that a subvolume and all that enclose it may grow by `additional`. A value of 0
    /// always passes.
    ///
    /// # Errors
    /// `QuotaExceeded`.
    pub fn check_quota(self, id: SubvolumeId, additional: Usage) -> Result<(), ApplyError> {
        subvolume::check_quota(self.core, id, additional)?;
        let metadata_bytes = additional.inodes.saturating_mul(INODE_METADATA_BYTES);
        subvolume::check_metadata_limit(self.core, id, metadata_bytes)
    }

    /// Checks that the metadata of a subvolume and of all that enclose it may grow by
    /// `additional_bytes`.
    ///
    /// # Errors
    /// `MetadataLimitExceeded`.
    pub fn check_metadata_limit(
        self,
        id: SubvolumeId,
        additional_bytes: u64,
    ) -> Result<(), ApplyError> {
        subvolume::check_metadata_limit(self.core, id, additional_bytes)
    }

    /// An upper bound of the bytes that `op` adds to [`Subvolume::metadata_bytes`], or `u64::MAX`
    /// if only applying it would tell. Reads at most one inode per file that `op` commits.
    #[must_use]
    pub fn metadata_growth_max(self, op: &v1::mutate_request::Op) -> u64 {
        metadata_growth::bytes_max(self.core, op)
    }

    /// The subvolume of an inode, and its share of [`Subvolume::metadata_bytes`].
    #[must_use]
    pub fn metadata_bytes_of(self, ino: InodeId) -> Option<(SubvolumeId, u64)> {
        inode::get(self.core, ino).map(|inode| (inode.subvolume, inode.metadata_bytes()))
    }

    /// The snapshots of a subvolume that users can see, oldest first.
    pub fn snapshots(self, id: SubvolumeId) -> impl DoubleEndedIterator<Item = &'a SnapshotRecord> {
        let snapshots = self.core.subvolumes().snapshots(id);
        snapshots.filter(|snapshot| snapshot.is_listed())
    }

    /// The snapshot that contains an inode.
    #[must_use]
    pub fn snapshot_of(self, ino: InodeId) -> Option<&'a SnapshotRecord> {
        self.core
            .subvolumes()
            .snapshot_in_slot(ino.snapshot_parts()?.0)
    }

    /// The bytes of the chunks that deleting a snapshot would free, counting one replica. It costs
    /// O(changes between the snapshot and the next one).
    #[must_use]
    pub fn exclusive_bytes(self, id: SnapshotId) -> u64 {
        reclaim::exclusive_bytes(self.core, id)
    }

    /// Streams the differences between a snapshot and a later one of the same subvolume, or the
    /// current tree if `to` is `None`. It costs O(changes in between), and the order is
    /// unspecified. The stream is empty if the snapshots do not meet these conditions.
    pub fn snapshot_diff(
        self,
        from: SnapshotId,
        to: Option<SnapshotId>,
    ) -> impl Iterator<Item = SnapshotChange> + use<> {
        diff::between(self.core, from, to)
    }

    // Snapshot streams and mirrors

    /// Reads the page at `cursor` of the stream from `base` to `snapshot`. Without a base, the
    /// stream contains the whole snapshot. A whole stream costs O(changes), plus the extents of the
    /// changed files.
    ///
    /// # Errors
    /// The snapshots do not exist or are of different subvolumes, or the cursor is invalid.
    pub fn read_stream(
        self,
        base: Option<SnapshotId>,
        snapshot: SnapshotId,
        cursor: &[u8],
        limits: StreamLimits,
    ) -> Result<StreamPage, ApplyError> {
        let subvolume_of = |id| {
            self.subvolumes()
                .get(self.subvolumes().snapshot(id)?.subvolume)
        };
        let subvolume = subvolume_of(snapshot)
            .filter(|subvolume| base.is_none_or(|base| subvolume_of(base) == Some(subvolume)))
            .ok_or_else(|| ApplyError::stream("one of its snapshots was deleted"))?;
        StreamReader::new(self.core, subvolume, base, Some(snapshot), limits).read(cursor)
    }

    /// The directories of a snapshot for which expiry is turned off; `None` if the snapshot does
    /// not exist. It costs O(subvolumes).
    #[must_use]
    pub fn expiry_exemptions(self, snapshot: SnapshotId) -> Option<v1::ExpiryExemptions> {
        let subvolumes = self.subvolumes();
        let top = subvolumes.get(subvolumes.snapshot(snapshot)?.subvolume)?;
        Some(exemptions::of_snapshot(self.core, top, snapshot))
    }

    /// The subvolumes that are the source of a mirror or a backup, or a target, sorted by id.
    pub fn mirrored_subvolumes(self) -> impl Iterator<Item = &'a Subvolume> {
        let mirrors = self.core.mirrors();
        let has_mirrors = mirrors.roots().next().is_some();
        let subvolumes = has_mirrors
            .then(|| self.subvolumes().iter())
            .into_iter()
            .flatten();
        subvolumes.filter(|subvolume| mirrors.contains(subvolume.root))
    }

    /// The roles of a subvolume in mirrors at the cluster time `now_ns`; `None` if it has none.
    #[must_use]
    pub fn mirror_status(self, subvolume: &Subvolume, now_ns: i64) -> Option<v1::MirrorStatus> {
        let mirrors = self.core.mirrors();
        let header = self.core.cluster().header();
        let mut status = v1::MirrorStatus {
            target: self.mirror_target(subvolume).cloned(),
            now_ns,
            records_conditions: header.feature_version >= crate::command::RESCUE_VERSION,
            is_safe_mode: header.safe_mode.is_some(),
            ..v1::MirrorStatus::default()
        };
        for (repository, source) in mirrors.sources(subvolume.root) {
            let source = v1::MirrorSource {
                owner: mirror::owner_of(self.core, source).map_or(0, |session| session.0),
                // No scheduled run may start in safe mode. A worker of release 0.2.0 does not check
                // for safe mode, and its run would delete old backups.
                next_run_ns: if status.is_safe_mode {
                    i64::MAX
                } else {
                    source.next_run_ns
                },
                ..source.clone()
            };
            match repository {
                [] => status.source = Some(source),
                _ => status.backups.push(source),
            }
        }
        mirrors.contains(subvolume.root).then_some(status)
    }

    /// The record of the mirror to a subvolume.
    #[must_use]
    pub fn mirror_target(self, subvolume: &Subvolume) -> Option<&'a v1::MirrorTarget> {
        self.core.mirrors().target(subvolume.root)
    }

    /// The credentials with which the mirror from a subvolume reaches its target, or a backup its
    /// `repository`.
    #[must_use]
    pub fn mirror_credentials(
        self,
        subvolume: &Subvolume,
        repository: &str,
    ) -> Option<&'a v1::MirrorCredentials> {
        self.core.mirrors().credentials(subvolume.root, repository)
    }

    /// What a source needs to know about the target at `root`; `None` if there is none.
    #[must_use]
    pub fn describe_mirror_target(self, root: InodeId) -> Option<v1::GetMirrorTargetResponse> {
        let subvolume = inode::rooted_at(self.core, root)?;
        let target = self.mirror_target(subvolume)?;
        let published = self.subvolumes().snapshot(SnapshotId(target.published));
        let base = self.subvolumes().snapshot(SnapshotId(target.base));
        let start_points = mirror_target::start_points(self.core, subvolume, target);
        // The source sends the files whose paths it gets here again, but not all paths may fit. If
        // the list always began with the same files, those that are lost for good would keep the
        // others from being retried. The snapshot's token is random, so start at a position derived
        // from it.
        let mut incomplete: Vec<_> = target.listed_files().map(|(ino, _)| InodeId(ino)).collect();
        let base_token = base.map_or(0, |snapshot| snapshot.token);
        let first = base_token.checked_rem(incomplete.len() as u64).unwrap_or(0);
        incomplete.rotate_left(first as usize);
        // Limit the bytes of the paths, because an untrusted source chooses the depth of the tree,
        // and could otherwise make this request arbitrarily expensive.
        let mut room = INCOMPLETE_PATH_BYTES_MAX;
        let path_in_base = |ino: InodeId| {
            let top = root.in_snapshot(base?.id);
            let ancestry = path::ancestry(self.core, ino.in_snapshot(base?.id));
            let mut names = Vec::new();
            let mut path_bytes = 0;
            for (_, inode) in ancestry.take_while(|(ino, _)| *ino != top) {
                let name = inode.name?.name;
                room = room.saturating_sub(name.len() + 1);
                path_bytes += name.len() + 1;
                if room == 0 || path_bytes > ONE_INCOMPLETE_PATH_BYTES_MAX {
                    return None;
                }
                names.push(name);
            }
            let names: Vec<&[u8]> = names.iter().rev().map(|name| &name[..]).collect();
            (!names.is_empty()).then(|| names.join(&b'/').into())
        };
        let feature_version = self.core.cluster().header().feature_version;
        Some(v1::GetMirrorTargetResponse {
            root: root.0,
            subvolume: subvolume.id.0,
            target: Some(target.clone()),
            base_token,
            published_token: published.map_or(0, |snapshot| snapshot.token),
            published_root: published.map_or(0, |snapshot| root.in_snapshot(snapshot.id).0),
            tokens: start_points.map(|snapshot| snapshot.token).collect(),
            accepts_lost_data: feature_version >= RESCUE_VERSION,
            accepts_unlisted_files: feature_version >= MIRROR_ISOLATION_VERSION,
            accepts_exemptions: feature_version >= EXPIRY_FAILOVER_VERSION,
            incomplete_paths: incomplete.into_iter().filter_map(path_in_base).collect(),
            // The lost chunks are known only in the leader's memory, and not in the replicated
            // state.
            lost_chunk_ids: Vec::new(),
        })
    }
}
