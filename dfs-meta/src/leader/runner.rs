//! The background task: runs all control loops once per tick, on the leader only.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, FileId, NodeId, SessionId, node::{NodeLiveness, NodeState}};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::status::RpcError;
use tokio::{sync::watch, time::MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::{
    Controller,
    garbage::{self, DueOrphan, GcPolicy, PinnedGarbage},
    heartbeat::may_trim,
    placement::Candidate,
    repair::{self, RepairJob, RepairRequest, PlanOutcome, ReplicationPolicy},
    settings::LeaderSettings,
    soft::Soft,
};
use crate::{
    fsm::{Command, EventKind, CLOCK_JUMP_MIN_NS, ReleaseCost, StorageNode, CommandReply, MetaState},
    raft::Leadership,
};

/// Shortest time between the end of a repair job and the planning of the next ones.
const REPLAN_GAP: Duration = Duration::from_millis(25);
/// Most unknown chunks looked up in one round.
const UNKNOWN_BATCH: usize = 1000;
/// Most batches of versions released, and of trash removed, in one round. This frees a tree of a million files within
/// minutes, and no round delays the others for long.
const BATCHES_MAX: usize = 8;
/// Most chunks freed by one log entry: about 40 ms of work, during which every other change of the tree has to wait.
const ENTRY_CHUNKS: u64 = 10_000;
/// Most chunks of suspect nodes looked at in one round.
const SUSPECT_WINDOW: usize = 4096;
/// A round ends after this many chunks in a row for which nothing could be planned because nodes are busy: the next
/// chunks probably wait for the same nodes.
const BUSY_MAX: usize = 128;
/// Most over-replicated chunks looked at in one round.
const TRIM_WINDOW: usize = 512;
/// Number of over-replicated chunks from which the bytes of all surplus copies are estimated.
const SURPLUS_SAMPLE: usize = 1024;

/// Runs the control loops until `cancel`. They are idle while this node does not lead.
pub async fn run(handle: Controller, cancel: CancellationToken) {
    tokio::join!(
        run_rounds(&handle, &cancel),
        handle.propose_events(&cancel),
        handle.propose_recounts(&cancel)
    );
}

async fn run_rounds(handle: &Controller, cancel: &CancellationToken) {
    let mut leadership = handle.inner.leadership.clone();
    let mut ticks = tokio::time::interval(handle.settings().tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            changed = leadership.changed() => match changed {
                Ok(()) => handle.observe(&mut leadership),
                // The consensus group has stopped, and the process stops too.
                Err(_) => return,
            },
            () = handle.inner.finished.notified() => {
                // Wait a moment, so that results that arrive together are planned for together.
                tokio::time::sleep(REPLAN_GAP).await;
                // The next tick finds out whether a rebalance has ended.
                if let Err(error) = handle.plan_repairs().and_then(|()| handle.plan_moves().map(|_| ())) {
                    tracing::debug!(%error, "no repairs are planned");
                }
            }
            _ = ticks.tick() => {
                let round = async {
                    if let Err(error) = handle.round().await {
                        // The leadership was lost, or no majority answers. The next round, here or on the next leader,
                        // starts from the state again.
                        tracing::debug!(%error, "a round of the control loops was cut short");
                    }
                };
                tokio::select! {
                    () = cancel.cancelled() => return,
                    () = round => {}
                }
            }
        }
    }
}

impl Controller {
    fn observe(&self, leadership: &mut watch::Receiver<Leadership>) {
        let Leadership {
            is_leader,
            term,
            leader,
        } = leadership.borrow_and_update().clone();
        if is_leader {
            // Create the soft state now, so that grace periods start now.
            if self.lead(|_, _| ()).is_ok() {
                tracing::info!(term, "leader tasks started");
                if let Some(me) = leader {
                    self.record_event(EventKind::LeaderChanged {
                        raft_id: me.raft_id,
                        name: me.name,
                        term,
                    });
                }
            }
        } else {
            self.step_down();
        }
    }

    async fn round(&self) -> Result<(), RpcError> {
        if !self.inner.leadership.borrow().is_leader {
            return Ok(());
        }
        let nodes: Vec<StorageNode> = self
            .inner
            .raft
            .read_local(|state| state.nodes().cloned().collect());
        self.lead(|soft, now| {
            soft.settle(&nodes, self.settings(), now);
            if !soft.losses.is_empty() {
                soft.look_again(self.inner.raft.read_local(MetaState::oldest_lease_ns), now);
            }
        })?;
        // First, because the silence of a node counts again when its maintenance is over.
        self.end_decisions().await?;
        for node in &nodes {
            self.judge(node.id).await?;
        }
        self.expire_sessions().await?;
        self.drop_lost().await?;
        self.expire_repairs(&nodes)?;
        self.plan_repairs()?;
        self.plan_trims(&nodes)?;
        self.rebalance_round().await?;
        self.keep_time().await?;
        self.give_up_trash().await?;
        self.release_garbage().await?;
        self.look_up_unknown().await
    }

    async fn expire_sessions(&self) -> Result<(), RpcError> {
        let expired: Vec<SessionId> = self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                soft.sessions.retain(|id| state.session(id).is_some());
                if soft.locks.retain(|id| state.session(id).is_some()) {
                    self.inner.unlocked.of_any();
                }
                soft.sessions
                    .expired(state.sessions().map(|session| session.id), now)
            })
        })?;
        if expired.is_empty() {
            return Ok(());
        }
        for session in &expired {
            let who = self
                .inner
                .raft
                .read_local(|state| state.session(*session).map(|s| s.description.clone()));
            tracing::info!(%session, client = who.unwrap_or_default(), "session expired");
        }
        let left: Vec<_> = self.inner.raft.read_local(|state| {
            expired
                .iter()
                .flat_map(|id| state.staged_by_session(*id))
                .collect()
        });
        self.apply(Command::ExpireSessions {
            sessions: expired.clone(),
        })
        .await?;
        self.left_behind(left);
        self.lead(|soft, _| {
            if soft.locks.retain(|session| !expired.contains(&session)) {
                self.inner.unlocked.of_any();
            }
            expired
                .into_iter()
                .for_each(|session| soft.sessions.closed(session));
        })
    }

    /// Forgets repairs and trims that took too long or depend on nodes that are gone.
    fn expire_repairs(&self, nodes: &[StorageNode]) -> Result<(), RpcError> {
        let window = self.settings().placement_valid;
        self.lead(|soft, now| {
            let candidates = soft.candidates(nodes, window, now);
            for job in soft.planner.expire(now, &candidates) {
                tracing::info!(chunk = %job.chunk, source = %job.source, target = %job.target, "repair job timed out");
            }
            soft.trimmer.expire(&candidates, now);
            self.inner.raft.read_local(|state| {
                // The trimmed copies of an absent node would stay in the list forever. If it returns, its inventory records
                // them again.
                let is_here = |node| state.node(node).is_some_and(|node| node.health == NodeLiveness::Alive);
                soft.spare(|node, chunk, others| is_here(node) && may_trim(state, node, chunk, others), now);
            });
        })
    }

    /// Plans copies for chunks that lack some, the most endangered first. Looks at a limited number of chunks, because
    /// this holds the state's lock.
    pub(super) fn plan_repairs(&self) -> Result<(), RpcError> {
        let window = self.settings().placement_valid;
        self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                let mut candidates = soft.candidates(state.nodes(), window, now);
                soft.planner.begin_round(state.repair_limits(), now);
                let wanted = self.wanted(state);
                let mut consider = |soft: &mut Soft, chunk: ChunkId| {
                    Some(consider_chunk(
                        soft,
                        state,
                        &need(state, chunk)?,
                        &mut candidates,
                        wanted,
                        now,
                    ))
                };
                let suspects: Vec<NodeId> = state
                    .nodes()
                    .filter(|n| n.state() == NodeState::Suspect)
                    .map(|n| n.id)
                    .collect();
                let repair_window = self.settings().repair.window;
                let is_due = soft
                    .cursors
                    .suspects_at
                    .is_none_or(|at| now.saturating_duration_since(at) >= SUSPECT_SCAN_INTERVAL);
                if is_due && may_endanger(&suspects, state) {
                    soft.cursors.suspects_at = Some(now);
                    // First the chunks with one copy, then those with only one copy on a node that is not suspect, then
                    // the rest.
                    scan_window(
                        soft,
                        state,
                        (MISSING_CHUNKS_END, 1),
                        repair_window,
                        &mut consider,
                    );
                    scan_suspects(soft, state, &suspects, &mut consider);
                }
                scan_under_replicated(soft, state, repair_window, &mut consider);
                // Without a live node no copy can be made, and the figures show no missing copies. Nor do they show the
                // copies that are made while too many nodes are suspect. That does not mean that the repair has ended.
                let is_served = state.nodes().any(|node| node.health == NodeLiveness::Alive);
                if state.counters().missing_replicas == 0
                    && is_served
                    && !state.is_reclassifying()
                    && (!may_endanger(&suspects, state) || soft.planner.is_idle(now))
                    && let Some(made) = soft.planner.end_of_repair()
                {
                    let repair::progress::RepairSummary {
                        chunks,
                        bytes,
                        took,
                    } = made;
                    tracing::info!(
                        copies = chunks,
                        bytes,
                        ?took,
                        "repair complete: all chunks are fully replicated"
                    );
                    let to_ns = self.inner.raft.now_ns();
                    let from_ns =
                        to_ns.saturating_sub(i64::try_from(took.as_nanos()).unwrap_or(i64::MAX));
                    self.record_event(EventKind::RepairDone {
                        chunks,
                        bytes,
                        from_ns,
                        to_ns,
                    });
                }
            });
        })?;
        self.inner.planned.notify_waiters();
        Ok(())
    }

    /// Removes expired trash, and also the oldest unexpired trash while space is short. Does nothing after a restore,
    /// because content that was taken out of the trash since the backup is in the trash again.
    pub(super) async fn give_up_trash(&self) -> Result<(), RpcError> {
        if self.is_restored() {
            return Ok(());
        }
        let batch = self.settings().release_batch;
        for _ in 0..BATCHES_MAX {
            // Wait until the storage nodes have reported their clocks.
            let Some(time) = self.time()? else { break };
            let file_ids = self.inner.raft.read_local(|state| {
                let retention_ns = state.trash_retention_ns();
                let aged = state.older_than(state.trash_by_age(), time.now_ns, retention_ns);
                in_one_entry(state, garbage::expired(aged, retention_ns, time, batch))
            });
            if file_ids.is_empty() {
                break;
            }
            tracing::debug!(versions = file_ids.len(), "trash has expired");
            self.apply(Command::DropTrash { file_ids }).await?;
            failpoint::hit(Failpoint::TrashDropped);
        }
        let mut lacking = self.space_lacking()?;
        for _ in 0..BATCHES_MAX {
            let (file_ids, bytes) = self
                .inner
                .raft
                .read_local(|state| oldest_trash(state, lacking, batch));
            if file_ids.is_empty() {
                break;
            }
            tracing::warn!(
                versions = file_ids.len(),
                bytes,
                "space is low: evicting the oldest trash before its retention ends"
            );
            if let CommandReply::TrashDropped { versions, bytes } =
                self.apply(Command::DropTrash { file_ids }).await?
            {
                failpoint::hit(Failpoint::TrashDropped);
                self.lead(|soft, now| soft.trash_given_up(versions, now))?;
                let reason = "space was low".to_owned();
                self.record_event(EventKind::TrashEvicted {
                    versions,
                    bytes,
                    reason,
                });
            }
            lacking = lacking.saturating_sub(bytes);
        }
        Ok(())
    }

    /// Writes an entry from time to time if nothing else is written, as long as there is trash or garbage: without it,
    /// the time that passes would be a leap, by which nothing becomes older.
    async fn keep_time(&self) -> Result<(), RpcError> {
        let raft = &self.inner.raft;
        let is_due = raft.now_ns().saturating_sub(raft.applied_ns()) > CLOCK_JUMP_MIN_NS / 2;
        if is_due && raft.read_local(MetaState::oldest_removal_ns).is_some() {
            self.apply(Command::RecordEvents { events: Vec::new() })
                .await?;
        }
        Ok(())
    }

    /// The time by which the age of trash and garbage is judged: a leader whose clock is a day ahead must not treat
    /// everything as expired. `None` until most storage nodes have sent their clocks to a new leader.
    fn time(&self) -> Result<Option<garbage::ClusterTime>, RpcError> {
        let raft = &self.inner.raft;
        // If the clock has just leapt, the state does not know it yet.
        let now_ns = raft
            .now_ns()
            .min(raft.applied_ns().saturating_add(CLOCK_JUMP_MIN_NS));
        let ahead_ns = self.lead(|soft, now| {
            soft.watch_clock(raft.now_ns(), now);
            raft.read_local(|state| soft.ahead_ns(state.nodes(), now_ns, now))
        })?;
        Ok(ahead_ns.map(|ahead_ns| garbage::ClusterTime { now_ns, skew_ns: ahead_ns }))
    }

    fn is_restored(&self) -> bool {
        self.inner.raft.read_local(|state| state.restored().is_some())
    }

    /// Bytes of copies that must still be removed from the trash so that enough nodes have room. Space that is already
    /// being freed counts as free, unless it stays in use for now: on dead nodes, or because clients have the garbage
    /// open. So do surplus copies, for example after a cancelled drain, as long as there is room for new chunks: they
    /// are deleted only when their nodes have been stable for a while, and writers cannot wait for that.
    fn space_lacking(&self) -> Result<u64, RpcError> {
        let settings = self.settings();
        self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                if state.counters().trash_versions == 0 {
                    return 0;
                }
                let lacking = shortage(soft, state, settings, settings.trash_spare, now);
                // Suspect nodes count here, because they also count in the shortage.
                let deletes = |id| {
                    state
                        .node(id)
                        .is_some_and(|node| node.health != NodeLiveness::Dead)
                };
                let doomed: u64 = state
                    .pending_delete_stats()
                    .filter(|(node, _)| deletes(*node))
                    .map(|(_, on)| on.bytes)
                    .sum();
                let pinned = soft
                    .pinned
                    .bytes
                    .saturating_mul(state.settings().replication.into());
                let garbage = state.counters().garbage_replica_bytes.saturating_sub(pinned);
                let lacking = lacking.saturating_sub(garbage).saturating_sub(doomed);
                // Some room must be left for what is written until the surplus copies are gone.
                if lacking == 0
                    || shortage(soft, state, settings, settings.trash_spare / 5, now) > 0
                {
                    return lacking;
                }
                lacking.saturating_sub(state.excess_bytes(SURPLUS_SAMPLE))
            })
        })
    }

    /// The requirements that repair has to meet for every chunk.
    pub(super) fn wanted(&self, state: &MetaState) -> ReplicationPolicy {
        ReplicationPolicy {
            replication: state.settings().replication as usize,
            reserve_bytes: self.settings().reserve_bytes,
        }
    }

    /// Starts to trim chunks with too many copies, if their nodes have been stable for the grace time. Does nothing after
    /// a restore, because the number of copies may have been raised since the backup.
    fn plan_trims(&self, nodes: &[StorageNode]) -> Result<(), RpcError> {
        if self.is_restored() {
            return Ok(());
        }
        let window = self.settings().placement_valid;
        let grace = self.settings().trim_grace;
        let rested_since = self
            .inner
            .raft
            .now_ns()
            .saturating_sub(i64::try_from(grace.as_nanos()).unwrap_or(i64::MAX));
        self.lead(|soft, now| {
            if now.saturating_duration_since(soft.since) < grace || !soft.trimmer.has_capacity() {
                return;
            }
            let is_at_rest = |node: &&StorageNode| {
                node.since_ns <= rested_since && soft.disks.is_stable(node.id, grace, now)
            };
            let at_rest: HashSet<NodeId> = nodes
                .iter()
                .filter(is_at_rest)
                .map(|node| node.id)
                .collect();
            self.inner.raft.read_local(|state| {
                if state.counters().over_replicated == 0 {
                    return;
                }
                let candidates = soft.candidates(nodes, window, now);
                let wanted = state.settings().replication as usize;
                let mut last = None;
                let mut looked = 0;
                for id in state.over_replicated(soft.trimmer.cursor).take(TRIM_WINDOW) {
                    last = Some(id);
                    looked = looked + 1;
                    let Some(chunk) = state.chunk(id) else {
                        continue;
                    };
                    let is_busy =
                        soft.planner.has_job(id) || soft.is_trimmed(id, &chunk.replicas);
                    if !is_busy && chunk.replicas.iter().all(|node| at_rest.contains(node)) {
                        let moved_from = soft.rebalancer.of(id).map(|moved| moved.from);
                        soft.trimmer.start(
                            id,
                            &chunk.replicas,
                            &candidates,
                            wanted,
                            now,
                            moved_from,
                        );
                    }
                }
                soft.trimmer.cursor = last.filter(|_| looked == TRIM_WINDOW);
            });
        })
    }

    async fn release_garbage(&self) -> Result<(), RpcError> {
        if self.is_restored() {
            return Ok(());
        }
        for _ in 0..BATCHES_MAX {
            if self.release_batch().await? == 0 {
                break;
            }
        }
        Ok(())
    }

    async fn release_batch(&self) -> Result<usize, RpcError> {
        let settings = self.settings();
        let Some(time) = self.time()? else {
            return Ok(0);
        };
        let file_ids = self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                if state.garbage().next().is_none() {
                    soft.pinned = PinnedGarbage::default();
                    return Vec::new();
                }
                // Writers are waiting for the space. A session reports what it has open when it renews, so waiting for
                // one renewal is enough.
                let is_short = shortage(soft, state, settings, settings.trash_spare, now) > 0;
                let gate = GcPolicy {
                    grace: if is_short {
                        settings.gc_grace.min(settings.renewal)
                    } else {
                        settings.gc_grace
                    },
                    led_for: now.saturating_duration_since(soft.steady_since),
                    warm_up: settings.renewal * 2,
                    all_pins_known: soft
                        .sessions
                        .all_pins_known(state.sessions().map(|session| session.id)),
                    pin_report_age: soft
                        .sessions
                        .oldest_report_age(state.sessions().map(|session| session.id), now),
                };
                let mut held = PinnedGarbage::default();
                let is_pinned = |since, file| {
                    let is_pinned = soft.sessions.is_pinned(file);
                    if is_pinned {
                        held.add(since, file, state.version_size(file).unwrap_or(0));
                    }
                    is_pinned
                };
                let aged = state.older_than(state.garbage(), time.now_ns, gate.min_age_ns());
                let found =
                    garbage::releasable(aged, gate, time, is_pinned, settings.release_batch);
                soft.pinned = held;
                let copies = u64::from(state.settings().replication);
                let bytes: u64 = found
                    .iter()
                    .filter_map(|file| state.version_size(*file))
                    .sum();
                if is_short && super::is_room(state.settings(), bytes * copies) {
                    soft.space_comes(now);
                }
                in_one_entry(state, found)
            })
        })?;
        let count = file_ids.len();
        if count > 0 {
            tracing::debug!(versions = count, "garbage is released");
            self.apply(Command::ReleaseVersions { file_ids }).await?;
            failpoint::hit(Failpoint::GarbageReleased);
        }
        Ok(count)
    }

    /// Looks up chunks that were unknown when a node reported them. Most are published a moment later; the others are
    /// deleted after the grace time.
    async fn look_up_unknown(&self) -> Result<(), RpcError> {
        let grace = self.settings().orphan_grace;
        let due = self.lead(|soft, now| soft.unknown.take_due(grace, UNKNOWN_BATCH, now))?;
        let mut found = Vec::new();
        let mut doom: Vec<DueOrphan> = Vec::new();
        let mut settled = Vec::new();
        let mut written = Vec::new();
        self.inner.raft.read_local(|state| {
            // After a restore, these may be chunks that were written since the backup.
            let kept = state.restored().is_some();
            for due in due {
                match state.chunk(due.chunk) {
                    _ if !state.node(due.node).is_some_and(StorageNode::is_member) => {
                        settled.push((due.node, due.chunk))
                    }
                    Some(chunk) if chunk.replicas.contains(&due.node) => {
                        settled.push((due.node, due.chunk))
                    }
                    Some(_) => found.push((due.chunk, due.node)),
                    None if state.is_pending_delete(due.node, due.chunk) => {
                        settled.push((due.node, due.chunk))
                    }
                    None if state.write_lease(due.file).is_some() => {
                        written.push((due.node, due.chunk))
                    }
                    None if due.overdue && !kept => doom.push(due),
                    None => {}
                }
            }
        });
        if !found.is_empty() {
            settled.extend(found.iter().map(|(chunk, node)| (*node, *chunk)));
            self.apply(Command::ReplicasAdded { replicas: found })
                .await?;
        }
        settled.extend(self.doom(doom).await?);
        self.lead(|soft, now| {
            settled
                .iter()
                .for_each(|(node, chunk)| soft.unknown.remove(*node, *chunk));
            written
                .iter()
                .for_each(|(node, chunk)| soft.unknown.restart_grace(*node, *chunk, now));
            let Soft {
                unknown,
                inventories,
                ..
            } = soft;
            // One node a round, or all nodes of a large cluster would list their disks when a few fill the room.
            let node = self.inner.raft.read_local(|state| {
                unknown.take_overflowed_node(
                    |node| !inventories.is_in_progress(node),
                    |file| state.write_lease(file).is_some(),
                )
            });
            if let Some(node) = node {
                inventories.expedite(node, now);
            }
        })
    }

    async fn doom(&self, mut doom: Vec<DueOrphan>) -> Result<Vec<(NodeId, ChunkId)>, RpcError> {
        let mut settled = Vec::new();
        doom.sort_by_key(|due| due.node);
        for of_node in doom.chunk_by(|a, b| a.node == b.node) {
            let Some(node) = of_node.first().map(|due| due.node) else {
                continue;
            };
            let chunks: Vec<_> = of_node.iter().map(|due| (due.chunk, due.file)).collect();
            tracing::info!(%node, chunks = chunks.len(), "deleting orphan chunks");
            let found = chunks.len() as u64;
            if let CommandReply::Chunks { skipped } =
                self.apply(Command::DeleteOrphans { node, chunks }).await?
            {
                let copies = found.saturating_sub(skipped.len() as u64);
                if copies > 0 {
                    failpoint::hit(Failpoint::OrphanDeleteScheduled);
                    self.record_event(EventKind::ReplicasEvicted {
                        node,
                        replicas: copies,
                        reason: "no version references them".into(),
                    });
                }
                settled.extend(
                    of_node
                        .iter()
                        .filter(|due| !skipped.contains(&due.chunk))
                        .map(|d| (node, d.chunk)),
                );
            }
        }
        Ok(settled)
    }
}

/// Looks at the most endangered chunks, and at as many more from where the last round stopped, so that chunks that
/// cannot be repaired at the moment do not hide those after them.
fn scan_under_replicated(
    soft: &mut Soft,
    state: &MetaState,
    window: usize,
    consider: &mut impl FnMut(&mut Soft, ChunkId) -> Option<PlanOutcome>,
) {
    let Some(end) = scan_window(
        soft,
        state,
        (MISSING_CHUNKS_END, u32::MAX),
        window,
        consider,
    ) else {
        return;
    };
    let start = soft
        .cursors
        .repair
        .filter(|cursor| *cursor > end)
        .unwrap_or(end);
    soft.cursors.repair = scan_window(soft, state, (start, u32::MAX), window, consider);
}

/// Position after the last chunk without a live copy. These chunks come first among the under-replicated ones, and
/// cannot be repaired.
pub(super) const MISSING_CHUNKS_END: (u32, ChunkId) = (0, ChunkId([0xff; 32]));

/// Looks at `window` chunks after `start` that have at most `live` copies. Returns the last one, or `None` at the end.
fn scan_window(
    soft: &mut Soft,
    state: &MetaState,
    (start, live): ((u32, ChunkId), u32),
    window: usize,
    consider: &mut impl FnMut(&mut Soft, ChunkId) -> Option<PlanOutcome>,
) -> Option<(u32, ChunkId)> {
    let mut last = None;
    let mut looked = 0;
    let mut busy = 0;
    for entry in state
        .under_replicated(Some(start))
        .take_while(|(copies, _)| *copies <= live)
        .take(window)
    {
        match consider(soft, entry.1) {
            Some(PlanOutcome::Busy | PlanOutcome::Throttled) => busy += 1,
            Some(PlanOutcome::Planned) => busy = 0,
            Some(_) | None => {}
        }
        last = Some(entry);
        looked = looked + 1;
        if busy >= BUSY_MAX {
            return last;
        }
    }
    last.filter(|_| looked == window)
}

/// Shortest time between two scans of the chunks on suspect nodes. Rounds may be only milliseconds apart, and a scan
/// takes several milliseconds.
const SUSPECT_SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Whether there may be chunks with only one copy on a node that is not suspect, and other copies on suspect nodes.
fn may_endanger(suspects: &[NodeId], state: &MetaState) -> bool {
    let replication = state.settings().replication as usize;
    let is_short = !suspects.is_empty()
        && state
            .under_replicated(Some(MISSING_CHUNKS_END))
            .next()
            .is_some();
    replication >= 2 && (is_short || suspects.len() + 1 >= replication)
}

/// Searches for chunks whose other holders are all suspect, so that only one copy is certain to be readable. The state
/// counts copies on suspect nodes, so these chunks must be searched for among the chunks of suspect nodes.
fn scan_suspects(
    soft: &mut Soft,
    state: &MetaState,
    suspects: &[NodeId],
    consider: &mut impl FnMut(&mut Soft, ChunkId) -> Option<PlanOutcome>,
) {
    let start = soft
        .cursors
        .suspects
        .filter(|(node, _)| suspects.contains(node));
    let node = start.map_or(suspects[0], |(node, _)| node);
    let mut last = None;
    for chunk in state
        .chunks_on(node, start.map(|(_, chunk)| chunk))
        .take(SUSPECT_WINDOW)
    {
        if !soft.planner.has_capacity() {
            return;
        }
        let is_endangered = state.chunk(chunk).is_some_and(|found| {
            let silent = found
                .replicas
                .iter()
                .filter(|node| suspects.contains(node))
                .count();
            found.is_acknowledged() && (found.live() as usize).saturating_sub(silent) == 1
        });
        if is_endangered {
            consider(soft, chunk);
        }
        last = Some((node, chunk));
    }
    soft.cursors.suspects = last.or_else(|| {
        let next = suspects
            .iter()
            .find(|id| **id > node)
            .unwrap_or(&suspects[0]);
        Some((*next, ChunkId([0; 32])))
    });
}

/// The first of `versions` that one log entry may free, at least one.
fn in_one_entry(state: &MetaState, mut versions: Vec<FileId>) -> Vec<FileId> {
    let mut weight = 0;
    let mut leaving = ReleaseCost::default();
    let fits = versions.iter().take_while(|id| {
        let before = weight;
        weight += state.cost_of_release(&mut leaving, **id);
        before == 0 || weight <= ENTRY_CHUNKS
    });
    let fits = fits.count();
    versions.truncate(fits);
    versions
}

/// Bytes of copies that must be freed so that enough nodes have room for a few chunks and `spare` thousandths of their
/// capacity.
fn shortage(soft: &mut Soft, state: &MetaState, settings: &LeaderSettings, spare: u64, now: Instant) -> u64 {
    let candidates = soft.candidates(state.nodes(), settings.placement_valid, now);
    let replication = state.settings().replication as usize;
    // At least two chunks, or a small node would be full before space counts as short.
    let reserve = settings.reserve_bytes + 2 * u64::from(state.settings().chunk_size);
    garbage::shortage(&candidates, replication, spare, reserve)
}

/// The oldest entries of the trash whose copies add up to `bytes`, at most `limit`, and the bytes of these copies.
/// Content that other files share frees less; the next round notices that.
fn oldest_trash(state: &MetaState, bytes: u64, limit: usize) -> (Vec<FileId>, u64) {
    let copies = u64::from(state.settings().replication);
    let mut file_ids = Vec::new();
    let mut found = 0_u64;
    let mut weight = 0;
    let mut leaving = ReleaseCost::default();
    for (_, id) in state.trash_by_age().take(limit) {
        if found >= bytes || weight >= ENTRY_CHUNKS {
            break;
        }
        weight += state.cost_of_release(&mut leaving, id);
        found = found.saturating_add(
            state
                .trashed(id)
                .map_or(0, |(_, size)| size.saturating_mul(copies)),
        );
        file_ids.push(id);
    }
    (file_ids, found)
}

/// Plans a job for a chunk if it needs one. A node that is about to delete an earlier copy of the chunk would delete
/// the new one, too. This is looked up only for the chosen target, because there may be thousands of nodes.
pub(super) fn consider_chunk(
    soft: &mut Soft,
    state: &MetaState,
    need: &RepairRequest,
    candidates: &mut [Candidate],
    wanted: ReplicationPolicy,
    now: Instant,
) -> PlanOutcome {
    let Soft { planner, rng, .. } = soft;
    loop {
        let verdict = planner.plan(need, candidates, wanted, now, rng);
        let is_doomed = |job: &RepairJob| state.is_pending_delete(job.target, job.chunk);
        if verdict != PlanOutcome::Planned || !planner.job_of(need.chunk).is_some_and(is_doomed) {
            return verdict;
        }
        planner.cancel_and_block_target(need.chunk, now);
    }
}

pub(super) fn need(state: &MetaState, chunk: ChunkId) -> Option<RepairRequest> {
    let found = state.chunk(chunk)?;
    Some(RepairRequest {
        chunk,
        length: found.length,
        sha256: found.sha256,
        replicas: found.replicas.iter().copied().collect(),
    })
}
