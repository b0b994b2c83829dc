//! The RPCs for both sides of a mirror, which is a read-only copy of a subvolume in another
//! cluster.
//!
//! The source cluster serves the difference between two snapshots as a stream of pages. The target
//! cluster receives these pages through `Mutate`, not here.

use bytes::Bytes;
use dfs_fsm::{
    AccessChecker, ApplyError, ChunkRecord, ChunkUsage, Command, MetaState, MirrorError,
    StreamLimits, feature_version_of_mirror_change,
};
use dfs_proto::{
    convert::id_bytes,
    status::RpcError,
    v1::{self, change_mirror_request::Change},
};
use dfs_rpc::security::Caller;
use dfs_types::{ChunkId, SnapshotId, SubvolumeId, credential::Role};

use super::management::{display_path, find_subvolume};
use crate::{
    leader::{LeaderError, chunks::redundancy::RedundancyReport, subvolumes::is_busy},
    service::{
        MetaService, addresses, invalid,
        limits::read_budget,
        security::{audit_trail, capabilities::CallerCapabilities},
    },
};

/// A page ends once it refers to this many bytes of file data. An interrupted transfer repeats a
/// few pages.
const PAGE_DATA_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of lost chunks in a `GetMirrorTarget` response. The next transfer replaces these
/// chunks, and later transfers replace any further ones.
const LOST_CHUNKS_MAX: usize = 1 << 15;

pub(crate) async fn handle_read_stream(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReadStreamRequest,
) -> Result<v1::ReadStreamResponse, RpcError> {
    let base = (request.base != 0).then_some(SnapshotId(request.base));
    let records_max = service.controller.settings().stream_page_records;
    let limits = StreamLimits {
        records: request.records_max.clamp(1, records_max) as usize,
        data_bytes: PAGE_DATA_BYTES_MAX,
    };
    let capabilities = CallerCapabilities::new(service, caller);
    let read = move |state: &MetaState| {
        let page = state.namespace().read_stream(
            base,
            SnapshotId(request.snapshot),
            &request.cursor,
            limits,
        );
        let mut page = page.map_err(LeaderError::Rejected)?;
        for chunk in &mut page.chunks {
            chunk.capability = capabilities.issue_read(chunk.id);
        }
        let holders = page
            .chunks
            .iter()
            .flat_map(|chunk| chunk.replicas.iter().copied());
        let mut exemptions = None;
        if page.message.is_last {
            exemptions = state
                .namespace()
                .expiry_exemptions(SnapshotId(request.snapshot));
        }
        Ok(v1::ReadStreamResponse {
            exemptions,
            nodes: addresses(state, holders).iter().map(Into::into).collect(),
            page: Some(v1::StreamPage {
                chunks: page.chunks.iter().map(Into::into).collect(),
                ..page.message
            }),
        })
    };
    service.scan_state(read).await?
}

pub(crate) async fn handle_change_mirror(
    service: &MetaService,
    caller: &Caller,
    request: v1::ChangeMirrorRequest,
) -> Result<v1::ChangeMirrorResponse, RpcError> {
    let id = SubvolumeId(request.subvolume);
    let change = request
        .change
        .filter(|change| !matches!(change, Change::Advance(_)));
    let change =
        change.ok_or_else(|| invalid("cannot change the mirror: the change is unknown"))?;
    let leader = service.controller.leader().await?;
    let active_version = service
        .raft
        .read_local(|state| state.cluster().header().feature_version);
    if feature_version_of_mirror_change(&change) > active_version {
        return Err(invalid(
            "cannot use these settings until all metadata nodes are upgraded",
        ));
    }
    let action = service
        .raft
        .read_local(|state| describe(state, id, &request.repository, &change));
    let is_promotion = matches!(change, Change::Promote(_));
    // Recall the exclusive leases first, so that the snapshot includes the changes in the clients'
    // write-behind logs.
    let pause = match change {
        Change::TakeSnapshot(_) | Change::SetTarget(_) => {
            Some(leader.leases().pause_exclusive().await)
        }
        _ => None,
    };
    let command = Command::Mirror(v1::ChangeMirrorRequest {
        subvolume: id.0,
        repository: request.repository,
        change: Some(change),
    });
    service.controller.apply(command).await?;
    drop(pause);
    if let Some(action) = action {
        audit_trail::record(service, caller, action).await;
    }
    let is_busy = is_promotion && is_busy(&leader.subvolumes().settle_mirror(id).await?, id);
    leader.leases().recall_unannounced(None).await;
    Ok(v1::ChangeMirrorResponse { is_busy })
}

/// Returns the text for the audit log, unless `change` is routine or a repetition.
fn describe(
    state: &MetaState,
    id: SubvolumeId,
    repository: &str,
    change: &Change,
) -> Option<String> {
    let subvolume = state.namespace().subvolume(id)?;
    let path = display_path(state, subvolume);
    let url = repository.escape_debug();
    Some(match change {
        Change::SetSource(_) if !repository.is_empty() => {
            format!("set up the backups of {path} to {url}")
        }
        Change::RemoveSource(_) if !repository.is_empty() => {
            format!("ended the backups of {path} to {url}")
        }
        Change::SetSource(settings) => {
            format!("mirrored {path} to {}", settings.destination.escape_debug())
        }
        Change::RemoveSource(_) => format!("removed the mirror from {path}"),
        Change::SetPaused(true) => format!("paused the mirror from {path}"),
        Change::SetPaused(false) => format!("resumed the mirror from {path}"),
        Change::SetTarget(_) => format!("made {path} the target of a mirror"),
        Change::Promote(_) if !state.namespace().mirror_target(subvolume)?.is_promoting => {
            format!("promoted the mirror {path}")
        }
        Change::Promote(_)
        | Change::Claim(_)
        | Change::TakeSnapshot(_)
        | Change::Complete(_)
        | Change::Release(_)
        | Change::Advance(_) => return None,
    })
}

pub(crate) async fn handle_get_mirror_credentials(
    service: &MetaService,
    _caller: &Caller,
    request: v1::GetMirrorCredentialsRequest,
) -> Result<v1::GetMirrorCredentialsResponse, RpcError> {
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let subvolume = find_subvolume(&state, SubvolumeId(request.subvolume))?;
    match state
        .namespace()
        .mirror_credentials(subvolume, &request.repository)
    {
        Some(credentials) => Ok(v1::GetMirrorCredentialsResponse {
            credentials: Some(credentials.clone()),
        }),
        None => Err(rejection(
            display_path(&state, subvolume),
            MirrorError::NotSource,
        )),
    }
}

/// Describes the target of a mirror. Once the response shows a snapshot as published, every client
/// of the cluster sees that snapshot.
pub(crate) async fn handle_get_mirror_target(
    service: &MetaService,
    caller: &Caller,
    request: v1::GetMirrorTargetRequest,
) -> Result<v1::GetMirrorTargetResponse, RpcError> {
    let credential = caller.credential();
    let not_target = || rejection(credential.scope.path.to_string(), MirrorError::NotTarget);
    let found = read_budget::read(service, caller, |state| {
        let root = match credential.role {
            Role::Admin => {
                state
                    .namespace()
                    .subvolume(SubvolumeId(request.subvolume))?
                    .root
            }
            _ => AccessChecker::new(state, credential).subtree_root()?,
        };
        let subvolume = state
            .namespace()
            .subvolume_of(root)
            .filter(|subvolume| subvolume.root == root)?;
        Some((subvolume.id, root))
    });
    let (id, root) = found.await?.ok_or_else(not_target)?;
    let leader = service.controller.leader().await?;
    let state = leader.subvolumes().settle_mirror(id).await?;
    leader.leases().recall_unannounced(None).await;
    let response = state.namespace().describe_mirror_target(root);
    let mut response = response.ok_or_else(not_target)?;
    drop(state);
    let report = leader.redundancy().latest();
    if report.stats().missing > 0 {
        let find = |state: &MetaState| lost_chunks(state, &report, id);
        response.lost_chunk_ids = read_budget::large_read(service, caller, find).await?;
    }
    Ok(response)
}

/// Returns chunks of the current files of `subvolume` that have no live replica.
fn lost_chunks(state: &MetaState, report: &RedundancyReport, subvolume: SubvolumeId) -> Vec<Bytes> {
    let is_current = |chunk: ChunkRecord| {
        chunk.usage() == ChunkUsage::Linked && state.chunks().subvolume_of(&chunk) == subvolume
    };
    report
        .under_replicated(None)
        .take_while(|(live, _)| *live == 0)
        .filter(|(_, id)| *id != ChunkId::LOST && state.chunks().get(*id).is_some_and(is_current))
        .map(|(_, id)| id_bytes(id.as_bytes()))
        .take(LOST_CHUNKS_MAX)
        .collect()
}

fn rejection(path: String, source: MirrorError) -> RpcError {
    LeaderError::Rejected(ApplyError::Mirror { path, source }).into()
}
