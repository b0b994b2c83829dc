//! Keeps the nested subvolumes of a directory while it is the target of a mirror, as in a failback.
//!
//! The stream moves and links files without regard to subvolumes, so a target cannot contain any. They are
//! removed when the directory becomes a target, and the record of the target keeps their settings. A
//! promotion creates them again before anybody can write, so that no quota lapses.

use dfs_proto::v1;
use dfs_types::InodeId;
use prost::bytes::Bytes;

use super::{conversion, subvolume_change};
use crate::{
    command::RESCUE_VERSION,
    core_state::CoreState,
    error::{ApplyError, MirrorError},
    query::{dentry, inode, path, replication, subvolume::trash_retention_of},
    records::{EventKind, Subvolume},
};

/// Maximum number of suspended subvolumes. Every page of a transfer rewrites their record.
const SUSPENDED_MAX: usize = 1024;

/// Describes the subvolumes within `outer`, outermost first.
///
/// # Errors
/// One of them cannot be removed without a loss.
pub(super) fn plan(
    state: &CoreState,
    outer: &Subvolume,
) -> Result<Vec<v1::SuspendedSubvolume>, MirrorError> {
    let subvolumes = state.subvolumes();
    let is_active = state.cluster().header().feature_version >= RESCUE_VERSION;
    let mut suspended = Vec::new();
    for nested in subvolumes.iter() {
        if nested.id == outer.id || !subvolumes.is_within(nested.id, outer.id) {
            continue;
        }
        if !is_active
            || suspended.len() == SUSPENDED_MAX
            || subvolumes.has_snapshots(nested.id)
            || state.mirrors().contains(nested.root)
            // Its data has only the protection of the target meanwhile.
            || replication::factor_of(state, nested.id) > replication::factor_of(state, outer.id)
            || trash_retention_of(state, nested.id) > trash_retention_of(state, outer.id)
        {
            let nested = path::display(state, nested.root);
            return Err(MirrorError::NestedSubvolume { nested });
        }
        let ancestry = path::ancestry(state, nested.root).take_while(|(ino, _)| *ino != outer.root);
        let names = ancestry.filter_map(|(_, dir)| Some(Bytes::copy_from_slice(&dir.name?.name)));
        let mut names: Vec<_> = names.collect();
        names.reverse();
        suspended.push(v1::SuspendedSubvolume {
            root: nested.root.0,
            path: names,
            quota: Some(nested.quota.into()),
            policy: Some(nested.policy.into()),
            schedule: Some(nested.schedule.into()),
        });
    }
    suspended.sort_by_key(|nested| nested.path.len());
    Ok(suspended)
}

/// Removes the subvolumes that [`plan`] has returned.
pub(super) fn suspend(state: &mut CoreState, suspended: &[v1::SuspendedSubvolume]) {
    for nested in suspended.iter().rev() {
        if let Some(id) = inode::rooted_at(state, InodeId(nested.root)).map(|found| found.id) {
            subvolume_change::remove(state, id);
        }
    }
}

/// Runs one step of the creation of the first of `suspended`, and drops it once that has ended. The record
/// of the target at `root` must have been taken out of `state`.
///
/// A subvolume that cannot be created must not block the promotion, so it only leaves an event.
pub(super) fn resume_step(
    state: &mut CoreState,
    now_ns: i64,
    root: InodeId,
    suspended: &mut Vec<v1::SuspendedSubvolume>,
) {
    let dir = directory_of(state, root, &suspended[0]);
    match dir.map(|dir| convert(state, now_ns, dir, &suspended[0]).map_err(|error| (dir, error))) {
        Some(Ok(Conversion::Running)) => return,
        // The other side has deleted the directory.
        None | Some(Ok(Conversion::Complete)) => {}
        Some(Err((dir, error))) => {
            let event = EventKind::Audit {
                caller: "the promotion of a mirror".to_owned(),
                action: format!(
                    "left {} without its subvolume: {error}",
                    path::display(state, dir)
                ),
            };
            state.cluster_mut().record_event(now_ns, event);
            if let Some(id) = inode::rooted_at(state, dir).map(|found| found.id) {
                subvolume_change::remove(state, id);
            }
        }
    }
    suspended.remove(0);
}

enum Conversion {
    Running,
    Complete,
}

fn convert(
    state: &mut CoreState,
    now_ns: i64,
    dir: InodeId,
    settings: &v1::SuspendedSubvolume,
) -> Result<Conversion, ApplyError> {
    let Some(subvolume) = inode::rooted_at(state, dir) else {
        subvolume_change::create(state, now_ns, dir)?;
        return Ok(Conversion::Running);
    };
    let id = subvolume.id;
    if subvolume.is_converting() {
        conversion::step(state, id)?;
        return Ok(Conversion::Running);
    }
    subvolume_change::set_policy(state, id, settings.policy.unwrap_or_default().try_into()?);
    let subvolumes = state.subvolumes_mut();
    subvolumes.set_quota(id, settings.quota.unwrap_or_default().into());
    subvolumes.set_schedule(id, settings.schedule.unwrap_or_default().into());
    Ok(Conversion::Complete)
}

fn directory_of(
    state: &CoreState,
    root: InodeId,
    nested: &v1::SuspendedSubvolume,
) -> Option<InodeId> {
    let original = InodeId(nested.root);
    if inode::get(state, original).is_some() && path::is_within(state, original, root) {
        return Some(original);
    }
    let mut names = nested.path.iter();
    let found = names.try_fold(root, |dir, name| dentry::get(state, dir, name));
    found.filter(|dir| !dir.is_snapshot() && inode::directory(state, *dir).is_ok())
}
