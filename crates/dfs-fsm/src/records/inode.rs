//! The inode table. Inodes are changed through `InodeUpdate`.

use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SessionId, SetAttr, SnapshotId, SubvolumeId, Timestamp,
    XattrPresence,
    acl::{DEFAULT_ACL_XATTR, PosixAcl},
    name,
    subvolume::{SubvolumePolicy, Usage},
};
use prost::Message;

use super::{
    claim::DirectoryWriter,
    dentry::DentryKey,
    extent::ExtentMapId,
    file_kind::{decode_kind, encode_kind},
    time::{observed_ctime, seconds},
    wire::{
        FieldValue::{LengthDelimited, Varint},
        take_field, take_signed_varint,
    },
    xattr::{self, ExtendedAttributes},
};
use crate::{
    kv::{TableId, TableSchema, TableValue},
    limits::{EXTENT_METADATA_BYTES, INODE_METADATA_BYTES, LINK_METADATA_BYTES},
};

/// The set-group-id permission bit.
pub(crate) const S_ISGID: u32 = 0o2000;

/// Inode number -> inode. Old versions are preserved for snapshots; see `query::history`.
pub(crate) const INODES: TableSchema<InodeId, Inode> = TableSchema::new(TableId::Inodes);

/// The kind of an inode, with the data that only this kind has.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum InodeKind {
    File(FileContent),
    Directory {
        subdirs: u32,
    },
    Symlink {
        target: Vec<u8>,
    },
    /// Pipe, socket or device node.
    Special {
        kind: FileKind,
        rdev: u32,
    },
}

impl InodeKind {
    pub(crate) const EMPTY_DIRECTORY: Self = Self::Directory { subdirs: 0 };

    /// An empty inode of `kind`. Only a device has `rdev`, and only a symbolic link a `target`.
    ///
    /// # Errors
    /// The target is invalid.
    pub(crate) fn new(
        now_ns: i64,
        kind: FileKind,
        rdev: u32,
        target: &[u8],
    ) -> Result<Self, ErrorCode> {
        Ok(match kind {
            FileKind::File => Self::File(FileContent {
                data_version: 1,
                ..FileContent::new(now_ns)
            }),
            FileKind::Directory => Self::EMPTY_DIRECTORY,
            FileKind::Symlink if target.len() >= name::PATH_MAX => {
                return Err(ErrorCode::NameTooLong);
            }
            FileKind::Symlink if target.is_empty() || target.contains(&0) => {
                return Err(ErrorCode::InvalidArgument);
            }
            FileKind::Symlink => Self::Symlink {
                target: target.to_vec(),
            },
            FileKind::Fifo | FileKind::Socket => Self::Special { kind, rdev: 0 },
            FileKind::CharDevice | FileKind::BlockDevice => Self::Special { kind, rdev },
        })
    }
}

/// The summary of a regular file's content. The extents have their own table.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct FileContent {
    /// Size in bytes. No extent reaches beyond it.
    #[prost(uint64, tag = "1")]
    pub(crate) size: u64,
    /// See [`Attr::data_version`].
    #[prost(uint64, tag = "2")]
    pub(crate) data_version: u64,
    /// When the file was created, replaced or restored, in seconds since the Unix epoch, by the
    /// timestamps of the Raft log.
    #[prost(fixed32, tag = "3")]
    pub(crate) created_s: u32,
    /// The number of extents.
    #[prost(uint64, tag = "4")]
    pub(crate) extents: u64,
    /// The sum of their lengths.
    #[prost(uint64, tag = "5")]
    pub(crate) allocated_bytes: u64,
    /// The session that may modify the file despite the write-once policy.
    #[prost(uint64, optional, tag = "6")]
    pub(crate) writer: Option<u64>,
    /// See [`Attr::allocated_blocks`].
    #[prost(uint64, tag = "7")]
    pub(crate) allocated_blocks: u64,
    /// See [`FileContent::map`].
    #[prost(uint64, tag = "8")]
    pub(crate) map_id: u64,
    /// The other file from which content was last cloned, or 0. When a mirror or a backup sends
    /// this file, it looks in that file for data that the receiver has already.
    #[prost(uint64, tag = "9")]
    pub(crate) clone_source: u64,
}

impl FileContent {
    /// Empty content before its first commit.
    pub(crate) fn new(now_ns: i64) -> Self {
        Self {
            created_s: seconds(now_ns),
            ..Self::default()
        }
    }

    /// The part of [`Inode::metadata_bytes`] that the extents account for.
    pub(crate) fn extent_metadata_bytes(&self) -> u64 {
        self.extents * EXTENT_METADATA_BYTES
    }

    /// The id under which the table of extents has the extents of this file.
    pub(crate) fn map(&self) -> ExtentMapId {
        ExtentMapId(self.map_id)
    }

    /// This file with the size and the extents of `other`.
    pub(crate) fn with_extents_of(self, other: Self) -> Self {
        Self {
            data_version: self.data_version,
            created_s: self.created_s,
            writer: self.writer,
            ..other
        }
    }

    /// This file after its extents have moved to another one.
    pub(crate) fn without_extents(self) -> Self {
        self.with_extents_of(Self::default())
    }

    pub(crate) fn is_written_by(&self, session: SessionId) -> bool {
        self.writer == Some(session.0)
    }
}

/// An inode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Inode {
    pub(crate) kind: InodeKind,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Number of names; 1 for the root. An inode with none is a trash entry or garbage that awaits
    /// deletion.
    pub(crate) nlink: u32,
    pub(crate) atime: Timestamp,
    pub(crate) mtime: Timestamp,
    pub(crate) ctime: Timestamp,
    pub(crate) btime: Timestamp,
    pub(crate) generation: u64,
    pub(crate) xattrs: ExtendedAttributes,
    /// Its first name. Further ones are in the table of links.
    pub(crate) name: Option<DentryKey>,
    /// The innermost subvolume. The id of a removed subvolume stands for the subvolume that
    /// enclosed it.
    pub(crate) subvolume: SubvolumeId,
    /// The first snapshot epoch in which the inode could not be reached by a path. Snapshots from
    /// then on do not need its records.
    pub(crate) unlinked_in: Option<SnapshotId>,
    /// For a directory, the session that has changed it last; see `records::claim`. This is not an
    /// attribute, so changing it does not increment `generation`.
    pub(crate) writer: DirectoryWriter,
}

impl Inode {
    /// An inode without a name, whose times are all `btime`.
    pub(crate) fn new(kind: InodeKind, mode: u32, uid: u32, gid: u32, btime: Timestamp) -> Self {
        Self {
            kind,
            mode: mode & 0o7777,
            uid,
            gid,
            nlink: 0,
            atime: btime,
            mtime: btime,
            ctime: btime,
            btime,
            generation: 1,
            xattrs: ExtendedAttributes::default(),
            name: None,
            subvolume: SubvolumeId::NONE,
            unlinked_in: None,
            writer: DirectoryWriter::default(),
        }
    }

    /// See [`NamespaceView::sole_parent`](crate::NamespaceView::sole_parent).
    pub(crate) fn sole_parent(&self) -> Option<InodeId> {
        let name = self.name.as_ref()?;
        (self.nlink == 1 && !self.is_directory()).then_some(name.parent)
    }

    pub(crate) fn is_directory(&self) -> bool {
        matches!(self.kind, InodeKind::Directory { .. })
    }

    /// The directory of its first name. The root has none.
    pub(crate) fn parent(&self) -> Option<InodeId> {
        self.name.as_ref().map(|entry| entry.parent)
    }

    /// The content, if this is a regular file.
    pub(crate) fn content(&self) -> Option<&FileContent> {
        match &self.kind {
            InodeKind::File(content) => Some(content),
            InodeKind::Directory { .. } | InodeKind::Symlink { .. } | InodeKind::Special { .. } => {
                None
            }
        }
    }

    /// The content, or the error of a file operation on this kind of inode.
    pub(crate) fn file(&self) -> Result<FileContent, ErrorCode> {
        match self.content() {
            Some(content) => Ok(*content),
            None if self.is_directory() => Err(ErrorCode::IsDirectory),
            None => Err(ErrorCode::InvalidArgument),
        }
    }

    /// Its share of the usage of its subvolume.
    pub(crate) fn usage(&self) -> Usage {
        if self.nlink == 0 {
            return Usage::default();
        }
        Usage {
            bytes: self.content().map_or(0, |file| file.allocated_bytes),
            inodes: 1,
        }
    }

    /// Estimates the size of the inode's records, for the metadata limit of its subvolume. Unlike
    /// [`Inode::usage`], this counts whether or not the inode has a name.
    pub(crate) fn metadata_bytes(&self) -> u64 {
        let xattr_bytes = self.xattrs.content_bytes();
        let link_bytes = u64::from(self.nlink.saturating_sub(1)) * LINK_METADATA_BYTES;
        let content_bytes = match &self.kind {
            InodeKind::File(content) => content.extent_metadata_bytes(),
            InodeKind::Symlink { target } => target.len() as u64,
            InodeKind::Directory { .. } => self.writer.history_bytes(),
            InodeKind::Special { .. } => 0,
        };
        INODE_METADATA_BYTES + xattr_bytes as u64 + link_bytes + content_bytes
    }

    /// The snapshots that may need the inode, and its extents, entries and links.
    pub(crate) fn history_scope(&self) -> HistoryScope {
        HistoryScope {
            subvolume: self.subvolume,
            until: self.unlinked_in,
        }
    }

    pub(crate) fn attr(
        &self,
        ino: InodeId,
        subvolume: SubvolumeId,
        policy: SubvolumePolicy,
    ) -> Attr {
        let mut attr = Attr {
            ino,
            kind: self.file_kind(),
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            size: 0,
            nlink: self.nlink,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            btime: self.btime,
            rdev: 0,
            generation: self.generation,
            data_version: 0,
            allocated_bytes: 0,
            allocated_blocks: 0,
            xattrs: XattrPresence::from_fn(|name| self.xattr(name).is_some()),
            subvolume,
            write_once: policy.write_once,
        };
        match &self.kind {
            InodeKind::File(content) => {
                attr.size = content.size;
                attr.data_version = content.data_version;
                attr.allocated_bytes = content.allocated_bytes;
                attr.allocated_blocks = content.allocated_blocks;
            }
            InodeKind::Directory { subdirs } if self.nlink > 0 => {
                attr.nlink = subdirs.saturating_add(2);
            }
            InodeKind::Directory { .. } => {}
            InodeKind::Symlink { target } => attr.size = target.len() as u64,
            InodeKind::Special { rdev, .. } => attr.rdev = *rdev,
        }
        attr
    }

    pub(crate) fn file_kind(&self) -> FileKind {
        match self.kind {
            InodeKind::File(_) => FileKind::File,
            InodeKind::Directory { .. } => FileKind::Directory,
            InodeKind::Symlink { .. } => FileKind::Symlink,
            InodeKind::Special { kind, .. } => kind,
        }
    }

    /// The stored value of an extended attribute.
    pub(crate) fn xattr(&self, name: &[u8]) -> Option<&[u8]> {
        self.xattrs.get(name)
    }

    pub(crate) fn default_acl(&self) -> Option<PosixAcl> {
        // The value was validated when it was stored.
        PosixAcl::decode(self.xattr(DEFAULT_ACL_XATTR)?).ok()
    }

    /// Changes attributes and updates the ctime.
    pub(crate) fn set_attrs(&mut self, now: Timestamp, attrs: &SetAttr) {
        self.mode = attrs.mode.map_or(self.mode, |mode| mode & 0o7777);
        self.uid = attrs.uid.unwrap_or(self.uid);
        self.gid = attrs.gid.unwrap_or(self.gid);
        self.atime = attrs.atime.map_or(self.atime, |time| time.at(now));
        self.mtime = attrs.mtime.map_or(self.mtime, |time| time.at(now));
        // Keep the ctime that applications on the client have already seen, unless another change
        // has given the inode the same or a later ctime meanwhile.
        let observed = observed_ctime(now, attrs).filter(|ctime| *ctime > self.ctime);
        self.ctime = observed.unwrap_or(now);
    }
}

/// The stored form of an inode. prost writes it, but [`Inode::decode`] reads it by hand: a single
/// change reads more than a dozen inodes, and prost needs several times as many instructions for
/// one.
#[derive(Message)]
struct StoredInode {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(uint32, tag = "2")]
    mode: u32,
    #[prost(uint32, tag = "3")]
    uid: u32,
    #[prost(uint32, tag = "4")]
    gid: u32,
    #[prost(uint32, tag = "5")]
    nlink: u32,
    #[prost(uint64, tag = "6")]
    generation: u64,
    /// Seconds and nanoseconds of btime, atime, mtime and ctime. Each time is the difference from
    /// the previous one, because they are usually close.
    #[prost(sint64, repeated, tag = "7")]
    times: Vec<i64>,
    #[prost(uint64, optional, tag = "8")]
    parent: Option<u64>,
    #[prost(bytes = "vec", tag = "9")]
    name: Vec<u8>,
    #[prost(uint32, tag = "10")]
    subvolume: u32,
    #[prost(message, optional, tag = "11")]
    content: Option<FileContent>,
    #[prost(uint32, tag = "12")]
    subdirs: u32,
    // Field 13 has the extended attributes, which `ExtendedAttributes` reads and writes.
    #[prost(uint32, optional, tag = "14")]
    unlinked_in: Option<u32>,
    #[prost(bytes = "vec", tag = "16")]
    target: Vec<u8>,
    #[prost(uint32, tag = "17")]
    rdev: u32,
    #[prost(message, optional, tag = "18")]
    writer: Option<DirectoryWriter>,
}

impl TableValue for Inode {
    fn encode(&self) -> Vec<u8> {
        let mut stored = StoredInode {
            kind: encode_kind(self.file_kind()),
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            nlink: self.nlink,
            generation: self.generation,
            times: encode_times([self.btime, self.atime, self.mtime, self.ctime]),
            parent: self.parent().map(|parent| parent.0),
            name: self
                .name
                .as_ref()
                .map(|entry| entry.name.clone())
                .unwrap_or_default(),
            subvolume: self.subvolume.0,
            unlinked_in: self.unlinked_in.map(|epoch| epoch.0),
            writer: self.is_directory().then(|| self.writer.clone()),
            ..StoredInode::default()
        };
        match &self.kind {
            InodeKind::File(content) => stored.content = Some(*content),
            InodeKind::Directory { subdirs } => stored.subdirs = *subdirs,
            InodeKind::Symlink { target } => stored.target.clone_from(target),
            InodeKind::Special { rdev, .. } => stored.rdev = *rdev,
        }
        self.xattrs.embed(stored.encode_to_vec())
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut stored = StoredInode::default();
        let mut times = None;
        let mut xattrs = ExtendedAttributes::default();
        while !bytes.is_empty() {
            let from_field = bytes;
            match take_field(&mut bytes)? {
                (1, Varint(kind)) => stored.kind = kind as u32,
                (2, Varint(mode)) => stored.mode = mode as u32,
                (3, Varint(uid)) => stored.uid = uid as u32,
                (4, Varint(gid)) => stored.gid = gid as u32,
                (5, Varint(nlink)) => stored.nlink = nlink as u32,
                (6, Varint(generation)) => stored.generation = generation,
                (7, LengthDelimited(packed)) => times = decode_times(packed),
                (8, Varint(parent)) => stored.parent = Some(parent),
                (9, LengthDelimited(name)) => stored.name = name.to_vec(),
                (10, Varint(subvolume)) => stored.subvolume = subvolume as u32,
                (11, LengthDelimited(content)) => {
                    stored.content = Some(Message::decode(content).ok()?);
                }
                (12, Varint(subdirs)) => stored.subdirs = subdirs as u32,
                // This consumes the fields of all extended attributes, which are stored
                // consecutively.
                (xattr::INODE_FIELD, LengthDelimited(_)) if xattrs.is_empty() => {
                    bytes = from_field;
                    xattrs = ExtendedAttributes::take(&mut bytes).filter(|all| !all.is_empty())?;
                }
                (14, Varint(epoch)) => stored.unlinked_in = Some(epoch as u32),
                (16, LengthDelimited(target)) => stored.target = target.to_vec(),
                (17, Varint(rdev)) => stored.rdev = rdev as u32,
                (18, LengthDelimited(writer)) => {
                    stored.writer = Some(Message::decode(writer).ok()?);
                }
                // A known field of the wrong type.
                (0..=14 | 16..=18, _) => return None,
                _ => {}
            }
        }
        let kind = match decode_kind(stored.kind)? {
            FileKind::File => InodeKind::File(stored.content?),
            FileKind::Directory => InodeKind::Directory {
                subdirs: stored.subdirs,
            },
            FileKind::Symlink => InodeKind::Symlink {
                target: stored.target,
            },
            kind => InodeKind::Special {
                kind,
                rdev: stored.rdev,
            },
        };
        let [btime, atime, mtime, ctime] = times?;
        Some(Self {
            kind,
            mode: stored.mode,
            uid: stored.uid,
            gid: stored.gid,
            nlink: stored.nlink,
            atime,
            mtime,
            ctime,
            btime,
            generation: stored.generation,
            xattrs,
            name: stored.parent.map(|parent| DentryKey {
                parent: InodeId(parent),
                name: stored.name,
            }),
            subvolume: SubvolumeId(stored.subvolume),
            unlinked_in: stored.unlinked_in.map(SnapshotId),
            writer: stored.writer.unwrap_or_default(),
        })
    }
}

fn encode_times(times: [Timestamp; 4]) -> Vec<i64> {
    let mut numbers = Vec::with_capacity(8);
    let mut previous = Timestamp::default();
    for time in times {
        numbers.push(time.seconds().wrapping_sub(previous.seconds()));
        numbers.push(i64::from(time.nanos()) - i64::from(previous.nanos()));
        previous = time;
    }
    numbers
}

/// Decodes the content of the field [`StoredInode::times`].
fn decode_times(mut packed: &[u8]) -> Option<[Timestamp; 4]> {
    let mut times = [Timestamp::default(); 4];
    let mut previous = Timestamp::default();
    for time in &mut times {
        let seconds = previous
            .seconds()
            .wrapping_add(take_signed_varint(&mut packed)?);
        let nanos = i64::from(previous.nanos()).checked_add(take_signed_varint(&mut packed)?)?;
        *time = Timestamp::new(seconds, nanos.try_into().ok()?)?;
        previous = *time;
    }
    Some(times)
}

/// The snapshots that may need the records of an inode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HistoryScope {
    /// The snapshots of this subvolume, and of all subvolumes that enclose it.
    pub(crate) subvolume: SubvolumeId,
    /// The snapshots from this epoch on do not need the records.
    pub(crate) until: Option<SnapshotId>,
}

impl HistoryScope {
    /// No snapshot.
    pub(crate) const NONE: Self = Self {
        subvolume: SubvolumeId::NONE,
        until: None,
    };
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    fn timestamp() -> impl Strategy<Value = Timestamp> {
        (any::<i64>(), 0..1_000_000_000_u32)
            .prop_map(|(seconds, nanos)| Timestamp::new(seconds, nanos).expect("in range"))
    }

    fn kind() -> impl Strategy<Value = InodeKind> {
        prop_oneof![
            any::<(u64, u32)>().prop_map(|(size, created_s)| {
                InodeKind::File(FileContent {
                    size,
                    created_s,
                    ..FileContent::default()
                })
            }),
            any::<u32>().prop_map(|subdirs| InodeKind::Directory { subdirs }),
            vec(any::<u8>(), 0..300).prop_map(|target| InodeKind::Symlink { target }),
            any::<u32>().prop_map(|rdev| InodeKind::Special {
                kind: FileKind::BlockDevice,
                rdev
            }),
        ]
    }

    prop_compose! {
        fn inode()(
            kind in kind(),
            [mode, uid, gid, nlink, subvolume] in any::<[u32; 5]>(),
            [atime, mtime, ctime, btime] in [timestamp(), timestamp(), timestamp(), timestamp()],
            generation in any::<u64>(),
            xattrs in vec((vec(any::<u8>(), 1..5), vec(any::<u8>(), 0..200)), 0..3),
            name in option::of((any::<u64>(), vec(any::<u8>(), 0..255))),
            unlinked_in in option::of(any::<u32>()),
        ) -> Inode {
            Inode {
                kind,
                mode,
                uid,
                gid,
                nlink,
                atime,
                mtime,
                ctime,
                btime,
                generation,
                xattrs: xattrs.iter().map(|(name, value)| (&name[..], &value[..])).collect(),
                name: name.map(|(parent, name)| DentryKey::new(InodeId(parent), &name)),
                subvolume: SubvolumeId(subvolume),
                unlinked_in: unlinked_in.map(SnapshotId),
                writer: DirectoryWriter::default(),
            }
        }
    }

    proptest! {
        #[test]
        fn decoder_reads_what_prost_writes_and_skips_unknown_fields(inode in inode()) {
            let mut record = inode.encode();
            prop_assert_eq!(Inode::decode(&record), Some(inode.clone()));
            // Field 19, once with each wire type.
            record.extend([0x98, 1, 7, 0x9a, 1, 1, 7, 0x9d, 1, 1, 2, 3, 4]);
            record.extend([0x99, 1, 1, 2, 3, 4, 5, 6, 7, 8]);
            prop_assert_eq!(Inode::decode(&record), Some(inode));
        }

        #[test]
        fn damaged_record_causes_no_panic(inode in inode(), at in any::<usize>(), byte in any::<u8>()) {
            let mut record = inode.encode();
            let at = at % record.len();
            drop(Inode::decode(&record[..at]));
            record[at] = byte;
            drop(Inode::decode(&record));
        }
    }
}
