//! Records which processes have made a set of uncommitted changes.
//!
//! An exclusive lock protects what its holder and the holder's descendants change, in any file.
//! Those changes are committed before the lock is released, and fail if it is lost. The changes of
//! other processes are not affected. Ancestors are looked up at the time of the change, because by
//! the time of the release or the loss, the processes may have exited.

use std::collections::BTreeSet;

use super::{caller::CallingThread, lineage};

/// Maximum number of recorded processes. Beyond that, the writers count as unidentified.
const PROCESSES_MAX: usize = 256;

/// Whose changes a lock protects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockHolder {
    /// Those of the process with this id and of its descendants.
    Process(u32),
    /// Possibly those of any process.
    Unidentified,
}

impl LockHolder {
    /// The holder of a lock that the process `pid` has taken. The id is 0 for a process outside
    /// the PID namespace.
    #[must_use]
    pub fn of(pid: u32) -> Self {
        match pid {
            0 => Self::Unidentified,
            pid => Self::Process(pid),
        }
    }

    /// The holder of a lock whose file is still open. If the process has exited, it has left the
    /// file to others, which `/proc` no longer shows as its descendants.
    #[must_use]
    pub fn while_open(self) -> Self {
        match self {
            Self::Process(pid) if lineage::is_running(pid) => self,
            Self::Process(_) | Self::Unidentified => Self::Unidentified,
        }
    }
}

/// The processes that have made some changes. The default is none.
#[derive(Clone, Debug)]
pub(crate) enum Writers {
    Identified {
        /// The writers and their ancestors.
        processes: BTreeSet<u32>,
        /// The latest writer, whose further changes need no lookup.
        last: Option<CallingThread>,
    },
    Unidentified,
}

impl Default for Writers {
    fn default() -> Self {
        Self::Identified {
            processes: BTreeSet::new(),
            last: None,
        }
    }
}

impl Writers {
    /// The writers of one change by the [`CallingThread`].
    pub(crate) fn caller() -> Self {
        let mut writers = Self::default();
        writers.add_caller();
        writers
    }

    /// Records a change by the [`CallingThread`].
    pub(crate) fn add_caller(&mut self) {
        let Self::Identified { processes, last } = self else {
            return;
        };
        let caller = CallingThread::current();
        if caller.is_some() && caller == *last {
            return;
        }
        *last = caller;
        let Some(lineage) = caller.and_then(CallingThread::lineage) else {
            *self = Self::Unidentified;
            return;
        };
        processes.extend(lineage.iter());
        if processes.len() > PROCESSES_MAX {
            *self = Self::Unidentified;
        }
    }

    /// Whether one of `holders`, or a descendant of one, may be among the writers.
    pub(crate) fn may_include(&self, holders: &[LockHolder]) -> bool {
        holders.iter().any(|holder| match (self, holder) {
            (Self::Unidentified, _) => true,
            (Self::Identified { processes, .. }, LockHolder::Unidentified) => !processes.is_empty(),
            (Self::Identified { processes, .. }, LockHolder::Process(pid)) => {
                processes.contains(pid)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::process::{self, Command, Stdio};

    use super::*;

    #[test]
    fn writer_is_related_to_its_ancestors_but_not_to_its_children() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let by_child = CallingThread::new(child.id()).sync_scope(Writers::caller);
        let by_parent = CallingThread::new(process::id()).sync_scope(Writers::caller);
        child.wait().unwrap();
        assert!(by_child.may_include(&[LockHolder::of(process::id())]));
        assert!(by_child.may_include(&[LockHolder::of(child.id())]));
        assert!(!by_parent.may_include(&[LockHolder::of(child.id())]));
        assert!(by_parent.may_include(&[LockHolder::of(child.id()).while_open()]));
    }

    #[test]
    fn unidentified_writer_is_related_to_every_holder() {
        assert!(Writers::caller().may_include(&[LockHolder::of(2)]));
        assert!(!Writers::caller().may_include(&[]));
        assert!(!Writers::default().may_include(&[LockHolder::Unidentified]));
    }
}
