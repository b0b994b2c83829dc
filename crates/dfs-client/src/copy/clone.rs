//! Clones within the cluster: new files that share the chunks of existing ones.
//!
//! Each file is cloned atomically, but a tree is cloned file by file while other clients may modify
//! it, so the result is not a snapshot. A name that exists throughout is never missed: applications
//! often save by renaming over a file, so a deleted inode is looked up again by name. Hard links
//! become separate files. Nothing is overwritten.

use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId, SetAttr, SetTime,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    commit::{Edit, FileCommit},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use super::remote::{self, lookup_optional};
use crate::{
    Client, CopyError, DirEntry, DirPage, Error, MknodOptions, NewFile, XattrMode,
    walk::{ENTRIES_PARALLEL, NextStep, PAGE_ENTRIES, TreeVisitor, walk_tree},
};

/// Maximum attempts to read an entry that keeps being replaced. Each takes only a few RPCs, so real
/// workloads never reach the limit.
const ATTEMPTS_MAX: u32 = 10;
/// Prefix of the virtual extended attributes that dfs computes, which cannot be copied.
const DERIVED_PREFIX: &[u8] = b"user.dfs.";

/// Statistics of a clone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub struct CloneStats {
    /// Number of regular files.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
    /// Number of symbolic links, pipes, sockets and devices.
    pub others: u64,
    /// Bytes that the clones share with their sources.
    pub shared_bytes: u64,
}

impl CloneStats {
    /// Counts the new inode `clone`.
    fn record(&mut self, clone: &Attr) {
        match clone.kind {
            FileKind::File => {
                self.files += 1;
                self.shared_bytes += clone.allocated_bytes;
            }
            FileKind::Directory => self.directories += 1,
            _ => self.others += 1,
        }
    }
}

/// An entry to clone. It is read completely before the clone is created, so that the read can be
/// retried if the entry is replaced.
struct CloneSource {
    attr: Attr,
    /// Target of a symbolic link.
    target: Vec<u8>,
    /// Names and values of the extended attributes.
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A directory that has been created in the destination but whose entries have not been cloned yet.
struct PendingDirectory {
    /// Parent directory and name of the source; `None` for the root of the tree.
    location: Option<(InodeId, Vec<u8>)>,
    attr: Attr,
    copy: InodeId,
}

/// Recursively clones `source` as `name` in directory `parent`, preserving owners, modes,
/// timestamps and extended attributes. `progress` receives cumulative statistics.
///
/// # Errors
/// `AlreadyExists` if the name is taken, or any error from cloning an entry. Entries cloned before
/// the error remain.
pub async fn clone_tree(
    dfs: &Client,
    source: &Attr,
    parent: InodeId,
    name: &[u8],
    progress: impl FnMut(CloneStats),
) -> Result<CloneStats, Error> {
    let original = CloneSource::read(dfs, source.clone()).await?;
    let root = original.copy(dfs, parent, name).await?;
    let mut stats = CloneStats::default();
    stats.record(&root);
    if source.kind != FileKind::Directory {
        return Ok(stats);
    }
    let clone = TreeClone {
        dfs,
        root: root.ino,
        stats: Mutex::new(stats),
        progress: Mutex::new(progress),
    };
    let root = PendingDirectory {
        location: None,
        attr: original.attr,
        copy: root.ino,
    };
    walk_tree(&clone, root).await?;
    Ok(clone.stats.into_inner())
}

struct TreeClone<'a, P> {
    dfs: &'a Client,
    /// The top directory of the clone. It may lie inside the source, and is not cloned into itself.
    root: InodeId,
    stats: Mutex<CloneStats>,
    progress: Mutex<P>,
}

impl<P: FnMut(CloneStats)> TreeVisitor for TreeClone<'_, P> {
    type Directory = PendingDirectory;
    type Error = Error;

    async fn visit(
        &self,
        directory: &mut PendingDirectory,
        after: &[u8],
        subdirectories: &mut Vec<PendingDirectory>,
    ) -> Result<NextStep, Error> {
        let Some(page) = directory.list(self.dfs, after).await? else {
            return Ok(NextStep::Leave);
        };
        let next = NextStep::after(&page);
        let mut cloned = stream::iter(page.entries)
            .map(|entry| self.clone_entry(directory, entry))
            .buffer_unordered(ENTRIES_PARALLEL);
        while let Some(subdirectory) = cloned.try_next().await? {
            subdirectories.extend(subdirectory);
        }
        self.progress.lock()(*self.stats.lock());
        Ok(next)
    }

    async fn leave(&self, directory: &PendingDirectory) -> Result<(), Error> {
        let times = times(&directory.attr);
        self.dfs.setattr(directory.copy, times).await.map(drop)
    }
}

impl<P> TreeClone<'_, P> {
    /// Clones an entry of `directory`. A subdirectory is created empty and returned.
    async fn clone_entry(
        &self,
        directory: &PendingDirectory,
        entry: DirEntry,
    ) -> Result<Option<PendingDirectory>, Error> {
        let Some(attr) = entry.attr.filter(|attr| attr.ino != self.root) else {
            return Ok(None);
        };
        let location = (directory.attr.ino, entry.name);
        let Some(original) = CloneSource::find(self.dfs, &location, attr).await? else {
            return Ok(None);
        };
        let clone = original.copy(self.dfs, directory.copy, &location.1).await?;
        self.stats.lock().record(&clone);
        Ok(
            (clone.kind == FileKind::Directory).then_some(PendingDirectory {
                location: Some(location),
                attr: original.attr,
                copy: clone.ino,
            }),
        )
    }
}

fn source_replaced_error(name: &[u8]) -> Error {
    CopyError::SourceReplaced {
        name: name.escape_ascii().to_string(),
    }
    .into()
}

impl PendingDirectory {
    /// Lists the entries after `after`, following the name if the directory was replaced. Returns
    /// `None` if it was removed.
    async fn list(&mut self, dfs: &Client, after: &[u8]) -> Result<Option<DirPage>, Error> {
        for _ in 0..ATTEMPTS_MAX {
            let not_found = match dfs.readdir(self.attr.ino, after, PAGE_ENTRIES, true).await {
                Err(error) if error.code() == ErrorCode::NotFound => error,
                page => return page.map(Some),
            };
            let Some((parent, name)) = &self.location else {
                return Err(not_found);
            };
            match lookup_optional(dfs, *parent, name).await? {
                Some(attr) if attr.kind == FileKind::Directory => self.attr = attr,
                Some(_) => {
                    let name = name.escape_ascii().to_string();
                    return Err(CopyError::DirectoryReplaced { name }.into());
                }
                None => return Ok(None),
            }
        }
        Err(source_replaced_error(
            self.location.as_ref().map_or(b"", |(_, name)| name),
        ))
    }
}

impl CloneSource {
    /// Reads the entry that was listed with `attr`, or its replacement. Returns `None` if the name
    /// no longer exists.
    async fn find(
        dfs: &Client,
        (parent, name): &(InodeId, Vec<u8>),
        mut attr: Attr,
    ) -> Result<Option<Self>, Error> {
        for _ in 0..ATTEMPTS_MAX {
            match Self::read(dfs, attr).await {
                Err(error) if error.code() == ErrorCode::NotFound => {}
                read => return read.map(Some),
            }
            match lookup_optional(dfs, *parent, name).await? {
                Some(new) => attr = new,
                None => return Ok(None),
            }
        }
        Err(source_replaced_error(name))
    }

    async fn read(dfs: &Client, mut attr: Attr) -> Result<Self, Error> {
        if attr.kind == FileKind::File {
            // The file may have been written or unlinked since it was listed.
            attr = dfs.getattr(attr.ino).await?;
            if attr.nlink == 0 {
                let operation = format!("clone inode {}", attr.ino);
                return Err(Error::rejected(ErrorCode::NotFound, operation));
            }
        }
        let target = match attr.kind {
            FileKind::Symlink => dfs.readlink(attr.ino).await?,
            _ => Vec::new(),
        };
        let mut xattrs = dfs.xattrs(attr.ino).await?;
        xattrs.retain(|(name, _)| !name.starts_with(DERIVED_PREFIX));
        Ok(Self {
            attr,
            target,
            xattrs,
        })
    }

    /// Creates the clone `name` in directory `parent`, and returns the attributes with which it was
    /// created. A directory is created empty.
    async fn copy(&self, dfs: &Client, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        let Attr {
            kind,
            mode,
            uid,
            gid,
            rdev,
            ..
        } = self.attr;
        let created = match kind {
            FileKind::File => return self.copy_file(dfs, parent, name).await,
            FileKind::Directory => dfs.mkdir(parent, name, mode, uid, gid).await?,
            FileKind::Symlink => dfs.symlink(parent, name, &self.target, uid, gid).await?,
            _ => {
                dfs.mknod(
                    parent,
                    name,
                    MknodOptions {
                        kind,
                        mode,
                        umask: 0,
                        uid,
                        gid,
                        rdev,
                    },
                )
                .await?
            }
        };
        let created = created.attr;
        // A clone has the permissions of its source, not those of a default ACL of `parent`.
        for name in [ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR] {
            if !created.xattrs.excludes(name) {
                dfs.removexattr(created.ino, name).await?;
            }
        }
        if created.mode & 0o777 != mode & 0o777 {
            let change = SetAttr {
                mode: Some((created.mode & !0o777) | (mode & 0o777)),
                ..SetAttr::default()
            };
            dfs.setattr(created.ino, change).await?;
        }
        for (name, value) in &self.xattrs {
            dfs.setxattr(created.ino, name, value, XattrMode::Any)
                .await?;
        }
        if kind != FileKind::Directory {
            dfs.setattr(created.ino, times(&self.attr)).await?;
        }
        Ok(created)
    }

    async fn copy_file(&self, dfs: &Client, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        let file = NewFile {
            mode: self.attr.mode,
            umask: 0,
            uid: self.attr.uid,
            gid: self.attr.gid,
            exclusive: true,
        };
        let session = dfs.meta().session().await?;
        let mut destination = remote::Destination::claim(dfs, parent, name, file).await?;
        destination.set_xattrs(self.xattrs.clone());
        let commit = FileCommit {
            edits: vec![Edit::Copy {
                source: self.attr.ino,
                source_offset: 0,
                offset: 0,
                length: u64::MAX,
            }],
            attrs: SetAttr {
                // A default ACL of `parent` may have reduced the mode that the file got when its
                // name was reserved.
                mode: Some(self.attr.mode),
                ..times(&self.attr)
            },
            ..FileCommit::new(destination.ino())
        };
        destination.commit(dfs, &session, commit).await
    }
}

fn times(attr: &Attr) -> SetAttr {
    SetAttr {
        atime: Some(SetTime::At(attr.atime)),
        mtime: Some(SetTime::At(attr.mtime)),
        ..SetAttr::default()
    }
}
