//! Pending versions: makes sure that each one ends when nobody writes it any more.
//!
//! The cluster keeps a pending version, and the name reserved for a new file, until the version or its session ends.
//! The session of a mount may last for months, and an abandoned version would show up there as an empty file.
//!
//! | event                                      | what happens to the version                                |
//! |--------------------------------------------|------------------------------------------------------------|
//! | the answer to its opening is lost          | it is ended: its id is known, because this client chose it |
//! | the caller is gone when the answer arrives | it is ended when [`Opened`] is dropped                     |
//! | the answer to its end is lost              | it is ended again, until there is an answer or no session  |
//! | this process dies                          | the next process ends it, see `handover`                   |

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ErrorCode, FileId};
use dfs_proto::{
    convert,
    v1::{self, MutateResponse, mutate_request::Op},
};

use super::{Cluster, Session};
use crate::Error;

/// Pending versions that are ended at the same time. After a long outage there may be many, and they must not delay
/// programs that wait for an answer.
pub(super) const ENDINGS_MAX: usize = 8;
/// Pause after an attempt without an answer, which has already taken a whole deadline.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The pending version that an operation has just opened, if any. Dropping this ends the version.
pub(crate) struct Opened {
    cluster: Arc<Cluster>,
    session: Arc<Session>,
    file_id: Option<FileId>,
}

impl Opened {
    /// Hands the version to a writer, which has to end it. `None` if the operation opened no version.
    pub(crate) fn claim(mut self) -> (Arc<Session>, Option<FileId>) {
        (self.session.clone(), self.file_id.take())
    }

    /// Like [`Self::claim`], for operations that always open a version.
    pub(crate) fn claim_one(self) -> Result<(Arc<Session>, FileId), Error> {
        let (session, file_id) = self.claim();
        let none = || {
            Error::new(
                ErrorCode::Internal,
                "a version was opened, and the answer does not name it",
            )
        };
        Ok((session, file_id.ok_or_else(none)?))
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        if let Some(file_id) = self.file_id.take() {
            self.cluster.abandon(&self.session, file_id);
        }
    }
}

/// The id of the pending version that an operation opens. It is derived from a random draw of this client.
pub(super) fn drawn(op: &Op) -> Option<FileId> {
    let draw = match op {
        Op::Create(create) => &create.draw,
        Op::OpenWrite(open) => &open.draw,
        _ => return None,
    };
    Some(FileId::drawn(draw[..].try_into().ok()?))
}

impl Cluster {
    /// Runs an operation that opens a pending version, in `session` or else in the current one. `op` gets the random
    /// draw from which the id of the version is derived.
    pub(crate) async fn open_pending(
        self: &Arc<Self>,
        session: Option<&Arc<Session>>,
        what: String,
        op: impl FnOnce(Bytes) -> Op,
    ) -> Result<(MutateResponse, Opened), Error> {
        let cluster = self.clone();
        let session = session.cloned();
        let op = op(Bytes::copy_from_slice(&rand::random::<[u8; FileId::LEN]>()));
        self.in_background(async move {
            let (session, answer) = match session {
                Some(session) => {
                    let answer = cluster
                        .mutate_once(&session, &what, op)
                        .await
                        .map_err(|failed| failed.error)?;
                    (session, answer)
                }
                None => cluster.mutate_in_any(&what, op).await?,
            };
            // There is no id if `Create` found an existing file.
            let file_id = if answer.file_id.is_empty() {
                None
            } else {
                Some(convert::file_id(&answer.file_id)?)
            };
            Ok((
                answer,
                Opened {
                    cluster,
                    session,
                    file_id,
                },
            ))
        })
        .await
    }

    /// Ends a pending version in the background.
    pub(crate) fn abandon(self: &Arc<Self>, session: &Arc<Session>, file_id: FileId) {
        // Without a runtime the process is exiting, and the end of the session will end the version.
        if !session.is_lost()
            && tokio::runtime::Handle::try_current().is_ok()
            && !self.stop.is_cancelled()
        {
            self.end_pending(session, file_id, 0);
        }
    }

    /// Ends a pending version in the background, once the mutation with number `opening` can no longer take effect,
    /// because all numbers up to it are closed.
    pub(super) fn end_pending(
        self: &Arc<Self>,
        session: &Arc<Session>,
        file_id: FileId,
        opening: u64,
    ) {
        let cluster = self.clone();
        let session = session.clone();
        let ending = async move {
            session.seqs.passed(opening).await;
            let what = format!("ending pending version {file_id}");
            let abort = v1::AbortFile {
                file_id: convert::id_bytes(file_id.as_bytes()),
                keep_chunks: false,
            };
            let mut turn = None;
            loop {
                let outcome = cluster
                    .mutate_in(&session, what.clone(), Op::AbortFile(abort.clone()))
                    .await;
                match outcome {
                    Ok(_) => return cluster.ledger.remove_pending(file_id),
                    // The previous process had ended it already, and died before it could record that.
                    Err(error) if error.code == ErrorCode::NotFound => {
                        return cluster.ledger.remove_pending(file_id);
                    }
                    Err(error) if error.code.is_retryable() => {
                        tracing::debug!(%error, "trying again");
                        drop(turn);
                        tokio::time::sleep(RETRY_PAUSE).await;
                        turn = Some(cluster.endings.acquire().await);
                    }
                    Err(error) => return tracing::debug!(%error, "left to the end of the session"),
                }
            }
        };
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = ending => {}
                () = stop.cancelled() => {}
            }
        });
    }
}
