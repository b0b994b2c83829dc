//! Copies within the cluster: new files that refer to the chunks of the old ones.
//!
//! Each file is cloned as a whole or not at all. A tree is cloned file by file while others may change it, so the copy
//! is not a snapshot. But a name that exists all the time is never missing: programs often save a file by renaming a new
//! one over it, so an inode that is gone is looked up again by its name. Hard links become separate files. Nothing is
//! overwritten.

use dfs_common::{Attr, ErrorCode, FileKind, InodeId, SetAttr, SetTime};
use tokio::task::JoinSet;

use crate::{Dfs, DirEntry, DirPage, Error, NewFile, NewNode, Reader, Writer};

/// Directory entries in one call.
const PAGE_ENTRIES: u32 = 1024;
/// Entries that are cloned at the same time. The leader puts concurrent commands into one log entry.
const CLONES_PARALLEL: usize = 64;
/// How often an entry may be replaced while it is read. Each time takes a few calls, so no program does it more often.
const ROUNDS_MAX: u32 = 10;
/// Prefix of the attributes that dfs computes itself, which cannot be copied.
const DERIVED_PREFIX: &[u8] = b"user.dfs.";

/// Statistics of a clone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cloned {
    /// Number of regular files.
    pub files: u64,
    /// Number of directories.
    pub directories: u64,
    /// Number of symbolic links, pipes, sockets and devices.
    pub others: u64,
    /// Bytes that the copies share with the originals.
    pub shared_bytes: u64,
    /// Bytes that were copied, because the chunk size of their file differs from that of new files.
    pub copied_bytes: u64,
}

impl Cloned {
    fn add(&mut self, other: Self) {
        self.files += other.files;
        self.directories += other.directories;
        self.others += other.others;
        self.shared_bytes += other.shared_bytes;
        self.copied_bytes += other.copied_bytes;
    }
}

/// An entry to clone. Everything about it is read before the copy gets its name, so that an entry that was replaced in the
/// meantime can be read again.
struct Original {
    attr: Attr,
    /// Content of a file; `None` if it was never published.
    reader: Option<Reader>,
    /// Target of a symbolic link.
    target: Vec<u8>,
    /// Names and values of the extended attributes.
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A directory that has a copy, whose entries are still to be cloned.
struct Directory {
    /// Its parent directory and name; `None` for the top of the tree.
    place: Option<(InodeId, Vec<u8>)>,
    attr: Attr,
    copy: InodeId,
}

/// Clones `source` as `name` in directory `parent`; a directory with all its content. Owners, modes, times and extended
/// attributes are preserved. `progress` gets the statistics so far.
///
/// # Errors
/// `AlreadyExists` if the name is taken; the errors of the operations on single files. Files that were cloned before
/// the error stay.
pub async fn clone_tree(
    dfs: &Dfs,
    source: &Attr,
    parent: InodeId,
    name: &[u8],
    mut progress: impl FnMut(Cloned),
) -> Result<Cloned, Error> {
    let original = Original::read(dfs, source.clone()).await?;
    // The new tree may lie within the old one, and must not be cloned into itself.
    let (top, mut sum) = original.copy(dfs, parent, name).await?;
    if source.kind != FileKind::Directory {
        return Ok(sum);
    }
    let mut done = Vec::new();
    let mut waiting = vec![Directory {
        place: None,
        attr: original.attr,
        copy: top,
    }];
    while let Some(mut directory) = waiting.pop() {
        let mut after = Vec::new();
        while let Some(page) = directory.list(dfs, &after).await? {
            let mut flying = JoinSet::new();
            for entry in page.entries {
                after.clone_from(&entry.name);
                let DirEntry {
                    name,
                    attr: Some(attr),
                    ..
                } = entry
                else {
                    continue;
                };
                if attr.ino == top {
                    continue;
                }
                if flying.len() >= CLONES_PARALLEL {
                    let (cloned, found) = joined(&mut flying).await?;
                    sum.add(cloned);
                    waiting.extend(found);
                }
                flying.spawn(clone_entry(
                    dfs.clone(),
                    (directory.attr.ino, name),
                    attr,
                    directory.copy,
                ));
            }
            while !flying.is_empty() {
                let (cloned, found) = joined(&mut flying).await?;
                sum.add(cloned);
                waiting.extend(found);
            }
            progress(sum);
            if page.end || after.is_empty() {
                break;
            }
        }
        done.push((directory.copy, times(&directory.attr)));
    }
    // Set at the end, because every new entry changes the times of its directory.
    for (made, times) in done {
        dfs.setattr(made, times).await?;
    }
    Ok(sum)
}

type Outcome = Result<(Cloned, Option<Directory>), Error>;

async fn joined(flying: &mut JoinSet<Outcome>) -> Outcome {
    match flying.join_next().await {
        Some(Ok(outcome)) => outcome,
        Some(Err(error)) => Err(Error::new(ErrorCode::Internal, format!("cloning: {error}"))),
        None => Ok(Default::default()),
    }
}

/// Clones the entry at `place`, which was listed with `attr`, into the directory `to`. Returns a directory, so that its
/// entries are cloned too.
async fn clone_entry(dfs: Dfs, place: (InodeId, Vec<u8>), attr: Attr, to: InodeId) -> Outcome {
    let Some(original) = Original::find(&dfs, &place, attr).await? else {
        return Ok(Default::default());
    };
    let (copy, cloned) = original.copy(&dfs, to, &place.1).await?;
    let attr = original.attr;
    let is_directory = attr.kind == FileKind::Directory;
    Ok((
        cloned,
        is_directory.then_some(Directory {
            place: Some(place),
            attr,
            copy,
        }),
    ))
}

fn replaced_often(name: &[u8]) -> Error {
    let message = format!(
        "others keep replacing \"{}\": clone it again later",
        name.escape_ascii()
    );
    Error::new(ErrorCode::Io, message)
}

impl Directory {
    /// Lists the entries after `after`. If the directory was replaced, those of the new one; `None` if it was removed.
    async fn list(&mut self, dfs: &Dfs, after: &[u8]) -> Result<Option<DirPage>, Error> {
        for _ in 0..ROUNDS_MAX {
            let gone = match dfs.readdir(self.attr.ino, after, PAGE_ENTRIES, true).await {
                Err(error) if error.code == ErrorCode::NotFound => error,
                page => return page.map(Some),
            };
            let Some((parent, name)) = &self.place else {
                return Err(gone);
            };
            match dfs.lookup_published(*parent, name).await? {
                Some(attr) if attr.kind == FileKind::Directory => self.attr = attr,
                Some(_) => {
                    let message = format!(
                        "\"{}\" is no longer a directory: clone again",
                        name.escape_ascii()
                    );
                    return Err(Error::new(ErrorCode::Io, message));
                }
                None => return Ok(None),
            }
        }
        Err(replaced_often(
            self.place.as_ref().map_or(b"", |(_, name)| name),
        ))
    }
}

impl Original {
    /// Reads the entry that was listed with `attr`, or the one that has replaced it; `None` if the name is gone.
    async fn find(
        dfs: &Dfs,
        (parent, name): &(InodeId, Vec<u8>),
        mut attr: Attr,
    ) -> Result<Option<Self>, Error> {
        for _ in 0..ROUNDS_MAX {
            match Self::read(dfs, attr).await {
                Err(error) if error.code == ErrorCode::NotFound => {}
                read => return read.map(Some),
            }
            match dfs.lookup_published(*parent, name).await? {
                Some(new) => attr = new,
                None => return Ok(None),
            }
        }
        Err(replaced_often(name))
    }

    async fn read(dfs: &Dfs, mut attr: Attr) -> Result<Self, Error> {
        let mut reader = None;
        let mut target = Vec::new();
        match attr.kind {
            FileKind::File if attr.file_id.is_some() => {
                let opened = dfs.open_reader(attr.ino).await?;
                // The file may have been written since it was listed.
                attr = opened.attr().clone();
                reader = Some(opened);
            }
            FileKind::Symlink => target = dfs.readlink(attr.ino).await?,
            _ => {}
        }
        let mut xattrs = Vec::new();
        for name in dfs
            .listxattr(attr.ino)
            .await?
            .into_iter()
            .filter(|name| !name.starts_with(DERIVED_PREFIX))
        {
            let value = dfs.getxattr(attr.ino, &name).await?;
            xattrs.push((name, value));
        }
        Ok(Self {
            attr,
            reader,
            target,
            xattrs,
        })
    }

    /// Makes the copy `name` in directory `parent`, a directory without its entries.
    async fn copy(
        &self,
        dfs: &Dfs,
        parent: InodeId,
        name: &[u8],
    ) -> Result<(InodeId, Cloned), Error> {
        let Attr {
            kind,
            mode,
            uid,
            gid,
            rdev,
            ..
        } = self.attr;
        let made = match kind {
            FileKind::File => return self.copy_file(dfs, parent, name).await,
            FileKind::Directory => dfs.mkdir(parent, name, mode, uid, gid).await?,
            FileKind::Symlink => dfs.symlink(parent, name, &self.target, uid, gid).await?,
            _ => {
                dfs.mknod(
                    parent,
                    name,
                    NewNode {
                        kind,
                        mode,
                        uid,
                        gid,
                        rdev,
                    },
                )
                .await?
            }
        };
        self.copy_xattrs(dfs, made.ino).await?;
        if kind == FileKind::Directory {
            return Ok((
                made.ino,
                Cloned {
                    directories: 1,
                    ..Cloned::default()
                },
            ));
        }
        dfs.setattr(made.ino, times(&self.attr)).await?;
        Ok((
            made.ino,
            Cloned {
                others: 1,
                ..Cloned::default()
            },
        ))
    }

    async fn copy_file(
        &self,
        dfs: &Dfs,
        parent: InodeId,
        name: &[u8],
    ) -> Result<(InodeId, Cloned), Error> {
        let file = NewFile {
            mode: self.attr.mode,
            uid: self.attr.uid,
            gid: self.attr.gid,
            exclusive: true,
        };
        let created = dfs.create(parent, name, file).await?;
        let writer = dfs.open_new_writer(&created).await?;
        let mut cloned = Cloned {
            files: 1,
            ..Cloned::default()
        };
        if let Some(reader) = &self.reader {
            fill(reader, &writer, &mut cloned).await?;
        }
        self.copy_xattrs(dfs, writer.ino()).await?;
        writer.publish_and_finish(times(&self.attr)).await?;
        Ok((writer.ino(), cloned))
    }

    async fn copy_xattrs(&self, dfs: &Dfs, to: InodeId) -> Result<(), Error> {
        for (name, value) in &self.xattrs {
            dfs.setxattr(to, name, value, false, false).await?;
        }
        Ok(())
    }
}

async fn fill(reader: &Reader, writer: &Writer, cloned: &mut Cloned) -> Result<(), Error> {
    let size = reader.size();
    cloned.shared_bytes = writer.share_from(reader, 0, 0, size).await?;
    let mut at = cloned.shared_bytes;
    while at < size {
        let piece = usize::try_from(writer.chunk_size()).expect("chunks are small");
        for bytes in reader.read_at(at, piece).await? {
            writer.write_at(at, &bytes).await?;
            at += bytes.len() as u64;
            cloned.copied_bytes += bytes.len() as u64;
        }
    }
    Ok(())
}

fn times(attr: &Attr) -> SetAttr {
    SetAttr {
        atime: Some(SetTime::At(attr.atime_ns)),
        mtime: Some(SetTime::At(attr.mtime_ns)),
        ..SetAttr::default()
    }
}
