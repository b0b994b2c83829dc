//! Refuses commits of new data to subvolumes that have too much data in unlinked open files. Such
//! files count against no quota, so they have a limit of their own.
//!
//! It is not enough to refuse `AllocateChunks`, which chooses the nodes for new chunks: a client
//! caches those placements, their write capabilities last an hour, and the client itself names the
//! subvolume for which it requests them.
//!
//! The other files of a commit must succeed, and a retry must get the same result. A refused file
//! is therefore replaced with a commit whose precondition fails in the state machine.

use std::collections::HashMap;

use dfs_fsm::{AccessChecker, ApplyError, MetaState};
use dfs_proto::{
    status::RpcError,
    v1::{self, edit, new_inode::Link},
};
use dfs_rpc::security::Caller;
use dfs_types::{
    ErrorCode, InodeId, SubvolumeId,
    commit::{CommitPrecondition, FileCommit},
};

use crate::{
    leader::Leader,
    service::{MetaService, security::access},
};

/// No inode has this number.
const REFUSED_INODE: InodeId = InodeId(0);

/// The reasons why files of a commit were refused, by the index of the file.
#[derive(Default)]
pub(crate) struct RefusedFiles(HashMap<usize, String>);

impl RefusedFiles {
    /// Replaces the `files` that would add data to a subvolume above its limit.
    pub(crate) fn refuse(
        service: &MetaService,
        caller: &Caller,
        leader: &Leader,
        files: &mut [v1::FileCommit],
    ) -> Self {
        let mut refused = Self::default();
        let excess = leader.unlinked_excess();
        if excess.is_empty() && caller.credential().scope.is_unrestricted() {
            return refused;
        }
        let state = service.raft.read_local(MetaState::clone);
        // The subvolume that limits the caller's subtree is checked too, because the state machine
        // puts a new file with an invalid parent there.
        let own = access::upload_limit(&state, caller).map(|limit| SubvolumeId(limit.subvolume));
        if excess.is_empty() && own.is_none() {
            return refused;
        }
        let checker = AccessChecker::new(&state, caller.credential());
        for (index, file) in files.iter_mut().enumerate() {
            if !adds_data(&state, file) {
                continue;
            }
            let ino = InodeId(file.ino);
            if let (Some(own), Some(actual)) = (own, checker.writable_subvolume(ino))
                && !state.namespace().subvolumes().is_within(actual, own)
            {
                leader.adopt_unlinked_file(ino, own);
            }
            if excess.is_empty() {
                continue;
            }
            let error = [own, subvolume_of(&state, &checker, file)]
                .into_iter()
                .flatten()
                .find_map(|id| {
                    let error = excess.check(id).err()?;
                    (access::subvolume_in_scope(&state, caller, id) == id).then_some(error)
                });
            if let Some(error) = error {
                refused.0.insert(index, error.to_string());
                *file = (&failing_commit()).into();
            }
        }
        refused
    }

    /// Returns the error for the client if the file at `index` has failed because it was refused.
    pub(crate) fn explain(&self, index: usize, error: &ApplyError) -> Option<RpcError> {
        if !matches!(error, ApplyError::PreconditionFailed { ino } if *ino == REFUSED_INODE) {
            return None;
        }
        // A retry gets the cached failure even if the files have been closed since.
        let message = self.0.get(&index).map_or(
            "cannot write the file: deleted files that were still open exceeded the limit of its \
             quota; write it again",
            String::as_str,
        );
        Some(RpcError::new(ErrorCode::QuotaExceeded, message.to_owned()))
    }
}

/// Returns whether `file` has new chunks, or clones into a file without a name, for which no quota
/// is charged.
fn adds_data(state: &MetaState, file: &v1::FileCommit) -> bool {
    let mut edits = file.edits.iter();
    let is_unnamed = || match state.namespace().getattr(InodeId(file.ino)) {
        Ok(attr) => attr.nlink == 0,
        Err(_) => file
            .create
            .as_ref()
            .is_some_and(|new| new.link() == Link::None),
    };
    !file.chunks.is_empty()
        || (edits.any(|edit| matches!(edit.kind, Some(edit::Kind::Copy(_)))) && is_unnamed())
}

/// Returns the subvolume of `file`. Returns `None` for a file that the caller cannot reach, because
/// its commit must fail in the same way as that of a nonexistent file.
fn subvolume_of(
    state: &MetaState,
    checker: &AccessChecker<'_>,
    file: &v1::FileCommit,
) -> Option<SubvolumeId> {
    let member = match &file.create {
        Some(new) if state.namespace().getattr(InodeId(file.ino)).is_err() => new.parent,
        Some(_) | None => file.ino,
    };
    checker.check_reachable(InodeId(member)).ok()?;
    state
        .namespace()
        .subvolume_of(InodeId(member))
        .map(|subvolume| subvolume.id)
}

/// Returns a commit that always fails. The state machine checks this kind of precondition before it
/// checks access, so the error is the same for all credentials.
fn failing_commit() -> FileCommit {
    FileCommit {
        precondition: Some(CommitPrecondition::Entry {
            parent: InodeId::ROOT,
            // No entry can have this name.
            name: b"/".to_vec(),
            file: Some((InodeId::ROOT, 0)),
        }),
        ..FileCommit::new(REFUSED_INODE)
    }
}
