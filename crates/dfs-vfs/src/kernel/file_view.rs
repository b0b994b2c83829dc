//! A pure state machine that decides how the kernel's pages and size of one open file follow its
//! content. `file::kernel_file` feeds it events and executes its steps.
//!
//! # What the kernel does
//!
//! - Before a read(2), it sends GETATTR unless its attributes are valid. It then copies from the
//!   page cache up to its size, and sends READ for the pages that it lacks.
//! - It fills the rest of a *short* READ reply with zeros, and reduces its size to match.
//! - It ignores the size in a GETATTR or READ reply if the inode was invalidated after the request
//!   was created. After a short reply, programs then read the zeros as content.
//! - A notification can drop pages or extend the size. None can reduce the size.
//!
//! # What the mount does
//!
//! The kernel is *behind* while a read that starts now could get an outdated page or too small a
//! size. GETATTR is answered only after [`FileView::next_step`] has caught it up. Pages are dropped
//! before the size is extended, because the old last page ends with zeros. These notifications
//! make the kernel ignore the reply, so after a truncation by another mount the file is
//! *oversized*: the kernel's size may be too large. Two rules then keep the zeros from readers:
//!
//! 1. A READ that may be older than the last invalidation is not answered short, but *padded* with
//!    the bytes that the file last had there. It belongs to a read that began before the
//!    truncation had finished, because later reads are still waiting for GETATTR.
//! 2. Dropping pages waits for every READ that exists by then. Once that has happened without any
//!    padding, all READs are newer than the last invalidation, and short replies are safe. To keep
//!    them safe, the kernel may cache no attributes of an oversized file, so that a recall needs
//!    no invalidation, and the next catch-up waits for the reads that have just been let through.
//!
//! FUSE does not report when a thread has processed a reply. The next request of that thread
//! proves it. Without one, the thread is given [`SETTLE_TIME`].

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use dfs_client::{CallingThread, ContentState};

use super::page_cache::{PageRetention, SizeBounds};
use crate::types::CacheMode;

/// Time that a thread gets to finish a read of an oversized file, and that a request may take to
/// reach the mount. A thread with a low priority on a busy host needs most of it.
const SETTLE_TIME: Duration = Duration::from_millis(250);
/// Time that a thread gets to process the reply to its own truncation. It is short, because that
/// thread may in turn be waiting for the READ that is held back.
const TRUNCATION_SETTLE_TIME: Duration = Duration::from_millis(50);
/// Delay of a READ beyond the end of an oversized file. See [`FileView::short_read`].
const READ_ORDER_DELAY: Duration = Duration::from_millis(50);
/// Interval at which a wait without a known end is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// What the kernel needs next in order to catch up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    Done,
    /// Ask again at this time, or after [`FileView::heard_from`] has returned true.
    Wait(Instant),
    /// Invalidate all pages, and then call [`FileView::pages_dropped`].
    DropPages,
    /// Extend the size, which is at least `from` bytes, and then call [`FileView::size_extended`].
    Extend {
        from: u64,
        to: u64,
    },
}

/// What to do with a READ for the page cache that has reached the end of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShortRead {
    Reply,
    /// Reply, which reduces the kernel's size, and then call [`FileView::reduction_sent`].
    Reduce,
    /// The file has grown meanwhile. Read the rest, and ask again.
    Continue,
    /// Add the removed bytes up to this offset, and ask again.
    Pad(u64),
    /// Ask again at this time, or after [`FileView::heard_from`] has returned true.
    Wait(Instant),
}

/// A READ request for the page cache.
#[derive(Clone, Debug)]
pub(crate) struct PageRead {
    pub(crate) range: Range<u64>,
    pub(crate) thread: CallingThread,
    pub(crate) received_at: Instant,
}

/// A thread that may not have processed its last reply yet.
#[derive(Clone, Copy, Debug)]
struct UnsettledThread {
    thread: CallingThread,
    until: Instant,
}

/// A truncation through this mount. The kernel changes its size only after the reply.
#[derive(Clone, Copy, Debug)]
enum Truncation {
    None,
    Running,
    Replied(UnsettledThread),
}

/// An invalidation of the pages that is in progress.
#[derive(Clone, Copy, Debug)]
struct PageDrop {
    epoch: u64,
    began_at: Instant,
    /// Whether a padded page or an invalidation has come since it began.
    is_disturbed: bool,
}

/// What the mount knows about the kernel's copy of one open file.
#[derive(Debug)]
pub(crate) struct FileView {
    /// `None` until the first use of a file that was inherited in a takeover.
    content: Option<ContentState>,
    /// The *page epoch*, which grows whenever cached pages become stale.
    epoch: u64,
    /// The kernel has no pages from before this epoch.
    valid_epoch: u64,
    /// The epoch at which the oldest handle was opened; `None` without handles. Nobody can read
    /// earlier pages, because the kernel drops them before open(2) returns.
    opened_epoch: Option<u64>,
    /// The last epoch in which the kernel's size included all growth by other mounts. The kernel
    /// follows this mount's own writes without help.
    sized_epoch: Option<u64>,
    size: SizeBounds,
    /// The smallest size that the file has had since its pages were last dropped. A cached page may
    /// have zeros from there on.
    size_floor: u64,
    /// A READ may exist whose short reply would leave the kernel with a size of this many bytes.
    pad_limit: u64,
    page_drop: Option<PageDrop>,
    /// Whether the kernel may have valid attributes.
    has_attrs: bool,
    invalidated_at: Option<Instant>,
    /// When a GETATTR that is certainly newer than the last invalidation was answered.
    size_sent_at: Option<Instant>,
    /// The readers of an oversized file that have been let through.
    readers: Vec<UnsettledThread>,
    /// The thread whose append has made the pages of an oversized file stale. It may go on with
    /// sendfile(2) or a mapping, which would get removed bytes during a catch-up.
    appender: Option<UnsettledThread>,
    /// The offsets of the unanswered READs that go beyond the end of an oversized file.
    reads_past_end: Vec<u64>,
    /// The offsets of the short replies that are about to reduce the kernel's size.
    reductions: Vec<u64>,
    truncation: Truncation,
    retention: PageRetention,
}

impl FileView {
    /// Returns the view of a file of which the kernel has a size within `size`, and pages that it
    /// may keep or must drop.
    pub(crate) fn new(content: Option<ContentState>, size: SizeBounds, pages: CacheMode) -> Self {
        Self {
            content,
            epoch: u64::from(pages == CacheMode::Drop),
            valid_epoch: 0,
            opened_epoch: None,
            sized_epoch: None,
            size,
            size_floor: 0,
            pad_limit: 0,
            page_drop: None,
            has_attrs: true,
            invalidated_at: None,
            size_sent_at: None,
            readers: Vec::new(),
            appender: None,
            reads_past_end: Vec::new(),
            reductions: Vec::new(),
            truncation: Truncation::None,
            retention: PageRetention::default(),
        }
    }

    /// Returns the view of a file that was open under the previous server.
    pub(crate) fn inherited() -> Self {
        Self {
            opened_epoch: Some(0),
            ..Self::new(None, SizeBounds::UNKNOWN, CacheMode::Drop)
        }
    }

    // Events

    /// Records the current state of the content. Call it before every other method.
    pub(crate) fn observe(&mut self, content: ContentState, now: Instant) {
        if self.content.map(|known| known.epoch) != Some(content.epoch) {
            self.mark_pages_stale();
        }
        self.content = Some(content);
        self.size_floor = self.size_floor.min(content.size);
        self.readers.retain(|reader| reader.until > now);
        self.appender.take_if(|appender| appender.until <= now);
        if self.size_sent_at.is_some_and(|at| at + SETTLE_TIME <= now) {
            self.size_sent_at = None;
            self.size.set_max(content.size);
        }
        if !self.is_sized() && content.size <= self.size.min() {
            self.sized_epoch = Some(self.epoch);
            self.size.include(content.size);
        }
    }

    /// Records that the cached pages differ from the content.
    pub(crate) fn mark_pages_stale(&mut self) {
        self.epoch += 1;
        self.retention = PageRetention::default();
        self.size_sent_at = None;
    }

    /// Records that the file gets its first handle.
    pub(crate) fn opened(&mut self) {
        self.opened_epoch = Some(self.epoch);
        self.pad_limit = 0;
    }

    /// Records that the last handle has been released.
    pub(crate) fn closed(&mut self) {
        self.opened_epoch = None;
        self.readers.clear();
        self.appender = None;
    }

    /// Records that the kernel has dropped the pages from before `epoch` by itself.
    pub(crate) fn confirm_pages(&mut self, epoch: u64) {
        self.valid_epoch = self.valid_epoch.max(epoch);
    }

    /// Records a request of `thread` which proves that its previous system call has returned.
    /// Returns whether anything was waiting for that.
    pub(crate) fn heard_from(&mut self, thread: CallingThread) -> bool {
        let is_own = |appender: &mut UnsettledThread| appender.thread == thread;
        let was_appender = thread.is_known() && self.appender.take_if(is_own).is_some();
        self.write_began(thread) || was_appender
    }

    /// Like [`Self::heard_from`], for a WRITE. It may continue an append, which the kernel splits
    /// at a page that it has not cached.
    pub(crate) fn write_began(&mut self, thread: CallingThread) -> bool {
        if !thread.is_known() {
            return false;
        }
        let count = self.readers.len();
        self.readers.retain(|reader| reader.thread != thread);
        if matches!(self.truncation, Truncation::Replied(last) if last.thread == thread) {
            self.truncation = Truncation::None;
            return true;
        }
        self.readers.len() < count
    }

    /// Records a reply with the size `size`. Returns whether the kernel may cache its attributes.
    pub(crate) fn size_replied(&mut self, size: u64) -> bool {
        self.include_size(size);
        let may_cache = !self.is_oversized() && !self.is_settling();
        self.has_attrs |= may_cache;
        may_cache
    }

    /// Returns whether the kernel should ignore a reply with the size `size`, because all that it
    /// would do is to drop current pages. Such a reply counts against the [`PageRetention`].
    pub(crate) fn spare_pages(&mut self, size: u64) -> bool {
        let has_size = self.size == SizeBounds::exactly(size) && size == self.content_size();
        has_size
            && self.cache_mode() == CacheMode::Keep
            && !self.is_settling()
            && self.retention.take_reply()
    }

    /// Records that a GETATTR is answered after a catch-up. `reader` is its thread if that is about
    /// to read.
    pub(crate) fn getattr_replied(&mut self, reader: Option<CallingThread>, now: Instant) {
        if !self.is_oversized() {
            return;
        }
        let is_new = self.invalidated_at.is_none_or(|at| at + SETTLE_TIME <= now);
        if is_new && !self.is_behind() {
            self.size_sent_at.get_or_insert(now);
        }
        if let Some(thread) = reader {
            self.let_through(thread, now);
        }
    }

    /// Records a change of the content through this mount.
    pub(crate) fn written(&mut self) {
        let size = self.content_size();
        self.include_size(size);
        if self.is_sized() {
            self.size.set_min(size);
        }
        self.retention = PageRetention::after_write(size);
    }

    /// Continues the retention that the pages had while the file was closed.
    pub(crate) fn retain_pages(&mut self, retention: PageRetention) {
        self.retention = retention;
    }

    /// Records that the kernel has placed an append at its own size, so that it ends at `end`,
    /// although the file had another size.
    pub(crate) fn append_misplaced(&mut self, end: u64, thread: CallingThread, now: Instant) {
        let was_behind = self.is_behind();
        self.mark_pages_stale();
        self.size.include(end);
        // Further appends must not postpone the catch-up again.
        if self.is_oversized() && !was_behind {
            let until = now + SETTLE_TIME;
            self.appender = Some(UnsettledThread { thread, until });
        }
    }

    /// Records that a truncation through this mount begins.
    pub(crate) fn truncation_began(&mut self) {
        self.truncation = Truncation::Running;
    }

    /// Records that the truncation by `thread` ends. `size` is the new size, or `None` if it has
    /// failed.
    pub(crate) fn truncation_ended(
        &mut self,
        size: Option<u64>,
        thread: CallingThread,
        now: Instant,
    ) {
        self.truncation = Truncation::None;
        let Some(size) = size else { return };
        if size < self.size.max() {
            let until = now + TRUNCATION_SETTLE_TIME;
            self.truncation = Truncation::Replied(UnsettledThread { thread, until });
        }
        self.size = SizeBounds::exactly(size);
        self.pad_limit = size;
        self.size_sent_at = None;
        // Another mount may have made the file grow since.
        self.sized_epoch = (self.content_size() <= size).then_some(self.epoch);
    }

    /// Records that nothing is known about the kernel's size and pages.
    pub(crate) fn forget_size(&mut self) {
        self.size = SizeBounds::UNKNOWN;
        self.mark_pages_stale();
    }

    // Invalidation

    /// Returns whether the kernel must be told that its attributes are outdated. If so, records
    /// that it is.
    pub(crate) fn expire_attrs(&mut self, now: Instant) -> bool {
        let is_needed = self.has_attrs || !(self.is_oversized() || self.is_settling());
        if is_needed {
            self.invalidated(now);
        }
        is_needed
    }

    /// Records an invalidation, which makes the kernel ignore the replies to all earlier requests.
    pub(crate) fn invalidated(&mut self, now: Instant) {
        self.has_attrs = false;
        self.pad_limit = self.size.max();
        self.invalidated_at = Some(now);
        self.size_sent_at = None;
        if let Some(page_drop) = &mut self.page_drop {
            page_drop.is_disturbed = true;
        }
    }

    /// Returns the next step after which the kernel shows no content from before the page epoch
    /// `epoch`. The steps of one file must be executed one at a time.
    pub(crate) fn next_step(&mut self, epoch: u64, now: Instant) -> Step {
        let size = self.content_size();
        let must_extend = self.sized_epoch < Some(epoch) && self.content.is_some();
        let must_drop = self.has_readable_pages_before(epoch)
            || (must_extend && self.valid_epoch < epoch)
            || (!must_extend && self.is_padding());
        if !must_extend && !must_drop {
            return Step::Done;
        }
        if self.is_settling() {
            let threads = self.readers.iter().chain(&self.appender);
            let last = threads.map(|thread| thread.until).max();
            return Step::Wait(last.unwrap_or(now + CHECK_INTERVAL));
        }
        if must_drop {
            self.invalidated(now);
            self.size_floor = size;
            self.page_drop = Some(PageDrop {
                epoch: self.epoch,
                began_at: now,
                is_disturbed: false,
            });
            return Step::DropPages;
        }
        let is_current = self.valid_epoch == self.epoch;
        let from = self.size.min();
        let to = if is_current { size } else { self.size_floor };
        if to <= from {
            self.sized_epoch = Some(self.valid_epoch);
            return self.next_step(epoch, now);
        }
        self.include_size(to);
        self.invalidated(now);
        Step::Extend { from, to }
    }

    /// Completes [`Step::DropPages`].
    pub(crate) fn pages_dropped(&mut self) {
        let page_drop = self.page_drop.take().expect("a step has begun");
        self.confirm_pages(page_drop.epoch);
        if !page_drop.is_disturbed {
            self.pad_limit = 0;
        }
    }

    /// Completes the [`Step::Extend`] to `size` bytes that was returned for `epoch`.
    pub(crate) fn size_extended(&mut self, size: u64, epoch: u64) {
        // A truncation through this mount may have come between the decision and the notification.
        self.include_size(size);
        let known = size.min(self.content_size());
        self.size.set_min(known.max(self.size.min()));
        self.sized_epoch = self.sized_epoch.max(Some(epoch));
    }

    // Reads

    /// Records that a READ begins. If the result is true, call [`Self::read_ended`] with its offset
    /// when it is answered.
    pub(crate) fn read_began(&mut self, read: &PageRead) -> bool {
        let is_past_end = self.is_oversized() && read.range.end > self.content_size();
        self.reads_past_end
            .extend(is_past_end.then_some(read.range.start));
        is_past_end
    }

    pub(crate) fn read_ended(&mut self, offset: u64) {
        remove_one(&mut self.reads_past_end, offset);
    }

    /// Completes [`ShortRead::Reduce`] for the READ at `offset`.
    pub(crate) fn reduction_sent(&mut self, offset: u64) {
        remove_one(&mut self.reductions, offset);
    }

    /// Decides on `read`, whose data ends early, at the offset `end`.
    pub(crate) fn short_read(&mut self, read: &PageRead, end: u64, now: Instant) -> ShortRead {
        match self.truncation {
            Truncation::Running => return ShortRead::Wait(now + CHECK_INTERVAL),
            Truncation::Replied(last) if last.thread != read.thread && last.until > now => {
                return ShortRead::Wait(last.until);
            }
            Truncation::Replied(_) | Truncation::None => {}
        }
        let size = self.content_size();
        // The pages of an earlier READ are about to be dropped, so they must not limit the size.
        let outlasts = |page_drop: PageDrop| read.received_at >= page_drop.began_at;
        if self.page_drop.is_none_or(outlasts) {
            self.size_floor = self.size_floor.min(end);
        }
        if self.size.max() <= end {
            return ShortRead::Reply;
        }
        if size > end {
            return ShortRead::Continue;
        }
        if self.pad_limit > end {
            if let Some(page_drop) = &mut self.page_drop {
                page_drop.is_disturbed = true;
            }
            return ShortRead::Pad(self.pad_limit.min(read.range.end));
        }
        // The reply to a READ beyond the end reduces the size only to the start of that READ, and
        // makes the kernel ignore the smaller size in the reply to a concurrent READ. So the READs
        // are answered in the order of their offsets.
        if read.range.start > size {
            let due = read.received_at + READ_ORDER_DELAY;
            let mut others = self.reads_past_end.iter().chain(&self.reductions);
            if due > now || others.any(|offset| *offset < read.range.start) {
                return ShortRead::Wait(due.max(now + CHECK_INTERVAL));
            }
            self.size_sent_at = None;
        }
        self.let_through(read.thread, now);
        self.reductions.push(read.range.start);
        ShortRead::Reduce
    }

    // Queries

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn retention(&self) -> PageRetention {
        self.retention
    }

    pub(crate) fn size_bounds(&self) -> SizeBounds {
        self.size
    }

    /// Returns whether the kernel must drop its pages when it opens a new handle.
    pub(crate) fn cache_mode(&self) -> CacheMode {
        if self.valid_epoch >= self.epoch {
            CacheMode::Keep
        } else {
            CacheMode::Drop
        }
    }

    /// Whether a read through an open descriptor may get an outdated page or too small a size.
    pub(crate) fn is_behind(&self) -> bool {
        self.opened_epoch.is_some()
            && (self.has_readable_pages_before(self.epoch)
                || self.is_undersized()
                || self.is_padding())
    }

    /// Whether another mount may have made the file grow beyond the kernel's size.
    pub(crate) fn is_undersized(&self) -> bool {
        self.content.is_some() && !self.is_sized()
    }

    /// Whether the kernel's size may be too large.
    pub(crate) fn is_oversized(&self) -> bool {
        self.size.max() > self.content_size()
    }

    /// If an invalidation now would make the kernel ignore the size that it is being told, returns
    /// a size that a reply can carry without one.
    pub(crate) fn settling_size(&self) -> Option<u64> {
        let is_smaller = self.pad_limit < self.size.max();
        (is_smaller && self.is_settling()).then(|| self.pad_limit.max(self.size.min()))
    }

    /// Whether a read depends on the kernel accepting a smaller size. That can still be so after
    /// the file has grown again.
    fn is_settling(&self) -> bool {
        !self.reductions.is_empty() || !self.readers.is_empty() || self.appender.is_some()
    }

    fn content_size(&self) -> u64 {
        self.content.map_or(u64::MAX, |content| content.size)
    }

    fn is_sized(&self) -> bool {
        self.sized_epoch == Some(self.epoch)
    }

    fn is_padding(&self) -> bool {
        self.opened_epoch.is_some() && self.pad_limit > self.content_size()
    }

    fn has_readable_pages_before(&self, epoch: u64) -> bool {
        let oldest = self.opened_epoch.map(|opened| opened.max(self.valid_epoch));
        oldest.is_some_and(|oldest| oldest < epoch)
    }

    fn include_size(&mut self, size: u64) {
        self.size.include(size);
        self.pad_limit = self.pad_limit.max(size);
    }

    fn let_through(&mut self, thread: CallingThread, now: Instant) {
        self.readers.retain(|reader| reader.thread != thread);
        let until = now + SETTLE_TIME;
        self.readers.push(UnsettledThread { thread, until });
    }
}

fn remove_one(offsets: &mut Vec<u64>, offset: u64) {
    let index = offsets.iter().position(|other| *other == offset);
    offsets.swap_remove(index.expect("was recorded"));
}

#[cfg(test)]
mod tests;
