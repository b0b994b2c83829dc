//! Changes of a file's content, and their write-back.
//!
//! A write is copied into a chunk buffer of the dirty layer. A buffer that is full, or whose memory
//! another writer needs, is uploaded in the background. That write-back only stores chunks: no
//! other client sees them before the commit.
//!
//! A change is accepted only once the space for its upload and its commit is set aside, because
//! shells and many other programs ignore the error of close(2). The space comes from the session's
//! *grants*, which the leader has promised in advance; the part that a change takes is its
//! *charge*. Dirty pages of a memory mapping are the exception. The program has already modified
//! them and cannot be told of an error, so they are always accepted, and their upload waits for
//! room.

use std::sync::Arc;

use dfs_proto::{space::SpacePool, v1::SpaceKind};
use dfs_rpc::request_id;
use dfs_types::Attr;

use super::{
    AppendEnd, ClusterFile, CommitMode,
    changes::SealedChunk,
    state::OpenFileState,
    transaction::{ContentCharges, SpacePolicy, Transaction, UploadGroup},
    write_lock::WriteGuard,
};
use crate::{
    Error,
    data::write::{CHUNK_OVERHEAD_BYTES, charge_space},
    types::check_not_snapshot,
};

/// A write of up to this many bytes is applied entirely or not at all.
const ATOMIC_WRITE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy)]
pub(super) enum WritePosition {
    At(u64),
    /// Like `At`, for data whose writer cannot be told of an error.
    Unattended(u64),
    End(AppendEnd),
}

/// One atomic step of a change, described by what determines its need for space.
#[derive(Clone, Copy)]
enum ContentStep {
    /// Buffers this many bytes.
    Write(WritePosition, u64),
    /// Puts a clone of `length` bytes at `offset`, of which `data_bytes` count towards the quota.
    Clone {
        offset: u64,
        length: u64,
        data_bytes: u64,
    },
    /// Adds no data.
    Edit,
}

impl ContentStep {
    fn is_unattended(self) -> bool {
        matches!(self, Self::Write(WritePosition::Unattended(_), _))
    }
}

/// The result of an attempt to take the write lock together with the space for a step.
enum LockOutcome<'a> {
    Locked(WriteGuard<'a>),
    /// The session's grant for this pool (the cluster's space or a quota) is short by this amount.
    /// The caller waits for more without holding the write lock.
    NeedsSpace(SpacePool, u64),
}

/// The space that is set aside for the next step.
#[derive(Default)]
struct StepCharges {
    charges: ContentCharges,
    /// Bytes that the step puts where the file has no data.
    added_bytes: u64,
    /// The kinds of space that were refused. The step goes ahead without them, because its writer
    /// cannot be told of an error.
    waived: Vec<SpaceKind>,
}

impl StepCharges {
    /// Returns false if the step goes ahead although the cluster has no room for it.
    fn has_storage(&self) -> bool {
        !self.waived.contains(&SpaceKind::Storage)
    }

    /// Takes what `step` needs from the grants. Returns the first pool that has too little, with
    /// the amount. The result is valid for as long as the caller holds the write lock.
    fn try_complete(
        &mut self,
        state: &OpenFileState,
        step: ContentStep,
    ) -> Option<(SpacePool, u64)> {
        let layers = state.lock();
        let (storage_bytes, added_bytes) = match step {
            ContentStep::Write(position, length) => {
                let offset = match position {
                    WritePosition::At(offset) | WritePosition::Unattended(offset) => offset,
                    WritePosition::End(_) => layers.size(),
                };
                let added_bytes = layers.unallocated_bytes(offset..offset + length);
                (length + CHUNK_OVERHEAD_BYTES, added_bytes)
            }
            ContentStep::Clone {
                offset,
                length,
                data_bytes,
            } => (
                0,
                data_bytes.min(layers.unallocated_bytes(offset..offset + length)),
            ),
            ContentStep::Edit => return None,
        };
        self.added_bytes = added_bytes;
        let subvolume = layers.subvolume();
        let quota_bytes = layers.missing_quota(added_bytes);
        // The file already has data that is waiting for space. Do not ask again, or each page of a
        // mapping would wait for its own refusal from the leader.
        if step.is_unattended() && layers.lacks_grant() && self.has_storage() {
            self.waived.push(SpaceKind::Storage);
        }
        drop(layers);
        let needs = [
            (SpaceKind::Bytes, quota_bytes, &mut self.charges.quota),
            (SpaceKind::Storage, storage_bytes, &mut self.charges.storage),
        ];
        for (kind, bytes, charge) in needs {
            let pool = SpacePool { kind, subvolume };
            let missing = bytes.saturating_sub(charge.amount());
            let grants = state.meta().sessions().space();
            if self.waived.contains(&kind) {
                // The upload later requests its own grant for storage space. The commit requests no
                // quota, so the quota is charged now, even beyond the grant.
                if kind == SpaceKind::Bytes {
                    charge.merge(grants.overdraw(pool, missing));
                }
                continue;
            }
            match grants.try_charge(pool, missing) {
                Some(added) => charge.merge(added),
                None => return Some((pool, missing)),
            }
        }
        None
    }

    /// Waits for the amount that [`Self::try_complete`] has found missing.
    async fn wait(
        &mut self,
        state: &OpenFileState,
        step: ContentStep,
        pool: SpacePool,
        amount: u64,
    ) -> Result<(), Error> {
        let settled = async {
            if pool.kind == SpaceKind::Storage {
                // Upload all buffered data. The leader evicts trash to make room only for data that
                // the storage nodes have, and not for space that is merely granted.
                state.context().registry().upload_all();
            }
            let settled = state.wait_for(|layers| layers.is_settled().then_some(()));
            state.within_deadline("write", settled).await
        };
        let charged = charge_space(state.meta(), pool, amount, settled).await;
        let added = match (charged, step) {
            // Refusing would drop the data unnoticed. Its upload waits for room, and a commit that
            // fails at least saves it to the trash.
            (Err(Error::SpaceRefused(_)), _) if step.is_unattended() => {
                self.waived.push(pool.kind);
                return Ok(());
            }
            // A file that is appended to, such as a log file, is valid at any length. It is
            // therefore not marked as incomplete: its earlier appends can be committed, and later
            // ones may succeed.
            (charged, ContentStep::Write(WritePosition::End(_), _)) => charged?,
            (Err(error @ Error::SpaceRefused(_)), _) => {
                state.lock().record_refused_write(state.context(), &error);
                return Err(error);
            }
            (charged, _) => charged?,
        };
        match pool.kind {
            SpaceKind::Storage => self.charges.storage.merge(added),
            SpaceKind::Bytes | SpaceKind::Inodes => self.charges.quota.merge(added),
        }
        Ok(())
    }

    /// Hands the charges to the `transaction` in which the step has been made.
    fn settle(&mut self, transaction: &mut Transaction<ClusterFile>) {
        transaction.add_charges(std::mem::take(&mut self.charges), self.added_bytes);
        if !self.has_storage() {
            let uploads = transaction.uploads();
            uploads.set_space_policy(SpacePolicy::AwaitGrant);
        }
    }
}

/// The right to make one change of a file's content. It holds the write lock.
///
/// A write is applied in pieces of [`ATOMIC_WRITE_BYTES`]. All waiting for a piece comes before the
/// synchronous step that buffers it, so a cancelled write leaves only whole pieces.
pub(super) struct ContentWriter<'a> {
    file: &'a ClusterFile,
    state: &'a OpenFileState,
    space: StepCharges,
    _write_guard: WriteGuard<'a>,
}

impl<'a> ContentWriter<'a> {
    /// Writes `data` to `file`.
    pub(super) async fn write(
        file: &'a ClusterFile,
        position: WritePosition,
        data: &[u8],
    ) -> Result<(), Error> {
        if data.is_empty() {
            return file.state().lock_checked().map(drop);
        }
        let length = data.len() as u64;
        let reach = match position {
            WritePosition::At(offset) | WritePosition::Unattended(offset) => {
                file.state().checked_end(offset, length)?
            }
            WritePosition::End(_) => 0,
        };
        let first = ContentStep::Write(position, length.min(ATOMIC_WRITE_BYTES as u64));
        let mut writer = Self::lock(file, reach, Some(length), first).await?;
        writer.write_pieces(position, data).await
    }

    /// Applies a change of the bytes before the offset `reach` that adds no data.
    pub(super) async fn edit(
        file: &'a ClusterFile,
        reach: u64,
        apply: impl FnOnce(&mut Transaction<ClusterFile>),
    ) -> Result<(), Error> {
        let mut writer = Self::lock(file, reach, None, ContentStep::Edit).await?;
        writer.apply(apply)
    }

    /// Empties `file`. That adds no data, so a commit that waits in the log can include it.
    pub(super) async fn replace(file: &'a ClusterFile) -> Result<(), Error> {
        let mut writer = Self::lock(file, 0, Some(0), ContentStep::Edit).await?;
        writer.apply(Transaction::replace_content)
    }

    /// Sets the size of `file`.
    pub(super) async fn truncate(file: &'a ClusterFile, size: u64) -> Result<(), Error> {
        let mut writer = Self::lock(file, size, None, ContentStep::Edit).await?;
        // The write lock keeps the first commit from beginning after this check.
        let is_new = file.state().lock().is_new();
        writer.apply(|transaction| {
            if is_new {
                transaction.changes.truncate_own(size);
            } else {
                transaction.changes.truncate(size);
            }
            transaction.record_truncation(size);
        })
    }

    /// Places the whole content of `staging`, which has the attributes `attr`, at `offset`.
    pub(super) async fn insert_staged(
        file: &'a ClusterFile,
        offset: u64,
        staging: ClusterFile,
        attr: &Attr,
    ) -> Result<(), Error> {
        let reach = file.state().checked_end(offset, attr.size)?;
        // The clones in a file without a name count only when it gets one.
        let has_name = file.attr().nlink > 0;
        let step = ContentStep::Clone {
            offset,
            length: attr.size,
            data_bytes: if has_name { attr.allocated_bytes } else { 0 },
        };
        let mut writer = Self::lock(file, reach, None, step).await?;
        writer.apply(|transaction| transaction.insert_staged(offset, staging, attr))
    }

    fn apply(&mut self, apply: impl FnOnce(&mut Transaction<ClusterFile>)) -> Result<(), Error> {
        let context = self.state.context();
        let mut layers = self.state.lock_checked()?;
        self.state.check_caller()?;
        let transaction = layers.dirty(context);
        transaction.touch(context.meta().clock().now());
        apply(transaction);
        self.space.settle(transaction);
        layers.release_unused_quota();
        layers.release_unused_chunks();
        Ok(())
    }

    /// Takes the write lock for a change that extends up to the offset `reach`, and the space for
    /// its `first` step. `written_bytes` is the length of a write, and `None` for other changes.
    ///
    /// The change may have to wait for a commit or for the write-behind log, and waiting for space
    /// can involve both. Commits and the log take the write lock themselves, so the lock is
    /// released during the wait, and the conditions are checked again afterwards.
    async fn lock(
        file: &'a ClusterFile,
        reach: u64,
        written_bytes: Option<u64>,
        first: ContentStep,
    ) -> Result<Self, Error> {
        let state = file.state();
        check_not_snapshot(state.ino())?;
        let mut space = StepCharges::default();
        loop {
            let lock = async {
                loop {
                    let guard = file.write_lock().lock().await;
                    if state.lock_checked()?.must_commit_before(reach) {
                        drop(guard);
                        Box::pin(file.commit(CommitMode::Background)).await?;
                        continue;
                    }
                    // Get a live session before taking space, because the grants end with their
                    // session.
                    state.ensure_session().await?;
                    if let Some((pool, amount)) = space.try_complete(state, first) {
                        return Ok(LockOutcome::NeedsSpace(pool, amount));
                    }
                    let reserve = |bytes| state.meta().log().reserve(bytes);
                    // Data for which there is no room must stay out of the write-behind log. The
                    // log is sent in order, so the data would block all later changes, including
                    // removals that would free space.
                    let loggable_bytes = written_bytes.filter(|_| space.waived.is_empty());
                    if state.lock().admit_change(loggable_bytes, reserve) {
                        return Ok(LockOutcome::Locked(guard));
                    }
                    drop(guard);
                    state.meta().drain_log().await?;
                }
            };
            match state.within_deadline("write", lock).await? {
                LockOutcome::Locked(guard) => {
                    return Ok(Self {
                        file,
                        state,
                        space,
                        _write_guard: guard,
                    });
                }
                LockOutcome::NeedsSpace(pool, amount) => {
                    Box::pin(space.wait(state, first, pool, amount)).await?;
                }
            }
        }
    }

    async fn write_pieces(
        &mut self,
        mut position: WritePosition,
        data: &[u8],
    ) -> Result<(), Error> {
        if let WritePosition::End(_) = position {
            self.state
                .checked_end(self.file.size(), data.len() as u64)?;
        }
        for (index, piece) in data.chunks(ATOMIC_WRITE_BYTES).enumerate() {
            // Waiting for space under the write lock cannot deadlock here. A write of several
            // pieces is too large for the write-behind log, so the file is not in the log, and the
            // log does not need the lock.
            let step = ContentStep::Write(position, piece.len() as u64);
            while index > 0
                && let Some((pool, amount)) = self.space.try_complete(self.state, step)
            {
                Box::pin(self.space.wait(self.state, step, pool, amount)).await?;
            }
            self.state
                .within_deadline("write", self.wait_for_capacity(piece.len()))
                .await?;
            self.buffer(position, piece)?;
            if let WritePosition::At(offset) | WritePosition::Unattended(offset) = &mut position {
                *offset += piece.len() as u64;
            }
        }
        match position {
            WritePosition::At(_) | WritePosition::Unattended(_) => {}
            WritePosition::End(AppendEnd::Complete) => self.file.complete_append(),
            WritePosition::End(AppendEnd::MayContinue) => {
                self.file.write_lock().expect_continuation()
            }
        }
        Ok(())
    }

    /// Applies backpressure to a write of `length` bytes.
    async fn wait_for_capacity(&self, length: usize) -> Result<(), Error> {
        let context = self.state.context();
        let uploads_max = context.meta().options().parallel_uploads.max(1);
        let has_capacity = self
            .state
            .wait_for(|layers| {
                // Uploads that wait for a grant use nothing but memory, which has its own limit.
                let is_admitted = layers.uploads_in_flight() <= uploads_max || layers.lacks_grant();
                is_admitted.then(|| layers.has_capacity_for(length))
            })
            .await?;
        if !has_capacity {
            context.registry().wait_for_memory(context.memory()).await;
        }
        Ok(())
    }

    fn buffer(&mut self, position: WritePosition, data: &[u8]) -> Result<(), Error> {
        let context = self.state.context();
        let mut layers = self.state.lock_checked()?;
        self.state.check_caller()?;
        let allocates = !layers.has_capacity_for(data.len());
        let transaction = layers.dirty(context);
        transaction.touch(context.meta().clock().now());
        let filled = match position {
            WritePosition::At(offset) | WritePosition::Unattended(offset) => {
                transaction.changes.write(offset, data)
            }
            WritePosition::End(_) => transaction.changes.append(data),
        };
        self.space.settle(transaction);
        let uploads = transaction.uploads().clone();
        layers.release_unused_chunks();
        drop(layers);
        if allocates {
            context
                .registry()
                .add_buffering(self.file.serial(), self.file.downgrade());
        }
        for chunk in filled {
            start_write_back(self.file, uploads.clone(), chunk);
        }
        Ok(())
    }
}

/// Uploads `chunk` in the background.
pub(super) fn start_write_back(file: &ClusterFile, uploads: Arc<UploadGroup>, chunk: SealedChunk) {
    let state = file.state();
    let subvolume = state.lock().subvolume();
    // The task must not keep the file open: dropping the file cancels the upload.
    let file = file.downgrade();
    let upload = async move {
        let index = chunk.index;
        if let Some(result) = uploads.upload(chunk, subvolume).await
            && let Some(inner) = file.upgrade()
        {
            inner.state.finish_upload(&uploads, index, result);
        }
    };
    state.meta().tasks().spawn(request_id::propagate(upload));
}
