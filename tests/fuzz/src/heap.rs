//! A limit on the heap of a fuzz target.
//!
//! libFuzzer's `-malloc_limit_mb` needs the allocator hooks of a sanitizer, and `-rss_limit_mb` is
//! checked only once per second, so it neither sees untouched memory nor identifies the input.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    io::{self, Write as _},
    process,
    sync::atomic::{AtomicUsize, Ordering},
};

/// An allocator that aborts the process when the live allocations of all threads exceed a limit.
pub struct LimitedHeap {
    used_bytes: AtomicUsize,
    limit_bytes: AtomicUsize,
}

impl LimitedHeap {
    /// Creates an allocator that has no limit until [`Self::limit_growth`] is called.
    #[must_use]
    pub const fn unlimited() -> Self {
        Self {
            used_bytes: AtomicUsize::new(0),
            limit_bytes: AtomicUsize::new(usize::MAX),
        }
    }

    /// Allows `bytes` in addition to what is allocated now.
    pub fn limit_growth(&self, bytes: usize) {
        let limit_bytes = self.used_bytes.load(Ordering::Relaxed) + bytes;
        self.limit_bytes.store(limit_bytes, Ordering::Relaxed);
    }

    fn charge(&self, bytes: usize) {
        let before = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before.saturating_add(bytes) > self.limit_bytes.load(Ordering::Relaxed) {
            // An allocator must not unwind, and the report may allocate.
            self.limit_bytes.store(usize::MAX, Ordering::Relaxed);
            let backtrace = std::backtrace::Backtrace::force_capture();
            drop(writeln!(
                io::stderr(),
                "cannot allocate {bytes} bytes: the heap has {before} and would exceed its limit\n\
                 {backtrace}"
            ));
            process::abort();
        }
    }
}

// SAFETY: all memory comes from `System`, which gets the caller's arguments unchanged.
unsafe impl GlobalAlloc for LimitedHeap {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.charge(layout.size());
        // SAFETY: the caller meets the same requirements.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        self.used_bytes.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: `pointer` was returned by `System` for `layout`.
        unsafe { System.dealloc(pointer, layout) }
    }
}
