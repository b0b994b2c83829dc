//! Exactly-once mutations.
//!
//! Each mutation runs in its own task, so that a cancelled caller does not leave a sequence number
//! unresolved. The task retries with the same number until it gets a response or the deadline
//! expires.

use std::{sync::Arc, time::Duration};

use dfs_common::{ErrorCode, FileId};
use dfs_daemon::clock::boot_now_ns;
use dfs_proto::{
    status::RpcError,
    v1::{MutateRequest, MutateResponse, mutate_request::Op},
};
use dfs_rpc::request_id;
use tokio::time::Instant;

use super::{Failed, MetaClient, Session, metadata, write_lease::requested_lease};
use crate::{Error, cancellation};

/// Returns whether `op` could destroy data that was written after its caller gave up.
fn is_destructive(op: &Op) -> bool {
    matches!(op, Op::Unlink(_) | Op::Rmdir(_) | Op::Rename(_))
}

impl MetaClient {
    /// Runs a mutation that needs no write lease. If the session expired before the mutation was
    /// applied, retries it in a new session.
    pub(crate) async fn mutate(
        self: &Arc<Self>,
        operation: String,
        op: Op,
    ) -> Result<(Arc<Session>, MutateResponse), Error> {
        let cluster = self.clone();
        self.in_background(async move { cluster.mutate_in_any(&operation, op).await })
            .await
    }

    pub(super) async fn mutate_in_any(
        self: &Arc<Self>,
        operation: &str,
        op: Op,
    ) -> Result<(Arc<Session>, MutateResponse), Error> {
        for last in [false, true] {
            let session = self.session().await?;
            match self.mutate_once(&session, operation, op.clone()).await {
                Ok(response) => return Ok((session, response)),
                Err(failed) => {
                    let ended = failed.error.code == ErrorCode::SessionExpired;
                    if !ended || failed.ambiguous || last {
                        return Err(failed.error);
                    }
                }
            }
        }
        Err(Error::new(
            ErrorCode::SessionExpired,
            format!("{operation}: the session ended twice"),
        ))
    }

    /// Runs a mutation in `session`, which holds the write lease that `op` refers to.
    pub(crate) async fn mutate_in(
        self: &Arc<Self>,
        session: &Arc<Session>,
        operation: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        self.mutate_within(self.options.deadline, session, operation, op)
            .await
    }

    /// Like [`Self::mutate_in`], but with `limit` instead of the configured deadline.
    pub(crate) async fn mutate_within(
        self: &Arc<Self>,
        limit: Duration,
        session: &Arc<Session>,
        operation: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        let cluster = self.clone();
        let session = session.clone();
        let deadline = Instant::now() + limit;
        let work = async move {
            cluster
                .mutate_until(deadline, &session, &operation, op)
                .await
        };
        self.in_background(async move { work.await.map_err(|failed| failed.error) })
            .await
    }

    pub(super) async fn in_background<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        match self
            .tasks
            .spawn(request_id::propagate(cancellation::inherit(work)))
            .await
        {
            Ok(outcome) => outcome,
            Err(error) => Err(Error::new(
                ErrorCode::Internal,
                format!("a mutation's task failed: {error}"),
            )),
        }
    }

    pub(super) async fn mutate_once(
        self: &Arc<Self>,
        session: &Arc<Session>,
        operation: &str,
        op: Op,
    ) -> Result<MutateResponse, Failed> {
        self.mutate_until(
            Instant::now() + self.options.deadline,
            session,
            operation,
            op,
        )
        .await
    }

    async fn mutate_until(
        self: &Arc<Self>,
        deadline: Instant,
        session: &Arc<Session>,
        operation: &str,
        op: Op,
    ) -> Result<MutateResponse, Failed> {
        let waiting = async {
            let permit = self.mutations.clone().acquire_owned().await;
            (permit, session.request_ids.next().await)
        };
        let Ok((_permit, seq)) = tokio::time::timeout_at(deadline, waiting).await else {
            let message = format!("{operation}: too many mutations are waiting for an answer");
            return Err(Failed {
                error: Error::new(ErrorCode::TimedOut, message),
                ambiguous: false,
            });
        };
        let opening = requested_lease(&op);
        opening
            .into_iter()
            .for_each(|file_id| self.checkpoint.add_lease(file_id));
        let request = MutateRequest {
            session_id: session.id.0,
            seq: seq.number,
            acked: session.request_ids.acked(),
            op: Some(op),
        };
        let name = || operation.to_owned();
        let sent_ns = boot_now_ns();
        let attempt = |channel, request: MutateRequest| async move {
            if request.op.as_ref().is_some_and(is_destructive) && cancellation::is_cancelled() {
                return Err(RpcError::new(
                    ErrorCode::NotPermitted,
                    "the caller has cancelled the operation",
                )
                .into());
            }
            metadata(channel).mutate(request).await
        };
        let response = self.call_until(deadline, &name, request, attempt).await;
        if let Ok(response) = &response {
            self.clock.observe(sent_ns, response.now_ns);
        }
        if let Err(failed) = &response
            && failed.error.code == ErrorCode::SessionExpired
        {
            self.session_lost(session);
        }
        if let Some(file_id) = opening {
            self.finish_lease_request(session, file_id, seq.number, &response);
        }
        response
    }

    fn finish_lease_request(
        self: &Arc<Self>,
        session: &Arc<Session>,
        requested: FileId,
        seq: u64,
        response: &Result<MutateResponse, Failed>,
    ) {
        match response {
            Ok(response) => {
                let granted = FileId::from_slice(&response.file_id);
                // No lease was acquired because the file already existed.
                if granted != Some(requested) {
                    self.checkpoint.remove_lease(requested);
                    granted
                        .into_iter()
                        .for_each(|file_id| self.checkpoint.add_lease(file_id));
                }
            }
            Err(failed) if failed.ambiguous => self.release_lease_after(session, requested, seq),
            Err(_) => self.checkpoint.remove_lease(requested),
        }
    }
}
