//! The client's side of space grants: the cluster space and quota that the leader has promised to
//! this client in advance. `docs/adr/0041-space-grants.md` describes the design.
//!
//! The client has one account for each *pool*, which is one kind of space in one subvolume. The
//! unused part of a grant is called *slack*.
//!
//! Before the client accepts a change, it takes a [`SpaceCharge`] from the grant, which needs no
//! request. The charge ends in one of two ways. An upload or a commit *consumes* it, and the grant
//! shrinks by the same amount. If the change is discarded, dropping the charge returns its amount
//! to the grant.
//!
//! Each session renewal reports all accounts, and its response replaces their grants. Charges
//! outlive a session, so the next session asks for enough space to cover them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_os::clock::boot_now_ns;
use dfs_proto::{space::SpacePool, status::RpcError, v1};
use dfs_types::SubvolumeId;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// Time without a charge after which a grant of scarce space is given up.
const SCARCE_IDLE_TIME: Duration = Duration::from_secs(2);

/// Time without a charge after which any grant is given up.
const IDLE_TIME: Duration = Duration::from_secs(300);

/// The grant for one pool, and its use. Amounts are in the pool's unit: bytes or inodes.
#[derive(Debug)]
struct Account {
    /// The size of the grant. It is less than `used` if the leader cannot cover all charges.
    granted: u64,
    /// The sum of the charges.
    used: u64,
    /// What has been consumed since the last report that got a response.
    consumed: u64,
    /// When less than this is left of the grant, the client requests more in the background.
    low_mark: u64,
    /// The smallest amount that an operation is waiting for, and the latest time at which a waiting
    /// operation began to wait. The next report sends and clears it.
    wanted: Option<(u64, Instant)>,
    refusal: Option<Refusal>,
    is_scarce: bool,
    /// Whether `granted` is a guess that was made during an outage, and not the leader's promise.
    is_assumed: bool,
    /// Whether the leader may have a grant on record, which only a report can end.
    is_reported: bool,
    active_at: Instant,
}

impl Account {
    fn new(now: Instant) -> Self {
        Self {
            granted: 0,
            used: 0,
            consumed: 0,
            low_mark: 0,
            wanted: None,
            refusal: None,
            is_scarce: false,
            is_assumed: false,
            is_reported: false,
            active_at: now,
        }
    }

    fn fits(&self, amount: u64) -> bool {
        amount <= self.granted.saturating_sub(self.used)
    }

    /// Returns whether the leader has set aside the space for all charges.
    fn is_covered(&self) -> bool {
        !self.is_assumed && self.used <= self.granted
    }

    fn is_idle_for(&self, time: Duration, now: Instant) -> bool {
        self.used == 0
            && self.consumed == 0
            && self.wanted.is_none()
            && now.saturating_duration_since(self.active_at) >= time
    }

    /// Applies the leader's response to the report `reported`. Returns whether the grant had slack
    /// before and has none now.
    fn update(&mut self, reported: &v1::SpaceAccount, grant: v1::SpaceGrant) -> bool {
        let had_slack = self.fits(1);
        let was_unchanged = self.consumed == reported.consumed && self.used >= reported.used;
        self.consumed -= reported.consumed;
        self.granted = grant.limit.saturating_sub(self.consumed);
        self.low_mark = grant
            .limit
            .saturating_sub(reported.used.saturating_add(reported.wanted))
            / 2;
        self.is_scarce = grant.is_scarce;
        self.is_assumed = false;
        // Ignore a refusal if a charge has ended since the report. The leader may have counted that
        // space twice, as usage and as a charge, so the request might fit now.
        self.refusal = grant
            .shortage
            .filter(|_| was_unchanged)
            .map(|detail| Refusal {
                amount: reported.wanted,
                error: detail.into(),
                may_retry: grant.may_retry,
            });
        had_slack && !self.fits(1)
    }
}

#[derive(Debug)]
struct Refusal {
    amount: u64,
    error: RpcError,
    may_retry: bool,
}

#[derive(Debug, Default)]
struct GrantsState {
    accounts: BTreeMap<SpacePool, Account>,
    /// The number of [`GrantKeeper`]s of each subvolume that has any.
    keepers: BTreeMap<SubvolumeId, usize>,
    /// The number of reports that have been made.
    reports: u64,
    /// The number of the last report that got a response.
    answered: u64,
    /// The responses to the reports up to this number are ignored, because they predate
    /// [`SpaceGrants::revoke`].
    revoked: u64,
}

impl GrantsState {
    /// Makes the next report ask for grants in all pools of `subvolume`. A new file needs all of
    /// them, one after the other, and should not have to wait for a separate response for each.
    fn open(&mut self, subvolume: SubvolumeId, now: Instant) {
        for pool in SpacePool::all_of(subvolume) {
            let account = self.accounts.entry(pool);
            account.or_insert_with(|| Account::new(now)).active_at = now;
        }
    }
}

/// Returns the pools that a write in `subvolume` draws on.
fn data_pools(subvolume: SubvolumeId) -> impl Iterator<Item = SpacePool> {
    SpacePool::all_of(subvolume).filter(|pool| pool.kind != v1::SpaceKind::Inodes)
}

/// Makes the client keep its space grants in one subvolume, until it is dropped.
///
/// A client normally gives up an idle grant of scarce space, and cannot get it back while the
/// leader is unreachable. A job that writes a line now and then would therefore fail during an
/// outage, even if its quota is almost unused. The leader can still take back the unused part of a
/// kept grant whenever another client waits for space.
#[derive(Debug)]
pub struct GrantKeeper {
    grants: Arc<SpaceGrants>,
    subvolume: SubvolumeId,
}

impl Drop for GrantKeeper {
    fn drop(&mut self) {
        let keepers = &mut self.grants.state.lock().keepers;
        if let Some(count) = keepers.get_mut(&self.subvolume) {
            *count -= 1;
            if *count == 0 {
                keepers.remove(&self.subvolume);
            }
        }
    }
}

/// A report that is being sent.
pub(crate) struct SpaceReport {
    number: u64,
    wire: v1::SpaceReport,
}

impl SpaceReport {
    pub(crate) fn to_wire(&self) -> v1::SpaceReport {
        self.wire.clone()
    }
}

/// A request for more than the grant has left.
pub(crate) struct GrantRequest {
    pool: SpacePool,
    amount: u64,
    /// The number of the report that carries it.
    report: u64,
}

/// The state of a [`GrantRequest`].
pub(crate) enum GrantOutcome {
    Granted(SpaceCharge),
    Refused {
        error: RpcError,
        /// See [`v1::SpaceGrant::may_retry`].
        may_retry: bool,
    },
    /// The request must be repeated: the response was about a smaller request, or the account has
    /// changed since.
    Outdated,
    Unanswered,
}

/// The accounts of one client.
#[derive(Debug, Default)]
pub(crate) struct SpaceGrants {
    state: Mutex<GrantsState>,
    report_needed: Notify,
}

impl SpaceGrants {
    /// Takes `amount` from the grant for `pool`, unless too little is left.
    pub(crate) fn try_charge(
        self: &Arc<Self>,
        pool: SpacePool,
        amount: u64,
    ) -> Option<SpaceCharge> {
        if amount == 0 || !pool.is_limited() {
            return Some(SpaceCharge::default());
        }
        let mut state = self.state.lock();
        let account = state.accounts.get_mut(&pool)?;
        if !account.fits(amount) {
            return None;
        }
        account.used += amount;
        account.active_at = Instant::now();
        if !account.fits(account.low_mark) {
            account.low_mark = 0;
            self.report_needed.notify_one();
        }
        let source = Some((Arc::clone(self), pool));
        Some(SpaceCharge { source, amount })
    }

    /// Like [`Self::try_charge`], for a change that is accepted whether or not it fits.
    ///
    /// The leader lets the commit of such a change use the session's grant. Without a charge, the
    /// client would not know that the grant no longer [covers](Self::covers) its other files. It
    /// would add one of those files to the write-behind log, which would then stall for lack of
    /// space and hold up all later changes of the client.
    pub(crate) fn overdraw(self: &Arc<Self>, pool: SpacePool, amount: u64) -> SpaceCharge {
        if amount == 0 || !pool.is_limited() {
            return SpaceCharge::default();
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        let account = state.accounts.entry(pool);
        let account = account.or_insert_with(|| Account::new(now));
        account.used += amount;
        account.active_at = now;
        let source = Some((Arc::clone(self), pool));
        SpaceCharge { source, amount }
    }

    /// Asks in the background for grants in `subvolume`.
    pub(crate) fn prefetch(&self, subvolume: SubvolumeId) {
        self.state.lock().open(subvolume, Instant::now());
        self.report_needed.notify_one();
    }

    /// Keeps the grants for data in `subvolume` from being given up as idle.
    pub(crate) fn keep(self: &Arc<Self>, subvolume: SubvolumeId) -> GrantKeeper {
        let mut state = self.state.lock();
        *state.keepers.entry(subvolume).or_default() += 1;
        let is_given_up = data_pools(subvolume)
            .filter_map(|pool| state.accounts.get(&pool))
            .any(|account| account.is_scarce && !account.is_reported);
        if is_given_up {
            self.report_needed.notify_one();
        }
        GrantKeeper {
            grants: Arc::clone(self),
            subvolume,
        }
    }

    /// Like [`Self::try_charge`], for a change that goes into the write-behind log. A grant from
    /// [`Self::assume_grant`] is not enough: if the quota turned out to be full, the log would
    /// stall and hold up all later changes of the client.
    pub(crate) fn try_charge_for_log(
        self: &Arc<Self>,
        pool: SpacePool,
        amount: u64,
    ) -> Option<SpaceCharge> {
        let charge = self.try_charge(pool, amount)?;
        let is_covered = self
            .state
            .lock()
            .accounts
            .get(&pool)
            .is_none_or(Account::is_covered);
        is_covered.then_some(charge)
    }

    /// Returns whether the leader has granted the space for all charges in `subvolume`.
    pub(crate) fn covers(&self, subvolume: SubvolumeId) -> bool {
        let state = self.state.lock();
        SpacePool::all_of(subvolume)
            .filter_map(|pool| state.accounts.get(&pool))
            .all(Account::is_covered)
    }

    /// Returns whether a write of `bytes` in `subvolume` would have to ask for scarce space.
    pub(crate) fn may_refuse(&self, subvolume: SubvolumeId, bytes: u64) -> bool {
        let state = self.state.lock();
        data_pools(subvolume)
            .filter_map(|pool| state.accounts.get(&pool))
            .any(|account| account.is_scarce && !account.fits(bytes))
    }

    /// Makes the next report ask for `amount`, for an operation that began to wait at `since`.
    pub(crate) fn request(&self, pool: SpacePool, amount: u64, since: Instant) -> GrantRequest {
        let mut state = self.state.lock();
        state.open(pool.subvolume, Instant::now());
        if let Some(account) = state.accounts.get_mut(&pool) {
            // Ask for the smallest amount that an operation waits for, because the leader grants a
            // request in full or not at all. If it granted parts, two clients could each hold half
            // of the space for a write, and both would fail.
            let wanted = account.wanted.get_or_insert((amount, since));
            *wanted = (wanted.0.min(amount), wanted.1.max(since));
        }
        GrantRequest {
            pool,
            amount,
            report: state.reports + 1,
        }
    }

    pub(crate) fn is_answered(&self, request: &GrantRequest) -> bool {
        let state = self.state.lock();
        let account = state.accounts.get(&request.pool);
        state.answered >= request.report
            || account.is_some_and(|account| account.fits(request.amount))
    }

    pub(crate) fn outcome(self: &Arc<Self>, request: &GrantRequest) -> GrantOutcome {
        if let Some(charge) = self.try_charge(request.pool, request.amount) {
            return GrantOutcome::Granted(charge);
        }
        let state = self.state.lock();
        if state.answered < request.report {
            return GrantOutcome::Unanswered;
        }
        let account = state.accounts.get(&request.pool);
        match account.and_then(|account| account.refusal.as_ref()) {
            Some(refusal) if refusal.amount <= request.amount => GrantOutcome::Refused {
                error: refusal.error.clone(),
                may_retry: refusal.may_retry,
            },
            Some(_) | None => GrantOutcome::Outdated,
        }
    }

    /// Acts as if the leader had granted `request`, so that writes can continue during an outage.
    /// Returns false if the space is known to be scarce, in which case the request stays ungranted.
    /// The next response from the leader corrects the grants.
    pub(crate) fn assume_grant(&self, request: &GrantRequest) -> bool {
        let mut state = self.state.lock();
        let mut is_assumed = false;
        for pool in SpacePool::all_of(request.pool.subvolume) {
            let account = state.accounts.get_mut(&pool);
            if let Some(account) = account.filter(|account| !account.is_scarce) {
                let wanted = if pool == request.pool {
                    request.amount
                } else {
                    0
                };
                let assumed = account.used + wanted + pool.slack_max();
                account.granted = account.granted.max(assumed);
                account.is_assumed = true;
                is_assumed |= pool == request.pool;
            }
        }
        is_assumed
    }

    /// Gives up all grants, because a quota has changed or the session has expired, and asks for
    /// new ones.
    pub(crate) fn revoke(&self) {
        let mut state = self.state.lock();
        state.revoked = state.reports;
        for account in state.accounts.values_mut() {
            account.granted = 0;
        }
        if !state.accounts.is_empty() {
            self.report_needed.notify_one();
        }
    }

    /// Completes when a report should be sent without delay.
    pub(crate) async fn report_needed(&self) {
        self.report_needed.notified().await;
    }

    /// Returns whether the leader has granted space that other clients may soon wait for.
    pub(crate) fn holds_scarce_space(&self) -> bool {
        let state = self.state.lock();
        let mut accounts = state.accounts.values();
        accounts.any(|account| account.is_scarce && account.is_reported)
    }

    /// Gives up the idle grants, and builds the report on the remaining ones. Only one report may
    /// be in flight.
    pub(crate) fn report(&self) -> SpaceReport {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.reports += 1;
        let GrantsState {
            accounts, keepers, ..
        } = &mut *state;
        for pool in keepers.keys().copied().flat_map(data_pools) {
            if let Some(account) = accounts.get_mut(&pool) {
                account.active_at = now;
            }
        }
        state
            .accounts
            .retain(|_, account| !account.is_idle_for(IDLE_TIME, now));
        let accounts = state.accounts.iter_mut().filter_map(|(pool, account)| {
            account.is_reported =
                !(account.is_scarce && account.is_idle_for(SCARCE_IDLE_TIME, now));
            if !account.is_reported {
                account.granted = 0;
                return None;
            }
            let (wanted, since) = account.wanted.take().unwrap_or((0, now));
            let waited = now.saturating_duration_since(since);
            Some(v1::SpaceAccount {
                kind: pool.kind.into(),
                subvolume: pool.subvolume.0,
                held: account.granted.max(account.used),
                used: account.used,
                consumed: account.consumed,
                wanted,
                waited_ms: u32::try_from(waited.as_millis()).unwrap_or(u32::MAX),
            })
        });
        let wire = v1::SpaceReport {
            // Use the boot clock as the serial number. Unlike a counter, it keeps increasing when
            // another process takes over the session.
            serial: boot_now_ns(),
            accounts: accounts.collect(),
        };
        let number = state.reports;
        SpaceReport { number, wire }
    }

    /// Applies the response to `report`.
    pub(crate) fn apply(&self, report: &SpaceReport, grants: Vec<v1::SpaceGrant>) {
        let mut state = self.state.lock();
        if report.number <= state.revoked {
            return;
        }
        state.answered = report.number;
        let mut grants = grants.into_iter();
        for reported in &report.wire.accounts {
            // A leader of release 0.2.0 grants nothing, and checks space only at the upload and
            // commit.
            let grant = grants.next().unwrap_or_else(|| v1::SpaceGrant {
                limit: reported.used + reported.wanted + reported.pool().slack_max(),
                ..v1::SpaceGrant::default()
            });
            let account = state.accounts.get_mut(&reported.pool());
            if account.is_some_and(|account| account.update(reported, grant)) {
                // The leader has taken the slack back. It gives that space to another client only
                // after a report shows that this client has stopped using it, so report again at
                // once.
                self.report_needed.notify_one();
            }
        }
    }

    fn end_charge(&self, pool: SpacePool, amount: u64, consumed: u64) {
        if let Some(account) = self.state.lock().accounts.get_mut(&pool) {
            account.used -= amount;
            account.consumed += consumed;
            account.granted = account.granted.saturating_sub(consumed);
        }
    }
}

/// A part of a grant that is set aside for changes that the client has accepted. The default is
/// empty.
#[derive(Debug, Default)]
pub(crate) struct SpaceCharge {
    source: Option<(Arc<SpaceGrants>, SpacePool)>,
    amount: u64,
}

impl SpaceCharge {
    pub(crate) fn amount(&self) -> u64 {
        self.amount
    }

    /// Adds `other` to this charge. If `other` is from another pool, because the directory of a
    /// file has become a subvolume, it replaces this charge instead.
    pub(crate) fn merge(&mut self, mut other: Self) {
        let pool_of = |charge: &Self| charge.source.as_ref().map(|(_, pool)| *pool);
        if pool_of(self) == pool_of(&other) {
            self.amount += std::mem::take(&mut other.amount);
        } else if other.amount > 0 {
            *self = other;
        }
    }

    /// Records that up to `amount` of the charge has been stored or committed.
    pub(crate) fn consume(&mut self, amount: u64) {
        let amount = amount.min(self.amount);
        self.end(amount, amount);
    }

    /// Like [`Self::consume`], for the whole charge.
    pub(crate) fn consume_all(&mut self) {
        self.consume(self.amount);
    }

    /// Shrinks the charge to at most `amount`, and returns the excess to the grant.
    pub(crate) fn shrink_to(&mut self, amount: u64) {
        self.end(self.amount.saturating_sub(amount), 0);
    }

    fn end(&mut self, amount: u64, consumed: u64) {
        if let Some((grants, pool)) = self.source.as_ref().filter(|_| amount > 0) {
            self.amount -= amount;
            grants.end_charge(*pool, amount, consumed);
        }
    }
}

impl Drop for SpaceCharge {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_does_not_cover_a_file_whose_space_an_overdraft_has_used() {
        let subvolume = SubvolumeId(1);
        let kind = v1::SpaceKind::Bytes;
        let pool = SpacePool { kind, subvolume };
        let grants = Arc::new(SpaceGrants::default());
        grants.prefetch(subvolume);
        let report = grants.report();
        let grant = v1::SpaceGrant {
            limit: 1000,
            ..v1::SpaceGrant::default()
        };
        grants.apply(&report, vec![grant; report.wire.accounts.len()]);
        let _file = grants.try_charge(pool, 800).unwrap();

        let discarded = grants.overdraw(pool, 500);
        assert!(!grants.covers(subvolume));
        drop(discarded);
        assert!(grants.covers(subvolume));

        grants.overdraw(pool, 500).consume_all();
        assert!(!grants.covers(subvolume));
    }

    #[test]
    fn assumed_grant_allows_a_write_but_no_logged_change() {
        let subvolume = SubvolumeId(1);
        let [bytes, inodes] =
            [v1::SpaceKind::Bytes, v1::SpaceKind::Inodes].map(|kind| SpacePool { kind, subvolume });
        let grants = Arc::new(SpaceGrants::default());
        let request = grants.request(bytes, 800, Instant::now());
        assert!(grants.assume_grant(&request));
        let _file = grants.try_charge(bytes, 800).unwrap();
        assert!(!grants.covers(subvolume));
        assert!(grants.try_charge_for_log(inodes, 1).is_none());

        let report = grants.report();
        let grant = v1::SpaceGrant {
            limit: 1000,
            ..v1::SpaceGrant::default()
        };
        grants.apply(&report, vec![grant; report.wire.accounts.len()]);
        assert!(grants.covers(subvolume));
        assert!(grants.try_charge_for_log(inodes, 1).is_some());
    }
}
