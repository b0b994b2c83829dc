//! Finds out whether a queue of cloned files has data with less redundancy than its policy asks for. Pure.
//!
//! The survey reads a queue only as fast as its files are copied, so thousands of copies to another class could
//! hide such a file from the health checks for hours. The audit therefore reads ahead. It stops at the first
//! extent that lacks redundancy, until that has been copied, so it reads each entry once and holds one file.

use dfs_fsm::{ClonedFile, LinkState, MetaState, PolicyFit};
use dfs_types::{InodeId, SubvolumeId};

/// What is known about the redundancy of the files in a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum AuditVerdict {
    /// Some entries have not been read.
    #[default]
    Unknown,
    /// This file has less redundancy than its policy asks for.
    UnderProtected(InodeId),
    Protected,
}

/// The position of the audit in one queue.
#[derive(Default)]
pub(super) struct RedundancyAudit {
    /// The sequence number of the last entry that is done.
    cursor: u64,
    /// An entry that is done up to an offset.
    partial: Option<(ClonedFile, u64)>,
    verdict: AuditVerdict,
}

impl RedundancyAudit {
    pub(super) fn verdict(&self) -> AuditVerdict {
        self.verdict
    }

    /// Notes the new entries of the queue `id`, if it has any.
    pub(super) fn wake(&mut self, id: SubvolumeId, metadata: &MetaState) {
        let view = metadata.chunks().cloned_files();
        if self.verdict == AuditVerdict::Protected && view.next_in(id, self.cursor).is_some() {
            self.verdict = AuditVerdict::Unknown;
        }
    }

    /// Accepts all entries up to `sequence` unread, because no shared chunk is weaker than their policy.
    pub(super) fn skip_to(&mut self, sequence: u64) {
        *self = Self {
            cursor: sequence,
            partial: None,
            verdict: AuditVerdict::Protected,
        };
    }

    /// Reads up to `budget` files and extents of the queue `id`.
    pub(super) fn advance(&mut self, id: SubvolumeId, metadata: &MetaState, mut budget: usize) {
        let view = metadata.chunks().cloned_files();
        self.verdict = AuditVerdict::Unknown;
        while let Some(file) = view.next_in(id, self.cursor) {
            if budget == 0 {
                return;
            }
            budget -= 1;
            if let Some(subvolume) = view.target_of(file.ino) {
                let partial = self.partial.filter(|(partial, _)| *partial == file);
                let offset = partial.map_or(0, |(_, offset)| offset);
                for (extent, fit) in view.fits(file.ino, subvolume, offset) {
                    if fit == PolicyFit::Weaker {
                        self.verdict = AuditVerdict::UnderProtected(file.ino);
                        return;
                    }
                    self.partial = Some((file, extent.end()));
                    if budget == 0 {
                        return;
                    }
                    budget -= 1;
                }
            } else if metadata.namespace().link_state(file.ino) == Some(LinkState::Linked) {
                // Its chunks are being assigned to a subvolume.
                return;
            }
            self.cursor = file.sequence;
        }
        self.verdict = AuditVerdict::Protected;
    }
}
