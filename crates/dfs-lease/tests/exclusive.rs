//! Explores every interleaving of a leader, a mount that writes behind in one directory, and
//! another client that reads or changes that directory.
//!
//! Messages can be delayed for any time, the mount can freeze between any two steps, and the leader
//! can be replaced. No access may overtake a logged change while the term under which it was logged
//! lasts, and nothing may be logged under a claim that has ended.

use std::time::Duration;

use dfs_lease::{
    CacheStamp, CacheTable, ChangeId, ChangeOrigin, ExclusiveLease, ExclusiveMode, ExclusiveWait,
    HOLDER_TERM, HolderId, HolderOwner, LeaseLimits, LeaseTable, Recall, RecallBatch, Validity,
};
use dfs_types::{CredentialId, InodeId, SessionId, SubvolumeId, commit::DirectoryClaim};
use stateright::{Checker as _, Model, Property};

const DIR: InodeId = InodeId(1);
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
    AcknowledgedBeforeDrain,
    NothingInherited,
    UndatedGrant,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Access {
    Read,
    Change,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Step {
    Tick,
    Failover,
    Renewal,
    OwnChange,
    Log,
    SendLog,
    OtherAccess,
}

/// How often each kind of step may be taken.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Budget {
    renewals: u8,
    own_changes: u8,
    logged_changes: u8,
    accesses: u8,
    ticks: u8,
    failovers: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Renewal {
    Idle,
    Sent {
        at: Duration,
    },
    Answered {
        term_end: Option<Duration>,
        holder: HolderId,
        batch: RecallBatch,
    },
    HandingOver {
        position: u64,
    },
}

/// A synchronous change of the mount, whose response can bring the lease.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum OwnChange {
    Idle,
    Sent {
        stamp: CacheStamp,
        holder: HolderId,
    },
    Answered {
        stamp: CacheStamp,
        lease: Option<ExclusiveLease>,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum OtherAccess {
    Idle,
    Waiting(Option<ChangeId>, ExclusiveWait),
    Admitted(Option<ChangeId>),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct State {
    budget: Budget,
    now: Duration,
    table: LeaseTable,
    claim: DirectoryClaim,
    cache: CacheTable<()>,
    holder: Option<HolderId>,
    acknowledged: u64,
    /// While a change is logged: the end of the term under which it was.
    log: Option<Duration>,
    /// Whether that change was logged before the access of the other client began.
    is_log_earlier: bool,
    renewal: Renewal,
    own_change: OwnChange,
    other: OtherAccess,
    is_violated: bool,
    has_drained_for_access: bool,
}

impl State {
    fn claim_for(&mut self, writer: SessionId) {
        self.claim.epoch += u64::from(self.claim.writer != writer);
        self.claim.writer = writer;
    }
}

#[derive(Clone, Copy)]
struct System {
    access: Access,
    budget: Budget,
    mutant: Option<Mutant>,
}

fn spend(budget: &mut u8) -> Option<()> {
    *budget = budget.checked_sub(1)?;
    Some(())
}

impl System {
    fn fail_over(&self, state: &mut State) -> Option<()> {
        spend(&mut state.budget.failovers)?;
        state.table = LeaseTable::new(LeaseLimits::default(), 100, None, state.now);
        if self.mutant != Some(Mutant::NothingInherited) {
            state
                .table
                .inherit_exclusive(MOUNT.session, ExclusiveMode::WriteBehind, state.now);
        }
        if std::mem::replace(&mut state.other, OtherAccess::Idle) != OtherAccess::Idle {
            state.budget.accesses += 1;
        }
        Some(())
    }

    fn renew(&self, state: &mut State) -> Option<()> {
        state.renewal = match state.renewal.clone() {
            Renewal::Idle => {
                spend(&mut state.budget.renewals)?;
                Renewal::Sent { at: state.now }
            }
            Renewal::Sent { at } => {
                let holder = state.table.register(MOUNT, state.holder, state.now);
                state.table.record_contact(MOUNT.session, state.now);
                if state.holder == Some(holder) {
                    state.table.acknowledge(holder, state.acknowledged);
                }
                let term_end = state
                    .table
                    .begin_term(holder, state.now)
                    .then_some(at + HOLDER_TERM);
                let batch = state.table.batch(holder)?;
                Renewal::Answered {
                    term_end,
                    holder,
                    batch,
                }
            }
            Renewal::Answered {
                term_end,
                holder,
                batch,
            } => {
                if state.holder.replace(holder) != Some(holder) {
                    state.cache.reset();
                    state.acknowledged = 0;
                }
                batch
                    .recalls
                    .iter()
                    .for_each(|recall| state.cache.apply(recall));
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
                if state.log.is_some() && self.mutant != Some(Mutant::AcknowledgedBeforeDrain) {
                    return None;
                }
                state.acknowledged = position;
                Renewal::Idle
            }
        };
        Some(())
    }

    fn change_own(&self, state: &mut State) -> Option<()> {
        state.own_change = match state.own_change {
            OwnChange::Idle => {
                spend(&mut state.budget.own_changes)?;
                OwnChange::Sent {
                    stamp: state.cache.stamp(),
                    holder: state.holder?,
                }
            }
            OwnChange::Sent { stamp, holder } => {
                state.claim_for(MOUNT.session);
                let table = &mut state.table;
                let mode = table
                    .grant_listing(holder, DIR, table.stamp(), state.now)
                    .then(|| {
                        table.grant_exclusive(
                            holder,
                            (DIR, SubvolumeId::NONE),
                            ExclusiveMode::WriteBehind,
                            state.now,
                        )
                    });
                let claim = state.claim;
                OwnChange::Answered {
                    stamp,
                    lease: mode.flatten().map(|mode| ExclusiveLease { mode, claim }),
                }
            }
            OwnChange::Answered { mut stamp, lease } => {
                if self.mutant == Some(Mutant::UndatedGrant) {
                    stamp = state.cache.stamp();
                }
                state
                    .cache
                    .insert_entry((DIR, b"name"), None, Validity::Term, stamp, state.now);
                state.cache.set_exclusive(DIR, lease, stamp);
                OwnChange::Idle
            }
        };
        Some(())
    }

    fn access(&self, state: &mut State) -> Option<()> {
        let table = &mut state.table;
        state.other = match state.other.clone() {
            OtherAccess::Idle => {
                spend(&mut state.budget.accesses)?;
                state.is_log_earlier = state.log.is_some();
                match self.access {
                    Access::Read => OtherAccess::Waiting(
                        None,
                        table.recall_for_read(&[DIR], None, OTHER.credential, state.now),
                    ),
                    Access::Change => {
                        let change = table.begin_change(OTHER, &[]);
                        OtherAccess::Waiting(Some(change), table.visit(change, &[DIR], state.now))
                    }
                }
            }
            OtherAccess::Waiting(change, mut wait) => {
                if table.poll_exclusive(&mut wait, state.now).is_some() {
                    return None;
                }
                state.is_violated |=
                    state.is_log_earlier && state.log.is_some_and(|term_end| state.now < term_end);
                state.has_drained_for_access |= state.is_log_earlier && state.log.is_none();
                OtherAccess::Admitted(change)
            }
            OtherAccess::Admitted(change) => {
                if let Some(change) = change {
                    table.end_change(change);
                    state.is_violated |= state.log.is_some_and(|term_end| state.now < term_end);
                    state.claim_for(OTHER.session);
                }
                OtherAccess::Idle
            }
        };
        Some(())
    }
}

impl Model for System {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            budget: self.budget,
            now: Duration::ZERO,
            table: LeaseTable::new(LeaseLimits::default(), 0, None, Duration::ZERO),
            claim: DirectoryClaim {
                writer: OTHER.session,
                epoch: 0,
            },
            cache: CacheTable::new(1 << 20),
            holder: None,
            acknowledged: 0,
            log: None,
            is_log_earlier: false,
            renewal: Renewal::Idle,
            own_change: OwnChange::Idle,
            other: OtherAccess::Idle,
            is_violated: false,
            has_drained_for_access: false,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Step>) {
        actions.extend([
            Step::Tick,
            Step::Failover,
            Step::Renewal,
            Step::OwnChange,
            Step::Log,
            Step::SendLog,
            Step::OtherAccess,
        ]);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        match step {
            Step::Tick => {
                spend(&mut state.budget.ticks)?;
                state.now += TICK;
                state.table.tick(|_| true, state.now);
            }
            Step::Failover => self.fail_over(&mut state)?,
            Step::Renewal => self.renew(&mut state)?,
            Step::OwnChange => self.change_own(&mut state)?,
            Step::Log => {
                spend(&mut state.budget.logged_changes)?;
                let lease = state.cache.exclusive(DIR, state.now)?;
                state.is_violated |= lease.value.claim != state.claim;
                state.log = Some(state.now + lease.remaining);
            }
            Step::SendLog => drop(state.log.take()?),
            Step::OtherAccess => self.access(&mut state)?,
        }
        state.table.take_notified();
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("exclusive", |_, state: &State| !state.is_violated),
            Property::sometimes("an access follows a logged change", |_, state: &State| {
                state.has_drained_for_access
            }),
        ]
    }
}

const RECALLS: Budget = Budget {
    renewals: 3,
    own_changes: 1,
    logged_changes: 1,
    accesses: 1,
    ticks: 3,
    failovers: 0,
};
const FAILOVER: Budget = Budget {
    ticks: 2,
    failovers: 1,
    ..RECALLS
};

#[test]
#[ignore = "slow"]
fn no_access_overtakes_a_logged_change() {
    for budget in [RECALLS, FAILOVER] {
        for access in [Access::Read, Access::Change] {
            let checker = System {
                access,
                budget,
                mutant: None,
            }
            .checker()
            .spawn_dfs()
            .join();
            println!("{} states", checker.unique_state_count());
            checker.assert_properties();
        }
    }
}

#[test]
fn each_omitted_step_breaks_exclusivity() {
    for (mutant, budget) in [
        (Mutant::AcknowledgedBeforeDrain, RECALLS),
        (Mutant::UndatedGrant, RECALLS),
        (Mutant::NothingInherited, FAILOVER),
    ] {
        let system = System {
            access: Access::Change,
            budget,
            mutant: Some(mutant),
        };
        system
            .checker()
            .spawn_dfs()
            .join()
            .assert_any_discovery("exclusive");
    }
}
