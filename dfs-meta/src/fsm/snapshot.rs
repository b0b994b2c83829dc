//! The state as a stream of records.
//!
//! ```text
//!   | format u32 | length u32 | postcard(Header) | length u32 | postcard(Record) | ... | length u32 | postcard(End) |
//! ```
//!
//! Little endian. Records have a fixed order, so equal states produce equal bytes. Derived data is not written, but
//! rebuilt while reading: references, live copies, figures, indexes. The enclosing file has the magic number and the
//! checksum.

mod read;

use std::{
    io::{self, BufWriter, Write},
    sync::Arc,
};

use dfs_common::{ChunkId, ClusterId, FileId, InodeId, NodeId, SessionId, Uuid, layout::Replicas};
use serde::{Deserialize, Serialize};

use super::{
    command::{Outcome, RULES, RepairLimits, Settings},
    event::Event,
    name::Name,
    rebalance::Rebalance,
    record::{Admin, Inode, Node, Origin, Pending, Reserved, Share, Shared, Trashed, Version},
    replication::EarlierQuorum,
    restore::Restored,
    state::State,
};

/// Version of the format. Members of two releases read each other's snapshots, so records change with the rules and not
/// with this number.
const FORMAT: u32 = 4;
/// Longest record in bytes. The longest ones are inodes with as many extended attributes as allowed; long lists are
/// split.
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
    #[error("the snapshot has format {found}, this dfs-meta reads format {FORMAT}")]
    Format {
        /// The format number in the snapshot.
        found: u32,
    },
    /// The state follows rules of a newer dfs-meta.
    #[error("the state follows rules {found}, this dfs-meta knows rules up to {RULES}")]
    Rules {
        /// The rules in force.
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
    #[error("record {index} of the snapshot claims {length} bytes")]
    TooLong {
        /// Number of the record, counted from 0.
        index: u64,
        /// The length that it claims, in bytes.
        length: usize,
    },
    /// The records do not fit together.
    #[error("the snapshot contradicts itself at record {index}: {what}")]
    Inconsistent {
        /// Number of the record, counted from 0.
        index: u64,
        /// Which rule the record breaks.
        what: &'static str,
    },
}

/// Variants may only be appended, and their fields never change: see the module `command`.
#[derive(Serialize, Deserialize)]
pub(super) enum Record {
    Header {
        cluster_id: Option<ClusterId>,
        settings: Settings,
        next_ino: u64,
        next_session: u64,
        next_node: u32,
        trash_retention_ns: i64,
    },
    Node(Arc<Node>),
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
        outcome: Arc<Outcome>,
    },
    Inode {
        ino: InodeId,
        inode: Shared<Inode>,
    },
    Dentry {
        parent: InodeId,
        name: Name,
        ino: InodeId,
    },
    Unpublished {
        ino: InodeId,
        session: SessionId,
    },
    Reserved {
        ino: InodeId,
        parent: InodeId,
        name: Name,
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
        published_s: u32,
        freed_ns: Option<i64>,
    },
    Slots {
        id: FileId,
        chunks: Vec<ChunkId>,
    },
    Pending {
        id: FileId,
        session: SessionId,
        ino: InodeId,
        chunk_size: u32,
        publications: u64,
        opened_ns: i64,
    },
    Held {
        id: FileId,
        chunks: Vec<ChunkId>,
    },
    Doomed {
        node: NodeId,
        chunks: Vec<(ChunkId, u32)>,
    },
    End {
        records: u64,
    },
    Trashed {
        id: FileId,
        entry: Arc<Trashed>,
    },
    Orphan {
        ino: InodeId,
        origin: Origin,
    },
    RepairLimits(RepairLimits),
    /// Number of the newest event. The events follow in order.
    Events {
        last: u64,
    },
    Event(Arc<Event>),
    Restored(Restored),
    /// Comes after the nodes, but before their chunks.
    Admin {
        node: NodeId,
        admin: Admin,
    },
    Rebalance(Rebalance),
    /// How the copies on a node count while they are being recounted. Comes before the chunks.
    Recount {
        node: NodeId,
        ranges: Vec<(u32, Share)>,
    },
    Backup {
        at_s: u32,
    },
    /// The rules in force. Comes right after the header, because the records behind it may follow them. Not written for
    /// the first rules.
    Rules(u32),
    /// Comes before the versions.
    Page {
        id: u64,
        chunks: Vec<ChunkId>,
    },
    /// The pages of a version that consists of such.
    Pages {
        id: FileId,
        pages: Vec<u64>,
    },
    /// A leap of cluster time.
    Leap {
        to_ns: i64,
        by_ns: i64,
    },
    /// By which number of copies the chunks count while they are being recounted.
    Wanted {
        ranges: Vec<(u32, u32)>,
    },
    EarlierQuorum(EarlierQuorum),
}

struct Output<W: Write> {
    sink: BufWriter<W>,
    buffer: Vec<u8>,
    records: u64,
}

impl<W: Write> Output<W> {
    fn put(&mut self, record: &Record) -> io::Result<()> {
        self.buffer.clear();
        self.buffer = postcard::to_extend(record, std::mem::take(&mut self.buffer))
            .map_err(io::Error::other)?;
        let length = u32::try_from(self.buffer.len()).map_err(io::Error::other)?;
        // No snapshot is better than an unreadable one, because the log is purged after a snapshot.
        if self.buffer.len() > RECORD_MAX {
            return Err(io::Error::other(format!(
                "a record of {length} bytes does not fit into a snapshot"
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
        record: impl Fn(Vec<T>) -> Record,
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
impl State {
    /// Writes the whole state, record by record.
    ///
    /// # Errors
    /// The errors of the sink.
    pub fn write_snapshot(&self, sink: &mut impl Write) -> io::Result<()> {
        let mut out = Output {
            sink: BufWriter::with_capacity(1 << 18, sink),
            buffer: Vec::new(),
            records: 0,
        };
        out.sink.write_all(&FORMAT.to_le_bytes())?;
        out.put(&Record::Header {
            cluster_id: self.cluster_id,
            settings: self.settings,
            next_ino: self.next_ino,
            next_session: self.next_session,
            next_node: self.next_node,
            trash_retention_ns: self.trash_retention_ns,
        })?;
        if self.rules > 1 {
            out.put(&Record::Rules(self.rules))?;
        }
        out.put(&Record::RepairLimits(self.repair_limits))?;
        for node in self.nodes.values() {
            out.put(&Record::Node(Arc::clone(node)))?;
            if node.admin != Admin::InService {
                out.put(&Record::Admin {
                    node: node.id,
                    admin: node.admin,
                })?;
            }
        }
        for (node, recount) in &self.recounts {
            out.put(&Record::Recount {
                node: *node,
                ranges: recount.ranges().to_vec(),
            })?;
        }
        if let Some(recount) = &self.rewanted {
            out.put(&Record::Wanted {
                ranges: recount.ranges().to_vec(),
            })?;
        }
        if let Some(earlier) = self.earlier_quorum {
            out.put(&Record::EarlierQuorum(earlier))?;
        }
        self.write_sessions(&mut out)?;
        self.write_tree(&mut out)?;
        self.write_content(&mut out)?;
        out.put(&Record::Events {
            last: self.events.last(),
        })?;
        for event in self.events.events() {
            out.put(&Record::Event(Arc::clone(event)))?;
        }
        if self.rebalance != Rebalance::default() {
            out.put(&Record::Rebalance(self.rebalance))?;
        }
        if let Some(restored) = self.restored {
            out.put(&Record::Restored(restored))?;
        }
        if let Some(at_s) = self.backup_s {
            out.put(&Record::Backup { at_s })?;
        }
        for (to_ns, by_ns) in &self.leaps {
            out.put(&Record::Leap {
                to_ns: *to_ns,
                by_ns: *by_ns,
            })?;
        }
        let records = out.records;
        out.put(&Record::End { records })?;
        out.sink.flush()
    }

    fn write_sessions(&self, out: &mut Output<impl Write>) -> io::Result<()> {
        for (id, session) in &self.sessions {
            out.put(&Record::Session {
                id: *id,
                client_id: session.client_id,
                description: session.description.clone(),
                opened_ns: session.opened_ns,
                acked: session.acked,
            })?;
            for (seq, outcome) in &session.outcomes {
                out.put(&Record::Outcome {
                    session: *id,
                    seq: *seq,
                    outcome: Arc::clone(outcome),
                })?;
            }
        }
        Ok(())
    }

    fn write_tree(&self, out: &mut Output<impl Write>) -> io::Result<()> {
        for (ino, inode) in &self.inodes {
            out.put(&Record::Inode {
                ino: *ino,
                inode: Shared::clone(inode),
            })?;
        }
        for ((parent, name), ino) in &self.dentries {
            out.put(&Record::Dentry {
                parent: *parent,
                name: name.clone(),
                ino: *ino,
            })?;
        }
        for (ino, unpublished) in &self.unpublished {
            out.put(&Record::Unpublished {
                ino: *ino,
                session: unpublished.session,
            })?;
            for Reserved {
                parent,
                name,
                replaces,
            } in &unpublished.names
            {
                let parent = *parent;
                let replaces = *replaces;
                out.put(&Record::Reserved {
                    ino: *ino,
                    parent,
                    name: name.clone(),
                    replaces,
                })?;
            }
        }
        for (ino, origin) in &self.orphans {
            out.put(&Record::Orphan {
                ino: *ino,
                origin: origin.clone(),
            })?;
        }
        Ok(())
    }

    fn write_content(&self, out: &mut Output<impl Write>) -> io::Result<()> {
        for (id, chunk) in &self.chunks {
            let length = chunk.length;
            let sha256 = chunk.sha256;
            let replicas = chunk.replicas.iter().copied().collect();
            out.put(&Record::Chunk {
                id: *id,
                length,
                sha256,
                replicas,
            })?;
        }
        // Must come before the versions: how references count has to be known when the slots of a version are read.
        for (id, entry) in &self.trash {
            out.put(&Record::Trashed {
                id: *id,
                entry: Arc::clone(entry),
            })?;
        }
        for (id, listed) in &self.pages {
            out.put(&Record::Page {
                id: *id,
                chunks: listed.page.chunks.to_vec(),
            })?;
        }
        for (id, version) in &self.versions {
            let Version {
                ino,
                size,
                chunk_size,
                published_s,
                ..
            } = **version;
            let freed_ns = self.garbage.get(id).copied();
            out.put(&Record::Version {
                id: *id,
                ino,
                size,
                chunk_size,
                published_s,
                freed_ns,
            })?;
            match version.chunks.pages() {
                [] => out.put_pieces(version.chunks.iter().copied(), |chunks| Record::Slots {
                    id: *id,
                    chunks,
                })?,
                pages => out.put_pieces(pages.iter().map(|page| page.id), |pages| {
                    Record::Pages { id: *id, pages }
                })?,
            }
        }
        for (id, pending) in &self.pending {
            let Pending {
                session,
                ino,
                chunk_size,
                publications,
                opened_ns,
                ..
            } = *pending;
            out.put(&Record::Pending {
                id: *id,
                session,
                ino,
                chunk_size,
                publications,
                opened_ns,
            })?;
            out.put_pieces(pending.held.iter().copied(), |chunks| Record::Held {
                id: *id,
                chunks,
            })?;
        }
        for node in self.nodes.keys() {
            out.put_pieces(self.doomed(*node), |chunks| Record::Doomed {
                node: *node,
                chunks,
            })?;
        }
        Ok(())
    }
}
