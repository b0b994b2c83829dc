//! The sticky bit: only the owner of an entry or of its directory may remove or replace the entry.
//!
//! A client's kernel applies this rule to the entries that it has cached, which may be outdated and
//! do not include reserved names. The leader therefore applies it again, under name locks.

use dfs_fsm::MetaState;
use dfs_proto::v1::{self, mutate_request::Op};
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
        op: &Op,
    ) -> Vec<(InodeId, Vec<u8>)> {
        if self.uid == 0 && self.identity == IdentityMapping::Trusted {
            return Vec::new();
        }
        let removed = match op {
            Op::Unlink(v1::Unlink { parent, name, .. })
            | Op::Rmdir(v1::Rmdir { parent, name, .. }) => vec![(*parent, name)],
            Op::Rename(op) if op.no_replace => vec![(op.parent, &op.name)],
            Op::Rename(op) => vec![(op.parent, &op.name), (op.new_parent, &op.new_name)],
            _ => Vec::new(),
        };
        removed
            .into_iter()
            .filter(|(dir, _)| {
                metadata
                    .getattr(InodeId(*dir))
                    .is_ok_and(|dir| dir.mode & MODE_STICKY != 0 && !self.acts_as(dir.uid))
            })
            .map(|(dir, name)| (InodeId(dir), name.to_vec()))
            .collect()
    }
}
