//! A worker's operation log: one JSON record per line. The file is outside of the cluster and
//! outlives the worker.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    ops::Range,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::history::{Call, Ns, Object, Operation, Outcome};

/// A line of the journal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JournalRecord {
    /// Invocation of an operation on a register file or a directory.
    Called {
        /// The object.
        object: Object,
        /// The operation.
        call: Call,
        /// Time of the call.
        at: Ns,
    },
    /// Completion of the most recently invoked operation.
    Returned {
        /// The outcome.
        answer: Outcome,
        /// Time of the response. For a read, the time at which the version to read was chosen.
        at: Ns,
    },
    /// New state of a tree.
    Tree {
        /// Number of the tree.
        number: u64,
        /// File with the checksums of its files.
        manifest: PathBuf,
        /// State of the tree.
        state: TreeState,
    },
    /// Result of one command of the directory tree, snapshot, quota, lifecycle or S3 workload.
    Step {
        /// Name of the command, such as `cp`.
        what: String,
        /// Whether the command succeeded.
        succeeded: bool,
    },
    /// A file of the shared directory workload was written and closed without an error.
    Closed {
        /// Number of the file, which determines its name and its content.
        id: u64,
        /// Size in bytes.
        length: usize,
    },
    /// A call of the shared directory workload failed.
    Failed(FailedCall),
    /// A guarantee was violated.
    Violation(String),
}

/// A call that returned an error.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailedCall {
    /// Name of the mount, such as `mnt-1`.
    pub mount: String,
    /// The call.
    pub call: FileCall,
    /// Name of the file or directory.
    pub name: String,
    /// The error.
    pub errno: i32,
    /// From the call to its return.
    pub period: Range<Ns>,
}

/// A call of the shared directory workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FileCall {
    /// Creates and opens a directory.
    Mkdir,
    /// Opens a directory.
    Open,
    /// Lists a directory.
    List,
    /// Moves a directory.
    Rename,
    /// Creates a file.
    Create,
    /// Writes to a file.
    Write,
    /// Closes a file after all writes have succeeded.
    Close,
    /// Removes a file.
    Unlink,
}

/// What is known about a tree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TreeState {
    /// Acknowledged and complete under this name.
    Complete(String),
    /// Acknowledged and complete under one of these names.
    Either(String, String),
    /// The tree at this path was removed, and the removal was acknowledged.
    Removed(String),
    /// Unknown, because a command failed midway.
    Unknown,
}

/// A journal open for writing.
#[derive(Debug)]
pub struct Journal {
    file: File,
}

impl Journal {
    /// Opens a journal to append lines.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(path: &Path) -> Result<Self> {
        let file = OpenOptions::new().create(true).append(true).open(path);
        Ok(Self {
            file: file.with_context(|| path.display().to_string())?,
        })
    }

    /// Appends a line.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn add(&mut self, line: &JournalRecord) -> io::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.file.write_all(&text)
    }

    /// Appends a violation with the current time.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn violation(&mut self, text: String) -> io::Result<()> {
        self.add(&JournalRecord::Violation(format!(
            "{text} (at {:.3} s)",
            now() as f64 / 1e9
        )))
    }
}

/// Current time in nanoseconds of the machine's monotonic clock, which all processes share.
#[must_use]
pub fn now() -> Ns {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call only fills the given structure.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    Ns::try_from(time.tv_sec).unwrap_or(0) * 1_000_000_000 + Ns::try_from(time.tv_nsec).unwrap_or(0)
}

/// Reads all lines of a journal. Ignores an incomplete last line.
///
/// # Errors
/// The file cannot be read, or contains an invalid line.
pub fn read(path: &Path) -> Result<Vec<JournalRecord>> {
    let text = fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let complete_lines = text.rfind('\n').map_or("", |end| &text[..end]);
    complete_lines
        .lines()
        .map(|line| {
            serde_json::from_str(line).with_context(|| format!("{}: {line}", path.display()))
        })
        .collect()
}

/// The operations of a journal. An operation without a `Returned` record has `Outcome::Unknown`.
#[must_use]
pub fn operations(client: &str, lines: &[JournalRecord]) -> Vec<Operation> {
    let mut operations: Vec<Operation> = Vec::new();
    for line in lines {
        match line {
            JournalRecord::Called { object, call, at } => operations.push(Operation {
                object: *object,
                call: call.clone(),
                called: *at,
                returned: Ns::MAX,
                outcome: Outcome::Unknown,
                client: client.to_owned(),
            }),
            JournalRecord::Returned { answer, at } => {
                if let Some(last) = operations.last_mut() {
                    last.returned = *at;
                    last.outcome = answer.clone();
                }
            }
            JournalRecord::Tree { .. }
            | JournalRecord::Step { .. }
            | JournalRecord::Closed { .. }
            | JournalRecord::Failed(_)
            | JournalRecord::Violation(_) => {}
        }
    }
    operations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_journal_yields_unknown_outcome() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("journal");
        let mut journal = Journal::open(&path)?;
        let object = Object::Directory(3);
        journal.add(&JournalRecord::Called {
            object,
            call: Call::Put { name: 1, ino: 7 },
            at: 10,
        })?;
        journal.add(&JournalRecord::Returned {
            answer: Outcome::Done,
            at: 20,
        })?;
        journal.add(&JournalRecord::Called {
            object,
            call: Call::Unlink { name: 1 },
            at: 30,
        })?;
        journal.file.write_all(b"{\"Returned\":{\"ans")?;
        let found = operations("w", &read(&path)?);
        assert_eq!(found.len(), 2);
        assert_eq!((found[0].returned, &found[0].outcome), (20, &Outcome::Done));
        assert_eq!(
            (found[1].called, &found[1].outcome),
            (30, &Outcome::Unknown)
        );
        Ok(())
    }
}
