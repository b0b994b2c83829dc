//! Explores every interleaving of a leader, a mount that reserves a lock file under an exclusive
//! lease on its name, and another client that takes and removes the same lock file.
//!
//! Messages can be delayed for any time, and the mount can freeze between any two steps. If both
//! have taken the lock, the commit of the mount must fail, although the name is free again by then.
//! The leader can be replaced twice after the mount has reserved the name. The mount has no other
//! exclusive leases.

use std::{collections::BTreeMap, time::Duration};

use dfs_lease::{
    CacheStamp, CacheTable, ChangeId, ChangeOrigin, DentryName, ExclusiveMode, ExclusiveWait,
    HOLDER_TERM, HolderId, HolderOwner, LeaseLimits, LeaseTable, NameFate, ReadStamp, Recall,
    RecallBatch, RecallWait, Target, Validity,
};
use dfs_types::{CredentialId, InodeId, SessionId, SubvolumeId, commit::DirectoryClaim};
use stateright::{Checker, Model, Property};

const DIR: InodeId = InodeId(1);
const NAME: &[u8] = b"lock";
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
const TICKS: u8 = 3;
const RENEWALS: u8 = 2;
const FAILOVERS: u8 = 2;

/// A step that the system omits, to show that the exploration notices.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mutant {
    /// The leader does not remember that it has stopped waiting for the mount.
    ForgottenLoss,
    /// A new leader assumes that its predecessor has never stopped waiting.
    TrustedPredecessor,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Step {
    Tick,
    Renewal,
    Create,
    OtherCreate,
    Failover,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Renewal {
    Idle,
    Sent {
        at: Duration,
    },
    Answered {
        term_end: Option<Duration>,
        batch: RecallBatch,
    },
    HandingOver {
        position: u64,
    },
}

/// What the mount knew when it sent its lookup.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Ticket {
    stamp: CacheStamp,
    term_end: Duration,
}

/// The progress of the mount's exclusive create.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Create {
    Idle,
    Read(Ticket, ReadStamp),
    Granted(Ticket),
    LookedUp,
    /// Only the mount knows of the reservation.
    Local,
    /// The leader holds the reservation.
    Confirmed,
    Committed,
    Refused,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum OtherCreate {
    Idle,
    Visiting(ChangeId, ExclusiveWait),
    Recalling(ChangeId, RecallWait),
    Done,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    ticks: u8,
    renewals: u8,
    now: Duration,
    table: LeaseTable,
    cache: CacheTable<()>,
    holder: HolderId,
    acknowledged: u64,
    renewal: Renewal,
    create: Create,
    other: OtherCreate,
    is_taken_twice: bool,
    failovers: u8,
    /// The lapses that the log has recorded.
    lapses: u32,
    /// The value of `lapses` when the name was leased.
    lapses_at_grant: u32,
    /// The value of `lapses` when the current leader was elected.
    lapses_at_election: u32,
}

struct System {
    mutant: Option<Mutant>,
}

fn name() -> DentryName {
    DentryName::new(DIR, NAME)
}

impl System {
    fn has_kept_name(&self, state: &State) -> bool {
        match (state.table.name_fate(MOUNT.session, &name()), self.mutant) {
            (NameFate::Kept, _)
            | (NameFate::Lost, Some(Mutant::ForgottenLoss))
            | (NameFate::UnusedSinceElection, Some(Mutant::TrustedPredecessor)) => true,
            (NameFate::UnusedSinceElection, _) => state.lapses_at_election <= state.lapses_at_grant,
            (NameFate::Lost, _) => false,
        }
    }

    fn renew(&self, state: &mut State) -> Option<()> {
        state.renewal = match state.renewal.clone() {
            Renewal::Idle => {
                state.renewals = state.renewals.checked_sub(1)?;
                Renewal::Sent { at: state.now }
            }
            Renewal::Sent { at } => {
                let holder = state.table.register(MOUNT, Some(state.holder), state.now);
                if std::mem::replace(&mut state.holder, holder) != holder {
                    state.acknowledged = 0;
                }
                state.table.record_contact(MOUNT.session, state.now);
                state.table.acknowledge(holder, state.acknowledged);
                let has_term = state.table.begin_term(holder, state.now);
                Renewal::Answered {
                    term_end: has_term.then_some(at + HOLDER_TERM),
                    batch: state.table.batch(holder)?,
                }
            }
            Renewal::Answered { term_end, batch } => {
                for recall in &batch.recalls {
                    state.cache.apply(recall);
                }
                state.cache.begin_term(term_end.unwrap_or_default());
                if batch.recalls.contains(&Recall::Exclusive) {
                    Renewal::HandingOver {
                        position: batch.position,
                    }
                } else {
                    state.acknowledged = batch.position;
                    Renewal::Idle
                }
            }
            Renewal::HandingOver { position } => {
                if state.create == Create::Local {
                    state.create = if self.has_kept_name(state) {
                        Create::Confirmed
                    } else {
                        Create::Refused
                    };
                }
                state.acknowledged = position;
                Renewal::Idle
            }
        };
        Some(())
    }

    fn create(&self, state: &mut State) -> Option<()> {
        let now = state.now;
        state.create = match state.create {
            Create::Idle => {
                let ticket = Ticket {
                    stamp: state.cache.stamp(),
                    term_end: state.cache.term_end(),
                };
                Create::Read(ticket, state.table.stamp())
            }
            Create::Read(ticket, stamp) => {
                let table = &mut state.table;
                let holder = state.holder;
                let is_granted = table.grant_brief(holder, &Target::Name(name()), None, stamp, now)
                    && table.grant_exclusive_name(holder, (name(), SubvolumeId::NONE), stamp, now);
                state.lapses_at_grant = state.lapses;
                is_granted.then_some(Create::Granted(ticket))?
            }
            Create::Granted(Ticket { stamp, term_end }) => {
                let cache = &mut state.cache;
                cache.insert_entry((DIR, NAME), None, Validity::Brief(term_end), stamp, now);
                cache.insert_exclusive_name((DIR, NAME), DirectoryClaim::of_name(0), stamp);
                Create::LookedUp
            }
            Create::LookedUp => {
                state.cache.exclusive_name(DIR, NAME, now)?;
                Create::Local
            }
            Create::Local if !self.has_kept_name(state) => Create::Refused,
            // A commit waits for the name lock of the other client.
            Create::Local | Create::Confirmed => {
                let is_locked = matches!(
                    state.other,
                    OtherCreate::Visiting(..) | OtherCreate::Recalling(..)
                );
                (!is_locked).then_some(Create::Committed)?
            }
            Create::Committed | Create::Refused => return None,
        };
        Some(())
    }
}

fn create_other(state: &mut State) -> Option<()> {
    let now = state.now;
    let table = &mut state.table;
    state.other = match state.other.clone() {
        OtherCreate::Idle => {
            let change = table.begin_change(OTHER, &[name()]);
            OtherCreate::Visiting(change, table.visit(change, &[DIR], now))
        }
        OtherCreate::Visiting(change, mut wait) => {
            if table.poll_exclusive(&mut wait, now).is_some() {
                return None;
            }
            OtherCreate::Recalling(change, table.recall(change, &BTreeMap::new(), now))
        }
        OtherCreate::Recalling(change, mut wait) => {
            if table.poll_wait(&mut wait, now).is_some() {
                return None;
            }
            let lapses = table.unrecorded_lapses();
            state.lapses += u32::from(!lapses.is_empty());
            table.forget_lapses(&lapses);
            // It gets `EEXIST` if the leader knows of the mount's file.
            state.is_taken_twice = state.create == Create::Local;
            table.end_change(change);
            OtherCreate::Done
        }
        OtherCreate::Done => return None,
    };
    Some(())
}

fn fail_over(state: &mut State) -> Option<()> {
    if state.create != Create::Local || state.failovers == FAILOVERS {
        return None;
    }
    state.failovers += 1;
    state.lapses_at_election = state.lapses;
    let incarnation = 100 * u64::from(state.failovers);
    let limits = LeaseLimits::default();
    state.table = LeaseTable::new(limits, incarnation, [MOUNT.session], state.now);
    state
        .table
        .inherit_exclusive(MOUNT.session, ExclusiveMode::Names, state.now);
    // The other client retries.
    if state.other != OtherCreate::Done {
        state.other = OtherCreate::Idle;
    }
    Some(())
}

impl Model for System {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut table = LeaseTable::new(LeaseLimits::default(), 0, None, Duration::ZERO);
        let holder = table.register(MOUNT, None, Duration::ZERO);
        table.begin_term(holder, Duration::ZERO);
        let mut cache = CacheTable::new(1 << 20);
        cache.begin_term(HOLDER_TERM);
        vec![State {
            ticks: TICKS,
            renewals: RENEWALS,
            now: Duration::ZERO,
            table,
            cache,
            holder,
            acknowledged: 0,
            renewal: Renewal::Idle,
            create: Create::Idle,
            other: OtherCreate::Idle,
            is_taken_twice: false,
            failovers: 0,
            lapses: 0,
            lapses_at_grant: 0,
            lapses_at_election: 0,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Step>) {
        actions.extend([
            Step::Tick,
            Step::Renewal,
            Step::Create,
            Step::OtherCreate,
            Step::Failover,
        ]);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        match step {
            Step::Tick => {
                state.ticks = state.ticks.checked_sub(1)?;
                state.now += TICK;
                state.table.tick(|_| true, state.now);
            }
            Step::Renewal => self.renew(&mut state)?,
            Step::Create => self.create(&mut state)?,
            Step::OtherCreate => create_other(&mut state)?,
            Step::Failover => fail_over(&mut state)?,
        }
        state.table.take_notified();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("noticed", |_, state: &State| {
                !(state.is_taken_twice && state.create == Create::Committed)
            }),
            Property::sometimes("a recall confirms the reservation", |_, state: &State| {
                state.create == Create::Confirmed
            }),
            Property::sometimes("a commit survives failovers", |_, state: &State| {
                state.failovers == FAILOVERS && state.create == Create::Committed
            }),
            Property::sometimes("a commit is refused", |_, state: &State| {
                state.is_taken_twice && state.create == Create::Refused
            }),
        ]
    }
}

fn explore(mutant: Option<Mutant>) -> impl Checker<System> {
    System { mutant }.checker().spawn_dfs().join()
}

#[test]
#[ignore = "slow"]
fn lock_file_is_not_taken_twice_unnoticed() {
    explore(None).assert_properties();
}

#[test]
fn forgotten_loss_hides_a_second_owner() {
    explore(Some(Mutant::ForgottenLoss)).assert_any_discovery("noticed");
}

#[test]
fn trust_in_the_previous_leader_hides_a_second_owner() {
    explore(Some(Mutant::TrustedPredecessor)).assert_any_discovery("noticed");
}
