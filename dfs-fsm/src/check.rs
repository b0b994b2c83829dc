//! Verifies the invariants of the state by recomputing all derived data.

use std::collections::{BTreeMap, BTreeSet};

use dfs_common::{ChunkId, InodeId, NodeId, layout::FILE_SIZE_MAX};
use imbl::OrdSet;

use crate::{
    chunks::replica_index::prefix,
    cluster::session::OUTCOMES_MAX,
    content::trash::TrashCursor,
    record::{InodeKind, PendingDeleteStats, ReplicaClass},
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
    check.dentry_index();
    check.extents();
    check.unlinked_files();
    check.references();
    check.replicas();
    check.counters();
    check.sessions_and_nodes();
    check.violations.extend(state.events.violations());
    check.violations.extend(state.security.violations());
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
    fn require(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(violation());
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
                format!("{}: inode {ino} does not exist", entry())
            });
        }
        for (ino, inode) in &state.inodes {
            let counted = names.get(ino).copied().unwrap_or(0);
            self.require(counted == inode.nlink, || {
                format!("inode {ino}: {} names, {counted} found", inode.nlink)
            });
            self.require(ino.0 < state.next_ino, || {
                format!("inode {ino}: number not allocated")
            });
        }
    }

    /// Every directory is below the root and has exactly one name.
    fn directories(&mut self) {
        let state = self.state;
        let mut subdirs: BTreeMap<InodeId, u32> = BTreeMap::new();
        for ((parent, _), ino) in &state.dentries {
            if let Some(InodeKind::Directory {
                parent: ancestor, ..
            }) = state.inodes.get(ino).map(|inode| &inode.kind)
            {
                *subdirs.entry(*parent).or_default() += 1;
                self.require(ancestor == parent, || {
                    format!("directory {ino} in {parent} has the parent {ancestor}")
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
            self.require(inode.nlink == 1, || {
                format!("directory {ino} has {} names", inode.nlink)
            });
            let mut ancestor = *parent;
            let mut seen = BTreeSet::from([*ino]);
            while ancestor != InodeId::ROOT && seen.insert(ancestor) {
                ancestor = match state.inodes.get(&ancestor).map(|inode| &inode.kind) {
                    Some(InodeKind::Directory { parent, .. }) => *parent,
                    Some(_) | None => break,
                };
            }
            self.require(ancestor == InodeId::ROOT, || {
                format!("directory {ino} is not below the root")
            });
        }
    }

    /// Extents are ordered, merged, and within their file and their chunk.
    fn extents(&mut self) {
        let state = self.state;
        for (ino, inode) in &state.inodes {
            let Some(content) = inode.content() else {
                continue;
            };
            self.require(
                content.size <= FILE_SIZE_MAX && content.data_version > 0,
                || {
                    format!(
                        "file {ino}: size {}, data version {}",
                        content.size, content.data_version
                    )
                },
            );
            let extents: Vec<_> = content.extents.iter().collect();
            self.require(
                extents.is_sorted_by(|a, b| a.end() <= b.offset && !a.is_continued_by(*b)),
                || format!("file {ino}: overlapping or unmerged extents in {extents:?}"),
            );
            let mut bytes = 0;
            for extent in &extents {
                bytes += u64::from(extent.length);
                let chunk_length = state.chunk(extent.chunk).map_or(0, |chunk| chunk.length);
                let is_in_bounds = extent.length > 0
                    && extent.end() <= content.size
                    && extent.chunk_end() <= u64::from(chunk_length);
                self.require(is_in_bounds, || {
                    format!("file {ino}: {extent:?} is out of bounds")
                });
            }
            let recorded = content.extents.allocated_bytes();
            self.require(recorded == bytes, || {
                format!("file {ino}: {recorded} bytes allocated, {bytes} found")
            });
        }
    }

    /// Exactly the inodes without a name are trash entries or garbage, and both sets are indexed.
    fn unlinked_files(&mut self) {
        let state = self.state;
        let mut unlinked = Vec::new();
        for (ino, inode) in state.inodes.iter().filter(|(_, inode)| inode.nlink == 0) {
            unlinked.push(ino);
            self.require(inode.content().is_some(), || {
                format!("inode {ino} has no name, but is not a regular file")
            });
        }
        let mut listed: Vec<_> = state.trash.keys().chain(state.garbage.keys()).collect();
        listed.sort();
        self.require(unlinked == listed, || {
            format!("unlinked inodes are {unlinked:?}, but trash and garbage are {listed:?}")
        });

        let mut by_age = OrdSet::new();
        let mut by_path = OrdSet::new();
        for (id, entry) in &state.trash {
            by_age.insert((entry.at_ns, *id));
            by_path.insert(TrashCursor::of(*id, entry));
        }
        self.require(
            by_age == state.trash_by_age && by_path == state.trash_by_path,
            || "the trash indexes are wrong".to_owned(),
        );
        let garbage = state.garbage.iter();
        let by_age: OrdSet<(i64, InodeId)> = garbage
            .map(|(ino, entry)| (entry.unlinked_ns, *ino))
            .collect();
        self.require(by_age == state.garbage_by_age, || {
            "the garbage index is wrong".to_owned()
        });
    }

    /// The names recorded for each inode match the dentries.
    fn dentry_index(&mut self) {
        let state = self.state;
        let mut dentries: BTreeMap<InodeId, Vec<_>> = BTreeMap::new();
        for ((parent, name), ino) in &state.dentries {
            dentries
                .entry(*ino)
                .or_default()
                .push((*parent, name.clone()));
        }
        let mut linked = 0;
        for (ino, inode) in &state.inodes {
            let counted = dentries.remove(ino).unwrap_or_default();
            let recorded: Vec<_> = state.dentries_of(*ino).collect();
            self.require(recorded == counted, || {
                format!("inode {ino} is at {recorded:?}, found at {counted:?}")
            });
            self.require(inode.dentry.is_some() == (counted.len() == 1), || {
                format!("inode {ino}: {:?}", inode.dentry)
            });
            linked += if counted.len() > 1 { counted.len() } else { 0 };
        }
        self.require(linked == state.links.len(), || {
            format!("{linked} linked names, {} indexed", state.links.len())
        });
    }

    /// Reference counts match the extents, and every recorded chunk has a reference.
    fn references(&mut self) {
        let state = self.state;
        let mut counts: BTreeMap<ChunkId, ([u32; 3], u64)> = BTreeMap::new();
        for (ino, inode) in &state.inodes {
            for extent in state.extents(*ino, 0) {
                let (refs, bytes) = counts.entry(extent.chunk).or_default();
                refs[state.state_of(*ino, inode.nlink) as usize] += 1;
                *bytes += u64::from(extent.length);
            }
        }
        for (id, chunk) in &state.chunks {
            let recorded = (chunk.refs, chunk.referenced_bytes);
            let counted = counts.remove(id).unwrap_or_default();
            self.require(recorded == counted && chunk.refs() > 0, || {
                format!(
                    "chunk {id}: references {recorded:?} ([linked, trashed, garbage], bytes), \
                     {counted:?} found"
                )
            });
        }
        self.require(counts.is_empty(), || {
            format!("referenced chunks without a record: {counts:?}")
        });
    }

    fn replicas(&mut self) {
        let state = self.state;
        let mut replicas = 0;
        let mut prefixes = BTreeSet::new();
        let mut on_node = BTreeMap::new();
        for (id, chunk) in &state.chunks {
            let mut live = 0;
            let mut draining = 0;
            for node in &chunk.replicas {
                replicas += 1;
                let class = state.replica_class_of(*node, *id);
                live += u16::from(class != ReplicaClass::Lost);
                draining += u16::from(class == ReplicaClass::Draining);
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
            self.require(recorded == (live, draining), || {
                format!(
                    "chunk {id}: {recorded:?} live and draining replicas, {live} and {draining} found"
                )
            });
            self.require(chunk.replicas.is_sorted_by(|a, b| a < b), || {
                format!("chunk {id}: replicas are not sorted")
            });
        }
        let indexed: usize = state.chunks_by_node.values().map(OrdSet::len).sum();
        self.require(prefixes.len() == indexed, || {
            format!("{replicas} replicas, but {indexed} entries in the index")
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
        self.require(is_ordered, || {
            "the under-replication index is wrong".to_owned()
        });
        let is_indexed = self.state.over_replicated == recomputed.over_replicated;
        self.require(is_indexed, || {
            "chunks with too many replicas are not indexed".to_owned()
        });
        let recorded_risks = &self.state.risks;
        let counted_risks = &recomputed.risks;
        self.require(recorded_risks == counted_risks, || {
            format!("risks {recorded_risks:?}, counted {counted_risks:?}")
        });
        let recorded_remaining = &self.state.drain_remaining;
        let counted_remaining = &recomputed.drain_remaining;
        self.require(recorded_remaining == counted_remaining, || {
            format!("drain remaining {recorded_remaining:?}, counted {counted_remaining:?}")
        });
        let recorded_dependencies = &self.state.dependencies;
        let counted_dependencies = &recomputed.dependencies;
        self.require(recorded_dependencies == counted_dependencies, || {
            format!("dependencies {recorded_dependencies:?}, counted {counted_dependencies:?}")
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
            let found = state
                .sessions_by_client
                .get(&(session.credential.id, session.client_id));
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
