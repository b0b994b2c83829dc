//! Resumable upload of a local file.
//!
//! The file is divided into *windows* of the cluster's chunk size. The upload stores one chunk per
//! window, and lists it in a *manifest* on the local disk. One commit at the end replaces the
//! destination, so the cluster knows nothing about the file until then. Meanwhile only a *pin*,
//! which the session reports to the leader, keeps the chunks from being garbage-collected. After a
//! crash they are orphans, which the leader deletes after a grace period. A resumed upload pins
//! them again and reuses those that still exist.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Arc,
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{space::SpacePool, v1::SpaceKind};
use dfs_types::{
    Attr, ChunkRef, ChunkSlice, ErrorCode, Extent, InodeId, NodeId, SetAttr, SetTime, SubvolumeId,
    UploadId, checksum,
    commit::{Edit, FileCommit},
    id::Pin,
    layout::Replicas,
    name,
    text::pluralize,
};
use futures::{TryStreamExt as _, future, stream};
use parking_lot::Mutex;

use super::{
    local_io_error,
    manifest::{self, ManifestHeader, UploadManifest},
    remote::{self, Destination},
    run_blocking,
    source::{SourceFile, SourceWindow, mtime},
};
use crate::{
    Client, CopyError, Error,
    data::write::charge_space,
    state::session::{Session, SpaceCharge},
    types::{check_modifiable, check_not_snapshot},
};

/// Maximum number of chunks per RPC.
const CHUNKS_PER_RPC_MAX: usize = 1024;
/// Maximum attempts when reused chunks disappear during the upload.
const ATTEMPTS_MAX: u32 = 3;

/// What to do with the manifest (the local progress record) of an interrupted upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UploadMode {
    /// Ignores it and sends the whole file.
    Restart,
    /// Reuses the chunks that it lists.
    Resume,
}

/// Result of an upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UploadSummary {
    /// Attributes of the committed file.
    pub attr: Attr,
    /// Number of chunks reused from a previous run.
    pub reused_chunks: u64,
    /// Bytes of the reused chunks.
    pub reused_bytes: u64,
    /// Number of chunks sent.
    pub sent_chunks: u64,
    /// Bytes of the chunks that were sent.
    pub sent_bytes: u64,
    /// Notices for the user: what could not be resumed and why, or that another client removed or
    /// replaced the file.
    pub notices: Vec<String>,
}

/// Uploads the file `local` to the absolute cluster path `remote`, creating missing directories. An
/// existing file keeps its inode, mode and owner, and its old content goes to the trash. Stored
/// chunks are listed in a manifest in `manifest_dir`, if that is writable. `progress(done, total)`
/// counts bytes, including holes.
///
/// A chunk is reused only if a write quorum of nodes confirms having it and its SHA-256 matches the
/// local file, so neither a bad manifest nor a changed file can corrupt the result.
///
/// # Errors
/// The local file is unreadable, is not a regular file, or changed during the upload;
/// `WrongCluster` if the manifest belongs to another cluster; or a chunk cannot be stored or the
/// commit fails.
pub async fn upload(
    dfs: &Client,
    local: &Path,
    remote: &[u8],
    manifest_dir: &Path,
    mode: UploadMode,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<UploadSummary, Error> {
    let meta = dfs.meta();
    let session = meta.session().await?;
    let local = local.to_owned();
    let source = run_blocking(move || {
        let canonical = fs::canonicalize(&local).map_err(|e| local_io_error("read", &local, e))?;
        SourceFile::open(&canonical)
    })
    .await?;

    // Reject a bad destination before any data is sent.
    let (parent, name) = resolve_parent(dfs, remote, &source).await?;
    let existing = remote::lookup_optional(dfs, parent, name).await?;
    check_not_snapshot(parent)?;
    let (subvolume, replaced_bytes) = match &existing {
        Some(existing) => {
            remote::check_replaceable(existing, remote)?;
            check_modifiable(existing)?;
            (existing.subvolume, existing.allocated_bytes)
        }
        None => (dfs.getattr(parent).await?.subvolume, 0),
    };

    let chunk_size = dfs.settings().chunk_size;
    let header = ManifestHeader::new(
        &source,
        remote,
        dfs.cluster_id().to_string(),
        dfs.options().credentials.credential().id,
        chunk_size,
    );
    let path = manifest::path(manifest_dir, source.path(), remote);
    let (manifest, previous) =
        run_blocking(move || UploadManifest::open(&path, &header, mode)).await?;

    // Each run has its own id, because it may store different bytes for the same window. A new file
    // has no inode number yet.
    let upload_id = UploadId::generate(existing.map_or(InodeId(0), |attr| attr.ino));
    let previous_ids: BTreeSet<UploadId> = previous.stored.values().map(|(id, _)| *id).collect();
    let previous_pins: Vec<Pin> = previous_ids.into_iter().map(Pin::Upload).collect();
    let _pins: Vec<_> = previous_pins
        .iter()
        .chain([&Pin::Upload(upload_id)])
        .map(|pin| meta.sessions().pin(*pin))
        .collect();
    // The previous chunks may be past their grace period. Report their pins before checking that
    // they exist, or the leader could delete a chunk right after the check.
    meta.report_pins(&previous_pins).await?;

    let upload = FileUpload {
        dfs,
        session,
        source: Arc::new(source),
        remote,
        subvolume,
        replaced_bytes,
        chunk_size,
        upload_id,
        quota: tokio::sync::Mutex::default(),
        manifest: Arc::new(Mutex::new(manifest)),
        progress,
    };
    let recorded = previous.stored.into_iter();
    let recorded = recorded.map(|(index, (_, chunk))| (index, chunk)).collect();
    upload
        .run(recorded, previous.notice.into_iter().collect())
        .await
}

/// Returns the parent directory of `remote`, which is created if necessary, and the last name.
async fn resolve_parent<'a>(
    dfs: &Client,
    remote: &'a [u8],
    source: &SourceFile,
) -> Result<(InodeId, &'a [u8]), Error> {
    let operation = format!("upload to \"{}\"", remote.escape_ascii());
    let names = name::split(remote).map_err(|code| Error::rejected(code, &operation))?;
    let Some((name, parents)) = names.split_last() else {
        return Err(Error::rejected(ErrorCode::IsDirectory, operation));
    };
    let parent = remote::ensure_parents(dfs, parents, source.metadata()).await?;
    Ok((parent, name))
}

/// An upload in progress.
struct FileUpload<'a, P> {
    dfs: &'a Client,
    /// The session that pins the chunks. If it expires, they may be deleted.
    session: Arc<Session>,
    source: Arc<SourceFile>,
    /// Path of the file from the root of the cluster.
    remote: &'a [u8],
    subvolume: SubvolumeId,
    /// Allocated bytes of the file that is being replaced, which the commit frees in the quota.
    replaced_bytes: u64,
    chunk_size: u32,
    upload_id: UploadId,
    /// The quota that the commit needs for the windows that have been read.
    quota: tokio::sync::Mutex<SpaceCharge>,
    manifest: Arc<Mutex<UploadManifest>>,
    progress: P,
}

/// A window of the file whose data is stored in the cluster.
struct StoredWindow {
    chunk: ChunkRef,
    /// The `chunk` indices are assigned by the commit.
    extents: Vec<Extent>,
    origin: ChunkOrigin,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChunkOrigin {
    Sent,
    /// Sent, because the chunk of a previous run no longer matches the local file.
    Changed,
    /// Stored by a previous run.
    Reused,
}

impl<P: Fn(u64, u64) + Send + Sync> FileUpload<'_, P> {
    async fn run(
        &self,
        recorded: BTreeMap<u64, ChunkRef>,
        mut notices: Vec<String>,
    ) -> Result<UploadSummary, Error> {
        let recorded_count = recorded.len();
        let mut reusable = self.filter_present(recorded).await?;
        if reusable.len() < recorded_count {
            notices.push(format!(
                "uploaded {} of {} again: the data of the previous upload no longer exists",
                recorded_count - reusable.len(),
                pluralize(recorded_count as u64, "chunk")
            ));
        }
        let mut windows = BTreeMap::new();
        for _ in 0..ATTEMPTS_MAX {
            self.store_missing(&mut windows, &std::mem::take(&mut reusable))
                .await?;
            // The pins do not stop a deletion that the leader had already ordered.
            if !self.recheck_reused(&mut windows).await? {
                continue;
            }
            self.source.check_unchanged().await?;
            let has_reused = windows.values().any(StoredWindow::is_reused);
            let attr = match self.commit(&windows).await {
                // A previous run committed the reused chunks, and they have since lost their last
                // reference and are being deleted.
                Err(error) if error.code() == ErrorCode::InvalidArgument && has_reused => {
                    tracing::info!(%error, "cannot reuse the chunks of the previous upload");
                    windows.retain(|_, window| !window.is_reused());
                    continue;
                }
                committed => committed?,
            };
            // A deletion that was ordered before the pins may also have finished between the last
            // check and the commit.
            if !self.recheck_reused(&mut windows).await? {
                // Upload everything again. This run's chunks are committed now, and a chunk cannot
                // be listed as new in a second commit.
                windows.clear();
                continue;
            }
            failpoint::hit(Failpoint::UploadCommitted);
            let manifest = Arc::clone(&self.manifest);
            run_blocking(move || manifest.lock().remove()).await?;
            return Ok(self.summary(attr, &windows, notices));
        }
        let path = self.remote.escape_ascii().to_string();
        Err(CopyError::ChunksCollected { path }.into())
    }

    /// Adds every window of the file that `windows` lacks.
    async fn store_missing(
        &self,
        windows: &mut BTreeMap<u64, StoredWindow>,
        reusable: &BTreeMap<u64, ChunkRef>,
    ) -> Result<(), Error> {
        let options = self.dfs.options();
        let size = self.source.metadata().len();
        let finished: BTreeSet<u64> = windows.keys().copied().collect();
        let finished = &finished;
        let mut data_bytes = 0_u64;
        let stored = stream::try_unfold(0, |offset| async move {
            let window = self
                .source
                .next_window(offset, self.chunk_size, options)
                .await?;
            Ok(window.map(|window| {
                let end = window.end;
                ((window, end - offset), end)
            }))
        })
        .map_ok(|(window, covered_bytes)| {
            data_bytes += window.data.len() as u64;
            let growth_bytes = data_bytes.saturating_sub(self.replaced_bytes);
            async move {
                self.charge_quota(growth_bytes).await?;
                let mut stored = None;
                if !finished.contains(&window.index) {
                    let previous = reusable.get(&window.index);
                    stored = Some((window.index, self.store(&window, previous).await?));
                }
                Ok::<_, Error>((stored, covered_bytes))
            }
        })
        .try_buffer_unordered(options.parallel_uploads.max(1));
        let mut stored = std::pin::pin!(stored);
        let mut done_bytes = 0;
        (self.progress)(0, size);
        while let Some((window, covered_bytes)) = stored.try_next().await? {
            windows.extend(window);
            done_bytes += covered_bytes;
            (self.progress)(done_bytes, size);
        }
        if done_bytes < size {
            // The file ends with a hole.
            (self.progress)(size, size);
        }
        Ok(())
    }

    /// Makes sure that at least `bytes` of quota are set aside for the commit.
    async fn charge_quota(&self, bytes: u64) -> Result<(), Error> {
        let pool = SpacePool {
            kind: SpaceKind::Bytes,
            subvolume: self.subvolume,
        };
        let mut charge = self.quota.lock().await;
        let missing = bytes.saturating_sub(charge.amount());
        charge.merge(charge_space(self.dfs.meta(), pool, missing, async { Ok(()) }).await?);
        Ok(())
    }

    /// Stores the data of `window`, unless the chunk of a `previous` run has the same bytes.
    async fn store(
        &self,
        window: &SourceWindow,
        previous: Option<&ChunkRef>,
    ) -> Result<StoredWindow, Error> {
        self.check_session()?;
        let mut origin = ChunkOrigin::Sent;
        if let Some(previous) = previous {
            let data = window.data.clone();
            let sha256 = run_blocking(move || Ok(checksum::sha256(&data))).await?;
            if sha256 == previous.sha256 && window.data.len() == previous.length as usize {
                return Ok(StoredWindow::new(
                    window,
                    previous.clone(),
                    ChunkOrigin::Reused,
                ));
            }
            origin = ChunkOrigin::Changed;
        }
        let index = window.index;
        let upload_id = self.upload_id;
        let chunk = self
            .dfs
            .writer()
            .charge_and_store(self.subvolume, upload_id, index, &window.data)
            .await?;
        failpoint::hit(Failpoint::UploadStored);
        let manifest = Arc::clone(&self.manifest);
        let chunk = run_blocking(move || {
            manifest.lock().add(index, upload_id, &chunk);
            Ok(chunk)
        })
        .await?;
        failpoint::hit(Failpoint::UploadRecorded);
        Ok(StoredWindow::new(window, chunk, origin))
    }

    fn check_session(&self) -> Result<(), Error> {
        if self.session.is_lost() {
            let path = self.remote.escape_ascii().to_string();
            return Err(CopyError::SessionExpired { path }.into());
        }
        Ok(())
    }

    /// Replaces the file that has the destination path now, which need not be the one that had it
    /// at the start.
    async fn commit(&self, windows: &BTreeMap<u64, StoredWindow>) -> Result<Attr, Error> {
        self.check_session()?;
        let metadata = self.source.metadata();
        let (parent, name) = resolve_parent(self.dfs, self.remote, &self.source).await?;
        let file = remote::new_file_like(metadata);
        let destination = Destination::claim(self.dfs, parent, name, file).await?;
        let mut commit = FileCommit {
            edits: vec![Edit::Truncate {
                size: metadata.len(),
            }],
            attrs: SetAttr {
                mtime: Some(SetTime::At(mtime(metadata))),
                ..SetAttr::default()
            },
            ..FileCommit::new(destination.ino())
        };
        for (index, window) in (0..).zip(windows.values()) {
            commit.chunks.push(window.chunk.clone());
            for mut extent in window.extents.iter().copied() {
                extent.data.chunk = index;
                commit.edits.push(Edit::Write(extent));
            }
        }
        let attr = destination.commit(self.dfs, &self.session, commit).await?;
        self.quota.lock().await.consume_all();
        Ok(attr)
    }

    /// Removes the reused chunks that no longer exist, and updates the replica lists of the others.
    /// Returns whether all still exist.
    async fn recheck_reused(
        &self,
        windows: &mut BTreeMap<u64, StoredWindow>,
    ) -> Result<bool, Error> {
        let reused = windows.iter().filter(|(_, window)| window.is_reused());
        let reused = reused.map(|(index, window)| (*index, window.chunk.clone()));
        let mut present = self.filter_present(reused.collect()).await?;
        let count = windows.len();
        windows.retain(|index, window| match present.remove(index) {
            Some(chunk) => {
                window.chunk = chunk;
                true
            }
            None => !window.is_reused(),
        });
        Ok(windows.len() == count)
    }

    /// Returns the chunks that a write quorum of nodes still has, with their replica lists updated.
    async fn filter_present(
        &self,
        mut chunks: BTreeMap<u64, ChunkRef>,
    ) -> Result<BTreeMap<u64, ChunkRef>, Error> {
        if chunks.is_empty() {
            return Ok(chunks);
        }
        let nodes: BTreeSet<NodeId> = chunks
            .values()
            .flat_map(|chunk| chunk.replicas.iter().copied())
            .collect();
        // The write quorum may have changed since the session was opened.
        let quorum = self
            .dfs
            .locator()
            .locate_nodes(&nodes, self.subvolume)
            .await?;
        let queries = nodes.iter().map(|node| self.present_on(*node, &chunks));
        let responses = future::join_all(queries).await;
        let mut nodes_by_index: BTreeMap<u64, Replicas> = BTreeMap::new();
        for (node, indices) in nodes.iter().zip(responses) {
            for index in indices {
                nodes_by_index.entry(index).or_default().push(*node);
            }
        }
        chunks.retain(|index, chunk| {
            chunk.replicas = nodes_by_index.remove(index).unwrap_or_default();
            chunk.replicas.len() >= quorum as usize
        });
        Ok(chunks)
    }

    /// Returns the indices of the chunks that node `id` has. A node that is unknown or
    /// unresponsive, or that no longer accepts the capabilities, has none.
    async fn present_on(&self, id: NodeId, chunks: &BTreeMap<u64, ChunkRef>) -> Vec<u64> {
        let expected: Vec<(&u64, &ChunkRef)> = chunks
            .iter()
            .filter(|(_, chunk)| chunk.replicas.contains(&id))
            .collect();
        let mut indices = Vec::new();
        for batch in expected.chunks(CHUNKS_PER_RPC_MAX) {
            let queried: Vec<&ChunkRef> = batch.iter().map(|(_, chunk)| *chunk).collect();
            match self.dfs.locator().stat(id, &queried).await {
                Ok(present) => {
                    let found = batch.iter().zip(present).filter(|(_, present)| *present);
                    indices.extend(found.map(|((index, _), _)| **index));
                }
                Err(error) => {
                    tracing::debug!(node = %id, %error, "cannot check for stored chunks");
                    break;
                }
            }
        }
        indices
    }

    fn summary(
        &self,
        attr: Attr,
        windows: &BTreeMap<u64, StoredWindow>,
        mut notices: Vec<String>,
    ) -> UploadSummary {
        let changed = windows
            .values()
            .filter(|window| window.origin == ChunkOrigin::Changed);
        if let count @ 1.. = changed.count() {
            notices.push(format!(
                "uploaded {} of {} again: the content changed since the previous upload",
                pluralize(count as u64, "chunk"),
                self.source.path().display()
            ));
        }
        if attr.nlink == 0 {
            notices.push(format!(
                "another client removed or replaced \"{}\" while it was being committed",
                self.remote.escape_ascii()
            ));
        }
        let mut summary = UploadSummary {
            attr,
            reused_chunks: 0,
            reused_bytes: 0,
            sent_chunks: 0,
            sent_bytes: 0,
            notices,
        };
        for window in windows.values() {
            let length = u64::from(window.chunk.length);
            if window.is_reused() {
                summary.reused_chunks += 1;
                summary.reused_bytes += length;
            } else {
                summary.sent_chunks += 1;
                summary.sent_bytes += length;
            }
        }
        summary
    }
}

impl StoredWindow {
    fn new(window: &SourceWindow, chunk: ChunkRef, origin: ChunkOrigin) -> Self {
        // A window is no longer than the chunk size, which is a `u32`.
        let extents = window.pieces().map(|(offset, piece)| Extent {
            offset,
            data: ChunkSlice {
                chunk: 0,
                offset: piece.start as u32,
                length: piece.len() as u32,
            },
        });
        Self {
            chunk,
            extents: extents.collect(),
            origin,
        }
    }

    fn is_reused(&self) -> bool {
        self.origin == ChunkOrigin::Reused
    }
}
