//! Runs the rebalance as long as the replicated state asks for it, and reports its progress. Also searches for badly
//! spread chunks.

use std::time::Instant;

use dfs_common::{ChunkId, NodeId, node::NodeState};
use dfs_daemon::clock::unix_now_ns;
use dfs_proto::status::RpcError;

use super::{
    Controller,
    placement::Candidate,
    rebalance::{NodeUsage, ClusterUsage, ReplicaMove, replica_states_known, destination},
    repair::{PlanOutcome, progress::Throughput},
    runner::{self, MISSING_CHUNKS_END},
    soft::Soft,
    spread::{MisplacedCount, Topology},
};
use crate::fsm::{ChunkRecord, Command, EventKind, StorageNode, RebalanceState, RebalanceChange, MetaState};

/// Maximum number of chunks scanned per round for moves to emptier nodes.
const WINDOW_CHUNKS: usize = 2048;
/// Maximum number of chunks audited per round. This takes a few milliseconds, twice a second, so
/// that 100 million chunks take two hours.
const AUDIT_CHUNKS: usize = 8192;

/// Number of under-replicated chunks that are sampled to detect whether repair can make progress.
const REPAIR_SAMPLE: usize = 16;

/// Space usage of the nodes, and the progress of the rebalance.
#[derive(Clone, Debug, Default)]
pub struct RebalanceStatus {
    /// The current rebalance, or the last one.
    pub rebalance: RebalanceState,
    /// The nodes in service, and whether each is within the tolerance.
    pub nodes: Vec<(NodeUsage, bool)>,
    /// Chunks that are being moved.
    pub active: u64,
    /// Recent throughput of moves.
    pub rate: Throughput,
    /// Misplaced chunks; `None` until the first audit is complete.
    pub misplaced: Option<MisplacedCount>,
}

/// Input of the search for moves.
#[derive(Clone, Copy)]
struct Search<'a> {
    state: &'a MetaState,
    candidates: &'a [Candidate],
    now: Instant,
}

/// Result of a round.
enum Round {
    GoesOn,
    Even,
    Stuck,
}

impl Controller {
    /// Starts a rebalance (`Some(true)`), stops it (`Some(false)`), or leaves it as it is. Returns the current state.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::read_linearizable`] and [`crate::raft::Handle::propose`].
    pub async fn rebalance(&self, run: Option<bool>) -> Result<RebalanceStatus, RpcError> {
        match run {
            Some(true) => self.change_rebalance(RebalanceChange::Start).await?,
            Some(false) => {
                self.change_rebalance(end("stopped by an administrator"))
                    .await?
            }
            None => self.inner.raft.read_linearizable(|_| ()).await?,
        }
        self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                let fills = fills(soft, state);
                RebalanceStatus {
                    rebalance: state.rebalance(),
                    nodes: fills
                        .nodes()
                        .iter()
                        .map(|fill| (*fill, fills.is_balanced(fill)))
                        .collect(),
                    active: soft.rebalancer.active() as u64,
                    rate: soft.planner.move_progress().rate(now),
                    misplaced: soft.survey.count(),
                }
            })
        })
    }

    /// Chunks whose copies are closer together than they need to be, as of the last search through all chunks.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn badly_spread(&self) -> Result<Option<MisplacedCount>, RpcError> {
        self.lead(|soft, _| soft.survey.count())
    }

    async fn change_rebalance(&self, change: RebalanceChange) -> Result<(), RpcError> {
        // What was moved so far must count for the rebalance that ends.
        self.enter_events().await?;
        self.apply(Command::Rebalance { change }).await?;
        self.inner.finished.notify_one();
        Ok(())
    }

    /// Ends moves that are over, and the rebalance if nothing is left to move.
    pub(super) async fn rebalance_round(&self) -> Result<(), RpcError> {
        self.search_badly_spread()?;
        if let Some(why) = self.plan_moves()? {
            tracing::info!(why, "the rebalance has ended");
            self.change_rebalance(end(why)).await?;
        }
        Ok(())
    }

    /// Looks at some more chunks, to find those whose copies are closer together than they need to be.
    fn search_badly_spread(&self) -> Result<(), RpcError> {
        let window = self.settings().placement_valid;
        let now_ns = self.inner.raft.now_ns();
        self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                let candidates = soft.candidates(state.nodes(), window, now);
                let RebalanceState {
                    running,
                    started_ns,
                    ..
                } = state.rebalance();
                if !soft
                    .survey
                    .resume(&candidates, running.then_some(started_ns), now)
                {
                    return;
                }
                let places = Topology::new(&candidates, &fills(soft, state), |node| {
                    self.can_take(state, node)
                });
                let mut last = None;
                let mut looked = 0;
                for (id, chunk) in state.chunks(soft.survey.last()).take(AUDIT_CHUNKS) {
                    if can_spare_one(state, chunk) && places.improving_move(&chunk.replicas).is_some() {
                        soft.survey.record_misplaced(id);
                    }
                    last = Some(id);
                    looked = looked + 1;
                }
                if looked < AUDIT_CHUNKS {
                    soft.survey.end(now_ns, now);
                } else {
                    soft.survey.pause(last);
                }
            });
        })
    }

    /// Whether a copy may be moved to `node` although the node is not empty. Enough stays free that no trash has to be
    /// deleted early.
    fn can_take(&self, state: &MetaState, node: &Candidate) -> bool {
        let settings = self.settings();
        let spare = node.capacity_bytes / 1000 * settings.trash_spare;
        node.has_space(
            state.settings().chunk_size.into(),
            settings.reserve_bytes.max(spare),
        )
    }

    /// Settles moves and plans more, unless repairs are in progress. Returns the reason if the rebalance is over; it is
    /// empty if the nodes are even and all copies are spread.
    pub(super) fn plan_moves(&self) -> Result<Option<&'static str>, RpcError> {
        let window = self.settings().placement_valid;
        let round = self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                let candidates = soft.candidates(state.nodes(), window, now);
                self.settle_moves(soft, state);
                // A move ends with the deletion of a surplus copy, and after a restore none is deleted.
                let is_held_up = state.counters().missing_replicas > 0 && soft.planner.is_throttled();
                let must_wait =
                    soft.planner.is_repairing() || is_held_up || state.restored().is_some();
                if !state.rebalance().running || must_wait {
                    return Round::GoesOn;
                }
                self.plan_round(
                    soft,
                    Search {
                        state,
                        candidates: &candidates,
                        now,
                    },
                )
            })
        })?;
        self.inner.planned.notify_waiters();
        Ok(match round {
            Round::GoesOn => None,
            Round::Even => Some(""),
            Round::Stuck => Some(
                "no chunk can be moved: the targets are full, or would share a failure domain \
                 with another replica",
            ),
        })
    }

    fn plan_round(&self, soft: &mut Soft, search: Search<'_>) -> Round {
        let Search {
            state, candidates, ..
        } = search;
        // Nodes that are silent or in maintenance are not counted. The others may be even, or stuck, without them; the
        // rebalance then continues until they are back.
        let is_one_away = candidates
            .iter()
            .any(|c| matches!(c.state, NodeState::Suspect | NodeState::Maintenance));
        let is_spread = soft.survey.is_done();
        let mut fills = fills(soft, state);
        if fills.all_balanced() && is_spread && soft.rebalancer.active() == 0 {
            return if is_one_away {
                Round::GoesOn
            } else {
                Round::Even
            };
        }
        // Surplus copies made by an earlier leader are trimmed first, because this leader does not know where they were
        // moved from. This does not apply while a node is away, because its chunks are not trimmed.
        if !is_one_away && state.counters().over_replicated > soft.rebalancer.active() as u64 {
            return Round::GoesOn;
        }
        self.begin_spreading(soft, search, &mut fills);
        if !fills.all_balanced() {
            self.begin_moves(soft, search, &mut fills);
        }
        let is_stuck = fills
            .sources()
            .iter()
            .all(|giver| soft.rebalancer.is_exhausted(*giver));
        if !is_spread || !is_stuck || soft.rebalancer.active() > 0 {
            return Round::GoesOn;
        }
        // Nothing is moved to nodes that were unreachable a moment ago or keep disconnecting. That passes, too.
        let is_one_avoided = candidates
            .iter()
            .any(|c| c.state == NodeState::Alive && c.recently_failed);
        // Chunks that lack copies do not move. Those that are about to get them, as after an increase of the number of
        // copies, can move later.
        let is_one_lacking = state.is_reclassifying() || self.is_one_waiting(soft, search);
        if is_one_away || is_one_avoided || is_one_lacking {
            // There may be room for these chunks later, so they are searched again.
            soft.rebalancer.invalidate_scans();
            return Round::GoesOn;
        }
        Round::Stuck
    }

    /// Whether a chunk waits for a copy that can be made. Looks only at those with the fewest copies.
    fn is_one_waiting(
        &self,
        soft: &Soft,
        Search {
            state,
            candidates,
            now,
        }: Search<'_>,
    ) -> bool {
        let mut rng = soft.rng.clone();
        let wanted = self.wanted(state);
        let lacking = state
            .under_replicated(Some(MISSING_CHUNKS_END))
            .take(REPAIR_SAMPLE);
        lacking
            .filter_map(|(_, chunk)| runner::need(state, chunk))
            .any(|need| {
                let verdict = soft
                    .planner
                    .explain(&need, candidates, wanted, now, &mut rng);
                matches!(
                    verdict,
                    PlanOutcome::Planned
                        | PlanOutcome::Running
                        | PlanOutcome::Grace
                        | PlanOutcome::Busy
                        | PlanOutcome::Throttled
                )
            })
    }

    /// Forgets moves whose old copy is gone or that can no longer be completed. Records the completed ones.
    fn settle_moves(&self, soft: &mut Soft, state: &MetaState) {
        let Soft {
            rebalancer,
            planner,
            ..
        } = soft;
        let holds = |chunk: ChunkId, node: NodeId| {
            state
                .chunk(chunk)
                .is_some_and(|c| c.replicas.contains(&node))
        };
        let is_copied = |chunk: ChunkId, moved: ReplicaMove| holds(chunk, moved.to);
        let is_too_many = |chunk: ChunkId| {
            state
                .chunk(chunk)
                .is_some_and(|c| c.is_current() && c.counted() > state.settings().replication)
        };
        let goes_on = |chunk: ChunkId, moved: ReplicaMove| {
            let is_copying = planner.job_of(chunk).is_some_and(|job| job.is_move);
            is_copying
                || (is_copied(chunk, moved) && holds(chunk, moved.from) && is_too_many(chunk))
        };
        let done = rebalancer.remove_finished(goes_on, |chunk, moved| {
            is_copied(chunk, moved) && !holds(chunk, moved.from)
        });
        let now_ns = unix_now_ns();
        for moved in done {
            let bytes = u64::from(moved.length);
            self.record_event(EventKind::RebalanceProgress {
                chunks: 1,
                bytes,
                from_ns: now_ns,
                to_ns: now_ns,
            });
        }
    }

    /// Moves chunks from full nodes to empty ones.
    fn begin_moves(&self, soft: &mut Soft, search: Search<'_>, fills: &mut ClusterUsage) {
        let reserve = self.settings().reserve_bytes;
        let givers: Vec<NodeId> = fills
            .sources()
            .into_iter()
            .filter(|id| !soft.rebalancer.is_exhausted(*id))
            .collect();
        // Each node gets its share of the search. Otherwise a full node whose chunks cannot move would block the
        // others.
        let window = (WINDOW_CHUNKS / givers.len().max(1)).max(1);
        for giver in givers {
            let start = soft.rebalancer.resume_scan(giver);
            let mut last = start;
            let mut looked = 0;
            for id in search.state.chunks_on(giver, start).take(window) {
                if !soft.rebalancer.has_capacity() || !soft.planner.can_move(fills.nodes().len()) {
                    soft.rebalancer.suspend_scan(giver, last);
                    return;
                }
                last = Some(id);
                looked = looked + 1;
                let Some(chunk) = movable(soft, search, id) else {
                    continue;
                };
                let to = destination(
                    &chunk.replicas,
                    chunk.length,
                    giver,
                    fills,
                    search.candidates,
                    reserve,
                );
                if let Some(to) = to
                    && !self.begin_move(
                        soft,
                        search,
                        fills,
                        id,
                        ReplicaMove {
                            length: chunk.length,
                            from: giver,
                            to,
                        },
                    )
                {
                    // It can move later, for example when the node has deleted an earlier copy of it.
                    soft.rebalancer.invalidate_scans();
                }
            }
            if looked < window {
                soft.rebalancer.end_scan(giver);
            } else {
                soft.rebalancer.suspend_scan(giver, last);
            }
        }
    }

    /// Moves chunks whose copies are closer together than they need to be.
    fn begin_spreading(&self, soft: &mut Soft, search: Search<'_>, fills: &mut ClusterUsage) {
        let Search {
            state, candidates, ..
        } = search;
        let can_take = |node: &Candidate| !node.recently_failed && self.can_take(state, node);
        let mut places = Topology::new(candidates, fills, can_take);
        while soft.rebalancer.has_capacity() && soft.planner.can_move(fills.nodes().len()) {
            let Some(id) = soft.survey.take_found() else {
                return;
            };
            let Some(chunk) = movable(soft, search, id) else {
                continue;
            };
            let Some((from, to)) = places.improving_move(&chunk.replicas) else {
                continue;
            };
            if self.begin_move(
                soft,
                search,
                fills,
                id,
                ReplicaMove {
                    length: chunk.length,
                    from,
                    to,
                },
            ) {
                places = Topology::new(candidates, fills, can_take);
            }
        }
    }

    /// Returns `false` if the chunk cannot be copied now.
    fn begin_move(
        &self,
        soft: &mut Soft,
        search: Search<'_>,
        fills: &mut ClusterUsage,
        id: ChunkId,
        moved: ReplicaMove,
    ) -> bool {
        let Search {
            state,
            candidates,
            now,
        } = search;
        if state.is_pending_delete(moved.to, id) {
            return false;
        }
        let Some(need) = runner::need(state, id) else {
            return false;
        };
        let Soft { planner, rng, .. } = soft;
        let is_planned =
            planner.plan_move(&need, moved.to, candidates, self.wanted(state), now, rng);
        if is_planned {
            soft.rebalancer.begin(id, moved);
            fills.apply_move(moved);
        }
        is_planned
    }
}

/// Whether one copy of a chunk can be moved. Only published chunks can be trimmed afterwards. And only chunks with all
/// copies, none of them on a node that is being emptied, can spare one.
fn can_spare_one(state: &MetaState, chunk: &ChunkRecord) -> bool {
    chunk.is_current()
        && chunk.counted() == state.settings().replication
        && chunk.live() == chunk.counted()
}

/// The chunk, if one of its copies can be moved now.
fn movable<'a>(soft: &Soft, search: Search<'a>, id: ChunkId) -> Option<&'a ChunkRecord> {
    let is_movable = |chunk: &&ChunkRecord| {
        can_spare_one(search.state, chunk)
            && replica_states_known(&chunk.replicas, search.candidates)
            && !soft.is_trimmed(id, &chunk.replicas)
    };
    search.state.chunk(id).filter(is_movable)
}

fn end(why: &str) -> RebalanceChange {
    RebalanceChange::End {
        reason: why.to_owned(),
    }
}

/// How full the nodes in service will be when all moves in progress are done.
fn fills(soft: &Soft, state: &MetaState) -> ClusterUsage {
    let fill = |node: &StorageNode| NodeUsage {
        node: node.id,
        bytes: node.chunk_bytes,
        capacity_bytes: soft
            .reports
            .get(&node.id)
            .map_or(node.capacity_bytes, |report| report.capacity_bytes),
    };
    let nodes = state
        .nodes()
        .filter(|node| node.state() == NodeState::Alive)
        .map(fill);
    let holds = |node: NodeId, chunk: ChunkId| {
        state
            .chunk(chunk)
            .is_some_and(|c| c.replicas.contains(&node))
    };
    soft.rebalancer
        .projected_usage(nodes, state.settings().chunk_size, holds)
}
