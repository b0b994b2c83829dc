//! Releases the chunks and replicas that were kept only for metadata backups, once the holds of
//! these backups have expired. `components::backup_holds` describes the holds.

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
            after.held_until_s.take_if(|until_s| *until_s <= clock_s);
            if after
                .replicated_until_s()
                .is_some_and(|until_s| until_s <= clock_s)
            {
                after.earlier_layout = None;
            }
            chunk_store::store_or_release(state, id, Some(&before), &after);
            shrunk.observe(&after);
        }
    }
    shrunk.remove_unused(state);
    Ok(())
}
