//! File layouts, chunk placement, replica locations and corruption reports.

use dfs_common::{
    ChunkRef, ErrorCode, FileId, InodeId, Layout, NodeId, SessionId, layout::Replicas,
    node::NodeState,
};
use dfs_fsm::{FileLayout, MetaState};
use dfs_proto::{
    convert::{self, layout_to_wire, replicas_to_wire},
    status::RpcError,
    v1::{self, get_file_request::By},
};

use super::{
    INLINE_CHUNKS_MAX, MetaService, addresses, invalid, namespace::inode_error, session::millis,
};
use crate::leader::reports::{self, BadReplicaReport};

/// Maximum number of placements per request.
const PLACEMENTS_MAX: u32 = 256;
/// Maximum length of the `avoid` list.
const AVOID_MAX: usize = 256;
/// Maximum number of chunks per `GetChunkLocations` request.
const LOCATIONS_MAX: usize = 4096;
/// The reason in a corruption report is truncated to this many characters.
const REASON_MAX: usize = 512;

pub(super) async fn handle_get_file(
    service: &MetaService,
    request: v1::GetFileRequest,
) -> Result<v1::GetFileResponse, RpcError> {
    let by = request
        .by
        .ok_or_else(|| invalid("the request has neither an inode nor a file id"))?;
    match by {
        By::Ino(ino) => {
            let ino = InodeId(ino);
            let found = build_layout(
                service,
                move |state| state.current_version(ino),
                move |state| state.layout(ino),
            )
            .await?;
            found.map_err(|code| inode_error(code, ino))
        }
        By::FileId(id) => {
            let id = convert::file_id(&id)?;
            let found =
                build_layout(service, move |_| Some(id), move |state| state.layout_of(id)).await?;
            found.map_err(|code| RpcError::new(code, format!("version {id}: {code}")))
        }
    }
}

/// Builds the response for the layout that `find` returns. Large layouts are built on the
/// blocking pool.
async fn build_layout(
    service: &MetaService,
    version: impl FnOnce(&MetaState) -> Option<FileId>,
    find: impl FnOnce(&MetaState) -> Result<FileLayout, ErrorCode> + Send + 'static,
) -> Result<Result<v1::GetFileResponse, ErrorCode>, RpcError> {
    let build = move |state: &MetaState| find(state).map(|file| file_to_wire(state, file));
    let inline = service.raft.read_linearizable(|state| {
        let chunks = version(state).map_or(0, |id| state.chunks_of(id));
        if chunks <= INLINE_CHUNKS_MAX as u64 {
            Ok(build(state))
        } else {
            Err(build)
        }
    });
    let build = match inline.await? {
        Ok(found) => return Ok(found),
        Err(build) => build,
    };
    let permit = service.large_layouts.clone().acquire_owned().await;
    service
        .raft
        .read_blocking(move |state| {
            // The blocking task outlives a cancelled request, so the task must own the permit.
            let _permit = permit;
            build(state)
        })
        .await
}

pub(super) async fn handle_allocate_chunks(
    service: &MetaService,
    request: v1::AllocateChunksRequest,
) -> Result<v1::AllocateChunksResponse, RpcError> {
    if request.count > PLACEMENTS_MAX || request.avoid.len() > AVOID_MAX {
        return Err(invalid(format!(
            "cannot allocate more than {PLACEMENTS_MAX} placements or avoid more than \
             {AVOID_MAX} nodes per request"
        )));
    }
    let avoid = convert::replicas(&request.avoid);
    let session = SessionId(request.session_id);
    let allocated = service
        .controller
        .leader()
        .await?
        .placement()
        .allocate(session, request.count as usize, &avoid, &request.local_host)
        .await?;
    let (placements, write_quorum) = allocated;
    let nodes = service
        .raft
        .read_local(|state| addresses(state, placements.iter().flatten().copied()));
    Ok(v1::AllocateChunksResponse {
        placements: placements
            .iter()
            .map(|p| v1::Placement {
                nodes: replicas_to_wire(p),
            })
            .collect(),
        nodes: nodes.iter().map(Into::into).collect(),
        valid_ms: millis(service.controller.settings().placement_ttl),
        write_quorum,
    })
}

pub(super) async fn handle_get_chunk_locations(
    service: &MetaService,
    request: v1::GetChunkLocationsRequest,
) -> Result<v1::GetChunkLocationsResponse, RpcError> {
    if request.chunk_ids.len() > LOCATIONS_MAX {
        return Err(invalid(format!(
            "cannot locate more than {LOCATIONS_MAX} chunks per request"
        )));
    }
    let ids = request
        .chunk_ids
        .iter()
        .map(|id| convert::chunk_id(id))
        .collect::<Result<Vec<_>, _>>()?;
    service
        .raft
        .read_linearizable(|state| {
            let chunks: Vec<ChunkRef> = ids
                .iter()
                .filter_map(|id| state.chunk_ref(*id))
                .map(|mut chunk| {
                    sort_healthiest_first(state, &mut chunk.replicas);
                    chunk
                })
                .collect();
            let nodes = addresses(
                state,
                chunks
                    .iter()
                    .flat_map(|chunk| chunk.replicas.iter().copied()),
            );
            v1::GetChunkLocationsResponse {
                chunks: chunks.iter().map(Into::into).collect(),
                nodes: nodes.iter().map(Into::into).collect(),
            }
        })
        .await
}

pub(super) async fn handle_report_corruption(
    service: &MetaService,
    request: v1::ReportCorruptionRequest,
) -> Result<v1::ReportCorruptionResponse, RpcError> {
    let chunk = convert::chunk_id(&request.chunk_id)?;
    let reason = request
        .reason
        .chars()
        .filter(|c| !c.is_control())
        .take(REASON_MAX)
        .collect();
    let report = BadReplicaReport {
        chunk,
        node: NodeId(request.node_id),
        reason,
        missing: request.missing,
    };
    let leader = service.controller.leader().await?;
    reports::record_bad_replica(&leader, report).await?;
    Ok(v1::ReportCorruptionResponse {})
}

fn file_to_wire(state: &MetaState, file: FileLayout) -> v1::GetFileResponse {
    let FileLayout { attr, mut layout } = file;
    let Layout::Replicated { chunks, .. } = &mut layout;
    for chunk in chunks.iter_mut() {
        sort_healthiest_first(state, &mut chunk.replicas);
    }
    let nodes = addresses(
        state,
        chunks
            .iter()
            .flat_map(|chunk| chunk.replicas.iter().copied()),
    );
    v1::GetFileResponse {
        attr: attr.as_ref().map(Into::into),
        layout: Some(layout_to_wire(&layout, &nodes)),
    }
}

/// Sorts replicas by node state, healthiest first, because readers try them in order.
fn sort_healthiest_first(state: &MetaState, replicas: &mut Replicas) {
    let state_of = |id: &NodeId| {
        state
            .node(*id)
            .map_or(NodeState::Decommissioned, |node| node.state())
    };
    replicas.sort_by_key(|id| match state_of(id) {
        NodeState::Alive => 0,
        NodeState::Draining | NodeState::Maintenance => 1,
        NodeState::Suspect => 2,
        NodeState::Dead => 3,
        NodeState::Decommissioned => 4,
    });
}

/// Creates an error that names a path.
pub(super) fn path_error(code: ErrorCode, path: &[u8]) -> RpcError {
    RpcError::new(code, format!("\"{}\": {code}", path.escape_ascii()))
}
