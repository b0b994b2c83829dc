//! The connection between the components of one leadership term and the Raft group.

use std::time::Instant;

use dfs_fsm::{ApplyResult, Command, CommandReply, MetaState};
use dfs_proto::status::RpcError;
use dfs_raft::{Leadership, RaftHandle};
use dfs_types::SessionId;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{LeaderError, LeaderSettings, whole_seconds};
use crate::blocking::allow_blocking;

/// One uninterrupted period in which this node leads.
///
/// A request can outlive the term whose components it is using, and this node may be the leader
/// again by then. Linearizable reads and proposals therefore fail once the term has ended, so that
/// stale components can neither grant a lock nor decide a change.
pub(crate) struct LeaderTerm {
    raft: RaftHandle,
    leadership: watch::Receiver<Leadership>,
    settings: LeaderSettings,
    number: u64,
    started_ns: i64,
    started: Instant,
    ended: CancellationToken,
}

impl LeaderTerm {
    pub(super) fn new(raft: RaftHandle, settings: LeaderSettings, number: u64) -> Self {
        Self {
            leadership: raft.leadership(),
            started_ns: raft.now_ns(),
            started: Instant::now(),
            ended: CancellationToken::new(),
            raft,
            settings,
            number,
        }
    }

    pub(super) fn raft(&self) -> &RaftHandle {
        &self.raft
    }

    pub(super) fn settings(&self) -> &LeaderSettings {
        &self.settings
    }

    /// Returns the Raft term.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Returns an id that, unlike the Raft term, also changes when the leader restarts within its
    /// term. The id is the start time of this `LeaderTerm` in nanoseconds. The ids of jobs,
    /// commands and requests count up from it, so a later leader never reuses them.
    pub(super) fn incarnation(&self) -> u64 {
        self.started_ns.unsigned_abs()
    }

    pub(super) fn started(&self) -> Instant {
        self.started
    }

    /// Returns the cluster time in nanoseconds since the Unix epoch. It follows the median of the
    /// nodes' clocks, but is never earlier than the last Raft log entry.
    pub(super) fn now_ns(&self) -> i64 {
        self.raft.now_ns()
    }

    /// Returns the cluster time in seconds, like the commit times of chunks.
    pub(super) fn now_s(&self) -> u32 {
        whole_seconds(self.now_ns())
    }

    pub(super) fn is_active(&self) -> bool {
        let leadership = self.leadership.borrow();
        leadership.is_leader && leadership.term == self.number && !self.ended.is_cancelled()
    }

    /// Ends the term permanently, even if this node regains its quorum in the same Raft term.
    pub(super) fn end(&self) {
        self.ended.cancel();
    }

    /// Waits until this node loses the leadership, the Raft group stops, or [`Self::end`] is
    /// called.
    pub(super) async fn wait_until_ended(&self) {
        let mut leadership = self.leadership.clone();
        let lost = leadership.wait_for(|now| !now.is_leader || now.term != self.number);
        self.ended.run_until_cancelled(lost).await;
        self.end();
    }

    /// Fails with a retryable error if the term has ended.
    pub(super) fn ensure_active(&self) -> Result<(), RpcError> {
        if self.is_active() {
            Ok(())
        } else {
            Err(self.raft.not_leader())
        }
    }

    /// Runs `f` on the local state as of the call. Later commands may be applied while `f` runs.
    pub(super) fn read_local<R>(&self, f: impl FnOnce(&MetaState) -> R) -> R {
        self.raft.read_local(f)
    }

    /// Returns a copy-on-write snapshot of the local state, in constant time. Scanning it does not
    /// block commits.
    pub(super) fn snapshot(&self) -> MetaState {
        self.raft.read_local(MetaState::clone)
    }

    /// Runs `f`, which may read many records, on a snapshot of the local state without delaying
    /// other tasks.
    pub(super) fn read_records<R>(&self, f: impl FnOnce(&MetaState) -> R) -> R {
        allow_blocking(|| f(&self.snapshot()))
    }

    pub(super) async fn read_linearizable<R>(
        &self,
        f: impl FnOnce(&MetaState) -> R,
    ) -> Result<R, RpcError> {
        let result = self.raft.read_linearizable(f).await?;
        self.ensure_active()?;
        Ok(result)
    }

    /// Checks linearizably that `session` exists.
    pub(super) async fn check_session(&self, session: SessionId) -> Result<(), RpcError> {
        if self
            .read_linearizable(|state| state.cluster().session(session).is_some())
            .await?
        {
            Ok(())
        } else {
            Err(LeaderError::SessionExpired { session }.into())
        }
    }

    /// Proposes `command`, and returns its outcome once it is applied.
    pub(super) async fn propose(&self, command: Command) -> Result<ApplyResult, RpcError> {
        self.ensure_active()?;
        self.raft.propose(command).await
    }

    /// Proposes `command` and waits until it is applied. A rejection becomes an error.
    pub(super) async fn apply(&self, command: Command) -> Result<CommandReply, RpcError> {
        self.ensure_active()?;
        apply(&self.raft, command).await
    }

    /// Applies a step of background work, and then pauses for as long as that took.
    pub(super) async fn apply_paced(&self, command: Command) -> Result<(), RpcError> {
        let started = tokio::time::Instant::now();
        self.apply(command).await?;
        tokio::time::sleep(started.elapsed()).await;
        Ok(())
    }
}

/// Proposes `command` in whichever term is current. A rejection becomes an error.
pub(super) async fn apply(raft: &RaftHandle, command: Command) -> Result<CommandReply, RpcError> {
    Ok(raft
        .propose(command)
        .await?
        .map_err(LeaderError::Rejected)?)
}
