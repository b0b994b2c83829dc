//! `Mutate`: converts requests into state machine operations and their results into responses.

use std::collections::{BTreeSet, HashMap};

use dfs_fsm::{
    AccessChecker, ApplyError, COMMIT_FILES_MAX, ClusterSettings, CommandReply, EventKind,
    MetaState, ReplicaClass,
};
use dfs_lease::ChangeOrigin;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, commit_result, edit::Kind as EditKind, mutate_request::Op},
};
use dfs_rpc::security::Caller;
use dfs_types::{
    Attr, ChunkId, ChunkRef, ErrorCode, InodeId, NodeId, SessionId, SubvolumeId,
    commit::LOGGED_BYTES_MAX, credential::Role, redundancy::ChunkRedundancy, subvolume::Usage,
};
use prost::Message as _;

use super::{
    MetaService, access,
    capabilities::authorize_commit,
    disk_reserve, invalid, leases, logged_changes,
    read_budget::{self, ReadSize},
    unlinked_files::RefusedFiles,
};
use crate::leader::{
    Leader, LeaderError, headroom,
    headroom::GrowthGuard,
    leases::{ChangeTargets, RecalledChange},
    reservations::table::{MutationId, is_refusal},
};

/// Maximum number of chunks over all files of a commit: 1 TiB of full chunks. Clients stage larger
/// commits in parts.
const COMMIT_CHUNKS_MAX: usize = 1 << 18;
/// Maximum number of edits over all files of a commit.
const COMMIT_EDITS_MAX: usize = 1 << 19;
/// Maximum number of chunks that a request processes without yielding (about 1 ms), because Raft
/// shares the runtime threads.
const INLINE_CHUNKS_MAX: usize = 1000;

pub(super) async fn handle_mutate(
    service: &MetaService,
    caller: &Caller,
    request: v1::MutateRequest,
) -> Result<v1::MutateResponse, RpcError> {
    let request_bytes = request.encoded_len();
    if request.seq == 0 {
        return Err(invalid("sequence numbers start at 1"));
    }
    let mut op = request.op.ok_or_else(|| {
        invalid("the mutation has no operation, or one that this release does not support")
    })?;
    let role = caller.credential().role;
    if role != Role::Admin && (role == Role::Mirror) != matches!(op, Op::Receive(_)) {
        let message = format!("cannot make this change with the role {role}");
        return Err(RpcError::new(ErrorCode::PermissionDenied, message));
    }
    match &op {
        Op::Receive(request) => check_page_size(request)?,
        Op::Commit(commit) => check_commit_size(&commit.files)?,
        Op::Batch(batch) => check_commit_size(&batch.files)?,
        Op::Seal(seal) if seal.inodes.len() > COMMIT_FILES_MAX => {
            return Err(invalid(format!(
                "cannot seal more than {COMMIT_FILES_MAX} files per request"
            )));
        }
        _ => {}
    }
    op.validate()?;
    let caller_uid = op.take_caller_uid();
    let mutation = Mutation {
        id: MutationId {
            session: SessionId(request.session_id),
            seq: request.seq,
        },
        acked: request.acked,
        op,
        caller_uid,
        request_bytes,
    };
    let size = ReadSize::of_checks(service, caller, |checker| {
        _ = checker.authorize(&mutation.op);
        for dir in changed_dirs(&mutation.op) {
            _ = checker.check_reachable(dir);
        }
        leases::targets_of(&mutation.op, checker);
    });
    let leader = service.controller.leader().await?;
    let origin = ChangeOrigin {
        session: mutation.id.session,
        credential: caller.credential().id,
        holder: service.holder,
    };
    // Delivering a recall may need a turn of this credential, so the waits for recalls hold none.
    let admitted = admit(service, caller, &leader, mutation);
    let admitted = read_budget::with_checks(service, caller, size, admitted).await?;
    let _growth = make_way(service, caller, &leader, &admitted).await?;
    let change = leader.leases().recall(origin, &admitted.targets).await?;
    let applied = apply(service, caller, &leader, admitted, change);
    let response = read_budget::with_checks(service, caller, size, applied).await?;
    leader.leases().recall_unannounced(Some(origin)).await;
    Ok(response)
}

/// A validated request.
struct Mutation {
    id: MutationId,
    acked: u64,
    op: Op,
    caller_uid: u32,
    request_bytes: usize,
}

/// A mutation that has passed the leader's checks.
struct AdmittedMutation {
    mutation: Mutation,
    targets: ChangeTargets,
    /// See [`track_incomplete_chunks`].
    incomplete_chunks: Vec<(usize, ChunkId)>,
    /// The files whose content a commit changes.
    written: Vec<InodeId>,
    refused: RefusedFiles,
}

async fn admit(
    service: &MetaService,
    caller: &Caller,
    leader: &Leader,
    mut mutation: Mutation,
) -> Result<AdmittedMutation, RpcError> {
    let id = mutation.id;
    access::verify_session(service, caller, id.session).await?;
    access::check_not_read_only(caller)?;
    leader.admission().check_history()?;
    // The leases under which a batch was logged are recalled when the disks run low.
    let is_logged = matches!(mutation.op, Op::Batch(_))
        && leader.leases().writing_behind().contains(&id.session);
    if !is_logged {
        disk_reserve::check_growth(service, id, &mutation.op).await?;
    }
    let (refused, incomplete_chunks) = match &mut mutation.op {
        // The chunks of a page are checked like those of a commit to the top directory of the target.
        Op::Receive(v1::Receive {
            root,
            page: Some(page),
            ..
        }) => {
            let mut files = [v1::FileCommit {
                ino: *root,
                chunks: std::mem::take(&mut page.chunks),
                ..v1::FileCommit::default()
            }];
            let admitted = admit_uploads(service, caller, leader, id, &mut files).await?;
            page.chunks = std::mem::take(&mut files[0].chunks);
            admitted
        }
        op => admit_uploads(service, caller, leader, id, op.files_mut()).await?,
    };
    let files = mutation.op.files().iter();
    let written = files
        .filter(|file| !file.edits.is_empty() || file.move_from.is_some())
        .map(|file| InodeId(file.ino))
        .collect();
    let targets = service.raft.read_local(|state| {
        leases::targets_of(
            &mutation.op,
            &AccessChecker::new(state, caller.credential()),
        )
    });
    Ok(AdmittedMutation {
        mutation,
        targets,
        incomplete_chunks,
        written,
        refused,
    })
}

/// Checks the chunks that `files` list. Returns the refused files and the incomplete chunks.
async fn admit_uploads(
    service: &MetaService,
    caller: &Caller,
    leader: &Leader,
    id: MutationId,
    files: &mut [v1::FileCommit],
) -> Result<(RefusedFiles, Vec<(usize, ChunkId)>), RpcError> {
    if files.is_empty() {
        return Ok(Default::default());
    }
    authorize_commit(service, caller, id, files).await?;
    let refused = RefusedFiles::refuse(service, caller, leader, files);
    check_replicas_live(service, leader, id, files).await?;
    Ok((
        refused,
        track_incomplete_chunks(service, leader, files).await?,
    ))
}

/// Waits for the logs of other clients that a mutation could make fail without touching their
/// directories: by removing a tree around them, or by using up their quota.
async fn make_way<'a>(
    service: &MetaService,
    caller: &Caller,
    leader: &'a Leader,
    admitted: &AdmittedMutation,
) -> Result<Option<GrowthGuard<'a>>, RpcError> {
    let AdmittedMutation {
        mutation, targets, ..
    } = admitted;
    let growth = growth_max(&mutation.op);
    if targets.is_batch
        && leader
            .leases()
            .writing_behind()
            .contains(&mutation.id.session)
        && growth.bytes <= LOGGED_BYTES_MAX
    {
        // The room has been kept for it.
        return Ok(None);
    }
    if matches!(mutation.op, Op::RemoveTree(_)) && !targets.names.is_empty() {
        logged_changes::drain_subtree(service, caller).await?;
    }
    let subvolumes: BTreeSet<_> = service.raft.read_local(|state| {
        if state.subvolumes().next().is_none() {
            return BTreeSet::new();
        }
        let dirs = targets.names.iter().map(|name| name.dir);
        let received = match &mutation.op {
            Op::Receive(request) => Some(InodeId(request.root)),
            _ => None,
        };
        let members = dirs.chain(targets.inodes.iter().copied()).chain(received);
        members
            .filter_map(|ino| Some(state.subvolume_of(ino)?.id))
            .collect()
    });
    if subvolumes.is_empty() {
        return Ok(None);
    }
    Ok(Some(headroom::make_room(leader, subvolumes, growth).await))
}

/// Returns an upper bound of the usage that `op` adds.
fn growth_max(op: &Op) -> Usage {
    if let Op::Receive(received) = op {
        let records = received.page.iter().flat_map(|page| &page.records);
        return Usage {
            bytes: records.clone().map(v1::StreamRecord::added_bytes_max).sum(),
            inodes: records.count() as u64,
        };
    }
    let files = op.files();
    if matches!(op, Op::Restore(_)) || files.iter().any(|file| file.move_from.is_some()) {
        return Usage {
            bytes: u64::MAX,
            inodes: u64::MAX,
        };
    }
    let lengths = files
        .iter()
        .flat_map(|file| &file.edits)
        .map(|edit| match edit.kind {
            Some(EditKind::Write(extent)) => extent.data.unwrap_or_default().length.into(),
            Some(EditKind::Append(slice)) => slice.length.into(),
            Some(EditKind::Copy(range)) => range.length,
            Some(EditKind::Truncate(_) | EditKind::Extend(_) | EditKind::PunchHole(_)) | None => 0,
        });
    Usage {
        bytes: lengths.fold(0, u64::saturating_add),
        inodes: files.len().max(1) as u64,
    }
}

async fn apply(
    service: &MetaService,
    caller: &Caller,
    leader: &Leader,
    admitted: AdmittedMutation,
    change: RecalledChange<'_>,
) -> Result<v1::MutateResponse, RpcError> {
    let AdmittedMutation {
        mutation,
        targets,
        incomplete_chunks,
        written,
        refused,
    } = admitted;
    let Mutation {
        id,
        acked,
        op,
        caller_uid,
        request_bytes,
    } = mutation;
    let dirs = changed_dirs(&op);
    let is_mkdir = matches!(op, Op::Mkdir(_));
    let logged = match &op {
        Op::Batch(batch) => logged_directories(batch),
        _ => Vec::new(),
    };
    let applied_failpoint = match &op {
        Op::LeaseInodes(_) => Some(Failpoint::InodesLeased),
        Op::Commit(_) => Some(Failpoint::CommitApplied),
        Op::Batch(batch) if !batch.changes.is_empty() => Some(Failpoint::CommitApplied),
        Op::Restore(_) => Some(Failpoint::RestoreApplied),
        _ => None,
    };
    let reservations = leader.reservations();
    let is_audited = !caller.credential().scope.is_unrestricted()
        && !matches!(op, Op::Commit(_) | Op::Batch(_) | Op::Receive(_));
    let audited_op = is_audited.then(|| op.clone());
    let credential = caller.credential().id;
    let proposal = reservations.mutate(id, acked, op, caller_uid);
    let result = service
        .shares
        .run(credential, request_bytes, proposal)
        .await;
    let inodes = match &result {
        Err(error) if matches!(error.code, ErrorCode::Indeterminate | ErrorCode::Internal) => {
            drop(change);
            Vec::new()
        }
        Ok(_) | Err(_) => change.end(),
    };
    let reply = result.inspect_err(|error| {
        if let Some(op) = &audited_op {
            audit_rejection(service, caller, op, error.code);
        }
    })?;
    applied_failpoint.into_iter().for_each(failpoint::hit);

    // A local read suffices, because this node has just applied the mutation.
    let dirs = service.raft.read_local(|state| {
        // A commit can fail for some of its files, and a retry can name other directories.
        let checker = AccessChecker::new(state, caller.credential());
        dirs.into_iter()
            .filter(|dir| checker.check_reachable(*dir).is_ok())
            .filter_map(|dir| state.getattr(dir).ok())
            .map(|attr| (&attr).into())
            .collect()
    });
    let mut response = v1::MutateResponse {
        dirs,
        now_ns: service.raft.now_ns(),
        ..Default::default()
    };
    let mut new_dirs = Vec::new();
    match reply {
        CommandReply::Mutated { attr, replaced } => {
            new_dirs.extend(is_mkdir.then_some(attr.ino));
            response.attr = Some((&attr).into());
            response.replaced = replaced.as_deref().map(Into::into);
        }
        CommandReply::InodesLeased { first } => response.first_ino = first.0,
        CommandReply::Committed { files } => {
            let committed = incomplete_chunks
                .into_iter()
                .filter(|(file, _)| files.get(*file).is_some_and(Result::is_ok))
                .map(|(_, chunk)| chunk);
            leader.replicas().notify_committed(committed.collect());
            leader.compactor().notify_written(&written);
            for error in files.iter().filter_map(|result| result.as_ref().err()) {
                access::audit_if_denial(caller, "Mutate", error);
            }
            response.commits = results_to_wire(&files, &refused);
        }
        CommandReply::BatchApplied {
            changes,
            files,
            error,
        } => {
            let committed = incomplete_chunks
                .into_iter()
                .filter(|(file, _)| *file < files.len());
            leader
                .replicas()
                .notify_committed(committed.map(|(_, chunk)| chunk).collect());
            let applied = logged.iter().take(changes as usize);
            new_dirs.extend(applied.filter_map(|change| change.created));
            response.applied_changes = changes;
            response.commits =
                results_to_wire(&files.iter().cloned().map(Ok).collect::<Vec<_>>(), &refused);
            if let Some(error) = error {
                access::audit_if_denial(caller, "Mutate", &error);
                let detail = commit_error_to_wire(files.len(), &error, &refused);
                let dir = logged.get(changes as usize).and_then(|change| change.first);
                record_failed_batch(service, leader, id.session, dir, &detail.message);
                response.batch_error = Some(detail);
            }
        }
        CommandReply::Done if incomplete_chunks.is_empty() => {}
        CommandReply::Done => {
            let committed = incomplete_chunks.into_iter().map(|(_, chunk)| chunk);
            leader.replicas().notify_committed(committed.collect());
        }
        CommandReply::Cluster { .. }
        | CommandReply::Subvolume { .. }
        | CommandReply::Snapshot { .. }
        | CommandReply::Session { .. }
        | CommandReply::Node { .. }
        | CommandReply::Compacted { .. }
        | CommandReply::Chunks { .. }
        | CommandReply::TrashDropped { .. } => {
            let action = "apply the mutation";
            return Err(LeaderError::UnexpectedReply { action }.into());
        }
    }
    let change = leases::AppliedChange {
        session: id.session,
        targets: &targets,
        inodes: &inodes,
        new_dirs: &new_dirs,
    };
    leases::add_leases(service, caller, leader, &change, &mut response);
    Ok(response)
}

/// The directories of one logged change.
struct LoggedDirectories {
    /// The first one on which it depends.
    first: Option<InodeId>,
    created: Option<InodeId>,
}

fn logged_directories(batch: &v1::Batch) -> Vec<LoggedDirectories> {
    let changes = batch.changes.iter().map(|change| LoggedDirectories {
        first: change.directories.first().map(|dir| InodeId(dir.ino)),
        created: change
            .new_inode()
            .filter(|_| matches!(change.op(), Some(Op::Mkdir(_)))),
    });
    changes.collect()
}

fn record_failed_batch(
    service: &MetaService,
    leader: &Leader,
    session: SessionId,
    dir: Option<InodeId>,
    reason: &str,
) {
    let event = service.raft.read_local(|state| {
        let path = dir.and_then(|dir| state.path_of(dir));
        EventKind::WriteBehindFailed {
            client: state
                .session(session)
                .map_or_else(String::new, |session| session.description.clone()),
            path: path.map_or_else(|| "/".to_owned(), |path| path.escape_ascii().to_string()),
            reason: reason.to_owned(),
        }
    });
    leader.events().record(event);
}

/// Logs a mutation that has failed with `code` because of the caller's scope, unless the dispatcher
/// recognizes that code as a denial.
fn audit_rejection(service: &MetaService, caller: &Caller, op: &Op, code: ErrorCode) {
    if !matches!(code, ErrorCode::NotFound | ErrorCode::NotPermitted) {
        return;
    }
    let checked = service
        .raft
        .read_local(|state| AccessChecker::new(state, caller.credential()).authorize(op));
    if let Err(error) = checked {
        access::audit_if_denial(caller, "Mutate", &error);
    }
}

fn check_commit_size(commits: &[v1::FileCommit]) -> Result<(), RpcError> {
    let files = commits.len();
    let chunks: usize = commits.iter().map(|file| file.chunks.len()).sum();
    let edits: usize = commits.iter().map(|file| file.edits.len()).sum();
    if files > COMMIT_FILES_MAX || chunks > COMMIT_CHUNKS_MAX || edits > COMMIT_EDITS_MAX {
        return Err(invalid(format!(
            "cannot commit {files} files with {chunks} chunks and {edits} edits: the limits are \
             {COMMIT_FILES_MAX}, {COMMIT_CHUNKS_MAX} and {COMMIT_EDITS_MAX}; split the commit"
        )));
    }
    let replicas_max = ClusterSettings::REPLICATION_MAX as usize;
    for file in commits {
        if file
            .chunks
            .iter()
            .any(|chunk| chunk.replicas.len() > replicas_max)
        {
            return Err(invalid(format!(
                "cannot commit inode {}: a chunk lists more than {replicas_max} replicas",
                file.ino
            )));
        }
    }
    Ok(())
}

fn check_page_size(request: &v1::Receive) -> Result<(), RpcError> {
    let replicas_max = ClusterSettings::REPLICATION_MAX as usize;
    let mut chunks = request.page.iter().flat_map(|page| &page.chunks);
    if chunks.any(|chunk| chunk.replicas.len() > replicas_max) {
        return Err(invalid(format!(
            "cannot apply the page: a chunk lists more than {replicas_max} replicas"
        )));
    }
    Ok(())
}

/// Returns the directories whose entries `op` changes, without duplicates.
fn changed_dirs(op: &Op) -> Vec<InodeId> {
    let mut dirs = match op {
        Op::Mkdir(v1::Mkdir { parent, .. })
        | Op::Symlink(v1::Symlink { parent, .. })
        | Op::Mknod(v1::Mknod { parent, .. })
        | Op::Link(v1::Link { parent, .. })
        | Op::Unlink(v1::Unlink { parent, .. })
        | Op::Rmdir(v1::Rmdir { parent, .. })
        | Op::RemoveTree(v1::RemoveTree { parent, .. })
        | Op::Restore(v1::Restore { parent, .. }) => vec![*parent],
        Op::Rename(op) => vec![op.parent, op.new_parent],
        Op::Commit(commit) => commit
            .files
            .iter()
            .filter_map(|file| file.create.as_ref())
            .filter(|new| new.adds_name())
            .flat_map(|new| {
                let superseded = new.supersedes.iter().map(|files| files.parent);
                superseded.chain([new.parent])
            })
            .collect(),
        Op::Batch(_)
        | Op::LeaseInodes(_)
        | Op::Seal(_)
        | Op::Receive(_)
        | Op::SetAttr(_)
        | Op::SetXattr(_)
        | Op::RemoveXattr(_) => Vec::new(),
    };
    dirs.sort_unstable();
    dirs.dedup();
    dirs.into_iter().map(InodeId).collect()
}

fn results_to_wire(
    files: &[Result<Attr, ApplyError>],
    refused: &RefusedFiles,
) -> Vec<v1::CommitResult> {
    let results = files
        .iter()
        .enumerate()
        .map(|(index, result)| match result {
            Ok(attr) => commit_result::Result::Attr(attr.into()),
            Err(error) => commit_result::Result::Error(commit_error_to_wire(index, error, refused)),
        });
    results
        .map(|result| v1::CommitResult {
            result: Some(result),
        })
        .collect()
}

fn commit_error_to_wire(
    index: usize,
    error: &ApplyError,
    refused: &RefusedFiles,
) -> v1::ErrorDetail {
    let (code, message) = if is_refusal(error) {
        let message = "cannot create the file: its name is reserved for another file";
        (ErrorCode::AlreadyExists, message.to_owned())
    } else if let Some(refusal) = refused.explain(index, error) {
        (refusal.code, refusal.message)
    } else {
        (error.code(), error.to_string())
    };
    v1::ErrorDetail {
        code: code as u32,
        message,
        leader: String::new(),
    }
}

/// Tracks the chunks whose last replicas were still being written when the client committed, and
/// returns them, each with the index of its file.
async fn track_incomplete_chunks(
    service: &MetaService,
    leader: &Leader,
    files: &[v1::FileCommit],
) -> Result<Vec<(usize, ChunkId)>, RpcError> {
    let state = service.raft.read_local(MetaState::clone);
    let mut incomplete = Vec::new();
    for (index, file) in files.iter().enumerate() {
        if file.chunks.is_empty() {
            continue;
        }
        let member = file.create.as_ref().map_or(file.ino, |new| new.parent);
        let subvolume = state
            .subvolume_of(InodeId(member))
            .map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
        let wanted = state.replication_of(subvolume);
        let chunks = file.chunks.iter().filter(|chunk| {
            ChunkRedundancy::with_replicas(chunk.replicas.len() as u32, wanted)
                .is_under_replicated()
        });
        for chunk in chunks {
            incomplete.push((index, convert::chunk_id(&chunk.chunk_id)?));
        }
    }
    for (batch_index, batch) in incomplete.chunks(INLINE_CHUNKS_MAX).enumerate() {
        if batch_index > 0 {
            tokio::task::yield_now().await;
        }
        let chunks = batch.iter().map(|(_, chunk)| *chunk);
        leader.replicas().start_grace(chunks.collect());
    }
    Ok(incomplete)
}

/// Rejects a commit if every replica of a new chunk is lost or on a dead node, while the writer
/// can still be notified. The writer retries until its deadline in case a replica returns.
async fn check_replicas_live(
    service: &MetaService,
    leader: &Leader,
    id: MutationId,
    files: &[v1::FileCommit],
) -> Result<(), RpcError> {
    let chunks: Vec<&v1::ChunkRef> = files.iter().flat_map(|file| &file.chunks).collect();
    for (batch_index, batch) in chunks.chunks(INLINE_CHUNKS_MAX).enumerate() {
        if batch_index > 0 {
            tokio::task::yield_now().await;
        }
        let batch = batch.iter().map(|chunk| ChunkRef::try_from(*chunk));
        let batch: Vec<_> = batch.collect::<Result<_, _>>()?;
        check_batch_live(service, leader, id, &batch).await?;
    }
    Ok(())
}

async fn check_batch_live(
    service: &MetaService,
    leader: &Leader,
    id: MutationId,
    chunks: &[ChunkRef],
) -> Result<(), RpcError> {
    let mut lost_replicas = leader
        .replicas()
        .lost_among(chunks.iter().map(|chunk| chunk.id));
    // The local state may be outdated, so a hit is confirmed with a linearizable read.
    let are_all_live = service.raft.read_local(|state| {
        chunks
            .iter()
            .all(|chunk| !is_lost(state, chunk, &lost_replicas))
    });
    if are_all_live {
        return Ok(());
    }
    let lost_chunks: BTreeSet<ChunkId> = service
        .raft
        .read_linearizable(|state| {
            // A retry of an applied mutation must get the cached result.
            let is_applied = state
                .session(id.session)
                .is_some_and(|session| session.has_outcome(id.seq));
            chunks
                .iter()
                .filter(|chunk| !is_applied && is_lost(state, chunk, &lost_replicas))
                .map(|chunk| chunk.id)
                .collect()
        })
        .await?;
    // The other chunks have a live replica.
    lost_replicas.retain(|chunk, _| lost_chunks.contains(chunk));
    for chunk in lost_chunks {
        if !leader.replicas().is_on_live_node(chunk) {
            // A node may not have reported yet that its replica is readable again.
            leader.replicas().recheck_lost(&lost_replicas);
            let message = format!(
                "cannot commit the file: every replica of chunk {chunk} is lost or on a \
                 dead node"
            );
            return Err(RpcError::new(ErrorCode::NotEnoughNodes, message));
        }
    }
    Ok(())
}

/// Returns whether `chunk` is new and all its listed replicas are lost or on dead nodes.
/// `lost_replicas` has, for each chunk, the nodes that have lost their replica.
fn is_lost(
    state: &MetaState,
    chunk: &ChunkRef,
    lost_replicas: &HashMap<ChunkId, Vec<NodeId>>,
) -> bool {
    let lost_on = lost_replicas.get(&chunk.id).map_or(&[][..], Vec::as_slice);
    let mut nodes = chunk
        .replicas
        .iter()
        .filter_map(|node| state.node(*node))
        .peekable();
    nodes.peek().is_some()
        && nodes
            .all(|node| node.replica_class() == ReplicaClass::Lost || lost_on.contains(&node.id))
        && state.chunk(chunk.id).is_none()
}
