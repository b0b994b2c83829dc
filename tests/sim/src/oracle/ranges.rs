//! Files that several mounts overwrite, truncate and clone in ranges (F2, F4).
//!
//! Such a file is an array of cells, and every write stores a unique value in each cell. The
//! history must be linearizable with each commit as one step that changes only its own cells and
//! increments the data version. Compaction is not part of the model, so it must be invisible.
//!
//! The search is that of [`dfs_test_model::history`]. The data versions that reads return prune it.

use std::{collections::BTreeSet, ops::Range};

use super::{pattern, pattern_id};
use crate::world::Ns;

/// Size of a cell in bytes. Cells straddle checksum blocks and compaction windows.
pub(crate) const CELL_BYTES: usize = 6000;
/// Maximum number of cells in a file.
pub(crate) const CELLS: usize = 12;
/// The value of a cell that reads as zeros.
pub(crate) const HOLE: u64 = 0;
/// The data version of a new file.
const FIRST_VERSION: u64 = 1;
/// Number of states after which the search is aborted.
const VISITED_STATES_MAX: usize = 300_000;

/// One change within a commit. Positions are cell indexes.
#[derive(Clone, Debug)]
pub(crate) enum CellEdit {
    /// Written or cloned cells.
    Write {
        first: usize,
        values: Vec<u64>,
    },
    Truncate(usize),
    PunchHole(Range<usize>),
}

#[derive(Clone, Debug)]
pub(crate) enum RangeCall {
    Commit(Vec<CellEdit>),
    /// A truncate or a hole. It is a commit of its own, which follows the commit at the position
    /// `after` of the history.
    LayoutChange {
        edit: CellEdit,
        after: usize,
    },
    /// A read, or a clone of the whole file, whose data version is not known.
    Read {
        cells: Vec<u64>,
        version: Option<u64>,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct RangeOperation {
    pub(crate) call: RangeCall,
    pub(crate) called: Ns,
    pub(crate) returned: Ns,
}

pub(crate) fn encode(values: &[u64]) -> Vec<u8> {
    let cells = values.iter().map(|value| match *value {
        HOLE => vec![0; CELL_BYTES],
        value => pattern(value, CELL_BYTES),
    });
    cells.collect::<Vec<_>>().concat()
}

/// Returns the values of the cells, or a description of the first invalid one.
pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<u64>, String> {
    let cells = bytes.chunks(CELL_BYTES).enumerate();
    cells
        .map(|(index, cell)| {
            pattern_id(cell)
                .filter(|value| encode(&[*value]) == cell)
                .ok_or_else(|| format!("cell {index} has bytes that no client wrote"))
        })
        .collect()
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct FileModel {
    version: u64,
    cells: Vec<u64>,
}

impl FileModel {
    /// The file after `call`; `None` if the call's result contradicts the file.
    fn after(&self, call: &RangeCall) -> Option<Self> {
        let mut next = self.clone();
        match call {
            RangeCall::Commit(edits) => {
                edits.iter().for_each(|edit| next.edit(edit));
                next.version += 1;
                Some(next)
            }
            RangeCall::LayoutChange { edit, .. } => {
                next.edit(edit);
                next.version += 1;
                Some(next)
            }
            RangeCall::Read { cells, version } => {
                let has_version = version.is_none_or(|version| version == self.version);
                (has_version && *cells == self.cells).then_some(next)
            }
        }
    }

    fn edit(&mut self, edit: &CellEdit) {
        match edit {
            CellEdit::Write { first, values } => {
                let end = first + values.len();
                self.cells.resize(self.cells.len().max(end), HOLE);
                self.cells[*first..end].copy_from_slice(values);
            }
            CellEdit::Truncate(length) => self.cells.resize(*length, HOLE),
            CellEdit::PunchHole(range) => {
                let cells = self.cells.iter_mut().take(range.end).skip(range.start);
                cells.for_each(|cell| *cell = HOLE);
            }
        }
    }
}

/// Searches for an order of the operations on a new file that explains every read.
pub(crate) fn check(history: &[RangeOperation]) -> Result<(), String> {
    let mut order: Vec<usize> = (0..history.len()).collect();
    // The stack reverses the order, so failed commits are tried last.
    order.sort_by_key(|index| std::cmp::Reverse(history[*index].returned));
    let empty = FileModel {
        version: FIRST_VERSION,
        cells: Vec::new(),
    };
    let mut stack = vec![(order, empty)];
    let mut visited = BTreeSet::new();
    let mut furthest = (0, String::new());
    while let Some((pending, file)) = stack.pop() {
        let Some(urgent) = pending.last().map(|index| &history[*index]) else {
            return Ok(());
        };
        if urgent.returned == Ns::MAX {
            return Ok(());
        }
        let has_skipped_read = pending.iter().any(|index| {
            matches!(history[*index].call,
                RangeCall::Read { version: Some(version), .. } if version < file.version)
        });
        if has_skipped_read || !visited.insert((pending.clone(), file.clone())) {
            continue;
        }
        if visited.len() > VISITED_STATES_MAX {
            return Err(format!("the search was aborted; so far {}", furthest.1));
        }
        if urgent.returned > furthest.0 {
            let description = format!("no order leads from {file:?} to {urgent:?}");
            furthest = (urgent.returned, description);
        }
        for (position, index) in pending.iter().enumerate() {
            let operation = &history[*index];
            let is_early = matches!(&operation.call,
                RangeCall::LayoutChange { after, .. } if pending.contains(after));
            if operation.called <= urgent.returned
                && !is_early
                && let Some(next) = file.after(&operation.call)
            {
                let mut rest = pending.clone();
                rest.remove(position);
                stack.push((rest, next));
            }
        }
    }
    Err(furthest.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(time: Range<Ns>, first: usize, values: &[u64]) -> RangeOperation {
        let values = values.to_vec();
        RangeOperation {
            call: RangeCall::Commit(vec![CellEdit::Write { first, values }]),
            called: time.start,
            returned: time.end,
        }
    }

    fn read(time: Ns, version: u64, cells: &[u64]) -> RangeOperation {
        RangeOperation {
            call: RangeCall::Read {
                cells: cells.to_vec(),
                version: Some(version),
            },
            called: time,
            returned: time + 1,
        }
    }

    #[test]
    fn overlapping_commits_are_atomic_and_merge() {
        let result = |cells: &[u64]| {
            let first = write(0..5, 0, &[1, 2, 3]);
            check(&[first, write(0..5, 1, &[4, 5, 6]), read(6, 3, cells)])
        };
        assert_eq!(result(&[1, 4, 5, 6]), Ok(()));
        assert_eq!(result(&[1, 2, 3, 6]), Ok(()));
        assert!(result(&[1, 2, 5, 6]).is_err());
        assert!(result(&[HOLE, 4, 5, 6]).is_err());
    }

    #[test]
    fn failed_commit_takes_effect_at_most_once() {
        let result = |last| check(&[write(0..Ns::MAX, 0, &[1]), write(1..2, 0, &[2]), last]);
        assert_eq!(result(read(3, 2, &[2])), Ok(()));
        assert_eq!(result(read(3, 3, &[1])), Ok(()));
        assert!(result(read(3, 4, &[1])).is_err());
    }

    #[test]
    fn truncate_follows_the_commit_of_earlier_writes() {
        let truncate = RangeOperation {
            call: RangeCall::LayoutChange {
                edit: CellEdit::Truncate(1),
                after: 0,
            },
            called: 0,
            returned: 5,
        };
        let result = |last| check(&[write(0..5, 0, &[1, 2]), truncate.clone(), last]);
        assert_eq!(result(read(3, 2, &[1, 2])), Ok(()));
        assert_eq!(result(read(6, 3, &[1])), Ok(()));
        assert!(result(read(6, 3, &[1, 2])).is_err());
    }

    #[test]
    fn damaged_cell_is_rejected() {
        let mut bytes = encode(&[7, HOLE]);
        assert_eq!(decode(&bytes), Ok(vec![7, HOLE]));
        assert!(decode(&bytes[..CELL_BYTES + 8]).is_err());
        bytes[100] ^= 1;
        assert!(decode(&bytes).is_err());
    }
}
