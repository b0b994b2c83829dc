//! Space that no file uses but that is not free yet, and why: `space_held` of `dfsctl status --json`.

use dfs_proto::v1;
use serde::Serialize;

use crate::text::{bytes, counted};

/// Smaller amounts are not shown, because the reports of the nodes are seconds older than the metadata.
const UNLISTED_BYTES_MIN: u64 = 8 << 20;

/// Why space is still held.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct SpaceHeld {
    /// Chunks that only the trash references.
    pub trash: Held,
    /// How long the trash keeps content, in milliseconds.
    pub trash_retention_ms: u64,
    /// Versions that the current leader dropped from the trash early because space was short.
    pub trash_given_up: u64,
    /// Chunks in the trash with fewer live copies than wanted, including those without any.
    pub trash_short_of_copies: u64,
    /// Chunks of removed and replaced content that wait for the end of the grace time or for readers.
    pub garbage: Held,
    /// The part of the garbage that is past its grace time but still open in clients.
    pub pinned: Pinned,
    /// Copies that their nodes still have to delete.
    pub doomed: Vec<Doomed>,
    /// Copies that no file references. They are looked up again until their grace time ends.
    pub unknown_copies: u64,
    /// Bytes on storage nodes that belong to no file and to none of the figures above: uploads in progress, and data
    /// left by writers that died.
    pub unlisted_bytes: u64,
}

/// Space held for one reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Held {
    /// Number of versions.
    pub versions: u64,
    /// Chunks that nothing else references.
    pub chunks: u64,
    /// Bytes of these chunks, one copy counted.
    pub bytes: u64,
    /// Number of copies of these chunks.
    pub copies: u64,
    /// Bytes of all copies.
    pub copy_bytes: u64,
}

/// Versions kept because clients have them open.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Pinned {
    /// Number of versions.
    pub versions: u64,
    /// Bytes of these versions.
    pub bytes: u64,
    /// When the oldest of them was removed or replaced, in nanoseconds since the Unix epoch.
    pub oldest_ns: i64,
    /// A session that has the oldest version open; 0 if there is none.
    pub session: u64,
    /// How that client identified itself: host, process, mount point.
    pub client: String,
}

/// Doomed copies of one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Doomed {
    /// Name of the node.
    pub node: String,
    /// State of the node. A dead node deletes nothing until it returns.
    pub state: String,
    /// Number of copies.
    pub copies: u64,
    /// Bytes of these copies, as far as known.
    pub bytes: u64,
}

impl From<v1::HeldFigure> for Held {
    fn from(wire: v1::HeldFigure) -> Self {
        let v1::HeldFigure {
            versions,
            chunks,
            bytes,
            copies,
            copy_bytes,
        } = wire;
        Self {
            versions,
            chunks,
            bytes,
            copies,
            copy_bytes,
        }
    }
}

impl From<v1::SpaceHeld> for SpaceHeld {
    fn from(wire: v1::SpaceHeld) -> Self {
        let short = wire.trash_chunks.unwrap_or_default();
        let pinned = wire.pinned.unwrap_or_default();
        let doomed = wire.doomed.into_iter().map(|on| Doomed {
            state: dfs_proto::convert::state(on.state)
                .map_or_else(|_| "unknown".into(), |state| state.to_string()),
            node: on.node,
            copies: on.copies,
            bytes: on.bytes,
        });
        Self {
            trash: wire.trash.unwrap_or_default().into(),
            trash_retention_ms: wire.trash_retention_ms,
            trash_given_up: wire.trash_given_up,
            trash_short_of_copies: short.under_replicated + short.missing,
            garbage: wire.garbage.unwrap_or_default().into(),
            pinned: Pinned {
                versions: pinned.versions,
                bytes: pinned.bytes,
                oldest_ns: pinned.oldest_ns,
                session: pinned.session_id,
                client: pinned.client,
            },
            doomed: doomed.collect(),
            unknown_copies: wire.unknown_copies,
            unlisted_bytes: wire.unlisted_bytes,
        }
    }
}

impl SpaceHeld {
    /// Describes what writers have stored but not published; `None` if it is negligible.
    pub(super) fn unlisted_words(&self) -> Option<String> {
        (self.unlisted_bytes >= UNLISTED_BYTES_MIN).then(|| {
            format!(
                "{} on storage nodes that belong to no file: uploads in progress, and leftovers of dead writers, which are \
                 deleted after a grace time",
                bytes(self.unlisted_bytes)
            )
        })
    }

    /// Describes the content of the trash.
    pub(super) fn trash_words(&self) -> String {
        let mut words = format!(
            "{} in {}",
            bytes(self.trash.bytes),
            counted(self.trash.versions, "version")
        );
        if self.trash_short_of_copies > 0 {
            words += &format!(
                ", {} short of copies",
                counted(self.trash_short_of_copies, "chunk")
            );
        }
        if self.trash_given_up > 0 {
            words += &format!(", {} deleted early to free space", self.trash_given_up);
        }
        words
    }
}
