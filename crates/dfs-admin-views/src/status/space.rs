//! Space that no file uses but that is not free yet: `reclaimable` in `dfsctl status --json`.

use dfs_proto::v1;
use serde::Serialize;

use crate::format::{bytes, pluralize};

/// Minimum amount of uncommitted data to show. Smaller amounts are noise, because the usage reports
/// of the nodes lag the metadata by seconds.
const UNCOMMITTED_BYTES_MIN: u64 = 8 << 20;

/// Reclaimable space, by cause.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ReclaimableSpace {
    /// Chunks that snapshots reference, but no file with a name. `files` is 0.
    pub snapshots: v1::SpaceUsage,
    /// Chunks that only metadata backups hold. `files` is 0.
    pub backups: v1::SpaceUsage,
    /// Chunks that only the trash references.
    pub trash: v1::SpaceUsage,
    /// How long the trash keeps content, in milliseconds.
    pub trash_retention_ms: u64,
    /// Files that the current leader evicted from the trash early to free space.
    pub trash_evicted: u64,
    /// Under-replicated or missing chunks in the trash.
    pub trash_under_replicated: u64,
    /// Chunks of removed and replaced content that wait for the grace period to end or for clients
    /// to close it.
    pub garbage: v1::SpaceUsage,
    /// Garbage that is past its grace period but still open in clients.
    pub pinned: PinnedFiles,
    /// Replicas that storage nodes have yet to delete.
    pub pending_deletes: Vec<PendingDeletes>,
    /// Replicas of orphan chunks. They are rechecked until their grace period ends.
    pub orphan_replicas: u64,
    /// Bytes on storage nodes that belong to no file and to none of the categories above: uploads
    /// in progress, and data left by crashed writers.
    pub uncommitted_bytes: u64,
}

/// Unlinked files kept because clients have them open.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PinnedFiles {
    /// Number of files.
    pub files: u64,
    /// Bytes of these files.
    pub bytes: u64,
    /// When the oldest of them was removed or replaced, in nanoseconds since the Unix epoch.
    pub oldest_ns: i64,
    /// A session that has the oldest file open; 0 if there is none.
    pub session: u64,
    /// How that client identified itself: host, process, mount point.
    pub client: String,
}

/// Pending deletes of one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct PendingDeletes {
    /// Name of the node.
    pub node: String,
    /// State of the node. A dead node deletes nothing until it returns.
    pub state: String,
    /// Number of replicas.
    pub replicas: u64,
    /// Size of these replicas in bytes, where known.
    pub bytes: u64,
}

impl From<v1::ReclaimableSpace> for ReclaimableSpace {
    fn from(wire: v1::ReclaimableSpace) -> Self {
        let trash_chunks = wire.trash_chunks.unwrap_or_default();
        let pinned = wire.pinned.unwrap_or_default();
        let pending_deletes = wire
            .pending_deletes
            .into_iter()
            .map(|deletes| PendingDeletes {
                state: dfs_proto::convert::state(deletes.state)
                    .map_or_else(|_| "unknown".into(), |state| state.to_string()),
                node: deletes.node,
                replicas: deletes.replicas,
                bytes: deletes.bytes,
            });
        Self {
            snapshots: wire.snapshots.unwrap_or_default(),
            backups: wire.backups.unwrap_or_default(),
            trash: wire.trash.unwrap_or_default(),
            trash_retention_ms: wire.trash_retention_ms,
            trash_evicted: wire.trash_evicted,
            trash_under_replicated: trash_chunks.under_replicated + trash_chunks.missing,
            garbage: wire.garbage.unwrap_or_default(),
            pinned: PinnedFiles {
                files: pinned.files,
                bytes: pinned.bytes,
                oldest_ns: pinned.oldest_ns,
                session: pinned.session_id,
                client: pinned.client,
            },
            pending_deletes: pending_deletes.collect(),
            orphan_replicas: wire.orphan_replicas,
            uncommitted_bytes: wire.untracked_bytes,
        }
    }
}

impl ReclaimableSpace {
    /// Describes data that writers have stored but not committed; `None` if it is negligible.
    pub(super) fn describe_uncommitted(&self) -> Option<String> {
        (self.uncommitted_bytes >= UNCOMMITTED_BYTES_MIN).then(|| {
            format!(
                "{} on storage nodes belongs to no file (uploads in progress, unused space in \
                 segments, or data of crashed writers that is deleted after the grace period)",
                bytes(self.uncommitted_bytes)
            )
        })
    }

    /// Describes the data that is kept only for snapshots; `None` if there is none.
    pub(super) fn describe_snapshots(&self) -> Option<String> {
        (self.snapshots.chunks > 0).then(|| {
            format!(
                "{} in {} that no current file uses",
                bytes(self.snapshots.bytes),
                pluralize(self.snapshots.chunks, "chunk")
            )
        })
    }

    /// Describes the content of the trash.
    pub(super) fn describe_trash(&self) -> String {
        let mut description = format!(
            "{} in {}",
            bytes(self.trash.bytes),
            pluralize(self.trash.files, "file")
        );
        if self.trash_under_replicated > 0 {
            description += &format!(
                ", {} under-replicated",
                pluralize(self.trash_under_replicated, "chunk")
            );
        }
        if self.trash_evicted > 0 {
            description += &format!(", {} evicted early to free space", self.trash_evicted);
        }
        description
    }
}
