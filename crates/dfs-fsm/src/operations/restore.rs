//! Resumes a cluster from an older state, after a restore from a backup or a rescue of the last
//! metadata node.
//!
//! The storage nodes and clients may be ahead of this state. Therefore:
//!
//! - Orphan chunks are **not** deleted until an administrator finishes the restore. They may belong
//!   to newer files.
//! - The counters for inode, session and node ids jump far ahead, because kernels, clients and data
//!   directories may still use ids that were assigned later.
//! - All sessions end, because their clients have made changes that this state lacks.
//! - Expiry stays suspended until an administrator confirms it, because this state may lack an
//!   exemption, or have a policy that was cleared since.

use dfs_types::SubvolumeId;

use crate::{
    command::{ApplyResult, EXPIRY_FAILOVER_VERSION},
    core_state::CoreState,
    records::{EventKind, RestoreInfo},
    update::refcount,
};

/// More inode numbers or sessions than any cluster assigns between two backups.
const NUMBERS_SKIPPED: u64 = 1 << 32;
/// A restore picks a random *generation* from 1 to 65,536, so that two restores of the same state
/// assign different ids. This is the distance between the inode numbers of two consecutive
/// generations. All generations together span 1/64 of the available inode numbers, which is the
/// most that a restore uses up.
const INODES_PER_GENERATION: u64 = 1 << 22;
/// More storage nodes than are added between two backups.
const NODES_SKIPPED: u32 = 1 << 16;
/// More snapshots or subvolumes than are created between two backups. The inode numbers in a
/// snapshot contain the snapshot's id modulo `SnapshotId::SLOTS`. This value is not a multiple of
/// that, so that new snapshots do not get the inode numbers of the lost snapshots.
const SNAPSHOTS_SKIPPED: u64 = 50_021;

/// Implements [`MetaState::resume_from`](crate::MetaState::resume_from).
pub(crate) fn resume_from(
    state: &mut CoreState,
    index: u64,
    restored: RestoreInfo,
    generation: u64,
) {
    if state.chunks().check_gc_running().is_err() {
        refcount::rebuild(state);
    }
    state.cluster_mut().leave_safe_mode(restored.done_ns);
    begin_timeline(state, restored, generation);
    if !restored.rescued {
        let event = EventKind::BackupRestored {
            index,
            taken_ns: restored.as_of_ns,
        };
        state.cluster_mut().record_event(restored.done_ns, event);
    }
}

/// Skips the ids that a later state may have assigned, ends all sessions, and suspends garbage
/// collection. `generation` is from 1 to 65,536.
pub(super) fn begin_timeline(state: &mut CoreState, restored: RestoreInfo, generation: u64) {
    let inodes = NUMBERS_SKIPPED + (generation - 1) * INODES_PER_GENERATION;
    state.namespace_mut().skip_inodes(inodes);
    let snapshots = u32::try_from(generation * SNAPSHOTS_SKIPPED).unwrap_or(u32::MAX / 2);
    state.subvolumes_mut().skip_ids(snapshots);
    state
        .cluster_mut()
        .begin_restore(restored, generation * NUMBERS_SKIPPED, NODES_SKIPPED);
}

/// Applies [`Command::FinishRestore`](crate::Command::FinishRestore).
///
/// No file expires while a restore is unfinished, so it is enough to suspend expiry at its end.
/// That also covers a backup from an earlier release, whose state has been raised to the current
/// feature version by then.
pub(crate) fn finish(state: &mut CoreState) -> ApplyResult {
    let reply = state.cluster_mut().finish_restore()?;
    if state.cluster().header().feature_version >= EXPIRY_FAILOVER_VERSION {
        state.subvolumes_mut().suspend_expiry(SubvolumeId::NONE);
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use dfs_proto::{convert::id_bytes, v1};
    use dfs_types::{
        ChunkId, CredentialId, ErrorCode, InodeId, MetaGroupId, NodeId, SessionId,
        credential::{AccessScope, Credential},
    };

    use super::*;
    use crate::{
        ApplyResult, ClusterSettings, Command, CommandBatch, CommandReply, MetaState,
        test_support::check,
    };

    const RESTORED: RestoreInfo = RestoreInfo {
        as_of_ns: 5,
        done_ns: 9,
        rescued: false,
    };

    fn apply(state: &mut MetaState, command: Command) -> ApplyResult {
        state
            .apply(&CommandBatch {
                now_ns: 7,
                commands: vec![command],
            })
            .remove(0)
    }

    /// Opens a session and registers a node. Returns their ids.
    fn add_session_and_node(state: &mut MetaState, n: u8) -> (SessionId, NodeId) {
        let open = Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[n; 16]),
            description: "c".into(),
            credential: Some(
                (&Credential::client(CredentialId([n; 16]), AccessScope::default())).into(),
            ),
        });
        let register = Command::RegisterNode(v1::RegisterNodeRequest {
            node_uuid: id_bytes(&[n; 16]),
            name: format!("s{n}"),
            address: format!("h:{n}"),
            rack: String::new(),
            capacity_bytes: 1,
            incarnation: 1,
            ..Default::default()
        });
        match (apply(state, open), apply(state, register)) {
            (Ok(CommandReply::Session { session }), Ok(CommandReply::Node { node, .. })) => {
                (session, node)
            }
            other => panic!("unexpected replies: {other:?}"),
        }
    }

    fn populated() -> MetaState {
        let mut state = MetaState::default();
        let init = Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(&[1; 16]),
            settings: Some(ClusterSettings::default().into()),
        });
        apply(&mut state, init).unwrap();
        add_session_and_node(&mut state, 1);
        state
    }

    #[test]
    fn restore_ends_sessions_and_skips_ids() {
        for (generation, inodes) in [(1, 1 << 32), (2, (1 << 32) + (1 << 22))] {
            let mut state = populated();
            state.resume_from(77, RESTORED, generation);
            assert_eq!(state.cluster().sessions().iter().count(), 0);
            let skipped = generation * NUMBERS_SKIPPED;
            assert!(state.namespace().is_inode_allocated(InodeId(inodes + 1)));
            assert!(!state.namespace().is_inode_allocated(InodeId(inodes + 2)));
            assert_eq!(
                add_session_and_node(&mut state, 2),
                (SessionId(skipped + 2), NodeId(NODES_SKIPPED + 2))
            );
            check(&state).unwrap();
        }
    }

    #[test]
    fn sixty_restores_leave_inode_numbers() {
        let mut state = populated();
        for _ in 0..60 {
            state.resume_from(77, RESTORED, 1 << 16);
        }
        let last = InodeId(MetaGroupId::ROOT.inodes().end.0 - 1);
        assert!(!state.namespace().is_inode_allocated(last));
    }

    #[test]
    fn orphans_are_kept_until_restore_finishes() {
        let mut state = populated();
        state.resume_from(77, RESTORED, 1);
        let node = state.cluster().nodes().iter().next().unwrap().id;
        let delete_command =
            || Command::DeleteOrphans(v1::LogNodeChunks::new(node, &[ChunkId([3; ChunkId::LEN])]));
        let error = apply(&mut state, delete_command()).unwrap_err();
        assert_eq!(error.code(), ErrorCode::NotPermitted);
        assert!(
            !state
                .chunks()
                .is_pending_delete(node, ChunkId([3; ChunkId::LEN]))
        );
        apply(&mut state, Command::FinishRestore(v1::LogEmpty {})).unwrap();
        assert_eq!(
            apply(&mut state, Command::FinishRestore(v1::LogEmpty {}))
                .unwrap_err()
                .code(),
            ErrorCode::NotFound
        );
        apply(&mut state, delete_command()).unwrap();
        assert!(
            state
                .chunks()
                .is_pending_delete(node, ChunkId([3; ChunkId::LEN]))
        );
    }
}
