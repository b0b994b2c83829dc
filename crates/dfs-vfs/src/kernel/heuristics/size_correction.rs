//! Keeps readers from seeing zeros after another mount has shortened a file.
//!
//! No notification can reduce the size that the kernel has cached. The kernel learns the size from
//! a READ that returns less than it asked for, and fills the rest of the pages with zeros. But it
//! ignores that size if the inode was invalidated at any time between the creation of the request
//! and the processing of the reply. The zeros then pass for content.
//!
//! So while the kernel's size may be too large, a short READ is answered only if it is known to be
//! younger than the last invalidation, and invalidations wait until the kernel has had time to
//! process the reply. A request is known to be younger if its handle was opened later, if it repeats a
//! request that was rejected later, or if its page was written later. Any other short READ is rejected.
//! Applications do not notice that, because the kernel repeats a failed read-ahead page by page.
//!
//! FUSE does not tell when a reply has been processed, so a reader that stalls for longer can still see
//! the zeros. Later readers do not, because the padded pages are dropped after every correction.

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
/// Interval at which an invalidation checks whether it may proceed. Also the time that one which is
/// proceeding gets to enter the kernel.
pub(crate) const INVALIDATION_PAUSE: Duration = Duration::from_millis(2);

/// What to do with a READ that ends at the end of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShortReadVerdict {
    /// The kernel knows the size.
    Reply,
    /// The reply corrects the size. Invalidations are held.
    Correct,
    /// The kernel might ignore the size. Invalidations are held.
    Reject,
}

/// What has happened to one file since its last invalidation.
#[derive(Default)]
struct SizeCorrection {
    opened_handles: Vec<u64>,
    /// The ranges of which no older READ can be in progress, because they were rejected or written.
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
    /// Returns whether `ino` may be invalidated at `now`, and if so records that it is.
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

    /// Records a WRITE to the bytes `pages`, if a READ of them could be rejected, and returns whether it has.
    /// The kernel has locked those pages for the WRITE, as it does for a READ. The file now has `size` bytes,
    /// and `is_too_large` is as in [`Self::judge`].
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
        // A growing file must not add a range for each write. No READ before its end comes out short. Ranges
        // beyond the end are merged instead: the kernel puts appends at the size that it has, so there can be many.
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
