//! Tests of the simulation itself: runs are repeatable and exercise the features, known bugs stay
//! fixed, and injected defects are found.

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
#[ignore = "slow"]
fn same_seed_produces_same_trace() {
    // This seed has both administrators, renews certificates, and has uneven nodes with scarce
    // memory.
    assert_repeatable("3");
    let with_mirror = assert_repeatable("4");
    assert!(!with_mirror.contains(" 0 mirror checks"), "{with_mirror}");
}

/// Returns the summary of the seed.
fn assert_repeatable(seed: &str) -> String {
    let first = text(&sim(&["--reproduce", seed]));
    let second = text(&sim(&["--reproduce", seed]));
    for (at, (a, b)) in first.lines().zip(second.lines()).enumerate() {
        assert_eq!(a, b, "line {at}");
    }
    assert!(
        first.lines().count() > 1000,
        "too little happened:\n{first}"
    );
    assert!(first == second, "one trace is longer");
    // The result must not depend on whether the trace is kept as text.
    let quiet = text(&sim(&["--only", seed]));
    assert_eq!(summary(&first), summary(&quiet));
    summary(&quiet).to_owned()
}

/// The summary of a seed, without the checksum of its trace.
fn summary(output: &str) -> &str {
    let line = output.lines().rfind(|line| line.starts_with("seed"));
    let parts = line.and_then(|line| line.split_once(", trace"));
    parts.expect("there is a summary").0
}

/// Runs seeds until each feature was used, which usually takes one or two.
#[test]
#[ignore = "slow"]
fn workload_exercises_every_feature() {
    let mut unused = vec![
        "compactions",
        "stripes",
        "moves",
        "snapshots",
        "removed trees",
        "quota rejections",
    ];
    for seed in 1000..1010 {
        let output = sim(&["1", "--from", &seed.to_string()]);
        let report = text(&output);
        assert!(output.status.success(), "{report}");
        unused.retain(|counter| {
            assert!(report.contains(counter), "{report}");
            report.contains(&format!(" 0 {counter}"))
        });
        if unused.is_empty() {
            return;
        }
    }
    panic!("ten seeds had no {unused:?}");
}

fn assert_scenario_passes(scenario: &str) {
    // This seed has no administrators, whose work would be unrelated to the scenario.
    let output = sim(&["--only", "12", "--scenario", scenario]);
    assert!(output.status.success(), "{output:?}");
}

/// The node could not start, because the file for which it had purged its log was gone.
#[test]
#[ignore = "slow"]
fn rename_of_a_killed_metadata_node_survives_a_later_power_failure() {
    assert_scenario_passes("unsynced-rename");
}

/// The workload recorded a mutation only after the response, so the history was incomplete.
#[test]
fn unanswered_mutation_of_a_killed_client_is_in_the_history() {
    assert_scenario_passes("unanswered-mutation");
}

#[test]
#[ignore = "slow"]
fn old_metadata_images_lose_no_acknowledged_write() {
    assert_scenario_passes("old-images");
}

#[test]
fn new_leader_outwaits_a_holder_that_has_missed_the_failover() {
    assert_scenario_passes("missed-failover");
}

/// Health was OK until the suspect timeout, although no file could be read.
#[test]
fn new_leader_is_not_healthy_before_the_storage_nodes_report() {
    assert_scenario_passes("silent-storage");
}

#[test]
#[ignore = "slow"]
fn silent_leader_drops_no_log_and_fails_no_call() {
    assert_scenario_passes("silent-leader");
}

#[test]
#[ignore = "slow"]
fn health_shows_a_log_that_a_conflict_has_dropped() {
    assert_scenario_passes("conflicting-log");
}

#[test]
#[ignore = "slow"]
fn full_cluster_fails_no_close() {
    assert_scenario_passes("full-cluster");
}

#[test]
fn hostile_tenant_does_not_hurt_an_honest_one() {
    assert_scenario_passes("hostile-tenant");
}

/// Searches for injected defects. Each test may run hundreds of seeds.
mod mutants {
    use super::{sim, text};

    /// Runs seeds until the injected defect is detected. `first` is a seed that detected it when
    /// this test was written. The rarest defect shows in two of a hundred seeds.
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

    /// Runs `scenario` with every fourth seed from `first` on, until the defect causes a violation
    /// that contains `check`. That seed must pass without the defect.
    fn assert_detected_in(scenario: &str, defect: &str, first: u32, check: &str) {
        for seed in (first..first + 80).step_by(4) {
            let args = ["--only", &seed.to_string(), "--scenario", scenario];
            if text(&sim(&[&args[..], &["--defect", defect]].concat())).contains(check) {
                let control = sim(&args);
                assert!(control.status.success(), "{control:?}");
                return;
            }
        }
        panic!("{defect} went unnoticed in 20 seeds");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_unsynced_chunks() {
        assert_detected("chunks-not-synced", 1);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_unsynced_log() {
        assert_detected("log-not-synced", 1);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_unsynced_directory_entries() {
        assert_detected("names-not-synced", 4);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_write_quorum_of_one() {
        assert_detected("quorum-of-one", 6);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_stale_reads_after_lease_expiry() {
        assert_detected("slow-clock", 1);
    }

    /// The violation of a run that has lost data through a mistake.
    const LOST: &str = "a file from before the mistake is lost";

    #[test]
    #[ignore = "slow"]
    fn detects_chunks_deleted_by_old_metadata() {
        // These seeds revert all metadata nodes. One that is spared would be a witness.
        assert_detected_in("old-images", "timeline-not-saved", 3, LOST);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_good_health_of_old_metadata() {
        assert_detected_in("old-images", "timeline-not-saved", 7, "health is OK");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_deletion_of_unexplained_orphans() {
        assert_detected_in("unnoticed-rollback", "orphans-deleted-at-once", 3, LOST);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_replacement_of_nodes_with_missing_disks() {
        assert_detected_in("missing-disks", "empty-node-accepted", 12, LOST);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_unverified_compaction() {
        assert_detected_in("false-reports", "compaction-not-verified", 12, "is torn");
    }

    /// The control run has the same wrong parity, which the verifier must reject.
    #[test]
    #[ignore = "slow"]
    fn detects_unverified_parity() {
        assert_detected_in(
            "wrong-parity",
            "parity-not-verified",
            12,
            "has wrong parity",
        );
    }

    #[test]
    #[ignore = "slow"]
    fn detects_skipped_invalidation() {
        assert_detected_by("recalls-ignored", 1, "is not linearizable");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_missing_wait_after_failover() {
        assert_detected_in(
            "missed-failover",
            "no-wait-after-failover",
            12,
            "still cached",
        );
    }

    #[test]
    #[ignore = "slow"]
    fn detects_writes_without_a_space_grant() {
        assert_detected_in(
            "full-quota",
            "space-not-granted",
            12,
            "lacks space in Close",
        );
    }

    #[test]
    #[ignore = "slow"]
    fn detects_false_conflicts() {
        assert_detected_in(
            "stalled-log",
            "conflicts-by-directory",
            16,
            "without a conflict",
        );
    }

    #[test]
    #[ignore = "slow"]
    fn detects_long_waits_for_a_sick_host() {
        assert_detected_in("stalled-log", "recalls-overdue", 12, "for a sick host");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_harm_by_a_hostile_tenant() {
        for check in ["is allowed to", "honest tenant fails", "has not expired"] {
            assert_detected_in("hostile-tenant", "scope-ignored", 12, check);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn detects_missing_fencing() {
        assert_detected_by("lock-not-fenced", 1, "locked counter");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_incomplete_mirror() {
        assert_detected_by("mirror-base-mistaken", 1, "the mirror differs from");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_stuck_repair() {
        assert_detected("jobs-not-leased", 1);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_leaked_orphan_chunks() {
        assert_detected("orphans-kept", 1);
    }

    #[test]
    #[ignore = "slow"]
    fn detects_lost_range_writes() {
        assert_detected_by("whole-file-written", 1, "is not linearizable: no order");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_overwritten_appends() {
        assert_detected_by("append-at-known-size", 1, "log ");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_bytes_resurrected_by_compaction() {
        assert_detected_by("compaction-unchecked", 1, "is not linearizable: no order");
    }

    #[test]
    #[ignore = "slow"]
    fn detects_follower_reads_beyond_the_staleness_bound() {
        assert_detected_by("staleness-ignored", 1, "exceeds the staleness bound");
    }
}
