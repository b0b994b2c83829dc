//! Safe mode: files cannot be changed and nothing is deleted. Reads, sessions, repair and the
//! administration of nodes and credentials continue. So do the commands that rescue data:
//! snapshots, backups, and restores from the trash. One session of an administrator may also be
//! admitted to restore a snapshot or a backup.
//!
//! An administrator enters safe mode to stop damage, such as a mistaken mass deletion. The leader
//! enters it after a *timeline conflict*: storage nodes have seen a part of the Raft log that the
//! leader lacks, so the leader has been started from outdated metadata.

use dfs_proto::v1::{
    self, SafeModeState, change_mirror_request::Change as MirrorChange,
    log_subvolume::Change as SubvolumeChange, mutate_request::Op,
};
use dfs_types::{SessionId, SnapshotId, SubvolumeId, credential::Role};

use super::restore;
use crate::{
    command::Command, core_state::CoreState, error::ApplyError, query::inode, records::RestoreInfo,
};

/// Applies [`Command::EnterSafeMode`].
pub(crate) fn enter(state: &mut CoreState, now_ns: i64, reason: &str) {
    if state.cluster().header().safe_mode.is_none() {
        state.cluster_mut().enter_safe_mode(SafeModeState {
            since_ns: now_ns,
            reason: reason.to_owned(),
            timeline_conflict: false,
            rescue_session: 0,
        });
        pause_mirrors(state);
    }
}

/// Applies [`Command::ReportTimelineConflict`].
pub(crate) fn report_conflict(state: &mut CoreState, now_ns: i64, evidence: &str) {
    if !has_conflict(state) {
        state.cluster_mut().enter_safe_mode(SafeModeState {
            since_ns: now_ns,
            reason: evidence.to_owned(),
            timeline_conflict: true,
            rescue_session: 0,
        });
        pause_mirrors(state);
    }
}

/// Pauses all mirrors from this cluster, once `RESCUE_VERSION` is active. Otherwise they would send
/// the damage to the other site within seconds after safe mode ends.
fn pause_mirrors(state: &mut CoreState) {
    if !state.cluster().allows_rescue() {
        return;
    }
    let roots: Vec<_> = state.mirrors().roots().collect();
    for root in roots {
        if let Some(mut source) = state.mirrors().source(root, "").cloned() {
            source.is_paused = true;
            state.mirrors_mut().put_source(root, "", source);
        }
    }
}

/// Applies [`Command::BeginRescue`].
pub(crate) fn begin_rescue(state: &mut CoreState, session: SessionId) -> Result<(), ApplyError> {
    // After a timeline conflict, this metadata is outdated. The restored files would be lost when
    // the administrator brings the current metadata back.
    if has_conflict(state) {
        return Err(ApplyError::TimelineConflict);
    }
    state.cluster_mut().set_rescue_session(session);
    Ok(())
}

/// Applies [`Command::LeaveSafeMode`].
pub(crate) fn leave(state: &mut CoreState, now_ns: i64) -> Result<(), ApplyError> {
    if has_conflict(state) {
        return Err(ApplyError::TimelineConflict);
    }
    state.cluster_mut().leave_safe_mode(now_ns);
    Ok(())
}

/// Applies [`Command::AcceptTimeline`].
pub(crate) fn accept_timeline(state: &mut CoreState, now_ns: i64, accept: &v1::LogAcceptTimeline) {
    if accept.epoch <= state.cluster().header().accepted_epoch {
        return;
    }
    let restored = RestoreInfo {
        // The state does not record when its history diverged from the lost one.
        as_of_ns: 0,
        done_ns: now_ns,
        rescued: true,
    };
    let leap = u16::try_from(accept.leap).unwrap_or(u16::MAX);
    restore::begin_timeline(state, restored, 1 + u64::from(leap));
    state.cluster_mut().set_accepted_epoch(accept.epoch);
    state.cluster_mut().leave_safe_mode(now_ns);
}

fn has_conflict(state: &CoreState) -> bool {
    let safe_mode = state.cluster().header().safe_mode.as_ref();
    safe_mode.is_some_and(|safe_mode| safe_mode.timeline_conflict)
}

/// Rejects the commands that change files or delete data, if the cluster is in safe mode.
pub(crate) fn check_command(state: &CoreState, command: &Command) -> Result<(), ApplyError> {
    match command {
        _ if state.cluster().allows_rescue() && is_rescue(command) => Ok(()),
        _ if is_part_of_restore(state, command) => Ok(()),
        Command::ReleaseInodes(_)
        | Command::Compact(_)
        | Command::SetErasurePolicy(_)
        | Command::SetClassPolicy(_)
        | Command::ExpireFiles(_)
        | Command::CreateStripe(_)
        | Command::RemoveStripes(_)
        | Command::DeleteOrphans(_)
        | Command::DropTrash(_)
        | Command::ExpireBackups(_)
        | Command::Mirror(_)
        | Command::Subvolume(_) => check_off(state),
        // This includes `Mutate`. Its operation is checked later, by `check_operation`, so that a
        // retry of an operation that was applied before safe mode still gets its cached result.
        _ => Ok(()),
    }
}

/// Whether `command` only serves to protect, compare or restore data.
fn is_rescue(command: &Command) -> bool {
    match command {
        Command::Subvolume(request) => matches!(
            request.change,
            Some(
                SubvolumeChange::Create(_)
                    | SubvolumeChange::Convert(_)
                    | SubvolumeChange::CreateSnapshot(_)
                    // A restore needs room beside the damaged files, which cannot be deleted.
                    | SubvolumeChange::SetQuota(_)
            )
        ),
        Command::Mirror(request) => match request.change {
            Some(
                MirrorChange::SetPaused(true) | MirrorChange::Claim(_) | MirrorChange::Release(_),
            ) => true,
            // A backup adds to its repository, whereas a mirror replaces what its target shows.
            Some(
                MirrorChange::SetSource(_)
                | MirrorChange::TakeSnapshot(_)
                | MirrorChange::Complete(_),
            ) => !request.repository.is_empty(),
            _ => false,
        },
        _ => false,
    }
}

/// Whether a session has been admitted to restore data, and `command` is one of the commands that
/// restore a backup into a new directory. Such a restore works like the target of a mirror. Only
/// administrators can send these commands, and the leader proposes none by itself in safe mode.
fn is_part_of_restore(state: &CoreState, command: &Command) -> bool {
    let safe_mode = state.cluster().header().safe_mode.as_ref();
    let is_restoring = |s: &&SafeModeState| {
        state
            .cluster()
            .session(SessionId(s.rescue_session))
            .is_some()
    };
    let Some(safe_mode) = safe_mode.filter(is_restoring) else {
        return false;
    };
    // Allow changes only to subvolumes whose root was created during safe mode. Whoever has done
    // the damage may be an administrator too, so older subvolumes stay protected.
    let is_new = |id: SubvolumeId| {
        let root = state
            .subvolumes()
            .get(id)
            .and_then(|found| inode::get(state, found.root));
        root.is_some_and(|root| root.btime.saturating_ns() >= safe_mode.since_ns)
    };
    match command {
        Command::Subvolume(request) => match request.change {
            Some(SubvolumeChange::DeleteSnapshot(id)) => {
                let snapshot = state.subvolumes().snapshot(SnapshotId(id));
                snapshot.is_some_and(|snapshot| is_new(snapshot.subvolume))
            }
            Some(SubvolumeChange::Remove(_)) => is_new(SubvolumeId(request.id)),
            _ => false,
        },
        Command::Mirror(request) => {
            let subvolume = state.subvolumes().get(SubvolumeId(request.subvolume));
            let target = subvolume.and_then(|subvolume| state.mirrors().target(subvolume.root));
            let progress = target.and_then(|target| target.progress);
            // A mirror target from before safe mode must keep showing the same snapshot.
            progress.is_none_or(|progress| progress.created_ns >= safe_mode.since_ns)
                && match &request.change {
                    // Without `divergent_name`, only an empty directory can become a target, so no
                    // existing data is replaced.
                    Some(MirrorChange::SetTarget(settings)) => settings.divergent_name.is_empty(),
                    Some(MirrorChange::Advance(_) | MirrorChange::Promote(_)) => true,
                    _ => false,
                }
        }
        _ => false,
    }
}

/// Rejects the operations that change files, if the cluster is in safe mode.
pub(crate) fn check_operation(
    state: &CoreState,
    session: SessionId,
    op: &Op,
) -> Result<(), ApplyError> {
    // Only administrators may restore from the trash. Whoever has done the damage could otherwise
    // use restores to plant files, or to move files out of the trash.
    let is_admin = || {
        let record = state.cluster().session(session);
        record.is_some_and(|record| record.credential.role == Role::Admin)
    };
    match op {
        _ if state.cluster().may_write(session) => Ok(()),
        Op::LeaseInodes(_) | Op::Seal(_) => Ok(()),
        // After a timeline conflict, the restored file would be lost when the administrator brings
        // the current metadata back.
        Op::Restore(_) if state.cluster().allows_rescue() && is_admin() && !has_conflict(state) => {
            Ok(())
        }
        Op::Batch(batch) if batch.changes.is_empty() => Ok(()),
        _ => check_off(state),
    }
}

fn check_off(state: &CoreState) -> Result<(), ApplyError> {
    match state.cluster().header().safe_mode {
        Some(_) => Err(ApplyError::SafeMode),
        None => Ok(()),
    }
}
