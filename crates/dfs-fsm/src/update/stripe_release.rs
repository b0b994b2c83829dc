//! Removal of erasure-coded stripes, together with the member chunks that were kept only for them:
//! the parity, and data that no file references.

use std::collections::BTreeSet;

use dfs_types::{ChunkId, StripeId, redundancy::MemberNeed};

use super::{chunk_store, stripe_store};
use crate::{core_state::CoreState, records::ChunkRecord};

/// The stripes in which a member's content has ceased to be needed during an update.
///
/// The stripes are examined only at the end of the update, because the update may still add a new
/// reference to such a member.
#[derive(Default)]
pub(crate) struct ShrunkStripes(BTreeSet<StripeId>);

impl ShrunkStripes {
    /// Takes note of the new version of a chunk's record.
    pub(crate) fn observe(&mut self, chunk: &ChunkRecord) {
        if chunk.need() == MemberNeed::Decoding {
            self.0.extend(chunk.stripe.map(|membership| membership.id));
        }
    }

    /// Removes the collected stripes in which no member's content is needed any more.
    pub(crate) fn remove_unused(self, state: &mut CoreState) {
        for id in self.0 {
            if state.chunks().gc_halt().is_none() && needed_members(state, id).next().is_none() {
                remove(state, id);
            }
        }
    }
}

/// The members of a stripe whose content is needed.
pub(crate) fn needed_members(
    state: &CoreState,
    id: StripeId,
) -> impl Iterator<Item = (ChunkId, ChunkRecord)> + '_ {
    let members = state
        .stripe(id)
        .into_iter()
        .flat_map(|stripe| stripe.members);
    members
        .filter_map(|member| Some((member.id, state.chunk(member.id)?)))
        .filter(|(_, chunk)| chunk.need() == MemberNeed::Content)
}

/// Removes a stripe, and releases the members that were kept only for it.
pub(crate) fn remove(state: &mut CoreState, id: StripeId) {
    let Some(stripe) = state.stripe(id) else {
        return;
    };
    stripe_store::store(state, id, Some(&stripe), None);
    for member in &stripe.members {
        // A member may have moved on to the stripe that replaces this one.
        if let Some(before) = state.chunk(member.id)
            && before.stripe.is_some_and(|membership| membership.id == id)
        {
            let mut after = before.clone();
            after.stripe = None;
            after.earlier_layout.take_if(|_| before.keeps_replicas());
            chunk_store::store_or_release(state, member.id, Some(&before), &after);
        }
    }
}
