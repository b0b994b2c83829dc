//! Reads a snapshot. Everything in it is checked, because it may come from another machine.

use std::{io::Read, sync::Arc};

use dfs_common::{
    ChunkId, FileId, InodeId,
    layout::{Replicas, chunk_count},
};
use imbl::{OrdMap, OrdSet};
use smallvec::SmallVec;

use super::{
    super::{
        command::{RULES, decode_whole},
        event::EventLog,
        name::Name,
        record::{
            Body, Chunk, Inode, Node, Pending, Reserved, Session, Shared, Unpublished, Version,
        },
        recount::Recount,
        slots::{Listed, Page, Slots},
        state::State,
        version::VersionState,
    },
    FORMAT, RECORD_MAX, Record, SnapshotError,
};

/// No state comes to such ids of pages.
const PAGE_IDS_MAX: u64 = 1 << 63;

/// A version whose slots are still being read.
struct OpenVersion {
    id: FileId,
    freed_ns: Option<i64>,
    version: Version,
    /// Its slots, if they are listed one by one.
    chunks: SmallVec<[ChunkId; 1]>,
    pages: Vec<Shared<Page>>,
}

/// Records of one kind that are waiting to be inserted into their map.
///
/// The records are sorted. If they were inserted in this order, the tree would split each node in its middle and never
/// return to the left half, so that every node would stay half empty. Instead, two thirds of a run are inserted first
/// and fill the nodes halfway. The rest falls between them and fills the nodes to three quarters, about as much as in a
/// tree with random insertions.
struct Run<T>(Vec<T>);

/// Records of a run: enough for many nodes of a tree, but little memory.
const RUN_RECORDS: usize = 3 * 1024;

impl<T> Run<T> {
    /// Returns the records in the order in which to insert them. Returns none until there are enough of them, or until
    /// `end` tells that no more follow.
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
    dentries: Run<(InodeId, Name, InodeId)>,
    chunks: Run<(ChunkId, Chunk)>,
    versions: Run<(FileId, Version)>,
}

struct Input {
    state: State,
    runs: Runs,
    /// The version that is being read. Its slots follow directly.
    open: Option<OpenVersion>,
}

/// Reading.
impl State {
    /// Reads what [`State::write_snapshot`] wrote, and nothing after it. Makes many small reads, so `source` should be
    /// buffered.
    ///
    /// # Errors
    /// [`SnapshotError`], also for hostile input.
    pub fn read_snapshot(source: &mut impl Read) -> Result<Self, SnapshotError> {
        Self::empty().read_into(source)
    }

    /// Fills an empty state.
    pub(in crate::fsm) fn read_into(self, source: &mut impl Read) -> Result<Self, SnapshotError> {
        let mut word = [0; 4];
        source.read_exact(&mut word)?;
        let found = u32::from_le_bytes(word);
        if found != FORMAT {
            return Err(SnapshotError::Format { found });
        }
        let mut input = Input {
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
            let record = decode_whole(&buffer)
                .map_err(|source| SnapshotError::Malformed { index, source })?;
            let fault = |what| SnapshotError::Inconsistent { index, what };
            match record {
                Record::Header { .. } if index != 0 => return Err(fault("a second header")),
                Record::Rules(_) if index != 1 => {
                    return Err(fault("the rules are not behind the header"));
                }
                Record::Rules(found) if found > RULES => {
                    return Err(SnapshotError::Rules { found });
                }
                Record::End { records } if records != index => {
                    return Err(fault("records are missing"));
                }
                Record::End { .. } => return input.finish().map_err(fault),
                record if index == 0 && !matches!(record, Record::Header { .. }) => {
                    return Err(fault("no header"));
                }
                record => input.take(record).map_err(fault)?,
            }
        }
        Err(SnapshotError::Inconsistent {
            index: u64::MAX,
            what: "no end",
        })
    }
}

impl State {
    /// Counts slots whose chunks have been read.
    fn list_chunks(&mut self, chunks: &[ChunkId], version_state: VersionState) -> Taken {
        for chunk in chunks.iter().filter(|chunk| !chunk.is_zero()) {
            let record = self
                .chunks
                .get_mut(chunk)
                .ok_or("a slot whose chunk is not there")?;
            *record.slots_mut(version_state) += 1;
        }
        Ok(())
    }
}

type Taken = Result<(), &'static str>;

fn ensure(holds: bool, what: &'static str) -> Taken {
    if holds { Ok(()) } else { Err(what) }
}

impl Input {
    fn take(&mut self, record: Record) -> Taken {
        if !matches!(record, Record::Slots { .. } | Record::Pages { .. }) {
            self.close_version()?;
        }
        self.put_in(Some(&record))?;
        let state = &mut self.state;
        match record {
            Record::Header {
                cluster_id,
                settings,
                next_ino,
                next_session,
                next_node,
                trash_retention_ns,
            } => {
                ensure(settings.chunk_size > 0, "chunks of no bytes")?;
                ensure(trash_retention_ns >= 0, "trash kept for a negative time")?;
                state.trash_retention_ns = trash_retention_ns;
                state.cluster_id = cluster_id;
                state.settings = settings;
                state.next_ino = next_ino;
                state.next_session = next_session;
                state.next_node = next_node;
                Ok(())
            }
            Record::Node(node) => self.take_node(Arc::unwrap_or_clone(node)),
            Record::Session {
                id,
                client_id,
                description,
                opened_ns,
                acked,
            } => {
                ensure(
                    id.0 < state.next_session,
                    "a session of a number not given yet",
                )?;
                let session = Session {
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
                    "two sessions of one client",
                )
            }
            Record::Outcome {
                session,
                seq,
                outcome,
            } => {
                let session = state
                    .sessions
                    .get_mut(&session)
                    .ok_or("an outcome without its session")?;
                Arc::make_mut(session).outcomes.insert(seq, outcome);
                Ok(())
            }
            Record::Inode { ino, inode } => {
                ensure(ino.0 < state.next_ino, "an inode of a number not given yet")?;
                self.runs.inodes.0.push((ino, inode));
                Ok(())
            }
            Record::Dentry { parent, name, ino } => {
                ensure(
                    state.directory(parent).is_ok(),
                    "an entry of something that is no directory",
                )?;
                ensure(
                    state.inodes.contains_key(&ino),
                    "an entry without its inode",
                )?;
                self.runs.dentries.0.push((parent, name, ino));
                Ok(())
            }
            Record::Unpublished { ino, session } => {
                ensure(
                    state.inodes.contains_key(&ino),
                    "an unpublished inode that is not there",
                )?;
                ensure(
                    state.sessions.contains_key(&session),
                    "an unpublished inode without its session",
                )?;
                state.unpublished.insert(
                    ino,
                    Unpublished {
                        session,
                        names: Vec::new(),
                    },
                );
                Ok(())
            }
            Record::Reserved {
                ino,
                parent,
                name,
                replaces,
            } => {
                let unpublished = state
                    .unpublished
                    .get_mut(&ino)
                    .ok_or("a reservation without its inode")?;
                unpublished.names.push(Reserved {
                    parent,
                    name: name.clone(),
                    replaces,
                });
                let key = (parent, name, unpublished.session);
                ensure(
                    state.reservations.insert(key, ino).is_none(),
                    "a reservation twice",
                )
            }
            Record::Chunk {
                id,
                length,
                sha256,
                replicas,
            } => self.take_chunk(id, length, sha256, replicas),
            Record::Version {
                id,
                ino,
                size,
                chunk_size,
                published_s,
                freed_ns,
            } => {
                ensure(chunk_size > 0, "a version of no chunk size")?;
                let version = Version {
                    ino,
                    size,
                    chunk_size,
                    published_s,
                    chunks: Slots::few(&[]),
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
            Record::Slots { id, chunks } => {
                let open = self
                    .open
                    .as_mut()
                    .filter(|open| open.id == id)
                    .ok_or("slots without their version")?;
                open.chunks.extend(chunks);
                ensure(open.pages.is_empty(), "slots of a version that has pages")
            }
            Record::Page { id, chunks } => {
                ensure(
                    (1..=state.page_slots).contains(&chunks.len()),
                    "a page of an impossible length",
                )?;
                ensure(id < PAGE_IDS_MAX, "a page of an impossible number")?;
                let page = Listed::new(Shared::new(Page {
                    id,
                    chunks: chunks.into(),
                }));
                ensure(state.pages.insert(id, page).is_none(), "a page twice")
            }
            Record::Pages { id, pages } => {
                let open = self
                    .open
                    .as_mut()
                    .filter(|open| open.id == id)
                    .ok_or("pages without their version")?;
                for page in pages {
                    open.pages.push(Shared::clone(
                        &state
                            .pages
                            .get(&page)
                            .ok_or("a page that is not there")?
                            .page,
                    ));
                }
                ensure(open.chunks.is_empty(), "pages of a version that has slots")
            }
            Record::Pending {
                id,
                session,
                ino,
                chunk_size,
                publications,
                opened_ns,
            } => {
                ensure(
                    state.sessions.contains_key(&session),
                    "a pending version without its session",
                )?;
                ensure(
                    state.current_version(ino).is_some() || state.unpublished.contains_key(&ino),
                    "written: no file",
                )?;
                let pending = Pending {
                    session,
                    ino,
                    chunk_size,
                    publications,
                    opened_ns,
                    held: OrdSet::new(),
                };
                ensure(
                    chunk_size > 0 && state.pending.insert(id, pending).is_none(),
                    "a pending version twice",
                )?;
                state.pending_by_ino.insert((ino, id));
                state.pending_by_session.insert((session, id));
                Ok(())
            }
            Record::Held { id, chunks } => self.take_held(id, &chunks),
            Record::Doomed { node, chunks } => {
                ensure(
                    state.nodes.contains_key(&node),
                    "doomed copies without their node",
                )?;
                chunks
                    .into_iter()
                    .for_each(|(chunk, length)| state.add_doomed(node, chunk, length));
                Ok(())
            }
            Record::Admin { node, admin } => {
                let node = state
                    .nodes
                    .get_mut(&node)
                    .ok_or("an admin state without its node")?;
                Arc::make_mut(node).admin = admin;
                ensure(
                    state.chunks.is_empty() && self.runs.chunks.0.is_empty(),
                    "an admin state behind the chunks",
                )
            }
            Record::Recount { node, ranges } => {
                ensure(
                    state.nodes.contains_key(&node),
                    "a recount without its node",
                )?;
                state.recounts.insert(
                    node,
                    Recount::new(ranges).ok_or("a recount of malformed ranges")?,
                );
                ensure(
                    state.chunks.is_empty() && self.runs.chunks.0.is_empty(),
                    "a recount behind the chunks",
                )
            }
            Record::Wanted { ranges } => {
                state.rewanted = Some(Recount::new(ranges).ok_or("a recount of malformed ranges")?);
                Ok(())
            }
            Record::EarlierQuorum(earlier) => {
                state.earlier_quorum = Some(earlier);
                Ok(())
            }
            Record::Rules(rules) => {
                state.rules = rules;
                ensure(rules > 1, "the first rules, which are not written")
            }
            Record::Rebalance(rebalance) => {
                state.rebalance = rebalance;
                Ok(())
            }
            Record::RepairLimits(limits) => {
                state.repair_limits = limits;
                Ok(())
            }
            Record::Events { last } => {
                state.events = EventLog::behind(last);
                Ok(())
            }
            Record::Event(event) => state.events.restore(event),
            Record::Restored(restored) => {
                state.restored = Some(restored);
                Ok(())
            }
            Record::Backup { at_s } => {
                state.backup_s = Some(at_s);
                Ok(())
            }
            Record::Leap { to_ns, by_ns } => ensure(
                by_ns > 0 && state.leaps.insert(to_ns, by_ns).is_none(),
                "an impossible leap of time",
            ),
            Record::End { .. } => Ok(()),
            Record::Trashed { id, entry } => {
                ensure(
                    !state.trash.contains_key(&id),
                    "an entry of the trash twice",
                )?;
                state.enter_trash(id, entry);
                Ok(())
            }
            Record::Orphan { ino, origin } => {
                ensure(
                    state.inodes.contains_key(&ino),
                    "a file without names that is not there",
                )?;
                ensure(
                    state.orphans.insert(ino, origin).is_none(),
                    "a file without names twice",
                )
            }
        }
    }

    fn take_node(&mut self, mut node: Node) -> Taken {
        let state = &mut self.state;
        ensure(
            node.id.0 < state.next_node,
            "a node of a number not given yet",
        )?;
        ensure(
            state.nodes_by_uuid.insert(node.uuid, node.id).is_none(),
            "two nodes of one uuid",
        )?;
        node.chunk_count = 0;
        node.chunk_bytes = 0;
        ensure(
            state.nodes.insert(node.id, Arc::new(node)).is_none(),
            "a node twice",
        )
    }

    fn take_chunk(
        &mut self,
        id: ChunkId,
        length: u32,
        sha256: [u8; 32],
        replicas: Replicas,
    ) -> Taken {
        let state = &mut self.state;
        ensure(replicas.is_sorted_by(|a, b| a < b), "replicas in disorder")?;
        let shares = replicas
            .iter()
            .map(|node| state.nodes.get(node).map(|_| state.share_of(*node, id)));
        let shares = shares
            .collect::<Option<Vec<_>>>()
            .ok_or("a copy without its node")?;
        replicas
            .iter()
            .for_each(|node| state.count_on_node(*node, length, true));
        let replicas = replicas.into_vec().into();
        let mut chunk = Chunk {
            length,
            sha256,
            replicas,
            live: 0,
            leaving: 0,
            published: 0,
            trashed: 0,
            garbage: 0,
            held: 0,
        };
        shares
            .into_iter()
            .for_each(|share| chunk.count_copy(share, true));
        self.runs.chunks.0.push((id, chunk));
        Ok(())
    }

    fn take_held(&mut self, id: FileId, chunks: &[ChunkId]) -> Taken {
        let pending = self
            .state
            .pending
            .get_mut(&id)
            .ok_or("held chunks without their pending version")?;
        for chunk in chunks {
            let record = self
                .state
                .chunks
                .get_mut(chunk)
                .ok_or("a held chunk that is not there")?;
            ensure(pending.held.insert(*chunk).is_none(), "a held chunk twice")?;
            record.held += 1;
        }
        Ok(())
    }

    fn close_version(&mut self) -> Taken {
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
            (Some(_), true) => return Err("a version in the trash that is garbage"),
        };
        version.chunks = match pages.is_empty() {
            // Before there were pages, large versions were written like small ones.
            true => state.new_slots(chunks.iter(), None),
            false => {
                Slots::paged(pages, state.page_slots).ok_or("pages that do not fit together")?
            }
        };
        let count = version.chunks.len() as u64;
        ensure(
            count == chunk_count(version.size, version.chunk_size),
            "slots do not fit a size",
        )?;
        match version.chunks.pages() {
            [] => state.list_chunks(&chunks, version_state)?,
            pages => pages.iter().for_each(|page| {
                state.count_page(page, None, Some(version_state));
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
    fn put_in(&mut self, next: Option<&Record>) -> Taken {
        let state = &mut self.state;
        for (ino, inode) in self
            .runs
            .inodes
            .take(!matches!(next, Some(Record::Inode { .. })))
        {
            ensure(state.inodes.insert(ino, inode).is_none(), "an inode twice")?;
        }
        for (parent, name, ino) in self
            .runs
            .dentries
            .take(!matches!(next, Some(Record::Dentry { .. })))
        {
            ensure(state.published(parent, &name).is_none(), "an entry twice")?;
            state.insert_dentry(parent, name, ino);
        }
        // Not needed: when a snapshot is installed, clients are told to drop everything they have cached.
        state.changes.clear();
        for (id, chunk) in self
            .runs
            .chunks
            .take(!matches!(next, Some(Record::Chunk { .. })))
        {
            chunk
                .replicas
                .iter()
                .for_each(|node| state.index_copy(*node, id));
            ensure(state.chunks.insert(id, chunk).is_none(), "a chunk twice")?;
        }
        let is_version = matches!(
            next,
            Some(Record::Version { .. } | Record::Slots { .. } | Record::Pages { .. })
        );
        for (id, version) in self.runs.versions.take(!is_version) {
            ensure(
                state.versions.insert(id, Shared::new(version)).is_none(),
                "a version twice",
            )?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<State, &'static str> {
        self.close_version()?;
        self.put_in(None)?;
        let mut state = self.state;
        for listed in state.pages.clone().values() {
            state.list_chunks(
                &listed.page.chunks,
                listed.version_state().ok_or("a page without versions")?,
            )?;
        }
        ensure(state.directory(InodeId::ROOT).is_ok(), "no root")?;
        ensure(
            state.chunks.values().all(|chunk| chunk.refs() > 0),
            "a chunk without references",
        )?;
        let mut current = 0;
        for inode in state.inodes.values() {
            match inode.body {
                Body::File { version: Some(id) } => {
                    let is_there = state.versions.contains_key(&id)
                        && !state.garbage.contains_key(&id)
                        && !state.trash.contains_key(&id);
                    ensure(is_there, "a file without its version")?;
                    current += 1;
                }
                Body::Directory { parent, .. } => {
                    ensure(
                        state.directory(parent).is_ok(),
                        "a directory without its parent",
                    )?;
                }
                Body::File { version: None } | Body::Symlink { .. } | Body::Special { .. } => {}
            }
        }
        let others = state.garbage.len() + state.trash.len();
        ensure(
            current + others == state.versions.len(),
            "a version that nothing names",
        )?;
        state.recount_chunks();
        Ok(state)
    }
}
