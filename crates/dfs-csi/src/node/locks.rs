//! Allows one operation per volume at a time.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

use crate::{error::CsiError, layout::ObjectId};

/// The kubelet publishes a volume to several pods concurrently, and each call takes milliseconds.
/// A short wait spares those pods a warning event and the kubelet's backoff.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The volumes that have an operation in progress.
#[derive(Default)]
pub(super) struct VolumeLocks {
    locked: Mutex<HashSet<ObjectId>>,
    released: Condvar,
}

/// Unlocks a volume when it is dropped.
pub(super) struct VolumeGuard<'a> {
    locks: &'a VolumeLocks,
    id: ObjectId,
}

impl VolumeLocks {
    /// Locks a volume. Blocks for up to [`LOCK_TIMEOUT`].
    ///
    /// # Errors
    /// [`CsiError::OperationPending`] if another operation still holds the lock.
    pub(super) fn lock(&self, id: &ObjectId) -> Result<VolumeGuard<'_>, CsiError> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let mut locked = self.locked.lock();
        while !locked.insert(id.clone()) {
            if self.released.wait_until(&mut locked, deadline).timed_out() {
                return Err(CsiError::OperationPending);
            }
        }
        Ok(VolumeGuard {
            locks: self,
            id: id.clone(),
        })
    }
}

impl Drop for VolumeGuard<'_> {
    fn drop(&mut self) {
        self.locks.locked.lock().remove(&self.id);
        self.locks.released.notify_all();
    }
}
