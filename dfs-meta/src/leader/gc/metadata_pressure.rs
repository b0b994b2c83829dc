//! Selects the trash to evict from subvolumes that are close to their metadata limit. Without that,
//! removed files would block new ones until their retention ends. Reads from disk.

use std::collections::BTreeMap;

use dfs_common::{InodeId, SubvolumeId};
use dfs_fsm::{MetaState, Subvolume};

/// Maximum number of garbage inodes whose metadata counts as already freed.
const GARBAGE_SCAN_MAX: usize = 1 << 16;

/// Whether a subvolume has used 7/8 of its limit, and has no retention policy that forbids eviction.
pub(super) fn is_under_pressure(subvolume: &Subvolume) -> bool {
    !subvolume.protects_trash()
        && subvolume
            .metadata_limit()
            .is_some_and(|limit| subvolume.metadata_bytes > limit / 8 * 7)
}

/// Returns up to `count` of the oldest trash entries of the subvolumes under pressure: as many as
/// bring each down to 3/4 of its limit once its garbage is released.
pub(super) fn oldest_trash(metadata: &MetaState, count: usize) -> Vec<InodeId> {
    let mut excess: BTreeMap<SubvolumeId, u64> = metadata
        .subvolumes()
        .filter(|subvolume| is_under_pressure(subvolume))
        .filter(|subvolume| metadata.trash_in(subvolume.id).next().is_some())
        .filter_map(|subvolume| {
            let target = subvolume.metadata_limit()? / 4 * 3;
            Some((subvolume.id, subvolume.metadata_bytes - target))
        })
        .collect();
    if excess.is_empty() {
        return Vec::new();
    }
    for (_, ino) in metadata.garbage().take(GARBAGE_SCAN_MAX) {
        if let Some((subvolume, bytes)) = metadata.metadata_bytes_of(ino)
            && let Some(excess) = excess.get_mut(&subvolume)
        {
            *excess = excess.saturating_sub(bytes);
        }
    }
    let mut ids = Vec::new();
    for (subvolume, mut excess) in excess {
        for id in metadata.trash_in(subvolume) {
            if excess == 0 || ids.len() == count {
                break;
            }
            let bytes = metadata.metadata_bytes_of(id).map_or(0, |(_, bytes)| bytes);
            excess = excess.saturating_sub(bytes);
            ids.push(id);
        }
    }
    ids
}

#[cfg(test)]
mod tests {
    use dfs_common::{
        SessionId, Uuid,
        commit::NewLink,
        subvolume::{Quota, SubvolumePolicy},
    };
    use dfs_fsm::{Command, CommandBatch, FsOp, SubvolumeChange};

    use super::*;
    use crate::test_support::{new_file, unrestricted};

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
        let mutate = |seq, op| Command::Mutate {
            session: SessionId(1),
            seq,
            acked: 0,
            op,
        };
        let mut state = MetaState::default();
        let setup = vec![
            Command::SetTrashRetention { retention_ns: 1 },
            Command::Subvolume(SubvolumeChange::Create { root }),
            Command::Subvolume(SubvolumeChange::SetQuota { id, quota }),
            Command::OpenSession {
                client_id: Uuid([1; 16]),
                description: String::new(),
                credential: unrestricted(),
            },
            mutate(1, FsOp::LeaseInodes { count: 240 }),
            mutate(
                2,
                FsOp::Commit {
                    files: files.collect(),
                },
            ),
        ];
        apply(&mut state, setup);

        let mut retained = state.clone();
        let policy = SubvolumePolicy {
            trash_retention_ns: Some(1),
            ..SubvolumePolicy::default()
        };
        apply(
            &mut retained,
            vec![Command::Subvolume(SubvolumeChange::SetPolicy {
                id,
                policy,
            })],
        );
        assert_eq!(oldest_trash(&retained, 1000), []);

        let ids = oldest_trash(&state, 1000);
        assert_eq!(ids, (2..51).map(InodeId).collect::<Vec<_>>());
        apply(&mut state, vec![Command::DropTrash { ids }]);
        assert_eq!(oldest_trash(&state, 1000), []);
    }
}
