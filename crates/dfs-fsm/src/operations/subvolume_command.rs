//! Applies [`Command::Subvolume`](crate::Command::Subvolume), by passing each kind of change to the
//! module that makes it.

use dfs_proto::{
    convert::subvolume::snapshot_period,
    v1::{self, log_subvolume::Change},
};
use dfs_types::{InodeId, SnapshotId, SubvolumeId};

use super::{conversion, lifecycle_rule, reclaim, subvolume_change};
use crate::{
    command::{ApplyResult, CommandReply, validation::known},
    core_state::CoreState,
    error::{ApplyError, MirrorError},
    query::path,
    records::{NewSnapshot, SnapshotOrigin, Subvolume},
};

pub(crate) fn apply(state: &mut CoreState, now_ns: i64, command: &v1::LogSubvolume) -> ApplyResult {
    let id = SubvolumeId(command.id);
    match *known(command.change.as_ref(), "subvolume change")? {
        Change::Create(root) => {
            let id = subvolume_change::create(state, now_ns, InodeId(root))?;
            return Ok(CommandReply::Subvolume { id });
        }
        Change::Convert(_) => {
            if subvolume_change::existing(state, id)?.is_converting() {
                conversion::step(state, id)?;
            }
        }
        Change::Remove(_) => {
            if let Some(subvolume) = state.subvolumes().get(id)
                && state.subvolumes().has_snapshots(id)
            {
                let path = path::display(state, subvolume.root);
                return Err(ApplyError::SubvolumeHasSnapshots { path });
            }
            if let Some(Subvolume { root, .. }) = state.subvolumes().get(id)
                && state.mirrors().contains(*root)
            {
                let path = path::display(state, *root);
                let source = MirrorError::InUse;
                return Err(ApplyError::Mirror { path, source });
            }
            // The parent takes over the files, so it must take over the suspension of their expiry
            // too. Otherwise they would expire without an administrator's confirmation. This
            // happens when a part of a backup is restored, which goes through a temporary
            // subvolume. Before feature version 4, no expiry is ever suspended.
            if state.subvolumes().is_expiry_suspended(id) {
                let parent = subvolume_change::existing(state, id)?.parent;
                state.subvolumes_mut().suspend_own_expiry(parent);
            }
            subvolume_change::remove(state, id);
        }
        Change::SetQuota(quota) => {
            subvolume_change::converted(state, id)?;
            state.subvolumes_mut().set_quota(id, quota.into());
        }
        Change::SetPolicy(ref policy) => subvolume_change::replace_policy(state, id, policy)?,
        Change::SetPolicyAndResumeExpiry(ref policy) => {
            subvolume_change::replace_policy(state, id, policy)?;
            state.subvolumes_mut().resume_expiry(id);
        }
        Change::SetSchedule(schedule) => {
            subvolume_change::converted(state, id)?;
            state.subvolumes_mut().set_schedule(id, schedule.into());
        }
        Change::CreateSnapshot(ref snapshot) => {
            let new = NewSnapshot {
                name: &snapshot.name,
                created_ns: now_ns,
                period: snapshot_period(snapshot.period)?,
                token: snapshot.token,
                origin: SnapshotOrigin::Local,
            };
            let id = subvolume_change::create_snapshot(state, now_ns, id, &new)?;
            return Ok(CommandReply::Snapshot { id });
        }
        Change::DeleteSnapshot(snapshot) => {
            subvolume_change::delete_snapshot(state, now_ns, SnapshotId(snapshot))?
        }
        Change::Reclaim(_) => reclaim::step(state)?,
        Change::CreateForRule(ref directory) => lifecycle_rule::create(state, now_ns, directory)?,
        Change::SetRule(after_s) => lifecycle_rule::set(state, id, after_s)?,
    }
    Ok(CommandReply::Done)
}
