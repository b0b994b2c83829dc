//! Repeats a commit in a new session, after the session of its changes has expired.
//!
//! The expired session no longer pins the uploaded chunks, so the leader may be deleting them. They
//! are read back and stored again. The commit then gets a precondition, so that it neither
//! overwrites what another client has committed meanwhile nor is applied twice.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_types::{
    ChunkRef, ErrorCode,
    commit::{CommitPrecondition, Edit, FileCommit, NewLink},
};

use super::{
    changes::SealedChunk,
    context::FileContext,
    transaction::{Cleanup, UploadGroup},
};
use crate::{Error, meta_client::Retry, write::PlacementRequest};

/// Pause before a step that has missed its deadline is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// What is known about a commit that the expiry of its session has interrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EarlierAttempts {
    NotApplied,
    MaybeApplied,
}

/// Changes `commit` so that it applies only if it conflicts with nothing. `base_version` is the
/// data version that the changes were made on, or `None` if another client has replaced it.
/// Returns false if the commit must not be repeated.
pub(super) fn guard_against_conflicts(
    commit: &mut FileCommit,
    base_version: Option<u64>,
    earlier: EarlierAttempts,
) -> bool {
    let is_unapplied = earlier == EarlierAttempts::NotApplied;
    // The source of a clone was not pinned either, and the leader releases a large inode in parts.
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
        // The precondition would hold again if the file was created and has been removed since.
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
/// copies. Waits through an outage of any length.
///
/// # Errors
/// A chunk has been deleted, or the cluster has no space for its copy.
pub(super) async fn store_again(
    context: &Arc<FileContext>,
    commit: &mut FileCommit,
    request: PlacementRequest,
) -> Result<Arc<UploadGroup>, Error> {
    let session = retry_forever(context, || context.meta().session()).await?;
    let uploads = UploadGroup::new(context, session, commit.ino);
    for (index, chunk) in (0..).zip(&mut commit.chunks) {
        let data = retry_forever(context, || read_chunk(context, chunk)).await?;
        let stored = uploads.upload(SealedChunk { index, data }, request).await;
        *chunk = stored.ok_or(Error::ChangesDiscarded { ino: commit.ino })??;
    }
    uploads.set_cleanup(Cleanup::None);
    Ok(uploads)
}

pub(super) async fn read_chunk(context: &FileContext, chunk: &ChunkRef) -> Result<Bytes, Error> {
    let pieces = context
        .reader()
        .read(chunk, 0, chunk.length as usize)
        .await?;
    Ok(pieces.concat().into())
}

pub(super) async fn retry_forever<T, F: Future<Output = Result<T, Error>>>(
    context: &FileContext,
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    loop {
        match attempt().await {
            Err(error)
                if (error.code().is_retryable() || error.code() == ErrorCode::TimedOut)
                    && context.meta().keeps_retrying(Retry::Forever) =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}
