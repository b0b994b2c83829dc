//! File layouts, chunk placement, replica locations and corruption reports.
//!
//! A *layout* lists the extents of a file and the replica locations of their chunks. A *placement*
//! is the set of storage nodes chosen for a new chunk.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_fsm::{AccessChecker, ApplyError, LAYOUT_EXTENTS_MAX, LayoutWithAttr, MetaState};
use dfs_proto::{
    convert::{self, NodeAddress, capability_to_wire, layout_to_wire, replicas_to_wire},
    status::RpcError,
    v1,
};
use dfs_rpc::security::Caller;
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, Layout, NodeId, SessionId, SubvolumeId,
    credential::Role,
    layout::{FILE_SIZE_MAX, LAYOUT_BATCH_FILES_MAX, Replicas},
    node::NodeState,
};

use super::error::inode_error;
use crate::{
    leader::chunks::placement::{Allocation, AllocationRequest},
    service::{
        MetaService, addresses,
        clients::{leases, logged_changes, session::millis},
        invalid,
        limits::read_budget,
        security::{
            access,
            access::{check_not_read_only, check_readable, subvolume_in_scope, verify_session},
            capabilities::CallerCapabilities,
        },
    },
};

/// Maximum number of extents of a file in a `GetLayouts` response, which keeps the response below
/// about 400 kB.
const BATCH_FILE_EXTENTS_MAX: usize = 8;
/// Maximum number of placements per request.
const PLACEMENTS_MAX: u32 = 256;
/// Maximum length of the node lists `avoid` and `full` in an `AllocateChunks` request.
const AVOID_MAX: usize = 256;
/// Maximum number of chunks, and of nodes, per `GetChunkLocations` request.
const LOCATIONS_MAX: usize = 4096;
/// The reason in a corruption report is truncated to this many characters.
const REASON_MAX: usize = 512;

pub(crate) async fn handle_get_layout(
    service: &MetaService,
    caller: &Caller,
    request: v1::GetLayoutRequest,
) -> Result<v1::GetLayoutResponse, RpcError> {
    let ino = InodeId(request.ino);
    if request.offset > FILE_SIZE_MAX {
        return Err(invalid(format!(
            "cannot read the layout of inode {ino}: offset {} exceeds the maximum file size",
            request.offset
        )));
    }
    let granter = leases::granter(service, caller);
    if let Ok(leader) = service.controller.try_leader()
        && leader.expiry().is_nominated(ino)
    {
        // The file is about to expire, and reading it withdraws it from expiry. Check access first,
        // or anybody could keep the files of other tenants from expiring.
        let check = |_: &MetaState, checker: &AccessChecker<'_>| checker.check_readable(ino);
        access::read(service, caller, "GetLayout", check).await?;
        leader.expiry().withdraw_nomination(ino).await;
    }
    let (attr, page, parent) = logged_changes::read(
        service,
        caller,
        |state| {
            check_readable(state, caller, ino)?;
            let (attr, page) =
                read_layout(state, &request).map_err(|code| inode_error(code, ino))?;
            let parent = granter
                .as_ref()
                .and_then(|_| state.namespace().sole_parent(ino));
            Ok::<_, RpcError>((attr, page, parent))
        },
        |_| vec![ino],
    )
    .await??;
    let layout = page.map(|LayoutPage { mut layout, nodes }| {
        let capabilities = CallerCapabilities::new(service, caller);
        for chunk in &mut layout.chunks {
            chunk.capability = capabilities.issue_read(chunk.id);
        }
        layout_to_wire(&layout, &nodes)
    });
    Ok(v1::GetLayoutResponse {
        attr: Some((&attr).into()),
        layout,
        lease: leases::grant_inode(granter.as_ref(), ino, parent),
    })
}

pub(crate) async fn handle_get_layouts(
    service: &MetaService,
    caller: &Caller,
    request: v1::GetLayoutsRequest,
) -> Result<v1::GetLayoutsResponse, RpcError> {
    if request.inodes.len() > LAYOUT_BATCH_FILES_MAX {
        return Err(invalid(format!(
            "cannot read more than {LAYOUT_BATCH_FILES_MAX} layouts per request"
        )));
    }
    let inodes = || request.inodes.iter().copied().map(InodeId);
    let Some(first) = inodes().next() else {
        return Ok(v1::GetLayoutsResponse::default());
    };
    let (layouts, nodes, hidden) = access::read_current(
        service,
        caller,
        "GetLayouts",
        first,
        |state, checker| {
            let mut layouts = Vec::new();
            let mut hidden = None;
            for ino in inodes() {
                match checker.check_readable(ino) {
                    Ok(()) => layouts.extend(read_small_layout(state, ino)),
                    Err(error @ ApplyError::HiddenInode { .. }) => hidden = Some(error),
                    // A denial is routine and is not audited, because a client prefetches the files
                    // of a listing without checking their modes.
                    Err(_) => {}
                }
            }
            let chunks = layouts.iter().flat_map(|file| &file.layout.chunks);
            let holders = chunks.flat_map(|chunk| chunk.replicas.iter().copied());
            let nodes = addresses(state, holders);
            Ok((layouts, nodes, hidden))
        },
        |_| inodes().collect(),
    )
    .await?;
    if let Some(error) = hidden {
        access::audit_if_denial(caller, "GetLayouts", &error);
    }
    let capabilities = CallerCapabilities::new(service, caller);
    let mut files = Vec::with_capacity(layouts.len());
    for LayoutWithAttr { attr, mut layout } in layouts {
        for chunk in &mut layout.chunks {
            chunk.capability = capabilities.issue_read(chunk.id);
        }
        files.push(v1::GetLayoutResponse {
            attr: Some((&attr).into()),
            layout: Some(layout_to_wire(&layout, &[])),
            // No lease is needed: a client prefetches only the layouts of files whose attributes it
            // has cached already.
            lease: 0,
        });
    }
    Ok(v1::GetLayoutsResponse {
        files,
        nodes: nodes.iter().map(Into::into).collect(),
    })
}

/// Returns the layout of a file that still has the attributes `attr`, if it has few extents and the
/// caller may read it.
pub(super) async fn small_layout_of(
    service: &MetaService,
    caller: &Caller,
    attr: &Attr,
) -> Result<Option<v1::Layout>, RpcError> {
    let read = |state: &MetaState| {
        let checker = AccessChecker::new(state, caller.credential());
        checker.check_readable(attr.ino).ok()?;
        let file = read_small_layout(state, attr.ino).filter(|file| file.attr == *attr)?;
        let chunks = file.layout.chunks.iter();
        let nodes = addresses(
            state,
            chunks.flat_map(|chunk| chunk.replicas.iter().copied()),
        );
        Some((file.layout, nodes))
    };
    let Some((mut layout, nodes)) = read_budget::read(service, caller, read).await? else {
        return Ok(None);
    };
    let capabilities = CallerCapabilities::new(service, caller);
    for chunk in &mut layout.chunks {
        chunk.capability = capabilities.issue_read(chunk.id);
    }
    Ok(Some(layout_to_wire(&layout, &nodes)))
}

/// Returns the complete layout of `ino` if it is a file with few extents. Errors are dropped here:
/// if the client opens the inode, its `GetLayout` request reports them.
fn read_small_layout(state: &MetaState, ino: InodeId) -> Option<LayoutWithAttr> {
    let mut file = state
        .namespace()
        .layout(ino, 0, BATCH_FILE_EXTENTS_MAX)
        .ok()?;
    for chunk in &mut file.layout.chunks {
        sort_healthiest_first(state, &mut chunk.replicas);
    }
    (file.layout.end == u64::MAX).then_some(file)
}

/// A page of a layout, and the nodes that store its chunks.
struct LayoutPage {
    layout: Layout,
    nodes: Vec<NodeAddress>,
}

/// Returns a file's attributes and a page of its layout. The page is omitted if the file still has
/// the data version that the client has cached (`unless_data_version`).
fn read_layout(
    state: &MetaState,
    request: &v1::GetLayoutRequest,
) -> Result<(Attr, Option<LayoutPage>), ErrorCode> {
    let ino = InodeId(request.ino);
    if let Some(cached_version) = request.unless_data_version {
        let attr = state.namespace().getattr(ino)?;
        if attr.kind == FileKind::File && attr.data_version == cached_version {
            return Ok((attr, None));
        }
    }
    let limit = match request.limit as usize {
        0 => LAYOUT_EXTENTS_MAX,
        limit => limit,
    };
    let LayoutWithAttr { attr, mut layout } =
        state.namespace().layout(ino, request.offset, limit)?;
    for chunk in &mut layout.chunks {
        sort_healthiest_first(state, &mut chunk.replicas);
    }
    let holders = layout
        .chunks
        .iter()
        .flat_map(|chunk| chunk.replicas.iter().copied());
    let nodes = addresses(state, holders);
    Ok((attr, Some(LayoutPage { layout, nodes })))
}

pub(crate) async fn handle_allocate_chunks(
    service: &MetaService,
    caller: &Caller,
    request: v1::AllocateChunksRequest,
) -> Result<v1::AllocateChunksResponse, RpcError> {
    if request.count > PLACEMENTS_MAX || request.avoid.len().max(request.full.len()) > AVOID_MAX {
        return Err(invalid(format!(
            "cannot allocate more than {PLACEMENTS_MAX} placements or avoid more than \
             {AVOID_MAX} nodes per request"
        )));
    }
    let avoid = convert::replicas(&request.avoid);
    let full = convert::replicas(&request.full);
    check_not_read_only(caller)?;
    let session = SessionId(request.session_id);
    verify_session(service, caller, session).await?;
    let leader = service.controller.leader().await?;
    leader.admission().check_session_may_write(session)?;
    let requested = SubvolumeId(request.subvolume);
    let (subvolume, upload_limit) = read_budget::read(service, caller, |state| {
        let subvolume = subvolume_in_scope(state, caller, requested);
        (subvolume, access::upload_limit(state, caller))
    })
    .await?;
    leader.unlinked_excess().check(subvolume)?;
    let allocation = leader.placement().allocate(AllocationRequest {
        session,
        count: request.count as usize,
        subvolume,
        additional_bytes: request.additional_bytes,
        avoid: &avoid,
        full: &full,
        local_host: &request.local_host,
    });
    let Allocation {
        placements,
        write_quorum,
        quota_remaining_bytes,
    } = allocation.await?;
    let nodes = service
        .raft
        .read_local(|state| addresses(state, placements.iter().flatten().copied()));
    let issuer = CallerCapabilities::new(service, caller);
    let (capabilities, acknowledgement_keys) = nodes
        .iter()
        .map(|node| {
            let capability = issuer.issue_write(node, upload_limit);
            let key = issuer.acknowledgement_key(node, capability);
            let key = key.map(|key| key.to_wire()).unwrap_or_default();
            (capability_to_wire(capability), key)
        })
        .unzip();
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
        quota_remaining_bytes,
        upload_limit,
        capabilities,
        acknowledgement_keys,
    })
}

pub(crate) async fn handle_get_chunk_locations(
    service: &MetaService,
    caller: &Caller,
    request: v1::GetChunkLocationsRequest,
) -> Result<v1::GetChunkLocationsResponse, RpcError> {
    if request.chunk_ids.len() > LOCATIONS_MAX || request.node_ids.len() > LOCATIONS_MAX {
        return Err(invalid(format!(
            "cannot locate more than {LOCATIONS_MAX} chunks or nodes per request"
        )));
    }
    let ids = request
        .chunk_ids
        .iter()
        .map(|id| convert::chunk_id(id))
        .collect::<Result<Vec<_>, _>>()?;
    let capabilities = CallerCapabilities::new(service, caller);
    for (index, id) in ids.iter().enumerate() {
        let capability = request
            .capabilities
            .get(index)
            .map_or(&[][..], Bytes::as_ref);
        capabilities.check_inquiry("locate", *id, capability)?;
    }
    read_budget::read(service, caller, |state| {
        let mut response = v1::GetChunkLocationsResponse::default();
        let mut nodes: Vec<NodeId> = request.node_ids.iter().copied().map(NodeId).collect();
        let mut stripes = BTreeSet::new();
        for (id, record) in ids
            .iter()
            .filter_map(|id| Some((*id, state.chunks().get(*id)?)))
        {
            let mut supporting = state.chunks().supporting_nodes(&record);
            nodes.extend(&supporting);
            if let Some(stripe) = record.stripe {
                stripes.insert(stripe.id);
                supporting.retain(|node| !record.replicas.contains(node));
                response.decoders.push(v1::ChunkDecoders {
                    chunk_id: convert::id_bytes(id.as_bytes()),
                    node_ids: replicas_to_wire(&supporting),
                });
            }
            let mut chunk = record.into_chunk_ref(id);
            sort_healthiest_first(state, &mut chunk.replicas);
            response.chunks.push((&chunk).into());
        }
        if capabilities.may_locate_any_chunk() {
            for mut stripe in stripes
                .into_iter()
                .filter_map(|id| state.chunks().stripe(id))
            {
                // `fsck` also checks the parity chunks of an erasure-coded stripe, and the data
                // chunks that no file uses any more. These are in no file's layout, so their read
                // capabilities are issued here.
                if caller.credential().role == Role::Admin {
                    for member in &mut stripe.members {
                        member.capability = capabilities.issue_read(member.id);
                    }
                }
                // If a member of the stripe has no replica, any node may have a copy of it in
                // quarantine, so return the addresses of all nodes.
                if stripe
                    .members
                    .iter()
                    .any(|member| member.replicas.is_empty())
                {
                    nodes.extend(state.cluster().nodes().iter().map(|node| node.id));
                }
                response.stripes.push((&stripe).into());
            }
        }
        let subvolume = subvolume_in_scope(state, caller, SubvolumeId(request.subvolume));
        v1::GetChunkLocationsResponse {
            nodes: addresses(state, nodes).iter().map(Into::into).collect(),
            write_quorum: state.chunks().write_quorum_in(subvolume),
            ..response
        }
    })
    .await
}

pub(crate) async fn handle_report_corruption(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReportCorruptionRequest,
) -> Result<v1::ReportCorruptionResponse, RpcError> {
    let chunk = convert::chunk_id(&request.chunk_id)?;
    CallerCapabilities::new(service, caller).check_inquiry("report", chunk, &request.capability)?;
    let reason: String = request
        .reason
        .chars()
        .filter(|c| !c.is_control())
        .take(REASON_MAX)
        .collect();
    let node = NodeId(request.node_id);
    let leader = service.controller.leader().await?;
    let replicas = leader.replicas();
    if replicas
        .record_bad_replica(caller.credential(), node, chunk, &reason)
        .await?
    {
        tracing::info!(
            %chunk,
            %node,
            reason,
            missing = request.missing,
            "a client reported a bad replica; asking its node to verify it"
        );
    }
    Ok(v1::ReportCorruptionResponse {})
}

/// Sorts replicas by node state, healthiest first, because readers try them in order.
pub(crate) fn sort_healthiest_first(state: &MetaState, replicas: &mut Replicas) {
    let state_of = |id: &NodeId| {
        state
            .cluster()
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
