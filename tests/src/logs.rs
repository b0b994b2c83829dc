//! Checks the logs of processes for unexpected lines.

use std::{fs, path::Path};

/// Logged when a write takes seconds, which happens on busy machines.
const SLOW_DISK: &str = "the disk has not responded";
/// Logged when Raft heartbeats are slow for seconds, which also happens on busy machines.
const HIGH_LATENCY: &str = "high latency to a metadata node";

/// The log lines that a test expects.
#[derive(Clone, Debug, Default)]
pub struct ExpectedLogs {
    /// Whether WARN lines are expected, because the test kills a process or fills a disk, for
    /// example.
    pub warnings: bool,
    /// ERROR and WARN lines that contain one of these texts are expected.
    pub lines: Vec<String>,
}

/// The unexpected lines of `log`.
#[must_use]
pub fn unexpected(log: &Path, expected: &ExpectedLogs) -> Vec<String> {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines()
        .filter(|line| is_unexpected(line, expected))
        .map(str::to_owned)
        .collect()
}

fn is_unexpected(line: &str, expected: &ExpectedLogs) -> bool {
    if line.contains("panicked at") || line.contains("RUST_BACKTRACE") {
        return true;
    }
    let level = line
        .split_whitespace()
        .take(3)
        .find(|word| matches!(*word, "WARN" | "ERROR"));
    let bad = match level {
        Some("WARN") => !expected.warnings,
        Some(_) => true,
        None => false,
    };
    bad && !line.contains(SLOW_DISK)
        && !line.contains(HIGH_LATENCY)
        && !expected.lines.iter().any(|text| line.contains(text))
}

/// The last `count` lines of `log`.
#[must_use]
pub fn tail(log: &Path, count: usize) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_unexpected_lines() {
        let strict = ExpectedLogs::default();
        assert!(is_unexpected(
            "2026-01-01T00:00:00Z  WARN dfs_meta: odd",
            &strict
        ));
        assert!(is_unexpected(
            "2026-01-01T00:00:00Z ERROR dfs_meta: bad",
            &strict
        ));
        assert!(is_unexpected(
            "thread 'main' panicked at src/main.rs:1",
            &strict
        ));
        assert!(!is_unexpected(
            "2026-01-01T00:00:00Z  INFO dfs_meta: no WARN here",
            &strict
        ));
        assert!(!is_unexpected(
            "2026-01-01T00:00:00Z ERROR dfs_meta: the disk has not responded for 2.4s",
            &strict
        ));
        let faults = ExpectedLogs {
            warnings: true,
            lines: vec!["disk full".into()],
        };
        assert!(!is_unexpected(
            "2026-01-01T00:00:00Z  WARN dfs_meta: odd",
            &faults
        ));
        assert!(is_unexpected(
            "2026-01-01T00:00:00Z ERROR dfs_meta: bad",
            &faults
        ));
        assert!(!is_unexpected(
            "2026-01-01T00:00:00Z ERROR dfs_meta: disk full",
            &faults
        ));
    }
}
