//! The sticky bit: only the owner of an entry or of its directory may remove or replace the entry.
//!
//! A client's kernel applies this rule to the entries that it has cached, which may be outdated and
//! do not include reserved names. The leader therefore applies it again, under name locks.

use dfs_fsm::{FsOp, MetaState};
use dfs_types::{InodeId, SessionId, credential::IdentityMapping};

/// The sticky bit of a mode.
const MODE_STICKY: u32 = 0o1000;

/// The user who removes or replaces entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemovingUser {
    /// As the client reports it; 0 is exempt, unless `identity` restricts the client.
    uid: u32,
    identity: IdentityMapping,
}

impl RemovingUser {
    pub(super) fn new(metadata: &MetaState, session: SessionId, uid: u32) -> Self {
        let identity = metadata
            .restricted_credential(session)
            .map_or(IdentityMapping::Trusted, |credential| {
                credential.scope.identity
            });
        Self { uid, identity }
    }

    /// Returns whether the user has the rights of the user `owner`.
    pub(super) fn acts_as(self, owner: u32) -> bool {
        (self.uid == 0 || self.uid == owner) && self.identity.allows_user(owner)
    }

    /// Returns the entries that `op` may remove or replace only if the user owns them.
    pub(super) fn protected_entries(
        self,
        metadata: &MetaState,
        op: &FsOp,
    ) -> Vec<(InodeId, Vec<u8>)> {
        if self.uid == 0 && self.identity == IdentityMapping::Trusted {
            return Vec::new();
        }
        let removed = match op {
            FsOp::Unlink { parent, name }
            | FsOp::Rmdir { parent, name, .. }
            | FsOp::Rename {
                parent,
                name,
                no_replace: true,
                ..
            } => vec![(*parent, name)],
            FsOp::Rename {
                parent,
                name,
                new_parent,
                new_name,
                ..
            } => {
                vec![(*parent, name), (*new_parent, new_name)]
            }
            _ => Vec::new(),
        };
        removed
            .into_iter()
            .filter(|(dir, _)| {
                metadata
                    .getattr(*dir)
                    .is_ok_and(|dir| dir.mode & MODE_STICKY != 0 && !self.acts_as(dir.uid))
            })
            .map(|(dir, name)| (dir, name.clone()))
            .collect()
    }
}
