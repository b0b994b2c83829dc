//! Finishes the changes that affect all chunks of a large file, in bounded steps.
//!
//! There are two such changes. An *adoption* assigns the chunks of a file to the subvolume that the
//! file has joined. A *recount* moves the file's references to another of the chunks' reference
//! counts, for example from that of named files to that of the trash.

use crate::{
    core_state::CoreState,
    records::{ADOPTIONS, RECOUNTS},
    update::{adoption, refcount},
};

/// Whether a step has anything to do.
pub(crate) fn are_outdated(state: &CoreState) -> bool {
    let tables = state.tables();
    tables.all(RECOUNTS).next().is_some() || tables.all(ADOPTIONS).next().is_some()
}

/// Runs one step: as much of the pending work as one command should do. Adoptions come first,
/// because the subvolume of a chunk determines its number of replicas.
pub(crate) fn step(state: &mut CoreState) {
    for (map, rest) in state.tables().all(ADOPTIONS) {
        if state.step_extents() == 0 {
            return;
        }
        adoption::adopt_chunks(state, map, rest);
    }
    for (map, states) in state.tables().all(RECOUNTS) {
        if state.step_extents() == 0 {
            return;
        }
        state.tables_mut().delete(RECOUNTS, &map);
        refcount::recount(state, map, states);
    }
}
