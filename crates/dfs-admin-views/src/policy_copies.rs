//! Policy copies: the moved and cloned files whose data has yet to be rewritten under the policy of
//! their directory.
//!
//! A file that is moved or cloned into a directory with another policy keeps its chunks at first.
//! Compaction then copies the data into new chunks that have the replication factor, erasure coding
//! and storage class of that policy.

use dfs_proto::v1;
use serde::Serialize;

use crate::{format::pluralize, json::NameField};

/// The field `policy_copies` of `dfsctl status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct PolicyCopies {
    /// Whether there may be more files, because the leader has not examined all moved and cloned
    /// files yet.
    pub examining: bool,
    /// Whether some of the files that have not been examined may have less redundancy than their
    /// policy asks for.
    pub redundancy_unknown: bool,
    /// Number of files that wait for a copy.
    pub files: u64,
    /// Up to 100 subvolumes with files that wait for a copy, those with a problem first.
    pub directories: Vec<DirectoryCopies>,
}

/// The files of one subvolume that wait for a copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct DirectoryCopies {
    /// The root of the subvolume. `/` also stands for the files that are in no subvolume.
    #[serde(flatten)]
    pub path: NameField,
    /// Number of files.
    pub files: u64,
    /// The path of one of these files.
    pub example: NameField,
    /// Whether some of their data has less redundancy than the policy asks for.
    pub under_protected: bool,
    /// Why nothing is being copied; `null` if copies proceed.
    pub problem: Option<&'static str>,
    /// What an administrator can do.
    #[serde(skip)]
    pub next_step: &'static str,
}

impl PolicyCopies {
    /// Extracts the copies from the status of the cluster. A leader of release 0.3.0 reports none.
    #[must_use]
    pub fn new(status: &v1::ClusterStatusResponse) -> Self {
        let wire = status.policy_copies.clone().unwrap_or_default();
        Self {
            examining: wire.examining,
            redundancy_unknown: wire.redundancy_unknown,
            files: wire.files,
            directories: wire.directories.iter().map(DirectoryCopies::new).collect(),
        }
    }

    /// Returns whether some of these files may have less redundancy than their policy asks for.
    #[must_use]
    pub fn may_lack_redundancy(&self) -> bool {
        let protected = self.directories.iter().filter(|dir| !dir.under_protected);
        self.redundancy_unknown || protected.map(|dir| dir.files).sum::<u64>() < self.files
    }

    /// Describes what remains to be copied; `None` if nothing does.
    #[must_use]
    pub fn describe_pending(&self) -> Option<String> {
        let Some(first) = self.directories.first() else {
            let text = "moved and cloned files are being examined";
            return self.examining.then(|| text.to_owned());
        };
        Some(match self.files.saturating_sub(first.files) {
            0 => first.describe(),
            more => format!(
                "{}; {more} more must be rewritten elsewhere",
                first.describe()
            ),
        })
    }
}

impl DirectoryCopies {
    fn new(wire: &v1::DirectoryCopies) -> Self {
        let (problem, next_step) = match wire.obstacle() {
            v1::CopyObstacle::Unspecified => {
                (None, "wait for the copies with `dfsctl wait placed`")
            }
            v1::CopyObstacle::CompactionDisabled => (
                Some("compaction is disabled"),
                "restart the metadata nodes without `--compaction-rate 0`",
            ),
            v1::CopyObstacle::GcSuspended => (
                Some("garbage collection is suspended"),
                "resolve the other checks of `dfsctl status` first",
            ),
            v1::CopyObstacle::NoSpace => (
                Some("too few storage nodes have room"),
                "start or add storage nodes, or free space, for example with `dfsctl trash empty`",
            ),
            v1::CopyObstacle::SourceLost => (
                Some("some of the data has no live replica"),
                "bring the failed storage nodes back online, or restore or delete the files that `dfsctl fsck` lists",
            ),
            v1::CopyObstacle::Stalled => (
                Some("copies have been stuck for ten minutes"),
                "these copies wait while chunks are being repaired; see `dfsctl repair status`, and `dfsctl explain` for the file",
            ),
        };
        Self {
            path: NameField::path(&wire.path),
            files: wire.files,
            example: NameField::path(&wire.example_path),
            under_protected: wire.under_protected,
            problem,
            next_step,
        }
    }

    /// Describes the files, and what keeps them from being copied.
    #[must_use]
    pub fn describe(&self) -> String {
        let files = pluralize(self.files, "moved or cloned file");
        let reason = if self.under_protected {
            "higher redundancy"
        } else {
            "policy"
        };
        let problem = self.problem.map(|problem| format!(", but {problem}"));
        format!(
            "{files}, such as {}, must be rewritten to get the {reason} of {}{}",
            self.example,
            self.path,
            problem.unwrap_or_default()
        )
    }
}
