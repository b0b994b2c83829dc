//! Garbage collection: expires the trash, evicts trash early when space is low, and *releases*
//! garbage, which deletes the inodes and their references to chunks. *Garbage* is an unlinked file
//! that is not, or no longer, in the trash. The collector also deletes the chunks that were kept
//! only for a metadata backup, once that backup's hold on them has expired.
//!
//! Nothing is collected after a restore from a metadata backup until the administrator has finished
//! the restore, because the restored metadata may be missing later references. A reference count
//! underflow also stops garbage collection; see
//! [`ChunkSummary::gc_halt`](dfs_fsm::ChunkSummary::gc_halt).
//!
//! A directory tree that was removed with one command is one trash entry. Once the tree is garbage,
//! each release detaches a bounded number of its entries, which become garbage themselves, until
//! the directory is empty. The size of a tree is not recorded, so the collector walks the tree to
//! measure it if space is low.
//!
//! # Why a file that is in use is never released
//!
//! Each client reports the files that it has open, its *pins*, when it renews its session. A round
//! of the collector reads the cluster time (the clock of the metadata's timestamps), then a
//! snapshot of the metadata, then a snapshot of the pins. A file that is garbage in the metadata
//! snapshot cannot be opened by name any more, so only sessions in that snapshot can have opened
//! it. The file is released only if each of those sessions has reported its pins well after the
//! file became garbage, and no report contains the file. Reading in this order can only
//! underestimate the age of the garbage and overestimate the age of the reports, and both errors
//! delay the release.
//!
//! The files of a removed tree count as garbage from the time when the tree was removed. A process
//! that still has one of the tree's directories open can open such a file later, but the file is
//! protected only from the client's next pin report on.

mod clock;
mod eviction;
mod growth;
mod metadata_pressure;
pub(crate) mod policy;
pub(crate) mod status;
pub(crate) mod unlinked_files;

use std::{
    collections::BTreeMap,
    sync::{Arc, Once},
    time::Instant,
};

use dfs_fsm::{CLOCK_JUMP_MIN_NS, Command, CommandReply, EventKind, LIFECYCLE_VERSION, MetaState};
use dfs_lease::ExclusiveMode;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{status::RpcError, v1};
use dfs_types::{InodeId, SessionId, SubvolumeId, id::Pin};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::{
    clock::ClockMonitor,
    eviction::{EvictionBatch, HeldTrash},
    growth::SubvolumeGrowth,
    policy::{ClusterTime, GcPolicy, PinnedGarbage},
    status::{GcStatus, fits_one_write, pending_delete_bytes},
    unlinked_files::UnlinkedExcess,
};
use super::{placement::ChunkAllocator, redundancy::RedundancyMonitor, stripes};
use crate::leader::{
    LeaderError,
    clients::{leases::LeaseManager, sessions::SessionManager},
    events::EventRecorder,
    nodes::liveness::LivenessMonitor,
    run_scan,
    term::LeaderTerm,
};

/// Maximum number of commands that each step of a round, such as expiry or release, proposes. At
/// this rate, a million files are freed within minutes.
const BATCHES_MAX: usize = 8;
/// Maximum number of commands for which a request to empty the trash waits.
const DISMANTLE_STEPS_MAX: usize = 32;
/// Maximum number of extents freed by one log entry: about 40 ms during which all other mutations
/// wait.
const ENTRY_COST_MAX: u64 = 10_000;
/// Maximum number of entries of one trash queue that a round examines. Only clock skew makes a
/// round skip entries.
const EXPIRY_SCAN_MAX: usize = 1 << 14;
/// A measurement of the unlinked open files is followed by a pause of this many times its duration.
const MEASUREMENT_PAUSE_FACTOR: u32 = 20;

/// Frees the space of removed and replaced files.
pub(crate) struct GarbageCollector {
    term: Arc<LeaderTerm>,
    events: Arc<EventRecorder>,
    redundancy: Arc<RedundancyMonitor>,
    liveness: Arc<LivenessMonitor>,
    sessions: Arc<SessionManager>,
    placement: Arc<ChunkAllocator>,
    clock: Mutex<ClockMonitor>,
    growth: Mutex<SubvolumeGrowth>,
    held_trash: Mutex<HeldTrash>,
    /// See [`Self::adopt`].
    adopted: Mutex<BTreeMap<InodeId, SubvolumeId>>,
    /// The result of the last measurement.
    measured_excess: Mutex<Arc<UnlinkedExcess>>,
    /// The excess that is being enforced. It is set to `measured_excess` once the changes that
    /// write-behind clients had already accepted in those subvolumes have been applied.
    unlinked_excess: Mutex<Arc<UnlinkedExcess>>,
    /// Keeps an older measurement from replacing a newer one.
    measuring: tokio::sync::Mutex<()>,
    halt_logged: Once,
    status: watch::Sender<GcStatus>,
}

impl GarbageCollector {
    pub(crate) fn new(
        term: &Arc<LeaderTerm>,
        events: &Arc<EventRecorder>,
        redundancy: &Arc<RedundancyMonitor>,
        liveness: &Arc<LivenessMonitor>,
        sessions: &Arc<SessionManager>,
        placement: &Arc<ChunkAllocator>,
        status: watch::Sender<GcStatus>,
    ) -> Self {
        Self {
            term: Arc::clone(term),
            events: Arc::clone(events),
            redundancy: Arc::clone(redundancy),
            liveness: Arc::clone(liveness),
            sessions: Arc::clone(sessions),
            placement: Arc::clone(placement),
            clock: Mutex::new(ClockMonitor::new(term.now_ns(), term.started())),
            growth: Mutex::new(SubvolumeGrowth::new(&term.snapshot(), term.started())),
            held_trash: Mutex::default(),
            adopted: Mutex::default(),
            measured_excess: Mutex::default(),
            unlinked_excess: Mutex::default(),
            measuring: tokio::sync::Mutex::new(()),
            halt_logged: Once::new(),
            status,
        }
    }

    pub(crate) fn status(&self) -> GcStatus {
        *self.status.borrow()
    }

    /// Runs all steps, even if one fails, and returns the first error.
    pub(crate) async fn tick(&self) -> Result<(), RpcError> {
        let advanced = self.advance_cluster_time().await;
        if let Some(cause) = self
            .term
            .read_local(|state| state.chunks().summary().gc_halt())
        {
            self.halt_logged.call_once(|| { tracing::error!(%cause, "garbage collection is stopped to protect the data; this is a bug in dfs"); });
        }
        if !self
            .term
            .read_local(|state| state.chunks().may_collect_garbage())
        {
            return advanced;
        }
        let expired = self.expire_trash().await;
        let evicted = self.evict_trash().await;
        let released = self.release_files().await;
        let unheld = self.expire_holds().await;
        advanced.and(expired).and(evicted).and(released).and(unheld)
    }

    /// Updates the chunk records of large files that have been unlinked, restored or assigned to a
    /// subvolume. The state machine defers that work, and does a part of it with each
    /// `UpdateReferences` command.
    pub(crate) async fn update_references(&self) -> Result<(), RpcError> {
        while self
            .term
            .read_local(|state| state.chunks().has_outdated_references())
        {
            let command = Command::UpdateReferences(v1::LogEmpty {});
            self.term.apply_paced(command).await?;
        }
        Ok(())
    }

    /// Takes apart the directory trees among `dropped`, which have just left the trash, so that
    /// they no longer count against their quotas. Only directories are released here. Their files
    /// become garbage, which is still protected by the grace period and by pins. The work is
    /// bounded, and later rounds of the collector release the rest of a large tree.
    pub(crate) async fn dismantle_trees(&self, dropped: Vec<InodeId>) -> Result<(), RpcError> {
        let metadata = self.term.snapshot();
        let pins = self.sessions.pin_snapshot(&metadata);
        let mut directories = run_scan(move || eviction::directories(&metadata, &dropped)).await?;
        directories.retain(|ino| !pins.is_pinned(Pin::Inode(*ino)));
        for _ in 0..DISMANTLE_STEPS_MAX {
            let may_continue = self.term.read_records(|metadata| {
                directories.retain(|ino| metadata.namespace().getattr(*ino).is_ok());
                metadata.chunks().may_collect_garbage()
            });
            if directories.is_empty() || !may_continue {
                break;
            }
            let count = directories.len().min(self.term.settings().release_batch);
            let command = Command::ReleaseInodes(directories[..count].into());
            self.term.apply_paced(command).await?;
        }
        Ok(())
    }

    /// Evicts the oldest trash of subvolumes that are close to their metadata limit.
    pub(crate) async fn relieve_metadata_pressure(&self) -> Result<(), RpcError> {
        let count = self.term.settings().release_batch;
        for _ in 0..BATCHES_MAX {
            let metadata = self.term.snapshot();
            if !metadata.chunks().may_collect_garbage()
                || !metadata
                    .namespace()
                    .subvolumes()
                    .iter()
                    .any(metadata_pressure::is_under_pressure)
            {
                break;
            }
            let ids = run_scan(move || metadata_pressure::oldest_trash(&metadata, count)).await?;
            if ids.is_empty() {
                break;
            }
            let command = Command::DropTrash(ids.as_slice().into());
            let reply = self.term.apply(command).await?;
            if let CommandReply::TrashDropped { files, bytes } = reply {
                self.events.record(EventKind::TrashEvicted {
                    files,
                    bytes,
                    reason: "their subvolume was close to its metadata limit".to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Counts the unlinked file `ino` against the limit on unlinked files of `subvolume`, although
    /// the file does not belong to that subvolume.
    ///
    /// A file that was unlinked before its directory was converted to a subvolume is never assigned
    /// to the subvolume. A tenant who has the file open could otherwise keep writing to it, and no
    /// quota would apply.
    pub(crate) fn adopt(&self, ino: InodeId, subvolume: SubvolumeId) {
        self.adopted.lock().insert(ino, subvolume);
    }

    /// Finds the subvolumes whose unlinked open files exceed their limits, and starts to refuse new
    /// data in them.
    pub(crate) async fn measure_unlinked_files(
        &self,
        leases: &LeaseManager,
    ) -> Result<(), RpcError> {
        let _measuring = self.measuring.lock().await;
        let started = tokio::time::Instant::now();
        let metadata = self.term.snapshot();
        let has_quota = metadata
            .namespace()
            .subvolumes()
            .iter()
            .any(|subvolume| subvolume.quota.bytes.is_some());
        let mut adopted = std::mem::take(&mut *self.adopted.lock());
        let has_files = !adopted.is_empty() || metadata.namespace().oldest_removal_ns().is_some();
        let excess = if has_quota && has_files {
            let pins = self.sessions.pin_snapshot(&metadata);
            let sessions = Arc::clone(&self.sessions);
            let user_of = move |ino: InodeId| sessions.users(ino).first().map(|user| user.session);
            let (excess, adopted) = run_scan(move || {
                let namespace = metadata.namespace();
                adopted.retain(|ino, id| {
                    namespace
                        .getattr(*ino)
                        .is_ok_and(|attr| !namespace.subvolumes().is_within(attr.subvolume, *id))
                });
                let open = pins.open_files();
                (
                    UnlinkedExcess::measure(&metadata, open, &adopted, user_of),
                    adopted,
                )
            })
            .await?;
            self.adopted.lock().extend(adopted);
            excess
        } else {
            UnlinkedExcess::default()
        };
        let pause = started.elapsed() * MEASUREMENT_PAUSE_FACTOR;
        let excess = Arc::new(excess);
        // A write-behind client reports success to the application at once, and sends the change to
        // the leader later, from an in-memory log. Once `measured_excess` is set, no new lease
        // allows write-behind in these subvolumes. The existing leases are recalled, which makes
        // the clients flush their logs, and only then is new data refused. Otherwise the leader
        // would refuse a change that has already been reported as successful. That would also block
        // the rest of the mount's log, including the changes of users in other subvolumes.
        *self.measured_excess.lock() = Arc::clone(&excess);
        let wait = leases.recall_exclusive(self.writers_in_new_excess(&excess, leases));
        leases.wait_exclusive(wait).await;
        *self.unlinked_excess.lock() = excess;
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Returns the sessions that may have unsent write-behind changes in a subvolume that is in
    /// `excess`, but in which new data is not refused yet.
    fn writers_in_new_excess(
        &self,
        excess: &UnlinkedExcess,
        leases: &LeaseManager,
    ) -> Vec<SessionId> {
        if excess.is_empty() {
            return Vec::new();
        }
        let enforced = self.unlinked_excess();
        let mut users = leases.exclusive_users();
        users.retain(|(id, mode), _| {
            *mode == ExclusiveMode::WriteBehind
                && excess.check(*id).is_err()
                && enforced.check(*id).is_ok()
        });
        users.into_values().flatten().collect()
    }

    /// Returns the subvolumes in which new data is refused, or is about to be, because of their
    /// unlinked open files.
    pub(crate) fn measured_excess(&self) -> Arc<UnlinkedExcess> {
        Arc::clone(&self.measured_excess.lock())
    }

    /// Returns the subvolumes in which new data is refused because of their unlinked open files.
    pub(crate) fn unlinked_excess(&self) -> Arc<UnlinkedExcess> {
        Arc::clone(&self.unlinked_excess.lock())
    }

    /// Proposes to end the expired holds of metadata backups on chunks. The check here only avoids
    /// needless commands: the state machine decides what has expired by its own clock, which
    /// ignores jumps.
    async fn expire_holds(&self) -> Result<(), RpcError> {
        for _ in 0..BATCHES_MAX {
            if !self
                .term
                .snapshot()
                .chunks()
                .has_expired_holds(self.term.now_ns())
            {
                break;
            }
            let command = Command::ExpireBackups(v1::LogEmpty {});
            self.term.apply(command).await?;
        }
        Ok(())
    }

    /// Proposes an empty entry if the Raft log has been idle for a while.
    ///
    /// The state machine learns the time only from log entries. It treats a long gap between two
    /// entries as a clock jump, which does not count towards the age of trash, garbage, backup
    /// holds and files under an expiry policy. Before the feature version that introduces expiry
    /// policies, the entry is proposed only while trash, garbage or a backup hold exists.
    async fn advance_cluster_time(&self) -> Result<(), RpcError> {
        let idle_ns = self
            .term
            .now_ns()
            .saturating_sub(self.term.raft().applied_ns());
        if idle_ns > CLOCK_JUMP_MIN_NS / 2
            && self.term.read_local(|metadata| {
                metadata.namespace().oldest_removal_ns().is_some()
                    || metadata.cluster().header().feature_version >= LIFECYCLE_VERSION
                    || metadata.chunks().backup_holds().held_generation().is_some()
            })
        {
            let command = Command::RecordEvents(v1::LogEvents::default());
            self.term.apply(command).await?;
        }
        Ok(())
    }

    /// Returns the time against which ages are measured, with its estimated skew from the clocks of
    /// the storage nodes. Without the skew, a leader whose clock is a day ahead would expire the
    /// trash a day early. Returns `None` until most storage nodes have reported their clocks.
    fn cluster_time(&self) -> Option<ClusterTime> {
        // The state machine records a clock jump only with the next log entry, and cannot subtract
        // the jump from ages until then. So limit how far the time may be ahead of the last entry.
        let latest_ns = self
            .term
            .raft()
            .applied_ns()
            .saturating_add(CLOCK_JUMP_MIN_NS);
        let now_ns = self.term.now_ns().min(latest_ns);
        let mut clock = self.clock.lock();
        clock.observe(self.term.now_ns(), Instant::now());
        let offsets = self
            .liveness
            .clock_offsets(self.term.snapshot().cluster().nodes().iter(), now_ns)?;
        let skew_ns = policy::median_skew_ns(offsets);
        if clock.should_warn_skew(skew_ns, Instant::now()) {
            tracing::error!(
                seconds = skew_ns / 1_000_000_000,
                "cluster time is ahead of the storage nodes' clocks: correct the clocks of all \
                 machines; removed data is still kept for its full retention"
            );
        }
        Some(ClusterTime { now_ns, skew_ns })
    }

    async fn expire_trash(&self) -> Result<(), RpcError> {
        for _ in 0..BATCHES_MAX {
            let ids = self.expired_trash().await?;
            if ids.is_empty() {
                break;
            }
            tracing::debug!(files = ids.len(), "dropping expired trash");
            let command = Command::DropTrash(ids.as_slice().into());
            self.term.apply(command).await?;
            failpoint::hit(Failpoint::TrashDropped);
        }
        Ok(())
    }

    async fn expired_trash(&self) -> Result<Vec<InodeId>, LeaderError> {
        let Some(time) = self.cluster_time() else {
            return Ok(Vec::new());
        };
        let metadata = self.term.snapshot();
        if metadata.counters().trash_files == 0 {
            return Ok(Vec::new());
        }
        let limit = self.term.settings().release_batch;
        run_scan(move || {
            let mut expired = Vec::new();
            for (retention_ns, queue) in metadata.namespace().trash_queues() {
                let queue = queue.take(EXPIRY_SCAN_MAX);
                let aged = metadata
                    .namespace()
                    .older_than(queue, time.now_ns, retention_ns);
                let room = limit - expired.len();
                expired.extend(policy::expired(aged, retention_ns, time, room));
            }
            limit_to_one_entry(&metadata, expired)
        })
        .await
    }

    /// Evicts trash while space is low, and publishes how much of it cannot be evicted.
    async fn evict_trash(&self) -> Result<(), RpcError> {
        self.growth
            .lock()
            .observe(&self.term.snapshot(), Instant::now());
        let unevictable_bytes = self.evict_batches().await?;
        self.status
            .send_modify(|status| status.set_unevictable_bytes(unevictable_bytes));
        Ok(())
    }

    /// Evicts trash in batches. Returns the bytes of the trash, counting all replicas, if space is
    /// still low and no entry can be evicted, and otherwise 0.
    async fn evict_batches(&self) -> Result<u64, RpcError> {
        let batch = self.term.settings().release_batch;
        let mut needed_bytes = self.bytes_to_evict(&self.term.snapshot());
        if needed_bytes == 0 {
            return Ok(0);
        }
        let metadata = self.term.snapshot();
        let tree_bytes = run_scan(move || eviction::garbage_tree_bytes(&metadata)).await?;
        if fits_one_write(
            self.term.read_local(|state| state.cluster().settings()),
            tree_bytes,
        ) {
            self.expect_free_space();
        }
        needed_bytes = needed_bytes.saturating_sub(tree_bytes);
        for _ in 0..BATCHES_MAX {
            let metadata = self.term.snapshot();
            let trash_bytes = metadata.counters().trash_replica_bytes;
            let growth = self.growth.lock().clone();
            let mut held = self.held_trash.lock().clone();
            let (
                EvictionBatch {
                    ids,
                    bytes,
                    is_last,
                },
                held,
            ) = run_scan(move || {
                let selected = eviction::select(&metadata, &growth, &mut held, needed_bytes, batch);
                (selected, held)
            })
            .await?;
            *self.held_trash.lock() = held;
            if ids.is_empty() {
                return Ok(if is_last { trash_bytes } else { 0 });
            }
            tracing::warn!(
                entries = ids.len(),
                "space is low: evicting trash before its retention ends"
            );
            // Announce that space is being freed before the trash shrinks. Otherwise an allocation
            // could see neither trash nor space being freed, and fail with `NoSpace` instead of
            // being retried.
            self.expect_free_space();
            let command = Command::DropTrash(ids.as_slice().into());
            let reply = self.term.apply(command).await?;
            if let CommandReply::TrashDropped { files, bytes } = reply {
                failpoint::hit(Failpoint::TrashDropped);
                self.status
                    .send_modify(|status| status.record_evicted(files, Instant::now()));
                self.events.record(EventKind::TrashEvicted {
                    files,
                    bytes,
                    reason: "space was low".to_owned(),
                });
            }
            needed_bytes = needed_bytes.saturating_sub(bytes);
        }
        Ok(0)
    }

    /// Returns the bytes to evict from the trash, counting all replicas, so that enough nodes have
    /// free space.
    ///
    /// Space that is already being freed counts as free, unless it is on a dead node or belongs to
    /// a file that is still open. Two more kinds of space become free only after a delay that
    /// writers cannot wait for:
    ///
    /// - Excess replicas, for example after a cancelled drain, are trimmed after a grace period.
    /// - Deleted chunks in an erasure-coded stripe are freed when the stripe is repacked.
    ///
    /// Both kinds count as free only while enough nodes still have room for new chunks and a fifth
    /// of the trash headroom. The second kind also counts for a while after an eviction. Otherwise
    /// evicting erasure-coded trash would seem to free nothing, and every round would evict the
    /// same amount again.
    fn bytes_to_evict(&self, metadata: &MetaState) -> u64 {
        let counters = metadata.counters();
        if counters.trash_files == 0 && counters.garbage_files == 0 {
            return 0;
        }
        let headroom_per_mille = self.term.settings().trash_headroom_per_mille;
        // This includes the pending deletes on suspect nodes, because `bytes_to_free` also includes
        // those nodes.
        let pending_delete_bytes = pending_delete_bytes(metadata);
        let needed_bytes = self
            .bytes_to_free(metadata, headroom_per_mille)
            .saturating_sub(self.status().unpinned_garbage_bytes(metadata))
            .saturating_sub(pending_delete_bytes);
        if needed_bytes == 0 {
            return 0;
        }
        let dead_bytes = stripes::totals(metadata).dead_bytes;
        let expected_bytes = if self.bytes_to_free(metadata, headroom_per_mille / 5) == 0 {
            self.redundancy.latest().stats().excess_bytes + dead_bytes
        } else if self.status().has_evicted_recently(Instant::now()) {
            dead_bytes
        } else {
            0
        };
        needed_bytes.saturating_sub(expected_bytes)
    }

    /// Returns the bytes to free, counting all replicas, so that enough nodes have space for a few
    /// chunks plus `headroom_per_mille` of their capacity.
    fn bytes_to_free(&self, metadata: &MetaState, headroom_per_mille: u64) -> u64 {
        let cluster = metadata.cluster().settings();
        // At least two chunks, or a small node would be full before its space counts as low.
        let reserve_bytes = self.term.settings().reserve_bytes + 2 * u64::from(cluster.chunk_size);
        policy::bytes_to_free(
            &self.placement.candidates(metadata),
            cluster.replication as usize,
            headroom_per_mille,
            reserve_bytes,
        )
    }

    fn expect_free_space(&self) {
        self.status
            .send_modify(|status| status.record_freeing(Instant::now()));
    }

    async fn release_files(&self) -> Result<(), RpcError> {
        for _ in 0..BATCHES_MAX {
            let ids = self.releasable_files().await?;
            if ids.is_empty() {
                break;
            }
            tracing::debug!(files = ids.len(), "releasing unlinked files");
            let command = Command::ReleaseInodes(ids.as_slice().into());
            self.term.apply(command).await?;
            failpoint::hit(Failpoint::GarbageReleased);
        }
        Ok(())
    }

    async fn releasable_files(&self) -> Result<Vec<InodeId>, LeaderError> {
        // The order of the reads matters; see the module documentation.
        let Some(time) = self.cluster_time() else {
            return Ok(Vec::new());
        };
        let steady_uptime = self.clock.lock().steady_for();
        let metadata = self.term.snapshot();
        if metadata.counters().garbage_files == 0 {
            self.status
                .send_modify(|status| status.set_pinned(PinnedGarbage::default()));
            return Ok(Vec::new());
        }
        let pins = self.sessions.pin_snapshot(&metadata);

        let settings = self.term.settings();
        let is_space_low = self.bytes_to_free(&metadata, settings.trash_headroom_per_mille) > 0;
        let gc_policy = GcPolicy {
            // When writers are waiting for the space, shorten the grace period to one interval of
            // session renewals. That is enough for every client to report its pins.
            grace: if is_space_low {
                settings.gc_grace.min(settings.renewal)
            } else {
                settings.gc_grace
            },
            steady_uptime,
            warm_up: settings.renewal * 2,
            all_pins_known: pins.is_complete(),
            pin_report_age: pins.oldest_report_age(),
        };
        let limit = settings.release_batch;
        let cluster = metadata.cluster().settings();
        let (releasable, bytes, pinned) = run_scan(move || {
            let mut pinned = PinnedGarbage::default();
            let releasable = policy::releasable(
                metadata.namespace().older_than(
                    metadata.namespace().garbage(),
                    time.now_ns,
                    gc_policy.min_age_ns(),
                ),
                gc_policy,
                time,
                |since_ns, file| {
                    let is_pinned = pins.is_pinned(Pin::Inode(file));
                    if is_pinned {
                        pinned.add(since_ns, file, allocated_bytes(&metadata, file));
                    }
                    is_pinned
                },
                limit,
            );
            let bytes = releasable
                .iter()
                .filter_map(|file| metadata.namespace().getattr(*file).ok())
                .map(|attr| eviction::replica_bytes(&metadata, &attr))
                .fold(0, u64::saturating_add);
            (limit_to_one_entry(&metadata, releasable), bytes, pinned)
        })
        .await?;
        self.status.send_modify(|status| status.set_pinned(pinned));
        if is_space_low && fits_one_write(cluster, bytes) {
            self.expect_free_space();
        }
        Ok(releasable)
    }

    #[cfg(test)]
    pub(crate) fn stall(&self) -> impl Sized + '_ {
        self.clock.lock()
    }
}

fn allocated_bytes(metadata: &MetaState, ino: InodeId) -> u64 {
    metadata
        .namespace()
        .getattr(ino)
        .map_or(0, |attr| attr.allocated_bytes)
}

/// Truncates `files` to what one log entry may free, but keeps at least one.
fn limit_to_one_entry(metadata: &MetaState, mut files: Vec<InodeId>) -> Vec<InodeId> {
    let mut total_cost = 0;
    let count = files
        .iter()
        .take_while(|ino| {
            total_cost += metadata.namespace().release_cost(**ino);
            total_cost <= ENTRY_COST_MAX
        })
        .count();
    files.truncate(count.max(1));
    files
}
