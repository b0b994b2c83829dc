//! The files that share chunks with another subvolume, and the policies that these chunks follow.
//!
//! The leader copies the data of such files into chunks that follow the policy of the file's own
//! subvolume. It finds the files in the *list of cloned files*, which has one queue for each
//! subvolume. If the list may be incomplete, the leader *sweeps*: it scans all files.

use dfs_proto::v1;
use dfs_types::{ChunkId, InodeId, SubvolumeId, class::ClassPolicy, erasure::ErasurePolicy};

use crate::{
    core_state::CoreState,
    query::{
        extent, inode,
        policy_sweep::{self, SweepPosition},
        replication::{self, PolicyFit, StoragePolicy},
        subvolume,
    },
    records::{ADOPTIONS, ChunkRecord, ClonedFile, ClonedFileHeader, FileExtent, cloned_file},
};

/// Reads the list of cloned files of a [`MetaState`](crate::MetaState). Unless [a sweep is
/// pending](ClonedFileHeader::needs_sweep), it has every file with a name that references a chunk
/// which [needs a copy](PolicyFit::needs_copy).
#[derive(Clone, Copy)]
pub struct ClonedFileView<'a> {
    core: &'a CoreState,
}

impl<'a> ClonedFileView<'a> {
    pub(crate) fn new(core: &'a CoreState) -> Self {
        Self { core }
    }

    /// The counters of the list.
    #[must_use]
    pub fn header(self) -> ClonedFileHeader {
        cloned_file::header(self.core.tables())
    }

    /// The subvolumes under which files are listed. Some may have been removed since.
    #[must_use]
    pub fn queues(self) -> Vec<SubvolumeId> {
        cloned_file::queues(self.core.tables())
    }

    /// The first entry of a queue whose sequence number is above `after`.
    #[must_use]
    pub fn next_in(self, queue: SubvolumeId, after: u64) -> Option<ClonedFile> {
        cloned_file::next_in(self.core.tables(), queue, after)
    }

    /// Whether an entry has been neither removed nor replaced.
    #[must_use]
    pub fn is_current(self, file: ClonedFile) -> bool {
        cloned_file::is_current(self.core.tables(), file)
    }

    /// Whether any subvolume stores its chunks differently than the cluster. Otherwise no file
    /// needs a copy. It costs O(subvolumes).
    #[must_use]
    pub fn policies_differ(self) -> bool {
        let cluster = StoragePolicy::of(self.core, SubvolumeId::NONE);
        self.core.subvolumes().iter().any(|subvolume| {
            let own = subvolume.policy;
            let inherits_all = own.replicas.is_none()
                && own.erasure == ErasurePolicy::default()
                && own.classes == ClassPolicy::default();
            !inherits_all && StoragePolicy::of(self.core, subvolume.id) != cluster
        })
    }

    /// Continues a sweep for about `budget` records, and adds what it finds to `update`. Returns
    /// the position for the next step; `None` if the sweep is complete.
    pub fn sweep(
        self,
        position: SweepPosition,
        budget: usize,
        update: &mut v1::LogClonedFiles,
    ) -> Option<SweepPosition> {
        policy_sweep::step(self.core, position, budget, update)
    }

    /// The subvolume to whose policy the data of a file is to be copied. It is `None` for a file
    /// without a name or in a snapshot, before the feature version that introduces the list, and
    /// while the chunks of a large file are being assigned to a new subvolume, which needs no copy.
    #[must_use]
    pub fn target_of(self, ino: InodeId) -> Option<SubvolumeId> {
        if !replication::lists_cloned_files(self.core) || ino.is_snapshot() {
            return None;
        }
        let file = inode::get(self.core, ino).filter(|file| file.nlink > 0)?;
        let map = file.content()?.map();
        (!self.core.tables().contains(ADOPTIONS, &map))
            .then(|| subvolume::assigned(self.core, &file))
    }

    /// Compares the policy of the chunk `id` with that of a file in `subvolume`.
    #[must_use]
    pub fn fit(self, id: ChunkId, chunk: &ChunkRecord, subvolume: SubvolumeId) -> PolicyFit {
        replication::fit(self.core, id, chunk, subvolume)
    }

    /// The extents of a file in `subvolume` that end after `offset`, each with how the policy of
    /// its chunk compares with that of the file.
    pub fn fits(
        self,
        ino: InodeId,
        subvolume: SubvolumeId,
        offset: u64,
    ) -> impl Iterator<Item = (FileExtent, PolicyFit)> + use<'a> {
        extent::extents_of(self.core, ino, offset).filter_map(move |extent| {
            let chunk = self.core.chunk(extent.chunk)?;
            Some((extent, self.fit(extent.chunk, &chunk, subvolume)))
        })
    }
}
