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

/// Returns the number of cases that `DFS_TEST_CASES` asks for, or `default`.
///
/// # Errors
/// The variable is not a number.
pub fn cases(default: u64) -> anyhow::Result<u64> {
    match std::env::var("DFS_TEST_CASES") {
        Ok(text) => Ok(text.parse()?),
        Err(_) => Ok(default),
    }
}
