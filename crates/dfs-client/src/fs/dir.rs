//! Listing, creating and recursively removing directories.

use std::{
    ffi::{OsStr, OsString},
    fmt,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::{Path, PathBuf},
    pin::Pin,
    task::{Context, Poll},
};

use dfs_types::{ErrorCode, FileKind, InodeId};
use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};

use super::{Dfs, Metadata, process_owner, with_path};
use crate::{
    Client, Error, InodeName, ListQuery,
    walk::{self, ENTRIES_PARALLEL, NextStep, TreeVisitor, walk_tree},
};

/// Directory entries per request; the server's maximum.
const PAGE_ENTRIES: u32 = 4096;
/// Entries per request when a listing spans directories.
const TREE_PAGE_ENTRIES: u32 = 1000;

/// An entry of a [`ReadDir`], with the attributes that it had when it was listed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    path: PathBuf,
    metadata: Metadata,
}

impl DirEntry {
    /// Returns the path that was listed, joined with the name of the entry.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the name of the entry.
    #[must_use]
    pub fn file_name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// Returns the attributes, without following a symbolic link. Needs no request.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

/// A [`Stream`] of entries in byte order, from [`Dfs::read_dir`] or [`Dfs::list_files`].
///
/// Entries are fetched in pages, so memory use does not depend on their number. An entry that is
/// added or removed during the listing may or may not appear. The stream ends after an error.
pub struct ReadDir {
    entries: BoxStream<'static, Result<DirEntry, Error>>,
}

/// The entries of one response.
struct EntryPage {
    entries: Vec<DirEntry>,
    /// The cursor for the next request; `None` after the last page.
    next: Option<Vec<u8>>,
}

impl ReadDir {
    /// Lists the directory `ino`. Fetches the first page at once, to report an unreadable
    /// directory.
    pub(super) async fn of_directory(
        client: &Client,
        ino: InodeId,
        path: &Path,
    ) -> Result<Self, Error> {
        let first = directory_page(client, ino, path, &[]).await?;
        let client = client.clone();
        let path = path.to_owned();
        Ok(Self::new(first, move |after| {
            let client = client.clone();
            let path = path.clone();
            async move { with_path("list", &path, directory_page(&client, ino, &path, &after)).await }
        }))
    }

    /// Lists the files whose path starts with `prefix`.
    pub(super) async fn of_prefix(client: &Client, prefix: &[u8]) -> Result<Self, Error> {
        let first = prefix_page(client, prefix, &[]).await?;
        let client = client.clone();
        let prefix = prefix.to_vec();
        Ok(Self::new(first, move |after| {
            let client = client.clone();
            let prefix = prefix.clone();
            async move { prefix_page(&client, &prefix, &after).await }
        }))
    }

    fn new<F>(first: EntryPage, fetch: impl Fn(Vec<u8>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<EntryPage, Error>> + Send + 'static,
    {
        let later_pages = stream::try_unfold(first.next, move |after| {
            let request = after.map(&fetch);
            async move {
                let Some(request) = request else {
                    return Ok::<_, Error>(None);
                };
                let page = request.await?;
                Ok(Some((stream::iter(page.entries).map(Ok), page.next)))
            }
        });
        let first_entries = stream::iter(first.entries).map(Ok);
        Self {
            entries: first_entries
                .chain(later_pages.try_flatten())
                .fuse()
                .boxed(),
        }
    }

    /// Returns the next entry, or `None` after the last one. Cancel safe.
    ///
    /// # Errors
    /// `NotFound` if the directory has been removed, or the deadline expired.
    pub async fn next_entry(&mut self) -> Result<Option<DirEntry>, Error> {
        self.entries.try_next().await
    }
}

impl Stream for ReadDir {
    type Item = Result<DirEntry, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.entries.poll_next_unpin(cx)
    }
}

impl fmt::Debug for ReadDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadDir").finish_non_exhaustive()
    }
}

async fn directory_page(
    client: &Client,
    ino: InodeId,
    path: &Path,
    after: &[u8],
) -> Result<EntryPage, Error> {
    let page = client.readdir(ino, after, PAGE_ENTRIES, true).await?;
    let next = page.next_cursor().map(<[u8]>::to_vec);
    let mut entries = Vec::with_capacity(page.entries.len());
    for entry in page.entries {
        let attr = entry.attr.ok_or(Error::MissingField { field: "attr" })?;
        entries.push(DirEntry {
            path: path.join(OsStr::from_bytes(&entry.name)),
            metadata: Metadata::new(attr),
        });
    }
    Ok(EntryPage { entries, next })
}

async fn prefix_page(client: &Client, prefix: &[u8], after: &[u8]) -> Result<EntryPage, Error> {
    let query = ListQuery {
        prefix,
        after,
        limit: TREE_PAGE_ENTRIES,
        ..ListQuery::default()
    };
    let page = client.list_files(query).await?;
    let last = page.files.last().filter(|_| !page.end);
    let next = last.map(|file| file.path.clone());
    let entries = page.files.into_iter().map(|file| DirEntry {
        path: OsString::from_vec(file.path).into(),
        metadata: Metadata::new(file.attr),
    });
    Ok(EntryPage {
        entries: entries.collect(),
        next,
    })
}

/// Creates directories with a chosen mode and owner, like [`std::fs::DirBuilder`].
///
/// # Examples
/// ```
#[doc = example_start!()]
/// use dfs_client::fs::DirBuilder;
///
/// DirBuilder::new().mode(0o700).owner(1000, 1000).create(&dfs, "/private").await?;
/// assert_eq!(dfs.metadata("/private").await?.attr().uid, 1000);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct DirBuilder {
    mode: u32,
    owner: (u32, u32),
}

impl Default for DirBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl DirBuilder {
    /// Returns a builder for directories with mode `0o755` that belong to this process's user.
    #[must_use]
    pub fn new() -> Self {
        Self {
            mode: 0o755,
            owner: process_owner(),
        }
    }

    /// Sets the permission bits. No umask applies.
    pub fn mode(&mut self, mode: u32) -> &mut Self {
        self.mode = mode;
        self
    }

    /// Sets the user and group id. If the credential maps user ids, that mapping takes precedence.
    pub fn owner(&mut self, uid: u32, gid: u32) -> &mut Self {
        self.owner = (uid, gid);
        self
    }

    /// Creates the directory `path`.
    ///
    /// # Errors
    /// `AlreadyExists`, or `NotFound` if the parent does not exist.
    pub async fn create(&self, dfs: &Dfs, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref();
        with_path("create", path, self.create_one(dfs, path)).await
    }

    /// Creates the directory `path` and its missing parents. It is not an error if they exist, or
    /// if another client creates them at the same time.
    ///
    /// # Errors
    /// `NotDirectory` if a component is of another type.
    pub async fn create_all(&self, dfs: &Dfs, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref();
        let create = async {
            // Search upwards: a credential for a subtree may not create the directories above it.
            let mut missing = Vec::new();
            let mut dir = Path::new("/").join(path);
            while let Err(error) = dfs.resolver().directory(&dir).await {
                missing.push(dir.clone());
                if error.code() != ErrorCode::NotFound || !dir.pop() {
                    return Err(error);
                }
            }
            while let Some(dir) = missing.pop() {
                if dir.ends_with("..") {
                    continue;
                }
                match self.create_one(dfs, &dir).await {
                    Err(error) if error.code() == ErrorCode::AlreadyExists => {
                        dfs.resolver().directory(&dir).await?;
                    }
                    created => created?,
                }
            }
            Ok(())
        };
        with_path("create", path, create).await
    }

    async fn create_one(&self, dfs: &Dfs, path: &Path) -> Result<(), Error> {
        let (parent, name) = dfs.resolver().parent(path).await?;
        let (uid, gid) = self.owner;
        dfs.client()
            .mkdir(parent, name, self.mode, uid, gid)
            .await?;
        Ok(())
    }
}

/// Removes the directory `ino`, which is `name` in `parent`, entry by entry.
pub(super) async fn remove_tree(
    client: &Client,
    parent: InodeId,
    name: &[u8],
    ino: InodeId,
) -> Result<(), Error> {
    let name = name.to_vec();
    walk_tree(
        &TreeRemoval { client, root: ino },
        InodeName { ino, parent, name },
    )
    .await
}

struct TreeRemoval<'a> {
    client: &'a Client,
    root: InodeId,
}

impl TreeVisitor for TreeRemoval<'_> {
    type Directory = InodeName;
    type Error = Error;

    async fn visit(
        &self,
        directory: &mut InodeName,
        after: &[u8],
        subdirectories: &mut Vec<InodeName>,
    ) -> Result<NextStep, Error> {
        let client = self.client;
        let dir = directory.ino;
        // Another client may have moved the directory since its parent was listed. In that case it
        // must not be emptied.
        if after.is_empty() && dir != self.root {
            match client.lookup(directory.parent, &directory.name).await {
                Ok(attr) if attr.ino == dir => {}
                other => return ignore_not_found(other).map(|()| NextStep::Done),
            }
        }
        let page = match client.readdir(dir, after, walk::PAGE_ENTRIES, false).await {
            Err(error) if error.code() == ErrorCode::NotFound => return Ok(NextStep::Leave),
            page => page?,
        };
        let next = NextStep::after(&page);
        let mut removals = Vec::new();
        for crate::DirEntry {
            name, ino, kind, ..
        } in page.entries
        {
            if kind == FileKind::Directory {
                subdirectories.push(InodeName {
                    ino,
                    parent: dir,
                    name,
                });
            } else {
                removals.push(name);
            }
        }
        stream::iter(removals)
            .map(|name| async move { ignore_not_found(client.unlink(dir, &name).await) })
            .buffer_unordered(ENTRIES_PARALLEL)
            .try_collect::<()>()
            .await?;
        Ok(next)
    }

    async fn leave(&self, directory: &InodeName) -> Result<(), Error> {
        ignore_not_found(self.client.rmdir(directory.parent, &directory.name).await)
    }
}

/// Treats an entry that another client has removed in the meantime as removed.
fn ignore_not_found<T>(result: Result<T, Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.code() != ErrorCode::NotFound => Err(error),
        _ => Ok(()),
    }
}
