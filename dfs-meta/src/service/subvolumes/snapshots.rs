//! Creates, deletes, lists and compares the snapshots of subvolumes.

use std::{ops::ControlFlow, time::Duration};

use dfs_fsm::{ChangeKind, CommandReply, MetaState, SnapshotChange, SnapshotRecord, Subvolume};
use dfs_proto::{
    convert::subvolume::snapshot_period_to_wire,
    status::RpcError,
    v1::{self, log_subvolume::Change},
};
use dfs_rpc::security::Caller;
use dfs_types::{ErrorCode, SnapshotId, SubvolumeId};
use tokio::time::Instant;

use super::management::{apply_change, display_path, find_subvolume};
use crate::{
    leader::{LeaderError, subvolumes::SCHEDULE_TOKEN},
    service::{MetaService, ResponseStream, invalid, scan_stream, security::audit_trail},
};

/// Maximum number of snapshots per response.
const PAGE_MAX: usize = 1024;
/// A page of snapshots ends early after this time, well before the client's timeout.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);
/// Maximum number of changes per response.
const DIFF_CHANGES_MAX: usize = 1024;
/// A response ends early once its paths have this many bytes.
const DIFF_PATH_BYTES_MAX: usize = 512 << 10;

pub(crate) async fn handle_create_snapshot(
    service: &MetaService,
    caller: &Caller,
    request: v1::CreateSnapshotRequest,
) -> Result<v1::CreateSnapshotResponse, RpcError> {
    if request.token == SCHEDULE_TOKEN {
        return Err(invalid(format!(
            "cannot create the snapshot: the token must be a random number other than \
             {SCHEDULE_TOKEN}"
        )));
    }
    let subvolume = SubvolumeId(request.subvolume);
    let change = Change::CreateSnapshot(v1::LogSnapshot {
        name: request.name,
        period: v1::SnapshotPeriod::Unspecified.into(),
        token: request.token,
    });
    let reply = apply_change(service, subvolume, change).await?;
    let CommandReply::Snapshot { id } = reply else {
        let action = "create the snapshot";
        return Err(LeaderError::UnexpectedReply { action }.into());
    };
    let state = service.raft.read_local(MetaState::clone);
    let (subvolume, snapshot) = find_snapshot(&state, id)?;
    let path = display_path(&state, subvolume);
    let action = format!("created snapshot {:?} of {path}", snapshot.name);
    audit_trail::record(service, caller, action).await;
    Ok(v1::CreateSnapshotResponse {
        snapshot: Some(snapshot_to_wire(subvolume, snapshot)),
    })
}

pub(crate) async fn handle_delete_snapshot(
    service: &MetaService,
    caller: &Caller,
    request: v1::DeleteSnapshotRequest,
) -> Result<v1::DeleteSnapshotResponse, RpcError> {
    let id = SnapshotId(request.snapshot);
    let action = service
        .raft
        .read_linearizable(|state| {
            let (subvolume, snapshot) = find_snapshot(state, id).ok()?;
            let path = display_path(state, subvolume);
            Some(format!("deleted snapshot {:?} of {path}", snapshot.name))
        })
        .await?;
    if let Some(action) = action {
        apply_change(service, SubvolumeId::NONE, Change::DeleteSnapshot(id.0)).await?;
        audit_trail::record(service, caller, action).await;
    }
    Ok(v1::DeleteSnapshotResponse {})
}

pub(crate) async fn handle_list_snapshots(
    service: &MetaService,
    _caller: &Caller,
    request: v1::ListSnapshotsRequest,
) -> Result<v1::ListSnapshotsResponse, RpcError> {
    service
        .scan_state(move |state| list_snapshots(state, &request))
        .await?
}

fn list_snapshots(
    state: &MetaState,
    request: &v1::ListSnapshotsRequest,
) -> Result<v1::ListSnapshotsResponse, RpcError> {
    let subvolume = find_subvolume(state, SubvolumeId(request.subvolume))?;
    let mut selected = state
        .namespace()
        .snapshots(subvolume.id)
        .filter(|snapshot| snapshot.id.0 > request.after)
        .filter(|snapshot| request.name.is_empty() || snapshot.name == request.name);
    let deadline = Instant::now() + PAGE_TIME_MAX;
    let mut snapshots = Vec::new();
    for snapshot in selected.by_ref().take(PAGE_MAX) {
        let mut info = snapshot_to_wire(subvolume, snapshot);
        if request.with_exclusive_bytes {
            info.exclusive_bytes = Some(state.namespace().exclusive_bytes(snapshot.id));
        }
        snapshots.push(info);
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(v1::ListSnapshotsResponse {
        snapshots,
        more: selected.next().is_some(),
    })
}

pub(crate) async fn handle_diff_snapshots(
    service: &MetaService,
    _caller: &Caller,
    request: v1::DiffSnapshotsRequest,
) -> Result<ResponseStream<v1::DiffSnapshotsResponse>, RpcError> {
    let from = SnapshotId(request.from);
    let to = request.to.map(SnapshotId);
    let mut changes = service
        .scan_state(move |state| {
            // Clients see the target of a mirror as its last published snapshot, so compare with
            // that snapshot instead of the tree that is being received.
            let to = to.or_else(|| {
                let (subvolume, _) = find_snapshot(state, from).ok()?;
                Some(SnapshotId(state.namespace().mirror_target(subvolume)?.published).max(from))
            });
            check_comparable(state, from, to).map(|()| state.namespace().snapshot_diff(from, to))
        })
        .await??;
    Ok(scan_stream::spawn(move |mut budget| {
        let mut response = v1::DiffSnapshotsResponse::default();
        let mut path_bytes = 0;
        for change in changes.by_ref() {
            path_bytes += change.path.len();
            response.changes.push(change_to_wire(change));
            if response.changes.len() == DIFF_CHANGES_MAX
                || path_bytes >= DIFF_PATH_BYTES_MAX
                || !budget.try_step()
            {
                return ControlFlow::Continue(response);
            }
        }
        response.done = true;
        ControlFlow::Break(response)
    }))
}

fn check_comparable(
    state: &MetaState,
    from: SnapshotId,
    to: Option<SnapshotId>,
) -> Result<(), RpcError> {
    let (_, from) = find_snapshot(state, from)?;
    let Some(to) = to else {
        return Ok(());
    };
    let (_, to) = find_snapshot(state, to)?;
    let cause = if from.subvolume != to.subvolume {
        "they belong to different subvolumes"
    } else if from.id > to.id {
        "the older snapshot must come first"
    } else {
        return Ok(());
    };
    Err(invalid(format!(
        "cannot compare snapshots {:?} and {:?}: {cause}",
        from.name, to.name
    )))
}

fn find_snapshot(
    state: &MetaState,
    id: SnapshotId,
) -> Result<(&Subvolume, &SnapshotRecord), RpcError> {
    let snapshot = state.namespace().subvolumes().snapshot(id).ok_or_else(|| {
        RpcError::new(ErrorCode::NotFound, format!("snapshot {id} does not exist"))
    })?;
    Ok((find_subvolume(state, snapshot.subvolume)?, snapshot))
}

fn snapshot_to_wire(subvolume: &Subvolume, snapshot: &SnapshotRecord) -> v1::SnapshotInfo {
    v1::SnapshotInfo {
        id: snapshot.id.0,
        name: snapshot.name.clone(),
        root: subvolume.root.in_snapshot(snapshot.id).0,
        created_ns: snapshot.created_ns,
        period: snapshot_period_to_wire(snapshot.period).into(),
        usage: Some(snapshot.usage.into()),
        exclusive_bytes: None,
        token: snapshot.token,
    }
}

fn change_to_wire(change: SnapshotChange) -> v1::SnapshotChange {
    let kind = match change.kind {
        ChangeKind::Added => v1::ChangeKind::Added,
        ChangeKind::Removed => v1::ChangeKind::Removed,
        ChangeKind::Modified => v1::ChangeKind::Modified,
    };
    v1::SnapshotChange {
        kind: kind.into(),
        attr: Some((&change.attr).into()),
        path: change.path.into(),
    }
}
