//! The leader's record of one holder: its leases, its term and its queue of unacknowledged recalls.
//!
//! The recalls of a holder are numbered from 1. That number is the recall's *position*, and
//! acknowledging a position acknowledges all recalls up to it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    time::Duration,
};

use dfs_types::{CredentialId, SessionId};

use crate::{LEASE_TERM, LeaseKey, Recall};

/// Number of recalls without a new grant in between, after which a lease on a directory is revoked.
/// The holder has probably stopped using the directory, and should no longer delay the writers
/// there.
const UNUSED_RECALLS_MAX: u32 = 64;
/// Number of unacknowledged recalls at which a holder loses all its leases.
const QUEUE_MAX: usize = 1 << 14;
/// Maximum number of recalls per batch, which keeps a response below 1 MiB.
const BATCH_MAX: usize = 2048;
/// Maximum number of leases that one call of [`Holder::revoke_excess`] revokes. Their recalls fit
/// into one batch, which matters because a holder gets no new term with an incomplete batch.
const EXCESS_STEP: usize = BATCH_MAX / 2;

/// The client that a holder belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct HolderOwner {
    /// The client's session.
    pub session: SessionId,
    /// The credential that has opened the session.
    pub credential: CredentialId,
    /// Whether the credential is restricted, for example to a subtree. All holders of such a
    /// credential together get one share of the table.
    pub is_restricted: bool,
}

/// The oldest recalls that a holder has not acknowledged.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RecallBatch {
    /// The recalls, in order.
    pub recalls: Vec<Recall>,
    /// The position that the holder sends back to acknowledge these recalls.
    pub position: u64,
    /// Whether there are no further recalls. Only then may the holder begin a new term.
    pub is_complete: bool,
}

/// The leases of one holder, and the delay that it has caused other clients.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct HolderStats {
    /// Number of leases.
    pub leases: u64,
    /// Number of directories that its session has exclusively.
    pub exclusive: u64,
    /// Number of recalls so far.
    pub recalls: u64,
    /// Total time for which changes have waited for this holder.
    pub delay: Duration,
    /// The session whose request has most recently waited for this holder.
    pub last_delayed: Option<SessionId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum LeaseState {
    Active {
        /// Number of recalls since the last grant.
        recalls: u32,
    },
    /// The lease is brief or has been revoked. The holder does not use it in later terms, so all
    /// copies, including those in its kernel, expire by `until`.
    Ending {
        until: Duration,
        /// The position of the recall that has revoked the lease. Its acknowledgment ends the lease
        /// before `until`. For a directory, the holder must also release the lease.
        last_recall: Option<u64>,
    },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Holder {
    owner: HolderOwner,
    term_end: Duration,
    leases: BTreeMap<LeaseKey, LeaseState>,
    /// The number of `leases` that are active.
    active: usize,
    /// The maximum number of leases of this holder, if its fair share of the table is below the
    /// fixed limit per holder.
    share: Option<usize>,
    /// The leases in the state `Ending`, ordered by the time at which they end.
    ending: VecDeque<(Duration, LeaseKey)>,
    /// The lease that was last revoked to make room. The next eviction continues after it.
    evicted: Option<LeaseKey>,
    /// The recalls after position `acked`. `None` once the holder is *retired*. A retired holder
    /// gets neither terms nor recalls, so changes wait for the end of its last term, and its client
    /// must register again.
    queue: Option<VecDeque<Recall>>,
    acked: u64,
    /// The position of the latest [`Recall::Exclusive`], and the time at which that recall began.
    exclusive_recall: (u64, Duration),
    delay: Duration,
    last_delayed: Option<SessionId>,
}

impl Holder {
    pub(super) fn new(owner: HolderOwner) -> Self {
        Self {
            owner,
            term_end: Duration::ZERO,
            leases: BTreeMap::new(),
            active: 0,
            share: None,
            ending: VecDeque::new(),
            evicted: None,
            queue: Some(VecDeque::new()),
            acked: 0,
            exclusive_recall: (0, Duration::ZERO),
            delay: Duration::ZERO,
            last_delayed: None,
        }
    }

    pub(super) fn owner(&self) -> HolderOwner {
        self.owner
    }

    pub(super) fn term_end(&self) -> Duration {
        self.term_end
    }

    pub(super) fn is_retired(&self) -> bool {
        self.queue.is_none()
    }

    pub(super) fn retire(&mut self) {
        self.queue = None;
    }

    pub(super) fn begin_term(&mut self, now: Duration) {
        self.term_end = self.term_end.max(now + LEASE_TERM);
    }

    pub(super) fn lease_count(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = LeaseKey> {
        self.leases.keys().copied()
    }

    pub(super) fn has(&self, key: LeaseKey) -> bool {
        self.leases.contains_key(&key)
    }

    pub(super) fn is_active(&self, key: LeaseKey) -> bool {
        matches!(self.leases.get(&key), Some(LeaseState::Active { .. }))
    }

    /// Returns the time by which all copies that the holder has cached under `key` have expired,
    /// unless it renews its term.
    pub(super) fn lease_end(&self, key: LeaseKey) -> Duration {
        match self.leases.get(&key) {
            Some(LeaseState::Active { .. }) => self.term_end,
            Some(LeaseState::Ending { until, .. }) => *until,
            None => Duration::ZERO,
        }
    }

    pub(super) fn queue_len(&self) -> usize {
        self.queue.as_ref().map_or(0, VecDeque::len)
    }

    pub(super) fn grant(&mut self, key: LeaseKey) {
        let previous = self.leases.insert(key, LeaseState::Active { recalls: 0 });
        if !matches!(previous, Some(LeaseState::Active { .. })) {
            self.active += 1;
        }
    }

    /// Makes changes under `key` wait for this holder at least until its current term ends.
    pub(super) fn keep_for_term(&mut self, key: LeaseKey) {
        if !self.is_active(key) {
            self.mark_ending(key, None);
        }
    }

    fn mark_ending(&mut self, key: LeaseKey, last_recall: Option<u64>) {
        let until = self.term_end;
        let previous = self
            .leases
            .insert(key, LeaseState::Ending { until, last_recall });
        if matches!(previous, Some(LeaseState::Active { .. })) {
            self.active -= 1;
        }
        if !matches!(previous, Some(LeaseState::Ending { until: known, .. }) if known == until) {
            self.ending.push_back((until, key));
        }
    }

    /// Revokes an active lease, although nothing that it covers is changing.
    pub(super) fn revoke(&mut self, key: LeaseKey) {
        if !self.is_active(key) {
            return;
        }
        let position = self.push(match key {
            LeaseKey::Directory(dir) | LeaseKey::Name(dir, _) => Recall::Directory(dir),
            LeaseKey::Inode(ino) | LeaseKey::Permissions(ino) => Recall::Inode(ino),
        });
        self.mark_ending(key, Some(position));
    }

    /// Removes a revoked lease if the holder has acknowledged the revocation, and the lease has not
    /// been granted or extended since. Returns whether the lease was removed.
    pub(super) fn release(&mut self, key: LeaseKey) -> bool {
        let is_released = matches!(
            self.leases.get(&key),
            Some(LeaseState::Ending { last_recall: Some(position), .. }) if self.has_acked(*position)
        );
        is_released && self.leases.remove(&key).is_some()
    }

    /// Revokes one lease to make room. The leader cannot see which leases are in use, so it takes
    /// them in round-robin order.
    pub(super) fn revoke_next(&mut self) {
        let after = self.evicted.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.leases.range((after, Bound::Unbounded)).next();
        self.evicted = next.map(|(key, _)| *key);
        if let Some(key) = self.evicted {
            self.revoke(key);
        }
    }

    pub(super) fn set_share(&mut self, share: Option<usize>) {
        self.share = share;
    }

    pub(super) fn has_used_share(&self) -> bool {
        self.share.is_some_and(|share| self.leases.len() >= share)
    }

    /// Revokes some of the leases that exceed the holder's share, and returns whether there were
    /// any. These leases end with the current term even if the holder ignores the recalls.
    pub(super) fn revoke_excess(&mut self) -> bool {
        let Some(share) = self.share.filter(|share| self.active > *share) else {
            return false;
        };
        let remaining = share.max(self.active.saturating_sub(EXCESS_STEP));
        while self.active > remaining {
            self.revoke_next();
        }
        true
    }

    /// Queues a recall, and returns its position. If the queue is full, retires the holder. The
    /// position for a retired holder is `u64::MAX`, which is never acknowledged.
    pub(super) fn push(&mut self, recall: Recall) -> u64 {
        match &mut self.queue {
            Some(queue) if queue.len() < QUEUE_MAX => {
                queue.push_back(recall);
                self.acked + queue.len() as u64
            }
            Some(_) | None => {
                self.retire();
                u64::MAX
            }
        }
    }

    /// Like [`Self::push`], for the recall of all exclusive leases that has begun at `since`.
    pub(super) fn push_exclusive(&mut self, since: Duration) -> u64 {
        let position = self.push(Recall::Exclusive);
        self.exclusive_recall = (position, since);
        position
    }

    /// Returns the time at which the recall of the holder's exclusive leases began, if the holder
    /// has not acknowledged that recall yet.
    pub(super) fn handing_over_since(&self) -> Option<Duration> {
        let (position, since) = self.exclusive_recall;
        (!self.has_acked(position)).then_some(since)
    }

    /// Queues a recall of something that the lease `key` covers. Returns its position, and the time
    /// at which every copy has expired even without an acknowledgment.
    pub(super) fn recall(&mut self, key: LeaseKey, recall: Recall) -> Option<(u64, Duration)> {
        let state = *self.leases.get(&key)?;
        let position = self.push(recall);
        match (state, key) {
            (LeaseState::Ending { until, .. }, _) => return Some((position, until)),
            (LeaseState::Active { recalls }, LeaseKey::Directory(_)) => {
                let recalls = recalls + 1;
                self.leases.insert(key, LeaseState::Active { recalls });
                if recalls >= UNUSED_RECALLS_MAX {
                    self.revoke(key);
                }
            }
            (LeaseState::Active { .. }, _) => self.mark_ending(key, Some(position)),
        }
        Some((position, self.term_end))
    }

    pub(super) fn has_acked(&self, position: u64) -> bool {
        self.acked >= position
    }

    /// Records that the recalls up to `position` have taken effect. Returns the leases that this
    /// ends.
    pub(super) fn acknowledge(&mut self, position: u64) -> Vec<LeaseKey> {
        let mut ended = Vec::new();
        while self.acked < position
            && let Some(recall) = self.queue.as_mut().and_then(VecDeque::pop_front)
        {
            self.acked += 1;
            if let Recall::Inode(ino) = recall
                && self.release(LeaseKey::Inode(ino))
            {
                ended.push(LeaseKey::Inode(ino));
            }
        }
        if let Some(queue) = &mut self.queue {
            release_spare_capacity(queue);
        }
        ended
    }

    /// Removes and returns the leases that have ended by `now`.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<LeaseKey> {
        let mut ended = Vec::new();
        while let Some((_, key)) = self.ending.pop_front_if(|(until, _)| *until <= now) {
            if let Some(LeaseState::Ending { until, .. }) = self.leases.get(&key)
                && *until <= now
            {
                self.leases.remove(&key);
                ended.push(key);
            }
        }
        release_spare_capacity(&mut self.ending);
        ended
    }

    /// Returns the oldest unacknowledged recalls, or `None` if the holder is retired.
    pub(super) fn batch(&self) -> Option<RecallBatch> {
        let queue = self.queue.as_ref()?;
        let recalls: Vec<_> = queue.iter().take(BATCH_MAX).cloned().collect();
        Some(RecallBatch {
            position: self.acked + recalls.len() as u64,
            is_complete: recalls.len() == queue.len(),
            recalls,
        })
    }

    pub(super) fn record_delay(&mut self, delay: Duration, session: Option<SessionId>) {
        self.delay += delay;
        self.last_delayed = session.or(self.last_delayed);
    }

    pub(super) fn stats(&self) -> HolderStats {
        HolderStats {
            leases: self.leases.len() as u64,
            exclusive: 0,
            recalls: self.acked + self.queue_len() as u64,
            delay: self.delay,
            last_delayed: self.last_delayed,
        }
    }

    /// Returns the number of entries that [`Self::check_invariants`] visits.
    #[cfg(debug_assertions)]
    pub(super) fn entry_count(&self) -> usize {
        self.leases.len() + self.ending.len()
    }

    /// Panics unless `active` and `ending` agree with `leases`. `ending` may have further entries,
    /// for leases that have been released or granted again.
    #[cfg(debug_assertions)]
    pub(super) fn check_invariants(&self) {
        assert!(
            self.ending.iter().is_sorted_by_key(|(until, _)| *until),
            "`ending` must be sorted by time, because `expire` only looks at its front"
        );
        let ending: std::collections::BTreeSet<_> = self.ending.iter().copied().collect();
        let mut active = 0;
        for (key, state) in &self.leases {
            match *state {
                LeaseState::Active { .. } => active += 1,
                LeaseState::Ending { until, .. } => assert!(
                    ending.contains(&(until, *key)),
                    "{key:?} must be in `ending`, or it would never expire"
                ),
            }
        }
        assert_eq!(self.active, active, "`active` must count the active leases");
    }
}

/// Shrinks a queue that is mostly empty. The limits of a credential count queue entries, not
/// capacity. A malicious client could otherwise fill and drain the queues of its holders one after
/// another, and make the leader keep megabytes allocated for each.
fn release_spare_capacity<T>(queue: &mut VecDeque<T>) {
    let needed = queue.len().max(16);
    if queue.capacity() > 4 * needed {
        queue.shrink_to(2 * needed);
    }
}

#[cfg(test)]
mod tests {
    use dfs_types::InodeId;

    use super::*;

    #[test]
    fn drained_queues_release_their_memory() {
        let mut holder = Holder::new(HolderOwner {
            session: SessionId(1),
            credential: CredentialId([1; 16]),
            is_restricted: true,
        });
        for ino in 0..1000 {
            let key = LeaseKey::Inode(InodeId(ino));
            holder.grant(key);
            holder.revoke(key);
        }
        assert_eq!(holder.acknowledge(999).len(), 999);
        holder.expire(Duration::ZERO);
        assert!(holder.queue.as_ref().expect("is not retired").capacity() <= 64);
        assert!(holder.ending.capacity() <= 64);
    }
}
