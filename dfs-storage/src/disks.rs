//! The disks (data directories) of a node as one store of chunks.
//!
//! Each chunk is on one disk: the one with the most free space in relation to its size when the chunk was written. The
//! disk is not remembered. Instead each disk is asked for the file, which costs one system call per disk.
//!
//! Calls use the disks that work. The inventory covers all of these together.

mod disk;
mod health;

use std::{
    cmp::Reverse,
    sync::{Arc, OnceLock},
};

use dfs_common::{ChunkId, FileId};

pub use disk::{Disk, Limits};
pub use health::Verdict;

use crate::{
    engine::{
        ChunkEngine, ChunkFacts, ChunkWriter, EngineError, Held, Page, StoredChunk, Usage,
        disk::DiskEngine,
    },
    pool::PoolPlace,
};

/// The disk that simultaneous writes of one chunk share. The first of them chooses it.
pub type Chosen = Arc<OnceLock<Arc<Disk>>>;

/// All disks of a node.
#[derive(Debug)]
pub struct Disks {
    disks: Vec<Arc<Disk>>,
    /// Held while deleting chunks that are on two disks. Otherwise two tasks, each cleaning up its own disk, could
    /// delete both copies.
    pub doubles: tokio::sync::Mutex<()>,
}

impl Disks {
    /// A store on these disks, at least one.
    #[must_use]
    pub fn new(disks: Vec<Arc<Disk>>) -> Self {
        assert!(!disks.is_empty(), "a node has a disk");
        Self {
            disks,
            doubles: tokio::sync::Mutex::default(),
        }
    }

    /// All disks, including failed ones.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Disk>> {
        self.disks.iter()
    }

    /// The disks that work.
    fn working(&self) -> impl Iterator<Item = &Arc<Disk>> {
        self.disks.iter().filter(|disk| disk.failure().is_none())
    }

    /// Whether at least one disk works.
    #[must_use]
    pub fn any_works(&self) -> bool {
        self.working().next().is_some()
    }

    /// The disk that has a chunk.
    ///
    /// # Errors
    /// A disk that may have the chunk cannot be asked, or no disk works.
    pub fn holder(&self, id: ChunkId) -> Result<Option<&Arc<Disk>>, EngineError> {
        self.first(|disk| Ok(disk.with(|engine| engine.contains(id))?.then_some(disk)))
    }

    /// The first answer of a disk; an error only if no disk has an answer.
    fn first<'a, T>(
        &'a self,
        ask: impl Fn(&'a Arc<Disk>) -> Result<Option<T>, EngineError>,
    ) -> Result<Option<T>, EngineError> {
        let mut failure = None;
        let mut asked = false;
        for disk in self.working() {
            asked = true;
            match ask(disk) {
                Ok(Some(found)) => return Ok(Some(found)),
                Ok(None) => {}
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) => Err(error),
            None if asked => Ok(None),
            None => Err(EngineError::NoDisk),
        }
    }

    /// Like `first`, for calls that report a missing chunk as an error.
    fn found<'a, T>(
        &'a self,
        id: ChunkId,
        ask: impl Fn(&'a Arc<Disk>) -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let asked = self.first(|disk| match ask(disk) {
            Err(EngineError::Missing(_)) => Ok(None),
            answer => answer.map(Some),
        });
        asked?.ok_or(EngineError::Missing(id))
    }

    /// Asks all working disks at the same time, because each of them may have to seek. A caller that waits for a disk
    /// that hangs is told as soon as that disk is taken out.
    fn ask_all<'a, T: Send>(
        &'a self,
        ask: impl Fn(&DiskEngine) -> Result<T, EngineError> + Sync,
    ) -> Result<Vec<T>, EngineError> {
        let disks: Vec<&Arc<Disk>> = self.working().collect();
        if let [disk] = disks[..] {
            return Ok(vec![disk.with(ask)?]);
        }
        let ask = &ask;
        let place = PoolPlace::current();
        std::thread::scope(|scope| {
            let begin = |disk: &'a Arc<Disk>| {
                let place = place.clone();
                scope.spawn(move || PoolPlace::share(place, || disk.with(ask)))
            };
            let threads: Vec<_> = disks.into_iter().map(begin).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("disk work does not panic"))
                .collect()
        })
    }

    /// The share of each disk in a page of `limit` chunks: ids are spread evenly.
    fn share(&self, limit: usize) -> usize {
        limit.div_ceil(self.working().count().max(1))
    }

    /// The ids of the chunks above `after`, about `limit` of them, in order, and whether no more follow. An id that is
    /// on several disks is listed as many times. No file is opened.
    ///
    /// # Errors
    /// A disk failed.
    pub fn ids(
        &self,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<(Vec<ChunkId>, bool), EngineError> {
        let each = self.share(limit);
        let lists = self.ask_all(|engine| engine.ids(after, each))?;
        let end = lists
            .iter()
            .filter(|ids| ids.len() >= each)
            .filter_map(|ids| ids.last())
            .min()
            .copied();
        let mut ids = lists.concat();
        ids.retain(|id| end.is_none_or(|end| *id <= end));
        ids.sort_unstable();
        Ok((ids, end.is_none()))
    }

    /// Like [`ChunkEngine::list`], but only the ids in the page are valid: no file is opened.
    ///
    /// # Errors
    /// A disk failed.
    pub fn names(&self, after: Option<ChunkId>, limit: usize) -> Result<Page, EngineError> {
        let (mut ids, last) = self.ids(after, limit)?;
        ids.dedup();
        let held = |id| Held {
            id,
            file_id: FileId([0; 16]),
            length: 0,
        };
        Ok(Page {
            chunks: ids.into_iter().map(held).collect(),
            last,
            damaged: vec![],
        })
    }

    /// Begins to write a chunk, on the same disk as other writes with this `chosen`.
    ///
    /// # Errors
    /// As [`ChunkEngine::begin`].
    pub fn begin_on(
        &self,
        chosen: &Chosen,
        facts: ChunkFacts,
    ) -> Result<Box<dyn ChunkWriter>, EngineError> {
        // A disk that has the chunk is used again, because a second copy on another disk would be useless.
        match self.holder(facts.id) {
            Ok(Some(disk)) => disk.begin(facts),
            Ok(None) => self.begin_on_best(chosen, &facts),
            Err(error) => {
                tracing::debug!(chunk = %facts.id, %error, "a disk cannot say whether it has the chunk");
                self.begin_on_best(chosen, &facts)
            }
        }
    }

    /// Begins to write on the chosen disk, which is the one with the most free space if none was chosen yet, or on the
    /// next one if that fails.
    fn begin_on_best(
        &self,
        chosen: &Chosen,
        facts: &ChunkFacts,
    ) -> Result<Box<dyn ChunkWriter>, EngineError> {
        let mut ranked: Vec<(u64, &Arc<Disk>)> = Vec::with_capacity(self.disks.len());
        let mut failure = None;
        for disk in self.working() {
            match disk.with(ChunkEngine::usage) {
                Ok(usage) => ranked.push((room(usage), disk)),
                Err(error) => failure = Some(error),
            }
        }
        ranked.sort_by_key(|(room, _)| Reverse(*room));
        if let Some((_, best)) = ranked.first() {
            let chosen = chosen.get_or_init(|| Arc::clone(best));
            ranked.sort_by_key(|(_, disk)| !Arc::ptr_eq(disk, chosen));
        }
        for (_, disk) in ranked {
            match disk.begin(facts.clone()) {
                Ok(writer) => return Ok(writer),
                // Report the error of the preferred disk: that is the one to fix.
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or(EngineError::NoDisk))
    }
}

/// Available bytes in millionths of the capacity.
fn room(usage: Usage) -> u64 {
    let millionths =
        u128::from(usage.available_bytes) * 1_000_000 / u128::from(usage.capacity_bytes.max(1));
    u64::try_from(millionths).unwrap_or(u64::MAX)
}

impl ChunkEngine for Disks {
    fn begin(&self, facts: ChunkFacts) -> Result<Box<dyn ChunkWriter>, EngineError> {
        self.begin_on(&Chosen::default(), facts)
    }

    fn open(&self, id: ChunkId) -> Result<Arc<dyn StoredChunk>, EngineError> {
        self.found(id, |disk| disk.open_chunk(id))
    }

    fn verify(&self, id: ChunkId) -> Result<ChunkFacts, EngineError> {
        self.found(id, |disk| disk.with(|engine| engine.verify(id)))
    }

    fn delete(&self, id: ChunkId) -> Result<bool, EngineError> {
        let mut existed = false;
        let mut failure = None;
        // Two simultaneous writes may have stored the chunk on two disks if one of these failed, so all are asked. A disk
        // that cannot read one of its directories must not hold up the deletion of what is on another one.
        for disk in self.working() {
            match disk.with(|engine| engine.delete(id)) {
                Ok(found) => existed |= found,
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) if !existed => Err(error),
            _ => Ok(existed),
        }
    }

    fn list(&self, after: Option<ChunkId>, limit: usize) -> Result<Page, EngineError> {
        // Without a working disk the list is empty, and metadata should know that.
        let each = self.share(limit);
        Ok(merge(
            self.ask_all(|engine| engine.list(after, each))?,
            limit,
        ))
    }

    fn usage(&self) -> Result<Usage, EngineError> {
        self.working().try_fold(Usage::default(), |sum, disk| {
            let usage = disk.with(ChunkEngine::usage)?;
            Ok(Usage {
                capacity_bytes: sum.capacity_bytes + usage.capacity_bytes,
                used_bytes: sum.used_bytes + usage.used_bytes,
                available_bytes: sum.available_bytes + usage.available_bytes,
                chunks: sum.chunks + usage.chunks,
            })
        })
    }
}

/// Merges pages of the same range of ids from several disks. The result ends where the first incomplete page ends.
fn merge(pages: Vec<Page>, limit: usize) -> Page {
    let end = pages
        .iter()
        .filter(|page| !page.last)
        .filter_map(|page| page.chunks.last())
        .map(|held| held.id)
        .min();
    let mut merged = Page {
        last: pages.iter().all(|page| page.last),
        ..Page::default()
    };
    for page in pages {
        merged.chunks.extend(page.chunks);
        page.damaged.into_iter().for_each(|id| merged.damaged(id));
    }
    merged.chunks.sort_unstable_by_key(|held| held.id);
    merged.chunks.dedup_by_key(|held| held.id);
    if let Some(end) = end {
        merged.chunks.retain(|held| held.id <= end);
    }
    if merged.chunks.len() > limit {
        merged.chunks.truncate(limit);
        merged.last = false;
    }
    merged
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use parking_lot::{Condvar, Mutex};
    use proptest::prelude::*;

    use super::*;
    use crate::data_dirs::DataDirs;

    fn page(ids: &BTreeSet<u8>, after: Option<u8>, limit: usize) -> Page {
        let held = |n: &u8| Held {
            id: ChunkId([*n; 32]),
            file_id: FileId([0; 16]),
            length: 1,
        };
        let rest: Vec<_> = ids
            .iter()
            .filter(|n| after.is_none_or(|after| **n > after))
            .map(held)
            .collect();
        Page {
            last: rest.len() <= limit,
            chunks: rest.into_iter().take(limit).collect(),
            damaged: vec![],
        }
    }

    proptest! {
            #[test]
            fn merged_pages_list_every_chunk_once(
                disks in proptest::collection::vec(proptest::collection::btree_set(any::<u8>(), 0..40), 1..4),
                limit in 1..12usize,
            ) {
                let mut after = None;
    let mut seen = Vec::new();
                for round in 0.. {
                    prop_assert!(round < 200, "ends");
                    let merged = merge(disks.iter().map(|ids| page(ids, after, limit)).collect(), limit);
                    prop_assert!(merged.last || !merged.chunks.is_empty());
                    seen.extend(merged.chunks.iter().map(|held| held.id.0[0]));
                    after = merged.chunks.last().map(|held| held.id.0[0]).or(after);
                    if merged.last {
                        break;
                    }
                }
                let all: BTreeSet<u8> = disks.iter().flatten().copied().collect();
                prop_assert_eq!(seen, all.into_iter().collect::<Vec<_>>());
            }
        }

    fn two_disks(dir: &std::path::Path) -> Disks {
        let dirs = DataDirs::open(&["one", "two"].map(|name| dir.join(name)), "storage-1")
            .expect("opens")
            .dirs;
        let open = |(path, dir)| {
            Arc::new(Disk::open(
                path,
                dir,
                Limits {
                    share: 2,
                    ..Limits::default()
                },
            ))
        };
        Disks::new(dirs.into_iter().map(open).collect())
    }

    #[test]
    fn a_directory_that_cannot_be_read_holds_up_no_deletion_on_the_other_disk() {
        let dir = tempfile::tempdir().expect("tmp");
        let disks = two_disks(dir.path());
        let facts = ChunkFacts::of(ChunkId([7; 32]), b"x");
        for (bad, good) in [(0, 1), (1, 0)] {
            let disks: Vec<_> = disks.iter().collect();
            let place = disks[bad].path().join("chunks/07");
            std::fs::write(&place, "not a directory").expect("writes");
            let mut writer = disks[good].begin(facts.clone()).expect("begins");
            writer
                .append(&[bytes::Bytes::from_static(b"x")])
                .expect("appends");
            writer.finish().expect("finishes");
            let both = Disks::new(disks.into_iter().cloned().collect());
            assert!(both.delete(facts.id).expect("deleted"));
            both.delete(facts.id)
                .expect_err("there may be another copy where nothing can be read");
            std::fs::remove_file(&place).expect("removes");
            std::fs::remove_dir_all(both.iter().nth(good).expect("two").path().join("chunks/07"))
                .expect("removes");
        }
    }

    #[test]
    fn all_disks_are_asked_at_the_same_time() {
        let dir = tempfile::tempdir().expect("tmp");
        let disks = two_disks(dir.path());
        let asked = Mutex::new(0);
        let all = Condvar::new();
        let together = disks.ask_all(|_| {
            let mut asked = asked.lock();
            *asked += 1;
            all.notify_all();
            let waited =
                all.wait_while_for(&mut asked, |asked| *asked < 2, Duration::from_secs(10));
            Ok(!waited.timed_out())
        });
        assert_eq!(together.expect("both work"), [true, true]);
    }
}
