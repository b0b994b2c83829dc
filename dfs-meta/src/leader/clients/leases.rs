//! The leases under which clients cache metadata. [`dfs_lease`] implements the protocol and defines
//! its terms; this module adds the clock, the waiting and the connection to the replicated state.
//! "Who may create a name" in `docs/metadata.md` relates exclusive leases to the other mechanisms.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use dfs_fsm::{Command, EXCLUSIVE_NAMES_VERSION, Invalidation, MetaState};
use dfs_lease::{
    ChangeId, ChangeOrigin, DentryName, ExclusiveMode, ExclusiveWait, HolderId, HolderOwner,
    HolderStats, LeaseKey, LeaseLimits, LeaseStats, LeaseTable, NameFate, ReadStamp, RecallBatch,
    RecallWait, Target,
};
use dfs_proto::{
    footprint::{Atomicity, Footprint},
    status::RpcError,
    v1::{self, LogHealth},
};
use dfs_raft::ChangeObserver;
use dfs_types::{CredentialId, InodeId, SessionId, SubvolumeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until, timeout_at},
};

use super::lock_queries::{LockAnswer, LockQueries};
use crate::leader::{LeaderError, clients::health::ClientHealth, term::LeaderTerm};

/// A client's long poll, which acknowledges recalls, renews its lease term, and waits for further
/// recalls.
pub(crate) struct LeaseRenewal {
    pub(crate) owner: HolderOwner,
    /// The holder id that the client was last given, if any.
    pub(crate) holder: Option<HolderId>,
    pub(crate) acked: u64,
    /// The directories whose revoked leases the client gives back. See [`LeaseTable::release`].
    pub(crate) released: Vec<InodeId>,
    pub(crate) wants_term: bool,
    /// Time from now after which the client uses nothing that it has cached in earlier lease terms.
    pub(crate) previous_term: Duration,
    /// Maximum time to wait for a recall.
    pub(crate) wait: Duration,
    /// `None` if the client answers no lock queries.
    pub(crate) lock_answers: Option<v1::LockAnswers>,
}

/// The response to a [`LeaseRenewal`].
pub(crate) struct RenewalOutcome {
    pub(crate) holder: HolderId,
    pub(crate) batch: RecallBatch,
    pub(crate) has_term: bool,
    pub(crate) lock_queries: Vec<v1::LockQuery>,
}

struct LeaseManagerState {
    table: LeaseTable,
    /// Wakes the long poll of each holder that has one.
    polls: BTreeMap<HolderId, Weak<Notify>>,
    /// What each session has last reported about itself.
    health: BTreeMap<SessionId, ClientHealth>,
    lock_queries: LockQueries,
}

/// The leases of all clients.
pub(crate) struct LeaseManager {
    term: Arc<LeaderTerm>,
    /// The origin of the table's times.
    started: Instant,
    /// The number of lapses that earlier leaders have recorded, for the sessions that have any. A
    /// *lapse* is a recall of the session's exclusive leases that has timed out.
    inherited_lapses: BTreeMap<SessionId, u32>,
    /// Held while lapses are proposed, so that all requests that wait for them share one Raft
    /// entry.
    recording_lapses: tokio::sync::Mutex<()>,
    state: Mutex<LeaseManagerState>,
    /// Wakes the changes that wait for holders.
    acknowledged: Notify,
}

/// The locked table. Unlocking it wakes the holders that have new recalls.
struct LockedTable<'a> {
    state: MutexGuard<'a, LeaseManagerState>,
    now: Duration,
}

impl Drop for LockedTable<'_> {
    fn drop(&mut self) {
        for holder in self.state.table.take_notified() {
            if let Some(poll) = self.state.polls.get(&holder).and_then(Weak::upgrade) {
                poll.notify_one();
            }
        }
    }
}

impl LeaseManager {
    pub(crate) fn new(term: &Arc<LeaderTerm>) -> Arc<Self> {
        let mut inherited_lapses = BTreeMap::new();
        let table = term.read_local(|metadata| {
            let sessions = metadata
                .cluster()
                .sessions()
                .iter()
                .map(|session| session.id);
            let limits = LeaseLimits::default();
            let mut table = LeaseTable::new(limits, term.incarnation(), sessions, Duration::ZERO);
            for session in metadata.cluster().sessions().iter() {
                if session.lease_lapses > 0 {
                    inherited_lapses.insert(session.id, session.lease_lapses);
                }
                let mode = match (session.writes_behind, session.has_leased_inodes) {
                    (true, _) => ExclusiveMode::WriteBehind,
                    (false, true) => ExclusiveMode::Names,
                    (false, false) => continue,
                };
                table.inherit_exclusive(session.id, mode, Duration::ZERO);
            }
            table
        });
        let manager = Arc::new(Self {
            term: Arc::clone(term),
            started: Instant::now(),
            inherited_lapses,
            recording_lapses: tokio::sync::Mutex::default(),
            state: Mutex::new(LeaseManagerState {
                table,
                polls: BTreeMap::new(),
                health: BTreeMap::new(),
                lock_queries: LockQueries::default(),
            }),
            acknowledged: Notify::new(),
        });
        let observer = Arc::downgrade(&manager);
        term.raft().set_change_observer(observer);
        manager
    }

    fn lock(&self) -> LockedTable<'_> {
        LockedTable {
            state: self.state.lock(),
            now: self.started.elapsed(),
        }
    }

    fn with_table<R>(&self, f: impl FnOnce(&mut LeaseTable, Duration) -> R) -> R {
        let mut locked = self.lock();
        let now = locked.now;
        f(&mut locked.state.table, now)
    }

    /// Acknowledges recalls, begins a term, and waits for further recalls.
    pub(crate) async fn renew(&self, renewal: LeaseRenewal) -> Result<RenewalOutcome, RpcError> {
        // This also confirms the leadership. A deposed leader must not grant a lease term, because
        // its successor would not wait for that term to end.
        self.term.check_session(renewal.owner.session).await?;
        let deadline = Instant::now() + renewal.wait;
        let wakeup = Arc::new(Notify::new());
        let (holder, has_term) = self.register(&renewal, &wakeup);
        self.acknowledged.notify_waiters();
        loop {
            let batch = self.with_table(|table, _| table.batch(holder));
            // The holder has been retired. The client's retry registers a new one.
            let batch = batch.ok_or(LeaderError::HolderRetired)?;
            let is_new = renewal.holder != Some(holder);
            let lock_queries = match &renewal.lock_answers {
                Some(answers) => {
                    let seen = if is_new { 0 } else { answers.seen };
                    let state = self.state.lock();
                    state.lock_queries.after(renewal.owner.session, seen)
                }
                None => Vec::new(),
            };
            let has_news = is_new || !batch.recalls.is_empty() || !lock_queries.is_empty();
            if has_news || Instant::now() >= deadline {
                return Ok(RenewalOutcome {
                    holder,
                    has_term: has_term && batch.is_complete,
                    batch,
                    lock_queries,
                });
            }
            tokio::select! {
                biased;
                // End the poll when this node loses the leadership. The new leader delays changes
                // until it hears from this client, so the client must find it soon.
                () = self.term.wait_until_ended() => return Err(self.term.raft().not_leader()),
                () = wakeup.notified() => {}
                () = sleep_until(deadline) => {}
            }
        }
    }

    fn register(&self, renewal: &LeaseRenewal, wakeup: &Arc<Notify>) -> (HolderId, bool) {
        let mut locked = self.lock();
        let now = locked.now;
        let LeaseManagerState {
            table,
            polls,
            lock_queries,
            ..
        } = &mut *locked.state;
        let holder = table.register(renewal.owner, renewal.holder, now + renewal.previous_term);
        table.record_contact(renewal.owner.session, now);
        if renewal.holder == Some(holder) {
            table.acknowledge(holder, renewal.acked);
            for dir in &renewal.released {
                table.release(holder, *dir);
            }
        }
        if let Some(wire) = &renewal.lock_answers {
            // The answers of another holder id may be for the queries of another leader.
            let is_known = renewal.holder == Some(holder);
            let answers = if is_known { &wire.answers[..] } else { &[] };
            lock_queries.record_poll(renewal.owner.session, answers);
        }
        polls.insert(holder, Arc::downgrade(wakeup));
        (holder, renewal.wants_term && table.begin_term(holder, now))
    }

    /// Asks `session` whether it is releasing its locks on `ino`. Returns `None` if there is no
    /// answer by `deadline`, and at once if none is to be expected.
    pub(crate) async fn query_locks(
        &self,
        session: SessionId,
        ino: InodeId,
        deadline: Instant,
    ) -> Option<LockAnswer> {
        let answer = {
            let mut state = self.state.lock();
            let holder = state.table.holder_of(session)?;
            let answer = state.lock_queries.ask(session, ino)?;
            if let Some(poll) = state.polls.get(&holder).and_then(Weak::upgrade) {
                poll.notify_one();
            }
            answer
        };
        let answer = timeout_at(deadline, answer).await;
        if answer.is_err() {
            tracing::debug!(%session, %ino, "the holder of a lock has not answered a query");
            self.state.lock().lock_queries.record_silence(session);
        }
        answer.ok()?.ok()
    }

    /// Ends the lease of `holder` on a directory.
    pub(crate) fn revoke_directory(&self, holder: HolderId, dir: InodeId) {
        self.with_table(|table, _| table.revoke(holder, LeaseKey::Directory(dir)));
    }

    /// Forgets the leases of a client that has closed its own session.
    pub(crate) fn close_session(&self, session: SessionId) {
        self.with_table(|table, _| table.close_session(session));
        self.acknowledged.notify_waiters();
    }

    /// Returns a granter for the results of the reads that follow, or `None` unless `holder` is a
    /// valid holder of `credential`.
    pub(crate) fn granter(
        self: &Arc<Self>,
        holder: HolderId,
        credential: CredentialId,
    ) -> Option<LeaseGranter> {
        self.with_table(|table, _| {
            table.is_held_by(holder, credential).then(|| LeaseGranter {
                manager: Arc::clone(self),
                holder,
                stamp: table.stamp(),
            })
        })
    }

    /// Recalls everything that a mutation may change, and returns when no other client has a valid
    /// cached copy. No other client gets a new lease on these targets until the result is ended or
    /// dropped. The caller must have locked the names of `footprint`.
    pub(crate) async fn recall(
        &self,
        origin: ChangeOrigin,
        footprint: &Footprint,
    ) -> Result<RecalledChange<'_>, RpcError> {
        let is_batch = footprint.atomicity() == Atomicity::LogPrefix;
        let names = footprint.changed_names();
        let id = self.with_table(|table, _| {
            if is_batch {
                table.begin_batch(origin, &names)
            } else {
                table.begin_change(origin, &names)
            }
        });
        let mut change = RecalledChange {
            manager: self,
            id: Some(id),
            inodes: names.iter().map(|name| name.dir).collect(),
        };
        change.inodes.extend(footprint.changed_inodes());
        let mut visited = BTreeSet::new();
        let (relinked, parents) = loop {
            let drained_logs = self.drained_logs();
            let relinked = self.term.read_local(|metadata| {
                footprint.relinked_inodes(|dir, name| metadata.namespace().entry(dir, name))
            });
            change.inodes.extend(&relinked);
            change.inodes.sort_unstable();
            change.inodes.dedup();
            self.with_table(|table, _| table.add_inodes(id, &change.inodes));
            let inodes = || footprint.changed_inodes().chain(relinked.iter().copied());
            let mut changed_dirs = Vec::new();
            let mut dirs: Vec<_> = names.iter().map(|name| name.dir).collect();
            self.term.read_local(|metadata| {
                let namespace = metadata.namespace();
                for ino in inodes() {
                    let dir = namespace.covering_directory(ino);
                    changed_dirs.extend(dir.filter(|dir| *dir == ino));
                    dirs.extend(dir);
                }
                if is_batch {
                    // Visit only the directories whose claim another session has taken over,
                    // because only there can another client have an exclusive lease. After a
                    // failover, every session is assumed to have every directory, so visiting all
                    // of them would make the batches of different sessions wait for each other.
                    dirs = footprint.claims().iter().copied().collect();
                    dirs.retain(|dir| {
                        namespace
                            .claim(*dir)
                            .is_some_and(|claim| claim.writer != origin.session)
                    });
                }
            });
            dirs.retain(|dir| visited.insert(*dir));
            let wait = self.with_table(|table, now| {
                table.add_permissions(id, &changed_dirs);
                (!is_batch || !dirs.is_empty()).then(|| table.visit(id, &dirs, now))
            });
            if let Some(wait) = wait {
                self.wait_exclusive(wait).await;
            }
            // Write-behind batches do not wait for this mutation's name locks. If a client's log
            // was applied meanwhile, the names may refer to other inodes now, and the loop must
            // look them up again.
            if dirs.is_empty() || self.drained_logs() == drained_logs {
                let parents: BTreeMap<_, _> = self.term.read_local(|metadata| {
                    inodes()
                        .filter_map(|ino| Some((ino, metadata.namespace().sole_parent(ino)?)))
                        .collect()
                });
                break (relinked, parents);
            }
        };
        let wait = self.with_table(|table, now| {
            // A batch needs no carry-over, because its response leases everything that it has
            // moved.
            for ino in relinked.iter().filter(|_| !is_batch) {
                if let Some(parent) = parents.get(ino) {
                    table.carry_over(id, LeaseKey::Directory(*parent), LeaseKey::Inode(*ino));
                }
            }
            if let Some(dirs) = footprint.renamed_between() {
                let [from, to] = dirs.map(LeaseKey::Directory);
                table.carry_over(id, from, to);
                table.carry_over(id, to, from);
            }
            table.recall(id, &parents, now)
        });
        self.wait(wait).await;
        self.record_lapses().await?;
        Ok(change)
    }

    /// Recalls the exclusive leases under which another client could reserve `name` locally. No
    /// such lease is granted until the result is dropped.
    pub(crate) async fn visit(
        &self,
        origin: ChangeOrigin,
        name: DentryName,
    ) -> Result<RecalledChange<'_>, RpcError> {
        let dir = name.dir;
        let id = self.with_table(|table, _| table.begin_change(origin, &[name]));
        let change = RecalledChange {
            manager: self,
            id: Some(id),
            inodes: Vec::new(),
        };
        let wait = self.with_table(|table, now| table.visit(id, &[dir], now));
        self.wait_exclusive(wait).await;
        self.record_lapses().await?;
        Ok(change)
    }

    /// Writes the lapses so far to the Raft log, and returns when they are applied.
    /// [`LeaseTable::unrecorded_lapses`] explains why.
    async fn record_lapses(&self) -> Result<(), RpcError> {
        let unrecorded = || self.with_table(|table, _| table.unrecorded_lapses());
        if unrecorded().is_empty() {
            return Ok(());
        }
        let _recording = self.recording_lapses.lock().await;
        let lapses = unrecorded();
        let may_lease_names = |metadata: &MetaState| {
            metadata.cluster().header().feature_version >= EXCLUSIVE_NAMES_VERSION
        };
        if !lapses.is_empty() && self.term.read_local(may_lease_names) {
            let sessions: Vec<_> = lapses.iter().map(|lapse| lapse.session()).collect();
            let command = Command::RecordLeaseLapses(sessions.as_slice().into());
            // Boxed, or it would enlarge the future of every mutation.
            Box::pin(self.term.apply(command)).await?;
        }
        self.with_table(|table, _| table.forget_lapses(&lapses));
        Ok(())
    }

    /// Whether it is certain that no other session has used `name` since `session` got an exclusive
    /// lease on it. `lapses` is the session's count of recorded lapses at the time of that grant.
    pub(crate) fn has_kept_name(&self, session: SessionId, name: &DentryName, lapses: u32) -> bool {
        match self.with_table(|table, _| table.name_fate(session, name)) {
            NameFate::Kept => true,
            // If an earlier leader has recorded a lapse since the grant, it may have given the name
            // to another session. A lock file that was removed again leaves no other trace of that.
            NameFate::UnusedSinceElection => self
                .inherited_lapses
                .get(&session)
                .is_none_or(|inherited| *inherited <= lapses),
            NameFate::Lost => false,
        }
    }

    /// Returns the session of `holder`, if that is a valid holder of `credential`.
    pub(crate) fn session_of(
        &self,
        holder: HolderId,
        credential: CredentialId,
    ) -> Option<SessionId> {
        self.with_table(|table, _| {
            table
                .session_of(holder)
                .filter(|_| table.is_held_by(holder, credential))
        })
    }

    /// Returns [`Self::drained_logs`] if a session other than `reader` may have write-behind
    /// changes that the leader has not applied, and otherwise `None`.
    pub(crate) fn foreign_logs(&self, reader: Option<SessionId>) -> Option<u64> {
        self.with_table(|table, _| {
            let has_logs = table
                .writing_behind()
                .iter()
                .any(|session| Some(*session) != reader);
            has_logs.then(|| table.drained_logs())
        })
    }

    /// See [`LeaseTable::drained_logs`].
    pub(crate) fn drained_logs(&self) -> u64 {
        self.with_table(|table, _| table.drained_logs())
    }

    /// Recalls the write-behind leases that sessions other than `reader` have on `dirs`. Returns
    /// when their logged changes are applied, or the recall has timed out.
    pub(crate) async fn recall_for_read(
        &self,
        dirs: &[InodeId],
        reader: Option<SessionId>,
        credential: CredentialId,
    ) {
        let wait =
            self.with_table(|table, now| table.recall_for_read(dirs, reader, credential, now));
        self.wait_exclusive(wait).await;
    }

    /// Returns the sessions that may have logged changes.
    pub(crate) fn writing_behind(&self) -> BTreeSet<SessionId> {
        self.with_table(|table, _| table.writing_behind().clone())
    }

    /// Returns whether `session` may have logged changes.
    pub(crate) fn is_writing_behind(&self, session: SessionId) -> bool {
        self.with_table(|table, _| table.writing_behind().contains(&session))
    }

    /// Returns the sessions with exclusive leases, by their subvolume and mode.
    pub(crate) fn exclusive_users(&self) -> BTreeMap<(SubvolumeId, ExclusiveMode), Vec<SessionId>> {
        let mut users: BTreeMap<_, Vec<_>> = BTreeMap::new();
        self.with_table(|table, _| {
            for session in table.exclusive_sessions() {
                for key in table.exclusive_subvolumes(session) {
                    users.entry(key).or_default().push(session);
                }
            }
        });
        users
    }

    /// Begins to recall all exclusive leases of `sessions`. Pass the result to
    /// [`Self::wait_exclusive`] to wait for the recalls to complete.
    pub(crate) fn recall_exclusive(
        &self,
        sessions: impl IntoIterator<Item = SessionId>,
    ) -> ExclusiveWait {
        self.with_table(|table, now| table.recall_exclusive(sessions, now))
    }

    /// Recalls all exclusive leases, and returns when they have ended. None is granted until the
    /// result is dropped. This is for administrative commands that must include the clients' logged
    /// changes, such as a snapshot, or that affect which changes a client may log.
    pub(crate) async fn pause_exclusive(&self) -> ExclusivePause<'_> {
        let wait = self.with_table(|table, now| {
            table.pause_exclusive();
            let sessions: Vec<_> = table.exclusive_sessions().collect();
            table.recall_exclusive(sessions, now)
        });
        let pause = ExclusivePause(self);
        self.wait_exclusive(wait).await;
        pause
    }

    /// Waits for a recall of exclusive leases. This takes at most one lease term for a client that
    /// is dead, and two for a client that is slow.
    pub(crate) async fn wait_exclusive(&self, mut wait: ExclusiveWait) {
        if !wait.is_empty() {
            self.wait_until(|table, now| table.poll_exclusive(&mut wait, now))
                .await;
        }
    }

    /// Waits for the recalls of a change, which takes at most one lease term.
    async fn wait(&self, mut wait: RecallWait) {
        self.wait_until(|table, now| table.poll_wait(&mut wait, now))
            .await;
    }

    /// Calls `poll` after every acknowledgment and at the time that it returns, until it returns
    /// `None`.
    async fn wait_until(
        &self,
        mut poll: impl FnMut(&mut LeaseTable, Duration) -> Option<Duration>,
    ) {
        loop {
            let acknowledged = self.acknowledged.notified();
            let Some(due) = self.with_table(&mut poll) else {
                return;
            };
            // The next iteration handles a timeout like an acknowledgment.
            drop(timeout_at(self.started + due, acknowledged).await);
        }
    }

    /// Waits for the recalls that were sent only after a change of `origin` was applied, because
    /// [`Self::recall`] had not covered their targets. Administrative commands have no origin.
    pub(crate) async fn recall_unannounced(&self, origin: Option<ChangeOrigin>) {
        let wait = self.with_table(|table, now| table.unannounced_wait(origin, now));
        self.wait(wait).await;
    }

    pub(crate) fn tick(&self) {
        let mut locked = self.lock();
        let now = locked.now;
        let state = &mut *locked.state;
        // Read the sessions while the table is locked. With an earlier read, the session of a
        // holder that has just registered would seem not to exist, and the holder would be retired.
        self.term.read_local(|metadata| {
            let has_session = |id| metadata.cluster().session(id).is_some();
            state.table.tick(has_session, now);
            state.health.retain(|id, _| has_session(*id));
            state.lock_queries.prune(has_session);
        });
        state.polls.retain(|_, poll| poll.strong_count() > 0);
    }

    pub(crate) fn record_health(&self, session: SessionId, health: ClientHealth) {
        self.state.lock().health.insert(session, health);
    }

    /// Returns what `session` has reported about itself. A frozen client reports nothing, so its
    /// write-behind log also counts as stalled if a recall of the session's exclusive leases has
    /// timed out and is still unanswered.
    pub(crate) fn health(&self, session: &dfs_fsm::SessionRecord) -> ClientHealth {
        let locked = self.lock();
        let LeaseManagerState { table, health, .. } = &*locked.state;
        let mut health = health.get(&session.id).copied().unwrap_or_default();
        if health.log == LogHealth::Ok
            && session.writes_behind
            && table.is_handover_overdue(session.id, locked.now)
        {
            health.log = LogHealth::Stalled;
        }
        health
    }

    /// Whether any client caches names of the directory `dir`.
    pub(crate) fn is_leased(&self, dir: InodeId) -> bool {
        self.with_table(|table, _| table.is_directory_leased(dir))
    }

    /// See [`LeaseTable::is_used_by_others`].
    pub(crate) fn is_used_by_others(&self, dir: InodeId, session: SessionId) -> bool {
        self.with_table(|table, now| table.is_used_by_others(dir, session, now))
    }

    pub(crate) fn holder_stats(&self, session: SessionId) -> HolderStats {
        self.with_table(|table, _| table.holder_stats(session))
    }

    pub(crate) fn stats(&self) -> LeaseStats {
        self.with_table(|table, now| table.stats(now))
    }
}

impl ChangeObserver for LeaseManager {
    fn changed(&self, changes: Vec<(Option<SessionId>, Invalidation)>) {
        self.with_table(|table, now| {
            for (session, change) in changes {
                let (target, parent) = match change {
                    Invalidation::Entry { parent: dir, name } => {
                        (Target::Name(DentryName { dir, name }), None)
                    }
                    Invalidation::Inode { ino, parent } => (Target::Inode(ino), parent),
                    Invalidation::Subvolume { id } => {
                        table.applied_to_subvolume(session, id, now);
                        continue;
                    }
                    Invalidation::Directory { dir } => {
                        table.applied_to_directory(dir, now);
                        continue;
                    }
                };
                table.applied(session, &target, parent, now);
            }
        });
    }

    fn all_changed(&self) {
        self.with_table(LeaseTable::applied_to_all);
    }
}

/// Prevents grants of exclusive leases while it exists.
pub(crate) struct ExclusivePause<'a>(&'a LeaseManager);

impl Drop for ExclusivePause<'_> {
    fn drop(&mut self) {
        self.0.with_table(|table, _| table.resume_exclusive());
    }
}

/// A mutation whose targets have been recalled. Dropping it without [`Self::end`] means that its
/// outcome is unknown, so its targets get no leases for a while.
pub(crate) struct RecalledChange<'a> {
    manager: &'a LeaseManager,
    id: Option<ChangeId>,
    inodes: Vec<InodeId>,
}

impl RecalledChange<'_> {
    /// Records that the mutation has been applied or never will be. Returns the inodes that it may
    /// have changed.
    pub(crate) fn end(mut self) -> Vec<InodeId> {
        if let Some(id) = self.id.take() {
            self.manager.with_table(|table, _| table.end_change(id));
        }
        std::mem::take(&mut self.inodes)
    }
}

impl Drop for RecalledChange<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.manager
                .with_table(|table, now| table.abandon_change(id, now));
        }
    }
}

/// Grants leases on the results of reads that began after the granter was created. A lease is
/// refused if its target is being changed or has changed since.
///
/// The content of a snapshot is immutable, and needs no lease.
pub(crate) struct LeaseGranter {
    manager: Arc<LeaseManager>,
    holder: HolderId,
    stamp: ReadStamp,
}

impl LeaseGranter {
    /// Leases the result of a lookup. The client must be allowed to list `dir`, because the recalls
    /// reveal every name that changes there.
    pub(crate) fn grant_name(&self, dir: InodeId, name: &[u8]) -> bool {
        let name = DentryName::new(dir, name);
        !dir.is_in_snapshot()
            && self
                .manager
                .with_table(|table, now| table.grant_name(self.holder, name, self.stamp, now))
    }

    /// Like [`Self::grant_name`], for all names.
    pub(crate) fn grant_listing(&self, dir: InodeId) -> bool {
        !dir.is_in_snapshot()
            && self
                .manager
                .with_table(|table, now| table.grant_listing(self.holder, dir, self.stamp, now))
    }

    /// See [`LeaseTable::is_contended`].
    pub(crate) fn is_contended(&self, dir: InodeId) -> bool {
        self.manager
            .with_table(|table, now| table.is_contended(dir, now))
    }

    /// See [`LeaseTable::grant_brief`].
    pub(crate) fn grant_brief(&self, target: &Target, parent: Option<InodeId>) -> bool {
        self.manager.with_table(|table, now| {
            table.grant_brief(self.holder, target, parent, self.stamp, now)
        })
    }

    /// Returns the session of the holder, unless that has been removed.
    pub(crate) fn session(&self) -> Option<SessionId> {
        self.manager
            .with_table(|table, _| table.session_of(self.holder))
    }

    /// See [`LeaseTable::grant_exclusive_name`].
    pub(crate) fn grant_exclusive_name(&self, name: DentryName, subvolume: SubvolumeId) -> bool {
        self.manager.with_table(|table, now| {
            table.grant_exclusive_name(self.holder, (name, subvolume), self.stamp, now)
        })
    }

    /// See [`LeaseTable::release_exclusive_name`].
    pub(crate) fn release_exclusive_name(&self, session: SessionId, name: &DentryName) {
        self.manager
            .with_table(|table, _| table.release_exclusive_name(session, name));
    }

    /// See [`LeaseTable::grant_exclusive`].
    pub(crate) fn grant_exclusive(
        &self,
        dir: InodeId,
        subvolume: SubvolumeId,
        wanted: ExclusiveMode,
    ) -> Option<ExclusiveMode> {
        self.manager.with_table(|table, now| {
            table.grant_exclusive(self.holder, (dir, subvolume), wanted, now)
        })
    }

    /// See [`LeaseTable::cover_loan`].
    pub(crate) fn cover_loan(&self, key: LeaseKey) {
        self.manager
            .with_table(|table, _| table.cover_loan(self.holder, key));
    }

    /// Leases an inode, and returns the lease that covers it. If the inode is a file with one link,
    /// `parent` is its directory.
    pub(crate) fn grant_inode(&self, ino: InodeId, parent: Option<InodeId>) -> Option<LeaseKey> {
        if ino.is_in_snapshot() {
            return None;
        }
        self.manager
            .with_table(|table, now| table.grant_inode(self.holder, ino, parent, self.stamp, now))
    }
}
