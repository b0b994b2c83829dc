//! Attributes and extended attributes of an inode.

use std::sync::Arc;

use dfs_common::{ErrorCode, InodeId, SessionId, SetAttr, SetTime};

use crate::{command::ApplyResult, record::Inode, state::MetaState};

/// Longest name of an extended attribute in bytes (XATTR_NAME_MAX).
const XATTR_NAME_MAX: usize = 255;
/// Longest value in bytes (XATTR_SIZE_MAX).
const XATTR_SIZE_MAX: usize = 64 << 10;
/// Maximum number of bytes of all names of an inode, including their terminators: listxattr cannot
/// return more (XATTR_LIST_MAX).
const XATTR_LIST_MAX: usize = 64 << 10;
/// Maximum number of bytes of all values of an inode, so that a client cannot fill the memory of
/// the metadata nodes through one inode.
const XATTR_TOTAL_MAX: usize = 256 << 10;

/// Applications may see a change time before the version is committed. If it is not older than
/// this, it is kept, because Git considers a file changed when its change time differs from the one
/// after its last write. The limit is short because of incremental backups: they miss a file whose
/// change time is before the start of the last backup, but which was committed after that backup
/// had read it.
const OBSERVED_CTIME_AGE_MAX_NS: u64 = 3_000_000_000;

impl MetaState {
    pub(crate) fn set_attr(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        set: &SetAttr,
    ) -> ApplyResult {
        self.visible(Some(session), ino)
            .map_err(|code| Self::inode_error(code, ino))?;
        self.touch(ino, |inode| inode.set(now_ns, set));
        Ok(self.mutated(ino))
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "the fields of one operation, named at its only call"
    )]
    pub(crate) fn set_xattr(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        create: bool,
        replace: bool,
    ) -> ApplyResult {
        let inode = self
            .visible(Some(session), ino)
            .map_err(|code| Self::inode_error(code, ino))?;
        check_xattr(inode, name, value, create, replace)
            .map_err(|code| Self::inode_error(code, ino))?;
        self.touch(ino, |inode| {
            let xattrs = inode.xattrs.get_or_insert_default();
            Arc::make_mut(xattrs).insert(name.to_vec(), value.to_vec());
            inode.ctime_ns = now_ns;
        });
        Ok(self.mutated(ino))
    }

    pub(crate) fn remove_xattr(
        &mut self,
        now_ns: i64,
        session: SessionId,
        ino: InodeId,
        name: &[u8],
    ) -> ApplyResult {
        let inode = self
            .visible(Some(session), ino)
            .map_err(|code| Self::inode_error(code, ino))?;
        if !inode
            .xattrs
            .as_ref()
            .is_some_and(|xattrs| xattrs.contains_key(name))
        {
            return Err(Self::inode_error(ErrorCode::NoAttribute, ino));
        }
        self.touch(ino, |inode| {
            if let Some(xattrs) = &mut inode.xattrs {
                Arc::make_mut(xattrs).remove(name);
            }
            inode.xattrs.take_if(|xattrs| xattrs.is_empty());
            inode.ctime_ns = now_ns;
        });
        Ok(self.mutated(ino))
    }
}

impl Inode {
    /// Changes attributes at `now_ns`.
    pub(crate) fn set(&mut self, now_ns: i64, set: &SetAttr) {
        let observed = match set.mtime {
            Some(SetTime::Observed {
                ctime_ns: changed_ns,
                ..
            }) => Some(changed_ns),
            _ => None,
        };
        // If this time is not newer than the last change, the inode has been changed since then.
        let observed = observed
            .filter(|ns| *ns > self.ctime_ns && now_ns.abs_diff(*ns) <= OBSERVED_CTIME_AGE_MAX_NS);
        self.mode = set.mode.map_or(self.mode, |mode| mode & 0o7777);
        self.uid = set.uid.unwrap_or(self.uid);
        self.gid = set.gid.unwrap_or(self.gid);
        self.atime_ns = set.atime.map_or(self.atime_ns, |time| time.at(now_ns));
        self.mtime_ns = set.mtime.map_or(self.mtime_ns, |time| time.at(now_ns));
        self.ctime_ns = observed.unwrap_or(now_ns);
    }
}

fn check_xattr(
    inode: &Inode,
    name: &[u8],
    value: &[u8],
    create: bool,
    replace: bool,
) -> Result<(), ErrorCode> {
    if name.len() > XATTR_NAME_MAX {
        return Err(ErrorCode::NameTooLong);
    }
    if name.is_empty() || name.contains(&0) || (create && replace) {
        return Err(ErrorCode::InvalidArgument);
    }
    if value.len() > XATTR_SIZE_MAX {
        return Err(ErrorCode::TooLarge);
    }
    let mut names = name.len() + 1;
    let mut values = value.len();
    let mut exists = false;
    for (other, value) in inode.xattrs.iter().flat_map(|xattrs| xattrs.iter()) {
        if other == name {
            exists = true;
        } else {
            names += other.len() + 1;
            values += value.len();
        }
    }
    match (exists, create, replace) {
        (true, true, _) => Err(ErrorCode::AlreadyExists),
        (false, _, true) => Err(ErrorCode::NoAttribute),
        _ if names > XATTR_LIST_MAX || values > XATTR_TOTAL_MAX => Err(ErrorCode::NoSpace),
        _ => Ok(()),
    }
}
