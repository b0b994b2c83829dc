//! Arguments and results of operations, and the checks of arguments that need no request.

use std::{collections::BTreeMap, fmt};

use dfs_proto::v1;
use dfs_types::{
    Attr, ErrorCode, FileKind, InodeId,
    commit::CommitPrecondition,
    erasure::ErasureScheme,
    name,
    subvolume::{Quota, Usage},
};

use crate::Error;

/// The set-group-id bit of a mode.
pub(crate) const S_ISGID: u32 = 0o2000;

/// A file to create.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NewFile {
    /// Permission bits.
    pub mode: u32,
    /// Bits to clear from `mode`, unless the directory has a default ACL.
    pub umask: u32,
    /// User id of the owner.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Fail with `AlreadyExists` if the name is taken.
    pub exclusive: bool,
}

/// Identifies the committed content of a regular file, like an HTTP entity tag.
///
/// The version at a path changes with every commit that writes to the file, and when another file
/// takes its name. A change of permissions or times does not affect it. See
/// [`Dfs::put`](crate::Dfs::put).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FileVersion {
    ino: InodeId,
    data_version: u64,
}

impl FileVersion {
    /// Returns the version that has these attributes.
    #[must_use]
    pub fn of(attr: &Attr) -> Self {
        Self {
            ino: attr.ino,
            data_version: attr.data_version,
        }
    }
}

/// The state of a name that a conditional write requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutCondition {
    /// Nothing has the name, and no other handle is creating it.
    IfAbsent,
    /// The name refers to a file with this version.
    IfVersion(FileVersion),
}

impl PutCondition {
    pub(crate) fn at(self, parent: InodeId, name: Vec<u8>) -> CommitPrecondition {
        let file = match self {
            Self::IfAbsent => None,
            Self::IfVersion(version) => Some((version.ino, version.data_version)),
        };
        CommitPrecondition::Entry { parent, name, file }
    }
}

/// The result of [`Client::lookup_path`](crate::Client::lookup_path).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PathLookup {
    /// The attributes of the inodes along the path. The list ends early after an inode that is not
    /// a directory, or before a name that does not exist.
    pub attrs: Vec<Attr>,
    /// The requested extended attributes of the last name, if all names exist.
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The time in seconds after its last change at which a file expires, in the subvolume of the
    /// last inode. `None` if files do not expire there.
    pub expire_after_s: Option<u32>,
}

/// The entries that a [`ListQuery`] selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ListDepth {
    /// Everything but directories, at any depth.
    #[default]
    Files,
    /// Also the directories, whose paths end with `/`. The directory in which the prefix ends is
    /// not listed, and the listing fails unless the credential may read it.
    Tree,
    /// Like `Tree`, without the entries of the listed directories.
    Directory,
}

/// Selects a page for [`Client::list_files`](crate::Client::list_files).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ListQuery<'a> {
    /// The start of all paths, compared as bytes.
    pub prefix: &'a [u8],
    /// The path after which the page starts, which need not exist; empty for the first page.
    pub after: &'a [u8],
    /// Maximum number of entries, at most 4096; 0 selects that maximum.
    pub limit: u32,
    /// The entries to list.
    pub depth: ListDepth,
    /// The name of an extended attribute to return with each entry.
    pub xattr: Option<&'a [u8]>,
}

/// A FIFO, socket, device node or empty file to create.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MknodOptions {
    /// Kind of the inode.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// Bits to clear from `mode`, unless the directory has a default ACL.
    pub umask: u32,
    /// User id of the owner.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Device number; unused for other kinds.
    pub rdev: u32,
}

/// Result of a change to the entries of a directory. All attributes are from after the change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamespaceChange {
    /// The inode that was created, linked, moved or removed.
    pub attr: Attr,
    /// The directories whose entries have changed.
    pub dirs: Vec<Attr>,
    /// The inode that a rename has replaced.
    pub replaced: Option<Attr>,
}

impl NamespaceChange {
    pub(crate) fn from_wire(response: v1::MutateResponse) -> Result<Self, Error> {
        Ok(Self {
            attr: required_attr(response.attr)?,
            dirs: response
                .dirs
                .into_iter()
                .map(Attr::try_from)
                .collect::<Result<_, _>>()?,
            replaced: response.replaced.map(Attr::try_from).transpose()?,
        })
    }
}

/// What the caller of a lookup is going to do with the name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LookupIntent {
    /// Anything.
    #[default]
    Unknown,
    /// It opens the file.
    Open,
    /// It opens the file, and creates it if the name is absent.
    Create,
}

impl LookupIntent {
    pub(crate) fn to_wire(self) -> v1::lookup_request::Intent {
        match self {
            Self::Unknown => v1::lookup_request::Intent::Unknown,
            Self::Open => v1::lookup_request::Intent::Open,
            Self::Create => v1::lookup_request::Intent::Create,
        }
    }
}

/// Whether an extended attribute that is being set may or must exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum XattrMode {
    /// Create or replace it.
    Any,
    /// Fail with `AlreadyExists` if it exists.
    Create,
    /// Fail with `NoAttribute` if it does not exist.
    Replace,
}

/// Flags of renameat2(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RenameFlags {
    /// Fail with `AlreadyExists` if the new name is taken.
    pub no_replace: bool,
    /// Swap the two names.
    pub exchange: bool,
    /// Give the old name to a whiteout of overlayfs, which belongs to this user and group.
    pub whiteout: Option<(u32, u32)>,
}

/// An entry of a directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    /// Name: any bytes except NUL and `/`.
    pub name: Vec<u8>,
    /// Inode that it refers to.
    pub ino: InodeId,
    /// Kind of the inode.
    pub kind: FileKind,
    /// Attributes of the inode, if they were requested.
    pub attr: Option<Attr>,
}

/// A name of an inode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InodeName {
    /// The inode.
    pub ino: InodeId,
    /// The directory that contains the name.
    pub parent: InodeId,
    /// The name, without `/`.
    pub name: Vec<u8>,
}

/// A page of a directory, in byte order of the names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirPage {
    /// Entries, without `.` and `..`.
    pub entries: Vec<DirEntry>,
    /// Whether this is the last page.
    pub end: bool,
    /// Inode of the parent directory; the root is its own parent.
    pub parent: InodeId,
}

impl DirPage {
    /// Returns the name after which the next page starts, or `None` if this is the last page.
    #[must_use]
    pub fn next_cursor(&self) -> Option<&[u8]> {
        let last = self.entries.last().filter(|_| !self.end);
        last.map(|entry| entry.name.as_slice())
    }
}

/// Space usage and inode count of the cluster, and the settings of one subvolume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StatFs {
    /// Raw capacity of all live nodes that chunks can fill, bytes.
    pub capacity_bytes: u64,
    /// Raw space in use, bytes.
    pub used_bytes: u64,
    /// The part of `used_bytes` that only metadata backups hold.
    pub backup_bytes: u64,
    /// Raw space available, bytes.
    pub available_bytes: u64,
    /// Number of inodes in use.
    pub inodes: u64,
    /// Replication factor of the subvolume or the cluster.
    pub replication: u32,
    /// The erasure coding scheme for the subvolume's cold data; `None` if the data stays
    /// replicated.
    pub erasure: Option<ErasureScheme>,
    /// Quota of the subvolume; unlimited outside of subvolumes.
    pub quota: Quota,
    /// Usage of the subvolume; zero outside of subvolumes.
    pub usage: Usage,
}

impl StatFs {
    /// Returns how many bytes of large files fit into `raw_bytes` of disk space, with erasure
    /// coding if it is configured, and otherwise with replication.
    #[must_use]
    pub fn usable_bytes(&self, raw_bytes: u64) -> u64 {
        match self.erasure {
            Some(scheme) => scheme.usable_bytes(raw_bytes),
            None => raw_bytes / u64::from(self.replication.max(1)),
        }
    }
}

/// A file found by the prefix of its path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedFile {
    /// Path from the root, with a leading `/`.
    pub path: Vec<u8>,
    /// Attributes of the file.
    pub attr: Attr,
    /// The value of [`ListQuery::xattr`], unless the file lacks it or the credential may not read
    /// it.
    pub xattr: Option<Vec<u8>>,
}

/// A page of the files with a common prefix, in byte order of their paths.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FilePage {
    /// Files of this page.
    pub files: Vec<ListedFile>,
    /// Whether this is the last page.
    pub end: bool,
}

/// Returns the group of a new inode in `dir`, whose creator has the group `gid`.
pub(crate) fn inherited_gid(dir: &Attr, gid: u32) -> u32 {
    if dir.mode & S_ISGID == 0 {
        gid
    } else {
        dir.gid
    }
}

/// Converts the attributes that a response must include.
pub(crate) fn required_attr(wire: Option<v1::Attr>) -> Result<Attr, Error> {
    Ok(wire
        .ok_or(Error::MissingField { field: "attr" })?
        .try_into()?)
}

/// Formats a directory entry for error messages.
pub(crate) struct EntryName<'a>(pub(crate) InodeId, pub(crate) &'a [u8]);

impl fmt::Display for EntryName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" in inode {}", self.1.escape_ascii(), self.0)
    }
}

/// Rejects a change of an inode in a snapshot locally, before it needs any state or RPC.
pub(crate) fn check_not_snapshot(ino: InodeId) -> Result<(), Error> {
    if ino.is_snapshot() {
        return Err(Error::rejected(ErrorCode::ReadOnly, "modify a snapshot"));
    }
    Ok(())
}

/// Rejects a change of the content of an existing file early, if its commit would be rejected.
pub(crate) fn check_modifiable(attr: &Attr) -> Result<(), Error> {
    check_not_snapshot(attr.ino)?;
    if attr.write_once {
        let operation = "modify an existing file under the write-once policy";
        return Err(Error::rejected(ErrorCode::NotPermitted, operation));
    }
    Ok(())
}

/// Rejects an invalid name locally, without an RPC.
pub(crate) fn check_name(operation: &str, parent: InodeId, entry: &[u8]) -> Result<(), Error> {
    name::check(entry)
        .map_err(|code| Error::rejected(code, format!("{operation} {}", EntryName(parent, entry))))
}
