//! Background work for subvolumes, the directory trees with their own snapshots, quota and policy:
//!
//! - *Conversion* assigns the existing inodes of a directory to its new subvolume.
//! - *Reclamation* frees the space of deleted snapshots.
//! - Snapshot schedules take and delete snapshots.
//! - The *target* of a mirror, a read-only copy of a subvolume from another cluster, needs steps to
//!   finish a transfer.
//!
//! All progress is in the replicated state, so a new leader continues where the previous one has
//! stopped. Conversion and reclamation proceed in bounded steps. Each step is followed by a pause
//! of the same length, which leaves at least half of the time to client mutations.

mod schedule;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_fsm::{ApplyError, Command, MetaState, Subvolume};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::subvolume::snapshot_period_to_wire,
    status::RpcError,
    v1::{
        self,
        change_mirror_request::{self, Change},
        log_subvolume,
    },
};
use dfs_types::{ErrorCode, SubvolumeId, subvolume::SnapshotSchedule};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::schedule::{ExistingSnapshot, ScheduleAction};
use super::{LeaderError, term::LeaderTerm};

/// Number of ticks before a rejected step is proposed again. Retries are spaced out because every
/// attempt costs a Raft log entry.
const RETRY_TICKS: u32 = 10;
/// The idempotency token of all scheduled snapshots. If a new leader creates the same snapshot
/// again, the equal token marks that as a retry.
pub(crate) const SCHEDULE_TOKEN: u64 = 0;

/// Maximum time that a request spends on the pending steps of a mirror's target before it gets a
/// response.
const SETTLE_TIME_MAX: Duration = Duration::from_millis(500);

/// A conversion that cannot proceed until a user resolves a conflict.
struct BlockedConversion {
    reason: String,
    retry_at: Instant,
}

/// Drives the background work of all subvolumes, and serializes changes to their settings.
pub(crate) struct SubvolumeManager {
    term: Arc<LeaderTerm>,
    blocked: Mutex<BTreeMap<SubvolumeId, BlockedConversion>>,
    /// Held from reading a subvolume's settings until their replacement is applied.
    update_lock: tokio::sync::Mutex<()>,
    /// Held during a step of a mirror's target, until the recalls of clients' cache leases that the
    /// step causes are queued.
    mirror_lock: tokio::sync::Mutex<()>,
}

impl SubvolumeManager {
    pub(super) fn new(term: &Arc<LeaderTerm>) -> Self {
        Self {
            term: Arc::clone(term),
            blocked: Mutex::default(),
            update_lock: tokio::sync::Mutex::default(),
            mirror_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Applies the change that `derive` computes from the current settings of a subvolume.
    /// Concurrent calls do not overwrite each other's changes.
    pub(crate) async fn update(
        &self,
        id: SubvolumeId,
        derive: impl FnOnce(&Subvolume) -> log_subvolume::Change,
    ) -> Result<(), RpcError> {
        let _guard = self.update_lock.lock().await;
        let change = self
            .term
            .read_linearizable(|state| state.namespace().subvolume(id).map(derive))
            .await?
            .ok_or(LeaderError::Rejected(ApplyError::UnknownSubvolume { id }))?;
        let change = v1::LogSubvolume::new(id, change);
        self.term.apply(Command::Subvolume(change)).await?;
        Ok(())
    }

    /// Returns why the last step of a conversion was rejected, if it was.
    pub(crate) fn conversion_blocker(&self, id: SubvolumeId) -> Option<String> {
        let blocked = self.blocked.lock();
        blocked.get(&id).map(|blocked| blocked.reason.clone())
    }

    /// Makes a blocked conversion run again at the next tick.
    pub(crate) fn retry_conversion(&self, id: SubvolumeId) {
        self.blocked.lock().remove(&id);
    }

    /// Advances all conversions in turn until each is finished or blocked.
    pub(super) async fn convert(&self) -> Result<(), RpcError> {
        loop {
            let runnable = self.runnable_conversions();
            if runnable.is_empty() {
                return Ok(());
            }
            for id in runnable {
                let step = log_subvolume::Change::Convert(v1::LogEmpty {});
                match self.apply_paced(v1::LogSubvolume::new(id, step)).await {
                    Ok(()) => {
                        failpoint::hit(Failpoint::ConversionAdvanced);
                        self.blocked.lock().remove(&id);
                    }
                    Err(error) if error.code == ErrorCode::CrossDevice => {
                        self.block_conversion(id, error.message);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
    }

    fn runnable_conversions(&self) -> Vec<SubvolumeId> {
        let mut converting: Vec<SubvolumeId> = self.term.read_local(|state| {
            let namespace = state.namespace();
            // Skip the subvolumes within a mirror's target. The promotion that makes the target
            // writable converts them itself, and resolves their conflicts.
            let is_in_target = |id| {
                let mut lineage = namespace.subvolumes().lineage(id);
                lineage.any(|outer| namespace.mirror_target(outer).is_some())
            };
            namespace
                .subvolumes()
                .iter()
                .filter(|subvolume| subvolume.is_converting() && state.cluster().allows_rescue())
                .filter(|subvolume| !is_in_target(subvolume.id))
                .map(|subvolume| subvolume.id)
                .collect()
        });
        let now = Instant::now();
        let mut blocked = self.blocked.lock();
        blocked.retain(|id, _| converting.contains(id));
        converting.retain(|id| blocked.get(id).is_none_or(|entry| entry.retry_at <= now));
        converting
    }

    fn block_conversion(&self, id: SubvolumeId, reason: String) {
        let mut blocked = self.blocked.lock();
        if blocked.get(&id).is_none_or(|entry| entry.reason != reason) {
            tracing::warn!(subvolume = %id, reason, "conversion to a subvolume is blocked");
        }
        let retry_at = Instant::now() + self.retry_delay();
        blocked.insert(id, BlockedConversion { reason, retry_at });
    }

    /// Frees everything that only deleted snapshots have referenced, unless garbage collection is
    /// suspended.
    pub(super) async fn reclaim(&self) -> Result<(), RpcError> {
        while self.term.read_local(|state| {
            state.namespace().subvolumes().is_reclaiming() && state.chunks().may_collect_garbage()
        }) {
            let step = log_subvolume::Change::Reclaim(v1::LogEmpty {});
            self.apply_paced(v1::LogSubvolume::new(SubvolumeId::NONE, step))
                .await?;
            failpoint::hit(Failpoint::ReclaimAdvanced);
        }
        Ok(())
    }

    /// Takes the scheduled snapshots that are due, and deletes those beyond their retention. Tries
    /// all of them even if one fails, and returns the first error.
    pub(super) async fn run_schedules(&self) -> Result<(), RpcError> {
        let now_ns = self.term.now_ns();
        let changes = self.term.read_local(|state| due_changes(state, now_ns));
        let mut result = Ok(());
        for change in changes {
            let applied = self.apply_paced(change).await;
            if applied.is_ok() {
                failpoint::hit(Failpoint::ScheduleAdvanced);
            }
            result = result.and(applied);
        }
        if result.is_err() {
            sleep(self.retry_delay()).await;
        }
        result
    }

    /// Runs the pending steps of all mirror targets in turn. Tries all targets even if one fails,
    /// and returns the first error.
    pub(super) async fn advance_mirrors(&self) -> Result<(), RpcError> {
        loop {
            let busy: Vec<SubvolumeId> = self.term.read_local(|state| {
                let ids = state
                    .namespace()
                    .mirrored_subvolumes()
                    .map(|subvolume| subvolume.id);
                ids.filter(|id| state.cluster().header().safe_mode.is_none() && is_busy(state, *id))
                    .collect()
            });
            if busy.is_empty() {
                return Ok(());
            }
            let mut result = Ok(());
            for id in busy {
                result = result.and(self.advance_mirror(id).await.map(drop));
            }
            if result.is_err() {
                sleep(self.retry_delay()).await;
                return result;
            }
        }
    }

    /// Runs the pending steps of the mirror target `id` for a short time, so that a request need
    /// not wait for the next tick. Returns the state afterwards. The lease recalls for all steps in
    /// that state have been queued.
    pub(crate) async fn settle_mirror(&self, id: SubvolumeId) -> Result<MetaState, RpcError> {
        let deadline = Instant::now() + SETTLE_TIME_MAX;
        while self.advance_mirror(id).await? && Instant::now() < deadline {}
        let _guard = self.mirror_lock.lock().await;
        self.term.read_linearizable(MetaState::clone).await
    }

    /// Runs one step of the mirror target `id` if one is pending, and returns whether there was
    /// one.
    async fn advance_mirror(&self, id: SubvolumeId) -> Result<bool, RpcError> {
        let _guard = self.mirror_lock.lock().await;
        if !self.term.read_local(|state| is_busy(state, id)) {
            return Ok(false);
        }
        let command = Command::Mirror(v1::ChangeMirrorRequest {
            subvolume: id.0,
            repository: String::new(),
            change: Some(Change::Advance(change_mirror_request::Empty {})),
        });
        self.term.apply_paced(command).await?;
        failpoint::hit(Failpoint::MirrorAdvanced);
        Ok(true)
    }

    async fn apply_paced(&self, change: v1::LogSubvolume) -> Result<(), RpcError> {
        self.term.apply_paced(Command::Subvolume(change)).await
    }

    fn retry_delay(&self) -> Duration {
        self.term.settings().tick * RETRY_TICKS
    }
}

/// Whether the subvolume `id` is the target of a mirror, and has steps pending that the leader must
/// propose.
pub(crate) fn is_busy(state: &MetaState, id: SubvolumeId) -> bool {
    let target = state
        .namespace()
        .subvolume(id)
        .and_then(|subvolume| state.namespace().mirror_target(subvolume));
    target.is_some_and(v1::MirrorTarget::is_busy)
}

/// Returns the changes that the schedules of all subvolumes require at `now_ns`.
fn due_changes(state: &MetaState, now_ns: i64) -> Vec<v1::LogSubvolume> {
    let mut changes = Vec::new();
    if state.cluster().header().safe_mode.is_some() {
        return changes;
    }
    for subvolume in state.namespace().subvolumes().iter() {
        if subvolume.schedule == SnapshotSchedule::default() || subvolume.is_converting() {
            continue;
        }
        // No scheduled snapshot is taken while a mirror's transfer is changing the subvolume. The
        // snapshots that are due are taken as soon as the transfer has ended.
        if state
            .namespace()
            .mirror_target(subvolume)
            .is_some_and(|target| target.transfer.is_some())
        {
            continue;
        }
        let snapshots: Vec<_> = state
            .namespace()
            .snapshots(subvolume.id)
            .map(|snapshot| ExistingSnapshot {
                id: snapshot.id,
                name: &snapshot.name,
                period: snapshot.period,
            })
            .collect();
        for action in schedule::plan(subvolume.schedule, &snapshots, now_ns) {
            changes.push(match action {
                ScheduleAction::Create { name, period } => {
                    let create = log_subvolume::Change::CreateSnapshot(v1::LogSnapshot {
                        name,
                        period: snapshot_period_to_wire(Some(period)).into(),
                        token: SCHEDULE_TOKEN,
                    });
                    v1::LogSubvolume::new(subvolume.id, create)
                }
                ScheduleAction::Delete(snapshot) => {
                    let delete = log_subvolume::Change::DeleteSnapshot(snapshot.0);
                    v1::LogSubvolume::new(SubvolumeId::NONE, delete)
                }
            });
        }
    }
    changes
}
