//! The first commit of a file, as the write-behind log sends it.
//!
//! With the mount option `write_behind`, the client queues changes in an in-memory log, and sends
//! them to the leader in batches. close(2) of a new and small file then only appends the file to
//! that log, which makes it a *logged* file. The log later takes the file's changes as an ordinary
//! commit does, and sends them as part of a batch.

use std::sync::Arc;

use dfs_types::{
    Attr, InodeId,
    commit::{CommitPrecondition, FileCommit, NewLink},
};
use tokio::sync::OwnedMutexGuard;

use super::{
    ClusterFile, CommitOutcome, FileContext, commit::upload_begun, resubmit,
    transaction::UploadGroup,
};
use crate::{
    Error,
    connection::meta_client::Retry,
    data::write::{Committed, send_commit},
    state::session::Session,
};

/// A logged file whose changes have been taken and uploaded, or have failed. Dropping it takes the
/// file out of the log.
pub(crate) struct LoggedCommit {
    file: ClusterFile,
    /// The commit, with the uploads that pin its chunks.
    prepared: Result<(FileCommit, Arc<UploadGroup>), Error>,
    /// The bytes of file data that the log has counted for this file. They are released on drop.
    bytes: u64,
    _commit_guard: OwnedMutexGuard<()>,
}

impl LoggedCommit {
    /// Takes the changes of a logged file, and waits until its chunks are stored.
    pub(crate) async fn upload(file: ClusterFile) -> Self {
        let commit_guard = Arc::clone(file.commit_lock()).lock_owned().await;
        let write_guard = file.write_lock().lock().await;
        let (bytes, begun) = {
            let mut layers = file.layers();
            let bytes = layers.begin_sending();
            (
                bytes,
                layers
                    .check()
                    .map(|()| layers.begin_commit(file.state().context())),
            )
        };
        drop(write_guard);
        let prepare = async {
            let uploads = upload_begun(file.state(), begun?).await?;
            let uploads = uploads.ok_or(Error::ChangesDiscarded { ino: file.ino() })?;
            Ok((file.state().lock_checked()?.send_commit()?, uploads))
        };
        let prepared = prepare.await;
        Self {
            file,
            prepared,
            bytes,
            _commit_guard: commit_guard,
        }
    }

    /// Returns the current session, waiting through an outage of any length.
    pub(crate) async fn current_session(context: &FileContext) -> Result<Arc<Session>, Error> {
        context.retry_forever(|| context.meta().session()).await
    }

    /// Returns the commit, or why the file has failed.
    pub(crate) fn commit(&self) -> Result<&FileCommit, Error> {
        self.prepared
            .as_ref()
            .map(|(commit, _)| commit)
            .map_err(Error::clone)
    }

    /// Stores the chunks again if the session that has pinned them has expired.
    pub(crate) async fn revive(&mut self) {
        if self
            .prepared
            .as_ref()
            .is_ok_and(|(_, uploads)| uploads.session().is_lost())
        {
            self.store_again().await;
        }
    }

    /// Replaces the chunks with copies in the current session, on nodes that the leader chooses
    /// now.
    pub(crate) async fn store_again(&mut self) {
        let Ok((commit, uploads)) = &mut self.prepared else {
            return;
        };
        let subvolume = self.file.layers().subvolume();
        match resubmit::store_again(self.file.state().context(), commit, subvolume).await {
            Ok(copies) => {
                self.file.layers().continue_in(copies.session().clone());
                *uploads = copies;
            }
            Err(error) => self.prepared = Err(error),
        }
    }

    /// Ends a successful commit. `attr` has the file's new attributes. It is `None` if the commit
    /// was applied in an earlier session, and the attributes are then computed locally.
    pub(crate) fn finish(self, attr: Option<Attr>) -> Result<CommitOutcome, Error> {
        let attr = attr.unwrap_or_else(|| self.file.layers().expected_attr());
        self.end(Ok(Committed { attr, parent: None }))
    }

    /// Commits the file to the trash instead of its directory, as the entry `name` of the first of
    /// `dirs` that exists.
    pub(crate) async fn send_to_trash(
        mut self,
        dirs: [InodeId; 2],
        name: Vec<u8>,
    ) -> Result<CommitOutcome, Error> {
        if let Ok((
            FileCommit {
                create: Some(new), ..
            },
            _,
        )) = &mut self.prepared
        {
            new.name = name;
        }
        let [preferred, fallback] = dirs;
        let result = match self.commit_to_trash(preferred).await {
            Err(_) if preferred != fallback => self.commit_to_trash(fallback).await,
            result => result,
        };
        self.end(result)
    }

    async fn commit_to_trash(&mut self, dir: InodeId) -> Result<Committed, Error> {
        loop {
            self.revive().await;
            let (commit, uploads) = self.prepared.as_mut().map_err(|error| error.clone())?;
            commit.precondition = Some(CommitPrecondition::Uncreated);
            if let Some(new) = &mut commit.create {
                new.link = NewLink::Trash;
                new.parent = dir;
            }
            let session = uploads.session();
            match send_commit(self.file.meta(), session, commit.clone(), Retry::Forever).await {
                Err(_) if session.is_lost() && self.file.meta().keeps_retrying(Retry::Forever) => {}
                result => return result,
            }
        }
    }

    fn end(self, result: Result<Committed, Error>) -> Result<CommitOutcome, Error> {
        let commit = self
            .commit()
            .cloned()
            .unwrap_or_else(|_| FileCommit::new(self.file.ino()));
        let mut layers = self.file.layers();
        layers.leave_log();
        layers.finish_commit(commit, result)
    }
}

impl Drop for LoggedCommit {
    fn drop(&mut self) {
        self.file.layers().leave_log();
        self.file.meta().log().release(self.bytes);
        self.file.state().notify_changed();
    }
}
