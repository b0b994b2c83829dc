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

use dfs_common::{ChunkId, ClusterId, InodeId, NodeId, SessionId, Uuid, layout::Replicas};
use serde::{Deserialize, Serialize};

use crate::{
    RefcountUnderflow,
    cluster::{
        event::Event, rebalance::RebalanceState, restore::RestoreInfo, security::SecurityRecord,
    },
    command::{ApplyResult, ClusterSettings, FEATURE_VERSION_MAX, FileExtent, RepairLimits},
    content::inode_lease::InodePool,
    namespace::dentry::EntryName,
    record::{AdminState, GarbageEntry, Inode, ReplicaClass, Shared, StorageNode, TrashEntry},
    state::MetaState,
};

/// Version of the format. Members of two releases read each other's snapshots, so records change
/// with the feature version and not with this number.
const FORMAT: u32 = 7;
/// Longest record in bytes. The longest ones are the cached results of commits with the maximum
/// number of files; long lists are split.
const RECORD_MAX: usize = 2 << 20;
/// Maximum number of extents or chunk ids in one record.
const RECORD_ITEMS_MAX: usize = 4096;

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
        credential: dfs_common::credential::Credential,
        opened_ns: i64,
        acked: u64,
        has_leased_inodes: bool,
        earlier_write_quorum: Option<u32>,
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
    /// Extents of the preceding inode, in ascending order. Comes after the chunks.
    Extents(Vec<FileExtent>),
    Chunk {
        id: ChunkId,
        length: u32,
        sha256: [u8; 32],
        replicas: Replicas,
    },
    PendingDeletes {
        node: NodeId,
        chunks: Vec<(ChunkId, u32)>,
    },
    End {
        records: u64,
    },
    /// Comes before the inodes.
    Trashed {
        id: InodeId,
        entry: Arc<TrashEntry>,
    },
    Garbage {
        ino: InodeId,
        entry: GarbageEntry,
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
    /// The classes of a node's replicas during a reclassification. Comes before the chunks.
    Reclassification {
        node: NodeId,
        ranges: Vec<(u32, ReplicaClass)>,
    },
    Backup {
        at_s: u32,
    },
    /// Directly follows the header, because it determines which other records can occur.
    FeatureVersion(u32),
    ClockJump {
        to_ns: i64,
        by_ns: i64,
    },
    /// The replication factors of the chunks during a reclassification.
    ReplicationChange {
        ranges: Vec<(u32, u32)>,
    },
    GcHalt(RefcountUnderflow),
    InodePool {
        credential: dfs_common::CredentialId,
        pool: InodePool,
    },
    Security(SecurityRecord),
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
        items: impl Iterator<Item = T>,
        record: impl Fn(Vec<T>) -> SnapshotRecord,
    ) -> io::Result<()> {
        let mut items = items.peekable();
        while items.peek().is_some() {
            let piece = items.by_ref().take(RECORD_ITEMS_MAX).collect();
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
        for record in self.security.records() {
            out.put(&SnapshotRecord::Security(record))?;
        }
        self.write_sessions(&mut out)?;
        self.write_chunks(&mut out)?;
        self.write_tree(&mut out)?;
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
        for (credential, pool) in &self.inode_pools {
            out.put(&SnapshotRecord::InodePool {
                credential: *credential,
                pool: pool.clone(),
            })?;
        }
        for (id, session) in &self.sessions {
            out.put(&SnapshotRecord::Session {
                id: *id,
                client_id: session.client_id,
                description: session.description.clone(),
                credential: session.credential.clone(),
                opened_ns: session.opened_ns,
                acked: session.acked,
                has_leased_inodes: session.has_leased_inodes,
                earlier_write_quorum: session.earlier_write_quorum,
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
        for (id, entry) in &self.trash {
            out.put(&SnapshotRecord::Trashed {
                id: *id,
                entry: Arc::clone(entry),
            })?;
        }
        for (ino, entry) in &self.garbage {
            out.put(&SnapshotRecord::Garbage {
                ino: *ino,
                entry: entry.clone(),
            })?;
        }
        for (ino, inode) in &self.inodes {
            out.put(&SnapshotRecord::Inode {
                ino: *ino,
                inode: Shared::clone(inode),
            })?;
            if let Some(content) = inode.content() {
                out.put_pieces(content.extents.iter(), SnapshotRecord::Extents)?;
            }
        }
        for ((parent, name), ino) in &self.dentries {
            out.put(&SnapshotRecord::Dentry {
                parent: *parent,
                name: name.clone(),
                ino: *ino,
            })?;
        }
        Ok(())
    }

    fn write_chunks(&self, out: &mut RecordWriter<impl Write>) -> io::Result<()> {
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
