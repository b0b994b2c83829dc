//! The open file descriptions of a mount, by the handle that the kernel sends with each request.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use dfs_client::{CallingThread, ClusterFile, FileReader, GrantKeeper, LockHolder};
use dfs_types::InodeId;

use super::{
    descriptor::{Access, Origin, Syscall},
    file_state::{Closer, FileState},
    open_inode::OpenInode,
};
use crate::{error::Error, handles::HandleTable, kernel::heuristics::procfs, types::OpenMode};

/// An open file description.
pub(crate) struct FileHandle {
    inode: Arc<OpenInode>,
    access: Access,
    origin: Origin,
    /// Whether execve(2) opened the file. The handle then stays open while the program runs.
    executes: bool,
    /// The thread that opened the file, by which the prefetcher recognizes a thread that reads one
    /// file after another.
    opener: u32,
    /// The process that opened the file, if the file was hidden then.
    opener_process: Option<u32>,
    /// Whether a close by that process publishes the file: something has been written, or the file
    /// was created exclusively, as a lock file is.
    may_publish: AtomicBool,
    /// Holds the read-ahead state. Created by the first read.
    reader: OnceLock<FileReader>,
    /// The inode's page epoch when the handle was opened. The page epoch is a counter that grows
    /// whenever the kernel's cached pages of the file become stale. Any request with this handle
    /// proves that the kernel has dropped the pages of earlier epochs.
    page_epoch: u64,
    /// For a writer, keeps a space grant: cluster space and quota that the leader has promised to
    /// this mount in advance. Writes within the grant need no request, so they can continue through
    /// an outage.
    _grant_keeper: Option<GrantKeeper>,
}

impl FileHandle {
    pub(crate) fn new(
        inode: Arc<OpenInode>,
        mode: OpenMode,
        origin: Origin,
        opener: u32,
        page_epoch: u64,
        grant_keeper: Option<GrantKeeper>,
    ) -> Self {
        let is_hidden = inode.state().is_hidden();
        Self {
            opener_process: is_hidden.then(|| process_of(opener)),
            may_publish: AtomicBool::new(mode.is_exclusive()),
            inode,
            access: Access::of(mode, origin),
            origin,
            executes: mode.executes(),
            opener,
            reader: OnceLock::new(),
            page_epoch,
            _grant_keeper: grant_keeper,
        }
    }

    /// Restores a handle from the process that served the mount before a takeover.
    pub(crate) fn inherited(inode: Arc<OpenInode>, access: Access) -> Self {
        Self {
            inode,
            access,
            origin: Origin::Unchanged,
            executes: false,
            opener: 0,
            opener_process: None,
            may_publish: AtomicBool::new(false),
            reader: OnceLock::new(),
            page_epoch: 0,
            // Space is granted for a subvolume, and the subvolume of an inherited file is unknown
            // until the file is used.
            _grant_keeper: None,
        }
    }

    pub(crate) fn inode(&self) -> &Arc<OpenInode> {
        &self.inode
    }

    pub(crate) fn access(&self) -> Access {
        self.access
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    pub(crate) fn opener(&self) -> u32 {
        self.opener
    }

    /// Records that the content has been changed through this handle.
    pub(crate) fn record_change(&self) {
        self.may_publish.store(true, Ordering::Relaxed);
    }

    /// Returns what it says about a hidden file that `thread` closes a descriptor of this handle.
    pub(crate) fn closer(&self, thread: u32) -> Closer {
        if !self.inode.state().is_hidden() {
            return Closer::Unfinished;
        }
        if procfs::is_killed(thread) {
            return Closer::Killed;
        }
        let is_opener = |process| thread == self.opener || process_of(thread) == process;
        if self.may_publish.load(Ordering::Relaxed) && self.opener_process.is_some_and(is_opener) {
            Closer::Finished
        } else {
            Closer::Unfinished
        }
    }

    /// Whether the uncommitted data is all that of other processes than the one of `thread`, which
    /// has only inherited a descriptor. Every command of `script >log` closes one when it exits.
    pub(crate) fn is_bystander(&self, thread: u32) -> bool {
        let is_writer = || {
            let process = LockHolder::of(process_of(thread));
            self.inode.is_written_by(&[process])
        };
        thread != self.opener
            && self.inode.state() == FileState::Dirty
            && self.inode.is_written_by(&[LockHolder::Unidentified])
            && !is_writer()
    }

    /// Whether [`Self::reader`] has been called.
    pub(crate) fn has_reader(&self) -> bool {
        self.reader.get().is_some()
    }

    /// Returns this handle's reader of `file`, which must be the content of its inode.
    pub(crate) fn reader(&self, file: &ClusterFile) -> &FileReader {
        self.reader.get_or_init(|| file.reader())
    }

    /// Records that the kernel has sent a request with this handle. It has then processed the reply
    /// to the open request, and has dropped the pages that were stale at that time.
    pub(crate) fn confirm_pages(&self) {
        self.inode.kernel_file().confirm_pages(self.page_epoch);
    }

    /// Returns the content of the file for reading, or the sticky error that a read must report.
    /// `handle` is the number of this handle.
    pub(crate) async fn readable(&self, handle: u64) -> Result<&ClusterFile, Error> {
        let file = self.inode.file().await?;
        self.inode.check_failure();
        self.inode.report(handle, Syscall::Read)?;
        match self.inode.state() {
            FileState::Failed | FileState::Lost if !file.is_created() => Err(Error::DataLost),
            _ => Ok(file),
        }
    }
}

/// Returns the process of `thread`. All threads outside the PID namespace belong to process 0.
fn process_of(thread: u32) -> u32 {
    CallingThread::new(thread).process().unwrap_or(thread)
}

/// The handles of the regular files that are open on one mount.
pub(crate) struct OpenFiles {
    table: HandleTable<FileHandle>,
}

impl OpenFiles {
    pub(crate) fn new() -> Self {
        Self {
            table: HandleTable::new(),
        }
    }

    /// Reserves a number for [`Self::insert`].
    pub(crate) fn allocate(&self) -> u64 {
        self.table.allocate()
    }

    /// See [`HandleTable::continue_at`].
    pub(crate) fn continue_at(&self, first: u64) {
        self.table.continue_at(first);
    }

    pub(crate) fn insert(&self, handle: u64, open: FileHandle) {
        self.table.insert(handle, open);
    }

    pub(crate) fn remove(&self, handle: u64) -> Option<Arc<FileHandle>> {
        self.table.remove(handle)
    }

    /// Returns the open file description with this handle, or EBADF.
    pub(crate) fn get(&self, handle: u64) -> Result<Arc<FileHandle>, Error> {
        self.table.get(handle)
    }

    /// Like [`Self::get`], and also calls [`FileHandle::confirm_pages`].
    pub(crate) fn resolve(&self, handle: u64) -> Result<Arc<FileHandle>, Error> {
        let open = self.get(handle)?;
        open.confirm_pages();
        Ok(open)
    }

    /// Like [`Self::resolve`], but fails for a read-only handle.
    pub(crate) fn writable(&self, handle: u64) -> Result<Arc<FileHandle>, Error> {
        let open = self.resolve(handle)?;
        if open.access == Access::Read {
            return Err(Error::NotWritable);
        }
        Ok(open)
    }

    /// Whether a program on this mount is running from the file.
    pub(crate) fn is_executing(&self, ino: InodeId) -> bool {
        self.table
            .all()
            .iter()
            .any(|open| open.executes && open.inode.ino() == ino)
    }
}
