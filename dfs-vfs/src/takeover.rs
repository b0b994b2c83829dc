//! Checkpoints of open files and directories for mount takeover.
//!
//! When the FUSE server dies, the kernel keeps using its handle numbers. So every handle is
//! checkpointed with its inode, version and lock owners, and every inode being written with its
//! dirty state and last committed version. The next server restores the handles. Those that lost
//! uncommitted data return EIO until closed. If only appended data was lost, appending handles
//! continue after the last commit and report the loss once.
//!
//! Directory name indexes are too expensive to checkpoint continuously, so they are recorded only
//! on a clean shutdown.
//!
//! | the server dies before                       | the next server                                |
//! |----------------------------------------------|------------------------------------------------|
//! | the kernel receives a checkpointed handle    | keeps an unused handle until unmount           |
//! | replying to a write that has begun           | treats the file's uncommitted data as lost     |
//! | checkpointing a commit                       | treats committed data as lost: a spurious EIO  |
//! | replying to a RELEASE whose record is gone   | replies to the RELEASE with nothing left to do |
//! | checkpointing a failed write                 | receives that write again from the kernel      |
//! | a failed handle syncs its truncated file     | still fails the handle: EIO until closed       |
//! | checkpointing that close(2) reported a loss  | reports the loss again                         |

use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

use dfs_client::StatFs;
use dfs_common::{Attr, FileId, FileKind, InodeId, lock::LockClass};
use dfs_daemon::record_file::{InheritedRecords, RECORD_BYTES, Record, RecordFile, RecordGuard};

use super::{
    FileSystem,
    backend::Backend,
    dir::NameIndex,
    dirty_owners::HandleWriters,
    error::Error,
    file::{FileHandleState, InheritedVersion, WriteOffset},
    inode::AccessMode,
};

// Kinds of ledger records; those below belong to `dfs-client`.
const READ_KIND: u8 = dfs_client::RESERVED_RECORD_KINDS;
const WRITE_KIND: u8 = READ_KIND + 1;
const CHANGES_KIND: u8 = READ_KIND + 2;
const LOST_KIND: u8 = READ_KIND + 3;
const LOCK_KIND: u8 = READ_KIND + 4;
const DIRECTORY_KIND: u8 = READ_KIND + 5;
const NAMES_KIND: u8 = READ_KIND + 6;
const ROOT_KIND: u8 = READ_KIND + 7;
const SPACE_KIND: u8 = READ_KIND + 8;

/// Bytes of names in one record.
pub(super) const NAMES_BYTES: usize = RECORD_BYTES - 24;

/// One record for the next process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckpointRecord {
    /// A handle for reading.
    Read {
        handle: u64,
        ino: InodeId,
        /// The version that is open; `None` if the handle reads unpublished content through the
        /// writer.
        version: Option<FileId>,
        is_cached: bool,
        last: LastAttr,
    },
    /// A handle for writing, with the version that it reads, if it has read any. That does not
    /// count while there are [`Self::Changes`].
    Write {
        handle: u64,
        ino: InodeId,
        /// Whether it was opened with `O_APPEND`.
        appends: bool,
        /// Whether something that was appended is missing, and the program does not know it yet.
        misses_append: bool,
        version: Option<FileId>,
        last: LastAttr,
    },
    /// An inode that is being written, with the version that was published last.
    Changes {
        ino: InodeId,
        is_uncommitted: bool,
        is_changed: bool,
        /// Whether everything unpublished was appended with `O_APPEND`.
        is_only_appended: bool,
        version: Option<FileId>,
        last: LastAttr,
    },
    /// A handle whose written bytes were lost with a previous process.
    Lost { handle: u64, ino: InodeId },
    /// The handle through which an owner has locked a file last.
    Lock {
        handle: u64,
        owner: (InodeId, LockClass, u64),
    },
    /// An open directory.
    Directory { handle: u64, ino: InodeId },
    /// A part of the names that an open directory has listed ([`NameIndex`]). The last part is
    /// filled up with zeros.
    Names {
        handle: u64,
        first: u64,
        part: u32,
        text: [u8; NAMES_BYTES],
    },
    /// The root of the mount, for `df`.
    Root { ino: InodeId, last: LastAttr },
    /// The space of the cluster, for `df`.
    Space(StatFs),
}

/// An inode that the previous process was writing.
struct InheritedWrite {
    loss: DataLoss,
    /// Whether something was written, published or not.
    is_changed: bool,
    /// The version that was published last, and the attributes.
    version: Option<FileId>,
    last: LastAttr,
}

/// What was lost of a file with the previous process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum DataLoss {
    None,
    /// Only what was appended to a published version.
    Appended,
    Content,
}

/// The last known attributes of an open file or of the root. Once a file has lost its name, nobody
/// else knows them.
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
            mtime_ns: attr.mtime_ns,
        }
    }

    /// Attributes of an inode without a name. The size is unknown and set to 0.
    fn attr(self, ino: InodeId, version: FileId) -> Attr {
        let Self {
            mode,
            uid,
            gid,
            mtime_ns,
        } = self;
        Attr {
            ino,
            kind: FileKind::File,
            mode,
            uid,
            gid,
            size: 0,
            nlink: 0,
            atime_ns: mtime_ns,
            mtime_ns,
            ctime_ns: mtime_ns,
            rdev: 0,
            generation: 0,
            file_id: Some(version),
        }
    }

    /// Attributes of a directory. One name means that the number of its subdirectories is unknown.
    fn directory(self, ino: InodeId) -> Attr {
        Attr {
            kind: FileKind::Directory,
            nlink: 1,
            file_id: None,
            ..self.attr(ino, FileId([0; 16]))
        }
    }
}

impl CheckpointRecord {
    fn encode(self) -> Record {
        let none = None;
        let unknown = LastAttr::default();
        let (kind, handle, ino, flag, version, last) = match self {
            Self::Read {
                handle,
                ino,
                version,
                is_cached,
                last,
            } => (READ_KIND, handle, ino, is_cached, version, last),
            Self::Write {
                handle,
                ino,
                appends,
                version,
                last,
                ..
            } => (WRITE_KIND, handle, ino, appends, version, last),
            Self::Changes {
                ino,
                is_uncommitted,
                is_changed,
                version,
                last,
                ..
            } => (
                CHANGES_KIND,
                u64::from(is_changed),
                ino,
                is_uncommitted,
                version,
                last,
            ),
            Self::Lost { handle, ino } => (LOST_KIND, handle, ino, false, none, unknown),
            Self::Lock {
                handle,
                owner: (ino, class, _),
            } => (
                LOCK_KIND,
                handle,
                ino,
                class == LockClass::Record,
                none,
                unknown,
            ),
            Self::Directory { handle, ino } => (DIRECTORY_KIND, handle, ino, false, none, unknown),
            Self::Names { handle, first, .. } => {
                (NAMES_KIND, handle, InodeId(first), false, none, unknown)
            }
            Self::Root { ino, last } => (ROOT_KIND, 0, ino, false, none, last),
            Self::Space(space) => (
                SPACE_KIND,
                space.capacity_bytes,
                InodeId(space.used_bytes),
                false,
                none,
                unknown,
            ),
        };
        let mut record = [0; RECORD_BYTES];
        record[..3].copy_from_slice(&[kind, u8::from(flag), u8::from(version.is_some())]);
        record[8..16].copy_from_slice(&handle.to_le_bytes());
        record[16..24].copy_from_slice(&ino.0.to_le_bytes());
        record[24..40].copy_from_slice(version.unwrap_or(FileId([0; 16])).as_bytes());
        record[40..44].copy_from_slice(&last.mode.to_le_bytes());
        record[44..48].copy_from_slice(&last.uid.to_le_bytes());
        record[48..52].copy_from_slice(&last.gid.to_le_bytes());
        record[52..60].copy_from_slice(&last.mtime_ns.to_le_bytes());
        match self {
            Self::Write {
                misses_append: more,
                ..
            }
            | Self::Changes {
                is_only_appended: more,
                ..
            } => {
                record[3] = u8::from(more);
            }
            Self::Lock {
                owner: (_, _, number),
                ..
            } => record[24..32].copy_from_slice(&number.to_le_bytes()),
            Self::Names { part, text, .. } => {
                record[4..8].copy_from_slice(&part.to_le_bytes());
                record[24..].copy_from_slice(&text);
            }
            Self::Space(space) => {
                record[24..32].copy_from_slice(&space.available_bytes.to_le_bytes());
                record[32..40].copy_from_slice(&space.inodes.to_le_bytes());
                record[40..44].copy_from_slice(&space.replication.to_le_bytes());
            }
            _ => {}
        }
        record
    }

    /// `None` for a record of an unknown kind.
    fn decode(record: &Record) -> Option<Self> {
        let number =
            |at: usize| u64::from_le_bytes(record[at..at + 8].try_into().expect("8 bytes"));
        let short = |at: usize| u32::from_le_bytes(record[at..at + 4].try_into().expect("4 bytes"));
        let flag = record[1] != 0;
        let more = record[3] != 0;
        let handle = number(8);
        let ino = InodeId(number(16));
        let version =
            (record[2] != 0).then(|| FileId(record[24..40].try_into().expect("16 bytes")));
        let last = LastAttr {
            mode: short(40),
            uid: short(44),
            gid: short(48),
            mtime_ns: number(52).cast_signed(),
        };
        match record[0] {
            READ_KIND => Some(Self::Read {
                handle,
                ino,
                version,
                is_cached: flag,
                last,
            }),
            WRITE_KIND => Some(Self::Write {
                handle,
                ino,
                appends: flag,
                misses_append: more,
                version,
                last,
            }),
            CHANGES_KIND => {
                let is_uncommitted = flag;
                let is_changed = handle != 0;
                let is_only_appended = more;
                Some(Self::Changes {
                    ino,
                    is_uncommitted,
                    is_changed,
                    is_only_appended,
                    version,
                    last,
                })
            }
            LOST_KIND => Some(Self::Lost { handle, ino }),
            LOCK_KIND => {
                let class = if flag {
                    LockClass::Record
                } else {
                    LockClass::Flock
                };
                Some(Self::Lock {
                    handle,
                    owner: (ino, class, number(24)),
                })
            }
            DIRECTORY_KIND => Some(Self::Directory { handle, ino }),
            NAMES_KIND => {
                let text = record[24..].try_into().expect("the rest of the record");
                Some(Self::Names {
                    handle,
                    first: number(16),
                    part: short(4),
                    text,
                })
            }
            ROOT_KIND => Some(Self::Root { ino, last }),
            SPACE_KIND => Some(Self::Space(StatFs {
                capacity_bytes: number(8),
                used_bytes: number(16),
                available_bytes: number(24),
                inodes: number(32),
                replication: short(40),
            })),
            _ => None,
        }
    }
}

/// Decodes the records that were found in the ledger.
fn decode_all(found: InheritedRecords) -> Vec<(CheckpointRecord, RecordGuard)> {
    found
        .into_iter()
        .filter_map(|(entry, record)| Some((CheckpointRecord::decode(&record)?, entry)))
        .collect()
}

/// Keeps a record in the checkpoint file; dropping it removes the record.
#[derive(Debug, Default)]
pub struct CheckpointEntry(Option<RecordGuard>);

impl CheckpointEntry {
    /// Continues a record of the previous process.
    pub(crate) fn inherited(entry: RecordGuard) -> Self {
        Self(Some(entry))
    }

    /// Replaces the record.
    pub(crate) fn set(&self, record: CheckpointRecord) {
        // Never fails in practice: the ledger already has the memory for this record.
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

impl<B: Backend> FileSystem<B> {
    /// Restores the open files and directories of the previous server from its checkpoint records.
    /// New handles are numbered from `first`. `clean_shutdown` says whether that server exited for
    /// an upgrade instead of crashing.
    pub fn inherit(&self, records: InheritedRecords, first: u64, clean_shutdown: bool) {
        let records = decode_all(records);
        self.handles.continue_at(first);
        self.dirs.continue_at(first);
        let written: HashMap<InodeId, InheritedWrite> = records
            .iter()
            .filter_map(|(record, _)| match *record {
                CheckpointRecord::Changes {
                    ino,
                    is_uncommitted,
                    is_changed,
                    is_only_appended,
                    version,
                    last,
                } => {
                    let loss = match (is_uncommitted, is_only_appended && version.is_some()) {
                        (false, _) => DataLoss::None,
                        (true, true) => DataLoss::Appended,
                        (true, false) => DataLoss::Content,
                    };
                    Some((
                        ino,
                        InheritedWrite {
                            loss,
                            is_changed,
                            version,
                            last,
                        },
                    ))
                }
                _ => None,
            })
            .collect();
        let loss = |ino: InodeId| {
            written
                .get(&ino)
                .map_or(DataLoss::None, |written| written.loss)
        };
        // A process that died may have recorded only some of the names.
        let mut orders = if clean_shutdown {
            name_indexes(&records)
        } else {
            BTreeMap::new()
        };
        let mut changes = Vec::new();
        for (record, entry) in records {
            match record {
                CheckpointRecord::Names { .. } => {}
                CheckpointRecord::Root { ino, last } => {
                    self.statfs_cache
                        .inherit_root(last.directory(ino), CheckpointEntry::inherited(entry));
                }
                CheckpointRecord::Space(space) => {
                    self.statfs_cache
                        .inherit_space(space, CheckpointEntry::inherited(entry));
                }
                CheckpointRecord::Directory { handle, ino } => {
                    let order = orders.remove(&handle).unwrap_or_default();
                    self.inherit_dir((ino, handle), order, CheckpointEntry::inherited(entry));
                }
                CheckpointRecord::Lock { handle, owner } => {
                    self.lock_owners.lock().inherit(
                        handle,
                        owner,
                        CheckpointEntry::inherited(entry),
                    );
                }
                CheckpointRecord::Changes { .. } => changes.push(entry),
                CheckpointRecord::Read {
                    handle,
                    ino,
                    version: None,
                    ..
                } if loss(ino) != DataLoss::None => {
                    self.inherit_lost(handle, ino, entry);
                }
                CheckpointRecord::Write {
                    handle,
                    ino,
                    appends,
                    ..
                } if loss(ino) == DataLoss::Content
                    || loss(ino) == DataLoss::Appended && !appends =>
                {
                    self.inherit_lost(handle, ino, entry);
                }
                CheckpointRecord::Lost { handle, ino } => self.inherit_lost(handle, ino, entry),
                CheckpointRecord::Read {
                    handle,
                    ino,
                    version,
                    is_cached,
                    last,
                } => {
                    let inherited =
                        version.map(|version| self.inherit_version(ino, version, last, is_cached));
                    self.inherit_reader(handle, ino, inherited, entry);
                }
                CheckpointRecord::Write {
                    handle,
                    ino,
                    appends,
                    misses_append,
                    version,
                    last,
                } => {
                    // Who has read a version goes on with it, unless somebody on this mount has
                    // written since.
                    let latest = written
                        .get(&ino)
                        .filter(|written| written.is_changed || version.is_none());
                    let (version, last) =
                        latest.map_or((version, last), |latest| (latest.version, latest.last));
                    let inode = self.inodes.acquire(ino, AccessMode::Write);
                    self.pages.lock().mark_stale(ino);
                    let recorded = CheckpointEntry::inherited(entry);
                    let misses_append = misses_append || loss(ino) == DataLoss::Appended;
                    recorded.set(CheckpointRecord::Write {
                        handle,
                        ino,
                        appends,
                        misses_append,
                        version,
                        last,
                    });
                    if misses_append {
                        tracing::warn!(
                            ino = ino.0,
                            handle,
                            "uncommitted data was lost: the next fsync or close returns EIO, \
                             and later appends succeed"
                        );
                        inode.set_failed(handle, WriteOffset::End, &Error::DataLost);
                    }
                    if let Some(version) = version {
                        inode
                            .pin_inherited(handle, self.inherit_version(ino, version, last, false));
                    }
                    let changers = HandleWriters::default();
                    self.handles.insert(
                        handle,
                        FileHandleState::Write {
                            inode,
                            writers: changers,
                            number: handle,
                            appends,
                            recorded,
                        },
                    );
                }
            }
        }
        // Removed last: by now every lost handle has a record of its own, for the process after
        // this one.
        drop(changes);
    }

    fn inherit_version(
        &self,
        ino: InodeId,
        version: FileId,
        last: LastAttr,
        is_cached: bool,
    ) -> InheritedVersion<B> {
        InheritedVersion {
            last: last.attr(ino, version),
            version,
            is_cached,
            _pin: self.backend.pin(version),
        }
    }

    fn inherit_reader(
        &self,
        handle: u64,
        ino: InodeId,
        inherited: Option<InheritedVersion<B>>,
        entry: RecordGuard,
    ) {
        let inode = self.inodes.acquire(ino, AccessMode::Read);
        if let Some(inherited) = inherited.as_ref().filter(|inherited| inherited.is_cached) {
            // The kernel has cached pages of this version, and will cache more.
            self.pages.lock().open(ino, inherited.version);
        }
        let recorded = CheckpointEntry::inherited(entry);
        let is_unconfirmed = AtomicBool::new(false);
        let version = OnceLock::new();
        self.handles.insert(
            handle,
            FileHandleState::Read {
                inode,
                version,
                is_unconfirmed,
                inherited,
                number: handle,
                recorded,
            },
        );
    }

    fn inherit_lost(&self, handle: u64, ino: InodeId, entry: RecordGuard) {
        // Also for a write handle: it cannot write any more, and closing it must not publish
        // anything.
        let inode = self.inodes.acquire(ino, AccessMode::Read);
        let recorded = CheckpointEntry::inherited(entry);
        recorded.set(CheckpointRecord::Lost { handle, ino });
        tracing::warn!(
            ino = ino.0,
            handle,
            "uncommitted data was lost: the handle returns EIO until it is closed"
        );
        self.handles.insert(
            handle,
            FileHandleState::Lost {
                inode,
                _recorded: recorded,
            },
        );
    }
}

/// The names that the open directories have listed, by handle.
fn name_indexes(records: &[(CheckpointRecord, RecordGuard)]) -> BTreeMap<u64, NameIndex> {
    let mut parts = BTreeMap::new();
    for (record, _) in records {
        if let CheckpointRecord::Names {
            handle,
            first,
            part,
            text,
        } = record
        {
            parts.insert((*handle, *part), (*first, text));
        }
    }
    let mut texts: BTreeMap<u64, (u64, Vec<u8>)> = BTreeMap::new();
    for ((handle, _), (first, text)) in parts {
        texts
            .entry(handle)
            .or_insert((first, Vec::new()))
            .1
            .extend(text);
    }
    let order = |(first, mut text): (u64, Vec<u8>)| {
        text.truncate(
            text.iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |last| last + 1),
        );
        NameIndex::from_parts(first, text)
    };
    texts
        .into_iter()
        .map(|(handle, text)| (handle, order(text)))
        .collect()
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
            CheckpointRecord::Read {
                handle: 5,
                ino,
                version: Some(FileId([3; 16])),
                is_cached: true,
                last,
            },
            CheckpointRecord::Read {
                handle: 5,
                ino,
                version: None,
                is_cached: false,
                last: LastAttr::default(),
            },
            CheckpointRecord::Write {
                handle: u64::MAX,
                ino,
                appends: true,
                misses_append: false,
                version: Some(FileId([3; 16])),
                last,
            },
            CheckpointRecord::Write {
                handle: 5,
                ino,
                appends: false,
                misses_append: true,
                version: None,
                last,
            },
            CheckpointRecord::Changes {
                ino,
                is_uncommitted: true,
                is_changed: true,
                is_only_appended: false,
                version: Some(FileId([4; 16])),
                last,
            },
            CheckpointRecord::Changes {
                ino,
                is_uncommitted: true,
                is_changed: false,
                is_only_appended: true,
                version: None,
                last,
            },
            CheckpointRecord::Lost {
                handle: 1 << 40,
                ino,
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
            CheckpointRecord::Space(StatFs {
                capacity_bytes: 1,
                used_bytes: 2,
                available_bytes: u64::MAX,
                inodes: 4,
                replication: 5,
            }),
        ] {
            assert_eq!(CheckpointRecord::decode(&record.encode()), Some(record));
        }
        let mut unknown = [0; RECORD_BYTES];
        unknown[0] = 200;
        assert_eq!(CheckpointRecord::decode(&unknown), None);
    }
}
