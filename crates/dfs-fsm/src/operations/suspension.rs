//! Preserves the settings of the nested subvolumes of a directory while that directory is the
//! target of a mirror. This happens in a failback, when the former source receives the changes of
//! the other site.
//!
//! The mirror's stream moves and links files without regard to subvolumes, so a target cannot
//! contain any. The nested subvolumes are *suspended*: they are removed when the directory becomes
//! a target, and the record of the target keeps their settings. The promotion that makes the target
//! writable creates them again before anybody can write, so that no quota lapses. In the same way,
//! the promotion creates a subvolume for each directory that the source has exempted from expiry.
//!
//! The other site does not have these subvolumes, so its users can create what a subvolume must not
//! have: a hard link across its boundary, or an entry named `.snapshot` in its top directory. If
//! that prevented the subvolume from being created again, any user could get rid of a quota. The
//! hard links outside of the subvolume are therefore moved to a clone of the file, and the
//! `.snapshot` entry is renamed.

use dfs_proto::v1;
use dfs_types::{
    FileKind, InodeId, SubvolumeId,
    subvolume::{Expiry, SNAPSHOT_DIRECTORY, SubvolumePolicy},
};
use prost::bytes::Bytes;

use super::{
    conversion::{self, ConversionStep},
    subvolume_change,
};
use crate::{
    command::RESCUE_VERSION,
    core_state::CoreState,
    error::{ApplyError, MirrorError},
    query::{
        dentry, extent, inode, path, replication,
        subvolume::{assigned, containing, trash_retention_of},
    },
    records::{DentryKey, EventKind, Inode, InodeKind, LinkState, Subvolume},
    update::{
        editor::{ContentEditor, CopySource},
        inode_update::InodeUpdate,
        link, refcount,
    },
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
            // While the subvolume is suspended, its data has only the replication factor and the
            // trash retention of `outer`, so these must not be lower.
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

/// Runs one step of creating the first suspended subvolume of `target` again, and removes that
/// subvolume from the list once it is done. `target` is the record of `root`, and must have been
/// taken out of `state`.
///
/// A subvolume that exceeds a limit on their number or depth must not block the promotion, so it is
/// skipped, and an event reports that.
pub(super) fn resume_step(
    state: &mut CoreState,
    now_ns: i64,
    root: InodeId,
    target: &mut v1::MirrorTarget,
) {
    let settings = &target.suspended[0];
    let salt = target.progress.unwrap_or_default().created_ns;
    let dir = directory_of(state, root, settings);
    match dir.map(|dir| convert(state, now_ns, dir, settings, salt).map_err(|error| (dir, error))) {
        Some(Ok(Conversion::Running)) => return,
        // `None` means that the other site has deleted the directory.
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
    target.suspended.remove(0);
}

/// Turns expiry off for one of the exempt paths of `target`, and drops that path. If the directory
/// is not a subvolume yet, it is added to the suspended subvolumes, which [`resume_step`] creates.
/// `target` is the record of `root`, and must have been taken out of `state`.
pub(super) fn exempt_step(state: &mut CoreState, root: InodeId, target: &mut v1::MirrorTarget) {
    let path = target.exempt_paths.remove(0);
    let names = path.split(|byte| *byte == b'/');
    let names = names.filter(|name| !name.is_empty());
    let Some(dir) = directory_at(state, root, names) else {
        return;
    };
    let existing = inode::rooted_at(state, dir).map(|found| (found.id, found.policy));
    let policy = SubvolumePolicy {
        expiry: Some(Expiry::Never),
        ..existing.map(|(_, policy)| policy).unwrap_or_default()
    };
    match existing {
        Some((id, _)) => subvolume_change::set_policy(state, id, policy),
        None => target.suspended.push(v1::SuspendedSubvolume {
            root: dir.0,
            policy: Some(policy.into()),
            ..v1::SuspendedSubvolume::default()
        }),
    }
}

enum Conversion {
    Running,
    Complete,
}

/// Runs one step of making `dir` a subvolume with `settings`. `salt` makes the new names unique,
/// and must be the same in all steps.
fn convert(
    state: &mut CoreState,
    now_ns: i64,
    dir: InodeId,
    settings: &v1::SuspendedSubvolume,
    salt: i64,
) -> Result<Conversion, ApplyError> {
    let Some(subvolume) = inode::rooted_at(state, dir) else {
        let new_name = format!(".snapshot-{salt:x}");
        if let Some(ino) = dentry::get(state, dir, SNAPSHOT_DIRECTORY)
            && dentry::get(state, dir, new_name.as_bytes()).is_none()
        {
            let mut inode = InodeUpdate::load(state, ino)?;
            link::remove_name(state, &mut inode, &DentryKey::new(dir, SNAPSHOT_DIRECTORY));
            link::add_name(state, &mut inode, DentryKey::new(dir, new_name.as_bytes()));
            inode.touch(state);
            inode.store(state);
        }
        subvolume_change::create(state, now_ns, dir)?;
        return Ok(Conversion::Running);
    };
    let id = subvolume.id;
    if subvolume.is_converting() {
        if let ConversionStep::Blocked { ino, error } = conversion::advance(state, id) {
            let outside = inode::require(state, dir)?.parent().ok_or(error)?;
            let name = format!(".dfs-clone-{salt:x}-{}", ino.0);
            let staging = DentryKey::new(outside, name.as_bytes());
            separate_links(state, now_ns, id, ino, &staging)?;
        }
        return Ok(Conversion::Running);
    }
    subvolume_change::set_policy(
        state,
        id,
        settings.policy.clone().unwrap_or_default().try_into()?,
    );
    let subvolumes = state.subvolumes_mut();
    subvolumes.set_quota(id, settings.quota.unwrap_or_default().into());
    subvolumes.set_schedule(id, settings.schedule.unwrap_or_default().into());
    Ok(Conversion::Complete)
}

/// Runs one step of moving the names that `ino` has outside of `subvolume` to a clone.
///
/// A file can have more extents and names than one command may change. Until the last step, the
/// clone has the name `staging`, and its size tells how much of the content has been cloned.
fn separate_links(
    state: &mut CoreState,
    now_ns: i64,
    subvolume: SubvolumeId,
    ino: InodeId,
    staging: &DentryKey,
) -> Result<(), ApplyError> {
    let mut original = InodeUpdate::load(state, ino)?;
    let mut clone = match dentry::get(state, staging.parent, &staging.name) {
        Some(clone) => InodeUpdate::load(state, clone)?,
        None => {
            let kind = match original.content() {
                Some(_) => InodeKind::new(now_ns, FileKind::File, 0, b"")
                    .map_err(|code| ApplyError::inode(code, ino))?,
                None => original.kind.clone(),
            };
            let empty = Inode {
                kind,
                nlink: 0,
                name: None,
                unlinked_in: None,
                subvolume: assigned(state, &original),
                ..Inode::clone(&original)
            };
            let mut clone = InodeUpdate::create(state.namespace_mut().allocate(1)?, empty);
            link::add_name(state, &mut clone, staging.clone());
            clone
        }
    };
    if let (Ok(source), Ok(partial)) = (original.file(), clone.file())
        && partial.size < source.size
    {
        let mut rest = extent::starting_from(state.tables(), source.map(), partial.size);
        let next = rest.nth(state.step_extents().max(1));
        let length = next.map_or(source.size, |next| next.offset) - partial.size;
        let before = state.savepoint();
        let source = CopySource::load(&before, ino)?;
        let mut editor = ContentEditor::new(state, &clone, partial, LinkState::Linked);
        editor
            .copy(&source, partial.size, length, partial.size)
            .map_err(|error| ApplyError::stream(&error.to_string()))?;
        let (content, changes) = editor.finish();
        refcount::apply(state, changes, clone.subvolume);
        clone.kind = InodeKind::File(content);
    } else {
        let is_outside = |entry: &DentryKey| {
            inode::get(state, entry.parent).is_none_or(|dir| containing(state, &dir) != subvolume)
        };
        let names = dentry::names_of(state, ino, &original).into_iter();
        let step = state.limits().step;
        let mut outside: Vec<_> = names.filter(is_outside).take(step + 1).collect();
        let is_last_step = outside.len() <= step;
        outside.truncate(step);
        for entry in outside {
            link::remove_name(state, &mut original, &entry);
            link::add_name(state, &mut clone, entry);
        }
        if is_last_step {
            link::remove_name(state, &mut clone, staging);
        }
        original.touch(state);
        original.store(state);
    }
    clone.touch(state);
    clone.store(state);
    Ok(())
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
    directory_at(state, root, nested.path.iter().map(|name| &name[..]))
}

fn directory_at<'a>(
    state: &CoreState,
    root: InodeId,
    mut names: impl Iterator<Item = &'a [u8]>,
) -> Option<InodeId> {
    let found = names.try_fold(root, |dir, name| dentry::get(state, dir, name));
    found.filter(|dir| !dir.is_snapshot() && inode::directory(state, *dir).is_ok())
}
