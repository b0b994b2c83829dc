//! Runs the jobs in which the metadata leader has this node compute new chunks from existing ones:
//! compactions, which defragment a range of a file, and stripe jobs, which do erasure coding.
//!
//! The results go to the leader in heartbeats. Nothing is persisted: if a result is lost, no file
//! references the new chunks, and the leader plans the job again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_proto::{
    status::RpcError,
    v1::{self, derivation_result::Outcome},
};
use dfs_rpc::leader::LeaderClient;
use dfs_types::ErrorCode;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::{compact, stripe};
use crate::service::write_path::WritePath;

/// Maximum number of running jobs and unreported results. The leader assigns fewer, and the memory
/// budget decides how many run at once.
const JOBS_MAX: usize = 64;

enum DerivationState {
    Running,
    Finished(Outcome),
}

/// Runs the jobs, and keeps their results until a heartbeat has delivered them. A job beyond
/// `JOBS_MAX` is silently dropped. The leader notices that the heartbeats do not list that job, and
/// cancels it.
pub(crate) struct DerivationRunner {
    writes: Arc<WritePath>,
    meta: Arc<LeaderClient>,
    jobs: Arc<Mutex<BTreeMap<u64, DerivationState>>>,
}

impl DerivationRunner {
    pub(crate) fn new(writes: Arc<WritePath>, meta: Arc<LeaderClient>) -> Self {
        Self {
            writes,
            meta,
            jobs: Arc::default(),
        }
    }

    pub(crate) fn submit_compaction(&self, job: v1::CompactionJob) {
        let writes = Arc::clone(&self.writes);
        let meta = Arc::clone(&self.meta);
        self.start("compaction", job.job_id, job.lease_ms, async move {
            let chunk = compact::run(&writes, &meta, job).await?;
            Ok(Outcome::Chunk((&chunk).into()))
        });
    }

    pub(crate) fn submit_stripe_job(&self, job: v1::StripeJob) {
        let writes = Arc::clone(&self.writes);
        let meta = Arc::clone(&self.meta);
        self.start("stripe", job.job_id, job.lease_ms, async move {
            stripe::run(&writes, &meta, job).await.map(Outcome::Stripe)
        });
    }

    fn start(
        &self,
        kind: &'static str,
        id: u64,
        lease_ms: u64,
        work: impl Future<Output = Result<Outcome, RpcError>> + Send + 'static,
    ) {
        {
            let mut jobs = self.jobs.lock();
            if jobs.len() >= JOBS_MAX || jobs.contains_key(&id) {
                return;
            }
            jobs.insert(id, DerivationState::Running);
        }
        let node = Arc::clone(self.writes.node());
        let jobs = Arc::clone(&self.jobs);
        let span = tracing::error_span!(parent: None, "job", kind, id);
        self.writes.node().tasks().spawn_job(span, async move {
            let expired = |_| Err(RpcError::new(ErrorCode::TimedOut, "the job timed out"));
            let result = timeout(Duration::from_millis(lease_ms), work).await;
            let outcome = result.unwrap_or_else(expired).unwrap_or_else(|error| {
                tracing::info!(%error, "job failed");
                Outcome::Error(error.into())
            });
            jobs.lock().insert(id, DerivationState::Finished(outcome));
            node.changes().wake();
        });
    }

    /// Adds the running jobs and the results to a heartbeat.
    pub(crate) fn report(&self, heartbeat: &mut v1::HeartbeatRequest) {
        for (id, state) in self.jobs.lock().iter() {
            match state {
                DerivationState::Running => heartbeat.deriving.push(*id),
                DerivationState::Finished(outcome) => {
                    heartbeat.derived.push(v1::DerivationResult {
                        job_id: *id,
                        outcome: Some(outcome.clone()),
                    });
                }
            }
        }
    }

    /// Forgets the results in a heartbeat to which the leader has responded.
    pub(crate) fn acknowledge(&self, heartbeat: &v1::HeartbeatRequest) {
        let mut jobs = self.jobs.lock();
        for result in &heartbeat.derived {
            jobs.remove(&result.job_id);
        }
    }
}
