//! The creation of the cluster, and changes of its replication factor.

use dfs_proto::{convert, v1};
use dfs_types::{InodeId, Timestamp};

use crate::{
    command::{ApplyResult, CommandReply, validation::required},
    core_state::CoreState,
    records::{Inode, InodeKind},
    update::inode_update::InodeUpdate,
};

/// Adds the root directory to an empty state.
pub(crate) fn create_root(state: &mut CoreState) {
    let root = Inode {
        nlink: 1,
        ..Inode::new(
            InodeKind::EMPTY_DIRECTORY,
            0o755,
            0,
            0,
            Timestamp::default(),
        )
    };
    InodeUpdate::create(InodeId::ROOT, root).store(state);
}

/// Sets the times of the root directory to the creation of the cluster.
fn init_root(state: &mut CoreState, now_ns: i64) {
    if let Ok(mut root) = InodeUpdate::load(state, InodeId::ROOT) {
        let now = Timestamp::from_ns(now_ns);
        root.atime = now;
        root.mtime = now;
        root.ctime = now;
        root.btime = now;
        root.store(state);
    }
}

/// Changes the replication factor and the write quorum.
pub(crate) fn set_replication(
    state: &mut CoreState,
    now_ns: i64,
    replication: u32,
    write_quorum: u32,
) -> ApplyResult {
    let before = state.cluster().settings().replication;
    let reply = state
        .cluster_mut()
        .set_replication(now_ns, replication, write_quorum)?;
    if replication != before {
        state.chunks_mut().invalidate_scans();
    }
    Ok(reply)
}

/// Applies [`Command::InitCluster`](crate::Command::InitCluster).
pub(crate) fn init_cluster(
    state: &mut CoreState,
    now_ns: i64,
    command: &v1::LogInitCluster,
) -> ApplyResult {
    if let Some(cluster_id) = state.cluster().id() {
        return Ok(CommandReply::Cluster { cluster_id });
    }
    let cluster_id = convert::cluster_id(&command.cluster_id)?;
    let settings = required(command.settings, "settings")?.into();
    state.cluster_mut().init(now_ns, cluster_id, settings)?;
    init_root(state, now_ns);
    Ok(CommandReply::Cluster { cluster_id })
}
