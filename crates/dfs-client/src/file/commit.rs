//! Commits one or more files: stores their dirty data, and has the leader apply their changes.
//! Files whose changes belong to the same session share one request.
//!
//! 1. Wait for the write-behind log, whose earlier changes the commit must follow.
//! 2. Take the commit locks.
//! 3. For each file, take the dirty changes under the write lock, and wait until their chunks are
//!    stored. Writes continue meanwhile, in a new dirty layer.
//! 4. Send the commits. Repeat those whose chunks are no longer safe; see [`resubmit`].
//! 5. Merge each result into the committed layer, or fail the file.
//!
//! A caller that is cancelled before step 3 has changed nothing. From there on, the commit runs to
//! completion without its caller, because its changes would otherwise stay in the committing layer
//! with an unknown outcome.

use std::{collections::BTreeMap, sync::Arc};

use dfs_os::failpoint::{self, Failpoint};
use dfs_types::{
    ErrorCode,
    commit::{CommitPrecondition, FileCommit},
};
use futures::{StreamExt as _, stream};
use tokio::sync::OwnedMutexGuard;

use super::{
    ClusterFile, CommitMode, CommitOutcome, FileContext, changes::SealedChunk, resubmit,
    state::OpenFileState, transaction::UploadGroup,
};
use crate::{
    Error,
    base::tasks::run_to_completion,
    connection::meta_client::Retry,
    data::write::{CommitProgress, Committed, send_commits},
};

/// Number of files of a batch whose last chunks are uploaded concurrently.
const BATCH_UPLOADS_MAX: usize = 64;

/// The commit of one file of a batch, whose chunks are stored.
struct PreparedCommit {
    /// Position of the file in the batch.
    index: usize,
    uploads: Arc<UploadGroup>,
    commit: FileCommit,
}

/// See [`Client::commit_files`](crate::Client::commit_files).
pub(crate) async fn commit_files(
    context: &Arc<FileContext>,
    files: &[ClusterFile],
    mode: CommitMode,
) -> Vec<Result<CommitOutcome, Error>> {
    // A file may be listed twice.
    let mut index_by_serial = BTreeMap::new();
    let mut distinct = Vec::new();
    for file in files {
        index_by_serial.entry(file.serial()).or_insert_with(|| {
            distinct.push(file.clone());
            distinct.len() - 1
        });
        if !mode.waits_for_append() {
            file.complete_append();
        }
    }
    let commit = async {
        let batch = CommitBatch::lock(context, distinct, &index_by_serial).await;
        run_to_completion(context.meta().tasks(), batch.commit_and_report_stalls(mode)).await
    };
    let results = match mode {
        CommitMode::Foreground | CommitMode::BetweenAppends => {
            let is_advancing = || files.iter().any(ClusterFile::is_commit_advancing);
            let depends_on = |ino, _| files.iter().any(|file| file.state().ino() == ino);
            context
                .writer()
                .within_deadline(commit, is_advancing, depends_on)
                .await
        }
        CommitMode::Background | CommitMode::Periodic => Ok(commit.await),
    };
    files
        .iter()
        .map(|file| match &results {
            Ok(results) => results[index_by_serial[&file.serial()]].clone(),
            Err(error) => Err(file.state().stalled("commit", error)),
        })
        .collect()
}

/// Distinct files whose commit locks are held, and none of which is in the write-behind log.
struct CommitBatch {
    _commit_guards: Vec<OwnedMutexGuard<()>>,
    files: Vec<ClusterFile>,
    context: Arc<FileContext>,
}

impl CommitBatch {
    /// Locks `files` in the order of their serial numbers, so that two batches cannot deadlock.
    async fn lock(
        context: &Arc<FileContext>,
        files: Vec<ClusterFile>,
        index_by_serial: &BTreeMap<u64, usize>,
    ) -> Self {
        // The write-behind log takes the commit lock of a file to send it, so waiting for the log
        // under these locks would deadlock. A file may enter the log after the wait and before its
        // lock is taken. The locks are then released, and the wait is repeated.
        loop {
            let log = context.meta().log();
            log.wait_for(log.end()).await;
            let mut guards = Vec::with_capacity(files.len());
            for index in index_by_serial.values() {
                guards.push(files[*index].commit_lock().clone().lock_owned().await);
            }
            if !files.iter().any(ClusterFile::is_logged) {
                return Self {
                    _commit_guards: guards,
                    files,
                    context: context.clone(),
                };
            }
        }
    }

    /// Runs [`Self::commit`]. Its caller may have timed out long ago, so the cluster's health
    /// checks are told while the commit has made no progress for a whole deadline.
    async fn commit_and_report_stalls(self, mode: CommitMode) -> Vec<Result<CommitOutcome, Error>> {
        let meta = self.context.meta();
        let mut commit = std::pin::pin!(self.commit(mode));
        let mut stall = None;
        loop {
            let mut timeout = self.context.writer().stall_timeout(meta.options().deadline);
            match timeout.wait(&mut commit).await {
                Ok(results) => return results,
                Err(_) if self.files.iter().any(ClusterFile::is_commit_advancing) => stall = None,
                Err(_) => {
                    stall.get_or_insert_with(|| meta.health().record_stalled_commit());
                }
            }
        }
    }

    /// Returns a result for each file.
    async fn commit(&self, mode: CommitMode) -> Vec<Result<CommitOutcome, Error>> {
        let files = &self.files;
        let uploaded: Vec<_> = stream::iter(files.clone())
            .map(|file| upload_changes(file, mode))
            .buffered(BATCH_UPLOADS_MAX)
            .collect()
            .await;

        let mut results = Vec::with_capacity(files.len());
        let mut prepared = Vec::new();
        for (index, (file, uploads)) in files.iter().zip(uploaded).enumerate() {
            let result = uploads.and_then(|uploads| {
                let mut layers = file.state().lock_checked()?;
                if let Some(uploads) = uploads {
                    prepared.push(PreparedCommit {
                        index,
                        uploads,
                        commit: layers.send_commit()?,
                    });
                }
                Ok(CommitOutcome {
                    attr: layers.committed_attr().clone(),
                    parent: None,
                    intervened: false,
                })
            });
            if result.is_err() {
                // The file may have failed only now, with tasks that wait for this commit.
                file.state().notify_changed();
            }
            results.push(result);
        }
        for batch in prepared.chunk_by(|a, b| Arc::ptr_eq(a.uploads.session(), b.uploads.session()))
        {
            let progress = Arc::<CommitProgress>::default();
            for prepared in batch {
                prepared.uploads.set_progress(Arc::clone(&progress));
            }
            let responses = self.send(batch, &progress).await;
            for (prepared, response) in batch.iter().zip(responses) {
                results[prepared.index] = self.finish(prepared, response, &progress).await;
            }
        }
        results
    }

    /// Sends a non-empty batch of commits of one session, and returns a result for each.
    async fn send(
        &self,
        batch: &[PreparedCommit],
        progress: &CommitProgress,
    ) -> Vec<Result<Committed, Error>> {
        let session = batch[0].uploads.session();
        if session.is_lost() {
            let error = Error::rejected(ErrorCode::SessionExpired, "commit files");
            return vec![Err(error); batch.len()];
        }
        failpoint::hit(Failpoint::CommitChunksStored);
        let commits = batch
            .iter()
            .map(|prepared| prepared.commit.clone())
            .collect();
        let all_discarded = async {
            for prepared in batch {
                prepared.uploads.cancelled().await;
            }
        };
        let meta = self.context.meta();
        let responses = tokio::select! {
            biased;
            responses = send_commits(meta, session, commits, Retry::Forever, progress) => responses,
            () = all_discarded => {
                let discarded = batch.iter().map(|prepared| prepared.commit.ino);
                discarded.map(|ino| Err(Error::ChangesDiscarded { ino })).collect()
            }
        };
        if responses.iter().any(Result::is_ok) {
            failpoint::hit(Failpoint::CommitAcknowledged);
        }
        responses
    }

    /// Applies the `response` to one commit to its file, after repeating the commit if its session
    /// has expired or a storage node has been removed.
    async fn finish(
        &self,
        prepared: &PreparedCommit,
        mut response: Result<Committed, Error>,
        progress: &CommitProgress,
    ) -> Result<CommitOutcome, Error> {
        let state = self.files[prepared.index].state();
        let mut commit = prepared.commit.clone();
        while let Err(error) = &response
            && prepared.uploads.wait_for_room(error).await
        {
            let batch = std::slice::from_ref(prepared);
            response = self.send(batch, progress).await.remove(0);
        }
        if let Err(error) = &response
            && matches!(
                error.code(),
                ErrorCode::SessionExpired | ErrorCode::ChunkMissing
            )
        {
            let session = prepared.uploads.session();
            let resubmit = Box::pin(resubmit::resubmit(
                state,
                session,
                &mut commit,
                error,
                progress,
            ));
            response = tokio::select! {
                biased;
                response = resubmit => response,
                () = prepared.uploads.cancelled() => Err(Error::ChangesDiscarded { ino: state.ino() }),
            };
        }
        // This client reserved the name without a request, under an exclusive lease on the
        // directory. The precondition shows that the lease has timed out, and that another client
        // has changed the directory since.
        if let (Err(error), Some(CommitPrecondition::Claimed(_))) =
            (&response, &commit.precondition)
            && matches!(
                error.code(),
                ErrorCode::PreconditionFailed | ErrorCode::AlreadyExists
            )
        {
            response = Err(Error::NameLost { ino: state.ino() });
        }
        let result = state.lock().finish_commit(commit, response);
        state.notify_changed();
        result
    }
}

/// Takes the changes for a commit and waits until their chunks are stored. Returns `None` if the
/// file is clean.
async fn upload_changes(
    file: ClusterFile,
    mode: CommitMode,
) -> Result<Option<Arc<UploadGroup>>, Error> {
    let state = file.state();
    let guard = file.write_lock().lock_between_records(state, mode).await;
    let begun = state.lock_checked()?.begin_commit(state.context());
    drop(guard);
    upload_begun(state, begun).await
}

/// Waits until the chunks of a commit that has just begun are stored.
pub(super) async fn upload_begun(
    state: &OpenFileState,
    begun: Option<(Arc<UploadGroup>, Option<SealedChunk>)>,
) -> Result<Option<Arc<UploadGroup>>, Error> {
    let Some((uploads, last_chunk)) = begun else {
        return Ok(None);
    };
    // The last chunk is uploaded on this task, so that committing a small file spawns no upload
    // task.
    if let Some(chunk) = last_chunk {
        let index = chunk.index;
        let subvolume = state.lock().subvolume();
        if let Some(result) = uploads.upload(chunk, subvolume).await {
            state.finish_upload(&uploads, index, result);
        }
    }
    state
        .wait_for(|layers| (!layers.is_commit_uploading()).then_some(()))
        .await?;
    Ok(Some(uploads))
}
