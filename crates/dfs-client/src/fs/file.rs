//! An open file with a cursor.
//!
//! An operation that a `poll_*` method cannot finish at once continues in a task. If the future
//! were stored in the `File` instead, nothing would poll it after its caller is cancelled. It would
//! then be stuck, possibly while it holds a lock of the [`ClusterFile`].

use std::{
    fmt,
    future::poll_fn,
    io::{self, SeekFrom},
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use dfs_types::ErrorCode;
use futures::FutureExt as _;
use tokio::{
    io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf},
    sync::Mutex,
};
use tokio_util::task::AbortOnDropHandle;

use super::{Metadata, with_path};
use crate::{AppendEnd, ClusterFile, CommitMode, Error, FileReader};

/// Maximum bytes per request to the reader, which bounds the memory of a read.
pub(super) const READ_BYTES_MAX: usize = 4 << 20;
/// Maximum bytes per `poll_write`: the most that [`ClusterFile`] applies atomically.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// The operations that a file was opened for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FileAccess {
    pub(super) read: bool,
    pub(super) write: bool,
    pub(super) append: bool,
}

impl FileAccess {
    pub(super) fn is_writable(self) -> bool {
        self.write || self.append
    }
}

/// An open regular file, like [`tokio::fs::File`]. See [`Dfs::open`](super::Dfs::open),
/// [`Dfs::create`](super::Dfs::create) and [`OpenOptions`](super::OpenOptions).
///
/// # Commits
/// **Call [`close`](Self::close) after writing: dropping a file discards its uncommitted changes.**
///
/// Changes are visible through this handle at once. [`close`](Self::close),
/// [`sync_all`](Self::sync_all) and [`shutdown`](tokio::io::AsyncWriteExt::shutdown) *commit* them:
/// they become durable and visible to all other handles, atomically. `flush` does not commit,
/// because adapters such as [`tokio::io::copy`] flush whenever their input pauses. A writer that
/// fails or is cancelled before its commit therefore leaves no partial file. Data is uploaded in
/// the background, so a file may be much larger than memory.
///
/// A handle reads the content that was committed when it was opened, until it
/// [refreshes](Self::refresh) or commits. It may also move to newer content when it has to fetch
/// more of the file's layout, but one read of up to 4 MiB never mixes two commits. The file stays
/// usable if it is removed or renamed.
///
/// # Errors
/// An `AsyncWrite` write may fail after it has been accepted. The uncommitted changes are then
/// discarded, and all later operations return the error. The same applies if the cluster is full,
/// rejects a commit or expires the session. If a commit times out ([`Error::Stalled`]), it
/// continues in the background and may still take effect.
///
/// # Cancel safety
/// Reads and `AsyncWrite` writes have no effect if they are cancelled. A cancelled
/// [`write_at`](Self::write_at) has applied a prefix of its data. A cancelled commit takes effect
/// entirely or not at all.
///
/// # Examples
/// ```
#[doc = example_start!()]
/// use std::io::SeekFrom;
/// use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};
///
/// let mut file = dfs.create("/greeting").await?;
/// file.write_all(b"hello, world").await?;
/// assert!(!dfs.exists("/greeting").await?);
/// file.close().await?;
///
/// let mut file = dfs.open("/greeting").await?;
/// file.seek(SeekFrom::End(-5)).await?;
/// let mut text = String::new();
/// file.read_to_string(&mut text).await?;
/// assert_eq!(text, "world");
/// # Ok(()) }
/// ```
pub struct File {
    reader: Arc<FileReader>,
    path: PathBuf,
    access: FileAccess,
    /// Offset of the next `AsyncRead` read or `AsyncWrite` write.
    position: u64,
    /// Methods that take `&self` lock this to wait for a write that `poll_write` has accepted but
    /// not finished.
    state: Mutex<StreamState>,
}

type Task<T> = AbortOnDropHandle<Result<T, Error>>;

/// The unfinished operation of the `poll_*` methods.
enum StreamState {
    Idle,
    /// A read at the current position.
    Reading(Task<Vec<Bytes>>),
    /// A write that has been accepted, and that ends at the offset `end`.
    Writing {
        task: Task<()>,
        end: u64,
    },
    Committing(Task<()>),
    /// An accepted write has failed, so a commit would publish incomplete content.
    Failed(Error),
}

impl StreamState {
    /// Abandons a read or a commit, and waits for a write.
    fn poll_idle(&mut self, cx: &mut Context<'_>, file: &ClusterFile) -> Poll<Result<(), Error>> {
        if let Self::Writing { task, .. } = self
            && let Err(error) = ready!(poll_task(task, cx))
        {
            file.discard();
            *self = Self::Failed(error);
        }
        if let Self::Failed(error) = self {
            return Poll::Ready(Err(error.clone()));
        }
        *self = Self::Idle;
        Poll::Ready(Ok(()))
    }
}

fn poll_task<T>(task: &mut Task<T>, cx: &mut Context<'_>) -> Poll<Result<T, Error>> {
    task.poll_unpin(cx).map(|joined| joined?)
}

enum Started<T> {
    Finished(Result<T, Error>),
    Spawned(Task<T>),
}

/// Runs `work` on the caller's thread until it has to wait. Most writes and reads of buffered data
/// never do, and so need no task.
fn start<T: Send + 'static>(
    work: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Started<T> {
    let mut work = Box::pin(work);
    match work.poll_unpin(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Started::Finished(result),
        Poll::Pending => Started::Spawned(AbortOnDropHandle::new(tokio::spawn(work))),
    }
}

impl File {
    pub(super) fn new(file: ClusterFile, path: &Path, access: FileAccess) -> Self {
        Self {
            reader: Arc::new(file.reader()),
            path: path.to_owned(),
            access,
            position: 0,
            state: Mutex::new(StreamState::Idle),
        }
    }

    fn inode(&self) -> &ClusterFile {
        self.reader.file()
    }

    fn check_readable(&self) -> Result<(), Error> {
        if self.access.read {
            return Ok(());
        }
        let operation = "use a handle without read access";
        Err(Error::rejected(ErrorCode::NotPermitted, operation))
    }

    fn check_writable(&self) -> Result<(), Error> {
        if self.access.is_writable() {
            return Ok(());
        }
        let operation = "use a handle without write access";
        Err(Error::rejected(ErrorCode::NotPermitted, operation))
    }

    /// Runs `work` after any write that `poll_write` has accepted has finished.
    fn run<T>(
        &self,
        operation: &'static str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> impl Future<Output = Result<T, Error>> {
        with_path(operation, &self.path, async move {
            let mut state = self.state.lock().await;
            poll_fn(|cx| state.poll_idle(cx, self.inode())).await?;
            drop(state);
            work.await
        })
    }

    /// Fills `buf` with the bytes at `offset`, and returns their number, which is less than the
    /// length of `buf` only at the end of the file. Does not use or move the cursor, so calls may
    /// run concurrently.
    ///
    /// # Errors
    /// `Io` if every replica is corrupt, `Unavailable` if none is reachable, or `NotPermitted` if
    /// the file is not open for reading.
    ///
    /// # Examples
    /// ```
    #[doc = example_start!()]
    /// dfs.write("/table", "PAR1....footer").await?;
    /// let file = dfs.open("/table").await?;
    /// let mut magic = [0; 4];
    /// let mut footer = [0; 6];
    /// tokio::try_join!(file.read_at(&mut magic, 0), file.read_at(&mut footer, 8))?;
    /// assert_eq!((&magic, &footer), (b"PAR1", b"footer"));
    /// # Ok(()) }
    /// ```
    pub async fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, Error> {
        self.run("read", async {
            self.check_readable()?;
            let mut buf = ReadBuf::new(buf);
            while buf.remaining() > 0 {
                let at = offset + buf.filled().len() as u64;
                let length = buf.remaining().min(READ_BYTES_MAX);
                let pieces = self.reader.read_at(at, length).await?;
                if fill(&mut buf, &pieces) < length {
                    break;
                }
            }
            Ok(buf.filled().len())
        })
        .await
    }

    /// Writes all of `buf` at `offset`, even in append mode. Does not use or move the cursor. Waits
    /// only if the uploads fall behind.
    ///
    /// # Errors
    /// `TooLarge`, `NoSpace`, `QuotaExceeded`, or `NotPermitted` if the file is not open for
    /// writing.
    ///
    /// # Examples
    /// ```
    #[doc = example_start!()]
    /// let file = dfs.create("/sparse").await?;
    /// file.set_len(4).await?;
    /// file.write_at(b"ab", 1).await?;
    /// file.close().await?;
    /// assert_eq!(dfs.read("/sparse").await?, b"\0ab\0");
    /// # Ok(()) }
    /// ```
    pub async fn write_at(&self, buf: &[u8], offset: u64) -> Result<(), Error> {
        self.run("write", async {
            self.check_writable()?;
            self.inode().write_at(offset, buf).await
        })
        .await
    }

    /// Truncates the file to `size` bytes, or extends it with a hole. Does not move the cursor.
    ///
    /// # Errors
    /// Same as [`File::write_at`].
    pub async fn set_len(&self, size: u64) -> Result<(), Error> {
        self.run("resize", async {
            self.check_writable()?;
            self.inode().truncate(size).await
        })
        .await
    }

    /// Returns the attributes as this handle sees them, including its uncommitted changes. Needs
    /// no request.
    ///
    /// # Errors
    /// An earlier write has failed.
    pub async fn metadata(&self) -> Result<Metadata, Error> {
        let metadata = async { Ok(Metadata::new(self.inode().attr())) };
        self.run("stat", metadata).await
    }

    /// Makes the commits of other handles visible. This handle's uncommitted changes are kept, and
    /// override the new content where they overlap it.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn refresh(&self) -> Result<(), Error> {
        self.run("refresh", self.inode().refresh()).await.map(drop)
    }

    /// [Commits](Self#commits) all changes. Needs no request if there are none.
    ///
    /// # Errors
    /// See [`File`](Self#errors).
    pub async fn sync_all(&self) -> Result<(), Error> {
        let commit = self.inode().commit(CommitMode::Foreground);
        self.run("commit", commit).await.map(drop)
    }

    /// [Commits](Self#commits) all changes and closes the file.
    ///
    /// # Errors
    /// Same as [`File::sync_all`].
    pub async fn close(self) -> Result<(), Error> {
        self.sync_all().await
    }

    fn poll_idle(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.state.get_mut().poll_idle(cx, self.reader.file())
    }

    fn poll_read_pieces(
        &mut self,
        cx: &mut Context<'_>,
        length: usize,
    ) -> Poll<Result<Vec<Bytes>, Error>> {
        self.check_readable()?;
        loop {
            if let StreamState::Reading(task) = self.state.get_mut() {
                let result = ready!(poll_task(task, cx));
                *self.state.get_mut() = StreamState::Idle;
                return Poll::Ready(result);
            }
            ready!(self.poll_idle(cx))?;
            let reader = self.reader.clone();
            let offset = self.position;
            match start(async move { reader.read_at(offset, length).await }) {
                Started::Finished(result) => return Poll::Ready(result),
                Started::Spawned(task) => *self.state.get_mut() = StreamState::Reading(task),
            }
        }
    }

    fn poll_accept(&mut self, cx: &mut Context<'_>, buf: &[u8]) -> Poll<Result<usize, Error>> {
        self.check_writable()?;
        ready!(self.poll_idle(cx))?;
        let length = buf.len().min(WRITE_BYTES_MAX);
        if length == 0 {
            return Poll::Ready(Ok(0));
        }
        let data = buf[..length].to_vec();
        let file = self.inode().clone();
        let is_append = self.access.append;
        let offset = if is_append {
            file.size()
        } else {
            self.position
        };
        let end = offset.saturating_add(length as u64);
        let write = async move {
            if is_append {
                file.append(&data, AppendEnd::Complete).await
            } else {
                file.write_at(offset, &data).await
            }
        };
        match start(write) {
            Started::Finished(result) => result?,
            Started::Spawned(task) => *self.state.get_mut() = StreamState::Writing { task, end },
        }
        self.position = end;
        Poll::Ready(Ok(length))
    }

    fn poll_commit(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        loop {
            if let StreamState::Committing(task) = self.state.get_mut() {
                let result = ready!(poll_task(task, cx));
                *self.state.get_mut() = StreamState::Idle;
                return Poll::Ready(result);
            }
            ready!(self.poll_idle(cx))?;
            let file = self.inode().clone();
            match start(async move { file.commit(CommitMode::Foreground).await.map(drop) }) {
                Started::Finished(result) => return Poll::Ready(result),
                Started::Spawned(task) => *self.state.get_mut() = StreamState::Committing(task),
            }
        }
    }
}

/// Copies as much of `pieces` as fits into `buf`, and returns the number of bytes.
fn fill(buf: &mut ReadBuf<'_>, pieces: &[Bytes]) -> usize {
    let before = buf.remaining();
    for piece in pieces {
        buf.put_slice(&piece[..piece.len().min(buf.remaining())]);
    }
    before - buf.remaining()
}

impl AsyncRead for File {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Start no read for an empty buffer. If it stayed pending, a later poll with a larger
        // buffer would take its empty result for the end of the file.
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        let result = ready!(self.poll_read_pieces(cx, buf.remaining().min(READ_BYTES_MAX)));
        let pieces = result.map_err(|error| error.at_path("read", &self.path))?;
        self.position += fill(buf, &pieces) as u64;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for File {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_accept(cx, buf)
            .map_err(|error| error.at_path("write", &self.path).into())
    }

    /// Waits for the last write. Does not [commit](File#commits).
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Adapters flush before every poll of `shutdown`, which must not restart its commit.
        if let StreamState::Committing(_) = self.state.get_mut() {
            return Poll::Ready(Ok(()));
        }
        self.poll_idle(cx)
            .map_err(|error| error.at_path("write", &self.path).into())
    }

    /// [Commits](File#commits) all changes. The file stays usable.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_commit(cx)
            .map_err(|error| error.at_path("commit", &self.path).into())
    }
}

impl AsyncSeek for File {
    fn start_seek(mut self: Pin<&mut Self>, target: SeekFrom) -> io::Result<()> {
        let mut size = self.inode().size();
        let state = self.state.get_mut();
        match state {
            StreamState::Reading(_) => *state = StreamState::Idle,
            StreamState::Writing { end, .. } => size = size.max(*end),
            StreamState::Idle | StreamState::Committing(_) | StreamState::Failed(_) => {}
        }
        let position = match target {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(delta) => size.checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position = position.ok_or_else(|| {
            Error::rejected(ErrorCode::InvalidArgument, format!("move to {target:?}"))
                .at_path("seek in", &self.path)
        })?;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if self.inode().is_dirty() {
            let path = self.path.display();
            tracing::warn!(%path, "a file with uncommitted changes was dropped");
        }
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File")
            .field("path", &self.path)
            .field("ino", &self.inode().ino())
            .finish_non_exhaustive()
    }
}
