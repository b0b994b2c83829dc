//! Sends file commits to the leader, in batches of bounded size.
//!
//! A commit that is too large for one request is staged: its chunks are written to an unnamed inode
//! in several parts, at their final offsets, and the commit itself only copies from that inode. If
//! the client dies in between, the staging inode is garbage-collected.
//!
//! The state machine also has a *work budget*, which limits the metadata records that one request
//! may access. Even a small request can exceed it, if it touches many existing extents. A batch is
//! then halved, and a single commit is applied in steps to a staging inode, whose content the file
//! then takes over atomically.
//!
//! There is no bound on the total time of these steps, so instead of a fixed deadline, the caller
//! watches a [`CommitProgress`].

use std::{collections::BTreeMap, ops::Range};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    status::RpcError,
    v1::{self, commit_result, mutate_request::Op},
};
use dfs_types::{
    Attr, ChunkRef, ErrorCode, Extent, InodeId,
    commit::{CommitPrecondition, Edit, FileCommit, NewInode, NewLink},
    id::Pin,
    layout::FILE_SIZE_MAX,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Error, PinGuard,
    connection::meta_client::{MetaClient, Retry, Route},
    state::session::Session,
};

/// Maximum weight of a request; see [`weight`]. About 1 MB, and a few milliseconds to apply.
const REQUEST_WEIGHT_MAX: usize = 8192;
/// Number of edits beyond which a commit is known to exceed the work budget. The leader would find
/// that out too, but only after a second of work in which it serves nobody and the commit does not
/// advance.
const EDITS_PER_COMMAND_MAX: usize = 100_000;
/// Weight of a file without its chunks and edits. A request thus has at most 1,024 files.
const FILE_WEIGHT: usize = 8;
/// Bytes of extended attributes per unit of weight.
const XATTR_BYTES_PER_WEIGHT: usize = 128;
/// Number of extents of one step of an edit that exceeds the work budget: a full layout page.
const STEP_EXTENTS: u32 = 4096;

/// The result of a file's commit.
#[derive(Clone, Debug)]
pub(crate) struct Committed {
    pub(crate) attr: Attr,
    /// The directory in which the commit has created a name.
    pub(crate) parent: Option<Attr>,
}

/// The progress of commits that take several requests.
#[derive(Default)]
pub(crate) struct CommitProgress {
    last_step: Mutex<Option<Instant>>,
    /// The pins that keep the staging inodes from being garbage-collected. Once a chunk is
    /// committed to a staging inode, the pin of its upload no longer protects it, and it is deleted
    /// with that inode. If the commit fails or is given up, the caller still needs the chunk to
    /// save the data. So the staging inodes stay pinned until the caller drops the
    /// `CommitProgress`.
    staging_pins: Mutex<Vec<PinGuard>>,
}

impl CommitProgress {
    /// Returns when the leader has last responded to a step.
    pub(crate) fn last_step(&self) -> Option<Instant> {
        *self.last_step.lock()
    }
}

/// Applies `commits` in order, and returns one result for each.
///
/// The ranges of a commit's `Write`, `Copy` and `PunchHole` edits must be disjoint. They must come
/// after any `Truncate` that cuts them, and before any `Append`.
pub(crate) async fn send_commits(
    meta: &MetaClient,
    session: &Session,
    commits: Vec<FileCommit>,
    retry: Retry,
    progress: &CommitProgress,
) -> Vec<Result<Committed, Error>> {
    let sender = CommitSender {
        meta,
        session,
        retry,
        progress,
    };
    let mut results = Vec::with_capacity(commits.len());
    let mut batch = Vec::new();
    let mut batch_weight = 0;
    for commit in commits {
        let commit_weight = weight(&commit);
        if batch_weight + commit_weight > REQUEST_WEIGHT_MAX {
            results.extend(sender.send_batch(&batch).await);
            batch.clear();
            batch_weight = 0;
        }
        // Go straight to steps only if the file starts empty. Otherwise its earlier content would
        // be copied to the staging inode, and the commit would need quota for all of that content
        // too.
        let starts_empty = commit.replace || commit.create.is_some();
        if starts_empty && commit.edits.len() > EDITS_PER_COMMAND_MAX {
            results.push(Box::pin(sender.send_in_steps(&commit)).await);
        } else if commit_weight > REQUEST_WEIGHT_MAX {
            results.push(Box::pin(sender.send_staged(commit)).await);
        } else {
            batch.push(commit);
            batch_weight += commit_weight;
        }
    }
    results.extend(sender.send_batch(&batch).await);
    results
}

/// Applies one commit whose progress nobody watches.
pub(crate) async fn send_commit(
    meta: &MetaClient,
    session: &Session,
    commit: FileCommit,
    retry: Retry,
) -> Result<Committed, Error> {
    let progress = CommitProgress::default();
    let mut results = send_commits(meta, session, vec![commit], retry, &progress).await;
    results.remove(0)
}

/// Returns the creation record of a staging inode in the subvolume of the inode `neighbor`.
pub(crate) fn new_staging_inode(meta: &MetaClient, neighbor: InodeId) -> NewInode {
    NewInode {
        link: NewLink::None,
        parent: neighbor,
        name: Vec::new(),
        mode: 0o600,
        uid: 0,
        gid: 0,
        btime: meta.clock().now(),
        xattrs: Vec::new(),
        keeps_parent_mtime: false,
        supersedes: None,
    }
}

/// Estimates the size of a commit, in chunks and edits.
fn weight(commit: &FileCommit) -> usize {
    let xattrs = commit.create.iter().flat_map(|inode| &inode.xattrs);
    let xattr_bytes: usize = xattrs.map(|(name, value)| name.len() + value.len()).sum();
    FILE_WEIGHT + commit.chunks.len() + commit.edits.len() + xattr_bytes / XATTR_BYTES_PER_WEIGHT
}

struct CommitSender<'a> {
    meta: &'a MetaClient,
    session: &'a Session,
    retry: Retry,
    progress: &'a CommitProgress,
}

impl CommitSender<'_> {
    fn record_step(&self) {
        *self.progress.last_step.lock() = Some(Instant::now());
        self.meta.record_commit_step();
    }

    /// Returns the number for a new staging inode, and pins it.
    async fn allocate_staging_inode(&self) -> Result<InodeId, Error> {
        let meta = self.meta;
        let ino = meta.allocate_inode_in(self.session, self.retry).await?;
        let pin = meta.sessions().pin(Pin::Inode(ino));
        self.progress.staging_pins.lock().push(pin);
        Ok(ino)
    }

    /// Sends one request, or several if that exceeds a budget of the state machine or a quota.
    async fn send_batch(&self, batch: &[FileCommit]) -> Vec<Result<Committed, Error>> {
        let mut results = Vec::with_capacity(batch.len());
        let mut remaining = vec![batch];
        while let Some(batch) = remaining.pop() {
            match (self.request(batch).await, batch) {
                (Ok(committed), _) => results.extend(committed),
                // The leader refuses the whole request if one file needs quota that it has promised
                // for other changes. Split the request, because the other files may belong to other
                // users, in other quotas.
                (Err(error), [_, _, ..])
                    if error.code() == ErrorCode::QuotaExceeded && !error.is_ambiguous() =>
                {
                    push_halves(&mut remaining, batch);
                }
                (Err(error), _) if error.code() != ErrorCode::TooLarge => {
                    results.extend(vec![Err(error); batch.len()]);
                }
                (Err(_), [commit]) => results.push(Box::pin(self.send_in_steps(commit)).await),
                (Err(_), _) => push_halves(&mut remaining, batch),
            }
        }
        results
    }

    /// Sends one request, which can fail as a whole or for single files.
    async fn request(&self, batch: &[FileCommit]) -> Result<Vec<Result<Committed, Error>>, Error> {
        let operation = match batch {
            [] => return Ok(Vec::new()),
            [commit] => format!("commit inode {}", commit.ino),
            _ => format!("commit {} files", batch.len()),
        };
        let op = Op::Commit(v1::Commit {
            files: batch.iter().map(Into::into).collect(),
        });
        let response = self
            .meta
            .mutate_in_session(self.session, self.retry, &operation, op)
            .await?;
        let mut results = response.commits.into_iter();
        Ok(batch
            .iter()
            .map(|commit| parse_result(commit, results.next(), &response.dirs))
            .collect())
    }

    /// Sends a commit that is expected to fit into the work budget.
    async fn send_step(&self, commit: FileCommit) -> Result<Committed, Error> {
        let committed = self.request(&[commit]).await?.remove(0)?;
        self.record_step();
        Ok(committed)
    }

    /// Applies a commit that exceeds the work budget.
    async fn send_in_steps(&self, commit: &FileCommit) -> Result<Committed, Error> {
        self.record_step();
        let staging = self.allocate_staging_inode().await?;
        let neighbor = commit.create.as_ref().map_or(commit.ino, |new| new.parent);
        self.send_step(FileCommit {
            create: Some(new_staging_inode(self.meta, neighbor)),
            chunks: unused_chunks(commit),
            ..FileCommit::new(staging)
        })
        .await?;
        let mut precondition = commit.precondition.clone();
        if !commit.replace && commit.create.is_none() {
            let kept = match commit.edits.first() {
                Some(Edit::Truncate { size }) => *size,
                _ => u64::MAX,
            };
            let base = self.copy(commit.ino, 0..kept, staging, 0).await?;
            precondition.get_or_insert(CommitPrecondition::DataVersion(base.data_version));
        }
        self.send_edits(staging, commit).await?;
        self.send_step(FileCommit {
            // Two mounts can create the same new file concurrently, so the other mount may have
            // committed content meanwhile.
            replace: commit.replace || commit.create.is_some(),
            precondition,
            move_from: Some(staging),
            chunks: Vec::new(),
            edits: Vec::new(),
            ..commit.clone()
        })
        .await
    }

    /// Applies the edits of `commit` to the file `ino`, in as many requests as necessary.
    async fn send_edits(&self, ino: InodeId, commit: &FileCommit) -> Result<(), Error> {
        let mut remaining = vec![&commit.edits[..]];
        while let Some(edits) = remaining.pop() {
            let step = commit_of(ino, edits, &commit.chunks);
            if weight(&step) > REQUEST_WEIGHT_MAX {
                push_halves(&mut remaining, edits);
                continue;
            }
            let response = self.request(&[step]).await;
            self.record_step();
            match (response, edits) {
                (Ok(mut results), _) => _ = results.remove(0)?,
                (Err(error), [_, ..]) if error.code() == ErrorCode::TooLarge => match edits {
                    [edit] => self.send_large_edit(ino, *edit, &commit.chunks).await?,
                    _ => push_halves(&mut remaining, edits),
                },
                (Err(error), _) => return Err(error),
            }
        }
        Ok(())
    }

    /// Applies an edit that touches too many extents for one request.
    async fn send_large_edit(
        &self,
        ino: InodeId,
        edit: Edit,
        chunks: &[ChunkRef],
    ) -> Result<(), Error> {
        match edit {
            Edit::Truncate { size } => self.punch_hole(ino, size, u64::MAX).await?,
            Edit::PunchHole { offset, length } => self.punch_hole(ino, offset, length).await?,
            Edit::Write(Extent { offset, data }) => {
                self.punch_hole(ino, offset, data.length.into()).await?;
            }
            Edit::Copy {
                source,
                source_offset,
                offset,
                length,
            } => {
                let range = source_offset..source_offset.saturating_add(length);
                return self.copy(source, range, ino, offset).await.map(drop);
            }
            Edit::Append(_) | Edit::Extend { .. } => {}
        }
        self.send_step(commit_of(ino, &[edit], chunks)).await?;
        Ok(())
    }

    async fn punch_hole(&self, ino: InodeId, offset: u64, length: u64) -> Result<(), Error> {
        let range = offset..offset.saturating_add(length);
        let (_, steps) = self.steps_of(ino, range).await?;
        for step in steps {
            let edit = Edit::PunchHole {
                offset: step.start,
                length: step.end - step.start,
            };
            self.send_step(commit_of(ino, &[edit], &[])).await?;
        }
        Ok(())
    }

    /// Copies `range` of `source`, which must be another file, to `offset` in `ino`. Returns the
    /// attributes of the source.
    async fn copy(
        &self,
        source: InodeId,
        range: Range<u64>,
        ino: InodeId,
        offset: u64,
    ) -> Result<Attr, Error> {
        let start = range.start;
        let (before, steps) = self.steps_of(source, range).await?;
        let length = steps.last().map_or(0, |last| last.end - start);
        self.punch_hole(ino, offset, length).await?;
        for step in steps {
            let edit = Edit::Copy {
                source,
                source_offset: step.start,
                offset: offset.saturating_add(step.start - start),
                length: step.end - step.start,
            };
            self.send_step(commit_of(ino, &[edit], &[])).await?;
        }
        let (after, _) = self.page_at(source, FILE_SIZE_MAX).await?;
        if after.data_version != before.data_version {
            let operation =
                format!("copy the extents of inode {source} while it is being modified");
            return Err(Error::rejected(ErrorCode::PreconditionFailed, operation));
        }
        Ok(before)
    }

    /// Divides the part of `range` that is within a file into consecutive ranges of at most
    /// [`STEP_EXTENTS`] extents. Also returns the attributes of the file as of before the division.
    async fn steps_of(
        &self,
        ino: InodeId,
        range: Range<u64>,
    ) -> Result<(Attr, Vec<Range<u64>>), Error> {
        let (attr, _) = self.page_at(ino, FILE_SIZE_MAX).await?;
        let end = range.end.min(attr.size);
        let mut start = range.start;
        let mut steps = Vec::new();
        while start < end {
            let (_, page_end) = self.page_at(ino, start).await?;
            steps.push(start..page_end.min(end));
            start = page_end;
        }
        Ok((attr, steps))
    }

    /// Returns the attributes of a file, and the end of the layout page that starts at `offset`.
    async fn page_at(&self, ino: InodeId, offset: u64) -> Result<(Attr, u64), Error> {
        let operation = format!("get the layout of inode {ino}");
        let request = || v1::GetLayoutRequest {
            ino: ino.0,
            offset,
            limit: STEP_EXTENTS,
            unless_data_version: None,
        };
        let call = self.meta.call(Route::Read, self.retry, &operation, request);
        let response = call.await?;
        self.record_step();
        let attr = response.attr.ok_or(Error::MissingField { field: "attr" })?;
        let layout = response.layout.filter(|layout| layout.end > offset);
        let layout = layout.ok_or(Error::MissingField { field: "layout" })?;
        Ok((attr.try_into()?, layout.end))
    }

    async fn send_staged(&self, commit: FileCommit) -> Result<Committed, Error> {
        let staging = self.allocate_staging_inode().await?;
        // Create the staging inode in the file's subvolume, because the chunks were stored with the
        // write quorum of that subvolume.
        let neighbor = commit.create.as_ref().map_or(commit.ino, |new| new.parent);
        let (parts, commit) = split(commit, staging);
        let mut create = Some(new_staging_inode(self.meta, neighbor));
        for part in parts {
            let chunks = unused_chunks(&part);
            if create.is_some() || !chunks.is_empty() {
                self.send_step(FileCommit {
                    create: create.take(),
                    chunks,
                    ..FileCommit::new(staging)
                })
                .await?;
            }
            // Nobody sees the staging inode, so a part need not be atomic. Making it so would copy
            // all earlier parts.
            self.send_edits(staging, &part).await?;
            failpoint::hit(Failpoint::CommitStaged);
        }
        self.send_batch(&[commit]).await.remove(0)
    }
}

/// Pushes the halves of `items` so that the first is popped first.
fn push_halves<'a, T>(stack: &mut Vec<&'a [T]>, items: &'a [T]) {
    let (first, second) = items.split_at(items.len() / 2);
    stack.extend([second, first]);
}

/// Returns a commit of `edits` with those of `chunks` that they use. A chunk that a commit lists
/// without using it would be deleted.
fn commit_of(ino: InodeId, edits: &[Edit], chunks: &[ChunkRef]) -> FileCommit {
    let mut commit = FileCommit::new(ino);
    let mut indexes = BTreeMap::new();
    for mut edit in edits.iter().copied() {
        if let Edit::Write(Extent { data, .. }) | Edit::Append(data) = &mut edit {
            let chunk = &chunks[data.chunk as usize];
            data.chunk = *indexes.entry(data.chunk).or_insert_with(|| {
                commit.chunks.push(chunk.clone());
                commit.chunks.len() as u32 - 1
            });
        }
        commit.edits.push(edit);
    }
    commit
}

/// Returns the chunks of `commit` that no edit uses.
fn unused_chunks(commit: &FileCommit) -> Vec<ChunkRef> {
    let mut chunks: Vec<_> = commit.chunks.iter().map(Some).collect();
    for edit in &commit.edits {
        if let Edit::Write(Extent { data, .. }) | Edit::Append(data) = edit {
            chunks[data.chunk as usize] = None;
        }
    }
    chunks.into_iter().flatten().cloned().collect()
}

fn parse_result(
    commit: &FileCommit,
    result: Option<v1::CommitResult>,
    dirs: &[v1::Attr],
) -> Result<Committed, Error> {
    let attr = match result.and_then(|result| result.result) {
        Some(commit_result::Result::Attr(attr)) => attr.try_into()?,
        Some(commit_result::Result::Error(detail)) => {
            let code = ErrorCode::from_wire(detail.code).unwrap_or(ErrorCode::Internal);
            return Err(Error::Rpc {
                operation: format!("commit inode {}", commit.ino),
                source: RpcError::new(code, detail.message),
            });
        }
        None => return Err(Error::MissingField { field: "commits" }),
    };
    let parent = commit
        .create
        .as_ref()
        .filter(|inode| inode.link.adds_name())
        .and_then(|inode| dirs.iter().find(|dir| dir.ino == inode.parent.0))
        .map(|dir| Attr::try_from(*dir))
        .transpose()?;
    Ok(Committed { attr, parent })
}

/// Splits `commit` into bounded parts that write its chunks to the inode `staging`, and an
/// equivalent commit that copies from there.
fn split(mut commit: FileCommit, staging: InodeId) -> (Vec<FileCommit>, FileCommit) {
    let chunks = std::mem::take(&mut commit.chunks);
    let edits = std::mem::take(&mut commit.edits);

    // A chunk can be listed in only one commit, and an `Append` cannot be turned into a copy from
    // the staging inode. So the chunks with appended data stay in the final commit, under a new
    // index.
    let mut kept_index = vec![None; chunks.len()];
    for edit in &edits {
        if let Edit::Append(data) = edit {
            kept_index[data.chunk as usize].get_or_insert_with(|| {
                commit.chunks.push(chunks[data.chunk as usize].clone());
                commit.chunks.len() as u32 - 1
            });
        }
    }
    let mut staged_extents = vec![Vec::new(); chunks.len()];
    let mut staged_ranges = Vec::new();
    let mut first_range_edit = None;
    for mut edit in edits {
        if !matches!(edit, Edit::Truncate { .. } | Edit::Extend { .. }) {
            first_range_edit.get_or_insert(commit.edits.len());
        }
        match &mut edit {
            Edit::Write(extent) if kept_index[extent.data.chunk as usize].is_none() => {
                staged_extents[extent.data.chunk as usize].push(*extent);
                staged_ranges.push(extent.offset..extent.end());
                continue;
            }
            Edit::Write(Extent { data, .. }) | Edit::Append(data) => {
                data.chunk = kept_index[data.chunk as usize].expect("the chunk is kept");
            }
            _ => {}
        }
        commit.edits.push(edit);
    }

    // The copies come first, because a copy that spans gaps would erase the other edits.
    let gap_max = if commit.replace { u64::MAX } else { 0 };
    let copies = merge_ranges(staged_ranges, gap_max)
        .into_iter()
        .map(|range| Edit::Copy {
            source: staging,
            source_offset: range.start,
            offset: range.start,
            length: range.end - range.start,
        });
    let position = first_range_edit.unwrap_or(0);
    commit.edits.splice(position..position, copies);

    let mut parts: Vec<FileCommit> = Vec::new();
    for (index, (chunk, extents)) in chunks.into_iter().zip(staged_extents).enumerate() {
        if kept_index[index].is_some() {
            continue;
        }
        if parts
            .last()
            .is_none_or(|part| weight(part) + extents.len() >= REQUEST_WEIGHT_MAX)
        {
            parts.push(FileCommit::new(staging));
        }
        let part = parts.last_mut().expect("pushed above");
        for mut extent in extents {
            extent.data.chunk = part.chunks.len() as u32;
            part.edits.push(Edit::Write(extent));
        }
        part.chunks.push(chunk);
    }
    (parts, commit)
}

/// Sorts disjoint ranges and joins those that are at most `gap_max` bytes apart.
fn merge_ranges(mut ranges: Vec<Range<u64>>, gap_max: u64) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, merged| {
        let is_near = next.start - merged.end <= gap_max;
        if is_near {
            merged.end = next.end;
        }
        is_near
    });
    ranges
}
