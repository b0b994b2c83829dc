//! Safe mode: files cannot be changed and nothing is deleted. Reads, sessions, repair and the
//! administration of nodes and credentials continue.

use dfs_proto::v1::{SafeModeState, mutate_request::Op};

use super::restore;
use crate::{
    command::{ApplyResult, BackupChange, Command, CommandReply, SafeModeChange},
    core_state::CoreState,
    error::ApplyError,
    records::RestoreInfo,
};

/// Applies [`Command::SafeMode`].
pub(crate) fn apply(state: &mut CoreState, now_ns: i64, change: &SafeModeChange) -> ApplyResult {
    let header = state.cluster().header();
    let is_on = header.safe_mode.is_some();
    let has_conflict = header
        .safe_mode
        .as_ref()
        .is_some_and(|safe_mode| safe_mode.timeline_conflict);
    match change {
        SafeModeChange::Enter { .. } if is_on => {}
        SafeModeChange::Enter { reason } => state.cluster_mut().enter_safe_mode(SafeModeState {
            since_ns: now_ns,
            reason: reason.clone(),
            timeline_conflict: false,
        }),
        SafeModeChange::ReportConflict { .. } if has_conflict => {}
        SafeModeChange::ReportConflict { evidence } => {
            state.cluster_mut().enter_safe_mode(SafeModeState {
                since_ns: now_ns,
                reason: evidence.clone(),
                timeline_conflict: true,
            });
        }
        SafeModeChange::Leave if has_conflict => return Err(ApplyError::TimelineConflict),
        SafeModeChange::Leave => state.cluster_mut().leave_safe_mode(now_ns),
        SafeModeChange::AcceptTimeline { epoch, .. } if *epoch <= header.accepted_epoch => {}
        SafeModeChange::AcceptTimeline { epoch, leap } => {
            let restored = RestoreInfo {
                // The state does not record when its history diverged from the lost one.
                as_of_ns: 0,
                done_ns: now_ns,
                rescued: true,
            };
            restore::begin_timeline(state, restored, 1 + u64::from(*leap));
            state.cluster_mut().set_accepted_epoch(*epoch);
            state.cluster_mut().leave_safe_mode(now_ns);
        }
    }
    Ok(CommandReply::Done)
}

/// Rejects the commands that change files or delete data, if the cluster is in safe mode.
pub(crate) fn check_command(state: &CoreState, command: &Command) -> Result<(), ApplyError> {
    match command {
        Command::ReleaseInodes { .. }
        | Command::Compact { .. }
        | Command::Erasure(_)
        | Command::DeleteOrphans { .. }
        | Command::DropTrash { .. }
        | Command::Backup(BackupChange::Expire)
        | Command::Mirror { .. }
        | Command::Subvolume(_) => check_off(state),
        // A session checks its operation only after it has looked for the result of a retry.
        _ => Ok(()),
    }
}

/// Rejects the operations that change files, if the cluster is in safe mode.
pub(crate) fn check_operation(state: &CoreState, op: &Op) -> Result<(), ApplyError> {
    match op {
        Op::LeaseInodes(_) | Op::Seal(_) => Ok(()),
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
