//! Verifies the invariants of the state by recomputing all derived data.
//!
//! The checker is for tests, the simulation and fuzzing. It reads the whole state into memory.

mod content;
mod history;
mod namespace;
mod subvolumes;

use std::collections::BTreeMap;

use dfs_common::InodeId;

use crate::{
    MetaState, chunks,
    namespace::{
        dentry::{Dentries, DentryKey},
        inode::{self, Inode},
    },
};

/// Checks every invariant.
///
/// # Errors
/// One line for each violation.
pub fn check(state: &MetaState) -> Result<(), Vec<String>> {
    let mut violations = Violations(state.cluster.violations());
    violations
        .0
        .extend(state.gc_halt().map(|cause| cause.to_string()));
    violations.0.extend(chunks::check::violations(state));
    let tree = CurrentTree::read(state);
    namespace::check(state, &tree, &mut violations);
    content::check(state, &tree, &mut violations);
    subvolumes::check(state, &tree, &mut violations);
    history::check(state, &tree, &mut violations);
    if violations.0.is_empty() {
        Ok(())
    } else {
        Err(violations.0)
    }
}

/// The current inodes and directory entries, including those of the trash and garbage.
struct CurrentTree {
    inodes: BTreeMap<InodeId, Inode>,
    dentries: Vec<(DentryKey, InodeId)>,
}

impl CurrentTree {
    fn read(state: &MetaState) -> Self {
        let dentries = state.tables.all::<Dentries>();
        Self {
            inodes: inode::after(state, None).collect(),
            dentries: dentries.map(|(key, ino)| (key, InodeId(ino))).collect(),
        }
    }

    /// Returns `ino` and its ancestors, by first names. It ends even if there is a cycle.
    fn ancestry(&self, ino: InodeId) -> impl Iterator<Item = InodeId> {
        std::iter::successors(Some(ino), |ino| self.inodes.get(ino)?.parent())
            .take(self.inodes.len() + 1)
    }
}

struct Violations(Vec<String>);

impl Violations {
    fn add(&mut self, violation: String) {
        self.0.push(violation);
    }

    fn require(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.add(violation());
        }
    }

    /// Requires a stored value to equal the one that was derived from other records.
    fn require_eq<T: PartialEq + std::fmt::Debug>(
        &mut self,
        subject: std::fmt::Arguments<'_>,
        recorded: T,
        found: T,
    ) {
        self.require(recorded == found, || {
            format!("{subject}: {recorded:?} recorded, {found:?} found")
        });
    }
}

/// Names a directory entry in a violation.
fn describe(entry: &DentryKey) -> String {
    format!("\"{}\" in {}", entry.name.escape_ascii(), entry.parent)
}
