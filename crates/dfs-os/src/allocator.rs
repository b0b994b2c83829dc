//! Settings of the memory allocator.

/// Tunes glibc to retain freed 1 MiB network buffers. By default it maps and unmaps each one, and
/// the page faults cost about 10 % of CPU time. Arenas are limited because memory freed in one
/// cannot be reused by another. Call it before other threads start.
pub fn keep_large_buffers() {
    for (option, value) in [
        (libc::M_MMAP_THRESHOLD, 32 << 20),
        (libc::M_TRIM_THRESHOLD, 64 << 20),
        (libc::M_ARENA_MAX, 4),
    ] {
        // The result is ignored, because these options only affect performance.
        // SAFETY: mallopt only sets parameters of the allocator, under its own lock.
        unsafe { libc::mallopt(option, value) };
    }
}
