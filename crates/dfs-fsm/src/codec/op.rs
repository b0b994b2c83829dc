//! Conversion of file system operations. `Mutate` requests and log entries use the same messages.

use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, mutate_request::Op},
};
use dfs_types::{
    ErrorCode, InodeId, SessionId,
    commit::{FileCommit, LOGGED_CHANGES_MAX},
};
use prost::bytes::Bytes;

use crate::command::{ChangeBatch, FsOp, LoggedChange, ReceivedPage};

/// Maximum number of directories on which a logged change depends: those of a rename.
const CLAIMS_PER_CHANGE_MAX: usize = 4;

impl From<&FsOp> for Op {
    fn from(op: &FsOp) -> Self {
        match op {
            FsOp::Commit { files } => Self::Commit(v1::Commit {
                files: files.iter().map(Into::into).collect(),
            }),
            FsOp::SetAttr { ino, attrs } => Self::SetAttr(convert::set_attr_to_wire(*ino, attrs)),
            FsOp::Mkdir {
                parent,
                name,
                mode,
                umask,
                uid,
                gid,
            } => Self::Mkdir(v1::Mkdir {
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
                mode: *mode,
                umask: *umask,
                uid: *uid,
                gid: *gid,
            }),
            FsOp::Symlink {
                parent,
                name,
                target,
                uid,
                gid,
            } => Self::Symlink(v1::Symlink {
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
                target: Bytes::copy_from_slice(target),
                uid: *uid,
                gid: *gid,
            }),
            FsOp::Mknod {
                parent,
                name,
                kind,
                mode,
                umask,
                uid,
                gid,
                rdev,
            } => Self::Mknod(v1::Mknod {
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
                kind: convert::kind_to_wire(*kind).into(),
                mode: *mode,
                umask: *umask,
                uid: *uid,
                gid: *gid,
                rdev: *rdev,
            }),
            FsOp::Link { ino, parent, name } => Self::Link(v1::Link {
                ino: ino.0,
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
            }),
            FsOp::Unlink { parent, name } => Self::Unlink(v1::Unlink {
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
                caller_uid: 0,
            }),
            FsOp::Rmdir {
                parent,
                name,
                expected,
            } => Self::Rmdir(v1::Rmdir {
                expected_ino: expected.map_or(0, |(ino, _)| ino.0),
                expected_generation: expected.map_or(0, |(_, generation)| generation),
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
                caller_uid: 0,
            }),
            FsOp::RemoveTree { parent, name } => Self::RemoveTree(v1::RemoveTree {
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
            }),
            FsOp::Seal { inodes } => Self::Seal(v1::Seal {
                inodes: inodes.iter().map(|ino| ino.0).collect(),
            }),
            FsOp::Rename {
                parent,
                name,
                new_parent,
                new_name,
                no_replace,
                exchange,
            } => Self::Rename(v1::Rename {
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
                new_parent: new_parent.0,
                new_name: Bytes::copy_from_slice(new_name),
                no_replace: *no_replace,
                exchange: *exchange,
                caller_uid: 0,
            }),
            FsOp::SetXattr {
                ino,
                name,
                value,
                create,
                replace,
            } => Self::SetXattr(v1::SetXattr {
                ino: ino.0,
                name: Bytes::copy_from_slice(name),
                value: Bytes::copy_from_slice(value),
                create: *create,
                replace: *replace,
            }),
            FsOp::RemoveXattr { ino, name } => Self::RemoveXattr(v1::RemoveXattr {
                ino: ino.0,
                name: Bytes::copy_from_slice(name),
            }),
            FsOp::Restore { id, parent, name } => Self::Restore(v1::Restore {
                id: id.0,
                parent: parent.0,
                name: Bytes::copy_from_slice(name),
            }),
            FsOp::Batch(batch) => Self::Batch(batch.into()),
            FsOp::Receive(received) => {
                let mut request = received.request().clone();
                if let Some(page) = &mut request.page {
                    page.chunks = received.chunks().iter().map(Into::into).collect();
                }
                Self::Receive(request)
            }
            FsOp::LeaseInodes { count } => Self::LeaseInodes(v1::LeaseInodes { count: *count }),
        }
    }
}

impl TryFrom<Op> for FsOp {
    type Error = RpcError;

    fn try_from(wire: Op) -> Result<Self, RpcError> {
        Ok(match wire {
            Op::Commit(op) => Self::Commit {
                files: op
                    .files
                    .into_iter()
                    .map(FileCommit::try_from)
                    .collect::<Result<_, _>>()?,
            },
            Op::SetAttr(op) => Self::SetAttr {
                ino: InodeId(op.ino),
                attrs: convert::set_attr(&op)?,
            },
            Op::Mkdir(op) => Self::Mkdir {
                parent: InodeId(op.parent),
                name: op.name.into(),
                mode: op.mode,
                umask: op.umask,
                uid: op.uid,
                gid: op.gid,
            },
            Op::Symlink(op) => Self::Symlink {
                parent: InodeId(op.parent),
                name: op.name.into(),
                target: op.target.into(),
                uid: op.uid,
                gid: op.gid,
            },
            Op::Mknod(op) => Self::Mknod {
                parent: InodeId(op.parent),
                name: op.name.into(),
                kind: convert::kind(op.kind)?,
                mode: op.mode,
                umask: op.umask,
                uid: op.uid,
                gid: op.gid,
                rdev: op.rdev,
            },
            Op::Link(op) => Self::Link {
                ino: InodeId(op.ino),
                parent: InodeId(op.parent),
                name: op.name.into(),
            },
            Op::Unlink(op) => Self::Unlink {
                parent: InodeId(op.parent),
                name: op.name.into(),
            },
            Op::Rmdir(op) => Self::Rmdir {
                parent: InodeId(op.parent),
                name: op.name.into(),
                expected: (op.expected_ino != 0)
                    .then_some((InodeId(op.expected_ino), op.expected_generation)),
            },
            Op::RemoveTree(op) => Self::RemoveTree {
                parent: InodeId(op.parent),
                name: op.name.into(),
            },
            Op::Seal(op) => Self::Seal {
                inodes: op.inodes.into_iter().map(InodeId).collect(),
            },
            Op::Rename(op) => Self::Rename {
                parent: InodeId(op.parent),
                name: op.name.into(),
                new_parent: InodeId(op.new_parent),
                new_name: op.new_name.into(),
                no_replace: op.no_replace,
                exchange: op.exchange,
            },
            Op::SetXattr(op) => Self::SetXattr {
                ino: InodeId(op.ino),
                name: op.name.into(),
                value: op.value.into(),
                create: op.create,
                replace: op.replace,
            },
            Op::RemoveXattr(op) => Self::RemoveXattr {
                ino: InodeId(op.ino),
                name: op.name.into(),
            },
            Op::Restore(op) => Self::Restore {
                id: InodeId(op.id),
                parent: InodeId(op.parent),
                name: op.name.into(),
            },
            Op::Batch(op) => Self::Batch(op.try_into()?),
            Op::Receive(mut request) => {
                let pages = request.page.iter_mut();
                let chunks = pages.flat_map(|page| std::mem::take(&mut page.chunks));
                let chunks = chunks.map(TryInto::try_into).collect::<Result<_, _>>()?;
                Self::Receive(Box::new(ReceivedPage::new(request, chunks)))
            }
            Op::LeaseInodes(op) => Self::LeaseInodes { count: op.count },
        })
    }
}

impl From<&ChangeBatch> for v1::Batch {
    fn from(batch: &ChangeBatch) -> Self {
        let changes = batch.changes.iter().map(|change| {
            let directories = change.directories.iter();
            let directories =
                directories.map(|&(dir, epoch)| v1::ClaimedDirectory { ino: dir.0, epoch });
            v1::LoggedChange {
                time_ns: change.time_ns,
                directories: directories.collect(),
                new_ino: change.new_ino.map_or(0, |ino| ino.0),
                request: change.op.as_ref().map(|op| v1::MutateRequest {
                    op: Some(op.into()),
                    ..v1::MutateRequest::default()
                }),
            }
        });
        Self {
            id: batch.id,
            writer: batch.writer.0,
            changes: changes.collect(),
            files: batch.files.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Batch> for ChangeBatch {
    type Error = RpcError;

    fn try_from(wire: v1::Batch) -> Result<Self, RpcError> {
        if wire.id == 0 || wire.changes.len() > LOGGED_CHANGES_MAX {
            return Err(invalid_batch(&format!(
                "it needs an id, and at most {LOGGED_CHANGES_MAX} changes"
            )));
        }
        let commits = wire
            .changes
            .iter()
            .filter(|change| change.request.is_none());
        if commits.count() != wire.files.len() {
            return Err(invalid_batch("its files do not match its commits"));
        }
        let changes = wire.changes.into_iter().map(logged_change);
        let files = wire.files.into_iter().map(FileCommit::try_from);
        Ok(Self {
            id: wire.id,
            writer: SessionId(wire.writer),
            changes: changes.collect::<Result<_, _>>()?,
            files: files.collect::<Result<_, _>>()?,
        })
    }
}

fn logged_change(wire: v1::LoggedChange) -> Result<LoggedChange, RpcError> {
    if wire.directories.len() > CLAIMS_PER_CHANGE_MAX {
        return Err(invalid_batch("a change depends on too many directories"));
    }
    let op = match wire.request.map(|request| request.op) {
        None => None,
        Some(Some(
            op @ (Op::Mkdir(_)
            | Op::Symlink(_)
            | Op::Link(_)
            | Op::Unlink(_)
            | Op::Rmdir(_)
            | Op::Rename(_)
            | Op::SetAttr(_)),
        )) => Some(op.try_into()?),
        Some(_) => {
            return Err(invalid_batch(
                "it contains an operation that cannot be logged",
            ));
        }
    };
    let directories = wire.directories.iter();
    Ok(LoggedChange {
        time_ns: wire.time_ns,
        directories: directories
            .map(|dir| (InodeId(dir.ino), dir.epoch))
            .collect(),
        new_ino: (wire.new_ino != 0).then_some(InodeId(wire.new_ino)),
        op,
    })
}

fn invalid_batch(cause: &str) -> RpcError {
    RpcError::new(
        ErrorCode::InvalidArgument,
        format!("cannot apply the batch: {cause}"),
    )
}
