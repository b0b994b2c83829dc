//! Space grants: promises of cluster space and of quota, which a client obtains before it accepts a
//! write. They are modeled on Lustre's grants.
//!
//! A client uploads and commits data after `write()` has returned, and with write-behind even after
//! `close()`. Hardly any program would notice an error at that point. A session therefore reports
//! with each renewal how much space it uses and wants, and gets a limit in return. The limit
//! includes some headroom beyond that, called *slack*, so that further writes need no request. The
//! slack shrinks with the free space, and is taken back when another session is waiting for space.
//!
//! Grants are not replicated. A new leader learns them from the reports, and they end with their
//! session. [`ledger`] has the rules; this module measures the free space and builds the error
//! messages.

mod ledger;

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use dfs_fsm::{MetaState, Subvolume, TRANSIENT_BYTES_MIN};
use dfs_proto::{
    space::SpacePool,
    status::RpcError,
    v1::{self, SpaceKind},
};
use dfs_types::{
    CredentialId, SessionId, SubvolumeId, commit::LOGGED_METADATA_BYTES_MAX, node::NodeState,
    subvolume::Usage,
};
use parking_lot::Mutex;

use self::ledger::{FreeSpace, GrantDecision, LedgerState, SpaceLedger};
pub(crate) use self::ledger::{GrowthSource, Shortage, SpaceLimit};
use super::reservations::ReservationManager;
use crate::leader::{
    LeaderError,
    chunks::placement::{ChunkAllocator, candidate::Candidate},
    term::LeaderTerm,
};

/// Maximum number of ledger entries over all sessions of a restricted credential. A grant has one
/// for each limit that applies to it, and an entry takes about 150 bytes.
const LEDGER_ENTRIES_MAX: usize = 1 << 16;

/// A session's report on its space, together with the limits of its credential. The report has one
/// account for each *pool*, which is one kind of space in one subvolume.
pub(crate) struct SpaceRequest {
    pub(crate) serial: u64,
    pub(crate) accounts: Vec<v1::SpaceAccount>,
    /// The pools of `accounts` that the credential may draw on. No space is set aside for the other
    /// pools.
    pub(crate) permitted: BTreeSet<SpacePool>,
    /// The pools that the credential may draw on only if the session has a writable file open in
    /// their subvolume.
    pub(crate) conditional: Vec<SpacePool>,
    /// The credential and its limit on uncommitted uploads in bytes, if it has one.
    pub(crate) upload_limit: Option<(CredentialId, u64)>,
}

/// What a mutation adds under one limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LimitGrowth {
    pub(crate) limit: SpaceLimit,
    /// In the unit of the limit.
    pub(crate) amount: u64,
    /// All parts of one mutation that draw on a grant must name the same session.
    pub(crate) source: GrowthSource,
}

/// The space grants of all sessions.
pub(crate) struct SpaceManager {
    term: Arc<LeaderTerm>,
    reservations: Arc<ReservationManager>,
    placement: Arc<ChunkAllocator>,
    /// The usage of a quota must be read under this lock. Otherwise, after the read, another
    /// session could commit a file and report that its grant has shrunk. The file would then count
    /// neither as usage nor as grant.
    ledger: Mutex<SpaceLedger>,
}

impl SpaceManager {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        reservations: &Arc<ReservationManager>,
        placement: &Arc<ChunkAllocator>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            reservations: Arc::clone(reservations),
            placement: Arc::clone(placement),
            ledger: Mutex::new(SpaceLedger::new(term.settings())),
        }
    }

    /// Replaces the grants of `session`, and returns one for each account.
    pub(crate) fn renew(&self, session: SessionId, request: &SpaceRequest) -> Vec<v1::SpaceGrant> {
        // The ledger is incomplete for as long as the reservations are. The sessions that create
        // files report to a new leader at once, and the same renewal carries their reservations and
        // their grants.
        let state = if self.reservations.is_recovering() {
            LedgerState::Recovering
        } else {
            LedgerState::Complete
        };
        let nodes = if request.accounts.is_empty() {
            Vec::new()
        } else {
            self.placement.candidates(&self.term.snapshot())
        };

        let mut ledger = self.ledger.lock();
        let metadata = self.term.snapshot();
        let now = Instant::now();
        let mut undecided = recordable_pools(&ledger, &metadata, session, &request.permitted);
        if !ledger.begin_report(session, request.serial, &undecided, now) {
            // A later report has overtaken this one, so the client no longer waits for this
            // response.
            return Vec::new();
        }
        let restricted = metadata.cluster().sessions().restricted_credential(session);
        let decisions = request.accounts.iter().map(|account| {
            let pool = account.pool();
            if !undecided.remove(&pool) {
                // The ledger does not track this pool, for example because an open file's subvolume
                // was removed. The upload and the commit are then checked like those of a client
                // without grants, so let the client proceed. An idle client gets nothing, so that
                // it asks again at its first write, when it may get a real grant.
                let limit = match account.used.saturating_add(account.wanted) {
                    0 => 0,
                    asked => asked.saturating_add(pool.slack_max()),
                };
                return GrantDecision {
                    limit,
                    is_scarce: false,
                    shortage: None,
                };
            }
            let mut free = self.free_space(&metadata, &nodes, pool);
            let storage = free.iter().find(|free| free.limit == SpaceLimit::Storage);
            if let Some((storage, credential)) = storage.copied().zip(restricted) {
                free.push(FreeSpace {
                    limit: SpaceLimit::StorageShare(credential.id),
                    amount: storage_share(storage.amount),
                });
            }
            if let (SpaceKind::Storage, Some((id, amount))) = (pool.kind, request.upload_limit) {
                let limit = SpaceLimit::Uploads(id);
                free.push(FreeSpace { limit, amount });
            }
            ledger.grant(session, account, &free, state, now)
        });
        let decisions: Vec<_> = decisions.collect();
        drop(ledger);

        // A suspect node with free space may be back in a moment.
        let may_get_space = || {
            let reserve_bytes = self.term.settings().reserve_bytes;
            let chunk_bytes = u64::from(metadata.cluster().settings().chunk_size);
            let may_return = |node: &Candidate| {
                node.state == NodeState::Suspect && node.has_space(chunk_bytes, reserve_bytes)
            };
            nodes.iter().any(may_return) || self.placement.expects_free_space(&metadata)
        };
        let grants = decisions.into_iter().map(|decision| {
            let shortage = decision.shortage;
            let may_retry = shortage.is_some_and(|shortage| {
                shortage.may_retry || (shortage.limit == SpaceLimit::Storage && may_get_space())
            });
            shortage.inspect(|shortage| {
                tracing::debug!(%session, limit = ?shortage.limit, may_retry, "cannot grant space");
            });
            v1::SpaceGrant {
                limit: decision.limit,
                is_scarce: decision.is_scarce,
                shortage: shortage.map(|shortage| explain(&metadata, shortage).into()),
                may_retry,
            }
        });
        grants.collect()
    }

    fn free_space(
        &self,
        metadata: &MetaState,
        nodes: &[Candidate],
        pool: SpacePool,
    ) -> Vec<FreeSpace> {
        let limits_of: fn(SubvolumeId) -> Vec<SpaceLimit> = match pool.kind {
            SpaceKind::Storage => {
                return vec![FreeSpace {
                    limit: SpaceLimit::Storage,
                    amount: self.placement.grantable(metadata, nodes, pool.subvolume),
                }];
            }
            SpaceKind::Bytes => |id| vec![SpaceLimit::Bytes(id)],
            SpaceKind::Inodes => |id| vec![SpaceLimit::Inodes(id), SpaceLimit::Metadata(id)],
        };
        // Include the enclosing subvolumes without a quota, so that the grant counts as soon as one
        // is set.
        let lineage = metadata.namespace().subvolumes().lineage(pool.subvolume);
        lineage
            .flat_map(|subvolume| limits_of(subvolume.id))
            .map(|limit| free_quota(metadata, limit))
            .collect()
    }

    /// Returns whether the write-behind changes of `session` in `subvolume` will find enough space.
    /// A client that reports on its grants ensures this itself. A client of release 0.2.0 has no
    /// grants, so it is only allowed to write behind while space is plentiful.
    pub(super) fn covers_log(&self, session: SessionId, subvolume: SubvolumeId) -> bool {
        let mut ledger = self.ledger.lock();
        if ledger.has_reported(session) {
            return true;
        }
        let metadata = self.term.snapshot();
        let nodes = self.placement.candidates(&metadata);
        SpacePool::all_of(subvolume).all(|pool| {
            let free = self.free_space(&metadata, &nodes, pool);
            ledger.is_roomy(pool, &free, Instant::now())
        })
    }

    /// Returns whether a session has a grant that counts against the quota of `subvolume`.
    pub(crate) fn has_grants_in(&self, subvolume: SubvolumeId) -> bool {
        let ledger = self.ledger.lock();
        ledger.has_holders(SpaceLimit::Bytes(subvolume))
            || ledger.has_holders(SpaceLimit::Inodes(subvolume))
    }

    /// Admits a mutation that adds `growth`. `since` is the time at which the mutation began to
    /// wait for space. No session is granted that space until the result is dropped.
    ///
    /// # Errors
    /// The growth exceeds a quota, or needs space that is granted.
    pub(crate) fn admit(
        &self,
        growth: &[LimitGrowth],
        since: Instant,
    ) -> Result<GrowthGuard<'_>, Shortage> {
        let mut ledger = self.ledger.lock();
        self.begin_growth(&mut ledger, growth)
            .map_err(|(source, free, amount)| {
                let now = Instant::now();
                let shortage = ledger.shortage(free, amount, source.owner(), since, now);
                ledger.starve(shortage, now);
                shortage
            })
    }

    /// Like [`Self::admit`], for an upper bound of the growth. The real growth may still fit, so a
    /// failure does not make other sessions return their slack.
    pub(crate) fn try_admit(&self, growth_max: &[LimitGrowth]) -> Option<GrowthGuard<'_>> {
        self.begin_growth(&mut self.ledger.lock(), growth_max).ok()
    }

    fn begin_growth(
        &self,
        ledger: &mut SpaceLedger,
        growth: &[LimitGrowth],
    ) -> Result<GrowthGuard<'_>, (GrowthSource, FreeSpace, u64)> {
        let (unpromised, granted): (Vec<LimitGrowth>, Vec<LimitGrowth>) = growth
            .iter()
            .copied()
            .partition(|part| part.source == GrowthSource::Unpromised);
        let mut uncovered = Vec::new();
        // Draw on the grant last. If the other part does not fit, what was spent of the grant could
        // not be rolled back.
        for parts in [unpromised, granted] {
            let Some(source) = parts.first().map(|part| part.source) else {
                continue;
            };
            let amounts: Vec<_> = self.term.read_local(|metadata| {
                parts
                    .iter()
                    .map(|part| (free_quota(metadata, part.limit), part.amount))
                    .filter(|(free, amount)| *amount > 0 && free.amount < u64::MAX)
                    .collect()
            });
            match ledger.begin_growth(source, &amounts, Instant::now()) {
                Ok(added) => uncovered.extend(added),
                Err((free, amount)) => {
                    ledger.end_growth(&uncovered);
                    return Err((source, free, amount));
                }
            }
        }
        Ok(GrowthGuard {
            manager: self,
            uncovered,
        })
    }

    /// Frees the grants of a session that was removed from the metadata.
    pub(crate) fn closed(&self, session: SessionId) {
        self.ledger.lock().end_session(session);
    }

    /// Frees the grants of the sessions that have ended.
    pub(crate) fn drop_ended_sessions(&self) {
        let mut ledger = self.ledger.lock();
        self.term.read_local(|metadata| {
            let exists = |id| metadata.cluster().session(id).is_some();
            ledger.retain(exists, Instant::now());
        });
    }
}

/// Keeps the space that one mutation is about to use from being granted to a session, until the
/// guard is dropped.
pub(crate) struct GrowthGuard<'a> {
    manager: &'a SpaceManager,
    uncovered: Vec<(SpaceLimit, u64)>,
}

impl Drop for GrowthGuard<'_> {
    fn drop(&mut self) {
        self.manager.ledger.lock().end_growth(&self.uncovered);
    }
}

/// Returns as many of `pools` as the credential of `session` may have in the ledger under
/// [`LEDGER_ENTRIES_MAX`].
fn recordable_pools(
    ledger: &SpaceLedger,
    metadata: &MetaState,
    session: SessionId,
    pools: &BTreeSet<SpacePool>,
) -> BTreeSet<SpacePool> {
    let sessions = metadata.cluster().sessions();
    let credential = sessions.restricted_credential(session);
    let Some(credential) = credential.filter(|_| !pools.is_empty()) else {
        return pools.clone();
    };
    let others = sessions
        .of_credential(credential.id)
        .filter(|other| *other != session);
    let mut entries: usize = others.map(|other| ledger.entry_count(other)).sum();
    let fitting = pools.iter().copied().take_while(|pool| {
        // A quota pool has at most two limits for each enclosing subvolume. A storage pool has at
        // most three limits in all.
        let depth = metadata
            .namespace()
            .subvolumes()
            .lineage(pool.subvolume)
            .count();
        entries += (2 * depth).max(3);
        entries <= LEDGER_ENTRIES_MAX
    });
    fitting.collect()
}

/// Returns how much of the cluster's `free_bytes` may be granted to one restricted credential at a
/// time: half, but at least a fixed minimum. Without the minimum, the credential would have to fill
/// the last part of the cluster in ever smaller halves.
fn storage_share(free_bytes: u64) -> u64 {
    match free_bytes {
        u64::MAX => u64::MAX,
        bytes => (bytes / 2).max(TRANSIENT_BYTES_MIN),
    }
}

fn free_quota(metadata: &MetaState, limit: SpaceLimit) -> FreeSpace {
    let namespace = metadata.namespace();
    let amount = match limit {
        SpaceLimit::Bytes(id) => namespace.subvolume(id).and_then(free_bytes),
        SpaceLimit::Inodes(id) => namespace.subvolume(id).and_then(free_inodes),
        SpaceLimit::Metadata(id) => namespace.subvolume(id).and_then(free_metadata),
        SpaceLimit::Storage | SpaceLimit::Uploads(_) | SpaceLimit::StorageShare(_) => None,
    };
    FreeSpace {
        limit,
        amount: amount.unwrap_or(u64::MAX),
    }
}

fn free_bytes(subvolume: &Subvolume) -> Option<u64> {
    Some(subvolume.quota.bytes?.saturating_sub(subvolume.usage.bytes))
}

fn free_inodes(subvolume: &Subvolume) -> Option<u64> {
    Some(
        subvolume
            .quota
            .inodes?
            .saturating_sub(subvolume.usage.inodes),
    )
}

fn free_metadata(subvolume: &Subvolume) -> Option<u64> {
    let bytes = subvolume
        .metadata_limit()?
        .saturating_sub(subvolume.metadata_bytes);
    Some(bytes / LOGGED_METADATA_BYTES_MAX)
}

/// Returns the error for a request that does not fit.
pub(crate) fn explain(metadata: &MetaState, shortage: Shortage) -> RpcError {
    let mut error = limit_error(metadata, shortage.limit);
    // Neither `df` nor the quota's usage shows grants, so without this hint the error would seem to
    // contradict them.
    if let Some(session) = shortage.holder {
        error.message = format!(
            "{}; session {session} has set space aside for files that it is writing, which \
             `dfsctl clients remove {session}` frees if its host is dead",
            error.message
        );
    }
    error
}

fn limit_error(metadata: &MetaState, limit: SpaceLimit) -> RpcError {
    let exceed = |id, bytes, inodes| {
        let added = Usage { bytes, inodes };
        metadata.namespace().check_quota(id, added).err()
    };
    let exceeded = match limit {
        SpaceLimit::Storage => return LeaderError::StorageExhausted.into(),
        SpaceLimit::Uploads(_) => return LeaderError::TooManyUploads.into(),
        SpaceLimit::StorageShare(_) => return LeaderError::StorageShareExhausted.into(),
        SpaceLimit::Bytes(id) => exceed(id, u64::MAX, 0),
        SpaceLimit::Inodes(id) => exceed(id, 0, u64::MAX),
        SpaceLimit::Metadata(id) => metadata
            .namespace()
            .check_metadata_limit(id, u64::MAX)
            .err(),
    };
    exceeded
        .map_or(LeaderError::QuotaContended, LeaderError::Rejected)
        .into()
}
