//! The reports on space grants that come with renewals, and the check that keeps a mutation from
//! using quota that is granted to a session.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use dfs_fsm::{AccessChecker, Command, CommandBatch, CommandReply, MetaState};
use dfs_proto::{
    footprint::{Atomicity, Footprint, InodeUse},
    space::SPACE_ACCOUNTS_MAX,
    status::RpcError,
    v1,
};
use dfs_rpc::security::Caller;
use dfs_types::{
    ErrorCode, SubvolumeId,
    credential::IdentityMapping,
    subvolume::{Quota, Usage},
};

use super::{
    MetaService, access,
    read_budget::{self, ReadSize},
};
use crate::leader::{
    Leader, LeaderError,
    reservations::table::Mutation,
    space::{self, GrowthGuard, GrowthSource, SpaceRequest},
};

/// Time for which a mutation waits for sessions to return grants, before its client is told to retry.
/// Clients report on scarce space every second.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Interval at which a waiting mutation is checked again.
const WAIT_STEP: Duration = Duration::from_millis(50);

/// Applies the scope of the caller's credential to its report.
pub(super) async fn scoped_request(
    service: &MetaService,
    caller: &Caller,
    mut report: v1::SpaceReport,
) -> Result<SpaceRequest, RpcError> {
    let credential = caller.credential();
    let accounts_max = match credential.scope.read_only {
        true => 0,
        false => SPACE_ACCOUNTS_MAX,
    };
    report.accounts.truncate(accounts_max);
    let scoped = |state: &MetaState| {
        // A tenant must not claim the quota of an enclosing subvolume, which it shares with others, past
        // its own.
        let own = access::subtree_subvolume(state, caller);
        let is_permitted = |id| {
            own.is_some_and(|own| state.namespace().subvolumes().is_within(id, own))
                && access::subvolume_in_scope(state, caller, id) == id
        };
        let pools = report.accounts.iter().map(v1::SpaceAccount::pool);
        let permitted = pools.filter(|pool| is_permitted(pool.subvolume));
        // With an identity mapping, reaching a subvolume does not mean that one may write in it.
        let checker = AccessChecker::new(state, credential);
        let (permitted, conditional): (Vec<_>, _) = permitted.partition(|pool| {
            credential.scope.identity == IdentityMapping::Trusted
                || pool.kind == v1::SpaceKind::Storage
                || access::may_write_top_of(state, &checker, pool.subvolume)
        });
        let upload_limit = access::upload_limit(state, caller);
        SpaceRequest {
            serial: report.serial,
            accounts: report.accounts.clone(),
            permitted: permitted.into_iter().collect(),
            conditional,
            upload_limit: upload_limit.map(|limit| (credential.id, limit.bytes)),
        }
    };
    read_budget::read(service, caller, scoped).await
}

/// Returns when `mutation` can grow without using quota that another file has been granted. There is
/// no guard if no quota applies to it.
///
/// # Errors
/// `QuotaExceeded` if the space is granted and in use, or if a logged change exceeds the quota itself.
/// Any other mutation that does is left to the state machine.
pub(super) async fn admit<'a>(
    service: &MetaService,
    caller: &Caller,
    leader: &'a Leader,
    mutation: &Mutation,
    footprint: &Footprint,
) -> Result<Option<GrowthGuard<'a>>, RpcError> {
    let mut growth_max = footprint.growth();
    if growth_max == Usage::default() && !footprint.adds_metadata() {
        return Ok(None);
    }
    let subvolumes = (service.raft).read_local(|state| subvolumes_with_quota(state, footprint));
    if subvolumes.is_empty() {
        return Ok(None);
    }
    let source = match footprint.atomicity() {
        Atomicity::Whole => GrowthSource::Unpromised,
        Atomicity::PerFile => GrowthSource::Grant(mutation.id.session),
        Atomicity::LogPrefix => {
            // A logged link adds metadata, but no inode.
            growth_max.inodes = growth_max.inodes.max(1);
            GrowthSource::Grant(mutation.id.session)
        }
    };
    let since = Instant::now();
    let growth: Vec<_> = subvolumes.iter().map(|id| (*id, growth_max)).collect();
    if let Some(guard) = leader.space().try_admit(source, &growth) {
        return Ok(Some(guard));
    }

    // The footprint counts a rewrite like new data, and does not know the size of a restored tree.
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let rehearsal = async { rehearse(&state, service.raft.now_ns(), mutation, &subvolumes) };
    let growth = read_budget::with_checks(service, caller, ReadSize::Large, rehearsal).await?;
    loop {
        match leader.space().admit(source, &growth, since) {
            Ok(guard) => return Ok(Some(guard)),
            // This is a retry, and an earlier attempt has been applied since the rehearsal. The space that
            // seems to be missing is what that attempt has used, and the client must learn of its success.
            Err(_) if (service.raft).read_local(|state| mutation.id.is_applied(state)) => {
                return Ok(None);
            }
            Err(shortage) if !shortage.may_retry => {
                return Err(space::explain(&state, shortage));
            }
            Err(_) if since.elapsed() >= WAIT_MAX => {
                return Err(LeaderError::QuotaContended.into());
            }
            Err(_) => tokio::time::sleep(WAIT_STEP).await,
        }
    }
}

/// Returns the subvolumes that have a quota and enclose something that a mutation changes.
fn subvolumes_with_quota(state: &MetaState, footprint: &Footprint) -> BTreeSet<SubvolumeId> {
    let namespace = state.namespace();
    if namespace.subvolumes().iter().next().is_none() {
        return BTreeSet::new();
    }
    let inodes = footprint.inodes().iter();
    let inodes = inodes.filter_map(|(ino, usage)| (*usage != InodeUse::Read).then_some(*ino));
    let innermost: BTreeSet<_> = inodes
        .chain(footprint.changed_directories())
        .chain(footprint.claims().iter().copied())
        .filter_map(|ino| Some(namespace.subvolume_of(ino)?.id))
        .collect();
    innermost
        .into_iter()
        .flat_map(|id| namespace.subvolumes().lineage(id))
        .filter(|subvolume| subvolume.quota != Quota::default())
        // Nobody can use a grant in the target of a mirror, and its transfers may exceed the quota for a while.
        .filter(|subvolume| namespace.mirror_target(subvolume).is_none())
        .map(|subvolume| subvolume.id)
        .collect()
}

/// Applies `mutation` to a copy of `state`, and returns by how much each of `subvolumes` has grown.
/// A retry of a mutation that is applied already adds nothing.
///
/// # Errors
/// A logged change exceeds a quota. That happens only if its grant has ended, for example with the
/// session. Proposing it would drop the rest of the log, so the client keeps it until there is room.
fn rehearse(
    state: &MetaState,
    now_ns: i64,
    mutation: &Mutation,
    subvolumes: &BTreeSet<SubvolumeId>,
) -> Result<Vec<(SubvolumeId, Usage)>, RpcError> {
    let commands = vec![Command::Mutate(v1::MutateRequest {
        session_id: mutation.id.session.0,
        seq: mutation.id.seq,
        acked: mutation.acked,
        op: Some(mutation.op.clone()),
    })];
    let mut changed = state.clone();
    let outcome = changed.apply(&CommandBatch { now_ns, commands }).pop();
    if let Some(Ok(CommandReply::BatchApplied {
        error: Some(error), ..
    })) = outcome
        && error.code() == ErrorCode::QuotaExceeded
        && !mutation.id.is_applied(state)
    {
        return Err(LeaderError::Rejected(*error).into());
    }
    let growth = subvolumes.iter().filter_map(|id| {
        let before = state.namespace().subvolume(*id)?.usage;
        let after = changed.namespace().subvolume(*id)?.usage;
        let added = Usage {
            bytes: after.bytes.saturating_sub(before.bytes),
            inodes: after.inodes.saturating_sub(before.inodes),
        };
        Some((*id, added))
    });
    Ok(growth.collect())
}
