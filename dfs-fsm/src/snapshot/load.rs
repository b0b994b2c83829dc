//! Snapshot loading. The input may come from another machine, so every record is validated.

use std::{io::Read, sync::Arc};

use dfs_common::{
    ChunkId, FileId, InodeId,
    layout::{Replicas, chunk_count},
};
use imbl::{OrdMap, OrdSet};
use smallvec::SmallVec;

use super::{FORMAT, RECORD_MAX, SnapshotError, SnapshotRecord};
use crate::{
    chunks::reclassify::Reclassification,
    cluster::event::EventLog,
    command::{FEATURE_VERSION_MAX, decode_exact},
    content::{
        chunk_map::{ChunkMap, MapBlock, RefCountedBlock},
        version::VersionState,
    },
    namespace::dentry::EntryName,
    record::{
        ChunkRecord, FileVersion, Inode, InodeKind, ReservedName, SessionRecord, Shared,
        StorageNode, UncommittedInode, WriteLease,
    },
    state::MetaState,
};

/// No state comes to such ids of pages.
const BLOCK_ID_MAX: u64 = 1 << 63;

/// A version whose slots are still being read.
struct OpenVersion {
    id: FileId,
    freed_ns: Option<i64>,
    version: FileVersion,
    /// Its slots, if they are listed one by one.
    chunks: SmallVec<[ChunkId; 1]>,
    pages: Vec<Shared<MapBlock>>,
}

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
    versions: Run<(FileId, FileVersion)>,
}

struct SnapshotLoader {
    state: MetaState,
    runs: Runs,
    /// The version that is being read. Its slots follow directly.
    open: Option<OpenVersion>,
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
            open: None,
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
            let fault = |what| SnapshotError::Inconsistent { index, what };
            match record {
                SnapshotRecord::Header { .. } if index != 0 => {
                    return Err(fault("duplicate header"));
                }
                SnapshotRecord::FeatureVersion(_) if index != 1 => {
                    return Err(fault("the feature version does not follow the header"));
                }
                SnapshotRecord::FeatureVersion(found) if found > FEATURE_VERSION_MAX => {
                    return Err(SnapshotError::FeatureVersion { found });
                }
                SnapshotRecord::End { records } if records != index => {
                    return Err(fault("records are missing"));
                }
                SnapshotRecord::End { .. } => return input.finish().map_err(fault),
                record if index == 0 && !matches!(record, SnapshotRecord::Header { .. }) => {
                    return Err(fault("missing header"));
                }
                record => input.take(record).map_err(fault)?,
            }
        }
        Err(SnapshotError::Inconsistent {
            index: u64::MAX,
            what: "missing end record",
        })
    }
}

impl MetaState {
    /// Counts slots whose chunks have been read.
    fn list_chunks(&mut self, chunks: &[ChunkId], version_state: VersionState) -> LoadResult {
        for chunk in chunks.iter().filter(|chunk| !chunk.is_zero()) {
            let record = self
                .chunks
                .get_mut(chunk)
                .ok_or("a slot references an unknown chunk")?;
            *record.slots_mut(version_state) += 1;
        }
        Ok(())
    }
}

type LoadResult = Result<(), &'static str>;

fn ensure(holds: bool, what: &'static str) -> LoadResult {
    if holds { Ok(()) } else { Err(what) }
}

impl SnapshotLoader {
    fn take(&mut self, record: SnapshotRecord) -> LoadResult {
        if !matches!(
            record,
            SnapshotRecord::Slots { .. } | SnapshotRecord::Blocks { .. }
        ) {
            self.close_version()?;
        }
        self.flush_runs(Some(&record))?;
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
                opened_ns,
                acked,
            } => {
                ensure(id.0 < state.next_session, "session id was never assigned")?;
                let session = SessionRecord {
                    id,
                    client_id,
                    description,
                    opened_ns,
                    acked,
                    outcomes: OrdMap::new(),
                };
                state.sessions.insert(id, Arc::new(session));
                ensure(
                    state.sessions_by_client.insert(client_id, id).is_none(),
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
                self.runs.inodes.0.push((ino, inode));
                Ok(())
            }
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
            SnapshotRecord::Uncommitted { ino, session } => {
                ensure(state.inodes.contains_key(&ino), "unknown uncommitted inode")?;
                ensure(
                    state.sessions.contains_key(&session),
                    "uncommitted inode of an unknown session",
                )?;
                state.uncommitted.insert(
                    ino,
                    UncommittedInode {
                        session,
                        names: Vec::new(),
                    },
                );
                Ok(())
            }
            SnapshotRecord::Reserved {
                ino,
                parent,
                name,
                replaces,
            } => {
                let unpublished = state
                    .uncommitted
                    .get_mut(&ino)
                    .ok_or("reservation for an unknown inode")?;
                unpublished.names.push(ReservedName {
                    parent,
                    name: name.clone(),
                    replaces,
                });
                let key = (parent, name, unpublished.session);
                ensure(
                    state.reservations.insert(key, ino).is_none(),
                    "duplicate reservation",
                )
            }
            SnapshotRecord::Chunk {
                id,
                length,
                sha256,
                replicas,
            } => self.take_chunk(id, length, sha256, replicas),
            SnapshotRecord::Version {
                id,
                ino,
                size,
                chunk_size,
                committed_s: commit_time_s,
                freed_ns,
            } => {
                ensure(chunk_size > 0, "a version has chunk size zero")?;
                let version = FileVersion {
                    ino,
                    size,
                    chunk_size,
                    committed_s: commit_time_s,
                    chunks: ChunkMap::few(&[]),
                };
                self.open = Some(OpenVersion {
                    id,
                    freed_ns,
                    version,
                    chunks: SmallVec::new(),
                    pages: Vec::new(),
                });
                Ok(())
            }
            SnapshotRecord::Slots { id, chunks } => {
                let open = self
                    .open
                    .as_mut()
                    .filter(|open| open.id == id)
                    .ok_or("slots outside a version")?;
                open.chunks.extend(chunks);
                ensure(open.pages.is_empty(), "a version has both slots and blocks")
            }
            SnapshotRecord::Block { id, chunks } => {
                ensure(
                    (1..=state.block_slots).contains(&chunks.len()),
                    "invalid chunk map block length",
                )?;
                ensure(id < BLOCK_ID_MAX, "invalid chunk map block id")?;
                let page = RefCountedBlock::new(Shared::new(MapBlock {
                    id,
                    chunks: chunks.into(),
                }));
                ensure(
                    state.blocks.insert(id, page).is_none(),
                    "duplicate chunk map block",
                )
            }
            SnapshotRecord::Blocks { id, pages } => {
                let open = self
                    .open
                    .as_mut()
                    .filter(|open| open.id == id)
                    .ok_or("blocks outside a version")?;
                for page in pages {
                    open.pages.push(Shared::clone(
                        &state
                            .blocks
                            .get(&page)
                            .ok_or("unknown chunk map block")?
                            .block,
                    ));
                }
                ensure(
                    open.chunks.is_empty(),
                    "a version has both blocks and slots",
                )
            }
            SnapshotRecord::WriteLease {
                id,
                session,
                ino,
                chunk_size,
                commits: commit_count,
                opened_ns,
            } => {
                ensure(
                    state.sessions.contains_key(&session),
                    "write lease of an unknown session",
                )?;
                ensure(
                    state.current_version(ino).is_some() || state.uncommitted.contains_key(&ino),
                    "write lease on an inode that is not a file",
                )?;
                let pending = WriteLease {
                    session,
                    ino,
                    chunk_size,
                    commits: commit_count,
                    opened_ns,
                    staged: OrdSet::new(),
                };
                ensure(
                    chunk_size > 0 && state.write_leases.insert(id, pending).is_none(),
                    "duplicate or invalid write lease",
                )?;
                state.leases_by_ino.insert((ino, id));
                state.leases_by_session.insert((session, id));
                Ok(())
            }
            SnapshotRecord::Staged { id, chunks } => self.take_staged(id, &chunks),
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
            SnapshotRecord::EarlierQuorum(earlier) => {
                state.earlier_quorum = Some(earlier);
                Ok(())
            }
            SnapshotRecord::FeatureVersion(rules) => {
                state.feature_version = rules;
                ensure(rules > 0, "the feature version is zero")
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
            SnapshotRecord::End { .. } => Ok(()),
            SnapshotRecord::Trashed { id, entry } => {
                ensure(!state.trash.contains_key(&id), "duplicate trash entry")?;
                state.enter_trash(id, entry);
                Ok(())
            }
            SnapshotRecord::UnlinkedOpen { ino, origin } => {
                ensure(state.inodes.contains_key(&ino), "unknown unlinked inode")?;
                ensure(
                    state.unlinked_open.insert(ino, origin).is_none(),
                    "duplicate unlinked inode",
                )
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
        let shares = replicas.iter().map(|node| {
            state
                .nodes
                .get(node)
                .map(|_| state.replica_class_of(*node, id))
        });
        let shares = shares
            .collect::<Option<Vec<_>>>()
            .ok_or("replica on an unknown node")?;
        replicas
            .iter()
            .for_each(|node| state.count_on_node(*node, length, true));
        let replicas = replicas.into_vec().into();
        let mut chunk = ChunkRecord {
            length,
            sha256,
            replicas,
            live: 0,
            draining: 0,
            current: 0,
            trashed: 0,
            garbage: 0,
            staged: 0,
        };
        shares
            .into_iter()
            .for_each(|class| chunk.count_replica(class, true));
        self.runs.chunks.0.push((id, chunk));
        Ok(())
    }

    fn take_staged(&mut self, id: FileId, chunks: &[ChunkId]) -> LoadResult {
        let pending = self
            .state
            .write_leases
            .get_mut(&id)
            .ok_or("staged chunks of an unknown write lease")?;
        for chunk in chunks {
            let record = self
                .state
                .chunks
                .get_mut(chunk)
                .ok_or("unknown staged chunk")?;
            ensure(
                pending.staged.insert(*chunk).is_none(),
                "duplicate staged chunk",
            )?;
            record.staged += 1;
        }
        Ok(())
    }

    fn close_version(&mut self) -> LoadResult {
        let Some(OpenVersion {
            id,
            freed_ns,
            mut version,
            chunks,
            pages,
        }) = self.open.take()
        else {
            return Ok(());
        };
        let state = &mut self.state;
        let version_state = match (freed_ns, state.trash.contains_key(&id)) {
            (None, false) => VersionState::Current,
            (None, true) => VersionState::Trashed,
            (Some(_), false) => VersionState::Garbage,
            (Some(_), true) => return Err("a version is both trash and garbage"),
        };
        version.chunks = if pages.is_empty() {
            ensure(
                chunks.len() <= state.block_slots,
                "too many slots outside of blocks",
            )?;
            ChunkMap::few(&chunks)
        } else {
            ChunkMap::from_blocks(pages, state.block_slots)
                .ok_or("invalid sequence of chunk map blocks")?
        };
        let count = version.chunks.len() as u64;
        ensure(
            count == chunk_count(version.size, version.chunk_size),
            "the slot count does not match the file size",
        )?;
        match version.chunks.blocks() {
            [] => state.list_chunks(&chunks, version_state)?,
            pages => pages.iter().for_each(|page| {
                state.count_block(page, None, Some(version_state));
            }),
        }
        if let Some(freed_ns) = freed_ns {
            state.garbage.insert(id, freed_ns);
            state.garbage_by_age.insert((freed_ns, id));
        }
        self.runs.versions.0.push((id, version));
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
            ensure(state.committed(parent, &name).is_none(), "duplicate dentry")?;
            state.insert_dentry(parent, name, ino);
        }
        // Not needed: when a snapshot is installed, clients are told to drop everything they have
        // cached.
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
        let is_version = matches!(
            next,
            Some(
                SnapshotRecord::Version { .. }
                    | SnapshotRecord::Slots { .. }
                    | SnapshotRecord::Blocks { .. }
            )
        );
        for (id, version) in self.runs.versions.take(!is_version) {
            ensure(
                state.versions.insert(id, Shared::new(version)).is_none(),
                "duplicate version",
            )?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<MetaState, &'static str> {
        self.close_version()?;
        self.flush_runs(None)?;
        let mut state = self.state;
        for listed in state.blocks.clone().values() {
            state.list_chunks(
                &listed.block.chunks,
                listed
                    .version_state()
                    .ok_or("unreferenced chunk map block")?,
            )?;
        }
        ensure(
            state.directory(InodeId::ROOT).is_ok(),
            "missing root directory",
        )?;
        ensure(
            state.gc_halt.is_some() || state.chunks.values().all(|chunk| chunk.refs() > 0),
            "unreferenced chunk",
        )?;
        let mut current = 0;
        for inode in state.inodes.values() {
            match inode.kind {
                InodeKind::File { version: Some(id) } => {
                    let is_there = state.versions.contains_key(&id)
                        && !state.garbage.contains_key(&id)
                        && !state.trash.contains_key(&id);
                    ensure(is_there, "a file references an unknown version")?;
                    current += 1;
                }
                InodeKind::Directory { parent, .. } => {
                    ensure(
                        state.directory(parent).is_ok(),
                        "a directory has an unknown parent",
                    )?;
                }
                InodeKind::File { version: None }
                | InodeKind::Symlink { .. }
                | InodeKind::Special { .. } => {}
            }
        }
        let others = state.garbage.len() + state.trash.len();
        ensure(
            current + others == state.versions.len(),
            "unreferenced version",
        )?;
        state.rebuild_chunk_stats();
        Ok(state)
    }
}
