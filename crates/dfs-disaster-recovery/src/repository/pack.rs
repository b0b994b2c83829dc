//! Collects blobs (encrypted pieces of files, or catalog nodes) into larger objects called packs,
//! and uploads the packs in the background.

use dfs_proto::v1;
use object_store::path::Path;
use tokio::task::JoinSet;

use super::{Repository, RepositoryError, access::ObjectKey};

/// A pack ends once it has this size.
const PACK_BYTES: usize = 16 << 20;
/// The number of packs that are uploaded at a time.
const UPLOADS_MAX: usize = 3;

/// Identifies a pack.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct PackId {
    run: u64,
    number: u32,
}

impl PackId {
    pub(super) fn of(blob: v1::BlobRef) -> Self {
        Self {
            run: blob.run,
            number: blob.pack,
        }
    }

    /// Returns `None` for an object that is not a pack.
    pub(super) fn parse(path: &Path) -> Option<Self> {
        let (run, number) = path.filename()?.split_once('-')?;
        let id = Self {
            run: u64::from_str_radix(run, 16).ok()?,
            number: number.parse().ok()?,
        };
        (id.path() == *path).then_some(id)
    }

    pub(super) fn path(self) -> Path {
        Path::from(format!("packs/{:016x}-{:06}", self.run, self.number))
    }

    /// The object that marks the pack as damaged.
    pub(super) fn suspect_path(self) -> Path {
        Path::from(format!("suspects/{:016x}-{:06}", self.run, self.number))
    }

    /// Returns a fixed pseudo-random number, which determines when in each verification period the
    /// pack is read. The numbers of all packs are evenly distributed.
    pub(super) fn ring_position(self) -> u64 {
        // The run id is random, and multiplying by the golden ratio (Fibonacci hashing) spreads the
        // consecutive packs of one run.
        let offset = u64::from(self.number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.run.wrapping_add(offset)
    }

    pub(super) fn blob(self, offset: u32, length: u32) -> v1::BlobRef {
        v1::BlobRef {
            run: self.run,
            pack: self.number,
            offset,
            length,
        }
    }

    pub(super) fn run(self) -> u64 {
        self.run
    }
}

/// What a blob contains. The kinds have separate packs, so that a catalog is read without file
/// data.
#[derive(Clone, Copy)]
pub(super) enum BlobKind {
    Data,
    Node,
}

struct OpenPack {
    id: PackId,
    key: ObjectKey,
    bytes: Vec<u8>,
}

/// Writes the packs of one run. A blob can be read only after [`Self::flush`].
pub(super) struct PackWriter<'a> {
    repository: &'a Repository,
    next: PackId,
    /// The pack that is being filled for each [`BlobKind`].
    open: [Option<OpenPack>; 2],
    uploads: JoinSet<object_store::Result<()>>,
}

impl<'a> PackWriter<'a> {
    /// Creates a writer for `run`, which must be registered in the index, or a prune could delete
    /// its packs.
    pub(super) fn new(repository: &'a Repository, run: u64) -> Self {
        Self {
            repository,
            next: PackId { run, number: 0 },
            open: [None, None],
            uploads: JoinSet::new(),
        }
    }

    pub(super) async fn add(
        &mut self,
        kind: BlobKind,
        plain: &[u8],
    ) -> Result<v1::BlobRef, RepositoryError> {
        let slot = &mut self.open[kind as usize];
        let pack = slot.get_or_insert_with(|| {
            self.next.number += 1;
            OpenPack {
                id: self.next,
                key: self.repository.key().for_object(&self.next.path()),
                bytes: Vec::new(),
            }
        });
        // A pack is far shorter than 4 GiB.
        let offset = pack.bytes.len() as u32;
        pack.key.seal(offset, plain, &mut pack.bytes);
        let blob = pack.id.blob(offset, pack.bytes.len() as u32 - offset);
        if let Some(full) = slot.take_if(|pack| pack.bytes.len() >= PACK_BYTES) {
            self.wait_for_uploads(UPLOADS_MAX - 1).await?;
            self.repository
                .upload(&mut self.uploads, full.id, full.bytes.into());
        }
        Ok(blob)
    }

    /// Makes all blobs durable.
    pub(super) async fn flush(&mut self) -> Result<(), RepositoryError> {
        for pack in self.open.iter_mut().filter_map(Option::take) {
            self.repository
                .upload(&mut self.uploads, pack.id, pack.bytes.into());
        }
        self.wait_for_uploads(0).await
    }

    async fn wait_for_uploads(&mut self, remaining: usize) -> Result<(), RepositoryError> {
        while self.uploads.len() > remaining
            && let Some(joined) = self.uploads.join_next().await
        {
            let result = joined.unwrap_or_else(|error| Err(error.into()));
            result.map_err(|error| self.repository.store_error(error))?;
        }
        Ok(())
    }
}
