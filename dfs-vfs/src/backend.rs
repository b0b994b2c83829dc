//! The cluster operations that the file system needs. Unit tests substitute an in-memory
//! implementation.

use std::{future::Future, sync::Arc};

use bytes::Bytes;
use dfs_client::{
    Client, ClusterClock, CreatedFile, DirPage, Error, FileReader, FileWriter, LockRequest,
    MknodOptions, NewFile, RenameFlags, Seek, StatFs, VersionPin,
};
use dfs_common::{Attr, FileId, InodeId, Layout, SetAttr, lock::Lock};
use dfs_proto::convert::NodeAddress;

/// The result of a cluster operation.
pub type ClientResult<T> = Result<T, Error>;

/// An open, immutable version of a file.
pub trait VersionReader: Send + Sync + 'static {
    /// Attributes at the time of opening.
    fn attr(&self) -> &Attr;
    /// The chunks of this version and their replicas.
    fn layout(&self) -> &Layout;
    /// Returns verified bytes; fewer than `len` only at the end of the file.
    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = ClientResult<Vec<Bytes>>> + Send;
    /// Finds the next data or hole; `None` if there is none.
    fn seek(&self, offset: u64, what: Seek) -> Option<u64>;
    /// Creates another reader of the same version with its own read-ahead.
    fn clone_cursor(&self) -> Self;
}

/// A version that is being written. The methods mirror those of the client's file writer.
pub trait VersionWriter: Send + Sync + 'static {
    /// The reader type whose chunks this writer can share.
    type Reader: VersionReader;

    /// Writes at `offset`; waits while the memory budget is exhausted.
    fn write_at(&self, offset: u64, data: &[u8]) -> impl Future<Output = ClientResult<()>> + Send;
    /// Writes at the end, after all earlier writes are done.
    fn append(&self, data: &[u8]) -> impl Future<Output = ClientResult<()>> + Send;
    /// Reads the current content, including uncommitted data.
    fn read_at(
        &self,
        offset: u64,
        len: usize,
    ) -> impl Future<Output = ClientResult<Vec<Bytes>>> + Send;
    /// Shares whole chunks of `from`; returns the number of bytes covered from the start of the
    /// range.
    fn share_from(
        &self,
        from: &Self::Reader,
        from_offset: u64,
        offset: u64,
        len: u64,
    ) -> impl Future<Output = ClientResult<u64>> + Send;
    /// Fills a range with zeros.
    fn zero_range(&self, offset: u64, len: u64) -> impl Future<Output = ClientResult<()>> + Send;
    /// Finds the next data or hole; `None` if there is none.
    fn seek(
        &self,
        offset: u64,
        what: Seek,
    ) -> impl Future<Output = ClientResult<Option<u64>>> + Send;
    /// Changes the size.
    fn truncate(&self, size: u64) -> impl Future<Output = ClientResult<()>> + Send;
    /// Current size, bytes.
    fn size(&self) -> u64;
    /// Size of the chunks of this file, bytes.
    fn chunk_size(&self) -> u64;
    /// Attributes of the last committed version, or of the base version.
    fn attr(&self) -> impl Future<Output = Attr> + Send;
    /// Takes the parent directory's attributes returned by the last commit, if any.
    fn take_dir(&self) -> Option<Attr>;
    /// Puts the writer into the failed state, because some data could not be written.
    fn poison(&self, why: &str);
    /// Whether there are uncommitted changes.
    fn is_dirty(&self) -> bool;
    /// Whether the writer holds a write lease, which keeps the file alive after an unlink.
    fn has_lease(&self) -> bool;
    /// Acquires the write lease.
    fn acquire_lease(&self) -> impl Future<Output = ClientResult<()>> + Send;
    /// Whether the session has expired, so that all later writes fail.
    fn is_session_expired(&self) -> bool;
    /// Whether the session may have expired unnoticed. Reads a clock.
    fn session_may_be_expired(&self) -> bool;
    /// Checks with the cluster whether the session is still valid, if that is uncertain.
    fn verify_session(&self) -> impl Future<Output = ()> + Send;
    /// The error with which the writer has failed, if any.
    fn failure(&self) -> Option<Error>;
    /// Makes the content durable and visible to all mounts.
    fn commit(&self, set: SetAttr) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Commits in the background, without an application having requested it.
    fn background_commit(
        &self,
        current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool + Send,
    ) -> impl Future<Output = ClientResult<Option<Attr>>> + Send;
    /// Commits before a mount takeover.
    fn commit_before_takeover(
        &self,
        current: Option<FileId>,
        set: SetAttr,
    ) -> impl Future<Output = ClientResult<Option<Attr>>> + Send;
    /// Whether an unacknowledged background commit may have produced `version`.
    fn may_have_committed(&self, version: FileId) -> bool;
    /// Commits and releases the write lease.
    fn commit_and_finish(&self, set: SetAttr) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Releases the write lease.
    fn finish(&self) -> impl Future<Output = ()> + Send;
    /// Discards uncommitted changes and releases the write lease.
    fn abort(&self) -> impl Future<Output = ()> + Send;
}

/// A cluster. The methods mirror those of the client.
pub trait Backend: Send + Sync + 'static {
    /// An open version.
    type Reader: VersionReader;
    /// A version that is being written.
    type Writer: VersionWriter<Reader = Self::Reader>;
    /// Protects a version from deletion until dropped.
    type Pin: Send + Sync;

    /// The cluster clock.
    fn clock(&self) -> Arc<ClusterClock>;
    /// Looks up a name, including uncommitted files of this session.
    fn lookup(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Looks up a name as other mounts see it.
    fn lookup_committed(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> impl Future<Output = ClientResult<Option<Attr>>> + Send;
    /// Returns the attributes of an inode.
    fn getattr(&self, ino: InodeId) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Changes attributes and returns the result.
    fn setattr(
        &self,
        ino: InodeId,
        change: SetAttr,
    ) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Lists at most `limit` entries whose names sort after `after`.
    fn readdir(
        &self,
        ino: InodeId,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> impl Future<Output = ClientResult<DirPage>> + Send;
    /// Returns the target of a symbolic link.
    fn readlink(&self, ino: InodeId) -> impl Future<Output = ClientResult<Vec<u8>>> + Send;
    /// Returns the value of an extended attribute.
    fn getxattr(
        &self,
        ino: InodeId,
        name: &[u8],
    ) -> impl Future<Output = ClientResult<Vec<u8>>> + Send;
    /// Returns the names of all extended attributes.
    fn listxattr(&self, ino: InodeId) -> impl Future<Output = ClientResult<Vec<Vec<u8>>>> + Send;
    /// Sets an extended attribute; `create` and `replace` are the flags of setxattr(2).
    fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        create: bool,
        replace: bool,
    ) -> impl Future<Output = ClientResult<()>> + Send;
    /// Removes an extended attribute.
    fn removexattr(
        &self,
        ino: InodeId,
        name: &[u8],
    ) -> impl Future<Output = ClientResult<()>> + Send;
    /// Returns the space and inode usage of the cluster.
    fn statfs(&self) -> impl Future<Output = ClientResult<StatFs>> + Send;
    /// Creates a file, which other mounts see after its first commit.
    fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> impl Future<Output = ClientResult<CreatedFile>> + Send;
    /// Creates a directory.
    fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        uid: u32,
        gid: u32,
    ) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Creates a symbolic link.
    fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        uid: u32,
        gid: u32,
    ) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Creates a FIFO, socket, device or empty file.
    fn mknod(
        &self,
        parent: InodeId,
        name: &[u8],
        node: MknodOptions,
    ) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Adds a hard link.
    fn link(
        &self,
        ino: InodeId,
        parent: InodeId,
        name: &[u8],
    ) -> impl Future<Output = ClientResult<Attr>> + Send;
    /// Removes a name; returns the attributes of its inode and of the directory.
    fn unlink(
        &self,
        parent: InodeId,
        name: &[u8],
    ) -> impl Future<Output = ClientResult<(Attr, Option<Attr>)>> + Send;
    /// Removes an empty directory.
    fn rmdir(&self, parent: InodeId, name: &[u8]) -> impl Future<Output = ClientResult<()>> + Send;
    /// Renames atomically.
    fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: RenameFlags,
    ) -> impl Future<Output = ClientResult<()>> + Send;
    /// Opens the latest committed version of a file.
    fn open_reader(&self, ino: InodeId) -> impl Future<Output = ClientResult<Self::Reader>> + Send;
    /// Opens a version by id; `last` supplies the attributes if the file was unlinked.
    fn open_version(
        &self,
        version: FileId,
        last: Attr,
    ) -> impl Future<Output = ClientResult<Self::Reader>> + Send;
    /// Protects a version from deletion.
    fn pin(&self, version: FileId) -> Self::Pin;
    /// Opens the writer of a file that was just created.
    fn open_new_writer(
        &self,
        created: &CreatedFile,
    ) -> impl Future<Output = ClientResult<Self::Writer>> + Send;
    /// Opens a writer on the latest version, or on empty content with `truncate`.
    fn open_writer(
        &self,
        ino: InodeId,
        truncate: bool,
    ) -> impl Future<Output = ClientResult<Self::Writer>> + Send;
    /// Returns the attributes, chunks and replica addresses of a file.
    fn layout(
        &self,
        ino: InodeId,
    ) -> impl Future<Output = ClientResult<(Attr, Layout, Vec<NodeAddress>)>> + Send;
    /// Acquires a lock, or returns the conflicting one. With `wait`, waits for a while first.
    fn take_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
    ) -> impl Future<Output = ClientResult<Option<Lock>>> + Send;
    /// Returns a lock that conflicts with `request`.
    fn test_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
    ) -> impl Future<Output = ClientResult<Option<Lock>>> + Send;
    /// Releases the locks of an owner in the range of `request`.
    fn unlock(&self, ino: InodeId, request: LockRequest) -> impl Future<Output = ()> + Send;
    /// Releases a lock that the leader granted but the mount did not hand to its owner.
    fn revoke_lock(&self, ino: InodeId, request: LockRequest) -> impl Future<Output = ()> + Send;
    /// Whether the owner has an exclusive lock in the range of `request`.
    fn has_exclusive_lock(&self, ino: InodeId, request: LockRequest) -> bool;
    /// Whether the owner had a lock on the file that was lost when its session expired.
    fn has_lost_lock(&self, ino: InodeId, request: LockRequest) -> bool;
}

impl VersionReader for FileReader {
    fn attr(&self) -> &Attr {
        Self::attr(self)
    }
    fn layout(&self) -> &Layout {
        Self::layout(self)
    }
    async fn read_at(&self, offset: u64, len: usize) -> ClientResult<Vec<Bytes>> {
        Self::read_at(self, offset, len).await
    }
    fn seek(&self, offset: u64, what: Seek) -> Option<u64> {
        Self::seek(self, offset, what)
    }
    fn clone_cursor(&self) -> Self {
        Self::clone_cursor(self)
    }
}

impl VersionWriter for FileWriter {
    type Reader = FileReader;

    async fn write_at(&self, offset: u64, data: &[u8]) -> ClientResult<()> {
        Self::write_at(self, offset, data).await
    }
    async fn append(&self, data: &[u8]) -> ClientResult<()> {
        Self::append(self, data).await
    }
    async fn read_at(&self, offset: u64, len: usize) -> ClientResult<Vec<Bytes>> {
        Self::read_at(self, offset, len).await
    }
    async fn share_from(
        &self,
        from: &FileReader,
        from_offset: u64,
        offset: u64,
        len: u64,
    ) -> ClientResult<u64> {
        Self::share_from(self, from, from_offset, offset, len).await
    }
    async fn zero_range(&self, offset: u64, len: u64) -> ClientResult<()> {
        Self::zero_range(self, offset, len).await
    }
    async fn seek(&self, offset: u64, what: Seek) -> ClientResult<Option<u64>> {
        Self::seek(self, offset, what).await
    }
    async fn truncate(&self, size: u64) -> ClientResult<()> {
        Self::truncate(self, size).await
    }
    fn size(&self) -> u64 {
        Self::size(self)
    }
    fn chunk_size(&self) -> u64 {
        Self::chunk_size(self)
    }
    async fn attr(&self) -> Attr {
        Self::attr(self).await
    }
    fn take_dir(&self) -> Option<Attr> {
        Self::take_dir(self)
    }
    fn poison(&self, why: &str) {
        Self::poison(self, why);
    }
    fn is_dirty(&self) -> bool {
        Self::is_dirty(self)
    }
    fn has_lease(&self) -> bool {
        Self::has_lease(self)
    }
    async fn acquire_lease(&self) -> ClientResult<()> {
        Self::acquire_lease(self).await
    }
    fn is_session_expired(&self) -> bool {
        Self::is_session_expired(self)
    }
    fn session_may_be_expired(&self) -> bool {
        Self::session_may_be_expired(self)
    }
    async fn verify_session(&self) {
        Self::verify_session(self).await;
    }
    fn failure(&self) -> Option<Error> {
        Self::failure(self)
    }
    async fn commit(&self, set: SetAttr) -> ClientResult<Attr> {
        Self::commit(self, set).await
    }
    async fn background_commit(
        &self,
        current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool + Send,
    ) -> ClientResult<Option<Attr>> {
        Self::background_commit(self, current, set, is_wanted).await
    }
    async fn commit_before_takeover(
        &self,
        current: Option<FileId>,
        set: SetAttr,
    ) -> ClientResult<Option<Attr>> {
        Self::commit_before_takeover(self, current, set).await
    }
    fn may_have_committed(&self, version: FileId) -> bool {
        Self::may_have_committed(self, version)
    }
    async fn commit_and_finish(&self, set: SetAttr) -> ClientResult<Attr> {
        Self::commit_and_finish(self, set).await
    }
    async fn finish(&self) {
        Self::finish(self).await;
    }
    async fn abort(&self) {
        Self::abort(self).await;
    }
}

impl Backend for Client {
    type Reader = FileReader;
    type Writer = FileWriter;
    type Pin = VersionPin;

    fn clock(&self) -> Arc<ClusterClock> {
        Self::clock(self)
    }
    async fn lookup(&self, parent: InodeId, name: &[u8]) -> ClientResult<Attr> {
        Self::lookup(self, parent, name).await
    }
    async fn lookup_committed(&self, parent: InodeId, name: &[u8]) -> ClientResult<Option<Attr>> {
        Self::lookup_committed(self, parent, name).await
    }
    async fn getattr(&self, ino: InodeId) -> ClientResult<Attr> {
        Self::getattr(self, ino).await
    }
    async fn setattr(&self, ino: InodeId, change: SetAttr) -> ClientResult<Attr> {
        Self::setattr(self, ino, change).await
    }
    async fn readdir(
        &self,
        ino: InodeId,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> ClientResult<DirPage> {
        Self::readdir(self, ino, after, limit, with_attrs).await
    }
    async fn readlink(&self, ino: InodeId) -> ClientResult<Vec<u8>> {
        Self::readlink(self, ino).await
    }
    async fn getxattr(&self, ino: InodeId, name: &[u8]) -> ClientResult<Vec<u8>> {
        Self::getxattr(self, ino, name).await
    }
    async fn listxattr(&self, ino: InodeId) -> ClientResult<Vec<Vec<u8>>> {
        Self::listxattr(self, ino).await
    }
    async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        create: bool,
        replace: bool,
    ) -> ClientResult<()> {
        Self::setxattr(self, ino, name, value, create, replace).await
    }
    async fn removexattr(&self, ino: InodeId, name: &[u8]) -> ClientResult<()> {
        Self::removexattr(self, ino, name).await
    }
    async fn statfs(&self) -> ClientResult<StatFs> {
        Self::statfs(self).await
    }
    async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> ClientResult<CreatedFile> {
        Self::create(self, parent, name, file).await
    }
    async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        uid: u32,
        gid: u32,
    ) -> ClientResult<Attr> {
        Self::mkdir(self, parent, name, mode, uid, gid).await
    }
    async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        target: &[u8],
        uid: u32,
        gid: u32,
    ) -> ClientResult<Attr> {
        Self::symlink(self, parent, name, target, uid, gid).await
    }
    async fn mknod(&self, parent: InodeId, name: &[u8], node: MknodOptions) -> ClientResult<Attr> {
        Self::mknod(self, parent, name, node).await
    }
    async fn link(&self, ino: InodeId, parent: InodeId, name: &[u8]) -> ClientResult<Attr> {
        Self::link(self, ino, parent, name).await
    }
    async fn unlink(&self, parent: InodeId, name: &[u8]) -> ClientResult<(Attr, Option<Attr>)> {
        Self::unlink(self, parent, name).await
    }
    async fn rmdir(&self, parent: InodeId, name: &[u8]) -> ClientResult<()> {
        Self::rmdir(self, parent, name).await
    }
    async fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        flags: RenameFlags,
    ) -> ClientResult<()> {
        Self::rename(self, parent, name, new_parent, new_name, flags).await
    }
    async fn open_reader(&self, ino: InodeId) -> ClientResult<FileReader> {
        Self::open_reader(self, ino).await
    }
    async fn open_version(&self, version: FileId, last: Attr) -> ClientResult<FileReader> {
        Self::open_version(self, version, last).await
    }
    fn pin(&self, version: FileId) -> VersionPin {
        Self::pin(self, version)
    }
    async fn open_new_writer(&self, created: &CreatedFile) -> ClientResult<FileWriter> {
        Self::open_new_writer(self, created).await
    }
    async fn open_writer(&self, ino: InodeId, truncate: bool) -> ClientResult<FileWriter> {
        Self::open_writer(self, ino, truncate).await
    }
    async fn layout(&self, ino: InodeId) -> ClientResult<(Attr, Layout, Vec<NodeAddress>)> {
        Self::layout(self, ino).await
    }
    async fn take_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
        wait: bool,
    ) -> ClientResult<Option<Lock>> {
        self.locks().try_lock(ino, request, wait).await
    }
    async fn test_lock(&self, ino: InodeId, request: LockRequest) -> ClientResult<Option<Lock>> {
        self.locks().test_lock(ino, request).await
    }
    async fn unlock(&self, ino: InodeId, request: LockRequest) {
        self.locks().unlock(ino, request).await;
    }
    async fn revoke_lock(&self, ino: InodeId, request: LockRequest) {
        self.locks().revoke_lock(ino, request).await;
    }
    fn has_exclusive_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        self.locks().has_exclusive_lock(ino, request)
    }
    fn has_lost_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        self.locks().has_lost_lock(ino, request)
    }
}
