//! Evaluates the journals of a round.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Report,
    journal::{self, Line, TreeState},
};
use crate::{
    history::{self, Answer, Call, Object, Operation, Verdict},
    logs::Expectations,
};

/// ERROR lines that the faults are expected to cause.
pub(super) fn expected_logs() -> Expectations {
    let lines = [
        "corrupt",
        "checksum",
        "damaged",
        "No space left",
        "the disk is full",
        "Input/output error",
        "the process that served the mount died",
        // A mount that starts during a fault may not reach the cluster. It is started again.
        "cannot reach the cluster",
    ];
    Expectations {
        warnings: true,
        lines: lines.map(str::to_owned).to_vec(),
    }
}

/// Evaluates the journals of a round.
pub(super) fn judge(journals: &[(String, Vec<Line>)]) -> Report {
    let mut report = Report::default();
    let mut operations = Vec::new();
    for (name, lines) in journals {
        count(lines, &mut report);
        let violations = lines.iter().filter_map(|line| match line {
            Line::Violation(text) => Some(format!("{name}: {text}")),
            _ => None,
        });
        report.findings.extend(violations);
        operations.extend(journal::operations(name, lines));
    }
    let unknown = operations
        .iter()
        .filter(|operation| operation.answer == Answer::Unknown)
        .count();
    report.operations = (operations.len(), unknown);
    let done = |operation: &&Operation| {
        operation.answer == Answer::Done
            && matches!(
                operation.call,
                Call::Put { .. } | Call::Link { .. } | Call::Write { .. }
            )
    };
    report.acknowledged.1 = operations.iter().filter(done).count();
    linearizable(operations, &mut report);
    report
}

fn count(lines: &[Line], report: &mut Report) {
    let mut whole = BTreeSet::new();
    for line in lines {
        match line {
            Line::Step { what, well } => {
                let sum = report.steps.entry(what.clone()).or_default();
                if *well { sum.0 += 1 } else { sum.1 += 1 }
            }
            Line::Tree {
                number,
                manifest,
                state: TreeState::Whole(_),
            } if whole.insert(*number) => {
                let sums = std::fs::read_to_string(manifest).unwrap_or_default();
                report.acknowledged.0 += sums.lines().count();
            }
            _ => {}
        }
    }
}

fn linearizable(operations: Vec<Operation>, report: &mut Report) {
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

    fn called(call: Call, at: u64) -> Line {
        Line::Called {
            object: Object::Directory(1),
            call,
            at,
        }
    }

    fn returned(answer: Answer, at: u64) -> Line {
        Line::Returned { answer, at }
    }

    #[test]
    fn a_lost_file_a_stale_read_and_a_violation_are_findings() {
        let put = |ino, at| {
            [
                called(Call::Put { name: 0, ino }, at),
                returned(Answer::Done, at + 1),
            ]
        };
        let look = |answer, at| {
            [
                called(Call::Lookup { name: 0 }, at),
                returned(answer, at + 1),
            ]
        };
        let judged = |lines: Vec<Line>| judge(&[("w".to_owned(), lines)]).findings.len();
        assert_eq!(judged([put(7, 0), look(Answer::Found(7), 2)].concat()), 0);
        assert_eq!(
            judged([put(7, 0), look(Answer::Missing, 2)].concat()),
            1,
            "lost"
        );
        let stale = [
            put(7, 0),
            put(8, 2),
            look(Answer::Found(8), 4),
            look(Answer::Found(7), 6),
        ];
        assert_eq!(judged(stale.concat()), 1, "stale");
        assert_eq!(judged(vec![Line::Violation("torn".into())]), 1);
        let unknown = [
            called(Call::Put { name: 0, ino: 9 }, 0),
            returned(Answer::Unknown, 5),
        ];
        let late = [
            unknown.to_vec(),
            put(8, 6).to_vec(),
            look(Answer::Found(9), 8).to_vec(),
        ]
        .concat();
        assert_eq!(judged(late), 0, "what is unknown may come late");
    }
}
