//! Checkpoints of open files and directories for mount takeover.
//!
//! The *server* is the process that answers the kernel's FUSE requests for a mount. After a crash
//! or for an upgrade, a new server takes over the mount, and the kernel keeps using the handle
//! numbers of the previous server. So every handle is checkpointed with its inode, access mode,
//! sticky error (a failure that later calls must report) and lock owners, and every open inode with
//! whether it is dirty. The next server restores the handles, and treats the loss of
//! dirty data like a failed commit (rule F6 in `docs/semantics.md`).
//!
//! The name indexes of open directories, which map listing offsets to names, are too expensive to
//! checkpoint continuously, so they are recorded only on a clean shutdown.
//!
//! | the server dies before                       | the next server                                |
//! |----------------------------------------------|------------------------------------------------|
//! | the kernel receives a checkpointed handle    | keeps an unused handle until unmount           |
//! | replying to a write that has begun           | treats the file's uncommitted data as lost     |
//! | checkpointing a commit                       | treats committed data as lost: a spurious EIO  |
//! | replying to a RELEASE whose record is gone   | replies to the RELEASE with nothing left to do |
//! | releasing the locks of a closed handle       | releases them when it starts                   |
//! | finishing an unlock that has timed out       | keeps the lock until its handle is closed      |
//! | checkpointing a failed write                 | receives that write again from the kernel      |
//! | checkpointing that close(2) reported a loss  | reports the loss again                         |

use std::{io, sync::Arc};

use dfs_os::record_file::{InheritedRecords, RECORD_BYTES, Record, RecordFile, RecordGuard};
use dfs_types::{Attr, InodeId, Timestamp, lock::LockClass};

use crate::{
    error::Error,
    file::descriptor::Access,
    types::{FileSystemSpace, LockOwnerKey, placeholder_attr},
};

// Record kinds. Lower numbers belong to `dfs-client`.
const HANDLE_KIND: u8 = dfs_client::RESERVED_RECORD_KINDS;
const INODE_KIND: u8 = HANDLE_KIND + 1;
const LOCK_KIND: u8 = HANDLE_KIND + 2;
const DIRECTORY_KIND: u8 = HANDLE_KIND + 3;
const NAMES_KIND: u8 = HANDLE_KIND + 4;
const ROOT_KIND: u8 = HANDLE_KIND + 5;
const SPACE_KIND: u8 = HANDLE_KIND + 6;
const DEFERRED_KIND: u8 = HANDLE_KIND + 7;

/// Bytes of names in one record.
pub(super) const NAMES_BYTES: usize = RECORD_BYTES - 24;

/// One record for the next process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckpointRecord {
    /// An open file.
    Handle {
        handle: u64,
        ino: InodeId,
        access: Access,
        /// The system calls that have yet to report a sticky error, as bits.
        unreported: u8,
    },
    /// An inode that has or had a handle.
    Inode { ino: InodeId, is_dirty: bool },
    /// The handle through which an owner last locked a file.
    Lock { handle: u64, owner: LockOwnerKey },
    /// An open directory.
    Directory { handle: u64, ino: InodeId },
    /// A part of the names that an open directory has listed (its name index). The last part is
    /// padded with zeros.
    Names {
        handle: u64,
        first: u64,
        part: u32,
        text: [u8; NAMES_BYTES],
    },
    /// The root of the mount, for `df`.
    Root { ino: InodeId, last: LastAttr },
    /// The space of the cluster, for `df`.
    Space(FileSystemSpace),
    /// Whether the write-behind log has changes that a crash would lose, or has lost changes and no
    /// application has acknowledged that yet.
    Deferred { is_at_risk: bool },
}

/// The last known attributes of the root.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LastAttr {
    mode: u32,
    uid: u32,
    gid: u32,
    mtime_ns: i64,
}

impl LastAttr {
    pub(crate) fn of(attr: &Attr) -> Self {
        Self {
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            mtime_ns: attr.mtime.saturating_ns(),
        }
    }

    /// Attributes of a directory. A link count of 1 means that the number of its subdirectories is
    /// unknown.
    pub(crate) fn directory(self, ino: InodeId) -> Attr {
        let mtime = Timestamp::from_ns(self.mtime_ns);
        Attr {
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            nlink: 1,
            atime: mtime,
            mtime,
            ctime: mtime,
            ..placeholder_attr(ino)
        }
    }
}

/// Builds a record from its kind and up to seven 64-bit fields.
fn pack(kind: u8, fields: &[u64]) -> Record {
    let mut record = [0; RECORD_BYTES];
    record[0] = kind;
    let (slots, _) = record[8..].as_chunks_mut();
    for (slot, field) in slots.iter_mut().zip(fields) {
        *slot = field.to_le_bytes();
    }
    record
}

impl CheckpointRecord {
    fn encode(self) -> Record {
        match self {
            Self::Handle {
                handle,
                ino,
                access,
                unreported,
            } => pack(
                HANDLE_KIND,
                &[handle, ino.0, access as u64, unreported.into()],
            ),
            Self::Inode { ino, is_dirty } => pack(INODE_KIND, &[ino.0, is_dirty.into()]),
            Self::Lock {
                handle,
                owner: (ino, class, owner),
            } => {
                let is_record = class == LockClass::Record;
                pack(LOCK_KIND, &[handle, ino.0, is_record.into(), owner])
            }
            Self::Deferred { is_at_risk } => pack(DEFERRED_KIND, &[is_at_risk.into()]),
            Self::Directory { handle, ino } => pack(DIRECTORY_KIND, &[handle, ino.0]),
            Self::Names {
                handle,
                first,
                part,
                text,
            } => {
                let mut record = pack(NAMES_KIND, &[handle, first]);
                record[4..8].copy_from_slice(&part.to_le_bytes());
                record[24..].copy_from_slice(&text);
                record
            }
            Self::Root { ino, last } => pack(
                ROOT_KIND,
                &[
                    ino.0,
                    last.mode.into(),
                    last.uid.into(),
                    last.gid.into(),
                    last.mtime_ns.cast_unsigned(),
                ],
            ),
            Self::Space(space) => pack(
                SPACE_KIND,
                &[
                    space.total_bytes,
                    space.free_bytes,
                    space.available_bytes,
                    space.total_inodes,
                    space.free_inodes,
                ],
            ),
        }
    }

    /// `None` for a record that this version does not write.
    fn decode(record: &Record) -> Option<Self> {
        let words = record[8..].as_chunks::<8>().0;
        let fields: [u64; 5] = std::array::from_fn(|index| u64::from_le_bytes(words[index]));
        Some(match (record[0], fields) {
            (HANDLE_KIND, [handle, ino, access, unreported, _]) => Self::Handle {
                handle,
                ino: InodeId(ino),
                access: [Access::Read, Access::Write, Access::Append]
                    .into_iter()
                    .find(|candidate| *candidate as u64 == access)?,
                unreported: unreported.try_into().ok()?,
            },
            (INODE_KIND, [ino, is_dirty, ..]) => Self::Inode {
                ino: InodeId(ino),
                is_dirty: is_dirty != 0,
            },
            (LOCK_KIND, [handle, ino, is_record, owner, _]) => {
                let class = if is_record == 0 {
                    LockClass::Flock
                } else {
                    LockClass::Record
                };
                Self::Lock {
                    handle,
                    owner: (InodeId(ino), class, owner),
                }
            }
            (DEFERRED_KIND, [is_at_risk, ..]) => Self::Deferred {
                is_at_risk: is_at_risk != 0,
            },
            (DIRECTORY_KIND, [handle, ino, ..]) => Self::Directory {
                handle,
                ino: InodeId(ino),
            },
            (NAMES_KIND, [handle, first, ..]) => Self::Names {
                handle,
                first,
                part: u32::from_le_bytes(record[4..8].try_into().ok()?),
                text: record[24..].try_into().ok()?,
            },
            (ROOT_KIND, [ino, mode, uid, gid, mtime_ns]) => Self::Root {
                ino: InodeId(ino),
                last: LastAttr {
                    mode: mode.try_into().ok()?,
                    uid: uid.try_into().ok()?,
                    gid: gid.try_into().ok()?,
                    mtime_ns: mtime_ns.cast_signed(),
                },
            },
            (
                SPACE_KIND,
                [
                    total_bytes,
                    free_bytes,
                    available_bytes,
                    total_inodes,
                    free_inodes,
                ],
            ) => Self::Space(FileSystemSpace {
                total_bytes,
                free_bytes,
                available_bytes,
                total_inodes,
                free_inodes,
            }),
            _ => return None,
        })
    }
}

/// Decodes the records of the previous server.
pub(crate) fn decode_all(found: InheritedRecords) -> Vec<(CheckpointRecord, CheckpointEntry)> {
    found
        .into_iter()
        .filter_map(|(guard, record)| {
            Some((
                CheckpointRecord::decode(&record)?,
                CheckpointEntry(Some(guard)),
            ))
        })
        .collect()
}

/// Keeps a record in the checkpoint file; dropping it removes the record.
#[derive(Debug, Default)]
pub struct CheckpointEntry(Option<RecordGuard>);

impl CheckpointEntry {
    /// Replaces the record.
    pub(crate) fn set(&self, record: CheckpointRecord) {
        // Never fails in practice: the file already has the memory for this record.
        if let Some(Err(error)) = self.0.as_ref().map(|entry| entry.set(&record.encode())) {
            tracing::error!(%error, ?record, "cannot update a checkpoint record; a takeover would restore stale state");
        }
    }
}

/// Records open handles for the next server. The default value records nothing.
#[derive(Clone, Debug, Default)]
pub struct CheckpointLog(Option<Arc<RecordFile>>);

impl CheckpointLog {
    /// Records into `file`, if there is one.
    pub fn new(file: Option<Arc<RecordFile>>) -> Self {
        Self(file)
    }

    /// Adds a record.
    pub(crate) fn add(&self, record: CheckpointRecord) -> Result<CheckpointEntry, Error> {
        let entry = self
            .0
            .as_ref()
            .map(|file| file.put(&record.encode()))
            .transpose();
        entry.map(CheckpointEntry).map_err(|error: io::Error| {
            tracing::warn!(%error, "cannot open or lock a file: no memory for its checkpoint record");
            Error::Checkpoint(Arc::new(error))
        })
    }

    /// Replaces the record of `entry`, which may be empty.
    pub(super) fn upsert(&self, entry: &mut CheckpointEntry, record: CheckpointRecord) {
        match (&entry.0, &self.0) {
            (None, Some(file)) => match file.put(&record.encode()) {
                Ok(new) => entry.0 = Some(new),
                Err(error) => tracing::debug!(%error, ?record, "cannot add a checkpoint record"),
            },
            _ => entry.set(record),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_can_be_decoded() {
        let ino = InodeId(77);
        let last = LastAttr {
            mode: 0o4755,
            uid: u32::MAX,
            gid: 2,
            mtime_ns: -5,
        };
        for record in [
            CheckpointRecord::Handle {
                handle: u64::MAX,
                ino,
                access: Access::Append,
                unreported: 5,
            },
            CheckpointRecord::Handle {
                handle: 5,
                ino,
                access: Access::Read,
                unreported: 0,
            },
            CheckpointRecord::Inode {
                ino,
                is_dirty: true,
            },
            CheckpointRecord::Inode {
                ino,
                is_dirty: false,
            },
            CheckpointRecord::Lock {
                handle: 6,
                owner: (ino, LockClass::Record, u64::MAX),
            },
            CheckpointRecord::Lock {
                handle: 6,
                owner: (ino, LockClass::Flock, 1),
            },
            CheckpointRecord::Directory { handle: 7, ino },
            CheckpointRecord::Names {
                handle: 7,
                first: 1 << 33,
                part: 9,
                text: [b'n'; NAMES_BYTES],
            },
            CheckpointRecord::Root { ino, last },
            CheckpointRecord::Space(FileSystemSpace {
                total_bytes: 1,
                free_bytes: 2,
                available_bytes: u64::MAX,
                total_inodes: 4,
                free_inodes: 5,
            }),
        ] {
            assert_eq!(CheckpointRecord::decode(&record.encode()), Some(record));
        }
        let mut unknown = [0; RECORD_BYTES];
        unknown[0] = 200;
        assert_eq!(CheckpointRecord::decode(&unknown), None);
    }
}
