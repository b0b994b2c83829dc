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
fn a_seed_repeats_exactly() {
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
        // The same happens if no trace is kept as text.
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
fn promises_hold_under_faults() {
    let output = sim(&["10", "--from", "1000", "--verbose"]);
    assert!(output.status.success(), "{}", text(&output));
}

/// Defects that these seeds found:
/// - 50001, 50034, 50074, 50096: A bad copy stayed on its disk forever. It was not recorded, because its chunk was
///   garbage or the order to delete it was lost with a leader.
/// - 50007, 50020: A client was killed while it waited for an answer. Its change took effect, but the test had not
///   recorded it.
/// - 920121, 930039: A metadata node could not start because it had purged its log. It had died between naming a
///   snapshot and syncing the directory, or while reading a snapshot that it had received.
#[test]
fn seeds_that_once_failed() {
    for seed in [
        "50001", "50007", "50020", "50034", "50074", "50096", "920121", "930039",
    ] {
        let output = sim(&["--only", seed]);
        assert!(output.status.success(), "{}", text(&output));
    }
}

/// Runs seeds until the injected defect is detected. `first` is a seed that detected it when this test was written. The
/// rarest defect shows in two of a hundred seeds.
fn is_found(defect: &str, first: u32) {
    // A failure of the simulation itself, or a panic, says nothing about its checks.
    let is_broken_promise =
        |line: &str| line.contains("VIOLATION: ") && !line.contains("VIOLATION: panic");
    let batch = |from: u32| {
        let output = sim(&["4", "--from", &from.to_string(), "--defect", defect]);
        let is_found = text(&output).lines().any(is_broken_promise);
        assert_eq!(
            output.status.code(),
            Some(if is_found { 3 } else { 0 }),
            "{output:?}"
        );
        is_found
    };
    assert!(
        (first..first + 400).step_by(4).any(batch),
        "{defect} went unnoticed in 400 seeds"
    );
}

#[test]
fn chunks_acknowledged_before_they_are_on_disk_are_noticed() {
    is_found("chunks-not-synced", 3);
}

#[test]
fn entries_and_votes_acknowledged_before_they_are_on_disk_are_noticed() {
    is_found("log-not-synced", 1);
}

#[test]
fn names_that_a_dead_process_left_unsynced_are_noticed() {
    is_found("names-not-synced", 19);
}

#[test]
fn a_quorum_of_one_is_noticed() {
    is_found("quorum-of-one", 17);
}

#[test]
fn stale_reads_after_the_lease_are_noticed() {
    is_found("slow-clock", 2);
}

#[test]
fn a_repair_that_never_ends_is_noticed() {
    is_found("jobs-not-leased", 17);
}

#[test]
fn chunks_that_stay_although_no_file_lists_them_are_noticed() {
    is_found("orphans-kept", 1);
}
