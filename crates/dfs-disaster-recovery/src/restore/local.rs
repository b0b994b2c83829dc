//! Restores into a local file system, without a cluster.
//!
//! A directory belongs to this process with mode 0700 until everything below it is complete, so no other
//! user can redirect the restore. A file that cannot be restored exactly is removed and reported, and
//! the restore continues with the next one.

use std::{
    collections::HashMap,
    ffi::OsStr,
    fs::{self, DirBuilder, File, Permissions},
    io,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{
            DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown,
            symlink,
        },
    },
    path::{Path, PathBuf},
};

use bytes::Bytes;
use dfs_proto::v1;
use futures::{TryStreamExt as _, stream};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

use super::{BackupSelection, READS_PARALLEL};
use crate::{
    StreamStats,
    repository::{CatalogWalk, RepositoryError, WalkStep},
};

/// Restores the selection as `destination`, which must not exist. Owners are restored only by the
/// superuser. `on_progress` receives cumulative statistics, and each path that was not restored
/// exactly, with the reason.
///
/// # Errors
/// The store fails, or the catalog is damaged. The files up to that point remain.
pub async fn to_local(
    selection: BackupSelection<'_>,
    destination: &Path,
    on_progress: impl FnMut(StreamStats, Option<(&Path, io::Error)>),
) -> Result<StreamStats, RepositoryError> {
    let repository = selection.repository;
    let mut writer = LocalWriter {
        destination,
        stack: Vec::new(),
        first_names: HashMap::new(),
        stats: StreamStats::default(),
        on_progress,
    };
    let read = async |backup: &v1::StoredBackup| {
        let walk = CatalogWalk::new(repository, backup, selection.path).await?;
        let steps = stream::try_unfold(walk, async |mut walk| {
            Ok(walk.next().await?.map(|step| (step, walk)))
        });
        let with_data = |step| async move {
            let data = match step {
                WalkStep::Extent(extent) => {
                    repository
                        .read_slice(extent.blob, extent.blob_offset, extent.length)
                        .await
                }
                _ => Ok(Bytes::new()),
            };
            match data {
                Err(error) if !error.is_damage() => Err(error),
                data => Ok((step, data.map_err(io::Error::other))),
            }
        };
        let mut steps = Box::pin(steps.map_ok(with_data).try_buffered(READS_PARALLEL));
        while let Some((step, data)) = steps.try_next().await? {
            writer.apply(step, data);
        }
        Ok(())
    };
    let result = selection.hold(read).await;
    let stats = writer.finish();
    result.map(|()| stats)
}

/// An inode that the walk has entered.
struct OpenPath {
    path: PathBuf,
    inode: Box<v1::CatalogInode>,
    state: PathState,
}

enum PathState {
    /// A regular file that is being written.
    Writing(File),
    /// Any other kind.
    Created,
    /// It does not exist, and that has been reported for it or for an ancestor.
    Failed,
}

struct LocalWriter<'a, P> {
    destination: &'a Path,
    stack: Vec<OpenPath>,
    /// The paths of the inodes that have several names.
    first_names: HashMap<u64, PathBuf>,
    stats: StreamStats,
    on_progress: P,
}

impl<P: FnMut(StreamStats, Option<(&Path, io::Error)>)> LocalWriter<'_, P> {
    fn apply(&mut self, step: WalkStep, data: io::Result<Bytes>) {
        let has_failed = self
            .stack
            .last()
            .is_some_and(|open| matches!(open.state, PathState::Failed));
        let path_of = |name: &[u8]| match self.stack.last() {
            Some(parent) => parent.path.join(OsStr::from_bytes(name)),
            None => self.destination.to_owned(),
        };
        match step {
            WalkStep::Enter { name, ino, inode } => {
                let path = path_of(&name);
                let created = (!has_failed).then(|| create(&path, &inode));
                let state = created
                    .and_then(|result| self.check(&path, result))
                    .unwrap_or(PathState::Failed);
                if inode.links > 1 && !matches!(state, PathState::Failed) {
                    self.first_names.insert(ino, path.clone());
                }
                self.stats.names += 1;
                self.stack.push(OpenPath { path, inode, state });
            }
            WalkStep::Link { .. } | WalkStep::Extent(_) if has_failed => {}
            WalkStep::Link { name, ino, .. } => {
                let path = path_of(&name);
                let first = self
                    .first_names
                    .get(&ino)
                    .ok_or_else(|| io::Error::other("its other name was not restored"));
                let result = first.and_then(|first| fs::hard_link(first, &path));
                self.stats.names += 1;
                self.check(&path, result);
            }
            WalkStep::Extent(extent) => {
                self.stats.bytes += u64::from(extent.length);
                if let Some(OpenPath {
                    state: PathState::Writing(file),
                    ..
                }) = self.stack.last()
                    && let Err(error) =
                        data.and_then(|data| file.write_all_at(&data, extent.offset))
                {
                    self.discard_file(error);
                }
            }
            WalkStep::Leave => {
                if let Some(OpenPath {
                    state: PathState::Writing(file),
                    inode,
                    ..
                }) = self.stack.last()
                    && let Err(error) = file.set_len(inode.size)
                {
                    self.discard_file(error);
                }
                if let Some(open) = self
                    .stack
                    .pop()
                    .filter(|open| !matches!(open.state, PathState::Failed))
                {
                    self.check(&open.path, set_attributes(&open.path, &open.inode));
                }
            }
        }
        (self.on_progress)(self.stats, None);
    }

    fn check<T>(&mut self, path: &Path, result: io::Result<T>) -> Option<T> {
        result
            .map_err(|error| (self.on_progress)(self.stats, Some((path, error))))
            .ok()
    }

    /// Removes the file that is being written, if there is one, so that it is not taken for complete.
    fn discard_file(&mut self, error: io::Error) {
        if let Some(open) = self
            .stack
            .last_mut()
            .filter(|open| matches!(open.state, PathState::Writing(_)))
        {
            open.state = PathState::Failed;
            let path = open.path.clone();
            self.check::<()>(&path, Err(error));
            self.check(&path, fs::remove_file(&path));
        }
    }

    /// Makes the files durable.
    fn finish(mut self) -> StreamStats {
        self.discard_file(io::Error::other("the restore has ended before this file"));
        let parent = self
            .destination
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        let synced = File::open(parent.unwrap_or(Path::new(".")))
            .and_then(|parent| Ok(rustix::fs::syncfs(parent)?));
        self.check(self.destination, synced);
        self.stats
    }
}

fn create(path: &Path, inode: &v1::CatalogInode) -> io::Result<PathState> {
    let identity = inode.identity.clone().unwrap_or_default();
    let make_node = |kind| {
        let device = rustix::fs::Dev::from(identity.rdev);
        io::Result::Ok(rustix::fs::mknodat(
            CWD,
            path,
            kind,
            Mode::RUSR | Mode::WUSR,
            device,
        )?)
    };
    match inode.kind() {
        v1::FileKind::File => {
            let file = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path)?;
            return Ok(PathState::Writing(file));
        }
        v1::FileKind::Directory => DirBuilder::new().mode(0o700).create(path)?,
        v1::FileKind::Symlink => symlink(OsStr::from_bytes(&identity.target), path)?,
        v1::FileKind::Fifo => make_node(FileType::Fifo)?,
        v1::FileKind::Socket => make_node(FileType::Socket)?,
        v1::FileKind::CharDevice => make_node(FileType::CharacterDevice)?,
        v1::FileKind::BlockDevice => make_node(FileType::BlockDevice)?,
        v1::FileKind::Unspecified => return Err(io::ErrorKind::Unsupported.into()),
    }
    Ok(PathState::Created)
}

/// Sets as many attributes as possible, and returns the first error.
fn set_attributes(path: &Path, inode: &v1::CatalogInode) -> io::Result<()> {
    let attributes = inode.attributes.clone().unwrap_or_default();
    let mut result = Ok(());
    let mut mode = attributes.mode;
    // First, because a change of the owner clears the set-user-ID bit and capabilities.
    if rustix::process::geteuid().is_root() {
        result = lchown(path, Some(attributes.uid), Some(attributes.gid));
    }
    if inode.kind() == v1::FileKind::File
        && (result.is_err() || !rustix::process::geteuid().is_root())
    {
        // The program would run as this user.
        mode &= !0o6000;
    }
    for xattr in &attributes.xattrs {
        let set = rustix::fs::lsetxattr(path, &xattr.name[..], &xattr.value, XattrFlags::empty());
        result = result.and(set.map_err(|error| {
            io::Error::other(format!("cannot set {}: {error}", xattr.name.escape_ascii()))
        }));
    }
    if inode.kind() != v1::FileKind::Symlink {
        result = result.and(fs::set_permissions(path, Permissions::from_mode(mode)));
    }
    let timespec = |time: Option<v1::Timestamp>| {
        let time = time.unwrap_or_default();
        Timespec {
            tv_sec: time.seconds,
            tv_nsec: time.nanos.into(),
        }
    };
    let times = Timestamps {
        last_access: timespec(attributes.atime),
        last_modification: timespec(attributes.mtime),
    };
    let set = rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW);
    result.and(set.map_err(Into::into))
}
