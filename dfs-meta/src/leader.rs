//! The leader's control loops: failure detector, sessions, placement, repair, garbage and inventories.
//!
//! Each planner is pure and knows neither clock nor network. This module holds their state, feeds them, and proposes
//! what they decide. All state here is *soft*: it belongs to one leadership, and the next leader builds it anew. Losing
//! it costs time, never data. What must survive goes through [`raft::RaftHandle::propose`].
//!
//! Lock order: the soft state before the replicated state. [`raft::RaftHandle::read_local`] may be called while the soft state is
//! locked; the soft state must not be locked inside a read. No lock is held across an `await`.

mod arriving;
pub mod checks;
pub mod detector;
pub mod disks;
mod events;
pub mod garbage;
pub mod heartbeat;
pub mod inventory;
mod locks;
mod lost;
pub mod nodes;
pub(crate) mod patience;
pub mod placement;
pub mod rebalance;
mod rebalances;
mod recounts;
pub mod repair;
pub mod repairs;
pub mod replication;
pub mod reports;
mod runner;
pub mod sessions;
pub mod settings;
mod soft;
mod space;
pub mod spread;
pub mod trim;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use dfs_common::{
    ChunkId, ErrorCode, FileId, InodeId, NodeId, SessionId, layout::Replicas, lock::Lock,
    node::NodeLiveness,
};
use dfs_proto::status::RpcError;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub use rebalances::RebalanceStatus;
pub use runner::run;
pub use settings::{RepairSettings, LeaderSettings};
use soft::Soft;

use crate::{
    fsm::{self, Command, StorageNode, CommandReply, MetaState},
    raft,
};

/// The control loops as the RPC layer uses them. Cheap to clone.
#[derive(Clone)]
pub struct Controller {
    inner: Arc<Inner>,
}

struct Inner {
    raft: raft::RaftHandle,
    leadership: watch::Receiver<raft::Leadership>,
    settings: LeaderSettings,
    /// `None` while this node does not lead.
    soft: Mutex<Option<Soft>>,
    /// A repair job ended: there may be room for the next.
    finished: Notify,
    /// Repair jobs were planned.
    planned: Notify,
    /// File locks were released.
    unlocked: locks::Releases,
    /// Events that wait to be written to the event log.
    recorder: events::Recorder,
}

/// Space that no file uses but that is not free yet, as far as only the leader knows about it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReclaimableSpace {
    /// Garbage that clients still have open.
    pub pinned: garbage::PinnedGarbage,
    /// A session that has the oldest pinned version open.
    pub holder: Option<SessionId>,
    /// Copies that no version lists.
    pub orphans: u64,
    /// Versions removed from the trash early because space was short.
    pub trash_evicted: u64,
}

/// Figures of a storage node that the replicated state does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeStats {
    /// Bytes it may hold.
    pub capacity_bytes: u64,
    /// Bytes it holds.
    pub used_bytes: u64,
    /// Chunks it holds.
    pub chunk_count: u64,
    /// Time since the node was last heard from.
    pub last_seen: Duration,
    /// Whether it has lost a disk, and the record may still list chunks that were on it.
    pub rescan_pending: bool,
}

/// The space of a removed file is free after this time, unless a client has the file open.
const FREEING_TIME_MAX: Duration = Duration::from_secs(30);

/// Bytes of copies that the next rounds can free.
#[derive(Clone, Copy, Debug)]
struct FreeableSpace {
    trash: u64,
    /// Copies of recently removed content. Clients may still have some of it open.
    garbage: u64,
}

impl FreeableSpace {
    fn of(state: &MetaState, now_ns: i64) -> Self {
        if state.restored().is_some() {
            return Self {
                trash: 0,
                garbage: 0,
            };
        }
        let is_young =
            |(since_ns, _)| now_ns.saturating_sub(since_ns) < FREEING_TIME_MAX.as_nanos() as i64;
        let counters = state.counters();
        let is_young = state.garbage().next_back().is_some_and(is_young);
        Self {
            trash: counters.trash_replica_bytes,
            garbage: if is_young {
                counters.garbage_replica_bytes
            } else {
                0
            },
        }
    }
}

/// Whether freeing `copy_bytes` makes room for a chunk, so that it makes sense for a writer to wait.
fn is_room(settings: fsm::ClusterSettings, copy_bytes: u64) -> bool {
    copy_bytes >= u64::from(settings.chunk_size) * u64::from(settings.write_quorum)
}

/// The placement rules that apply to every new chunk.
fn rules(settings: fsm::ClusterSettings, tunables: &LeaderSettings) -> placement::PlacementRules<'static> {
    placement::PlacementRules {
        replication: settings.replication as usize,
        write_quorum: settings.write_quorum as usize,
        chunk_bytes: u64::from(settings.chunk_size),
        reserve_bytes: tunables.reserve_bytes,
        avoid: &[],
        local_host: "",
    }
}

impl Controller {
    /// The control loops of this node. They are idle until [`run`] is started and this node leads.
    #[must_use]
    pub fn new(raft: raft::RaftHandle, settings: LeaderSettings) -> Self {
        let leadership = raft.leadership();
        let finished = Notify::new();
        let planned = Notify::new();
        let unlocked = locks::Releases::default();
        let soft = Mutex::new(None);
        let recorder = events::Recorder::default();
        Self {
            inner: Arc::new(Inner {
                raft,
                leadership,
                settings,
                soft,
                finished,
                planned,
                unlocked,
                recorder,
            }),
        }
    }

    /// The settings of the control loops.
    #[must_use]
    pub fn settings(&self) -> &LeaderSettings {
        &self.inner.settings
    }

    /// Term of the leadership that this node knows of.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.inner.leadership.borrow().term
    }

    /// Chooses the storage nodes for `count` new chunks of a session. Returns them with their write quorum.
    ///
    /// # Errors
    /// `SessionExpired`, `NotEnoughNodes`, `NoSpace`, or an error of [`raft::RaftHandle::read_linearizable`].
    pub async fn allocate(
        &self,
        session: SessionId,
        count: usize,
        avoid: &[NodeId],
        local_host: &str,
    ) -> Result<(Vec<Replicas>, u32), RpcError> {
        let now_ns = self.inner.raft.now_ns();
        let (settings, freeable, nodes) = self
            .inner
            .raft
            .read_linearizable(|state| {
                state.session(session)?;
                Some((
                    state.settings(),
                    FreeableSpace::of(state, now_ns),
                    state.nodes().cloned().collect::<Vec<StorageNode>>(),
                ))
            })
            .await?
            .ok_or_else(|| session_expired(session))?;
        let tunables = self.settings();
        self.lead(|soft, now| {
            avoid
                .iter()
                .filter(|id| nodes.iter().any(|n| n.id == **id))
                .for_each(|id| {
                    soft.detector.report_failure(*id, detector::FailureReporter::Client, now);
                });
            let mut candidates = soft.candidates(&nodes, tunables.placement_valid, now);
            let rules = placement::PlacementRules {
                avoid,
                local_host,
                ..rules(settings, tunables)
            };
            let placements = placement::place(&mut candidates, rules, count, &mut soft.rng)
                .map_err(|error| soft.wait_for_space(error, settings, freeable, now))?;
            for node in placements.iter().flatten() {
                soft.outstanding.add(*node, rules.chunk_bytes, now);
            }
            Ok((placements, settings.write_quorum))
        })?
    }

    /// Why there is no space for a new chunk; `None` if there is space, or soon will be.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn no_room(&self, nodes: &[StorageNode]) -> Result<Option<String>, RpcError> {
        let now_ns = self.inner.raft.now_ns();
        let (settings, freeable) = self
            .inner
            .raft
            .read_local(|state| (state.settings(), FreeableSpace::of(state, now_ns)));
        let tunables = self.settings();
        self.lead(|soft, now| {
            let candidates = soft.candidates(nodes, tunables.placement_valid, now);
            let refused = placement::has_space(&candidates, rules(settings, tunables)).err()?;
            let refused = soft.wait_for_space(refused, settings, freeable, now);
            (refused.code == ErrorCode::NoSpace).then_some(refused.message)
        })
    }

    /// A session was opened by a client that has the versions `pins` open.
    ///
    /// # Errors
    /// `TooLarge`, or this node does not lead.
    pub fn session_opened(&self, session: SessionId, pins: Vec<FileId>) -> Result<(), RpcError> {
        self.lead(|soft, now| soft.sessions.opened(session, pins, now))?
    }

    /// A new process of a client has opened its session again.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn session_reopened(&self, session: SessionId) -> Result<(), RpcError> {
        self.lead(|soft, now| soft.sessions.resumed(session, now))
    }

    /// A session was closed by its client.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn session_closed(&self, session: SessionId) -> Result<(), RpcError> {
        self.lead(|soft, _| {
            soft.sessions.closed(session);
            if soft.locks.retain(|other| other != session) {
                self.inner.unlocked.of_any();
            }
        })
    }

    /// Whether a live node has reported a copy of `chunk` that is not in the record yet. The copy is recorded soon
    /// after the chunk.
    ///
    /// # Errors
    /// This node does not lead any more.
    pub fn is_sighted(&self, chunk: ChunkId) -> Result<bool, RpcError> {
        let is_alive = |node: &&StorageNode| node.health == NodeLiveness::Alive;
        let alive: Vec<NodeId> = self
            .inner
            .raft
            .read_local(|state| state.nodes().filter(is_alive).map(|node| node.id).collect());
        self.lead(|soft, _| alive.iter().any(|node| soft.unknown.contains(*node, chunk)))
    }

    /// The writer of a pending version has ended it. Chunks of it that are unknown now will never be listed.
    ///
    /// # Errors
    /// This node does not lead any more.
    pub fn writer_ended(&self, file: FileId) -> Result<(), RpcError> {
        self.lead(|soft, _| soft.unknown.ended(file))
    }

    /// A pending version was published. Chunks of it that are unknown now will not be listed any more.
    ///
    /// # Errors
    /// This node does not lead any more.
    pub fn writer_published(&self, file: FileId) -> Result<(), RpcError> {
        self.lead(|soft, now| soft.unknown.committed(file, now))
    }

    /// Notes copies left behind by pending versions that have ended, which no version lists. They are looked up again
    /// until their grace time is over. If the leader is replaced in the meantime, the inventories find them.
    pub fn left_behind(&self, copies: Vec<(NodeId, ChunkId, FileId)>) {
        let noted = self.lead(|soft, now| {
            copies
                .iter()
                .for_each(|(node, chunk, file)| soft.unknown.insert(*node, *chunk, *file, now));
        });
        if let Err(error) = noted {
            tracing::debug!(%error, "copies that were left behind are found by the inventories");
        }
    }

    /// Renews a session. Returns whether the next renewal must contain the full set of pins and locks. Locks are taken
    /// over only from the first full renewal under this leader, because it has granted and released all others itself.
    ///
    /// # Errors
    /// `SessionExpired`, `TooLarge`, or an error of [`raft::RaftHandle::read_linearizable`].
    pub async fn renew(
        &self,
        session: SessionId,
        renewal: sessions::PinReport,
        held: Vec<(InodeId, Lock)>,
    ) -> Result<bool, RpcError> {
        if !self
            .inner
            .raft
            .read_linearizable(|state| state.session(session).is_some())
            .await?
        {
            return Err(session_expired(session));
        }
        let (need_full, refused) = self.lead(|soft, now| {
            let is_first = renewal.full && !soft.sessions.has_full_pins(session);
            let need_full = soft.sessions.renew(session, renewal, now)?;
            Ok::<_, RpcError>((
                need_full,
                if is_first {
                    soft.locks.claim(session, held)
                } else {
                    vec![]
                },
            ))
        })??;
        for (ino, lock) in refused {
            tracing::warn!(%session, %ino, pid = lock.pid, "cannot restore a client's lock: another session holds it");
        }
        Ok(need_full)
    }

    /// Takes a lock. If a conflicting lock is still there after `patience`, returns that one.
    ///
    /// # Errors
    /// `SessionExpired`; `Overloaded` if there are too many locks, or while the locks of other clients are not known
    /// yet; or an error of [`raft::RaftHandle::read_linearizable`].
    pub async fn take_lock(
        &self,
        ino: InodeId,
        wish: Lock,
        patience: Duration,
    ) -> Result<Option<Lock>, RpcError> {
        let deadline = tokio::time::Instant::now() + patience;
        loop {
            let changed = self.inner.unlocked.next(ino);
            tokio::pin!(changed);
            // Enabled before the check, so that no release in between is missed.
            changed.as_mut().enable();
            let conflict = self.with_locks(wish.owner.session, |soft| match soft.locks.is_full() {
                true => Err(RpcError::new(
                    ErrorCode::Overloaded,
                    "too many locks are held",
                )),
                false => Ok((
                    soft.locks.trade_in(ino, &wish),
                    soft.locks.take(ino, wish).err(),
                )),
            });
            let (is_traded, conflict) = conflict.await?;
            if is_traded {
                self.inner.unlocked.of(ino);
            }
            let Some(conflict) = conflict else {
                return Ok(None);
            };
            tokio::select! {
                () = changed => {}
                () = tokio::time::sleep_until(deadline) => return Ok(Some(conflict)),
            }
        }
    }

    /// Returns a lock that conflicts with `wish`, if there is one.
    ///
    /// # Errors
    /// As [`Self::take_lock`].
    pub async fn test_lock(&self, ino: InodeId, wish: Lock) -> Result<Option<Lock>, RpcError> {
        self.with_locks(wish.owner.session, |soft| {
            Ok(soft.locks.conflict(ino, &wish))
        })
        .await
    }

    /// Releases what the owner of `lock` holds in its range.
    ///
    /// # Errors
    /// The errors of [`raft::RaftHandle::read_linearizable`].
    pub async fn give_up_lock(&self, ino: InodeId, lock: Lock) -> Result<(), RpcError> {
        self.inner.raft.read_linearizable(|_| ()).await?;
        self.lead(|soft, _| {
            let is_heard = soft.sessions.has_full_pins(lock.owner.session);
            soft.locks.give_up(ino, lock, is_heard);
        })?;
        self.inner.unlocked.of(ino);
        Ok(())
    }

    /// Runs `f` if the locks of all clients are known.
    async fn with_locks<R>(
        &self,
        session: SessionId,
        f: impl FnOnce(&mut Soft) -> Result<R, RpcError>,
    ) -> Result<R, RpcError> {
        if !self
            .inner
            .raft
            .read_linearizable(|state| state.session(session).is_some())
            .await?
        {
            return Err(session_expired(session));
        }
        self.lead(|soft, _| {
            if !soft.locks.is_complete {
                let all_heard = |state: &MetaState| {
                    soft.sessions
                        .all_pins_known(state.sessions().map(|session| session.id))
                };
                soft.locks.is_complete = self.inner.raft.read_local(all_heard);
            }
            if soft.locks.is_complete {
                f(soft)
            } else {
                Err(RpcError::new(
                    ErrorCode::Overloaded,
                    "cannot grant locks yet: some clients have not reported their locks to \
                     the new leader",
                ))
            }
        })?
    }

    /// Figures of `nodes` from their heartbeats.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn figures(&self, nodes: &[StorageNode]) -> Result<Vec<NodeStats>, RpcError> {
        self.lead(|soft, now| nodes.iter().map(|node| soft.figures(node, now)).collect())
    }

    /// Space that no file uses but that is not free yet, as far as only the leader knows about it.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn held(&self) -> Result<ReclaimableSpace, RpcError> {
        self.lead(|soft, _| ReclaimableSpace {
            pinned: soft.pinned,
            holder: soft
                .pinned
                .oldest
                .and_then(|(_, file)| soft.sessions.readers(file).first().copied()),
            orphans: soft.unknown.len() as u64,
            trash_evicted: soft.given_up,
        })
    }

    /// Number of chunks on storage nodes that no version lists, as far as they were reported to this leader.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn unknown_chunks(&self) -> Result<u64, RpcError> {
        self.lead(|soft, _| soft.unknown.len() as u64 + soft.unknown.overflow())
    }

    /// The sessions that have each of `files` open.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn readers(&self, files: &[FileId]) -> Result<Vec<(FileId, SessionId)>, RpcError> {
        self.lead(|soft, _| {
            let sessions = &soft.sessions;
            files
                .iter()
                .flat_map(|file| {
                    sessions
                        .readers(*file)
                        .into_iter()
                        .map(|holder| (*file, holder))
                })
                .collect()
        })
    }

    /// Proposes `command` and waits until it is applied. A refusal becomes an error.
    pub(crate) async fn apply(&self, command: Command) -> Result<CommandReply, RpcError> {
        self.inner
            .raft
            .propose(command)
            .await?
            .map_err(|refusal| RpcError::new(refusal.code, refusal.message))
    }

    /// Runs `f` on the soft state of the current leadership. The state of an earlier leadership is replaced by a new
    /// one first.
    fn lead<R>(&self, f: impl FnOnce(&mut Soft, Instant) -> R) -> Result<R, RpcError> {
        let term = {
            let leadership = self.inner.leadership.borrow();
            leadership.is_leader.then_some(leadership.term)
        };
        let term = term.ok_or_else(|| self.inner.raft.not_leader())?;
        let now = Instant::now();
        let mut guard = self.inner.soft.lock();
        if guard.as_ref().is_some_and(|soft| soft.term != term) {
            *guard = None;
        }
        let soft = guard.get_or_insert_with(|| {
            Soft::new(term, self.inner.raft.now_ns(), &self.inner.settings, now)
        });
        soft.listen(now);
        Ok(f(soft, now))
    }

    /// Drops the soft state, because this node no longer leads.
    fn step_down(&self) {
        self.inner.soft.lock().take();
        self.inner.recorder.forget();
    }

    /// Updates the replicated health of a node to what the failure detector says.
    async fn judge(&self, node: NodeId) -> Result<(), RpcError> {
        let now_ns = self.inner.raft.now_ns();
        let agreed = self.inner.raft.read_local(|state| {
            let node = state.node(node).filter(|node| node.is_member())?;
            Some((node.health, node.is_in_maintenance(now_ns)))
        });
        let Some((from, excused)) = agreed else {
            return Ok(());
        };
        let Some(health) = self.lead(|soft, now| soft.detector.evaluate(node, from, excused, now))?
        else {
            return Ok(());
        };
        let silent = self.lead(|soft, now| soft.detector.last_seen(node, now))?;
        match self
            .apply(Command::SetNodeHealth { node, health, from })
            .await
        {
            Ok(_) => {}
            // An administrator or a concurrent heartbeat was faster.
            Err(error) if error.code == ErrorCode::NodeStateConflict => return Ok(()),
            Err(error) => return Err(error),
        }
        match health {
            NodeLiveness::Dead => {
                tracing::warn!(%node, %from, ?silent, "storage node is dead: re-replicating its chunks")
            }
            NodeLiveness::Alive | NodeLiveness::Suspect => {
                tracing::info!(%node, %from, to = %health, ?silent, "storage node changed state");
            }
        }
        if health == NodeLiveness::Alive {
            self.lead(|soft, now| {
                self.note_return(soft, node, now);
                if from == NodeLiveness::Dead {
                    soft.inventories.restart(node, now);
                }
            })?;
        }
        Ok(())
    }
}

fn session_expired(session: SessionId) -> RpcError {
    RpcError::new(
        ErrorCode::SessionExpired,
        format!("session {session} has ended"),
    )
}
