//! Finds the chunks that only the removed directory trees in the trash need.
//!
//! A whole tree is moved to the trash by one small command that does not visit its files. The files
//! keep their names within the tree, and the chunk records still count their references as coming
//! from linked files. The leader therefore walks these trees, and counts the references that come
//! from them. A chunk is trash if its record has no further references. That comparison uses the
//! current record, so a clone outside the tree keeps a chunk on its storage class for exactly as
//! long as the clone exists.
//!
//! The counts decide only where replicas are placed, so it does no harm that they lag. The walk is
//! repeated when a tree is removed, restored or deleted. It is also repeated at intervals, because
//! a file in a removed tree can still change through an open descriptor, a hard link or compaction.

use dfs_fsm::{ChunkRecord, EventKind, LinkState, MetaState};
use dfs_types::{ChunkId, FileKind, InodeId};
use imbl::{OrdMap, Vector, ordmap::DiffItem};

/// Maximum number of chunks that are counted; their counts take about 100 MB. The oldest trees are
/// counted first. Otherwise a newly removed tree could displace the counts of an older one, whose
/// chunks would then look like live data and be moved back to their storage class.
const CHUNKS_MAX: usize = 1_000_000;
/// Seconds after which a walk is repeated although no tree has come or gone.
const REPEAT_INTERVAL_S: u32 = 600;
/// A walk is followed by a pause of at least this many times its duration, which limits the load if
/// trees are removed and deleted all the time.
const PAUSE_FACTOR: u32 = 3;
/// Number of names that are read from a directory at once.
const PAGE_NAMES: usize = 256;

/// The number of extents in removed trees that reference each chunk.
type ReferenceCounts = OrdMap<ChunkId, u32>;

/// What a walk has yet to read.
#[derive(Clone)]
enum WalkItem {
    /// The trash entries after the one with this time and id.
    Trash { after: Option<(i64, InodeId)> },
    /// The entries of a directory after a name.
    Directory { ino: InodeId, after: Vec<u8> },
    /// The extents of a file from a byte offset.
    File { ino: InodeId, offset: u64 },
}

/// A depth-first walk over the trees in the trash. Each step may read a newer state.
#[derive(Clone)]
struct TreeWalk {
    /// The next item is at the front.
    pending: Vector<WalkItem>,
    counts: ReferenceCounts,
}

impl TreeWalk {
    fn new(state: &MetaState) -> Self {
        let has_trees = state.namespace().removed_tree_count() > 0;
        let start = has_trees.then_some(WalkItem::Trash { after: None });
        Self {
            pending: start.into_iter().collect(),
            counts: ReferenceCounts::new(),
        }
    }

    /// Reads about `reads_max` records.
    fn step(&mut self, state: &MetaState, reads_max: usize) {
        let mut reads = 0;
        while reads < reads_max
            && let Some(item) = self.pending.pop_front()
        {
            let limit = reads_max - reads;
            reads += 1 + match item {
                WalkItem::Trash { after } => self.read_trash(state, after, limit),
                WalkItem::Directory { ino, after } => self.read_directory(state, ino, &after),
                WalkItem::File { ino, offset } => self.read_file(state, ino, offset, limit),
            };
        }
    }

    /// Queues the trees among the next `limit` trash entries. Returns the number of entries read.
    fn read_trash(
        &mut self,
        state: &MetaState,
        after: Option<(i64, InodeId)>,
        limit: usize,
    ) -> usize {
        let namespace = state.namespace();
        let entries = Vec::from_iter(namespace.trash_by_age_after(after).take(limit));
        if entries.len() == limit {
            let after = entries.last().copied();
            self.pending.push_front(WalkItem::Trash { after });
        }
        for &(_, ino) in entries.iter().rev() {
            if namespace
                .getattr(ino)
                .is_ok_and(|attr| attr.kind == FileKind::Directory)
            {
                let after = Vec::new();
                self.pending.push_front(WalkItem::Directory { ino, after });
            }
        }
        entries.len()
    }

    /// Queues the next entries of `dir`. Returns the number of entries read.
    fn read_directory(&mut self, state: &MetaState, dir: InodeId, after: &[u8]) -> usize {
        let namespace = state.namespace();
        // The directory may have been deleted since an earlier step queued it.
        let Ok(page) = namespace.read_names(dir, after, PAGE_NAMES) else {
            return 0;
        };
        if let Some((name, _)) = page.entries.last().filter(|_| !page.end) {
            let after = name.clone();
            self.pending
                .push_front(WalkItem::Directory { ino: dir, after });
        }
        for (name, dentry) in page.entries.iter().rev() {
            let ino = dentry.ino;
            if dentry.kind == FileKind::Directory {
                let after = Vec::new();
                self.pending.push_front(WalkItem::Directory { ino, after });
            } else if dentry.kind == FileKind::File && is_counted_at(state, ino, dir, name) {
                self.pending.push_front(WalkItem::File { ino, offset: 0 });
            }
        }
        page.entries.len()
    }

    /// Counts the next `limit` extents of a file. Returns the number of extents read.
    fn read_file(&mut self, state: &MetaState, ino: InodeId, offset: u64, limit: usize) -> usize {
        let mut extents = state.namespace().extents(ino, offset);
        let mut reads = 0;
        for extent in extents.by_ref().take(limit) {
            *self.counts.entry(extent.chunk).or_insert(0) += 1;
            reads += 1;
            if self.counts.len() == CHUNKS_MAX {
                self.pending.clear();
                return reads;
            }
        }
        if let Some(offset) = extents.next().map(|next| next.offset) {
            self.pending.push_front(WalkItem::File { ino, offset });
        }
        reads
    }
}

/// Returns whether the extents of a file are counted when the walk finds it as `name` in `dir`. A
/// file with hard links is counted once, at its first name, and not at all while it has a name
/// outside the trash.
fn is_counted_at(state: &MetaState, ino: InodeId, dir: InodeId, name: &[u8]) -> bool {
    let namespace = state.namespace();
    namespace.sole_parent(ino).is_some()
        || (namespace.name_of(ino) == Some((dir, name.to_vec()))
            && namespace.has_only_removed_names(ino))
}

/// Returns the sequence number of the newest event of a restore from the trash, or 0 if there is
/// none.
fn last_restore(state: &MetaState) -> u64 {
    let events = state.cluster().events().after(0);
    let restores = events.filter(|event| matches!(event.kind, EventKind::TrashRestored { .. }));
    restores.last().map_or(0, |event| event.seq)
}

/// The state in which a walk has begun.
#[derive(Clone, Copy)]
struct WalkBasis {
    /// The cluster time in seconds.
    started_s: u32,
    /// See [`last_restore`].
    last_restore: u64,
}

/// The progress of one update of the counts.
#[derive(Clone)]
enum CountUpdate {
    Walking(TreeWalk),
    /// The new counts that differ from the current ones, with 0 for a chunk that is no longer
    /// referenced. They take effect in steps, because the scan by storage class must read the
    /// record of each such chunk again.
    Applying(Vector<(ChunkId, u32)>),
}

/// The references to chunks from the removed trees in the trash. Cloning is O(1).
#[derive(Clone, Default)]
pub(super) struct RemovedTreeReferences {
    counts: ReferenceCounts,
    /// The basis of the last update that is complete, and the cluster time of its end in seconds.
    completed: Option<(WalkBasis, u32)>,
    running: Option<(WalkBasis, CountUpdate)>,
    /// The number of removed trees when the last update began; `None` once it has been seen to
    /// differ.
    tree_count: Option<u64>,
}

impl RemovedTreeReferences {
    /// Returns whether only the trash needs a chunk, and it is in no stripe.
    pub(super) fn is_replicated_trash(&self, id: ChunkId, chunk: &ChunkRecord) -> bool {
        chunk.is_replicated_trash()
            || (self.counts.get(&id) == Some(&chunk.refs_from(LinkState::Linked))
                && chunk.refs_from(LinkState::Snapshot) == 0
                && chunk.stripe.is_none())
    }

    /// Takes a step of about `reads_max` reads if an update is running or due at the cluster time
    /// `now_s`. Returns the chunks whose count has changed, at most `reads_max`.
    pub(super) fn step(&mut self, state: &MetaState, reads_max: usize, now_s: u32) -> Vec<ChunkId> {
        let tree_count = state.namespace().removed_tree_count();
        self.tree_count.take_if(|count| *count != tree_count);
        if self.running.is_none() && self.is_due(state, now_s) {
            let basis = WalkBasis {
                started_s: now_s,
                last_restore: last_restore(state),
            };
            self.running = Some((basis, CountUpdate::Walking(TreeWalk::new(state))));
            self.tree_count = Some(tree_count);
        }
        let Some((basis, update)) = &mut self.running else {
            return Vec::new();
        };
        if let CountUpdate::Walking(walk) = update {
            walk.step(state, reads_max);
            if walk.pending.is_empty() {
                let differences = self.counts.diff(&walk.counts).map(|item| match item {
                    DiffItem::Add(id, count)
                    | DiffItem::Update {
                        new: (id, count), ..
                    } => (*id, *count),
                    DiffItem::Remove(id, _) => (*id, 0),
                });
                *update = CountUpdate::Applying(differences.collect());
            }
        }
        let CountUpdate::Applying(differences) = update else {
            return Vec::new();
        };
        let mut changed = Vec::new();
        for (id, count) in std::iter::from_fn(|| differences.pop_front()).take(reads_max) {
            match count {
                0 => self.counts.remove(&id),
                _ => self.counts.insert(id, count),
            };
            changed.push(id);
        }
        if differences.is_empty() {
            self.completed = Some((*basis, now_s));
            self.running = None;
        }
        changed
    }

    fn is_due(&self, state: &MetaState, now_s: u32) -> bool {
        let Some((basis, ended_s)) = self.completed else {
            return true;
        };
        let duration_s = ended_s.saturating_sub(basis.started_s);
        let pause_s = duration_s.saturating_mul(PAUSE_FACTOR);
        let wait_s = match self.tree_count {
            Some(_) if last_restore(state) == basis.last_restore => pause_s.max(REPEAT_INTERVAL_S),
            _ => pause_s,
        };
        now_s.saturating_sub(ended_s) >= wait_s || self.may_include_restored(state)
    }

    /// Whether the first update is complete.
    pub(super) fn is_known(&self) -> bool {
        self.completed.is_some()
    }

    /// Whether an update is running.
    pub(super) fn is_updating(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the counts may include a tree that has been restored in `state`.
    pub(super) fn may_include_restored(&self, state: &MetaState) -> bool {
        !self.counts.is_empty()
            && self
                .completed
                .is_some_and(|(basis, _)| basis.last_restore != last_restore(state))
    }
}
