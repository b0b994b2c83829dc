//! Commits a truncation, an extension or a hole with a request of its own.
//!
//! A commit applies its edits to whatever the file contains by then. If such a change waited in the
//! dirty layer, or were retried through an outage as written data is, it could erase what another
//! client has written after the caller got its result. So the change never enters the layers: it
//! is applied before the call returns, or it is not sent again.

use dfs_types::{
    ErrorCode, SetTime,
    commit::{Edit, FileCommit},
    layout::FILE_SIZE_MAX,
};

use super::{ClusterFile, CommitMode, CommitOutcome};
use crate::{
    Error, connection::meta_client::Retry, data::write::send_commit, types::check_not_snapshot,
};

/// A change of a file's content that adds no data. Offsets and sizes are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LayoutChange {
    /// Empties the file, like `O_TRUNC`. The old content goes to the trash.
    Replace,
    /// Sets the size. Bytes that are cut off do not go to the trash.
    Truncate(u64),
    /// Sets the size, unless the file is already at least that large.
    Extend(u64),
    /// Turns a range into a hole, without changing the size.
    PunchHole {
        /// The first byte of the hole.
        offset: u64,
        /// The length of the hole.
        length: u64,
    },
}

/// See [`ClusterFile::commit_layout_changes`].
pub(super) async fn commit(
    file: &ClusterFile,
    changes: &[LayoutChange],
) -> Result<CommitOutcome, Error> {
    let state = file.state();
    check_not_snapshot(state.ino())?;
    let mut commit = to_commit(file, changes)?;
    wait_for_earlier_changes(file, changes).await?;
    let lock = async { Ok(file.commit_lock().lock().await) };
    let _commit_guard = state.within_deadline("change", lock).await?;

    let meta = state.meta();
    let now = meta.clock().now();
    commit.attrs.mtime = Some(SetTime::Observed {
        at: now,
        ctime: now,
    });
    let send = async || {
        let session = meta.verified_session().await?;
        drop(state.lock_checked()?);
        state.check_caller()?;
        send_commit(meta, &session, commit.clone(), Retry::UntilDeadline).await
    };
    let committed = match send().await {
        Err(error) if error.code() == ErrorCode::SessionExpired && !error.is_ambiguous() => {
            send().await?
        }
        result => result?,
    };
    Ok(state.lock().finish_layout_change(commit, committed))
}

/// Commits the file, after the write-behind log.
///
/// The log holds the data of small files, so it stalls in an outage of the storage nodes. `O_TRUNC`
/// of an unrelated file then overtakes it after the deadline, so that the output which follows is
/// kept. That destroys nothing if the log is lost, because the old content is in the trash.
async fn wait_for_earlier_changes(
    file: &ClusterFile,
    changes: &[LayoutChange],
) -> Result<(), Error> {
    let meta = file.meta();
    if changes != [LayoutChange::Replace] || file.is_dirty() {
        file.commit(CommitMode::BetweenAppends).await?;
    } else if let Err(error) = meta.drain_log().await {
        if meta.is_logged(file.ino()) {
            return Err(error);
        }
        tracing::debug!(ino = %file.ino(), %error, "emptying a file ahead of the stalled log");
    }
    meta.log().check()
}

fn to_commit(file: &ClusterFile, changes: &[LayoutChange]) -> Result<FileCommit, Error> {
    let state = file.state();
    let mut commit = FileCommit::new(state.ino());
    for change in changes {
        match *change {
            LayoutChange::Replace => commit.replace = true,
            LayoutChange::Truncate(size) => commit.edits.push(Edit::Truncate {
                size: state.checked_end(size, 0)?,
            }),
            LayoutChange::Extend(size) => commit.edits.push(Edit::Extend {
                size: state.checked_end(size, 0)?,
            }),
            LayoutChange::PunchHole { offset, length } => {
                let length = length.min(FILE_SIZE_MAX.saturating_sub(offset));
                if length > 0 {
                    commit.edits.push(Edit::PunchHole { offset, length });
                }
            }
        }
    }
    Ok(commit)
}
