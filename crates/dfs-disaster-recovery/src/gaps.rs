//! Finds the ranges of files that the target of a mirror cannot read.
//!
//! A range on the target is unreadable for one of two reasons: an earlier transfer skipped it
//! because the source could not read it, or the target has lost its chunk since. The target reports
//! the paths of a limited number of files with skipped ranges. For lost chunks it reports only the
//! chunk ids, because no index leads from a chunk to its files. Finding the files of those chunks,
//! and the files beyond the limit, takes a walk of the whole tree.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use dfs_client::{
    Client, Error,
    snapshot_stream::PAGE_RECORDS_MAX,
    walk::{ENTRIES_PARALLEL, NextStep, PAGE_ENTRIES, TreeVisitor, child_path, walk_tree},
};
use dfs_proto::v1;
use dfs_types::{ChunkId, FileKind, InodeId};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::time::timeout;

/// The maximum time that a transfer spends on examining the files whose paths the target reports.
/// The limit is needed because the owner of the files controls how deep the paths are, and how many
/// extents the files have.
const NAMED_SEARCH_TIME_MAX: Duration = Duration::from_secs(10);

/// The files with skipped data that a transfer looks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapScope {
    /// Only the files whose paths the target reports. Scheduled transfers use this scope. Otherwise
    /// a client that has damaged enough of its own files would add a walk of the whole tree to
    /// every scheduled transfer.
    Named,
    All,
}

/// The unreadable parts of one file.
pub(crate) struct FileGaps {
    /// Relative to the top directory.
    pub(crate) path: Bytes,
    /// Offsets and lengths in bytes.
    pub(crate) ranges: Vec<(u64, u32)>,
}

/// Returns the unreadable ranges in the snapshot that `target` has published, which is the last one
/// that it has received completely. That snapshot must also be the base of the transfer in
/// progress.
pub(crate) async fn find(
    target: &Client,
    state: &v1::GetMirrorTargetResponse,
    scope: GapScope,
) -> Result<Vec<FileGaps>, Error> {
    let root = InodeId(state.published_root);
    let lost = state.lost_chunk_ids.iter();
    let lost = lost.filter_map(|id| ChunkId::from_slice(id));
    let search = GapSearch {
        target,
        unreadable: lost.chain([ChunkId::LOST]).collect(),
        found: Mutex::default(),
    };
    let has_unnamed_files = state
        .target
        .as_ref()
        .is_some_and(|record| record.incomplete_files.len() > state.incomplete_paths.len());
    if !state.lost_chunk_ids.is_empty() || (has_unnamed_files && scope == GapScope::All) {
        tracing::debug!("the target does not name all files that lack data, so all are examined");
        walk_tree(&search, (Vec::new(), root)).await?;
    } else {
        let named = search.examine_paths(root, &state.incomplete_paths);
        match timeout(NAMED_SEARCH_TIME_MAX, named).await {
            Ok(result) => result?,
            Err(_) => tracing::debug!("the remaining incomplete files wait for a later transfer"),
        }
    }
    Ok(search.found.into_inner())
}

struct GapSearch<'a> {
    target: &'a Client,
    unreadable: BTreeSet<ChunkId>,
    found: Mutex<Vec<FileGaps>>,
}

impl GapSearch<'_> {
    async fn examine_paths(&self, root: InodeId, paths: &[Bytes]) -> Result<(), Error> {
        for path in paths {
            let mut ino = root;
            for name in path.split(|byte| *byte == b'/') {
                ino = self.target.lookup(ino, name).await?.ino;
            }
            self.examine(path.clone(), ino).await?;
        }
        Ok(())
    }

    async fn examine(&self, path: Bytes, ino: InodeId) -> Result<(), Error> {
        let mut ranges = Vec::new();
        let mut offset = 0;
        while offset != u64::MAX {
            let (_, layout, _) = self.target.layout(ino, offset, PAGE_RECORDS_MAX).await?;
            for extent in layout.extents.iter() {
                let chunk = &layout.chunks[extent.data.chunk as usize];
                if self.unreadable.contains(&chunk.id) {
                    ranges.push((extent.offset, extent.data.length));
                }
            }
            offset = layout.end;
        }
        if !ranges.is_empty() {
            self.found.lock().push(FileGaps { path, ranges });
        }
        Ok(())
    }
}

impl TreeVisitor for GapSearch<'_> {
    /// The path and the inode of a directory.
    type Directory = (Vec<u8>, InodeId);
    type Error = Error;

    async fn visit(
        &self,
        (path, dir): &mut Self::Directory,
        after: &[u8],
        subdirectories: &mut Vec<Self::Directory>,
    ) -> Result<NextStep, Error> {
        let page = self
            .target
            .readdir(*dir, after, PAGE_ENTRIES, false)
            .await?;
        let mut files = Vec::new();
        for entry in &page.entries {
            let path = child_path(path, &entry.name);
            match entry.kind {
                FileKind::Directory => subdirectories.push((path, entry.ino)),
                FileKind::File => files.push(self.examine(path.into(), entry.ino)),
                _ => {}
            }
        }
        let examined = stream::iter(files).buffer_unordered(ENTRIES_PARALLEL);
        examined.try_collect::<()>().await?;
        Ok(NextStep::after(&page))
    }
}
