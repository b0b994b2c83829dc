//! Snapshots of the workload's files, each of which must be a state that has existed.
//!
//! A snapshot counts as a read of every file and directory, between the first invocation of its
//! request and the response. It is also one cut across all of them: it was taken after the
//! invocation of every commit that it contains, so its reads start only at the latest of these
//! invocations. Each read must then include all commits that were acknowledged before that time.

use std::collections::BTreeMap;

use dfs_test_model::history::{self, Call, Object, Operation, Outcome, Verdict};

use super::{
    logs::{self, LogHistory, LogRead},
    ranges::{self, CellEdit, HOLE, RangeCall, RangeOperation},
};
use crate::world::Ns;

/// The files and directories in a snapshot, each at the index of its history.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct SnapshotContent {
    /// The checksum of each register.
    pub(crate) registers: Vec<u64>,
    /// The names of each directory with their original inode numbers, sorted.
    pub(crate) directories: Vec<Vec<(u8, u64)>>,
    pub(crate) range_files: Vec<RangeFileContent>,
    /// The record ids of each log.
    pub(crate) logs: Vec<Vec<u64>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RangeFileContent {
    pub(crate) cells: Vec<u64>,
    pub(crate) version: Option<u64>,
}

/// An acknowledged snapshot that has been read.
#[derive(Clone, Debug)]
pub(crate) struct ObservedSnapshot {
    pub(crate) name: String,
    /// When the request was first sent.
    pub(crate) called: Ns,
    /// When the request or one of its retries succeeded.
    pub(crate) returned: Ns,
    pub(crate) content: SnapshotContent,
}

/// The histories of the live files, including the final reads.
#[derive(Clone, Copy)]
pub(crate) struct LiveHistories<'a> {
    /// The operations on registers and directories.
    pub(crate) operations: &'a [Operation],
    pub(crate) range_files: &'a [Vec<RangeOperation>],
    pub(crate) logs: &'a [LogHistory],
}

/// Checks that `live`, which must be valid by itself, remains valid with the snapshots as reads.
pub(crate) fn check(snapshots: &[ObservedSnapshot], live: LiveHistories<'_>) -> Result<(), String> {
    let mut operations = live.operations.to_vec();
    let mut range_files = live.range_files.to_vec();
    let mut log_histories = live.logs.to_vec();
    for snapshot in snapshots {
        let content = &snapshot.content;
        let called = snapshot.called.max(latest_invocation(content, live));
        let returned = snapshot.returned;
        if called > returned {
            return Err(format!(
                "{snapshot:?} contains a commit that was invoked at {called}, after the response"
            ));
        }
        for (object, call, outcome) in object_reads(content) {
            operations.push(Operation {
                object,
                call,
                called,
                returned,
                outcome,
                client: snapshot.name.clone(),
            });
        }
        for (history, file) in range_files.iter_mut().zip(&content.range_files) {
            let call = RangeCall::Read {
                cells: file.cells.clone(),
                version: file.version,
            };
            history.push(RangeOperation {
                call,
                called,
                returned,
            });
        }
        for (history, ids) in log_histories.iter_mut().zip(&content.logs) {
            // The final read must remain the last one.
            let ids = ids.clone();
            history.reads.insert(0, LogRead { ids, called });
        }
    }

    let mut objects: BTreeMap<Object, Vec<Operation>> = BTreeMap::new();
    for operation in operations {
        objects.entry(operation.object).or_default().push(operation);
    }
    for (object, operations) in objects {
        match history::decide(operations) {
            Verdict::Linearizable => {}
            Verdict::Violated(why) => return Err(format!("{object:?}: {why}")),
            Verdict::TooLong => {
                return Err(format!("the history of {object:?} is too long to check"));
            }
        }
    }
    for (index, history) in range_files.iter().enumerate() {
        ranges::check(history).map_err(|why| format!("range file {index}: {why}"))?;
    }
    for (index, history) in log_histories.iter().enumerate() {
        logs::check(history).map_err(|why| format!("log {index}: {why}"))?;
    }
    Ok(())
}

/// The reads of the registers and directories that would return `content`.
fn object_reads(content: &SnapshotContent) -> Vec<(Object, Call, Outcome)> {
    let mut reads = Vec::new();
    for (index, value) in (0..).zip(&content.registers) {
        reads.push((Object::Register(index), Call::Read, Outcome::Value(*value)));
    }
    for (index, names) in (0..).zip(&content.directories) {
        let outcome = Outcome::Names(names.clone());
        reads.push((Object::Directory(index), Call::List, outcome));
    }
    reads
}

/// The latest invocation of a commit that `content` certainly contains, or 0 if there is none.
fn latest_invocation(content: &SnapshotContent, live: LiveHistories<'_>) -> Ns {
    let mut latest = 0;
    for operation in live.operations {
        let is_contained = match (operation.object, &operation.call) {
            // Any of several truncations can have emptied a register.
            (Object::Register(index), Call::Write { value }) if *value != 0 => {
                content.registers[index as usize] == *value
            }
            (Object::Directory(index), Call::Put { ino, .. }) => content.directories
                [index as usize]
                .iter()
                .any(|(_, found)| found == ino),
            _ => false,
        };
        if is_contained {
            latest = latest.max(operation.called);
        }
    }
    for (history, file) in live.range_files.iter().zip(&content.range_files) {
        for value in file.cells.iter().filter(|value| **value != HOLE) {
            // Clones repeat values, so any of several commits can have written the cell.
            let writers = history.iter().filter(|write| writes_value(write, *value));
            latest = latest.max(writers.map(|write| write.called).min().unwrap_or(0));
        }
    }
    for (history, ids) in live.logs.iter().zip(&content.logs) {
        for append in &history.appends {
            if append.ids.iter().any(|id| ids.contains(id)) {
                latest = latest.max(append.called);
            }
        }
    }
    latest
}

fn writes_value(operation: &RangeOperation, value: u64) -> bool {
    let RangeCall::Commit(edits) = &operation.call else {
        return false;
    };
    edits
        .iter()
        .any(|edit| matches!(edit, CellEdit::Write { values, .. } if values.contains(&value)))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::oracle::logs::LogAppend;

    /// The commits of the test history. Commit `n` runs from time `10 * n` to `10 * n + 5`.
    const REGISTER_WRITE: u64 = 1;
    const RANGE_WRITE: u64 = 2;
    const APPEND: u64 = 3;
    const PUT: u64 = 4;
    const COMMITS: [u64; 4] = [REGISTER_WRITE, RANGE_WRITE, APPEND, PUT];

    fn acknowledged(commit: u64, object: Object, call: Call) -> Operation {
        Operation {
            object,
            call,
            called: 10 * commit,
            returned: 10 * commit + 5,
            outcome: Outcome::Done,
            client: "writer".into(),
        }
    }

    fn content_with(commits: &[u64]) -> SnapshotContent {
        let mut content = SnapshotContent {
            registers: vec![0],
            directories: vec![Vec::new()],
            range_files: vec![RangeFileContent {
                cells: Vec::new(),
                version: None,
            }],
            logs: vec![Vec::new()],
        };
        for &commit in commits {
            match commit {
                REGISTER_WRITE => content.registers[0] = commit,
                RANGE_WRITE => content.range_files[0].cells.push(commit),
                APPEND => content.logs[0].push(commit),
                _ => content.directories[0].push((0, commit)),
            }
        }
        content
    }

    fn check_snapshot(time: Range<Ns>, content: SnapshotContent) -> Result<(), String> {
        let write = Call::Write {
            value: REGISTER_WRITE,
        };
        let put = Call::Put { name: 0, ino: PUT };
        let range_write = RangeOperation {
            call: RangeCall::Commit(vec![CellEdit::Write {
                first: 0,
                values: vec![RANGE_WRITE],
            }]),
            called: 10 * RANGE_WRITE,
            returned: 10 * RANGE_WRITE + 5,
        };
        let log = LogHistory {
            appends: vec![LogAppend {
                ids: vec![APPEND],
                called: 10 * APPEND,
                returned: 10 * APPEND + 5,
            }],
            reads: vec![LogRead {
                ids: vec![APPEND],
                called: 1000,
            }],
        };
        let live = LiveHistories {
            operations: &[
                acknowledged(REGISTER_WRITE, Object::Register(0), write),
                acknowledged(PUT, Object::Directory(0), put),
            ],
            range_files: &[vec![range_write]],
            logs: &[log],
        };
        let snapshot = ObservedSnapshot {
            name: "snapshot".into(),
            called: time.start,
            returned: time.end,
            content,
        };
        check(&[snapshot], live)
    }

    #[test]
    fn snapshot_during_all_commits_must_contain_a_prefix_of_them() {
        for mask in 0..1_u32 << COMMITS.len() {
            let mut commits = COMMITS.to_vec();
            commits.retain(|commit| mask & (1 << (commit - 1)) != 0);
            let result = check_snapshot(0..100, content_with(&commits));
            assert_eq!(
                result.is_ok(),
                COMMITS.starts_with(&commits),
                "{commits:?}: {result:?}"
            );
        }
    }

    #[test]
    fn snapshot_between_commits_must_contain_exactly_the_earlier_ones() {
        for earlier in 0..=COMMITS.len() {
            let called = 10 * earlier as Ns + 6;
            for contained in 0..=COMMITS.len() {
                let result =
                    check_snapshot(called..called + 1, content_with(&COMMITS[..contained]));
                assert_eq!(
                    result.is_ok(),
                    contained == earlier,
                    "{contained} of {earlier} commits: {result:?}"
                );
            }
        }
    }

    #[test]
    fn content_that_no_client_wrote_is_rejected() {
        let mut content = content_with(&COMMITS);
        content.registers[0] = 99;
        assert!(check_snapshot(0..100, content).is_err());
    }
}
