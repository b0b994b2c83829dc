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
    crash::{self, Point},
    layout::{CHUNKS_MAX, chunk_count},
    name,
};
use dfs_proto::{convert, v1, v1::mutate_request::Op};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use rustix::{fs::SeekFrom, io::Errno};

use super::{
    blocking, local,
    manifest::{self, Earlier, Head, Manifest},
};
use crate::{
    Created, Dfs, Error, NewFile,
    cluster::{Session, metadata},
    meta::attr,
    write,
};

/// Chunks in one call.
const STAT_MAX: usize = 1024;
/// How often chunks of an earlier run may disappear during a resumed upload before it fails.
const ROUNDS_MAX: u32 = 3;

/// Result of an upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Uploaded {
    /// Attributes of the published file.
    pub attr: Attr,
    /// Chunks of an earlier run that were not sent again.
    pub reused_chunks: u64,
    /// Bytes of the reused chunks.
    pub reused_bytes: u64,
    /// Chunks that were sent. Holes are not.
    pub sent_chunks: u64,
    /// Bytes of the chunks that were sent.
    pub sent_bytes: u64,
    /// Messages for the user: what could not be resumed and why, or that others have removed or replaced the file.
    pub remarks: Vec<String>,
}

/// An upload in progress.
struct Upload<'a, P> {
    dfs: &'a Dfs,
    file: Arc<File>,
    head: Head,
    /// Path of the file from the root of the cluster.
    remote: &'a [u8],
    meta: std::fs::Metadata,
    pending: Pending,
    attempts: AtomicU64,
    done: AtomicU64,
    /// Number of chunks that were sent, and their bytes.
    sent: (AtomicU64, AtomicU64),
    /// Number of chunks of an earlier run that no longer match the local file.
    changed: AtomicU64,
    progress: P,
}

/// A pending version of the file that has the name, or gets it with the publication.
struct Pending {
    session: Arc<Session>,
    ino: InodeId,
    file_id: FileId,
    /// Whether the file existed before. Others may then remove or replace it before it is published, and only the pending
    /// version keeps its chunks.
    has_existed: bool,
    /// Whether the pending version has ended.
    ended: AtomicBool,
}

/// Uploads the local file `local` to `remote`, a path from the root; missing directories are created. A manifest in
/// `manifest_dir` lists the stored chunks, if it can be written there. With `resume`, chunks that an interrupted upload
/// of the same content has stored are not sent again. `progress(done, total)` counts bytes.
///
/// A chunk is reused only if enough storage nodes confirm that they have it, and if its SHA-256 matches the local file.
/// So neither a wrong manifest nor a changed file can produce a wrong copy.
///
/// # Errors
/// The local file cannot be read, is not a regular file, or changed during the upload; `WrongCluster` if the manifest
/// belongs to an upload to another cluster; the errors of [`crate::Writer::publish`].
pub async fn upload(
    dfs: &Dfs,
    local: &Path,
    remote: &[u8],
    manifest_dir: &Path,
    resume: bool,
    progress: impl Fn(u64, u64) + Send + Sync,
) -> Result<Uploaded, Error> {
    dfs.shared.cluster.session().await?;
    let cluster_id = dfs.cluster_id().to_string();
    let chunk_size = dfs.settings().chunk_size;
    let source = local.to_owned();
    let target = remote.to_vec();
    let dir = manifest_dir.to_owned();
    let (file, head, meta, manifest, earlier) =
        blocking(move || open(&source, &target, &dir, cluster_id, chunk_size, resume)).await?;
    let count = chunk_count(head.size, chunk_size);
    if count > CHUNKS_MAX {
        return Err(Error::local(
            ErrorCode::TooLarge,
            format!(
                "{}: a file has at most {CHUNKS_MAX} chunks, here {} GiB",
                local.display(),
                (CHUNKS_MAX * u64::from(chunk_size)) >> 30
            ),
        ));
    }
    let pending = start(dfs, remote, &meta).await?;
    let upload = Upload {
        dfs,
        file: Arc::new(file),
        head,
        remote,
        meta,
        pending,
        attempts: AtomicU64::new(0),
        done: AtomicU64::new(0),
        sent: Default::default(),
        changed: AtomicU64::new(0),
        progress,
    };
    let outcome = upload.run(earlier, manifest).await;
    if outcome.is_err() {
        upload.end(&upload.pending).await;
    }
    outcome
}

type Opened = (File, Head, std::fs::Metadata, Manifest, Earlier);

fn open(
    source: &Path,
    target: &[u8],
    dir: &Path,
    cluster_id: String,
    chunk_size: u32,
    resume: bool,
) -> Result<Opened, Error> {
    let (head, meta) = Head::new(source, target, cluster_id, chunk_size)?;
    if !meta.is_file() {
        let code = if meta.is_dir() {
            ErrorCode::IsDirectory
        } else {
            ErrorCode::InvalidArgument
        };
        return Err(Error::local(
            code,
            format!("{} is not a regular file", source.display()),
        ));
    }
    let file = File::open(&head.local).map_err(|e| local("opening", &head.local, &e))?;
    check_end(&file, &head)?;
    let path: PathBuf = manifest::path(dir, &head.local, target);
    let (manifest, earlier) = Manifest::open(&path, &head, resume)?;
    Ok((file, head, meta, manifest, earlier))
}

/// Refuses files that are longer than their size says, like those in /proc, which the kernel generates on each read.
/// Rejected: reading such a file to its end, since its content may differ each time, so that no chunk could be checked
/// or resumed.
fn check_end(file: &File, head: &Head) -> Result<(), Error> {
    let more = file
        .read_at(&mut [0], head.size)
        .map_err(|e| local("reading", &head.local, &e))?;
    if more == 0 {
        return Ok(());
    }
    let path = head.local.display();
    let size = head.size;
    let message = format!(
        "{path} says that it has {size} bytes, but more can be read: it is growing, or the system generates it while it is read. Copy it to a regular file first, and upload that"
    );
    Err(Error::local(ErrorCode::InvalidArgument, message))
}

/// Creates the missing directories, and opens a pending version of the file.
async fn start(dfs: &Dfs, remote: &[u8], meta: &std::fs::Metadata) -> Result<Pending, Error> {
    let bad =
        |code: ErrorCode| Error::new(code, format!("path \"{}\": {code}", remote.escape_ascii()));
    let parts = name::split(remote).map_err(bad)?;
    let (last, dirs) = parts
        .split_last()
        .ok_or_else(|| bad(ErrorCode::IsDirectory))?;
    let mut parent = InodeId::ROOT;
    for dir in dirs {
        parent = enter(dfs, parent, dir, meta).await?;
    }
    let file = NewFile {
        mode: meta.mode() & 0o7777,
        uid: meta.uid(),
        gid: meta.gid(),
        exclusive: false,
    };
    let Created {
        attr: found,
        file_id,
        session,
        ..
    } = dfs.create(parent, last, file).await?;
    if found.kind != FileKind::File {
        return Err(bad(if found.kind == FileKind::Directory {
            ErrorCode::IsDirectory
        } else {
            ErrorCode::AlreadyExists
        }));
    }
    let pending = |session, file_id, has_existed| {
        let ended = AtomicBool::new(false);
        Pending {
            session,
            ino: found.ino,
            file_id,
            has_existed,
            ended,
        }
    };
    if let Some(file_id) = file_id {
        let current = dfs.shared.cluster.session().await?;
        if current.id != session {
            return Err(bad(ErrorCode::SessionExpired));
        }
        return Ok(pending(current, file_id, false));
    }
    let op = |draw| {
        Op::OpenWrite(v1::OpenWrite {
            ino: found.ino.0,
            draw,
        })
    };
    let what = format!("replacing \"{}\"", remote.escape_ascii());
    let (_, opened) = dfs.shared.cluster.open_pending(None, what, op).await?;
    let (session, file_id) = opened.claim_one()?;
    Ok(pending(session, file_id, true))
}

async fn enter(
    dfs: &Dfs,
    parent: InodeId,
    dir: &[u8],
    meta: &std::fs::Metadata,
) -> Result<InodeId, Error> {
    let found = match dfs.lookup(parent, dir).await {
        Err(error) if error.code == ErrorCode::NotFound => {
            match dfs.mkdir(parent, dir, 0o755, meta.uid(), meta.gid()).await {
                // Another client has created it in the meantime.
                Err(error) if error.code == ErrorCode::AlreadyExists => {
                    dfs.lookup(parent, dir).await?
                }
                made => made?,
            }
        }
        found => found?,
    };
    if found.kind != FileKind::Directory {
        let message = format!("\"{}\" is not a directory", dir.escape_ascii());
        return Err(Error::new(ErrorCode::NotDirectory, message));
    }
    Ok(found.ino)
}

/// Claims `chunks` for the version `own`, and for those of `owners`. If the earlier upload is still running, it has not
/// claimed them itself, and they would be deleted with this one if it is interrupted.
fn claims<'a>(
    chunks: impl Iterator<Item = &'a ChunkRef>,
    owners: &HashMap<ChunkId, FileId>,
    own: FileId,
) -> Vec<v1::ChunkReceipt> {
    let claim = |chunk: &ChunkRef, version: FileId| v1::ChunkReceipt {
        chunk_id: convert::id_bytes(chunk.id.as_bytes()),
        length: chunk.length,
        sha256: convert::id_bytes(&chunk.sha256),
        replicas: convert::replicas_to_wire(&chunk.replicas),
        file_id: convert::id_bytes(version.as_bytes()),
    };
    let versions = |chunk: &ChunkRef| {
        [Some(own), owners.get(&chunk.id).copied()]
            .into_iter()
            .flatten()
    };
    chunks
        .flat_map(|chunk| versions(chunk).map(|version| claim(chunk, version)))
        .collect()
}

/// Whether the file has no data in `range`. File systems that do not know holes report everything as data.
fn is_hole(file: &File, range: &Range<u64>) -> bool {
    match rustix::fs::seek(file, SeekFrom::Data(range.start)) {
        Ok(data) => data >= range.end,
        // There is no data up to the end of the file.
        Err(error) => error == Errno::NXIO,
    }
}

impl<P: Fn(u64, u64) + Send + Sync> Upload<'_, P> {
    async fn run(&self, earlier: Earlier, manifest: Manifest) -> Result<Uploaded, Error> {
        let Earlier {
            stored,
            owners,
            remark,
        } = earlier;
        let mut remarks: Vec<String> = remark.into_iter().collect();
        let noted = stored
            .iter()
            .map(|(index, _)| index)
            .collect::<std::collections::BTreeSet<_>>()
            .len();
        let manifest = Arc::new(parking_lot::Mutex::new(manifest));
        let mut reused: BTreeMap<u64, ChunkRef> =
            self.present(stored.into_iter().collect()).await?;
        if reused.len() < noted {
            let gone = noted - reused.len();
            remarks
                .push(format!("{gone} of {noted} chunks of the earlier upload no longer exist: they were sent again"));
        }
        self.keep(&reused, &owners).await?;
        // The process that sent these chunks may still be alive and publish them. So chunks that this upload has
        // claimed but does not use must not be deleted at once.
        let has_named = !reused.is_empty();
        let mut chunks = reused.clone();
        self.advance(chunks.values().map(|chunk| u64::from(chunk.length)).sum());
        // What others do with the file once it has been published under a name is their business.
        let mut had_name = false;
        for _ in 0..ROUNDS_MAX {
            self.send_missing(&mut chunks, &mut reused, &manifest)
                .await?;
            // Chunks of an ended session are deleted after a while. Nothing is published unless all of them still
            // exist.
            if !self.look_again(&mut chunks, &mut reused).await? {
                continue;
            }
            self.check_unchanged().await?;
            let is_done = !has_named && !self.pending.has_existed;
            let attr = match self.commit(&self.pending, &chunks, is_done).await {
                // The chunks exist, but the cluster is about to delete them.
                Err(error) if error.code == ErrorCode::InvalidArgument && !reused.is_empty() => {
                    tracing::info!(%error, "the chunks of the earlier upload cannot be used; sending them again");
                    std::mem::take(&mut reused)
                        .keys()
                        .for_each(|index| drop(chunks.remove(index)));
                    continue;
                }
                // Others have published a file under the name. A new file replaces that only if it has content.
                Err(error) if error.code == ErrorCode::AlreadyExists && self.head.size == 0 => {
                    self.end(&self.pending).await;
                    let attr = self.publish_again(&chunks, &mut remarks).await?;
                    self.finish(manifest).await?;
                    return Ok(self.uploaded(attr, &reused, remarks));
                }
                published => published?,
            };
            had_name |= attr.nlink > 0;
            // Their deletion may have begun during the publication.
            if self.look_again(&mut chunks, &mut reused).await? {
                crash::point(Point::UploadPublished);
                let attr = if had_name {
                    attr
                } else {
                    self.publish_again(&chunks, &mut remarks).await?
                };
                self.finish(manifest).await?;
                return Ok(self.uploaded(attr, &reused, remarks));
            }
        }
        Err(Error::new(
            ErrorCode::Io,
            "chunks of the earlier upload keep disappearing; upload without --resume",
        ))
    }

    /// Publishes the same chunks once more, under the path, because the file had no name when it was published: others
    /// have removed or replaced it during the upload. Returns the attributes of the file that has the name.
    async fn publish_again(
        &self,
        chunks: &BTreeMap<u64, ChunkRef>,
        remarks: &mut Vec<String>,
    ) -> Result<Attr, Error> {
        let remote = &self.head.remote;
        for _ in 0..ROUNDS_MAX {
            let again = start(self.dfs, self.remote, &self.meta).await?;
            let published = self.commit(&again, chunks, true).await;
            self.end(&again).await;
            let attr = published?;
            if attr.nlink > 0 {
                remarks
                    .push(format!("others removed or replaced \"{remote}\" during the upload: it was published again"));
                return Ok(attr);
            }
        }
        let message = format!(
            "others keep removing or replacing \"{remote}\": the stored chunks are kept for a while; upload again with --resume"
        );
        Err(Error::new(ErrorCode::Io, message))
    }

    /// Assigns the chunks of the earlier run to this upload. Otherwise the metadata would delete them after a while,
    /// like those of any writer that is gone.
    async fn keep(
        &self,
        reused: &BTreeMap<u64, ChunkRef>,
        owners: &HashMap<ChunkId, FileId>,
    ) -> Result<(), Error> {
        let receipts = claims(reused.values(), owners, self.pending.file_id);
        let what = || format!("resuming the upload of \"{}\"", self.head.remote);
        for receipts in receipts.chunks(STAT_MAX) {
            let request = v1::CommitChunkRequest {
                receipts: receipts.to_vec(),
            };
            let keep = |c, q| async move { metadata(c).commit_chunk(q).await };
            self.dfs.shared.cluster.call(&what, request, keep).await?;
        }
        Ok(())
    }

    /// Removes the chunks of the earlier run that no longer exist from both maps. Returns whether there were none.
    async fn look_again(
        &self,
        chunks: &mut BTreeMap<u64, ChunkRef>,
        reused: &mut BTreeMap<u64, ChunkRef>,
    ) -> Result<bool, Error> {
        let present = self.present(reused.clone()).await?;
        let gone = reused.len() - present.len();
        reused.keys().for_each(|index| drop(chunks.remove(index)));
        chunks.extend(present.clone());
        *reused = present;
        if gone > 0 {
            tracing::info!(
                chunks = gone,
                "chunks of the earlier upload were collected meanwhile; sending them again"
            );
        }
        Ok(gone == 0)
    }

    fn uploaded(
        &self,
        attr: Attr,
        reused: &BTreeMap<u64, ChunkRef>,
        mut remarks: Vec<String>,
    ) -> Uploaded {
        let changed = self.changed.load(Ordering::Relaxed);
        if changed > 0 {
            let name = self.head.local.display();
            remarks.push(format!(
                "{changed} chunks of {name} have other bytes than in the earlier upload: they were sent again"
            ));
        }
        Uploaded {
            attr,
            reused_chunks: reused.len() as u64,
            reused_bytes: reused.values().map(|chunk| u64::from(chunk.length)).sum(),
            sent_chunks: self.sent.0.load(Ordering::Relaxed),
            sent_bytes: self.sent.1.load(Ordering::Relaxed),
            remarks,
        }
    }

    fn advance(&self, bytes: u64) {
        let done = self.done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        (self.progress)(done.min(self.head.size), self.head.size);
    }

    async fn send_missing(
        &self,
        chunks: &mut BTreeMap<u64, ChunkRef>,
        reused: &mut BTreeMap<u64, ChunkRef>,
        manifest: &Arc<parking_lot::Mutex<Manifest>>,
    ) -> Result<(), Error> {
        let count = chunk_count(self.head.size, self.head.chunk_size);
        let earlier = reused.clone();
        let work =
            (0..count).filter(|index| !chunks.contains_key(index) || earlier.contains_key(index));
        let parallel = self.dfs.options().parallel_uploads.max(1);
        let sent: Vec<(u64, Option<ChunkRef>)> = stream::iter(work.collect::<Vec<_>>())
            .map(|index| self.send(index, earlier.get(&index), manifest))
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

    /// Sends a chunk, unless it is a hole; returns `None` if `earlier` already contains the same bytes.
    async fn send(
        &self,
        index: u64,
        earlier: Option<&ChunkRef>,
        manifest: &Arc<parking_lot::Mutex<Manifest>>,
    ) -> Result<(u64, Option<ChunkRef>), Error> {
        let shared = &self.dfs.shared;
        if self.pending.session.is_lost() {
            let message = format!(
                "the upload of \"{}\" lost contact with the cluster for too long: the stored chunks are kept for a while; upload again with --resume",
                self.head.remote
            );
            return Err(Error::new(ErrorCode::SessionExpired, message));
        }
        let _grant = match shared.budget.try_write(self.head.chunk_size.into()) {
            Some(grant) => grant,
            // Each upload may always send one chunk, even without memory in the budget.
            None if self.done.load(Ordering::Relaxed) == 0 => {
                shared.budget.forced(self.head.chunk_size.into())
            }
            None => shared.budget.write(self.head.chunk_size.into()).await,
        };
        let Some(data) = self.read(index).await? else {
            if earlier.is_none() {
                let slot = self.slot(index);
                self.advance(slot.end - slot.start);
            }
            return Ok((index, Some(ChunkRef::HOLE)));
        };
        if let Some(earlier) = earlier {
            let expected = earlier.sha256;
            let data = data.clone();
            if blocking(move || Ok(checksum::sha256(&data) == expected)).await? {
                return Ok((index, None));
            }
            self.changed.fetch_add(1, Ordering::Relaxed);
        }
        let chunk =
            write::store(shared, self.pending.file_id, index, &self.attempts, &data).await?;
        self.sent.0.fetch_add(1, Ordering::Relaxed);
        self.sent.1.fetch_add(data.len() as u64, Ordering::Relaxed);
        let manifest = manifest.clone();
        let noted = chunk.clone();
        let file_id = self.pending.file_id;
        crash::point(Point::UploadStored);
        blocking(move || {
            manifest.lock().add(index, file_id, &noted);
            Ok(())
        })
        .await?;
        crash::point(Point::UploadNoted);
        if earlier.is_none() {
            self.advance(data.len() as u64);
        }
        Ok((index, Some(chunk)))
    }

    /// The bytes of the file that belong to a chunk.
    fn slot(&self, index: u64) -> Range<u64> {
        let start = index * u64::from(self.head.chunk_size);
        start..self.head.size.min(start + u64::from(self.head.chunk_size))
    }

    /// Reads a chunk of the local file; `None` if it is a hole.
    async fn read(&self, index: u64) -> Result<Option<Bytes>, Error> {
        let slot = self.slot(index);
        let len = usize::try_from(slot.end - slot.start).expect("chunks are small");
        let file = self.file.clone();
        let path = self.head.local.clone();
        let frame = self.dfs.options().frame_bytes.max(1);
        blocking(move || {
            if is_hole(&file, &slot) {
                return Ok(None);
            }
            let mut data = BytesMut::zeroed(len);
            for (i, piece) in data.chunks_mut(frame).enumerate() {
                let at = slot.start + (i * frame) as u64;
                file.read_exact_at(piece, at)
                    .map_err(|e| local("reading", &path, &e))?;
            }
            Ok(Some(data.freeze()))
        })
        .await
    }

    /// Fails if the local file has changed during the upload, because the upload would be a mixture.
    async fn check_unchanged(&self) -> Result<(), Error> {
        let file = self.file.clone();
        let head = self.head.clone();
        blocking(move || {
            let meta = file
                .metadata()
                .map_err(|e| local("reading", &head.local, &e))?;
            let mtime_ns = meta
                .mtime()
                .saturating_mul(1_000_000_000)
                .saturating_add(meta.mtime_nsec());
            if meta.len() == head.size && mtime_ns == head.mtime_ns {
                return check_end(&file, &head);
            }
            Err(Error::local(
                ErrorCode::Io,
                format!("{} changed while it was uploaded", head.local.display()),
            ))
        })
        .await
    }

    async fn commit(
        &self,
        pending: &Pending,
        chunks: &BTreeMap<u64, ChunkRef>,
        done: bool,
    ) -> Result<Attr, Error> {
        let set = SetAttr {
            mtime: Some(SetTime::At(self.head.mtime_ns)),
            ..SetAttr::default()
        };
        let rows = write::rows(
            chunks
                .iter()
                .map(|(index, chunk)| Ok((*index, chunk.into()))),
        )?;
        let op = Op::CommitFile(v1::CommitFile {
            file_id: convert::id_bytes(pending.file_id.as_bytes()),
            size: self.head.size,
            chunks: rows.into_iter().map(|(_, chunk)| chunk).collect(),
            set: Some(convert::set_attr_to_wire(pending.ino, &set)),
            done,
        });
        let what = format!("publishing \"{}\"", self.head.remote);
        let answer = self
            .dfs
            .shared
            .cluster
            .mutate_in(&pending.session, what, op)
            .await?;
        let published = attr(answer.attr)?;
        // The cluster keeps a file without a name until its writer ends.
        pending
            .ended
            .store(done && published.nlink > 0, Ordering::Relaxed);
        Ok(published)
    }

    /// The chunks that enough storage nodes still have, with these nodes as replicas.
    async fn present(
        &self,
        chunks: BTreeMap<u64, ChunkRef>,
    ) -> Result<BTreeMap<u64, ChunkRef>, Error> {
        if chunks.is_empty() {
            return Ok(chunks);
        }
        let status = self.dfs.cluster_status().await?;
        let mut by_node: HashMap<u32, Vec<u64>> = HashMap::new();
        for (index, chunk) in &chunks {
            for node in &chunk.replicas {
                by_node.entry(node.0).or_default().push(*index);
            }
        }
        let ask = async |node: &v1::NodeStatus, indices: &[u64]| {
            let mut found = Vec::new();
            for part in indices.chunks(STAT_MAX) {
                let ids = part
                    .iter()
                    .map(|index| convert::id_bytes(chunks[index].id.as_bytes()))
                    .collect();
                // A node that does not answer counts as a node without the chunks.
                let Ok(present) = self.dfs.stat_chunks(&node.address, ids).await else {
                    break;
                };
                found.extend(
                    part.iter()
                        .zip(present)
                        .filter(|(_, present)| *present)
                        .map(|(index, _)| *index),
                );
            }
            (node.node_id, found)
        };
        let holders = status
            .nodes
            .iter()
            .filter_map(|node| Some(ask(node, by_node.get(&node.node_id)?)));
        let mut has: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
        for (node, found) in future::join_all(holders).await {
            found
                .into_iter()
                .for_each(|index| has.entry(index).or_default().push(node));
        }
        // The one of the session may have changed since.
        let quorum = status
            .detector
            .as_ref()
            .map_or(self.dfs.settings().write_quorum, |now| now.write_quorum)
            as usize;
        let kept = chunks.into_iter().filter_map(|(index, mut chunk)| {
            let nodes = has.remove(&index).filter(|nodes| nodes.len() >= quorum)?;
            chunk.replicas = convert::replicas(&nodes);
            Some((index, chunk))
        });
        Ok(kept.collect())
    }

    async fn finish(&self, manifest: Arc<parking_lot::Mutex<Manifest>>) -> Result<(), Error> {
        self.end(&self.pending).await;
        match Arc::try_unwrap(manifest).map(parking_lot::Mutex::into_inner) {
            Ok(manifest) => blocking(move || manifest.remove()).await,
            // Unreachable: all tasks that shared the manifest have ended.
            Err(_) => Err(Error::new(
                ErrorCode::Internal,
                "the manifest is still in use",
            )),
        }
    }

    /// Ends a pending version, unless the commit has done so.
    async fn end(&self, pending: &Pending) {
        if pending.ended.swap(true, Ordering::Relaxed) {
            return;
        }
        // The stored chunks are kept for the next attempt, which finds them in the manifest.
        let file_id = convert::id_bytes(pending.file_id.as_bytes());
        let op = Op::AbortFile(v1::AbortFile {
            file_id,
            keep_chunks: true,
        });
        let what = format!("ending the pending version of inode {}", pending.ino);
        if let Err(error) = self
            .dfs
            .shared
            .cluster
            .mutate_in(&pending.session, what, op)
            .await
        {
            tracing::debug!(%error, "left to the end of the session");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_claimed_for_the_earlier_upload_too() {
        let chunk = |n: u8| ChunkRef {
            id: ChunkId([n; 32]),
            length: 1,
            sha256: [n; 32],
            ..ChunkRef::HOLE
        };
        let own = FileId([1; 16]);
        let earlier = FileId([2; 16]);
        let claims = claims(
            [chunk(1), chunk(2)].iter(),
            &HashMap::from([(chunk(2).id, earlier)]),
            own,
        );
        let claimed: Vec<_> = claims
            .iter()
            .map(|claim| (claim.chunk_id[0], claim.file_id[0]))
            .collect();
        assert_eq!(claimed, [(1, 1), (2, 1), (2, 2)]);
    }
}
