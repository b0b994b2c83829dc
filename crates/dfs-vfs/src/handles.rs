//! The table of open file and directory handles.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::RwLock;

use super::error::Error;

/// Open objects by handle number. Numbers are never reused.
pub(crate) struct HandleTable<T> {
    next: AtomicU64,
    table: RwLock<HashMap<u64, Arc<T>>>,
}

impl<T> HandleTable<T> {
    pub(crate) fn new() -> Self {
        Self {
            next: AtomicU64::new(1),
            table: RwLock::new(HashMap::new()),
        }
    }

    /// Reserves a number for [`Self::insert`].
    pub(crate) fn allocate(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Allocates new numbers from `first` on. Lower numbers belong to the processes that served the
    /// mount before a takeover.
    pub(crate) fn continue_at(&self, first: u64) {
        self.next.store(first, Ordering::Relaxed);
    }

    pub(crate) fn insert(&self, number: u64, value: T) {
        self.table.write().insert(number, Arc::new(value));
    }

    /// Returns the object with this number, or EBADF.
    pub(crate) fn get(&self, number: u64) -> Result<Arc<T>, Error> {
        self.table
            .read()
            .get(&number)
            .cloned()
            .ok_or(Error::BadHandle(number))
    }

    pub(crate) fn all(&self) -> Vec<Arc<T>> {
        self.table.read().values().cloned().collect()
    }

    /// Applies `f` to each object.
    pub(crate) fn map<R>(&self, f: impl Fn(&T) -> R) -> Vec<R> {
        self.table.read().values().map(|value| f(value)).collect()
    }

    pub(crate) fn remove(&self, number: u64) -> Option<Arc<T>> {
        self.table.write().remove(&number)
    }
}
