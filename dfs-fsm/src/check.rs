//! Verifies the invariants of the state by recomputing all derived data.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use dfs_common::{ChunkId, FileId, InodeId, NodeId, layout::chunk_count};
use imbl::OrdSet;

use crate::{
    chunks::replica_index::prefix,
    cluster::session::OUTCOMES_MAX,
    content::{chunk_map::RefCountedBlock, trash::TrashCursor, version::VersionState},
    record::{InodeKind, PendingDeleteStats, ReplicaClass, ReservedName, Shared},
    state::MetaState,
};

/// Checks every invariant.
///
/// # Errors
/// One line for each violation.
pub fn check(state: &MetaState) -> Result<(), Vec<String>> {
    let mut check = Checker {
        state,
        violations: Vec::new(),
    };
    if let Some(cause) = state.gc_halt {
        check.violations.push(cause.to_string());
    }
    check.names();
    check.directories();
    check.uncommitted();
    check.places();
    check.versions();
    check.trash();
    check.write_leases();
    check.references();
    check.replicas();
    check.counters();
    check.sessions_and_nodes();
    check.violations.extend(state.events.violations());
    if check.violations.is_empty() {
        Ok(())
    } else {
        Err(check.violations)
    }
}

struct Checker<'a> {
    state: &'a MetaState,
    violations: Vec<String>,
}

impl Checker<'_> {
    fn require(&mut self, holds: bool, fault: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(fault());
        }
    }

    /// Link counts match the names.
    fn names(&mut self) {
        let state = self.state;
        let mut names: BTreeMap<InodeId, u32> = BTreeMap::from([(InodeId::ROOT, 1)]);
        for ((parent, name), ino) in &state.dentries {
            *names.entry(*ino).or_default() += 1;
            let entry = || format!("\"{}\" in {parent}", name.escape_ascii());
            self.require(state.directory(*parent).is_ok(), || {
                format!("{}: no such directory", entry())
            });
            self.require(state.inodes.contains_key(ino), || {
                format!("{}: inode {ino} is not there", entry())
            });
            self.require(!state.uncommitted.contains_key(ino), || {
                format!("{}: {ino} is uncommitted", entry())
            });
        }
        for ino in state.reservations.values() {
            *names.entry(*ino).or_default() += 1;
        }
        for (ino, inode) in &state.inodes {
            let counted = names.get(ino).copied().unwrap_or(0);
            self.require(counted == inode.names, || {
                format!("inode {ino}: {} names, {counted} found", inode.names)
            });
            let is_written = state
                .leases_by_ino
                .range((*ino, FileId([0; 16]))..)
                .next()
                .is_some_and(|p| p.0 == *ino);
            self.require(counted > 0 || is_written, || {
                format!("inode {ino}: neither named nor written")
            });
            self.require(ino.0 < state.next_ino, || {
                format!("inode {ino}: number not given yet")
            });
        }
    }

    /// Every directory is below the root and has exactly one name.
    fn directories(&mut self) {
        let state = self.state;
        let mut subdirs: BTreeMap<InodeId, u32> = BTreeMap::new();
        for ((parent, _), ino) in &state.dentries {
            if let Some(InodeKind::Directory { parent: above, .. }) =
                state.inodes.get(ino).map(|inode| &inode.kind)
            {
                *subdirs.entry(*parent).or_default() += 1;
                self.require(above == parent, || {
                    format!("directory {ino} in {parent} says it is in {above}")
                });
            }
        }
        for (ino, inode) in &state.inodes {
            let InodeKind::Directory {
                parent,
                subdirs: recorded,
            } = &inode.kind
            else {
                continue;
            };
            let counted = subdirs.get(ino).copied().unwrap_or(0);
            self.require(counted == *recorded, || {
                format!("directory {ino}: {recorded} sub-directories, {counted} found")
            });
            self.require(inode.names == 1, || {
                format!("directory {ino} has {} names", inode.names)
            });
            let mut above = *parent;
            let mut seen = BTreeSet::from([*ino]);
            while above != InodeId::ROOT && seen.insert(above) {
                above = match state.inodes.get(&above).map(|inode| &inode.kind) {
                    Some(InodeKind::Directory { parent, .. }) => *parent,
                    Some(_) | None => break,
                };
            }
            self.require(above == InodeId::ROOT, || {
                format!("directory {ino} is not below the root")
            });
        }
    }

    fn uncommitted(&mut self) {
        let state = self.state;
        let mut reserved = 0;
        for (ino, unpublished) in &state.uncommitted {
            let session = unpublished.session;
            let body = state.inodes.get(ino).map(|inode| &inode.kind);
            self.require(body == Some(&InodeKind::File { version: None }), || {
                format!("uncommitted {ino} is {body:?}")
            });
            self.require(state.sessions.contains_key(&session), || {
                format!("uncommitted {ino}: no session {session}")
            });
            for ReservedName { parent, name, .. } in &unpublished.names {
                reserved += 1;
                let found = state.reservations.get(&(*parent, name.clone(), session));
                self.require(found == Some(ino), || {
                    format!("uncommitted {ino}: reservation says {found:?}")
                });
                let published = state.committed(*parent, name);
                let is_directory = published.is_some_and(|other| state.directory(other).is_ok());
                self.require(!is_directory, || {
                    format!("uncommitted {ino} would replace directory {published:?}")
                });
            }
        }
        self.require(reserved == state.reservations.len(), || {
            format!("{reserved} of all reservations belong to inodes")
        });
    }

    /// A version is either the current one of exactly one inode, or in the trash, or garbage.
    fn versions(&mut self) {
        let state = self.state;
        let mut named: BTreeMap<FileId, u32> = BTreeMap::new();
        for (ino, inode) in &state.inodes {
            if let InodeKind::File { version } = inode.kind {
                let is_uncommitted = state.uncommitted.contains_key(ino);
                self.require(version.is_some() != is_uncommitted, || {
                    format!("file {ino}: version {version:?}")
                });
                version
                    .into_iter()
                    .for_each(|id| *named.entry(id).or_default() += 1);
            }
        }
        for (id, version) in &state.versions {
            let names = named.remove(id).unwrap_or(0);
            let is_old = state.garbage.contains_key(id) || state.trash.contains_key(id);
            let wanted = u32::from(!is_old);
            self.require(names == wanted, || {
                format!("version {id}: named {names} times, not {wanted}")
            });
            let slots = chunk_count(version.size, version.chunk_size);
            self.require(slots == version.chunks.len() as u64, || {
                format!("version {id}: {slots} slots expected")
            });
            let full = version
                .chunks
                .blocks()
                .split_last()
                .map_or(&[][..], |(_, full)| full);
            let is_paged = version.chunks.len() > state.block_slots;
            let is_cut = is_paged != full.is_empty()
                && full
                    .iter()
                    .all(|page| page.chunks.len() == state.block_slots);
            self.require(is_cut, || {
                format!("version {id}: {slots} slots in {} full pages", full.len())
            });
        }
        self.require(named.is_empty(), || {
            format!("versions that are not there: {named:?}")
        });
        let by_age: Vec<_> = state
            .garbage_by_age
            .iter()
            .map(|(at, id)| (*id, *at))
            .collect();
        let by_id: BTreeMap<_, _> = by_age.iter().copied().collect();
        self.require(
            by_id.len() == by_age.len() && by_id.iter().eq(state.garbage.iter()),
            || "garbage is not indexed by age".to_owned(),
        );
        let lost: Vec<_> = state
            .garbage
            .keys()
            .filter(|id| !state.versions.contains_key(*id))
            .collect();
        self.require(lost.is_empty(), || {
            format!("garbage that is not there: {lost:?}")
        });
    }

    /// Each entry of the trash is a version that nothing else holds, and is indexed.
    fn trash(&mut self) {
        let state = self.state;
        for (id, entry) in &state.trash {
            self.require(state.versions.contains_key(id), || {
                format!("trash {id} is no version")
            });
            self.require(!state.garbage.contains_key(id), || {
                format!("trash {id} is garbage")
            });
            let by_path = TrashCursor {
                path: Arc::clone(&entry.path),
                at_ns: entry.at_ns,
                id: *id,
            };
            let is_indexed = state.trash_by_age.contains(&(entry.at_ns, *id))
                && state.trash_by_path.contains(&by_path);
            self.require(is_indexed, || format!("trash {id} is not indexed"));
        }
        let count = state.trash.len();
        let indexed = (state.trash_by_age.len(), state.trash_by_path.len());
        self.require(indexed == (count, count), || {
            format!("{count} entries of the trash, {indexed:?} indexed")
        });
        for ino in state.unlinked_open.keys() {
            let names = state.inodes.get(ino).map(|inode| inode.names);
            self.require(names == Some(0), || {
                format!("file {ino} without names has {names:?}")
            });
        }
    }

    /// The names recorded for each inode match the dentries.
    fn places(&mut self) {
        let state = self.state;
        let mut places: BTreeMap<InodeId, Vec<_>> = BTreeMap::new();
        for ((parent, name), ino) in &state.dentries {
            places
                .entry(*ino)
                .or_default()
                .push((*parent, name.clone()));
        }
        let mut linked = 0;
        for (ino, inode) in &state.inodes {
            let counted = places.remove(ino).unwrap_or_default();
            let recorded: Vec<_> = state.places(*ino).collect();
            self.require(recorded == counted, || {
                format!("inode {ino} is at {recorded:?}, found at {counted:?}")
            });
            self.require(inode.place.is_some() == (counted.len() == 1), || {
                format!("inode {ino}: {:?}", inode.place)
            });
            linked += if counted.len() > 1 { counted.len() } else { 0 };
        }
        self.require(linked == state.links.len(), || {
            format!("{linked} linked names, {} indexed", state.links.len())
        });
    }

    fn write_leases(&mut self) {
        let state = self.state;
        for (id, pending) in &state.write_leases {
            let is_indexed = state.leases_by_ino.contains(&(pending.ino, *id))
                && state.leases_by_session.contains(&(pending.session, *id));
            self.require(is_indexed, || format!("pending {id} is not indexed"));
            self.require(state.sessions.contains_key(&pending.session), || {
                format!("pending {id} has no session")
            });
            let is_file = state
                .inodes
                .get(&pending.ino)
                .is_some_and(|inode| matches!(inode.kind, InodeKind::File { .. }));
            self.require(is_file, || {
                format!("pending {id}: {} is not a file", pending.ino)
            });
        }
        let count = state.write_leases.len();
        let indexed = (state.leases_by_ino.len(), state.leases_by_session.len());
        self.require(indexed == (count, count), || {
            format!("{count} write leases, {indexed:?} indexed")
        });
    }

    /// Reference counts match the slots and write leases, and every recorded chunk has a reference.
    fn references(&mut self) {
        let state = self.state;
        let mut counts: BTreeMap<ChunkId, (u32, u32, u32, u32)> = BTreeMap::new();
        let mut count = |version_state: VersionState,
                         chunks: &mut dyn Iterator<Item = &ChunkId>| {
            for chunk in chunks.filter(|chunk| !chunk.is_zero()) {
                let count = counts.entry(*chunk).or_default();
                match version_state {
                    VersionState::Current => count.0 += 1,
                    VersionState::Trashed => count.1 += 1,
                    VersionState::Garbage => count.2 += 1,
                }
            }
        };
        let mut pages: BTreeMap<u64, RefCountedBlock> = BTreeMap::new();
        for (id, version) in &state.versions {
            let version_state = state.version_state_of(*id);
            for page in version.chunks.blocks() {
                let listed = pages
                    .entry(page.id)
                    .or_insert_with(|| RefCountedBlock::new(Shared::clone(page)));
                listed.versions[version_state as usize] += 1;
                self.require(listed.block == *page, || {
                    format!("version {id}: page {} has other chunks", page.id)
                });
            }
            if version.chunks.blocks().is_empty() {
                count(version_state, &mut version.chunks.iter());
            }
        }
        for listed in pages.values() {
            let best = listed.versions.iter().position(|versions| *versions > 0);
            let version_state = [
                VersionState::Current,
                VersionState::Trashed,
                VersionState::Garbage,
            ][best.unwrap_or_default()];
            count(version_state, &mut listed.block.chunks.iter());
        }
        self.require(pages.iter().eq(state.blocks.iter()), || {
            let of = |listed: &RefCountedBlock| (listed.block.id, listed.versions);
            let recorded = state.blocks.values().map(of);
            let counted = pages.values().map(of);
            format!(
                "pages {:?}, counted {:?}",
                recorded.collect::<Vec<_>>(),
                counted.collect::<Vec<_>>()
            )
        });
        for chunk in state
            .write_leases
            .values()
            .flat_map(|pending| pending.staged.iter())
        {
            counts.entry(*chunk).or_default().3 += 1;
        }
        for (id, chunk) in &state.chunks {
            let recorded = (chunk.current, chunk.trashed, chunk.garbage, chunk.staged);
            let counted = counts.remove(id).unwrap_or_default();
            self.require(recorded == counted && chunk.refs() > 0, || {
                format!(
                    "chunk {id}: references {recorded:?} (committed, trashed, garbage, held), \
                 {counted:?} found"
                )
            });
        }
        self.require(counts.is_empty(), || {
            format!("chunks that are not there: {counts:?}")
        });
    }

    fn replicas(&mut self) {
        let state = self.state;
        let mut copies = 0;
        let mut prefixes = BTreeSet::new();
        let mut on_node = BTreeMap::new();
        for (id, chunk) in &state.chunks {
            let mut live = 0;
            let mut leaving = 0;
            for node in &chunk.replicas {
                copies += 1;
                let class = state.replica_class_of(*node, *id);
                live += u16::from(class != ReplicaClass::Lost);
                leaving += u16::from(class == ReplicaClass::Draining);
                let is_member = state.node(*node).is_some_and(|node| node.is_member());
                self.require(
                    is_member || state.reclassifications.contains_key(node),
                    || format!("chunk {id}: node {node} was removed"),
                );
                let (count, bytes) = on_node.entry(*node).or_insert((0_u64, 0_u64));
                *count += 1;
                *bytes += u64::from(chunk.length);
                let is_indexed = state
                    .chunks_by_node
                    .get(node)
                    .is_some_and(|held| held.contains(&prefix(*id)));
                prefixes.insert((*node, prefix(*id)));
                self.require(is_indexed, || {
                    format!("chunk {id}: node {node} is not indexed")
                });
                self.require(!state.is_pending_delete(*node, *id), || {
                    format!("chunk {id} is pending deletion on its holder {node}")
                });
            }
            let recorded = (chunk.live, chunk.draining);
            self.require(recorded == (live, leaving), || {
                format!(
                    "chunk {id}: {recorded:?} live and leaving replicas, {live} and {leaving} found"
                )
            });
            self.require(chunk.replicas.is_sorted_by(|a, b| a < b), || {
                format!("chunk {id}: replicas in disorder")
            });
        }
        let indexed: usize = state.chunks_by_node.values().map(OrdSet::len).sum();
        self.require(prefixes.len() == indexed, || {
            format!("{copies} replicas, but {indexed} entries in the index")
        });
        for node in state.nodes() {
            let counted = on_node.remove(&node.id).unwrap_or_default();
            let recorded = (node.chunk_count, node.chunk_bytes);
            self.require(recorded == counted, || {
                format!("node {}: {recorded:?} chunks, {counted:?} found", node.id)
            });
        }
        self.require(on_node.is_empty(), || {
            format!("replicas on unknown nodes: {on_node:?}")
        });
        let lost: BTreeSet<_> = state
            .pending_deletes
            .keys()
            .map(|(node, _)| node)
            .filter(|n| !state.nodes.contains_key(*n))
            .collect();
        self.require(lost.is_empty(), || {
            format!("pending deletes on unknown nodes: {lost:?}")
        });
        let mut delete_totals: BTreeMap<NodeId, PendingDeleteStats> = BTreeMap::new();
        for ((node, _), length) in &state.pending_deletes {
            let on = delete_totals.entry(*node).or_default();
            on.replicas += 1;
            on.bytes += u64::from(*length);
        }
        self.require(
            delete_totals.iter().eq(state.pending_delete_stats.iter()),
            || {
                format!(
                    "pending deletes: {:?}, counted {delete_totals:?}",
                    state.pending_delete_stats
                )
            },
        );
    }

    fn counters(&mut self) {
        let mut recomputed = self.state.clone();
        recomputed.rebuild_chunk_stats();
        let recorded = self.state.counters();
        let counted = recomputed.counters();
        self.require(recorded == counted, || {
            format!("stats {recorded:?}, counted {counted:?}")
        });
        let is_ordered = self.state.under_replicated == recomputed.under_replicated;
        self.require(is_ordered, || "the order of danger is wrong".to_owned());
        let is_indexed = self.state.over_replicated == recomputed.over_replicated;
        self.require(is_indexed, || {
            "chunks with too many replicas are not indexed".to_owned()
        });
        let said_risks = &self.state.risks;
        let counted_risks = &recomputed.risks;
        self.require(said_risks == counted_risks, || {
            format!("risks {said_risks:?}, counted {counted_risks:?}")
        });
        let recorded_remaining = &self.state.drain_remaining;
        let counted_remaining = &recomputed.drain_remaining;
        self.require(recorded_remaining == counted_remaining, || {
            format!("resting {recorded_remaining:?}, counted {counted_remaining:?}")
        });
        let said_ties = &self.state.dependencies;
        let counted_ties = &recomputed.dependencies;
        self.require(said_ties == counted_ties, || {
            format!("ties {said_ties:?}, counted {counted_ties:?}")
        });
        self.require(
            recorded.chunks == recorded.full + recorded.under_replicated + recorded.missing,
            || format!("{recorded:?}"),
        );
    }

    fn sessions_and_nodes(&mut self) {
        let state = self.state;
        for session in state.sessions() {
            let id = session.id;
            let first = session.outcomes.get_min().map(|(seq, _)| *seq);
            self.require(first.is_none_or(|seq| seq > session.acked), || {
                format!("session {id} kept outcome {first:?}")
            });
            self.require(session.outcomes.len() <= OUTCOMES_MAX, || {
                format!("session {id} keeps too many outcomes")
            });
            let found = state.sessions_by_client.get(&session.client_id);
            self.require(found == Some(&id), || {
                format!("session {id}: its client has {found:?}")
            });
        }
        for node in state.nodes() {
            let found = state.nodes_by_uuid.get(&node.uuid);
            self.require(found == Some(&node.id), || {
                format!("node {}: its uuid has {found:?}", node.id)
            });
        }
        let indexed = (state.sessions_by_client.len(), state.nodes_by_uuid.len());
        self.require(indexed == (state.sessions.len(), state.nodes.len()), || {
            "an index is too large".to_owned()
        });
    }
}
