//! The list of violated invariants.

use crate::records::DentryKey;

#[derive(Default)]
pub(super) struct Violations(Vec<String>);

impl Violations {
    pub(super) fn add(&mut self, violation: String) {
        self.0.push(violation);
    }

    pub(super) fn extend(&mut self, violations: impl IntoIterator<Item = String>) {
        self.0.extend(violations);
    }

    pub(super) fn into_result(self) -> Result<(), Vec<String>> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(self.0)
        }
    }

    pub(super) fn require(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.add(violation());
        }
    }

    /// Requires a stored value to equal the one that was derived from other records.
    pub(super) fn require_eq<T: PartialEq + std::fmt::Debug>(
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
pub(super) fn describe(entry: &DentryKey) -> String {
    format!("\"{}\" in {}", entry.name.escape_ascii(), entry.parent)
}
