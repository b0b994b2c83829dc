//! Finds and creates the destinations of uploads and clones in the cluster.

use std::{fs::Metadata, os::unix::fs::MetadataExt as _, sync::Arc};

use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId,
    commit::{FileCommit, NewInode},
};

use crate::{
    Client, Error, NewFile,
    connection::meta_client::Retry,
    coordination::reservation::{Reservation, ReserveOutcome},
    data::write,
    state::session::Session,
};

/// Looks up `name` in directory `parent`; `None` if it does not exist.
pub(super) async fn lookup_optional(
    dfs: &Client,
    parent: InodeId,
    name: &[u8],
) -> Result<Option<Attr>, Error> {
    match dfs.lookup(parent, name).await {
        Err(error) if error.code() == ErrorCode::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Returns the directory `name` in `parent`. If it is missing, creates it with `mode` and the owner
/// of the local file `owner`.
pub(super) async fn ensure_directory(
    dfs: &Client,
    parent: InodeId,
    name: &[u8],
    mode: u32,
    owner: &Metadata,
) -> Result<InodeId, Error> {
    let found = match lookup_optional(dfs, parent, name).await? {
        Some(found) => found,
        None => match dfs
            .mkdir(parent, name, mode, owner.uid(), owner.gid())
            .await
        {
            // Another client has created it in the meantime.
            Err(error) if error.code() == ErrorCode::AlreadyExists => {
                dfs.lookup(parent, name).await?
            }
            created => created?.attr,
        },
    };
    if found.kind != FileKind::Directory {
        let operation = format!("upload into \"{}\"", name.escape_ascii());
        return Err(Error::rejected(ErrorCode::NotDirectory, operation));
    }
    Ok(found.ino)
}

/// Returns the directory with the path `names` from the root, creating missing directories.
pub(super) async fn ensure_parents(
    dfs: &Client,
    names: &[&[u8]],
    owner: &Metadata,
) -> Result<InodeId, Error> {
    let mut parent = InodeId::ROOT;
    for name in names {
        parent = ensure_directory(dfs, parent, name, 0o755, owner).await?;
    }
    Ok(parent)
}

/// The mode and owner for an uploaded copy of the local file with `metadata`.
pub(super) fn new_file_like(metadata: &Metadata) -> NewFile {
    NewFile {
        mode: metadata.mode() & 0o7777,
        umask: 0,
        uid: metadata.uid(),
        gid: metadata.gid(),
        exclusive: false,
    }
}

/// Fails unless `existing`, which has the destination's `name`, is a regular file.
pub(super) fn check_replaceable(existing: &Attr, name: &[u8]) -> Result<(), Error> {
    let code = match existing.kind {
        FileKind::File => return Ok(()),
        FileKind::Directory => ErrorCode::IsDirectory,
        _ => ErrorCode::AlreadyExists,
    };
    Err(Error::rejected(
        code,
        format!("upload to \"{}\"", name.escape_ascii()),
    ))
}

/// The file whose content one commit replaces.
pub(super) enum Destination {
    Existing(InodeId),
    /// The commit creates the file.
    New(Box<Reservation>, NewInode),
}

impl Destination {
    /// Reserves `name` in `parent`, or finds the regular file that has this name.
    pub(super) async fn claim(
        dfs: &Client,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> Result<Self, Error> {
        match Reservation::for_new_file(dfs.meta(), parent, name, file).await? {
            ReserveOutcome::Reserved(reservation) => {
                let inode = reservation.new_inode();
                Ok(Self::New(Box::new(reservation), inode))
            }
            ReserveOutcome::Exists(existing) => {
                check_replaceable(&existing, name)?;
                Ok(Self::Existing(existing.ino))
            }
        }
    }

    pub(super) fn ino(&self) -> InodeId {
        match self {
            Self::Existing(ino) => *ino,
            Self::New(reservation, _) => reservation.get().ino,
        }
    }

    /// Replaces the extended attributes of a new file, including an inherited ACL. An existing file
    /// keeps its own.
    pub(super) fn set_xattrs(&mut self, xattrs: Vec<(Vec<u8>, Vec<u8>)>) {
        if let Self::New(_, inode) = self {
            inode.xattrs = xattrs;
        }
    }

    /// Applies the edits of `commit` to an empty file, in `session`, and returns the attributes.
    pub(super) async fn commit(
        self,
        dfs: &Client,
        session: &Arc<Session>,
        mut commit: FileCommit,
    ) -> Result<Attr, Error> {
        // Even a new file may have content, because another client may have created the same name
        // concurrently and committed first.
        commit.replace = true;
        let mut reservation = None;
        if let Self::New(reserved, inode) = self {
            commit.create = Some(inode);
            reservation = Some(reserved);
        }
        let committed =
            write::send_commit(dfs.meta(), session, commit, Retry::UntilDeadline).await?;
        if let Some(reservation) = reservation {
            reservation.end();
            if committed.attr.write_once {
                dfs.meta().seal_later(session, committed.attr.ino);
            }
        }
        Ok(committed.attr)
    }
}
