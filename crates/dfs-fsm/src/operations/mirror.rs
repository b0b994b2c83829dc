//! Applies [`Command::Mirror`](crate::Command::Mirror), and keeps the records of sources. A
//! *source* is a subvolume whose snapshots are sent to a mirror in another cluster, or to a backup
//! repository. `mirror_target` implements the receiving side.
//!
//! In each *run*, a worker process claims the source for its session, takes a snapshot, sends it
//! page by page, and records its arrival. The snapshot that is being sent is `pending`. The last
//! one that has arrived is the `base`, from which the next run sends the differences. The claim
//! only prevents duplicate work: the target accepts each page once, whoever sends it.

use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Complete, Release, SetSource, TakeSnapshot},
};
use dfs_types::{InodeId, SessionId, SnapshotId, SubvolumeId};

use super::{
    mirror_target::{self, mirror_error},
    subvolume_change,
};
use crate::{
    command::{ApplyResult, CommandReply, validation::known},
    core_state::CoreState,
    error::{ApplyError, MirrorError},
    records::{NewSnapshot, SnapshotOrigin},
};

const SECOND_NS: i64 = 1_000_000_000;
/// The longest wait before a failed run is repeated.
const RETRY_DELAY_NS: i64 = 30 * SECOND_NS;
/// The least time between two runs. The target cannot take a snapshot during a transfer, and needs
/// this pause for its scheduled snapshots.
const PAUSE_MIN_NS: i64 = SECOND_NS;
/// A recorded error is truncated to this many characters.
const ERROR_CHARS_MAX: usize = 1024;
/// Maximum number of repositories of one subvolume.
const BACKUPS_MAX: usize = 8;
/// Maximum length of the URL of a repository in bytes.
const URL_BYTES_MAX: usize = 512;

pub(crate) fn apply(
    state: &mut CoreState,
    now_ns: i64,
    command: &v1::ChangeMirrorRequest,
) -> ApplyResult {
    let id = SubvolumeId(command.subvolume);
    let subvolume = subvolume_change::converted(state, id)?.clone();
    let root = subvolume.root;
    let mut source = SourceUpdate {
        state,
        now_ns,
        subvolume: id,
        root,
        repository: &command.repository,
    };
    match known(command.change.as_ref(), "mirror change")? {
        Change::SetTarget(settings) => mirror_target::create(state, now_ns, &subvolume, settings)?,
        Change::Promote(_) => mirror_target::promote(state, root),
        Change::Advance(_) => mirror_target::advance(state, now_ns, root)?,
        Change::SetSource(settings) => source.configure(settings)?,
        Change::RemoveSource(_) => source.remove()?,
        Change::SetPaused(is_paused) => source.set_paused(*is_paused)?,
        Change::Claim(session) => source.claim(*session)?,
        Change::TakeSnapshot(request) => source.take_snapshot(request)?,
        Change::Complete(request) => source.complete(request)?,
        Change::Release(request) => source.release(request),
    }
    Ok(CommandReply::Done)
}

/// The session that transfers from `source`, if it still exists.
pub(crate) fn owner_of(state: &CoreState, source: &v1::MirrorSource) -> Option<SessionId> {
    let session = SessionId(source.owner);
    state.cluster().session(session).map(|_| session)
}

/// A change of the record of one mirror or backup.
struct SourceUpdate<'a> {
    state: &'a mut CoreState,
    now_ns: i64,
    subvolume: SubvolumeId,
    root: InodeId,
    /// The URL of the backup's repository; empty for the mirror.
    repository: &'a str,
}

impl SourceUpdate<'_> {
    fn is_backup(&self) -> bool {
        !self.repository.is_empty()
    }

    fn error(&self, source: MirrorError) -> ApplyError {
        mirror_error(self.state, self.root, source)
    }

    fn load(&self) -> Result<v1::MirrorSource, ApplyError> {
        let source = self
            .state
            .mirrors()
            .source(self.root, self.repository)
            .cloned();
        source.ok_or_else(|| self.error(MirrorError::NotSource))
    }

    fn load_claimed(&self, session: u64) -> Result<v1::MirrorSource, ApplyError> {
        let source = self.load()?;
        if source.owner != session {
            return Err(self.error(MirrorError::Claimed));
        }
        Ok(source)
    }

    fn store(&mut self, source: v1::MirrorSource) {
        self.state
            .mirrors_mut()
            .put_source(self.root, self.repository, source);
    }

    fn store_credentials(&mut self, credentials: v1::MirrorCredentials) {
        self.state
            .mirrors_mut()
            .put_credentials(self.root, self.repository, credentials);
    }

    fn create(&self) -> Result<v1::MirrorSource, ApplyError> {
        if !self.is_backup() {
            // Start from the newest snapshot that a mirror has sent or received. If this subvolume
            // was promoted from a target, or was mirrored before, the other side probably has that
            // snapshot too.
            let mut snapshots = self.state.subvolumes().snapshots(self.subvolume).rev();
            let base = snapshots
                .find(|snapshot| snapshot.origin != SnapshotOrigin::Local && snapshot.is_listed());
            return Ok(v1::MirrorSource {
                base: base.map_or(0, |snapshot| snapshot.id.0),
                ..v1::MirrorSource::default()
            });
        }
        let sources = self.state.mirrors().sources(self.root);
        if sources.filter(|(url, _)| !url.is_empty()).count() >= BACKUPS_MAX {
            return Err(self.error(MirrorError::TooManyBackups { limit: BACKUPS_MAX }));
        }
        if self.repository.len() > URL_BYTES_MAX || self.repository.contains('\0') {
            return Err(self.error(MirrorError::InvalidUrl {
                limit: URL_BYTES_MAX,
            }));
        }
        Ok(v1::MirrorSource::default())
    }

    fn configure(&mut self, settings: &SetSource) -> Result<(), ApplyError> {
        let is_valid = if self.is_backup() {
            settings.destination == self.repository
        } else {
            settings.interval_s > 0
        };
        let Some(credentials) = settings.credentials.clone().filter(|_| is_valid) else {
            return Err(self.error(MirrorError::InvalidSettings));
        };
        let mut source = self.load().or_else(|_| self.create())?;
        if source.destination != settings.destination {
            source.destination.clone_from(&settings.destination);
            source.progress = Some(v1::MirrorProgress {
                created_ns: self.now_ns,
                ..v1::MirrorProgress::default()
            });
        }
        source.progress.get_or_insert_default().interval_s = settings.interval_s;
        source.rate_limit = settings.rate_limit;
        source.keep = settings.keep;
        // A client of release 0.2.0 omits `periodic` and `verification_period_s`, and must not
        // shorten the retention.
        source.periodic = settings.periodic.or(source.periodic);
        if settings.verification_period_s != 0 {
            source.verification_period_s = settings.verification_period_s;
        }
        source.next_run_ns = self.now_ns;
        // Take the source away from a running worker, which has the old settings, and must not
        // write back the old credentials.
        source.owner = 0;
        self.store(source);
        self.store_credentials(credentials);
        Ok(())
    }

    fn remove(&mut self) -> Result<(), ApplyError> {
        let Ok(source) = self.load() else {
            return Ok(());
        };
        self.state
            .mirrors_mut()
            .remove_source(self.root, self.repository);
        if self.is_backup() {
            self.delete_sent(source.base)?;
            self.delete_sent(source.pending)?;
        }
        Ok(())
    }

    fn set_paused(&mut self, is_paused: bool) -> Result<(), ApplyError> {
        let source = self.load()?;
        self.store(v1::MirrorSource {
            is_paused,
            ..source
        });
        Ok(())
    }

    fn claim(&mut self, session: u64) -> Result<(), ApplyError> {
        let mut source = self.load()?;
        if owner_of(self.state, &source).is_some_and(|owner| owner.0 != session) {
            return Err(self.error(MirrorError::Claimed));
        }
        source.owner = session;
        self.store(source);
        Ok(())
    }

    fn take_snapshot(&mut self, request: &TakeSnapshot) -> Result<(), ApplyError> {
        let mut source = self.load_claimed(request.session)?;
        let new = NewSnapshot {
            name: &request.name,
            created_ns: self.now_ns,
            period: None,
            token: request.token,
            origin: SnapshotOrigin::Sent,
        };
        let target = self.state.mirrors().target(self.root);
        let snapshot =
            match target.filter(|target| target.transfer.is_some() && target.published != 0) {
                // This source is itself the target of another mirror, and is receiving a transfer.
                // Its live tree is incomplete, possibly for long, so send the last complete
                // snapshot instead.
                Some(target) => target.published,
                None => {
                    let snapshot = subvolume_change::create_snapshot(
                        self.state,
                        self.now_ns,
                        self.subvolume,
                        &new,
                    )?
                    .0;
                    // If this is a delayed duplicate of an earlier request, its snapshot may
                    // already have been sent, or replaced by a newer one.
                    if snapshot <= source.pending.max(source.base) {
                        return Ok(());
                    }
                    snapshot
                }
            };
        let abandoned = std::mem::replace(&mut source.pending, snapshot);
        // A mirror keeps the abandoned snapshot until a transfer completes. A sender that was
        // frozen can still make the target publish it, and the next transfer must then start from
        // it. A backup need not keep it, because a repository accepts a backup from any base that
        // it has.
        if abandoned != 0 && !self.is_backup() && !source.abandoned.contains(&abandoned) {
            source.abandoned.push(abandoned);
        }
        self.store(source);
        self.delete_sent(abandoned)
    }

    fn complete(&mut self, request: &Complete) -> Result<(), ApplyError> {
        let mut source = self.load_claimed(request.session)?;
        let pending = self.state.subvolumes().snapshot(SnapshotId(source.pending));
        let Some(pending) = pending.filter(|pending| pending.id.0 == request.snapshot) else {
            return Ok(());
        };
        source.progress.get_or_insert_default().complete_ns = pending.created_ns;
        source.sent_bytes = request.sent_bytes;
        let previous = std::mem::replace(&mut source.base, std::mem::take(&mut source.pending));
        let abandoned = std::mem::take(&mut source.abandoned);
        self.store(source);
        abandoned
            .into_iter()
            .chain([previous])
            .try_for_each(|snapshot| self.delete_sent(snapshot))
    }

    /// Deletes a snapshot if a source has taken it, and no record needs it. In safe mode the
    /// snapshot is left to an administrator, because it may be the last one from before the
    /// incident that has led to safe mode.
    fn delete_sent(&mut self, snapshot: u32) -> Result<(), ApplyError> {
        let id = SnapshotId(snapshot);
        let origin = self
            .state
            .subvolumes()
            .snapshot(id)
            .map(|snapshot| snapshot.origin);
        if origin == Some(SnapshotOrigin::Sent)
            && self.state.cluster().header().safe_mode.is_none()
            && !self.state.mirrors().held_snapshots(self.root).contains(&id)
        {
            subvolume_change::delete_snapshot(self.state, self.now_ns, id)?;
        }
        Ok(())
    }

    fn release(&mut self, request: &Release) {
        let Ok(mut source) = self.load_claimed(request.session) else {
            return;
        };
        source.owner = 0;
        source.error = request.error.chars().take(ERROR_CHARS_MAX).collect();
        if let Some(condition) = &request.condition {
            source.condition = Some(v1::BackupCondition {
                damage: condition.damage.chars().take(ERROR_CHARS_MAX).collect(),
                verified_ns: match condition.verified_ns {
                    0 => source.verified_ns(),
                    verified_ns => verified_ns,
                },
            });
        }
        let progress = source.progress.unwrap_or_default();
        let interval_ns = i64::from(progress.interval_s) * SECOND_NS;
        source.next_run_ns = if source.error.is_empty() && source.pending == 0 {
            let due_ns = progress.complete_ns.saturating_add(interval_ns);
            // If this source is itself the target of a mirror, and the incoming transfer is stuck,
            // there is no newer snapshot to send. The next run would always be due, so pause
            // longer.
            let pause_ns = match self.state.mirrors().target(self.root) {
                Some(_) => interval_ns.min(RETRY_DELAY_NS),
                None => PAUSE_MIN_NS,
            };
            due_ns.max(self.now_ns.saturating_add(pause_ns))
        } else {
            self.now_ns.saturating_add(interval_ns.min(RETRY_DELAY_NS))
        };
        self.store(source);
        if let Some(credentials) = request.credentials.clone() {
            self.store_credentials(credentials);
        }
    }
}
