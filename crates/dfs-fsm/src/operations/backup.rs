//! Deletes the chunks whose backups have expired. `components::backup_holds` describes the holds.

use crate::{
    core_state::CoreState,
    error::ApplyError,
    records::chunk_index,
    update::{chunk_store, stripe_release::ShrunkStripes},
};

pub(crate) fn expire(state: &mut CoreState, now_ns: i64) -> Result<(), ApplyError> {
    state.chunks().check_gc_running()?;
    state.backups_mut().expire(now_ns);
    let clock_s = state.backups().clock_s(now_ns);
    let mut shrunk = ShrunkStripes::default();
    for id in chunk_index::held_until(state.tables(), clock_s).take(state.limits().step) {
        if let Some(before) = state.chunk(id) {
            let mut after = before.clone();
            after.held_until_s = None;
            chunk_store::store_or_release(state, id, Some(&before), &after);
            shrunk.observe(&after);
        }
    }
    shrunk.remove_unused(state);
    Ok(())
}
