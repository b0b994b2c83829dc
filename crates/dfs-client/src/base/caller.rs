//! Identifies the thread of another process on whose behalf an operation runs.
//!
//! A process that has lost an exclusive lock, and its descendants, may not change anything until
//! the lock is released, because it may have protected other files too, such as the journal of a
//! database.

use super::lineage::{self, Lineage};

tokio::task_local! {
    static THREAD: CallingThread;
}

/// A thread, by its id in the PID namespace of this process; 0 if it is outside that namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallingThread(u32);

impl CallingThread {
    /// Any thread outside the namespace.
    pub const UNKNOWN: Self = Self(0);

    /// Returns whether the thread can be told apart from all others.
    #[must_use]
    pub fn is_known(self) -> bool {
        self != Self::UNKNOWN
    }

    /// Wraps a thread id, as gettid(2) returns it.
    #[must_use]
    pub const fn new(id: u32) -> Self {
        Self(id)
    }

    /// Runs `work` on behalf of this thread.
    pub fn scope<T>(self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        THREAD.scope(self, work)
    }

    /// Like [`Self::scope`], for synchronous work.
    pub fn sync_scope<T>(self, work: impl FnOnce() -> T) -> T {
        THREAD.sync_scope(self, work)
    }

    /// Returns the thread of the current scope, if there is one.
    #[must_use]
    pub fn current() -> Option<Self> {
        THREAD.try_with(|thread| *thread).ok()
    }

    /// Returns the id of this thread's process, or `None` if the thread has exited or is outside
    /// the namespace. Reads `/proc`.
    #[must_use]
    pub fn process(self) -> Option<u32> {
        self.lineage()?.first().copied()
    }

    /// Returns whether this thread belongs to the process `pid` or to a descendant of it. All
    /// threads outside the namespace belong to process 0, because they cannot be told apart. Reads
    /// `/proc`.
    #[must_use]
    pub fn descends_from(self, pid: u32) -> bool {
        self.0 == pid || self.lineage().is_some_and(|lineage| lineage.contains(&pid))
    }

    pub(crate) fn lineage(self) -> Option<Lineage> {
        lineage::of(self.0)
    }
}
