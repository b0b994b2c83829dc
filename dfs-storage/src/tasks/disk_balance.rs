//! Moves chunks between the disks of this node until they are about equally full. This runs while
//! the metadata leader is rebalancing the cluster.
//!
//! The node plans once per rebalance how many bytes to move from which disk to which, so the work
//! ends even if the usage keeps changing. All I/O has the background priority class, and only the
//! I/O queues of the disks limit its rate.
//!
//! A move verifies the chunk, stores it on the target, reads it back, and only then deletes it from
//! the source. An interrupted move leaves a duplicate, which is deleted at the next start or when
//! the failed disk returns. The leader knows replicas only by node, so a move is not reported.
//! [`crate::volume::move_guard`] hides the move from concurrent operations.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::IoClass;
use dfs_types::{ChunkId, checksum};
use futures::future::join_all;
use tokio::sync::watch;

use crate::{
    engine::{
        Corruption, EngineError, OnUnreadable, PackOutcome, SpaceClass, SpaceUsage, VerifyOutcome,
        VolumeEngine, WholeChunk,
    },
    io_queue::IoSize,
    node::StorageNode,
    volume::{ChunkReader, ReadVerification, Volume, move_guard::ChunkLock},
};

/// The disks count as even if the used bytes of each differ from its fair share by at most that
/// share divided by this number. The leader uses the same tolerance between nodes.
const TOLERANCE_DIVISOR: u64 = 10;
/// Number of ids per listing.
const IDS_PER_LISTING: usize = 4096;
/// Bytes and number of chunks after which a batch is complete. Its small chunks share one sync.
const BATCH_BYTES: u64 = 4 << 20;
const BATCH_CHUNKS: usize = 32;
/// The first pass selects a sample of the source's chunks. The sample is larger by this factor than
/// what is needed on average, so that a second pass is rarely necessary.
const OVERSAMPLING: f64 = 1.1;

/// Starts and stops the moves between disks as the leader's rebalances start and stop. A rebalance
/// is identified by its start time.
#[derive(Debug)]
pub(crate) struct DiskBalancer {
    /// The rebalance that is running; 0 for none.
    running: watch::Sender<i64>,
    /// The last rebalance for which the work has ended; 0 for none.
    finished: Arc<AtomicI64>,
}

impl DiskBalancer {
    /// Spawns the task, which runs until the node stops. Returns `None` for a node with one disk.
    pub(crate) fn start(node: &Arc<StorageNode>) -> Option<Self> {
        node.volumes().iter().nth(1)?;
        let (running, receiver) = watch::channel(0);
        let finished = Arc::new(AtomicI64::new(0));
        let task = run(node.clone(), receiver, finished.clone());
        node.tasks()
            .spawn_job(tracing::error_span!("disk_balance"), task);
        Some(Self { running, finished })
    }

    /// Sets the rebalance that is running. With 0, the moves stop after their current batch.
    pub(crate) fn set_running(&self, started_ns: i64) {
        self.running
            .send_if_modified(|running| std::mem::replace(running, started_ns) != started_ns);
    }

    /// Returns the last rebalance for which the work has ended; 0 for none.
    pub(crate) fn finished(&self) -> i64 {
        self.finished.load(Ordering::Relaxed)
    }
}

async fn run(node: Arc<StorageNode>, mut running: watch::Receiver<i64>, finished: Arc<AtomicI64>) {
    while running.changed().await.is_ok() {
        let started_ns = *running.borrow_and_update();
        if started_ns == 0 || started_ns == finished.load(Ordering::Relaxed) {
            continue;
        }
        even_out(&node, &running).await;
        if !is_stopped(&running) {
            finished.store(started_ns, Ordering::Relaxed);
            node.changes().wake();
        }
    }
}

fn is_stopped(running: &watch::Receiver<i64>) -> bool {
    running.has_changed().unwrap_or(true)
}

async fn even_out(node: &StorageNode, running: &watch::Receiver<i64>) {
    // During its move, a chunk is on two disks. Lock out the task that deletes duplicates: it could
    // delete the copy on the target while the move deletes the copy on the source.
    let _dedup = node.volumes().lock_dedup().await;
    let mut volumes = Vec::new();
    let mut usages = Vec::new();
    for volume in node.volumes().iter() {
        if !volume.is_writable() {
            continue;
        }
        match volume.run_in_background(VolumeEngine::usage).await {
            Ok(usage) => {
                volumes.push(volume.clone());
                usages.push(usage);
            }
            Err(error) => {
                tracing::info!(disk = %volume.path().display(), %error, "cannot include a disk in the rebalance");
            }
        }
    }
    let mut transfers = Vec::new();
    for (source, target, bytes) in plan(&usages) {
        let transfer = DiskTransfer {
            node,
            source: volumes[source].clone(),
            target: volumes[target].clone(),
        };
        transfers.push(transfer.run(bytes, usages[source].used_bytes, running));
    }
    join_all(transfers).await;
}

/// Returns the source, the target and the bytes of the transfers that give all disks the same
/// utilization. There are none if the disks are within the tolerance.
fn plan(disks: &[SpaceUsage]) -> Vec<(usize, usize, u64)> {
    let used: u128 = disks.iter().map(|disk| u128::from(disk.used_bytes)).sum();
    let capacities = disks.iter().map(|disk| u128::from(disk.capacity_bytes));
    let capacity = capacities.sum::<u128>().max(1);
    let mut excesses = Vec::new();
    let mut deficits = Vec::new();
    let mut is_even = true;
    for (at, disk) in disks.iter().enumerate() {
        let fair_bytes = (used * u128::from(disk.capacity_bytes) / capacity) as u64;
        is_even &= disk.used_bytes.abs_diff(fair_bytes) <= fair_bytes / TOLERANCE_DIVISOR;
        excesses.push((at, disk.used_bytes.saturating_sub(fair_bytes)));
        deficits.push((at, fair_bytes.saturating_sub(disk.used_bytes)));
    }
    let mut transfers = Vec::new();
    if is_even {
        return transfers;
    }
    for (source, mut excess) in excesses {
        for (target, deficit) in &mut deficits {
            let bytes = excess.min(*deficit);
            if bytes > 0 {
                transfers.push((source, *target, bytes));
                excess -= bytes;
                *deficit -= bytes;
            }
        }
    }
    transfers
}

/// Chunks that are locked and open on their source.
#[derive(Default)]
struct MoveBatch {
    locks: Vec<ChunkLock>,
    readers: Vec<ChunkReader>,
    bytes: u64,
}

/// Moves chunks from one disk to another.
struct DiskTransfer<'a> {
    node: &'a StorageNode,
    source: Arc<Volume>,
    target: Arc<Volume>,
}

impl DiskTransfer<'_> {
    /// Moves at most `bytes` of the `used_bytes` of the source.
    async fn run(self, bytes: u64, used_bytes: u64, running: &watch::Receiver<i64>) {
        let from = self.source.path().display().to_string();
        let to = self.target.path().display().to_string();
        tracing::info!(from, to, bytes, "moving chunks between disks");
        let mut remaining = bytes;
        // Listings and the scrub expect the ids on a disk to be distributed uniformly, so the first
        // pass takes a sample instead of the lowest ids. If the sample has too few bytes, the
        // second pass moves every chunk until the rest is reached.
        let first_fraction = OVERSAMPLING * bytes as f64 / used_bytes as f64;
        for fraction in [first_fraction, 1.0] {
            if let Err(error) = self.pass(fraction, &mut remaining, running).await {
                tracing::info!(from, to, %error, "cannot move chunks between disks; the next rebalance tries again");
                return;
            }
        }
        tracing::info!(from, to, "the moves between two disks have ended");
    }

    /// Moves about `fraction` of the source's chunks, and subtracts their bytes from `remaining`.
    /// At the first chunk that is larger than `remaining`, sets `remaining` to 0 and stops.
    async fn pass(
        &self,
        fraction: f64,
        remaining: &mut u64,
        running: &watch::Receiver<i64>,
    ) -> Result<(), EngineError> {
        let mut cursor = None;
        let mut credit = 0.0_f64;
        while *remaining > 0 && !is_stopped(running) {
            let ids = self
                .source
                .run_in_background(move |engine| engine.ids(cursor, IDS_PER_LISTING))
                .await?;
            let Some(last) = ids.last().copied() else {
                break;
            };
            cursor = Some(last);
            let mut batch = MoveBatch::default();
            for id in ids {
                if *remaining == 0 || is_stopped(running) {
                    break;
                }
                credit += fraction;
                if credit < 1.0 {
                    continue;
                }
                credit = credit.fract();
                self.add(&mut batch, id, remaining).await?;
                if batch.bytes >= BATCH_BYTES || batch.readers.len() >= BATCH_CHUNKS {
                    self.move_batch(std::mem::take(&mut batch)).await?;
                }
            }
            self.move_batch(batch).await?;
        }
        Ok(())
    }

    /// Adds a chunk to `batch`, unless it is being changed, is gone or exceeds `remaining`.
    async fn add(
        &self,
        batch: &mut MoveBatch,
        id: ChunkId,
        remaining: &mut u64,
    ) -> Result<(), EngineError> {
        let Some(lock) = self.node.volumes().moves().lock_for_move(id) else {
            return Ok(());
        };
        let source = self.source.clone();
        let open = move || source.open_chunk(id, 0..0);
        let queue = self.source.queue();
        let reader = match queue.run(IoClass::Background, IoSize::Small, open).await? {
            Ok(reader) => reader,
            Err(error) => return self.skip_or_fail(id, error),
        };
        let bytes = u64::from(reader.info().length);
        if bytes <= *remaining {
            batch.locks.push(lock);
            batch.readers.push(reader);
            batch.bytes += bytes;
        }
        *remaining = remaining.saturating_sub(bytes);
        Ok(())
    }

    /// Returns `error`, unless it concerns only the chunk `id`, which then stays where it is.
    fn skip_or_fail(&self, id: ChunkId, error: EngineError) -> Result<(), EngineError> {
        if error.is_replica_damage() {
            self.node.verify_queue().suspect(id);
        } else if !matches!(error, EngineError::Missing(_) | EngineError::Conflict(_)) {
            return Err(error);
        }
        tracing::debug!(chunk = %id, %error, "not moving a chunk to another disk");
        Ok(())
    }

    async fn move_batch(&self, batch: MoveBatch) -> Result<(), EngineError> {
        let MoveBatch {
            locks: _locks,
            readers,
            bytes,
        } = batch;
        let Some(length_max) = readers.iter().map(|reader| reader.info().length).max() else {
            return Ok(());
        };
        self.source.check_not_read_only()?;
        let size = IoSize::of_read(length_max as usize);
        let budget = self.node.budgets().jobs(IoClass::Background);
        let memory = budget.acquire(bytes).await;

        let read = move || read_all(&readers);
        let queue = self.source.queue();
        let mut chunks = Vec::new();
        for (id, result) in queue.run(IoClass::Background, size, read).await? {
            match result {
                Ok(chunk) => chunks.push(chunk),
                Err(error) => self.skip_or_fail(id, error)?,
            }
        }

        let target = self.target.clone();
        let store = move || store_all(&target, &chunks);
        let queue = self.target.queue();
        let stored = queue.run(IoClass::Background, size, store).await??;
        drop(memory);
        failpoint::hit(Failpoint::ChunksCopiedToDisk);

        // Even if the target has failed to store one chunk, the chunks that it did store must be
        // deleted from the source. So the error is returned only afterwards.
        let mut copied = Vec::new();
        let mut failure = None;
        for (id, result) in stored {
            match result {
                Ok(VerifyOutcome::Intact(_)) => copied.push(id),
                Ok(VerifyOutcome::Quarantined { reason }) => {
                    self.node.on_quarantined(&self.target, id, reason);
                }
                Ok(VerifyOutcome::Missing | VerifyOutcome::QuarantineFailed { .. }) => {
                    self.node.verify_queue().suspect(id);
                }
                Err(EngineError::Conflict(_)) => {}
                Err(error) => failure = Some(error),
            }
        }
        self.delete_originals(copied).await?;
        failure.map_or(Ok(()), Err)
    }

    async fn delete_originals(&self, ids: Vec<ChunkId>) -> Result<(), EngineError> {
        self.node.volumes().moves().publish().await;
        let source = self.source.clone();
        let target = self.target.clone();
        let originals = ids.clone();
        let delete = move || -> Result<Vec<ChunkId>, EngineError> {
            let mut deleted = Vec::new();
            for id in originals {
                if target.is_writable() && source.delete(id)? {
                    deleted.push(id);
                }
            }
            Ok(deleted)
        };
        let queue = self.source.queue();
        let deleted = queue.run(IoClass::Background, IoSize::Small, delete).await;
        let deleted = deleted.unwrap_or_else(|error| Err(error.into()));

        // Check that each chunk has left the source and is still on the target. During the move,
        // the target may have failed, or the scrub may have quarantined one of the two copies. The
        // node then told the leader whether it still had the chunk, depending on whether the other
        // copy existed at that moment. That report may now be wrong in either direction. Queueing
        // the chunk for verification makes the node report its actual state.
        let candidates = deleted.as_ref().ok().cloned().unwrap_or_default();
        let check = self.target.run_in_background(move |engine| {
            let mut moved = Vec::new();
            for id in candidates {
                if engine.contains(id)? {
                    moved.push(id);
                }
            }
            Ok(moved)
        });
        let moved = check.await;
        for id in ids {
            if !moved.as_ref().is_ok_and(|moved| moved.contains(&id)) {
                self.node.verify_queue().suspect(id);
            }
        }
        deleted.and(moved).map(drop)
    }
}

fn read_all(readers: &[ChunkReader]) -> Vec<(ChunkId, Result<WholeChunk, EngineError>)> {
    let read = |reader: &ChunkReader| (reader.info().id, read_verified(reader));
    readers.iter().map(read).collect()
}

fn read_verified(reader: &ChunkReader) -> Result<WholeChunk, EngineError> {
    let info = reader.info();
    let mut data = vec![0_u8; info.length as usize];
    reader.read_at(&mut data, 0, ReadVerification::Verify)?;
    if checksum::sha256(&data) != info.sha256 {
        return Err(EngineError::corrupt(info.id, Corruption::Sha256));
    }
    WholeChunk::new(info.clone(), data.into())
}

/// A chunk id, and the result of storing the chunk on the target and reading it back.
type StoredCopy = (ChunkId, Result<VerifyOutcome, EngineError>);

fn store_all(target: &Arc<Volume>, chunks: &[WholeChunk]) -> Result<Vec<StoredCopy>, EngineError> {
    let outcomes = target.pack(&chunks.iter().collect::<Vec<_>>())?;
    let mut copies = Vec::new();
    for (chunk, outcome) in chunks.iter().zip(outcomes) {
        let id = chunk.info().id;
        let stored = match outcome {
            PackOutcome::Packed(_) => Ok(()),
            PackOutcome::NeedsFile => write_file(target, chunk),
            PackOutcome::Conflict => Err(EngineError::Conflict(id)),
        };
        let verified = stored.and_then(|()| {
            target.with_engine(|engine| engine.verify_or_quarantine(id, OnUnreadable::Fail))
        });
        copies.push((id, verified));
    }
    Ok(copies)
}

fn write_file(target: &Arc<Volume>, chunk: &WholeChunk) -> Result<(), EngineError> {
    let mut writer = target.begin(chunk.info().clone(), SpaceClass::Regular)?;
    writer.append(std::slice::from_ref(chunk.data()))?;
    writer.complete()?.commit().map(drop)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::test_support::{chunk_info, node_with_volumes};

    const FILE_BYTES: usize = 300_000;

    fn plan_of(disks: &[(u64, u64)]) -> Vec<(usize, usize, u64)> {
        let usage = |(used, capacity): &(u64, u64)| SpaceUsage {
            used_bytes: *used,
            capacity_bytes: *capacity,
            ..SpaceUsage::default()
        };
        plan(&disks.iter().map(usage).collect::<Vec<_>>())
    }

    #[test]
    fn plan_gives_all_disks_the_same_utilization() {
        let added = [(900, 1000), (900, 1000), (0, 2000)];
        assert_eq!(plan_of(&added), [(0, 2, 450), (1, 2, 450)]);
        assert!(plan_of(&[(540, 1000), (460, 1000), (1000, 2000)]).is_empty());
        assert!(plan_of(&[(0, 0), (0, 0)]).is_empty());
    }

    /// Returns a node whose first disk has a chunk of each of `lengths`, and the ids of those.
    fn node_with_chunks(dir: &Path, lengths: &[usize]) -> (Arc<StorageNode>, Vec<ChunkId>) {
        let node = node_with_volumes(&[dir.join("one").as_path(), dir.join("two").as_path()]);
        let mut chunks = Vec::new();
        for (n, length) in (1_u8..).zip(lengths) {
            let data = vec![n; *length];
            let info = chunk_info(ChunkId([n; ChunkId::LEN]), &data);
            chunks.push(WholeChunk::new(info, data.into()).expect("intact"));
        }
        let stored = store_all(&transfer(&node).source, &chunks).expect("stored");
        (node, stored.into_iter().map(|(id, _)| id).collect())
    }

    fn transfer(node: &StorageNode) -> DiskTransfer<'_> {
        let volumes: Vec<_> = node.volumes().iter().collect();
        DiskTransfer {
            node,
            source: volumes[0].clone(),
            target: volumes[1].clone(),
        }
    }

    fn ids_on(volume: &Volume) -> Vec<ChunkId> {
        let ids = volume.with_engine(|engine| engine.ids(None, 100));
        ids.expect("online")
    }

    async fn move_all(node: &StorageNode) {
        let (_sender, running) = watch::channel(1);
        transfer(node).run(1 << 30, 1 << 30, &running).await;
    }

    #[tokio::test]
    async fn files_and_packed_chunks_are_moved_without_a_report() {
        let dir = tempfile::tempdir().expect("tmp");
        let (node, ids) = node_with_chunks(dir.path(), &[100, FILE_BYTES, 5000]);
        move_all(&node).await;
        assert!(ids_on(&transfer(&node).source).is_empty());
        assert_eq!(ids_on(&transfer(&node).target), ids);
        for id in ids {
            node.volumes().verify(id).expect("intact");
        }
        assert_eq!(node.changes().next_report(), Default::default());
        assert!(node.verify_queue().try_next().is_none());
    }

    #[tokio::test]
    async fn transfer_takes_a_sample_of_the_planned_size() {
        let dir = tempfile::tempdir().expect("tmp");
        let (node, ids) = node_with_chunks(dir.path(), &[1000; 8]);
        let (_sender, running) = watch::channel(1);
        transfer(&node).run(2000, 8000, &running).await;
        assert_eq!(ids_on(&transfer(&node).target), [ids[3], ids[7]]);
    }

    #[tokio::test]
    async fn stopped_rebalance_moves_nothing() {
        let dir = tempfile::tempdir().expect("tmp");
        let (node, ids) = node_with_chunks(dir.path(), &[1000; 2]);
        let (sender, running) = watch::channel(1);
        sender.send_replace(0);
        transfer(&node).run(2000, 2000, &running).await;
        assert_eq!(ids_on(&transfer(&node).source), ids);
    }

    #[tokio::test]
    async fn corrupt_chunk_and_chunk_that_is_being_changed_stay() {
        let dir = tempfile::tempdir().expect("tmp");
        let (node, ids) = node_with_chunks(dir.path(), &[100, 100]);
        let mut info = chunk_info(ChunkId([9; ChunkId::LEN]), b"x");
        info.sha256[0] ^= 1;
        let corrupt = WholeChunk::new(info, b"x".to_vec().into()).expect("the CRCs match");
        write_file(&transfer(&node).source, &corrupt).expect("written");
        let lock = node.volumes().moves().lock_for_change(ids[0]);
        let _lock = lock.expect("unlocked");
        move_all(&node).await;
        assert_eq!(ids_on(&transfer(&node).source), [ids[0], corrupt.info().id]);
        assert_eq!(ids_on(&transfer(&node).target), [ids[1]]);
        let suspect = node.verify_queue().try_next().map(|(id, _)| id);
        assert_eq!(suspect, Some(corrupt.info().id));
    }

    #[tokio::test]
    async fn deletion_is_refused_until_the_move_has_ended() {
        let dir = tempfile::tempdir().expect("tmp");
        let (node, ids) = node_with_chunks(dir.path(), &[FILE_BYTES]);
        let transfer = transfer(&node);
        let mut batch = MoveBatch::default();
        let mut remaining = u64::MAX;
        let added = transfer.add(&mut batch, ids[0], &mut remaining).await;
        added.expect("opens");
        let refused = node.volumes().delete(ids[0]);
        assert!(matches!(refused, Err(EngineError::Moving(_))));
        transfer.move_batch(batch).await.expect("moved");
        assert!(node.volumes().delete(ids[0]).expect("deleted"));
        assert!(node.volumes().locate(ids[0]).expect("online").is_none());
    }

    #[tokio::test]
    async fn original_is_kept_if_the_target_fails_after_the_copy() {
        let dir = tempfile::tempdir().expect("tmp");
        let (node, ids) = node_with_chunks(dir.path(), &[FILE_BYTES]);
        let transfer = transfer(&node);
        transfer.target.take_offline("EIO");
        let deleted = transfer.delete_originals(ids.clone()).await;
        deleted.expect_err("the target is offline");
        assert_eq!(ids_on(&transfer.source), ids);
    }
}
