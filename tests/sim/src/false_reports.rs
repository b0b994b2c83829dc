//! A storage node that lies to the leader. It runs the real code, but its heartbeats are changed.
//!
//! The node claims replicas that it lacks, denies replicas that it has, confirms verifications
//! without reading anything, compacts slices in the wrong order, computes parity from data in the
//! wrong order, and invents timeline positions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use dfs_proto::v1::{
    ChunkEntry, HeartbeatRequest, HeartbeatResponse, StripeAction, VerifiedReplica,
};
use dfs_storage::report::heartbeat::HeartbeatInterceptor;
use dfs_test_model::rng::Rng;
use parking_lot::Mutex;

use crate::run::Defect;

/// Decides which storage node lies. Clones share the state.
#[derive(Clone)]
pub(crate) struct FalseReports(Arc<Mutex<LiarState>>);

/// What the liar falsifies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Deception {
    /// Only the chunks that it derives in compactions and stripe jobs.
    DerivedChunks,
    /// Also its replicas, its verifications and its timeline position.
    Everything,
}

struct LiarState {
    rng: Rng,
    defect: Option<Defect>,
    /// Index of the process that lies, and what it falsifies.
    liar: Option<(usize, Deception)>,
    /// Replicas that any node has reported since the liar's last heartbeat.
    new_replicas: Vec<ChunkEntry>,
    /// Chunks that the liar was asked to verify.
    unverified: Vec<Bytes>,
    /// What any node has verified, by chunk id. The liar repeats it.
    verified: BTreeMap<Bytes, VerifiedReplica>,
    /// Upload ids of the compactions and stripes that the liar has falsified.
    forged_uploads: BTreeSet<Bytes>,
}

impl FalseReports {
    pub(crate) fn new(seed: u64, defect: Option<Defect>) -> Self {
        Self(Arc::new(Mutex::new(LiarState {
            rng: Rng::new(seed, 51),
            defect,
            liar: None,
            new_replicas: Vec::new(),
            unverified: Vec::new(),
            verified: BTreeMap::new(),
            forged_uploads: BTreeSet::new(),
        })))
    }

    /// Makes the process with the index `liar` lie, and all others tell the truth.
    pub(crate) fn set_liar(&self, liar: Option<(usize, Deception)>) {
        self.0.lock().liar = liar;
    }

    /// Returns the interceptor for the process with the index `process`.
    pub(crate) fn interceptor(&self, process: usize) -> Box<dyn HeartbeatInterceptor> {
        let reports = self.clone();
        Box::new(LyingInterceptor { process, reports })
    }
}

struct LyingInterceptor {
    process: usize,
    reports: FalseReports,
}

impl HeartbeatInterceptor for LyingInterceptor {
    fn on_request(&self, request: &mut HeartbeatRequest) {
        let state = &mut *self.reports.0.lock();
        state.new_replicas.extend_from_slice(&request.added);
        for replica in &request.verified {
            state
                .verified
                .insert(replica.chunk_id.clone(), replica.clone());
        }
        if state.liar != Some((self.process, Deception::Everything)) {
            return;
        }
        for replica in state.new_replicas.drain(..) {
            match state.rng.below(8) {
                0 | 1 => request.added.push(replica),
                2 => request.removed.push(replica.chunk_id),
                _ => {}
            }
        }
        state.unverified.retain(|chunk| {
            let overheard = state.verified.get(chunk);
            request.verified.extend(overheard.cloned());
            overheard.is_none()
        });
        if let Some(seen) = &mut request.seen {
            match state.rng.below(12) {
                0 => seen.epoch += 1,
                1 => seen.index += 1000,
                2 => seen.proposer = state.rng.next(),
                _ => {}
            }
        }
    }

    fn on_response(&self, response: &mut HeartbeatResponse) {
        let state = &mut *self.reports.0.lock();
        let is_liar = state.liar.is_some_and(|(liar, _)| liar == self.process);
        if state.liar == Some((self.process, Deception::Everything)) {
            state.unverified.append(&mut response.verify);
        }
        for job in &mut response.compact {
            if is_liar && !job.verify {
                state.forged_uploads.insert(job.upload_id.clone());
            }
            // The defective verifier derives the same wrong chunk as the writer.
            let agrees = state.defect == Some(Defect::CompactionNotVerified)
                && state.forged_uploads.contains(&job.upload_id);
            if is_liar || agrees {
                job.slices.reverse();
            }
        }
        for job in &mut response.stripe_jobs {
            let action = job.action();
            let Some(stripe) = &mut job.stripe else {
                continue;
            };
            let is_forged = match action {
                StripeAction::Encode => is_liar,
                StripeAction::VerifyParity => {
                    is_liar
                        || state.defect == Some(Defect::ParityNotVerified)
                            && state.forged_uploads.contains(&stripe.stripe_id)
                }
                _ => false,
            };
            let parity = stripe.scheme.map_or(0, |scheme| scheme.parity as usize);
            if is_forged && stripe.members.len() >= parity + 2 {
                if action == StripeAction::Encode {
                    state.forged_uploads.insert(stripe.stripe_id.clone());
                }
                stripe.members.swap(0, 1);
                for output in job.outputs.iter_mut().filter(|output| output.member < 2) {
                    output.member ^= 1;
                }
            }
        }
    }
}
