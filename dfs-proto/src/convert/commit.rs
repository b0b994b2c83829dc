//! Conversion of file commits, and of the reservations that hold a name until a new file's first
//! commit. The state machine validates their byte ranges and names.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_types::{
    ChunkRef, InodeId, SessionId,
    commit::{
        CommitPrecondition, DirectoryClaim, Edit, FileCommit, NameReservation, NewInode, NewLink,
        SUPERSEDED_FILES_MAX, SupersededFiles,
    },
};

use super::{malformed, set_attr, set_attr_to_wire, timestamp};
use crate::{
    status::RpcError,
    v1::{self, edit::Kind, new_inode::Link},
};

impl From<&FileCommit> for v1::FileCommit {
    fn from(commit: &FileCommit) -> Self {
        Self {
            ino: commit.ino.0,
            create: commit.create.as_ref().map(Into::into),
            replace: commit.replace,
            move_from: commit.move_from.map(|ino| ino.0),
            chunks: commit.chunks.iter().map(Into::into).collect(),
            edits: commit.edits.iter().copied().map(Into::into).collect(),
            attrs: Some(set_attr_to_wire(InodeId(0), &commit.attrs)),
            precondition: commit.precondition.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<&v1::FileCommit> for FileCommit {
    type Error = RpcError;

    fn try_from(wire: &v1::FileCommit) -> Result<Self, RpcError> {
        let chunks = wire.chunks.iter().map(ChunkRef::try_from);
        let edits = wire.edits.iter().copied().map(Edit::try_from);
        Ok(Self {
            ino: InodeId(wire.ino),
            create: wire.create.as_ref().map(NewInode::try_from).transpose()?,
            replace: wire.replace,
            move_from: wire.move_from.map(InodeId),
            chunks: chunks.collect::<Result<_, _>>()?,
            edits: edits.collect::<Result<_, _>>()?,
            attrs: set_attr(&wire.attrs.unwrap_or_default())?,
            precondition: wire.precondition.as_ref().map(Into::into),
        })
    }
}

impl v1::FileCommit {
    /// Fails exactly if the conversion to a [`FileCommit`] does, but copies neither the chunks nor
    /// the edits, of which there can be hundreds of thousands.
    pub(super) fn validate(&self) -> Result<(), RpcError> {
        if let Some(new) = &self.create {
            NewInode::try_from(new)?;
        }
        for chunk in &self.chunks {
            ChunkRef::try_from(chunk)?;
        }
        for edit in &self.edits {
            Edit::try_from(*edit)?;
        }
        set_attr(&self.attrs.unwrap_or_default()).map(drop)
    }

    /// Returns whether the precondition is that a name is free.
    #[must_use]
    pub fn requires_free_name(&self) -> bool {
        matches!(
            self.precondition.as_ref().map(Into::into),
            Some(CommitPrecondition::Entry { file: None, .. })
        )
    }
}

impl From<&CommitPrecondition> for v1::CommitPrecondition {
    fn from(precondition: &CommitPrecondition) -> Self {
        match precondition {
            CommitPrecondition::Uncreated => Self {
                uncreated: true,
                ..Self::default()
            },
            CommitPrecondition::Claimed(claim) => Self {
                claim: Some((*claim).into()),
                ..Self::default()
            },
            CommitPrecondition::DataVersion(data_version) => Self {
                data_version: *data_version,
                ..Self::default()
            },
            CommitPrecondition::Entry { parent, name, file } => Self {
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
                ino: file.map_or(0, |(ino, _)| ino.0),
                data_version: file.map_or(0, |(_, data_version)| data_version),
                ..Self::default()
            },
        }
    }
}

impl From<&v1::CommitPrecondition> for CommitPrecondition {
    fn from(wire: &v1::CommitPrecondition) -> Self {
        if wire.uncreated {
            return Self::Uncreated;
        }
        if let Some(claim) = wire.claim {
            return Self::Claimed(claim.into());
        }
        if wire.parent == 0 {
            return Self::DataVersion(wire.data_version);
        }
        Self::Entry {
            parent: InodeId(wire.parent),
            name: wire.name.to_vec(),
            file: (wire.ino != 0).then_some((InodeId(wire.ino), wire.data_version)),
        }
    }
}

impl From<DirectoryClaim> for v1::DirectoryClaim {
    fn from(claim: DirectoryClaim) -> Self {
        Self {
            writer: claim.writer.0,
            epoch: claim.epoch,
        }
    }
}

impl From<v1::DirectoryClaim> for DirectoryClaim {
    fn from(wire: v1::DirectoryClaim) -> Self {
        Self {
            writer: SessionId(wire.writer),
            epoch: wire.epoch,
        }
    }
}

impl From<&NewInode> for v1::NewInode {
    fn from(new: &NewInode) -> Self {
        let (link, umask) = match new.link {
            NewLink::None => (Link::None, 0),
            NewLink::Shared => (Link::Shared, 0),
            NewLink::Exclusive => (Link::Exclusive, 0),
            NewLink::Trash => (Link::Trash, 0),
            NewLink::Replacing { umask } => (Link::Replacing, umask),
        };
        let xattrs = new.xattrs.iter().map(|(name, value)| v1::Xattr {
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
        });
        Self {
            link: link.into(),
            umask,
            parent: new.parent.0,
            name: Bytes::copy_from_slice(&new.name),
            mode: new.mode,
            uid: new.uid,
            gid: new.gid,
            btime: Some(new.btime.into()),
            xattrs: xattrs.collect(),
            keeps_parent_mtime: new.keeps_parent_mtime,
            supersedes: new.supersedes.as_ref().map(|files| v1::SupersededFiles {
                parent: files.parent.0,
                names: files.names.iter().cloned().map(Bytes::from).collect(),
            }),
        }
    }
}

impl TryFrom<&v1::NewInode> for NewInode {
    type Error = RpcError;

    fn try_from(wire: &v1::NewInode) -> Result<Self, RpcError> {
        let link = match Link::try_from(wire.link).map_err(|_| malformed("link mode"))? {
            Link::None => NewLink::None,
            Link::Shared => NewLink::Shared,
            Link::Exclusive => NewLink::Exclusive,
            Link::Trash => NewLink::Trash,
            Link::Replacing => NewLink::Replacing { umask: wire.umask },
        };
        if let Some(files) = &wire.supersedes
            && (files.names.len() > SUPERSEDED_FILES_MAX
                || !matches!(link, NewLink::Replacing { .. }))
        {
            return Err(malformed("list of superseded files"));
        }
        let xattrs = wire
            .xattrs
            .iter()
            .map(|xattr| (xattr.name.to_vec(), xattr.value.to_vec()));
        Ok(Self {
            link,
            parent: InodeId(wire.parent),
            name: wire.name.to_vec(),
            mode: wire.mode,
            uid: wire.uid,
            gid: wire.gid,
            btime: timestamp(wire.btime)?,
            xattrs: xattrs.collect(),
            keeps_parent_mtime: wire.keeps_parent_mtime,
            supersedes: wire.supersedes.as_ref().map(|files| SupersededFiles {
                parent: InodeId(files.parent),
                names: files.names.iter().map(|name| name.to_vec()).collect(),
            }),
        })
    }
}

impl v1::NewInode {
    /// Like [`NewInode::superseded_entries`]: sorted by name, and without duplicates.
    pub fn superseded_entries(&self) -> impl Iterator<Item = (InodeId, &Bytes)> {
        self.supersedes.iter().flat_map(|files| {
            let names: BTreeSet<_> = files.names.iter().collect();
            names.into_iter().map(|name| (InodeId(files.parent), name))
        })
    }
}

impl From<Edit> for v1::Edit {
    fn from(edit: Edit) -> Self {
        let kind = match edit {
            Edit::Write(extent) => Kind::Write(extent.into()),
            Edit::Append(slice) => Kind::Append(slice.into()),
            Edit::Truncate { size } => Kind::Truncate(size),
            Edit::Extend { size } => Kind::Extend(size),
            Edit::PunchHole { offset, length } => Kind::PunchHole(v1::ByteRange { offset, length }),
            Edit::Copy {
                source,
                source_offset,
                offset,
                length,
            } => Kind::Copy(v1::CopyRange {
                source: source.0,
                source_offset,
                offset,
                length,
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::Edit> for Edit {
    type Error = RpcError;

    fn try_from(wire: v1::Edit) -> Result<Self, RpcError> {
        Ok(match wire.kind.ok_or_else(|| malformed("edit"))? {
            Kind::Write(extent) => Self::Write(extent.into()),
            Kind::Append(slice) => Self::Append(slice.into()),
            Kind::Truncate(size) => Self::Truncate { size },
            Kind::Extend(size) => Self::Extend { size },
            Kind::PunchHole(range) => Self::PunchHole {
                offset: range.offset,
                length: range.length,
            },
            Kind::Copy(copy) => Self::Copy {
                source: InodeId(copy.source),
                source_offset: copy.source_offset,
                offset: copy.offset,
                length: copy.length,
            },
        })
    }
}

impl From<&NameReservation> for v1::NameReservation {
    fn from(reservation: &NameReservation) -> Self {
        Self {
            parent: reservation.parent.0,
            name: Bytes::copy_from_slice(&reservation.name),
            ino: reservation.ino.0,
            mode: reservation.mode,
            uid: reservation.uid,
            gid: reservation.gid,
            umask: reservation.umask,
            access_acl: Bytes::copy_from_slice(&reservation.access_acl),
        }
    }
}

impl From<v1::NameReservation> for NameReservation {
    fn from(wire: v1::NameReservation) -> Self {
        Self {
            parent: InodeId(wire.parent),
            name: wire.name.into(),
            ino: InodeId(wire.ino),
            mode: wire.mode,
            uid: wire.uid,
            gid: wire.gid,
            umask: wire.umask,
            access_acl: wire.access_acl.into(),
        }
    }
}
