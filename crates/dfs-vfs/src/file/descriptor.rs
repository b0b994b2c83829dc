//! What an open inode knows about each of its handles: the access mode and the sticky error.
//!
//! When a file loses uncommitted data, each of its handles gets a *sticky error*, which later
//! system calls on that handle report (rule F6 in `docs/semantics.md`).

use std::collections::BTreeMap;

use dfs_types::InodeId;

use crate::{
    error::Error,
    takeover::{CheckpointEntry, CheckpointLog, CheckpointRecord},
    types::OpenMode,
};

/// The access mode of a handle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Access {
    Read,
    Write,
    Append,
}

impl Access {
    /// Returns the access mode of a handle. A handle that creates or truncates its file is a writer
    /// even with `O_RDONLY`, because closing it must commit that change.
    pub(crate) fn of(mode: OpenMode, origin: Origin) -> Self {
        if mode.writes() && mode.appends() {
            Self::Append
        } else if mode.writes() || origin == Origin::Emptied {
            Self::Write
        } else {
            Self::Read
        }
    }
}

/// Whether opening a handle created or truncated its file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    Unchanged,
    /// The file was created or truncated.
    Emptied,
}

/// A system call that reports sticky errors. The values are bits of a checkpoint record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Syscall {
    Write = 1,
    Fsync = 2,
    Close = 4,
    Read = 8,
    /// Fails only on a fenced handle.
    Lock = 16,
}

/// The access mode and the sticky error of one handle.
///
/// After a loss of data, a handle that writes at offsets fails until it is released. If it could
/// continue, the file would be committed with a gap where the lost data was. An appending handle
/// reports the error once to each of write, fsync and close, so that a program can keep writing its
/// log file after an outage. A reader reports the error once, to fsync. After the loss of a lock on
/// the file, every handle is *fenced*: all calls fail until it is released.
#[derive(Debug)]
pub(crate) struct Descriptor {
    access: Access,
    error: Option<Error>,
    /// The [`Syscall`]s that report `error`.
    unreported: u8,
}

impl Descriptor {
    pub(crate) fn new(access: Access) -> Self {
        Self::inherited(access, 0)
    }

    /// Restores a handle from the process that served the mount before a takeover. The checkpoint
    /// says which calls must report an error, but not which error, so they report EIO.
    pub(crate) fn inherited(access: Access, unreported: u8) -> Self {
        Self {
            access,
            error: (unreported != 0).then_some(Error::DataLost),
            unreported,
        }
    }

    pub(crate) fn access(&self) -> Access {
        self.access
    }

    pub(crate) fn is_writer(&self) -> bool {
        self.access != Access::Read
    }

    /// Whether the handle fails until it is released.
    pub(crate) fn is_broken(&self) -> bool {
        self.is_fenced() || (self.access == Access::Write && self.unreported != 0)
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.unreported & Syscall::Lock as u8 != 0
    }

    /// Records that a lock on the file was lost.
    pub(crate) fn fence(&mut self, error: &Error) {
        self.error = Some(error.clone());
        self.unreported = u8::MAX;
    }

    /// Records that dirty data of the file was lost.
    pub(crate) fn fail(&mut self, error: &Error) {
        if self.is_broken() {
            return;
        }
        self.error = Some(error.clone());
        self.unreported = match self.access {
            Access::Read => Syscall::Fsync as u8,
            Access::Append => Syscall::Write as u8 | Syscall::Fsync as u8 | Syscall::Close as u8,
            Access::Write => !(Syscall::Lock as u8),
        };
    }

    /// Returns the error that `call` must report, if any.
    pub(crate) fn report(&mut self, call: Syscall) -> Option<Error> {
        if self.unreported & call as u8 == 0 {
            return None;
        }
        if !self.is_broken() {
            self.unreported &= !(call as u8);
        }
        self.error.clone()
    }
}

/// The handles of one inode. Every change of a handle is checkpointed for a takeover.
pub(super) struct Descriptors {
    ino: InodeId,
    handles: BTreeMap<u64, (Descriptor, CheckpointEntry)>,
}

fn record(ino: InodeId, handle: u64, descriptor: &Descriptor) -> CheckpointRecord {
    CheckpointRecord::Handle {
        handle,
        ino,
        access: descriptor.access,
        unreported: descriptor.unreported,
    }
}

impl Descriptors {
    pub(super) fn new(ino: InodeId) -> Self {
        Self {
            ino,
            handles: BTreeMap::new(),
        }
    }

    /// Adds a handle, or fails with ENOMEM if it cannot be checkpointed.
    pub(super) fn add(
        &mut self,
        log: &CheckpointLog,
        handle: u64,
        access: Access,
    ) -> Result<(), Error> {
        let descriptor = Descriptor::new(access);
        let entry = log.add(record(self.ino, handle, &descriptor))?;
        self.handles.insert(handle, (descriptor, entry));
        Ok(())
    }

    /// Adds a handle that already has a checkpoint entry.
    pub(super) fn inherit(&mut self, handle: u64, descriptor: Descriptor, entry: CheckpointEntry) {
        entry.set(record(self.ino, handle, &descriptor));
        self.handles.insert(handle, (descriptor, entry));
    }

    pub(super) fn remove(&mut self, handle: u64) -> Option<Descriptor> {
        Some(self.handles.remove(&handle)?.0)
    }

    pub(super) fn len(&self) -> usize {
        self.handles.len()
    }

    pub(super) fn any(&self, matches: impl Fn(u64, &Descriptor) -> bool) -> bool {
        let mut handles = self.handles.iter();
        handles.any(|(handle, (descriptor, _))| matches(*handle, descriptor))
    }

    pub(super) fn has_writer(&self) -> bool {
        self.any(|_, descriptor| descriptor.is_writer())
    }

    /// Whether `handle` fails until it is released.
    pub(super) fn is_broken(&self, handle: u64) -> bool {
        let found = self.handles.get(&handle);
        found.is_some_and(|(descriptor, _)| descriptor.is_broken())
    }

    /// Fails if a writer has lost data, and has yet to report that to close(2).
    pub(super) fn check_writers(&self) -> Result<(), Error> {
        let mut descriptors = self.handles.values().map(|(descriptor, _)| descriptor);
        let failed = descriptors.find(|descriptor| {
            descriptor.is_writer() && descriptor.unreported & Syscall::Close as u8 != 0
        });
        let error = failed.and_then(|descriptor| descriptor.error.clone());
        error.map_or(Ok(()), Err)
    }

    /// Returns the sticky error that `call` must report through `handle`.
    pub(super) fn report(&mut self, handle: u64, call: Syscall) -> Result<(), Error> {
        if let Some((descriptor, entry)) = self.handles.get_mut(&handle)
            && let Some(error) = descriptor.report(call)
        {
            entry.set(record(self.ino, handle, descriptor));
            return Err(error);
        }
        Ok(())
    }

    /// Gives `handle` a sticky error.
    pub(super) fn fail(&mut self, handle: u64, error: &Error) {
        if let Some((descriptor, entry)) = self.handles.get_mut(&handle) {
            descriptor.fail(error);
            entry.set(record(self.ino, handle, descriptor));
        }
    }

    /// Records that dirty data of the file was lost.
    pub(super) fn fail_all(&mut self, error: &Error) {
        self.change_all(|descriptor| descriptor.fail(error));
    }

    /// Records that a lock on the file was lost.
    pub(super) fn fence_all(&mut self, error: &Error) {
        self.change_all(|descriptor| descriptor.fence(error));
    }

    fn change_all(&mut self, change: impl Fn(&mut Descriptor)) {
        for (handle, (descriptor, entry)) in &mut self.handles {
            change(descriptor);
            entry.set(record(self.ino, *handle, descriptor));
        }
    }
}
