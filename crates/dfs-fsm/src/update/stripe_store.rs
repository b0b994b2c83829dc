//! Creation, change and removal of stripe records.

use dfs_types::StripeId;

use crate::{
    core_state::CoreState,
    records::{CROWDED_STRIPES, ChunkRecord, STRIPES, StripeRecord},
};

/// Replaces the record `before`, which the table contains, with `after`.
pub(crate) fn store(
    state: &mut CoreState,
    id: StripeId,
    before: Option<&StripeRecord>,
    after: Option<&StripeRecord>,
) {
    match after {
        Some(after) => state.tables_mut().put(STRIPES, &id, after),
        None => state.tables_mut().delete(STRIPES, &id),
    }
    let was_crowded = before.is_some_and(StripeRecord::is_crowded);
    match (was_crowded, after.is_some_and(StripeRecord::is_crowded)) {
        (false, true) => {
            state.tables_mut().put(CROWDED_STRIPES, &id, &());
            state.chunks_mut().add_crowded_stripes(1);
        }
        (true, false) => {
            state.tables_mut().delete(CROWDED_STRIPES, &id);
            state.chunks_mut().add_crowded_stripes(-1);
        }
        (false, false) | (true, true) => {}
    }
}

/// Copies the replicas of `chunk` to the record of its stripe, if it has one.
pub(crate) fn update_member(state: &mut CoreState, chunk: &ChunkRecord) {
    if let Some(membership) = chunk.stripe
        && let Some(before) = state.stripe(membership.id)
    {
        let mut after = before.clone();
        after.members[membership.index].replicas = chunk.replicas[..].into();
        if after != before {
            store(state, membership.id, Some(&before), Some(&after));
        }
    }
}
