//! Estimates the cost of applying a batch, as the number of extent and chunk records that it
//! modifies.
//!
//! Applying a batch blocks all reads. An expensive batch is therefore applied to a clone, and the
//! leader splits work that would be more expensive still.

use dfs_common::{
    InodeId,
    commit::{Edit, FileCommit},
};

use crate::{
    command::{Command, CommandBatch, FsOp},
    record::StorageNode,
    state::MetaState,
};

/// Counting the extents that a commit changes stops here, so that the estimate itself is cheap.
const COMMIT_COST_MAX: u64 = 1 << 16;

impl MetaState {
    /// Estimates how many extent and chunk records `batch` changes. Only commands that can change
    /// many are counted, each against the current state.
    #[must_use]
    pub fn apply_cost(&self, batch: &CommandBatch) -> u64 {
        batch
            .commands
            .iter()
            .map(|command| self.command_cost(command))
            .sum()
    }

    /// The cost of dropping a file from the trash or releasing it, in O(1).
    #[must_use]
    pub fn release_cost(&self, ino: InodeId) -> u64 {
        1 + self.extent_count(ino)
    }

    fn command_cost(&self, command: &Command) -> u64 {
        let step = self.limits.reclassify_step;
        match command {
            Command::SetNodeHealth { node: id, .. }
            | Command::DeregisterNode { node: id, .. }
            | Command::Administer { node: id, .. } => self.reclassify_cost(|node| node.id == *id),
            Command::RegisterNode {
                uuid,
                name,
                address,
                ..
            } => self.reclassify_cost(|node| {
                node.uuid == *uuid || node.name == *name || node.address == *address
            }),
            Command::Reclassify if self.is_reclassifying() => step as u64,
            Command::SetReplication { .. } => self.chunks.len().min(step) as u64,
            Command::ReleaseInodes { inodes } | Command::DropTrash { ids: inodes } => {
                inodes.iter().map(|ino| self.release_cost(*ino)).sum()
            }
            Command::Compact { sources, .. } => 1 + sources.len() as u64,
            Command::Mutate { op, .. } => self.op_cost(op),
            _ => 0,
        }
    }

    fn op_cost(&self, op: &FsOp) -> u64 {
        match op {
            FsOp::Unlink { parent, name }
            | FsOp::Rename {
                new_parent: parent,
                new_name: name,
                ..
            } => self
                .dentry(*parent, name)
                .map_or(0, |ino| self.extent_count(ino)),
            FsOp::Restore { id, .. } => self.extent_count(*id),
            FsOp::Commit { files } => files
                .iter()
                .fold(0, |cost, commit| self.add_commit_cost(cost, commit)),
            _ => 0,
        }
    }

    /// Returns `cost` plus the cost of `commit`.
    fn add_commit_cost(&self, mut cost: u64, commit: &FileCommit) -> u64 {
        let ino = commit.ino;
        cost += (commit.chunks.len() + commit.edits.len()) as u64;
        if commit.replace {
            cost += self.extent_count(ino);
        }
        for edit in &commit.edits {
            match *edit {
                Edit::Append(_) | Edit::Extend { .. } => {}
                Edit::Write(extent) => {
                    cost = self.add_range_cost(cost, ino, extent.offset, extent.data.length.into());
                }
                Edit::Truncate { size } => cost = self.add_range_cost(cost, ino, size, u64::MAX),
                Edit::PunchHole { offset, length } => {
                    cost = self.add_range_cost(cost, ino, offset, length);
                }
                Edit::Copy {
                    source,
                    source_offset,
                    offset,
                    length,
                } => {
                    let size = self.file(source).map_or(length, |content| content.size);
                    let length = length.min(size.saturating_sub(source_offset));
                    cost = self.add_range_cost(cost, source, source_offset, length);
                    cost = self.add_range_cost(cost, ino, offset, length);
                }
            }
        }
        cost
    }

    /// Returns `cost` plus the number of extents in a range of a file.
    fn add_range_cost(&self, cost: u64, ino: InodeId, offset: u64, length: u64) -> u64 {
        let Ok(content) = self.file(ino) else {
            return cost;
        };
        let extents = content
            .extents
            .overlapping(offset, offset.saturating_add(length));
        let limit = COMMIT_COST_MAX.saturating_sub(cost) as usize;
        cost + extents.take(limit).count() as u64
    }

    /// The cost of the first reclassification step of the nodes that a command changes.
    fn reclassify_cost(&self, is_changed: impl Fn(&StorageNode) -> bool) -> u64 {
        self.nodes()
            .filter(|node| is_changed(node))
            .map(|node| node.chunk_count.min(self.limits.reclassify_step as u64))
            .sum()
    }
}
