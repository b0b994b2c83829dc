//! Snapshot loading. The input may come from another machine, so every record is validated.

use std::{io::Read, sync::Arc};

use dfs_common::{
    ChunkId, InodeId,
    layout::{FILE_SIZE_MAX, Replicas},
};
use imbl::OrdMap;

use super::{FORMAT, RECORD_MAX, SnapshotError, SnapshotRecord};
use crate::{
    chunks::reclassify::Reclassification,
    cluster::event::EventLog,
    command::{FEATURE_VERSION_MAX, FileExtent, decode_exact},
    namespace::dentry::EntryName,
    record::{ChunkRecord, Inode, InodeKind, SessionRecord, Shared, StorageNode, Tally},
    state::MetaState,
};

/// Records of one kind that are waiting to be inserted into their map.
///
/// The records are sorted. If they were inserted in this order, the tree would split each node in
/// its middle and never return to the left half, so that every node would stay half empty. Instead,
/// two thirds of a run are inserted first and fill the nodes halfway. The rest falls between them
/// and fills the nodes to three quarters, about as much as in a tree with random insertions.
struct Run<T>(Vec<T>);

/// Records of a run: enough for many nodes of a tree, but little memory.
const RUN_RECORDS: usize = 3 * 1024;

impl<T> Run<T> {
    /// Returns the records in the order in which to insert them. Returns none until there are
    /// enough of them, or until `end` tells that no more follow.
    fn take(&mut self, end: bool) -> Vec<T> {
        if self.0.len() < RUN_RECORDS && !end {
            return Vec::new();
        }
        let mut second = Vec::with_capacity(self.0.len() / 3);
        let mut first = Vec::with_capacity(self.0.len());
        for (at, record) in self.0.drain(..).enumerate() {
            if at % 3 == 2 {
                second.push(record)
            } else {
                first.push(record)
            }
        }
        first.append(&mut second);
        first
    }
}

impl<T> Default for Run<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

#[derive(Default)]
struct Runs {
    inodes: Run<(InodeId, Shared<Inode>)>,
    dentries: Run<(InodeId, EntryName, InodeId)>,
    chunks: Run<(ChunkId, ChunkRecord)>,
}

struct SnapshotLoader {
    state: MetaState,
    runs: Runs,
}

/// Reading.
impl MetaState {
    /// Reads what [`MetaState::write_snapshot`] wrote, and nothing after it. Makes many small
    /// reads, so `source` should be buffered.
    ///
    /// # Errors
    /// [`SnapshotError`], also for hostile input.
    pub fn read_snapshot(source: &mut impl Read) -> Result<Self, SnapshotError> {
        Self::empty().read_into(source)
    }

    /// Fills an empty state.
    pub(crate) fn read_into(self, source: &mut impl Read) -> Result<Self, SnapshotError> {
        let mut word = [0; 4];
        source.read_exact(&mut word)?;
        let found = u32::from_le_bytes(word);
        if found != FORMAT {
            return Err(SnapshotError::Format { found });
        }
        let mut input = SnapshotLoader {
            state: self,
            runs: Runs::default(),
        };
        let mut buffer = Vec::new();
        for index in 0.. {
            source.read_exact(&mut word)?;
            let length = u32::from_le_bytes(word) as usize;
            if length > RECORD_MAX {
                return Err(SnapshotError::TooLong { index, length });
            }
            buffer.resize(length, 0);
            source.read_exact(&mut buffer)?;
            let record = decode_exact(&buffer)
                .map_err(|source| SnapshotError::Malformed { index, source })?;
            let inconsistent = |what| SnapshotError::Inconsistent { index, what };
            match record {
                SnapshotRecord::Header { .. } if index != 0 => {
                    return Err(inconsistent("duplicate header"));
                }
                SnapshotRecord::FeatureVersion(_) if index != 1 => {
                    return Err(inconsistent(
                        "the feature version does not follow the header",
                    ));
                }
                SnapshotRecord::FeatureVersion(found) if found > FEATURE_VERSION_MAX => {
                    return Err(SnapshotError::FeatureVersion { found });
                }
                SnapshotRecord::End { records } if records != index => {
                    return Err(inconsistent("records are missing"));
                }
                SnapshotRecord::End { .. } => return input.finish().map_err(inconsistent),
                record if index == 0 && !matches!(record, SnapshotRecord::Header { .. }) => {
                    return Err(inconsistent("missing header"));
                }
                record => input.take(record).map_err(inconsistent)?,
            }
        }
        Err(SnapshotError::Inconsistent {
            index: u64::MAX,
            what: "missing end record",
        })
    }
}

type LoadResult = Result<(), &'static str>;

fn ensure(holds: bool, what: &'static str) -> LoadResult {
    if holds { Ok(()) } else { Err(what) }
}

impl SnapshotLoader {
    fn take(&mut self, record: SnapshotRecord) -> LoadResult {
        // The inode that extents belong to must stay at the end of its run.
        if !matches!(record, SnapshotRecord::Extents(_)) {
            self.flush_runs(Some(&record))?;
        }
        let state = &mut self.state;
        match record {
            SnapshotRecord::Header {
                cluster_id,
                settings,
                next_ino,
                next_session,
                next_node,
                trash_retention_ns,
            } => {
                ensure(settings.chunk_size > 0, "the chunk size is zero")?;
                ensure(trash_retention_ns >= 0, "the trash retention is negative")?;
                state.trash_retention_ns = trash_retention_ns;
                state.cluster_id = cluster_id;
                state.settings = settings;
                state.next_ino = next_ino;
                state.next_session = next_session;
                state.next_node = next_node;
                Ok(())
            }
            SnapshotRecord::Node(node) => self.take_node(Arc::unwrap_or_clone(node)),
            SnapshotRecord::Session {
                id,
                client_id,
                description,
                credential,
                opened_ns,
                acked,
                has_leased_inodes,
                earlier_write_quorum,
            } => {
                ensure(id.0 < state.next_session, "session id was never assigned")?;
                let client = (credential.id, client_id);
                let session = SessionRecord {
                    id,
                    client_id,
                    description,
                    credential,
                    opened_ns,
                    acked,
                    has_leased_inodes,
                    earlier_write_quorum,
                    outcomes: OrdMap::new(),
                };
                state.sessions.insert(id, Arc::new(session));
                ensure(
                    state.sessions_by_client.insert(client, id).is_none(),
                    "two sessions have the same client id",
                )
            }
            SnapshotRecord::Outcome {
                session,
                seq,
                outcome,
            } => {
                let session = state
                    .sessions
                    .get_mut(&session)
                    .ok_or("cached result for an unknown session")?;
                Arc::make_mut(session).outcomes.insert(seq, outcome);
                Ok(())
            }
            SnapshotRecord::Inode { ino, inode } => {
                ensure(ino.0 < state.next_ino, "inode number was never assigned")?;
                ensure(
                    inode
                        .content()
                        .is_none_or(|content| content.size <= FILE_SIZE_MAX),
                    "a file is too large",
                )?;
                self.runs.inodes.0.push((ino, inode));
                Ok(())
            }
            SnapshotRecord::Extents(extents) => self.take_extents(&extents),
            SnapshotRecord::Dentry { parent, name, ino } => {
                ensure(
                    state.directory(parent).is_ok(),
                    "the parent of a dentry is not a directory",
                )?;
                ensure(
                    state.inodes.contains_key(&ino),
                    "a dentry references an unknown inode",
                )?;
                self.runs.dentries.0.push((parent, name, ino));
                Ok(())
            }
            SnapshotRecord::Chunk {
                id,
                length,
                sha256,
                replicas,
            } => self.take_chunk(id, length, sha256, replicas),
            SnapshotRecord::PendingDeletes { node, chunks } => {
                ensure(
                    state.nodes.contains_key(&node),
                    "pending deletes on an unknown node",
                )?;
                chunks
                    .into_iter()
                    .for_each(|(chunk, length)| state.add_pending_delete(node, chunk, length));
                Ok(())
            }
            SnapshotRecord::Admin { node, admin } => {
                let node = state
                    .nodes
                    .get_mut(&node)
                    .ok_or("admin state of an unknown node")?;
                Arc::make_mut(node).admin = admin;
                ensure(
                    state.chunks.is_empty() && self.runs.chunks.0.is_empty(),
                    "admin state after the chunk records",
                )
            }
            SnapshotRecord::Reclassification { node, ranges } => {
                ensure(
                    state.nodes.contains_key(&node),
                    "reclassification of an unknown node",
                )?;
                state.reclassifications.insert(
                    node,
                    Reclassification::new(ranges).ok_or("invalid reclassification ranges")?,
                );
                ensure(
                    state.chunks.is_empty() && self.runs.chunks.0.is_empty(),
                    "reclassification after the chunk records",
                )
            }
            SnapshotRecord::ReplicationChange { ranges } => {
                state.replication_change =
                    Some(Reclassification::new(ranges).ok_or("invalid reclassification ranges")?);
                Ok(())
            }
            SnapshotRecord::FeatureVersion(version) => {
                state.feature_version = version;
                ensure(version > 0, "the feature version is zero")
            }
            SnapshotRecord::Rebalance(rebalance) => {
                state.rebalance = rebalance;
                Ok(())
            }
            SnapshotRecord::RepairLimits(limits) => {
                state.repair_limits = limits;
                Ok(())
            }
            SnapshotRecord::Events { last } => {
                state.events = EventLog::starting_after(last);
                Ok(())
            }
            SnapshotRecord::Event(event) => state.events.restore(event),
            SnapshotRecord::Security(record) => state.security.restore(record),
            SnapshotRecord::Restored(restored) => {
                state.restored = Some(restored);
                Ok(())
            }
            SnapshotRecord::GcHalt(cause) => {
                state.gc_halt = Some(cause);
                Ok(())
            }
            SnapshotRecord::Backup { at_s } => {
                state.backup_s = Some(at_s);
                Ok(())
            }
            SnapshotRecord::ClockJump { to_ns, by_ns } => ensure(
                by_ns > 0 && state.clock_jumps.insert(to_ns, by_ns).is_none(),
                "invalid clock jump",
            ),
            SnapshotRecord::InodePool { credential, pool } => ensure(
                pool.is_below(state.next_ino)
                    && state.inode_pools.insert(credential, pool).is_none(),
                "invalid pool of inode numbers",
            ),
            SnapshotRecord::End { .. } => Ok(()),
            SnapshotRecord::Trashed { id, entry } => {
                ensure(!state.trash.contains_key(&id), "duplicate trash entry")?;
                state.insert_trash(id, entry);
                ensure(state.inodes.is_empty(), "trash entry after the inodes")
            }
            SnapshotRecord::Garbage { ino, entry } => {
                ensure(!state.garbage.contains_key(&ino), "duplicate garbage")?;
                state.insert_garbage(ino, entry);
                Ok(())
            }
        }
    }

    fn take_node(&mut self, mut node: StorageNode) -> LoadResult {
        let state = &mut self.state;
        ensure(node.id.0 < state.next_node, "node id was never assigned")?;
        ensure(
            state.nodes_by_uuid.insert(node.uuid, node.id).is_none(),
            "two nodes have the same uuid",
        )?;
        node.chunk_count = 0;
        node.chunk_bytes = 0;
        ensure(
            state.nodes.insert(node.id, Arc::new(node)).is_none(),
            "duplicate node",
        )
    }

    fn take_chunk(
        &mut self,
        id: ChunkId,
        length: u32,
        sha256: [u8; 32],
        replicas: Replicas,
    ) -> LoadResult {
        let state = &mut self.state;
        ensure(
            replicas.is_sorted_by(|a, b| a < b),
            "replicas are not sorted",
        )?;
        let classes = replicas.iter().map(|node| {
            state
                .nodes
                .get(node)
                .map(|_| state.replica_class_of(*node, id))
        });
        let classes = classes
            .collect::<Option<Vec<_>>>()
            .ok_or("replica on an unknown node")?;
        replicas
            .iter()
            .for_each(|node| state.count_on_node(*node, length, Tally::Add));
        let mut chunk = ChunkRecord::new(length, sha256);
        chunk.replicas = replicas.into_vec().into();
        classes
            .into_iter()
            .for_each(|class| chunk.count_replica(class, Tally::Add));
        self.runs.chunks.0.push((id, chunk));
        Ok(())
    }

    /// Appends extents to the inode that was read last, and counts their references.
    fn take_extents(&mut self, extents: &[FileExtent]) -> LoadResult {
        let last = self.runs.inodes.0.last_mut();
        let (ino, inode) = last.ok_or("extents do not follow an inode")?;
        let file_state = self.state.state_of(*ino, inode.nlink);
        let InodeKind::File(content) = &mut Shared::make_mut(inode).kind else {
            return Err("extents of an inode that is not a regular file");
        };
        for &extent in extents {
            let chunk = self.state.chunks.get_mut(&extent.chunk);
            let chunk = chunk.ok_or("an extent references an unknown chunk")?;
            ensure(
                extent.length > 0 && extent.chunk_end() <= u64::from(chunk.length),
                "an extent is empty or exceeds its chunk",
            )?;
            let start = content.extents.last().map_or(0, FileExtent::end);
            ensure(
                start <= extent.offset && extent.end() <= content.size,
                "an extent is out of order or exceeds its file",
            )?;
            chunk
                .change_refs(file_state, 1, extent.length.into())
                .ok_or("a chunk has too many references")?;
            content.extents.insert(extent);
        }
        Ok(())
    }

    /// Inserts those runs into their maps that are long enough, or that `next` does not continue.
    fn flush_runs(&mut self, next: Option<&SnapshotRecord>) -> LoadResult {
        let state = &mut self.state;
        for (ino, inode) in self
            .runs
            .inodes
            .take(!matches!(next, Some(SnapshotRecord::Inode { .. })))
        {
            ensure(state.inodes.insert(ino, inode).is_none(), "duplicate inode")?;
        }
        for (parent, name, ino) in self
            .runs
            .dentries
            .take(!matches!(next, Some(SnapshotRecord::Dentry { .. })))
        {
            ensure(state.dentry(parent, &name).is_none(), "duplicate dentry")?;
            state.insert_dentry(parent, name, ino);
        }
        // Installing a snapshot invalidates all client caches anyway.
        state.changes.clear();
        for (id, chunk) in self
            .runs
            .chunks
            .take(!matches!(next, Some(SnapshotRecord::Chunk { .. })))
        {
            chunk
                .replicas
                .iter()
                .for_each(|node| state.index_replica(*node, id));
            ensure(state.chunks.insert(id, chunk).is_none(), "duplicate chunk")?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<MetaState, &'static str> {
        self.flush_runs(None)?;
        let mut state = self.state;
        ensure(
            state.directory(InodeId::ROOT).is_ok(),
            "missing root directory",
        )?;
        ensure(
            state.gc_halt.is_some() || state.chunks.values().all(|chunk| chunk.refs() > 0),
            "unreferenced chunk",
        )?;
        let mut unlinked = 0;
        for (ino, inode) in &state.inodes {
            if let InodeKind::Directory { parent, .. } = inode.kind {
                ensure(
                    state.directory(parent).is_ok(),
                    "a directory has an unknown parent",
                )?;
            }
            if inode.nlink == 0 {
                unlinked += 1;
                ensure(
                    inode.content().is_some()
                        && state.trash.contains_key(ino) != state.garbage.contains_key(ino),
                    "an unlinked inode is not either a trash entry or garbage",
                )?;
            }
        }
        ensure(
            unlinked == state.trash.len() + state.garbage.len(),
            "a trash entry or garbage is not an unlinked file",
        )?;
        state.rebuild_chunk_stats();
        state.security.update_bundle_version();
        Ok(state)
    }
}
