//! Namespace operations by inode number. Each is sent to the leader and retried until its deadline.
//! Mutations are applied exactly once.

use std::fmt;

use bytes::Bytes;
use dfs_common::{Attr, ErrorCode, InodeId, SetAttr, name};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{
    convert,
    v1::{self, mutate_request::Op},
};

use crate::{
    CreatedFile, Client, DirEntry, DirPage, Error, NewFile, NewNode, RenameFlags, StatFs,
    meta_client::metadata,
};

/// Formats a directory entry for error messages.
struct EntryName<'a>(InodeId, &'a [u8]);

impl fmt::Display for EntryName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" in inode {}", self.1.escape_ascii(), self.0)
    }
}

fn bytes(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes)
}

/// Rejects an invalid name locally, without an RPC.
fn check_name(operation: &str, parent: InodeId, entry: &[u8]) -> Result<(), Error> {
    name::check(entry)
        .map_err(|code| Error::new(code, format!("{operation} {}: {code}", EntryName(parent, entry))))
}

pub(crate) fn attr(wire: Option<v1::Attr>) -> Result<Attr, Error> {
    let wire =
        wire.ok_or_else(|| Error::new(ErrorCode::Internal, "an answer without attributes"))?;
    Ok(wire.try_into()?)
}

/// Converts optional attributes that a response includes only to save an RPC.
pub(crate) fn optional_attr(wire: Option<v1::Attr>) -> Option<Attr> {
    wire?.try_into().ok()
}

impl Client {
    /// Returns the session id for reads (0 without a session), so that the leader includes names
    /// that this client has reserved but not committed.
    fn session_id(&self) -> u64 {
        self.inner
            .meta
            .sessions
            .live()
            .map_or(0, |session| session.id.0)
    }

    async fn change(&self, operation: String, op: Op) -> Result<v1::MutateResponse, Error> {
        Ok(self.inner.meta.mutate(operation, op).await?.1)
    }

    /// Looks up `name` in directory `parent`.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        check_name("look up", parent, name)?;
        let operation = || format!("look up {}", EntryName(parent, name));
        let request = v1::LookupRequest {
            parent: parent.0,
            name: bytes(name),
            session_id: self.session_id(),
        };
        attr(
            self.inner
                .meta
                .call(
                    &operation,
                    request,
                    |c, q| async move { metadata(c).lookup(q).await },
                )
                .await?
                .attr,
        )
    }

    /// Looks up `name` in directory `parent` as other clients see it, ignoring files that this
    /// client has not committed yet.
    ///
    /// # Errors
    /// `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn lookup_committed(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Option<Attr>, Error> {
        check_name("look up", parent, name)?;
        let operation = || format!("look up {}", EntryName(parent, name));
        let request = v1::LookupRequest {
            parent: parent.0,
            name: bytes(name),
            session_id: 0,
        };
        match self
            .inner
            .meta
            .call(
                &operation,
                request,
                |c, q| async move { metadata(c).lookup(q).await },
            )
            .await
        {
            Ok(found) => attr(found.attr).map(Some),
            Err(error) if error.code == ErrorCode::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the attributes of an inode.
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn getattr(&self, ino: InodeId) -> Result<Attr, Error> {
        let operation = || format!("get the attributes of inode {ino}");
        let request = v1::GetAttrRequest {
            ino: ino.0,
            session_id: self.session_id(),
        };
        attr(
            self.inner
                .meta
                .call(&operation, request, |c, q| async move {
                    metadata(c).get_attr(q).await
                })
                .await?
                .attr,
        )
    }

    /// Lists up to `limit` (at most 4096) directory entries after the name `after` (empty for the
    /// first page).
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, or the deadline expired.
    pub async fn readdir(
        &self,
        ino: InodeId,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> Result<DirPage, Error> {
        let operation = || format!("list inode {ino}");
        let request = v1::ReadDirRequest {
            ino: ino.0,
            after: bytes(after),
            limit: limit.clamp(1, 4096),
            with_attrs,
            session_id: self.session_id(),
        };
        let page = self
            .inner
            .meta
            .call(&operation, request, |c, q| async move {
                metadata(c).read_dir(q).await
            })
            .await?;
        let entry = |wire: v1::DirEntry| {
            Ok::<_, Error>(DirEntry {
                ino: InodeId(wire.ino),
                kind: convert::kind(wire.kind)?,
                attr: wire.attr.map(TryInto::try_into).transpose()?,
                name: wire.name.into(),
            })
        };
        let entries = page
            .entries
            .into_iter()
            .map(entry)
            .collect::<Result<_, _>>()?;
        Ok(DirPage {
            entries,
            end: page.end,
            parent: InodeId(page.parent),
        })
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `NotFound`, `InvalidArgument` if the inode is not a symbolic link, or the deadline expired.
    pub async fn readlink(&self, ino: InodeId) -> Result<Vec<u8>, Error> {
        let operation = || format!("read symbolic link {ino}");
        let request = v1::ReadLinkRequest { ino: ino.0 };
        let response = self
            .inner
            .meta
            .call(&operation, request, |c, q| async move {
                metadata(c).read_link(q).await
            })
            .await?;
        Ok(response.target.into())
    }

    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// `NotFound`, `NoAttribute`, or the deadline expired.
    pub async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Result<Vec<u8>, Error> {
        let operation = || format!("get attribute \"{}\" of inode {ino}", name.escape_ascii());
        let request = v1::GetXattrRequest {
            ino: ino.0,
            name: bytes(name),
        };
        let response = self
            .inner
            .meta
            .call(&operation, request, |c, q| async move {
                metadata(c).get_xattr(q).await
            })
            .await?;
        Ok(response.value.into())
    }

    /// Returns the names of an inode's extended attributes.
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn listxattr(&self, ino: InodeId) -> Result<Vec<Vec<u8>>, Error> {
        let operation = || format!("list the extended attributes of inode {ino}");
        let request = v1::ListXattrRequest { ino: ino.0 };
        let response = self
            .inner
            .meta
            .call(&operation, request, |c, q| async move {
                metadata(c).list_xattr(q).await
            })
            .await?;
        Ok(response.names.into_iter().map(Into::into).collect())
    }

    /// Returns the cluster's space usage and inode count.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn statfs(&self) -> Result<StatFs, Error> {
        let operation = || "get the space usage".to_owned();
        let request = v1::StatFsRequest {};
        let response = self
            .inner
            .meta
            .call(&operation, request, |c, q| async move {
                metadata(c).stat_fs(q).await
            })
            .await?;
        Ok(StatFs {
            capacity_bytes: response.capacity_bytes,
            used_bytes: response.used_bytes,
            available_bytes: response.available_bytes,
            inodes: response.inodes,
            replication: response.replication,
        })
    }

    /// Creates a file, or returns the existing file with this name. A new file is invisible to
    /// other clients until its first commit.
    ///
    /// # Errors
    /// `AlreadyExists` (if exclusive), `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline
    /// expired.
    pub async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> Result<CreatedFile, Error> {
        check_name("creating", parent, name)?;
        let NewFile {
            mode,
            uid,
            gid,
            exclusive,
        } = file;
        let op = |nonce| {
            Op::Create(v1::Create {
                parent: parent.0,
                name: bytes(name),
                mode,
                uid,
                gid,
                exclusive,
                nonce: nonce,
            })
        };
        let operation = format!("create {}", EntryName(parent, name));
        let (response, opened) = self.inner.meta.acquire_lease(None, operation, op).await?;
        failpoint::hit(Failpoint::CreateAcknowledged);
        let attr = attr(response.attr)?;
        let (session, file_id) = opened.claim();
        let dir = optional_attr(response.dir);
        Ok(CreatedFile {
            attr,
            file_id,
            existed: response.existed,
            session: session.id,
            dir,
        })
    }

    /// Creates a directory.
    ///
    /// # Errors
    /// `AlreadyExists`, `NotFound`, `NotDirectory`, `NameTooLong`, or the deadline expired.
    pub async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        uid: u32,
        gid: u32,
    ) -> Result<Attr, Error> {
        check_name("create directory", parent, name)?;
        let op = Op::Mkdir(v1::Mkdir {
            parent: parent.0,
            name: bytes(name),
            mode,
            uid,
            gid,
        });
        attr(
            self.change(format!("create directory {}", EntryName(parent, name)), op)
                .await?
                .attr,
        )
    }

    /// Creates a symbolic link.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`]; also `NameTooLong` if `target` exceeds 4096 bytes.
    pub async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        uid: u32,
        gid: u32,
    ) -> Result<Attr, Error> {
        check_name("create symbolic link", parent, name)?;
        let op = Op::Symlink(v1::Symlink {
            parent: parent.0,
            name: bytes(name),
            target: bytes(target),
            uid,
            gid,
        });
        attr(
            self.change(format!("create symbolic link {}", EntryName(parent, name)), op)
                .await?
                .attr,
        )
    }

    /// Creates a FIFO, socket, device node or empty file.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`].
    pub async fn mknod(&self, parent: InodeId, name: &[u8], node: NewNode) -> Result<Attr, Error> {
        check_name("create node", parent, name)?;
        let op = Op::Mknod(v1::Mknod {
            parent: parent.0,
            name: bytes(name),
            kind: convert::kind_to_wire(node.kind).into(),
            mode: node.mode,
            uid: node.uid,
            gid: node.gid,
            rdev: node.rdev,
        });
        attr(
            self.change(format!("create node {}", EntryName(parent, name)), op)
                .await?
                .attr,
        )
    }

    /// Creates a hard link.
    ///
    /// # Errors
    /// Same as [`Client::mkdir`]; also `NotPermitted` if `ino` is a directory.
    pub async fn link(&self, ino: InodeId, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        check_name("linking", parent, name)?;
        let op = Op::Link(v1::Link {
            ino: ino.0,
            parent: parent.0,
            name: bytes(name),
        });
        attr(
            self.change(
                format!("link inode {ino} as {}", EntryName(parent, name)),
                op,
            )
            .await?
            .attr,
        )
    }

    /// Removes a non-directory entry. Returns the inode's new attributes and, if the response
    /// includes them, the directory's. An inode with no links is deleted once it has no write
    /// lease.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, or the deadline expired.
    pub async fn unlink(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> Result<(Attr, Option<Attr>), Error> {
        check_name("removing", parent, name)?;
        let op = Op::Unlink(v1::Unlink {
            parent: parent.0,
            name: bytes(name),
        });
        let response = self
            .change(format!("remove {}", EntryName(parent, name)), op)
            .await?;
        Ok((attr(response.attr)?, optional_attr(response.dir)))
    }

    /// Removes an empty directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `NotEmpty`, or the deadline expired.
    pub async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Result<(), Error> {
        check_name("remove directory", parent, name)?;
        let op = Op::Rmdir(v1::Rmdir {
            parent: parent.0,
            name: bytes(name),
        });
        self.change(format!("remove directory {}", EntryName(parent, name)), op)
            .await
            .map(drop)
    }

    /// Renames an entry, replacing any existing entry at the new name unless `flags` forbid it.
    ///
    /// # Errors
    /// Same as rename(2) and renameat2(2).
    pub async fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: RenameFlags,
    ) -> Result<(), Error> {
        check_name("renaming", parent, name)?;
        check_name("rename to", new_parent, new_name)?;
        let op = Op::Rename(v1::Rename {
            parent: parent.0,
            name: bytes(name),
            new_parent: new_parent.0,
            new_name: bytes(new_name),
            no_replace: flags.no_replace,
            exchange: flags.exchange,
        });
        let operation = format!(
            "rename {} to {}",
            EntryName(parent, name),
            EntryName(new_parent, new_name)
        );
        self.change(operation, op).await.map(drop)
    }

    /// Sets attributes. To change the size, use a [`crate::FileWriter`].
    ///
    /// # Errors
    /// `NotFound`, or the deadline expired.
    pub async fn setattr(&self, ino: InodeId, change: SetAttr) -> Result<Attr, Error> {
        let op = Op::SetAttr(convert::set_attr_to_wire(ino, &change));
        attr(
            self.change(format!("set the attributes of inode {ino}"), op)
                .await?
                .attr,
        )
    }

    /// Sets an extended attribute. With `create` it must not exist yet, and with `replace` it must
    /// exist.
    ///
    /// # Errors
    /// `AlreadyExists`, `NoAttribute`, `TooLarge`, or the deadline expired.
    pub async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        create: bool,
        replace: bool,
    ) -> Result<(), Error> {
        let op = Op::SetXattr(v1::SetXattr {
            ino: ino.0,
            name: bytes(name),
            value: bytes(value),
            create,
            replace,
        });
        self.change(
            format!(
                "set attribute \"{}\" of inode {ino}",
                name.escape_ascii()
            ),
            op,
        )
        .await
        .map(drop)
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, or the deadline expired.
    pub async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Result<(), Error> {
        let op = Op::RemoveXattr(v1::RemoveXattr {
            ino: ino.0,
            name: bytes(name),
        });
        self.change(
            format!(
                "remove attribute \"{}\" of inode {ino}",
                name.escape_ascii()
            ),
            op,
        )
        .await
        .map(drop)
    }

    /// Resolves a path from the root without following symbolic links.
    ///
    /// # Errors
    /// Same as [`Client::lookup`]; also `InvalidArgument` if the path contains `..`.
    pub async fn resolve(&self, path: &[u8]) -> Result<Attr, Error> {
        let shown = || format!("path \"{}\"", path.escape_ascii());
        let parts =
            name::split(path).map_err(|code| Error::new(code, format!("{}: {code}", shown())))?;
        let Some((last, dirs)) = parts.split_last() else {
            return self.getattr(InodeId::ROOT).await;
        };
        let mut parent = InodeId::ROOT;
        for dir in dirs {
            parent = self
                .lookup(parent, dir)
                .await
                .map_err(|error| error.context(&shown()))?
                .ino;
        }
        self.lookup(parent, last)
            .await
            .map_err(|error| error.context(&shown()))
    }
}
