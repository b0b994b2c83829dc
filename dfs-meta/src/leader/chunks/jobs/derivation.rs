//! The handling of results that compactions and stripe jobs share. Both kinds of job are
//! *derivations*: a storage node computes new chunks from existing chunks, and reports the result
//! in a heartbeat.
//!
//! A derived chunk replaces data whose checksum the client computed, so nothing would detect a node
//! that derives wrong bytes. A second node, the *verifier*, therefore repeats the computation of
//! the *writer*, and the chunk is committed only if both nodes report the same hash. A job has no
//! verifier in the cases that `spec` describes.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_fsm::MetaState;
use dfs_proto::{status::RpcError, v1::NodeObjection};
use dfs_types::{ChunkRef, ErrorCode, NodeId};
use parking_lot::Mutex;

use super::{
    JobDispatcher,
    spec::JobSpec,
    table::{Job, JobOutcome},
};

/// How long a disagreement about a new chunk is reported.
const MISMATCH_LIFETIME: Duration = Duration::from_secs(86_400);

/// The compactions and stripe jobs of a storage node, according to its heartbeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct DerivationReport {
    /// Ids of the running jobs.
    pub(crate) running: Vec<u64>,
    /// Ids of the finished jobs, each with its result.
    pub(crate) finished: Vec<(u64, Result<DerivedChunks, RpcError>)>,
}

/// What a node has written or verified.
#[derive(Clone, Debug)]
pub(crate) enum DerivedChunks {
    Compacted(ChunkRef),
    /// The SHA-256 of each parity chunk, if the job has computed new parity.
    Stripe(Vec<[u8; 32]>),
}

/// The next step of a job after its result has been accepted.
pub(crate) enum NextStep {
    /// The job continues on its verifier, with this specification.
    Verify(JobSpec),
    /// The result is in the replicated state.
    Finish,
}

/// A job whose result is being applied. Dropping this guard ends the job or passes it to its
/// verifier, so that the job does not stay in the table if the heartbeat handler is cancelled.
///
/// After such a cancellation, the job's command may still be in flight while its new chunks look
/// like orphans. That is safe, because the command precedes any deletion of these chunks in the
/// Raft log.
pub(crate) struct AcceptedJob<'a> {
    jobs: &'a JobDispatcher,
    job: Job,
    next: Result<NextStep, RpcError>,
}

impl<'a> AcceptedJob<'a> {
    /// Returns `None` unless `node` is running the job `id`.
    pub(crate) fn accept(jobs: &'a JobDispatcher, node: NodeId, id: u64) -> Option<Self> {
        let job = jobs.table().accept_result(node, id, Instant::now())?;
        let message = "the heartbeat with the result was cancelled";
        Some(Self {
            jobs,
            job,
            next: Err(RpcError::new(ErrorCode::Indeterminate, message)),
        })
    }

    pub(crate) fn job(&self) -> &Job {
        &self.job
    }

    /// Ends the job, or passes it to its verifier.
    pub(crate) fn conclude(mut self, next: Result<NextStep, RpcError>) {
        self.next = next;
    }
}

impl Drop for AcceptedJob<'_> {
    fn drop(&mut self) {
        let Self { jobs, job, next } = self;
        let now = Instant::now();
        let outcome = match std::mem::replace(next, Ok(NextStep::Finish)) {
            Ok(NextStep::Verify(spec)) => {
                jobs.table().begin_verification(job.chunk(), spec, now);
                return jobs.notify_planned();
            }
            Ok(NextStep::Finish) => JobOutcome::Succeeded,
            Err(error) => JobOutcome::Failed(error),
        };
        jobs.table().finish(job.chunk(), job.id(), outcome, now);
    }
}

/// Returns the error for a result that does not match the specification of its job.
pub(crate) fn unexpected_result() -> RpcError {
    RpcError::new(
        ErrorCode::InvalidArgument,
        "the result does not belong to the job",
    )
}

/// For each node, when it last derived a different hash than the other node of a job, and which
/// node that was.
#[derive(Debug, Default)]
pub(crate) struct MismatchLog(Mutex<BTreeMap<NodeId, (Instant, NodeId)>>);

impl MismatchLog {
    /// Records a disagreement, and returns the error with which its job fails.
    pub(crate) fn record(&self, writer: NodeId, verifier: NodeId) -> RpcError {
        tracing::warn!(
            %writer,
            %verifier,
            "two storage nodes have derived different chunks from the same data, so the result is \
             discarded; check both for faulty memory or a compromise"
        );
        let now = Instant::now();
        let entries = [(writer, (now, verifier)), (verifier, (now, writer))];
        self.0.lock().extend(entries);
        RpcError::new(
            ErrorCode::Corrupt,
            "the verifier has derived another SHA-256",
        )
    }

    /// Returns the cluster's storage nodes that have recently disagreed about a new chunk.
    pub(crate) fn recent(&self, metadata: &MetaState) -> Vec<NodeObjection> {
        let name_of = |id| {
            metadata
                .cluster()
                .node(id)
                .filter(|node| node.is_member())
                .map(|node| &node.name)
        };
        let mut mismatches = self.0.lock();
        mismatches.retain(|_, (at, _)| at.elapsed() < MISMATCH_LIFETIME);
        mismatches
            .iter()
            .filter_map(|(node, (_, other))| {
                Some(NodeObjection {
                    name: name_of(*node)?.clone(),
                    evidence: format!(
                        "and {} have computed different parity or compacted chunks from the same data",
                        name_of(*other)?
                    ),
                })
            })
            .collect()
    }
}
