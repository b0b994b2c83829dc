//! Selects the trash entries to evict when space is low. These functions read from disk.
//!
//! Sizes are upper bounds, because chunks may be shared with other files or snapshots. If less space
//! becomes free, a later round evicts more.

use dfs_common::{Attr, FileKind, InodeId};
use dfs_fsm::MetaState;

use super::ENTRY_COST_MAX;
use crate::tree_walker::TreeWalker;

/// Maximum number of inodes that one call visits in order to measure trees.
const TREE_INODES_MAX: usize = 1 << 14;
/// Maximum number of garbage entries that are searched for trees, oldest first.
const GARBAGE_SCAN_MAX: usize = 1 << 14;

/// Returns the size of all replicas of a file's content.
pub(super) fn replica_bytes(metadata: &MetaState, attr: &Attr) -> u64 {
    let replication = metadata.replication_of(attr.subvolume);
    attr.allocated_bytes.saturating_mul(replication.into())
}

/// Returns the replica bytes of a file or tree, and subtracts the inodes visited from `budget`.
///
/// Returns `u64::MAX` if the budget is insufficient. Eviction then waits until enough of the tree is
/// released, instead of dropping more trash than necessary.
fn measure(metadata: &MetaState, root: Attr, budget: &mut usize) -> u64 {
    if root.kind != FileKind::Directory {
        return replica_bytes(metadata, &root);
    }
    let mut bytes = 0_u64;
    for attr in TreeWalker::new(metadata.clone(), root) {
        let Some(remaining) = budget.checked_sub(1) else {
            return u64::MAX;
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
    for (_, ino) in metadata.garbage().take(GARBAGE_SCAN_MAX) {
        if let Ok(attr) = metadata.getattr(ino)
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

/// Returns up to `limit` of the oldest trash entries whose replicas add up to `needed_bytes`, and
/// their total bytes.
pub(super) fn oldest_trash(
    metadata: &MetaState,
    needed_bytes: u64,
    limit: usize,
) -> (Vec<InodeId>, u64) {
    let mut budget = TREE_INODES_MAX;
    let mut ids = Vec::new();
    let mut bytes = 0_u64;
    let mut total_cost = 0;
    for (_, id) in metadata.trash_by_age().take(limit) {
        if bytes >= needed_bytes || total_cost >= ENTRY_COST_MAX {
            break;
        }
        total_cost += metadata.release_cost(id);
        if let Ok(attr) = metadata.getattr(id) {
            bytes = bytes.saturating_add(measure(metadata, attr, &mut budget));
        }
        ids.push(id);
    }
    (ids, bytes)
}

#[cfg(test)]
mod tests {
    use dfs_common::{ChunkId, ClusterId, SessionId, Uuid, commit::NewLink};
    use dfs_fsm::{ClusterSettings, Command, CommandBatch, FsOp};

    use super::*;
    use crate::test_support::{CHUNK_LENGTH, append_chunks, new_file, unrestricted};

    /// Replica bytes of each tree.
    const TREE_BYTES: u64 = 3 * CHUNK_LENGTH as u64;

    fn apply(state: &mut MetaState, command: Command) {
        let batch = CommandBatch {
            now_ns: 1,
            commands: vec![command],
        };
        state.apply(&batch).remove(0).expect("applies");
    }

    /// Returns a state whose trash has two trees with one file each, and their ids.
    fn two_trashed_trees() -> (MetaState, Vec<InodeId>) {
        let mut state = MetaState::default();
        let setup = [
            Command::InitCluster {
                cluster_id: ClusterId([1; 16]),
                settings: ClusterSettings::default(),
            },
            Command::SetTrashRetention { retention_ns: 1 },
            Command::OpenSession {
                client_id: Uuid([1; 16]),
                description: String::new(),
                credential: unrestricted(),
            },
        ];
        let nodes = (1..=3).map(|n| Command::RegisterNode {
            uuid: Uuid([n; 16]),
            name: format!("storage-{n}"),
            address: format!("host-{n}:1"),
            rack: String::new(),
            capacity_bytes: 1 << 30,
            incarnation: 1,
        });
        for command in setup.into_iter().chain(nodes) {
            apply(&mut state, command);
        }
        let mut seq = 0;
        let mut mutate = |op| {
            seq += 1;
            Command::Mutate {
                session: SessionId(1),
                seq,
                acked: 0,
                op,
            }
        };
        apply(&mut state, mutate(FsOp::LeaseInodes { count: 2 }));
        let mut trees = Vec::new();
        for n in [2, 3] {
            let parent = InodeId::ROOT;
            let name = b"tree".to_vec();
            let mkdir = FsOp::Mkdir {
                parent,
                name: name.clone(),
                mode: 0o755,
                umask: 0,
                uid: 0,
                gid: 0,
            };
            apply(&mut state, mutate(mkdir));
            let tree = state.lookup(parent, &name).expect("exists").ino;
            let file = new_file(InodeId(n.into()), tree, b"f", NewLink::Exclusive);
            let files = vec![append_chunks(
                file,
                &[ChunkId([n; ChunkId::LEN])],
                &[1, 2, 3],
            )];
            apply(&mut state, mutate(FsOp::Commit { files }));
            apply(&mut state, mutate(FsOp::RemoveTree { parent, name }));
            trees.push(tree);
        }
        (state, trees)
    }

    #[test]
    fn content_of_a_tree_counts_before_and_after_its_eviction() {
        let (mut state, trees) = two_trashed_trees();
        assert_eq!(garbage_tree_bytes(&state), 0);
        assert_eq!(
            oldest_trash(&state, TREE_BYTES + 1, 10),
            (trees.clone(), 2 * TREE_BYTES)
        );
        let (ids, bytes) = oldest_trash(&state, TREE_BYTES, 10);
        assert_eq!((&ids[..], bytes), (&trees[..1], TREE_BYTES));
        apply(&mut state, Command::DropTrash { ids });
        assert_eq!(garbage_tree_bytes(&state), TREE_BYTES);
    }
}
