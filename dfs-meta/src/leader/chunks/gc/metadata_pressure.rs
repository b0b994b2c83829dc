//! Selects the trash to evict from subvolumes that are close to their limit on metadata bytes.
//! Files in the trash count against that limit, so without eviction they would block the creation
//! of new files until their retention ends. These functions read from disk.

use std::collections::BTreeMap;

use dfs_fsm::{MetaState, Subvolume};
use dfs_types::{InodeId, SubvolumeId};

/// Maximum number of garbage inodes whose metadata counts as already freed. Garbage has left the
/// trash, and is about to be deleted.
const GARBAGE_SCAN_MAX: usize = 1 << 16;

/// Whether a subvolume has used 7/8 of its limit.
pub(super) fn is_under_pressure(subvolume: &Subvolume) -> bool {
    subvolume
        .metadata_limit()
        .is_some_and(|limit| subvolume.metadata_bytes > limit / 8 * 7)
}

/// The bytes of metadata that have yet to be freed in each subvolume under pressure.
struct MetadataExcess<'a> {
    metadata: &'a MetaState,
    bytes: BTreeMap<SubvolumeId, u64>,
}

impl<'a> MetadataExcess<'a> {
    /// Computes how far each subvolume under pressure is above 3/4 of its limit.
    fn new(metadata: &'a MetaState) -> Self {
        let bytes = metadata
            .namespace()
            .subvolumes()
            .iter()
            .filter(|subvolume| is_under_pressure(subvolume))
            .filter_map(|subvolume| {
                let target = subvolume.metadata_limit()? / 4 * 3;
                Some((subvolume.id, subvolume.metadata_bytes - target))
            })
            .collect();
        Self { metadata, bytes }
    }

    /// Whether the subvolume `id`, or one that encloses it, has an excess.
    fn concerns(&self, id: SubvolumeId) -> bool {
        let mut lineage = self.metadata.namespace().subvolumes().lineage(id);
        lineage.any(|subvolume| self.bytes.get(&subvolume.id) > Some(&0))
    }

    fn subtract(&mut self, ino: InodeId) {
        let Some((id, bytes)) = self.metadata.namespace().metadata_bytes_of(ino) else {
            return;
        };
        for subvolume in self.metadata.namespace().subvolumes().lineage(id) {
            if let Some(excess) = self.bytes.get_mut(&subvolume.id) {
                *excess = excess.saturating_sub(bytes);
            }
        }
    }
}

/// Returns up to `count` of the oldest trash entries within the subvolumes under pressure: as many
/// as bring each down to 3/4 of its limit once its garbage is released. Trash that a policy retains
/// is left out.
pub(super) fn oldest_trash(metadata: &MetaState, count: usize) -> Vec<InodeId> {
    let mut excess = MetadataExcess::new(metadata);
    let mut queues: Vec<_> = metadata
        .namespace()
        .evictable_trash()
        .filter(|(id, _)| excess.concerns(*id))
        .collect();
    if queues.is_empty() {
        return Vec::new();
    }
    queues.sort_by_key(|(_, oldest_ns)| *oldest_ns);
    for (_, ino) in metadata.namespace().garbage().take(GARBAGE_SCAN_MAX) {
        excess.subtract(ino);
    }
    let mut ids = Vec::new();
    for (subvolume, _) in queues {
        for id in metadata.namespace().trash_in(subvolume) {
            if !excess.concerns(subvolume) || ids.len() == count {
                break;
            }
            excess.subtract(id);
            ids.push(id);
        }
    }
    ids
}

#[cfg(test)]
mod tests {
    use dfs_fsm::{Command, CommandBatch};
    use dfs_proto::{
        convert::id_bytes,
        v1::{self, log_subvolume::Change, mutate_request::Op},
    };
    use dfs_types::{
        commit::NewLink,
        subvolume::{Quota, SubvolumePolicy},
    };

    use super::*;
    use crate::test_support::{commit_all, new_file, unrestricted};

    fn apply(state: &mut MetaState, commands: Vec<Command>) {
        let results = state.apply(&CommandBatch {
            now_ns: 1,
            commands,
        });
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }

    #[test]
    fn oldest_trash_is_evicted_once_unless_a_policy_retains_it() {
        let id = SubvolumeId(1);
        let root = InodeId::ROOT;
        let quota = Quota {
            bytes: Some(0),
            inodes: None,
        };
        // 240 files of 64 KiB, of which 191 fit into 3/4 of 16 MiB.
        let files = (2..242).map(|ino| {
            let mut file = new_file(
                InodeId(ino),
                root,
                ino.to_string().as_bytes(),
                NewLink::Trash,
            );
            file.create.as_mut().unwrap().xattrs = vec![(b"user.a".into(), vec![0; 65_536])];
            file
        });
        let mutate = |seq, op| {
            Command::Mutate(v1::MutateRequest {
                session_id: 1,
                seq,
                acked: 0,
                op: Some(op),
            })
        };
        let mut state = MetaState::default();
        let setup = vec![
            Command::SetTrashRetentionNs(1),
            Command::Subvolume(v1::LogSubvolume::new(
                SubvolumeId::NONE,
                Change::Create(root.0),
            )),
            Command::Subvolume(v1::LogSubvolume::new(id, Change::SetQuota(quota.into()))),
            Command::OpenSession(v1::LogOpenSession {
                client_id: id_bytes(&[1; 16]),
                description: String::new(),
                credential: Some((&unrestricted()).into()),
            }),
            mutate(1, Op::LeaseInodes(v1::LeaseInodes { count: 240 })),
            mutate(2, commit_all(&files.collect::<Vec<_>>())),
        ];
        apply(&mut state, setup);

        let mut retained = state.clone();
        let policy = SubvolumePolicy {
            trash_retention_ns: Some(1),
            ..SubvolumePolicy::default()
        };
        apply(
            &mut retained,
            vec![Command::Subvolume(v1::LogSubvolume::new(
                id,
                Change::SetPolicy(policy.into()),
            ))],
        );
        assert_eq!(oldest_trash(&retained, 1000), []);

        let ids = oldest_trash(&state, 1000);
        assert_eq!(ids, (2..51).map(InodeId).collect::<Vec<_>>());
        apply(&mut state, vec![Command::DropTrash(ids.as_slice().into())]);
        assert_eq!(oldest_trash(&state, 1000), []);
    }
}
