//! openraft's log storage on top of the WAL, with a cache of recent decoded entries.
//!
//! Entries are read back to be applied and replicated; for cached entries that costs only a
//! refcount. The cache holds all unflushed entries, and flushed ones up to [`TAIL_BYTES_MAX`]. The
//! ids and sizes of all entries are also in memory, and log compaction limits their number.
//!
//! openraft stops the node after any storage error. A committed entry that cannot be read for
//! replication is therefore not reported as an error: the read returns nothing, the network layer
//! fails the replication stream, and log compaction purges the entry, after which openraft sends a
//! snapshot instead. See [`LogStore::unreadable_index`].

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    path::Path,
    sync::Arc,
    time::Duration,
};

use dfs_os::failpoint::{self, Failpoint};
use futures::{Stream, TryStreamExt as _};
use openraft::{
    EntryPayload, LogState, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot, watch};

use super::{
    HardState, SEGMENT_BYTES, StoreError, UnreadableEntry, Wal, codec,
    watermark::{DurableWatermark, WatermarkFile},
    writer::{Done, WalWriter, WriteRequest, WriterProgress},
};
use crate::raft_types::{Entry, LogId, SharedBatch, TypeConfig, Vote};

/// Maximum encoded size of the cached entries.
const TAIL_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of cached entries.
const TAIL_ENTRIES_MAX: usize = 4096;
/// Maximum encoded size of the entries in one append request, unless a single entry is larger.
const MESSAGE_BYTES_MAX: u64 = 2 << 20;
/// openraft reads entries ahead of the entry that it applies. If the commands of such an entry are
/// larger than this, they are left out until [`LogStore::load_deferred`].
const READ_AHEAD_BATCH_BYTES_MAX: usize = 16 << 10;
/// How long a new committed log id waits to be written together with the next append, before it
/// gets a write of its own.
const COMMITTED_DELAY: Duration = Duration::from_millis(200);

/// The log. Clones share one log.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<LogStoreInner>,
}

struct LogStoreInner {
    wal: Arc<Wal>,
    progress: Arc<WriterProgress>,
    view: Mutex<LogView>,
    writer: WalWriter,
    committed_changed: Notify,
    /// See [`LogStore::unreadable_index`].
    unreadable: watch::Sender<Option<u64>>,
}

/// The log as openraft sees it. Appended entries appear here before they are flushed.
#[derive(Default)]
struct LogView {
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// Whether `committed` changed since it was last handed to the writer.
    committed_dirty: bool,
    purged: Option<LogId>,
    /// See [`LogStore::released_index`].
    released: Option<u64>,
    /// Last entry, or `purged` if there is none.
    last: Option<LogId>,
    /// Every entry, without its payload.
    entries: BTreeMap<u64, EntrySpan>,
    /// Every entry with an index of at least `tail_from` is here.
    tail: BTreeMap<u64, Entry>,
    tail_from: u64,
}

/// An entry in the sequence of all encoded entries.
struct EntrySpan {
    id: LogId,
    /// Start and end offset in bytes. Only differences matter, so purging earlier entries changes
    /// nothing.
    start: u64,
    end: u64,
}

impl LogStore {
    /// Opens the log in `root`. Blocks on the disk.
    pub(crate) fn open(root: &Path) -> Result<Self, StoreError> {
        Self::open_with(root, SEGMENT_BYTES)
    }

    /// Like [`LogStore::open`], but with the given segment size.
    pub(crate) fn open_with(root: &Path, segment_bytes: u64) -> Result<Self, StoreError> {
        let (wal, contents) = Wal::open(root, segment_bytes)?;
        let wal = Arc::new(wal);
        let watermark = WatermarkFile::open(root)?;
        let HardState {
            vote,
            committed,
            purged,
        } = contents.hard_state;
        let purged_next = purged.map_or(0, |id| id.index + 1);
        let mut view = LogView {
            vote,
            committed,
            purged,
            last: purged,
            ..LogView::default()
        };
        for (id, size) in contents
            .entries
            .into_iter()
            .filter(|(id, _)| id.index >= purged_next)
        {
            let next = view
                .entries
                .last_key_value()
                .map_or(purged_next, |(last, _)| last + 1);
            if next != id.index {
                let record = format!("entry {next}");
                let reason = "it is missing".to_owned();
                return Err(StoreError::Corrupt {
                    path: wal.path().to_owned(),
                    record,
                    reason,
                });
            }
            view.last = Some(id);
            view.push_span(id, size);
        }
        view.tail_from = view.last.map_or(0, |id| id.index + 1);
        watermark.check(
            DurableWatermark {
                next: view.tail_from,
                vote: view.vote,
            },
            wal.path(),
        )?;
        let progress = Arc::new(WriterProgress::new(view.tail_from));
        let writer = WalWriter::start(wal.clone(), watermark, progress.clone())?;
        Ok(Self {
            shared: Arc::new(LogStoreInner {
                wal,
                progress,
                view: Mutex::new(view),
                writer,
                committed_changed: Notify::new(),
                unreadable: watch::Sender::new(None),
            }),
        })
    }

    /// Whether nothing was ever stored.
    pub(crate) fn is_blank(&self) -> bool {
        let view = self.view();
        view.vote.is_none() && view.last.is_none() && view.committed.is_none()
    }

    /// The last saved vote.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.view().vote
    }

    /// Index of the last entry.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.view().last.map(|id| id.index)
    }

    /// Index of the last entry that is known to be committed.
    pub(crate) fn committed_index(&self) -> Option<u64> {
        self.view().committed.map(|id| id.index)
    }

    /// Id of the entry at `index`, unless there is none or it was purged.
    pub(crate) fn id_at(&self, index: u64) -> Option<LogId> {
        self.view().entries.get(&index).map(|span| span.id)
    }

    /// Index up to which the log was purged.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.view().purged.map(|id| id.index)
    }

    /// Index up to which log compaction has requested a purge. openraft postpones the purge while
    /// it replicates these entries, so the network layer stops sending them.
    pub(crate) fn released_index(&self) -> Option<u64> {
        self.view().released
    }

    /// Raises [`LogStore::released_index`]. A snapshot must cover `index`.
    pub(crate) fn release(&self, index: u64) {
        let mut view = self.view();
        view.released = view.released.max(Some(index));
    }

    /// The highest index of a committed entry that could not be read from disk. Entries up to it
    /// are no longer replicated, so they must be purged.
    pub(crate) fn unreadable_index(&self) -> Option<u64> {
        *self.shared.unreadable.borrow()
    }

    /// Subscribes to changes of [`LogStore::unreadable_index`].
    pub(crate) fn watch_unreadable(&self) -> watch::Receiver<Option<u64>> {
        self.shared.unreadable.subscribe()
    }

    /// Encoded bytes of all entries.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.view().bytes_from(0)
    }

    /// Encoded bytes of the entries after `index`.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        self.view().bytes_from(index.saturating_add(1))
    }

    /// Size on disk in bytes, updated every few seconds.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.shared.progress.size_bytes()
    }

    /// How long the oldest pending write has been waiting for the disk.
    pub(crate) fn stall_time(&self) -> Duration {
        self.shared.progress.stall_time()
    }

    /// Restarts the stall timer after this process was paused, which is not the disk's fault.
    pub(crate) fn reset_stall_timer(&self) {
        self.shared.progress.reset_stall_timer();
    }

    /// Writes what is queued, flushes, and stops the writer.
    pub(crate) async fn close(&self) -> io::Result<()> {
        let committed = self.take_committed();
        self.request(|done| WriteRequest::Close { committed, done })
            .await
    }

    /// Writes the committed log id shortly after it has changed, until the log fails or is closed.
    ///
    /// Raft does not need this id to be durable, but it protects against a leader that was elected
    /// by nodes with old disk images. If no storage node notices that such a leader lacks entries,
    /// a restarted follower defends only the entries that it knows to be committed.
    pub(crate) async fn write_committed(self) {
        loop {
            if let Err(error) = self.write_next_committed(COMMITTED_DELAY).await {
                // The next append reports a failed disk.
                tracing::debug!(%error, "cannot write the committed log id");
                return;
            }
        }
    }

    /// Waits for a change of the committed log id, and writes the id unless an append does so
    /// within `delay`.
    async fn write_next_committed(&self, delay: Duration) -> io::Result<()> {
        self.shared.committed_changed.notified().await;
        tokio::time::sleep(delay).await;
        let Some(committed) = self.take_committed() else {
            return Ok(());
        };
        self.request(|done| WriteRequest::Committed { committed, done })
            .await
    }

    /// Waits until the writer's queue has space for more appends.
    pub(crate) async fn wait_for_capacity(&self) {
        self.shared.progress.wait_for_capacity().await;
    }

    /// Purges the log up to `snapshot` unless the log contains that entry. A crash can leave a
    /// snapshot that is ahead of the log, or that has a different entry at the same index. openraft
    /// refuses to start with such a conflict.
    pub(crate) async fn align_with_snapshot(&mut self, snapshot: LogId) -> io::Result<()> {
        let is_aligned = {
            let mut view = self.view();
            // The recorded committed log id may be older than the snapshot.
            view.committed = view.committed.max(Some(snapshot));
            view.purged >= Some(snapshot)
                || view
                    .entries
                    .get(&snapshot.index)
                    .is_some_and(|span| span.id == snapshot)
        };
        if !is_aligned {
            self.purge(snapshot).await?;
        }
        Ok(())
    }

    /// Puts the commands back into an entry from which [`RaftLogReader::entries_stream`] has
    /// removed them. Returns any other entry unchanged.
    ///
    /// # Errors
    /// The entry cannot be read, or is no longer in the log.
    pub(crate) async fn load_deferred(&self, entry: Entry) -> io::Result<Entry> {
        if !matches!(&entry.payload, EntryPayload::Normal(batch) if batch.size_bytes() == 0) {
            return Ok(entry);
        }
        let id = entry.log_id;
        let mut entries = self
            .read(id.index, id.index + 1)
            .await?
            .map_err(|entry| entry.source)?;
        entries
            .pop()
            .filter(|entry| entry.log_id == id)
            .ok_or_else(|| io::Error::other(format!("cannot read log entry {id}: it was purged")))
    }

    /// Durably discards the entries from index `since` on.
    async fn truncate_from(&self, since: u64) -> io::Result<()> {
        self.view().truncate(since);
        let truncated = self
            .request(|done| WriteRequest::Truncate { since, done })
            .await;
        self.shared.progress.record_truncated(since);
        truncated
    }

    fn view(&self) -> MutexGuard<'_, LogView> {
        self.shared.view.lock()
    }

    /// Returns the committed log id if it changed since it was last written.
    fn take_committed(&self) -> Option<LogId> {
        let mut view = self.view();
        let is_dirty = std::mem::take(&mut view.committed_dirty);
        view.committed.filter(|_| is_dirty)
    }

    async fn request(&self, make: impl FnOnce(Done) -> WriteRequest) -> io::Result<()> {
        let (done, completion) = oneshot::channel();
        self.shared.writer.send(make(done))?;
        completion
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the log is closed")))
    }

    /// Records that an entry is unreadable.
    ///
    /// # Errors
    /// No snapshot can replace the entry, because it is not committed, or the entry is intact but
    /// was written by another version.
    fn mark_unreadable(&self, entry: UnreadableEntry) -> Result<(), StoreError> {
        let index = entry.index;
        let is_committed = self.view().committed.is_some_and(|id| index <= id.index);
        let Some(damage) = entry.source.describe_damage().filter(|_| is_committed) else {
            return Err(entry.source);
        };
        let is_new = self.shared.unreadable.send_if_modified(|highest| {
            let is_new = *highest < Some(index);
            *highest = (*highest).max(Some(index));
            is_new
        });
        if is_new {
            tracing::warn!(
                index,
                damage,
                "cannot read an old log entry; check the disk. Lagging nodes get a snapshot instead"
            );
        }
        Ok(())
    }

    /// Returns the first entries of `from..to` that fit into one message, with the index after
    /// them; `None` if the range is empty.
    async fn read_piece(&self, from: u64, to: u64) -> io::Result<Option<(Vec<Entry>, u64)>> {
        if from >= to {
            return Ok(None);
        }
        let end = self.view().message_end(from, to);
        let entries = self.read(from, end).await?.map_err(|entry| entry.source)?;
        if entries.len() as u64 != end - from {
            let message = format!("cannot read log entries {from} to {end}: some were purged");
            return Err(io::Error::other(message));
        }
        Ok(Some((entries, end)))
    }

    /// Entries with an index in `from..to`. The outer error means that the read was not executed.
    async fn read(&self, from: u64, to: u64) -> io::Result<Result<Vec<Entry>, UnreadableEntry>> {
        let (cached_from, mut cached_entries) = {
            let view = self.view();
            let split = view.tail_from.clamp(from, to.max(from));
            (
                split,
                view.tail
                    .range(split..to.max(split))
                    .map(|(_, entry)| entry.clone())
                    .collect(),
            )
        };
        if from >= cached_from {
            return Ok(Ok(cached_entries));
        }
        let wal = self.shared.wal.clone();
        let disk_entries = dfs_rpc::platform::spawn_blocking(move || wal.read(from, cached_from))
            .await
            .map_err(io::Error::other)?;
        let disk_entries = match disk_entries {
            Ok(entries) => entries,
            Err(unreadable) => return Ok(Err(unreadable)),
        };
        // Purged entries may still be on disk.
        let purged = self.purged_index();
        let mut entries: Vec<Entry> = disk_entries
            .into_iter()
            .filter(|entry| Some(entry.log_id.index) > purged)
            .collect();
        entries.append(&mut cached_entries);
        Ok(Ok(entries))
    }
}

impl LogView {
    fn push(&mut self, entry: Entry, size: u32) {
        let id = entry.log_id;
        self.last = self.last.max(Some(id));
        self.push_span(id, size);
        self.tail.insert(id.index, entry);
    }

    fn push_span(&mut self, id: LogId, size: u32) {
        let start = self
            .entries
            .last_key_value()
            .map_or(0, |(_, last)| last.end);
        self.entries.insert(
            id.index,
            EntrySpan {
                id,
                start,
                end: start + u64::from(size),
            },
        );
    }

    /// Encoded bytes of the entries from `index` on.
    fn bytes_from(&self, index: u64) -> u64 {
        let start = self
            .entries
            .range(index..)
            .next()
            .map(|(_, first)| first.start);
        let end = self.entries.last_key_value().map(|(_, last)| last.end);
        start.zip(end).map_or(0, |(start, end)| end - start)
    }

    /// Returns the end of the longest prefix of `start..end` that fits into one message. The prefix
    /// has at least one entry.
    fn message_end(&self, start: u64, end: u64) -> u64 {
        let mut spans = self.entries.range(start..end);
        let end_offset_max = spans
            .next()
            .map_or(0, |(_, first)| first.start + MESSAGE_BYTES_MAX);
        spans
            .find(|(_, span)| span.end > end_offset_max)
            .map_or(end, |(index, _)| *index)
    }

    /// Evicts the oldest entries while the cache is too large. Unflushed entries stay, because they
    /// cannot be read from disk yet.
    fn trim(&mut self, flushed_next: u64) {
        while self.bytes_from(self.tail_from) > TAIL_BYTES_MAX || self.tail.len() > TAIL_ENTRIES_MAX
        {
            let Some(first) = self
                .tail
                .first_entry()
                .filter(|first| *first.key() < flushed_next)
            else {
                return;
            };
            let index = *first.key();
            first.remove();
            self.tail_from = index + 1;
        }
    }

    fn truncate(&mut self, since: u64) {
        self.entries.split_off(&since);
        self.tail.split_off(&since);
        self.tail_from = self.tail_from.min(since);
        self.last = self
            .entries
            .last_key_value()
            .map(|(_, last)| last.id)
            .or(self.purged);
    }

    fn purge(&mut self, upto: LogId) {
        self.purged = self.purged.max(Some(upto));
        self.entries = self.entries.split_off(&(upto.index + 1));
        self.tail = self.tail.split_off(&(upto.index + 1));
        self.tail_from = self.tail_from.max(upto.index + 1);
        self.last = self
            .entries
            .last_key_value()
            .map(|(_, last)| last.id)
            .or(self.purged);
    }
}

/// Replaces a large batch of commands with an empty one.
fn defer_large_batch(mut entry: Entry) -> Entry {
    if let EntryPayload::Normal(batch) = &mut entry.payload
        && batch.size_bytes() > READ_AHEAD_BATCH_BYTES_MAX
    {
        *batch = SharedBatch::default();
    }
    entry
}

/// Converts a range to its first index and the index after its last.
fn index_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = index_bounds(&range);
        Ok(self.read(from, to).await?.map_err(|entry| entry.source)?)
    }

    /// Reads the entries to be applied in small pieces, because a lagging node may have gigabytes
    /// of them. openraft collects the whole stream in memory, so large entries are returned without
    /// their commands, which [`LogStore::load_deferred`] loads later.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + Send {
        let (from, to) = index_bounds(&range);
        let to = to.min(self.last_index().map_or(0, |last| last + 1));
        let log = &*self;
        futures::stream::try_unfold(from, move |from| log.read_piece(from, to))
            .map_ok(|entries| futures::stream::iter(entries.into_iter().map(Ok)))
            .try_flatten()
            .map_ok(defer_large_batch)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }

    /// Reads as many entries as fit into one append request. Only replication calls this.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        if self.unreadable_index() >= Some(start) {
            return Ok(Vec::new());
        }
        let end = self.view().message_end(start, end);
        let mut entries = match self.read(start, end).await? {
            Ok(entries) => entries,
            Err(unreadable) => {
                self.mark_unreadable(unreadable)?;
                Vec::new()
            }
        };
        // A cancelled replication stream may race with a purge. It must not send a log with a gap.
        if entries
            .first()
            .is_some_and(|first| first.log_id.index != start)
        {
            entries.clear();
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let view = self.view();
        Ok(LogState {
            last_purged_log_id: view.purged,
            last_log_id: view.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let committed = self.take_committed();
        self.request(|done| WriteRequest::Vote {
            vote: *vote,
            committed,
            done,
        })
        .await?;
        failpoint::hit(Failpoint::VoteSaved);
        self.view().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Raft does not need it to be durable, so the next append or `write_committed` writes it.
        let mut view = self.view();
        view.committed = committed;
        view.committed_dirty = true;
        self.shared.committed_changed.notify_one();
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        // After a crash, the recorded committed log id may be beyond the end of the log, if the log
        // was truncated after the id was written.
        let view = self.view();
        Ok(view.committed.min(view.last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut records = Vec::new();
        let mut decoded = Vec::new();
        for entry in entries {
            let bytes = codec::encode(&entry);
            let size = u32::try_from(bytes.len()).map_err(io::Error::other)?;
            records.push((entry.log_id.index, bytes));
            decoded.push((entry, size));
        }
        let mut view = self.view();
        for (entry, size) in decoded {
            view.push(entry, size);
        }
        view.trim(self.shared.progress.flushed_next());
        drop(view);
        let committed = self.take_committed();
        self.shared.writer.send(WriteRequest::Append {
            records,
            committed,
            callback,
        })
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.truncate_from(last_log_id.map_or(0, |id| id.index + 1))
            .await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // A different entry at this index means that the snapshot came from another node and a
        // crash may have interrupted its installation. That entry and its successors were never
        // committed.
        let conflicts = self
            .view()
            .entries
            .get(&log_id.index)
            .is_some_and(|span| span.id != log_id);
        if conflicts {
            self.truncate_from(log_id.index).await?;
        }
        self.view().purge(log_id);
        // A purge need not be durable, and waiting for it would block openraft's heartbeats.
        self.shared
            .writer
            .send(WriteRequest::Purge { upto: log_id })
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use proptest::prelude::*;

    use super::*;
    use crate::raft_types::LeaderId;

    #[derive(Clone, Debug)]
    enum Step {
        Append(u32),
        Truncate(u64),
        Purge(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (1..5000_u32).prop_map(Step::Append),
            1 => (0..10_u64).prop_map(Step::Truncate),
            1 => (0..10_u64).prop_map(Step::Purge),
        ]
    }

    #[tokio::test]
    async fn committed_id_is_written_without_another_append() {
        use openraft::storage::RaftLogStorageExt as _;

        let dir = tempfile::tempdir().unwrap();
        let id = LogId::new(
            LeaderId {
                term: 1,
                node_id: 1,
            },
            0,
        );
        let mut log = LogStore::open(dir.path()).unwrap();
        log.blocking_append([Entry::new_blank(id)]).await.unwrap();
        log.save_committed(Some(id)).await.unwrap();
        log.write_next_committed(Duration::ZERO).await.unwrap();
        // Otherwise `close` would write the id.
        assert!(!log.view().committed_dirty);
        log.close().await.unwrap();

        let mut reopened = LogStore::open(dir.path()).unwrap();
        assert_eq!(reopened.read_committed().await.unwrap(), Some(id));
    }

    #[tokio::test]
    async fn every_append_carries_the_committed_id() {
        use openraft::storage::RaftLogStorageExt as _;

        let dir = tempfile::tempdir().unwrap();
        let leader = LeaderId {
            term: 1,
            node_id: 1,
        };
        let mut log = LogStore::open(dir.path()).unwrap();
        for index in 0..4_u64 {
            let previous = index.checked_sub(1).map(|index| LogId::new(leader, index));
            log.save_committed(previous).await.unwrap();
            let entry = Entry::new_blank(LogId::new(leader, index));
            log.blocking_append([entry]).await.unwrap();
        }
        // Otherwise `close` would write the id.
        assert!(!log.view().committed_dirty);
        log.close().await.unwrap();

        let reopened = LogStore::open(dir.path()).unwrap();
        assert_eq!(reopened.committed_index(), Some(2));
    }

    proptest! {
            #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

            #[test]
            fn bytes_from_is_sum_of_entry_sizes(steps in prop::collection::vec(step(), 1..100)) {
                let id = |index| LogId::new(LeaderId { term: 1, node_id: 1 }, index);
                let mut view = LogView::default();
    let mut sizes = Vec::new();
    let mut first = 0;
                for step in steps {
                    let next = first + sizes.len() as u64;
                    match step {
                        Step::Append(size) => {
                            view.push(Entry::new_blank(id(next)), size);
                            sizes.push(u64::from(size));
                        }
                        Step::Truncate(count) => {
                            let since = next.saturating_sub(count).max(first);
                            view.truncate(since);
                            sizes.truncate((since - first) as usize);
                        }
                        Step::Purge(count) => {
                            let Some(upto) = (first + count).min(next).checked_sub(1) else { continue };
                            view.purge(id(upto));
                            sizes.drain(..(upto + 1 - first) as usize);
                            first = upto + 1;
                        }
                    }
                    for (from, index) in (first..).zip(0..=sizes.len()) {
                        prop_assert_eq!(view.bytes_from(from), sizes[index..].iter().sum::<u64>());
                    }
                    prop_assert_eq!(view.bytes_from(0), sizes.iter().sum::<u64>());
                }
            }
        }
}
