//! Tests of the simulation itself: runs are repeatable, and injected defects are found.

use std::process::{Command, Output};

fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(args)
        .output()
        .expect("the program starts")
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn same_seed_produces_same_trace() {
    for seed in ["1", "2", "3"] {
        let first = text(&sim(&["--reproduce", seed]));
        let second = text(&sim(&["--reproduce", seed]));
        for (at, (a, b)) in first.lines().zip(second.lines()).enumerate() {
            assert_eq!(a, b, "seed {seed}, line {at}");
        }
        assert!(
            first.lines().count() > 1000,
            "seed {seed}: too little happened:\n{first}"
        );
        assert!(first == second, "seed {seed}: one trace is longer");
        // The result must not depend on whether the trace is kept as text.
        let report = |text: &str| {
            text.lines()
                .rfind(|line| line.starts_with("seed"))
                .map(str::to_owned)
        };
        let quiet = text(&sim(&["--only", seed]));
        let shown = |line: Option<String>| {
            line.and_then(|line| line.split(", trace").next().map(str::to_owned))
        };
        assert_eq!(shown(report(&first)), shown(report(&quiet)));
    }
}

#[test]
fn guarantees_hold_under_faults() {
    let output = sim(&["10", "--from", "1000", "--verbose"]);
    let report = text(&output);
    assert!(output.status.success(), "{report}");
    let totals = report.lines().last().expect("there is a summary");
    for counter in [
        "compactions",
        "snapshots",
        "removed trees",
        "quota rejections",
    ] {
        assert!(!totals.contains(&format!(" 0 {counter}")), "{totals}");
    }
}

/// Bugs that these seeds found:
/// - 50001, 50034, 50074, 50096: A corrupt replica stayed on disk forever. It was not recorded,
///   because its chunk was garbage or the delete command was lost in a failover.
/// - 50007, 50020: A client was killed while it waited for a response. Its mutation took effect,
///   but the test had not recorded it.
/// - 731656: A storage node that was stopped with queued small chunks kept its directory locked.
/// - 920121, 930039: A metadata node could not start because it had purged its log. It had crashed
///   between renaming a snapshot and syncing the directory, or while reading a received snapshot.
#[test]
fn regression_seeds_pass() {
    for seed in [
        "50001", "50007", "50020", "50034", "50074", "50096", "731656", "920121", "930039",
    ] {
        let output = sim(&["--only", seed]);
        assert!(output.status.success(), "{}", text(&output));
    }
}

/// Runs seeds until the injected defect is detected. `first` is a seed that detected it when this
/// test was written. The rarest defect shows in two of a hundred seeds.
fn assert_detected(defect: &str, first: u32) {
    assert_detected_by(defect, first, "");
}

/// As [`assert_detected`], and the description of the violation must contain `check`.
fn assert_detected_by(defect: &str, first: u32, check: &str) {
    // A failure of the simulation itself, or a panic, says nothing about its checks.
    let is_violation =
        |line: &str| line.contains("VIOLATION: ") && !line.contains("VIOLATION: panic");
    let batch = |from: u32| {
        let output = sim(&["4", "--from", &from.to_string(), "--defect", defect]);
        let is_detected = text(&output).lines().any(is_violation);
        assert_eq!(
            output.status.code(),
            Some(if is_detected { 3 } else { 0 }),
            "{output:?}"
        );
        text(&output)
            .lines()
            .any(|line| is_violation(line) && line.contains(check))
    };
    assert!(
        (first..first + 400).step_by(4).any(batch),
        "{defect} went unnoticed in 400 seeds"
    );
}

#[test]
fn detects_unsynced_chunks() {
    assert_detected("chunks-not-synced", 1);
}

#[test]
fn detects_unsynced_log() {
    assert_detected("log-not-synced", 1);
}

#[test]
fn detects_unsynced_directory_entries() {
    assert_detected("names-not-synced", 4);
}

#[test]
fn detects_write_quorum_of_one() {
    assert_detected("quorum-of-one", 6);
}

#[test]
fn detects_stale_reads_after_lease_expiry() {
    assert_detected("slow-clock", 1);
}

#[test]
fn detects_stuck_repair() {
    assert_detected("jobs-not-leased", 1);
}

#[test]
fn detects_leaked_orphan_chunks() {
    assert_detected("orphans-kept", 1);
}

#[test]
fn detects_lost_range_writes() {
    assert_detected_by("whole-file-written", 1, "is not linearizable: no order");
}

#[test]
fn detects_overwritten_appends() {
    assert_detected_by("append-at-known-size", 1, "log ");
}

#[test]
fn detects_bytes_resurrected_by_compaction() {
    assert_detected_by("compaction-unchecked", 1, "is not linearizable: no order");
}

#[test]
fn detects_follower_reads_beyond_the_staleness_bound() {
    assert_detected_by("staleness-ignored", 1, "exceeds the staleness bound");
}
