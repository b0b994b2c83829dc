//! The space grants of all sessions, and the rules for changing them. The ledger does no I/O and
//! reads no clock: the caller passes the time and the free space.
//!
//! A grant consists of what the session needs, and of *slack*: headroom that lets the client accept
//! further writes without a request. Space that is neither granted nor about to be used by a
//! mutation is *unpromised*.
//!
//! The ledger may underestimate free space, but never overestimates it. If a client commits 10 MiB
//! of its grant, those bytes count twice, as usage and as grant, until its next report. A request
//! that might fit after that report, or after other sessions have returned their slack, is told to
//! wait instead of failing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use dfs_proto::{
    space::SpacePool,
    v1::{SpaceAccount, SpaceKind},
};
use dfs_types::{CredentialId, SessionId, SubvolumeId};

use crate::leader::{
    LeaderSettings,
    chunks::placement::policy::{BUCKET_TIME, OutstandingBytes},
};

/// The slack of a session is at most the unpromised space, divided by this number and by the number
/// of grants that compete for the space.
const SLACK_DIVISOR: u64 = 4;

/// For how long no session gets slack under a limit after a request has had to wait for space
/// there. This exceeds the interval at which clients report on scarce space, so every client
/// reports in this time and loses its slack.
const STARVATION_TIME: Duration = Duration::from_secs(2);

/// Maximum number of holders that are examined to explain the shortages of one report. That takes
/// about a millisecond, under a lock that all writers wait for. The report's remaining requests are
/// told to retry.
const EXAMINED_HOLDERS_MAX: usize = 1 << 14;

/// A limit on space. The grants of several pools can count against the same limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum SpaceLimit {
    /// The free space of the storage nodes.
    Storage,
    /// The uncommitted uploads of a credential whose subtree has a quota. Asking for space costs
    /// nothing, so without this limit a tenant could have all of the cluster's free space granted
    /// to itself.
    Uploads(CredentialId),
    /// The part of the storage nodes' free space that may be granted to a restricted credential at
    /// a time. This covers a credential that has no quota, or a quota that exceeds the free space.
    /// Each upload frees its part of the share again, so the share does not limit how much the
    /// credential can store.
    StorageShare(CredentialId),
    /// The byte quota of a subvolume, which includes the nested ones.
    Bytes(SubvolumeId),
    /// The inode quota of a subvolume.
    Inodes(SubvolumeId),
    /// The metadata limit of a subvolume. Its unit is the most metadata that one logged change can
    /// add. A grant of inodes includes one such unit for each inode.
    Metadata(SubvolumeId),
}

impl SpaceLimit {
    fn is_share(self) -> bool {
        matches!(self, Self::StorageShare(_))
    }
}

/// The space that is free under a limit, before grants are subtracted.
#[derive(Clone, Copy, Debug)]
pub(super) struct FreeSpace {
    pub(super) limit: SpaceLimit,
    /// In bytes or inodes; `u64::MAX` if nothing bounds it at present.
    pub(super) amount: u64,
}

/// The reason why a request does not fit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Shortage {
    pub(crate) limit: SpaceLimit,
    /// Whether the next reports of sessions or storage nodes may show that the request does fit.
    pub(crate) may_retry: bool,
    /// The session that holds the most space for its own needs, if the request would fit without
    /// the grants. It is named in the error message.
    pub(crate) holder: Option<SessionId>,
}

/// The answer to one account of a report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct GrantDecision {
    /// See [`dfs_proto::v1::SpaceGrant::limit`].
    pub(super) limit: u64,
    pub(super) is_scarce: bool,
    pub(super) shortage: Option<Shortage>,
}

/// Whether the ledger knows all grants that the previous leader has made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LedgerState {
    /// Some sessions that write have not reported since the failover.
    Recovering,
    Complete,
}

/// The space that a mutation may use for its growth.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GrowthSource {
    /// The grant of this session, and unpromised space beyond that. For commits of files and for
    /// batches.
    Grant(SessionId),
    /// Only unpromised space. A `mkdir`, for example, must not use the grant of its session, which
    /// the session may need for an open file.
    Unpromised,
}

impl GrowthSource {
    pub(super) fn owner(self) -> Option<SessionId> {
        match self {
            Self::Grant(session) => Some(session),
            Self::Unpromised => None,
        }
    }
}

struct Grant {
    limits: Vec<SpaceLimit>,
    /// The most that the session can use, whether or not it has received the last response.
    held: u64,
    /// The part of `held` that the session uses or has asked for. The rest is slack.
    needed: u64,
}

struct SessionGrants {
    serial: u64,
    reported_at: Instant,
    grants: BTreeMap<SpacePool, Grant>,
    /// An upper bound on what the session's commits have used of its grants since its last report.
    spent: BTreeMap<SpaceLimit, u64>,
    /// Like `spent`, for the interval before the last report. The client may have built that report
    /// before it learned that these commits had succeeded.
    spent_before: BTreeMap<SpaceLimit, u64>,
    /// The number of holders that were visited to explain the shortages of the report.
    examined_holders: usize,
}

impl SessionGrants {
    /// Returns how much of the session's reported needs under `limit` may have been committed, and
    /// so may already count as usage.
    fn committed(&self, limit: SpaceLimit) -> u64 {
        let spent = [&self.spent, &self.spent_before].map(|spent| spent.get(&limit));
        spent
            .into_iter()
            .flatten()
            .copied()
            .fold(0, u64::saturating_add)
    }
}

/// The sums of the grants of one session under one limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct GrantSums {
    held: u128,
    needed: u128,
}

/// The sums of all grants under one limit. With these, a request that fits examines no other
/// session, and a request that does not fit examines only the sessions that it competes with.
#[derive(Default)]
struct LimitTotals {
    /// The grants, and the growth of the mutations in progress that no grant covers.
    promised: u128,
    /// The number of grants, including the empty ones.
    grants: u64,
    /// The sessions whose grants are not empty.
    holders: BTreeMap<SessionId, GrantSums>,
    starved_until: Option<Instant>,
    /// The part of `promised` that belongs to mutations in progress. The ledger has no other record
    /// of these mutations, so `check_invariants` could not recompute `promised` without this field.
    #[cfg(debug_assertions)]
    growing: u128,
}

fn saturate(amount: u128) -> u64 {
    u64::try_from(amount).unwrap_or(u64::MAX)
}

pub(super) struct SpaceLedger {
    sessions: BTreeMap<SessionId, SessionGrants>,
    totals: BTreeMap<SpaceLimit, LimitTotals>,
    /// Bytes that clients have uploaded, and that the storage nodes' heartbeats may not include
    /// yet.
    stored: OutstandingBytes<SpaceLimit>,
    heartbeat_delay: Duration,
    /// Time without a report after which a session counts as silent. Requests do not wait for a
    /// silent session to return its slack.
    silence: Duration,
}

impl SpaceLedger {
    pub(super) fn new(settings: &LeaderSettings) -> Self {
        Self {
            sessions: BTreeMap::new(),
            totals: BTreeMap::new(),
            stored: OutstandingBytes::default(),
            heartbeat_delay: settings.heartbeat * 2 + BUCKET_TIME,
            silence: settings.renewal * 3 / 2,
        }
    }

    pub(super) fn has_reported(&self, session: SessionId) -> bool {
        self.sessions.contains_key(&session)
    }

    pub(super) fn has_holders(&self, limit: SpaceLimit) -> bool {
        self.totals
            .get(&limit)
            .is_some_and(|totals| totals.grants > 0)
    }

    /// Returns the number of limits over all grants of `session`, which determines their memory.
    pub(super) fn entry_count(&self, session: SessionId) -> usize {
        let grants = self.sessions.get(&session).map(|known| &known.grants);
        let grants = grants.into_iter().flat_map(BTreeMap::values);
        grants.map(|grant| grant.limits.len()).sum()
    }

    /// Begins a report of `session`, and ends its grants for all pools but the `listed` ones.
    /// Returns false if a later report has overtaken this one, which must then be ignored.
    pub(super) fn begin_report(
        &mut self,
        session: SessionId,
        serial: u64,
        listed: &BTreeSet<SpacePool>,
        now: Instant,
    ) -> bool {
        let known = self.sessions.get(&session);
        if known.is_some_and(|known| serial < known.serial) {
            return false;
        }
        let previous = self.sessions.remove(&session);
        let (mut grants, spent_before) = previous
            .map(|known| (known.grants, known.spent))
            .unwrap_or_default();
        for (_, grant) in grants.extract_if(.., |pool, _| !listed.contains(pool)) {
            self.subtract(session, &grant);
        }
        let reported = SessionGrants {
            serial,
            reported_at: now,
            grants,
            spent: BTreeMap::new(),
            spent_before,
            examined_holders: 0,
        };
        self.sessions.insert(session, reported);
        #[cfg(debug_assertions)]
        self.check_invariants();
        true
    }

    /// Replaces the grant for one account of the current report, after [`Self::begin_report`].
    /// `free` has the free space under every limit that applies to the account's pool.
    pub(super) fn grant(
        &mut self,
        session: SessionId,
        account: &SpaceAccount,
        free: &[FreeSpace],
        state: LedgerState,
        now: Instant,
    ) -> GrantDecision {
        let pool = account.pool();
        let recorded = self.end_grant(session, account, now);
        let mut spare = self.unpromised_min(free, now);
        let share = free.iter().copied().find(|free| free.limit.is_share());
        let rest_of_share = share.map_or(u64::MAX, |share| self.unpromised(share, now));
        // The client goes on using what it holds until this response arrives, which may never
        // happen, so that amount must stay on record. Beyond the recorded grant, the client's
        // figure is believed only as far as the space is unpromised. This restores the grants of a
        // previous leader, and gives a lying client nothing that it could not have asked for.
        let kept = account.held.min(recorded.max(spare.min(rest_of_share)));
        let is_roomy = self.slack(free, spare, now) >= pool.slack_max();
        let is_uncertain = state == LedgerState::Recovering && !is_roomy;
        if is_uncertain {
            spare = spare.min(kept);
        }
        let available = spare.min(rest_of_share);

        let asked = account.used.saturating_add(account.wanted);
        let (needed, slack, shortage) = if asked <= available {
            // The credential's share only caps the slack. If the slack were computed as a fraction
            // of the share, space would become scarce earlier for a restricted credential, and its
            // clients would report more often.
            let slack = self.slack(free, spare - asked, now).min(available - asked);
            (asked, slack.min(pool.slack_max()), None)
        } else if account.wanted == 0 {
            (account.used, 0, None)
        } else {
            let waited = Duration::from_millis(account.waited_ms.into());
            let since = now.checked_sub(waited).unwrap_or(now);
            let own = self.sessions.get(&session);
            let committed = own
                .zip(free.iter().find(|free| free.amount < u64::MAX))
                .map(|(own, free)| own.committed(free.limit));
            let uncommitted = asked - account.used.min(committed.unwrap_or(0));
            let shortage = self.tightest_shortage(session, free, uncommitted, since, now);
            (account.used, 0, shortage)
        };
        // If too few storage nodes are left to measure the free space, any request is granted, but
        // without slack. The slack would still be in use after nodes have returned or the
        // replication factor was lowered. The client would then accept writes for all of it until
        // its next report, however little space there turns out to be.
        let is_unmeasured = free
            .iter()
            .any(|free| free.limit == SpaceLimit::Storage && free.amount == u64::MAX);
        let limit = needed.min(available) + if is_unmeasured { 0 } else { slack };
        let mut held = limit.max(kept);
        if is_unmeasured && share.is_some() {
            // Do not record more than before for a restricted credential. It could otherwise ask
            // for any amount now, and hold more than the whole cluster when the nodes return.
            held = held.min(recorded);
        }
        let grant = Grant {
            limits: free.iter().map(|free| free.limit).collect(),
            held,
            needed: needed.min(held),
        };
        self.add(session, pool, grant);
        #[cfg(debug_assertions)]
        self.check_invariants();
        GrantDecision {
            limit,
            is_scarce: slack < pool.slack_max(),
            shortage,
        }
    }

    /// Removes the session's grant for the pool of `account`. Returns the size of that grant, less
    /// the bytes that the client reports as uploaded.
    fn end_grant(&mut self, session: SessionId, account: &SpaceAccount, now: Instant) -> u64 {
        let grants = self.sessions.get_mut(&session);
        let Some(grant) = grants.and_then(|known| known.grants.remove(&account.pool())) else {
            return 0;
        };
        self.subtract(session, &grant);
        // A commit shows in a quota's usage at once. Uploaded bytes show in the free space only
        // with the storage nodes' next heartbeats, so they are tracked until then.
        let stored = match account.kind() {
            SpaceKind::Storage => account.consumed.min(grant.held),
            SpaceKind::Bytes | SpaceKind::Inodes => 0,
        };
        for limit in grant.limits.iter().filter(|_| stored > 0) {
            self.stored.add(*limit, stored, now);
        }
        // If the session could keep the part of the grant that it has consumed, it could report the
        // same bytes as uploaded again and again, until the cluster seemed full to everybody.
        grant.held - stored
    }

    fn add(&mut self, session: SessionId, pool: SpacePool, grant: Grant) {
        let Some(known) = self.sessions.get_mut(&session) else {
            return;
        };
        for limit in &grant.limits {
            let totals = self.totals.entry(*limit).or_default();
            totals.promised += u128::from(grant.held);
            totals.grants += 1;
            if grant.held > 0 {
                let sums = totals.holders.entry(session).or_default();
                sums.held += u128::from(grant.held);
                sums.needed += u128::from(grant.needed);
            }
        }
        let replaced = known.grants.insert(pool, grant);
        debug_assert!(
            replaced.is_none(),
            "a replaced grant would stay in the totals"
        );
    }

    fn subtract(&mut self, session: SessionId, grant: &Grant) {
        for limit in &grant.limits {
            let totals = self.totals.entry(*limit).or_default();
            totals.promised -= u128::from(grant.held);
            totals.grants -= 1;
            if let Some(sums) = totals.holders.get_mut(&session) {
                sums.held -= u128::from(grant.held);
                sums.needed -= u128::from(grant.needed);
                if sums.held == 0 {
                    totals.holders.remove(&session);
                }
            }
        }
    }

    /// Returns the part of `free` that is not granted, not about to be used by a mutation, and not
    /// used by a recent upload.
    fn unpromised(&mut self, free: FreeSpace, now: Instant) -> u64 {
        if free.amount == u64::MAX {
            return u64::MAX;
        }
        let promised = self
            .totals
            .get(&free.limit)
            .map_or(0, |totals| totals.promised);
        let stored = self.stored.bytes(free.limit, self.heartbeat_delay, now);
        free.amount
            .saturating_sub(saturate(promised))
            .saturating_sub(stored)
    }

    /// Returns the smallest unpromised amount under any limit in `free`, ignoring a credential's
    /// `StorageShare`.
    fn unpromised_min(&mut self, free: &[FreeSpace], now: Instant) -> u64 {
        let limits = free.iter().filter(|free| !free.limit.is_share());
        let amounts = limits.map(|free| self.unpromised(*free, now));
        amounts.min().unwrap_or(u64::MAX)
    }

    /// Returns how much of the unpromised space `spare` one more grant may include as slack.
    fn slack(&self, free: &[FreeSpace], spare: u64, now: Instant) -> u64 {
        let mut holders = 0;
        // Skip the unbounded limits. The holders under an enclosing subvolume without a quota do
        // not compete for space.
        let bounded = free.iter().filter(|free| free.amount < u64::MAX);
        for totals in bounded.filter_map(|free| self.totals.get(&free.limit)) {
            if totals.starved_until.is_some_and(|until| now < until) {
                return 0;
            }
            holders = holders.max(totals.grants);
        }
        spare / (SLACK_DIVISOR * (holders + 1))
    }

    /// Returns whether `pool` has so much free space that one more session would get the full
    /// slack.
    pub(super) fn is_roomy(&mut self, pool: SpacePool, free: &[FreeSpace], now: Instant) -> bool {
        let available = self.unpromised_min(free, now);
        self.slack(free, available, now) >= pool.slack_max()
    }

    /// Explains why `asked` was not available. If several limits are exceeded, prefers one for
    /// which waiting cannot help.
    fn tightest_shortage(
        &mut self,
        session: SessionId,
        free: &[FreeSpace],
        asked: u64,
        since: Instant,
        now: Instant,
    ) -> Option<Shortage> {
        let mut limits: Vec<_> = free
            .iter()
            .map(|free| (self.unpromised(*free, now), *free))
            .collect();
        limits.sort_by_key(|(unpromised, _)| *unpromised);
        let mut shortage = Shortage {
            limit: limits.first()?.1.limit,
            may_retry: true,
            holder: None,
        };
        let mut examined = self.sessions.get(&session)?.examined_holders;
        for (unpromised, free) in limits {
            if asked <= unpromised || examined >= EXAMINED_HOLDERS_MAX {
                break;
            }
            if asked <= free.amount {
                examined += self
                    .totals
                    .get(&free.limit)
                    .map_or(0, |totals| totals.holders.len());
            }
            let found = self.shortage(free, asked, None, since, now);
            if !found.may_retry || found.limit == shortage.limit {
                shortage = found;
            }
            if !shortage.may_retry {
                break;
            }
        }
        self.sessions.get_mut(&session)?.examined_holders = examined;
        self.starve(shortage, now);
        Some(shortage)
    }

    /// If the request with this `shortage` is going to wait, stops granting slack under its limit
    /// for [`STARVATION_TIME`]. The holders then lose their slack with their next reports.
    pub(super) fn starve(&mut self, shortage: Shortage, now: Instant) {
        if shortage.may_retry {
            let totals = self.totals.entry(shortage.limit).or_default();
            totals.starved_until = Some(now + STARVATION_TIME);
        }
    }

    /// Decides whether a request for `asked`, which began to wait at `since`, should keep waiting
    /// or fail. It fails if it does not fit beside the space that sessions certainly need. The
    /// grants of the session `except` are left out.
    pub(super) fn shortage(
        &self,
        free: FreeSpace,
        asked: u64,
        except: Option<SessionId>,
        since: Instant,
        now: Instant,
    ) -> Shortage {
        // If the request exceeds the free space even without any grants, the holders need not be
        // examined.
        let totals = self
            .totals
            .get(&free.limit)
            .filter(|_| asked <= free.amount);
        let holders = totals.into_iter().flat_map(|totals| &totals.holders);
        let mut total = asked;
        let mut largest = None;
        for (id, sums) in holders.filter(|(id, _)| Some(**id) != except) {
            let Some(other) = self.sessions.get(id) else {
                continue;
            };
            let certain = if now.saturating_duration_since(other.reported_at) >= self.silence {
                // The session may have accepted writes for its whole grant before it went silent.
                saturate(sums.held)
            } else if other.reported_at >= since {
                saturate(sums.needed).saturating_sub(other.committed(free.limit))
            } else {
                // The session's last report is older than this request. It may have committed or
                // discarded its files since, so wait for its next report.
                0
            };
            total = total.saturating_add(certain);
            if certain > 0 {
                largest = largest.max(Some((certain, *id)));
            }
        }
        Shortage {
            limit: free.limit,
            // A full share does not mean that the cluster is full, and uploads in progress will
            // free it.
            may_retry: total <= free.amount || free.limit.is_share(),
            holder: largest.map(|(_, session)| session),
        }
    }

    /// Admits a mutation that adds at most the given amount under each limit. Returns the amounts
    /// that no grant covers. They count as promised until they are passed to [`Self::end_growth`].
    ///
    /// # Errors
    /// The element of `growth` that does not fit.
    pub(super) fn begin_growth(
        &mut self,
        source: GrowthSource,
        growth: &[(FreeSpace, u64)],
        now: Instant,
    ) -> Result<Vec<(SpaceLimit, u64)>, (FreeSpace, u64)> {
        let owner = source.owner();
        let mut uncovered = Vec::new();
        for &(free, amount) in growth {
            let own = owner.and_then(|session| self.sessions.get(&session));
            let sums =
                owner.and_then(|session| self.totals.get(&free.limit)?.holders.get(&session));
            let held = sums.map_or(0, |sums| saturate(sums.held));
            let spent = own.and_then(|own| own.spent.get(&free.limit).copied());
            let covered = amount.min(held.saturating_sub(spent.unwrap_or(0)));
            if amount > free.amount || amount - covered > self.unpromised(free, now) {
                return Err((free, amount));
            }
            uncovered.push((free.limit, amount - covered));
        }
        for ((_, amount), (limit, rest)) in growth.iter().zip(&uncovered) {
            let totals = self.totals.entry(*limit).or_default();
            totals.promised += u128::from(*rest);
            #[cfg(debug_assertions)]
            {
                totals.growing += u128::from(*rest);
            }
            if let Some(own) = owner.and_then(|session| self.sessions.get_mut(&session)) {
                *own.spent.entry(*limit).or_default() += amount - rest;
            }
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
        Ok(uncovered)
    }

    /// Records that a mutation has been applied or has failed.
    pub(super) fn end_growth(&mut self, uncovered: &[(SpaceLimit, u64)]) {
        for (limit, amount) in uncovered {
            let totals = self.totals.entry(*limit).or_default();
            totals.promised -= u128::from(*amount);
            #[cfg(debug_assertions)]
            {
                totals.growing -= u128::from(*amount);
            }
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Ends the grants of `session`.
    pub(super) fn end_session(&mut self, session: SessionId) {
        let ended = self.sessions.remove(&session);
        for grant in ended.iter().flat_map(|known| known.grants.values()) {
            self.subtract(session, grant);
        }
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Ends the grants of the sessions for which `exists` does not hold.
    pub(super) fn retain(&mut self, exists: impl Fn(SessionId) -> bool, now: Instant) {
        let sessions = self.sessions.keys().copied();
        for session in Vec::from_iter(sessions.filter(|session| !exists(*session))) {
            self.end_session(session);
        }
        self.totals.retain(|_, totals| {
            totals.promised > 0
                || totals.grants > 0
                || totals.starved_until.is_some_and(|until| now < until)
        });
        #[cfg(debug_assertions)]
        self.check_invariants();
    }

    /// Recomputes the totals of every limit from the grants, and panics if `totals` differs.
    ///
    /// Every change calls this function, so it skips a large ledger.
    #[cfg(debug_assertions)]
    fn check_invariants(&self) {
        const CHECKED_ENTRIES_MAX: usize = 64;
        let grant_counts = self.sessions.values().map(|known| known.grants.len());
        if self.sessions.len() + self.totals.len() > CHECKED_ENTRIES_MAX
            || grant_counts.sum::<usize>() > CHECKED_ENTRIES_MAX
        {
            return;
        }

        let mut recomputed: BTreeMap<SpaceLimit, LimitTotals> = BTreeMap::new();
        for (session, known) in &self.sessions {
            for grant in known.grants.values() {
                assert!(
                    grant.needed <= grant.held,
                    "session {session} must hold the space that it needs"
                );
                for limit in &grant.limits {
                    let expected = recomputed.entry(*limit).or_default();
                    expected.promised += u128::from(grant.held);
                    expected.grants += 1;
                    if grant.held > 0 {
                        let sums = expected.holders.entry(*session).or_default();
                        sums.held += u128::from(grant.held);
                        sums.needed += u128::from(grant.needed);
                    }
                }
            }
        }
        for (limit, totals) in &self.totals {
            let expected = recomputed.remove(limit).unwrap_or_default();
            assert_eq!(
                totals.promised,
                expected.promised + totals.growing,
                "{limit:?}: `promised` must equal the grants plus the growth in progress"
            );
            assert_eq!(
                totals.grants, expected.grants,
                "{limit:?}: `grants` must count the grants"
            );
            assert_eq!(
                totals.holders, expected.holders,
                "{limit:?}: `holders` must have the sums of each session's grants"
            );
        }
        assert!(
            recomputed.is_empty(),
            "every limit of a grant must have totals"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: SpaceLimit = SpaceLimit::Bytes(SubvolumeId(1));
    const SECOND: Duration = Duration::from_secs(1);

    /// A ledger with one limit.
    struct Fixture {
        ledger: SpaceLedger,
        free: FreeSpace,
        state: LedgerState,
        now: Instant,
    }

    impl Fixture {
        fn new(limit: SpaceLimit, amount: u64) -> Self {
            Self {
                ledger: SpaceLedger::new(&LeaderSettings::default()),
                free: FreeSpace { limit, amount },
                state: LedgerState::Complete,
                now: Instant::now(),
            }
        }

        fn report(&mut self, session: u64, account: SpaceAccount) -> GrantDecision {
            let session = SessionId(session);
            let listed = BTreeSet::from([account.pool()]);
            assert!(self.ledger.begin_report(session, 1, &listed, self.now));
            self.ledger
                .grant(session, &account, &[self.free], self.state, self.now)
        }

        /// Like [`Self::report`], for a session of a credential with a share of `amount`.
        fn report_in_share(
            &mut self,
            session: u64,
            amount: u64,
            account: SpaceAccount,
        ) -> GrantDecision {
            let session = SessionId(session);
            let limit = SpaceLimit::StorageShare(CredentialId([1; 16]));
            let limits = [self.free, FreeSpace { limit, amount }];
            let listed = BTreeSet::from([account.pool()]);
            assert!(self.ledger.begin_report(session, 1, &listed, self.now));
            self.ledger
                .grant(session, &account, &limits, self.state, self.now)
        }

        fn grow(&mut self, source: GrowthSource, amount: u64) -> bool {
            let growth = [(self.free, amount)];
            self.ledger.begin_growth(source, &growth, self.now).is_ok()
        }
    }

    fn account(held: u64, used: u64, wanted: u64) -> SpaceAccount {
        SpaceAccount {
            kind: SpaceKind::Bytes.into(),
            subvolume: 1,
            held,
            used,
            wanted,
            ..SpaceAccount::default()
        }
    }

    fn stored_account(held: u64, wanted: u64) -> SpaceAccount {
        SpaceAccount {
            kind: SpaceKind::Storage.into(),
            ..account(held, 0, wanted)
        }
    }

    fn may_retry(decision: GrantDecision) -> Option<bool> {
        decision.shortage.map(|shortage| shortage.may_retry)
    }

    #[test]
    fn slack_shrinks_with_the_free_space() {
        let mut roomy = Fixture::new(QUOTA, 1 << 40);
        let decision = roomy.report(1, account(0, 0, 0));
        assert_eq!((decision.limit, decision.is_scarce), (256 << 20, false));

        let mut scarce = Fixture::new(QUOTA, 1000);
        let decision = scarce.report(1, account(0, 0, 200));
        assert_eq!((decision.limit, decision.is_scarce), (400, true));
        assert_eq!(scarce.report(2, account(0, 0, 0)).limit, 75);
    }

    #[test]
    fn slack_goes_to_a_waiting_session_once_its_holder_has_confirmed_the_loss() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        assert_eq!(fixture.report(1, account(0, 0, 200)).limit, 400);
        assert_eq!(may_retry(fixture.report(2, account(0, 0, 800))), Some(true));
        assert_eq!(fixture.report(1, account(400, 200, 0)).limit, 200);
        // That response may have been lost.
        assert_eq!(may_retry(fixture.report(2, account(0, 0, 800))), Some(true));
        fixture.report(1, account(200, 200, 0));
        assert_eq!(fixture.report(2, account(0, 0, 800)).limit, 800);
    }

    #[test]
    fn refusal_rests_on_reports_from_after_the_request() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        fixture.report(1, account(0, 0, 1000));
        fixture.now += SECOND;
        assert_eq!(may_retry(fixture.report(2, account(0, 0, 1))), Some(true));
        fixture.report(1, account(1000, 1000, 0));
        assert_eq!(may_retry(fixture.report(2, account(0, 0, 1))), Some(false));
    }

    #[test]
    fn silent_session_keeps_its_grant_until_it_ends_but_delays_nobody() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        fixture.report(1, account(0, 0, 0));
        fixture.now += 15 * SECOND;
        assert_eq!(
            may_retry(fixture.report(2, account(0, 0, 800))),
            Some(false)
        );
        fixture
            .ledger
            .retain(|session| session != SessionId(1), fixture.now);
        assert_eq!(may_retry(fixture.report(2, account(0, 0, 800))), None);
    }

    #[test]
    fn claimed_grant_cannot_displace_a_real_one() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        fixture.report(1, account(0, 0, 1000));
        assert_eq!(fixture.report(2, account(u64::MAX, u64::MAX, 0)).limit, 0);
        assert!(!fixture.grow(GrowthSource::Grant(SessionId(2)), 1));
        assert!(!fixture.grow(GrowthSource::Unpromised, 1));
        assert!(fixture.grow(GrowthSource::Grant(SessionId(1)), 1000));
    }

    #[test]
    fn growth_in_progress_is_not_granted() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        assert!(fixture.grow(GrowthSource::Unpromised, 600));
        assert_eq!(may_retry(fixture.report(1, account(0, 0, 500))), Some(true));
        fixture.ledger.end_growth(&[(QUOTA, 600)]);
        assert_eq!(may_retry(fixture.report(1, account(0, 0, 500))), None);
    }

    #[test]
    fn stored_bytes_count_until_heartbeats_include_them() {
        let mut fixture = Fixture::new(SpaceLimit::Storage, 1000);
        fixture.report(1, stored_account(0, 1000));
        let stored = SpaceAccount {
            consumed: 1000,
            ..stored_account(0, 1)
        };
        assert_eq!(may_retry(fixture.report(1, stored)), Some(true));
        fixture.now += 8 * SECOND;
        assert_eq!(may_retry(fixture.report(1, stored_account(0, 1))), None);
    }

    #[test]
    fn grant_is_consumed_only_once() {
        let mut fixture = Fixture::new(SpaceLimit::Storage, 1000);
        let uploads = FreeSpace {
            limit: SpaceLimit::Uploads(CredentialId([1; 16])),
            amount: 100,
        };
        let limits = [fixture.free, uploads];
        let lie = SpaceAccount {
            consumed: 100,
            ..stored_account(100, 0)
        };
        for account in [stored_account(0, 100)].into_iter().chain([lie; 20]) {
            let listed = BTreeSet::from([account.pool()]);
            assert!(
                fixture
                    .ledger
                    .begin_report(SessionId(1), 1, &listed, fixture.now)
            );
            fixture
                .ledger
                .grant(SessionId(1), &account, &limits, fixture.state, fixture.now);
        }
        assert_eq!(fixture.report(2, stored_account(0, 900)).limit, 900);
    }

    #[test]
    fn share_bounds_all_sessions_of_a_credential_but_not_their_uploads() {
        let mut fixture = Fixture::new(SpaceLimit::Storage, 1000);
        let idle = fixture.report_in_share(1, 500, stored_account(0, 0));
        assert_eq!(idle.limit, 250);
        let busy = fixture.report_in_share(1, 500, stored_account(250, 500));
        assert_eq!(busy.limit, 500);
        let waiting = fixture.report_in_share(2, 500, stored_account(u64::MAX, 1));
        assert_eq!((waiting.limit, may_retry(waiting)), (0, Some(true)));
        assert_eq!(fixture.report(3, stored_account(0, 500)).limit, 500);
        fixture.ledger.end_session(SessionId(3));

        let uploaded = SpaceAccount {
            consumed: 500,
            ..stored_account(0, 0)
        };
        fixture.report_in_share(1, 500, uploaded);
        fixture.now += 8 * SECOND;
        fixture.free.amount = 500;
        let granted = fixture.report_in_share(2, 250, stored_account(0, 250));
        assert_eq!(granted.limit, 250);
    }

    #[test]
    fn unmeasured_storage_is_granted_without_slack() {
        let mut fixture = Fixture::new(SpaceLimit::Storage, u64::MAX);
        let decision = fixture.report(1, stored_account(0, 5000));
        // Scarce space would make writes fail if the leader became unreachable too.
        assert_eq!((decision.limit, decision.is_scarce), (5000, false));
        assert_eq!(fixture.report(1, stored_account(5000, 0)).limit, 0);
    }

    #[test]
    fn grant_from_an_outage_of_the_storage_nodes_does_not_outlast_it() {
        let mut fixture = Fixture::new(SpaceLimit::Storage, u64::MAX);
        let granted = fixture.report_in_share(1, u64::MAX, stored_account(0, 5000));
        assert!(granted.limit >= 5000);
        fixture.free.amount = 1000;
        fixture.report_in_share(1, 500, stored_account(5000, 0));
        assert_eq!(fixture.report(2, stored_account(0, 500)).limit, 500);
    }

    #[test]
    fn new_leader_restores_grants_before_it_makes_new_ones() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        fixture.state = LedgerState::Recovering;
        assert_eq!(may_retry(fixture.report(2, account(0, 0, 500))), Some(true));
        assert_eq!(fixture.report(1, account(900, 900, 0)).limit, 900);
        fixture.state = LedgerState::Complete;
        assert_eq!(
            may_retry(fixture.report(2, account(0, 0, 500))),
            Some(false)
        );
    }

    #[test]
    fn report_examines_a_bounded_number_of_holders() {
        const HOLDERS: u64 = EXAMINED_HOLDERS_MAX as u64 / 2;
        let mut fixture = Fixture::new(QUOTA, HOLDERS);
        for session in 1..=HOLDERS {
            // Any slack would leave nothing for the last sessions.
            let starved = Shortage {
                limit: QUOTA,
                may_retry: true,
                holder: None,
            };
            fixture.ledger.starve(starved, fixture.now);
            assert_eq!(fixture.report(session, account(0, 0, 1)).limit, 1);
        }
        let accounts = [2, 3, 4, 5].map(|subvolume| SpaceAccount {
            subvolume,
            ..account(0, 0, 1)
        });
        let listed = BTreeSet::from(accounts.map(|account| account.pool()));
        let Fixture {
            mut ledger,
            free,
            state,
            now,
        } = fixture;
        assert!(ledger.begin_report(SessionId(0), 1, &listed, now));
        let outcomes = accounts
            .map(|account| may_retry(ledger.grant(SessionId(0), &account, &[free], state, now)));
        assert_eq!(outcomes, [false, false, true, true].map(Some));
    }

    #[test]
    fn overtaken_report_is_ignored() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        fixture.report(1, account(0, 0, 1000));
        let none = BTreeSet::new();
        assert!(
            !fixture
                .ledger
                .begin_report(SessionId(1), 0, &none, fixture.now)
        );
        assert!(fixture.ledger.has_holders(QUOTA));
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "`promised` must equal the grants plus the growth in progress")]
    fn grant_that_leaks_into_the_totals_is_detected() {
        let mut fixture = Fixture::new(QUOTA, 1000);
        fixture.report(1, account(0, 0, 100));
        fixture.ledger.sessions.clear();
        fixture.report(2, account(0, 0, 100));
    }
}
