//! Compares the leader's history with what the storage nodes have seen, and remembers the nodes
//! that were refused.
//!
//! Every heartbeat response tells the node how far the metadata has advanced. The node saves that
//! position and sends it back. If the leader's timeline lacks it, the metadata has gone back:
//!
//! | nodes with a conflict | effect |
//! |---|---|
//! | one | that node is told to delete nothing, and health has a warning |
//! | two, or the only one | the cluster enters safe mode |
//!
//! One metadata node that has applied such a change suffices, because metadata nodes are trusted.
//!
//! A node is identified by the name of its credential, so one machine is one witness.
//!
//! A process that leads right after its start cannot know whether its data is current. It
//! acknowledges no mutation until too few witnesses remain unheard to cause safe mode. Its followers
//! discard no log entries until then either; see [`dfs_raft::HistoryTrust`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_fsm::{ApplyError, Command, MetaState};
use dfs_proto::{
    status::RpcError,
    v1::{self, NodeObjection, TimelinePosition},
};
use dfs_raft::{TimelineEntry, has_witnesses, is_disputed};
use dfs_types::{SessionId, node::NodeLiveness};
use parking_lot::Mutex;

use super::disk_history;
use crate::leader::{LeaderError, term::LeaderTerm};

/// How long a refusal is reported. A refused node retries several times in this period.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(30);

/// The relation between the leader's history and what a storage node has seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TimelineVerdict {
    /// The history contains everything that the node has seen.
    Consistent,
    /// The node has seen a change that the history lacks, so it may hold the only copy of data that
    /// this leader knows nothing about.
    Conflict,
}

#[derive(Default)]
struct AdmissionState {
    /// The members that have reported a consistent position in this term, by name.
    confirmations: BTreeSet<String>,
    /// The evidence of each node with a conflict, by name.
    conflicts: BTreeMap<String, String>,
    /// The last refused registration of each name.
    refusals: BTreeMap<String, (Instant, String)>,
}

/// The objections between the leader and storage nodes.
pub(crate) struct AdmissionMonitor {
    term: Arc<LeaderTerm>,
    state: Mutex<AdmissionState>,
}

impl AdmissionMonitor {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Self {
        if !term.read_local(has_witnesses) {
            term.raft().history().establish();
        }
        Self {
            term: Arc::clone(term),
            state: Mutex::default(),
        }
    }

    /// Returns the cluster epoch for storage nodes, which increases with a restore, a rescue, and
    /// [`Self::accept_timeline`].
    pub(crate) fn cluster_epoch(&self) -> u64 {
        let accepted = self
            .term
            .read_local(|state| state.cluster().header().accepted_epoch);
        accepted.max(self.term.raft().epoch())
    }

    /// Returns how far the metadata has advanced.
    pub(crate) fn position(&self) -> Option<TimelinePosition> {
        let tip = self.term.raft().timeline().tip()?;
        Some(TimelinePosition {
            epoch: self.cluster_epoch(),
            proposer: tip.proposer,
            index: tip.index,
        })
    }

    /// Judges the position that the node `name` has seen, and enters safe mode if enough nodes have
    /// a conflict. Must follow a linearizable read, because the position may come from another
    /// leader.
    pub(crate) async fn check(
        &self,
        name: &str,
        seen: Option<TimelinePosition>,
    ) -> Result<TimelineVerdict, RpcError> {
        let Some(evidence) = seen.and_then(|seen| self.find_conflict(seen)) else {
            self.state.lock().conflicts.remove(name);
            return Ok(TimelineVerdict::Consistent);
        };
        let previous = self
            .state
            .lock()
            .conflicts
            .insert(name.to_owned(), evidence.clone());
        if previous.is_none() {
            tracing::error!(name, evidence, "a storage node has seen newer metadata");
        }
        if let Some(evidence) = self.sufficient_evidence() {
            let command = Command::ReportTimelineConflict(evidence);
            self.term.apply(command).await?;
        }
        Ok(TimelineVerdict::Conflict)
    }

    /// Enters safe mode if another metadata node has applied an entry that this history lacks.
    pub(crate) async fn check_metadata_nodes(&self) -> Result<(), RpcError> {
        let raft = self.term.raft();
        for (name, witness) in raft.history().take_witnesses() {
            let entry = witness.entry;
            if raft.timeline().contains(entry) {
                continue;
            }
            // A follower may merely have applied the entry sooner. Once an entry of its own is applied, the
            // leader has applied all that were committed before.
            let barrier = Command::RecordEvents(v1::LogEvents::default());
            self.term.apply(barrier).await?;
            let is_settled = self.term.read_local(|state| {
                is_disputed(state)
                    || state.cluster().header().accepted_epoch > witness.accepted_epoch
            });
            if !is_settled && !raft.timeline().contains(entry) {
                let evidence = format!(
                    "{name} has applied log entry {}, which is not in the leader's history",
                    entry.index
                );
                tracing::error!(name, evidence, "a metadata node has seen newer metadata");
                let command = Command::ReportTimelineConflict(evidence);
                self.term.apply(command).await?;
            }
        }
        Ok(())
    }

    fn find_conflict(&self, seen: TimelinePosition) -> Option<String> {
        let epoch = self.cluster_epoch();
        let TimelinePosition {
            proposer, index, ..
        } = seen;
        let timeline = self.term.raft().timeline();
        if seen.epoch > epoch {
            return Some(format!(
                "has seen metadata of cluster epoch {}, but the leader is in epoch {epoch}",
                seen.epoch
            ));
        }
        // An administrator has decided to give up the earlier epoch.
        if seen.epoch < epoch || timeline.contains(TimelineEntry { proposer, index }) {
            return None;
        }
        Some(format!(
            "has seen log entry {index}, which is not in the leader's history"
        ))
    }

    /// Returns the evidence for safe mode, unless there is too little or it is recorded already.
    fn sufficient_evidence(&self) -> Option<String> {
        let metadata = self.term.snapshot();
        if is_disputed(&metadata) {
            return None;
        }
        let conflicts = self.conflicts();
        let mut members = metadata
            .cluster()
            .nodes()
            .iter()
            .filter(|node| node.is_member());
        let is_sufficient = match &conflicts[..] {
            [] => false,
            [only] => members.all(|node| node.name == only.name),
            _ => true,
        };
        let witnesses = conflicts.iter().take(2);
        let claims: Vec<String> = witnesses
            .map(|witness| format!("{} {}", witness.name, witness.evidence))
            .collect();
        is_sufficient.then(|| claims.join("; "))
    }

    /// Records that the member `name` has reported a position without a conflict.
    pub(super) fn record_confirmation(&self, name: &str) {
        let mut state = self.state.lock();
        if !state.confirmations.contains(name) {
            state.confirmations.insert(name.to_owned());
        }
        drop(state);
        self.update_trust();
    }

    /// Returns whether a storage node has confirmed this leader. Until then it may be an old disk
    /// image or a rehearsed restore, and must not change what other processes remember.
    pub(crate) fn is_confirmed(&self) -> bool {
        let has_confirmation = !self.state.lock().confirmations.is_empty();
        self.term.read_local(|metadata| {
            !is_disputed(metadata) && (has_confirmation || !has_witnesses(metadata))
        })
    }

    /// Returns the addresses of the voters, for processes to remember; none unless
    /// [`Self::is_confirmed`].
    pub(crate) fn meta_addresses(&self) -> Vec<String> {
        if self.is_confirmed() {
            self.term.raft().voter_addresses()
        } else {
            Vec::new()
        }
    }

    /// Fails with a retryable error while a mutation might be lost because this leader runs from old
    /// data. In safe mode, the state machine rejects the mutation instead.
    pub(crate) fn check_history(&self) -> Result<(), RpcError> {
        if self.update_trust()
            || self
                .term
                .read_local(|state| state.cluster().header().safe_mode.is_some())
        {
            return Ok(());
        }
        Err(LeaderError::HistoryUnconfirmed.into())
    }

    /// Establishes the trust in this history if the reports allow it. Returns whether it is trusted.
    fn update_trust(&self) -> bool {
        let trust = self.term.raft().history();
        if !trust.is_established() {
            let metadata = self.term.snapshot();
            if !is_disputed(&metadata) && self.has_enough_confirmations(&metadata) {
                trust.establish();
            }
        }
        trust.is_established()
    }

    fn has_enough_confirmations(&self, metadata: &MetaState) -> bool {
        let state = self.state.lock();
        let unheard = metadata.cluster().nodes().iter().filter(|node| {
            node.is_member()
                && node.health == NodeLiveness::Alive
                && !state.confirmations.contains(&node.name)
                && !state.conflicts.contains_key(&node.name)
        });
        !has_witnesses(metadata)
            || (!state.confirmations.is_empty() && unheard.count() + state.conflicts.len() < 2)
    }

    /// Returns the nodes whose last position was in conflict, by name.
    pub(crate) fn conflicts(&self) -> Vec<NodeObjection> {
        let state = self.state.lock();
        let conflicts = state.conflicts.iter();
        conflicts
            .map(|(name, evidence)| NodeObjection {
                name: name.clone(),
                evidence: evidence.clone(),
            })
            .collect()
    }

    /// Returns whether the cluster is in safe mode because of a conflict, or a node has one.
    pub(crate) fn has_conflict(&self) -> bool {
        let is_recorded = self.term.read_local(is_disputed);
        is_recorded || !self.state.lock().conflicts.is_empty()
    }

    /// Gives up the changes that this history lacks, and starts a new epoch.
    pub(crate) async fn accept_timeline(&self) -> Result<(), RpcError> {
        // Derived from the clock like that of a restore, so that the later of the two wins.
        let by_clock = u64::try_from(self.term.now_ns() / 1_000_000).unwrap_or(0);
        let command = Command::AcceptTimeline(v1::LogAcceptTimeline {
            epoch: by_clock.max(self.cluster_epoch().saturating_add(1)),
            leap: rand::random::<u16>().into(),
        });
        self.term.apply(command).await?;
        self.state.lock().conflicts.clear();
        Ok(())
    }

    /// Fails in safe mode.
    pub(crate) fn check_writable(&self) -> Result<(), RpcError> {
        if self
            .term
            .read_local(|state| state.cluster().header().safe_mode.is_some())
        {
            return Err(LeaderError::Rejected(ApplyError::SafeMode).into());
        }
        Ok(())
    }

    /// Like [`Self::check_writable`], but admits the session that restores. A writer thus learns of safe
    /// mode before it uploads data.
    pub(crate) fn check_session_may_write(&self, session: SessionId) -> Result<(), RpcError> {
        if self
            .term
            .read_local(|state| state.cluster().may_write(session))
        {
            Ok(())
        } else {
            Err(LeaderError::Rejected(ApplyError::SafeMode).into())
        }
    }

    /// Records that a registration under `name` was refused.
    pub(crate) fn record_refusal(&self, name: &str, reason: &str) {
        let refusal = (Instant::now(), reason.to_owned());
        self.state.lock().refusals.insert(name.to_owned(), refusal);
    }

    /// Records that the node `name` has registered.
    pub(super) fn record_admission(&self, name: &str) {
        self.state.lock().refusals.remove(name);
    }

    /// Drops the objections of a node that was removed.
    pub(crate) fn forget(&self, name: &str) {
        let mut state = self.state.lock();
        state.conflicts.remove(name);
        state.refusals.remove(name);
    }

    /// Returns the recent refusals by name, and then the fenced nodes.
    pub(crate) fn refusals(&self) -> Vec<NodeObjection> {
        let metadata = self.term.snapshot();
        let refusals = &mut self.state.lock().refusals;
        refusals.retain(|_, (at, _)| at.elapsed() < REFUSAL_LIFETIME);
        refusals
            .iter()
            .map(|(name, (_, reason))| NodeObjection {
                name: name.clone(),
                evidence: reason.clone(),
            })
            .chain(disk_history::objections(&metadata))
            .collect()
    }
}
