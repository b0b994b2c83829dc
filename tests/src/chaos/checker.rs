//! Evaluates the journals of a round.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ChaosReport, FaultMode,
    journal::{self, JournalRecord, TreeState},
    register::PREFIX_FLAG,
};
use crate::{
    history::{self, Call, Object, Operation, Outcome, Verdict},
    logs::ExpectedLogs,
};

/// ERROR lines that the faults are expected to cause.
pub(super) fn expected_logs(mode: FaultMode) -> ExpectedLogs {
    let mut lines = vec![
        "corrupt",
        "checksum",
        "damaged",
        "No space left",
        "the disk is full",
        "Input/output error",
        // A disk is offline while its damaged segment index is rebuilt, and it may be the only disk
        // of its node. The preceding line gives the cause of the failure, and is still checked.
        "every disk of this node has failed",
        "the FUSE server died; restarting it",
        // A mount that starts during a fault may not reach the cluster. It is started again.
        "cannot reach the cluster",
    ];
    if mode == FaultMode::Gray {
        // The shared directory workload provokes conflicts, and reports any other drop itself.
        lines.push("write-behind has failed");
    }
    ExpectedLogs {
        warnings: true,
        lines: lines.into_iter().map(str::to_owned).collect(),
    }
}

/// Evaluates the journals of a round.
pub(super) fn check_journals(journals: &[(String, Vec<JournalRecord>)]) -> ChaosReport {
    let mut report = ChaosReport::default();
    let mut operations = Vec::new();
    for (name, lines) in journals {
        count(lines, &mut report);
        let violations = lines.iter().filter_map(|line| match line {
            JournalRecord::Violation(text) => Some(format!("{name}: {text}")),
            _ => None,
        });
        report.findings.extend(violations);
        operations.extend(journal::operations(name, lines));
    }
    let unknown = operations
        .iter()
        .filter(|operation| operation.outcome == Outcome::Unknown)
        .count();
    report.operations = (operations.len(), unknown);
    let is_acknowledged = |operation: &&Operation| {
        operation.outcome == Outcome::Done
            && matches!(
                operation.call,
                Call::Put { .. } | Call::Link { .. } | Call::Write { value: 1.. }
            )
    };
    report.acknowledged.1 = operations.iter().filter(is_acknowledged).count();
    check_prefixes(&mut operations, &mut report);
    check_linearizability(operations, &mut report);
    report
}

/// Reports each read that has found only a prefix of a file that was already closed. The reads of
/// prefixes then count as reads of their values.
fn check_prefixes(operations: &mut [Operation], report: &mut ChaosReport) {
    let mut closed_at = BTreeMap::new();
    for operation in &*operations {
        if let (Call::Write { value }, Outcome::Done) = (&operation.call, &operation.outcome) {
            closed_at.insert(*value, operation.returned);
        }
    }
    for operation in operations {
        if let Outcome::Value(flagged) = operation.outcome
            && flagged & PREFIX_FLAG != 0
        {
            let value = flagged & !PREFIX_FLAG;
            operation.outcome = Outcome::Value(value);
            if closed_at
                .get(&value)
                .is_some_and(|at| *at < operation.called)
            {
                let object = operation.object;
                report.findings.push(format!(
                    "{object:?} is incomplete after its close: {operation}"
                ));
            }
        }
    }
}

fn count(lines: &[JournalRecord], report: &mut ChaosReport) {
    let mut complete_trees = BTreeSet::new();
    for line in lines {
        match line {
            JournalRecord::Step { what, succeeded } => {
                let sum = report.command_counts.entry(what.clone()).or_default();
                if *succeeded { sum.0 += 1 } else { sum.1 += 1 }
            }
            JournalRecord::Tree {
                number,
                manifest,
                state: TreeState::Complete(_),
            } if complete_trees.insert(*number) => {
                let sums = std::fs::read_to_string(manifest).unwrap_or_default();
                report.acknowledged.0 += sums.lines().count();
            }
            _ => {}
        }
    }
}

fn check_linearizability(operations: Vec<Operation>, report: &mut ChaosReport) {
    let mut objects: BTreeMap<Object, Vec<Operation>> = BTreeMap::new();
    for operation in operations {
        objects.entry(operation.object).or_default().push(operation);
    }
    report.histories.0 = objects.len();
    for (object, operations) in objects {
        match history::decide(operations) {
            Verdict::Linearizable => {}
            Verdict::Violated(why) => report
                .findings
                .push(format!("{object:?} is not linearizable: {why}")),
            Verdict::TooLong => report.histories.1 += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn called(call: Call, at: u64) -> JournalRecord {
        JournalRecord::Called {
            object: Object::Directory(1),
            call,
            at,
        }
    }

    fn returned(outcome: Outcome, at: u64) -> JournalRecord {
        JournalRecord::Returned {
            answer: outcome,
            at,
        }
    }

    #[test]
    fn prefix_is_reported_only_after_a_successful_close() {
        let count_findings = |closed, read_at| {
            let lines = vec![
                called(Call::Write { value: 7 }, 0),
                returned(closed, 5),
                called(Call::Read, read_at),
                returned(Outcome::Value(7 | PREFIX_FLAG), read_at + 1),
            ];
            check_journals(&[("w".to_owned(), lines)]).findings.len()
        };
        assert_eq!(count_findings(Outcome::Done, 2), 0);
        assert_eq!(count_findings(Outcome::Unknown, 6), 0);
        assert_eq!(count_findings(Outcome::Done, 6), 1);
    }

    #[test]
    fn lost_file_stale_read_and_violation_are_reported() {
        let put = |ino, at| {
            [
                called(Call::Put { name: 0, ino }, at),
                returned(Outcome::Done, at + 1),
            ]
        };
        let lookup = |outcome, at| {
            [
                called(Call::Lookup { name: 0 }, at),
                returned(outcome, at + 1),
            ]
        };
        let count_findings =
            |lines: Vec<JournalRecord>| check_journals(&[("w".to_owned(), lines)]).findings.len();
        assert_eq!(
            count_findings([put(7, 0), lookup(Outcome::Found(7), 2)].concat()),
            0
        );
        assert_eq!(
            count_findings([put(7, 0), lookup(Outcome::Missing, 2)].concat()),
            1,
            "lost"
        );
        let stale = [
            put(7, 0),
            put(8, 2),
            lookup(Outcome::Found(8), 4),
            lookup(Outcome::Found(7), 6),
        ];
        assert_eq!(count_findings(stale.concat()), 1, "stale");
        assert_eq!(
            count_findings(vec![JournalRecord::Violation("torn".into())]),
            1
        );
        let unknown = [
            called(Call::Put { name: 0, ino: 9 }, 0),
            returned(Outcome::Unknown, 5),
        ];
        let late = [
            unknown.to_vec(),
            put(8, 6).to_vec(),
            lookup(Outcome::Found(9), 8).to_vec(),
        ]
        .concat();
        assert_eq!(
            count_findings(late),
            0,
            "an operation with an unknown outcome may take effect late"
        );
    }
}
