//! The records that the state consists of.

use std::{collections::BTreeMap, sync::Arc};

use dfs_common::{
    ChunkId, FileId, FileKind, InodeId, NodeId, SessionId, Uuid,
    node::{NodeLiveness, NodeState},
};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::{
    command::Outcome,
    holders::Holders,
    name::{Entry, Name},
    risk::Figure,
    slots::Slots,
    version::VersionState,
};

/// An inode or version in a map. Can be shared with a snapshot that is being written, and costs only one word of
/// overhead.
pub(super) type Shared<T> = triomphe::Arc<T>;

/// Extended attributes of an inode; `None` if it has none, which is the usual case.
pub(super) type Xattrs = Option<Arc<BTreeMap<Vec<u8>, Vec<u8>>>>;

/// The kind of an inode, with the data that only this kind has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Body {
    /// Regular file; no version before its first publication.
    File { version: Option<FileId> },
    /// Directory. The root is its own parent.
    Directory { parent: InodeId, subdirs: u32 },
    /// Symbolic link.
    Symlink { target: Arc<[u8]> },
    /// Pipe, socket or device node.
    Special { kind: FileKind, rdev: u32 },
}

/// An inode. `names` counts dentries, or reservations while it is unpublished; 0 means that it is unlinked, but still
/// being written.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Inode {
    pub(super) body: Body,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) names: u32,
    pub(super) atime_ns: i64,
    pub(super) mtime_ns: i64,
    pub(super) ctime_ns: i64,
    pub(super) generation: u64,
    pub(super) xattrs: Xattrs,
    /// Index: its published name if it has exactly one.
    #[serde(skip)]
    pub(super) place: Option<Entry>,
}

/// An inode that only its own session sees, because it has not been published yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Unpublished {
    pub(super) session: SessionId,
    /// Reserved names in the order of their creation; empty if all were unlinked or taken away.
    pub(super) names: Vec<Reserved>,
}

/// A name of an unpublished inode.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Reserved {
    pub(super) parent: InodeId,
    pub(super) name: Name,
    /// The published inode that the session has replaced by a rename to this name. Others see it until the new file is
    /// published, but it also goes when the session removes the name or moves it away.
    pub(super) replaces: Option<InodeId>,
}

impl Reserved {
    pub(super) fn is_at(&self, parent: InodeId, name: &[u8]) -> bool {
        (self.parent, self.name.as_slice()) == (parent, name)
    }
}

/// Content of a file, immutable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Version {
    /// Inode it was published for.
    pub(super) ino: InodeId,
    pub(super) size: u64,
    pub(super) chunk_size: u32,
    /// When it became current, seconds since the Unix epoch.
    pub(super) published_s: u32,
    /// The chunk of each slot.
    pub(super) chunks: Slots,
}

/// Why content is in the trash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reason {
    /// Its last name was removed.
    Removed,
    /// Its name was given to another file, or it was overwritten.
    Replaced,
}

/// The last location of content that lost its name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) parent: InodeId,
    pub(super) path: Arc<[u8]>,
    pub(super) reason: Reason,
}

/// An entry of the trash, with everything that is needed to restore the version as a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Trashed {
    /// Inode it was published for.
    pub ino: InodeId,
    /// Directory it was in.
    pub parent: InodeId,
    /// Path it had there.
    pub path: Arc<[u8]>,
    /// Why it is in the trash.
    pub reason: Reason,
    /// When it entered the trash, in nanoseconds.
    pub at_ns: i64,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Last access, nanoseconds.
    pub atime_ns: i64,
    /// Last modification, nanoseconds.
    pub mtime_ns: i64,
    /// Last change of the inode, nanoseconds.
    pub ctime_ns: i64,
    /// Extended attributes.
    pub(super) xattrs: Xattrs,
}

/// Copies that their nodes still have to delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DoomedOn {
    /// Number of copies.
    pub copies: u64,
    /// Their bytes, as far as they are known. The length of a chunk that was never recorded is not.
    pub bytes: u64,
}

/// A version that is being written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pending {
    /// Session of the writer.
    pub session: SessionId,
    /// The file that is being written.
    pub ino: InodeId,
    /// Chunk size in bytes.
    pub chunk_size: u32,
    /// How often it was published.
    pub publications: u64,
    /// When it was opened, nanoseconds.
    pub opened_ns: i64,
    /// Chunks that primaries reported for it, but that no publication of it has listed yet. Each of them has a
    /// reference because of this.
    pub(super) held: OrdSet<ChunkId>,
}

impl Pending {
    /// Number of chunks that were reported for it, but that no publication of it has listed yet.
    #[must_use]
    pub fn held_count(&self) -> u64 {
        self.held.len() as u64
    }
}

/// A referenced chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// Length in bytes.
    pub length: u32,
    /// SHA-256 of the bytes.
    pub sha256: [u8; 32],
    /// All nodes that hold it, whatever their state, in ascending order.
    pub replicas: Holders,
    /// Number of live copies.
    pub(super) live: u16,
    /// Number of live copies on draining nodes.
    pub(super) leaving: u16,
    /// Slots of current versions that list it. Versions share pages of slots, which count once: see `slots`.
    pub(super) published: u32,
    /// Slots of versions in the trash that list it.
    pub(super) trashed: u32,
    /// Slots of garbage versions that list it.
    pub(super) garbage: u32,
    /// Pending versions that hold it.
    pub(super) held: u32,
}

impl Chunk {
    /// Number of live copies.
    #[must_use]
    pub fn live(&self) -> u32 {
        self.live.into()
    }

    /// Number of live copies, not counting those on draining nodes. This is compared with the wanted number.
    #[must_use]
    pub fn counted(&self) -> u32 {
        self.live.saturating_sub(self.leaving).into()
    }

    /// Adds (`more`) or removes a copy that counts like this.
    pub(super) fn count_copy(&mut self, share: Share, more: bool) {
        let change = |figure: &mut u16| {
            *figure = if more {
                figure.saturating_add(1)
            } else {
                figure.saturating_sub(1)
            }
        };
        match share {
            Share::Lost => {}
            Share::Counted => change(&mut self.live),
            Share::Leaving => {
                change(&mut self.live);
                change(&mut self.leaving);
            }
        }
    }

    /// Number of all references.
    #[must_use]
    pub fn refs(&self) -> u64 {
        u64::from(self.published)
            + u64::from(self.trashed)
            + u64::from(self.garbage)
            + u64::from(self.held)
    }

    /// Whether a published version lists it, even if that version is in the trash or garbage now. If so, a writer was
    /// told that the chunk is safe, and it must have all its copies: programs may have garbage open for weeks.
    #[must_use]
    pub fn is_acknowledged(&self) -> bool {
        self.refs() > u64::from(self.held)
    }

    /// The number of slots that list it in versions of this state.
    pub(super) fn slots_mut(&mut self, version_state: VersionState) -> &mut u32 {
        match version_state {
            VersionState::Current => &mut self.published,
            VersionState::Trashed => &mut self.trashed,
            VersionState::Garbage => &mut self.garbage,
        }
    }

    /// Whether a current version lists it.
    #[must_use]
    pub fn is_published(&self) -> bool {
        self.published > 0
    }

    /// Whether it is kept only for the trash.
    #[must_use]
    pub fn is_trash(&self) -> bool {
        self.published == 0 && self.held == 0 && self.trashed > 0
    }

    /// Whether only garbage lists it.
    #[must_use]
    pub fn is_garbage(&self) -> bool {
        self.published == 0 && self.held == 0 && self.trashed == 0 && self.garbage > 0
    }
}

/// A storage node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Its number.
    pub id: NodeId,
    /// Its identity, stored in its data directory.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// `host:port` of its listener.
    pub address: String,
    /// Failure domain; may be empty.
    pub rack: String,
    /// Bytes it may use, as reported when it registered.
    pub capacity_bytes: u64,
    /// Random number that identifies the run of its process.
    pub incarnation: u64,
    /// Its health according to the failure detector.
    pub health: NodeLiveness,
    /// When [`Node::state`] last changed, in nanoseconds.
    pub since_ns: i64,
    /// Referenced chunks that it holds according to the records.
    pub chunk_count: u64,
    /// Bytes of these.
    pub chunk_bytes: u64,
    /// What an administrator has decided. In a snapshot, this is a separate record, unless it is [`Admin::InService`].
    #[serde(skip)]
    pub admin: Admin,
}

/// What an administrator has decided about a storage node, independently of its health.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Admin {
    /// It is fully in use.
    #[default]
    InService,
    /// It gets no new chunks. Its copies can still be read, and its chunks are copied to other nodes.
    Draining,
    /// Like [`Admin::Draining`], but the drain is complete: no chunk depended on the node at that time.
    Drained,
    /// It gets no new chunks, and may be silent until the given time.
    Maintenance {
        /// The leader's clock, nanoseconds since the Unix epoch.
        until_ns: i64,
    },
    /// It was removed for good. Its record stays, so that its data directory cannot be used again.
    Decommissioned,
}

/// How the copies on a node count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Share {
    /// Not at all, until it returns.
    Lost,
    /// They keep their chunks alive, but do not count towards the wanted number.
    Leaving,
    /// Fully.
    Counted,
}

impl Node {
    /// Health and admin state combined.
    #[must_use]
    pub fn state(&self) -> NodeState {
        match (self.admin, self.health) {
            (Admin::Decommissioned, _) => NodeState::Decommissioned,
            (_, NodeLiveness::Dead) => NodeState::Dead,
            (_, NodeLiveness::Suspect) => NodeState::Suspect,
            (Admin::Draining | Admin::Drained, NodeLiveness::Alive) => NodeState::Draining,
            (Admin::Maintenance { .. }, NodeLiveness::Alive) => NodeState::Maintenance,
            (Admin::InService, NodeLiveness::Alive) => NodeState::Alive,
        }
    }

    /// How its copies should count. Copies on a draining node are as safe as others until they have been replaced.
    #[must_use]
    pub fn share(&self) -> Share {
        match (self.admin, self.health) {
            (Admin::Decommissioned, _) | (_, NodeLiveness::Dead) => Share::Lost,
            (Admin::Draining | Admin::Drained, NodeLiveness::Alive | NodeLiveness::Suspect) => Share::Leaving,
            (Admin::InService | Admin::Maintenance { .. }, NodeLiveness::Alive | NodeLiveness::Suspect) => {
                Share::Counted
            }
        }
    }

    /// Whether it is draining or drained.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        matches!(self.admin, Admin::Draining | Admin::Drained)
    }

    /// Whether it belongs to the cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.admin != Admin::Decommissioned
    }

    /// Whether it may be silent at this time.
    #[must_use]
    pub fn is_excused(&self, now_ns: i64) -> bool {
        matches!(self.admin, Admin::Maintenance { until_ns } if now_ns < until_ns)
    }
}

/// A client process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    /// Its number.
    pub id: SessionId,
    /// Random id generated by the client.
    pub client_id: Uuid,
    /// Host, pid, mount point.
    pub description: String,
    /// When it was opened, nanoseconds.
    pub opened_ns: i64,
    /// The client has received the answers up to this sequence number and will not repeat them.
    pub acked: u64,
    /// Outcomes above `acked`.
    pub(super) outcomes: OrdMap<u64, Arc<Outcome>>,
}

impl Session {
    /// Whether the outcome of this operation is stored, so that a repetition returns it.
    #[must_use]
    pub fn has_outcome(&self, seq: u64) -> bool {
        self.outcomes.contains_key(&seq)
    }
}

/// Figures that are updated with every change instead of being counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counters {
    /// Inodes, unpublished ones included.
    pub inodes: u64,
    /// Sessions.
    pub sessions: u64,
    /// Versions that are being written.
    pub pending: u64,
    /// Versions, including those in the trash and garbage.
    pub versions: u64,
    /// Versions in the trash.
    pub trash_versions: u64,
    /// Chunks that are kept only for the trash.
    pub trash_chunks: u64,
    /// Bytes of these, counting one copy.
    pub trash_bytes: u64,
    /// Copies of these.
    pub trash_copies: u64,
    /// Bytes of all these copies.
    pub trash_copy_bytes: u64,
    /// Chunks kept only for the trash that have at least one live copy, but fewer than wanted.
    pub trash_under_replicated: u64,
    /// Those of `trash_under_replicated` with one live copy left.
    pub trash_endangered: u64,
    /// Chunks kept only for the trash that have no live copy.
    pub trash_missing: u64,
    /// Versions that nothing names any more, but that have not been released.
    pub garbage_versions: u64,
    /// Chunks that only garbage versions list.
    pub garbage_chunks: u64,
    /// Bytes of these, counting one copy.
    pub garbage_bytes: u64,
    /// Copies of these.
    pub garbage_copies: u64,
    /// Bytes of all these copies.
    pub garbage_copy_bytes: u64,
    /// Copies that their nodes still have to delete.
    pub doomed_copies: u64,
    /// Chunks that current versions list: `full + under_replicated + missing`.
    pub chunks: u64,
    /// Those with all wanted live copies.
    pub full: u64,
    /// Those with at least one live copy, but fewer than wanted.
    pub under_replicated: u64,
    /// Those of `under_replicated` with one live copy left.
    pub endangered: u64,
    /// Those without a live copy.
    pub missing: u64,
    /// Bytes of the chunks that current versions list, counting one copy.
    pub published_bytes: u64,
    /// Chunks of files, trash and garbage with more copies than wanted, not counting those on draining nodes.
    pub over_replicated: u64,
    /// Those of `full` that need more copies elsewhere, because some are on draining nodes.
    pub moving: u64,
    /// Number of missing copies of chunks that have a live one, including those of `moving`.
    pub lacking_copies: u64,
    /// Bytes of these copies.
    pub lacking_bytes: u64,
    /// The chunks that current versions list, by number of live copies: none, one, two, three, more.
    pub by_live: [Figure; 5],
}
