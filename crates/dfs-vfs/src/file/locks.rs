//! flock(2) and fcntl(2) locks, coordinated across mounts by the metadata leader.
//!
//! The kernel forwards every lock request and keeps no lock state itself. An owner's locks on a
//! file are released when the last descriptor of the handle through which it last locked is closed
//! (RELEASE), including at process exit. Record locks are also released when their owner closes any
//! descriptor of the file (FLUSH), as POSIX requires.

use std::{
    collections::{BTreeMap, HashMap},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use dfs_client::{LockClient, LockGrant, LockOutcome, LockRequest, ReleaseProgress};
use dfs_types::{
    ErrorCode, InodeId,
    lock::{Lock, LockClass, LockMode},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::pending_unlocks::{PendingUnlock, PendingUnlocks};
use crate::{
    error::Error,
    kernel::heuristics::closing_handles::{ClosingHandles, RELEASE_DELAY_MAX},
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord},
    types::LockOwnerKey,
};

/// Last byte of a range that covers the whole file, as the kernel sends it.
const RANGE_END: u64 = i64::MAX as u64;
/// How long a non-blocking request waits for a holder that has closed the file, and is committing
/// what it has written under its lock.
const RELEASE_WAIT: Duration = Duration::from_secs(5);

/// Whether a lock request blocks on a conflict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockWait {
    /// The request waits until the lock is free.
    Block,
    /// The request fails with EAGAIN.
    Fail,
}

/// The owners whose locks must be released on close. Some may have unlocked already.
#[derive(Debug, Default)]
struct LockOwners {
    /// The handle through which each owner last locked. A RELEASE request, which the kernel sends
    /// when the last descriptor of a handle is closed, releases the owner's locks only if it is for
    /// this handle. A handle that the owner used earlier may stay open in a child process. Its
    /// RELEASE would otherwise drop the locks that the owner has taken since through another
    /// handle. Record locks are also released by FLUSH, whenever their owner closes any descriptor
    /// of the file.
    last: HashMap<LockOwnerKey, u64>,
    /// The owners of each handle, with their checkpoint entries.
    by_handle: HashMap<u64, HashMap<LockOwnerKey, CheckpointEntry>>,
}

impl LockOwners {
    /// Records that `owner` locks through `handle`.
    fn add(&mut self, log: &CheckpointLog, handle: u64, owner: LockOwnerKey) -> Result<(), Error> {
        let before = self.last.get(&owner).copied();
        if before == Some(handle) {
            return Ok(());
        }
        let record = CheckpointRecord::Lock { handle, owner };
        let recorded =
            match before.and_then(|before| self.by_handle.get_mut(&before)?.remove(&owner)) {
                Some(recorded) => {
                    recorded.set(record);
                    recorded
                }
                None => log.add(record)?,
            };
        self.inherit(handle, owner, recorded);
        Ok(())
    }

    /// Adds an owner that already has a checkpoint entry.
    fn inherit(&mut self, handle: u64, owner: LockOwnerKey, recorded: CheckpointEntry) {
        self.last.insert(owner, handle);
        self.by_handle
            .entry(handle)
            .or_default()
            .insert(owner, recorded);
    }

    /// Removes an owner whose `handle` was closed. Returns `false` if it has since locked through
    /// another handle.
    fn remove(&mut self, handle: u64, owner: LockOwnerKey) -> bool {
        let is_last = self.last.get(&owner) == Some(&handle);
        is_last && self.last.remove(&owner).is_some()
    }
}

/// A request that covers all locks of an owner in one class.
pub(crate) fn whole_file(class: LockClass, owner: u64) -> LockRequest {
    LockRequest {
        class,
        owner,
        kind: LockMode::Shared,
        start: 0,
        end: RANGE_END,
        pid: 0,
    }
}

/// Converts the error of a lock request. A new leader grants no locks during its grace period,
/// which lasts until the clients that may hold locks have reclaimed them or their sessions have
/// expired. That is reported as EAGAIN, which applications handle, instead of EIO.
fn lock_error(error: dfs_client::Error) -> Error {
    match error.code() {
        ErrorCode::Overloaded => Error::LockGracePeriod,
        _ => error.into(),
    }
}

/// The locks of one mount.
pub(crate) struct LockTable {
    client: LockClient,
    checkpoint_log: CheckpointLog,
    owners: Mutex<LockOwners>,
    closing: ClosingHandles,
    unlocks: PendingUnlocks,
}

impl LockTable {
    pub(crate) fn new(client: LockClient, checkpoint_log: CheckpointLog) -> Self {
        Self {
            client,
            checkpoint_log,
            owners: Mutex::default(),
            closing: ClosingHandles::default(),
            unlocks: PendingUnlocks::default(),
        }
    }

    /// Restores an owner from the checkpoint of the process that served the mount before a
    /// takeover.
    pub(crate) fn inherit(&self, handle: u64, owner: LockOwnerKey, entry: CheckpointEntry) {
        self.owners.lock().inherit(handle, owner, entry);
        self.closing.track(owner.0, handle);
    }

    /// Whether `owner` may hold locks.
    pub(crate) fn has_owner(&self, owner: LockOwnerKey) -> bool {
        self.owners.lock().last.contains_key(&owner)
    }

    /// The owners that have last locked through `handle`.
    pub(crate) fn owners_of(&self, handle: u64) -> Vec<LockOwnerKey> {
        let owners = self.owners.lock();
        let of_handle = owners.by_handle.get(&handle).into_iter();
        of_handle.flat_map(HashMap::keys).copied().collect()
    }

    /// The handles that have an owner, each with its file.
    pub(crate) fn handles(&self) -> BTreeMap<u64, InodeId> {
        let owners = self.owners.lock();
        let last = owners.last.iter();
        last.map(|((ino, ..), handle)| (*handle, *ino)).collect()
    }

    pub(crate) fn closing(&self) -> &ClosingHandles {
        &self.closing
    }

    pub(crate) fn unlocks(&self) -> &PendingUnlocks {
        &self.unlocks
    }

    /// Answers the leader's question whether locks on `ino` are being released.
    pub(crate) fn answer_query(
        &self,
        ino: InodeId,
    ) -> impl Future<Output = ReleaseProgress> + use<> {
        let deadline = Instant::now() + RELEASE_DELAY_MAX;
        self.closing.expected(ino, None).wait(deadline)
    }

    /// Acquires a lock through `handle`. A blocking request ends when `cancelled` is set.
    pub(crate) async fn lock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
        wait: LockWait,
        cancelled: &AtomicBool,
    ) -> Result<LockGrant, Error> {
        // Record the owner before sending the request. The lock is then released on close even if
        // the leader grants it and the response is lost.
        let owner = (ino, request.class, request.owner);
        self.owners
            .lock()
            .add(&self.checkpoint_log, handle, owner)?;
        self.closing.track(ino, handle);
        let blocks = wait == LockWait::Block;
        // Look before the request. A release could otherwise end between the leader's decision and
        // the look, and the conflict would seem real.
        let mut local_releases = Some(self.closing.expected(ino, Some(handle)));
        let deadline = Instant::now() + RELEASE_WAIT;
        loop {
            let on_grant = || self.unlocks.record_grant(ino, request);
            match self
                .client
                .try_lock_then(ino, request, blocks, on_grant)
                .await
            {
                Ok(LockOutcome::Granted(grant)) => return Ok(*grant),
                Ok(_) if blocks => {}
                // The holder's mount has delayed its answer, so this is no busy loop.
                Ok(LockOutcome::Releasing(_)) if Instant::now() < deadline => {}
                Ok(LockOutcome::Conflict(_) | LockOutcome::Releasing(_)) => {
                    let releases = local_releases
                        .take()
                        .filter(|releases| !releases.is_empty());
                    let progress = releases.ok_or(Error::LockConflict)?.wait(deadline).await;
                    if progress == ReleaseProgress::Releasing {
                        return Err(Error::LockConflict);
                    }
                }
                // A blocking request also waits out the grace period.
                Err(error) if blocks && error.code() == ErrorCode::Overloaded => {}
                Err(error) => return Err(lock_error(error)),
            }
            if cancelled.load(Ordering::Relaxed) {
                return Err(Error::Interrupted);
            }
        }
    }

    /// Returns a lock that conflicts with `request`.
    pub(crate) async fn test(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        self.client
            .test_lock(ino, request)
            .await
            .map_err(lock_error)
    }

    /// Releases the range of `unlock`, except for the parts that its owner has locked again.
    pub(crate) async fn unlock(&self, ino: InodeId, unlock: &PendingUnlock) {
        while let Some(range) = unlock.next_range() {
            let is_due = || unlock.take_range(range);
            self.client.unlock_if(ino, range, is_due).await;
        }
    }

    /// Releases the locks taken through a handle that is being closed.
    pub(crate) async fn release_handle(&self, handle: u64) {
        let owners = self
            .owners
            .lock()
            .by_handle
            .remove(&handle)
            .unwrap_or_default();
        // Keep each checkpoint entry until its lock is released, so that after a crash the process
        // that takes over the mount releases the lock.
        for (owner, _entry) in owners {
            // The check and the unlock must be one step. The kernel sends RELEASE in the
            // background, and derives the owner id of a flock(2) lock from the address of the open
            // file, which the next open file usually reuses. If this task checked first and
            // unlocked afterwards, a lock request through the next file could come in between, with
            // the same owner id. The unlock would then release the new lock, and another mount
            // could acquire it while the program relies on it.
            let is_last = || self.owners.lock().remove(handle, owner);
            let (ino, class, number) = owner;
            let request = whole_file(class, number);
            self.client.unlock_if(ino, request, is_last).await;
        }
    }
}
