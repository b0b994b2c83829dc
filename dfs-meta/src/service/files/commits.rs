//! The leader's part in committing files: limits, checks of the uploaded chunks, and the results.
//!
//! A client uploads chunks to storage nodes, and then *commits* them: it sends a mutation that
//! makes them part of its files. One mutation can commit several files.

use std::collections::{BTreeSet, HashMap};

use dfs_fsm::{
    AccessChecker, ApplyError, COMMIT_FILES_MAX, ClusterSettings, MetaState, ReplicaClass,
};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, commit_result, mutate_request::Op, new_inode::Link},
};
use dfs_rpc::security::Caller;
use dfs_types::{
    Attr, ChunkId, ChunkRef, ErrorCode, InodeId, NodeId, SessionId, SubvolumeId,
    commit::{CLAIMED_DIRECTORIES_MAX, SUPERSEDED_FILES_MAX},
    credential::IdentityMapping,
    redundancy::ChunkRedundancy,
    subvolume::Quota,
};

use crate::{
    leader::{
        Leader,
        clients::reservations::{
            mutation_id::MutationId,
            table::{Mutation, denied_commit, explain_refusal},
        },
    },
    service::{
        MetaService, invalid,
        limits::unlinked_files::RefusedFiles,
        security::{access, capabilities::authorize_commit},
    },
};

/// Maximum number of chunks over all files of a commit: 1 TiB of full chunks. Clients stage larger
/// commits in parts.
const COMMIT_CHUNKS_MAX: usize = 1 << 18;
/// Maximum number of edits over all files of a commit.
const COMMIT_EDITS_MAX: usize = 1 << 19;
/// Maximum number of chunks that a request processes without yielding (about 1 ms), because Raft
/// shares the runtime threads.
const INLINE_CHUNKS_MAX: usize = 1000;

/// Rejects an operation that lists too many files, chunks, edits or replicas.
pub(super) fn check_size(op: &Op) -> Result<(), RpcError> {
    match op {
        Op::Receive(request) => check_page_size(request),
        Op::Seal(seal) if seal.inodes.len() > COMMIT_FILES_MAX => Err(invalid(format!(
            "cannot seal more than {COMMIT_FILES_MAX} files per request"
        ))),
        Op::ClaimDirectories(op) if op.dirs.len() > CLAIMED_DIRECTORIES_MAX => Err(invalid(
            format!("cannot claim more than {CLAIMED_DIRECTORIES_MAX} directories per request"),
        )),
        op => check_commit_size(op.files()),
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
    // A new file can list names of files that it supersedes. The leader locks each of these names
    // while it holds the mutex of the name reservations, for which all clients wait. The error is
    // `TooLarge` because a client responds to that code by committing its files separately.
    let superseded: usize = commits
        .iter()
        .filter_map(|file| file.create.as_ref()?.supersedes.as_ref())
        .map(|files| files.names.len())
        .sum();
    if files > 1 && superseded > SUPERSEDED_FILES_MAX {
        let message = format!(
            "cannot supersede {superseded} files at once: the limit is {SUPERSEDED_FILES_MAX}; \
             split the commit"
        );
        return Err(RpcError::new(ErrorCode::TooLarge, message));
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

/// What the leader remembers about the files of a mutation until the mutation is applied.
#[derive(Default)]
pub(crate) struct AdmittedFiles {
    refused: RefusedFiles,
    /// See [`track_incomplete_chunks`].
    incomplete_chunks: Vec<(usize, ChunkId)>,
    /// The files that may need compaction afterwards, each with its index.
    written: Vec<(usize, InodeId)>,
}

impl AdmittedFiles {
    /// Checks the chunks that a mutation refers to, and removes their capabilities from it.
    pub(crate) async fn admit(
        service: &MetaService,
        caller: &Caller,
        leader: &Leader,
        mutation: &mut Mutation,
    ) -> Result<Self, RpcError> {
        let id = mutation.id;
        let Op::Receive(v1::Receive {
            root,
            page: Some(page),
            ..
        }) = &mut mutation.op
        else {
            return Self::admit_files(service, caller, leader, id, mutation.op.files_mut()).await;
        };
        // A page of a snapshot transfer, which a mirror receives, also has new chunks. They are
        // checked like the chunks of a commit to the top directory of the mirror's target.
        let mut files = [v1::FileCommit {
            ino: *root,
            chunks: std::mem::take(&mut page.chunks),
            ..v1::FileCommit::default()
        }];
        let admitted = Self::admit_files(service, caller, leader, id, &mut files).await?;
        page.chunks = std::mem::take(&mut files[0].chunks);
        Ok(admitted)
    }

    async fn admit_files(
        service: &MetaService,
        caller: &Caller,
        leader: &Leader,
        id: MutationId,
        files: &mut [v1::FileCommit],
    ) -> Result<Self, RpcError> {
        if files.is_empty() {
            return Ok(Self::default());
        }
        authorize_commit(service, caller, id, files).await?;
        authorize_unnamed_files(service, caller, leader, id.session, files);
        let refused = RefusedFiles::refuse(service, caller, leader, files);
        check_replicas_live(service, caller, leader, id, files).await?;
        let written = files
            .iter()
            .enumerate()
            .filter(|(_, file)| may_need_compaction(file));
        Ok(Self {
            refused,
            written: written
                .map(|(index, file)| (index, InodeId(file.ino)))
                .collect(),
            incomplete_chunks: track_incomplete_chunks(service, leader, files).await?,
        })
    }

    /// Tells the replica tracker that the under-replicated chunks of some files are now committed.
    /// `is_committed` selects the files by their index in the mutation.
    pub(super) fn notify_committed(&self, leader: &Leader, is_committed: impl Fn(usize) -> bool) {
        let chunks = self.incomplete_chunks.iter();
        let chunks = chunks.filter_map(|(file, chunk)| is_committed(*file).then_some(*chunk));
        leader.replicas().notify_committed(chunks.collect());
    }

    /// Tells the compactor which committed files may have become fragmented. `is_committed` selects
    /// the files by their index in the mutation.
    pub(super) fn notify_written(&self, leader: &Leader, is_committed: impl Fn(usize) -> bool) {
        let written = self.written.iter();
        let written = written.filter_map(|(file, ino)| is_committed(*file).then_some(*ino));
        leader.compactor().notify_written(&Vec::from_iter(written));
    }

    /// Converts the results of the files for the response. `results` is in the order of the
    /// mutation's files, and ends early if a batch has stopped at a failure.
    pub(super) fn results_to_wire<'a>(
        &self,
        caller: &Caller,
        results: impl Iterator<Item = Result<&'a Attr, &'a ApplyError>>,
    ) -> Vec<v1::CommitResult> {
        let results = results.enumerate().map(|(index, result)| v1::CommitResult {
            result: Some(match result {
                Ok(attr) => commit_result::Result::Attr(attr.into()),
                Err(error) => {
                    commit_result::Result::Error(self.error_to_wire(caller, index, error))
                }
            }),
        });
        results.collect()
    }

    /// Converts the error of the file at `index`, and writes it to the audit log if it is an access
    /// denial.
    ///
    /// The leader refuses a single file by replacing its commit with a dummy commit that fails. The
    /// client then gets the reason for the refusal instead of the dummy's error.
    pub(super) fn error_to_wire(
        &self,
        caller: &Caller,
        index: usize,
        error: &ApplyError,
    ) -> v1::ErrorDetail {
        access::audit_if_denial(caller, "Mutate", error);
        let (code, message) = if let Some((code, message)) = explain_refusal(error) {
            (code, message.to_owned())
        } else if let Some(refusal) = self.refused.explain(index, error) {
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
}

/// Keeps a restricted credential (one that is confined to a subtree, is read-only, or has its user
/// ids mapped) from creating an unnamed file that counts against a quota which it may not use, or
/// against no quota.
///
/// The state machine puts such a file into the subvolume of the requested parent if the credential
/// can reach that directory, and otherwise into the subvolume of the top of the credential's
/// subtree. The stricter check is made here, because the state machine must keep replaying old Raft
/// logs with the same results.
fn authorize_unnamed_files(
    service: &MetaService,
    caller: &Caller,
    leader: &Leader,
    session: SessionId,
    files: &mut [v1::FileCommit],
) {
    let scope = &caller.credential().scope;
    let mut created = files.iter().filter_map(|file| file.create.as_ref());
    if scope.is_unrestricted() || !created.any(|new| new.link() == Link::None) {
        return;
    }
    let state = service.raft.read_local(MetaState::clone);
    let namespace = state.namespace();
    let checker = AccessChecker::new(&state, caller.credential());
    let own = access::subtree_subvolume(&state, caller).unwrap_or(SubvolumeId::NONE);
    let is_mapped = scope.identity != IdentityMapping::Trusted;
    for file in files {
        let Some(new) = file.create.as_mut().filter(|new| new.link() == Link::None) else {
            continue;
        };
        if checker.check_reachable(InodeId(file.ino)).is_ok() {
            // The inode exists already, so the state machine ignores `create`.
            continue;
        }
        let is_misplaced = match checker.check_reachable(InodeId(new.parent)) {
            // A directory that was removed before the caller's subvolume was created can be
            // reachable without belonging to that subvolume.
            Ok(()) => {
                let actual = namespace.subvolume_of(InodeId(new.parent));
                let actual = actual.map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
                !namespace.subvolumes().is_within(actual, own)
            }
            // The parent is unreachable now, but may exist when the commit is applied. If the
            // credential's user ids are mapped, it could be a directory that another user is just
            // creating, so it is replaced. Otherwise it is kept, because the same batch may create
            // it.
            Err(_) => is_mapped,
        };
        if is_misplaced {
            new.parent = checker.subtree_root().unwrap_or(InodeId::ROOT).0;
            new.name.clear();
        }
        let parent = InodeId(new.parent);
        let Some(subvolume) = namespace.subvolume_of(parent).filter(|_| is_mapped) else {
            continue;
        };
        // The caller need not be able to write to `parent` now, because the directory of an open
        // file may have been removed or restricted since the file was created. It also suffices
        // that no quota applies, or that the session has a writable file in the subvolume.
        let is_allowed = checker.writable_subvolume(parent).is_some()
            || namespace
                .subvolumes()
                .lineage(subvolume.id)
                .all(|subvolume| subvolume.quota == Quota::default())
            || leader
                .sessions()
                .has_writable_file_in(session, subvolume.id);
        if !is_allowed {
            *file = denied_commit();
        }
    }
}

/// Whether a commit can leave its file fragmented, or with chunks of which it uses only a part.
/// Most commits create a file from one whole chunk, and examining such a file would cost the leader
/// half as much as applying the commit.
fn may_need_compaction(file: &v1::FileCommit) -> bool {
    match (&file.create, &file.chunks[..], &file.edits[..]) {
        (Some(_), [chunk], [edit]) => {
            let slice = match &edit.kind {
                Some(v1::edit::Kind::Write(extent)) => extent.data.as_ref(),
                Some(v1::edit::Kind::Append(slice)) => Some(slice),
                _ => None,
            };
            slice.is_none_or(|slice| slice.length < chunk.length)
        }
        (_, _, edits) => !edits.is_empty() || file.move_from.is_some(),
    }
}

/// Finds the chunks whose last replicas were still being written when the client committed, and
/// starts their grace period, during which they are not re-replicated. Returns these chunks, each
/// with the index of its file.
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
            .namespace()
            .subvolume_of(InodeId(member))
            .map_or(SubvolumeId::NONE, |subvolume| subvolume.id);
        let wanted = state.chunks().replication_of(subvolume);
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
    caller: &Caller,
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
        check_batch_live(service, caller, leader, id, &batch).await?;
    }
    Ok(())
}

async fn check_batch_live(
    service: &MetaService,
    caller: &Caller,
    leader: &Leader,
    id: MutationId,
    chunks: &[ChunkRef],
) -> Result<(), RpcError> {
    let mut lost_replicas = leader
        .replicas()
        .lost_among(chunks.iter().map(|chunk| chunk.id));
    // The local state may be outdated, so a chunk that seems lost is confirmed with a linearizable
    // read.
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
            let is_applied = id.is_applied(state);
            chunks
                .iter()
                .filter(|chunk| !is_applied && is_lost(state, chunk, &lost_replicas))
                .map(|chunk| chunk.id)
                .collect()
        })
        .await?;
    // Keep only the chunks that seem lost. All other chunks have a live replica.
    lost_replicas.retain(|chunk, _| lost_chunks.contains(chunk));
    for chunk in lost_chunks {
        if !leader.replicas().is_on_live_node(chunk) {
            // A node may not have reported yet that its replica is readable again.
            leader
                .replicas()
                .recheck_lost(caller.credential(), &lost_replicas);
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
        .filter_map(|node| state.cluster().node(*node))
        .peekable();
    nodes.peek().is_some()
        && nodes
            .all(|node| node.replica_class() == ReplicaClass::Lost || lost_on.contains(&node.id))
        && state.chunks().get(chunk.id).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A commit that creates a file from slices with these lengths of one chunk of 100 bytes.
    fn new_file(lengths: &[u32]) -> v1::FileCommit {
        let append = |&length| v1::Edit {
            kind: Some(v1::edit::Kind::Append(v1::ChunkSlice {
                length,
                ..Default::default()
            })),
        };
        v1::FileCommit {
            create: Some(v1::NewInode::default()),
            chunks: vec![v1::ChunkRef {
                length: 100,
                ..Default::default()
            }],
            edits: lengths.iter().map(append).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_new_file_of_one_whole_chunk_is_known_to_be_compact() {
        assert!(!may_need_compaction(&new_file(&[100])));
        assert!(may_need_compaction(&new_file(&[10])));
        assert!(may_need_compaction(&new_file(&[50, 50])));
        let existing_file = v1::FileCommit {
            create: None,
            ..new_file(&[100])
        };
        assert!(may_need_compaction(&existing_file));
    }
}
