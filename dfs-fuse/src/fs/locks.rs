//! File locks of flock(2) and fcntl(2), shared with other mounts through the metadata leader.
//!
//! The kernel passes every lock request to this mount and keeps no locks itself. An owner's locks on a file are released
//! when the handle is closed through which it has locked last, which includes the end of a program. Record locks are
//! also released when their owner closes any descriptor of the file (FLUSH), as POSIX requires.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, Ordering},
};

use dfs_client::LockRequest;
use dfs_common::{
    ErrorCode, InodeId, checksum,
    lock::{Class, Kind, Lock},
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

/// A file, and the process or open file that has locked it.
pub(crate) type Owner = (InodeId, Class, u64);

/// The owners whose locks must be released when a file is closed. A lock may have been released since.
#[derive(Debug, Default)]
pub(crate) struct LockOwners {
    /// The handle through which each owner has locked last. It may have closed earlier ones, which its child processes
    /// still have open.
    last: HashMap<Owner, u64>,
    /// The owners of each handle, with their records for the next process.
    by_handle: HashMap<u64, HashMap<Owner, HandoverEntry>>,
}

impl LockOwners {
    /// Notes that `owner` locks through `handle`.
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

    /// Continues with an owner that is already recorded.
    pub(super) fn inherit(&mut self, handle: u64, owner: Owner, recorded: HandoverEntry) {
        self.last.insert(owner, handle);
        self.by_handle
            .entry(handle)
            .or_default()
            .insert(owner, recorded);
    }

    /// Whether anybody has locked the file on this mount.
    pub(super) fn has(&self, ino: InodeId) -> bool {
        self.last.keys().any(|(locked, ..)| *locked == ino)
    }

    /// Forgets an owner whose `handle` is closed. Returns `false` if it has locked through another one since.
    fn remove(&mut self, handle: u64, owner: Owner) -> bool {
        let is_last = self.last.get(&owner) == Some(&handle);
        is_last && self.last.remove(&owner).is_some()
    }
}

/// A request that covers all locks of an owner in one class.
fn everything(class: Class, owner: u64) -> LockRequest {
    LockRequest {
        class,
        owner,
        kind: Kind::Shared,
        start: 0,
        end: RANGE_END,
        pid: 0,
    }
}

/// Set in lock ids that stand for a name and not for an inode.
const NAME_LOCK_BIT: u64 = 1 << 63;

/// The lock id of a name. No inode has such a number.
fn name_lock(parent: InodeId, name: &[u8]) -> InodeId {
    let digest = checksum::sha256(&[&parent.0.to_be_bytes(), name].concat());
    let head = digest.first_chunk().expect("32 bytes");
    InodeId(u64::from_be_bytes(*head) | NAME_LOCK_BIT)
}

/// The locks on names among `held`, which a process has left: the operations that needed them ended with it.
pub(crate) fn left_name_locks(held: &[Owner]) -> impl Iterator<Item = (InodeId, LockRequest)> {
    let of_names = held.iter().filter(|(ino, _, _)| ino.0 & NAME_LOCK_BIT != 0);
    of_names.map(|(ino, class, owner)| (*ino, everything(*class, *owner)))
}

fn busy() -> Error {
    Error::refused(
        libc::EAGAIN,
        "somebody has locked the file that has its name now",
    )
}

fn replaced() -> Error {
    Error::refused(
        libc::ESTALE,
        "another mount has made this file at the same moment: open it again",
    )
}

/// A new leader grants no locks until all clients have reported theirs, and those that have died delay it until their
/// sessions end. For programs the file is locked until then: they are prepared for that, but not for EIO.
fn lock_error(error: dfs_client::Error) -> Error {
    match error.code {
        ErrorCode::Overloaded => Error::refused(
            libc::EAGAIN,
            "the new leader does not know all locks yet: try again",
        ),
        _ => error.into(),
    }
}

impl<B: Backend> Fs<B> {
    /// Takes a lock through `handle`. With `wait` it waits until the lock is free, or until `given_up` is set. After that,
    /// the caller finds the names, attributes and content that the last holder has left.
    pub(crate) async fn lock(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
        given_up: &AtomicBool,
    ) -> Result<(), Error> {
        // Noted before the lock is taken, so that it is always released.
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
            // If this fails, the program must not go on as if it had the lock. The lock stays until the program unlocks or
            // closes the file: it may have had a part of it before. But if it has lost all it had, it has nothing to unlock.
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

    /// Publishes a new file before it is locked: as long as no other mount can see the file, a lock on it would exclude
    /// nobody. If another mount has published a file under the same name in the meantime, others lock that one, and the
    /// lock on this file fails. A lock on the name makes sure that only one mount does this at a time.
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
            kind: Kind::Exclusive,
            ..everything(Class::Whole, request.owner)
        };
        // Held only until the file is published.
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
                    // Another mount may have published its file just before.
                    match inode.is_beaten() {
                        false => Ok(()),
                        true if wait => Err(replaced()),
                        true => Err(busy()),
                    }
                }
                // Whoever has published the other file is about to lock it, so the first attempt fails with EAGAIN,
                // like every attempt while that file is locked. After that, ESTALE makes the program open the other
                // file.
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
                    return Err(Error::refused(libc::EAGAIN, "somebody else has the lock"));
                }
                Ok(Some(_)) => {}
                // A caller that waits for a lock waits for that too.
                Err(error) if wait && error.code == ErrorCode::Overloaded => {}
                Err(error) => return Err(lock_error(error)),
            }
            if given_up.load(Ordering::Relaxed) {
                return Err(Error::refused(
                    libc::EINTR,
                    "nobody waits for the lock any more",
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
            .contains_key(&(ino, Class::Record, owner))
        {
            self.leave_behind(ino, owner);
            self.unlock(ino, everything(Class::Record, owner)).await;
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
            // What a killed process has written through it must count as left behind before others get the lock.
            open.inode().forget_handle(handle);
        }
        // Each record stays until the lock is released: if this process dies, the next one has to release it.
        for (owner, _recorded) in owners {
            if self.lock_owners.lock().remove(handle, owner) {
                self.unlock(owner.0, everything(owner.1, owner.2)).await;
            }
        }
    }
}
