//! Tracks which processes modified an open file, for the interaction of dirty data with locks.

use dfs_client::LockRequest;
use dfs_common::{InodeId, lock::LockMode};
use parking_lot::Mutex;

use super::{FileSystem, backend::Backend, error::Error, file::FileHandleState};

/// A process, as the kernel names it in requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallerId {
    /// The owner of its record locks. Only some requests contain it.
    pub owner: Option<u64>,
    /// The calling thread; 0 if it is in another PID namespace.
    pub thread: u32,
}

impl CallerId {
    fn is(self, other: Self) -> bool {
        self.owner.is_some() && self.owner == other.owner
            || self.thread != 0 && self.thread == other.thread
    }
}

/// The processes that have changed a file through one handle.
#[derive(Debug, Default)]
pub(crate) struct HandleWriters(Mutex<WriterHistory>);

#[derive(Debug, Default)]
struct WriterHistory {
    last: Option<CallerId>,
    /// Whether there was another one before, for example the parent of the last one.
    are_several: bool,
}

impl HandleWriters {
    fn add(&self, process: CallerId) {
        let mut known = self.0.lock();
        let before = known.last;
        known.are_several |= before.is_some_and(|before| !before.is(process));
        known.last = Some(CallerId {
            owner: process.owner.or(before.and_then(|before| before.owner)),
            ..process
        });
    }

    /// Whether nobody but the owner of these record locks has changed the file.
    fn is_only(&self, owner: u64) -> bool {
        let known = self.0.lock();
        !known.are_several && known.last.is_some_and(|last| last.owner == Some(owner))
    }
}

impl<B: Backend> FileSystem<B> {
    /// Records that `process` is about to modify a file through `handle`.
    pub fn record_writer(&self, handle: u64, process: CallerId) {
        if let Ok(FileHandleState::Write {
            writers: changers, ..
        }) = self.handles.get(handle).as_deref()
        {
            changers.add(process);
        }
    }

    /// Commits dirty data if `request` downgrades an exclusive lock, because other mounts may then
    /// read the file. Call before [`Self::lock`].
    ///
    /// # Errors
    /// The commit failed. The caller must keep the exclusive lock.
    pub async fn commit_before_downgrade(
        &self,
        handle: u64,
        ino: InodeId,
        request: LockRequest,
    ) -> Result<(), Error> {
        match request.kind == LockMode::Shared && self.backend.has_exclusive_lock(ino, request) {
            true => self.commit_before_unlock(handle).await,
            false => Ok(()),
        }
    }

    /// To be called before the record locks of `owner` are released because it closes the file. If
    /// it was killed, what it has written under them is half done, and nobody else may continue
    /// with that. Its handle is released only later.
    pub(super) fn abandon_changes(&self, ino: InodeId, owner: u64) {
        let Some(inode) = self.inodes.get(ino).filter(|inode| inode.was_killed()) else {
            return;
        };
        let left = self.handles.map(|handle| match handle {
            FileHandleState::Write {
                inode,
                writers: changers,
                number,
                ..
            } if inode.ino == ino && changers.is_only(owner) => Some(*number),
            _ => None,
        });
        inode.abandon_changes(&left.into_iter().flatten().collect::<Vec<_>>());
    }
}
