//! Validation of mutations, and access to their parts.
//!
//! The leader puts the operation of a `Mutate` request into the Raft log without converting it, and
//! the state machine applies that message.
//!
//! A *batch* is an operation that carries several *logged changes*. These are changes that a client
//! with `write_behind` has already completed locally, and queued for the leader.

use dfs_types::{ChunkRef, ErrorCode, InodeId, commit::LOGGED_CHANGES_MAX};

use super::{kind, set_attr};
use crate::{
    status::RpcError,
    v1::{self, mutate_request::Op},
};

/// Maximum number of directories on which a logged change depends. A rename needs the most: its two
/// parents, and the source and the target if they are directories.
const CLAIMS_PER_CHANGE_MAX: usize = 4;
/// Maximum length of `Rmdir::subdirectories`. The S3 gateway lists the directories of a bucket's
/// lifecycle rules there: at most 50 rules, each at most 32 levels deep.
const SUBDIRECTORIES_MAX: usize = 2048;

impl Op {
    /// Checks the form of the operation: every identifier, timestamp and enum value in it can be
    /// parsed. The state machine checks names, ranges and limits.
    ///
    /// A metadata node stops at a log entry that fails this check, so the leader must refuse such a
    /// request. For the same reason, the check must not become stricter for existing operations.
    ///
    /// # Errors
    /// `InvalidArgument` for the first malformed field.
    pub fn validate(&self) -> Result<(), RpcError> {
        match self {
            Self::Mknod(mknod) => kind(mknod.kind).map(drop),
            Self::SetAttr(attrs) => set_attr(attrs).map(drop),
            Self::Commit(commit) => commit.files.iter().try_for_each(v1::FileCommit::validate),
            Self::Batch(batch) => batch.validate(),
            Self::Rmdir(rmdir) if rmdir.subdirectories.len() > SUBDIRECTORIES_MAX => {
                let message =
                    format!("cannot remove more than {SUBDIRECTORIES_MAX} subdirectories at once");
                Err(RpcError::new(ErrorCode::InvalidArgument, message))
            }
            Self::Receive(request) => request
                .page
                .iter()
                .flat_map(|page| &page.chunks)
                .try_for_each(|chunk| ChunkRef::try_from(chunk).map(drop)),
            // The other operations consist of numbers, flags and byte strings.
            _ => Ok(()),
        }
    }

    /// Returns the commits of files that the operation contains.
    #[must_use]
    pub fn files(&self) -> &[v1::FileCommit] {
        match self {
            Self::Commit(v1::Commit { files }) | Self::Batch(v1::Batch { files, .. }) => files,
            _ => &[],
        }
    }

    /// Like [`Self::files`], for changing them.
    pub fn files_mut(&mut self) -> &mut [v1::FileCommit] {
        match self {
            Self::Commit(v1::Commit { files }) | Self::Batch(v1::Batch { files, .. }) => files,
            _ => &mut [],
        }
    }

    /// Removes and returns the user for whom the leader enforces the sticky bit, or 0. The state
    /// machine has no use for it, so it stays out of the log.
    pub fn take_caller_uid(&mut self) -> u32 {
        match self {
            Self::Unlink(v1::Unlink { caller_uid, .. })
            | Self::Rmdir(v1::Rmdir { caller_uid, .. })
            | Self::Rename(v1::Rename { caller_uid, .. }) => std::mem::take(caller_uid),
            // The leader need not check the sticky bit for logged changes. The client has checked
            // it, while it had the directories leased exclusively.
            Self::Batch(batch) => {
                for change in &mut batch.changes {
                    if let Some(v1::MutateRequest { op: Some(op), .. }) = &mut change.request {
                        op.take_caller_uid();
                    }
                }
                0
            }
            _ => 0,
        }
    }
}

impl v1::Batch {
    /// Returns the directories on which the changes depend, with duplicates.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> {
        let claims = self.changes.iter().flat_map(|change| &change.directories);
        claims.map(|dir| InodeId(dir.ino))
    }

    /// Returns the operations other than commits.
    pub fn operations(&self) -> impl Iterator<Item = &Op> {
        self.changes.iter().filter_map(v1::LoggedChange::op)
    }

    fn validate(&self) -> Result<(), RpcError> {
        if self.id == 0 || self.changes.len() > LOGGED_CHANGES_MAX {
            return Err(invalid_batch(&format!(
                "it needs an id, and at most {LOGGED_CHANGES_MAX} changes"
            )));
        }
        let commits = self
            .changes
            .iter()
            .filter(|change| change.request.is_none());
        if commits.count() != self.files.len() {
            return Err(invalid_batch("its files do not match its commits"));
        }
        self.changes
            .iter()
            .try_for_each(v1::LoggedChange::validate)?;
        self.files.iter().try_for_each(v1::FileCommit::validate)
    }
}

impl v1::LoggedChange {
    /// Returns the operation, or `None` if the change is the commit of the next file in the batch's
    /// `files`.
    #[must_use]
    pub fn op(&self) -> Option<&Op> {
        self.request.as_ref()?.op.as_ref()
    }

    /// Returns the inode number of a new directory or symbolic link, which the client has taken
    /// from the range that is leased to its session.
    #[must_use]
    pub fn new_inode(&self) -> Option<InodeId> {
        (self.new_ino != 0).then_some(InodeId(self.new_ino))
    }

    fn validate(&self) -> Result<(), RpcError> {
        if self.directories.len() > CLAIMS_PER_CHANGE_MAX {
            return Err(invalid_batch("a change depends on too many directories"));
        }
        let Some(request) = &self.request else {
            return Ok(());
        };
        match &request.op {
            Some(Op::Rmdir(op)) if !op.subdirectories.is_empty() => {
                Err(invalid_batch("a change removes several directories"))
            }
            Some(
                op @ (Op::Mkdir(_)
                | Op::Symlink(_)
                | Op::Link(_)
                | Op::Unlink(_)
                | Op::Rmdir(_)
                | Op::Rename(_)
                | Op::SetAttr(_)),
            ) => op.validate(),
            _ => Err(invalid_batch(
                "it contains an operation that cannot be logged",
            )),
        }
    }
}

fn invalid_batch(cause: &str) -> RpcError {
    RpcError::new(
        ErrorCode::InvalidArgument,
        format!("cannot apply the batch: {cause}"),
    )
}
