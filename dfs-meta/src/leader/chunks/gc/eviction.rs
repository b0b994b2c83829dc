//! Selects the trash entries to evict when space is low. These functions read from disk.
//!
//! The trash of the subvolume that has recently grown most is evicted first, oldest entries first.
//! Trash whose retention is set by a subvolume's policy is never evicted. Neither is an entry whose
//! chunks are *held*, that is, kept for a metadata backup, because evicting it would free nothing.
//!
//! Sizes are in *replica bytes*: the size of the data times its replication factor. They are upper
//! bounds, because chunks may be shared with other files or snapshots. If less space becomes free
//! than expected, a later round evicts more.

use std::{cmp::Reverse, collections::BTreeMap};

use dfs_fsm::MetaState;
use dfs_types::{Attr, FileKind, InodeId, SubvolumeId};

use super::{ENTRY_COST_MAX, growth::SubvolumeGrowth};
use crate::tree_walker::TreeWalker;

/// Maximum number of inodes that one call visits in order to measure trees.
const TREE_INODES_MAX: usize = 1 << 14;
/// Maximum number of garbage entries that are searched for trees, oldest first.
const GARBAGE_SCAN_MAX: usize = 1 << 14;

/// Returns whether a backup holds a file's content, judging by its first and last extent.
fn is_in_backup(metadata: &MetaState, attr: &Attr) -> bool {
    metadata.chunks().backup_holds().held_generation().is_some()
        && [0, attr.size.saturating_sub(1)]
            .into_iter()
            .filter_map(|offset| {
                metadata
                    .chunks()
                    .get(metadata.namespace().extents(attr.ino, offset).next()?.chunk)
            })
            .all(|chunk| metadata.chunks().is_in_backup(&chunk))
}

/// Returns the size of all replicas that releasing a file frees.
pub(super) fn replica_bytes(metadata: &MetaState, attr: &Attr) -> u64 {
    if is_in_backup(metadata, attr) {
        return 0;
    }
    let replication = metadata.chunks().replication_of(attr.subvolume);
    attr.allocated_bytes.saturating_mul(replication.into())
}

/// Returns the replica bytes of a file or tree, and subtracts the number of inodes visited from
/// `budget`.
///
/// Returns `u64::MAX` if the budget is insufficient. The tree then counts as freeing enough space,
/// so eviction waits until most of it is released, instead of dropping more trash than necessary.
/// But if backups hold all of the visited files, they are assumed to hold the rest too, and the
/// result is 0.
fn measure(metadata: &MetaState, root: Attr, budget: &mut usize) -> u64 {
    if root.kind != FileKind::Directory {
        return replica_bytes(metadata, &root);
    }
    let mut bytes = 0_u64;
    for attr in TreeWalker::new(metadata.clone(), root) {
        let Some(remaining) = budget.checked_sub(1) else {
            let is_held =
                bytes == 0 && metadata.chunks().backup_holds().held_generation().is_some();
            return if is_held { 0 } else { u64::MAX };
        };
        *budget = remaining;
        bytes = bytes.saturating_add(replica_bytes(metadata, &attr));
    }
    bytes
}

/// Returns the replica bytes of the trees that are waiting to be released. The garbage counters
/// include a file only once it has been detached from its tree.
pub(super) fn garbage_tree_bytes(metadata: &MetaState) -> u64 {
    let mut budget = TREE_INODES_MAX;
    let mut bytes = 0_u64;
    for (_, ino) in metadata.namespace().garbage().take(GARBAGE_SCAN_MAX) {
        if let Ok(attr) = metadata.namespace().getattr(ino)
            && attr.kind == FileKind::Directory
        {
            bytes = bytes.saturating_add(measure(metadata, attr, &mut budget));
        }
        if bytes == u64::MAX {
            break;
        }
    }
    bytes
}

/// Returns the directories of the trees among `roots`, each before those that it contains. Visits a
/// bounded number of inodes.
pub(super) fn directories(metadata: &MetaState, roots: &[InodeId]) -> Vec<InodeId> {
    let is_directory = |attr: &Attr| attr.kind == FileKind::Directory;
    roots
        .iter()
        .filter_map(|root| metadata.namespace().getattr(*root).ok())
        .filter(is_directory)
        .flat_map(|root| TreeWalker::new(metadata.clone(), root))
        .take(TREE_INODES_MAX)
        .filter(is_directory)
        .map(|attr| attr.ino)
        .collect()
}

/// The trash entries to evict with one command.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct EvictionBatch {
    pub(super) ids: Vec<InodeId>,
    /// The replica bytes of these entries.
    pub(super) bytes: u64,
    /// Whether more space is needed, but no other entry can be evicted.
    pub(super) is_last: bool,
}

/// For each subvolume's trash queue, the entry up to which all entries are known to be held by
/// backups. Later rounds skip that part of the queue.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldTrash {
    /// The [`BackupHolds::held_generation`](dfs_fsm::BackupHolds::held_generation) for which
    /// `last_entries` is valid.
    generation: Option<u32>,
    last_entries: BTreeMap<SubvolumeId, (i64, InodeId)>,
}

/// Selects up to `limit` trash entries whose replicas add up to `needed_bytes`. The work per call
/// is bounded, so the batch may be empty although a later call would find entries; see
/// `EvictionBatch::is_last`.
pub(super) fn select(
    metadata: &MetaState,
    growth: &SubvolumeGrowth,
    held: &mut HeldTrash,
    needed_bytes: u64,
    limit: usize,
) -> EvictionBatch {
    if held.generation != metadata.chunks().backup_holds().held_generation() {
        held.generation = metadata.chunks().backup_holds().held_generation();
        held.last_entries.clear();
    }
    let mut subvolumes: Vec<_> = metadata.namespace().evictable_trash().collect();
    subvolumes.sort_by_key(|(id, oldest_ns)| (Reverse(growth.of(metadata, *id)), *oldest_ns));
    let mut batch = EvictionBatch::default();
    let mut visited = 0;
    let mut total_cost = 0;
    for (subvolume, _) in subvolumes {
        let after = held.last_entries.get(&subvolume).copied();
        for (at_ns, id) in metadata.namespace().trash_queue(subvolume, after) {
            let is_full = batch.ids.len() == limit || total_cost >= ENTRY_COST_MAX;
            if batch.bytes >= needed_bytes || is_full || visited >= TREE_INODES_MAX {
                return batch;
            }
            let mut budget = TREE_INODES_MAX;
            let attr = metadata.namespace().getattr(id);
            let bytes = attr.map_or(0, |attr| measure(metadata, attr, &mut budget));
            visited += 1 + TREE_INODES_MAX - budget;
            if bytes > 0 || held.generation.is_none() {
                total_cost += metadata.namespace().release_cost(id);
                batch.bytes = batch.bytes.saturating_add(bytes);
                batch.ids.push(id);
            } else if batch.ids.is_empty() {
                // Advance the position only while no entry has been selected. Otherwise it would
                // pass a selected entry, and later rounds would skip that entry if its eviction
                // fails.
                held.last_entries.insert(subvolume, (at_ns, id));
            }
        }
    }
    batch.is_last = batch.bytes < needed_bytes;
    batch
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use dfs_fsm::{ClusterSettings, Command, CommandBatch, CommandReply};
    use dfs_proto::{
        convert::id_bytes,
        v1::{self, log_subvolume::Change, mutate_request::Op},
    };
    use dfs_types::{ChunkId, commit::NewLink, subvolume::SubvolumePolicy};

    use super::*;
    use crate::test_support::{CHUNK_LENGTH, append_chunks, commit_all, new_file, unrestricted};

    const ROOT: InodeId = InodeId::ROOT;
    /// Replica bytes of each file.
    const FILE_BYTES: u64 = 3 * CHUNK_LENGTH as u64;

    /// A cluster with a trash, in which each command takes a second.
    struct Fixture {
        state: MetaState,
        growth: SubvolumeGrowth,
        held: HeldTrash,
        start: Instant,
        seconds: u32,
        last_file: u8,
    }

    impl Fixture {
        fn new() -> Self {
            let state = MetaState::default();
            let start = Instant::now();
            let mut fixture = Self {
                growth: SubvolumeGrowth::new(&state, start),
                held: HeldTrash::default(),
                state,
                start,
                seconds: 0,
                last_file: 1,
            };
            fixture.apply(Command::InitCluster(v1::LogInitCluster {
                cluster_id: id_bytes(&[1; 16]),
                settings: Some(ClusterSettings::default().into()),
            }));
            fixture.apply(Command::SetTrashRetentionNs(1));
            fixture.apply(Command::OpenSession(v1::LogOpenSession {
                client_id: id_bytes(&[1; 16]),
                description: String::new(),
                credential: Some((&unrestricted()).into()),
            }));
            for n in 1..=3 {
                fixture.apply(Command::RegisterNode(v1::RegisterNodeRequest {
                    node_uuid: id_bytes(&[n; 16]),
                    name: format!("storage-{n}"),
                    address: format!("host-{n}:1"),
                    rack: String::new(),
                    capacity_bytes: 1 << 30,
                    incarnation: 1,
                    ..Default::default()
                }));
            }
            fixture.mutate(Op::LeaseInodes(v1::LeaseInodes { count: 100 }));
            fixture
        }

        fn apply(&mut self, command: Command) -> CommandReply {
            self.seconds += 1;
            let batch = CommandBatch {
                now_ns: i64::from(self.seconds) * 1_000_000_000,
                commands: vec![command],
            };
            let reply = self.state.apply(&batch).remove(0).expect("applies");
            let now = self.start + Duration::from_secs(self.seconds.into());
            self.growth.observe(&self.state, now);
            reply
        }

        fn mutate(&mut self, op: Op) {
            self.apply(Command::Mutate(v1::MutateRequest {
                session_id: 1,
                seq: self.seconds.into(),
                acked: u64::from(self.seconds) - 1,
                op: Some(op),
            }));
        }

        fn mkdir(&mut self, name: &str) -> InodeId {
            self.mutate(Op::Mkdir(v1::Mkdir {
                parent: ROOT.0,
                name: name.to_owned().into(),
                mode: 0o755,
                umask: 0,
                uid: 0,
                gid: 0,
            }));
            self.state
                .namespace()
                .lookup(ROOT, name.as_bytes())
                .expect("exists")
                .ino
        }

        fn subvolume(&mut self, name: &str) -> (InodeId, SubvolumeId) {
            let root = self.mkdir(name);
            match self.apply(Command::Subvolume(v1::LogSubvolume::new(
                SubvolumeId::NONE,
                Change::Create(root.0),
            ))) {
                CommandReply::Subvolume { id } => (root, id),
                other => panic!("{other:?}"),
            }
        }

        /// Writes the file `f`, with one chunk.
        fn write(&mut self, dir: InodeId) -> InodeId {
            self.last_file += 1;
            let ino = InodeId(self.last_file.into());
            let file = new_file(ino, dir, b"f", NewLink::Exclusive);
            let chunk = ChunkId([self.last_file; ChunkId::LEN]);
            let files = vec![append_chunks(file, &[chunk], &[1, 2, 3])];
            self.mutate(commit_all(&files));
            ino
        }

        fn trashed_file(&mut self, parent: InodeId) -> InodeId {
            let ino = self.write(parent);
            let name = b"f".to_vec();
            self.mutate(Op::Unlink(v1::Unlink {
                parent: parent.0,
                name: name.into(),
                ..v1::Unlink::default()
            }));
            ino
        }

        fn trashed_tree(&mut self) -> InodeId {
            let tree = self.mkdir("tree");
            self.write(tree);
            let name = b"tree".to_vec();
            self.mutate(Op::RemoveTree(v1::RemoveTree {
                parent: ROOT.0,
                name: name.into(),
            }));
            tree
        }

        fn select(&mut self, needed_bytes: u64) -> EvictionBatch {
            select(&self.state, &self.growth, &mut self.held, needed_bytes, 10)
        }
    }

    #[test]
    fn content_of_a_tree_counts_before_and_after_its_eviction() {
        let mut f = Fixture::new();
        let trees = [f.trashed_tree(), f.trashed_tree()];
        assert_eq!(garbage_tree_bytes(&f.state), 0);
        assert_eq!(f.select(FILE_BYTES + 1).ids, trees);
        let EvictionBatch { ids, bytes, .. } = f.select(FILE_BYTES);
        assert_eq!((&ids[..], bytes), (&trees[..1], FILE_BYTES));
        f.apply(Command::DropTrash(ids.as_slice().into()));
        assert_eq!(garbage_tree_bytes(&f.state), FILE_BYTES);
    }

    #[test]
    fn trash_of_the_growing_subvolume_goes_first() {
        let mut f = Fixture::new();
        let (jobs, _) = f.subvolume("jobs");
        let older = [(); 3].map(|()| f.trashed_file(ROOT));
        f.seconds += 240;
        let newer = [(); 2].map(|()| f.trashed_file(jobs));
        assert_eq!(f.select(3 * FILE_BYTES).ids, [newer[0], newer[1], older[0]]);

        // A new leader has seen no growth.
        f.growth = SubvolumeGrowth::new(&f.state, f.start);
        assert_eq!(f.select(FILE_BYTES).ids, older[..1]);
    }

    #[test]
    fn trash_that_a_backup_holds_is_not_evicted_until_its_release() {
        let mut f = Fixture::new();
        let held = [f.trashed_file(ROOT), f.trashed_tree()];
        f.apply(Command::BeginBackupHoldS(1000));
        let newer = f.trashed_file(ROOT);
        for _ in 0..2 {
            assert_eq!(f.select(u64::MAX).ids, [newer]);
        }
        f.apply(Command::ReleaseBackups(v1::LogEmpty {}));
        assert_eq!(f.select(2 * FILE_BYTES).ids, held);
    }

    #[test]
    fn trash_under_a_policy_is_never_evicted() {
        let mut f = Fixture::new();
        let (archive, id) = f.subvolume("archive");
        let policy = SubvolumePolicy {
            trash_retention_ns: Some(1 << 50),
            ..SubvolumePolicy::default()
        };
        f.apply(Command::Subvolume(v1::LogSubvolume::new(
            id,
            Change::SetPolicy(policy.into()),
        )));
        f.trashed_file(archive);
        let expected = EvictionBatch {
            ids: vec![f.trashed_file(ROOT)],
            bytes: FILE_BYTES,
            is_last: true,
        };
        assert_eq!(f.select(u64::MAX), expected);
        assert_eq!(f.state.chunks().protected_trash_bytes(), FILE_BYTES);
    }
}
