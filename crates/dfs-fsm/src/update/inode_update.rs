//! Changes to one inode.

use std::ops::{Deref, DerefMut};

use dfs_types::{Attr, InodeId, SnapshotId, subvolume::Usage};

use super::{cloned_files, height, versioned};
use crate::{
    command::{ApplyResult, CommandReply},
    core_state::CoreState,
    error::ApplyError,
    query::{history, inode},
    records::{HistoryScope, INODES, Inode},
};

/// A copy of an inode that a command changes. Storing it preserves the old version for snapshots
/// and updates the usage of its subvolume. There must be only one for each inode at a time.
#[must_use = "the changes are lost unless they are stored"]
pub(crate) struct InodeUpdate {
    ino: InodeId,
    inode: Inode,
    /// `None` for a new inode.
    stored: Option<StoredVersion>,
}

#[derive(Clone, Copy)]
struct StoredVersion {
    scope: HistoryScope,
    usage: Usage,
    metadata_bytes: u64,
    sole_parent: Option<InodeId>,
}

impl InodeUpdate {
    /// # Errors
    /// The inode does not exist or is in a snapshot.
    pub(crate) fn load(state: &CoreState, ino: InodeId) -> Result<Self, ApplyError> {
        // Read the table directly. `inode::get` returns what readers see, which for the top
        // directory of a mirror's target is the inode from its last received snapshot.
        let Some(inode) = state.tables().get(INODES, &ino) else {
            inode::require(state, ino)?;
            return Err(ApplyError::ReadOnlySnapshot { ino });
        };
        let stored = Some(StoredVersion {
            scope: inode.history_scope(),
            usage: inode.usage(),
            metadata_bytes: inode.metadata_bytes(),
            sole_parent: inode.sole_parent(),
        });
        Ok(Self { ino, inode, stored })
    }

    /// Begins to create an inode under an unused number.
    pub(crate) fn create(ino: InodeId, inode: Inode) -> Self {
        Self {
            ino,
            inode,
            stored: None,
        }
    }

    pub(crate) fn ino(&self) -> InodeId {
        self.ino
    }

    /// Increments the generation, and invalidates the caches of clients.
    pub(crate) fn touch(&mut self, state: &mut CoreState) {
        self.inode.generation += 1;
        self.invalidate(state);
    }

    /// Invalidates the caches of clients, for a change that leaves the generation as it is.
    pub(crate) fn invalidate(&self, state: &mut CoreState) {
        let parent = self.stored.and_then(|stored| stored.sole_parent);
        state.invalidate_inode(self.ino, parent);
    }

    /// Declares that no snapshot from `epoch` on can reach the inode, so that these snapshots do
    /// not keep its records. If the inode was changed after `epoch`, it may have had another name
    /// until then, and the epoch of that change is used instead.
    pub(crate) fn mark_unreachable_since(&mut self, state: &CoreState, epoch: SnapshotId) {
        let written_in = history::written_in(state.tables(), INODES, &self.ino);
        self.inode.unlinked_in = written_in.max(Some(epoch));
        if let Some(stored) = &mut self.stored {
            stored.scope.until = self.inode.unlinked_in;
        }
    }

    /// Writes the inode, and returns its attributes.
    pub(crate) fn store(self, state: &mut CoreState) -> Attr {
        let scope = self.release_stored(state);
        versioned::put(state, INODES, scope, &self.ino, &self.inode);
        state.namespace_mut().count_inodes(1);
        let usage = self.inode.usage();
        state
            .subvolumes_mut()
            .charge(self.inode.subvolume, usage, self.inode.metadata_bytes());
        state.attr_of(self.ino, &self.inode)
    }

    /// Like [`InodeUpdate::store`], and returns the reply to the operation.
    pub(crate) fn reply(self, state: &mut CoreState) -> ApplyResult {
        Ok(CommandReply::Mutated {
            attr: self.store(state),
            replaced: None,
        })
    }

    /// Deletes the inode, which has no names, entries or extents.
    pub(crate) fn delete(self, state: &mut CoreState) {
        let scope = self.release_stored(state);
        versioned::delete(state, INODES, scope, &self.ino);
        if self.inode.is_directory() {
            height::forget(state, self.ino);
        } else {
            cloned_files::unlist(state, self.ino);
        }
    }

    /// Subtracts the stored version from the totals, and returns which snapshots may need that
    /// version.
    fn release_stored(&self, state: &mut CoreState) -> HistoryScope {
        let Some(StoredVersion {
            scope,
            usage,
            metadata_bytes,
            ..
        }) = self.stored
        else {
            return HistoryScope::NONE;
        };
        state.namespace_mut().count_inodes(-1);
        state
            .subvolumes_mut()
            .credit(scope.subvolume, usage, metadata_bytes);
        scope
    }
}

impl Deref for InodeUpdate {
    type Target = Inode;

    fn deref(&self) -> &Inode {
        &self.inode
    }
}

impl DerefMut for InodeUpdate {
    fn deref_mut(&mut self) -> &mut Inode {
        &mut self.inode
    }
}
