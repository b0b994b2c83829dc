//! The target of a mirror: a read-only subvolume whose readers see its last complete snapshot.
//!
//! ```text
//!            begin             last page               names dropped
//!   idle ───────────► receiving ────────► unparking ──────────────────► idle, with a new snapshot
//!    ▲ │ other base       │ other snapshot, promotion
//!    │ ▼                  │
//!   rewinding ◄───────────┘
//! ```
//!
//! The source sends a *stream*: the differences from a *base* snapshot, which both sides have, to a
//! newer snapshot. The stream changes the *working tree*, which is the subvolume's live tree, while
//! readers see the last complete snapshot, the *published* one. Each page of the stream is applied
//! together with its cursor, so a transfer resumes exactly where it has stopped, and two senders
//! cannot interleave. The two clusters identify a snapshot by its random *token*.
//!
//! An inode that loses its name, but may get another one later in the stream, is *parked* under a
//! temporary name in the top directory. *Unparking* drops these names after the last page. A
//! *promotion* turns the target into an ordinary, writable subvolume.
//!
//! A *rewind* discards a partial transfer or divergent writes. It takes a snapshot of the working
//! tree, and applies the stream that leads from this snapshot back to an older one, which costs
//! O(changes). The leader drives rewinds and unparking in bounded steps.

use std::collections::BTreeSet;

use dfs_proto::v1::{self, change_mirror_request::SetTarget, mirror_transfer::Goal};
use dfs_types::{
    ChunkId, ChunkRef, InodeId, SessionId, SnapshotId, credential::Role, name, retention,
    subvolume::Usage,
};

use super::{
    stream_writer::{ExcessLoss, StreamWriter},
    subvolume_change, suspension,
};
use crate::{
    command::{
        ApplyResult, CommandReply, EXPIRY_FAILOVER_VERSION, MIRROR_ISOLATION_VERSION,
        RESCUE_VERSION,
    },
    components::optional_snapshot,
    core_state::CoreState,
    error::{ApplyError, MirrorError},
    query::{
        access::{AccessChecker, ReachCache},
        dentry, inode, path,
        stream::{StreamLimits, StreamReader},
        subvolume,
    },
    records::{ChunkUsage, LinkState, NewSnapshot, SnapshotOrigin, SnapshotRecord, Subvolume},
    update::inode_update::InodeUpdate,
};

/// Maximum number of received snapshots that a target retains.
const KEEP_MAX: u32 = 4096;
/// Maximum length of a cursor in bytes. It contains at most two names.
const CURSOR_BYTES_MAX: usize = 2048;
/// Maximum length of the name of a received snapshot, which leaves room for a suffix.
const NAME_BYTES_MAX: usize = 200;

/// The most by which the recorded time of a received snapshot may precede its arrival. The
/// retention keeps one snapshot for each of the last hours, days and weeks that have any. After a
/// long outage, a hostile source could otherwise send backdated snapshots for all periods of the
/// outage, and so displace the older snapshots at once.
const BACKDATING_MAX_NS: i64 = 60_000_000_000;

/// Makes a subvolume a target, or changes its retention.
pub(super) fn create(
    state: &mut CoreState,
    now_ns: i64,
    subvolume: &Subvolume,
    settings: &SetTarget,
) -> Result<(), ApplyError> {
    let root = subvolume.root;
    let refuse = |state: &CoreState, source| Err(mirror_error(state, root, source));
    let periodic = settings.periodic.unwrap_or_default();
    let periods = periodic.hourly.max(periodic.daily).max(periodic.weekly);
    if !(1..=KEEP_MAX).contains(&settings.keep) || periods > KEEP_MAX {
        return refuse(state, MirrorError::InvalidRetention { limit: KEEP_MAX });
    }
    if let Some(mut target) = state.mirrors_mut().take_target(root) {
        target.keep = settings.keep;
        target.periodic = settings.periodic.or(target.periodic);
        state.mirrors_mut().put_target(root, target);
        return Ok(());
    }
    let suspended = match suspension::plan(state, subvolume) {
        Ok(suspended) => suspended,
        Err(source) => return refuse(state, source),
    };
    let mut published = 0;
    if !settings.divergent_name.is_empty() {
        if settings.divergent_token == 0 {
            return refuse(state, MirrorError::InvalidSettings);
        }
        let new = NewSnapshot {
            name: &settings.divergent_name,
            created_ns: now_ns,
            period: None,
            token: settings.divergent_token,
            origin: SnapshotOrigin::Local,
        };
        published = subvolume_change::create_snapshot(state, now_ns, subvolume.id, &new)?.0;
        state.mirrors_mut().remove_source(root, "");
    } else if dentry::has_entries(state, root) {
        return refuse(state, MirrorError::NotEmpty);
    }
    suspension::suspend(state, &suspended);
    let target = v1::MirrorTarget {
        suspended,
        progress: Some(v1::MirrorProgress {
            created_ns: now_ns,
            ..v1::MirrorProgress::default()
        }),
        keep: settings.keep,
        periodic: settings.periodic,
        published,
        base: published,
        ..v1::MirrorTarget::default()
    };
    state.mirrors_mut().put_target(root, target);
    invalidate_view(state, root)
}

/// Applies [`v1::Receive`].
pub(crate) fn receive(
    state: &mut CoreState,
    now_ns: i64,
    session: SessionId,
    request: &v1::Receive,
) -> ApplyResult {
    let root = InodeId(request.root);
    let record = state.cluster().session(session);
    let credential = &record
        .ok_or(ApplyError::SessionExpired { session })?
        .credential;
    let checker = AccessChecker::with_cache(state, credential, ReachCache::default());
    let is_sender = credential.role == Role::Mirror && checker.subtree_root() == Some(root);
    if !is_sender && credential.role != Role::Admin {
        return Err(ApplyError::HiddenInode { ino: root });
    }
    let snapshot = request.snapshot.as_ref();
    let snapshot = snapshot.ok_or_else(|| ApplyError::stream("it names no snapshot"))?;
    TargetUpdate::run(state, now_ns, root, |update| {
        if update.target.is_promoting {
            return Err(update.error(MirrorError::NotTarget));
        }
        if update.target.is_busy() {
            return Err(update.error(MirrorError::Moved));
        }
        let is_current = update.token_of(update.target.base) == request.base_token
            && update
                .incoming()
                .is_some_and(|incoming| incoming.token == snapshot.token);
        let excess_loss = if request.allows_unlisted_files {
            ExcessLoss::LeaveUnlisted
        } else {
            ExcessLoss::Refuse
        };
        match &request.page {
            None if is_current => Ok(()),
            None => update.begin(request.base_token, snapshot),
            Some(page) if is_current => {
                update.write_received(page, &request.previous_cursor, excess_loss)
            }
            Some(_) => Err(update.error(MirrorError::Moved)),
        }
    })?;
    Ok(CommandReply::Done)
}

/// Begins a promotion, unless the subvolume is not a target.
pub(super) fn promote(state: &mut CoreState, root: InodeId) {
    if let Some(mut target) = state.mirrors_mut().take_target(root) {
        target.is_promoting = true;
        state.mirrors_mut().put_target(root, target);
    }
}

/// Runs one bounded step of a rewind, of unparking or of a promotion, if one is in progress.
pub(super) fn advance(state: &mut CoreState, now_ns: i64, root: InodeId) -> Result<(), ApplyError> {
    let Some(target) = state
        .mirrors()
        .target(root)
        .filter(|target| target.is_busy())
    else {
        return Ok(());
    };
    let is_restored = target.transfer.is_none()
        && token_of(state, target.base) == token_of(state, target.published);
    if is_restored && !target.suspended.is_empty() {
        return TargetUpdate::run(state, now_ns, root, |update| {
            suspension::resume_step(update.state, now_ns, root, &mut update.target);
            Ok(())
        });
    }
    if is_restored && !target.exempt_paths.is_empty() {
        return TargetUpdate::run(state, now_ns, root, |update| {
            suspension::exempt_step(update.state, root, &mut update.target);
            Ok(())
        });
    }
    if is_restored {
        let base = target.base;
        state.mirrors_mut().take_target(root);
        if state.cluster().header().feature_version >= EXPIRY_FAILOVER_VERSION
            && let Some(id) = inode::rooted_at(state, root).map(|promoted| promoted.id)
        {
            state.subvolumes_mut().suspend_expiry(id);
        }
        drop_unlisted(state, now_ns, base)?;
        return invalidate_view(state, root);
    }
    TargetUpdate::run(state, now_ns, root, |update| {
        match update.target.transfer.take() {
            Some(transfer) if transfer.is_complete => update.finish(transfer),
            Some(transfer) if transfer.incoming().is_none() => update.continue_rewind(transfer),
            Some(_) | None => update.begin_rewind(update.target.published),
        }
    })
}

/// A change of one target. During the change, the target's record is taken out of the state. The
/// ordinary operations then treat the subvolume like any other, and work on the working tree
/// instead of the published snapshot.
struct TargetUpdate<'a> {
    state: &'a mut CoreState,
    now_ns: i64,
    /// The record of the subvolume before the change.
    subvolume: Subvolume,
    target: v1::MirrorTarget,
}

impl TargetUpdate<'_> {
    /// Runs `change`, and undoes everything if it fails.
    fn run(
        state: &mut CoreState,
        now_ns: i64,
        root: InodeId,
        change: impl FnOnce(&mut TargetUpdate<'_>) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        state.atomically(|state| {
            let subvolume = inode::rooted_at(state, root).cloned();
            let Some((subvolume, target)) = subvolume.zip(state.mirrors_mut().take_target(root))
            else {
                return Err(mirror_error(state, root, MirrorError::NotTarget));
            };
            let mut update = TargetUpdate {
                state,
                now_ns,
                subvolume,
                target,
            };
            change(&mut update)?;
            update.state.mirrors_mut().put_target(root, update.target);
            Ok(())
        })
    }

    fn error(&self, source: MirrorError) -> ApplyError {
        mirror_error(self.state, self.subvolume.root, source)
    }

    fn token_of(&self, snapshot: u32) -> u64 {
        token_of(self.state, snapshot)
    }

    fn incoming(&self) -> Option<&v1::IncomingSnapshot> {
        self.target.transfer.as_ref()?.incoming()
    }

    fn writer<'w>(&'w mut self, transfer: &'w mut v1::MirrorTransfer) -> StreamWriter<'w> {
        let base = optional_snapshot(self.target.base);
        StreamWriter::new(
            self.state,
            self.now_ns,
            &self.subvolume,
            base,
            transfer,
            &mut self.target.incomplete_files,
        )
    }

    fn begin_transfer(&mut self, goal: Goal) {
        let has_credit = self.state.cluster().header().feature_version >= RESCUE_VERSION;
        let base = if has_credit {
            self.subvolume.usage
        } else {
            Usage::default()
        };
        self.target.transfer = Some(v1::MirrorTransfer {
            goal: Some(goal),
            base_bytes: base.bytes,
            base_inodes: base.inodes,
            started_ns: self.now_ns,
            ..v1::MirrorTransfer::default()
        });
    }

    /// Begins to receive `snapshot`. If the working tree is not at the base that the sender names,
    /// begins to rewind to that base instead.
    fn begin(
        &mut self,
        base_token: u64,
        snapshot: &v1::IncomingSnapshot,
    ) -> Result<(), ApplyError> {
        let name = snapshot.name.as_bytes();
        if snapshot.token == 0 || name.len() > NAME_BYTES_MAX || name::check(name).is_err() {
            return Err(ApplyError::stream(
                "its snapshot has an invalid name or token",
            ));
        }
        if self.token_of(self.target.published) == snapshot.token {
            return Err(self.error(MirrorError::Moved));
        }
        if self.target.transfer.is_none() && self.token_of(self.target.base) == base_token {
            self.target.progress.get_or_insert_default().interval_s = snapshot.interval_s;
            // Remember the last snapshot without lost data, so that the retention keeps it. If the
            // source has lost data, this transfer may replace bytes that only the target still has.
            if self.target.incomplete_files.is_empty()
                && self.state.cluster().header().feature_version >= RESCUE_VERSION
            {
                self.target.last_complete = self.target.published;
            }
            self.begin_transfer(Goal::Receive(snapshot.clone()));
            return Ok(());
        }
        let base = start_points(self.state, &self.subvolume, &self.target)
            .find(|start| start.token == base_token);
        match base {
            Some(base) => self.begin_rewind(base.id.0),
            None if base_token == 0 && last_received(self.state, &self.target).is_none() => {
                self.begin_rewind(0)
            }
            None => Err(self.error(MirrorError::NoCommonSnapshot)),
        }
    }

    fn write_received(
        &mut self,
        page: &v1::StreamPage,
        previous_cursor: &[u8],
        excess_loss: ExcessLoss,
    ) -> Result<(), ApplyError> {
        let transfer = self.target.transfer.take();
        let mut transfer = transfer
            .filter(|transfer| transfer.cursor == previous_cursor)
            .ok_or_else(|| self.error(MirrorError::Moved))?;
        if page.cursor.len() > CURSOR_BYTES_MAX {
            return Err(ApplyError::stream("its cursor is too long"));
        }
        let chunks = page.chunks.iter().map(ChunkRef::try_from);
        let chunks: Vec<_> = chunks.collect::<Result<_, _>>()?;
        let before = self.state.savepoint();
        self.writer(&mut transfer)
            .write(page, &chunks, excess_loss)?;
        if transfer.is_complete && transfer.parked == 0 {
            self.check_result(&transfer)?;
        }
        let credit = base_usage(&transfer);
        self.target.transfer = Some(transfer);

        let old = &self.subvolume;
        let new = self.state.subvolumes().get(old.id).unwrap_or(old);
        subvolume::check_raised_quota(&before, old.id, growth(old.usage, new.usage), credit)?;
        let metadata_bytes = new.metadata_bytes.saturating_sub(old.metadata_bytes);
        subvolume::check_metadata_limit(&before, old.id, metadata_bytes)
    }

    /// Checks that the working tree fits into the quota, or has not grown in `transfer`.
    fn check_result(&self, transfer: &v1::MirrorTransfer) -> Result<(), ApplyError> {
        if self.state.cluster().header().feature_version < RESCUE_VERSION {
            return Ok(());
        }
        let id = self.subvolume.id;
        let usage = self.state.subvolumes().get(id).map(|current| current.usage);
        let growth = growth(base_usage(transfer), usage.unwrap_or_default());
        // The usage includes the growth already, so raise the limits by the growth to avoid
        // counting it twice.
        subvolume::check_raised_quota(self.state, id, growth, growth)
    }

    fn begin_rewind(&mut self, snapshot: u32) -> Result<(), ApplyError> {
        self.replace_base(0)?;
        self.begin_transfer(Goal::RewindTo(snapshot));
        Ok(())
    }

    fn continue_rewind(&mut self, mut transfer: v1::MirrorTransfer) -> Result<(), ApplyError> {
        let base = optional_snapshot(self.target.base);
        let goal = match transfer.goal {
            Some(Goal::RewindTo(snapshot)) => optional_snapshot(snapshot),
            Some(Goal::Receive(_)) | None => None,
        };
        let limits = StreamLimits {
            records: self.state.limits().step,
            data_bytes: u64::MAX,
        };
        let reader = StreamReader::new(self.state, &self.subvolume, base, goal, limits);
        let page = reader.read(&transfer.cursor)?;
        let feature_version = self.state.cluster().header().feature_version;
        let excess_loss = if feature_version >= MIRROR_ISOLATION_VERSION {
            ExcessLoss::LeaveUnlisted
        } else {
            ExcessLoss::Refuse
        };
        self.writer(&mut transfer)
            .write(&page.message, &page.chunks, excess_loss)?;
        self.target.transfer = Some(transfer);
        Ok(())
    }

    /// Drops parked names, and ends the transfer after the last one.
    fn finish(&mut self, mut transfer: v1::MirrorTransfer) -> Result<(), ApplyError> {
        if !self.writer(&mut transfer).unpark()? {
            self.target.transfer = Some(transfer);
            return Ok(());
        }
        // Only now is the size of the snapshot known. If it is too large, the transfer waits for
        // its last page again, so that the sender gets the error until there is room.
        if transfer.incoming().is_some() && self.check_result(&transfer).is_err() {
            transfer.is_complete = false;
            transfer.parked = 0;
            self.target.transfer = Some(transfer);
            return Ok(());
        }
        match transfer.goal {
            Some(Goal::Receive(snapshot)) => {
                if let Some(exemptions) = transfer.exemptions {
                    self.target.exempt_paths = exemptions.paths;
                }
                self.publish(snapshot)
            }
            // The rewound tree has the same content as the snapshot, but may have other inode
            // numbers. The base is therefore a new snapshot of the working tree, with the same
            // token.
            Some(Goal::RewindTo(snapshot @ 1..)) => self.replace_base(self.token_of(snapshot)),
            Some(Goal::RewindTo(0)) | None => {
                let base = std::mem::take(&mut self.target.base);
                drop_unlisted(self.state, self.now_ns, base)
            }
        }
    }

    /// Makes a snapshot of the working tree the base, without showing it to users.
    fn replace_base(&mut self, token: u64) -> Result<(), ApplyError> {
        drop_unlisted(self.state, self.now_ns, self.target.base)?;
        self.target.base = self.take_snapshot("", self.now_ns, token)?;
        Ok(())
    }

    fn take_snapshot(
        &mut self,
        name: &str,
        created_ns: i64,
        token: u64,
    ) -> Result<u32, ApplyError> {
        let new = NewSnapshot {
            name,
            created_ns,
            period: None,
            token,
            origin: SnapshotOrigin::Received,
        };
        Ok(subvolume_change::add_snapshot(self.state, self.now_ns, self.subvolume.id, &new)?.0)
    }

    fn publish(&mut self, snapshot: v1::IncomingSnapshot) -> Result<(), ApplyError> {
        drop_unlisted(self.state, self.now_ns, self.target.base)?;
        if self.target.has_unlisted_files() && self.is_all_loss_listed() {
            self.target
                .incomplete_files
                .remove(&v1::MirrorTarget::UNLISTED_FILES_KEY);
        }
        if self.target.incomplete_files.is_empty() {
            self.target.last_complete = 0;
        }
        self.expire_snapshots()?;
        let subvolumes = self.state.subvolumes();
        let mut name = snapshot.name;
        if subvolumes
            .snapshot_named(self.subvolume.id, name.as_bytes())
            .is_some()
        {
            name = format!("{name}-{:x}", self.now_ns);
        }
        let taken_ns = snapshot.taken_ns.clamp(1, self.now_ns.max(1));
        let mut created_ns = taken_ns;
        if self.state.cluster().header().feature_version >= RESCUE_VERSION {
            created_ns = taken_ns.max(self.now_ns.saturating_sub(BACKDATING_MAX_NS));
        }
        self.target.published = self.take_snapshot(&name, created_ns, snapshot.token)?;
        self.target.base = self.target.published;
        self.target.progress.get_or_insert_default().complete_ns = taken_ns;
        invalidate_view(self.state, self.subvolume.root)
    }

    /// Whether the `incomplete_files` of this cluster's targets account for every lost extent in a
    /// file with a name. A lost extent is a range that the source could not read.
    ///
    /// If too many files have lost extents, a target only notes that there are further, *unlisted*
    /// files, and does not notice when one of them is repaired or removed. But all lost extents
    /// refer to the placeholder chunk `ChunkId::LOST`, whose reference count shows whether any
    /// unlisted extent is left. That count covers the whole cluster, so unlisted loss in another
    /// directory keeps this target marked as incomplete too.
    fn is_all_loss_listed(&self) -> bool {
        let lost = self.state.chunk(ChunkId::LOST);
        let existing = lost.map_or(0, |chunk| chunk.refs_from(LinkState::Linked));
        let others = self.state.mirrors().targets().map(|(_, target)| target);
        let listed: u64 = others
            .chain([&self.target])
            .flat_map(|target| target.listed_files())
            .map(|(_, extents)| u64::from(extents))
            .sum();
        u64::from(existing) <= listed
    }

    /// Deletes the snapshots of mirrors that are beyond the retention, to make room for one more.
    ///
    /// The source may be hostile, and chooses how many snapshots it sends. For each hour, day or
    /// week of the retention, the target therefore keeps the snapshot that has arrived first, so
    /// that no later snapshot can take its place. The time of a snapshot is close to its arrival
    /// (see `BACKDATING_MAX_NS`), so the source cannot make periods pass any faster.
    fn expire_snapshots(&mut self) -> Result<(), ApplyError> {
        let held =
            subvolume_change::held_snapshots(self.state, self.subvolume.id, self.subvolume.root);
        let snapshots = self.state.subvolumes().snapshots(self.subvolume.id);
        let (ids, times_ns): (Vec<SnapshotId>, Vec<i64>) = snapshots
            .filter(|snapshot| {
                snapshot.origin != SnapshotOrigin::Local && !held.contains(&snapshot.id)
            })
            .map(|snapshot| (snapshot.id, snapshot.created_ns))
            .unzip();
        let latest = self.target.keep - 1;
        let mut kept = BTreeSet::new();
        if self.state.cluster().header().feature_version >= RESCUE_VERSION {
            kept = retention::representatives(&times_ns, latest, self.target.periodic_or_default());
        }
        let older = ids.into_iter().enumerate().rev().skip(latest as usize);
        let expired = older.filter_map(|(position, id)| (!kept.contains(&position)).then_some(id));
        for id in expired.filter(|id| id.0 != self.target.last_complete) {
            subvolume_change::delete_snapshot(self.state, self.now_ns, id)?;
        }
        Ok(())
    }
}

fn base_usage(transfer: &v1::MirrorTransfer) -> Usage {
    Usage {
        bytes: transfer.base_bytes,
        inodes: transfer.base_inodes,
    }
}

fn growth(old: Usage, new: Usage) -> Usage {
    Usage {
        bytes: new.bytes.saturating_sub(old.bytes),
        inodes: new.inodes.saturating_sub(old.inodes),
    }
}

/// The snapshots from which a stream to `target` may start, oldest first. Once the target has
/// received a snapshot, only the last received snapshot qualifies, so that an outdated or unrelated
/// source cannot replace the data by mistake.
pub(crate) fn start_points<'a>(
    state: &'a CoreState,
    subvolume: &Subvolume,
    target: &v1::MirrorTarget,
) -> impl Iterator<Item = &'a SnapshotRecord> + use<'a> {
    let last = last_received(state, target);
    // A promotion forgets which files are incomplete. If the directory may still have some when it
    // becomes a target again, only a full transfer gives them their data.
    let lost = state.chunk(ChunkId::LOST);
    let may_hide_loss = last.is_none()
        && target.incomplete_files.is_empty()
        && lost.is_some_and(|chunk| chunk.usage() == ChunkUsage::Linked);
    let snapshots = state.subvolumes().snapshots(subvolume.id);
    snapshots
        .filter(move |_| !may_hide_loss)
        .filter(move |snapshot| {
            snapshot.is_listed() && snapshot.token != 0 && last.is_none_or(|id| id == snapshot.id)
        })
}

fn last_received(state: &CoreState, target: &v1::MirrorTarget) -> Option<SnapshotId> {
    let published = state.subvolumes().snapshot(SnapshotId(target.published))?;
    (published.origin == SnapshotOrigin::Received).then_some(published.id)
}

fn token_of(state: &CoreState, snapshot: u32) -> u64 {
    let snapshot = state.subvolumes().snapshot(SnapshotId(snapshot));
    snapshot.map_or(0, |snapshot| snapshot.token)
}

/// Deletes a former base, unless users can see it.
fn drop_unlisted(state: &mut CoreState, now_ns: i64, snapshot: u32) -> Result<(), ApplyError> {
    match state.subvolumes().snapshot(SnapshotId(snapshot)) {
        Some(snapshot) if !snapshot.is_listed() => {
            subvolume_change::delete_snapshot(state, now_ns, snapshot.id)
        }
        Some(_) | None => Ok(()),
    }
}

/// Invalidates the top directory in the caches of clients, because it now shows another snapshot,
/// or the working tree.
fn invalidate_view(state: &mut CoreState, root: InodeId) -> Result<(), ApplyError> {
    let mut dir = InodeUpdate::load(state, root)?;
    dir.touch(state);
    dir.store(state);
    state.invalidate_directory(root);
    Ok(())
}

pub(super) fn mirror_error(state: &CoreState, root: InodeId, source: MirrorError) -> ApplyError {
    let path = path::display(state, root);
    ApplyError::Mirror { path, source }
}
