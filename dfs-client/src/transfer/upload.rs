//! Uploads a local file.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::{Bytes, BytesMut};
use dfs_common::{
    Attr, ChunkId, ChunkRef, ErrorCode, FileId, FileKind, InodeId, SetAttr, SetTime, checksum,
    layout::{CHUNKS_MAX, chunk_count},
    name,
    text::pluralize,
};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::{convert, v1, v1::mutate_request::Op};
use dfs_rpc::leader::metadata_service;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use rustix::{fs::SeekFrom, io::Errno};

use super::{
    local_io_error,
    manifest::{self, ManifestHeader, ResumeState, UploadManifest},
    run_blocking,
};
use crate::{
    Client, CreatedFile, Error, LocalFileError, NewFile, TransferError, meta_client::Session,
    types::required_attr, write,
};

/// Maximum number of chunks per RPC.
const CHUNKS_PER_RPC_MAX: usize = 1024;
/// Maximum attempts when reused chunks, or the file's name, disappear during the upload.
const ATTEMPTS_MAX: u32 = 3;

/// Result of an upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UploadSummary {
    /// Attributes of the committed file.
    pub attr: Attr,
    /// Number of chunks reused from a previous run.
    pub reused_chunks: u64,
    /// Bytes of the reused chunks.
    pub reused_bytes: u64,
    /// Number of chunks sent, excluding holes.
    pub sent_chunks: u64,
    /// Bytes of the chunks that were sent.
    pub sent_bytes: u64,
    /// Notices for the user: what could not be resumed and why, or that another client removed or
    /// replaced the file.
    pub notices: Vec<String>,
}

/// An upload in progress.
struct FileUpload<'a, P> {
    dfs: &'a Client,
    file: Arc<File>,
    header: ManifestHeader,
    /// Path of the file from the root of the cluster.
    remote: &'a [u8],
    meta: std::fs::Metadata,
    lease: UploadLease,
    attempts: AtomicU64,
    done_bytes: AtomicU64,
    /// Number of chunks that were sent, and their bytes.
    sent: (AtomicU64, AtomicU64),
    /// Number of chunks from a previous run that no longer match the local file.
    changed_chunks: AtomicU64,
    progress: P,
}

/// The write lease on the destination file.
struct UploadLease {
    session: Arc<Session>,
    ino: InodeId,
    file_id: FileId,
    /// Whether the file already existed. Another client may then remove or replace it before the
    /// commit, in which case only the lease keeps its chunks alive.
    existed: bool,
    /// Whether the lease has been released.
    released: AtomicBool,
}

/// Uploads the file `local` to the absolute cluster path `remote`, creating missing directories.
/// Stored chunks are listed in a manifest in `manifest_dir`, if that is writable. With `resume`,
/// chunks stored by an interrupted upload are reused. `progress(done, total)` counts bytes.
///
/// A chunk is reused only if a write quorum of nodes confirms having it and its SHA-256 matches the
/// local file, so neither a bad manifest nor a changed file can corrupt the result.
///
/// # Errors
/// The local file is unreadable, is not a regular file, or changed during the upload;
/// `WrongCluster` if the manifest belongs to another cluster; or any error of
/// [`crate::FileWriter::commit`].
pub async fn upload(
    dfs: &Client,
    local: &Path,
    remote: &[u8],
    manifest_dir: &Path,
    resume: bool,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<UploadSummary, Error> {
    dfs.inner.meta.session().await?;
    let cluster_id = dfs.cluster_id().to_string();
    let chunk_size = dfs.settings().chunk_size;
    let source = local.to_owned();
    let target = remote.to_vec();
    let dir = manifest_dir.to_owned();
    let (file, header, meta, manifest, previous) =
        run_blocking(move || open(&source, &target, &dir, cluster_id, chunk_size, resume)).await?;
    let count = chunk_count(header.size, chunk_size);
    if count > CHUNKS_MAX {
        return Err(LocalFileError::TooLarge {
            path: local.to_owned(),
            limit: CHUNKS_MAX * u64::from(chunk_size),
        }
        .into());
    }
    let lease = start(dfs, remote, &meta).await?;
    let upload = FileUpload {
        dfs,
        file: Arc::new(file),
        header,
        remote,
        meta,
        lease,
        attempts: AtomicU64::new(0),
        done_bytes: AtomicU64::new(0),
        sent: Default::default(),
        changed_chunks: AtomicU64::new(0),
        progress,
    };
    let outcome = upload.run(previous, manifest).await;
    if outcome.is_err() {
        upload.release_lease(&upload.lease).await;
    }
    outcome
}

type UploadSource = (
    File,
    ManifestHeader,
    std::fs::Metadata,
    UploadManifest,
    ResumeState,
);

fn open(
    source: &Path,
    target: &[u8],
    dir: &Path,
    cluster_id: String,
    chunk_size: u32,
    resume: bool,
) -> Result<UploadSource, Error> {
    let (header, meta) = ManifestHeader::new(source, target, cluster_id, chunk_size)?;
    if !meta.is_file() {
        return Err(LocalFileError::NotRegularFile {
            path: source.to_owned(),
            is_directory: meta.is_dir(),
        }
        .into());
    }
    let file = File::open(&header.local).map_err(|e| local_io_error("open", &header.local, e))?;
    check_end(&file, &header)?;
    let path: PathBuf = manifest::path(dir, &header.local, target);
    let (manifest, previous) = UploadManifest::open(&path, &header, resume)?;
    Ok((file, header, meta, manifest, previous))
}

/// Rejects files that are longer than their reported size, such as those in /proc. Their content
/// may differ on every read, so chunks could be neither verified nor resumed.
fn check_end(file: &File, header: &ManifestHeader) -> Result<(), Error> {
    let extra_bytes = file
        .read_at(&mut [0], header.size)
        .map_err(|e| local_io_error("read", &header.local, e))?;
    if extra_bytes == 0 {
        return Ok(());
    }
    Err(LocalFileError::LongerThanSize {
        path: header.local.clone(),
        size: header.size,
    }
    .into())
}

/// Creates missing directories and acquires a write lease on the file.
async fn start(
    dfs: &Client,
    remote: &[u8],
    meta: &std::fs::Metadata,
) -> Result<UploadLease, Error> {
    let reject =
        |code: ErrorCode| Error::rejected(code, format!("upload to \"{}\"", remote.escape_ascii()));
    let parts = name::split(remote).map_err(reject)?;
    let (last, dirs) = parts
        .split_last()
        .ok_or_else(|| reject(ErrorCode::IsDirectory))?;
    let mut parent = InodeId::ROOT;
    for dir in dirs {
        parent = lookup_or_mkdir(dfs, parent, dir, meta).await?;
    }
    let file = NewFile {
        mode: meta.mode() & 0o7777,
        uid: meta.uid(),
        gid: meta.gid(),
        exclusive: false,
    };
    let CreatedFile {
        attr: found,
        file_id,
        session,
        ..
    } = dfs.create(parent, last, file).await?;
    if found.kind != FileKind::File {
        return Err(reject(if found.kind == FileKind::Directory {
            ErrorCode::IsDirectory
        } else {
            ErrorCode::AlreadyExists
        }));
    }
    let lease = |session, file_id, existed| {
        let released = AtomicBool::new(false);
        UploadLease {
            session,
            ino: found.ino,
            file_id,
            existed,
            released,
        }
    };
    if let Some(file_id) = file_id {
        let current = dfs.inner.meta.session().await?;
        if current.id != session {
            return Err(reject(ErrorCode::SessionExpired));
        }
        return Ok(lease(current, file_id, false));
    }
    let operation = format!("replace \"{}\"", remote.escape_ascii());
    let (_, lease_guard) = dfs
        .inner
        .meta
        .acquire_lease(None, operation, |nonce| {
            Op::OpenWrite(v1::OpenWrite {
                ino: found.ino.0,
                nonce,
            })
        })
        .await?;
    let (session, file_id) = lease_guard.claim_required()?;
    Ok(lease(session, file_id, true))
}

async fn lookup_or_mkdir(
    dfs: &Client,
    parent: InodeId,
    dir: &[u8],
    meta: &std::fs::Metadata,
) -> Result<InodeId, Error> {
    let found = match dfs.lookup(parent, dir).await {
        Err(error) if error.code() == ErrorCode::NotFound => {
            match dfs.mkdir(parent, dir, 0o755, meta.uid(), meta.gid()).await {
                // Another client has created it in the meantime.
                Err(error) if error.code() == ErrorCode::AlreadyExists => {
                    dfs.lookup(parent, dir).await?
                }
                made => made?,
            }
        }
        found => found?,
    };
    if found.kind != FileKind::Directory {
        let operation = format!("upload into \"{}\"", dir.escape_ascii());
        return Err(Error::rejected(ErrorCode::NotDirectory, operation));
    }
    Ok(found.ino)
}

/// Builds replica acks that attach `chunks` to `own_lease` and to their original leases in
/// `owners`. A previous upload that is still running has not attached its chunks yet. Without the
/// second ack, interrupting this upload would delete them.
fn claims<'a>(
    chunks: impl Iterator<Item = &'a ChunkRef>,
    owners: &HashMap<ChunkId, FileId>,
    own_lease: FileId,
) -> Vec<v1::ReplicaAck> {
    let mut acks = Vec::new();
    for chunk in chunks {
        for version in std::iter::once(own_lease).chain(owners.get(&chunk.id).copied()) {
            acks.push(v1::ReplicaAck {
                chunk_id: convert::id_bytes(chunk.id.as_bytes()),
                length: chunk.length,
                sha256: convert::id_bytes(&chunk.sha256),
                replicas: convert::replicas_to_wire(&chunk.replicas),
                file_id: convert::id_bytes(version.as_bytes()),
            });
        }
    }
    acks
}

/// Returns whether `range` is a hole. File systems without hole support report everything as data.
fn is_hole(file: &File, range: &Range<u64>) -> bool {
    match rustix::fs::seek(file, SeekFrom::Data(range.start)) {
        Ok(data) => data >= range.end,
        // There is no data up to the end of the file.
        Err(error) => error == Errno::NXIO,
    }
}

impl<P: Fn(u64, u64) + Send + Sync> FileUpload<'_, P> {
    async fn run(
        &self,
        previous: ResumeState,
        manifest: UploadManifest,
    ) -> Result<UploadSummary, Error> {
        let ResumeState {
            stored,
            owners,
            notice,
        } = previous;
        let mut notices: Vec<String> = notice.into_iter().collect();
        let recorded_count = stored
            .iter()
            .map(|(index, _)| index)
            .collect::<std::collections::BTreeSet<_>>()
            .len();
        let manifest = Arc::new(parking_lot::Mutex::new(manifest));
        let mut reused: BTreeMap<u64, ChunkRef> =
            self.filter_present(stored.into_iter().collect()).await?;
        if reused.len() < recorded_count {
            let missing_count = recorded_count - reused.len();
            notices.push(format!(
                "uploaded {missing_count} of {} again: the data of the previous upload no longer exists",
                pluralize(recorded_count as u64, "chunk")
            ));
        }
        self.claim_reused(&reused, &owners).await?;
        // The previous upload may still be running and commit these chunks. Claimed chunks must
        // therefore not be deleted immediately, even if this upload does not use them.
        let has_claimed_chunks = !reused.is_empty();
        let mut chunks = reused.clone();
        self.report_progress(chunks.values().map(|chunk| u64::from(chunk.length)).sum());
        // Once the file has been committed under its name, a later removal by another client is
        // legitimate.
        let mut had_name = false;
        for _ in 0..ATTEMPTS_MAX {
            self.send_missing(&mut chunks, &mut reused, &manifest)
                .await?;
            // Chunks of an expired session are deleted after a grace period. Commit only if all of
            // them still exist.
            if !self.recheck_reused(&mut chunks, &mut reused).await? {
                continue;
            }
            self.check_unchanged().await?;
            let release_on_commit = !has_claimed_chunks && !self.lease.existed;
            let attr = match self.commit(&self.lease, &chunks, release_on_commit).await {
                // The chunks exist but are pending delete.
                Err(error) if error.code() == ErrorCode::InvalidArgument && !reused.is_empty() => {
                    tracing::info!(%error, "cannot reuse the chunks of the previous upload; uploading them again");
                    std::mem::take(&mut reused)
                        .keys()
                        .for_each(|index| drop(chunks.remove(index)));
                    continue;
                }
                // Another client committed a file under this name, and a new file replaces it only
                // if it is not empty.
                Err(error) if error.code() == ErrorCode::AlreadyExists && self.header.size == 0 => {
                    self.release_lease(&self.lease).await;
                    let attr = self.recommit(&chunks, &mut notices).await?;
                    self.finish(manifest).await?;
                    return Ok(self.summary(attr, &reused, notices));
                }
                committed => committed?,
            };
            had_name |= attr.nlink > 0;
            // Garbage collection of reused chunks may have started during the commit.
            if self.recheck_reused(&mut chunks, &mut reused).await? {
                failpoint::hit(Failpoint::UploadCommitted);
                let attr = if had_name {
                    attr
                } else {
                    self.recommit(&chunks, &mut notices).await?
                };
                self.finish(manifest).await?;
                return Ok(self.summary(attr, &reused, notices));
            }
        }
        Err(TransferError::ChunksCollected {
            path: self.header.remote.clone(),
        }
        .into())
    }

    /// Commits the same chunks again under the destination path, because another client removed or
    /// replaced the file during the upload. Returns the attributes of the new file.
    async fn recommit(
        &self,
        chunks: &BTreeMap<u64, ChunkRef>,
        notices: &mut Vec<String>,
    ) -> Result<Attr, Error> {
        let remote = &self.header.remote;
        for _ in 0..ATTEMPTS_MAX {
            let new_lease = start(self.dfs, self.remote, &self.meta).await?;
            let committed = self.commit(&new_lease, chunks, true).await;
            self.release_lease(&new_lease).await;
            let attr = committed?;
            if attr.nlink > 0 {
                notices.push(format!(
                    "another client removed or replaced \"{remote}\" during the upload, so it \
                     was committed again"
                ));
                return Ok(attr);
            }
        }
        Err(TransferError::DestinationReplaced {
            path: remote.clone(),
        }
        .into())
    }

    /// Attaches the reused chunks to this upload's lease, so that they are not garbage-collected.
    async fn claim_reused(
        &self,
        reused: &BTreeMap<u64, ChunkRef>,
        owners: &HashMap<ChunkId, FileId>,
    ) -> Result<(), Error> {
        let acks = claims(reused.values(), owners, self.lease.file_id);
        for acks in acks.chunks(CHUNKS_PER_RPC_MAX) {
            let request = v1::CommitChunkRequest {
                acks: acks.to_vec(),
            };
            self.dfs
                .inner
                .meta
                .call(
                    &format!("resume the upload of \"{}\"", self.header.remote),
                    request,
                    |c, q| async move { metadata_service(c).commit_chunk(q).await },
                )
                .await?;
        }
        Ok(())
    }

    /// Removes reused chunks that no longer exist from both maps. Returns whether all still exist.
    async fn recheck_reused(
        &self,
        chunks: &mut BTreeMap<u64, ChunkRef>,
        reused: &mut BTreeMap<u64, ChunkRef>,
    ) -> Result<bool, Error> {
        let present = self.filter_present(reused.clone()).await?;
        let missing_count = reused.len() - present.len();
        reused.keys().for_each(|index| drop(chunks.remove(index)));
        chunks.extend(present.clone());
        *reused = present;
        if missing_count > 0 {
            tracing::info!(
                chunks = missing_count,
                "chunks of the previous upload were garbage-collected; uploading them again"
            );
        }
        Ok(missing_count == 0)
    }

    fn summary(
        &self,
        attr: Attr,
        reused: &BTreeMap<u64, ChunkRef>,
        mut notices: Vec<String>,
    ) -> UploadSummary {
        let changed = self.changed_chunks.load(Ordering::Relaxed);
        if changed > 0 {
            let name = self.header.local.display();
            notices.push(format!(
                "uploaded {} of {name} again: the content changed since the previous upload",
                pluralize(changed, "chunk")
            ));
        }
        UploadSummary {
            attr,
            reused_chunks: reused.len() as u64,
            reused_bytes: reused.values().map(|chunk| u64::from(chunk.length)).sum(),
            sent_chunks: self.sent.0.load(Ordering::Relaxed),
            sent_bytes: self.sent.1.load(Ordering::Relaxed),
            notices,
        }
    }

    fn report_progress(&self, bytes: u64) {
        let done = self.done_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        (self.progress)(done.min(self.header.size), self.header.size);
    }

    async fn send_missing(
        &self,
        chunks: &mut BTreeMap<u64, ChunkRef>,
        reused: &mut BTreeMap<u64, ChunkRef>,
        manifest: &Arc<parking_lot::Mutex<UploadManifest>>,
    ) -> Result<(), Error> {
        let count = chunk_count(self.header.size, self.header.chunk_size);
        let previous = reused.clone();
        let work =
            (0..count).filter(|index| !chunks.contains_key(index) || previous.contains_key(index));
        let parallel = self.dfs.options().parallel_uploads.max(1);
        let sent: Vec<(u64, Option<ChunkRef>)> = stream::iter(work.collect::<Vec<_>>())
            .map(|index| self.send(index, previous.get(&index), manifest))
            .buffer_unordered(parallel)
            .try_collect()
            .await?;
        for (index, chunk) in sent {
            if let Some(chunk) = chunk {
                reused.remove(&index);
                chunks.insert(index, chunk);
            }
        }
        Ok(())
    }

    /// Uploads a chunk unless it is a hole. Returns `None` if the previous run stored the same
    /// data.
    async fn send(
        &self,
        index: u64,
        previous: Option<&ChunkRef>,
        manifest: &Arc<parking_lot::Mutex<UploadManifest>>,
    ) -> Result<(u64, Option<ChunkRef>), Error> {
        let shared = &self.dfs.inner;
        if self.lease.session.is_lost() {
            return Err(TransferError::SessionExpired {
                path: self.header.remote.clone(),
            }
            .into());
        }
        let _memory = match shared
            .budget
            .try_acquire_for_write(self.header.chunk_size.into())
        {
            Some(memory) => memory,
            // Each upload may send one chunk beyond the memory budget, so that it always makes
            // progress.
            None if self.done_bytes.load(Ordering::Relaxed) == 0 => {
                shared.budget.force_acquire(self.header.chunk_size.into())
            }
            None => {
                shared
                    .budget
                    .acquire_for_write(self.header.chunk_size.into())
                    .await
            }
        };
        let Some(data) = self.read(index).await? else {
            if previous.is_none() {
                let range = self.chunk_range(index);
                self.report_progress(range.end - range.start);
            }
            return Ok((index, Some(ChunkRef::HOLE)));
        };
        if let Some(previous) = previous {
            let expected = previous.sha256;
            let data = data.clone();
            if run_blocking(move || Ok(checksum::sha256(&data) == expected)).await? {
                return Ok((index, None));
            }
            self.changed_chunks.fetch_add(1, Ordering::Relaxed);
        }
        let chunk = write::store(shared, self.lease.file_id, index, &self.attempts, &data).await?;
        self.sent.0.fetch_add(1, Ordering::Relaxed);
        self.sent.1.fetch_add(data.len() as u64, Ordering::Relaxed);
        let manifest = manifest.clone();
        let stored_chunk = chunk.clone();
        let file_id = self.lease.file_id;
        failpoint::hit(Failpoint::UploadStored);
        run_blocking(move || {
            manifest.lock().add(index, file_id, &stored_chunk);
            Ok(())
        })
        .await?;
        failpoint::hit(Failpoint::UploadRecorded);
        if previous.is_none() {
            self.report_progress(data.len() as u64);
        }
        Ok((index, Some(chunk)))
    }

    /// Returns the byte range of chunk `index` in the file.
    fn chunk_range(&self, index: u64) -> Range<u64> {
        let start = index * u64::from(self.header.chunk_size);
        start
            ..self
                .header
                .size
                .min(start + u64::from(self.header.chunk_size))
    }

    /// Reads a chunk of the local file; `None` if it is a hole.
    async fn read(&self, index: u64) -> Result<Option<Bytes>, Error> {
        let range = self.chunk_range(index);
        let len = usize::try_from(range.end - range.start).expect("chunks are small");
        let file = self.file.clone();
        let path = self.header.local.clone();
        let frame = self.dfs.options().frame_bytes.max(1);
        run_blocking(move || {
            if is_hole(&file, &range) {
                return Ok(None);
            }
            let mut data = BytesMut::zeroed(len);
            for (i, piece) in data.chunks_mut(frame).enumerate() {
                let at = range.start + (i * frame) as u64;
                file.read_exact_at(piece, at)
                    .map_err(|e| local_io_error("read", &path, e))?;
            }
            Ok(Some(data.freeze()))
        })
        .await
    }

    /// Fails if the local file changed during the upload, because the result would mix old and new
    /// content.
    async fn check_unchanged(&self) -> Result<(), Error> {
        let file = self.file.clone();
        let header = self.header.clone();
        run_blocking(move || {
            let meta = file
                .metadata()
                .map_err(|e| local_io_error("read", &header.local, e))?;
            let mtime_ns = meta
                .mtime()
                .saturating_mul(1_000_000_000)
                .saturating_add(meta.mtime_nsec());
            if meta.len() == header.size && mtime_ns == header.mtime_ns {
                return check_end(&file, &header);
            }
            Err(LocalFileError::Modified { path: header.local }.into())
        })
        .await
    }

    async fn commit(
        &self,
        lease: &UploadLease,
        chunks: &BTreeMap<u64, ChunkRef>,
        release_lease: bool,
    ) -> Result<Attr, Error> {
        let set = SetAttr {
            mtime: Some(SetTime::At(self.header.mtime_ns)),
            ..SetAttr::default()
        };
        let rows = write::rows(
            chunks
                .iter()
                .map(|(index, chunk)| Ok((*index, chunk.into()))),
        )?;
        let op = Op::CommitFile(v1::CommitFile {
            file_id: convert::id_bytes(lease.file_id.as_bytes()),
            size: self.header.size,
            chunks: rows.into_iter().map(|(_, chunk)| chunk).collect(),
            attrs: Some(convert::set_attr_to_wire(lease.ino, &set)),
            release_lease,
        });
        let operation = format!("commit \"{}\"", self.header.remote);
        let response = self
            .dfs
            .inner
            .meta
            .mutate_in_session(&lease.session, operation, op)
            .await?;
        let committed = required_attr(response.attr)?;
        // The cluster keeps an unlinked file until its write lease is released.
        lease
            .released
            .store(release_lease && committed.nlink > 0, Ordering::Relaxed);
        Ok(committed)
    }

    /// Returns the chunks that a write quorum of nodes still has, with their replica lists updated.
    async fn filter_present(
        &self,
        chunks: BTreeMap<u64, ChunkRef>,
    ) -> Result<BTreeMap<u64, ChunkRef>, Error> {
        if chunks.is_empty() {
            return Ok(chunks);
        }
        let status = self.dfs.admin().cluster_status().await?;
        let mut by_node: HashMap<u32, Vec<u64>> = HashMap::new();
        for (index, chunk) in &chunks {
            for node in &chunk.replicas {
                by_node.entry(node.0).or_default().push(*index);
            }
        }
        let rpc = async |node: &v1::NodeStatus, indices: &[u64]| {
            let mut present_indices = Vec::new();
            for part in indices.chunks(CHUNKS_PER_RPC_MAX) {
                let ids = part
                    .iter()
                    .map(|index| convert::id_bytes(chunks[index].id.as_bytes()))
                    .collect();
                // An unresponsive node counts as not having the chunks.
                let Ok(present) = self.dfs.admin().stat_chunks(&node.address, ids).await else {
                    break;
                };
                present_indices.extend(
                    part.iter()
                        .zip(present)
                        .filter(|(_, present)| *present)
                        .map(|(index, _)| *index),
                );
            }
            (node.node_id, present_indices)
        };
        let queries = status
            .nodes
            .iter()
            .filter_map(|node| Some(rpc(node, by_node.get(&node.node_id)?)));
        let mut nodes_by_index: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        for (node, present_indices) in future::join_all(queries).await {
            present_indices
                .into_iter()
                .for_each(|index| nodes_by_index.entry(index).or_default().push(node));
        }
        // The write quorum may have changed since the session was opened.
        let quorum = status
            .detector
            .as_ref()
            .map_or(self.dfs.settings().write_quorum, |settings| {
                settings.write_quorum
            }) as usize;
        let present_chunks = chunks.into_iter().filter_map(|(index, mut chunk)| {
            let nodes = nodes_by_index
                .remove(&index)
                .filter(|nodes| nodes.len() >= quorum)?;
            chunk.replicas = convert::replicas(&nodes);
            Some((index, chunk))
        });
        Ok(present_chunks.collect())
    }

    async fn finish(&self, manifest: Arc<parking_lot::Mutex<UploadManifest>>) -> Result<(), Error> {
        self.release_lease(&self.lease).await;
        match Arc::try_unwrap(manifest).map(parking_lot::Mutex::into_inner) {
            Ok(manifest) => run_blocking(move || manifest.remove()).await,
            // Unreachable: all tasks that shared the manifest have ended.
            Err(_) => Err(Error::Internal("the manifest is still in use")),
        }
    }

    /// Releases a write lease, unless the commit has already done so.
    async fn release_lease(&self, lease: &UploadLease) {
        if lease.released.swap(true, Ordering::Relaxed) {
            return;
        }
        // The stored chunks are kept for the next attempt, which finds them in the manifest.
        let file_id = convert::id_bytes(lease.file_id.as_bytes());
        let op = Op::AbortFile(v1::AbortFile {
            file_id,
            keep_chunks: true,
        });
        let operation = format!("release the write lease on inode {}", lease.ino);
        if let Err(error) = self
            .dfs
            .inner
            .meta
            .mutate_in_session(&lease.session, operation, op)
            .await
        {
            tracing::debug!(%error, "write lease will be released when the session ends");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_also_claimed_for_previous_upload() {
        let chunk = |n: u8| ChunkRef {
            id: ChunkId([n; 32]),
            length: 1,
            sha256: [n; 32],
            ..ChunkRef::HOLE
        };
        let own_lease = FileId([1; 16]);
        let previous = FileId([2; 16]);
        let claims = claims(
            [chunk(1), chunk(2)].iter(),
            &HashMap::from([(chunk(2).id, previous)]),
            own_lease,
        );
        let claimed: Vec<_> = claims
            .iter()
            .map(|claim| (claim.chunk_id[0], claim.file_id[0]))
            .collect();
        assert_eq!(claimed, [(1, 1), (2, 1), (2, 2)]);
    }
}
