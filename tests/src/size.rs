//! Sizes of workloads that tests run in a reduced form by default.

/// Whether `DFS_TEST_FULL_SIZE` is set.
#[must_use]
pub fn is_full() -> bool {
    std::env::var_os("DFS_TEST_FULL_SIZE").is_some()
}

/// Returns `full` if `DFS_TEST_FULL_SIZE` is set, and `reduced` otherwise.
pub fn scaled<T>(reduced: T, full: T) -> T {
    if is_full() { full } else { reduced }
}
