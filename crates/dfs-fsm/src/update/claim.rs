//! Records which session has changed a directory last.
//!
//! Exclusive leases exist only in the leader's memory, and can lapse. A change that a client has
//! decided under one therefore names the [claim](dfs_types::commit::DirectoryClaim) that came with
//! the lease, and is applied only if no other session has interfered since.

use std::collections::BTreeSet;

use dfs_types::{InodeId, SessionId};

use super::inode_update::InodeUpdate;
use crate::{core_state::CoreState, invalidation::Invalidation, records::DirectoryWriter};

/// Replaces the writer of `dir`, if that is a directory.
pub(crate) fn update(
    state: &mut CoreState,
    dir: InodeId,
    change: impl FnOnce(DirectoryWriter) -> DirectoryWriter,
) {
    if let Ok(mut dir) = InodeUpdate::load(state, dir)
        && dir.is_directory()
    {
        let writer = change(dir.writer);
        if std::mem::replace(&mut dir.writer, writer) != writer {
            dir.store(state);
        }
    }
}

/// Runs `operation` on behalf of `writer`, which claims the directories whose names change. Any
/// other change ends the claims of other sessions.
pub(crate) fn track<R>(
    state: &mut CoreState,
    writer: SessionId,
    operation: impl FnOnce(&mut CoreState) -> R,
) -> R {
    let earlier = state.invalidations().len();
    let result = operation(state);
    let mut claimed = BTreeSet::new();
    let mut touched = BTreeSet::new();
    // A change that repeats the last invalidation adds none, and has no effect on claims either.
    for invalidation in &state.invalidations()[earlier..] {
        match invalidation {
            Invalidation::Entry { parent, .. } | Invalidation::Directory { dir: parent } => {
                claimed.insert(*parent)
            }
            Invalidation::Inode { ino, parent } => touched.insert(parent.unwrap_or(*ino)),
        };
    }
    for dir in &claimed {
        update(state, *dir, |known| known.claimed_by(writer));
    }
    for dir in touched.difference(&claimed) {
        update(state, *dir, |known| {
            known.retaining(|session| session == writer)
        });
    }
    result
}
