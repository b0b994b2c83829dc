//! Keeps room for what clients decide under exclusive leases.
//!
//! A change that a client has logged must not fail for lack of space. Instead of counting
//! reservations, the leader grants exclusive leases only while the quota and the cluster have room for
//! the full logs of all holders, and recalls them before that room is used up. A quota keeps room for
//! the holders in all subvolumes that it encloses.

use std::collections::{BTreeMap, BTreeSet};

use dfs_fsm::MetaState;
use dfs_lease::ExclusiveMode;
use dfs_proto::footprint::{Footprint, InodeUse};
use dfs_types::{
    SessionId, SubvolumeId,
    commit::{
        LOCAL_RESERVATIONS_MAX, LOGGED_BYTES_MAX, LOGGED_CHANGES_MAX, LOGGED_METADATA_BYTES_MAX,
    },
    subvolume::{Quota, Usage},
};
use parking_lot::Mutex;

use super::Leader;

/// Full logs for which each holder needs room. It refills its log while a batch is in flight, and learns
/// of a shortage only from the response.
const LOGS_PER_HOLDER: u64 = 2;

/// The growth of a mutation is counted up to this many bytes or inodes, so that the sums cannot overflow.
const GROWTH_MAX: u64 = 1 << 46;

/// What the mutations in progress may add to each subvolume with a quota.
#[derive(Default)]
pub(super) struct PendingGrowth(Mutex<BTreeMap<SubvolumeId, Usage>>);

impl PendingGrowth {
    fn of(&self, subvolume: SubvolumeId) -> Usage {
        self.0.lock().get(&subvolume).copied().unwrap_or_default()
    }

    fn update(
        &self,
        subvolumes: &BTreeSet<SubvolumeId>,
        growth: Usage,
        combine: fn(u64, u64) -> u64,
    ) {
        let mut pending = self.0.lock();
        for subvolume in subvolumes {
            let sum = pending.entry(*subvolume).or_default();
            sum.bytes = combine(sum.bytes, growth.bytes);
            sum.inodes = combine(sum.inodes, growth.inodes);
        }
        pending.retain(|_, sum| *sum != Usage::default());
    }
}

/// Counts the growth of one mutation until it is dropped.
pub(crate) struct GrowthGuard<'a> {
    pending: &'a PendingGrowth,
    subvolumes: BTreeSet<SubvolumeId>,
    growth: Usage,
}

impl Drop for GrowthGuard<'_> {
    fn drop(&mut self) {
        self.pending
            .update(&self.subvolumes, self.growth, u64::wrapping_sub);
    }
}

/// Returns the greatest mode in which `session` may have a directory of `subvolume`.
pub(crate) fn grantable_mode(
    leader: &Leader,
    session: SessionId,
    subvolume: SubvolumeId,
) -> Option<ExclusiveMode> {
    let metadata = &leader.term.snapshot();
    let writes_behind = metadata.cluster().session(session)?.writes_behind;
    if writes_behind && fits_logs(leader, metadata, subvolume, Some(session)) {
        return Some(ExclusiveMode::WriteBehind);
    }
    fits_names(metadata, subvolume).then_some(ExclusiveMode::Names)
}

/// Returns when a mutation can grow its subvolumes without taking the room of a log. There is no
/// guard if it adds nothing to any subvolume.
pub(crate) async fn make_room<'a>(
    leader: &'a Leader,
    footprint: &Footprint,
) -> Option<GrowthGuard<'a>> {
    let growth = Usage {
        bytes: footprint.growth().bytes.min(GROWTH_MAX),
        inodes: footprint.growth().inodes.min(GROWTH_MAX),
    };
    let is_growing = growth != Usage::default() || footprint.adds_metadata();
    let metadata = leader.term.read_local(|metadata| {
        (is_growing && metadata.namespace().subvolumes().iter().next().is_some())
            .then(|| metadata.clone())
    })?;
    let inodes = footprint.inodes().iter();
    let inodes = inodes.filter_map(|(ino, usage)| (*usage != InodeUse::Read).then_some(*ino));
    let innermost: BTreeSet<_> = inodes
        .chain(footprint.changed_directories())
        .filter_map(|ino| Some(metadata.namespace().subvolume_of(ino)?.id))
        .collect();
    let lineages = innermost
        .into_iter()
        .flat_map(|id| metadata.namespace().subvolumes().lineage(id));
    let subvolumes = lineages.map(|subvolume| subvolume.id).collect();
    let pending = &leader.pending_growth;
    pending.update(&subvolumes, growth, u64::wrapping_add);
    let guard = GrowthGuard {
        pending,
        subvolumes,
        growth,
    };
    let mut displaced = Vec::new();
    for subvolume in &guard.subvolumes {
        displaced.extend(holders_without_room(leader, &metadata, *subvolume, None));
    }
    drop(metadata);
    let wait = leader.leases.recall_exclusive(displaced);
    leader.leases.wait_exclusive(wait).await;
    Some(guard)
}

/// Recalls the exclusive leases that would not be granted now.
pub(super) fn review(leader: &Leader) {
    let metadata = leader.term.snapshot();
    for ((subvolume, mode), holders) in leader.leases.exclusive_users() {
        let fits = match mode {
            ExclusiveMode::Names => fits_names(&metadata, subvolume),
            ExclusiveMode::WriteBehind => fits_logs(leader, &metadata, subvolume, None),
        };
        if !fits {
            leader.leases.recall_exclusive(holders);
        }
    }
}

/// Whether the leader would reserve any number of names that a client may reserve locally.
fn fits_names(metadata: &MetaState, subvolume: SubvolumeId) -> bool {
    let names = Usage {
        bytes: 0,
        inodes: LOCAL_RESERVATIONS_MAX as u64,
    };
    metadata.cluster().header().safe_mode.is_none()
        && !metadata
            .namespace()
            .subvolume(subvolume)
            .is_some_and(|subvolume| {
                subvolume.is_converting() || metadata.namespace().mirror_target(subvolume).is_some()
            })
        && metadata.namespace().check_quota(subvolume, names).is_ok()
}

/// Whether there is room for the logs of all holders in `subvolume`, and for that of `applicant`.
fn fits_logs(
    leader: &Leader,
    metadata: &MetaState,
    subvolume: SubvolumeId,
    applicant: Option<SessionId>,
) -> bool {
    let holders = holders_in(leader, |id| id == subvolume, applicant);
    let bytes = holders.len() as u64 * LOGS_PER_HOLDER * LOGGED_BYTES_MAX;
    fits_names(metadata, subvolume)
        && metadata
            .namespace()
            .subvolumes()
            .lineage(subvolume)
            .all(|outer| holders_without_room(leader, metadata, outer.id, applicant).is_empty())
        && leader.unlinked_excess().check(subvolume).is_ok()
        && leader.term.raft().member_admin().disk_shortage().is_none()
        && leader.placement.has_space(metadata, subvolume, bytes)
}

fn holders_in(
    leader: &Leader,
    includes: impl Fn(SubvolumeId) -> bool,
    applicant: Option<SessionId>,
) -> Vec<SessionId> {
    let mut holders = leader.leases.writing_behind_in(includes);
    holders.extend(applicant.filter(|session| !holders.contains(session)));
    holders
}

/// Returns `applicant` and the holders within the subvolume `id`, unless its quota has room for
/// their logs.
fn holders_without_room(
    leader: &Leader,
    metadata: &MetaState,
    id: SubvolumeId,
    applicant: Option<SessionId>,
) -> Vec<SessionId> {
    let subvolume = metadata.namespace().subvolume(id);
    if subvolume.is_none_or(|subvolume| subvolume.quota == Quota::default()) {
        return Vec::new();
    }
    let is_within = |other| metadata.namespace().subvolumes().is_within(other, id);
    let holders = holders_in(leader, is_within, applicant);
    if holders.is_empty() || fits_quota(leader, id, holders.len()) {
        return Vec::new();
    }
    holders
}

fn fits_quota(leader: &Leader, id: SubvolumeId, holders: usize) -> bool {
    // In this order, so that a mutation that ends in between is counted.
    let growth = leader.pending_growth.of(id);
    let metadata = leader.term.snapshot();
    let Some(subvolume) = metadata.namespace().subvolume(id) else {
        return true;
    };
    let logs = holders as u64 * LOGS_PER_HOLDER;
    let changes = logs * LOGGED_CHANGES_MAX as u64;
    let needed = Usage {
        bytes: growth.bytes.saturating_add(logs * LOGGED_BYTES_MAX),
        inodes: growth.inodes.saturating_add(changes),
    };
    let metadata_bytes = subvolume.metadata_bytes + changes * LOGGED_METADATA_BYTES_MAX;
    metadata.namespace().check_quota(id, needed).is_ok()
        && subvolume
            .metadata_limit()
            .is_none_or(|limit| metadata_bytes <= limit)
}
