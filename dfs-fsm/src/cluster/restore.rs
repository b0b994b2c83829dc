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

use serde::{Deserialize, Serialize};

use crate::{
    cluster::event::EventKind,
    command::{ApplyResult, CommandReply},
    error::ApplyError,
    state::MetaState,
};

/// More inode numbers or sessions than any cluster assigns between two backups.
const NUMBERS_SKIPPED: u64 = 1 << 32;
/// More storage nodes than are added between two backups.
const NODES_SKIPPED: u32 = 1 << 16;

/// Describes a restore or rescue that no administrator has finished yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreInfo {
    /// The state is as of this time, nanoseconds since the Unix epoch.
    pub as_of_ns: i64,
    /// When it was restored or rescued.
    pub done_ns: i64,
    /// Whether the state came from a remaining metadata node and not from a backup.
    pub rescued: bool,
}

impl MetaState {
    /// The restore or rescue that has not been finished yet.
    #[must_use]
    pub fn restored(&self) -> Option<RestoreInfo> {
        self.restored
    }

    /// Prepares this state, which is as of log entry `index`, for resuming the cluster. This
    /// happens offline, so it is not a command. `generation` (at least 1) scales the id jump and
    /// must differ between two restores of the same state, or both would assign the same ids.
    pub fn resume_from(&mut self, index: u64, restored: RestoreInfo, generation: u64) {
        if self.gc_halt.is_some() {
            self.rebuild_refcounts();
        }
        self.sessions.clear();
        self.sessions_by_client.clear();
        self.inode_pools.clear();
        self.next_ino += generation * NUMBERS_SKIPPED;
        self.next_session += generation * NUMBERS_SKIPPED;
        self.next_node = self.next_node.saturating_add(NODES_SKIPPED);
        if !restored.rescued {
            self.event(
                restored.done_ns,
                EventKind::BackupRestored {
                    index,
                    taken_ns: restored.as_of_ns,
                },
            );
        }
        self.restored = Some(restored);
    }

    pub(crate) fn finish_restore(&mut self) -> ApplyResult {
        match self.restored.take() {
            Some(_) => Ok(CommandReply::Done),
            None => Err(ApplyError::NotRestored),
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{
        ChunkId, ClusterId, CredentialId, ErrorCode, Uuid,
        credential::{AccessScope, Credential},
    };

    use super::*;
    use crate::{ClusterSettings, Command, CommandBatch, check};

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

    fn grown() -> MetaState {
        let mut state = MetaState::default();
        let settings = ClusterSettings::default();
        apply(
            &mut state,
            Command::InitCluster {
                cluster_id: ClusterId([1; 16]),
                settings,
            },
        )
        .unwrap();
        for n in 1..4u8 {
            let client_id = Uuid::from_slice(&[n; 16]).unwrap();
            apply(
                &mut state,
                Command::OpenSession {
                    client_id,
                    description: "c".into(),
                    credential: Credential::client(CredentialId([n; 16]), AccessScope::default()),
                },
            )
            .unwrap();
        }
        let register = Command::RegisterNode {
            uuid: Uuid::from_slice(&[9; 16]).unwrap(),
            name: "s".into(),
            address: "h:1".into(),
            rack: String::new(),
            capacity_bytes: 1,
            incarnation: 1,
        };
        apply(&mut state, register).unwrap();
        state
    }

    #[test]
    fn restore_ends_sessions_and_skips_ids() {
        let mut state = grown();
        let before = (state.next_ino, state.next_session, state.next_node);
        let mut second = state.clone();
        state.resume_from(77, RESTORED, 1);
        second.resume_from(77, RESTORED, 2);
        assert!(second.next_ino > state.next_ino && second.next_session > state.next_session);
        assert_eq!(state.sessions().count(), 0);
        assert!(
            state.next_ino > before.0
                && state.next_session > before.1
                && state.next_node > before.2
        );
        check::check(&state).unwrap();
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        assert_eq!(
            MetaState::read_snapshot(&mut &bytes[..]).unwrap(),
            state,
            "it is in snapshots"
        );
    }

    #[test]
    fn orphans_are_kept_until_restore_finishes() {
        let mut state = grown();
        state.resume_from(77, RESTORED, 1);
        let node = state.nodes().next().unwrap().id;
        let delete_command = || Command::DeleteOrphans {
            node,
            chunks: vec![ChunkId([3; 32])],
        };
        let error = apply(&mut state, delete_command()).unwrap_err();
        assert_eq!(error.code(), ErrorCode::NotPermitted);
        assert!(!state.is_pending_delete(node, ChunkId([3; 32])));
        apply(&mut state, Command::FinishRestore).unwrap();
        assert_eq!(
            apply(&mut state, Command::FinishRestore)
                .unwrap_err()
                .code(),
            ErrorCode::NotFound
        );
        apply(&mut state, delete_command()).unwrap();
        assert!(state.is_pending_delete(node, ChunkId([3; 32])));
    }
}
