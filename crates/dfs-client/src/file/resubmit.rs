//! Repeats a commit in a new session, after the session of its changes has expired.
//!
//! The expired session no longer pins the uploaded chunks, so the leader may be deleting them as
//! garbage. The client therefore reads the chunks back and stores them again. The commit then gets
//! a precondition, so that it neither overwrites what another client has committed meanwhile nor is
//! applied twice.
//!
//! The chunks are also stored again if the removal of a storage node has left one of them with less
//! than a write quorum, or if all its replicas were unreachable. In those cases the session is still
//! alive, so the commit needs no precondition.

use std::sync::Arc;

use dfs_types::{
    ErrorCode, SubvolumeId,
    commit::{CommitPrecondition, Edit, FileCommit, NewLink},
};
use tokio::time::sleep;

use super::{
    changes::SealedChunk,
    context::{FileContext, RETRY_DELAY},
    state::OpenFileState,
    transaction::{Cleanup, SpacePolicy, UploadGroup},
};
use crate::{
    Error,
    connection::meta_client::Retry,
    data::write::{CommitProgress, Committed, send_commits},
    state::session::Session,
};

/// What is known about a commit that the expiry of its session has interrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EarlierAttempts {
    NotApplied,
    MaybeApplied,
}

/// Repeats `commit`, which has failed in `session` with `failure`, in the current session. Updates
/// `commit` to what was sent.
pub(super) async fn resubmit(
    state: &OpenFileState,
    session: &Arc<Session>,
    commit: &mut FileCommit,
    failure: &Error,
    progress: &CommitProgress,
) -> Result<Committed, Error> {
    let mut expiry = failure.clone();
    while expiry.code() == ErrorCode::ChunkMissing {
        let subvolume = state.lock_checked()?.subvolume();
        let _copies = store_again(state.context(), commit, subvolume).await?;
        // If the session has expired since, the leader responds with `SessionExpired`, and the
        // copies are not used.
        let commits = vec![commit.clone()];
        let mut responses =
            send_commits(state.meta(), session, commits, Retry::Forever, progress).await;
        match responses.remove(0) {
            Err(error) if error.code() == ErrorCode::SessionExpired => expiry = error,
            // The copies were placed on the removed node again, because the client had cached that
            // placement.
            Err(error) if error.code() == ErrorCode::ChunkMissing => sleep(RETRY_DELAY).await,
            response => return response,
        }
    }
    let has_own_precondition = !matches!(
        commit.precondition,
        None | Some(CommitPrecondition::Claimed(_))
    );
    loop {
        let earlier = if expiry.is_ambiguous() {
            EarlierAttempts::MaybeApplied
        } else {
            EarlierAttempts::NotApplied
        };
        let error = match resubmit_once(state, commit, earlier, progress).await {
            Ok(committed) => return Ok(committed),
            Err(error) => error,
        };
        match (error.code(), earlier) {
            (ErrorCode::SessionExpired, EarlierAttempts::NotApplied) => expiry = error,
            (ErrorCode::SessionExpired, EarlierAttempts::MaybeApplied) => {}
            // The conflict may be with the commit's own earlier attempt, so report that the outcome
            // is unknown.
            (_, EarlierAttempts::MaybeApplied) => return Err(expiry),
            (ErrorCode::PreconditionFailed | ErrorCode::AlreadyExists, _)
                if !has_own_precondition =>
            {
                return Err(Error::WritesLost { ino: state.ino() });
            }
            _ => return Err(error),
        }
    }
}

async fn resubmit_once(
    state: &OpenFileState,
    commit: &mut FileCommit,
    earlier: EarlierAttempts,
    progress: &CommitProgress,
) -> Result<Committed, Error> {
    let lost = Error::WritesLost { ino: state.ino() };
    let (base_version, subvolume) = {
        let layers = state.lock_checked()?;
        (layers.base_version(), layers.subvolume())
    };
    if !guard_against_conflicts(commit, base_version, earlier) {
        return Err(lost);
    }
    let copies = match store_again(state.context(), commit, subvolume).await {
        Err(Error::ChunkLost { .. } | Error::CapabilityRejected { .. }) => return Err(lost),
        result => result?,
    };
    // `lock_checked` fails the file if another session has expired during the upload, and the
    // client has lost file locks with it.
    state.lock_checked()?.continue_in(copies.session().clone());
    let commits = vec![commit.clone()];
    let mut responses = send_commits(
        state.meta(),
        copies.session(),
        commits,
        Retry::Forever,
        progress,
    )
    .await;
    responses.remove(0)
}

/// Changes `commit` so that it applies only if it conflicts with nothing. `base_version` is the
/// data version that the changes were made on, or `None` if another client has replaced it.
/// Returns false if the commit must not be repeated.
fn guard_against_conflicts(
    commit: &mut FileCommit,
    base_version: Option<u64>,
    earlier: EarlierAttempts,
) -> bool {
    let is_unapplied = earlier == EarlierAttempts::NotApplied;
    // A commit with a clone is not repeated. The expired session no longer pins the clone's source
    // inode, and the leader releases a large inode in parts, so the source may have lost some data.
    if commit
        .edits
        .iter()
        .any(|edit| matches!(edit, Edit::Copy { .. }))
    {
        return false;
    }
    if let Some(inode) = &mut commit.create {
        // The reservation of the name has ended with the session.
        if inode.link == NewLink::Shared {
            inode.link = NewLink::Exclusive;
        }
        if !matches!(commit.precondition, Some(CommitPrecondition::Entry { .. })) {
            commit.precondition = Some(CommitPrecondition::Uncreated);
        }
        // An earlier attempt may have created the file, and another client may have removed it
        // since. The precondition would then hold again, so repeat only a commit that was certainly
        // not applied.
        return is_unapplied;
    }
    let is_append = |edit| matches!(edit, &Edit::Append(_));
    let only_appends = !commit.replace && commit.edits.iter().all(is_append);
    if commit.precondition.is_some() || (only_appends && is_unapplied) {
        return true;
    }
    commit.precondition = base_version.map(CommitPrecondition::DataVersion);
    commit.precondition.is_some()
}

/// Stores the chunks of `commit` again in the current session, and makes `commit` refer to the
/// copies. Waits through an outage of any length, and for space.
///
/// # Errors
/// A chunk has been deleted.
pub(super) async fn store_again(
    context: &Arc<FileContext>,
    commit: &mut FileCommit,
    subvolume: SubvolumeId,
) -> Result<Arc<UploadGroup>, Error> {
    let session = context.retry_forever(|| context.meta().session()).await?;
    let uploads = UploadGroup::new(context, session, commit.ino);
    uploads.set_space_policy(SpacePolicy::Retry);
    for (index, chunk) in (0..).zip(&mut commit.chunks) {
        let data = context.retry_forever(|| context.read_chunk(chunk)).await?;
        let stored = uploads.upload(SealedChunk { index, data }, subvolume).await;
        *chunk = stored.ok_or(Error::ChangesDiscarded { ino: commit.ino })??;
    }
    uploads.set_cleanup(Cleanup::None);
    Ok(uploads)
}
