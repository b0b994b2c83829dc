//! The memory allocator of the `dfs-meta` program.
//!
//! A request makes hundreds of small allocations, which mimalloc serves from the calling thread's own heap. The pages
//! of the store's cache must not come from there: they are allocated on whichever thread has a miss and freed on
//! others, so each heap could grow to the size of the cache. They share a single arena of glibc instead.

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// Size of the smallest allocation that glibc serves. A page of the store is at least this large.
const LARGE_BYTES_MIN: usize = 4096;

/// Chooses between mimalloc and glibc by the size of an allocation.
pub(crate) struct SplitAllocator;

impl SplitAllocator {
    /// Limits glibc to one arena. Call it before other threads start.
    pub(crate) fn configure() {
        // The result is ignored, because the option only affects memory use.
        // SAFETY: mallopt only sets a parameter of the allocator, under its own lock.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }
}

fn is_large(bytes: usize) -> bool {
    bytes >= LARGE_BYTES_MIN
}

// SAFETY: Callers pass the size with which a block was allocated, so it returns to the allocator that it came from.
// Both allocators have the same contract as this one.
unsafe impl GlobalAlloc for SplitAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: See above.
        unsafe {
            match is_large(layout.size()) {
                true => System.alloc(layout),
                false => MiMalloc.alloc(layout),
            }
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: See above.
        unsafe {
            match is_large(layout.size()) {
                true => System.dealloc(block, layout),
                false => MiMalloc.dealloc(block, layout),
            }
        }
    }

    /// Large zeroed buffers then take no memory until they are written.
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: See above.
        unsafe {
            match is_large(layout.size()) {
                true => System.alloc_zeroed(layout),
                false => MiMalloc.alloc_zeroed(layout),
            }
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: See above. The caller guarantees that `new_size` is valid for the alignment, and the two blocks are
        // distinct and hold at least the copied bytes.
        unsafe {
            match (is_large(layout.size()), is_large(new_size)) {
                (true, true) => System.realloc(block, layout, new_size),
                (false, false) => MiMalloc.realloc(block, layout, new_size),
                (true, false) | (false, true) => {
                    let moved =
                        self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}
