//! Creates and removes subvolumes and their snapshots, and sets their policies, for the commands of
//! administrators, lifecycle rules and mirrors.

use dfs_proto::v1;
use dfs_types::{
    ErrorCode, InodeId, SnapshotId, SubvolumeId, name,
    subvolume::{SNAPSHOT_DIRECTORY, SnapshotPeriod, SubvolumePolicy},
};

use super::conversion;
use crate::{
    components::optional_snapshot,
    core_state::CoreState,
    error::{ApplyError, MirrorError},
    query::{
        dentry, inode, path, replication,
        subvolume::{
            check_converted, check_writable, containing, invalidates_own_inodes, nested_below,
        },
    },
    records::{ClusterSettings, EventKind, NestedTarget, NewSnapshot, SnapshotOrigin, Subvolume},
    update::{adoption, cloned_files, inode_update::InodeUpdate},
};

/// Maximum number of subvolumes. Creating or removing one, and removing a tree, visit all of them.
const SUBVOLUMES_MAX: usize = 16_384;
/// Maximum number of subvolumes that contain one inode. Every change of the inode visits them all.
const SUBVOLUME_DEPTH_MAX: usize = 8;
/// Maximum number of snapshots in the cluster. Each snapshot occupies a *slot*, a 15-bit number
/// that is part of the inode numbers of its files. At least half of the slots stay free, so that
/// the inode numbers of a deleted snapshot are not reused soon.
const SNAPSHOTS_MAX: usize = SnapshotId::SLOTS as usize / 2;

pub(super) fn existing(state: &CoreState, id: SubvolumeId) -> Result<&Subvolume, ApplyError> {
    state
        .subvolumes()
        .get(id)
        .ok_or(ApplyError::UnknownSubvolume { id })
}

pub(super) fn converted(state: &CoreState, id: SubvolumeId) -> Result<&Subvolume, ApplyError> {
    let subvolume = existing(state, id)?;
    check_converted(state, subvolume)?;
    Ok(subvolume)
}

pub(super) fn create(
    state: &mut CoreState,
    now_ns: i64,
    root: InodeId,
) -> Result<SubvolumeId, ApplyError> {
    create_for(state, now_ns, root, None)
}

/// `rule_bucket` is the bucket whose lifecycle rule needs the subvolume; `None` for an
/// administrator.
pub(super) fn create_for(
    state: &mut CoreState,
    now_ns: i64,
    root: InodeId,
    rule_bucket: Option<InodeId>,
) -> Result<SubvolumeId, ApplyError> {
    let mut dir = InodeUpdate::load(state, root)?;
    if !dir.is_directory() {
        return Err(ApplyError::inode(ErrorCode::NotDirectory, root));
    }
    if path::is_in_removed_tree(state, root) {
        return Err(ApplyError::inode(ErrorCode::NotFound, root));
    }
    let path = path::display(state, root);
    let parent = containing(state, &dir);
    // A new subvolume is *converted*: it takes its inodes over from the enclosing subvolume in the
    // background. A subvolume and its direct parent must therefore not be converted at the same
    // time.
    match state.subvolumes().get(parent) {
        Some(subvolume) if subvolume.root == root => return Ok(parent),
        Some(subvolume) => check_converted(state, subvolume)?,
        None => {}
    }
    let children = nested_below(state, root, parent)
        .map(|child| check_converted(state, child).map(|()| child.id))
        .collect::<Result<Vec<_>, _>>()?;
    if depth_between(state, parent, &children) > SUBVOLUME_DEPTH_MAX {
        let limit = SUBVOLUME_DEPTH_MAX as u64;
        return Err(ApplyError::SubvolumesTooDeep { path, limit });
    }
    check_writable(state, &dir)?;
    if dentry::get(state, root, SNAPSHOT_DIRECTORY).is_some() {
        return Err(ApplyError::SnapshotNameInUse { path });
    }
    check_limit("subvolume", state.subvolumes().len(), SUBVOLUMES_MAX)?;

    let id = state
        .subvolumes_mut()
        .create(now_ns, root, parent, &children);
    state.subvolumes_mut().set_rule_bucket(id, rule_bucket);
    adoption::adopt(state, &mut dir, id);
    dir.touch(state);
    dir.store(state);
    state.invalidate_entry(root, SNAPSHOT_DIRECTORY);
    // If a hard link to the outside blocks this first step of the conversion, the subvolume stays
    // in the converting state, and the next `Convert` command reports the error.
    conversion::advance(state, id);
    Ok(id)
}

/// The greatest depth that results from a new subvolume between `parent` and `children`, which are
/// sorted.
fn depth_between(state: &CoreState, parent: SubvolumeId, children: &[SubvolumeId]) -> usize {
    let subvolumes = state.subvolumes();
    let enclosed = subvolumes
        .iter()
        .map(|subvolume| subvolume.id)
        .filter(|id| {
            let mut lineage = subvolumes.lineage(*id);
            lineage.any(|outer| children.binary_search(&outer.id).is_ok())
        });
    let depths = enclosed
        .chain([parent])
        .map(|id| subvolumes.lineage(id).count() + 1);
    depths.fold(0, usize::max)
}

fn check_limit(kind: &str, count: usize, limit: usize) -> Result<(), ApplyError> {
    if count >= limit {
        return Err(ApplyError::SubvolumeLimit {
            kind: kind.to_owned(),
            limit: limit as u64,
        });
    }
    Ok(())
}

/// Removes a subvolume without snapshots, if it exists. Its inodes and chunks keep the id, which
/// from now on stands for the enclosing subvolume, or for none.
pub(super) fn remove(state: &mut CoreState, id: SubvolumeId) {
    let Some(root) = state.subvolumes().get(id).map(|subvolume| subvolume.root) else {
        return;
    };
    set_policy(state, id, SubvolumePolicy::default());
    conversion::cancel(state, id);
    if invalidates_own_inodes(state, id) {
        state.invalidate_subvolume(id);
    } else {
        state.subvolumes_mut().advance_policy_generation();
    }
    state.subvolumes_mut().remove(id);
    state.invalidate_entry(root, SNAPSHOT_DIRECTORY);
}

pub(super) fn replace_policy(
    state: &mut CoreState,
    id: SubvolumeId,
    policy: &v1::SubvolumePolicy,
) -> Result<(), ApplyError> {
    let policy = policy.clone().try_into()?;
    converted(state, id)?;
    check_policy(&policy)?;
    set_policy(state, id, policy);
    Ok(())
}

fn check_policy(policy: &SubvolumePolicy) -> Result<(), ApplyError> {
    if let Some(replicas) = policy.replicas
        && !(1..=ClusterSettings::REPLICATION_MAX).contains(&replicas)
    {
        return Err(ApplyError::InvalidReplicaPolicy { replicas });
    }
    if policy.trash_retention_ns.is_some_and(i64::is_negative) {
        return Err(ApplyError::NegativeTrashRetention);
    }
    Ok(())
}

pub(super) fn set_policy(state: &mut CoreState, id: SubvolumeId, policy: SubvolumePolicy) {
    let replication = replication::factor_of(state, id);
    let write_quorum = replication::write_quorum_in(state, id);
    let before = state.subvolumes().get(id).map(|subvolume| subvolume.policy);
    if before.is_some_and(|old| old.erasure != policy.erasure || old.classes != policy.classes) {
        state.chunks_mut().note_policy_change();
    }
    cloned_files::note_new_policy(state, id, policy);
    state.subvolumes_mut().set_policy(id, policy);
    if before.is_some_and(|old| {
        old.replicas != policy.replicas || old.erasure.mode != policy.erasure.mode
    }) {
        cloned_files::note_redundancy_change(state, id);
    }
    if replication::factor_of(state, id) != replication {
        state.chunks_mut().invalidate_scans();
    }
    if replication::write_quorum_in(state, id) > write_quorum {
        state
            .cluster_mut()
            .sessions_mut()
            .note_raised_write_quorum(write_quorum);
    }
}

/// Takes a snapshot that users can see. If the request is a retry, which has the same name and
/// token, returns the existing snapshot.
pub(super) fn create_snapshot(
    state: &mut CoreState,
    now_ns: i64,
    id: SubvolumeId,
    new: &NewSnapshot<'_>,
) -> Result<SnapshotId, ApplyError> {
    let root = converted(state, id)?.root;
    if name::check(new.name.as_bytes()).is_err() {
        let name = new.name.chars().take(name::NAME_MAX + 1).collect();
        return Err(ApplyError::InvalidSnapshotName { name });
    }
    let path = path::display(state, root);
    let name = new.name.to_owned();
    match state.subvolumes().snapshot_named(id, name.as_bytes()) {
        Some(snapshot) if snapshot.token == new.token => return Ok(snapshot.id),
        Some(_) => return Err(ApplyError::SnapshotExists { path, name }),
        None => {}
    }
    let target = state.mirrors().target(root);
    if target.is_some_and(|target| target.transfer.is_some()) {
        let source = MirrorError::Receiving;
        return Err(ApplyError::Mirror { path, source });
    }
    let snapshot = add_snapshot(state, now_ns, id, new)?;
    if is_manual(new.period, new.origin) {
        let event = EventKind::SnapshotCreated { path, name };
        state.cluster_mut().record_event(now_ns, event);
    }
    Ok(snapshot)
}

/// Takes a snapshot whose name is free.
pub(super) fn add_snapshot(
    state: &mut CoreState,
    now_ns: i64,
    id: SubvolumeId,
    new: &NewSnapshot<'_>,
) -> Result<SnapshotId, ApplyError> {
    let root = existing(state, id)?.root;
    check_limit(
        "snapshot",
        state.subvolumes().snapshot_count(),
        SNAPSHOTS_MAX,
    )?;
    let targets = nested_targets(state, id);
    let snapshot = state
        .subvolumes_mut()
        .create_snapshot(now_ns, id, new, targets);
    invalidate_snapshot(state, root, new.name);
    Ok(snapshot)
}

fn nested_targets(state: &CoreState, outer: SubvolumeId) -> Vec<NestedTarget> {
    let targets = state.mirrors().targets().filter_map(|(root, target)| {
        let subvolume = inode::rooted_at(state, root)?.id;
        let is_nested = subvolume != outer && state.subvolumes().is_within(subvolume, outer);
        is_nested.then(|| NestedTarget {
            subvolume,
            root,
            published: optional_snapshot(target.published),
        })
    });
    let mut targets: Vec<_> = targets.collect();
    targets.sort_unstable_by_key(|target| target.subvolume);
    targets
}

/// The snapshots of a subvolume that cannot be deleted.
pub(super) fn held_snapshots(state: &CoreState, id: SubvolumeId, root: InodeId) -> Vec<SnapshotId> {
    let mut held = state.mirrors().held_snapshots(root);
    held.extend(state.subvolumes().shown_snapshots(id));
    held
}

pub(super) fn delete_snapshot(
    state: &mut CoreState,
    now_ns: i64,
    id: SnapshotId,
) -> Result<(), ApplyError> {
    let Some(snapshot) = state.subvolumes().snapshot(id).cloned() else {
        return Ok(());
    };
    let root = existing(state, snapshot.subvolume)?.root;
    if held_snapshots(state, snapshot.subvolume, root).contains(&id) {
        return Err(ApplyError::Mirror {
            path: path::display(state, root),
            source: MirrorError::SnapshotHeld {
                name: snapshot.name,
            },
        });
    }
    state
        .subvolumes_mut()
        .delete_snapshot(now_ns, snapshot.subvolume, id);
    invalidate_snapshot(state, root, &snapshot.name);
    if is_manual(snapshot.period, snapshot.origin) {
        let event = EventKind::SnapshotDeleted {
            path: path::display(state, root),
            name: snapshot.name,
        };
        state.cluster_mut().record_event(now_ns, event);
    }
    Ok(())
}

/// Whether an administrator has taken a snapshot by hand. Only such snapshots are recorded in the
/// event log, because the periodic ones would displace all other events.
fn is_manual(period: Option<SnapshotPeriod>, origin: SnapshotOrigin) -> bool {
    period.is_none() && origin == SnapshotOrigin::Local
}

fn invalidate_snapshot(state: &mut CoreState, root: InodeId, name: &str) {
    let dir = root.snapshot_directory();
    if !name.is_empty() {
        state.invalidate_entry(dir, name.as_bytes());
    }
    state.invalidate_inode(dir, None);
}
