//! Applies a [`BackupChange`]. `components::backup_holds` describes the holds.

use crate::{
    command::{ApplyResult, BackupChange, CommandReply},
    core_state::CoreState,
    error::ApplyError,
    records::chunk_index,
    update::{chunk_store, stripe_release::ShrunkStripes},
};

pub(crate) fn apply(state: &mut CoreState, now_ns: i64, change: BackupChange) -> ApplyResult {
    match change {
        BackupChange::Begin { hold_s } => state.backups_mut().begin(now_ns, hold_s),
        BackupChange::Finish { hold_s } => state.backups_mut().finish(now_ns, hold_s),
        BackupChange::Release => state.backups_mut().release(now_ns),
        BackupChange::Expire => expire(state, now_ns)?,
    }
    Ok(CommandReply::Done)
}

fn expire(state: &mut CoreState, now_ns: i64) -> Result<(), ApplyError> {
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
