//! Explores every interleaving of a small system that runs the real state machines: a leader, a
//! mount with its kernel, another client, and one name, inode or set of permissions that both may
//! change.
//!
//! Messages can be delayed for any time, the mount can freeze between any two steps, and the leader
//! can be replaced. The property is stronger than linearizability: whatever the mount or its kernel
//! would use without a request is the current value.

use std::{collections::BTreeMap, time::Duration};

use dfs_lease::{
    CacheStamp, CacheTable, ChangeId, ChangeOrigin, DentryName, EntryTarget, HOLDER_TERM, HolderId,
    HolderOwner, KernelLoans, LeaseKey, LeaseLimits, LeaseTable, ReadStamp, Recall, RecallBatch,
    RecallWait, Target, Validity,
};
use dfs_types::{
    Attr, CredentialId, FileKind, InodeId, SessionId, SubvolumeId, Timestamp, XattrPresence,
};
use stateright::{Checker as _, Model, Property};

const DIR: InodeId = InodeId(1);
const FILE: InodeId = InodeId(2);
const NAME: &[u8] = b"name";
const MOUNT: HolderOwner = HolderOwner {
    session: SessionId(1),
    credential: CredentialId([1; 16]),
    is_restricted: false,
};
const OTHER: ChangeOrigin = ChangeOrigin {
    session: SessionId(2),
    credential: MOUNT.credential,
    holder: None,
};
/// Half a term, so that terms overlap.
const TICK: Duration = Duration::from_secs(1);

/// A step that the system omits, to show that the exploration notices.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mutant {
    SkippedInvalidation,
    SkippedKernelInvalidation,
    NoWaitAfterFailover,
    UndatedResponse,
    /// A brief lease is used until the end of the term in which its response arrives.
    ProlongedBriefLease,
    /// A directory is released although the kernel has a copy.
    EarlyRelease,
}

/// How often each kind of step may be taken.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Budget {
    renewals: u8,
    reads: u8,
    changes: u8,
    own_changes: u8,
    ticks: u8,
    failovers: u8,
    revocations: u8,
    /// Reads that get a brief lease.
    brief_reads: u8,
}

#[derive(Clone)]
struct System {
    target: Target,
    budget: Budget,
    mutant: Option<Mutant>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Renewal {
    Idle,
    Sent {
        at: Duration,
    },
    /// The leader holds the long poll.
    Held {
        sent_at: Duration,
        holder: HolderId,
    },
    Answered {
        sent_at: Duration,
        holder: HolderId,
        batch: RecallBatch,
    },
    /// The mount waits for its kernel before it acknowledges.
    Invalidating {
        position: u64,
        is_revoked: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Ticket {
    holder: HolderId,
    stamp: CacheStamp,
    /// The end of the term, if the read gets a brief lease.
    brief_end: Option<Duration>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Read {
    Idle,
    /// The leader has read `value`, and not granted a lease yet.
    Served(Ticket, ReadStamp, u64),
    Granted(Ticket, LeaseKey, u64),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Change {
    Idle,
    Recalling(ChangeId, RecallWait),
    Proposed(ChangeId),
    Applied(ChangeId),
    /// The response to the mount's own change, with the lease and the value if there is a lease.
    Answered(Option<(LeaseKey, u64)>),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    now: Duration,
    budget: Budget,
    /// The number of changes so far, which is also the value of the target.
    value: u64,
    table: LeaseTable,
    cache: CacheTable<()>,
    holder: Option<HolderId>,
    acked: u64,
    /// Whether the next renewal releases the directory.
    is_released: bool,
    last_term_end: Duration,
    /// The value in the kernel, and when it expires.
    kernel: Option<(u64, Duration)>,
    renewal: Renewal,
    read: Read,
    other_change: Change,
    own_change: Change,
    own_ticket: Option<Ticket>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Tick,
    Failover,
    Renewal,
    Read,
    BriefRead,
    Revoke,
    Lend,
    OtherChange,
    OwnChange,
}

fn spend(budget: &mut u8) -> Option<()> {
    *budget = budget.checked_sub(1)?;
    Some(())
}

fn attr(generation: u64) -> Attr {
    let time = Timestamp::default();
    Attr {
        ino: FILE,
        kind: FileKind::File,
        mode: 0,
        uid: 0,
        gid: 0,
        size: 0,
        nlink: 1,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        rdev: 0,
        generation,
        data_version: 0,
        allocated_bytes: 0,
        allocated_blocks: 0,
        xattrs: XattrPresence::default(),
        subvolume: SubvolumeId::NONE,
        write_once: false,
    }
}

fn entry(value: u64) -> Option<EntryTarget> {
    Some(EntryTarget {
        ino: InodeId(value),
        kind: FileKind::File,
    })
}

fn serve_read(state: &State, brief_end: Option<Duration>) -> Option<Read> {
    let ticket = Ticket {
        holder: state.holder?,
        stamp: state.cache.stamp(),
        brief_end,
    };
    Some(Read::Served(ticket, state.table.stamp(), state.value))
}

impl System {
    /// Returns the value that the mount would use, and for how long.
    fn cached(&self, state: &State) -> Option<(u64, Duration)> {
        let mut cache = state.cache.clone();
        match &self.target {
            Target::Name(_) => {
                let cached = cache.entry(DIR, NAME, state.now)?;
                Some((cached.value?.ino.0, cached.remaining))
            }
            Target::Inode(_) => {
                let cached = cache.attr(FILE, state.now)?;
                Some((cached.value.generation, cached.remaining))
            }
            // These are never lent to the kernel.
            Target::Permissions(_) => {
                let cached = cache.permissions(FILE, state.now)?;
                Some((cached.generation, Duration::ZERO))
            }
        }
    }

    fn grant(&self, state: &mut State, holder: HolderId, stamp: ReadStamp) -> Option<LeaseKey> {
        let table = &mut state.table;
        match &self.target {
            Target::Name(name) => table
                .grant_name(holder, name.clone(), stamp, state.now)
                .then_some(LeaseKey::Directory(DIR)),
            Target::Inode(_) => table.grant_inode(holder, FILE, Some(DIR), stamp, state.now),
            Target::Permissions(_) => None,
        }
    }

    fn renew(&self, state: &mut State) -> Option<()> {
        state.renewal = match state.renewal.clone() {
            Renewal::Idle => {
                spend(&mut state.budget.renewals)?;
                Renewal::Sent { at: state.now }
            }
            Renewal::Sent { at } => {
                let holder = state
                    .table
                    .register(MOUNT, state.holder, state.last_term_end);
                if state.holder == Some(holder) {
                    state.table.acknowledge(holder, state.acked);
                    if state.is_released {
                        state.table.release(holder, DIR);
                    }
                }
                state.table.begin_term(holder, state.now);
                Renewal::Held {
                    sent_at: at,
                    holder,
                }
            }
            Renewal::Held { sent_at, holder } => match state.table.batch(holder) {
                Some(batch) => Renewal::Answered {
                    sent_at,
                    holder,
                    batch,
                },
                None => Renewal::Idle,
            },
            Renewal::Answered {
                sent_at,
                holder,
                batch,
            } => {
                if state.holder.replace(holder) != Some(holder) {
                    state.cache.reset();
                    state.acked = 0;
                }
                if self.mutant != Some(Mutant::SkippedInvalidation) {
                    batch
                        .recalls
                        .iter()
                        .for_each(|recall| state.cache.apply(recall));
                }
                state.cache.begin_term(sent_at + HOLDER_TERM);
                state.last_term_end = state.last_term_end.max(sent_at + HOLDER_TERM);
                state.is_released = false;
                if batch.recalls.is_empty() {
                    Renewal::Idle
                } else {
                    Renewal::Invalidating {
                        position: batch.position,
                        is_revoked: batch.recalls.contains(&Recall::Directory(DIR)),
                    }
                }
            }
            Renewal::Invalidating {
                position,
                is_revoked,
            } => {
                let is_skipped = self.mutant == Some(Mutant::SkippedKernelInvalidation)
                    || (is_revoked && self.mutant == Some(Mutant::EarlyRelease));
                if !is_skipped {
                    state.kernel = None;
                }
                state.acked = position;
                state.is_released = is_revoked;
                Renewal::Idle
            }
        };
        Some(())
    }

    fn read(&self, state: &mut State) -> Option<()> {
        state.read = match state.read.clone() {
            Read::Idle => {
                spend(&mut state.budget.reads)?;
                serve_read(state, None)?
            }
            Read::Served(ticket, stamp, value) if ticket.brief_end.is_some() => {
                let holder = ticket.holder;
                let now = state.now;
                if state
                    .table
                    .grant_brief(holder, &self.target, Some(DIR), stamp, now)
                {
                    Read::Granted(ticket, LeaseKey::Inode(FILE), value)
                } else {
                    Read::Idle
                }
            }
            Read::Served(ticket, stamp, value) => self
                .grant(state, ticket.holder, stamp)
                .map_or(Read::Idle, |key| Read::Granted(ticket, key, value)),
            Read::Granted(ticket, key, value) => {
                let stamp = match self.mutant {
                    Some(Mutant::UndatedResponse) => state.cache.stamp(),
                    _ => ticket.stamp,
                };
                let cache = &mut state.cache;
                let brief_end = match self.mutant {
                    Some(Mutant::ProlongedBriefLease) => Some(cache.term_end()),
                    _ => ticket.brief_end,
                };
                let validity = brief_end.map_or(Validity::Term, Validity::Brief);
                match self.target {
                    Target::Name(_) => {
                        cache.insert_entry((DIR, NAME), entry(value), validity, stamp, state.now);
                    }
                    Target::Inode(_) => {
                        cache.insert_attr(attr(value), key, validity, stamp, state.now);
                    }
                    Target::Permissions(_) => {
                        cache.insert_permissions(attr(value), brief_end?, stamp);
                    }
                }
                Read::Idle
            }
        };
        Some(())
    }

    /// Takes the next step of a change on the leader.
    fn advance(&self, state: &mut State, change: Change, origin: ChangeOrigin) -> Option<Change> {
        Some(match change {
            Change::Idle => {
                let id = match &self.target {
                    Target::Name(name) => {
                        // The leader's name lock lasts until the other change has been applied.
                        let mut changes = [&state.other_change, &state.own_change].into_iter();
                        if changes.any(|other| {
                            matches!(other, Change::Recalling(..) | Change::Proposed(_))
                        }) {
                            return None;
                        }
                        state.table.begin_change(origin, std::slice::from_ref(name))
                    }
                    Target::Inode(ino) => {
                        let id = state.table.begin_change(origin, &[]);
                        state.table.add_inodes(id, &[*ino]);
                        id
                    }
                    Target::Permissions(ino) => {
                        let id = state.table.begin_change(origin, &[]);
                        state.table.add_inodes(id, &[*ino]);
                        state.table.add_permissions(id, &[*ino]);
                        id
                    }
                };
                let parents = BTreeMap::from([(FILE, DIR)]);
                Change::Recalling(id, state.table.recall(id, &parents, state.now))
            }
            Change::Recalling(id, mut wait) => match state.table.poll_wait(&mut wait, state.now) {
                Some(_) => return None,
                None => Change::Proposed(id),
            },
            Change::Proposed(id) => {
                state.value += 1;
                Change::Applied(id)
            }
            Change::Applied(id) => {
                state.table.end_change(id);
                let stamp = state.table.stamp();
                match origin.holder {
                    Some(holder) => {
                        let key = self.grant(state, holder, stamp);
                        Change::Answered(key.map(|key| (key, state.value)))
                    }
                    None => Change::Idle,
                }
            }
            Change::Answered(_) => return None,
        })
    }

    fn change_own(&self, state: &mut State) -> Option<()> {
        let targets = &[match self.target.clone() {
            Target::Permissions(ino) => Target::Inode(ino),
            target => target,
        }];
        let Some(ticket) = state.own_ticket else {
            spend(&mut state.budget.own_changes)?;
            state.own_ticket = Some(Ticket {
                holder: state.holder?,
                stamp: state.cache.stamp(),
                brief_end: None,
            });
            state.cache.begin_change(targets);
            // The kernel updates its own caches.
            state.kernel = None;
            return Some(());
        };
        if let Change::Answered(leased) = state.own_change {
            let cache = &mut state.cache;
            cache.end_change(targets);
            match (&self.target, leased) {
                (Target::Name(name), Some((_, value))) => {
                    cache.replace_entry(name, entry(value), ticket.stamp);
                }
                (Target::Inode(_), Some((key, value))) => {
                    cache.replace_attr(attr(value), key, ticket.stamp);
                }
                (Target::Name(name), None) => cache.invalidate_name(name),
                (Target::Inode(ino), None) | (Target::Permissions(ino), _) => {
                    cache.invalidate_attr(*ino)
                }
            }
            state.own_change = Change::Idle;
            state.own_ticket = None;
            return Some(());
        }
        let origin = ChangeOrigin {
            session: MOUNT.session,
            credential: MOUNT.credential,
            holder: Some(ticket.holder),
        };
        state.own_change = self.advance(state, state.own_change.clone(), origin)?;
        Some(())
    }

    fn fail_over(&self, state: &mut State) -> Option<()> {
        spend(&mut state.budget.failovers)?;
        let sessions = (self.mutant != Some(Mutant::NoWaitAfterFailover)).then_some(MOUNT.session);
        state.table = LeaseTable::new(LeaseLimits::default(), 100, sessions, state.now);
        // The client repeats a change whose response it has not received.
        for change in [&mut state.other_change, &mut state.own_change] {
            if !matches!(change, Change::Answered(_)) {
                *change = Change::Idle;
            }
        }
        if let Read::Served(..) = state.read {
            state.read = Read::Idle;
        }
        Some(())
    }
}

impl Model for System {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut table = LeaseTable::new(LeaseLimits::default(), 0, None, Duration::ZERO);
        let holder = table.register(MOUNT, None, Duration::ZERO);
        table.begin_term(holder, Duration::ZERO);
        if self.budget.revocations > 0 {
            // The lease on the directory then covers the file too.
            table.grant_listing(holder, DIR, table.stamp(), Duration::ZERO);
        }
        let mut cache = CacheTable::new(usize::MAX);
        cache.begin_term(HOLDER_TERM);
        vec![State {
            now: Duration::ZERO,
            budget: self.budget,
            value: 0,
            table,
            cache,
            holder: Some(holder),
            acked: 0,
            is_released: false,
            last_term_end: HOLDER_TERM,
            kernel: None,
            renewal: Renewal::Idle,
            read: Read::Idle,
            other_change: Change::Idle,
            own_change: Change::Idle,
            own_ticket: None,
        }]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        steps.extend([
            Step::Tick,
            Step::Failover,
            Step::Renewal,
            Step::Read,
            Step::BriefRead,
            Step::Revoke,
            Step::Lend,
            Step::OtherChange,
            Step::OwnChange,
        ]);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        match step {
            Step::Tick => {
                spend(&mut state.budget.ticks)?;
                state.now += TICK;
                state.table.tick(|_| true, state.now);
                state.kernel.take_if(|(_, end)| *end <= state.now);
            }
            Step::Failover => self.fail_over(&mut state)?,
            Step::Renewal => self.renew(&mut state)?,
            Step::Read => self.read(&mut state)?,
            Step::BriefRead => {
                spend(&mut state.budget.brief_reads)?;
                (state.read == Read::Idle).then_some(())?;
                state.read = serve_read(&state, Some(state.cache.term_end()))?;
            }
            Step::Revoke => {
                spend(&mut state.budget.revocations)?;
                state.table.revoke(state.holder?, LeaseKey::Directory(DIR));
            }
            Step::Lend => {
                let (value, remaining) = self.cached(last)?;
                state.kernel = Some((value, state.now + KernelLoans::timeout(remaining)));
            }
            Step::OtherChange => {
                if state.other_change == Change::Idle {
                    spend(&mut state.budget.changes)?;
                }
                state.other_change = self.advance(&mut state, last.other_change.clone(), OTHER)?;
            }
            Step::OwnChange => self.change_own(&mut state)?,
        }
        state.table.take_notified();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("coherent", |system: &Self, state: &State| {
                let mut copies = system.cached(state).into_iter().chain(state.kernel);
                copies.all(|(value, _)| value == state.value)
            }),
            Property::sometimes("a changed value is cached", |_, state: &State| {
                state.kernel.is_some_and(|(value, _)| value > 0)
            }),
        ]
    }
}

const NOTHING: Budget = Budget {
    renewals: 0,
    reads: 0,
    changes: 0,
    own_changes: 0,
    ticks: 0,
    failovers: 0,
    revocations: 0,
    brief_reads: 0,
};
const RECALLS: Budget = Budget {
    renewals: 2,
    reads: 2,
    changes: 2,
    ticks: 2,
    ..NOTHING
};
const OWN_CHANGES: Budget = Budget {
    renewals: 2,
    reads: 1,
    changes: 1,
    own_changes: 1,
    ticks: 2,
    ..NOTHING
};
const FAILOVER: Budget = Budget {
    renewals: 2,
    reads: 1,
    changes: 1,
    ticks: 3,
    failovers: 1,
    ..NOTHING
};

const BRIEF: Budget = Budget {
    renewals: 2,
    brief_reads: 1,
    changes: 1,
    ticks: 2,
    ..NOTHING
};
/// A directory becomes contended, or stops being so, while a client uses it.
const BRIEF_AND_LASTING: Budget = Budget {
    reads: 1,
    ticks: 1,
    ..BRIEF
};
const BRIEF_OWN_CHANGES: Budget = Budget {
    own_changes: 1,
    ticks: 1,
    ..BRIEF
};
const RELEASE: Budget = Budget {
    renewals: 2,
    reads: 1,
    changes: 1,
    revocations: 1,
    ticks: 1,
    ..NOTHING
};

fn systems(budget: Budget, mutant: Option<Mutant>) -> impl Iterator<Item = System> {
    let targets = [
        Target::Name(DentryName::new(DIR, NAME)),
        Target::Inode(FILE),
    ];
    let permissions = (budget.brief_reads > 0).then_some(Target::Permissions(FILE));
    targets
        .into_iter()
        .chain(permissions)
        .map(move |target| System {
            target,
            budget,
            mutant,
        })
}

fn check(budget: Budget) {
    for system in systems(budget, None) {
        let checker = system.checker().spawn_dfs().join();
        println!("{} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
#[ignore = "slow"]
fn copies_are_current_while_another_client_makes_changes() {
    check(RECALLS);
}

#[test]
#[ignore = "slow"]
fn copies_are_current_while_both_clients_make_changes() {
    check(OWN_CHANGES);
}

#[test]
#[ignore = "slow"]
fn copies_are_current_across_a_failover() {
    check(FAILOVER);
}

#[test]
fn copies_are_current_under_brief_leases() {
    check(BRIEF);
}

#[test]
#[ignore = "slow"]
fn copies_are_current_when_brief_leases_mix_with_others() {
    check(BRIEF_AND_LASTING);
    check(BRIEF_OWN_CHANGES);
}

#[test]
fn copies_are_current_when_a_directory_is_released() {
    check(RELEASE);
}

#[test]
#[ignore = "slow"]
fn each_omitted_step_leaves_a_stale_copy() {
    for (mutant, budget) in [
        (Mutant::SkippedInvalidation, RECALLS),
        (Mutant::SkippedKernelInvalidation, RECALLS),
        (Mutant::UndatedResponse, RECALLS),
        (Mutant::NoWaitAfterFailover, FAILOVER),
        (Mutant::ProlongedBriefLease, BRIEF),
        (Mutant::EarlyRelease, RELEASE),
    ] {
        for system in systems(budget, Some(mutant)) {
            let checker = system.checker().spawn_dfs().join();
            checker.assert_any_discovery("coherent");
        }
    }
}
