//! Namespace reads.

use dfs_common::{ErrorCode, InodeId};
use dfs_fsm::{READDIR_MAX, ReplicaClass, StorageNode};
use dfs_proto::{convert, status::RpcError, v1};

use super::MetaService;

pub(super) async fn handle_lookup(
    service: &MetaService,
    request: v1::LookupRequest,
) -> Result<v1::AttrResponse, RpcError> {
    let parent = InodeId(request.parent);
    let name = request.name;
    let found = service
        .raft
        .read_linearizable(|state| state.lookup(parent, &name))
        .await?;
    let attr = found.map_err(|code| {
        RpcError::new(
            code,
            format!("\"{}\" in directory {parent}: {code}", name.escape_ascii()),
        )
    })?;
    Ok(v1::AttrResponse {
        attr: Some((&attr).into()),
    })
}

pub(super) async fn handle_get_attr(
    service: &MetaService,
    request: v1::GetAttrRequest,
) -> Result<v1::AttrResponse, RpcError> {
    let ino = InodeId(request.ino);
    let found = service
        .raft
        .read_linearizable(|state| state.getattr(ino))
        .await?;
    let attr = found.map_err(|code| inode_error(code, ino))?;
    Ok(v1::AttrResponse {
        attr: Some((&attr).into()),
    })
}

pub(super) async fn handle_read_dir(
    service: &MetaService,
    request: v1::ReadDirRequest,
) -> Result<v1::ReadDirResponse, RpcError> {
    let ino = InodeId(request.ino);
    let limit = match request.limit as usize {
        0 => READDIR_MAX,
        limit => limit.min(READDIR_MAX),
    };
    let page = service
        .raft
        .read_linearizable(|state| state.readdir(ino, &request.after, limit))
        .await?;
    let page = page.map_err(|code| inode_error(code, ino))?;
    let entries = page
        .entries
        .into_iter()
        .map(|entry| v1::DirEntry {
            name: entry.name.into(),
            ino: entry.attr.ino.0,
            kind: convert::kind_to_wire(entry.attr.kind).into(),
            attr: request.with_attrs.then(|| (&entry.attr).into()),
        })
        .collect();
    Ok(v1::ReadDirResponse {
        entries,
        end: page.end,
        parent: page.parent.0,
    })
}

pub(super) async fn handle_read_link(
    service: &MetaService,
    request: v1::ReadLinkRequest,
) -> Result<v1::ReadLinkResponse, RpcError> {
    let ino = InodeId(request.ino);
    let target = service
        .raft
        .read_linearizable(|state| state.readlink(ino))
        .await?
        .map_err(|code| inode_error(code, ino))?;
    Ok(v1::ReadLinkResponse {
        target: target.into(),
    })
}

pub(super) async fn handle_get_xattr(
    service: &MetaService,
    request: v1::GetXattrRequest,
) -> Result<v1::GetXattrResponse, RpcError> {
    let ino = InodeId(request.ino);
    let value = service
        .raft
        .read_linearizable(|state| state.getxattr(ino, &request.name))
        .await?;
    Ok(v1::GetXattrResponse {
        value: value.map_err(|code| inode_error(code, ino))?.into(),
    })
}

pub(super) async fn handle_list_xattr(
    service: &MetaService,
    request: v1::ListXattrRequest,
) -> Result<v1::ListXattrResponse, RpcError> {
    let ino = InodeId(request.ino);
    let names = service
        .raft
        .read_linearizable(|state| state.listxattr(ino))
        .await?
        .map_err(|code| inode_error(code, ino))?;
    Ok(v1::ListXattrResponse {
        names: names.into_iter().map(Into::into).collect(),
    })
}

/// Reports the raw space of all nodes that are neither dead nor draining. Space used only by
/// the trash counts as available, because the trash is evicted on demand.
pub(super) async fn handle_stat_fs(
    service: &MetaService,
    _: v1::StatFsRequest,
) -> Result<v1::StatFsResponse, RpcError> {
    let (nodes, counters, replication) = service
        .raft
        .read_linearizable(|state| {
            let counted = |node: &&StorageNode| node.replica_class() == ReplicaClass::Counted;
            let nodes: Vec<StorageNode> = state.nodes().filter(counted).cloned().collect();
            (nodes, state.counters(), state.settings().replication)
        })
        .await?;
    let leader = service.controller.try_leader()?;
    let stats = crate::leader::stats::node_stats(&leader, &nodes);
    let sum = |field: fn(&crate::leader::stats::NodeStats) -> u64| {
        stats.iter().map(field).fold(0, u64::saturating_add)
    };
    let capacity = sum(|f| f.capacity_bytes);
    let free = sum(|f| f.capacity_bytes.saturating_sub(f.used_bytes));
    let available = free
        .saturating_add(counters.trash_replica_bytes)
        .min(capacity);
    let used = sum(|f| f.used_bytes).saturating_sub(available - free);
    Ok(v1::StatFsResponse {
        capacity_bytes: sum(|f| f.capacity_bytes),
        used_bytes: used,
        available_bytes: available,
        inodes: counters.inodes,
        replication,
    })
}

/// Creates an error that names an inode.
pub(super) fn inode_error(code: ErrorCode, ino: InodeId) -> RpcError {
    RpcError::new(code, format!("inode {ino}: {code}"))
}
