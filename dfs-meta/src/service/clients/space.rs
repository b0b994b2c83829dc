//! Authorizes the space reports that come with session renewals, and keeps a mutation from using
//! quota that the leader has granted to a session. `docs/adr/0041-space-grants.md` describes the
//! grants.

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
    ErrorCode, SessionId, SubvolumeId,
    commit::LOGGED_METADATA_BYTES_MAX,
    credential::IdentityMapping,
    subvolume::{Quota, Usage},
};

use crate::{
    leader::{
        Leader, LeaderError,
        clients::{
            reservations::table::Mutation,
            space,
            space::{GrowthGuard, GrowthSource, LimitGrowth, SpaceLimit, SpaceRequest},
        },
    },
    service::{
        MetaService,
        limits::{read_budget, read_budget::ReadSize},
        security::access,
    },
};

/// Time for which a mutation waits for sessions to return grants, before its client is told to
/// retry. Clients report on scarce space every second.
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
    let accounts_max = if credential.scope.read_only {
        0
    } else {
        SPACE_ACCOUNTS_MAX
    };
    report.accounts.truncate(accounts_max);
    let scoped = |state: &MetaState| {
        // A tenant gets grants only within its own subvolume. With a grant in an enclosing
        // subvolume, it could bypass its own quota and take the quota that it shares with other
        // tenants.
        let own = access::subtree_subvolume(state, caller);
        let is_permitted = |id| {
            own.is_some_and(|own| state.namespace().subvolumes().is_within(id, own))
                && access::subvolume_in_scope(state, caller, id) == id
        };
        let pools = report.accounts.iter().map(v1::SpaceAccount::pool);
        let permitted = pools.filter(|pool| is_permitted(pool.subvolume));
        // With an identity mapping, a credential that can reach a subvolume may still lack the
        // permission to write in it.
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

/// What a mutation adds to one subvolume with a quota.
struct QuotaGrowth {
    subvolume: SubvolumeId,
    usage: Usage,
    metadata_bytes: u64,
}

impl QuotaGrowth {
    /// Returns the growth under each limit, and whether the grants of `session` may cover it.
    ///
    /// A client sets aside part of its grants for the bytes and the inode of a file, and for each
    /// logged change. It sets nothing aside for further extents and extended attributes. If those
    /// could use up its grants, the client would not notice, and would go on logging changes for
    /// which there is no room. Its write-behind log would then stall, and hold up all other users
    /// of the mount, even those under other quotas.
    fn by_limit(&self, session: SessionId, atomicity: Atomicity) -> [LimitGrowth; 3] {
        let Usage { bytes, inodes } = self.usage;
        let metadata = self.metadata_bytes.div_ceil(LOGGED_METADATA_BYTES_MAX);
        let grant = GrowthSource::Grant(session);
        let (usage_source, metadata_source) = match atomicity {
            Atomicity::Whole => (GrowthSource::Unpromised, GrowthSource::Unpromised),
            Atomicity::PerFile if metadata > inodes => (grant, GrowthSource::Unpromised),
            Atomicity::PerFile | Atomicity::LogPrefix => (grant, grant),
        };
        let id = self.subvolume;
        [
            (SpaceLimit::Bytes(id), bytes, usage_source),
            (SpaceLimit::Inodes(id), inodes, usage_source),
            (
                SpaceLimit::Metadata(id),
                metadata.max(inodes),
                metadata_source,
            ),
        ]
        .map(|(limit, amount, source)| LimitGrowth {
            limit,
            amount,
            source,
        })
    }
}

/// Waits until `mutation` can be applied without using quota that has been granted for other files.
/// Returns `None` if no quota applies to the mutation.
///
/// # Errors
/// `QuotaExceeded` if the space is granted and in use, or if a logged change exceeds the quota
/// itself. Any other mutation that exceeds the quota is left for the state machine to refuse.
pub(crate) async fn admit<'a>(
    service: &MetaService,
    caller: &Caller,
    leader: &'a Leader,
    mutation: &Mutation,
    footprint: &Footprint,
) -> Result<Option<GrowthGuard<'a>>, RpcError> {
    // A commit without new data still adds metadata if it splits an extent or fills the trash.
    let may_add_metadata = footprint.adds_metadata() || !mutation.op.files().is_empty();
    if footprint.growth() == Usage::default() && !may_add_metadata {
        return Ok(None);
    }
    let subvolumes = service
        .raft
        .read_local(|state| subvolumes_with_quota(state, footprint));
    if subvolumes.is_empty() {
        return Ok(None);
    }
    let by_limit =
        |growth: QuotaGrowth| growth.by_limit(mutation.id.session, footprint.atomicity());
    let since = Instant::now();
    let metadata_bytes_max = service
        .raft
        .read_local(|state| state.namespace().metadata_growth_max(&mutation.op));
    let growth_max = subvolumes.iter().map(|id| QuotaGrowth {
        subvolume: *id,
        usage: footprint.growth(),
        metadata_bytes: metadata_bytes_max,
    });
    let growth_max: Vec<_> = growth_max.flat_map(by_limit).collect();
    if let Some(guard) = leader.space().try_admit(&growth_max) {
        return Ok(Some(guard));
    }

    // The upper bound does not fit, so measure the real growth. The footprint counts overwritten
    // data as new data, and does not know the size of a restored tree.
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let rehearsal = async { rehearse(&state, service.raft.now_ns(), mutation, &subvolumes) };
    let mut growth = read_budget::with_checks(service, caller, ReadSize::Large, rehearsal).await?;
    for added in &mut growth {
        // Any growth beyond the upper bound is the history that directories keep for their claims.
        // The state machine refuses no change because of that history, and logged removals must
        // succeed even when the metadata limit is reached.
        added.metadata_bytes = added.metadata_bytes.min(metadata_bytes_max);
    }
    let growth: Vec<_> = growth.into_iter().flat_map(by_limit).collect();
    loop {
        match leader.space().admit(&growth, since) {
            Ok(guard) => return Ok(Some(guard)),
            // This request is a retry, and an earlier attempt has been applied since `rehearse`
            // ran. The space that seems to be missing is what that attempt has used, and the client
            // must learn of its success.
            Err(_)
                if service
                    .raft
                    .read_local(|state| mutation.id.is_applied(state)) =>
            {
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
        // Skip the target of a mirror: no client can use a grant there, and the mirror's transfers
        // may exceed the quota for a while.
        .filter(|subvolume| namespace.mirror_target(subvolume).is_none())
        .map(|subvolume| subvolume.id)
        .collect()
}

/// Applies `mutation` to a copy of `state`, and returns by how much each of `subvolumes` has grown.
/// A retry of a mutation that is applied already adds nothing.
///
/// # Errors
/// A logged change exceeds a quota. That happens only if the grant for the change has ended, for
/// example with its session. If the batch were proposed, it would fail and the client would drop
/// the rest of its log. After this error, the client instead keeps the log and retries until there
/// is room.
fn rehearse(
    state: &MetaState,
    now_ns: i64,
    mutation: &Mutation,
    subvolumes: &BTreeSet<SubvolumeId>,
) -> Result<Vec<QuotaGrowth>, RpcError> {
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
        let before = state.namespace().subvolume(*id)?;
        let after = changed.namespace().subvolume(*id)?;
        Some(QuotaGrowth {
            subvolume: *id,
            usage: Usage {
                bytes: after.usage.bytes.saturating_sub(before.usage.bytes),
                inodes: after.usage.inodes.saturating_sub(before.usage.inodes),
            },
            metadata_bytes: after.metadata_bytes.saturating_sub(before.metadata_bytes),
        })
    });
    Ok(growth.collect())
}
