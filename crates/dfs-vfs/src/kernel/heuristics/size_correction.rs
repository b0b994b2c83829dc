//! Keeps readers from seeing zeros after another mount has shortened a file.
//!
//! No FUSE notification can reduce the size that the kernel has cached. The kernel learns the size
//! from a *short READ*, which returns fewer bytes than requested, and fills the rest of the pages
//! with zeros. But the kernel ignores that size if the inode was invalidated at any time between
//! the creation of the request and the processing of the reply. It then keeps the old size, and a
//! reader gets the zeros as if they were content.
//!
//! So while the kernel's size may be too large, the mount answers a short READ only if it knows
//! that the request was created after the last invalidation. Such a reply is a *size correction*.
//! The mount then *holds* (postpones) invalidations of the file until the kernel has had time to
//! process the reply. A request is known to be newer than the last invalidation if one of these has
//! happened since that invalidation:
//!
//! - Its handle was opened.
//! - A READ of the same range was rejected, which this request repeats.
//! - Its page was written.
//!
//! Any other short READ is rejected. Applications normally do not notice that, because the kernel
//! repeats a failed read-ahead page by page.
//!
//! FUSE does not report when a reply has been processed, so a reader that stalls for longer than
//! [`SETTLE_TIME`] can still see the zeros. Later readers do not, because the mount drops the
//! zero-filled pages after every correction.

use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, Instant},
};

use dfs_types::InodeId;
use parking_lot::Mutex;

/// Time that a thread in the kernel gets to process a reply that changes the size.
pub(crate) const SETTLE_TIME: Duration = Duration::from_millis(50);
/// Time that the kernel gets to repeat a rejected READ.
const REPEAT_TIME: Duration = Duration::from_millis(200);
/// Interval at which a postponed invalidation checks whether it may proceed. A rejection is also
/// delayed by this time, so that an invalidation that was permitted just before reaches the kernel
/// before the READ is repeated.
pub(crate) const INVALIDATION_PAUSE: Duration = Duration::from_millis(2);

/// What to do with a READ that ends at the end of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShortReadVerdict {
    /// Send the reply. The kernel's size is not too large.
    Reply,
    /// Send the reply, which corrects the kernel's size. Invalidations are held for
    /// [`SETTLE_TIME`].
    Correct,
    /// Fail the request, because the kernel might ignore the size in a reply. Invalidations are
    /// held for [`REPEAT_TIME`], so that the repeated request can be answered.
    Reject,
}

/// What has happened to one file since its last invalidation.
#[derive(Default)]
struct SizeCorrection {
    opened_handles: Vec<u64>,
    /// The byte ranges that were rejected or written since the last invalidation. Any READ of such
    /// a range that is in progress must have been created after that invalidation.
    dated_ranges: Vec<Range<u64>>,
    held_until: Option<Instant>,
}

impl SizeCorrection {
    fn is_held(&self, now: Instant) -> bool {
        self.held_until.is_some_and(|until| now < until)
    }
}

/// The open files whose size in the kernel may be too large.
#[derive(Default)]
pub(crate) struct SizeCorrections(Mutex<BTreeMap<InodeId, SizeCorrection>>);

impl SizeCorrections {
    /// Returns whether `ino` may be invalidated at `now`. If so, the caller must invalidate it, and
    /// what was recorded since the previous invalidation is forgotten.
    pub(crate) fn permit_invalidation(&self, ino: InodeId, now: Instant) -> bool {
        let mut files = self.0.lock();
        let is_held = files.get(&ino).is_some_and(|file| file.is_held(now));
        if !is_held {
            files.remove(&ino);
        }
        !is_held
    }

    /// Records that `handle` is about to be returned to the kernel.
    pub(crate) fn record_open(&self, ino: InodeId, handle: u64) {
        let mut files = self.0.lock();
        files.entry(ino).or_default().opened_handles.push(handle);
    }

    /// Records a WRITE to the byte range `pages`, if a READ of that range could be rejected.
    /// Returns whether the WRITE was recorded.
    ///
    /// The kernel locks a page for a WRITE as it does for a READ, so no earlier READ of those pages
    /// can still be in progress. `size` is the file size after the write, in bytes, and
    /// `is_too_large` is as in [`Self::judge`].
    pub(crate) fn record_write(
        &self,
        ino: InodeId,
        mut pages: Range<u64>,
        size: u64,
        is_too_large: bool,
        now: Instant,
    ) -> bool {
        let mut files = self.0.lock();
        if !is_too_large && !files.get(&ino).is_some_and(|file| file.is_held(now)) {
            return false;
        }
        let dated = &mut files.entry(ino).or_default().dated_ranges;
        // Keep the list short while the file grows. A range before the end of the file is removed,
        // because no READ of it is short. A range beyond the end must stay, and is merged with its
        // neighbors. There can be many of those, because the kernel places appends at the size that
        // it has cached.
        dated.retain(|range| {
            let touches = range.start <= pages.end && pages.start <= range.end;
            if touches {
                pages = range.start.min(pages.start)..range.end.max(pages.end);
            }
            !touches && range.end > size
        });
        dated.push(pages);
        true
    }

    /// Forgets a handle that was released.
    pub(crate) fn record_release(&self, ino: InodeId, handle: u64) {
        if let Some(file) = self.0.lock().get_mut(&ino) {
            file.opened_handles.retain(|opened| *opened != handle);
        }
    }

    /// Forgets a file that is no longer open.
    pub(crate) fn forget(&self, ino: InodeId) {
        self.0.lock().remove(&ino);
    }

    /// Decides on a READ of the bytes `range` through `handle` that has come out short.
    /// `is_too_large` says whether the kernel's size may exceed the real one.
    pub(crate) fn judge(
        &self,
        ino: InodeId,
        handle: u64,
        range: Range<u64>,
        is_too_large: bool,
        now: Instant,
    ) -> ShortReadVerdict {
        let mut files = self.0.lock();
        // During a hold, the kernel may not have processed the correcting reply yet.
        if !is_too_large && !files.get(&ino).is_some_and(|file| file.is_held(now)) {
            return ShortReadVerdict::Reply;
        }
        let file = files.entry(ino).or_default();
        let mut dated = file.dated_ranges.iter();
        if file.opened_handles.contains(&handle) || dated.any(|dated| dated.contains(&range.start))
        {
            file.held_until = Some(now + SETTLE_TIME);
            ShortReadVerdict::Correct
        } else {
            file.dated_ranges.push(range);
            file.held_until = Some(now + REPEAT_TIME);
            ShortReadVerdict::Reject
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ShortReadVerdict::*, *};

    const FILE: InodeId = InodeId(7);

    #[test]
    fn request_of_unknown_age_is_rejected_once() {
        let corrections = SizeCorrections::default();
        let now = Instant::now();
        assert_eq!(corrections.judge(FILE, 1, 0..8192, false, now), Reply);
        assert_eq!(corrections.judge(FILE, 1, 0..8192, true, now), Reject);
        assert!(!corrections.permit_invalidation(FILE, now));
        assert!(corrections.permit_invalidation(InodeId(8), now));
        assert_eq!(corrections.judge(FILE, 1, 4096..8192, true, now), Correct);
        assert!(!corrections.permit_invalidation(FILE, now));
        assert!(corrections.permit_invalidation(FILE, now + SETTLE_TIME));
    }

    #[test]
    fn write_dates_a_request_for_its_page_also_during_a_hold() {
        let corrections = SizeCorrections::default();
        let now = Instant::now();
        assert!(!corrections.record_write(FILE, 0..4096, 10, false, now));
        assert!(corrections.record_write(FILE, 0..4096, 10, true, now));
        assert_eq!(corrections.judge(FILE, 1, 0..4096, true, now), Correct);
        assert!(corrections.record_write(FILE, 8192..12288, 9000, false, now));
        assert_eq!(corrections.judge(FILE, 1, 8192..12288, false, now), Correct);
    }

    #[test]
    fn every_written_page_beyond_the_end_stays_dated() {
        let corrections = SizeCorrections::default();
        let now = Instant::now();
        assert!(corrections.record_write(FILE, 8192..12288, 10, true, now));
        assert!(corrections.record_write(FILE, 12288..16384, 20, true, now));
        assert_eq!(corrections.judge(FILE, 1, 8192..12288, true, now), Correct);
    }

    #[test]
    fn handle_dates_a_request_until_the_next_invalidation() {
        let corrections = SizeCorrections::default();
        let now = Instant::now();
        corrections.record_open(FILE, 1);
        assert_eq!(corrections.judge(FILE, 1, 0..4096, true, now), Correct);
        let later = now + SETTLE_TIME;
        assert!(corrections.permit_invalidation(FILE, later));
        assert_eq!(corrections.judge(FILE, 1, 0..4096, true, later), Reject);
    }
}
