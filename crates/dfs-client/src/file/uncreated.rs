//! Changes the name and the extended attributes of a file that its first commit has yet to create.
//!
//! Such a change only edits the [`PendingInode`], of which the first commit sends a copy. A change
//! that ran while that commit is in flight would report success, and then vanish with the
//! `PendingInode`. A change therefore takes the commit lock, which waits for the commit. If the
//! file has been created by then, the caller sends an ordinary request instead.

use std::sync::Arc;

use dfs_types::{
    ErrorCode, InodeId,
    commit::{FileCommit, NameReservation, NewInode, NewLink},
};

use super::{ClusterFile, new_inode::PendingInode, state::OpenFileState};
use crate::{
    Error,
    connection::meta_client::Retry,
    coordination::reservation::{Reservation, ReserveMode, ReserveOutcome},
    data::write::send_commit,
    state::session::Session,
};

/// A file that was not created when its commit lock was taken, and that this client cannot create
/// before the lock is released. Another client that has opened the same new name shares the
/// reservation, and can still create the file. A concurrent read may notice that, so the
/// [`PendingInode`] may be gone at any time.
pub(super) struct UncreatedFile<'a> {
    file: &'a ClusterFile,
    _commit_guard: tokio::sync::MutexGuard<'a, ()>,
}

impl<'a> UncreatedFile<'a> {
    /// Waits for a commit that is in flight or in the write-behind log. Returns `None` if the file
    /// is created.
    pub(super) async fn lock(file: &'a ClusterFile) -> Result<Option<Self>, Error> {
        if file.is_created() {
            return Ok(None);
        }
        let lock = async {
            loop {
                let guard = file.commit_lock().lock().await;
                if !file.is_logged() {
                    return Ok(guard);
                }
                // The write-behind log needs the lock to send the commit.
                drop(guard);
                file.meta().drain_log().await?;
            }
        };
        let commit_guard = file.state().within_deadline("change", lock).await?;
        Ok((!file.is_created()).then_some(Self {
            file,
            _commit_guard: commit_guard,
        }))
    }

    /// Applies `change` and returns its result, unless `file` is created.
    pub(super) async fn change<T>(
        file: &'a ClusterFile,
        change: impl FnOnce(&mut PendingInode) -> T,
    ) -> Result<Option<T>, Error> {
        let _uncreated = Self::lock(file).await?;
        Ok(file.layers().pending_inode().map(change))
    }

    /// See [`ClusterFile::set_name`].
    pub(super) async fn set_name(&self, parent: InodeId, name: &[u8]) -> Result<bool, Error> {
        let state = self.file.state();
        state.ensure_session().await?;
        let session = state.meta().session().await?;
        let attr = state.lock_checked()?.attr();
        let request = NameReservation {
            parent,
            name: name.to_vec(),
            ino: attr.ino,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            umask: 0,
            access_acl: Vec::new(),
        };
        let outcome =
            Reservation::request(state.meta(), &session, request, ReserveMode::Exclusive).await?;
        let ReserveOutcome::Reserved(reservation) = outcome else {
            return Err(Error::rejected(
                ErrorCode::AlreadyExists,
                format!("name inode {}", attr.ino),
            ));
        };
        let grants = state.meta().sessions().space();
        state.lock_checked()?.set_name(reservation, grants)
    }

    /// See [`ClusterFile::drop_name`].
    pub(super) async fn drop_name(file: &'a ClusterFile) -> Result<bool, Error> {
        let state = file.state();
        if unlinked_creation(state).is_some() {
            state.meta().drain_log().await?;
        }
        let Some(uncreated) = Self::lock(file).await? else {
            return Ok(false);
        };
        // Other clients may have opened the same new name, and share the reservation and its inode
        // number. Creating the inode without a name ends the reservation for them too. Otherwise
        // their commit would bring the removed name back.
        if let Some((session, commit)) = unlinked_creation(state) {
            let committed =
                send_commit(state.meta(), &session, commit, Retry::UntilDeadline).await?;
            if committed.attr.nlink > 0 {
                drop(uncreated);
                file.refresh().await?;
                return Ok(false);
            }
        }
        if let Some(pending) = state.lock().pending_inode() {
            pending.drop_name();
        }
        Ok(true)
    }
}

/// Returns a commit that creates this file empty and unlinked, and the session for it, if the file
/// has a reserved name.
fn unlinked_creation(state: &OpenFileState) -> Option<(Arc<Session>, FileCommit)> {
    let mut layers = state.lock_checked().ok()?;
    let pending = layers.pending_inode()?;
    let session = pending.reserving_session()?.clone();
    let inode = NewInode {
        link: NewLink::None,
        ..pending.inode().clone()
    };
    let commit = FileCommit {
        create: Some(inode),
        ..FileCommit::new(state.ino())
    };
    Some((session, commit))
}
