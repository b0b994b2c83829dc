//! flock(2) and fcntl(2) locks, coordinated across mounts by the metadata leader.
//!
//! The kernel forwards every lock request and keeps no lock state itself. An owner's locks on a
//! file are released when the handle through which it last locked is closed, including at process
//! exit. Record locks are also released when their owner closes any descriptor of the file (FLUSH),
//! as POSIX requires.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
};

use dfs_client::LockRequest;
use dfs_common::{
    ErrorCode, InodeId, checksum,
    lock::{Lock, LockClass, LockMode},
};

use super::{
    FileSystem,
    backend::Backend,
    error::Error,
    file::FileHandleState,
    inode::OpenInode,
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord},
};

/// Last byte of a range that covers the whole file, as the kernel sends it.
const RANGE_END: u64 = i64::MAX as u64;

/// A lock owner: the file, the lock class, and the kernel's id of the process or open file.
pub type LockOwnerKey = (InodeId, LockClass, u64);

/// The owners whose locks must be released on close. Some may have unlocked already.
#[derive(Debug, Default)]
pub(crate) struct LockOwners {
    /// The handle through which each owner last locked. Earlier handles may stay open in its child
    /// processes.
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
    pub(super) fn inherit(&mut self, handle: u64, owner: LockOwnerKey, recorded: CheckpointEntry) {
        self.last.insert(owner, handle);
        self.by_handle
            .entry(handle)
            .or_default()
            .insert(owner, recorded);
    }

    /// Whether the file has any lock owner on this mount.
    pub(super) fn has(&self, ino: InodeId) -> bool {
        self.last.keys().any(|(locked, ..)| *locked == ino)
    }

    /// Removes an owner whose `handle` was closed. Returns `false` if it has since locked through
    /// another handle.
    fn remove(&mut self, handle: u64, owner: LockOwnerKey) -> bool {
        let is_last = self.last.get(&owner) == Some(&handle);
        is_last && self.last.remove(&owner).is_some()
    }
}

/// A request that covers all locks of an owner in one class.
fn whole_file(class: LockClass, owner: u64) -> LockRequest {
    LockRequest {
        class,
        owner,
        kind: LockMode::Shared,
        start: 0,
        end: RANGE_END,
        pid: 0,
    }
}

/// Set in lock ids that denote a name instead of an inode.
const NAME_LOCK_BIT: u64 = 1 << 63;

/// The lock id of a name. No inode has such a number.
fn name_lock(parent: InodeId, name: &[u8]) -> InodeId {
    let digest = checksum::sha256(&[&parent.0.to_be_bytes(), name].concat());
    let head = digest.first_chunk().expect("32 bytes");
    InodeId(u64::from_be_bytes(*head) | NAME_LOCK_BIT)
}

/// Unlock requests for the name locks among `held`. The operations that took them ended with the
/// previous server.
pub fn abandoned_name_locks(held: &[LockOwnerKey]) -> impl Iterator<Item = (InodeId, LockRequest)> {
    let of_names = held.iter().filter(|(ino, _, _)| ino.0 & NAME_LOCK_BIT != 0);
    of_names.map(|(ino, class, owner)| (*ino, whole_file(*class, *owner)))
}

/// During a new leader's grace period no locks are granted, until all clients have reclaimed theirs
/// or their sessions have expired. This is reported as EAGAIN, which applications handle, instead
/// of EIO.
fn lock_error(error: dfs_client::Error) -> Error {
    match error.code() {
        ErrorCode::Overloaded => Error::LockGracePeriod,
        _ => error.into(),
    }
}

impl<B: Backend> FileSystem<B> {
    /// Acquires a lock through `handle`. With `wait`, blocks until the lock is free or `cancelled`
    /// is set. Afterwards the caller sees the names, attributes and data left by the previous
    /// holder.
    pub async fn lock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
        cancelled: &AtomicBool,
    ) -> Result<(), Error> {
        // Record the owner first, so that the lock is always released.
        self.lock_owners.lock().add(
            &self.checkpoint_log,
            handle,
            (ino, request.class, request.owner),
        )?;
        if let Some(inode) = self.inodes.get(ino) {
            if inode.is_lost() {
                return Err(Error::CreateRace);
            }
            let name = if inode.is_new_uncommitted() {
                self.uncommitted_names.lock().name_of(ino)
            } else {
                None
            };
            if let Some(name) = name {
                self.commit_before_lock(handle, &inode, name, request, wait, cancelled)
                    .await?;
            }
        }
        self.acquire_lock(ino, request, wait, cancelled).await?;
        let open = self.handles.get(handle);
        match open.as_deref() {
            // On failure the caller gets an error, but the lock stays until unlock or close,
            // because the owner may have held part of the range before. An owner that had lost all
            // its locks will not unlock, so that lock is revoked.
            Ok(FileHandleState::Write { inode, .. }) => {
                let has_lost_lock = self.backend.has_lost_lock(ino, request);
                let (outcome, ()) = tokio::join!(
                    inode.catch_up(&self.backend, handle, has_lost_lock),
                    self.cache.catch_up()
                );
                if let Ok(open) = &open {
                    open.checkpoint();
                }
                if has_lost_lock && outcome.is_err() {
                    self.backend.revoke_lock(ino, request).await;
                }
                outcome
            }
            _ => {
                self.cache.catch_up().await;
                Ok(())
            }
        }
    }

    /// Commits a new file before it is locked, because a lock on a file that other mounts cannot
    /// see excludes nobody. If another mount has meanwhile committed a file under the same name,
    /// locking this one fails. A lock on the name serializes this step across mounts.
    async fn commit_before_lock(
        &self,
        handle: u64,
        inode: &OpenInode<B>,
        (parent, name): (InodeId, Vec<u8>),
        request: LockRequest,
        wait: bool,
        cancelled: &AtomicBool,
    ) -> Result<(), Error> {
        let name_lock = name_lock(parent, &name);
        let name_request = LockRequest {
            kind: LockMode::Exclusive,
            ..whole_file(LockClass::Flock, request.owner)
        };
        // Held only until the file is committed.
        self.acquire_lock(name_lock, name_request, true, cancelled)
            .await?;
        let result = async {
            let other = self
                .backend
                .lookup_committed(parent, &name)
                .await?
                .filter(|other| other.ino != inode.ino);
            let had_lost_race = inode.set_lost_create_race(other.is_some());
            match other {
                None => {
                    self.fsync(handle).await?;
                    // Another mount may have committed its file just before.
                    match inode.lost_create_race() {
                        false => Ok(()),
                        true if wait => Err(Error::CreateRace),
                        true => Err(Error::LockConflict),
                    }
                }
                // The creator of the other file is about to lock it, so the first attempt fails
                // with EAGAIN, as does every attempt while that file is locked. After that, ESTALE
                // makes the application open the other file.
                Some(other)
                    if !wait
                        && (!had_lost_race
                            || self.test_lock(other.ino, request).await?.is_some()) =>
                {
                    Err(Error::LockConflict)
                }
                Some(_) => Err(Error::CreateRace),
            }
        };
        let result = result.await;
        self.backend.unlock(name_lock, name_request).await;
        result
    }

    async fn acquire_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
        cancelled: &AtomicBool,
    ) -> Result<(), Error> {
        loop {
            match self.backend.take_lock(ino, request, wait).await {
                Ok(None) => return Ok(()),
                Ok(Some(_)) if !wait => {
                    return Err(Error::LockConflict);
                }
                Ok(Some(_)) => {}
                // A blocking request also waits out the grace period.
                Err(error) if wait && error.code() == ErrorCode::Overloaded => {}
                Err(error) => return Err(lock_error(error)),
            }
            if cancelled.load(Ordering::Relaxed) {
                return Err(Error::Interrupted);
            }
        }
    }

    /// Returns a lock that conflicts with `request`.
    pub async fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        self.backend
            .test_lock(ino, request)
            .await
            .map_err(lock_error)
    }

    /// Releases the locks of the owner in the range of `request`.
    pub async fn unlock(&self, ino: InodeId, request: LockRequest) {
        self.backend.unlock(ino, request).await;
    }

    /// Releases the record locks of a process that closes the file, whichever descriptor they were
    /// taken through.
    pub async fn unlock_records(&self, ino: InodeId, owner: u64) {
        if self
            .lock_owners
            .lock()
            .last
            .contains_key(&(ino, LockClass::Record, owner))
        {
            self.abandon_changes(ino, owner);
            self.unlock(ino, whole_file(LockClass::Record, owner)).await;
        }
    }

    /// Releases the locks taken through a handle that is being closed.
    pub async fn unlock_handle(&self, handle: u64) {
        let owners = self
            .lock_owners
            .lock()
            .by_handle
            .remove(&handle)
            .unwrap_or_default();
        if let Ok(open) = self.handles.get(handle) {
            // Mark a killed process's dirty data as abandoned before another process can get the
            // lock.
            open.inode().forget_handle(handle);
        }
        // Keep each checkpoint entry until its lock is released, so that the next server releases
        // it after a crash.
        for (owner, _recorded) in owners {
            if self.lock_owners.lock().remove(handle, owner) {
                self.unlock(owner.0, whole_file(owner.1, owner.2)).await;
            }
        }
    }
}
