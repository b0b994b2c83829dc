//! Backoffs after failed jobs, which keep the planners from retrying the same work at once. This
//! module reads no clock: the caller passes the time.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_proto::status::RpcError;
use dfs_types::{ChunkId, InodeId, NodeId};

use super::spec::CopySpec;
use crate::leader::settings::LeaderSettings;

/// Maximum number of copy backoffs. When the table is full, the backoff that expires first is
/// evicted.
const COPIES_MAX: usize = 16_384;
/// Maximum length of a stored error message, in characters.
const MESSAGE_CHARS_MAX: usize = 200;

/// A failure that delays copying a chunk from or to a node.
#[derive(Clone, Debug)]
pub(crate) struct CopyBackoff {
    pub(crate) chunk: ChunkId,
    pub(crate) node: NodeId,
    /// Whether the node was the source of the last failed job.
    pub(crate) was_source: bool,
    /// Number of consecutive failures.
    pub(crate) failures: u32,
    pub(crate) last_failure: Instant,
    pub(crate) until: Instant,
    /// Cause of the last failure.
    pub(crate) cause: RpcError,
}

/// The backoffs of copies by chunk and node, and of compactions by file.
#[derive(Debug)]
pub(crate) struct BackoffTable {
    copy_delay: Duration,
    copy_delay_max: Duration,
    file_delay: Duration,
    /// An entry outlives its backoff, so that the next failure can double the delay.
    copies: BTreeMap<(ChunkId, NodeId), CopyBackoff>,
    files: BTreeMap<InodeId, Instant>,
}

impl BackoffTable {
    pub(super) fn new(settings: &LeaderSettings) -> Self {
        Self {
            copy_delay: settings.repair.backoff,
            copy_delay_max: settings.repair.backoff_max,
            file_delay: settings.compaction.backoff,
            copies: BTreeMap::new(),
            files: BTreeMap::new(),
        }
    }

    /// Returns the recent failures of `node` for `chunk`, even if their backoff has expired.
    pub(crate) fn get(&self, chunk: ChunkId, node: NodeId) -> Option<&CopyBackoff> {
        self.copies.get(&(chunk, node))
    }

    /// Returns the backoff of `node` for `chunk` if it is in effect.
    pub(crate) fn active(
        &self,
        chunk: ChunkId,
        node: NodeId,
        now: Instant,
    ) -> Option<&CopyBackoff> {
        self.get(chunk, node).filter(|backoff| backoff.until > now)
    }

    /// Returns the latest failure to copy `chunk`.
    pub(crate) fn latest_of(&self, chunk: ChunkId) -> Option<&CopyBackoff> {
        // A failed job backs off both nodes. Report the target's entry: another source can be
        // chosen, so the target is what delays the repair.
        self.copies
            .range((chunk, NodeId(0))..=(chunk, NodeId(u32::MAX)))
            .map(|(_, backoff)| backoff)
            .max_by_key(|backoff| (backoff.last_failure, !backoff.was_source))
    }

    /// Returns the copy backoffs that are in effect, latest first.
    pub(crate) fn all_active(&self, now: Instant) -> Vec<&CopyBackoff> {
        let mut all: Vec<&CopyBackoff> = self.copies.values().collect();
        all.retain(|backoff| backoff.until > now);
        all.sort_by_key(|backoff| Reverse(backoff.last_failure));
        all
    }

    /// Returns whether a compaction of the file has failed recently.
    pub(crate) fn is_file_delayed(&self, ino: InodeId, now: Instant) -> bool {
        self.files.get(&ino).is_some_and(|until| *until > now)
    }

    pub(super) fn record_copy_success(&mut self, chunk: ChunkId, copy: &CopySpec) {
        self.copies.remove(&(chunk, copy.target));
    }

    /// Starts a backoff for the source and the target of a failed copy. The delay of a node doubles
    /// with each of its consecutive failures for this chunk, up to `copy_delay_max`.
    pub(super) fn record_copy_failure(
        &mut self,
        chunk: ChunkId,
        copy: &CopySpec,
        cause: &RpcError,
        now: Instant,
    ) {
        let message: String = cause.message.chars().take(MESSAGE_CHARS_MAX).collect();
        // In a rebuild, the writer may also be the target. Count the failure only once for that
        // node.
        let source = Some(copy.source).filter(|source| *source != copy.target);
        for node in std::iter::once(copy.target).chain(source) {
            let earlier = self.get(chunk, node).map_or(0, |backoff| backoff.failures);
            if self.copies.len() >= COPIES_MAX
                && let Some(first) = self.copies.values().min_by_key(|backoff| backoff.until)
            {
                self.copies.remove(&(first.chunk, first.node));
            }
            let delay = self.copy_delay.saturating_mul(1 << earlier.min(16));
            let backoff = CopyBackoff {
                chunk,
                node,
                was_source: node != copy.target,
                failures: earlier + 1,
                last_failure: now,
                until: now + delay.min(self.copy_delay_max),
                cause: RpcError::new(cause.code, &message),
            };
            self.copies.insert((chunk, node), backoff);
        }
    }

    pub(super) fn record_file_failure(&mut self, ino: InodeId, now: Instant) {
        self.files.insert(ino, now + self.file_delay);
    }

    /// Clears the copy backoffs of `chunks`, or of all chunks if the slice is empty. Returns the
    /// number cleared.
    pub(super) fn clear(&mut self, chunks: &[ChunkId]) -> usize {
        let before = self.copies.len();
        self.copies
            .retain(|(chunk, _), _| !chunks.is_empty() && !chunks.contains(chunk));
        before - self.copies.len()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.copies
            .retain(|_, backoff| backoff.until + self.copy_delay_max > now);
        self.files.retain(|_, until| *until > now);
    }
}
