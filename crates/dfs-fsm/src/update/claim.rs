//! Records which session has changed a directory last, and what it has changed.
//!
//! An exclusive lease on a directory lets a client decide changes there without asking the leader.
//! Such leases exist only in the leader's memory, and can time out. A change that a client has
//! decided under an exclusive lease therefore carries a fencing token, the
//! [claim](dfs_types::commit::DirectoryClaim) that came with the lease. The change is applied only
//! if no other session has interfered with it since. `records::claim` has the rules.

use std::collections::{BTreeMap, BTreeSet};

use dfs_types::{InodeId, SessionId};

use super::inode_update::InodeUpdate;
use crate::{
    command::CLAIM_HISTORY_VERSION,
    core_state::CoreState,
    invalidation::Invalidation,
    records::{ClaimKey, Claimant, DirectoryWriter},
};

/// The session id that is recorded for the changes that the leader makes by itself. Real session
/// ids start at 1.
pub const LEADER_SESSION: SessionId = SessionId(0);

/// Changes the writer of `dir`, if that is a directory.
pub(crate) fn update(
    state: &mut CoreState,
    dir: InodeId,
    change: impl FnOnce(&mut DirectoryWriter),
) {
    if let Ok(mut dir) = InodeUpdate::load(state, dir)
        && dir.is_directory()
    {
        let previous = dir.writer.clone();
        change(&mut dir.writer);
        if dir.writer != previous {
            dir.store(state);
        }
    }
}

/// Describes the session `writer`. A session that has expired counts as writing behind, because it
/// can only act through a write-behind batch that its client sends with a later session.
pub(crate) fn claimant(state: &CoreState, writer: SessionId) -> Claimant {
    let cluster = state.cluster();
    let writes_behind = cluster.header().feature_version >= CLAIM_HISTORY_VERSION
        && writer != LEADER_SESSION
        && cluster
            .session(writer)
            .is_none_or(|session| session.writes_behind);
    Claimant {
        session: writer,
        writes_behind,
    }
}

/// Makes `session` the writer of `dirs`. No name or inode changes, so the write-behind changes that
/// their previous writers have queued can still be applied.
pub(crate) fn take_over(state: &mut CoreState, session: SessionId, dirs: &[u64]) {
    let claimant = claimant(state, session);
    for dir in dirs {
        update(state, InodeId(*dir), |known| known.claim_for(claimant, &[]));
    }
}

/// Runs `operation` on behalf of the session `writer`, and derives from the invalidations what has
/// changed. `writer` gets the claim on each directory whose names change. A change to a directory's
/// attributes or to a file in it only ends the claim of another session.
pub(crate) fn track<R>(
    state: &mut CoreState,
    writer: SessionId,
    operation: impl FnOnce(&mut CoreState) -> R,
) -> R {
    let (result, invalidations) = state.with_invalidations(operation);
    let mut claimed = BTreeSet::new();
    let mut changed = BTreeMap::<InodeId, Vec<ClaimKey>>::new();
    for invalidation in invalidations {
        let (dir, key) = match invalidation {
            Invalidation::Entry { parent, name } => (*parent, ClaimKey::Name(name.clone())),
            Invalidation::Directory { dir } => (*dir, ClaimKey::All),
            Invalidation::Inode { ino, parent } => (parent.unwrap_or(*ino), ClaimKey::Inode(*ino)),
            // The removal of a subvolume conflicts with no write-behind change.
            Invalidation::Subvolume { .. } => continue,
        };
        if !matches!(key, ClaimKey::Inode(_)) {
            claimed.insert(dir);
        }
        changed.entry(dir).or_default().push(key);
    }
    let claimant = claimant(state, writer);
    for dir in claimed {
        let mut keys = changed.remove(&dir).unwrap_or_default();
        // Changing a name also updates the times of the directory. That must not count as a
        // conflict with another session's write-behind change of the directory's attributes.
        keys.retain(|key| *key != ClaimKey::Inode(dir));
        update(state, dir, |known| known.claim_for(claimant, &keys));
    }
    for (dir, keys) in changed {
        update(state, dir, |known| known.touch(writer, &keys));
    }
    result
}
