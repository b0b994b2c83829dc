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
    lock::{LockClass, LockMode, Lock},
};

use super::{
    Fs,
    backend::Backend,
    error::Error,
    file::Handle,
    handover::{HandoverEntry, HandoverLog, HandoverRecord},
    inode::OpenInode,
};

/// Last byte of a range that covers the whole file, as the kernel sends it.
const RANGE_END: u64 = i64::MAX as u64;

/// A lock owner: the file, the lock class, and the kernel's id of the process or open file.
pub(crate) type Owner = (InodeId, LockClass, u64);

/// The owners whose locks must be released on close. Some may have unlocked already.
#[derive(Debug, Default)]
pub(crate) struct LockOwners {
    /// The handle through which each owner last locked. Earlier handles may stay open in its child
    /// processes.
    last: HashMap<Owner, u64>,
    /// The owners of each handle, with their checkpoint entries.
    by_handle: HashMap<u64, HashMap<Owner, HandoverEntry>>,
}

impl LockOwners {
    /// Records that `owner` locks through `handle`.
    fn add(&mut self, log: &HandoverLog, handle: u64, owner: Owner) -> Result<(), Error> {
        let before = self.last.get(&owner).copied();
        if before == Some(handle) {
            return Ok(());
        }
        let record = HandoverRecord::Lock { handle, owner };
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
    pub(super) fn inherit(&mut self, handle: u64, owner: Owner, recorded: HandoverEntry) {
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
    fn remove(&mut self, handle: u64, owner: Owner) -> bool {
        let is_last = self.last.get(&owner) == Some(&handle);
        is_last && self.last.remove(&owner).is_some()
    }
}

/// A request that covers all locks of an owner in one class.
fn everything(class: LockClass, owner: u64) -> LockRequest {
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
pub(crate) fn left_name_locks(held: &[Owner]) -> impl Iterator<Item = (InodeId, LockRequest)> {
    let of_names = held.iter().filter(|(ino, _, _)| ino.0 & NAME_LOCK_BIT != 0);
    of_names.map(|(ino, class, owner)| (*ino, everything(*class, *owner)))
}

fn busy() -> Error {
    Error::refused(
        libc::EAGAIN,
        "the name now refers to another file, which is locked",
    )
}

fn replaced() -> Error {
    Error::refused(
        libc::ESTALE,
        "another mount created this file concurrently: open it again",
    )
}

/// During a new leader's grace period no locks are granted, until all clients have reclaimed theirs
/// or their sessions have expired. This is reported as EAGAIN, which applications handle, instead
/// of EIO.
fn lock_error(error: dfs_client::Error) -> Error {
    match error.code {
        ErrorCode::Overloaded => Error::refused(
            libc::EAGAIN,
            "the new leader is in its lock grace period: try again",
        ),
        _ => error.into(),
    }
}

impl<B: Backend> Fs<B> {
    /// Acquires a lock through `handle`. With `wait`, blocks until the lock is free or `cancelled`
    /// is set. Afterwards the caller sees the names, attributes and data left by the previous
    /// holder.
    pub(crate) async fn lock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
        given_up: &AtomicBool,
    ) -> Result<(), Error> {
        // Record the owner first, so that the lock is always released.
        self.lock_owners.lock().add(
            &self.handover_log,
            handle,
            (ino, request.class, request.owner),
        )?;
        if let Some(inode) = self.inodes.get(ino) {
            if inode.is_lost() {
                return Err(replaced());
            }
            let name = if inode.is_unpublished_writer() {
                self.pending.lock().of(ino)
            } else {
                None
            };
            if let Some(name) = name {
                self.show(handle, &inode, name, request, wait, given_up)
                    .await?;
            }
        }
        self.take(ino, request, wait, given_up).await?;
        let open = self.handles.get(handle);
        match open.as_deref() {
            // On failure the caller gets an error, but the lock stays until unlock or close,
            // because the owner may have held part of the range before. An owner that had lost all
            // its locks will not unlock, so that lock is revoked.
            Ok(Handle::Write { inode, .. }) => {
                let has_lost_lock = self.backend.has_lost_lock(ino, request);
                let (outcome, ()) = tokio::join!(
                    inode.catch_up(&self.backend, handle, has_lost_lock),
                    self.coherence.catch_up()
                );
                if let Ok(open) = &open {
                    open.record_version();
                }
                if has_lost_lock && outcome.is_err() {
                    self.backend.take_back_lock(ino, request).await;
                }
                outcome
            }
            _ => {
                self.coherence.catch_up().await;
                Ok(())
            }
        }
    }

    /// Commits a new file before it is locked, because a lock on a file that other mounts cannot
    /// see excludes nobody. If another mount has meanwhile committed a file under the same name,
    /// locking this one fails. A lock on the name serializes this step across mounts.
    async fn show(
        &self,
        handle: u64,
        inode: &OpenInode<B>,
        (parent, name): (InodeId, Vec<u8>),
        request: LockRequest,
        wait: bool,
        given_up: &AtomicBool,
    ) -> Result<(), Error> {
        let name_lock = name_lock(parent, &name);
        let turn = LockRequest {
            kind: LockMode::Exclusive,
            ..everything(LockClass::Flock, request.owner)
        };
        // Held only until the file is committed.
        self.take(name_lock, turn, true, given_up).await?;
        let shown = async {
            let other = self
                .backend
                .lookup_published(parent, &name)
                .await?
                .filter(|other| other.ino != inode.ino);
            let was_beaten = inode.set_beaten(other.is_some());
            match other {
                None => {
                    self.fsync(handle).await?;
                    // Another mount may have committed its file just before.
                    match inode.is_beaten() {
                        false => Ok(()),
                        true if wait => Err(replaced()),
                        true => Err(busy()),
                    }
                }
                // The creator of the other file is about to lock it, so the first attempt fails
                // with EAGAIN, as does every attempt while that file is locked. After that, ESTALE
                // makes the application open the other file.
                Some(other)
                    if !wait
                        && (!was_beaten || self.test_lock(other.ino, request).await?.is_some()) =>
                {
                    Err(busy())
                }
                Some(_) => Err(replaced()),
            }
        };
        let shown = shown.await;
        self.backend.give_up_lock(name_lock, turn).await;
        shown
    }

    async fn take(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
        given_up: &AtomicBool,
    ) -> Result<(), Error> {
        loop {
            match self.backend.take_lock(ino, request, wait).await {
                Ok(None) => return Ok(()),
                Ok(Some(_)) if !wait => {
                    return Err(Error::refused(libc::EAGAIN, "the lock is held by another owner"));
                }
                Ok(Some(_)) => {}
                // A blocking request also waits out the grace period.
                Err(error) if wait && error.code == ErrorCode::Overloaded => {}
                Err(error) => return Err(lock_error(error)),
            }
            if given_up.load(Ordering::Relaxed) {
                return Err(Error::refused(
                    libc::EINTR,
                    "the lock request was cancelled",
                ));
            }
        }
    }

    /// Returns a lock that conflicts with `request`.
    pub(crate) async fn test_lock(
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
    pub(crate) async fn unlock(&self, ino: InodeId, request: LockRequest) {
        self.backend.give_up_lock(ino, request).await;
    }

    /// Releases the record locks of a process that closes the file, whichever descriptor they were taken through.
    pub(crate) async fn unlock_records(&self, ino: InodeId, owner: u64) {
        if self
            .lock_owners
            .lock()
            .last
            .contains_key(&(ino, LockClass::Record, owner))
        {
            self.leave_behind(ino, owner);
            self.unlock(ino, everything(LockClass::Record, owner)).await;
        }
    }

    /// Releases the locks taken through a handle that is being closed.
    pub(crate) async fn unlock_handle(&self, handle: u64) {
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
                self.unlock(owner.0, everything(owner.1, owner.2)).await;
            }
        }
    }
}
