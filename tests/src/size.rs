//! Sizes of workloads that the gate runs in a reduced form.

/// Returns `full` if `DFS_TEST_FULL_SIZE` is set, and `reduced` otherwise.
pub fn scaled<T>(reduced: T, full: T) -> T {
    match std::env::var_os("DFS_TEST_FULL_SIZE") {
        Some(_) => full,
        None => reduced,
    }
}
