//! [`FileLocker`] ties file locks to commits, so that each holder of a lock sees what the previous
//! holder has written.
//!
//! A file is refreshed after a lock on it is acquired. Before a lock is released or downgraded, the
//! write-behind log and the *protected files* are committed. Those are the locked file and, for an
//! exclusive lock, the files that its holder or a descendant has written, except hidden ones.
//!
//! If a commit misses its deadline, the call fails, but the data and the lock are kept. The lock is
//! released in the background once every protected file is committed or has failed for good.
//!
//! A method that implements a system call is documented on `FileSystem`, under the same name.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use dfs_client::{CallingThread, LockHolder, LockQueryHandler, LockRequest};
use dfs_types::{
    InodeId,
    lock::{Lock, LockClass, LockMode},
};
use futures::{FutureExt as _, StreamExt as _, stream};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{
    context::MountContext,
    error::Error,
    file::{
        descriptor::{Access, Syscall},
        file_state::{FileEvent, FileState},
        inode_table::OpenInodes,
        locks::{self, LockTable, LockWait},
        open_files::{FileHandle, OpenFiles},
        open_inode::OpenInode,
        pending_unlocks::{PendingUnlock, ProtectedFiles},
        refresh,
    },
    kernel::{
        heuristics::{closing_handles::ReleasingHandle, procfs},
        numbering::InodeNumbering,
    },
    takeover::{CheckpointEntry, CheckpointLog},
    types::{Caller, LockOwnerKey},
};

/// Maximum number of concurrent commits of one unlock.
const COMMITS_MAX: usize = 16;
/// Pause between the attempts of a background unlock to commit.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long an unlock waits for the list of a process's mappings. Reading it takes locks that
/// another thread of the process may hold while it waits for this mount.
const MAPPINGS_WAIT: Duration = Duration::from_secs(1);

/// How the commits for an unlock have ended.
enum CommitProgress {
    /// Every protected file is committed, or has failed for good.
    Ended(Result<(), Error>),
    /// Data is kept for a later commit, so the lock must be kept too.
    Stalled(Error),
}

pub(super) struct FileLocker {
    mount: Arc<MountContext>,
    inodes: Arc<OpenInodes>,
    files: Arc<OpenFiles>,
    locks: Arc<LockTable>,
}

impl FileLocker {
    pub(super) fn new(
        mount: Arc<MountContext>,
        inodes: Arc<OpenInodes>,
        files: Arc<OpenFiles>,
        log: CheckpointLog,
    ) -> Self {
        Self {
            locks: Arc::new(LockTable::new(mount.client().locks().clone(), log)),
            mount,
            inodes,
            files,
        }
    }

    pub(super) async fn lock(
        &self,
        handle: u64,
        ino: InodeId,
        mut request: LockRequest,
        wait: LockWait,
        cancelled: &AtomicBool,
    ) -> Result<(), Error> {
        // Directories are locked by the kernel, so every handle here is a file's.
        let open = self.files.resolve(handle)?;
        let inode = open.inode();
        inode.check_failure();
        inode.report(handle, Syscall::Lock)?;
        // A lock publishes a hidden file. The name of a new one is only reserved at the leader. A
        // lock survives a crash of this process, but that reservation does not. Another mount could
        // then create the name again and lock a different inode.
        if open.access() != Access::Read && inode.state().is_hidden() {
            inode.commit(FileEvent::Sync, Some(handle)).await?;
        }
        request.pid = holding_process(&open, request);
        // Besides a downgrade, the request can replace the lock of another holder. The kernel
        // reuses the owner id of a closed file, possibly before that file's lock is released.
        let holders = self.exclusive_holders(ino, request);
        let is_replaced = |holder: &LockHolder| {
            request.kind == LockMode::Shared || *holder != LockHolder::of(request.pid)
        };
        if holders.iter().any(is_replaced) {
            let unlock = self.begin_explicit(&open, request, None).boxed().await;
            match commit(&self.mount, &unlock, ino, Some(handle))
                .boxed()
                .await
            {
                CommitProgress::Ended(outcome) => outcome?,
                CommitProgress::Stalled(error) => return Err(error),
            }
        }
        let grant = self
            .locks
            .lock(handle, ino, request, wait, cancelled)
            .boxed()
            .await?;
        // If the refresh fails, the lock is kept until unlock or close. Undoing it could release a
        // part of the range that the owner held before this call.
        if inode.state() == FileState::Unnamed {
            return Ok(());
        }
        refresh::revalidate(inode, grant.attr).await?;
        inode.kernel_file().update(inode.file().await?).await;
        Ok(())
    }

    pub(super) async fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<Option<Lock>, Error> {
        self.locks.test(ino, request).boxed().await
    }

    pub(super) async fn unlock(&self, handle: u64, request: LockRequest) -> Result<(), Error> {
        let open = self.files.resolve(handle)?;
        let unlock = self.begin_explicit(&open, request, Some(request));
        let unlock = unlock.boxed().await;
        self.finish_unlock(unlock, open.inode().ino(), handle)
            .boxed()
            .await
    }

    /// Handles the close of one descriptor of `handle`, which ends the record locks of
    /// `lock_owner`. The kernel has already written back the mapped pages.
    pub(super) async fn flush(
        &self,
        handle: u64,
        inode: &Arc<OpenInode>,
        lock_owner: u64,
        caller: Caller,
    ) -> Result<(), Error> {
        let ino = inode.ino();
        let owner = (ino, LockClass::Record, lock_owner);
        let mut outcome = Ok(());
        if self.locks.has_owner(owner) {
            let request = locks::whole_file(LockClass::Record, lock_owner);
            let holders = self.exclusive_holders(ino, request);
            let files = self.protected_files(inode, FileEvent::SyncVisible, &holders);
            let unlock = self
                .locks
                .unlocks()
                .begin(vec![owner], Some(request), files);
            outcome = self.finish_unlock(unlock, ino, handle).boxed().await;
        }
        if self
            .locks
            .owners_of(handle)
            .iter()
            .any(|other| *other != owner)
        {
            let closer = CallingThread::new(caller.pid).process();
            self.locks.closing().record_flush(ino, handle, closer);
        }
        outcome
    }

    /// Call this as soon as the RELEASE of `handle` arrives. If it returns a value, the handle may
    /// have locks, and the value must be passed to [`Self::release`].
    pub(super) fn begin_release(&self, handle: u64, ino: InodeId) -> Option<ReleasingHandle<'_>> {
        self.locks.closing().begin_release(ino, handle)
    }

    /// Releases the locks of a handle whose last descriptor and last mapping are gone.
    pub(super) async fn release(
        &self,
        releasing: ReleasingHandle<'_>,
        handle: u64,
        inode: &Arc<OpenInode>,
    ) -> Result<(), Error> {
        let ino = inode.ino();
        let owners = self.locks.owners_of(handle);
        let mut holders = Vec::new();
        let mut closed = Vec::new();
        for &(_, class, owner) in &owners {
            holders.extend(self.exclusive_holders(ino, locks::whole_file(class, owner)));
            closed.push(self.mount.client().locks().mark_closed(ino, owner));
        }
        // The last closer has inherited the lock, even if its parent has exited since.
        if !holders.is_empty() {
            holders.extend(releasing.closer().map(LockHolder::of));
        }
        let files = self.protected_files(inode, FileEvent::SyncVisible, &holders);
        let unlock = self.locks.unlocks().begin(owners, None, files);
        let error = match commit(&self.mount, &unlock, ino, None).await {
            CommitProgress::Ended(outcome) => {
                self.locks.release_handle(handle).await;
                return outcome;
            }
            CommitProgress::Stalled(error) => error,
        };
        let mount = Arc::clone(&self.mount);
        let locks = Arc::clone(&self.locks);
        self.mount.spawn(async move {
            commit_through_outage(&mount, &unlock, ino).await;
            locks.release_handle(handle).await;
            drop(closed);
        });
        Err(error)
    }

    /// Releases the locks of the handles that the previous server has closed. That server has either
    /// committed the protected files or lost their data.
    pub(super) fn release_inherited(&self) {
        for (handle, ino) in self.locks.handles() {
            if self.files.get(handle).is_err() {
                let locks = Arc::clone(&self.locks);
                self.mount.spawn(async move {
                    let _releasing = locks.closing().begin_release(ino, handle);
                    locks.release_handle(handle).await;
                });
            }
        }
    }

    /// Waits for the background unlocks, which the next server would not know. Call this after
    /// committing all files.
    pub(super) async fn wait_for_unlocks(&self) -> Result<(), Error> {
        let deadline = self.mount.client().options().deadline;
        let unlocked = timeout(deadline, self.locks.unlocks().wait_until_empty());
        unlocked.await.map_err(|_| Error::TimedOut(deadline))
    }

    /// Returns the function that answers the leader's lock queries.
    pub(super) fn query_handler(&self) -> LockQueryHandler {
        let locks = Arc::clone(&self.locks);
        Arc::new(move |ino| locks.answer_query(ino).boxed())
    }

    /// See [`LockTable::inherit`].
    pub(super) fn inherit(&self, handle: u64, owner: LockOwnerKey, entry: CheckpointEntry) {
        self.locks.inherit(handle, owner, entry);
    }

    fn exclusive_holders(&self, ino: InodeId, request: LockRequest) -> Vec<LockHolder> {
        self.mount.client().locks().exclusive_holders(ino, request)
    }

    /// Returns the `locked` file, which `event` commits, and the files that `holders` have written.
    fn protected_files(
        &self,
        locked: &Arc<OpenInode>,
        event: FileEvent,
        holders: &[LockHolder],
    ) -> ProtectedFiles {
        let mut files = ProtectedFiles::new();
        if !holders.is_empty() {
            for inode in self.inodes.dirty() {
                if awaits_commit(&inode) && inode.is_written_by(holders) {
                    files.insert(inode.ino(), (inode, FileEvent::SyncVisible));
                }
            }
        }
        files.insert(locked.ino(), (Arc::clone(locked), event));
        files
    }

    /// Begins an unlock of `range` by a lock call, or without `range` a downgrade, and makes the
    /// kernel write back the mapped pages of the file.
    async fn begin_explicit(
        &self,
        open: &FileHandle,
        request: LockRequest,
        range: Option<LockRequest>,
    ) -> PendingUnlock {
        let inode = open.inode();
        let ino = inode.ino();
        let mut holders = self.exclusive_holders(ino, request);
        // Any process that has inherited the descriptor can release a flock(2) lock.
        let caller = CallingThread::current().and_then(CallingThread::process);
        let caller = caller.map(LockHolder::of);
        if !holders.is_empty() && caller.is_some_and(|caller| !holders.contains(&caller)) {
            holders = holders
                .into_iter()
                .map(LockHolder::while_open)
                .chain(caller)
                .collect();
        }
        // An unlock by a reader must not publish a hidden file.
        let event = match open.access() {
            Access::Read => FileEvent::SyncVisible,
            Access::Write | Access::Append => FileEvent::Sync,
        };
        let files = self.protected_files(inode, event, &holders);
        let owners = vec![(ino, request.class, request.owner)];
        let unlock = self.locks.unlocks().begin(owners, range, files);
        // The kernel writes mapped pages back only if it drops all pages of the file, after which
        // a database would have to read them again. So look for a mapping first.
        if !holders.is_empty()
            && self.mount.kernel().is_connected()
            && inode.has_working_writer()
            && self.may_be_mapped(ino, holders).await
        {
            inode.kernel_file().write_back_mapped_pages().await;
        }
        unlock
    }

    /// Whether one of `holders` may have a writable shared mapping of `ino`.
    async fn may_be_mapped(&self, ino: InodeId, holders: Vec<LockHolder>) -> bool {
        let number = InodeNumbering::new(self.mount.options().root).number(ino);
        let search = spawn_blocking(move || {
            holders.into_iter().any(|holder| match holder {
                LockHolder::Process(pid) => procfs::may_map_for_writing(pid, number),
                LockHolder::Unidentified => true,
            })
        });
        !matches!(timeout(MAPPINGS_WAIT, search).await, Ok(Ok(false)))
    }

    /// Commits the files of `unlock` and releases its range, in the background if a commit stalls.
    async fn finish_unlock(
        &self,
        unlock: PendingUnlock,
        ino: InodeId,
        handle: u64,
    ) -> Result<(), Error> {
        let error = match commit(&self.mount, &unlock, ino, Some(handle)).await {
            CommitProgress::Ended(outcome) => {
                self.locks.unlock(ino, &unlock).await;
                return outcome;
            }
            CommitProgress::Stalled(error) => error,
        };
        let mount = Arc::clone(&self.mount);
        let locks = Arc::clone(&self.locks);
        self.mount.spawn(async move {
            commit_through_outage(&mount, &unlock, ino).await;
            locks.unlock(ino, &unlock).await;
        });
        Err(error)
    }
}

/// Returns the process whose changes the lock of `request` is going to protect.
///
/// In `( flock 9; command ) 9>lock`, flock(1) exits at once, and the lock stays with the shell that
/// has opened the file. So a flock(2) lock belongs to the opener if that is an ancestor.
fn holding_process(open: &FileHandle, request: LockRequest) -> u32 {
    if request.class != LockClass::Flock || open.opener() == request.pid {
        return request.pid;
    }
    let opener = CallingThread::new(open.opener()).process();
    opener
        .filter(|opener| CallingThread::new(request.pid).descends_from(*opener))
        .unwrap_or(request.pid)
}

/// Whether the file has changes that other mounts are going to see without a further system call.
fn awaits_commit(inode: &OpenInode) -> bool {
    inode.state() == FileState::Dirty
}

/// Commits the write-behind log and the files of `unlock`, whose call came through `handle` of the
/// `locked` file. Sticky errors are left for fsync(2) and close(2), because few applications check
/// the result of an unlock.
async fn commit(
    mount: &MountContext,
    unlock: &PendingUnlock,
    locked: InodeId,
    handle: Option<u64>,
) -> CommitProgress {
    if let Err(error) = mount.client().drain_log().await {
        return CommitProgress::Stalled(error.into());
    }
    let mut commits = Vec::new();
    for (ino, (inode, event)) in unlock.files() {
        let handle = handle.filter(|_| ino == locked);
        commits.push(async move {
            let outcome = inode.commit(event, handle).await;
            (inode, outcome)
        });
    }
    // Every commit runs to its end, because the state of its file changes only then.
    let outcomes: Vec<_> = stream::iter(commits).buffered(COMMITS_MAX).collect().await;
    let mut ended = Ok(());
    let mut stall = None;
    for (inode, outcome) in outcomes {
        match outcome {
            Err(error) if awaits_commit(&inode) => stall = Some(error),
            outcome => {
                unlock.remove_file(inode.ino());
                ended = ended.and(outcome);
            }
        }
    }
    stall.map_or(CommitProgress::Ended(ended), CommitProgress::Stalled)
}

/// Repeats [`commit`] until no data is kept any more. A file that fails logs its error, and reports
/// it through its handles.
async fn commit_through_outage(mount: &MountContext, unlock: &PendingUnlock, locked: InodeId) {
    tracing::info!(
        ino = locked.0,
        "keeping a lock until the data written under it is committed"
    );
    while let CommitProgress::Stalled(error) = commit(mount, unlock, locked, None).await {
        tracing::debug!(ino = locked.0, %error, "cannot commit the data written under a lock");
        sleep(RETRY_DELAY).await;
    }
}
