//! Write leases: ensures that each lease is released once it has no writer.
//!
//! The cluster keeps a write lease, and the name reserved for a new file, until the lease is
//! released or its session ends. A mount's session may last for months, and a leaked lease would
//! appear there as an empty file.
//!
//! | event                                        | handling                                             |
//! |----------------------------------------------|------------------------------------------------------|
//! | the response to the acquire request is lost  | released by id, which the client derives itself      |
//! | the caller is gone when the response arrives | released when [`LeaseGuard`] is dropped              |
//! | the response to the release request is lost  | retried until it succeeds or the session ends        |
//! | this process dies                            | released by the next process, see `session_resume`   |

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_common::{ErrorCode, FileId};
use dfs_proto::{
    convert,
    v1::{self, MutateResponse, mutate_request::Op},
};

use super::{MetaClient, Session};
use crate::Error;

/// Maximum number of concurrent release retries. Many can accumulate during an outage, and they
/// must not delay foreground requests.
pub(super) const RELEASES_MAX: usize = 8;
/// Delay after a release attempt that has used up its deadline.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The write lease that an operation acquired, if any. Dropping the guard releases the lease.
pub(crate) struct LeaseGuard {
    cluster: Arc<MetaClient>,
    session: Arc<Session>,
    file_id: Option<FileId>,
}

impl LeaseGuard {
    /// Passes ownership of the lease to the caller, which must release it. The id is `None` if the
    /// operation acquired no lease.
    pub(crate) fn claim(mut self) -> (Arc<Session>, Option<FileId>) {
        (self.session.clone(), self.file_id.take())
    }

    /// Like [`Self::claim`], for operations that always acquire a lease.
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

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        if let Some(file_id) = self.file_id.take() {
            self.cluster.release_lease(&self.session, file_id);
        }
    }
}

/// Returns the id of the write lease that `op` acquires, which is derived from the client's nonce.
pub(super) fn requested_lease(op: &Op) -> Option<FileId> {
    let nonce = match op {
        Op::Create(create) => &create.nonce,
        Op::OpenWrite(open) => &open.nonce,
        _ => return None,
    };
    Some(FileId::from_nonce(nonce[..].try_into().ok()?))
}

impl MetaClient {
    /// Runs an operation that acquires a write lease, in `session` or else in the current session.
    /// `op` receives the random nonce from which the lease id is derived.
    pub(crate) async fn acquire_lease(
        self: &Arc<Self>,
        session: Option<&Arc<Session>>,
        operation: String,
        op: impl FnOnce(Bytes) -> Op,
    ) -> Result<(MutateResponse, LeaseGuard), Error> {
        let cluster = self.clone();
        let session = session.cloned();
        let op = op(Bytes::copy_from_slice(&rand::random::<[u8; FileId::LEN]>()));
        self.in_background(async move {
            let (session, response) = match session {
                Some(session) => {
                    let response = cluster
                        .mutate_once(&session, &operation, op)
                        .await
                        .map_err(|failed| failed.error)?;
                    (session, response)
                }
                None => cluster.mutate_in_any(&operation, op).await?,
            };
            // There is no id if `Create` found an existing file.
            let file_id = if response.file_id.is_empty() {
                None
            } else {
                Some(convert::file_id(&response.file_id)?)
            };
            Ok((
                response,
                LeaseGuard {
                    cluster,
                    session,
                    file_id,
                },
            ))
        })
        .await
    }

    /// Releases a write lease in the background.
    pub(crate) fn release_lease(self: &Arc<Self>, session: &Arc<Session>, file_id: FileId) {
        // Without a runtime the process is exiting, and the lease expires with the session.
        if !session.is_lost()
            && tokio::runtime::Handle::try_current().is_ok()
            && !self.stop.is_cancelled()
        {
            self.release_lease_after(session, file_id, 0);
        }
    }

    /// Releases a write lease in the background. First waits until all sequence numbers up to
    /// `opening` are complete, so that the mutation that acquires the lease cannot be applied after
    /// the release.
    pub(super) fn release_lease_after(
        self: &Arc<Self>,
        session: &Arc<Session>,
        file_id: FileId,
        opening: u64,
    ) {
        let cluster = self.clone();
        let session = session.clone();
        let release = async move {
            session.request_ids.wait_acked(opening).await;
            let operation = format!("release write lease {file_id}");
            let abort = v1::AbortFile {
                file_id: convert::id_bytes(file_id.as_bytes()),
                keep_chunks: false,
            };
            let mut permit = None;
            loop {
                let outcome = cluster
                    .mutate_in(&session, operation.clone(), Op::AbortFile(abort.clone()))
                    .await;
                match outcome {
                    Ok(_) => return cluster.checkpoint.remove_lease(file_id),
                    // The previous process released the lease but died before checkpointing that.
                    Err(error) if error.code == ErrorCode::NotFound => {
                        return cluster.checkpoint.remove_lease(file_id);
                    }
                    Err(error) if error.code.is_retryable() => {
                        tracing::debug!(%error, "retrying the release of a write lease");
                        drop(permit);
                        tokio::time::sleep(RETRY_PAUSE).await;
                        permit = Some(cluster.lease_releases.acquire().await);
                    }
                    Err(error) => return tracing::debug!(%error, "write lease will be released when the session ends"),
                }
            }
        };
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                () = release => {}
                () = stop.cancelled() => {}
            }
        });
    }
}
