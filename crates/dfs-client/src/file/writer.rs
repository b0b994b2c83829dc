//! Changes of a file's content, and their write-back.
//!
//! A write is copied into a chunk buffer of the dirty layer. A buffer that is full, or whose memory
//! another writer needs, is uploaded in the background. That write-back only stores chunks: no other
//! client sees them before the commit.

use std::sync::Arc;

use dfs_rpc::request_id;

use super::{
    AppendEnd, ClusterFile, CommitMode,
    changes::SealedChunk,
    state::OpenFileState,
    transaction::{Transaction, UploadGroup},
    write_lock::WriteGuard,
};
use crate::{Error, types::check_not_snapshot};

/// A write of up to this many bytes is applied entirely or not at all.
const ATOMIC_WRITE_BYTES: usize = 1 << 20;

#[derive(Clone, Copy)]
pub(super) enum WritePosition {
    At(u64),
    End(AppendEnd),
}

/// The right to make one change of a file's content. It holds the write lock.
///
/// A write is applied in pieces of [`ATOMIC_WRITE_BYTES`]. All waiting for a piece comes before the
/// synchronous step that buffers it, so a cancelled write leaves only whole pieces.
pub(super) struct ContentWriter<'a> {
    file: &'a ClusterFile,
    state: &'a OpenFileState,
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
        let reach = match position {
            WritePosition::At(offset) => file.state().checked_end(offset, data.len() as u64)?,
            WritePosition::End(_) => 0,
        };
        let writer = Self::lock(file, reach, Some(data.len() as u64)).await?;
        writer.write_pieces(position, data).await
    }

    /// Applies a change of the bytes before the offset `reach` that needs no buffer.
    pub(super) async fn edit(
        file: &'a ClusterFile,
        reach: u64,
        apply: impl FnOnce(&mut Transaction<ClusterFile>),
    ) -> Result<(), Error> {
        let context = file.state().context();
        let writer = Self::lock(file, reach, None).await?;
        let mut layers = writer.state.lock_checked()?;
        writer.state.check_caller()?;
        let transaction = layers.dirty(context);
        transaction.touch(context.meta().clock().now());
        apply(transaction);
        Ok(())
    }

    /// Takes the write lock for a change of the bytes before the offset `reach`. A write passes the
    /// number of its bytes.
    ///
    /// The change may have to wait for a commit, or for the write-behind log. Both take the write lock
    /// themselves, so it is released meanwhile, and the conditions are checked again afterwards.
    async fn lock(
        file: &'a ClusterFile,
        reach: u64,
        written_bytes: Option<u64>,
    ) -> Result<Self, Error> {
        let state = file.state();
        check_not_snapshot(state.ino())?;
        let lock = async {
            loop {
                let guard = file.write_lock().lock().await;
                if state.lock_checked()?.must_commit_before(reach) {
                    drop(guard);
                    Box::pin(file.commit(CommitMode::Background)).await?;
                    continue;
                }
                let reserve = |bytes| state.meta().log().reserve(bytes);
                if !state.lock().admit_change(written_bytes, reserve) {
                    drop(guard);
                    state.meta().drain_log().await?;
                    continue;
                }
                state.ensure_session().await?;
                return Ok(guard);
            }
        };
        Ok(Self {
            file,
            state,
            _write_guard: state.within_deadline("write", lock).await?,
        })
    }

    async fn write_pieces(&self, mut position: WritePosition, data: &[u8]) -> Result<(), Error> {
        if let WritePosition::End(_) = position {
            self.state
                .checked_end(self.file.size(), data.len() as u64)?;
        }
        for piece in data.chunks(ATOMIC_WRITE_BYTES) {
            self.state
                .within_deadline("write", self.wait_for_capacity(piece.len()))
                .await?;
            let added_bytes = match position {
                WritePosition::At(offset) => {
                    let end = offset + piece.len() as u64;
                    end.saturating_sub(self.file.size().max(offset))
                }
                WritePosition::End(_) => piece.len() as u64,
            };
            check_quota(self.state, added_bytes).await?;
            self.buffer(position, piece, added_bytes)?;
            if let WritePosition::At(offset) = &mut position {
                *offset += piece.len() as u64;
            }
        }
        match position {
            WritePosition::At(_) => {}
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
                (layers.uploads_in_flight() <= uploads_max).then(|| layers.has_capacity_for(length))
            })
            .await?;
        if !has_capacity {
            context.registry().wait_for_memory(context.memory()).await;
        }
        Ok(())
    }

    /// Buffers `data`, of which `added_bytes` lie beyond the end of the file.
    fn buffer(&self, position: WritePosition, data: &[u8], added_bytes: u64) -> Result<(), Error> {
        let context = self.state.context();
        let mut layers = self.state.lock_checked()?;
        self.state.check_caller()?;
        let allocates = !layers.has_capacity_for(data.len());
        let transaction = layers.dirty(context);
        transaction.touch(context.meta().clock().now());
        transaction.record_growth(added_bytes);
        let filled = match position {
            WritePosition::At(offset) => transaction.changes.write(offset, data),
            WritePosition::End(_) => transaction.changes.append(data),
        };
        let uploads = transaction.uploads().clone();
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

/// Rejects a change that adds `added_bytes` of data beyond the end, if it exceeds the quota.
pub(super) async fn check_quota(state: &OpenFileState, added_bytes: u64) -> Result<(), Error> {
    let Some(growth) = state.lock().growth(added_bytes) else {
        return Ok(());
    };
    let quotas = state.context().quotas();
    quotas.admit(growth).await.inspect_err(|error| {
        state.lock().reject_write(error);
        state.notify_changed();
    })
}

/// Uploads `chunk` in the background.
pub(super) fn start_write_back(file: &ClusterFile, uploads: Arc<UploadGroup>, chunk: SealedChunk) {
    let state = file.state();
    let request = state.lock().placement_request(&uploads);
    // The task must not keep the file open: dropping the file cancels the upload.
    let file = file.downgrade();
    let upload = async move {
        let index = chunk.index;
        if let Some(result) = uploads.upload(chunk, request).await
            && let Some(inner) = file.upgrade()
        {
            inner.state.finish_upload(&uploads, index, result);
        }
    };
    state.meta().tasks().spawn(request_id::propagate(upload));
}
