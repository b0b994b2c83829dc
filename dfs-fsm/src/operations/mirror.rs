//! Applies [`Command::Mirror`](crate::Command::Mirror), and keeps the record of a mirror's source.
//!
//! A worker claims a source with its session, takes a snapshot, sends it, and records its arrival. The
//! claim only prevents duplicate work: the target accepts each page once, whoever sends it.

use dfs_common::{SessionId, SnapshotId, SubvolumeId};
use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Complete, Release, SetSource, TakeSnapshot},
};

use super::{
    mirror_target::{self, mirror_error},
    subvolume_change,
};
use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    error::{ApplyError, MirrorError},
    records::{NewSnapshot, SnapshotOrigin, Subvolume},
};

const SECOND_NS: i64 = 1_000_000_000;
/// The longest wait before a failed run is repeated.
const RETRY_DELAY_NS: i64 = 30 * SECOND_NS;
/// The least time between two runs, in which the target can take its scheduled snapshots.
const PAUSE_MIN_NS: i64 = SECOND_NS;
/// A recorded error is truncated to this many characters.
const ERROR_CHARS_MAX: usize = 1024;

pub(crate) fn apply(
    state: &mut CoreState,
    now_ns: i64,
    id: SubvolumeId,
    change: &Change,
) -> ApplyResult {
    let subvolume = subvolume_change::converted(state, id)?.clone();
    let root = subvolume.root;
    match change {
        Change::SetTarget(settings) => mirror_target::create(state, now_ns, &subvolume, settings)?,
        Change::Promote(_) => mirror_target::promote(state, root),
        Change::Advance(_) => mirror_target::advance(state, now_ns, root)?,
        Change::SetSource(settings) => set_source(state, now_ns, &subvolume, settings)?,
        Change::RemoveSource(_) => state.mirrors_mut().remove_source(root),
        Change::SetPaused(is_paused) => {
            let mut source = source_of(state, &subvolume)?;
            source.is_paused = *is_paused;
            state.mirrors_mut().put_source(root, source);
        }
        Change::Claim(session) => claim(state, &subvolume, *session)?,
        Change::TakeSnapshot(request) => take_snapshot(state, now_ns, &subvolume, request)?,
        Change::Complete(request) => complete(state, now_ns, &subvolume, request)?,
        Change::Release(request) => release(state, now_ns, &subvolume, request),
    }
    Ok(CommandReply::Done)
}

/// The session that transfers from `source`, if it still exists.
pub(crate) fn owner_of(state: &CoreState, source: &v1::MirrorSource) -> Option<SessionId> {
    let session = SessionId(source.owner);
    state.cluster().sessions().get(session).map(|_| session)
}

fn source_of(state: &CoreState, subvolume: &Subvolume) -> Result<v1::MirrorSource, ApplyError> {
    let source = state.mirrors().source(subvolume.root).cloned();
    source.ok_or_else(|| mirror_error(state, subvolume.root, MirrorError::NotSource))
}

fn claimed_source(
    state: &CoreState,
    subvolume: &Subvolume,
    session: u64,
) -> Result<v1::MirrorSource, ApplyError> {
    let source = source_of(state, subvolume)?;
    if source.owner != session {
        return Err(mirror_error(state, subvolume.root, MirrorError::Claimed));
    }
    Ok(source)
}

fn set_source(
    state: &mut CoreState,
    now_ns: i64,
    subvolume: &Subvolume,
    settings: &SetSource,
) -> Result<(), ApplyError> {
    let root = subvolume.root;
    let Some(credentials) = settings
        .credentials
        .clone()
        .filter(|_| settings.interval_s > 0)
    else {
        return Err(mirror_error(state, root, MirrorError::InvalidSettings));
    };
    let mut source = state.mirrors().source(root).cloned().unwrap_or_else(|| {
        // After a promotion or an earlier mirror, the target probably has this snapshot.
        let mut snapshots = state.subvolumes().snapshots(subvolume.id).rev();
        let base = snapshots
            .find(|snapshot| snapshot.origin != SnapshotOrigin::Local && snapshot.is_listed());
        v1::MirrorSource {
            base: base.map_or(0, |snapshot| snapshot.id.0),
            ..v1::MirrorSource::default()
        }
    });
    if source.destination != settings.destination {
        source.destination.clone_from(&settings.destination);
        source.progress = Some(v1::MirrorProgress {
            created_ns: now_ns,
            ..v1::MirrorProgress::default()
        });
    }
    source.progress.get_or_insert_default().interval_s = settings.interval_s;
    source.rate_limit = settings.rate_limit;
    source.next_run_ns = now_ns;
    // A running transfer has the old settings, and must not write back the old credentials.
    source.owner = 0;
    state.mirrors_mut().put_source(root, source);
    state.mirrors_mut().put_credentials(root, credentials);
    Ok(())
}

fn claim(state: &mut CoreState, subvolume: &Subvolume, session: u64) -> Result<(), ApplyError> {
    let mut source = source_of(state, subvolume)?;
    if owner_of(state, &source).is_some_and(|owner| owner.0 != session) {
        return Err(mirror_error(state, subvolume.root, MirrorError::Claimed));
    }
    source.owner = session;
    state.mirrors_mut().put_source(subvolume.root, source);
    Ok(())
}

fn take_snapshot(
    state: &mut CoreState,
    now_ns: i64,
    subvolume: &Subvolume,
    request: &TakeSnapshot,
) -> Result<(), ApplyError> {
    let mut source = claimed_source(state, subvolume, request.session)?;
    let new = NewSnapshot {
        name: &request.name,
        created_ns: now_ns,
        period: None,
        token: request.token,
        origin: SnapshotOrigin::Sent,
    };
    let snapshot = subvolume_change::create_snapshot(state, now_ns, subvolume.id, &new)?.0;
    // A delayed duplicate may find its snapshot replaced or complete.
    if snapshot <= source.pending.max(source.base) {
        return Ok(());
    }
    let abandoned = std::mem::replace(&mut source.pending, snapshot);
    state.mirrors_mut().put_source(subvolume.root, source);
    delete_sent(state, now_ns, subvolume, abandoned)
}

fn complete(
    state: &mut CoreState,
    now_ns: i64,
    subvolume: &Subvolume,
    request: &Complete,
) -> Result<(), ApplyError> {
    let mut source = claimed_source(state, subvolume, request.session)?;
    let pending = state.subvolumes().snapshot(SnapshotId(source.pending));
    let Some(pending) = pending.filter(|pending| pending.id.0 == request.snapshot) else {
        return Ok(());
    };
    source.progress.get_or_insert_default().complete_ns = pending.created_ns;
    source.sent_bytes = request.sent_bytes;
    let previous = std::mem::replace(&mut source.base, std::mem::take(&mut source.pending));
    state.mirrors_mut().put_source(subvolume.root, source);
    delete_sent(state, now_ns, subvolume, previous)
}

/// Deletes a snapshot if a source has taken it, and no mirror needs it.
fn delete_sent(
    state: &mut CoreState,
    now_ns: i64,
    subvolume: &Subvolume,
    snapshot: u32,
) -> Result<(), ApplyError> {
    let id = SnapshotId(snapshot);
    let origin = state
        .subvolumes()
        .snapshot(id)
        .map(|snapshot| snapshot.origin);
    if origin == Some(SnapshotOrigin::Sent)
        && !state.mirrors().held_snapshots(subvolume.root).contains(&id)
    {
        subvolume_change::delete_snapshot(state, now_ns, id)?;
    }
    Ok(())
}

fn release(state: &mut CoreState, now_ns: i64, subvolume: &Subvolume, request: &Release) {
    let Ok(mut source) = claimed_source(state, subvolume, request.session) else {
        return;
    };
    source.owner = 0;
    source.error = request.error.chars().take(ERROR_CHARS_MAX).collect();
    let progress = source.progress.unwrap_or_default();
    let interval_ns = i64::from(progress.interval_s) * SECOND_NS;
    source.next_run_ns = if source.error.is_empty() && source.pending == 0 {
        let due_ns = progress.complete_ns.saturating_add(interval_ns);
        due_ns.max(now_ns.saturating_add(PAUSE_MIN_NS))
    } else {
        now_ns.saturating_add(interval_ns.min(RETRY_DELAY_NS))
    };
    state.mirrors_mut().put_source(subvolume.root, source);
    if let Some(credentials) = request.credentials.clone() {
        state
            .mirrors_mut()
            .put_credentials(subvolume.root, credentials);
    }
}
