//! Verifies the invariants of the state by recomputing all derived data.
//!
//! The checker reads the whole state into memory.

mod chunks;
mod cloned_files;
mod content;
mod history;
mod namespace;
mod subvolumes;
mod tree;
mod violations;

use self::{tree::CurrentTree, violations::Violations};
use crate::state::MetaState;

/// Checks every invariant.
///
/// # Errors
/// One line for each violation.
pub fn check(state: &MetaState) -> Result<(), Vec<String>> {
    let state = state.core();
    let mut violations = Violations::default();
    violations.extend(state.cluster().violations());
    violations.extend(state.chunks().gc_halt().map(|cause| cause.to_string()));
    violations.extend(chunks::violations(state));
    let tree = CurrentTree::read(state);
    namespace::check(state, &tree, &mut violations);
    content::check(state, &tree, &mut violations);
    cloned_files::check(state, &tree, &mut violations);
    subvolumes::check(state, &tree, &mut violations);
    history::check(state, &tree, &mut violations);
    violations.into_result()
}
