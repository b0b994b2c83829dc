//! Keeps the kernel's pages and size of one open file coherent with its content. [`FileView`]
//! makes the decisions; this module waits and sends the notifications.
//!
//! No lock that a read or write needs is held while the kernel drops pages, because the kernel
//! waits for the reads and writes of those pages.

use std::{
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use dfs_client::{CallingThread, ClusterFile, FileReader};
use dfs_types::{Attr, InodeId};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, futures::Notified, oneshot},
    time::timeout,
};

use crate::{
    context::MountContext,
    error::Error,
    kernel::{
        file_view::{FileView, PageRead, ShortRead, Step},
        page_cache::{PageRetention, SizeBounds},
    },
    types::CacheMode,
};

/// How long stat(2) and open(2) wait for the kernel to catch up. Dropping pages waits for the reads
/// in progress, and such a read may be stuck on an unresponsive storage node.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// The kernel's copy of an open file.
pub(crate) struct KernelFile {
    ino: InodeId,
    mount: Arc<MountContext>,
    /// Empty until the first use of a file that was inherited in a takeover.
    file: OnceLock<ClusterFile>,
    view: Mutex<FileView>,
    /// Held while steps of the view are executed.
    stepping: tokio::sync::Mutex<()>,
    /// Whether a background task is waiting for `stepping`.
    is_catch_up_queued: AtomicBool,
    /// Notified when a thread that the view was waiting for has made progress.
    settled: Notify,
}

fn calling_thread() -> CallingThread {
    CallingThread::current().unwrap_or(CallingThread::UNKNOWN)
}

/// The time on the runtime's clock, which a simulation controls.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

impl KernelFile {
    /// Starts from what the kernel has cached of `file` while that was closed.
    pub(crate) fn new(mount: Arc<MountContext>, file: &ClusterFile) -> Arc<Self> {
        let ino = file.ino();
        let content = file.content_state();
        let (mut size, mut pages) = (SizeBounds::exactly(0), CacheMode::Keep);
        let mut retention = PageRetention::default();
        if file.is_created() {
            let closed = mount.kernel().pages();
            size = closed.size_bounds(ino);
            // A concurrent lookup may give the kernel this size without finding the file open.
            size.include(content.size);
            match closed.take_pages(ino) {
                Some((version, kept)) if version == file.attr().data_version => retention = kept,
                Some(_) | None => pages = CacheMode::Drop,
            }
        }
        let mut view = FileView::new(Some(content), size, pages);
        view.retain_pages(retention);
        let kernel_file = Self::with_view(ino, mount, view);
        kernel_file.attach(file);
        kernel_file
    }

    /// Like [`Self::new`], for a file that was open under the previous server.
    pub(crate) fn inherited(mount: Arc<MountContext>, ino: InodeId) -> Arc<Self> {
        Self::with_view(ino, mount, FileView::inherited())
    }

    fn with_view(ino: InodeId, mount: Arc<MountContext>, view: FileView) -> Arc<Self> {
        Arc::new(Self {
            ino,
            mount,
            file: OnceLock::new(),
            view: Mutex::new(view),
            stepping: tokio::sync::Mutex::default(),
            is_catch_up_queued: AtomicBool::new(false),
            settled: Notify::new(),
        })
    }

    /// Sets the content. Only the first call has an effect.
    pub(crate) fn attach(&self, file: &ClusterFile) {
        self.file.get_or_init(|| file.clone());
    }

    /// Locks the view, and brings it up to date with the content.
    fn view(&self) -> MutexGuard<'_, FileView> {
        let mut view = self.view.lock();
        if let Some(file) = self.file.get() {
            let was_oversized = view.is_oversized();
            view.observe(file.content_state(), now());
            if was_oversized && !view.is_oversized() {
                file.forget_removed();
            }
        }
        view
    }

    // Handles

    /// Records that the file gets its first handle.
    pub(crate) fn opened(&self) {
        self.view().opened();
    }

    /// Records that the last handle has been released.
    pub(crate) fn closed(&self) {
        self.view().closed();
        self.settled.notify_waiters();
    }

    /// Returns whether the kernel must drop its pages when it opens a new handle, and the page
    /// epoch to pass to [`Self::confirm_pages`] once the kernel has done so.
    pub(crate) fn cache_mode(&self) -> (CacheMode, u64) {
        let view = self.view();
        (view.cache_mode(), view.epoch())
    }

    /// Records that the kernel has dropped all pages from before `epoch`.
    pub(crate) fn confirm_pages(&self, epoch: u64) {
        self.view.lock().confirm_pages(epoch);
    }

    /// Hands what is known over to the tracker of closed files. `data_version` is that of the
    /// content, or `None` if the content is not committed.
    pub(crate) fn record_close(&self, data_version: Option<u64>) {
        let view = self.view();
        let valid = data_version.filter(|_| view.cache_mode() == CacheMode::Keep);
        let closed = self.mount.kernel().pages();
        closed.record_close(self.ino, valid, view.retention(), view.size_bounds());
    }

    /// Records that the calling thread has returned from its previous system call.
    pub(crate) fn record_new_call(&self) {
        if self.view.lock().heard_from(calling_thread()) {
            self.settled.notify_waiters();
        }
    }

    // Changes through this mount

    /// Like [`Self::record_new_call`], for a request that changes the content.
    pub(crate) fn record_new_write(&self) {
        if self.view.lock().write_began(calling_thread()) {
            self.settled.notify_waiters();
        }
    }

    /// Records a change of the content, which the kernel applies to its size too.
    pub(crate) fn record_write(&self) {
        self.view().written();
    }

    /// Records that the kernel has cached an append as ending at `end`, where it does not end.
    pub(crate) fn record_misplaced_append(&self, end: u64) {
        self.view().append_misplaced(end, calling_thread(), now());
    }

    /// Runs `truncate`, which serves the kernel's request to set the size to `size` bytes.
    pub(crate) async fn truncate<T>(
        &self,
        size: u64,
        truncate: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.view().truncation_began();
        let mut new_size = std::mem::DropGuard::new(None, |size| {
            self.view().truncation_ended(size, calling_thread(), now());
        });
        let output = truncate.await?;
        *new_size = Some(size);
        Ok(output)
    }

    /// Records that the kernel has cached data that is not in the file, and drops that data in the
    /// background.
    pub(crate) fn expire_pages(self: &Arc<Self>) {
        self.view().mark_pages_stale();
        self.catch_up_in_background();
    }

    /// Records that the kernel has not received the reply to a truncation that was made.
    pub(crate) fn forget_size(self: &Arc<Self>) {
        self.view().forget_size();
        self.expire_attrs();
        self.catch_up_in_background();
    }

    // Attributes

    /// Makes the kernel ask for the attributes before it next uses them.
    pub(crate) fn expire_attrs(&self) {
        // Keep the lock, or a catch-up could end between the record and the notification.
        let mut view = self.view();
        if view.expire_attrs(now()) {
            self.mount.kernel().invalidate_attr(self.ino);
        }
    }

    /// Like [`Self::expire_attrs`], unless the kernel has the attributes of the file.
    fn expire_outdated_attrs(&self, file: &ClusterFile) {
        let attr = file.attr();
        let cached = self.mount.kernel().pages().replace_attr(&attr);
        let is_current = cached.is_some_and(|cached| {
            // The size of a dirty file may differ from the recorded size, because the kernel
            // updates its size for this mount's own writes.
            cached.generation == attr.generation && (cached.size == attr.size || file.is_dirty())
        });
        if !is_current {
            self.expire_attrs();
        }
    }

    /// Records that a reply carries `attr`. Returns whether the kernel may cache them.
    pub(crate) fn record_reply(&self, attr: &Attr) -> bool {
        let has_access = self.mount.kernel().pages().record_reply(attr);
        let mut view = self.view();
        if has_access && view.spare_pages(attr.size) {
            self.void_replies(&mut view);
            return false;
        }
        view.size_replied(attr.size)
    }

    /// Like [`Self::record_reply`], for a reply that cannot wait for the kernel to catch up. The
    /// kernel must not adopt the new size before it has dropped its pages. It asks again before it
    /// shows these attributes to a program.
    pub(crate) fn prepare_early_reply(&self, attr: &mut Attr) -> bool {
        let mut view = self.view();
        if self.is_behind_in(&view) {
            match view.settling_size() {
                Some(size) => {
                    attr.size = size;
                    view.size_replied(size);
                    self.mount.kernel().pages().record_reply(attr);
                }
                None => self.void_replies(&mut view),
            }
            return false;
        }
        drop(view);
        self.record_reply(attr)
    }

    /// Makes the kernel ignore the attributes in the replies to all requests so far.
    fn void_replies(&self, view: &mut FileView) {
        view.invalidated(now());
        self.mount.kernel().invalidate_attr(self.ino);
    }

    /// Returns the attributes for the GETATTR before a read, once the kernel has caught up.
    pub(crate) async fn attr_for_read(&self, file: &ClusterFile) -> Attr {
        // Read the attributes first. A concurrent refresh could otherwise make the file grow after
        // the catch-up, and the reply would carry a size for which the kernel is not prepared.
        let attr = file.attr();
        if self.is_behind() {
            Box::pin(self.catch_up()).await;
        }
        self.view().getattr_replied(Some(calling_thread()), now());
        attr
    }

    /// Like [`Self::attr_for_read`], for any other reply. Waits only briefly.
    pub(crate) async fn attr_for_stat(self: &Arc<Self>, file: &ClusterFile) -> Attr {
        let attr = file.attr();
        if self.is_behind() && !self.catch_up_briefly().await {
            // stat(2) returns the attributes in a reply even if the kernel ignores them.
            self.void_replies(&mut self.view());
        }
        self.view().getattr_replied(None, now());
        attr
    }

    // Catching up

    fn is_behind(&self) -> bool {
        self.is_behind_in(&self.view())
    }

    fn is_behind_in(&self, view: &FileView) -> bool {
        self.mount.kernel().is_connected() && view.is_behind()
    }

    /// Returns when read(2), mappings and all other ways of reading through the kernel see the
    /// content that this mount knows. Called after the refresh for a lock or fsync(2).
    pub(crate) async fn update(&self, file: &ClusterFile) {
        self.record_new_call();
        self.expire_outdated_attrs(file);
        if self.is_behind() {
            Box::pin(self.catch_up()).await;
        }
    }

    /// Like [`Self::update`], for open(2), whose reply makes the kernel drop stale pages.
    pub(crate) async fn update_for_open(self: &Arc<Self>, file: &ClusterFile) {
        self.record_new_call();
        self.expire_outdated_attrs(file);
        let is_due = {
            let view = self.view();
            view.is_undersized() || view.is_behind()
        };
        if is_due && self.mount.kernel().is_connected() {
            self.catch_up_briefly().await;
        }
    }

    /// Makes the kernel write back the modified pages of shared mappings. It can do so only by
    /// dropping all pages of the file.
    pub(crate) async fn write_back_mapped_pages(&self) {
        self.view().mark_pages_stale();
        self.catch_up().await;
    }

    /// Starts to catch the kernel up if it is behind. Mappings, execve(2), sendfile(2) and
    /// copy_file_range(2) never ask for the attributes, so they depend on this.
    pub(crate) fn catch_up_in_background(self: &Arc<Self>) {
        if !self.is_behind() || self.is_catch_up_queued.swap(true, Ordering::AcqRel) {
            return;
        }
        let this = Arc::clone(self);
        self.mount.spawn(async move {
            let stepping = this.stepping.lock().await;
            this.is_catch_up_queued.store(false, Ordering::Release);
            let epoch = this.view().epoch();
            this.run_steps(epoch, &stepping).await;
        });
    }

    /// Runs [`Self::catch_up`] in the background, and returns whether it has ended promptly.
    async fn catch_up_briefly(self: &Arc<Self>) -> bool {
        let (sender, finished) = oneshot::channel();
        let this = Arc::clone(self);
        self.mount.spawn(async move {
            this.catch_up().await;
            // The caller may have stopped waiting.
            let _ = sender.send(());
        });
        matches!(timeout(CATCH_UP_WAIT, finished).await, Ok(Ok(())))
    }

    /// Returns when the kernel shows nothing older than the content at the time of the call.
    async fn catch_up(&self) {
        let epoch = self.view().epoch();
        let stepping = self.stepping.lock().await;
        self.run_steps(epoch, &stepping).await;
    }

    async fn run_steps(&self, epoch: u64, _stepping: &tokio::sync::MutexGuard<'_, ()>) {
        let kernel = self.mount.kernel();
        loop {
            let settled = self.settled.notified();
            let step = self.view().next_step(epoch, now());
            match step {
                Step::Done => return,
                Step::Wait(until) => wait(settled, until).await,
                Step::DropPages => {
                    kernel.invalidate_data(self.ino, 0).await;
                    self.view().pages_dropped();
                }
                Step::Extend { from, to } => {
                    kernel.extend_size(self.ino, from, to).await;
                    self.view().size_extended(to, epoch);
                }
            }
        }
    }

    // Reads

    /// Serves a READ of `range` for the page cache. The result is short only if the kernel will
    /// take its end for the end of the file. Drop it only after the reply has been sent.
    pub(crate) async fn read_pages(
        self: &Arc<Self>,
        reader: &FileReader,
        range: Range<u64>,
    ) -> Result<Vec<Bytes>, Error> {
        let read = PageRead {
            range,
            thread: calling_thread(),
            received_at: now(),
        };
        let is_recorded = self.view().read_began(&read);
        let guard = is_recorded.then(|| self.after_reply(&read, FileView::read_ended));
        let mut pieces = self.fill(reader, &read).await?;
        pieces.extend(guard);
        Ok(pieces)
    }

    /// Returns an empty piece of the reply to `read`, which records `event` when it is dropped.
    fn after_reply(self: &Arc<Self>, read: &PageRead, event: fn(&mut FileView, u64)) -> Bytes {
        let file = Arc::clone(self);
        Bytes::from_owner(ReplyGuard {
            file,
            offset: read.range.start,
            event,
        })
    }

    async fn fill(
        self: &Arc<Self>,
        reader: &FileReader,
        read: &PageRead,
    ) -> Result<Vec<Bytes>, Error> {
        let mut end = read.range.start;
        let mut pieces = Vec::new();
        let mut next = ShortRead::Continue;
        loop {
            let added = match next {
                ShortRead::Reply => return Ok(pieces),
                ShortRead::Reduce => {
                    pieces.push(self.after_reply(read, FileView::reduction_sent));
                    return Ok(pieces);
                }
                ShortRead::Continue => reader.read_at(end, (read.range.end - end) as usize).await?,
                ShortRead::Pad(limit) => match Box::pin(self.padding(reader, end..limit)).await {
                    Some(padding) => padding,
                    None => return Ok(pieces),
                },
                ShortRead::Wait(_) => Vec::new(),
            };
            end += added.iter().map(|piece| piece.len() as u64).sum::<u64>();
            if pieces.is_empty() {
                pieces = added;
            } else {
                pieces.extend(added);
            }
            if end == read.range.end {
                return Ok(pieces);
            }
            let settled = self.settled.notified();
            next = self.view().short_read(read, end, now());
            if let ShortRead::Wait(until) = next {
                wait(settled, until).await;
            }
        }
    }

    /// Returns the first of the removed bytes in `range`, or `None` if they are not available.
    async fn padding(&self, reader: &FileReader, range: Range<u64>) -> Option<Vec<Bytes>> {
        match reader.file().read_removed(range).await {
            Ok(pieces) => (!pieces.is_empty()).then_some(pieces),
            Err(error) => {
                tracing::debug!(ino = self.ino.0, %error, "cannot read the removed end of a file");
                None
            }
        }
    }
}

/// See [`KernelFile::after_reply`].
struct ReplyGuard {
    file: Arc<KernelFile>,
    offset: u64,
    event: fn(&mut FileView, u64),
}

impl AsRef<[u8]> for ReplyGuard {
    fn as_ref(&self) -> &[u8] {
        &[]
    }
}

impl Drop for ReplyGuard {
    fn drop(&mut self) {
        (self.event)(&mut self.file.view.lock(), self.offset);
        self.file.settled.notify_waiters();
    }
}

async fn wait(settled: Notified<'_>, until: Instant) {
    // The caller asks the view again in either case.
    let _ = tokio::time::timeout_at(until.into(), settled).await;
}
