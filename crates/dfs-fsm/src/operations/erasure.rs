//! Creates and removes erasure-coded stripes. A stripe consists of data chunks and parity chunks,
//! its *members*. The node that keeps the one replica of a member is the member's *home*.
//!
//! Creating a stripe gives up the additional replicas of its data chunks, and removing a stripe
//! gives up the parity. Both happen long after the leader has planned them, so each command checks
//! again that it is safe. A stripe is created only if the homes of all members are available, each
//! data chunk is still recorded on its home, and the policy still asks for the stripe's scheme. A
//! stripe is removed only if each member whose content is needed has enough recorded replicas to do
//! without the parity.

use dfs_proto::v1;
use dfs_types::{
    ChunkRef, NodeId, StripeId,
    erasure::Stripe,
    redundancy::{MemberNeed, StripeHolders},
};

use crate::{
    command::EARLIER_LAYOUT_VERSION,
    core_state::CoreState,
    error::{ApplyError, InvalidStripe},
    query::{replicas, replication},
    records::{
        ChunkRecord, EarlierLayout, ReplicaClass, ReplicaSet, StripeMember, StripeMembership,
        StripeRecord,
    },
    update::{
        chunk_store,
        stripe_release::{needed_members, remove},
        stripe_store,
    },
};

/// Applies [`Command::CreateStripe`](crate::Command::CreateStripe).
pub(crate) fn create_stripe(
    state: &mut CoreState,
    command: &v1::LogCreateStripe,
) -> Result<(), ApplyError> {
    let stripe = Stripe::try_from(command.stripe.clone().unwrap_or_default())?;
    let replaces = command.replaces.clone().unwrap_or_default().stripes()?;
    check_may_delete(state)?;
    check_stripe(state, &stripe, &replaces).map_err(|source| ApplyError::InvalidStripe {
        stripe: stripe.id,
        source,
    })?;
    create(state, &stripe);
    for id in replaces {
        hold_former_members(state, id);
        remove(state, id);
    }
    Ok(())
}

/// Returns until when a metadata backup relies on the present replicas of `chunk`. They must be
/// kept that long, because a restored backup would not know a stripe that was created after it.
pub(crate) fn backup_deadline(state: &CoreState, chunk: &ChunkRecord) -> Option<i64> {
    let is_active = state.cluster().header().feature_version >= EARLIER_LAYOUT_VERSION;
    state
        .backups()
        .deadline_for(chunk.generation)
        .filter(|_| is_active)
}

/// Keeps the parity and the deleted data chunks of a replaced stripe for as long as metadata
/// backups refer to that stripe.
fn hold_former_members(state: &mut CoreState, id: StripeId) {
    let members = state.stripe(id).map_or_else(Vec::new, |s| s.members);
    // The parity was written together with the stripe, so its backup generation shows which backups
    // contain the stripe.
    let parity = members.last().and_then(|member| state.chunk(member.id));
    let Some(until_s) = parity.and_then(|parity| backup_deadline(state, &parity)) else {
        return;
    };
    for member in members {
        chunk_store::update(state, member.id, |_, chunk| {
            if chunk.need() == MemberNeed::Decoding && chunk.stripe.is_some_and(|s| s.id == id) {
                chunk.held_until_s = Some(until_s);
                chunk.earlier_layout = Some(EarlierLayout::FormerMember);
            }
        });
    }
}

/// Applies [`Command::RemoveStripes`](crate::Command::RemoveStripes).
pub(crate) fn remove_stripes(state: &mut CoreState, ids: &[StripeId]) -> Result<(), ApplyError> {
    check_may_delete(state)?;
    for id in ids {
        if needed_members(state, *id).all(|(_, chunk)| is_replicated(state, chunk)) {
            remove(state, *id);
        }
    }
    Ok(())
}

fn check_may_delete(state: &CoreState) -> Result<(), ApplyError> {
    state.chunks().check_gc_running()?;
    match state.cluster().header().restored {
        Some(_) => Err(ApplyError::RestoreUnfinished),
        None => Ok(()),
    }
}

/// Whether a member has enough replicas to do without its stripe.
fn is_replicated(state: &CoreState, mut chunk: ChunkRecord) -> bool {
    chunk.stripe = None;
    !replication::redundancy_among(state, &chunk, |_| true).is_under_replicated()
        && !replication::is_policy_in_doubt(state, chunk.subvolume)
}

fn check_stripe(
    state: &CoreState,
    stripe: &Stripe,
    replaces: &[StripeId],
) -> Result<(), InvalidStripe> {
    let homes = stripe.members.iter().map(|member| member.replicas.clone());
    if !stripe.is_well_formed()
        || !stripe.members.iter().all(|chunk| chunk.replicas.len() == 1)
        || !StripeHolders::new(stripe.data_count(), homes).is_complete()
        || state.stripe(stripe.id).is_some()
    {
        return Err(InvalidStripe::Malformed);
    }
    if let Some(node) = stripe.members.iter().map(home_of).find(|node| {
        let node = state.cluster().node(*node);
        node.is_none_or(|node| {
            !node.is_responsive() || node.replica_class() != ReplicaClass::Counted
        })
    }) {
        return Err(InvalidStripe::NodeUnavailable { node });
    }
    let is_current_data = |chunk: &ChunkRef| {
        state.chunk(chunk.id).is_some_and(|record| {
            (record.length, record.sha256) == (chunk.length, chunk.sha256)
                && record.written_s.is_some()
                && record.replicas.contains(&home_of(chunk))
                && record.stripe.is_none_or(|old| replaces.contains(&old.id))
                && replication::scheme_of(state, record.subvolume) == Some(stripe.scheme)
                && !replication::is_policy_in_doubt(state, record.subvolume)
        })
    };
    let is_new_parity = |chunk: &ChunkRef| {
        state.chunk(chunk.id).is_none() && replicas::may_hold(state, home_of(chunk), chunk.id)
    };
    let changed_data = stripe.data().iter().find(|chunk| !is_current_data(chunk));
    let changed = changed_data.or_else(|| stripe.parity().iter().find(|c| !is_new_parity(c)));
    if let Some(chunk) = changed {
        return Err(InvalidStripe::MemberChanged { chunk: chunk.id });
    }
    let mut needed = replaces.iter().flat_map(|id| needed_members(state, *id));
    match needed.find(|(id, _)| stripe.index_of(*id).is_none()) {
        Some((chunk, _)) => Err(InvalidStripe::MemberLeftOut { chunk }),
        None => Ok(()),
    }
}

fn home_of(member: &ChunkRef) -> NodeId {
    member.replicas[0]
}

/// Records a stripe that has passed [`check_stripe`].
fn create(state: &mut CoreState, stripe: &Stripe) {
    let members = stripe.members.iter().map(|member| StripeMember {
        id: member.id,
        replicas: member.replicas.clone(),
    });
    let record = StripeRecord {
        codec: stripe.codec,
        scheme: stripe.scheme,
        members: members.collect(),
    };
    stripe_store::store(state, stripe.id, None, Some(&record));
    let first = state.chunk(stripe.members[0].id).expect("it was checked");
    for (index, member) in stripe.members.iter().enumerate() {
        let before = state.chunk(member.id);
        let mut after = before.clone().unwrap_or_else(|| {
            ChunkRecord::new(member, first.subvolume, state.backups().generation())
        });
        if let Some(replicated) = before.as_ref().filter(|chunk| chunk.stripe.is_none())
            && let Some(until_s) = backup_deadline(state, replicated)
        {
            after.earlier_layout = Some(EarlierLayout::Replicated { until_s });
        }
        if !after.keeps_replicas() {
            after.replicas = ReplicaSet::default();
        }
        after.replicas.add(home_of(member));
        after.stripe = Some(StripeMembership {
            id: stripe.id,
            scheme: stripe.scheme,
            data_count: stripe.data_count(),
            index,
        });
        chunk_store::store(state, member.id, before.as_ref(), Some(&after));
        // So far, the record of the stripe lists only the member's home. The member may have kept
        // further replicas for a backup.
        stripe_store::update_member(state, &after);
    }
}
