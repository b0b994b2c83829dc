//! Mutations, each with exactly one effect.
//!
//! A mutation runs in its own task, so that a caller who stops waiting does not leave a sequence number unresolved: the
//! task retries with the same number until there is an answer or the deadline has passed.

use std::{sync::Arc, time::Duration};

use dfs_common::{ErrorCode, FileId, clock::boot_now_ns};
use dfs_proto::{
    status::RpcError,
    v1::{MutateRequest, MutateResponse, mutate_request::Op},
};
use tokio::time::Instant;

use super::{Cluster, Failed, Session, metadata, pending::drawn};
use crate::{Error, cancellation};

/// Whether an operation can remove what was written after its program stopped waiting.
fn removes(op: &Op) -> bool {
    matches!(op, Op::Unlink(_) | Op::Rmdir(_) | Op::Rename(_))
}

impl Cluster {
    /// Runs a mutation that belongs to no pending version. If the session has ended before the mutation took effect, it
    /// is repeated in a new session.
    pub(crate) async fn mutate(
        self: &Arc<Self>,
        what: String,
        op: Op,
    ) -> Result<(Arc<Session>, MutateResponse), Error> {
        let cluster = self.clone();
        self.in_background(async move { cluster.mutate_in_any(&what, op).await })
            .await
    }

    pub(super) async fn mutate_in_any(
        self: &Arc<Self>,
        what: &str,
        op: Op,
    ) -> Result<(Arc<Session>, MutateResponse), Error> {
        for last in [false, true] {
            let session = self.session().await?;
            match self.mutate_once(&session, what, op.clone()).await {
                Ok(answer) => return Ok((session, answer)),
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
            format!("{what}: the session ended twice"),
        ))
    }

    /// Runs a mutation of a pending version, which exists only in `session`.
    pub(crate) async fn mutate_in(
        self: &Arc<Self>,
        session: &Arc<Session>,
        what: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        self.mutate_within(self.options.deadline, session, what, op)
            .await
    }

    /// Like [`Self::mutate_in`], with another time limit than that of the options.
    pub(crate) async fn mutate_within(
        self: &Arc<Self>,
        limit: Duration,
        session: &Arc<Session>,
        what: String,
        op: Op,
    ) -> Result<MutateResponse, Error> {
        let cluster = self.clone();
        let session = session.clone();
        let deadline = Instant::now() + limit;
        let work = async move { cluster.mutate_until(deadline, &session, &what, op).await };
        self.in_background(async move { work.await.map_err(|failed| failed.error) })
            .await
    }

    pub(super) async fn in_background<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        match self.tasks.spawn(cancellation::inherit(work)).await {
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
        what: &str,
        op: Op,
    ) -> Result<MutateResponse, Failed> {
        self.mutate_until(Instant::now() + self.options.deadline, session, what, op)
            .await
    }

    async fn mutate_until(
        self: &Arc<Self>,
        deadline: Instant,
        session: &Arc<Session>,
        what: &str,
        op: Op,
    ) -> Result<MutateResponse, Failed> {
        let waiting = async {
            let permit = self.mutations.clone().acquire_owned().await;
            (permit, session.seqs.next().await)
        };
        let Ok((_permit, seq)) = tokio::time::timeout_at(deadline, waiting).await else {
            let message = format!("{what}: too many mutations are waiting for an answer");
            return Err(Failed {
                error: Error::new(ErrorCode::TimedOut, message),
                ambiguous: false,
            });
        };
        let opening = drawn(&op);
        opening
            .into_iter()
            .for_each(|file_id| self.ledger.add_pending(file_id));
        let request = MutateRequest {
            session_id: session.id.0,
            seq: seq.number,
            acked: session.seqs.acked(),
            op: Some(op),
        };
        let name = || what.to_owned();
        let asked_ns = boot_now_ns();
        let attempt = |channel, request: MutateRequest| async move {
            if request.op.as_ref().is_some_and(removes) && cancellation::is_answered() {
                return Err(
                    RpcError::new(ErrorCode::NotPermitted, "nobody waits for it any more").into(),
                );
            }
            metadata(channel).mutate(request).await
        };
        let answer = self.call_until(deadline, &name, request, attempt).await;
        if let Ok(answer) = &answer {
            self.clock.learn(asked_ns, answer.now_ns);
        }
        if let Err(failed) = &answer
            && failed.error.code == ErrorCode::SessionExpired
        {
            self.session_lost(session);
        }
        if let Some(file_id) = opening {
            self.opening_ended(session, file_id, seq.number, &answer);
        }
        answer
    }

    fn opening_ended(
        self: &Arc<Self>,
        session: &Arc<Session>,
        drawn: FileId,
        seq: u64,
        answer: &Result<MutateResponse, Failed>,
    ) {
        match answer {
            Ok(answer) => {
                let made = FileId::from_slice(&answer.file_id);
                // The file existed already, or an older metadata node chose the id itself.
                if made != Some(drawn) {
                    self.ledger.remove_pending(drawn);
                    made.into_iter()
                        .for_each(|file_id| self.ledger.add_pending(file_id));
                }
            }
            Err(failed) if failed.ambiguous => self.end_pending(session, drawn, seq),
            Err(_) => self.ledger.remove_pending(drawn),
        }
    }
}
