//! Writes the local files of downloads and restores, and never writes outside of the destination.
//!
//! Names and symbolic links come from a cluster or a backup and are not trusted, nor are the links
//! that the destination already contains. Only `LocalDir::open` and [`LocalEntry::at`] take a path,
//! which the user has chosen. Every other system call takes a descriptor and at most one validated
//! name, and follows no link, so paths may also be longer than `PATH_MAX`. An existing file is
//! never opened for writing, so a hard link to a file elsewhere is not written through.
//!
//! All functions block, and fail with the error of their system call or with `InvalidInput` for an
//! invalid name. The caller adds the path.

use std::{
    fs::File,
    io,
    os::{
        fd::AsRawFd as _,
        unix::{ffi::OsStrExt as _, fs::fchown},
    },
    path::Path,
    sync::Arc,
};

use dfs_types::{Attr, Timestamp, name};
use rustix::{
    fs::{
        self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid,
        XattrFlags,
    },
    io::Errno,
};

/// The set-user-id and set-group-id bits of a mode.
pub(super) const SET_ID_BITS: u32 = 0o6000;

/// Opens a directory to change or sync it.
const READ_DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);
/// Opens a directory only to reach its entries, which needs no read permission.
const SEARCH_DIRECTORY: OFlags = READ_DIRECTORY.union(OFlags::PATH);

/// An open directory. Clones share the descriptor.
#[derive(Clone, Debug)]
pub struct LocalDir(Arc<File>);

impl LocalDir {
    /// Opens the directory that the user has chosen, following the links in `path`.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let fd = fs::open(path, READ_DIRECTORY, Mode::empty())?;
        Ok(Self(Arc::new(fd.into())))
    }

    /// Returns the entry `name`, which need not exist.
    pub fn entry(&self, name: &[u8]) -> io::Result<LocalEntry> {
        name::check(name).map_err(|code| io::Error::new(io::ErrorKind::InvalidInput, code))?;
        Ok(LocalEntry {
            parent: self.clone(),
            name: name.to_vec(),
        })
    }

    /// Returns the entry with the relative `path`, whose directories must exist.
    pub fn entry_below(&self, path: &[u8]) -> io::Result<LocalEntry> {
        let mut names = path.split(|byte| *byte == b'/');
        let first = self.entry(names.next().unwrap_or_default())?;
        names.try_fold(first, |entry, name| {
            Self(Arc::new(entry.open(SEARCH_DIRECTORY, 0)?)).entry(name)
        })
    }

    /// Opens the directory with the relative `path`, which is empty for this directory. Callers use
    /// this to return to a directory, because a deep tree has more levels than a process has
    /// descriptors.
    pub fn open_below(&self, path: &[u8]) -> io::Result<Self> {
        if path.is_empty() {
            return Ok(self.clone());
        }
        self.entry_below(path)?.open_directory()
    }

    /// Prepares the directory for new entries. Its owner gets full access, which an earlier
    /// download may have taken away. Other users lose the access that `final_mode` denies them, or
    /// they could read the entries until the directory is complete.
    pub(super) fn prepare_for_entries(&self, final_mode: u32) -> io::Result<()> {
        let mode = fs::fstat(&self.0)?.st_mode;
        let prepared = super::without_excess_access(mode, final_mode) | 0o700;
        if prepared != mode {
            fs::fchmod(&self.0, Mode::from_raw_mode(prepared))?;
        }
        Ok(())
    }

    /// Makes the new entries durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}

/// A name in an open directory: a single path component that is neither `.` nor `..`.
///
/// The `create` functions fail if the name exists. The new inode is private to its owner until
/// [`LocalAttributes::apply`] sets its mode.
#[derive(Clone, Debug)]
pub struct LocalEntry {
    parent: LocalDir,
    name: Vec<u8>,
}

impl LocalEntry {
    /// Returns the entry that the user has chosen, following the links in the directories of
    /// `path`.
    pub fn at(path: &Path) -> io::Result<Self> {
        let parent = path.parent().filter(|parent| *parent != Path::new(""));
        let fd = fs::open(
            parent.unwrap_or(Path::new(".")),
            SEARCH_DIRECTORY,
            Mode::empty(),
        )?;
        LocalDir(Arc::new(fd.into())).entry(path.file_name().unwrap_or_default().as_bytes())
    }

    fn open(&self, flags: OFlags, mode: u32) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(fs::openat(&self.parent.0, &self.name, flags, Mode::from_raw_mode(mode))?.into())
    }

    /// Opens the entry, which must be a directory and not a link to one.
    pub fn open_directory(&self) -> io::Result<LocalDir> {
        Ok(LocalDir(Arc::new(self.open(READ_DIRECTORY, 0)?)))
    }

    /// Creates a directory.
    pub fn create_directory(&self) -> io::Result<()> {
        Ok(fs::mkdirat(&self.parent.0, &self.name, Mode::RWXU)?)
    }

    /// Creates a regular file, and opens it for writing.
    pub fn create_file(&self) -> io::Result<File> {
        self.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)
    }

    /// Creates a symbolic link.
    pub fn create_symlink(&self, target: &[u8]) -> io::Result<()> {
        Ok(fs::symlinkat(target, &self.parent.0, &self.name)?)
    }

    /// Creates a pipe, a socket, or the device with the number `rdev`.
    pub fn create_node(&self, kind: FileType, rdev: u32) -> io::Result<()> {
        let mode = Mode::RUSR | Mode::WUSR;
        Ok(fs::mknodat(
            &self.parent.0,
            &self.name,
            kind,
            mode,
            rdev.into(),
        )?)
    }

    /// Creates another name for the inode of `original`.
    pub fn create_hard_link(&self, original: &Self) -> io::Result<()> {
        let Self { parent, name } = original;
        Ok(fs::linkat(
            &parent.0,
            name,
            &self.parent.0,
            &self.name,
            AtFlags::empty(),
        )?)
    }

    /// Removes the name if it exists. Fails for a directory.
    pub fn remove(&self) -> io::Result<()> {
        match fs::unlinkat(&self.parent.0, &self.name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the entry a symbolic link to `target`, replacing anything but a directory.
    pub(super) fn replace_with_symlink(&self, target: &[u8]) -> io::Result<()> {
        let existing = fs::readlinkat(&self.parent.0, &self.name, Vec::new());
        if existing.is_ok_and(|existing| existing.as_bytes() == target) {
            return Ok(());
        }
        self.remove()?;
        self.create_symlink(target)
    }

    /// Returns whether the entry is a regular file with the size and modification time of `attr`.
    /// Fails for a directory, because the caller could not rename the downloaded file over it, and
    /// should fail before downloading.
    pub(super) fn is_up_to_date(&self, attr: &Attr) -> io::Result<bool> {
        let stat = match fs::statat(&self.parent.0, &self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(false),
            stat => stat?,
        };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => Ok(stat.st_size as u64 == attr.size
                && Timestamp::new(stat.st_mtime, stat.st_mtime_nsec as u32) == Some(attr.mtime)),
            FileType::Directory => Err(Errno::ISDIR.into()),
            _ => Ok(false),
        }
    }

    /// Calls `change` with a path in `/proc` that leads to this inode, even if it is a symbolic
    /// link. chmod(2) and setxattr(2) have no variant that takes a directory descriptor and follows
    /// no link, and opening a pipe or a device for their `f` variants would have side effects.
    fn with_proc_path(&self, change: impl FnOnce(&str) -> Result<(), Errno>) -> io::Result<()> {
        let inode = self.open(OFlags::PATH, 0)?;
        Ok(change(&format!("/proc/self/fd/{}", inode.as_raw_fd()))?)
    }
}

/// A file under a temporary name. It is removed on drop, unless it has been published.
#[derive(Debug)]
pub(super) struct PartialFile {
    file: Arc<File>,
    temporary: LocalEntry,
    destination: LocalEntry,
}

impl PartialFile {
    /// Creates a file that will replace `destination`, with `mode` less the umask.
    pub(super) fn create(destination: LocalEntry, mode: u32) -> io::Result<Self> {
        let name = format!(".dfs-download-{:016x}", rand::random::<u64>());
        let temporary = destination.parent.entry(name.as_bytes())?;
        let file = temporary.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, mode)?;
        Ok(Self {
            file: Arc::new(file),
            temporary,
            destination,
        })
    }

    pub(super) fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// Returns a closure that calls `finish`, syncs the file and gives it its name. The caller
    /// keeps `self`, so that the file is removed even if the download is interrupted during a long
    /// fsync.
    pub(super) fn publication<F: FnOnce(&File) -> io::Result<()>>(
        &self,
        finish: F,
    ) -> impl FnOnce() -> io::Result<()> + use<F> {
        let file = Arc::clone(&self.file);
        let from = self.temporary.clone();
        let to = self.destination.clone();
        move || {
            finish(&file)?;
            // Sync before the rename. A later download skips a file whose size and modification
            // time match, so after a power loss such a file must also have its content.
            file.sync_all()?;
            Ok(fs::renameat(
                &from.parent.0,
                &from.name,
                &to.parent.0,
                &to.name,
            )?)
        }
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // Either the name is gone because the file was published, or the download has already
        // failed and a second error would not help.
        let _ = self.temporary.remove();
    }
}

/// An inode whose content is complete, and which can therefore get its attributes.
#[derive(Clone, Copy, Debug)]
pub enum LocalInode<'a> {
    /// A regular file.
    File(&'a File),
    /// A directory.
    Directory(&'a LocalDir),
    /// A symbolic link, which has no mode.
    Symlink(&'a LocalEntry),
    /// A pipe, a socket or a device.
    Node(&'a LocalEntry),
}

impl LocalInode<'_> {
    /// Removes the ACLs that a new inode has inherited from its directory. They grant nothing while
    /// its mode is private, but would grant other users access once it has its final mode.
    pub fn remove_acls(self) -> io::Result<()> {
        for name in ["system.posix_acl_default", "system.posix_acl_access"] {
            let unless_absent = |result| match result {
                Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
                result => result,
            };
            match self {
                Self::File(file) => unless_absent(fs::fremovexattr(file, name))?,
                Self::Directory(directory) => unless_absent(fs::fremovexattr(&directory.0, name))?,
                Self::Node(entry) => {
                    entry.with_proc_path(|path| unless_absent(fs::removexattr(path, name)))?
                }
                Self::Symlink(_) => {}
            }
        }
        Ok(())
    }
}

/// Attributes for a [`LocalInode`]. Those that are `None` stay as they are.
#[derive(Debug, Default)]
pub struct LocalAttributes<'a> {
    /// User and group id.
    pub owner: Option<(u32, u32)>,
    /// Names and values of the extended attributes to add.
    pub xattrs: Vec<(&'a [u8], &'a [u8])>,
    /// Permission bits. A regular file gets set-id bits only together with `owner`, because the
    /// program would otherwise run as the user who has copied it.
    pub mode: Option<u32>,
    /// Access time.
    pub atime: Option<Timestamp>,
    /// Modification time.
    pub mtime: Option<Timestamp>,
}

impl LocalAttributes<'_> {
    /// Sets as many attributes as possible, and returns the first error.
    pub fn apply(&self, inode: LocalInode<'_>) -> io::Result<()> {
        let handle = match inode {
            LocalInode::File(file) => InodeHandle::Open(file),
            LocalInode::Directory(directory) => InodeHandle::Open(&directory.0),
            LocalInode::Symlink(entry) | LocalInode::Node(entry) => InodeHandle::Named(entry),
        };
        // The order matters: a new owner clears the set-id bits and file capabilities, and an
        // access ACL changes the mode.
        let mut result = self
            .owner
            .map_or(Ok(()), |(uid, gid)| handle.set_owner(uid, gid));
        let mode = match inode {
            LocalInode::Symlink(_) => None,
            LocalInode::File(_) if self.owner.is_none() || result.is_err() => {
                self.mode.map(|mode| mode & !SET_ID_BITS)
            }
            _ => self.mode,
        };
        for (name, value) in &self.xattrs {
            result = result.and(handle.set_xattr(name, value).map_err(|error| {
                io::Error::other(format!("cannot set {}: {error}", name.escape_ascii()))
            }));
        }
        if let Some(mode) = mode {
            result = result.and(handle.set_mode(Mode::from_raw_mode(mode)));
        }
        result.and(handle.set_times(&Timestamps {
            last_access: timespec(self.atime),
            last_modification: timespec(self.mtime),
        }))
    }
}

/// How a system call refers to an inode. Only regular files and directories can be opened.
#[derive(Clone, Copy)]
enum InodeHandle<'a> {
    Open(&'a File),
    Named(&'a LocalEntry),
}

impl InodeHandle<'_> {
    fn set_owner(self, uid: u32, gid: u32) -> io::Result<()> {
        match self {
            Self::Open(file) => fchown(file, Some(uid), Some(gid)),
            Self::Named(LocalEntry { parent, name }) => {
                // `from_raw` panics for the id -1, which a backup may contain.
                let uid = Some(Uid::from_raw_unchecked(uid));
                let gid = Some(Gid::from_raw_unchecked(gid));
                Ok(fs::chownat(
                    &parent.0,
                    name,
                    uid,
                    gid,
                    AtFlags::SYMLINK_NOFOLLOW,
                )?)
            }
        }
    }

    fn set_xattr(self, name: &[u8], value: &[u8]) -> io::Result<()> {
        let flags = XattrFlags::empty();
        match self {
            Self::Open(file) => Ok(fs::fsetxattr(file, name, value, flags)?),
            Self::Named(entry) => {
                entry.with_proc_path(|path| fs::setxattr(path, name, value, flags))
            }
        }
    }

    fn set_mode(self, mode: Mode) -> io::Result<()> {
        match self {
            Self::Open(file) => Ok(fs::fchmod(file, mode)?),
            Self::Named(entry) => entry.with_proc_path(|path| fs::chmod(path, mode)),
        }
    }

    fn set_times(self, times: &Timestamps) -> io::Result<()> {
        Ok(match self {
            Self::Open(file) => fs::futimens(file, times),
            Self::Named(LocalEntry { parent, name }) => {
                fs::utimensat(&parent.0, name, times, AtFlags::SYMLINK_NOFOLLOW)
            }
        }?)
    }
}

fn timespec(time: Option<Timestamp>) -> Timespec {
    Timespec {
        tv_sec: time.map_or(0, |time| time.seconds()),
        tv_nsec: time.map_or(UTIME_OMIT, |time| time.nanos().into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn names_that_leave_the_directory_are_rejected() {
        let dir = tempfile::tempdir().expect("tmp");
        let root = LocalDir::open(dir.path()).expect("opened");
        for name in [&b""[..], b".", b"..", b"../a", b"/etc", b"a/b", b"a\0"] {
            assert!(root.entry(name).is_err(), "{}", name.escape_ascii());
        }
        assert!(root.open_below(b"").is_ok());
        assert!(root.open_below(b"..").is_err());
    }

    #[test]
    fn symbolic_links_are_not_followed() {
        let dir = tempfile::tempdir().expect("tmp");
        std::fs::create_dir_all(dir.path().join("victim/below")).expect("created");
        let describe = || {
            let metadata = dir.path().join("victim").metadata().expect("exists");
            (metadata.mode(), metadata.uid(), metadata.mtime())
        };
        let before = describe();
        let root = LocalDir::open(dir.path()).expect("opened");
        let link = root.entry(b"link").expect("valid");
        link.create_symlink(b"victim").expect("created");
        assert!(root.open_below(b"victim/below").is_ok());
        assert!(root.open_below(b"link").is_err());
        assert!(root.open_below(b"link/below").is_err());
        assert!(link.create_file().is_err());

        // As if another user had replaced a new pipe with the link. Whether this fails depends on
        // the kernel and the user.
        let attributes = LocalAttributes {
            owner: Some((1234, u32::MAX)),
            mode: Some(0o777),
            mtime: Timestamp::new(7, 0),
            ..LocalAttributes::default()
        };
        drop(attributes.apply(LocalInode::Node(&link)));
        assert_eq!(describe(), before);
    }

    #[test]
    fn file_gets_no_set_id_bits_without_its_owner() {
        let dir = tempfile::tempdir().expect("tmp");
        let entry = LocalEntry::at(&dir.path().join("tool")).expect("valid");
        let file = entry.create_file().expect("created");
        let created = file.metadata().expect("exists");
        for (owner, expected) in [
            (None, 0o755),
            (Some((created.uid(), created.gid())), 0o6755),
        ] {
            let attributes = LocalAttributes {
                owner,
                mode: Some(0o6755),
                ..LocalAttributes::default()
            };
            attributes.apply(LocalInode::File(&file)).expect("applied");
            assert_eq!(file.metadata().expect("exists").mode() & 0o7777, expected);
        }
    }
}
