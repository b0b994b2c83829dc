//! Tracks the changes in progress and the recently changed targets, to decide whether the result of
//! a read may be leased.
//!
//! The leader reads the metadata first and grants the lease afterwards. A change that has sent its
//! recalls in between would miss the new lease, and the client would cache stale data. A lease is
//! therefore refused if its target is being changed, or has changed since the read began.
//!
//! The tracker is not a lock: several changes can have the same target.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
    time::Duration,
};

use dfs_types::{CredentialId, InodeId, SessionId};

use crate::{DentryName, HolderId, Target};

/// Number of hash buckets in which the time of the last change is remembered. A collision only
/// makes the leader refuse a lease that it could have granted.
const BUCKETS: u64 = 4096;
/// How long a change with an unknown outcome is assumed to be in progress.
const ABANDONED_TIME: Duration = Duration::from_secs(10);

/// Identifies a change in progress.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ChangeId(u64);

/// The logical time at which a read of the metadata began. Take the stamp before the read.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ReadStamp(u64);

/// The client that makes a change.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ChangeOrigin {
    /// The client's session.
    pub session: SessionId,
    /// The credential of the session.
    pub credential: CredentialId,
    /// The client's holder, which needs no recall because it updates its cache from the response.
    pub holder: Option<HolderId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ChangeState {
    Recalling,
    /// No other holder has a valid copy of a target.
    Proposed,
    /// The change was proposed, but its request has stopped waiting for the outcome. It may still
    /// be applied.
    Abandoned {
        until: Duration,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Change {
    origin: ChangeOrigin,
    targets: Vec<Target>,
    /// The directories that must not be leased exclusively to another session during this change.
    visited: Vec<InodeId>,
    state: ChangeState,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct ChangeTracker {
    changes: BTreeMap<ChangeId, Change>,
    by_target: BTreeSet<(Target, ChangeId)>,
    by_visit: BTreeSet<(InodeId, ChangeId)>,
    clock: u64,
    /// The value of `clock` after the last change in each bucket.
    changed_at: BTreeMap<u64, u64>,
}

fn bucket(key: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key) % BUCKETS
}

impl ChangeTracker {
    pub(super) fn stamp(&self) -> ReadStamp {
        ReadStamp(self.clock)
    }

    fn changes_of(&self, target: &Target) -> impl Iterator<Item = &Change> {
        let range = (target.clone(), ChangeId(0))..=(target.clone(), ChangeId(u64::MAX));
        self.by_target.range(range).map(|(_, id)| &self.changes[id])
    }

    pub(super) fn begin(&mut self, origin: ChangeOrigin, names: &[DentryName]) -> ChangeId {
        self.clock += 1;
        let id = ChangeId(self.clock);
        let change = Change {
            origin,
            targets: Vec::new(),
            visited: Vec::new(),
            state: ChangeState::Recalling,
        };
        self.changes.insert(id, change);
        self.add_targets(id, names.iter().cloned().map(Target::Name));
        id
    }

    pub(super) fn add_targets(&mut self, id: ChangeId, targets: impl IntoIterator<Item = Target>) {
        if let Some(change) = self.changes.get_mut(&id) {
            for target in targets {
                if self.by_target.insert((target.clone(), id)) {
                    change.targets.push(target);
                }
            }
        }
    }

    pub(super) fn visit(&mut self, id: ChangeId, dirs: &[InodeId]) {
        if let Some(change) = self.changes.get_mut(&id) {
            change
                .visited
                .extend(dirs.iter().filter(|dir| self.by_visit.insert((**dir, id))));
        }
    }

    /// Whether a session other than `session` has a change in progress in `dir`.
    pub(super) fn has_visitor(&self, dir: InodeId, session: SessionId) -> bool {
        let mut visits = self
            .by_visit
            .range((dir, ChangeId(0))..=(dir, ChangeId(u64::MAX)));
        visits.any(|(_, id)| self.changes[id].origin.session != session)
    }

    pub(super) fn get(&self, id: ChangeId) -> Option<(ChangeOrigin, &[Target])> {
        let change = self.changes.get(&id)?;
        Some((change.origin, &change.targets))
    }

    pub(super) fn mark_proposed(&mut self, id: ChangeId) {
        if let Some(change) = self.changes.get_mut(&id) {
            change.state = ChangeState::Proposed;
        }
    }

    pub(super) fn abandon(&mut self, id: ChangeId, now: Duration) {
        match self.changes.get_mut(&id) {
            Some(change) if change.state == ChangeState::Proposed => {
                let until = now + ABANDONED_TIME;
                change.state = ChangeState::Abandoned { until };
            }
            Some(_) | None => self.end(id),
        }
    }

    pub(super) fn end(&mut self, id: ChangeId) {
        let Some(change) = self.changes.remove(&id) else {
            return;
        };
        for dir in change.visited {
            self.by_visit.remove(&(dir, id));
        }
        for target in change.targets {
            self.record_change(&target);
            self.by_target.remove(&(target, id));
        }
    }

    /// Records that `target` has changed, so that reads of it that began earlier get no lease.
    pub(super) fn record_change(&mut self, target: &Target) {
        self.clock += 1;
        self.changed_at.insert(bucket(target), self.clock);
        if let Target::Name(name) = target {
            self.changed_at.insert(bucket(name.dir), self.clock);
        }
    }

    /// Records that anything may have changed, so that no read that began earlier gets a lease.
    pub(super) fn record_change_of_all(&mut self) {
        self.clock += 1;
        self.changed_at = (0..BUCKETS).map(|bucket| (bucket, self.clock)).collect();
    }

    /// Whether a change of `session` that is in progress has completed its recalls of `target`.
    pub(super) fn is_announced(&self, target: &Target, session: Option<SessionId>) -> bool {
        self.changes_of(target).any(|change| {
            Some(change.origin.session) == session && change.state != ChangeState::Recalling
        })
    }

    fn has_changed(&self, key: impl Hash, stamp: ReadStamp) -> bool {
        let changed_at = self.changed_at.get(&bucket(key));
        changed_at.is_some_and(|at| *at > stamp.0)
    }

    /// Whether `holder` may cache what it has read of `target` at `stamp`: the target has not
    /// changed since, and any change of it that is in progress is the holder's own.
    pub(super) fn is_stable(&self, target: &Target, holder: HolderId, stamp: ReadStamp) -> bool {
        !self.has_changed(target, stamp)
            && self
                .changes_of(target)
                .all(|change| change.origin.holder == Some(holder))
    }

    /// Like [`Self::is_stable`], for all names in `dir`.
    pub(super) fn are_names_stable(
        &self,
        dir: InodeId,
        holder: HolderId,
        stamp: ReadStamp,
    ) -> bool {
        let first = (Target::Name(DentryName::new(dir, b"")), ChangeId(0));
        !self.has_changed(dir, stamp)
            && self
                .by_target
                .range(first..)
                .take_while(|(target, _)| matches!(target, Target::Name(name) if name.dir == dir))
                .all(|(_, id)| self.changes[id].origin.holder == Some(holder))
    }

    pub(super) fn expire(&mut self, now: Duration) {
        let is_over = |state| matches!(state, ChangeState::Abandoned { until } if until <= now);
        let over = self
            .changes
            .iter()
            .filter(|(_, change)| is_over(change.state));
        for id in over.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end(id);
        }
    }
}
