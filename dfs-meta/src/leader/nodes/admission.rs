//! Detects that the metadata was started from old data, such as a reverted disk image, and
//! remembers the storage nodes whose registration was refused.
//!
//! The *timeline* is the history of the metadata: which leader process proposed each range of the
//! Raft log. Every heartbeat response tells the storage node the latest *position* on the timeline.
//! The node saves that position and sends it back, which makes the node a *witness*. If the
//! leader's timeline lacks the position, the node has a *conflict*: it has seen changes that the
//! leader does not have. Such a leader could delete the chunks of files that it does not know, so
//! it reacts as follows:
//!
//! | nodes with a conflict | effect |
//! |---|---|
//! | one | that node is told to delete nothing, and the health check warns |
//! | two, or the only node | the cluster enters safe mode: it is read-only and deletes nothing |
//!
//! A single metadata node that has applied an entry which the leader lacks is enough for safe mode,
//! because metadata nodes are trusted.
//!
//! A storage node is identified by the name of its credential, so one machine cannot pose as two
//! witnesses.
//!
//! A process that becomes the leader right after its start cannot know whether its data is current.
//! It acknowledges no mutation until so many witnesses have confirmed its timeline that the
//! remaining ones could not cause safe mode. Its followers discard no log entries until then
//! either; see [`dfs_raft::HistoryTrust`].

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

/// How long a refused registration appears in the status. A refused node retries several times in
/// this period.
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
    /// The names of the storage nodes that have reported a position without a conflict in this
    /// term.
    confirmations: BTreeSet<String>,
    /// For each node with a conflict, by name, a description of what the node has seen.
    conflicts: BTreeMap<String, String>,
    /// The last refused registration of each name.
    refusals: BTreeMap<String, (Instant, String)>,
}

/// Tracks the timeline conflicts that storage nodes report, and the registrations that the leader
/// has refused.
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

    /// Returns the cluster epoch that is sent to storage nodes. This fencing number increases when
    /// the metadata is restored from a backup or rescued from one surviving node, and with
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

    /// Checks the position that the node `name` has seen against the timeline, and enters safe mode
    /// if enough nodes have a conflict. The caller must first do a linearizable read. The position
    /// may come from another leader, and would look like a conflict if this node had not yet
    /// applied that leader's entries.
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
            // A follower may merely have applied the entry sooner than this node. So propose an
            // empty entry: once that is applied, this node has applied all entries that were
            // committed before it.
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
        // A position from an earlier epoch is no conflict, because a new epoch begins only when an
        // administrator decides to give up the changes that the metadata lacks.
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

    /// Returns whether a storage node has confirmed this leader's timeline. Until then, the leader
    /// may be running from an old disk image, or from a restore that is only a rehearsal. It must
    /// then not change what other processes remember, such as the addresses of the metadata nodes.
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

    /// Fails with a retryable error while it is unknown whether this leader was started from old
    /// data, in which case a mutation would be lost when the current data returns. Succeeds in safe
    /// mode, where the state machine rejects the mutation instead.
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

    /// Marks this node's history as trusted if enough storage nodes have confirmed it. Returns
    /// whether the history is trusted.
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

    /// Accepts, on behalf of an administrator, that the changes which this history lacks are lost,
    /// and starts a new cluster epoch.
    pub(crate) async fn accept_timeline(&self) -> Result<(), RpcError> {
        // The epoch is derived from the clock, like the epoch of a restore, so that whichever of
        // the two happens later has the higher epoch.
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

    /// Like [`Self::check_writable`], but succeeds for the session that is restoring data, which
    /// may write in safe mode. With this check, a writer learns of safe mode before it uploads
    /// data.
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

    /// Forgets the conflict and the refused registration of a node that was removed.
    pub(crate) fn forget(&self, name: &str) {
        let mut state = self.state.lock();
        state.conflicts.remove(name);
        state.refusals.remove(name);
    }

    /// Returns the recently refused registrations, sorted by name, followed by the nodes that get
    /// no new chunks because their disks may be an old image.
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
