//! Subvolumes: directory trees with their own snapshots, quota and policy.
//!
//! Every inode carries the id of its innermost subvolume, and names cannot be moved or linked
//! across a boundary. An operation therefore finds the rules that apply to it by following a few
//! parent ids in memory, without walking up the tree, and the usage is a sum that each change of an
//! inode updates. All names of an inode are in its subvolume, except that the name of a subvolume's
//! root is in the enclosing subvolume.
//!
//! A new subvolume is *converted* in the background, which assigns the existing inodes of its tree
//! to it. Until the conversion reaches an inode, the inode still carries the id of the enclosing
//! subvolume.

use std::collections::BTreeSet;

use dfs_types::{
    InodeId, SessionId, SubvolumeId,
    credential::IdentityMapping,
    subvolume::{Expiry, Quota, SnapshotSchedule, SubvolumePolicy, Usage},
};

use super::{dentry, inode, path};
use crate::{
    command::RULE_SUBVOLUMES_VERSION,
    core_state::CoreState,
    error::ApplyError,
    records::{DentryKey, Inode, Subvolume},
};

/// The existing subvolume that an inode is assigned to, or [`SubvolumeId::NONE`]. The id of a
/// removed subvolume stands for the subvolume that enclosed it.
pub(crate) fn assigned(state: &CoreState, inode: &Inode) -> SubvolumeId {
    state.subvolumes().resolve(inode.subvolume)
}

/// Like [`assigned`], but also finds the subvolume of an inode that a conversion has yet to reach.
pub(crate) fn containing(state: &CoreState, inode: &Inode) -> SubvolumeId {
    let id = assigned(state, inode);
    match inode.parent() {
        Some(parent) if state.subvolumes().has_conversions_in(id) => path::ancestry(state, parent)
            .map(|(_, dir)| assigned(state, &dir))
            .find(|other| *other != id)
            .filter(|other| state.subvolumes().is_within(*other, id))
            .unwrap_or(id),
        Some(_) | None => id,
    }
}

/// Whether the creation and the removal of the subvolume `id` invalidate exactly its inodes,
/// instead of emptying the caches of all clients. Tenants create and remove the subvolumes of S3
/// lifecycle rules, and must not be able to slow down other clients that way.
pub(crate) fn invalidates_own_inodes(state: &CoreState, id: SubvolumeId) -> bool {
    let subvolume = state.subvolumes().get(id);
    state.cluster().header().feature_version >= RULE_SUBVOLUMES_VERSION
        && subvolume.is_some_and(|subvolume| subvolume.rule_bucket.is_some())
}

/// The outermost subvolumes below `dir`, which is in `subvolume`. It costs a walk towards the root
/// for each child of `subvolume`.
pub(crate) fn nested_below(
    state: &CoreState,
    dir: InodeId,
    subvolume: SubvolumeId,
) -> impl Iterator<Item = &Subvolume> {
    let children = state.subvolumes().children(subvolume);
    children.filter(move |child| path::is_within(state, child.root, dir))
}

/// Checks that a subvolume and all that enclose it may grow by `additional`. A growth of 0 always
/// passes, even above the quota.
pub(crate) fn check_quota(
    state: &CoreState,
    id: SubvolumeId,
    additional: Usage,
) -> Result<(), ApplyError> {
    check_raised_quota(state, id, additional, Usage::default())
}

/// Like [`check_quota`], as if every limit were higher by `credit`.
pub(crate) fn check_raised_quota(
    state: &CoreState,
    id: SubvolumeId,
    additional: Usage,
    credit: Usage,
) -> Result<(), ApplyError> {
    for subvolume in state.subvolumes().lineage(id) {
        let Subvolume { usage, quota, .. } = subvolume;
        for (unit, limit, used, added, credit) in [
            (
                "bytes",
                quota.bytes,
                usage.bytes,
                additional.bytes,
                credit.bytes,
            ),
            (
                "inodes",
                quota.inodes,
                usage.inodes,
                additional.inodes,
                credit.inodes,
            ),
        ] {
            if let Some(limit) = limit
                && added > limit.saturating_add(credit).saturating_sub(used)
            {
                return Err(ApplyError::QuotaExceeded {
                    path: path::display(state, subvolume.root),
                    limit,
                    unit: unit.to_owned(),
                });
            }
        }
    }
    Ok(())
}

/// Like [`check_quota`], for the limits on metadata.
pub(crate) fn check_metadata_limit(
    state: &CoreState,
    id: SubvolumeId,
    additional_bytes: u64,
) -> Result<(), ApplyError> {
    for subvolume in state.subvolumes().lineage(id) {
        if let Some(limit) = subvolume.metadata_limit()
            && additional_bytes > limit.saturating_sub(subvolume.metadata_bytes)
        {
            let path = path::display(state, subvolume.root);
            return Err(ApplyError::MetadataLimitExceeded { path, limit });
        }
    }
    Ok(())
}

/// The innermost subvolume that makes the files in `id` write-once.
pub(crate) fn write_once_origin(state: &CoreState, id: SubvolumeId) -> Option<&Subvolume> {
    let mut lineage = state.subvolumes().lineage(id);
    lineage.find(|subvolume| subvolume.policy.write_once)
}

/// Checks that an inode is not in the target of a mirror.
pub(crate) fn check_writable(state: &CoreState, inode: &Inode) -> Result<(), ApplyError> {
    if state.mirrors().has_targets()
        && let Some(subvolume) = state.subvolumes().lineage(inode.subvolume).next()
        && state.mirrors().target(subvolume.root).is_some()
    {
        let path = path::display(state, subvolume.root);
        return Err(ApplyError::ReadOnlyMirror { path });
    }
    Ok(())
}

/// Whether a subvolume exists only for S3 lifecycle rules: a rule has created it, and no
/// administrator has used it for anything since.
pub(crate) fn exists_only_for_rule(state: &CoreState, subvolume: &Subvolume) -> bool {
    let mut policy = subvolume.policy;
    policy.expiry = policy
        .expiry
        .filter(|expiry| !matches!(expiry, Expiry::Rule(_)));
    subvolume.rule_bucket.is_some()
        && policy == SubvolumePolicy::default()
        && subvolume.quota == Quota::default()
        && subvolume.schedule == SnapshotSchedule::default()
        && !state.subvolumes().has_snapshots(subvolume.id)
        && !state.mirrors().contains(subvolume.root)
}

/// Checks that `subvolume` may be removed because `session` removes its directory. That is allowed
/// only for a subvolume that exists just for an S3 lifecycle rule.
fn check_removable(
    state: &CoreState,
    session: SessionId,
    subvolume: &Subvolume,
) -> Result<SubvolumeId, ApplyError> {
    // Removing the subvolume ends its rule. Changing the rules of a bucket requires a credential
    // for the whole bucket, without an identity mapping. Buckets are the top-level directories, and
    // the session can reach a directory in this bucket. A subtree with at most one path component
    // therefore includes the whole bucket.
    let restricted = state.cluster().sessions().restricted_credential(session);
    let may_change_rules = restricted.is_none_or(|credential| {
        let scope = &credential.scope;
        scope.path.components().count() <= 1 && scope.identity == IdentityMapping::Trusted
    });
    if state.cluster().header().feature_version >= RULE_SUBVOLUMES_VERSION
        && may_change_rules
        && exists_only_for_rule(state, subvolume)
    {
        return Ok(subvolume.id);
    }
    let path = path::display(state, subvolume.root);
    Err(ApplyError::TreeContainsSubvolume { path })
}

/// Checks that `session` may remove the whole tree of the directory `ino`. The tree must contain
/// neither a subvolume that an administrator uses, nor a lifecycle rule that `session` may not
/// change. Returns the subvolumes of the rules in the tree, which are removed with the tree.
pub(crate) fn check_tree_removal(
    state: &CoreState,
    session: SessionId,
    ino: InodeId,
    dir: &Inode,
) -> Result<Vec<SubvolumeId>, ApplyError> {
    let subvolumes = state.subvolumes();
    let check_removable = |subvolume: &Subvolume| check_removable(state, session, subvolume);
    let id = containing(state, dir);
    let outermost: BTreeSet<SubvolumeId> = match subvolumes.get(id) {
        Some(subvolume) if subvolume.root == ino => {
            check_removable(subvolume)?;
            if let Some(parent) = subvolumes.get(subvolume.parent) {
                check_converted(state, parent)?;
            }
            BTreeSet::from([id])
        }
        enclosing => {
            if let Some(subvolume) = enclosing {
                check_converted(state, subvolume)?;
            }
            let nested = nested_below(state, ino, id);
            nested.map(check_removable).collect::<Result<_, _>>()?
        }
    };
    if outermost.is_empty() {
        return Ok(Vec::new());
    }
    let contained = subvolumes.iter().filter(|subvolume| {
        let mut lineage = subvolumes.lineage(subvolume.id);
        lineage.any(|outer| outermost.contains(&outer.id))
    });
    contained.map(check_removable).collect()
}

/// Like [`check_tree_removal`], in constant time, for removing the empty root directory of
/// `subvolume`.
pub(crate) fn check_root_removal(
    state: &CoreState,
    session: SessionId,
    subvolume: &Subvolume,
) -> Result<SubvolumeId, ApplyError> {
    check_removable(state, session, subvolume)?;
    if let Some(parent) = state.subvolumes().get(subvolume.parent) {
        check_converted(state, parent)?;
    }
    Ok(subvolume.id)
}

pub(crate) fn check_converted(state: &CoreState, subvolume: &Subvolume) -> Result<(), ApplyError> {
    if subvolume.is_converting() {
        let path = path::display(state, subvolume.root);
        return Err(ApplyError::SubvolumeConverting { path });
    }
    Ok(())
}

/// How long the content of a subvolume stays in the trash, in nanoseconds.
pub(crate) fn trash_retention_of(state: &CoreState, id: SubvolumeId) -> i64 {
    let policy = state.subvolumes().policy_of(id);
    policy
        .trash_retention_ns
        .unwrap_or(state.trash().retention_ns())
}

/// Returns a hard link of the inode that lies outside of `subvolume`, if the inode is not assigned
/// to that subvolume yet. Such a link keeps the inode from joining the subvolume, because the rules
/// of the subvolume would apply to a file outside of it. A name in a removed tree counts too,
/// because the tree can be restored.
pub(crate) fn link_outside(
    state: &CoreState,
    ino: InodeId,
    inode: &Inode,
    subvolume: SubvolumeId,
) -> Option<DentryKey> {
    if inode.nlink <= 1 || assigned(state, inode) == subvolume {
        return None;
    }
    let mut visited = BTreeSet::new();
    dentry::names_of(state, ino, inode)
        .into_iter()
        .find(|entry| {
            visited.insert(entry.parent)
                && inode::get(state, entry.parent)
                    .is_none_or(|dir| containing(state, &dir) != subvolume)
        })
}
