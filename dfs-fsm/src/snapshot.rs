//! Snapshot format: the state as a stream of records.
//!
//! ```text
//!   | format u32 | length u32 | postcard(Header) | length u32 | postcard(Record) | ... | length u32 | postcard(End) |
//! ```
//!
//! Integers are little endian. The record order is fixed, so equal states produce equal bytes.
//! Derived data (reference counts, counters, indexes) is rebuilt on load. The enclosing file
//! provides the magic number and the checksum.

mod load;

use std::{
    io::{self, BufWriter, Write},
    sync::Arc,
};

use dfs_common::{ChunkId, ClusterId, FileId, InodeId, NodeId, SessionId, Uuid, layout::Replicas};
use serde::{Deserialize, Serialize};

use crate::{
    RefcountUnderflow,
    chunks::replication::EarlierQuorum,
    cluster::{event::Event, rebalance::RebalanceState, restore::RestoreInfo},
    command::{ApplyResult, ClusterSettings, FEATURE_VERSION_MAX, RepairLimits},
    namespace::dentry::EntryName,
    record::{
        AdminState, FileVersion, Inode, ReplicaClass, ReservedName, Shared, StorageNode,
        TrashEntry, TrashOrigin, WriteLease,
    },
    state::MetaState,
};

/// Version of the format. Members of two releases read each other's snapshots, so records change
/// with the rules and not with this number.
const FORMAT: u32 = 5;
/// Longest record in bytes. The longest ones are inodes with as many extended attributes as
/// allowed; long lists are split.
const RECORD_MAX: usize = 1 << 20;
/// Chunk ids in one record.
const RECORD_IDS_MAX: usize = 4096;

/// A snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The source failed or ended early.
    #[error("cannot read the snapshot: {0}")]
    Io(#[from] io::Error),
    /// Written by a newer dfs-meta, or not a snapshot.
    #[error("the snapshot has format {found}, but this release reads format {FORMAT}")]
    Format {
        /// The format number in the snapshot.
        found: u32,
    },
    /// The snapshot needs a newer release.
    #[error(
        "the snapshot has feature version {found}, but this release supports only up to {FEATURE_VERSION_MAX}"
    )]
    FeatureVersion {
        /// The feature version of the snapshot.
        found: u32,
    },
    /// A record cannot be decoded.
    #[error("record {index} of the snapshot is malformed: {source}")]
    Malformed {
        /// Number of the record, counted from 0.
        index: u64,
        /// Why it does not decode.
        source: postcard::Error,
    },
    /// A record is longer than allowed.
    #[error("record {index} of the snapshot is too long: {length} bytes")]
    TooLong {
        /// Number of the record, counted from 0.
        index: u64,
        /// The length that it claims, in bytes.
        length: usize,
    },
    /// The records violate an invariant.
    #[error("the snapshot is inconsistent at record {index}: {what}")]
    Inconsistent {
        /// Number of the record, counted from 0.
        index: u64,
        /// The violated invariant.
        what: &'static str,
    },
}

/// Variants may only be appended, and their fields never change: see the module `command`.
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotRecord {
    Header {
        cluster_id: Option<ClusterId>,
        settings: ClusterSettings,
        next_ino: u64,
        next_session: u64,
        next_node: u32,
        trash_retention_ns: i64,
    },
    Node(Arc<StorageNode>),
    Session {
        id: SessionId,
        client_id: Uuid,
        description: String,
        opened_ns: i64,
        acked: u64,
    },
    Outcome {
        session: SessionId,
        seq: u64,
        outcome: Arc<ApplyResult>,
    },
    Inode {
        ino: InodeId,
        inode: Shared<Inode>,
    },
    Dentry {
        parent: InodeId,
        name: EntryName,
        ino: InodeId,
    },
    Uncommitted {
        ino: InodeId,
        session: SessionId,
    },
    Reserved {
        ino: InodeId,
        parent: InodeId,
        name: EntryName,
        replaces: Option<InodeId>,
    },
    Chunk {
        id: ChunkId,
        length: u32,
        sha256: [u8; 32],
        replicas: Replicas,
    },
    Version {
        id: FileId,
        ino: InodeId,
        size: u64,
        chunk_size: u32,
        committed_s: u32,
        freed_ns: Option<i64>,
    },
    Slots {
        id: FileId,
        chunks: Vec<ChunkId>,
    },
    WriteLease {
        id: FileId,
        session: SessionId,
        ino: InodeId,
        chunk_size: u32,
        commits: u64,
        opened_ns: i64,
    },
    Staged {
        id: FileId,
        chunks: Vec<ChunkId>,
    },
    PendingDeletes {
        node: NodeId,
        chunks: Vec<(ChunkId, u32)>,
    },
    End {
        records: u64,
    },
    Trashed {
        id: FileId,
        entry: Arc<TrashEntry>,
    },
    UnlinkedOpen {
        ino: InodeId,
        origin: TrashOrigin,
    },
    RepairLimits(RepairLimits),
    /// Number of the newest event. The events follow in order.
    Events {
        last: u64,
    },
    Event(Arc<Event>),
    Restored(RestoreInfo),
    /// Comes after the nodes, but before their chunks.
    Admin {
        node: NodeId,
        admin: AdminState,
    },
    Rebalance(RebalanceState),
    /// How the replicas on a node count while they are being recounted. Comes before the chunks.
    Reclassification {
        node: NodeId,
        ranges: Vec<(u32, ReplicaClass)>,
    },
    Backup {
        at_s: u32,
    },
    /// Directly follows the header, because it determines which other records can occur.
    FeatureVersion(u32),
    /// Comes before the versions.
    Block {
        id: u64,
        chunks: Vec<ChunkId>,
    },
    /// The pages of a version that consists of such.
    Blocks {
        id: FileId,
        pages: Vec<u64>,
    },
    /// A leap of cluster time.
    ClockJump {
        to_ns: i64,
        by_ns: i64,
    },
    /// By which number of replicas the chunks count while they are being recounted.
    ReplicationChange {
        ranges: Vec<(u32, u32)>,
    },
    EarlierQuorum(EarlierQuorum),
    GcHalt(RefcountUnderflow),
}

struct RecordWriter<W: Write> {
    sink: BufWriter<W>,
    buffer: Vec<u8>,
    records: u64,
}

impl<W: Write> RecordWriter<W> {
    fn put(&mut self, record: &SnapshotRecord) -> io::Result<()> {
        self.buffer.clear();
        self.buffer = postcard::to_extend(record, std::mem::take(&mut self.buffer))
            .map_err(io::Error::other)?;
        let length = u32::try_from(self.buffer.len()).map_err(io::Error::other)?;
        // No snapshot is better than an unreadable one, because the log is purged after a snapshot.
        if self.buffer.len() > RECORD_MAX {
            return Err(io::Error::other(format!(
                "cannot write the snapshot: a record of {length} bytes exceeds the limit"
            )));
        }
        self.sink.write_all(&length.to_le_bytes())?;
        self.sink.write_all(&self.buffer)?;
        self.records += 1;
        Ok(())
    }

    /// Writes a long list as several records.
    fn put_pieces<T>(
        &mut self,
        ids: impl Iterator<Item = T>,
        record: impl Fn(Vec<T>) -> SnapshotRecord,
    ) -> io::Result<()> {
        let mut ids = ids.peekable();
        while ids.peek().is_some() {
            let piece = ids.by_ref().take(RECORD_IDS_MAX).collect();
            self.put(&record(piece))?;
        }
        Ok(())
    }
}

/// Writing.
impl MetaState {
    /// Writes the whole state, record by record.
    ///
    /// # Errors
    /// The errors of the sink.
    pub fn write_snapshot(&self, sink: &mut impl Write) -> io::Result<()> {
        let mut out = RecordWriter {
            sink: BufWriter::with_capacity(1 << 18, sink),
            buffer: Vec::new(),
            records: 0,
        };
        out.sink.write_all(&FORMAT.to_le_bytes())?;
        out.put(&SnapshotRecord::Header {
            cluster_id: self.cluster_id,
            settings: self.settings,
            next_ino: self.next_ino,
            next_session: self.next_session,
            next_node: self.next_node,
            trash_retention_ns: self.trash_retention_ns,
        })?;
        out.put(&SnapshotRecord::FeatureVersion(self.feature_version))?;
        out.put(&SnapshotRecord::RepairLimits(self.repair_limits))?;
        for node in self.nodes.values() {
            out.put(&SnapshotRecord::Node(Arc::clone(node)))?;
            if node.admin != AdminState::InService {
                out.put(&SnapshotRecord::Admin {
                    node: node.id,
                    admin: node.admin,
                })?;
            }
        }
        for (node, reclassification) in &self.reclassifications {
            out.put(&SnapshotRecord::Reclassification {
                node: *node,
                ranges: reclassification.ranges().to_vec(),
            })?;
        }
        if let Some(reclassification) = &self.replication_change {
            out.put(&SnapshotRecord::ReplicationChange {
                ranges: reclassification.ranges().to_vec(),
            })?;
        }
        if let Some(earlier) = self.earlier_quorum {
            out.put(&SnapshotRecord::EarlierQuorum(earlier))?;
        }
        self.write_sessions(&mut out)?;
        self.write_tree(&mut out)?;
        self.write_content(&mut out)?;
        out.put(&SnapshotRecord::Events {
            last: self.events.last(),
        })?;
        for event in self.events.events() {
            out.put(&SnapshotRecord::Event(Arc::clone(event)))?;
        }
        if self.rebalance != RebalanceState::default() {
            out.put(&SnapshotRecord::Rebalance(self.rebalance))?;
        }
        if let Some(restored) = self.restored {
            out.put(&SnapshotRecord::Restored(restored))?;
        }
        if let Some(cause) = self.gc_halt {
            out.put(&SnapshotRecord::GcHalt(cause))?;
        }
        if let Some(at_s) = self.backup_s {
            out.put(&SnapshotRecord::Backup { at_s })?;
        }
        for (to_ns, by_ns) in &self.clock_jumps {
            out.put(&SnapshotRecord::ClockJump {
                to_ns: *to_ns,
                by_ns: *by_ns,
            })?;
        }
        let records = out.records;
        out.put(&SnapshotRecord::End { records })?;
        out.sink.flush()
    }

    fn write_sessions(&self, out: &mut RecordWriter<impl Write>) -> io::Result<()> {
        for (id, session) in &self.sessions {
            out.put(&SnapshotRecord::Session {
                id: *id,
                client_id: session.client_id,
                description: session.description.clone(),
                opened_ns: session.opened_ns,
                acked: session.acked,
            })?;
            for (seq, outcome) in &session.outcomes {
                out.put(&SnapshotRecord::Outcome {
                    session: *id,
                    seq: *seq,
                    outcome: Arc::clone(outcome),
                })?;
            }
        }
        Ok(())
    }

    fn write_tree(&self, out: &mut RecordWriter<impl Write>) -> io::Result<()> {
        for (ino, inode) in &self.inodes {
            out.put(&SnapshotRecord::Inode {
                ino: *ino,
                inode: Shared::clone(inode),
            })?;
        }
        for ((parent, name), ino) in &self.dentries {
            out.put(&SnapshotRecord::Dentry {
                parent: *parent,
                name: name.clone(),
                ino: *ino,
            })?;
        }
        for (ino, unpublished) in &self.uncommitted {
            out.put(&SnapshotRecord::Uncommitted {
                ino: *ino,
                session: unpublished.session,
            })?;
            for ReservedName {
                parent,
                name,
                replaces,
            } in &unpublished.names
            {
                let parent = *parent;
                let replaces = *replaces;
                out.put(&SnapshotRecord::Reserved {
                    ino: *ino,
                    parent,
                    name: name.clone(),
                    replaces,
                })?;
            }
        }
        for (ino, origin) in &self.unlinked_open {
            out.put(&SnapshotRecord::UnlinkedOpen {
                ino: *ino,
                origin: origin.clone(),
            })?;
        }
        Ok(())
    }

    fn write_content(&self, out: &mut RecordWriter<impl Write>) -> io::Result<()> {
        for (id, chunk) in &self.chunks {
            let length = chunk.length;
            let sha256 = chunk.sha256;
            let replicas = chunk.replicas.iter().copied().collect();
            out.put(&SnapshotRecord::Chunk {
                id: *id,
                length,
                sha256,
                replicas,
            })?;
        }
        // Must come before the versions: how references count has to be known when the slots of a
        // version are read.
        for (id, entry) in &self.trash {
            out.put(&SnapshotRecord::Trashed {
                id: *id,
                entry: Arc::clone(entry),
            })?;
        }
        for (id, listed) in &self.blocks {
            out.put(&SnapshotRecord::Block {
                id: *id,
                chunks: listed.block.chunks.to_vec(),
            })?;
        }
        for (id, version) in &self.versions {
            let FileVersion {
                ino,
                size,
                chunk_size,
                committed_s,
                ..
            } = **version;
            let freed_ns = self.garbage.get(id).copied();
            out.put(&SnapshotRecord::Version {
                id: *id,
                ino,
                size,
                chunk_size,
                committed_s,
                freed_ns,
            })?;
            match version.chunks.blocks() {
                [] => out.put_pieces(version.chunks.iter().copied(), |chunks| {
                    SnapshotRecord::Slots { id: *id, chunks }
                })?,
                pages => out.put_pieces(pages.iter().map(|page| page.id), |pages| {
                    SnapshotRecord::Blocks { id: *id, pages }
                })?,
            }
        }
        for (id, pending) in &self.write_leases {
            let WriteLease {
                session,
                ino,
                chunk_size,
                commits,
                opened_ns,
                ..
            } = *pending;
            out.put(&SnapshotRecord::WriteLease {
                id: *id,
                session,
                ino,
                chunk_size,
                commits,
                opened_ns,
            })?;
            out.put_pieces(pending.staged.iter().copied(), |chunks| {
                SnapshotRecord::Staged { id: *id, chunks }
            })?;
        }
        for node in self.nodes.keys() {
            out.put_pieces(self.pending_deletes(*node), |chunks| {
                SnapshotRecord::PendingDeletes {
                    node: *node,
                    chunks,
                }
            })?;
        }
        Ok(())
    }
}
